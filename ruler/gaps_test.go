package ruler_test

import (
	"context"
	"fmt"
	"math"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/late"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/gpu/alias"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/ruler"
)

// send gives a series of tenant a one sample per minute in [from, to]. Like a distributor, it reports late ones.
func (w *world) send(name string, from, to int, v func(minute int) float64) {
	ls, err := parser.NewParser(parser.Options{}).ParseMetric(name)
	require.NoError(w.t, err)
	s := promql.Series{Metric: ls}
	for n := from; n <= to; n++ {
		s.Floats = append(s.Floats, promql.FPoint{T: w.minute(float64(n)).UnixMilli(), F: v(n)})
	}
	_ = w.write("a", promql.Matrix{s})
	now := time.Now().UnixMilli()
	if s.Floats[0].T <= now-time.Minute.Milliseconds() {
		r := late.Range{Metric: ls.Get("__name__"), From: s.Floats[0].T, To: min(now, s.Floats[to-from].T), Seen: now}
		require.NoError(w.t, late.Add(w.t.Context(), w.bucket, "a", r))
	}
}

func constant(v float64) func(int) float64 { return func(int) float64 { return v } }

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
	queues, err := late.List(w.t.Context(), w.bucket)
	require.NoError(w.t, err)
	require.Empty(w.t, queues)
}

func TestResultsFollowLateSamples(t *testing.T) {
	for name, arrival := range map[string]float64{"at once": 40.8, "after the gap has been filled": 47.5} {
		t.Run(name, func(t *testing.T) {
			simulate(t, func(t *testing.T, w *world) {
				require.NoError(t, w.setFile("a/f.yml", `groups:
- name: g
  rules:
  - {record: gpus, expr: "count(last_over_time(temp[1m]))"}
  - {record: none, expr: "absent_over_time(temp[1m])"}
  - {record: own, expr: "count_over_time(gpus[5m])"}
  - {alert: Hot, expr: temp > 90, for: 5m}
- {name: other, rules: [{record: dependent, expr: "count_over_time(gpus[20m] offset 1m)"}]}
- {name: unrelated, rules: [{record: one, expr: vector(1)}]}`))
				w.send(`temp{gpu="0"}`, 0, 9, constant(60))
				w.until(1.5)
				m := w.run("r1")
				w.until(10.5)
				m.kill()
				w.until(40.5)
				w.run("r1")
				w.until(arrival)
				w.send(`temp{gpu="0"}`, 10, 80, func(n int) float64 { return map[bool]float64{true: 95}[n < 30] })
				w.until(arrival + 10)
				w.requireEmptyQueue()
				w.until(70.5)
				require.Equal(t, "0-69:1", w.points("gpus"))
				require.Empty(t, strings.Trim(w.points("none"), "0123456789:stale"))
				require.Regexp(t, " 4-69:5$", w.points("own"))
				require.Regexp(t, " 20-69:20$", w.points("dependent"))
				w.requirePages()
			})
		})
	}
}

func TestUnrelatedLateSamplesCostNothing(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.temp(0, 30)
		w.setRules(countRule)
		w.until(1.5)
		w.run("r1")
		w.until(20.5)
		w.send("other", 0, 20, constant(1))
		w.until(25)
		w.requireEmptyQueue()
		require.Empty(t, w.loaded)
	})
}

func TestResultsFollowLateSamplesOfAnAlias(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		pairs, err := alias.Parse([]string{"temp=temperature"})
		require.NoError(t, err)
		w.also(func(c *ruler.Config, _ *ruler.Options) { c.Aliases = alias.NewTable(pairs) })
		w.temp(0, 30)
		w.setRules(countRule)
		w.until(1.5)
		w.run("r1")
		w.until(20.5)
		w.send("temperature", 5, 10, constant(1))
		w.until(25)
		w.requireEmptyQueue()
		require.NotEmpty(t, w.loaded)
	})
}

// Each sample of a sender arrives five minutes late.
func TestResultsFollowASenderThatNeverCatchesUp(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.setRules(`{record: gpus, expr: "count(last_over_time(temp[1m]))"}`)
		w.run("r1")
		for n := range 120 {
			w.until(5 + float64(n)/2)
			w.send(`temp{gpu="0"}`, n/2, n/2, constant(60))
		}
		require.Regexp(t, `^0-5\d:1`, w.points("gpus"))
		require.Less(t, len(w.loaded), 15)
	})
}

