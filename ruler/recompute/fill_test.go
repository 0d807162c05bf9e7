package recompute_test

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/ruler"
	"github.com/varvedb/varve/ruler/internal/rulertest"
)

// A fill records the steps that a group has missed. Times are minutes. Groups have an interval and a query offset of
// one minute, so the last step that is recorded by minute 50.5 is 49. In the result of World.Points, "0-9:1" is the
// value 1 at steps 0 to 9, and "|" separates series.

// freshRule has a result only at the steps whose own samples have arrived, because it does not use the lookback.
const freshRule = `{record: gpus, expr: "count(last_over_time(temp[1m]))"}`

func warnings(m *rulertest.Member) string { return strings.Join(m.Get("a", "rules").Warnings, "\n") }

func TestOutageIsFilledWithinTenMinutes(t *testing.T) {
	// The ruler is back at minute 40.5, and fills its gaps five minutes later at the earliest.
	for _, c := range []struct {
		name      string
		backlogAt float64
	}{
		{name: "backlog arrives right after the restart", backlogAt: 40.8},
		{name: "backlog arrives shortly before the fill", backlogAt: 44.5},
	} {
		rulertest.SimulateCase(t, c.name, func(t *testing.T, w *rulertest.World) {
			require.NoError(t, w.SetFile("a/f.yml", `groups:
- {name: a, rules: [{record: twice, expr: "2 * last_over_time(own[2m] offset 1m)"}]}
- {name: g, rules: [`+freshRule+`, {record: own, expr: "last_over_time(gpus[1m])"}, `+rulertest.HotRule+`]}`))
			w.Send(`temp{gpu="0"}`, 0, 9, rulertest.Constant(60))
			w.Outage(40.5)
			w.Run("r1")
			w.Until(c.backlogAt)
			w.Send(`temp{gpu="0"}`, 10, 80, rulertest.ChangeAt(30, 95, 0)) // Hot only during the outage, which must not page.
			w.Until(50.5)
			w.RequireEmptyQueue()
			// twice reads the previous step of own, so it starts at 1. schedule.firstInput has g filled before a.
			require.Equal(t, []string{"0-49:1", "0-49:1", "1-49:2"},
				[]string{w.Points("gpus"), w.Points("own"), w.Points("twice")})
			require.Empty(t, w.Loaded) // A fill writes samples, not blocks.
			w.RequirePages()
		})
	}
}

func TestStepWithinTheOutageWaitsForTheBacklog(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.SetRules(`{record: gpus, expr: "count(temp) or vector(0)"}`)
		w.Send(`temp{gpu="0"}`, 0, 9, rulertest.Constant(60))
		w.Outage(40.5)
		w.Run("r1")
		w.Until(41.3) // Within the query offset after the restart.
		w.Send(`temp{gpu="0"}`, 10, 60, rulertest.Constant(60))
		w.Until(50.5)
		require.Equal(t, "0-49:1", w.Points("gpus"))
	})
}

func TestFillWaitsForABacklogUpToALimit(t *testing.T) {
	// The backlog of one more GPU arrives each minute from 41 on, which denies the fill its two quiet minutes. The gap
	// is queued at about 41.5, after awaitSenders, and waits for at most 30 minutes (gapKind.waits). The fill then sees
	// the 31 GPUs of minutes 41 to 71.
	for _, c := range []struct {
		name     string
		sentGPUs int
		wantGPUs float64
	}{
		{name: "backlog ends in time", sentGPUs: 15, wantGPUs: 15},
		{name: "backlog outlasts the wait", sentGPUs: 60, wantGPUs: 31},
	} {
		rulertest.SimulateCase(t, c.name, func(t *testing.T, w *rulertest.World) {
			w.SetRules(freshRule)
			w.Outage(40.5)
			w.Run("r1")
			for gpu := range c.sentGPUs {
				w.Until(41 + float64(gpu))
				w.Send(fmt.Sprintf(`temp{gpu="%d"}`, gpu), 10, 30, rulertest.Constant(60))
			}
			w.Until(110)
			require.Equal(t, c.wantGPUs, w.Value("gpus", 20))
		})
	}
}

func TestRecordedResultsAreFinal(t *testing.T) {
	for _, c := range []struct{ name, newExpr, want string }{
		{name: "new expression has other values", newExpr: "temp * 3", want: "0-9:120 10-29:180"},
		{name: "new expression has no result", newExpr: "renamed * 2", want: "0-9:120 10:stale"},
	} {
		rulertest.SimulateCase(t, c.name, func(t *testing.T, w *rulertest.World) {
			const weekly = `{record: weekly, expr: "max_over_time(other[7d])"}`
			w.Temp(0, 30)
			w.SetRules("{record: scaled, expr: temp * 2}", weekly)
			w.Until(1.5)
			w.Run("r1")
			w.Until(10.5)
			w.SetRules("{record: scaled, expr: "+c.newExpr+"}", weekly)
			w.Until(15.5)
			// These late samples must not change the steps that have already been recorded.
			w.Send("other", 1, 1, rulertest.Constant(1))
			w.Send(`temp{gpu="1"}`, 1, 5, rulertest.Constant(1))
			w.Until(30.5)
			w.RequireEmptyQueue()
			require.Equal(t, c.want, w.Points("scaled"))
			require.Equal(t, "15-29:1", w.Points("weekly"))
		})
	}
}

