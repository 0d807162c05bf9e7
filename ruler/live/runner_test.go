package live_test

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/ruler"
	"github.com/varvedb/varve/ruler/internal/rulertest"
)

// Times in these tests are minutes on a fake clock; see rulertest.World. Step n is evaluated in minute n+1, because of
// the default query offset. With HotRule, a GPU that is hot from step 0 thus fires at step 5 and pages in minute 6.
//
//   - Temp(gpu, last, from, to, ...) writes samples up to the minute last, which are hot in each range [from, to).
//   - Points returns runs of steps with their value, such as "0-4:16 5:stale". Series are separated by "|".
//   - RequirePages takes the minutes in which each GPU's alert fired and resolved: "6-15", or "6-" if it still fires.

// Queries fail for steps 10 to 19, which become a gap. A fill waits five minutes (gapKind.waits), so those steps are
// back by minute 27.5. The alert keeps firing throughout.
func TestFailedQueriesKeepAlertsAndSeries(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.Temp(0, 30, 0, rulertest.Forever)
		for gpu := 1; gpu < 16; gpu++ {
			w.Temp(gpu, 30)
		}
		w.SetRules(rulertest.CountRule, rulertest.HotRule)
		w.Until(1.5)
		m := w.Run("r1")
		w.Until(10.5)
		m.FailQueries.Store(true)
		w.Until(20.5)
		for _, r := range m.Get("a", "rules").Data.Groups[0].Rules {
			require.Equal(t, []string{"err", rulertest.ErrDown.Error()}, []string{r.Health, r.LastError})
		}
		require.Equal(t, "0-9:16", w.Points("gpus"))
		m.FailQueries.Store(false)
		w.Until(27.5)
		require.Equal(t, "0-26:16", w.Points("gpus"))
		w.RequirePages("6-")
	})
}

func TestAlertsAreRenewedBetweenEvaluations(t *testing.T) {
	for _, c := range []struct{ name, interval string }{
		{name: "long interval", interval: "30m"},
		{name: "query hangs", interval: "1m"},
	} {
		t.Run(c.name, func(t *testing.T) {
			rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
				w.Temp(0, 60, 0, rulertest.Forever)
				file := "groups: [{name: g, interval: " + c.interval + ", rules: [{alert: Hot, expr: temp > 90}]}]"
				require.NoError(t, w.SetFile("a/f.yml", file))
				w.Configure = func(_ *ruler.Config, o *ruler.Options) {
					o.Query = func(ctx context.Context, q rules.Query) (promql.Matrix, error) {
						if time.Now().After(w.Minute(3)) {
							<-ctx.Done()
						}
						return w.Query(ctx, q)
					}
				}
				w.Until(1.5)
				w.Run("r1")
				w.Until(25)
				w.RequirePages("1-")
			})
		})
	}
}

func TestGroupMovesWithItsState(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.Temp(0, 60, 0, rulertest.Forever)
		w.Temp(1, 60, 21, rulertest.Forever) // Pending during the first move, and firing before the second.
		w.Temp(2, 60, 0, 25)                 // Resolves at the new owner's first step.
		w.SetRules("{record: hot, expr: temp > 90}", rulertest.HotRule)
		w.Until(1.5)
		r1 := w.Run("r1")
		r2 := w.Run("r2")
		querier := w.Run("querier")
		w.Until(25.9)
		first, _ := rulertest.Owner(r1, r2)
		first.Kill()
		requireActive := func() {
			require.Equal(t, []rulertest.ShownAlert{
				{State: "firing", ActiveAt: w.Minute(0).UTC()}, {State: "firing", ActiveAt: w.Minute(21).UTC()},
			}, querier.Get("a", "alerts").Data.Alerts)
		}
		w.Until(27.5)
		requireActive()
		w.Until(35.9)
		restarted := w.Run(first.Name)
		w.Until(40.5)
		require.EqualValues(t, 1, restarted.Metric("varve_ruler_groups"))
		requireActive()
		w.RequirePages("6-", "27-", "6-26")
		require.Equal(t, "0-39:95|21-39:95|0-24:95 25:stale", w.Points("hot"))
		// The firing series of the three GPUs come first, and then the pending ones.
		require.Equal(t, "5-39:1|26-39:1|5-24:1 25:stale|0-4:1 5:stale|21-25:1 26:stale|0-4:1 5:stale", w.Points("ALERTS"))
	})
}

func TestRestartKeepsKeepFiringFor(t *testing.T) {
	rulertest.Simulate(t, func(_ *testing.T, w *rulertest.World) {
		w.Temp(0, 60, 0, 10)
		w.SetRules("{alert: Hot, expr: temp > 90, for: 5m, keep_firing_for: 30m}")
		w.Until(1.5)
		m := w.Run("r1")
		w.Until(15.5)
		m.Kill()
		w.Until(16.5)
		w.Run("r1")
		w.Until(60)
		// The GPU cools down at step 10, so keep_firing_for ends at step 40, which is evaluated in minute 41.
		w.RequirePages("6-41")
	})
}

