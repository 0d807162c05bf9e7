package querier_test

import (
	"fmt"
	"net/http"
	"testing"

	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/querier/internal/queriertest"
)

// The test adds a function as an upgrade of Prometheus would. That modifies globals, so it must not be parallel.
func TestUnknownRangeFunctionFallsBack(t *testing.T) {
	const known, unknown = "quantile_over_time", "unknown_over_time"
	function := *parser.Functions[known]
	function.Name = unknown
	parser.Functions[unknown] = &function
	promql.FunctionCalls[unknown] = promql.FunctionCalls[known]
	t.Cleanup(func() {
		delete(parser.Functions, unknown)
		delete(promql.FunctionCalls, unknown)
	})

	s := newServer(t, nil)
	queriertest.Fill(t, s.Ingester.DB, queriertest.Gauge("x", base, base+3*hour, "job", "a"))
	for i, format := range []string{
		"%s(0.5, x[5m])", "%s(0.5 + time() * 0, x[5m] offset 1h)", "%s(0.5, timestamp(x)[5m:1m])",
		"%s(0.5, timestamp(x)[2h:1m] offset 10m)",
	} {
		want := s.QueryRange(fmt.Sprintf(format, known), base, base+3*hour, "1h")
		require.Contains(t, want.Body, `"job":"a"`)
		got := s.QueryRange(fmt.Sprintf(format, unknown), base, base+3*hour, "1h")
		require.Equal(t, http.StatusOK, got.Code, got.Body)
		require.Equal(t, want.Body, got.Body, format)
		require.EqualValues(t, i+1, counterValue(t, s.Registry, "varve_query_fallbacks_total", "function"), format)
	}
}
