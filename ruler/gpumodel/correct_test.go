package ruler_test

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/late"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/ruler"
)

// The GPU model computes the varve:* series from exporters' samples. Late samples are reported to a queue in the bucket
// (package late), and a correction then recomputes the affected steps. Times are virtual minutes, and the step at
// minute n is evaluated just after minute n+1; see world. points prints "0-4:1" for the value 1 at minutes 0 to 4.

// send gives a series of tenant a one sample per minute in [first, last]. Like a distributor, it reports late ones.
// Samples may lie in the future, where queries find them once their time has come.
func (w *world) send(name string, first, last int, v func(minute int) float64) {
	ls, err := parser.NewParser(parser.Options{}).ParseMetric(name)
	require.NoError(w.t, err)
	s := promql.Series{Metric: ls}
	for n := first; n <= last; n++ {
		s.Floats = append(s.Floats, promql.FPoint{T: w.minute(float64(n)).UnixMilli(), F: v(n)})
	}
	_ = w.write("a", promql.Matrix{s})
	now := time.Now().UnixMilli()
	if s.Floats[0].T <= now-time.Minute.Milliseconds() {
		_, err := late.Add(w.t.Context(), w.bucket, "a", late.Entries{Samples: []late.Samples{{
			Metrics: []string{ls.Get("__name__")}, Cluster: ls.Get("cluster"), Example: name,
			MinTime: s.Floats[0].T, MaxTime: min(now, s.Floats[last-first].T), Stored: now,
		}}})
		require.NoError(w.t, err)
	}
}

func constant(v float64) func(int) float64 { return func(int) float64 { return v } }

// changeAt returns values for send that change from before to after at the given minute.
func changeAt(minute int, before, after float64) func(int) float64 {
	return func(n int) float64 {
		if n < minute {
			return before
		}
		return after
	}
}

// Values of node_infiniband_state_id.
const (
	portDown   = 1
	portActive = 4
)

// value returns the result of an expression at a minute, or 0.
func (w *world) value(expr string, minute float64) float64 {
	m, err := w.queryTenant(w.t.Context(), "a", rules.Query{Expr: expr, Steps: rules.At(w.minute(minute).UnixMilli())})
	require.NoError(w.t, err)
	if len(m) == 0 {
		return 0
	}
	return m[0].Floats[0].F
}

func (w *world) requireEmptyQueue() {
	w.t.Helper()
	queues, err := late.List(w.t.Context(), w.bucket, "")
	require.NoError(w.t, err)
	require.Empty(w.t, queues)
}

// sendUtilization sends the samples of a busy GPU.
func (w *world) sendUtilization(cluster, id string, from, to int) {
	w.send(fmt.Sprintf(`DCGM_FI_DEV_GPU_UTIL{cluster=%q, UUID=%q, Hostname=%[2]q, gpu="0", namespace="ns", pod="p"}`,
		cluster, id), from, to, func(n int) float64 { return float64(90 + n%2) })
}

func (m *member) problems() string { return fmt.Sprint(m.get("a", "rules").Data.Problems) }

func TestOnlyInputsOfTheModelAreFollowed(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		pairs, err := alias.Parse([]string{"DCGM_FI_DEV_GPU_TEMP=temperature"})
		require.NoError(t, err)
		w.also(func(c *ruler.Config, _ *ruler.Options) { c.Aliases = alias.NewTable(pairs) })
		w.withModel()
		w.sendGPU(0, 0, 30)
		w.run("r1")
		w.until(20.5)
		w.send("other", 5, 10, constant(1))
		w.until(25)
		w.requireEmptyQueue()
		require.Empty(t, w.loaded) // No correction has written a block.
		w.send("temperature", 5, 10, constant(1))
		w.until(30)
		require.NotEmpty(t, w.loaded)
	})
}