func TestNewOwnerRenewsAlertsBeforeItIsReady(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.Temp(0, 30, 0, rulertest.Forever)
		w.SetRules(rulertest.HotRule)
		w.Until(1.5)
		m := w.Run("r1")
		w.Until(10.5)
		m.Kill()
		m = w.Run("r1", func(m *rulertest.Member) { m.NotReady.Store(true) })
		w.Until(20.5)
		require.Zero(t, m.Metric("varve_ruler_evaluations_total"))
		m.NotReady.Store(false)
		w.Until(30)
		w.RequirePages("6-")
	})
}

func TestNewOwnerWithLateClockDoesNotGoBack(t *testing.T) {
	rulertest.Simulate(t, func(_ *testing.T, w *rulertest.World) {
		w.Temp(0, 30, 10, rulertest.Forever)
		w.SetRules("{alert: Hot, expr: temp > 90}")
		m := w.Run("r1")
		// Step 10 has fired by now. The next owner's clock is still at step 9, at which the GPU was cool.
		w.Until(11.3)
		m.Kill()
		w.Configure = func(_ *ruler.Config, o *ruler.Options) {
			o.Now = func() time.Time { return time.Now().Add(-40 * time.Second) }
		}
		w.Run("r1")
		w.Until(15)
		w.RequirePages("11-")
	})
}

// A ruler trusts a clock that has jumped far ahead only after clockProbation, ten minutes. The first jump here lasts
// five minutes, and the second twelve.
// When the clock returns, the group resumes, because that time lies in the range that it had skipped (leap). A year
// earlier does not, so there it pauses.
func TestClockThatJumpsAheadRecordsNothing(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		var years atomic.Int64
		w.Configure = func(_ *ruler.Config, o *ruler.Options) {
			o.Now = func() time.Time { return time.Now().AddDate(int(years.Load()), 0, 0) }
		}
		w.SetRules("{record: one, expr: vector(1)}")
		w.Until(1.5)
		m := w.Run("r1")
		w.Until(5.5)
		years.Store(2)
		w.Until(7.5)
		m.Kill()
		m = w.Run("r1")
		w.Until(10.5)
		years.Store(0)
		w.Until(30.5)
		require.Equal(t, "0-29:1", w.Points("one"))

		before := m.Metric("varve_ruler_evaluations_total")
		years.Store(2) // This time it stays.
		w.Until(42.5)
		require.Greater(t, m.Metric("varve_ruler_evaluations_total"), before)

		years.Store(0)
		w.Until(50.5)
		require.Contains(t, w.Points("one"), "-49:1", "the group goes on after the correction")

		years.Store(-1)
		before = m.Metric("varve_ruler_evaluations_total")
		w.Until(70.5)
		require.Equal(t, before, m.Metric("varve_ruler_evaluations_total"), "it does not rewrite the past")
	})
}

func TestAlertsResumeAfterClockIsSetBack(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		var years atomic.Int64
		years.Store(2)
		w.Configure = func(_ *ruler.Config, o *ruler.Options) {
			o.Now = func() time.Time { return time.Now().AddDate(int(years.Load()), 0, 0) }
		}
		w.SetRules("{alert: Always, expr: vector(1), for: 5m}")
		m := w.Run("r1")
		w.Until(2.5)
		require.Equal(t, "pending", m.Get("a", "alerts").Data.Alerts[0].State)
		years.Store(0)
		w.Until(22.5)
		require.Equal(t, "firing", m.Get("a", "alerts").Data.Alerts[0].State)
	})
}

func TestUnreadableCheckpointIsMergedLater(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.Temp(0, 30, 0, rulertest.Forever)
		w.SetRules(rulertest.HotRule)
		w.Until(1.5)
		m := w.Run("r1")
		w.Until(10.5)
		m.Kill()
		// The empty string matches all objects. Without the checkpoint, the new owner starts the alert over.
		w.FailGet.Store(new(""))
		m = w.Run("r1")
		w.Until(12.5)
		require.Equal(t, "pending", m.Get("a", "alerts").Data.Alerts[0].State)
		w.FailGet.Store(nil)
		w.Until(20)
		require.Equal(t, []rulertest.ShownAlert{{State: "firing", ActiveAt: w.Minute(0).UTC()}},
			m.Get("a", "alerts").Data.Alerts)
		w.RequirePages("6-")
	})
}

