package capacity

import (
	"context"
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/benchmarks/realdata"
	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/demand"
	"github.com/varvedb/varve/gpu/capacity/report"
	"github.com/varvedb/varve/gpu/capacity/table"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/failure"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/simulator/fleet"
)

// store is a TSDB head with Prometheus' engine.
type store struct {
	t       *testing.T
	head    *tsdb.Head
	engine  *promql.Engine
	builder labels.ScratchBuilder

	// The state of Sample.
	app     storage.Appender // Nil if no sample is pending.
	pending int
	refs    map[string]storage.SeriesRef
}

func newStore(t *testing.T) *store {
	opts := tsdb.DefaultHeadOptions()
	opts.ChunkDirRoot = t.TempDir()
	// The head rejects samples that are half a chunk range behind its newest. Tests write one whole series at a time.
	opts.ChunkRange = 1 << 40
	opts.IsolationDisabled = true
	head, err := tsdb.NewHead(nil, nil, nil, nil, opts, nil)
	require.NoError(t, err)
	require.NoError(t, head.Init(math.MinInt64))
	t.Cleanup(func() { require.NoError(t, head.Close()) })
	engine := promql.NewEngine(promql.EngineOpts{MaxSamples: 1e9, Timeout: time.Hour, EnableAtModifier: true})
	return &store{
		t: t, head: head, engine: engine, refs: map[string]storage.SeriesRef{}, builder: labels.NewScratchBuilder(0),
	}
}

func (s *store) Querier(mint, maxt int64) (storage.Querier, error) {
	return tsdb.NewBlockQuerier(tsdb.NewRangeHead(s.head, mint, maxt), mint, maxt)
}

func (s *store) query(ctx context.Context, q rules.Query) (promql.Matrix, error) {
	return q.Exec(ctx, s.engine, s)
}

func (s *store) append(ctx context.Context, m promql.Matrix) (err error) {
	for _, series := range m {
		app := s.head.Appender(ctx) // One for the whole matrix would spend its time growing a buffer.
		ref := storage.SeriesRef(0)
		for _, p := range series.Floats {
			if ref, err = app.Append(ref, series.Metric, p.T, p.F); err != nil {
				return err
			}
		}
		if err := app.Commit(); err != nil {
			return err
		}
	}
	return nil
}

// Sample appends a simulator's sample. Call commit after the last one.
func (s *store) Sample(ls series.LabelBytes, t int64, v float64) {
	if s.app == nil {
		s.app = s.head.Appender(s.t.Context())
	}
	ref, known := s.refs[string(ls)]
	lset := labels.EmptyLabels()
	if !known {
		lset = slices.Clone(ls).Labels(&s.builder)
	}
	ref, err := s.app.Append(ref, lset, t, v)
	if err != nil {
		s.t.Fatal(err)
	}
	if !known {
		s.refs[string(ls)] = ref
	}

	const batchSize = 1000 // A month in one batch would take gigabytes.
	s.pending++
	if s.pending == batchSize {
		s.commit()
	}
}

func (s *store) commit() {
	if s.app != nil {
		require.NoError(s.t, s.app.Commit())
	}
	s.app = nil
	s.pending = 0
}

func (*store) Histogram(series.LabelBytes, int64, *histogram.Histogram) {}

func (s *store) scrape(fl *fleet.Fleet, from, to time.Time) {
	for i := range fl.Targets() {
		for scraper := fl.NewScraper(&fl.Targets()[i], 0, from.UnixMilli()); scraper.At() <= to.UnixMilli(); {
			scraper.Scrape(s)
		}
	}
	s.commit()
}

// record computes the model in (from, to].
func (s *store) record(from, to time.Time, interval time.Duration) {
	cfg := gpu.DefaultConfig()
	cfg.Interval = interval
	model, err := gpu.New(cfg)
	require.NoError(s.t, err)
	spec := model.Spec(nil, nil).Recording()
	spec.Group.Rules = slices.DeleteFunc(spec.Group.Rules, func(r *rules.Rule) bool {
		return !strings.HasPrefix(r.Name, "varve:ledger_")
	})
	replay := rules.Replay{MinTime: from.UnixMilli() + 1, MaxTime: to.UnixMilli(), Query: s.query, Append: s.append}
	spec.AddTo(&replay)
	_, err = replay.Run(s.t.Context())
	require.NoError(s.t, err)
}

