package main

import (
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// The limit is shorter than the ranges of the model's reads, so the bill also shows that the model is exempt.
func TestMaxQueryLengthSparesOwnQueries(t *testing.T) {
	t.Parallel()
	start := time.Date(simulationStart.Year(), simulationStart.Month()-2, 10, 1, 0, 0, 0, time.UTC)
	month := start.Format("2006-01")
	s := newSimulation(t, 0, append(slices.Clip(gpuModelFlags), "--limits.max-query-length=1m", "--capacity.price=60")...)
	gpu := func(pod string) string {
		return fmt.Sprintf(`DCGM_FI_DEV_GPU_UTIL{UUID="a",gpu="0",Hostname="n",namespace=%q,pod=%[1]q}`, pod)
	}
	end := start.Add(55 * time.Minute)
	s.importSeries(pastSeries{gpu("a"), start, end}, pastSeries{gpu(""), end, end.Add(time.Hour)})
	s.settle()

	s.requireBill(month, map[string]float64{"a": 60})
	for _, args := range [][]string{{"capacity", "--range=365d"}, {"billing", "close", month, "--force"}} {
		out, err := s.client(args...)
		require.NoError(t, err, out)
	}
	for _, path := range []string{"gpu/doctor", "gpu/runs?range=365d", "gpu/suspects?range=365d", "capacity/prices"} {
		status, body := s.server.request(t, http.MethodGet, "/api/v1/"+path, "")
		require.Equal(t, http.StatusOK, status, "%s: %s", path, body)
		require.NotContains(t, body, "max_query_length", path)
	}

	query := url.Values{"query": {"sum_over_time(varve:ledger_team_seconds[1y])"}}
	status, body := s.server.request(t, http.MethodGet, "/api/v1/query?"+query.Encode(), "")
	require.Equal(t, http.StatusBadRequest, status)
	require.Contains(t, body, "max_query_length")
}

func TestQueryLimitsEndpoint(t *testing.T) {
	t.Parallel()
	s := startLimited(t, " a: {max_query_length: 1d}\n b: {max_query_length: 1h}")
	for tenants, want := range map[string]int{"a": 86400, "c": 0, "a|b|c": 3600} {
		require.Contains(t, s.get(tenants, "status/query_limits").text, fmt.Sprintf(`"maxQueryLength":%d}`, want))
	}
}
