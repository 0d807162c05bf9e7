package cluster

import (
	"context"
	"fmt"
	"time"

	"github.com/varvedb/varve/cluster/gossip"
)

// nameConflictLoop handles other live processes with this member's name. Writes are split between such processes, so
// neither has all samples: both record data loss, and the older one exits.
func (c *Cluster) nameConflictLoop(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case other := <-c.gossip.NewerProcess():
			c.yieldName(other)
			return
		case other := <-c.gossip.YieldedProcess():
			c.takeOverName(other)
		}
	}
}

// yieldName shuts the process down in favor of a newer one.
func (c *Cluster) yieldName(to gossip.Meta) {
	c.newerProcess.Store(&to)
	c.log.Error("another member has the same --node.name, shutting down", "err", c.conflictErr())
	if c.ingester != nil {
		c.ingester.StopWrites()
		if err := c.registration.recordLoss("node name taken over by a newer process"); err != nil {
			c.log.Error("failed to persist data loss, wipe the data directory before restarting", "err", err)
		}
	}
	if c.ingester != nil && c.isActive() {
		c.gossip.Yield(to) // Tells the newer process to record data loss, since it lacks the samples accepted here.
	}
	c.shutdown()
}

// takeOverName records that the samples an older process accepted under this name are missing locally.
func (c *Cluster) takeOverName(other gossip.Meta) {
	c.log.Error("node name conflict with an older process, --node.name must be unique",
		"grpc", other.GRPC, "http", other.HTTP, "started", other.Started)
	if c.ingester == nil {
		return
	}
	if err := c.registration.recordLoss("an older process accepted samples under this node name"); err != nil {
		c.log.Error("failed to persist data loss on disk, will retry with the next registry write", "err", err)
	}
}

// conflictErr returns an error if a newer process has taken over the node name.
func (s *lifecycle) conflictErr() error {
	other := s.newerProcess.Load()
	if other == nil {
		return nil
	}
	return fmt.Errorf("newer process at %s (started %s) has the same node name %q: --node.name must be unique",
		other.HTTP, other.Started.UTC().Format(time.RFC3339), other.Name)
}