// vector returns the values of an instant query by the values of a label.
func (s *store) vector(expr string, at time.Time, label string) map[string]float64 {
	m, err := s.query(s.t.Context(), rules.Query{Expr: expr, Steps: rules.At(at.UnixMilli())})
	require.NoError(s.t, err, expr)
	values := map[string]float64{}
	for _, series := range m {
		values[series.Metric.Get(label)] = series.Floats[0].F
	}
	return values
}

// Report is a report as a client receives it.
type Report struct{ report.Report }

// Many tests have a variable that hides the package.
type (
	Figure   = report.Figure
	Finding  = report.Finding
	Forecast = demand.Forecast
	Suspect  = report.Suspect
)

// report makes the last hour before now provisional.
func (s *store) report(params string, now time.Time) *Report {
	h := s.handler(billing.Settings{Currency: "EUR"}, now)
	h.source.EvaluationGaps = lastOf(now, time.Hour)
	return fetchData[Report](s.t, h, "/?"+params)
}

func lastOf(now time.Time, length time.Duration) func(context.Context, string) ([]block.TimeRange, error) {
	return func(context.Context, string) ([]block.TimeRange, error) {
		return []block.TimeRange{{From: now.Add(-length).UnixMilli(), To: now.UnixMilli()}}, nil
	}
}

func (r *Report) records(id string) []table.Record {
	return r.Tables[slices.IndexFunc(r.Tables, func(t *table.Table) bool { return t.ID == id })].Records()
}

func formatCell(value any) string { return table.Column{}.Format(value) }

const (
	maxUnranked        = 5000 // The most workloads that are read for a table that shows fewer.
	tokensMetric       = "varve:ledger_tokens"
	tokenSecondsMetric = "varve:ledger_token_seconds"
)

var allStates = append(slices.Clip(tally.ObservedStates), ledger.Unknown)

func (r *Report) figure(id string) float64 {
	for _, f := range r.Summary {
		if f.ID == id {
			return f.Value.(float64)
		}
	}
	panic(id)
}

