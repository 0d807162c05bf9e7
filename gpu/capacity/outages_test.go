package capacity

import (
	"cmp"
	"fmt"
	"math"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/tenant"
)

// An outage is a period in which a node is drained or cordoned. Tests supply exporters' series with expose, and record
// runs the GPU model on them to fill the ledger. book and during (cost_test.go) write to the ledger directly, and take
// hours since monday, 2026-03-30.

const testStep = 5 * time.Minute

// expose scrapes a constant series at the steps within a span, and then marks it stale.
func (s *store) expose(during tally.Span, v float64, format string, args ...any) {
	ls, err := parser.NewParser(parser.Options{}).ParseMetric(fmt.Sprintf(format, args...))
	require.NoError(s.t, err)
	series := promql.Series{Metric: ls}
	for at := during.Start.Add(testStep - 1).Truncate(testStep); at.Before(during.End); at = at.Add(testStep) {
		series.Floats = append(series.Floats, promql.FPoint{T: at.UnixMilli(), F: v})
	}
	if n := len(series.Floats); n > 0 {
		stale := promql.FPoint{T: series.Floats[n-1].T + 1, F: math.Float64frombits(value.StaleNaN)}
		series.Floats = append(series.Floats, stale)
	}
	require.NoError(s.t, s.append(s.t.Context(), promql.Matrix{series}))
}

// minutes returns a span, counted from monday.
func minutes(from, to time.Duration) tally.Span {
	return tally.Span{Start: monday.Add(from * time.Minute), End: monday.Add(to * time.Minute)}
}

const (
	freeGPU     = `DCGM_FI_DEV_GPU_UTIL{UUID=%[1]q, Hostname=%[1]q, modelName="H100"}`
	drainReason = `slurm_node_drain_reason_info{node=%q, reason=%q}`
	cordon      = `kube_node_spec_unschedulable{node=%q}`
	condition   = `kube_node_status_condition{node=%q, condition=%q, status="true"}`
)

// lines returns some columns of a table, with times as hours and minutes.
func (r *Report) lines(table, columns string) (lines []string) {
	for _, row := range r.records(table) {
		var cells []string
		for id := range strings.FieldsSeq(columns) {
			text := formatCell(row[id])
			if at, err := time.Parse(time.RFC3339, text); err == nil {
				text = at.Format("15:04")
			}
			cells = append(cells, text)
		}
		lines = append(lines, strings.Join(cells, " | "))
	}
	return lines
}

func TestOutagesInTheReport(t *testing.T) {
	s := newStore(t)
	all := minutes(0, 601)
	for node := range strings.FieldsSeq("twice xid open cordoned planned") {
		s.expose(all, 0, freeGPU, node)
	}
	s.expose(minutes(65, 80), 1, drainReason, "twice", "fan")
	s.expose(minutes(90, 180), 1, drainReason, "twice", "PSU")
	// The GPU's own fault (reason "reported"), the node condition and the cordon make one failure, from 01:50 to 04:50.
	s.expose(minutes(110, 140), 1, `DCGM_FI_DEV_ROW_REMAP_FAILURE{UUID="xid"}`)
	s.expose(minutes(115, 140), 1, condition, "xid", "GpuMemWatch")
	s.expose(minutes(125, 290), 1, cordon, "xid")
	s.expose(minutes(485, 601), 1, drainReason, "open", "fan")
	s.expose(minutes(60, 120), 1, cordon, "cordoned")
	s.expose(minutes(60, 90), 1, drainReason, "planned", "kernel upgrade")
	s.record(all.Start, all.End, testStep)

	report := s.report("range=10h", monday.Add(10*time.Hour))
	assert.Equal(t, []string{
		"xid | 01:50 | 04:50 | GpuMemWatch, reported | kubernetes, varve | 3",
		"open | 08:05 | - | fan | slurm | 2",
		"twice | 01:30 | 03:00 | PSU | slurm | 1.5",
		"twice | 01:05 | 01:20 | fan | slurm | 0.25",
	}, report.lines("failures", "node from to reasons sources lost"))
	assert.Equal(t, []string{"cordoned | 01:00 | 02:00 | 1"}, report.lines("unexplained", "node from to downtime"))
	assert.Equal(t, []string{"planned | kernel upgrade"}, report.lines("maintenance", "node reasons"))
	// The time between failures is 10h over their number. One fan failure is ongoing, so only the other has a repair
	// time.
	assert.Equal(t, []string{"reported | H100 | 1 | 10 | 3", "fan | H100 | 2 | 5 | 0.25", "PSU | H100 | 1 | 10 | 1.5"},
		report.lines("causes", "cause model nodeFailures timeBetweenFailures timeToRepair"))
	// The four failures have lost 6.75 GPU-hours, out of ten hours of five GPUs.
	assert.InDelta(t, 1-6.75/50, report.figure("availability"), 1e-9)
	assert.Equal(t, []string{"not checked", "not checked"}, report.lines("reconciliation", "status"))

	// A failure has the same start and end in every range.
	later := s.report("start=2026-03-30T03:00:00Z&end=2026-03-30T04:00:00Z", all.End)
	assert.Equal(t, []string{"xid | 01:50 | 04:50 | 1"}, later.lines("failures", "node from to downtime"))
}

