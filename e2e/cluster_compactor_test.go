package e2e

import (
	"fmt"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/remotewrite"
)

// The compactor merges two days of blocks from two ingesters and deletes the originals. Query results must not
// change. The compactor is killed partway through and restarted.
func TestClusterCompactsReplicas(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	c := newCluster(t, "--replication-factor=2", "--query.timeout=5s", "--compactor.min-shards=4",
		"--compactor.interval=100ms", "--compactor.wait-period=1s", "--compactor.deletion-delay=1s")
	const (
		step   = 5 * time.Minute
		steps  = 2 * 24 * 12
		series = 20
	)
	start := time.Now().Add(-steps * step).Truncate(2 * time.Hour)
	c.start("ingester-0", "ingester")
	c.start("ingester-1", "ingester")
	distributor := c.start("distributor", "distributor")
	querier := c.start("querier", "querier")
	compactor := c.start("compactor", "compactor")
	c.waitSettled(2)
	for from := 0; from < steps; from += 48 {
		distributor.writeWithRetry(remotewrite.Protocol1, historyRequest(series, start, step, from, from+48))
	}
	bkt, err := bucket.OpenDir(filepath.Join(c.dir, "bucket"))
	require.NoError(t, err)
	numBlocks := func() int {
		l, err := catalogtest.Load(t.Context(), bkt, "anonymous")
		require.NoError(t, err)
		return len(l.Raw) + len(l.Retired)
	}
	// Ingesters run compaction while the cluster has no compactor, so their blocks count too.
	blocksWritten := func() (n float64) {
		for _, name := range []string{"compactor", "ingester-0", "ingester-1"} {
			n += metricValue(t, c.nodes[name].server, "varve_compactor_blocks_written_total")
		}
		return n
	}
	killed := false
	waitFor(t, "the blocks are compacted", func() bool {
		resp := querier.countHistory(start, step, steps)
		// The query timeout is short so that superseded blocks are deleted sooner. A slow machine may exceed it.
		if resp.ErrorType == "timeout" {
			return false
		}
		require.Equal(t, "success", resp.Status, resp.Error)
		require.Empty(t, resp.Warnings)
		require.Contains(t, string(resp.Data), fmt.Sprintf(`"%d"`, steps*series))
		if !killed && blocksWritten() > 0 {
			killed = true
			compactor.kill()
			compactor = c.start("compactor", "compactor")
			compactor.waitReady()
		}
		if !killed || c.nodes["ingester-0"].pendingUploads()+c.nodes["ingester-1"].pendingUploads() > 0 {
			return false
		}
		// The original 48 blocks shrink to one per completed day, one per 2h range of the other days, and two that
		// are not yet compacted.
		return numBlocks() <= 20 &&
			metricValue(t, compactor.server, "varve_compactor_todo_compactions") == 0 &&
			metricValue(t, compactor.server, "varve_compactor_last_success_timestamp_seconds") > 0
	})
}

// pendingUploads returns the number of the ingester's blocks that are not yet in the bucket.
func (n *node) pendingUploads() float64 {
	return metricValue(n.c.t, n.server, "varve_ingester_blocks_pending_upload")
}