func TestLedgerMatchesSimulation(t *testing.T) {
	t.Parallel()
	from := time.Date(2026, 3, 2, 0, 0, 0, 0, time.UTC)
	to := from.Add(12 * time.Hour)
	cfg := fleet.DefaultConfig()
	cfg.Nodes = 8
	cfg.Convention = fleet.Operator
	cfg.WastefulTeam = "robotics"
	cfg.ScrapeInterval = 30 * time.Second
	cfg.Inference = .3
	cfg.MIG = .15
	cfg.TimeSlicing = .5
	cfg.Churn = 4
	cfg.Failures = 0
	cfg.Rollouts = 0
	cfg.Garbage = 0
	cfg.Cooling = false
	cfg.Training = false
	cfg.VLLM = false
	cfg.Inject = []fleet.Injection{
		{Kind: "off_the_bus", Target: "node-00001/2", Start: from.Add(2 * time.Hour), Duration: 3 * time.Hour},
		{Kind: "vanished", Target: "node-00002/1", Start: from.Add(3 * time.Hour), Duration: 2 * time.Hour},
		{Kind: "node_down", Target: "node-00003", Start: from.Add(7 * time.Hour), Duration: time.Hour},
	}
	fl, err := fleet.New(cfg)
	require.NoError(t, err)
	s := newStore(t)
	s.scrape(fl, from.Add(-time.Hour), to)
	// A restart in the middle of the faults must neither drop nor repeat anything.
	s.record(from, from.Add(250*time.Minute), time.Minute)
	s.record(from.Add(250*time.Minute), to, time.Minute)

	t.Run("every hour of every GPU has 3600 seconds", func(t *testing.T) {
		for at := from.Add(time.Hour); !at.After(to); at = at.Add(time.Hour) {
			hours := s.vector("sum by (uuid) (sum_over_time(varve:ledger_gpu_seconds[1h]))", at, "uuid")
			require.Len(t, hours, 64)
			for id, seconds := range hours {
				require.Equal(t, 3600.0, seconds, "%s at %s", id, at)
			}
		}
		require.NotEmpty(t, s.vector("min_over_time(varve:ledger_gpu_seconds[12h]) < 30", to, "uuid"), "no GPU is shared")
	})

	report := s.report("start=2026-03-02&price=H100=3&price=1.5&energy_price=0.2", to)
	t.Run("teams match the ground truth", func(t *testing.T) {
		const step = 30 * time.Second
		type usage struct{ busy, idle, kWh float64 }
		teams := map[string]usage{}
		health := map[fleet.Health]float64{}
		energy := 0.0
		for at := from.Add(step / 2); at.Before(to); at = at.Add(step) {
			for _, g := range fl.GPUs(at.UnixMilli()) {
				kWh := g.Watts * step.Hours() / 1000
				health[g.Health] += step.Hours()
				energy += kWh
				for _, o := range g.Owners {
					u := teams[o.Team]
					u.kWh += o.Share * kWh
					switch {
					case g.Health != fleet.Healthy:
					case o.Utilization >= 0.05:
						u.busy += o.Share * step.Hours()
					default:
						u.idle += o.Share * step.Hours()
					}
					teams[o.Team] = u
				}
			}
		}
		// Three nodes go down: one by injection, and two for the reboot that ends a repair. No scheduler says so, so
		// their owners pay for the first five minutes.
		const unobserved = `sum by (%s) (sum_over_time(varve:ledger_gpu_seconds{ownership="unobserved", state=~%q}[12h]))`
		assumedBusy := s.vector(fmt.Sprintf(unobserved, "team", "busy"), to, "team")
		assumedIdle := s.vector(fmt.Sprintf(unobserved, "team", "idle"), to, "team")
		assumed := s.vector(fmt.Sprintf(unobserved, "", "busy|idle"), to, "")[""]
		// Three nodes of eight GPUs, for 300 seconds each.
		require.LessOrEqual(t, assumed, 3*8*300.0)

		rows := report.records("teams")
		require.Len(t, rows, len(teams))
		for _, row := range rows {
			got := usage{busy: row.Number("busy"), idle: row.Number("idle"), kWh: row.Number("energy")}
			want := teams[row.Text("team")]
			want.busy += assumedBusy[row.Text("team")] / 3600
			want.idle += assumedIdle[row.Text("team")] / 3600
			t.Logf("%s: %.2f, truth %.2f", row["team"], got, want)
			// The truth is sampled every 30s and the ledger every minute, so they differ at each change of state. The
			// tolerances in this file allow for that, and are empirical.
			tolerance := 0.005 * (want.busy + want.idle)
			assert.InDelta(t, want.busy+want.idle, got.busy+got.idle, tolerance, row["team"])
			assert.InDelta(t, want.busy, got.busy, tolerance, row["team"])
			assert.InDelta(t, want.idle, got.idle, tolerance, row["team"])
			assert.InEpsilon(t, want.kWh, got.kWh, 0.01, row["team"]) // Power is sampled only once a minute.
		}
		require.Equal(t, 64*12.0, report.figure("total"))
		down := report.figure("unhealthy") + report.figure("unknown") + assumed/3600
		require.InDelta(t, health[fleet.Dead]+health[fleet.Missing], down, .3)
		// One GPU is off the bus for three hours.
		require.InDelta(t, 3, report.figure("unhealthy"), .2)
		require.InEpsilon(t, energy, report.figure("energy"), 0.005)
	})

	t.Run("failures are counted once", func(t *testing.T) {
		reasons := []any{}
		for _, row := range report.records("offenders") {
			require.Equal(t, 1.0, row["failures"])
			reasons = append(reasons, row["reasons"])
		}
		require.Equal(t, []any{"xid 79", "missing"}, reasons)
		down := map[string]float64{}
		for _, row := range report.records("failures") {
			down[strings.TrimPrefix(row.Text("node"), row.Text("cluster")+"-")+": "+row.Text("reasons")] =
				row.Number("unhealthy") + row.Number("missing")
		}
		// These are the GPU-hours of the injected failures. Without a scheduler, nothing shows that node-00003 is down.
		require.InDeltaMapValues(t, map[string]float64{"node-00001: xid 79": 3, "node-00002: missing": 2}, down, 0.9,
			"a repair ends with a reboot, in which all eight GPUs are missing for some minutes")
	})

	t.Run("each query gives its figure", func(t *testing.T) {
		check := func(c table.Column, row map[string]any, value any) {
			m, err := s.query(t.Context(), rules.Query{Expr: c.Query, Steps: rules.At(report.End.UnixMilli())})
			require.NoError(t, err, c.Query)
			got := 0.0 // PromQL has no row where the report has a zero.
			for _, series := range m {
				matches := true
				series.Metric.Range(func(l labels.Label) { matches = matches && row[l.Name] == l.Value })
				if matches && (row["team"] == nil || row["team"] == series.Metric.Get("team")) {
					got = series.Floats[0].F
				}
			}
			tolerance := 1e-6
			if c.ID == "teamCost" { // It adds up rounded bills.
				tolerance = 0.005 * float64(len(report.records("months")))
			}
			require.InDelta(t, value, got, tolerance, "%s in %v", c.Query, row)
		}
		for _, f := range report.Summary {
			if f.Query != "" && f.Value != nil {
				check(f.Column, nil, f.Value)
			}
		}
		for _, table := range report.Tables {
			mayBeEmpty := []string{
				"corrections", "oversized", "tokens", failure.OutageUnexplained, failure.OutageMaintenance,
				"quotas", "moves", "correction-totals",
			}
			require.True(t, len(table.Rows) > 0 || slices.Contains(mayBeEmpty, table.ID), table.ID)
			for i, row := range report.records(table.ID) {
				for _, c := range table.Columns {
					if c.Query != "" && row[c.ID] != nil && i < 2 {
						check(c, row, row[c.ID])
					}
				}
			}
		}
	})

	t.Run("days follow the time zone", func(t *testing.T) {
		rows := s.report("start=2026-03-01&timezone=America/St_Johns", to).records("periods") // UTC-3:30.
		require.Len(t, rows, 2)
		for i, want := range []struct {
			hours  float64
			status string
		}{
			{hours: 3.5},
			{hours: 8.5, status: "provisional"},
		} {
			sum := 0.0
			for _, state := range allStates {
				sum += rows[i][state].(float64)
			}
			require.InDelta(t, 64*want.hours, sum, 1e-9)
			require.Equal(t, want.status, rows[i]["status"])
		}
	})
}

