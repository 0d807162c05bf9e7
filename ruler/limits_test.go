package ruler_test

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/ruler"
	"github.com/varvedb/varve/ruler/internal/rulertest"
)

// These tests run in virtual time (rulertest.World), and w.Until takes minutes. Rules have an interval and an offset of
// one minute, so a sample of minute 3 fires an alert at minute 4.

func limit(w *rulertest.World, l tenant.Limits) {
	w.Also(func(_ *ruler.Config, o *ruler.Options) { o.Limits = tenant.FixedLimits(l) })
}

func TestHostileTemplateFailsOnlyItsRule(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.Until(1.5)
		m := w.Run("r1")
		m.Expect("a", http.MethodPost, "/ns", `{name: g, rules: [
			{alert: Wide, expr: '1', annotations: {a: '{{range 1000000}}{{printf "%999999s" ""}}{{end}}'}},
			{alert: Spin, expr: '1', labels: {l: '{{range 1000000000000}}{{end}}'}},
			{alert: Fine, expr: '1', annotations: {a: '{{ $value }}'}}]}`, http.StatusAccepted, "")
		w.Until(3)
		require.Contains(t, m.LastError("Wide"), `annotation "a": template exceeds the limit`)
		require.Contains(t, m.LastError("Spin"), `label "l": template exceeds the limit`)
		require.Equal(t, map[string]string{`{alertname="Fine"}`: "1-"}, w.Alertmanager("am:9093").History())
	})
}

func TestExpensiveTemplatesOfATenantTakeTurns(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		var running atomic.Int64
		w.OnQuery(func(ctx context.Context, expr string) {
			if expr == "slow" {
				running.Add(1)
				<-ctx.Done()
			}
		})
		// This is enough work for a template to need one of its tenant's two slots; see live.Launcher.
		const large = `{{ $x := printf "%99999s" "" }}`
		rule := func(name, template string) string {
			return fmt.Sprintf("rules: [{alert: %s, expr: '1', annotations: {a: '%s'}}]}]", name, large+template)
		}
		for i := range 5 {
			require.NoError(t, w.SetFile(fmt.Sprintf("a/%d.yml", i), "groups: [{name: g, "+rule("A", `{{ query "slow" }}`)))
		}
		require.NoError(t, w.SetFile("b/f.yml", "groups: [{name: g, "+rule("Other", "")))
		w.Until(1.5)
		w.Run("r1")
		w.Until(1.9)
		require.EqualValues(t, 2, running.Load())
		require.Len(t, w.Pages("Other"), 1)
	})
}

// A group named varve.gpu.* extends the GPU model (gpu.Extends), whose templates are not throttled: only
// ruleDriver.Start sets Env.Throttle. OfModel thus fires although the other groups hold both of the tenant's slots.
func TestModelDoesNotWaitForTemplatesOfOtherGroups(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.OnQuery(func(ctx context.Context, expr string) {
			if expr == "slow" {
				<-ctx.Done()
			}
		})
		const file = `groups: [{name: %s, rules: [{alert: %s, expr: '1', annotations: {a: '%s'}}]}]`
		const large = `{{ $x := printf "%99999s" "" }}`
		for i := range 5 {
			require.NoError(t, w.SetFile(fmt.Sprintf("a/%d.yml", i), fmt.Sprintf(file, "g", "A", large+`{{ query "slow" }}`)))
		}
		w.FailGPUs(1, 3)
		require.NoError(t, w.SetFile("a/model.yml", fmt.Sprintf(file, "varve.gpu.x", "OfModel", large)))
		w.Until(1.5)
		w.Run("r1")
		w.Until(1.9)
		require.Len(t, w.Pages("OfModel"), 1)
	})
}

func TestDeletingAGroupStopsItsWork(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		var running atomic.Int64
		w.OnQuery(func(ctx context.Context, _ string) {
			running.Add(1)
			defer running.Add(-1)
			<-ctx.Done()
		})
		w.SetRules(rulertest.HotRule)
		m := w.Run("r1")
		w.Until(1)
		require.EqualValues(t, 1, running.Load())
		require.NoError(t, w.SetFile("a/f.yml", ""))
		w.Until(1.1)
		require.Zero(t, running.Load())
		require.Zero(t, m.Metric("varve_ruler_groups"))
	})
}

