package main

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/distributor/replicate"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// ensureRegistered returns once the registry knows this ingester, and queriers have read that: before it takes the first
// sample of its life, so that nobody overlooks it.
func (c *cluster) ensureRegistered(ctx context.Context) error {
	c.own.recallAnnounced()
	if !c.own.registered() {
		c.meet(ctx)
	}
	for pause := time.Second; ; pause = min(2*pause, 30*time.Second) {
		if c.own.registered() {
			if err := c.own.recallLost(ctx); err != nil {
				return err
			}
			return c.own.awaitReaders(ctx)
		}
		err := c.belongs(ctx)
		if err == nil {
			err = c.own.noticeLoss(ctx)
		}
		if err == nil {
			err = c.own.writeDown(ctx)
		}
		if err == nil {
			return c.own.awaitReaders(ctx)
		}
		c.log.Error("this ingester cannot join before it is written into the registry", "err", err)
		if err := sleep(ctx, pause); err != nil {
			return err
		}
	}
}

// meet waits a moment until gossip has found another ingester. The first one of a cluster finds none.
func (c *cluster) meet(ctx context.Context) {
	grace := 2 * spread
	if c.v.flags.Gossip.Fast {
		grace = spread / 4
	}
	ctx, cancel := context.WithTimeout(ctx, grace)
	defer cancel()
	for !hasOther(c.gossip.Snapshot(), c.v.flags.Node.Name) && sleep(ctx, 10*time.Millisecond) == nil {
	}
}

// belongs returns why this ingester, which is new, may not be one of those who share the bucket. If it was written down there they would reckon with it, and fail queries when it is
// gone, for samples that it never had.
func (c *cluster) belongs(ctx context.Context) error {
	f, s := c.v.flags, c.gossip.Snapshot()
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	entries, err := registry.NewReader(c.v.bucket).List(ctx)
	if err != nil {
		return err
	}
	entries, _ = apart(entries)
	returns := hasWorked(f.Node.Name, entries) && c.alone() // after all were down, with a new disk
	if others := othersThan(f.Node.Name, entries); len(others) > 0 && !hasOther(s, f.Node.Name) && !returns {
		return notFound(others)
	}
	return strayed(s, entries, f.Node.Name, f.bucketOwner())
}

// notFound is about a process that sees none of the ingesters that the registry knows.
func notFound(others []string) error {
	return series.Errorf(series.Unavailable, "it has not found the cluster: the registry knows %s, and none of them was ever seen by gossip; look at --cluster.join, --cluster.name, --slots.node-labels and --gossip.key-file, and forget those that are gone for good", listed(others))
}

// alone tells whether this ingester has looked for others for long enough to say that none is at work. After all were
// down somebody has to be the first, and others may be started only when that one is ready.
func (c *cluster) alone() bool {
	enough := time.Minute // those that are at work look for this one, too, every 15 s
	if c.v.flags.Gossip.Fast {
		enough = 5 * time.Second
	}
	if c.own == nil || c.gossip.Strangers() || hasOther(c.gossip.Snapshot(), c.v.flags.Node.Name) {
		return false
	}
	return c.v.flags.now().Sub(c.began) >= enough
}

// spread is how long gossip takes to tell almost all members something.
const spread = time.Second

// ready returns why this process cannot do its work yet, or why the others may not count on it yet: when it is
// ready another one may be stopped.
func (c *cluster) ready() error {
	if c.leaving.Load() {
		return series.Errorf(series.Unavailable, "it has left the cluster, and waits to be stopped")
	}
	if !c.answers() {
		if err := c.unacquainted(); err != nil {
			return err
		}
		return series.Errorf(series.Unavailable, "it is joining the cluster")
	}
	if err := c.current.Load().clock; err != nil {
		return err
	}
	if err := c.unacquainted(); err != nil {
		return err
	}
	if !c.known.Load() {
		return series.Errorf(series.Unavailable, "it has just joined the cluster, and not all others may know yet")
	}
	return nil
}

// unacquainted returns why this process may have missed the cluster that it belongs to: with another key for gossip, or addresses to
// join where nobody is, it sees none of the ingesters that the registry knows. The first ingester of all finds nobody there.
func (c *cluster) unacquainted() error {
	now := c.current.Load()
	unread := now.read.Fault != nil
	switch {
	case now.strayed != nil:
		return now.strayed
	case unread && (c.roles.Has(gossip.Querier) || c.met.Load() == nil && !c.alone()):
		return series.Errorf(series.Unavailable, "it is starting: %w", now.read.Fault)
	case len(now.others) > 0 && c.met.Load() == nil && !c.alone():
		return notFound(now.others)
	case c.roles.Has(gossip.Distributor) && !c.writes.Load():
		return series.Errorf(series.Unavailable, "distributor is starting: no ingester that takes writes was seen yet")
	case c.roles.Has(gossip.Querier) && len(now.read.Members) == 0:
		return series.Errorf(series.Unavailable, "querier is starting: no ingester is known")
	}
	return nil
}

// acquaint remembers whom gossip has seen: who is ready stays so when the others are gone, or all would be taken out of service
// for what one cannot help.
func (c *cluster) acquaint(v *views) {
	if hasOther(v.snapshot, c.v.flags.Node.Name) {
		now := c.v.flags.now()
		c.met.CompareAndSwap(nil, &now)
	}
	if slices.ContainsFunc(v.members, func(m slots.Member) bool { return !m.Down }) {
		c.writes.Store(true)
	}
}

// punctual is the appender of a cluster's distributors. While its clock is wrong others take what is sent here.
type punctual struct {
	*replicate.Replicator
	c *cluster
}

// Admit implements distributor.Admitter.
func (p punctual) Admit() error {
	if err := p.c.current.Load().clock; err != nil {
		return fmt.Errorf("this distributor cannot judge samples by their time: %w", err)
	}
	return p.Replicator.Admit()
}
