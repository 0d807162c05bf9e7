package cluster

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/proto/clusterpb"
)

// nameTimeout limits the wait for the first gossip and for each process with the same name. It can delay a restart,
// because the address of a dead predecessor may drop packets.
const nameTimeout = 2 * time.Second

// nameConflictLoop claims the node name unless a running process has it, in which case this one exits. Normally, that
// happens before Activate, so the other process is not affected. If the two could not reach each other at first, writes
// may have been split between them, and both record data loss.
func (c *Cluster) nameConflictLoop(ctx context.Context) {
	_ = loop.Wait(ctx, nameTimeout, c.gossip.Joined())
	claimed := false
	for ctx.Err() == nil {
		s := c.gossip.Membership()
		// Rivals are the processes with a better claim to the name. gossip.Meta.precedes prefers the process that has
		// claimed it, then the one that is past starting, then the older one, so only one side of a conflict yields.
		// Gossip may still list a predecessor that has just died, so a rival counts only if it answers the call.
		rivals := c.gossip.Rivals()
		for _, rival := range rivals {
			if c.callRival(ctx, rival, false) == nil {
				c.yieldName(ctx, rival, claimed)
				return
			}
		}
		// A rival that has only just started cannot be called until it has announced its address.
		awaitsAddress := slices.ContainsFunc(rivals, func(m gossip.Member) bool { return m.GRPC == "" })
		if !claimed && !awaitsAddress {
			claimed = true
			c.gossip.ClaimName()
			close(c.nameClaimed)
		}
		_ = loop.Wait(ctx, gossipDelay, s.Superseded())
	}
}

// callRival returns nil if a process with the same name is running and keeps it. yielded tells it that this one has
// given up the name after it may have accepted samples.
func (c *Cluster) callRival(ctx context.Context, rival gossip.Member, yielded bool) error {
	ctx, cancel := context.WithTimeout(ctx, nameTimeout)
	defer cancel()
	_, err := call(ctx, c, rival, memberClient.DefendName, &clusterpb.DefendNameRequest{Yielded: yielded})
	return err
}

// yieldName shuts the process down in favor of holder. claimed is whether this process has been using the name.
func (c *Cluster) yieldName(ctx context.Context, holder gossip.Member, claimed bool) {
	defer c.opts.Shutdown()
	defer c.gossip.YieldName() // Peers should switch to holder only after it has recorded its data loss.
	c.nameHolder.Store(&holder.Meta)
	c.log.Error("another member has the same --node.name, shutting down", "err", c.conflictErr())
	if c.ingester == nil {
		return
	}
	c.ingester.StopWrites()
	if !c.registration.registered() {
		return
	}
	if err := c.registration.recordLoss("another process accepts samples under this node name"); err != nil {
		c.log.Error("failed to persist data loss, wipe the data directory before restarting", "err", err)
	}
	if claimed {
		if err := c.callRival(ctx, holder, true); err != nil {
			c.log.Error("failed to tell the other process that it is missing samples", "err", err)
		}
	}
}

// defendName is the other side of callRival. It returns nil if this process keeps its name.
func (c *Cluster) defendName(yielded bool) error {
	if err := c.conflictErr(); err != nil {
		return err
	}
	c.log.Warn("rejected another process with the same --node.name")
	if yielded && c.ingester != nil {
		return c.registration.recordLoss("another process accepted samples under this node name")
	}
	return nil
}

// conflictErr returns an error if this process has yielded its node name.
func (s *lifecycle) conflictErr() error {
	other := s.nameHolder.Load()
	if other == nil {
		return nil
	}
	return fmt.Errorf("running process at %s (started %s) has the same node name %q: --node.name must be unique",
		other.HTTP, other.Started.UTC().Format(time.RFC3339), other.Name)
}
