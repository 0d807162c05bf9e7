package cluster

import (
	"time"

	"github.com/varvedb/varve/cluster/state"
	"github.com/varvedb/varve/pkg/slots"
)

// Tenant limits are cluster-wide. An ingester derives its share of a limit from the slots that it and its
// peers have, and a distributor from the number of distributors.

func (c *Cluster) ownedSlots() slots.Set { return c.current.Load().Owned[c.cfg.NodeName] }

func (c *Cluster) slotsHeldByPeers() slots.Set {
	v := c.current.Load()
	return state.HeldByPeers(c.cfg.NodeName, v.Gossip, v.Entries)
}

// Distributors returns the number of active distributors.
func (c *Cluster) Distributors() int {
	return state.CountDistributors(c.current.Load().Gossip, time.Now())
}
