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
)

// These tests run in virtual time (world_test.go), and w.until takes minutes. Rules have an interval and an offset of
// one minute, so a sample of minute 3 fires an alert at minute 4.

// also adds a change to the settings of the rulers that start later.
func (w *world) also(change func(*ruler.Config, *ruler.Options)) {
	previous := w.configure
	w.configure = func(c *ruler.Config, o *ruler.Options) {
		if previous != nil {
			previous(c, o)
		}
		change(c, o)
	}
}

// onQuery calls f before each query of the rulers that start later.
func (w *world) onQuery(f func(ctx context.Context, expr string)) {
	w.also(func(_ *ruler.Config, o *ruler.Options) {
		query := o.Query
		o.Query = func(ctx context.Context, q rules.Query) (promql.Matrix, error) {
			f(ctx, q.Expr)
			return query(ctx, q)
		}
	})
}

func (w *world) limit(l tenant.Limits) {
	w.also(func(_ *ruler.Config, o *ruler.Options) { o.Limits = tenant.FixedLimits(l) })
}

// failGPUs enables the GPU model, and gives tenant a GPUs that raise GPURowRemapFailed from the given minute.
func (w *world) failGPUs(n, from int) {
	w.withModel()
	writeOnes := func(name string, gpu, firstMinute int) {
		s := promql.Series{Metric: labels.FromStrings(
			"__name__", name, "UUID", fmt.Sprint("GPU-", gpu), "gpu", fmt.Sprint(gpu), "Hostname", "n")}
		for minute := firstMinute; minute < 30; minute++ {
			s.Floats = append(s.Floats, promql.FPoint{T: w.minute(float64(minute)).UnixMilli(), F: 1})
		}
		_ = w.write("a", promql.Matrix{s})
	}
	for gpu := range n {
		writeOnes("DCGM_FI_DEV_GPU_TEMP", gpu, 0)
		writeOnes("DCGM_FI_DEV_ROW_REMAP_FAILURE", gpu, from)
	}
}

// pages returns the histories of the alerts with a name.
// "5-6" fired at minute 5 and resolved at 6, and "4-" is still firing.
func (w *world) pages(name string) (histories []string) {
	for ls, history := range w.alertmanager("am:9093").history() {
		if strings.Contains(ls, `alertname="`+name+`"`) {
			histories = append(histories, history)
		}
	}
	return histories
}

// lastError returns the error that the rules API shows for a rule of tenant a.
func (m *member) lastError(name string) string {
	for _, g := range m.get("a", "rules").Data.Groups {
		for _, r := range g.Rules {
			if r.Name == name {
				return r.LastError
			}
		}
	}
	return "no such rule"
}

func TestHostileTemplateFailsOnlyItsRule(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.until(1.5)
		m := w.run("r1")
		m.expect("a", http.MethodPost, "/ns", `{name: g, rules: [
			{alert: Wide, expr: '1', annotations: {a: '{{range 1000000}}{{printf "%999999s" ""}}{{end}}'}},
			{alert: Spin, expr: '1', labels: {l: '{{range 1000000000000}}{{end}}'}},
			{alert: Fine, expr: '1', annotations: {a: '{{ $value }}'}}]}`, http.StatusAccepted, "")
		w.until(3)
		require.Contains(t, m.lastError("Wide"), `annotation "a": template exceeds the limit`)
		require.Contains(t, m.lastError("Spin"), `label "l": template exceeds the limit`)
		require.Equal(t, map[string]string{`{alertname="Fine"}`: "1-"}, w.alertmanager("am:9093").history())
	})
}

func TestExpensiveTemplatesOfATenantTakeTurns(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		var running atomic.Int64
		w.onQuery(func(ctx context.Context, expr string) {
			if expr == "slow" {
				running.Add(1)
				<-ctx.Done()
			}
		})
		// This is enough work for a template to need one of its tenant's two slots; see Ruler.templates.
		const large = `{{ $x := printf "%99999s" "" }}`
		rule := func(name, template string) string {
			return fmt.Sprintf("rules: [{alert: %s, expr: '1', annotations: {a: '%s'}}]}]", name, large+template)
		}
		for i := range 5 {
			require.NoError(t, w.setFile(fmt.Sprintf("a/%d.yml", i), "groups: [{name: g, "+rule("A", `{{ query "slow" }}`)))
		}
		require.NoError(t, w.setFile("b/f.yml", "groups: [{name: g, "+rule("Other", "")))
		w.until(1.5)
		w.run("r1")
		w.until(1.9)
		require.EqualValues(t, 2, running.Load())
		require.Len(t, w.pages("Other"), 1)
	})
}

