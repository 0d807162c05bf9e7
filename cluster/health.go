package cluster

import (
	"cmp"
	"time"

	"github.com/varvedb/varve/cluster/gossip"
)

// Health is the part of GET /cluster that says what is wrong. It has no addresses or versions.
type Health struct {
	Down []DownMember `json:"down,omitempty"`
	// LacksQuorum is set if some series cannot be written, because too few of their ingesters accept writes.
	LacksQuorum bool `json:"lacksQuorum,omitzero"`
}

// DownMember is a process that is unreachable, or an ingester that cannot do all of its work.
type DownMember struct {
	Name   string `json:"name,omitempty"`
	Roles  string `json:"roles"`
	Reason string `json:"reason"`
}

// Health reports what this member knows to be down. It calls no other member, so an outage cannot delay it.
func (c *Cluster) Health() Health {
	status := c.status(c.Ready)
	// A member that is still joining may not know the ingesters yet.
	health := Health{LacksQuorum: c.isActive() && status.Slots.Unavailable > 0}
	for _, m := range status.Members {
		if isDown := m.Error != "" || (!m.Alive && !m.forgotten); isDown {
			reason := cmp.Or(m.Error, "unreachable since "+m.Since.Format(time.RFC3339))
			health.Down = append(health.Down, DownMember{Name: m.Name, Roles: m.Roles, Reason: reason})
		}
	}
	return health
}

// IngestionCompleteSince returns the time before which IngestionStatus may lack some writes. A distributor keeps its
// counts in memory, so that is when the last one started or became unreachable.
func (c *Cluster) IngestionCompleteSince() (since time.Time) {
	if !c.isActive() { // Gossip may not have started.
		return since
	}
	for _, m := range c.members(func(m gossip.Member) bool { return m.Roles.Has(gossip.Distributor) }) {
		reset := m.Started
		if !m.Alive {
			reset = m.Since
		}
		if reset.After(since) {
			since = reset
		}
	}
	return since
}