func TestNothingIsFilledFromBeforeAChange(t *testing.T) {
	const restartAt = 40.5
	for _, c := range []struct {
		name   string
		editAt float64
		want   string
	}{
		// Step 39 is due at the restart. A changed group evaluates it at once. An unchanged one waits for senders (see
		// Runner.awaitSenders) and leaves it to the fill, which the edit then cancels.
		{name: "edit during the outage", editAt: 30, want: "0-9:1 39-59:2"},
		{name: "edit while the gap waits", editAt: 42.5, want: "0-9:1 40-41:1 42-59:2"},
	} {
		rulertest.SimulateCase(t, c.name, func(t *testing.T, w *rulertest.World) {
			w.SetRules("{record: x, expr: '1'}")
			w.Outage(20)
			if restartAt < c.editAt {
				w.Until(restartAt)
				w.Run("r1")
			}
			w.Until(c.editAt)
			w.SetRules("{record: x, expr: '2'}")
			if c.editAt < restartAt {
				w.Until(restartAt)
				w.Run("r1")
			}
			w.Until(60.5)
			w.RequireEmptyQueue()
			require.Equal(t, c.want, w.Points("x"))
			require.Contains(t, warnings(w.Run("querier")), "the group has changed")
		})
	}
}

func TestRestartDoesNotRecordAStepTwice(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.SetRules("{record: x, expr: '1'}")
		w.Outage(10.6)
		w.SetRules("{record: x, expr: '2', labels: {version: new}}")
		w.Run("r1")
		w.Until(20.5)
		require.Equal(t, "0-9:1|10-19:2", w.Points("x"))
	})
}

// A rule records under the name of a scraped metric, 12 hours back. Neither its results nor, after the rule has
// changed, its stale markers may be written at the timestamps of the scraped samples.
// The offset exceeds maxUncheckedAge, so Evaluator.samplesToStore looks up what is stored, and leaves that out.
func TestOffsetCannotReachScrapedSamples(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.Also(func(_ *ruler.Config, o *ruler.Options) {
			o.Write = func(_ context.Context, tenant string, m promql.Matrix) (*series.Rejections, error) {
				rejected := w.Write(tenant, m)
				// w.write rejects the conflict, but a real ingester would no longer have so old a sample to compare with.
				if rejected.Total() > 0 && m[0].Floats[0].T < w.Start.UnixMilli() {
					t.Errorf("wrote a second value: %s", m)
				}
				return rejected, nil
			}
		})
		w.Send(`temp{gpu="0"}`, -800, 40, rulertest.Constant(60))
		const file = "groups: [{name: g, query_offset: 12h, rules: [{record: temp, expr: -temp}]}]"
		require.NoError(t, w.SetFile("a/f.yml", file))
		w.Run("r1")
		w.Until(5.5)
		w.SetRules(`{record: temp, expr: none, labels: {hostname: ""}}`)
		w.Until(30)
		require.Equal(t, "-800-40:60", w.Points("temp"))
	})
}

func TestFillSharesANameWithOthers(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		require.NoError(t, w.SetFile("a/f.yml", `groups:
- {name: x, rules: [{record: a, expr: 'temp{gpu="0"}'}, {record: a, expr: 'temp{gpu="1"}'}]}
- {name: y, rules: [{record: a, expr: 'temp{gpu="2"}'}]}`))
		for gpu := range 3 {
			w.Temp(gpu, 60)
		}
		w.Send(`a{gpu="2"}`, 15, 16, rulertest.Constant(7))
		w.Send(`a{site="x"}`, 0, 24, rulertest.Constant(7))
		w.Outage(40.5)
		w.Run("r1")
		w.Until(50.5)
		w.Send(`a{site="x"}`, 25, 49, rulertest.Constant(7))
		// The other writer's samples at 15 and 16 stay. Its series do not make a step count as recorded; see
		// Replay.Missed.
		require.Equal(t, "0-49:60|0-49:60|0-14:60 15-16:7 17-49:60|0-49:7", w.Points("a"))
		require.Empty(t, w.Loaded)
	})
}

func TestOnlyTheRuleThatFailedIsFilled(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.Temp(0, 30)
		w.Send(`info{gpu="0"}`, 0, 30, rulertest.Constant(1))
		w.SetRules("{record: copy, expr: temp}", "{record: joined, expr: 'temp * on (gpu) info'}")
		w.Also(func(_ *ruler.Config, o *ruler.Options) {
			o.Query = func(ctx context.Context, q rules.Query) (promql.Matrix, error) {
				if strings.Contains(q.Expr, "info") && time.Now().Before(w.Minute(12)) {
					return nil, rulertest.ErrDown
				}
				return w.Query(ctx, q)
			}
		})
		w.Until(1.5)
		w.Run("r1")
		w.Until(13)
		// If the rule "copy" were filled too, these late samples would give it a second series.
		w.Send(`temp{gpu="1"}`, 2, 3, rulertest.Constant(1))
		w.Until(25.5)
		require.Equal(t, []string{"0-24:60", "0-24:60"}, []string{w.Points("copy"), w.Points("joined")})
	})
}

