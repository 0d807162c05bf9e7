package recompute_test

import (
	"context"
	"fmt"
	"net/http"
	"net/url"
	"regexp"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/late"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/ruler"
	"github.com/varvedb/varve/ruler/internal/rulertest"
)

const rateRule = `{record: r, expr: 'rate(c{job="a"}[3m])'}`

func counter(minute int) float64 { return float64(120 * (minute + 100)) }

// outdated describes the notices of the rules API, as in "[r] 10-13" for the minutes 10 to 13.
func outdated(m *rulertest.Member) string {
	var list []string
	for _, o := range m.Get("a", "rules").Data.Outdated {
		minute := o.Start.Sub(m.World.Start).Minutes()
		list = append(list, fmt.Sprint(o.Rules, " ", minute, "-", o.End.Sub(m.World.Start).Minutes()))
	}
	return strings.Join(list, ", ")
}

func replace(m *rulertest.Member, params string) {
	path := fmt.Sprintf("/api/v1/rules/backfill?replace=true&start=%d&end=%d&", m.World.Start.Unix(), 1<<31)
	rec := m.Request("a", http.MethodPost, path+params, "")
	require.Contains(m.World.T, rec.Body.String(), `"done":true`)
}

func TestRuleThatRanAheadIsNamedUntilItsBackfill(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.Also(func(c *ruler.Config, _ *ruler.Options) { c.Backfill.EnableAdminAPI = true })
		require.NoError(t, w.SetFile("a/f.yml", `groups:
- {name: g, rules: [`+rateRule+`, {record: unrelated, expr: "1"}]}
- {name: h, rules: [{record: smooth, expr: "avg_over_time(r[2m])"}, {alert: A, expr: "r > 9"}]}`))
		w.Send(`c{job="a"}`, -5, 9, counter)
		w.Until(1.5)
		m := w.Run("r1")
		w.Until(14.5)
		w.Send(`c{job="a"}`, 10, 60, counter)
		w.Until(20.5)
		recorded := w.Points("r")
		require.Equal(t, "[r smooth] 11-15", outdated(m))

		m.Kill()
		m = w.Run("r2")
		w.Until(30.5)
		require.Equal(t, "[r smooth] 11-15", outdated(m))
		require.Equal(t, strings.Fields(recorded)[:2], strings.Fields(w.Points("r"))[:2], "nothing is replaced unasked")

		replace(m, "rule=r")
		require.Equal(t, "[smooth] 11-15", outdated(m))
		require.Regexp(t, `^0-\d+:2$`, w.Points("r"))
		replace(m, "rule=smooth")
		w.Until(40.5)
		require.Empty(t, outdated(m))
		w.RequireEmptyQueue()
	})
}

// runPrinted sends the request that the command of the only notice stands for.
func runPrinted(t *testing.T, m *rulertest.Member) {
	t.Helper()
	list := m.Get("a", "rules").Data.Outdated
	require.Len(t, list, 1)
	params := url.Values{"replace": {"true"}, "rule": list[0].Rules}
	for _, flag := range regexp.MustCompile(`--(start|end)=(\S+)`).FindAllStringSubmatch(list[0].Command, -1) {
		at, err := time.Parse(time.RFC3339, flag[2])
		require.NoError(t, err)
		params.Set(flag[1], strconv.FormatInt(at.Unix(), 10))
	}
	rec := m.Request("a", http.MethodPost, "/api/v1/rules/backfill?"+params.Encode(), "")
	require.Contains(t, rec.Body.String(), `"done":true`)
	require.Empty(t, outdated(m))
}

func TestPrintedBackfillChangesOnlyTheOutdatedSteps(t *testing.T) {
	const before, after = `{record: r, expr: "vector(7)"}`, `{record: r, expr: "count(c offset 1m) or vector(0)"}`
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.Also(func(c *ruler.Config, _ *ruler.Options) { c.Backfill.EnableAdminAPI = true })
		w.SetRules(before)
		m := w.Run("r1")
		w.Until(5.5)
		w.SetRules(after)
		w.Until(20.5)
		w.Send("c", 10, 10, counter)
		w.Until(25.5)
		ofFirstVersion := strings.Fields(w.Points("r"))[0]
		require.Regexp(t, `:7$`, ofFirstVersion)
		runPrinted(t, m)
		require.Regexp(t, "^"+ofFirstVersion+` \d+-10:0 11-15:1 16-24:0$`, w.Points("r"))
	})
}