func TestRecomputationKeepsTheSeriesOfOthers(t *testing.T) {
	for name, foreign := range map[string]func(*world){
		"on time": func(w *world) { w.send(`gpus{from="elsewhere"}`, 0, 30, constant(7)) },
		"late": func(w *world) {
			time.AfterFunc(time.Until(w.minute(20.4)), func() { w.send(`gpus{from="elsewhere"}`, 10, 30, constant(7)) })
		},
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, func(t *testing.T, w *world) {
				w.setRules(`{record: gpus, expr: "count(last_over_time(temp[1m]))"}`)
				w.send(`temp{gpu="0"}`, 0, 9, constant(60))
				foreign(w)
				w.until(1.5)
				m := w.run("r1")
				w.until(20.5)
				w.send(`temp{gpu="0"}`, 10, 30, constant(60))
				w.until(30)
				require.Equal(t, 147.0, w.value(`sum_over_time(gpus{from="elsewhere"}[21m])`, 30))
				require.GreaterOrEqual(t, w.value(`count_over_time(gpus{from=""}[30m])`, 28), 28.0)
				require.EqualValues(t, 1, m.metric("varve_ruler_operation_failures_total"))
			})
		})
	}
}

func TestRecomputationFollowsChainsWithinAGroup(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		require.NoError(t, w.setFile("a/f.yml", `groups:
- {name: x, rules: [{record: a, expr: "count(last_over_time(temp[1m])) or vector(0)"}]}
- name: y
  rules:
  - {record: b, expr: a}
  - {record: c, expr: "min_over_time(b[40m])"}
  - {record: d, expr: "min_over_time(c[40m])"}`))
		w.send(`temp{gpu="0"}`, -5, 9, constant(60))
		w.send(`temp{gpu="0"}`, 20, 140, constant(60))
		w.run("r1")
		w.until(110.5)
		w.send(`temp{gpu="0"}`, 10, 19, constant(60))
		w.until(120)
		w.requireEmptyQueue()
		require.Equal(t, 1.0, w.value("min_over_time(d[110m])", 115))
	})
}

// The series have the same label names as the rule's own, and begin within the gap.
func TestRecomputationKeepsSimilarSeriesOfOthers(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		require.NoError(t, w.setFile("a/f.yml", `groups:
- {name: x, rules: [{record: a, expr: 'temp{gpu="0"}'}, {record: b, expr: temp}]}
- {name: y, rules: [{record: a, expr: 'temp{gpu="1"}'}]}`))
		sent := []promql.FPoint{{T: w.minute(12.3).UnixMilli(), F: 7}}
		_ = w.write("a", promql.Matrix{{Metric: labels.FromStrings("__name__", "b", "gpu", "9"), Floats: sent}})
		w.run("r1")
		w.until(30.5)
		w.send(`temp{gpu="0"}`, 10, 19, constant(60))
		w.send(`temp{gpu="1"}`, 10, 19, constant(60))
		w.until(40)
		require.Equal(t, 2.0, w.value("count(a)", 15))
		require.Equal(t, 3.0, w.value("count(b)", 15))
	})
}

func TestSamplesThatArriveAfterTheirReplacementAreReported(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.setRules(`{record: gpus, expr: "count(last_over_time(temp[1m]))"}`)
		m := w.run("r1")
		w.until(20.5)
		w.send(`temp{gpu="0"}`, 10, 19, constant(60))
		w.until(25)
		require.Zero(t, m.metric("varve_ruler_operation_failures_total"))
		w.send(`gpus{from="elsewhere"}`, 10, 19, constant(7))
		w.until(26)
		require.EqualValues(t, 1, m.metric("varve_ruler_operation_failures_total"))
	})
}

func TestFailingGapDelaysNoOther(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.also(func(_ *ruler.Config, o *ruler.Options) {
			o.Query = func(ctx context.Context, q rules.Query) (promql.Matrix, error) {
				if q.Steps.Start < w.minute(-60).UnixMilli() {
					return nil, errDown
				}
				return w.query(ctx, q)
			}
		})
		w.setRules(`{record: gpus, expr: "count(last_over_time(temp[1m]))"}`)
		w.run("r1")
		w.send(`temp{gpu="0"}`, -120, -110, constant(60))
		w.until(50.5)
		w.send(`temp{gpu="0"}`, 30, 39, constant(60))
		w.until(55)
		require.Equal(t, "30-39:1 40:stale", w.points("gpus"))
		for n := range 5 {
			w.send("other", n, n, constant(1))
		}
		w.until(56)
		queues, err := late.List(t.Context(), w.bucket)
		require.NoError(t, err)
		require.Len(t, queues["a"], 1, "objects must not pile up behind the gap")
	})
}