func TestFailingStepsAffectNoOthers(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.Temp(0, 750)
		w.Send(`info{gpu="0", pod="a"}`, 0, 750, rulertest.Constant(1))
		// A second pod breaks the join for the lookback of five minutes: two rules fail at five steps each.
		w.Send(`info{gpu="0", pod="b"}`, 300, 300, rulertest.Constant(1))
		w.SetRules("{record: joined, expr: 'temp * on (gpu) info'}", "{record: reader, expr: joined}", rulertest.CountRule)
		w.Outage(731.5)
		m := w.Run("r1")
		w.Until(740.5)
		w.RequireEmptyQueue()
		require.Equal(t, []string{"0-299:60 305-739:60", "0-299:60 305-739:60", "0-739:1"},
			[]string{w.Points("joined"), w.Points("reader"), w.Points("gpus")})
		require.Regexp(t, "05:00:00 to .* 05:04:00 could not be filled: rule joined failed: found duplicate", warnings(m))
		require.EqualValues(t, 10, m.Metric("varve_ruler_rule_failures_total"))
	})
}

func TestFillObeysTheLimitsOfWrites(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.SetRules(`{record: x, expr: 'count_values("v", vector(time()))'}`)
		w.Outage(3 * 24 * 60)
		w.Also(func(_ *ruler.Config, o *ruler.Options) {
			o.Write = func(_ context.Context, _ string, m promql.Matrix) (*series.Rejections, error) {
				rejected := &series.Rejections{}
				// Two series are allowed, which suffices for a live step: its result, and a stale marker for the previous one.
				rejected.Add(series.ReasonSeriesLimit, len(m)-2, nil)
				if len(m) > 300 { // A job has at most maxFillSteps (256) of the gap's 4,300 steps.
					t.Errorf("held %d series at once", len(m))
				}
				return rejected, nil
			}
		})
		m := w.Run("r1")
		w.Until(3*24*60 + 10)
		w.RequireEmptyQueue()
		// Each step makes a new series. Only the ten from before the outage are stored, because this Write stores nothing.
		require.Len(t, w.SelectSeries("a", rules.Named("x")), 10)
		require.Contains(t, warnings(m), "series_limit")
	})
}

func TestFillThatRunsOutOfMemoryIsGivenUp(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		var used atomic.Int64
		w.Also(func(_ *ruler.Config, o *ruler.Options) {
			o.Memory = func() (int64, int64) { return used.Load(), 100 }
			o.Query = func(ctx context.Context, q rules.Query) (promql.Matrix, error) {
				// Only a fill queries several steps at once.
				if q.Steps.Len() > 1 {
					used.Store(100)
					<-ctx.Done()
				}
				return w.Query(ctx, q)
			}
		})
		w.SetRules("{record: x, expr: '1'}")
		w.Outage(40.5)
		// Two rulers in a row die during the fill. The first makes it a suspect, and the second quarantines it.
		// Each ruler starts the gap's five-minute wait over, so the fills are due shortly after 46.5, 52.5 and 58.5.
		for _, until := range []float64{47.5, 53.5} {
			m := w.Run("r1")
			w.Until(until)
			m.Kill()
			require.Positive(t, used.Swap(0))
		}
		m := w.Run("r1")
		w.Until(60.5)
		w.RequireEmptyQueue()
		require.Equal(t, "0-9:1 40-59:1", w.Points("x"))
		require.Contains(t, warnings(m), "memory ran out")
	})
}

func TestGroupsThatReadEachOtherAreFilled(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		require.NoError(t, w.SetFile("a/f.yml", `groups:
- {name: x, rules: [{record: x, expr: vector(1) or sum(y)}]}
- {name: y, rules: [{record: y, expr: vector(2) or sum(x)}]}`))
		w.Outage(40.5)
		w.Run("r1")
		w.Until(50.5)
		require.Equal(t, []string{"0-49:1", "0-49:2"}, []string{w.Points("x"), w.Points("y")})
	})
}

// Live evaluation resumes without knowing the series of the last missed step, so the fill must end them.
func TestFillEndsSeriesAtTheFirstLiveStep(t *testing.T) {
	// The fill starts at step 10, and its first window has 16 steps.
	for _, c := range []struct {
		name      string
		firstLive int
	}{
		{name: "within a window", firstLive: 20},
		{name: "at the start of a window", firstLive: 26},
	} {
		rulertest.SimulateCase(t, c.name, func(t *testing.T, w *rulertest.World) {
			w.SetRules(`{record: copy, expr: "last_over_time(temp[1m])"}`)
			w.Temp(0, 50)
			w.Temp(1, c.firstLive-1)
			w.Outage(float64(c.firstLive) + 0.5)
			w.Run("r1")
			w.Until(50.5)
			require.Equal(t, fmt.Sprintf("0-49:60|0-%d:60 %d:stale", c.firstLive-1, c.firstLive), w.Points("copy"))
		})
	}
}
