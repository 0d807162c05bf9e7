package ruler_test

import (
	"context"
	"fmt"
	"math"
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
)

// Times in these tests are minutes on a fake clock; see world_test.go. Step n is evaluated in minute n+1, because of
// the default query offset. With hotRule, a GPU that is hot from step 0 thus fires at step 5 and pages in minute 6.
//
//   - temp(gpu, last, from, to, ...) writes samples up to the minute last, which are hot in each range [from, to).
//   - points returns runs of steps with their value, such as "0-4:16 5:stale". Series are separated by "|".
//   - requirePages takes the minutes in which each GPU's alert fired and resolved: "6-15", or "6-" if it still fires.

const (
	hotRule   = "{alert: Hot, expr: temp > 90, for: 5m}"
	countRule = "{record: gpus, expr: count(temp)}"
	forever   = math.MaxInt
)

// Queries fail for steps 10 to 19, which become a gap. A fill waits five minutes (gapKind.waits), so those steps are
// back by minute 27.5. The alert keeps firing throughout.
func TestFailedQueriesKeepAlertsAndSeries(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.temp(0, 30, 0, forever)
		for gpu := 1; gpu < 16; gpu++ {
			w.temp(gpu, 30)
		}
		w.setRules(countRule, hotRule)
		w.until(1.5)
		m := w.run("r1")
		w.until(10.5)
		m.failQueries.Store(true)
		w.until(20.5)
		for _, r := range m.get("a", "rules").Data.Groups[0].Rules {
			require.Equal(t, []string{"err", errDown.Error()}, []string{r.Health, r.LastError})
		}
		require.Equal(t, "0-9:16", w.points("gpus"))
		m.failQueries.Store(false)
		w.until(27.5)
		require.Equal(t, "0-26:16", w.points("gpus"))
		w.requirePages("6-")
	})
}

func TestAlertsAreRenewedBetweenEvaluations(t *testing.T) {
	for _, c := range []struct{ name, interval string }{
		{name: "long interval", interval: "30m"},
		{name: "query hangs", interval: "1m"},
	} {
		t.Run(c.name, func(t *testing.T) {
			simulate(t, func(t *testing.T, w *world) {
				w.temp(0, 60, 0, forever)
				file := "groups: [{name: g, interval: " + c.interval + ", rules: [{alert: Hot, expr: temp > 90}]}]"
				require.NoError(t, w.setFile("a/f.yml", file))
				w.configure = func(_ *ruler.Config, o *ruler.Options) {
					o.Query = func(ctx context.Context, q rules.Query) (promql.Matrix, error) {
						if time.Now().After(w.minute(3)) {
							<-ctx.Done()
						}
						return w.query(ctx, q)
					}
				}
				w.until(1.5)
				w.run("r1")
				w.until(25)
				w.requirePages("1-")
			})
		})
	}
}

func TestGroupMovesWithItsState(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.temp(0, 60, 0, forever)
		w.temp(1, 60, 21, forever) // Pending during the first move, and firing before the second.
		w.temp(2, 60, 0, 25)       // Resolves at the new owner's first step.
		w.setRules("{record: hot, expr: temp > 90}", hotRule)
		w.until(1.5)
		r1 := w.run("r1")
		r2 := w.run("r2")
		querier := w.run("querier")
		w.until(25.9)
		first, _ := owner(r1, r2)
		first.kill()
		requireActive := func() {
			require.Equal(t, []shownAlert{{"firing", w.minute(0).UTC()}, {"firing", w.minute(21).UTC()}},
				querier.get("a", "alerts").Data.Alerts)
		}
		w.until(27.5)
		requireActive()
		w.until(35.9)
		restarted := w.run(first.name)
		w.until(40.5)
		require.EqualValues(t, 1, restarted.metric("varve_ruler_groups"))
		requireActive()
		w.requirePages("6-", "27-", "6-26")
		require.Equal(t, "0-39:95|21-39:95|0-24:95 25:stale", w.points("hot"))
		// The firing series of the three GPUs come first, and then the pending ones.
		require.Equal(t, "5-39:1|26-39:1|5-24:1 25:stale|0-4:1 5:stale|21-25:1 26:stale|0-4:1 5:stale", w.points("ALERTS"))
	})
}

