package e2e

import (
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

// A node that uses a different bucket, or cannot find the cluster that owns its bucket, reports why it is not ready and
// does not join. The other members must not depend on it after it is gone.
func TestClusterRejectsMisconfiguredMembers(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	distributor, querier := c.startDefault()
	l := newLedger(t, 40)
	require.Equal(t, 204, l.write(distributor))

	dir := t.TempDir()
	other := filepath.Join(dir, "bucket.yml")
	writeBucketConfig(t, other, filepath.Join(dir, "bucket"))
	otherBucket := "--objstore.config-file=" + other
	misconfigured := []struct {
		reason string
		*node
	}{
		{"bucket mismatch: active ingesters ingester-", c.start("wrong-bucket-ingester", "ingester", otherBucket)},
		{"bucket mismatch: active ingesters ingester-", c.start("wrong-bucket-querier", "querier", otherBucket)},
		{"bucket belongs to another cluster", c.start("wrong-cluster", "ingester", "--cluster.name=other")},
		{"cluster not found", c.start("wrong-labels", "ingester", "--slots.node-labels=machine")},
	}
	for _, n := range misconfigured {
		n.waitNotReady(n.reason)
	}
	require.Equal(t, 204, l.write(distributor))
	for _, n := range misconfigured {
		n.kill()
		delete(c.nodes, n.name)
	}
	c.nodes["ingester-1"].kill()
	require.Equal(t, 204, l.write(distributor))
	require.NoError(t, l.check(querier))
	fresh := c.start("fresh", "querier")
	fresh.waitReady()
	require.NoError(t, l.check(fresh))
}
