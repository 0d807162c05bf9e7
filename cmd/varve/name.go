package main

import (
	"context"
	"fmt"
	"time"

	"github.com/varvedb/varve/cluster/gossip"
)

// Two processes under one name take samples in turn, as others see the one or the other, and neither has all that the name stands for. So the younger one
// stays, the older one ends, and neither counts as a whole copy.

// keepName gives way to a younger process under this one's name, and notes what older ones took meanwhile.
func (c *cluster) keepName(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case other := <-c.gossip.Younger():
			c.giveWay(other)
			return
		case other := <-c.gossip.Older():
			c.outlive(other)
		}
	}
}

// giveWay ends this process. Its disk remembers that it is no whole copy.
func (c *cluster) giveWay(to gossip.Self) {
	c.successor.Store(&to)
	c.log.Error("this process ends: a younger one has its name", "err", c.superseded())
	if c.v.ingester != nil {
		c.v.ingester.StopWrites()
		if err := c.own.lose("another process takes samples under this ingester's name"); err != nil {
			c.log.Error("when this ingester is started again with this disk, it will count as a whole copy, and is none: remove its disk first", "err", err)
		}
	}
	if c.v.ingester != nil && c.answers() {
		c.gossip.GiveWay(to) // it took samples that the other one does not have
	}
	c.v.end()
}

// outlive notes what an older process took under this one's name. Until now: it takes no more.
func (c *cluster) outlive(other gossip.Self) {
	c.log.Error("another process had this member's name, and ends: give each a --node.name of its own", "grpc", other.GRPC, "http", other.HTTP, "started", other.Started)
	if c.v.ingester == nil {
		return
	}
	if err := c.own.lose("another process took samples under this ingester's name"); err != nil {
		c.log.Error("what another process took under this ingester's name is missing here", "err", err)
	}
}

// superseded returns why this process ends, nil if no younger one has its name.
func (s *stage) superseded() error {
	other := s.successor.Load()
	if other == nil {
		return nil
	}
	return fmt.Errorf("another process, at %s, began later (%s) under the name of this one, %s: give each a --node.name of its own", other.HTTP, other.Started.UTC().Format(time.RFC3339), other.Name)
}