func TestChangingAGroupStopsItsWork(t *testing.T) {
	const slowAlert = `{alert: A, expr: '1', annotations: {a: '{{ query "bomb" }}'}}`
	file := func(group, rule string) string { return "groups: [{name: " + group + ", rules: [" + rule + "]}]" }
	for _, c := range []struct{ name, before, after string }{
		{name: "changed group", before: file("g", rulertest.BombRule), after: file("g", rulertest.HotRule)},
		// This group is part of the GPU model (gpu.Extends), so deleting it changes the model, which must keep
		// alerting.
		{name: "deleted extension", before: file("varve.gpu.x", slowAlert), after: ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
				var ended atomic.Int64
				started := w.OnBomb(func(ctx context.Context) {
					<-ctx.Done()
					ended.Add(1)
				})
				w.FailGPUs(1, 3)
				require.NoError(t, w.SetFile("a/f.yml", c.before))
				w.Until(1.5)
				w.Run("r1")
				w.Until(1.6)
				require.EqualValues(t, 1, started.Load())
				require.Zero(t, ended.Load())
				require.NoError(t, w.SetFile("a/f.yml", c.after))
				w.Until(1.7)
				require.EqualValues(t, 1, ended.Load())
				w.Until(5.5)
				require.Equal(t, []string{"4-"}, w.Pages("GPURowRemapFailed"))
			})
		})
	}
}

func TestChangingAGroupStopsItsCatchUp(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		var hangs atomic.Bool
		var running atomic.Int64
		w.OnBomb(func(ctx context.Context) {
			if hangs.Load() {
				running.Add(1)
				defer running.Add(-1)
				<-ctx.Done()
			}
		})
		w.SetRules("{record: r, expr: bomb}")
		w.Until(1.5)
		m := w.Run("r1")
		w.Until(2.5)
		// Steps 2 and 3 fail, at minutes 3 and 4. They become a gap when step 4 succeeds, at minute 5.
		m.FailQueries.Store(true)
		w.Until(4.5)
		m.FailQueries.Store(false)
		for len(m.Get("a", "rules").Data.Groups[0].Gaps) == 0 {
			time.Sleep(10 * time.Millisecond)
		}
		// The live evaluation hangs from minute 6. The catch-up (the fill of the gap) hangs from about minute 10,
		// because a gap waits five minutes; see gapKind.waits.
		hangs.Store(true)
		w.Until(11.5)
		require.EqualValues(t, 2, running.Load(), "the evaluation and the catch-up")
		w.SetRules("{record: r, expr: '1'}")
		w.Until(12.5)
		require.Zero(t, running.Load())
		w.Until(20.5)
		// r is 1 from step 10, which was due at the change, to step 19, which is due now. The old rule selected no
		// series, and a new version of a group fills no earlier steps; see ruleDriver.Advance.
		require.Equal(t, "10-19:1", w.Points("r"))
	})
}

// The queries of 40 groups of tenant a take two minutes each. Alerts must still be on time for tenant b, and for a's
// GPU model, which has its own query slots; see host.Host.QueryInTurn.
func TestSlowGroupsDelayOnlyThoseOfTheirTenant(t *testing.T) {
	for _, tenantSlots := range []int{0, 2} {
		rulertest.SimulateCase(t, fmt.Sprint("max_concurrent_queries=", tenantSlots), func(t *testing.T, w *rulertest.World) {
			limit(w, tenant.Limits{MaxConcurrentQueries: tenantSlots})
			w.OnBomb(func(ctx context.Context) {
				select {
				case <-ctx.Done():
				case <-time.After(2 * time.Minute):
				}
			})
			w.FailGPUs(1, 3)
			for i := range 40 {
				require.NoError(t, w.SetFile(fmt.Sprintf("a/%d.yml", i), "groups: [{name: g, rules: ["+rulertest.BombRule+"]}]"))
			}
			page := fmt.Sprintf("groups: [{name: g, rules: [{alert: Page, expr: vector(time()) >= %d}]}]", w.Minute(3).Unix())
			require.NoError(t, w.SetFile("b/f.yml", page))
			w.Until(1.5)
			w.Run("r1")
			w.Until(5.5)
			require.Equal(t, []string{"4-"}, w.Pages("Page"))
			require.Equal(t, []string{"4-"}, w.Pages("GPURowRemapFailed"))
		})
	}
}