func TestCorrectionKeepsOtherClustersAndTimes(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.withModel()
		for _, cluster := range []string{"x", "y"} {
			w.sendUtilization(cluster, cluster, 0, 69) // A job's first hour is open, so a correction would go on to its end.
			w.sendUtilization(cluster, cluster, 90, 129)
			w.sendUtilization(cluster, cluster, 150, 180)
		}
		w.run("r1")
		w.until(170.5)
		w.sendUtilization("x", "x", 130, 149)
		w.sendUtilization("y", "y", 70, 89)
		queues, err := late.List(t.Context(), w.bucket, "a")
		require.NoError(t, err)
		for _, name := range queues["a"] { // Only a correction beyond its scope would pick these samples up.
			require.NoError(t, w.bucket.Delete(t.Context(), name))
		}
		w.sendUtilization("x", "x", 70, 89)
		w.until(175.5)
		// x is corrected from minute 70 to 89, but not from 130 to 149, and y not at all. Each GPU goes missing some
		// minutes into its hole, because send writes no stale markers.
		require.Regexp(t, `^0-13\d:1 13\d-149:0 150-174:1\|0-7\d:1 7\d-89:0 `, w.points("varve:gpu_healthy"))
	})
}

func TestCorrectionKeepsResultsOfOtherSettings(t *testing.T) {
	for _, tc := range []struct {
		name   string
		change func(*ruler.Config)
	}{
		{"labels", func(c *ruler.Config) { c.GPU.TeamLabels = []string{"pod"} }},
		{"aliases", func(c *ruler.Config) { c.GPU.QuerySettings = "other" }},
		{"interval and aliases", func(c *ruler.Config) {
			c.GPU.Interval = 20 * time.Second
			c.GPU.QuerySettings = "other"
		}},
	} {
		simulateCase(t, tc.name, func(t *testing.T, w *world) {
			w.withModel()
			w.sendUtilization("x", "old", 0, 40)
			// Before the outage itself, this records the steps 0 to 9 with the old settings.
			w.outage(20.5)
			w.also(func(c *ruler.Config, _ *ruler.Options) { tc.change(c) })
			m := w.run("r1")
			w.until(25.5)
			require.Equal(t, "[]", m.problems())
			w.sendUtilization("x", "new", 0, 40)
			w.until(35)
			w.requireEmptyQueue()
			// The steps 0 to 9 keep their one GPU: 10 * 60s. The steps 10 to 29 have the new settings, and so get both:
			// 2 * 20 * 60s.
			require.Equal(t, 600.0, w.value(`sum(sum_over_time(varve:ledger_gpu_seconds{team="ns"}[10m]))`, 9))
			require.Equal(t, 2400.0, w.value("sum(sum_over_time(varve:ledger_gpu_seconds[20m]))", 29))
			require.Regexp(t, "(?s)other sources or settings.*--replace --start=2000-01-02 --end=2000-01-03", m.problems())
		})
	}
}

func TestCorrectionKeepsTheRecordedInterval(t *testing.T) {
	for _, interval := range []time.Duration{20 * time.Second, 3 * time.Minute} {
		simulateCase(t, interval.String(), func(t *testing.T, w *world) {
			w.withModel()
			w.sendUtilization("x", "old", 0, 50)
			w.outage(20.5) // This records the steps 0 to 9, a minute apart.
			w.also(func(c *ruler.Config, _ *ruler.Options) { c.GPU.Interval = interval })
			m := w.run("r1")
			w.until(28.5)
			w.sendUtilization("x", "new", 0, 50)
			w.until(45)
			w.requireEmptyQueue()
			require.Equal(t, "[]", m.problems())
			require.Equal(t, 10.0, w.value("sum(count_over_time(varve:ledger_recorded_seconds[10m]))", 9))
			require.Equal(t, 2*10*60.0, w.value("sum(sum_over_time(varve:ledger_gpu_seconds[10m]))", 9))
			require.Equal(t, 2*21*60.0, w.value("sum(sum_over_time(varve:ledger_gpu_seconds[21m]))", 30))
		})
	}
}