func TestUnrelatedFaultsStayApart(t *testing.T) {
	s := newStore(t)
	all := minutes(0, 301)
	s.expose(all, 0, freeGPU, "before")
	s.expose(minutes(65, 70), 1, `DCGM_FI_DEV_ROW_REMAP_FAILURE{UUID="before"}`)
	s.expose(minutes(175, 240), 1, drainReason, "before", "fan")
	s.expose(all, 0, freeGPU, "after")
	s.expose(minutes(65, 80), 1, drainReason, "after", "fan")
	s.expose(minutes(105, 115), 1, `DCGM_FI_DEV_ROW_REMAP_FAILURE{UUID="after"}`)
	s.record(all.Start, all.End, testStep)
	assert.ElementsMatch(t,
		[]string{"before | 01:05 | reported", "before | 02:55 | fan", "after | 01:05 | fan", "after | 01:45 | reported"},
		s.report("", all.End).lines("failures", "node from reasons"))
}

func TestErrorsOfNodesDoNotCancel(t *testing.T) {
	s := newStore(t)
	all := minutes(0, 121)
	for _, id := range []string{"a", "b"} {
		s.expose(all, 90, `DCGM_FI_DEV_GPU_UTIL{UUID=%q, Hostname="n1", namespace="ml", pod="n1"}`, id)
	}
	// The first node has a GPU too many. The second has time slices and no exporter, so their size is unknown.
	for node, resource := range map[string]string{"n1": "nvidia_com_gpu", "n2": "nvidia_com_gpu_shared"} {
		const pod = `namespace="ml", pod=%[1]q`
		s.expose(all, 1, `kube_pod_status_phase{phase="Running", `+pod+"}", node)
		s.expose(all, 1, `kube_pod_container_resource_requests{node=%q, resource=%q, `+pod+"}", node, resource)
	}
	s.record(all.Start, all.End, testStep)
	// The first pod holds only the GPU that it has requested, so nothing makes up for the second pod's.
	assert.Contains(t, s.report("", all.End).lines("reconciliation", "check status scheduler ledger unowned"),
		"allocation | differs | 4 | 2 | 2")
}

// billingHandler returns a handler that can close March, at a price of 1.
func (s *store) billingHandler() *Handler {
	h := s.handler(billing.Settings{Currency: "EUR", Prices: billing.Prices{{PerHour: 1}}}, monday.AddDate(0, 0, 7))
	h.source.Reload = func() error { return nil }
	return h
}

// poster returns a function that makes a request, checks its status code, and returns the body.
func poster(t *testing.T, h *Handler) func(path string, code int) string {
	return func(path string, code int) string {
		w := httptest.NewRecorder()
		h.ServeHTTP(w, httptest.NewRequestWithContext(tenant.NewContext(t.Context(), "a"), http.MethodPost, path, nil))
		require.Equal(t, code, w.Code, w.Body)
		return w.Body.String()
	}
}

