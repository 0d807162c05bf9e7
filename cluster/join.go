package cluster

import (
	"context"
	"slices"
	"time"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/cluster/state"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// Activate registers the ingester, if there is one, and marks the member active. Call it after Start, once the
// ingester has replayed its WAL.
func (c *Cluster) Activate(ctx context.Context) error {
	if err := loop.Receive(ctx, c.nameClaimed); err != nil {
		return err
	}
	if c.ingester != nil {
		if err := c.ensureRegistered(ctx); err != nil {
			return err
		}
		c.registration.reportHostCrash(ctx)
	}
	return c.markActive()
}

// ensureRegistered blocks until the ingester has an entry in the registry and queriers have had time to see it.
// Otherwise the ingester could accept samples that no querier would ask it for.
func (c *Cluster) ensureRegistered(ctx context.Context) error {
	// Tell the ingester which slots it had registered before the restart. It accepts new series only in those.
	c.registration.restoreAnnounced()
	c.registration.mayBeEmpty.Store(c.registration.looksEmpty())
	// checkCanRegister refuses a new disk that has seen none of the registered ingesters, so give gossip a head start.
	if !c.registration.registered() {
		c.awaitPeer(ctx)
	}
	for failures := 0; ; failures++ {
		// The mark is on the local disk, so an ingester that has registered before can restart during a bucket outage.
		if c.registration.registered() {
			if err := c.registration.restoreLoss(ctx); err != nil {
				return err
			}
			return c.registration.awaitPropagation(ctx)
		}
		err := c.registerNewDisk(ctx)
		if err == nil {
			if err := c.registration.awaitPropagation(ctx); err != nil {
				return err
			}
			// The first write needs the bucket. If that has failed meanwhile, it is better not to take on any slots.
			return retry(ctx, c.log, "confirm registration", c.registration.writeEntry)
		}
		c.log.Error("failed to register ingester, retrying", "err", err)
		if err := loop.Sleep(ctx, loop.Backoff(time.Second, 30*time.Second, failures)); err != nil {
			return err
		}
	}
}

// registerNewDisk makes one attempt to register an ingester whose disk is not marked as registered.
func (c *Cluster) registerNewDisk(ctx context.Context) error {
	if err := c.checkCanRegister(ctx); err != nil {
		return err
	}
	// An entry from an earlier disk shows what was lost with that disk, so read it before replacing it.
	if err := c.registration.detectEmptyDisk(ctx); err != nil {
		return err
	}
	// Without a watermark in the very first entry, the loss of this disk would seem to reach back to 1970. Publishing
	// one is safe, because the ingester accepts no sample until writeEntry has told it the watermark.
	c.registration.publishedWatermark.Store(max(0, c.ingester.NextWatermark()))
	return c.registration.writeEntry(ctx)
}

// awaitPeer waits briefly for gossip to find another ingester.
func (c *Cluster) awaitPeer(ctx context.Context) {
	// pace returns its first argument, or the second with Config.FastGossip.
	ctx, cancel := context.WithTimeout(ctx, c.cfg.pace(2*gossipDelay, gossipDelay/4))
	defer cancel()
	for !state.HasPeerIngester(c.gossip.Membership(), c.cfg.NodeName) {
		if loop.Sleep(ctx, 10*time.Millisecond) != nil {
			return
		}
	}
}

// checkCanRegister returns an error if this new ingester may be using another cluster's bucket. If it registered there,
// that cluster would see it as an unreachable ingester and fail queries.
func (c *Cluster) checkCanRegister(ctx context.Context) error {
	cfg := c.cfg
	s := c.gossip.Membership()
	entries, err := registry.NewReader(c.bucket).List(ctx)
	if err != nil {
		return err
	}
	// The registry also holds markers of data loss. Keep only the entries of ingesters.
	entries, _ = state.SplitMarkers(entries)
	// After a full outage, the first ingester to start sees no peers. Its old entry shows that it belongs here.
	rejoining := state.WasActive(cfg.NodeName, entries) && c.isAlone()
	others := state.OtherIngesters(cfg.NodeName, entries)
	if len(others) > 0 && !state.HasPeerIngester(s, cfg.NodeName) && !rejoining {
		return clusterNotFoundError(others)
	}
	// The entry may belong to a running ingester that this one cannot talk to.
	if state.WasActive(cfg.NodeName, entries) && len(s.Members) == 1 && c.gossip.SawIncompatiblePeer() {
		return clusterNotFoundError([]string{cfg.NodeName})
	}
	// Refuse a registry that has another cluster's ID, or that lists none of the active ingesters seen by gossip.
	return state.CheckBucket(s, entries, cfg.NodeName, cfg.clusterID())
}

func clusterNotFoundError(others []string) error {
	return series.Errorf(series.Unavailable, "cluster not found: gossip has seen none of the registered ingesters (%s); "+
		"check --cluster.join, --cluster.name, --cluster.secret-file, --slots.node-labels and "+
		"--objstore.config-file, or use /cluster/forget if they were permanently removed", state.FormatNames(others))
}

// isAlone reports whether this ingester has waited long enough to conclude that no other is running. After a full
// outage, the first ingester must become ready on its own, because a StatefulSet starts the others only then.
func (c *Cluster) isAlone() bool {
	// Long enough to be found, since running members contact missing peers about every 15 s.
	wait := c.cfg.pace(time.Minute, 5*time.Second)
	if c.registration == nil || c.gossip.SawIncompatiblePeer() {
		return false
	}
	return !state.HasPeerIngester(c.gossip.Membership(), c.cfg.NodeName) && c.cfg.Now().Sub(c.startedAt) >= wait
}

// isSearching reports whether the member has neither seen another ingester nor concluded that there is none.
func (c *Cluster) isSearching() bool { return c.firstContact.Load() == nil && !c.isAlone() }

// gossipDelay is how long an update takes to reach almost all members.
const gossipDelay = time.Second

// Ready returns nil if the member can serve requests and all its peers know that it is active.
func (c *Cluster) Ready() error {
	if c.deregistered.Load() {
		return series.Errorf(series.Unavailable, "left the cluster on request, waiting for the process to be stopped")
	}
	if !c.isActive() {
		if err := c.checkDiscovery(); err != nil {
			return err
		}
		return errJoining
	}
	if err := c.CheckClock(); err != nil {
		return err
	}
	if err := c.checkDiscovery(); err != nil {
		return err
	}
	if !c.peersSynced.Load() {
		return series.Errorf(series.Unavailable, "waiting for peers to see this member")
	}
	return c.holder.ready()
}

// ReadyForNext returns an error if a rolling restart must not move on to the next member, because the local ingester
// is recovering from data loss or rejecting writes. It is meant to be checked in addition to Ready.
func (c *Cluster) ReadyForNext() error {
	if c.ingester == nil {
		return nil
	}
	if err := c.checkRecovered(); err != nil {
		return err
	}
	return c.ingester.Admit()
}

// checkDiscovery returns an error until the member has found its cluster and the peers that its roles need. With a
// wrong secret or join address, it never sees any of the registered ingesters.
func (c *Cluster) checkDiscovery() error {
	v := c.current.Load()
	registryUnread := v.read.Err != nil // Its only other cause is BucketErr, which is checked first.
	// Queries need the registry, but a member that also takes writes must be able to restart during a bucket outage.
	writesOnly := c.cfg.Roles.Has(gossip.Distributor) && c.registryFailed.Load()
	needsRegistry := c.cfg.Roles.Queries() && !writesOnly
	switch {
	case v.BucketErr != nil:
		return v.BucketErr
	case registryUnread && (needsRegistry || c.isSearching()):
		return series.Errorf(series.Unavailable, "member is starting: %w", v.read.Err)
	case len(v.OtherIngesters) > 0 && c.isSearching():
		return clusterNotFoundError(v.OtherIngesters)
	case c.cfg.Roles.Writes() && !c.sawWritable.Load():
		return series.Errorf(series.Unavailable, "distributor is starting: no writable ingester found")
	case c.cfg.Roles.Queries() && len(v.read.Members) == 0:
		return series.Errorf(series.Unavailable, "querier is starting: no ingester found "+
			"(to query the bucket without any, use --read-only)")
	}
	return nil
}

// recordContact records when another ingester was first seen. Like recordWritable, it never resets: a ready member
// must stay ready when its peers fail, or an ingester outage would remove every member from the load balancer.
func (c *Cluster) recordContact(s *gossip.Membership) {
	if state.HasPeerIngester(s, c.cfg.NodeName) {
		now := c.cfg.Now()
		c.firstContact.CompareAndSwap(nil, &now)
	}
}

func (c *Cluster) recordWritable(candidates []slots.Member) {
	if slices.ContainsFunc(candidates, func(m slots.Member) bool { return !m.Down }) {
		c.sawWritable.Store(true)
	}
}