func TestLaggingSenderCostsABoundedShare(t *testing.T) {
	for _, lag := range []int{8, 120} {
		simulateCase(t, fmt.Sprint(lag, " minutes behind"), func(t *testing.T, w *world) {
			var minutes atomic.Int64 // Counts corrections, each of which Reload delays by a minute.
			w.withModel()
			w.also(func(_ *ruler.Config, o *ruler.Options) {
				o.Reload = func(ctx context.Context, tenant string) error {
					minutes.Add(1)
					return errors.Join(w.reload(ctx, tenant), loop.Sleep(context.WithoutCancel(ctx), time.Minute))
				}
			})
			w.sendUtilization("x", "punctual", 0, 14)
			m := w.run("r1")
			for n := range 70 {
				w.until(float64(n) + 0.5)
				w.sendUtilization("x", "slow", n-lag, n-lag)
				switch n {
				case 30: // An ordinary backlog must be corrected promptly in spite of the lagging sender.
					w.sendUtilization("x", "punctual", 15, 90)
				case 34:
					require.Equal(t, 1.0, w.value(`min_over_time(varve:gpu_healthy{uuid="punctual"}[25m])`, 28))
				case 40:
					minutes.Store(0)
				}
			}
			// correctThrottled pauses for nine minutes after each such correction. The sample sent at minute 45.5 has
			// thus had two turns by now. Samples arrive lag+0.5 minutes late, which the message rounds up.
			require.LessOrEqual(t, minutes.Load(), int64(3), "a tenth of the minutes 40 to 70")
			require.Equal(t, 1.0, w.value(`varve:gpu_healthy{uuid="slow"}`, float64(45-lag)))
			require.Regexp(t, `cluster "x" is (9m|2h1m) behind.*UUID="slow"`, m.problems())
			w.until(86)
			require.Equal(t, "[]", m.problems())
		})
	}
}

// A gap is a range of steps that awaits correction. The one at minute -120 always fails, and so stays in the queue.
func TestFailingGapDelaysNoOther(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.withModel()
		w.also(func(_ *ruler.Config, o *ruler.Options) {
			o.Query = func(ctx context.Context, q rules.Query) (promql.Matrix, error) {
				if q.Steps.Start < w.minute(-60).UnixMilli() {
					return nil, errDown
				}
				return w.query(ctx, q)
			}
		})
		w.run("r1")
		w.sendGPU(0, -120, -110)
		w.until(50.5)
		w.sendGPU(0, 30, 39)
		w.until(55)
		require.Equal(t, 1.0, w.value("varve:gpu_healthy", 35))
		queues, err := late.List(t.Context(), w.bucket, "a")
		require.NoError(t, err)
		require.Len(t, queues["a"], 1, "objects must not pile up behind the gap")
	})
}

// withModel enables the GPU model on the rulers that start later.
func (w *world) withModel() {
	w.also(func(c *ruler.Config, o *ruler.Options) {
		c.GPU = new(gpu.DefaultConfig())
		o.Tenants = func(context.Context) ([]string, error) { return []string{"a"}, nil }
	})
}

// fleetLabels returns the labels of a GPU. There are four to a node, and those of the third node have no usable UUID.
func fleetLabels(i int) string {
	id := fmt.Sprintf("GPU-%x", i*7)
	if i/4 == 2 {
		id = "N/A"
	}
	return fmt.Sprintf(`UUID=%q, Hostname="n%d", rack="r%d", gpu="%d", modelName="H100"`, id, i/4, i/8, i%4)
}

// sendGPU sends the readings of a GPU, which a job holds unless it is the last of its node.
func (w *world) sendGPU(i, from, to int) {
	ls := fleetLabels(i)
	utilization := 0.0
	if i%4 != 3 {
		utilization = 90
		ls += fmt.Sprintf(`, namespace="team-%d", pod="job%d-0"`, i%2, i%3)
	}
	w.send("DCGM_FI_DEV_GPU_UTIL{"+ls+"}", from, to, constant(utilization))
	w.send("DCGM_FI_DEV_POWER_USAGE{"+ls+"}", from, to, func(n int) float64 { return 300.5 + float64(n%2) })
}

// allPages describes the history of all alerts, as in "GPULost 6-".
func (w *world) allPages() (list []string) {
	for key, history := range w.alertmanager("am:9093").history() {
		ls, err := parser.NewParser(parser.Options{}).ParseMetric(key)
		require.NoError(w.t, err)
		list = append(list, ls.Get("alertname")+" "+history)
	}
	return list
}

func TestMissingFleetPagesAfterAnOutage(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.withModel()
		for i := range 8 {
			w.sendGPU(i, 0, 9)
		}
		m := w.run("r1")
		w.until(10.5)
		m.kill()
		w.until(180.5)
		w.run("r1")
		w.until(195)
		// Corrections evaluate no alerts, so the alert's "for" of ten minutes starts with the new ruler.
		require.Equal(t, []string{"GPUClusterSilent 190-"}, w.allPages())
		require.Equal(t, 8*3600.0, w.value(`sum(sum_over_time(varve:ledger_team_seconds{state="unknown"}[1h]))`, 120))
	})
}

