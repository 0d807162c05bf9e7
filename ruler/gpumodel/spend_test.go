package gpumodel_test

import (
	"context"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/org"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/ruler"
	"github.com/varvedb/varve/ruler/internal/rulertest"
)

// withSpend gives team ml a GPU from minute 51 on, at a price of 1 a minute for a tenant, and then waits for minute 52.
func withSpend(w *rulertest.World, pricedTenant string) *billing.Settings {
	settings := &billing.Settings{Currency: "EUR", Prices: billing.Prices{{Tenant: pricedTenant, PerHour: 60}}}
	w.WithModel()
	w.Also(func(_ *ruler.Config, o *ruler.Options) {
		o.GPU.Settings = func() *billing.Settings { return settings }
		o.GPU.Reload = func() error { return nil }
	})
	holdGPU(w, "0", 51)
	w.Until(52)
	return settings
}

func holdGPU(w *rulertest.World, id string, from int) {
	w.Send(`DCGM_FI_DEV_GPU_UTIL{UUID="GPU-`+id+`", gpu="`+id+`", Hostname="n", namespace="ml", pod="p"}`,
		from, 130, rulertest.Constant(90))
}

// isSpendQuery recognizes the first query of each attempt to record an hour.
func isSpendQuery(expr string) bool {
	return strings.HasPrefix(expr, "count(") && strings.Contains(expr, gpu.MetricBill)
}

func warningsOf(m *rulertest.Member) string { return strings.Join(m.Get("a", "rules").Warnings, "\n") }

func TestSpendIsRecordedHourlyAndNeverRewritten(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		settings := withSpend(w, "a")
		first := w.Run("r1")
		w.Until(62.5)
		require.Equal(t, "60:10", w.Points("varve:team_spend"))
		require.Empty(t, w.Points("varve:team_projected_spend"), "it is unknown")

		// Another ruler would now compute another amount, and add a budget.
		first.Kill()
		holdGPU(w, "1", 56)
		const organization = "teams: [{from: 2000-01-01, team: ml, budget: 99, per: month}]"
		var err error
		settings.Organization, err = org.Parse([]byte(organization), time.UTC)
		require.NoError(t, err)
		w.Run("r2")
		w.Until(123.5)
		require.InDelta(t, 15*60, w.Value("sum(sum_over_time(varve:ledger_team_seconds[1h]))", 60), 0, "it is corrected")
		require.Equal(t, "60:10 120:135", w.Points("varve:team_spend"))
		require.Equal(t, "120:99", w.Points("varve:team_budget"))
		require.Equal(t, []string{"122-"}, w.Pages("BudgetExceeded"))
	})
}

func TestFailureToRecordSpendIsVisibleAndRetried(t *testing.T) {
	for name, fail := range map[string]func() error{
		"error": func() error { return rulertest.ErrDown },
		"panic": func() error { panic("bug") },
	} {
		rulertest.SimulateCase(t, name, func(t *testing.T, w *rulertest.World) {
			withSpend(w, "a")
			var attempts atomic.Int64
			w.Also(func(_ *ruler.Config, o *ruler.Options) {
				query := o.Query
				o.Query = func(ctx context.Context, q rules.Query) (promql.Matrix, error) {
					isBroken := time.Now().After(w.Minute(60)) && time.Now().Before(w.Minute(70))
					if isBroken && isSpendQuery(q.Expr) {
						attempts.Add(1)
					}
					if isBroken && !budget.IsRoutine(ctx) && strings.Contains(q.Expr, "varve:ledger_team_seconds") {
						return nil, fail()
					}
					return query(ctx, q)
				}
			})
			m := w.Run("r1")
			w.Until(70.5)
			require.EqualValues(t, 2, attempts.Load(), "at the steps 60 and 65")
			require.Contains(t, warningsOf(m), "the series of spend")
			require.Empty(t, m.LastError("BudgetExceeded"))
			require.InDelta(t, 60, w.Value("varve:ledger_total_seconds", 69), 0)
			w.Until(72.5)
			require.Equal(t, "60:10", w.Points("varve:team_spend"))
			require.NotContains(t, warningsOf(m), "the series of spend")
		})
	}
}

func TestSlowSpendDoesNotDelayTheModel(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		withSpend(w, "a")
		w.OnQuery(func(ctx context.Context, expr string) {
			if isSpendQuery(expr) {
				<-ctx.Done()
			}
		})
		w.Run("r1")
		w.Until(57.5)
		require.Equal(t, "51-56:60", w.Points("varve:ledger_total_seconds"))
	})
}

func TestTenantWithoutPricesHasNoQueriesOfSpend(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		withSpend(w, "other")
		w.OnQuery(func(_ context.Context, expr string) {
			if strings.Contains(expr, "team|department") || strings.Contains(expr, gpu.MetricBill) {
				t.Errorf("unexpected query %s", expr)
			}
		})
		m := w.Run("r1")
		w.Until(62.5)
		require.NotEmpty(t, w.Points("varve:ledger_total_seconds"))
		m.Expect("a", http.MethodPost, "/f", "{name: varve.gpu, rules: [{record: 'varve:team_spend', expr: '1'}]}",
			http.StatusBadRequest, "the ruler itself records that metric")
	})
}