func TestRestartKeepsKeepFiringFor(t *testing.T) {
	simulate(t, func(_ *testing.T, w *world) {
		w.temp(0, 60, 0, 10)
		w.setRules("{alert: Hot, expr: temp > 90, for: 5m, keep_firing_for: 30m}")
		w.until(1.5)
		m := w.run("r1")
		w.until(15.5)
		m.kill()
		w.until(16.5)
		w.run("r1")
		w.until(60)
		// The GPU cools down at step 10, so keep_firing_for ends at step 40, which is evaluated in minute 41.
		w.requirePages("6-41")
	})
}

func TestNewOwnerRenewsAlertsBeforeItIsReady(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.temp(0, 30, 0, forever)
		w.setRules(hotRule)
		w.until(1.5)
		m := w.run("r1")
		w.until(10.5)
		m.kill()
		m = w.run("r1", func(m *member) { m.notReady.Store(true) })
		w.until(20.5)
		require.Zero(t, m.metric("varve_ruler_evaluations_total"))
		m.notReady.Store(false)
		w.until(30)
		w.requirePages("6-")
	})
}

func TestNewOwnerWithLateClockDoesNotGoBack(t *testing.T) {
	simulate(t, func(_ *testing.T, w *world) {
		w.temp(0, 30, 10, forever)
		w.setRules("{alert: Hot, expr: temp > 90}")
		m := w.run("r1")
		// Step 10 has fired by now. The next owner's clock is still at step 9, at which the GPU was cool.
		w.until(11.3)
		m.kill()
		w.configure = func(_ *ruler.Config, o *ruler.Options) {
			o.Now = func() time.Time { return time.Now().Add(-40 * time.Second) }
		}
		w.run("r1")
		w.until(15)
		w.requirePages("11-")
	})
}

// A ruler trusts a clock that has jumped far ahead only after clockProbation, ten minutes. The first jump here lasts
// five minutes, and the second twelve.
// When the clock returns, the group resumes, because that time lies in the range that it had skipped (leap). A year
// earlier does not, so there it pauses.
func TestClockThatJumpsAheadRecordsNothing(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		var years atomic.Int64
		w.configure = func(_ *ruler.Config, o *ruler.Options) {
			o.Now = func() time.Time { return time.Now().AddDate(int(years.Load()), 0, 0) }
		}
		w.setRules("{record: one, expr: vector(1)}")
		w.until(1.5)
		m := w.run("r1")
		w.until(5.5)
		years.Store(2)
		w.until(7.5)
		m.kill()
		m = w.run("r1")
		w.until(10.5)
		years.Store(0)
		w.until(30.5)
		require.Equal(t, "0-29:1", w.points("one"))

		before := m.metric("varve_ruler_evaluations_total")
		years.Store(2) // This time it stays.
		w.until(42.5)
		require.Greater(t, m.metric("varve_ruler_evaluations_total"), before)

		years.Store(0)
		w.until(50.5)
		require.Contains(t, w.points("one"), "-49:1", "the group goes on after the correction")

		years.Store(-1)
		before = m.metric("varve_ruler_evaluations_total")
		w.until(70.5)
		require.Equal(t, before, m.metric("varve_ruler_evaluations_total"), "it does not rewrite the past")
	})
}

func TestAlertsResumeAfterClockIsSetBack(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		var years atomic.Int64
		years.Store(2)
		w.configure = func(_ *ruler.Config, o *ruler.Options) {
			o.Now = func() time.Time { return time.Now().AddDate(int(years.Load()), 0, 0) }
		}
		w.setRules("{alert: Always, expr: vector(1), for: 5m}")
		m := w.run("r1")
		w.until(2.5)
		require.Equal(t, "pending", m.get("a", "alerts").Data.Alerts[0].State)
		years.Store(0)
		w.until(22.5)
		require.Equal(t, "firing", m.get("a", "alerts").Data.Alerts[0].State)
	})
}

func TestUnreadableCheckpointIsMergedLater(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.temp(0, 30, 0, forever)
		w.setRules(hotRule)
		w.until(1.5)
		m := w.run("r1")
		w.until(10.5)
		m.kill()
		// The empty string matches all objects. Without the checkpoint, the new owner starts the alert over.
		w.failGet.Store(new(""))
		m = w.run("r1")
		w.until(12.5)
		require.Equal(t, "pending", m.get("a", "alerts").Data.Alerts[0].State)
		w.failGet.Store(nil)
		w.until(20)
		require.Equal(t, []shownAlert{{"firing", w.minute(0).UTC()}}, m.get("a", "alerts").Data.Alerts)
		w.requirePages("6-")
	})
}

