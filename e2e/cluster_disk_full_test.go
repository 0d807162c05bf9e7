package e2e

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
)

// If an ingester's disk stays full, its slots are reassigned to other ingesters, so that the
// cluster can tolerate another failure.
func TestClusterReassignsSlotsOfFullDisk(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	c := newCluster(t)
	for i := range 4 {
		c.start(fmt.Sprintf("ingester-%d", i), "ingester")
	}
	// No disk has this much free space, so the ingester rejects all writes.
	c.start("ingester-full", "ingester", "--ingester.min-free-disk=1EiB")
	distributor := c.start("distributor", "distributor")
	querier := c.start("querier", "querier")
	c.waitSettled(5)
	l := newLedger(t, 200)
	require.Equal(t, 204, l.write(distributor))
	distributor.waitStatus("sees degraded slots", func(s clusterStatus) bool {
		return s.Slots.Degraded > 0 && s.Slots.Unavailable == 0
	})
	require.Equal(t, 204, l.write(distributor))
	// A slot is a share of the series, with three owners. Those that both ingesters own now lack a write quorum of two,
	// so writes succeed only after a reassignment.
	c.nodes["ingester-0"].kill()
	waitFor(t, "the slots are reassigned", func() bool { return l.write(distributor) == 204 })
	require.Equal(t, 204, l.write(distributor))
	require.NoError(t, l.check(querier))
}