// A group named varve.gpu.* extends the GPU model (gpu.Extends), whose templates are not throttled: only ruleKind.start
// sets Env.Throttle. OfModel thus fires although the other groups hold both of the tenant's slots.
func TestModelDoesNotWaitForTemplatesOfOtherGroups(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.onQuery(func(ctx context.Context, expr string) {
			if expr == "slow" {
				<-ctx.Done()
			}
		})
		const file = `groups: [{name: %s, rules: [{alert: %s, expr: '1', annotations: {a: '%s'}}]}]`
		const large = `{{ $x := printf "%99999s" "" }}`
		for i := range 5 {
			require.NoError(t, w.setFile(fmt.Sprintf("a/%d.yml", i), fmt.Sprintf(file, "g", "A", large+`{{ query "slow" }}`)))
		}
		w.failGPUs(1, 3)
		require.NoError(t, w.setFile("a/model.yml", fmt.Sprintf(file, "varve.gpu.x", "OfModel", large)))
		w.until(1.5)
		w.run("r1")
		w.until(1.9)
		require.Len(t, w.pages("OfModel"), 1)
	})
}

func TestDeletingAGroupStopsItsWork(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		var running atomic.Int64
		w.onQuery(func(ctx context.Context, _ string) {
			running.Add(1)
			defer running.Add(-1)
			<-ctx.Done()
		})
		w.setRules(hotRule)
		m := w.run("r1")
		w.until(1)
		require.EqualValues(t, 1, running.Load())
		require.NoError(t, w.setFile("a/f.yml", ""))
		w.until(1.1)
		require.Zero(t, running.Load())
		require.Zero(t, m.metric("varve_ruler_groups"))
	})
}

func TestChangingAGroupStopsItsWork(t *testing.T) {
	const slowAlert = `{alert: A, expr: '1', annotations: {a: '{{ query "bomb" }}'}}`
	file := func(group, rule string) string { return "groups: [{name: " + group + ", rules: [" + rule + "]}]" }
	for _, c := range []struct{ name, before, after string }{
		{name: "changed group", before: file("g", bombRule), after: file("g", hotRule)},
		// This group is part of the GPU model (gpu.Extends), so deleting it changes the model, which must keep
		// alerting.
		{name: "deleted extension", before: file("varve.gpu.x", slowAlert), after: ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			simulate(t, func(t *testing.T, w *world) {
				var ended atomic.Int64
				started := w.onBomb(func(ctx context.Context) {
					<-ctx.Done()
					ended.Add(1)
				})
				w.failGPUs(1, 3)
				require.NoError(t, w.setFile("a/f.yml", c.before))
				w.until(1.5)
				w.run("r1")
				w.until(1.6)
				require.EqualValues(t, 1, started.Load())
				require.Zero(t, ended.Load())
				require.NoError(t, w.setFile("a/f.yml", c.after))
				w.until(1.7)
				require.EqualValues(t, 1, ended.Load())
				w.until(5.5)
				require.Equal(t, []string{"4-"}, w.pages("GPURowRemapFailed"))
			})
		})
	}
}

func TestChangingAGroupStopsItsCatchUp(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		var hangs atomic.Bool
		var running atomic.Int64
		w.onBomb(func(ctx context.Context) {
			if hangs.Load() {
				running.Add(1)
				defer running.Add(-1)
				<-ctx.Done()
			}
		})
		w.setRules("{record: r, expr: bomb}")
		w.until(1.5)
		m := w.run("r1")
		w.until(2.5)
		// Steps 2 and 3 fail, at minutes 3 and 4. They become a gap when step 4 succeeds, at minute 5.
		m.failQueries.Store(true)
		w.until(4.5)
		m.failQueries.Store(false)
		for len(m.get("a", "rules").Data.Groups[0].Gaps) == 0 {
			time.Sleep(10 * time.Millisecond)
		}
		// The live evaluation hangs from minute 6. The catch-up (the fill of the gap) hangs from about minute 10,
		// because a gap waits five minutes; see gapKind.waits.
		hangs.Store(true)
		w.until(11.5)
		require.EqualValues(t, 2, running.Load(), "the evaluation and the catch-up")
		w.setRules("{record: r, expr: '1'}")
		w.until(12.5)
		require.Zero(t, running.Load())
		w.until(20.5)
		// r is 1 from step 10, which was due at the change, to step 19, which is due now. The old rule selected no
		// series, and a new version of a group fills no earlier steps; see ruleDriver.advance.
		require.Equal(t, "10-19:1", w.points("r"))
	})
}