// A pending alert that has ended must leave the checkpoint, or the next owner would count "for" from its start.
func TestEndedPendingAlertDoesNotReturn(t *testing.T) {
	simulate(t, func(_ *testing.T, w *world) {
		w.temp(0, 30, 0, 3, 6, 9)
		w.setRules(hotRule)
		w.until(1.5)
		m := w.run("r1")
		w.until(3.5)
		m.kill()
		w.until(4.5)
		m = w.run("r1")
		w.until(6.5)
		m.kill()
		w.until(7.5)
		w.run("r1")
		w.until(15)
		w.requirePages()
	})
}

// A ruler that is cut off owns all groups in its own view, and cannot evaluate them.
// After each failed step, it adopts the other ruler's checkpoint (runner.restore). That may be a step old, so it may
// send GPU 0's alert once more after the other has resolved it, which is the optional "16-17".
func TestIsolatedRulerFollowsTheCheckpoint(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.temp(0, 60, 0, 15)
		w.temp(1, 60, 12, forever)
		w.setRules(hotRule)
		w.until(1.5)
		r1, r2 := w.run("r1"), w.run("r2")
		w.until(10.5)
		m, _ := owner(r1, r2)
		m.isolated.Store(true)
		m.failQueries.Store(true)
		query := func() map[string]string { return w.alertmanager("am:9093").history() }
		w.until(18.5) // Within one step, the rulers may disagree.
		before := query()
		require.Regexp(t, `^6-16( 16-17)?$`, before[`{alertname="Hot", gpu="0"}`])
		require.Equal(t, "18-", before[`{alertname="Hot", gpu="1"}`])
		w.until(30.5)
		m.isolated.Store(false)
		m.failQueries.Store(false)
		w.until(45)
		require.Equal(t, before, query())
		require.Equal(t, []shownAlert{{"firing", w.minute(12).UTC()}}, m.get("a", "alerts").Data.Alerts)
	})
}

func TestRulesWaitForLateSamples(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		const expr = "'sum(count_over_time(temp[1m]))'"
		require.NoError(t, w.setFile("a/f.yml", `groups:
- {name: default, rules: [{record: patient, expr: `+expr+`}]}
- {name: override, query_offset: 0s, rules: [{record: hasty, expr: `+expr+`}]}`))
		// Two GPUs have four samples a minute each, so a complete step counts 8. Those of the second arrive 40 s late.
		for at := time.Duration(0); at < 10*time.Minute; at += 15 * time.Second {
			for gpu, delay := range []time.Duration{0, 40 * time.Second} {
				time.AfterFunc(at+delay-time.Millisecond, func() {
					_ = w.write("a", promql.Matrix{{
						Metric: labels.FromStrings("__name__", "temp", "gpu", fmt.Sprint(gpu)),
						Floats: []promql.FPoint{{T: w.start.Add(at).UnixMilli()}},
					}})
				})
			}
		}
		w.until(3.5)
		w.run("r1")
		w.until(9.5)
		require.Equal(t, "2-8:8", w.points("patient"))
		// Without an offset, a step misses two or three of the late samples.
		require.Regexp(t, `[4-]9:[56]$`, w.points("hasty"))
		w.until(11)
	})
}

func TestRulesSeeEarlierResults(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.setRules("{record: x, expr: vector(time())}", "{record: y, expr: x + 1}", "{record: z, expr: y - x}",
			"{record: lag, expr: y - time()}")
		w.configure = func(_ *ruler.Config, o *ruler.Options) {
			write := o.Write
			o.Write = func(ctx context.Context, tenant string, m promql.Matrix) (*series.Rejections, error) {
				time.Sleep(2 * time.Second)
				return write(ctx, tenant, m)
			}
		}
		w.until(1.5)
		m := w.run("r1")
		w.until(5.5)
		m.kill()
		w.until(15.5)
		w.run("r1")
		w.until(22.5)
		require.Equal(t, []string{"0-21:1", "0-21:1"}, []string{w.points("z"), w.points("lag")})
	})
}