func TestPrintedBackfillPassesStepsAtWhichTheRuleFails(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.Also(func(c *ruler.Config, _ *ruler.Options) { c.Backfill.EnableAdminAPI = true })
		w.SetRules(`{record: r, expr: "(count(count_over_time(c[1m])) or vector(0)) * on () count_over_time(one[1m])"}`)
		w.Send(`one{id="a"}`, -5, 60, counter)
		w.Send(`one{id="b"}`, 12, 12, counter)
		m := w.Run("r1")
		w.Until(20.5)
		w.Send("c", 10, 14, counter)
		w.Until(60.5)
		runPrinted(t, m)
		require.Contains(t, w.Points("r"), " 10-11:1 13-14:1 15-")
	})
}

func TestRuleThatBuildsOnItselfStaysOutdatedUntilNow(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.Also(func(c *ruler.Config, _ *ruler.Options) { c.Backfill.EnableAdminAPI = true })
		w.SetRules(`{record: r, expr: "(sum(r offset 1m) or vector(0)) + (sum(count_over_time(c[1m])) or vector(0))"}`)
		m := w.Run("r1")
		w.Until(14.5)
		w.Send("c", 10, 10, counter)
		w.Until(40.5)
		require.Equal(t, "[r] 10-40.5", outdated(m))
		runPrinted(t, m)
		w.Until(45.5)
		require.Regexp(t, ` 10-44:1$`, w.Points("r"))
	})
}

func TestLateSamplesThatChangeNoResultAreNotNamed(t *testing.T) {
	for _, c := range []struct {
		name string
		send func(*rulertest.World)
	}{
		{"another metric", func(w *rulertest.World) { w.Send("other", 5, 12, counter) }},
		{"other labels", func(w *rulertest.World) { w.Send(`c{job="c"}`, 5, 12, counter) }},
		{"a second copy", func(w *rulertest.World) { w.Send(`c{job="a"}`, 5, 12, counter) }},
		{"before the group began", func(w *rulertest.World) { w.Send(`c{job="a"}`, -90, -30, counter) }},
		{"the claim of a killed distributor", func(w *rulertest.World) {
			all := late.Samples{MaxTime: w.Minute(60).UnixMilli(), Stored: w.Minute(15).UnixMilli()}
			_, err := late.Add(w.T.Context(), w.Bucket, "a", late.Entries{Claim: true, Samples: []late.Samples{all}})
			require.NoError(w.T, err)
		}},
	} {
		rulertest.SimulateCase(t, c.name, func(t *testing.T, w *rulertest.World) {
			w.SetRules(rateRule, `{record: r, expr: 'rate(c{job="b"}[3m])'}`) // Neither owns all series of that name.
			w.Send(`c{job="a"}`, -5, 60, counter)
			w.Send(`c{job="b"}`, -5, 60, counter)
			m := w.Run("r1")
			w.Until(14.5)
			c.send(w)
			w.Until(25.5)
			w.RequireEmptyQueue()
			require.Empty(t, outdated(m))
		})
	}
}

func TestNoticesStayFewAndOmitNoRange(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.SetRules(freshRule)
		m := w.Run("r1")
		for n := 20; n <= 280; n += 20 {
			w.Until(float64(n) + 3.5)
			w.Send("temp", n, n, rulertest.Constant(1))
		}
		w.Until(290.5)
		list := m.Get("a", "rules").Data.Outdated
		require.Len(t, list, 10)
		for n := 20.0; n <= 280; n += 20 {
			covered := false
			for _, o := range list {
				covered = covered || !w.Minute(n).Before(o.Start) && !w.Minute(n).After(o.End)
			}
			require.True(t, covered, n)
		}

		w.SetRules(rateRule)
		w.Until(292.5)
		require.Empty(t, outdated(m), "nothing records the metric any longer")
	})
}

func TestReaderOfTheModelIsNamedAfterACorrection(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.WithModel()
		w.SetRules(`{record: n, expr: "count(varve:gpu_healthy offset 1m)"}`)
		w.Send(`DCGM_FI_DEV_GPU_TEMP{UUID="a", Hostname="a", gpu="0"}`, 0, 60, rulertest.Constant(50))
		m := w.Run("r1")
		w.Until(20.5)
		w.Send(`DCGM_FI_DEV_GPU_TEMP{UUID="b", Hostname="b", gpu="0"}`, 10, 60, rulertest.Constant(50))
		w.Until(40.5)
		require.Regexp(t, `^\[n\] 11-\d+$`, outdated(m))
	})
}