// TestBillOfSimulatedMonth has a drain and an outage of an exporter every day, and many more restarts, board swaps and
// failures than a real fleet of its size.
func TestBillOfSimulatedMonth(t *testing.T) {
	if testing.Short() {
		t.Skip("simulates a month")
	}
	t.Parallel()
	from := time.Date(2026, 4, 1, 0, 0, 0, 0, time.UTC)
	to := from.AddDate(0, 1, 0)
	cfg := fleet.DefaultConfig()
	cfg.Nodes = 10
	cfg.GPUsPerNode = 4
	cfg.Convention = fleet.Operator
	cfg.WastefulTeam = "robotics"
	cfg.ScrapeInterval = time.Minute
	cfg.TimeSlicing = .3
	cfg.Failures = 10
	cfg.Rollouts = 50
	cfg.Garbage = 0
	cfg.Cooling = false
	cfg.Training = false
	cfg.VLLM = false
	cfg.Kubelet = true
	for day := range 30 {
		inject := func(kind string, node int, at, d time.Duration) {
			cfg.Inject = append(cfg.Inject, fleet.Injection{
				Kind: kind, Target: fmt.Sprintf("node-%05d", 1+node), Start: from.AddDate(0, 0, day).Add(at), Duration: d,
			})
		}
		inject("drain", day%9, time.Hour, time.Duration(1+day%8)*time.Hour) // The last node has MIG.
		inject("exporter_down", 3*day%10, 12*time.Hour, time.Duration(3+day*53%360)*time.Minute)
	}
	fl, err := fleet.New(cfg)
	require.NoError(t, err)
	s := newStore(t)
	s.scrape(fl, from.Add(-time.Hour), to)
	s.record(from, to, time.Minute)
	report := s.report("range=2026-04", to)

	want := map[string]float64{}
	drained := 0.0
	unobserved := 0.0
	for at := from.Add(time.Minute / 2); at.Before(to); at = at.Add(time.Minute) {
		for _, g := range fl.GPUs(at.UnixMilli()) {
			if g.Failure != nil && g.Failure.Kind.String() == "drain" {
				drained += 1.0 / 60
			}
			for _, o := range g.Owners {
				if g.Health == fleet.Healthy {
					want[o.Team] += o.Share / 60
				}
				if g.Silent {
					unobserved += o.Share / 60
				}
			}
		}
	}
	count := func(expr string) float64 { return s.vector("count("+expr+")", to, "")[""] }
	moved := count("count by (uuid) (count by (uuid, node) (count_over_time(varve:gpu_info[30d]))) > 1")
	// Each of the ten nodes has one up series, and one more for each restart, which renames the exporter's pod.
	restarts := count(`count_over_time(up{job="nvidia-dcgm-exporter"}[30d])`) - 10
	t.Logf("%.0f GPU-hours drained, %.0f unobserved; %v boards moved, %v restarts, %d failures",
		drained, unobserved, moved, restarts, len(report.records("failures")))
	t.Log(report.lines("reconciliation", "check status difference scheduler"))
	assert.Positive(t, moved)
	assert.Positive(t, restarts)
	assert.Greater(t, unobserved, 0.005*report.figure("total"), "the outages must matter")
	assert.InEpsilon(t, drained, report.figure("unavailable"), 0.01)
	// The fleet has 40 GPUs, and April has 720 hours.
	assert.LessOrEqual(t, report.figure("total"), 40*720.0, "a board that has moved counts once")
	assert.InEpsilon(t, 40*720, report.figure("total"), 0.001, "a board counts only once it has been seen in its slot")

	got := map[string]float64{}
	for _, row := range report.records("months") {
		got[row.Text("team")] = row.Number("charged")
	}
	for team, hours := range want {
		t.Logf("%s: %.1f GPU-hours, truth %.1f (%+.2f%%)", team, got[team], hours, 100*(got[team]/hours-1))
		assert.InEpsilon(t, hours, got[team], 0.005, team)
		delete(got, team)
	}
	assert.Empty(t, got)
}

