package main

import (
	"context"
	"slices"
	"time"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// registryInterval is how often what is in the registry is brought up to date, and how soon it is read again where that has failed; restfulInterval how often those read it
// who answer no queries. The others see flags.readEvery.
const (
	registryInterval = 15 * time.Second
	restfulInterval  = 5 * time.Minute
)

// reading is what the registry had at a time; zero: it was never read.
type reading struct {
	entries []registry.Entry
	at      time.Time
}

// keepRegistryRead reads the registry now and then: queriers have to know it, others when they start and until they have found
// the cluster.
func (c *cluster) keepRegistryRead(ctx context.Context) {
	known := registry.NewReader(c.v.bucket)
	for {
		every := restfulInterval
		err := c.readRegistry(ctx, known)
		switch now := c.current.Load(); {
		case c.roles.Has(gossip.Querier) || now.lossy():
			every = c.v.flags.readEvery(!now.split.IsZero())
		case err != nil || c.met.Load() == nil:
			every = registryInterval
		}
		select {
		case <-ctx.Done():
			return
		case <-time.After(every):
		case <-c.reread:
		}
	}
}

// sameWriting tells whether two entries are what an ingester has written once.
func sameWriting(a, b registry.Entry) bool { return a.Name == b.Name && a.Written.Equal(b.Written) }

func (c *cluster) readRegistry(ctx context.Context, known *registry.Reader) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	began := c.v.flags.now()
	entries, err := known.List(ctx)
	if err != nil {
		if ctx.Err() == nil {
			c.log.Warn("the registry of ingesters cannot be read; what was read before holds", "err", err)
		}
		return err
	}
	last := c.reading.Swap(&reading{entries, began})
	changed := last.at.IsZero() || !slices.EqualFunc(entries, last.entries, sameWriting)
	self := func(e registry.Entry) bool { return e.Name == c.v.flags.Node.Name }
	if c.own != nil && c.answers() && !slices.ContainsFunc(entries, self) {
		c.own.renew() // others took it for gone, and it is back
		changed = true
	}
	if changed || c.roles.Has(gossip.Querier) { // which goes by how long ago it was read
		c.wake()
	}
	return nil
}

// keepRegistryWritten writes down what this ingester holds: at once when that is more, as a querier that
// starts after it died has no other way to know.
func (c *cluster) keepRegistryWritten(ctx context.Context) {
	tick := time.NewTicker(registryInterval)
	defer tick.Stop()
	for {
		rewrite := c.rewrite
		if c.own.writeRegistry(ctx) != nil {
			rewrite = nil // with the next tick
		} else if err := c.own.raiseFloor(ctx); err != nil && ctx.Err() == nil {
			c.log.Warn("up to when all is in the bucket cannot be written down", "err", err)
		} else if err := c.own.renewEdition(ctx); err != nil && ctx.Err() == nil {
			c.log.Warn("should this disk be replaced by an older copy, that may not be noticed", "err", err)
		}
		c.settle(ctx)
		if c.answers() { // else the start does it
			c.own.noticePowerLoss(ctx)
		}
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		case <-rewrite:
		}
	}
}

// forget drops an ingester that will not come back from the registry.
func (c *cluster) forget(ctx context.Context, name string) error {
	if c.reading.Load().at.IsZero() {
		return series.Errorf(series.Unavailable, "this process is starting: the registry has not been read yet")
	}
	m := c.gossip.Snapshot().Get(name)
	switch {
	case m != nil && m.Alive && name == c.v.flags.Node.Name && c.own != nil && c.own.lost.Load() != nil:
		c.log.Warn("on an operator's word queries do without what this ingester has lost")
		if err := c.v.flags.noteScarce(ctx, c.v.bucket, name, c.own.lost.Load().slots); err != nil {
			return err
		}
		if err := sleep(ctx, c.v.flags.readWithin()); err != nil { // gossip is faster
			return err
		}
		return c.own.forgetLoss(ctx)
	case m != nil && m.Alive && m.Lost:
		return series.Errorf(series.Invalid, "member %s is alive, and has lost its disk: to do without what it had, ask that of itself, at %s", name, m.HTTP)
	case m != nil && m.Alive:
		return series.Errorf(series.Invalid, "member %s is alive: let it leave", name)
	}
	e, err := registry.Read(ctx, c.v.bucket, name)
	if err != nil {
		return err
	}
	had := slots.All()
	if e != nil {
		had = e.Had()
	}
	if e == nil && m == nil {
		return series.Errorf(series.Invalid, "no ingester called %q is known, neither to the registry nor to the other members", name)
	}
	if err := c.v.flags.noteScarce(ctx, c.v.bucket, name, had); err != nil {
		return err
	}
	if err := registry.Remove(ctx, c.v.bucket, name); err != nil {
		return err
	}
	c.log.Warn("an ingester is forgotten on an operator's word: what only it had is lost", "member", name)
	poke(c.reread)
	return nil
}