// An XID that only the backlog shows still has to be acted on, and counts as one failure.
func TestModelContinuesFromRecomputedState(t *testing.T) {
	// The backlog arrives at minute 30.5, and the correction leads to a page at 32 or 33. At 31, the queue is writable
	// in time to save the correction's outcome. At 34, saving it fails until after the page, which must not wait.
	t.Run("at once", func(t *testing.T) { testModelContinues(t, 31) })
	t.Run("after a retry", func(t *testing.T) { testModelContinues(t, 34) })
}

func testModelContinues(t *testing.T, queueWritableAt float64) {
	simulate(t, func(t *testing.T, w *world) {
		w.withModel()
		w.sendGPU(0, 0, 9)
		w.run("r1")
		w.until(30.5)
		w.sendGPU(0, 10, 60)
		w.send("DCGM_FI_DEV_XID_ERRORS{"+fleetLabels(0)+"}", 15, 60, changeAt(20, 48, 45)) // XID 48 needs a reset.
		w.failUpload.Store(new("__varve__/late/"))
		w.until(queueWritableAt)
		w.failUpload.Store(nil)
		w.until(50.5)
		w.requireEmptyQueue()
		require.Regexp(t, `^\[GPUNeedsReset 3[23]-\]$`, fmt.Sprint(w.allPages()))
		require.Equal(t, "15:1 16:stale", w.points("varve:ledger_gpu_failures"))
		require.Equal(t, "0-14:1 15-49:0", w.points("varve:gpu_healthy"))
	})
}

// A port that went down in a backlog stays down in live evaluation, which has never seen it active.
func TestPortStateFollowsLateSamples(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.withModel()
		w.sendGPU(0, 0, 70)
		w.run("r1")
		w.until(30.5)
		w.send(`node_infiniband_state_id{instance="n0:9100", device="mlx5_0"}`, 0, 70, changeAt(5, portActive, portDown))
		w.until(50.5)
		w.requireEmptyQueue()
		require.Equal(t, "5-49:1", w.points("varve:port_down"))
		require.Regexp(t, `^\[PortDown \d+-\]$`, fmt.Sprint(w.allPages()))
	})
}

// Rulers that take over the model from killed ones must record and page the same as one that keeps running.
func TestKilledRulersGiveTheSameResults(t *testing.T) {
	run := func(kills int) (results map[string]map[int64]float64, pages []string) {
		simulate(t, func(t *testing.T, w *world) {
			w.withModel()
			for i := range 24 {
				lastMinute := 40
				switch i { // Two GPUs stop reporting.
				case 5:
					lastMinute = 6
				case 9:
					lastMinute = 14
				}
				w.sendGPU(i, 0, lastMinute)
			}
			w.sendGPU(25, 10, 40)
			w.send(`DCGM_FI_DEV_POWER_USAGE{UUID="GPU-new", Hostname="n1", rack="r0", gpu="1"}`, 25, 40, constant(70))
			w.send("DCGM_FI_DEV_XID_ERRORS{"+fleetLabels(2)+"}", 8, 12, constant(119))
			w.send("DCGM_FI_DEV_XID_ERRORS{"+fleetLabels(10)+"}", 17, 40, constant(48))
			for i := range 24 {
				w.send(fmt.Sprintf(`train_loss{node="n%d", gpu="%d"}`, i/4, i%4), 0, 40, constant(float64(i)))
			}
			w.send(`node_infiniband_state_id{instance="n3:9100", device="mlx5_0"}`, 0, 40, changeAt(5, portActive, portDown))

			owner := w.run("r0")
			for k := range kills {
				w.until(15.9 + float64(5*k))
				owner.kill()
				owner = w.run(fmt.Sprint("r", k+1))
			}
			w.until(36.5)
			w.requireEmptyQueue()
			require.Empty(t, owner.get("a", "rules").Warnings)
			results = map[string]map[int64]float64{}
			pages = w.allPages()
			model := rules.Selector{labels.MustNewMatcher(labels.MatchRegexp, "__name__", "varve:.*")}
			for _, s := range w.selectSeries("a", model) {
				key := s.Metric.String()
				for _, p := range s.Floats {
					if value.IsStaleNaN(p.F) {
						continue
					}
					if results[key] == nil {
						results[key] = map[int64]float64{}
					}
					minute := p.T / 60_000 % 1000                      // Short enough to read in a diff.
					results[key][minute] = math.Round(p.F * (1 << 30)) // The last bits of a sum depend on its order.
				}
			}
		})
		return results, pages
	}
	want, wantPages := run(0)
	// GPUMissing for GPUs 5 and 9, GPUNeedsReset for GPUs 2 (XID 119) and 10 (XID 48), and PortDown for n3.
	require.Len(t, wantPages, 5)
	require.Contains(t, want, `{__name__="varve:workload_loss", namespace="team-0", team="team-0", workload="job0"}`)
	got, pages := run(3)
	require.Equal(t, want, got)
	require.ElementsMatch(t, wantPages, pages)
}

