package capacity

import (
	"context"
	"net/http"
	"regexp"
	"strings"
	"sync"
	"testing"

	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/table"
	"github.com/varvedb/varve/pkg/rules"
)

// queriesOf returns the queries that a request runs.
func queriesOf(t *testing.T, s *store, params string, code int) (all []string) {
	h := s.handler(billing.Settings{Currency: "EUR", Prices: billing.Prices{{PerHour: 2}}}, afterHours(100))
	var mu sync.Mutex
	h.source.Query = func(ctx context.Context, q rules.Query) (promql.Matrix, error) {
		mu.Lock()
		all = append(all, q.Expr)
		mu.Unlock()
		return s.query(ctx, q)
	}
	poster(t, h)("/?range=4d&"+params, code)
	return all
}

func TestTableRunsOnlyItsOwnQueries(t *testing.T) {
	s := newCosts(t)
	for table, metrics := range map[string]string{
		"users":       "ledger_workload_seconds ledger_team_seconds",
		"workloads":   "ledger_workload_seconds ledger_team_seconds usage_workload_.* run_info_.*",
		"periods":     "ledger_team_seconds ledger_team_joules",
		"racks":       "ledger_rack_seconds ledger_gpu_failures",
		"maintenance": "ledger_outage_end_timestamp_seconds",
	} {
		allowed := "^varve:(ledger_recorded_seconds|" + strings.ReplaceAll(metrics, " ", "|") + ")$"
		for _, query := range queriesOf(t, s, "sort=waste&limit=20&table="+table, http.StatusOK) {
			require.Regexp(t, allowed, regexp.MustCompile(`varve:\w+`).FindString(query), table)
			require.NotRegexp(t, `\[1\d\dd|\[2\dw`, query, "only the forecast and the failed GPUs need the history")
		}
	}
}

func TestMisspelledPartIsRefusedBeforeAnyQuery(t *testing.T) {
	for _, params := range []string{"table=team", "parts=summary,team", "parts=focus", "table=runs&parts=summary"} {
		require.Empty(t, queriesOf(t, newCosts(t), params, http.StatusBadRequest), params)
	}
}

func TestPartsEqualThoseOfTheWholeReport(t *testing.T) {
	s, now := newCosts(t), afterHours(100)
	whole := s.report(prices, now)
	for _, want := range whole.Tables {
		alone := s.report(prices+"&table="+want.ID, now)
		require.Equal(t, []*table.Table{want}, alone.Tables)
		require.Empty(t, alone.Summary)
		require.Empty(t, alone.Findings)
		require.Empty(t, alone.Forecasts)
	}

	some := s.report(prices+"&table=users&limit=1&offset=1&parts=findings,summary,forecasts,teams", now)
	require.Equal(t, whole.Summary, some.Summary)
	require.Equal(t, whole.Findings, some.Findings)
	require.Equal(t, whole.Forecasts, some.Forecasts)
	require.Equal(t, whole.records("teams")[:1], some.records("teams"))
	require.Equal(t, whole.records("users")[1:2], some.records("users"))
}