func TestShortestInterval(t *testing.T) {
	rulertest.Simulate(t, func(_ *testing.T, w *rulertest.World) {
		limit(w, tenant.Limits{MinRuleInterval: 2 * time.Minute})
		m := w.Run("querier")
		m.Expect("a", http.MethodPost, "/ns", "{name: g, interval: 1s, rules: ["+rulertest.HotRule+"]}",
			400, "min_rule_interval is 2m")
		m.Post("a", "ns", "g") // The default interval is always allowed.
	})
}

func TestAlertLimit(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		limit(w, tenant.Limits{MaxAlerts: 3})
		w.FailGPUs(5, 3)
		w.Temp(0, 20, 0, rulertest.Forever)
		w.Temp(1, 20, 0, rulertest.Forever)
		const second = "{name: h, rules: [{alert: Second, expr: temp}]}"
		require.NoError(t, w.SetFile("a/f.yml", "groups: [{name: g, rules: [{alert: First, expr: temp}]}]"))
		// An alert counts once more for each 2 KiB, so Large counts as three, and does not fit beside Other.
		require.NoError(t, w.SetFile("b/f.yml", "groups: [{name: g, rules: [{alert: Other, expr: '1'}, "+
			`{alert: Large, expr: '1', annotations: {a: '{{ printf "%5000s" "" }}'}}]}]`))
		w.Until(1.5)
		m := w.Run("r1")
		w.Until(2.5)
		require.NoError(t, w.SetFile("a/h.yml", "groups: ["+second+"]"))
		w.Until(5.5)
		// First has two alerts, so the two of Second do not fit. The five built-in alerts do not count.
		require.Contains(t, m.LastError("Second"), "max_alerts is 3")
		require.Empty(t, w.Pages("Second"))
		require.Empty(t, w.Pages("Large"))
		require.Equal(t, []string{"1-", "1-"}, w.Pages("First"))
		require.Equal(t, []string{"1-"}, w.Pages("Other"))
		require.Equal(t, []string{"4-", "4-", "4-", "4-", "4-"}, w.Pages("GPURowRemapFailed"))

		require.NoError(t, w.SetFile("a/f.yml", ""))
		w.Until(6.5)
		require.Equal(t, []string{"6-", "6-"}, w.Pages("Second"))
	})
}

// A label with the value makes a new alert at each step, and the old ones would pile up.
func TestAlertLimitCoversEndedAlerts(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		limit(w, tenant.Limits{MaxAlerts: 3})
		const changing = "expr: time(), labels: {v: '{{ $value }}'}"
		w.SetRules("{alert: Kept, keep_firing_for: 1h, " + changing + "}")
		require.NoError(t, w.SetFile("b/f.yml", "groups: [{name: g, rules: [{alert: Resolved, "+changing+"}]}]"))
		w.Until(1.5)
		m := w.Run("r1")
		w.Until(12.5)
		// Steps 0 to 11 have run. The alerts of Kept stay active, so its fourth fails the rule. Resolved has only one
		// active alert at a time, so all 12 fire. Resolved alerts count against the limit separately (Quota.setResolved
		// in package rules), which bounds the checkpoint.
		require.Len(t, w.Pages("Kept"), 3)
		require.Contains(t, m.LastError("Kept"), "max_alerts is 3")
		require.Len(t, w.Pages("Resolved"), 12)
		require.Contains(t, w.Pages("Resolved"), "5-6")
		for name, checkpoint := range w.Bucket.Objects() {
			require.LessOrEqual(t, strings.Count(string(checkpoint), "resolved_at"), 3, name)
		}
	})
}