func TestClosingChecksTheLedger(t *testing.T) {
	for _, c := range []struct {
		name         string
		check        string    // By default, the allocation.
		ledger       []float64 // For each hour, in which the scheduler counts 100 GPUs.
		unaccounted  float64   // GPUs in each hour.
		refused      bool
		status, note string
	}{
		{name: "no figures", status: "not checked", note: "was not checked"},
		{name: "figures for one hour", ledger: []float64{100}, status: "agrees", note: "not checked in 1 of 2 hours"},
		// maxDifference allows 1% of the 200 GPU-hours.
		{name: "small shortfall", ledger: []float64{100, 98.5}, status: "agrees"},
		{name: "large shortfall", ledger: []float64{100, 97}, refused: true, status: "differs", note: "for 3.0 of 200.0"},
		{
			name: "hours do not cancel out", ledger: []float64{120, 90}, refused: true, status: "differs",
			note: "for 10.0 of 200.0 GPU-hours. Run varve gpu doctor --time=2026-03-30T01:30:00Z",
		},
		{
			name: "nodes do not cancel out", ledger: []float64{100, 99}, unaccounted: 2, refused: true, status: "differs",
			note: "for 4.0 of 200.0",
		},
		{name: "surplus", ledger: []float64{110, 100}, status: "differs", note: "allocation by 10.0 of 200.0"},
		{
			name: "capacity", check: "capacity", ledger: []float64{90, 90}, unaccounted: 10, status: "differs",
			note: "capacity by 20.0 of 200.0",
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := newStore(t)
			s.book(0, 2, 100, "state=busy team=a")
			s.during(0, 2, 100*3600, ledger.TotalSeconds, "")
			name := cmp.Or(c.check, "allocation")
			for hour, gpus := range c.ledger {
				s.during(hour, hour+1, c.unaccounted*3600, allocation.UnaccountedSeconds, "check="+name)
				s.during(hour, hour+1, 100*3600, allocation.CheckSeconds, "side=scheduler check="+name)
				s.during(hour, hour+1, gpus*3600, allocation.CheckSeconds, "side=ledger check="+name)
			}
			assert.Contains(t, s.report("", monday.AddDate(0, 0, 7)).lines("reconciliation", "check status"),
				name+" | "+c.status)
			post := poster(t, s.billingHandler())
			path := ClosePath + "?month=2026-03"
			if c.refused {
				assert.Contains(t, post(path, http.StatusBadRequest), c.note)
				path += "&force=true"
			}
			assert.Contains(t, post(path, http.StatusOK), c.note)
			ofTeam := post("/?range=2026-03&team=a", http.StatusOK)
			assert.Equal(t, c.refused, strings.Contains(ofTeam, "had no owner"))
			assert.NotContains(t, ofTeam, "of 200.0", "a team must not learn the size of the cluster")
		})
	}
}

// The exporter shows the first job at minutes 5, 10 and 15, and the scheduler at 10, 15 and 20, so both sides count
// three steps. The ledger's first step counts only because descriptions are read two minutes ahead, which finds the
// extra sample at minute 6; see isKnownJob in gpu/reconcile.go. The second job repeats this 25 minutes later.
func TestLateSchedulerAgrees(t *testing.T) {
	s := newStore(t)
	s.expose(minutes(0, 61), 0, freeGPU, "n1")
	for _, start := range []time.Duration{5, 30} {
		s.expose(minutes(start, start+15), 90, `DCGM_FI_DEV_GPU_UTIL{UUID="n1", Hostname="n1", hpc_job="%d"}`, start)
		const info = `slurm_job_info{job_id="%d", gpus="1"}`
		early := minutes(start+1, start+2).Start // The first sample misses the job's first step.
		s.add(early, 1, "slurm_job_info", "job_id", fmt.Sprint(int(start)), "gpus", "1")
		s.expose(minutes(start+1, start+16), 1, info, start)
	}
	s.record(monday, monday.Add(time.Hour), testStep)
	assert.Contains(t, s.report("", monday.Add(time.Hour)).lines("reconciliation", "check status"), "allocation | agrees")
}

func TestCostPerMillionTokens(t *testing.T) {
	s := newStore(t)
	all := minutes(0, 121)
	s.expose(all, 90, `DCGM_FI_DEV_GPU_UTIL{UUID="a", hpc_job="7"}`)
	s.expose(all, 720, `DCGM_FI_DEV_POWER_USAGE{UUID="a", hpc_job="7"}`)
	s.expose(minutes(61, 121), 1000, `train_tokens_per_second{hpc_job="7"}`) // Only for the second hour.
	s.record(all.Start, all.End, testStep)
	// That hour has 3.6 million tokens, which share a cost of 1.80 and 720 Wh.
	assert.Equal(t, []string{"7 | 3.6 | 0.50 | 200"},
		s.report("price=1.8", all.End).lines("tokens", "workload tokens costPerMillion energyPerMillion"))
}
