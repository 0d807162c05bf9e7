package main

import (
	"time"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/pkg/slots"
)

// Limits of a tenant are for the whole cluster. Each process holds its part of them, and this is
// how large that is at the moment.

// owned returns the slots that this process owns now.
func (c *cluster) owned() slots.Set { return c.current.Load().owned[c.v.flags.Node.Name] }

// elsewhere returns the slots of which other ingesters have samples, as far as this process knows.
func (c *cluster) elsewhere() slots.Set {
	now := c.current.Load()
	return heldBeside(c.v.flags.Node.Name, now.snapshot, now.entries)
}

// heldBeside returns the slots of which others than that ingester have samples: by what they say themselves, and for those whom gossip does not know by the registry, which
// has more, as it is written before.
func heldBeside(name string, s *gossip.Snapshot, entries []registry.Entry) (held slots.Set) {
	for i := range s.Members {
		if m := &s.Members[i]; m.Name != name {
			held = held.Union(m.Held)
		}
	}
	for _, e := range entries {
		if e.Name != name && s.Get(e.Name) == nil {
			held = held.Union(e.Held)
		}
	}
	return held
}

// distributors returns how many distributors take writes now.
func (c *cluster) distributors() int {
	return countDistributors(c.current.Load().snapshot, time.Now())
}

// countDistributors counts those that senders can reach, those in doubt among them: limits do
// not jump because one is busy.
func countDistributors(s *gossip.Snapshot, now time.Time) int {
	n := 0
	for i := range s.Members {
		m := &s.Members[i]
		if m.Roles.Has(gossip.Distributor) && m.State == gossip.Active && (m.Alive || doubted(m, now)) {
			n++
		}
	}
	return n
}