func TestCatchUpAfterOutage(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.temp(0, 60, 20, 30)         // Only during the outage.
		w.temp(1, 60, 0, 20)          // Ends during the outage.
		w.temp(2, 60, 0, forever)     // Goes on.
		w.temp(3, 60, 8, 10, 39, 41)  // Pending at both ends of the outage.
		const slow = 20 * time.Second // The group that records the input of the other catches up last.
		require.NoError(t, w.setFile("a/f.yml", `groups:
- {name: g, rules: [`+countRule+`, {alert: Hot, expr: temp > 90, for: 5m, keep_firing_for: 10m}]}
- {name: dependent, rules: [{record: twice, expr: 2 * gpus}]}`))
		w.configure = func(_ *ruler.Config, o *ruler.Options) {
			o.Query = func(ctx context.Context, q rules.Query) (promql.Matrix, error) {
				if q.Expr == "count(temp)" && q.Steps.Len() > 1 {
					time.Sleep(slow)
				}
				return w.query(ctx, q)
			}
		}
		w.until(1.5)
		m := w.run("r1")
		w.until(10.5)
		m.kill()
		w.until(40.5)
		m = w.run("r1")
		w.until(40.6)
		require.Len(t, m.get("a", "rules?rule_group[]=g").Data.Groups[0].Gaps, 1)
		// The alerts were last sent in minute 10, and expire five minutes later; see alertValidity. Only GPU 2 pages
		// again: missed steps send no alerts (GPU 0), and the outage does not count toward "for" (GPU 3).
		w.requirePages("", "6-15", "6-15 40-")
		w.until(50.5)
		require.Equal(t, "0-49:4", w.points("gpus"))
		require.Regexp(t, "^[01]-49:8$", w.points("twice")) // The order of the groups decides about the first step.
		require.Zero(t, m.metric("varve_ruler_gaps"))
		w.requirePages("", "6-15", "6-15 40-")
	})
}

func TestReload(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.temp(0, 30, 0, forever)
		w.setRules(countRule, hotRule)
		w.until(1.5)
		m := w.run("r1")
		w.until(8.5)
		const reason = `f.yml: 5:11: group "g", rule 1, "Hot": could not parse expression`
		err := w.setFile("a/f.yml", "groups:\n- name: g\n  rules:\n  - alert: Hot\n    expr: temp >")
		require.ErrorContains(t, err, reason)
		// The error is still that of a/f.yml. The valid file of tenant b takes effect all the same.
		require.Error(t, w.setFile("b/f.yml", "groups: [{name: g, rules: [{record: one, expr: '1'}]}]"))
		w.until(12.5)
		require.Contains(t, strings.Join(m.get("a", "rules").Warnings, ""), reason)
		require.Equal(t, "0-11:1", w.points("gpus"))
		other := m.get("b", "rules")
		require.Empty(t, other.Warnings)
		require.Equal(t, "ok", other.Data.Groups[0].Rules[0].Health)

		w.setRules("{alert: Hot, expr: temp > 80, for: 1h}", "{record: new, expr: '1'}")
		w.until(12.6)
		list := m.get("a", "rules").Data.Groups[0].Rules
		require.Equal(t, []string{"temp > 80", "unknown"}, []string{list[0].Query, list[1].Health})
		w.until(15.5)
		require.Equal(t, "0-11:1 12:stale", w.points("gpus"))
		w.requirePages("6-")

		require.NoError(t, w.setFile("a/f.yml", ""))
		w.until(20)
		w.requirePages("6-15")
		require.Equal(t, "12-14:1 15:stale", w.points("new"))
		require.Equal(t, "5-14:1 15:stale|0-4:1 5:stale", w.points("ALERTS"))
		require.Empty(t, m.get("a", "rules").Data.Groups)
		for name := range w.bucket.Objects() {
			require.NotContains(t, name, "/a/")
		}
	})
}

// runner.delete delays the old group's stale markers, so the new group's result comes first and they are rejected.
func TestRenamingAGroupLeavesNoHole(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.temp(0, 30)
		w.setRules(countRule)
		w.until(1.5)
		w.run("r1")
		w.until(5.5)
		require.NoError(t, w.setFile("a/f.yml", "groups: [{name: renamed, rules: ["+countRule+"]}]"))
		w.until(10.5)
		require.Equal(t, "0-9:1", w.points("gpus"))
	})
}

func TestRaisingTheOffsetPausesAGroupVisibly(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.setRules("{record: x, expr: '1'}")
		w.until(1.5)
		m := w.run("r1")
		w.until(5.5)
		require.NoError(t, w.setFile("a/f.yml", "groups: [{name: g, query_offset: 1h, rules: [{record: x, expr: '2'}]}]"))
		w.until(7)
		require.Contains(t, m.lastError("x"), "query_offset was raised")
		w.until(70.5)
		require.Empty(t, m.lastError("x"))
		// Step 5 had to wait until minute 65.
		require.Equal(t, "0-4:1 5-10:2", w.points("x"))
	})
}
