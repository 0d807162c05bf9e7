package e2e

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/remotewrite"
)

// All ingesters are replaced one by one while holding three days of samples, with compaction disabled. Live writes must
// succeed and query results must be complete throughout.
func TestClusterReplaceIngestersWithoutCompactor(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	// Without a compactor, ingesters run its jobs. The long interval keeps them from doing so.
	c := newCluster(t, "--compactor.interval=1000h")
	distributor, querier := c.startDefault()
	const (
		step   = 10 * time.Minute
		steps  = 3 * 24 * 6
		series = 20
	)
	start := time.Now().Add(-steps * step).Truncate(time.Hour)
	for from := 0; from < steps; from += 72 { // Twelve hours per request.
		distributor.writeWithRetry(remotewrite.Protocol1, historyRequest(series, start, step, from, from+72))
	}
	live := newLedger(t, 10) // Writes ten series, and remembers which samples were acknowledged.
	check := func(when string) {
		t.Helper()
		resp := querier.countHistory(start, step, steps)
		require.Equal(t, "success", resp.Status, "%s: %s", when, resp.Error)
		require.Empty(t, resp.Warnings, when)
		require.Contains(t, string(resp.Data), fmt.Sprintf(`"%d"`, steps*series), when)
		require.Equal(t, 204, live.write(distributor), when)
		require.NoError(t, live.check(querier), when)
	}
	check("initially")
	for i := range 3 {
		c.start(fmt.Sprintf("ingester-%d", 3+i), "ingester")
		c.waitSettled(4)
		check("after an ingester joined")
		leaver := c.nodes[fmt.Sprintf("ingester-%d", i)]
		leaver.requestLeave()
		for left := false; !left; {
			left = leaver.exitsWithin(500 * time.Millisecond)
			check("while an ingester is leaving")
		}
		leaver.requireSuccess()
		c.waitSettled(3)
		check("after an ingester left")
	}
	require.Zero(t, metricValue(t, c.nodes["ingester-5"].server, "varve_compactor_blocks_written_total"))
}