func TestOnlyStepsOfTheCurrentRulesAreNamed(t *testing.T) {
	for _, c := range []struct {
		name, want string
		edited     []string
	}{
		{"edited", "", []string{`{record: r, expr: '2 * rate(c{job="a"}[3m])'}`}},
		{"added rule", "[r] 11-1", []string{rateRule, `{record: n, expr: "c offset 1m"}`}},
		{"added reader", "[r] 11-1", []string{rateRule, `{record: n, expr: "r"}`}},
	} {
		rulertest.SimulateCase(t, c.name, func(t *testing.T, w *rulertest.World) {
			w.SetRules(rateRule)
			w.Send(`c{job="a"}`, -5, 9, counter)
			m := w.Run("r1")
			w.Until(14.5)
			require.Zero(t, w.Write("a", punctual(w, 14, 60)).Total())
			w.Until(20.5)
			w.SetRules(c.edited...)
			w.Until(25.5)
			w.Send(`c{job="a"}`, 10, 13, counter)
			w.Until(35.5)
			w.RequireEmptyQueue()
			require.Regexp(t, "^"+regexp.QuoteMeta(c.want)+`\d?$`, outdated(m))
		})
	}
}

// punctual returns samples of the counter that are not reported as late.
func punctual(w *rulertest.World, first, last int) promql.Matrix {
	s := promql.Series{Metric: labels.FromStrings("__name__", "c", "job", "a")}
	for n := first; n <= last; n++ {
		s.Floats = append(s.Floats, promql.FPoint{T: w.Minute(float64(n)).UnixMilli(), F: counter(n)})
	}
	return promql.Matrix{s}
}

func TestStepsWithDeletedInputsAreNotNamed(t *testing.T) {
	for metric, want := range map[string]string{"c": "", "other": "[r] 11-13"} {
		rulertest.SimulateCase(t, metric, func(t *testing.T, w *rulertest.World) {
			w.SetRules(rateRule)
			w.Send(`c{job="a"}`, -5, 9, counter)
			m := w.Run("r1")
			w.Until(14.5)
			tomb, err := block.NewTombstone(0, w.Minute(9).UnixMilli(), time.Now(), block.MetricSelector(metric))
			require.NoError(t, err)
			c := catalog.New(w.Bucket)
			require.NoError(t, c.Create(t.Context(), "a"))
			_, err = c.Update(t.Context(), "a", catalog.Delete(tomb))
			require.NoError(t, err)
			w.Send(`c{job="a"}`, 10, 60, counter)
			w.Until(25.5)
			w.RequireEmptyQueue()
			require.Equal(t, want, outdated(m))
		})
	}
}

func TestCheckThatRunsOutOfMemoryLeavesANoteAndSparesFills(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		var used, crashes atomic.Int64
		w.Also(func(_ *ruler.Config, o *ruler.Options) {
			o.Memory = func() (int64, int64) { return used.Load(), 100 }
			o.Query = func(ctx context.Context, q rules.Query) (promql.Matrix, error) {
				if q.Steps.Len() > 1 && q.Steps.Start <= w.Minute(5).UnixMilli() && crashes.Add(1) <= 2 {
					used.Store(100)
					<-ctx.Done()
				}
				return w.Query(ctx, q)
			}
		})
		w.SetRules(rateRule)
		require.Zero(t, w.Write("a", punctual(w, -5, 60)).Total())
		m := w.Run("r1")
		w.Until(14.5)
		w.Send(`c{job="b"}`, 3, 4, counter)
		for minute := 15.5; crashes.Load() < 2; minute++ {
			require.Less(t, minute, 30.0)
			if w.Until(minute); used.Load() > 0 {
				m.Kill()
				used.Store(0)
				m = w.Run("r1")
			}
		}
		w.Until(35.5)
		require.Regexp(t, `^\[r\] 3-`, outdated(m))
		m.Kill()
		w.Until(45.5)
		w.Run("r1")
		w.Until(55.5)
		require.Equal(t, "-2-54:2", w.Points("r"))
	})
}