// A pending alert that has ended must leave the checkpoint, or the next owner would count "for" from its start.
func TestEndedPendingAlertDoesNotReturn(t *testing.T) {
	rulertest.Simulate(t, func(_ *testing.T, w *rulertest.World) {
		w.Temp(0, 30, 0, 3, 6, 9)
		w.SetRules(rulertest.HotRule)
		w.Until(1.5)
		m := w.Run("r1")
		w.Until(3.5)
		m.Kill()
		w.Until(4.5)
		m = w.Run("r1")
		w.Until(6.5)
		m.Kill()
		w.Until(7.5)
		w.Run("r1")
		w.Until(15)
		w.RequirePages()
	})
}

// A ruler that is cut off owns all groups in its own view, and cannot evaluate them.
// After each failed step, it adopts the other ruler's checkpoint (Runner.restore). That may be a step old, so it may
// send GPU 0's alert once more after the other has resolved it, which is the optional "16-17".
func TestIsolatedRulerFollowsTheCheckpoint(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.Temp(0, 60, 0, 15)
		w.Temp(1, 60, 12, rulertest.Forever)
		w.SetRules(rulertest.HotRule)
		w.Until(1.5)
		r1, r2 := w.Run("r1"), w.Run("r2")
		w.Until(10.5)
		m, _ := rulertest.Owner(r1, r2)
		m.Isolated.Store(true)
		m.FailQueries.Store(true)
		query := func() map[string]string { return w.Alertmanager("am:9093").History() }
		w.Until(18.5) // Within one step, the rulers may disagree.
		before := query()
		require.Regexp(t, `^6-16( 16-17)?$`, before[`{alertname="Hot", gpu="0"}`])
		require.Equal(t, "18-", before[`{alertname="Hot", gpu="1"}`])
		w.Until(30.5)
		m.Isolated.Store(false)
		m.FailQueries.Store(false)
		w.Until(45)
		require.Equal(t, before, query())
		require.Equal(t, []rulertest.ShownAlert{{State: "firing", ActiveAt: w.Minute(12).UTC()}},
			m.Get("a", "alerts").Data.Alerts)
	})
}

func TestRulesWaitForLateSamples(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		const expr = "'sum(count_over_time(temp[1m]))'"
		require.NoError(t, w.SetFile("a/f.yml", `groups:
- {name: default, rules: [{record: patient, expr: `+expr+`}]}
- {name: override, query_offset: 0s, rules: [{record: hasty, expr: `+expr+`}]}`))
		// Two GPUs have four samples a minute each, so a complete step counts 8. Those of the second arrive 40 s late.
		for at := time.Duration(0); at < 10*time.Minute; at += 15 * time.Second {
			for gpu, delay := range []time.Duration{0, 40 * time.Second} {
				time.AfterFunc(at+delay-time.Millisecond, func() {
					_ = w.Write("a", promql.Matrix{{
						Metric: labels.FromStrings("__name__", "temp", "gpu", fmt.Sprint(gpu)),
						Floats: []promql.FPoint{{T: w.Start.Add(at).UnixMilli()}},
					}})
				})
			}
		}
		w.Until(3.5)
		w.Run("r1")
		w.Until(9.5)
		require.Equal(t, "2-8:8", w.Points("patient"))
		// Without an offset, a step misses two or three of the late samples.
		require.Regexp(t, `[4-]9:[56]$`, w.Points("hasty"))
		w.Until(11)
	})
}

func TestRulesSeeEarlierResults(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.SetRules("{record: x, expr: vector(time())}", "{record: y, expr: x + 1}", "{record: z, expr: y - x}",
			"{record: lag, expr: y - time()}")
		w.Configure = func(_ *ruler.Config, o *ruler.Options) {
			write := o.Write
			o.Write = func(ctx context.Context, tenant string, m promql.Matrix) (*series.Rejections, error) {
				time.Sleep(2 * time.Second)
				return write(ctx, tenant, m)
			}
		}
		w.Until(1.5)
		m := w.Run("r1")
		w.Until(5.5)
		m.Kill()
		w.Until(15.5)
		w.Run("r1")
		w.Until(22.5)
		require.Equal(t, []string{"0-21:1", "0-21:1"}, []string{w.Points("z"), w.Points("lag")})
	})
}