// The queries of 40 groups of tenant a take two minutes each. Alerts must still be on time for tenant b, and for a's
// GPU model, which has its own query slots; see Ruler.query.
func TestSlowGroupsDelayOnlyThoseOfTheirTenant(t *testing.T) {
	for _, tenantSlots := range []int{0, 2} {
		simulateCase(t, fmt.Sprint("max_concurrent_queries=", tenantSlots), func(t *testing.T, w *world) {
			w.limit(tenant.Limits{MaxConcurrentQueries: tenantSlots})
			w.onBomb(func(ctx context.Context) {
				select {
				case <-ctx.Done():
				case <-time.After(2 * time.Minute):
				}
			})
			w.failGPUs(1, 3)
			for i := range 40 {
				require.NoError(t, w.setFile(fmt.Sprintf("a/%d.yml", i), "groups: [{name: g, rules: ["+bombRule+"]}]"))
			}
			page := fmt.Sprintf("groups: [{name: g, rules: [{alert: Page, expr: vector(time()) >= %d}]}]", w.minute(3).Unix())
			require.NoError(t, w.setFile("b/f.yml", page))
			w.until(1.5)
			w.run("r1")
			w.until(5.5)
			require.Equal(t, []string{"4-"}, w.pages("Page"))
			require.Equal(t, []string{"4-"}, w.pages("GPURowRemapFailed"))
		})
	}
}

func TestShortestInterval(t *testing.T) {
	simulate(t, func(_ *testing.T, w *world) {
		w.limit(tenant.Limits{MinRuleInterval: 2 * time.Minute})
		m := w.run("querier")
		m.expect("a", http.MethodPost, "/ns", "{name: g, interval: 1s, rules: ["+hotRule+"]}", 400, "min_rule_interval is 2m")
		m.post("a", "ns", "g") // The default interval is always allowed.
	})
}

func TestAlertLimit(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.limit(tenant.Limits{MaxAlerts: 3})
		w.failGPUs(5, 3)
		w.temp(0, 20, 0, forever)
		w.temp(1, 20, 0, forever)
		const second = "{name: h, rules: [{alert: Second, expr: temp}]}"
		require.NoError(t, w.setFile("a/f.yml", "groups: [{name: g, rules: [{alert: First, expr: temp}]}]"))
		// An alert counts once more for each 2 KiB, so Large counts as three, and does not fit beside Other.
		require.NoError(t, w.setFile("b/f.yml", "groups: [{name: g, rules: [{alert: Other, expr: '1'}, "+
			`{alert: Large, expr: '1', annotations: {a: '{{ printf "%5000s" "" }}'}}]}]`))
		w.until(1.5)
		m := w.run("r1")
		w.until(2.5)
		require.NoError(t, w.setFile("a/h.yml", "groups: ["+second+"]"))
		w.until(5.5)
		// First has two alerts, so the two of Second do not fit. The five built-in alerts do not count.
		require.Contains(t, m.lastError("Second"), "max_alerts is 3")
		require.Empty(t, w.pages("Second"))
		require.Empty(t, w.pages("Large"))
		require.Equal(t, []string{"1-", "1-"}, w.pages("First"))
		require.Equal(t, []string{"1-"}, w.pages("Other"))
		require.Equal(t, []string{"4-", "4-", "4-", "4-", "4-"}, w.pages("GPURowRemapFailed"))

		require.NoError(t, w.setFile("a/f.yml", ""))
		w.until(6.5)
		require.Equal(t, []string{"6-", "6-"}, w.pages("Second"))
	})
}

