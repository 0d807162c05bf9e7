package e2e

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
)

// An ingester whose disk is full for long is no owner of its slots any more, so that another one may go as well: others take the place of both.
func TestClusterStandsInForAFullDisk(t *testing.T) {
	t.Parallel() // it waits most of the time
	c := newCluster(t)
	for i := range 4 {
		c.start(fmt.Sprintf("ingester-%d", i), "ingester")
	}
	c.start("ingester-full", "ingester", "--ingester.min-free-disk=1EiB")
	distributor, querier := c.start("distributor", "distributor"), c.start("querier", "querier")
	c.settled(5)
	h := newLedger(t, 200)
	require.Equal(t, 204, h.write(distributor))
	waitFor(t, "all know that it takes no writes", func() bool {
		s, err := distributor.status()
		return err == nil && s.Slots.Degraded > 0 && s.Slots.Unavailable == 0
	})
	require.Equal(t, 204, h.write(distributor))
	c.nodes["ingester-0"].kill()
	waitFor(t, "others have their slots", func() bool { return h.write(distributor) == 204 })
	require.Equal(t, 204, h.write(distributor))
	require.NoError(t, h.check(querier))
}