func TestCatchUpAfterOutage(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.Temp(0, 60, 20, 30)               // Only during the outage.
		w.Temp(1, 60, 0, 20)                // Ends during the outage.
		w.Temp(2, 60, 0, rulertest.Forever) // Goes on.
		w.Temp(3, 60, 8, 10, 39, 41)        // Pending at both ends of the outage.
		const slow = 20 * time.Second       // The group that records the input of the other catches up last.
		require.NoError(t, w.SetFile("a/f.yml", `groups:
- {name: g, rules: [`+rulertest.CountRule+`, {alert: Hot, expr: temp > 90, for: 5m, keep_firing_for: 10m}]}
- {name: dependent, rules: [{record: twice, expr: 2 * gpus}]}`))
		w.Configure = func(_ *ruler.Config, o *ruler.Options) {
			o.Query = func(ctx context.Context, q rules.Query) (promql.Matrix, error) {
				if q.Expr == "count(temp)" && q.Steps.Len() > 1 {
					time.Sleep(slow)
				}
				return w.Query(ctx, q)
			}
		}
		w.Until(1.5)
		m := w.Run("r1")
		w.Until(10.5)
		m.Kill()
		w.Until(40.5)
		m = w.Run("r1")
		w.Until(40.6)
		require.Len(t, m.Get("a", "rules?rule_group[]=g").Data.Groups[0].Gaps, 1)
		// The alerts were last sent in minute 10, and expire five minutes later; see AlertValidity. Only GPU 2 pages
		// again: missed steps send no alerts (GPU 0), and the outage does not count toward "for" (GPU 3).
		w.RequirePages("", "6-15", "6-15 40-")
		w.Until(50.5)
		require.Equal(t, "0-49:4", w.Points("gpus"))
		require.Regexp(t, "^[01]-49:8$", w.Points("twice")) // The order of the groups decides about the first step.
		require.Zero(t, m.Metric("varve_ruler_gaps"))
		w.RequirePages("", "6-15", "6-15 40-")
	})
}

func TestReload(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.Temp(0, 30, 0, rulertest.Forever)
		w.SetRules(rulertest.CountRule, rulertest.HotRule)
		w.Until(1.5)
		m := w.Run("r1")
		w.Until(8.5)
		const reason = `f.yml: 5:11: group "g", rule 1, "Hot": could not parse expression`
		err := w.SetFile("a/f.yml", "groups:\n- name: g\n  rules:\n  - alert: Hot\n    expr: temp >")
		require.ErrorContains(t, err, reason)
		// The error is still that of a/f.yml. The valid file of tenant b takes effect all the same.
		require.Error(t, w.SetFile("b/f.yml", "groups: [{name: g, rules: [{record: one, expr: '1'}]}]"))
		w.Until(12.5)
		require.Contains(t, strings.Join(m.Get("a", "rules").Warnings, ""), reason)
		require.Equal(t, "0-11:1", w.Points("gpus"))
		other := m.Get("b", "rules")
		require.Empty(t, other.Warnings)
		require.Equal(t, "ok", other.Data.Groups[0].Rules[0].Health)

		w.SetRules("{alert: Hot, expr: temp > 80, for: 1h}", "{record: new, expr: '1'}")
		w.Until(12.6)
		list := m.Get("a", "rules").Data.Groups[0].Rules
		require.Equal(t, []string{"temp > 80", "unknown"}, []string{list[0].Query, list[1].Health})
		w.Until(15.5)
		require.Equal(t, "0-11:1 12:stale", w.Points("gpus"))
		w.RequirePages("6-")

		require.NoError(t, w.SetFile("a/f.yml", ""))
		w.Until(20)
		w.RequirePages("6-15")
		require.Equal(t, "12-14:1 15:stale", w.Points("new"))
		require.Equal(t, "5-14:1 15:stale|0-4:1 5:stale", w.Points("ALERTS"))
		require.Empty(t, m.Get("a", "rules").Data.Groups)
		for name := range w.Bucket.Objects() {
			require.NotContains(t, name, "/a/")
		}
	})
}

// Runner.delete delays the old group's stale markers, so the new group's result comes first and they are rejected.
func TestRenamingAGroupLeavesNoHole(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.Temp(0, 30)
		w.SetRules(rulertest.CountRule)
		w.Until(1.5)
		w.Run("r1")
		w.Until(5.5)
		require.NoError(t, w.SetFile("a/f.yml", "groups: [{name: renamed, rules: ["+rulertest.CountRule+"]}]"))
		w.Until(10.5)
		require.Equal(t, "0-9:1", w.Points("gpus"))
	})
}

func TestRaisingTheOffsetPausesAGroupVisibly(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.SetRules("{record: x, expr: '1'}")
		w.Until(1.5)
		m := w.Run("r1")
		w.Until(5.5)
		require.NoError(t, w.SetFile("a/f.yml", "groups: [{name: g, query_offset: 1h, rules: [{record: x, expr: '2'}]}]"))
		w.Until(7)
		require.Contains(t, m.LastError("x"), "query_offset was raised")
		w.Until(70.5)
		require.Empty(t, m.LastError("x"))
		// Step 5 had to wait until minute 65.
		require.Equal(t, "0-4:1 5-10:2", w.Points("x"))
	})
}
