package gpumodel_test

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
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/ruler"
	"github.com/varvedb/varve/ruler/internal/rulertest"
)

// The GPU model computes the varve:* series from exporters' samples. Late samples are reported to a queue in the bucket
// (package late), and a correction then recomputes the affected steps. Times are virtual minutes, and the step at
// minute n is evaluated just after minute n+1; see rulertest.World. Points prints "0-4:1" for the value 1 at minutes 0
// to 4.

// Values of node_infiniband_state_id.
const (
	portDown   = 1
	portActive = 4
)

// sendUtilization sends the samples of a busy GPU.
func sendUtilization(w *rulertest.World, cluster, id string, from, to int) {
	w.Send(fmt.Sprintf(`DCGM_FI_DEV_GPU_UTIL{cluster=%q, UUID=%q, Hostname=%[2]q, gpu="0", namespace="ns", pod="p"}`,
		cluster, id), from, to, func(n int) float64 { return float64(90 + n%2) })
}

func problems(m *rulertest.Member) string { return fmt.Sprint(m.Get("a", "rules").Data.Problems) }

func TestOnlyInputsOfTheModelAreFollowed(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		pairs, err := alias.Parse([]string{"DCGM_FI_DEV_GPU_TEMP=temperature"})
		require.NoError(t, err)
		w.Also(func(c *ruler.Config, _ *ruler.Options) { c.Aliases = alias.NewTable(pairs) })
		w.WithModel()
		sendGPU(w, 0, 0, 30)
		w.Run("r1")
		w.Until(20.5)
		w.Send("other", 5, 10, rulertest.Constant(1))
		w.Until(25)
		w.RequireEmptyQueue()
		require.Empty(t, w.Loaded) // No correction has written a block.
		w.Send("temperature", 5, 10, rulertest.Constant(1))
		w.Until(30)
		require.NotEmpty(t, w.Loaded)
	})
}

func TestCorrectionKeepsOtherClustersAndTimes(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.WithModel()
		for _, cluster := range []string{"x", "y"} {
			sendUtilization(w, cluster, cluster, 0, 69) // A job's first hour is open, so a correction would go on to its end.
			sendUtilization(w, cluster, cluster, 90, 129)
			sendUtilization(w, cluster, cluster, 150, 180)
		}
		w.Run("r1")
		w.Until(170.5)
		sendUtilization(w, "x", "x", 130, 149)
		sendUtilization(w, "y", "y", 70, 89)
		queues, err := late.List(t.Context(), w.Bucket, "a")
		require.NoError(t, err)
		for _, name := range queues["a"] { // Only a correction beyond its scope would pick these samples up.
			require.NoError(t, w.Bucket.Delete(t.Context(), name))
		}
		sendUtilization(w, "x", "x", 70, 89)
		w.Until(175.5)
		// x is corrected from minute 70 to 89, but not from 130 to 149, and y not at all. Each GPU goes missing some
		// minutes into its hole, because send writes no stale markers.
		require.Regexp(t, `^0-13\d:1 13\d-149:0 150-174:1\|0-7\d:1 7\d-89:0 `, w.Points("varve:gpu_healthy"))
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
		rulertest.SimulateCase(t, tc.name, func(t *testing.T, w *rulertest.World) {
			w.WithModel()
			sendUtilization(w, "x", "old", 0, 40)
			// Before the outage itself, this records the steps 0 to 9 with the old settings.
			w.Outage(20.5)
			w.Also(func(c *ruler.Config, _ *ruler.Options) { tc.change(c) })
			m := w.Run("r1")
			w.Until(25.5)
			require.Equal(t, "[]", problems(m))
			sendUtilization(w, "x", "new", 0, 40)
			w.Until(35)
			w.RequireEmptyQueue()
			// The steps 0 to 9 keep their one GPU: 10 * 60s. The steps 10 to 29 have the new settings, and so get both:
			// 2 * 20 * 60s.
			require.Equal(t, 600.0, w.Value(`sum(sum_over_time(varve:ledger_gpu_seconds{team="ns"}[10m]))`, 9))
			require.Equal(t, 2400.0, w.Value("sum(sum_over_time(varve:ledger_gpu_seconds[20m]))", 29))
			require.Regexp(t, "(?s)other sources or settings.*--replace --start=2000-01-02 --end=2000-01-03", problems(m))
		})
	}
}

