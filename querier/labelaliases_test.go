package querier_test

import (
	"context"
	"fmt"
	"math"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

const (
	temp, tempCelsius = "DCGM_FI_DEV_GPU_TEMP", "DCGM_FI_DEV_GPU_TEMP_CELSIUS"
	unaliased         = "DCGM_FI_DEV_FB_USED_PERCENT"
)

// appendRenamedHosts appends a fleet whose exporters switch from Hostname to hostname at different times. If spelling
// is set, it appends what queries in that spelling should see instead.
func appendRenamedHosts(t *testing.T, from, to int64, spelling string) func(storage.AppenderV2) {
	const never = math.MaxInt64
	return func(app storage.AppenderV2) {
		for i, host := range []struct {
			name              string
			oldUntil, newFrom int64 // the old label ends and the new one starts at these times
			newMetric         string
		}{
			{"n1", never, never, temp},
			{"n2", 0, 0, temp},
			{"n3", midnight + 30*hour + 10*minute, midnight + 30*hour + 10*minute, temp},
			{"n4", midnight + 33*hour, midnight + 33*hour, tempCelsius},
			{"n5", midnight + 38*hour, midnight + 36*hour, temp}, // two exporters run for a while
			{"", never, never, temp},
		} {
			for at := from + 1000; at < to; at += 2 * minute {
				add := func(metric, label string, v float64) {
					ls := labels.NewBuilder(labelSet("__name__", metric, "gpu", fmt.Sprint(i%2), "UUID", fmt.Sprint(i)))
					mustAppend(t, app, ls.Set(label, host.name).Labels(), at, v)
				}
				v := float64(10*int64(i) + at/minute%7)
				for _, metric := range [][2]string{{temp, host.newMetric}, {unaliased, unaliased}} {
					if spelling != "" {
						add(metric[0], spelling, v)
						continue
					}
					if at < host.oldUntil {
						add(metric[0], "Hostname", v)
					} else if at < host.oldUntil+2*minute {
						add(metric[0], "Hostname", math.Float64frombits(value.StaleNaN))
					}
					if at >= host.newFrom {
						add(metric[1], "hostname", v)
					}
				}
				add("other", "Hostname", 1)
				if host.name != "" {
					add("other", "hostname", 1)
				}
			}
		}
	}
}

// With every plan and range, a query returns what Prometheus would if the exporters had always used its spelling.
func TestLabelAliasesMatchReference(t *testing.T) {
	const end = midnight + 3*day
	head := newServer(t, nil)
	compacted := newServer(t, nil)
	for from := int64(midnight); from < end; from += day {
		queriertest.Fill(t, head.Ingester.DB, appendRenamedHosts(t, from, from+day, ""))
		if from+day == end {
			queriertest.Fill(t, compacted.Ingester.DB, appendRenamedHosts(t, from, from+day, ""))
		} else {
			compacted.writeBlock(from, from+day, compacted.Upload(appendRenamedHosts(t, from, from+day, "")))
		}
	}
	compacted.downsampleAll()
	references := map[string]storage.Queryable{}
	for _, spelling := range []string{"Hostname", "hostname"} {
		db := queriertest.OpenDB(t, chunkenc.EncXOR2)
		queriertest.Fill(t, db, appendRenamedHosts(t, midnight, end, spelling))
		references[spelling] = db
	}
	queries := []string{
		`sum by (HOST) (TEMP)`, `sum by (HOST) (sum_over_time(TOTAL[1h]))`, `max by (HOST, gpu) (max_over_time(TEMP[1h]))`,
		`sum without (HOST, UUID) (count_over_time(TEMP[1d]))`, `topk by (HOST) (1, avg_over_time(TOTAL[1h]))`,
		`sum(count_over_time(TOTAL{HOST=~".*"}[1h]))`, `count(count_over_time(TEMP{HOST=~".*"}[1d]))`,
		`sum(TEMP{HOST=~".*"} + TOTAL)`, `count(sum without (gpu, UUID) (last_over_time(TEMP{HOST=~".*"}[1d])))`,
		`TEMP{HOST="n3"}`, `count_over_time(TEMP{HOST!="n2"}[1d])`, `TOTAL{HOST=~"n[145]|"}`, `TOTAL{HOST!~"n2|n3"}`,
		`TEMP{HOST=""}`, `TEMP{HOST!=""}`, `TEMP{HOST=~".*"}`, `absent(TEMP{HOST="n2"})`, `absent(TEMP{HOST="n9"})`,
		`max_over_time(TOTAL{HOST="n5"}[2h:1h])`, `TEMP{HOST=~"n.*"} / TOTAL offset 1h`,
		`{__name__=~".*_FB_.*|other", HOST!="n3"}`, `count by (__name__, HOST) ({UUID="2"})`, `{HOST="n5"}`,
		`TEMP * on (HOST) other{HOST!=""}`, `TEMP{gpu="0"} / ignoring (HOST) TOTAL`,
		`other{Hostname="n3"} * on (UUID) group_left (HOST) TEMP`,
		`label_replace(TEMP, "node", "$1", "HOST", "(.*)")`, `label_join(TEMP, "id", "/", "HOST", "gpu")`,
		`sum by (HOST) (other)`,
	}
	ctx := tenant.NewContext(t.Context(), testTenant)
	rng := rand.New(rand.NewPCG(testSeed(t), 0))
	check := func(plan string, s *server, queries []string, evaluations ...evaluation) {
		for spelling, reference := range references {
			for _, text := range queries {
				text = strings.NewReplacer("HOST", spelling, "TEMP", temp, "TOTAL", unaliased).Replace(text)
				for _, e := range subset(rng, evaluations, 2) {
					q := corpusQuery{text: text}
					if e.step == 0 {
						q.text = `sort_by_label(` + text + `, "UUID")`
					}
					want := evalFlat(ctx, t, referenceEngine(), reference, q, e)
					got := evalFlat(ctx, t, s.Querier.Engine(), s.Querier.Queryable(), q, e)
					// Ignore annotations, because Prometheus has none about aliases or retention.
					got.annotations = want.annotations
					if diff := diffFlat(want, got); diff != "" || want.err != "" {
						t.Errorf("%s: %s from %d, step %s: %s%s", plan, q.text, e.start, e.step, diff, want.err)
					}
				}
			}
		}
	}
	at := func(hours int64) int64 { return midnight - base + hours*hour }
	aligned := []evaluation{{start: at(24), end: at(70), step: time.Hour}, {start: at(12)}, {start: at(37)}}
	unaligned := evaluation{start: at(29), end: at(50), step: 7 * time.Minute}
	check("engine", head, queries, append(aligned, unaligned)...)
	// setRetention restarts the querier with its clock on day 10.
	compacted.setRetention(10, "{} raw 1y")
	check("compacted", compacted, queries, append(aligned, unaligned)...)
	threshold := `sum by (HOST) (sum_over_time((TOTAL > bool 22)[1d:1m]))`
	check("distributions", compacted, []string{threshold}, evaluation{start: at(24), end: at(48), step: 24 * time.Hour})
	require.Positive(t, scanCount(t, compacted.Registry, "raw"))
	require.Positive(t, scanCount(t, compacted.Registry, "downsampled"))
	compacted.compactMonth()
	compacted.setRetention(10, "{} raw 1d, downsampled 1y")
	check("expired", compacted, queries, aligned...)
}

// On a DCGM series with only one of Hostname and hostname, either name refers to that label, and results use the
// query's spelling, if any. Series with both labels, and those of recording rules, stay as stored.
func TestLabelAliases(t *testing.T) {
	s := newServer(t, nil)
	const power, rule, at = "DCGM_FI_DEV_POWER_USAGE", "DCGM_FI_DEV_POWER_USAGE:node_sum", base + hour
	queriertest.Fill(t, s.Ingester.DB, combine(
		queriertest.Sample(at, 300, nil, power, "Hostname", "n1"),
		// This metric is an alias of power.
		queriertest.Sample(at, 100, nil, "DCGM_FI_DEV_BOARD_POWER_WATTS", "hostname", "n2"),
		queriertest.Sample(at, 1, nil, unaliased, "Hostname", "n1", "gpu", "1"),
		queriertest.Sample(at, 2, nil, unaliased, "hostname", "n2", "gpu", "2"),
		queriertest.Sample(at, 3, nil, unaliased, "Hostname", "pod", "hostname", "n3", "gpu", "3"),
		queriertest.Sample(at, 4, nil, rule, "hostname", "n4"),
	))
	for query, want := range map[string]map[string]string{
		`sum by (Hostname) (` + power + `)`:                {`{Hostname="n1"}`: "300", `{Hostname="n2"}`: "100"},
		`sum by (hostname) (` + power + `{Hostname="n2"})`: {`{hostname="n2"}`: "100"},
		`sum by (Hostname, hostname) (` + unaliased + `)`: {
			`{Hostname="n1", hostname="n1"}`: "1", `{Hostname="n2", hostname="n2"}`: "2",
			`{Hostname="pod", hostname="n3"}`: "3",
		},
		`-` + power: {`{Hostname="n1"}`: "-300", `{hostname="n2"}`: "-100"},
		`count(` + unaliased + `{Hostname=~"n2|n3"})`: {`{}`: "1"},
		`sum by (Hostname) (` + rule + `)`:            {`{}`: "4"},
	} {
		require.Equal(t, want, s.Vector(query, at), query)
	}

	get := func(path string, params ...string) queriertest.Response {
		return s.Get("/api/v1/"+path, queriertest.RangeParams(base, at, params...))
	}
	n2 := unaliased + `{Hostname="n2"}`
	require.Equal(t, []string{"n1", "n2", "pod"}, get("label/Hostname/values").Strings(t))
	require.Equal(t, []string{"n1", "n2"}, get("label/Hostname/values", "limit", "2").Strings(t))
	require.Equal(t, []string{"n1", "n2", "n3"}, get("label/hostname/values", "match[]", unaliased).Strings(t))
	require.Equal(t, []string{"n2"}, get("label/Hostname/values", "match[]", n2).Strings(t))
	require.Equal(t, []string{"2"}, get("label/gpu/values", "match[]", n2).Strings(t))
	require.Equal(t, []string{"__name__", "gpu", "hostname"}, get("labels", "match[]", n2).Strings(t))
	require.JSONEq(t, `[{"__name__":"`+unaliased+`","Hostname":"n2","gpu":"2"}]`,
		string(get("series", "match[]", n2).Data))

	require.Empty(t, s.Vector(n2, at, "aliases", "false"))
	require.Empty(t, get("label/gpu/values", "match[]", n2, "aliases", "false").Strings(t))
	s.Listen(func(c *querier.Config, o *querier.Options) {
		// This turns off the aliases of labels too.
		c.MetricAliases = nil
		o.Registerer = nil
	})
	require.Empty(t, s.Vector(n2, at))
}

// Neither values nor labels depend on the plan, whether the two names overlap or one follows the other.
func TestRenamedLabelsInEveryPlan(t *testing.T) {
	const util, rename = "DCGM_FI_DEV_GPU_UTIL", 36*hour + 3*second
	constant := func(name, label string, from, to int64, v float64) irregularSeries {
		return scraped(metric(name, label, "n1"), from, to, 15*second, func(int64) float64 { return v })
	}
	h := newHistory(t, 3, []irregularSeries{
		constant(temp, "Hostname", 3*second, day+hour, 80), constant(temp, "hostname", day-10*minute+second, threeDays, 40),
		constant(util, "Hostname", 3*second, rename, 100).staleAt(rename), constant(util, "hostname", rename, threeDays, 0),
	})
	h.setRetention(10)
	// From ten minutes before the second day, temp exists under both names. The merge must keep to the old one (80).
	// Old names take precedence; see merge/aliases.go. The matcher selects everything, but naming the label is what
	// makes the query merge the two series.
	const named = temp + `{Hostname=~".*"}`
	for _, at := range []int64{day - minute, day + 2*second, day + 4*minute + 11*second} {
		for _, query := range []string{named, "avg_over_time(" + named + "[4m])", "min_over_time(" + named + "[4m22s])"} {
			got := h.Vector("sum("+query+")", midnight+at)
			require.Equal(t, map[string]string{"{}": "80"}, got, "%s at %d", query, at)
		}
	}
	before := scanCount(t, h.Registry, "raw")
	query := "count_over_time(" + named + "[71h])"
	require.Equal(t, h.Vector(query, midnight+threeDays-minute, "dedup", "false"),
		h.Vector(query, midnight+threeDays-minute, "max_source_resolution", "0s"))
	require.Greater(t, scanCount(t, h.Registry, "raw"), before, "the third day needs no merging")

	// These queries do not name the label, so the series stay apart. The last old sample is just before 36h.
	for _, rule := range []string{"{} raw 1y", downsampledOnly} {
		h.setRetention(10, rule)
		for _, selector := range []string{util, `{__name__=~"` + util + `"}`} {
			for window, want := range map[string]map[string]string{
				"[1h]": {`{hostname="n1"}`: "0"}, "[2h]": {`{Hostname="n1"}`: "100", `{hostname="n1"}`: "0"},
			} {
				require.Equal(t, want, h.Vector("max_over_time("+selector+window+")", midnight+37*hour), rule, selector)
			}
		}
	}
}

// The old series get no stale markers, so their last readings would linger unless the model merged them.
func TestGPUModelAcrossRenamedLabels(t *testing.T) {
	const upgrade, end = base + 10*minute, base + 30*minute
	model, err := gpu.New(gpu.DefaultConfig())
	require.NoError(t, err)
	record := func(host, driver string) map[string]string {
		s := newServer(t, nil)
		queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
			for at := base; at < end; at += minute {
				for _, name := range []string{temp, util, "DCGM_FI_DEV_SM_CLOCK"} {
					ls := labelSet("__name__", name, "UUID", "GPU-a", "Hostname", "n1", "DCGM_FI_DRIVER_VERSION", "580")
					if at >= upgrade {
						ls = labelSet("__name__", name, "UUID", "GPU-a", host, "n1", driver, "580")
					}
					mustAppend(t, app, ls, at, float64((end-at)/minute))
				}
			}
		})
		recorded := map[string]string{}
		replay := rules.Replay{MinTime: base, MaxTime: end, Query: s.Querier.Evaluate}
		replay.Append = func(_ context.Context, m promql.Matrix) error {
			for _, series := range m {
				recorded[series.Metric.String()] += fmt.Sprint(series.Floats)
			}
			return nil
		}
		model.Spec(nil, nil).AddTo(&replay)
		_, err := rules.Backtest(tenant.NewContext(t.Context(), testTenant), replay)
		require.NoError(t, err)
		return recorded
	}
	want := record("Hostname", "DCGM_FI_DRIVER_VERSION")
	require.Contains(t, fmt.Sprint(want), "varve:gpu_clock_hertz")
	require.Equal(t, want, record("hostname", "DCGM_FI_SYSTEM_DRIVER_VERSION"))
}

// A series has the same labels in any time range, which the results cache and query splitting rely on.
func TestSeriesThatGainsSecondName(t *testing.T) {
	s := newServer(t, nil)
	queriertest.Fill(t, s.Ingester.DB, combine(
		queriertest.Sample(base, 1, nil, temp, "Hostname", "n1"),
		queriertest.Sample(base+hour, 2, nil, temp, "Hostname", "n1", "hostname", "n1"),
	))
	for _, window := range []string{"[1m]", "[2h]"} {
		got := s.Vector("max_over_time("+temp+`{hostname="n1"}`+window+")", base+hour)
		require.Equal(t, map[string]string{`{hostname="n1"}`: "2"}, got, window)
	}
}
