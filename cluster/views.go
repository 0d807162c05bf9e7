package cluster

import (
	"context"
	"slices"
	"time"

	"google.golang.org/grpc"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/state"
	"github.com/varvedb/varve/distributor/replicate"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/slots"
	"github.com/varvedb/varve/querier/quorum"
	"github.com/varvedb/varve/querier/split"
)

// views is an immutable cluster state, along with the distributor's and the querier's view of it.
type views struct {
	state.State
	write    *replicate.View
	read     *quorum.View
	queriers []split.Querier
	rulers   slots.Rendezvous
	conns    map[endpoint]*grpc.ClientConn // Those of Cluster.peers.
}

// WriteView returns the ingesters that currently own each slot, for distributors.
func (c *Cluster) WriteView() *replicate.View { return c.current.Load().write }

// ReadView returns the ingesters that may hold samples not yet visible in the bucket, for queriers.
func (c *Cluster) ReadView() *quorum.View { return c.current.Load().read }

// Queriers returns the queriers among which this one splits large queries, including itself, sorted by name.
func (c *Cluster) Queriers() []split.Querier { return c.current.Load().queriers }

// CompleteSince returns a time such that every acknowledged sample after it is on the current ingesters, unless it is
// older than their local retention. Earlier samples may exist only in the bucket, for example if an ingester has left.
func (c *Cluster) CompleteSince() time.Time { return c.current.Load().CompleteSince }

// OwnsCompaction reports whether the compaction job with the given key is assigned to this member. While members' views
// differ, a job may briefly have two owners or none.
func (c *Cluster) OwnsCompaction(key string) bool {
	return c.current.Load().Compactors.Owns(key, c.cfg.NodeName)
}

// LeavesCompactionToOthers reports whether this member is not among those that share the compaction jobs, as an
// ingester is not while the cluster has a compactor.
func (c *Cluster) LeavesCompactionToOthers() bool {
	return !slices.Contains(c.current.Load().Compactors, c.cfg.NodeName)
}

// OwnsRuleGroup is like OwnsCompaction for the rule group with the given key.
func (c *Cluster) OwnsRuleGroup(key string) bool {
	return c.current.Load().rulers.Owns(key, c.cfg.NodeName)
}

// CheckClock returns a series.Unavailable error while the local clock is too far from the cluster median.
func (c *Cluster) CheckClock() error { return c.current.Load().ClockErr }

// HasRulers reports whether any ruler is active.
func (c *Cluster) HasRulers() bool { return len(c.current.Load().rulers) > 0 }

// viewLoop rebuilds the views whenever their inputs change.
func (c *Cluster) viewLoop(ctx context.Context) {
	defer c.closePeers(nil)               // No connection is wanted anymore.
	ticker := time.NewTicker(time.Second) // The state also changes as time passes, for example when a timeout expires.
	defer ticker.Stop()
	last := c.cfg.Now()
	for {
		last = c.detectPause(last)
		if err := c.updateMeta(func(m *gossip.Meta) { m.Skewed = c.CheckClock() != nil }); err != nil {
			c.log.Error("failed to update gossip metadata", "err", err)
		}
		s := c.gossip.Membership()
		c.updateViews(s)
		select {
		case <-ctx.Done():
			return
		case <-s.Superseded():
		case <-c.wakeViewLoop:
		case <-ticker.C:
		}
	}
}

// maxPause is how long the process can be suspended before peers may declare it dead.
const maxPause = 5 * time.Second

// detectPause schedules a rewrite of the ingester's registry entry if more than maxPause has passed since last, because
// peers may have removed the entry while the process was suspended. It returns the current time.
func (c *Cluster) detectPause(last time.Time) time.Time {
	now := c.cfg.Now()
	if c.registration != nil && now.Sub(last) > maxPause {
		c.registration.invalidate()
	}
	return now
}