func TestCorrectionKeepsTheRecordedInterval(t *testing.T) {
	for _, interval := range []time.Duration{20 * time.Second, 3 * time.Minute} {
		rulertest.SimulateCase(t, interval.String(), func(t *testing.T, w *rulertest.World) {
			w.WithModel()
			sendUtilization(w, "x", "old", 0, 50)
			w.Outage(20.5) // This records the steps 0 to 9, a minute apart.
			w.Also(func(c *ruler.Config, _ *ruler.Options) { c.GPU.Interval = interval })
			m := w.Run("r1")
			w.Until(28.5)
			sendUtilization(w, "x", "new", 0, 50)
			w.Until(45)
			w.RequireEmptyQueue()
			require.Equal(t, "[]", problems(m))
			require.Equal(t, 10.0, w.Value("sum(count_over_time(varve:ledger_recorded_seconds[10m]))", 9))
			require.Equal(t, 2*10*60.0, w.Value("sum(sum_over_time(varve:ledger_gpu_seconds[10m]))", 9))
			require.Equal(t, 2*21*60.0, w.Value("sum(sum_over_time(varve:ledger_gpu_seconds[21m]))", 30))
		})
	}
}

func TestLaggingSenderCostsABoundedShare(t *testing.T) {
	for _, lag := range []int{8, 120} {
		rulertest.SimulateCase(t, fmt.Sprint(lag, " minutes behind"), func(t *testing.T, w *rulertest.World) {
			var minutes atomic.Int64 // Counts corrections, each of which Reload delays by a minute.
			w.WithModel()
			w.Also(func(_ *ruler.Config, o *ruler.Options) {
				o.Backfill.Reload = func(ctx context.Context, tenant string) error {
					minutes.Add(1)
					return errors.Join(w.Reload(ctx, tenant), loop.Sleep(context.WithoutCancel(ctx), time.Minute))
				}
			})
			sendUtilization(w, "x", "punctual", 0, 14)
			m := w.Run("r1")
			for n := range 70 {
				w.Until(float64(n) + 0.5)
				sendUtilization(w, "x", "slow", n-lag, n-lag)
				switch n {
				case 30: // An ordinary backlog must be corrected promptly in spite of the lagging sender.
					sendUtilization(w, "x", "punctual", 15, 90)
				case 34:
					require.Equal(t, 1.0, w.Value(`min_over_time(varve:gpu_healthy{uuid="punctual"}[25m])`, 28))
				case 40:
					minutes.Store(0)
				}
			}
			// correctThrottled pauses for nine minutes after each such correction. The sample sent at minute 45.5 has
			// thus had two turns by now. Samples arrive lag+0.5 minutes late, which the message rounds up.
			require.LessOrEqual(t, minutes.Load(), int64(3), "a tenth of the minutes 40 to 70")
			require.Equal(t, 1.0, w.Value(`varve:gpu_healthy{uuid="slow"}`, float64(45-lag)))
			require.Regexp(t, `cluster "x" is (9m|2h1m) behind.*UUID="slow"`, problems(m))
			w.Until(86)
			require.Equal(t, "[]", problems(m))
		})
	}
}