// A label with the value makes a new alert at each step, and the old ones would pile up.
func TestAlertLimitCoversEndedAlerts(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.limit(tenant.Limits{MaxAlerts: 3})
		const changing = "expr: time(), labels: {v: '{{ $value }}'}"
		w.setRules("{alert: Kept, keep_firing_for: 1h, " + changing + "}")
		require.NoError(t, w.setFile("b/f.yml", "groups: [{name: g, rules: [{alert: Resolved, "+changing+"}]}]"))
		w.until(1.5)
		m := w.run("r1")
		w.until(12.5)
		// Steps 0 to 11 have run. The alerts of Kept stay active, so its fourth fails the rule. Resolved has only one
		// active alert at a time, so all 12 fire. Resolved alerts count against the limit separately (Quota.setResolved
		// in package rules), which bounds the checkpoint.
		require.Len(t, w.pages("Kept"), 3)
		require.Contains(t, m.lastError("Kept"), "max_alerts is 3")
		require.Len(t, w.pages("Resolved"), 12)
		require.Contains(t, w.pages("Resolved"), "5-6")
		for name, checkpoint := range w.bucket.Objects() {
			require.LessOrEqual(t, strings.Count(string(checkpoint), "resolved_at"), 3, name)
		}
	})
}

func TestFloodDelaysOnlyItsOwnAlerts(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		for gpu := range 3000 {
			w.temp(gpu, 5, 0, forever)
		}
		w.failGPUs(1, 2)
		w.setRules("{alert: Hot, expr: temp > 90}")
		page := fmt.Sprintf("groups: [{name: g, rules: [{alert: Page, expr: vector(time()) >= %d}]}]", w.minute(2).Unix())
		require.NoError(t, w.setFile("b/f.yml", page))
		w.also(func(_ *ruler.Config, o *ruler.Options) { // The flood takes almost two minutes to send.
			do := o.Do
			o.Do = func(c *http.Client, req *http.Request) (*http.Response, error) {
				time.Sleep(9 * time.Second)
				return do(c, req)
			}
		})
		w.until(2.5)
		m := w.run("r1")
		w.until(3.6)
		require.Less(t, len(w.pages("Hot")), 3000)
		require.LessOrEqual(t, m.metric("prometheus_notifications_queue_length"), 3000.0)
		require.Equal(t, []string{"3-"}, w.pages("Page"))
		require.Equal(t, []string{"3-"}, w.pages("GPURowRemapFailed"))
	})
}

func TestAlertsAreResentOncePerMinute(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.temp(0, 20, 0, 10)
		require.NoError(t, w.setFile("a/f.yml", "groups: [{name: g, interval: 1s, rules: [{alert: Hot, expr: temp > 90}]}]"))
		w.until(1.5)
		m := w.run("r1")
		w.until(10.9)
		// The alert was sent at minutes 1.5, 2.5, ..., 10.5.
		require.EqualValues(t, 10, m.metric("prometheus_notifications_sent_total"))
		w.until(11.1) // A change does not wait.
		w.requirePages("1-11")
	})
}

func TestBacktestsEndAndLeaveRoomForOtherTenants(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.onQuery(func(ctx context.Context, expr string) {
			if expr == "slow" {
				<-ctx.Done()
			}
		})
		m := w.run("querier")
		results := make(chan string, 3)
		backtest := func(tenant, expr string) {
			path := fmt.Sprintf("/api/v1/rules/backtest?start=%d&end=%d", w.minute(-60).Unix(), w.start.Unix())
			results <- m.request(tenant, "POST", path, "groups: [{name: g, rules: [{alert: A, expr: "+expr+"}]}]").Body.String()
		}
		// A tenant runs one backtest at a time, so both of these have timed out after 20 minutes.
		go backtest("a", "slow")
		go backtest("a", "slow")
		w.until(1)
		go backtest("b", "up")
		w.until(2)
		require.Len(t, results, 1)
		require.Contains(t, <-results, `"done":true`)
		w.until(21)
		require.Len(t, results, 2)
		require.Contains(t, <-results, "backtest takes longer than 10m0s")
	})
}

func TestLargeResultsFailTheirRules(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		const want = "take too much memory"
		// The backtest of the source file needs the GPU model. The GPU's samples end before it would fail.
		w.failGPUs(1, 30)
		w.also(func(_ *ruler.Config, o *ruler.Options) {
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
		w.setRules("{record: r, expr: large_metric}")
		m := w.run("1")
		w.until(2)
		require.Contains(t, m.request("a", "GET", "/api/v1/rules", "").Body.String(), want)
		path := fmt.Sprintf("/api/v1/rules/backtest?start=%d&end=%d", w.start.Unix(), w.minute(1).Unix())
		for _, file := range []string{
			"groups: [{name: g, rules: [{record: r, expr: large_metric}, {alert: A, expr: up}]}]",
			"{source: x, presence: [large_metric], labels: {id: [id], user: [l]}}",
		} {
			require.Contains(t, m.request("a", "POST", path, file).Body.String(), want)
		}
	})
}