// In these data, a third of the hours with a utilization of at least 5% belong to GPUs that are dead.
func TestLedgerOfRealIncidents(t *testing.T) {
	t.Parallel()
	all, err := realdata.Load("dcgm-sparse")
	require.NoError(t, err)
	s := newStore(t)
	for _, raw := range all {
		series := promql.Series{Metric: raw.Labels}
		for i, at := range raw.Times {
			series.Floats = append(series.Floats, promql.FPoint{T: at, F: raw.Values[i]})
		}
		require.NoError(t, s.append(t.Context(), promql.Matrix{series}))
	}
	first, last, _ := realdata.Bounds(all)
	from, to := time.UnixMilli(first).Add(-time.Hour), time.UnixMilli(last).Add(time.Hour)
	s.record(from, to, 10*time.Minute)
	report := s.report("start="+from.UTC().Format(time.DateOnly), to)
	t.Logf("unhealthy %.1f, busy %.1f GPU-hours", report.figure("unhealthy"), report.figure("busy"))
	// These are GPU-hours in the raw samples: 1878.7 of dead GPUs, and 4115.3 with a utilization of at least 5%, of which
	// 1357.3 are those of dead GPUs.
	require.InEpsilon(t, 1878.7, report.figure("unhealthy"), 0.005)
	require.InEpsilon(t, 4115.3-1357.3, report.figure("busy"), 0.005)
	require.Zero(t, report.figure("idle"))
	require.Contains(t, report.Notes[1], "exporter reports no workloads")
	// Six of the incidents in realdata.IncidentsCSV are on node_6a5ebc855306.
	worst := report.records("offenders")[0]
	require.Equal(t, 6.0, worst["failures"])
	require.Contains(t, worst["node"], "6a5e")
	lost := slices.DeleteFunc(report.records("failures"), func(row table.Record) bool {
		return !strings.Contains(row.Text("reasons"), "xid 79")
	})
	// The file has a header, and a line per incident.
	require.Len(t, lost, strings.Count(realdata.IncidentsCSV, "\n")-1, "a node's GPUs fail together")
}

func (s *store) suspects(asOf time.Time) (*report.Suspects, error) {
	return report.FindSuspects(s.t.Context(), s.query, tally.Scope{AsOf: asOf})
}