// A gap is a range of steps that awaits correction. The one at minute -120 always fails, and so stays in the queue.
func TestFailingGapDelaysNoOther(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.WithModel()
		w.Also(func(_ *ruler.Config, o *ruler.Options) {
			o.Query = func(ctx context.Context, q rules.Query) (promql.Matrix, error) {
				if q.Steps.Start < w.Minute(-60).UnixMilli() {
					return nil, rulertest.ErrDown
				}
				return w.Query(ctx, q)
			}
		})
		w.Run("r1")
		sendGPU(w, 0, -120, -110)
		w.Until(50.5)
		sendGPU(w, 0, 30, 39)
		w.Until(55)
		require.Equal(t, 1.0, w.Value("varve:gpu_healthy", 35))
		queues, err := late.List(t.Context(), w.Bucket, "a")
		require.NoError(t, err)
		require.Len(t, queues["a"], 1, "objects must not pile up behind the gap")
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
func sendGPU(w *rulertest.World, i, from, to int) {
	ls := fleetLabels(i)
	utilization := 0.0
	if i%4 != 3 {
		utilization = 90
		ls += fmt.Sprintf(`, namespace="team-%d", pod="job%d-0"`, i%2, i%3)
	}
	w.Send("DCGM_FI_DEV_GPU_UTIL{"+ls+"}", from, to, rulertest.Constant(utilization))
	w.Send("DCGM_FI_DEV_POWER_USAGE{"+ls+"}", from, to, func(n int) float64 { return 300.5 + float64(n%2) })
}

// allPages describes the history of all alerts, as in "GPULost 6-".
func allPages(w *rulertest.World) (list []string) {
	for key, history := range w.Alertmanager("am:9093").History() {
		ls, err := parser.NewParser(parser.Options{}).ParseMetric(key)
		require.NoError(w.T, err)
		list = append(list, ls.Get("alertname")+" "+history)
	}
	return list
}

func TestMissingFleetPagesAfterAnOutage(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.WithModel()
		for i := range 8 {
			sendGPU(w, i, 0, 9)
		}
		m := w.Run("r1")
		w.Until(10.5)
		m.Kill()
		w.Until(180.5)
		w.Run("r1")
		w.Until(195)
		// Corrections evaluate no alerts, so the alert's "for" of ten minutes starts with the new ruler.
		require.Equal(t, []string{"GPUClusterSilent 190-"}, allPages(w))
		require.Equal(t, 8*3600.0, w.Value(`sum(sum_over_time(varve:ledger_team_seconds{state="unknown"}[1h]))`, 120))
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
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.WithModel()
		sendGPU(w, 0, 0, 9)
		w.Run("r1")
		w.Until(30.5)
		sendGPU(w, 0, 10, 60)
		w.Send("DCGM_FI_DEV_XID_ERRORS{"+fleetLabels(0)+"}", 15, 60, rulertest.ChangeAt(20, 48, 45)) // XID 48 needs a reset.
		w.FailUpload.Store(new("__varve__/late/"))
		w.Until(queueWritableAt)
		w.FailUpload.Store(nil)
		w.Until(50.5)
		w.RequireEmptyQueue()
		require.Regexp(t, `^\[GPUNeedsReset 3[23]-\]$`, fmt.Sprint(allPages(w)))
		require.Equal(t, "15:1 16:stale", w.Points("varve:ledger_gpu_failures"))
		require.Equal(t, "0-14:1 15-49:0", w.Points("varve:gpu_healthy"))
	})
}

// A port that went down in a backlog stays down in live evaluation, which has never seen it active.
func TestPortStateFollowsLateSamples(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.WithModel()
		sendGPU(w, 0, 0, 70)
		w.Run("r1")
		w.Until(30.5)
		w.Send(`node_infiniband_state_id{instance="n0:9100", device="mlx5_0"}`, 0, 70,
			rulertest.ChangeAt(5, portActive, portDown))
		w.Until(50.5)
		w.RequireEmptyQueue()
		require.Equal(t, "5-49:1", w.Points("varve:port_down"))
		require.Regexp(t, `^\[PortDown \d+-\]$`, fmt.Sprint(allPages(w)))
	})
}

