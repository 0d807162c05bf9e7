package e2e

import (
	"fmt"
	"net"
	"net/url"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/remotewrite"
)

// sendQuery sends an instant query and never reads the response.
func sendQuery(t *testing.T, s *server, query string) net.Conn {
	t.Helper()
	conn, err := net.Dial("tcp", strings.TrimPrefix(s.url, "http://"))
	require.NoError(t, err)
	t.Cleanup(func() { conn.Close() })
	_, err = fmt.Fprintf(conn, "GET /api/v1/query?query=%s HTTP/1.1\r\nHost: x\r\n\r\n", url.QueryEscape(query))
	require.NoError(t, err)
	return conn
}

// TestQueriesDoNotRejectWrites creates series while clients request large results and do not read them.
func TestQueriesDoNotRejectWrites(t *testing.T) {
	skipIfShort(t)
	const limit = 256 << 20
	varve := startVarve(t, t.TempDir(), fmt.Sprintf("--memory.limit=%dMiB", limit>>20))
	// Each request of the writer creates 1,000 new series.
	writer := newOverloader("x", remotewrite.Protocol2, time.Now().Add(-time.Minute), true)
	require.Equal(t, 204, writer.send(varve))

	// The first two have millions of steps. The third has only 60,000, but for each of the 1,000 series.
	for _, query := range []string{"x[3d:50ms]", "vector(1)[100d:1s]", "x[1m:1ms]"} {
		resp := varve.query(query, time.Now())
		require.Equal(t, 422, resp.code, "%s: %s", query, resp.Error)
		// The flag defaults to a quarter of --memory.limit.
		require.Contains(t, resp.Error, "64MiB (--query.max-memory)")
	}

	// The first query always exceeds the memory limit. The second grows from 86,400 steps to 2.6 million, so it covers
	// sizes on both sides of the limit. The third has 600 steps for each series, and grows with every write.
	peak := 0
	for i := range 30 {
		for _, query := range []string{"vector(1)[100d:1s]", fmt.Sprintf("vector(%d)[%dd:1s]", i, 1+i), "x[1m:100ms]"} {
			sendQuery(t, varve, query)
		}
		require.Equal(t, 204, writer.send(varve))
		peak = max(peak, residentMemory(t, varve))
		time.Sleep(100 * time.Millisecond)
	}
	t.Logf("peak memory %d MiB", peak>>20)
	// The race detector multiplies memory use. The 10% is a tolerance, and does not follow from any setting.
	if os.Getenv("VARVE_RACE") == "" {
		require.Less(t, peak, limit*11/10, "peak memory")
	}
	require.Zero(t, metricValue(t, varve, "varve_ingester_memory_full"))
}

// TestAbandonedQueriesStop fills all query slots with queries that would run for many minutes.
func TestAbandonedQueriesStop(t *testing.T) {
	varve := startVarve(t, t.TempDir(), "--query.log-queries-longer-than=1ns", "--query.max-concurrent=20")
	var conns []net.Conn
	for range 20 {
		const query = "max_over_time(double_exponential_smoothing(vector(time())[2d:1s], 0.5, 0.5)[1d:1s])"
		conns = append(conns, sendQuery(t, varve, query))
	}
	waitFor(t, "all slots are taken", func() bool { return metricValue(t, varve, "varve_queries_in_flight") == 20 })
	for _, conn := range conns {
		conn.Close()
	}
	waitFor(t, "all slots are free", func() bool { return metricValue(t, varve, "varve_queries_in_flight") == 0 })
	varve.waitLog("slow query")
}