func (c *Cluster) updateViews(s *gossip.Membership) {
	c.recordContact(s)
	prev := &c.current.Load().State
	synced := c.lastRegistryRead.Load()
	next := state.Next(prev, c.cfg.stateConfig(), state.Input{
		Now:            c.cfg.Now(),
		Gossip:         s,
		Registry:       synced.entries,
		RegistryReadAt: synced.readAt,
		StartedAt:      c.startedAt,
		FirstContact:   c.firstContact.Load(),
		ClockLag:       c.gossip.ClockLag(),
	})
	for _, r := range next.LostRanges {
		if !slices.Contains(prev.LostRanges, r) {
			logLostRange(c.log, r)
		}
	}

	c.recordWritable(next.Candidates)
	c.connect(s, next.Replicas)
	c.current.Store(&views{
		State: *next, write: c.buildWriteView(next), read: c.buildReadView(next), queriers: c.buildQueriers(s),
		rulers: state.Rulers(s), conns: c.connections(),
	})

	if c.ingester != nil {
		c.ingester.Slots().OwnershipChanged()
		if c.registration.needsWrite() {
			loop.Notify(c.wakeRegistryWriter)
		}
	}
	if next.NeedsRegistryRead(prev) {
		loop.Notify(c.wakeRegistryReader)
	}
}

func (c *Cluster) buildQueriers(s *gossip.Membership) (queriers []split.Querier) {
	for _, m := range state.Queriers(s, c.cfg.NodeName) {
		if m.Name == c.cfg.NodeName {
			queriers = append(queriers, split.Querier{Name: m.Name}) // A nil Evaluate marks the local querier.
		} else if p := c.peers[m.Name]; p != nil {
			queriers = append(queriers, split.Querier{Name: m.Name, Evaluate: p.pieces.Evaluate})
		}
	}
	return queriers
}

func (c *Cluster) buildWriteView(s *state.State) *replicate.View {
	v := &replicate.View{Owners: s.Owners, ClockErr: s.ClockErr}
	for _, m := range s.Owners.Members() {
		owner := replicate.NewOwner(m.Name, nil) // Writes to an owner without a connection fail.
		if p := c.peers[m.Name]; p != nil {
			owner = p.owner
		}
		v.Ingesters = append(v.Ingesters, owner)
	}
	return v
}

// buildReadView must follow connect, which fills c.peers. Each ingester ends up in one of four states:
//
//   - Serving: Ingester is set, and Reason is empty. This includes a Suspect one.
//   - Serving after data loss: Ingester is set, and Reason and Recovered describe the recovery.
//   - Unreachable (dead according to gossip, or unknown to it): Ingester is nil. Reason and MissingUntil are those of
//     its state.Replica.
//   - Possibly running, but starting or without a usable address: Ingester is nil, Reason says why, and MissingUntil
//     is 0.
func (c *Cluster) buildReadView(s *state.State) *quorum.View {
	cfg := c.cfg.stateConfig()
	v := &quorum.View{
		ReplicationFactor: c.cfg.ReplicationFactor,
		InBucket:          c.watermarkAfter,
		Err:               s.BucketErr,
		// While Current is false, a query reads all replicas instead of just a quorum.
		Current: func() bool { return s.AllowsMinimalReads(cfg, c.cfg.Now()) },
	}
	if s.RegistryReadAt.IsZero() {
		v.Err = errRegistryUnread
	}
	for _, r := range s.Replicas {
		m := quorum.Member{
			Name: r.Name, Held: r.Held, Lost: r.Lost,
			MissingUntil: r.MissingUntil, Reason: r.Reason, Suspect: r.Suspect,
		}
		if member := s.Gossip.Get(r.Name); member != nil {
			m.Zone = member.Zone
			m.Started = member.Started.UnixMilli()
		}
		if p := c.peers[r.Name]; p != nil && r.GRPC != "" {
			m.Ingester = p.store
			m.Reason = ""
			if !r.Lost.Empty() {
				m.Recovered, m.Reason = s.RecoveryStatus(&r, cfg)
			}
		} else if m.Reason == "" {
			m.Reason = "no valid gRPC address"
		}
		runningButNotServing := m.Ingester == nil && !r.Unreachable
		if runningButNotServing {
			m.MissingUntil = 0 // No upper bound: the ingester cannot be queried, but may still accept samples.
		}
		v.Members = append(v.Members, m)
	}
	return v
}