// Reports read the sums of the ledger, which are ordinary rules.
func TestRejectedSumsOfTheLedgerAreRecomputed(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		const metric = "varve:ledger_team_seconds"
		w.withModel()
		w.also(func(_ *ruler.Config, o *ruler.Options) {
			write := o.Write
			o.Write = func(ctx context.Context, tenant string, m promql.Matrix) (*series.Rejections, error) {
				if m[0].Metric.Get("__name__") != metric || m[0].Floats[0].T != w.minute(5).UnixMilli() {
					return write(ctx, tenant, m)
				}
				rejected := &series.Rejections{}
				rejected.Add(series.ReasonSeriesLimit, len(m), nil)
				return rejected, nil
			}
		})
		w.sendGPU(0, 0, 20)
		w.run("r1")
		w.until(12.5)
		w.requireEmptyQueue()
		require.Equal(t, "0-11:60", w.points(metric))
	})
}

// From minute 5 on, ingesters ask for a retry of all results about one GPU, as they do while their memory is full.
func TestShedResultsDoNotStopOtherAlerts(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.withModel()
		w.also(func(_ *ruler.Config, o *ruler.Options) {
			o.Write = func(_ context.Context, tenant string, m promql.Matrix) (*series.Rejections, error) {
				kept := slices.DeleteFunc(slices.Clone(m), func(s promql.Series) bool { return s.Metric.Get("node") == "new" })
				refused := w.write(tenant, kept)
				refused.Add(series.ReasonRetryLater, len(m)-len(kept), nil)
				return refused, nil
			}
		})
		w.sendUtilization("c", "old", 0, 20)
		w.sendUtilization("c", "new", 5, 20)
		w.send(`DCGM_FI_DEV_XID_ERRORS{cluster="c", UUID="old", Hostname="old", gpu="0"}`, 0, 20, changeAt(5, 0, 79))
		w.run("r1")
		w.until(10.5)
		const lost = `ALERTS{alertname="GPULost", alertstate="firing"}`
		require.Zero(t, w.value(lost, 5), "the first such step fails")
		require.EqualValues(t, 1, w.value(lost, 6))

		w.until(20.5)
		require.EqualValues(t, 2*60, w.value("sum(varve:ledger_team_seconds)", 8), "the steps are computed again")
	})
}

func TestModelSkipsAbsentMetrics(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.withModel()
		var asked sync.Map
		w.also(func(c *ruler.Config, o *ruler.Options) {
			c.Aliases = alias.NewTable([]alias.Pair{{Name: "DCGM_FI_DEV_SM_CLOCK", Alias: "clock", Factor: 1}})
			query := o.Query
			o.Query = func(ctx context.Context, q rules.Query) (promql.Matrix, error) {
				if q.Steps.Start == w.minute(8).UnixMilli() {
					for _, quoted := range strings.Split(q.Expr, `"`) { // One of these is the metric name.
						asked.Store(quoted, true)
					}
				}
				return query(ctx, q)
			}
		})
		w.sendGPU(0, 0, 20)
		w.send("clock", 0, 20, constant(1))
		w.run("r")
		w.until(10.5)
		_, ok := asked.Load("DCGM_FI_DEV_SM_CLOCK")
		require.True(t, ok, "a metric that is present under an alias is queried")
		_, ok = asked.Load("kube_node_info")
		require.False(t, ok, "an absent metric is not queried")

		w.send("DCGM_FI_DEV_XID_ERRORS{"+fleetLabels(0)+"}", 11, 20, constant(48))
		w.until(12.5)
		require.Equal(t, 1.0, w.value(`ALERTS{alertname="GPUNeedsReset"}`, 11), "a new metric counts at its first step")
	})
}
