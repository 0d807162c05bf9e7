package recompute_test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/late"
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
