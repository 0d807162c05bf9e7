package state

import (
	"slices"
	"time"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/registry"
)

// deriveCompactors assigns the compaction jobs to the active compactors. Ingesters run them only if the cluster has had
// no compactor for RestartTimeout, because a job can take hours of CPU time and gigabytes of memory.
func (s *State) deriveCompactors(prev *State, cfg Config, in Input) {
	s.compactorSeenAt = compactorSeenAt(prev, in)
	s.HasCompactor = !s.compactorSeenAt.IsZero() && in.Now.Sub(s.compactorSeenAt) <= cfg.RestartTimeout
	role := gossip.Compactor
	// Until the registry has been read, the cluster may have a compactor that is down; see compactorSeenAt.
	if !s.HasCompactor && !in.RegistryReadAt.IsZero() {
		role = gossip.Ingester
	}
	s.Compactors = in.Gossip.Names(func(m *gossip.Member) bool {
		return m.Roles.Has(role) && m.Alive && m.State == gossip.Active
	})
}

// compactorSeenAt returns the last time at which the member knows that the cluster had a compactor, or zero. Gossip
// does not tell a new process about members that are down, so it learns of them from its first read of the registry.
func compactorSeenAt(prev *State, in Input) time.Time {
	isRunning := func(m gossip.Member) bool { return m.Alive && m.Roles.Has(gossip.Compactor) }
	hasCompactor := func(e registry.Entry) bool { return e.HasCompactor }
	inGossip := slices.ContainsFunc(in.Gossip.Members, isRunning)
	inFirstRegistryRead := prev.RegistryReadAt.IsZero() && slices.ContainsFunc(in.Registry, hasCompactor)
	if inGossip || inFirstRegistryRead {
		return in.Now
	}
	return prev.compactorSeenAt
}