// Rulers that take over the model from killed ones must record and page the same as one that keeps running.
func TestKilledRulersGiveTheSameResults(t *testing.T) {
	run := func(kills int) (results map[string]map[int64]float64, pages []string) {
		rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
			w.WithModel()
			for i := range 24 {
				lastMinute := 40
				switch i { // Two GPUs stop reporting.
				case 5:
					lastMinute = 6
				case 9:
					lastMinute = 14
				}
				sendGPU(w, i, 0, lastMinute)
			}
			sendGPU(w, 25, 10, 40)
			w.Send(`DCGM_FI_DEV_POWER_USAGE{UUID="GPU-new", Hostname="n1", rack="r0", gpu="1"}`, 25, 40, rulertest.Constant(70))
			w.Send("DCGM_FI_DEV_XID_ERRORS{"+fleetLabels(2)+"}", 8, 12, rulertest.Constant(119))
			w.Send("DCGM_FI_DEV_XID_ERRORS{"+fleetLabels(10)+"}", 17, 40, rulertest.Constant(48))
			for i := range 24 {
				w.Send(fmt.Sprintf(`train_loss{node="n%d", gpu="%d"}`, i/4, i%4), 0, 40, rulertest.Constant(float64(i)))
			}
			w.Send(`node_infiniband_state_id{instance="n3:9100", device="mlx5_0"}`, 0, 40,
				rulertest.ChangeAt(5, portActive, portDown))

			owner := w.Run("r0")
			for k := range kills {
				w.Until(15.9 + float64(5*k))
				owner.Kill()
				owner = w.Run(fmt.Sprint("r", k+1))
			}
			w.Until(36.5)
			w.RequireEmptyQueue()
			require.Empty(t, owner.Get("a", "rules").Warnings)
			results = map[string]map[int64]float64{}
			pages = allPages(w)
			model := rules.Selector{labels.MustNewMatcher(labels.MatchRegexp, "__name__", "varve:.*")}
			for _, s := range w.SelectSeries("a", model) {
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
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		const metric = "varve:ledger_team_seconds"
		w.WithModel()
		w.Also(func(_ *ruler.Config, o *ruler.Options) {
			write := o.Write
			o.Write = func(ctx context.Context, tenant string, m promql.Matrix) (*series.Rejections, error) {
				if m[0].Metric.Get("__name__") != metric || m[0].Floats[0].T != w.Minute(5).UnixMilli() {
					return write(ctx, tenant, m)
				}
				rejected := &series.Rejections{}
				rejected.Add(series.ReasonSeriesLimit, len(m), nil)
				return rejected, nil
			}
		})
		sendGPU(w, 0, 0, 20)
		w.Run("r1")
		w.Until(12.5)
		w.RequireEmptyQueue()
		require.Equal(t, "0-11:60", w.Points(metric))
	})
}

// From minute 5 on, ingesters ask for a retry of all results about one GPU, as they do while their memory is full.
func TestShedResultsDoNotStopOtherAlerts(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.WithModel()
		w.Also(func(_ *ruler.Config, o *ruler.Options) {
			o.Write = func(_ context.Context, tenant string, m promql.Matrix) (*series.Rejections, error) {
				kept := slices.DeleteFunc(slices.Clone(m), func(s promql.Series) bool { return s.Metric.Get("node") == "new" })
				refused := w.Write(tenant, kept)
				refused.Add(series.ReasonRetryLater, len(m)-len(kept), nil)
				return refused, nil
			}
		})
		sendUtilization(w, "c", "old", 0, 20)
		sendUtilization(w, "c", "new", 5, 20)
		w.Send(`DCGM_FI_DEV_XID_ERRORS{cluster="c", UUID="old", Hostname="old", gpu="0"}`, 0, 20,
			rulertest.ChangeAt(5, 0, 79))
		w.Run("r1")
		w.Until(10.5)
		const lost = `ALERTS{alertname="GPULost", alertstate="firing"}`
		require.Zero(t, w.Value(lost, 5), "the first such step fails")
		require.EqualValues(t, 1, w.Value(lost, 6))

		w.Until(20.5)
		require.EqualValues(t, 2*60, w.Value("sum(varve:ledger_team_seconds)", 8), "the steps are computed again")
	})
}

func TestModelSkipsAbsentMetrics(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.WithModel()
		var asked sync.Map
		w.Also(func(c *ruler.Config, o *ruler.Options) {
			c.Aliases = alias.NewTable([]alias.Pair{{Name: "DCGM_FI_DEV_SM_CLOCK", Alias: "clock", Factor: 1}})
			query := o.Query
			o.Query = func(ctx context.Context, q rules.Query) (promql.Matrix, error) {
				if q.Steps.Start == w.Minute(8).UnixMilli() {
					for _, quoted := range strings.Split(q.Expr, `"`) { // One of these is the metric name.
						asked.Store(quoted, true)
					}
				}
				return query(ctx, q)
			}
		})
		sendGPU(w, 0, 0, 20)
		w.Send("clock", 0, 20, rulertest.Constant(1))
		w.Run("r")
		w.Until(10.5)
		_, ok := asked.Load("DCGM_FI_DEV_SM_CLOCK")
		require.True(t, ok, "a metric that is present under an alias is queried")
		_, ok = asked.Load("kube_node_info")
		require.False(t, ok, "an absent metric is not queried")

		w.Send("DCGM_FI_DEV_XID_ERRORS{"+fleetLabels(0)+"}", 11, 20, rulertest.Constant(48))
		w.Until(12.5)
		require.Equal(t, 1.0, w.Value(`ALERTS{alertname="GPUNeedsReset"}`, 11), "a new metric counts at its first step")
	})
}