func TestFloodDelaysOnlyItsOwnAlerts(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		for gpu := range 3000 {
			w.Temp(gpu, 5, 0, rulertest.Forever)
		}
		w.FailGPUs(1, 2)
		w.SetRules("{alert: Hot, expr: temp > 90}")
		page := fmt.Sprintf("groups: [{name: g, rules: [{alert: Page, expr: vector(time()) >= %d}]}]", w.Minute(2).Unix())
		require.NoError(t, w.SetFile("b/f.yml", page))
		w.Also(func(_ *ruler.Config, o *ruler.Options) { // The flood takes almost two minutes to send.
			do := o.Alertmanager.Do
			o.Alertmanager.Do = func(c *http.Client, req *http.Request) (*http.Response, error) {
				time.Sleep(9 * time.Second)
				return do(c, req)
			}
		})
		w.Until(2.5)
		m := w.Run("r1")
		w.Until(3.6)
		require.Less(t, len(w.Pages("Hot")), 3000)
		require.LessOrEqual(t, m.Metric("prometheus_notifications_queue_length"), 3000.0)
		require.Equal(t, []string{"3-"}, w.Pages("Page"))
		require.Equal(t, []string{"3-"}, w.Pages("GPURowRemapFailed"))
	})
}

func TestAlertsAreResentOncePerMinute(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.Temp(0, 20, 0, 10)
		require.NoError(t, w.SetFile("a/f.yml", "groups: [{name: g, interval: 1s, rules: [{alert: Hot, expr: temp > 90}]}]"))
		w.Until(1.5)
		m := w.Run("r1")
		w.Until(10.9)
		// The alert was sent at minutes 1.5, 2.5, ..., 10.5.
		require.EqualValues(t, 10, m.Metric("prometheus_notifications_sent_total"))
		w.Until(11.1) // A change does not wait.
		w.RequirePages("1-11")
	})
}

func TestBacktestsEndAndLeaveRoomForOtherTenants(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.OnQuery(func(ctx context.Context, expr string) {
			if expr == "slow" {
				<-ctx.Done()
			}
		})
		m := w.Run("querier")
		results := make(chan string, 3)
		backtest := func(tenant, expr string) {
			path := fmt.Sprintf("/api/v1/rules/backtest?start=%d&end=%d", w.Minute(-60).Unix(), w.Start.Unix())
			results <- m.Request(tenant, "POST", path, "groups: [{name: g, rules: [{alert: A, expr: "+expr+"}]}]").Body.String()
		}
		// A tenant runs one backtest at a time, so both of these have timed out after 20 minutes.
		go backtest("a", "slow")
		go backtest("a", "slow")
		w.Until(1)
		go backtest("b", "up")
		w.Until(2)
		require.Len(t, results, 1)
		require.Contains(t, <-results, `"done":true`)
		w.Until(21)
		require.Len(t, results, 2)
		require.Contains(t, <-results, "backtest takes longer than 10m0s")
	})
}

func TestLargeResultsFailTheirRules(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		const want = "take too much memory"
		// The backtest of the source file needs the GPU model. The GPU's samples end before it would fail.
		w.FailGPUs(1, 30)
		w.Also(func(_ *ruler.Config, o *ruler.Options) {
			query := o.Query
			o.Query = func(ctx context.Context, q rules.Query) (promql.Matrix, error) {
				if !strings.Contains(q.Expr, "large_metric") {
					return query(ctx, q)
				}
				// 600 series of 1 MiB exceed the 512 MiB that results may take.
				ls := labels.FromStrings("l", strings.Repeat("x", 1<<20))
				return slices.Repeat(promql.Matrix{{Metric: ls, Floats: []promql.FPoint{{T: q.Steps.Start}}}}, 600), nil
			}
		})
		w.SetRules("{record: r, expr: large_metric}")
		m := w.Run("1")
		w.Until(2)
		require.Contains(t, m.Request("a", "GET", "/api/v1/rules", "").Body.String(), want)
		path := fmt.Sprintf("/api/v1/rules/backtest?start=%d&end=%d", w.Start.Unix(), w.Minute(1).Unix())
		for _, file := range []string{
			"groups: [{name: g, rules: [{record: r, expr: large_metric}, {alert: A, expr: up}]}]",
			"{source: x, presence: [large_metric], labels: {id: [id], user: [l]}}",
		} {
			require.Contains(t, m.Request("a", "POST", path, file).Body.String(), want)
		}
	})
}