func TestGroupsThatReadEachOtherComeToRest(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		require.NoError(t, w.setFile("a/f.yml", `groups:
- {name: x, rules: [{record: x, expr: sum(temp) or sum(y)}]}
- {name: y, rules: [{record: y, expr: sum(x)}]}`))
		w.run("r1")
		w.until(10.5)
		w.send(`temp{gpu="0"}`, 0, 9, constant(60))
		w.until(40)
		w.requireEmptyQueue()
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
	if i%4 != 3 {
		ls += fmt.Sprintf(`, namespace="team-%d", pod="job%d-0"`, i%2, i%3)
	}
	w.send("DCGM_FI_DEV_GPU_UTIL{"+ls+"}", from, to, constant(float64(90*min(1, 3-i%4))))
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
		require.Equal(t, []string{"GPUClusterSilent 190-"}, w.allPages())
		require.Equal(t, 8*3600.0, w.value(`sum(sum_over_time(varve:ledger_team_seconds{state="unknown"}[1h]))`, 120))
	})
}

// An XID that only the backlog shows still has to be acted on, and counts as one failure.
func TestModelContinuesFromRecomputedState(t *testing.T) {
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
		w.send("DCGM_FI_DEV_XID_ERRORS{"+fleetLabels(0)+"}", 15, 60, func(n int) float64 {
			return map[bool]float64{true: 48, false: 45}[n < 20]
		})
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
		w.send(`node_infiniband_state_id{instance="n0:9100", device="mlx5_0"}`, 0, 70, func(n int) float64 {
			return map[bool]float64{true: 4, false: 1}[n < 5]
		})
		w.until(50.5)
		w.requireEmptyQueue()
		require.Equal(t, "5-49:1", w.points("varve:port_down"))
		require.Regexp(t, `^\[PortDown \d+-\]$`, fmt.Sprint(w.allPages()))
	})
}

func TestShardsGiveTheSameResults(t *testing.T) {
	run := func(rulers int, killed ...int) (results map[string]string, pages []string, written []int) {
		simulate(t, func(t *testing.T, w *world) {
			w.withModel()
			for i := range 24 {
				w.sendGPU(i, 0, map[int]int{5: 6, 9: 14}[i]+map[bool]int{true: 40}[i != 5 && i != 9])
			}
			w.sendGPU(25, 10, 40)
			w.send(`DCGM_FI_DEV_POWER_USAGE{UUID="GPU-new", Hostname="n1", rack="r0", gpu="1"}`, 25, 40, constant(70))
			w.send("DCGM_FI_DEV_XID_ERRORS{"+fleetLabels(2)+"}", 8, 12, constant(119))
			w.send("DCGM_FI_DEV_XID_ERRORS{"+fleetLabels(10)+"}", 17, 40, constant(48))
			for i := range 24 { // Signals need the nodes and workloads of all shards.
				w.send(fmt.Sprintf(`train_loss{node="n%d", gpu="%d"}`, i/4, i%4), 0, 40, constant(float64(i)))
			}
			w.send(`node_infiniband_state_id{instance="n3:9100", device="mlx5_0"}`, 0, 40, func(n int) float64 {
				return map[bool]float64{true: 4, false: 1}[n < 5]
			})
			written = make([]int, rulers)
			configure := w.configure
			var members []*member
			for i := range rulers {
				w.configure = func(c *ruler.Config, o *ruler.Options) {
					configure(c, o)
					write := o.Write
					o.Write = func(ctx context.Context, tenant string, m promql.Matrix) (*series.Rejections, error) {
						written[i] += len(m)
						return write(ctx, tenant, m)
					}
				}
				members = append(members, w.run(fmt.Sprint("r", i)))
			}
			for k, i := range killed {
				w.until(15.9 + float64(5*k))
				members[i].kill()
			}
			w.until(36.5)
			w.requireEmptyQueue()
			require.Equal(t, http.StatusOK, members[rulers-1].request("a", http.MethodGet, "/api/v1/rules", "").Code)
			require.Empty(t, members[rulers-1].get("a", "rules").Warnings)
			results, pages = map[string]string{}, w.allPages()
			model := rules.Selector{labels.MustNewMatcher(labels.MatchRegexp, "__name__", "varve:.*")}
			for _, s := range w.selectSeries("a", model) {
				for _, p := range s.Floats {
					if !value.IsStaleNaN(p.F) {
						results[s.Metric.String()] += fmt.Sprint(p.T/60_000%1000, ":", math.Round(p.F*1e9), " ")
					}
				}
			}
		})
		return results, pages, written
	}
	want, wantPages, total := run(1)
	require.Len(t, wantPages, 5)
	require.Contains(t, want, `{__name__="varve:workload_loss", namespace="team-0", team="team-0", workload="job0"}`)
	for _, killed := range [][]int{nil, {0, 1, 2}} {
		got, pages, written := run(4, killed...)
		require.Equal(t, want, got, killed)
		require.ElementsMatch(t, wantPages, pages, killed)
		for _, n := range written {
			require.Less(t, n, total[0]*3/4, killed)
		}
	}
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
