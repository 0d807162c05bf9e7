package e2e

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// Who has another bucket than the others, or has not found the cluster that its bucket belongs to, says so and stays out: it takes no samples and answers nothing, and the
// others do not reckon with it when it is gone.
func TestClusterKeepsStrangersOut(t *testing.T) {
	t.Parallel() // it waits most of the time
	c := newCluster(t)
	distributor, querier := c.usual()
	h := newLedger(t, 40)
	require.Equal(t, 204, h.write(distributor))

	dir := t.TempDir()
	other := filepath.Join(dir, "bucket.yml")
	require.NoError(t, os.WriteFile(other, []byte("type: FILESYSTEM\nconfig: {directory: "+filepath.Join(dir, "bucket")+"}\n"), 0o666))
	strangers := []struct {
		fault string
		*node
	}{
		{"bucket mismatch: active ingesters ingester-", c.start("elsewhere", "ingester", "--objstore.config-file="+other)},
		{"bucket mismatch: active ingesters ingester-", c.start("blind", "querier", "--objstore.config-file="+other)},
		{"bucket belongs to another cluster", c.start("theirs", "ingester", "--cluster.name=theirs")},
		{"cluster not found", c.start("lonely", "ingester", "--slots.node-labels=machine")},
	}
	for _, n := range strangers {
		waitFor(t, n.name+": "+n.fault, func() bool {
			s, err := n.status()
			return err == nil && strings.Contains(s.NotReady, n.fault)
		})
	}
	require.Equal(t, 204, h.write(distributor))
	for _, n := range strangers {
		n.kill()
		delete(c.nodes, n.name)
	}
	c.nodes["ingester-1"].kill()
	require.Equal(t, 204, h.write(distributor))
	require.NoError(t, h.check(querier))
	fresh := c.start("fresh", "querier")
	fresh.waitReady()
	require.NoError(t, h.check(fresh))
}
