package cluster

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/state"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// leaveGrace is how long a leaving ingester keeps accepting writes while distributors learn of the change. A write
// rejected after that either reaches a quorum on the other ingesters or is retried by the client.
const leaveGrace = 5 * time.Second

// leave permanently removes the member. An ingester gives up its slots, stops accepting writes, uploads all
// data and deregisters; if any step fails, it returns to service. Unless force is set, it does not leave if that would
// break a write quorum, and it waits until any data that it has lost is recovered.
func (c *Cluster) leave(ctx context.Context, force bool) error {
	if err := c.gossip.Update(func(s *gossip.Meta) { s.State = gossip.Leaving }); err != nil {
		return fmt.Errorf("announce leaving state: %w", err)
	}
	if c.ingester == nil {
		return nil
	}
	if err := c.drainAndDeregister(ctx, force); err != nil {
		return errors.Join(err, c.abortLeave())
	}
	return nil
}

// drainAndDeregister is the part of leave that applies only to ingesters. If it fails, the caller must call abortLeave.
func (c *Cluster) drainAndDeregister(ctx context.Context, force bool) error {
	// pace selects the shorter wait if Config.FastGossip is set.
	if err := loop.Sleep(ctx, c.cfg.pace(leaveGrace, time.Second)); err != nil {
		return err
	}
	if !force {
		if err := c.checkCanLeave(ctx); err != nil {
			return err
		}
	}

	c.ingester.StopWrites()
	if err := c.flushToBucket(ctx); err != nil {
		return err
	}
	if !force {
		if err := c.awaitRecovery(ctx); err != nil {
			return err
		}
	}
	return c.registration.deregister(ctx)
}

// checkCanLeave returns an error if leaving would break a write quorum. If several ingesters start leaving at once, one
// that aborts may restore the quorum for the rest. They therefore give up in reverse name order: each retries the check
// once, after gossipDelay, for every leaving ingester whose name sorts after its own.
func (c *Cluster) checkCanLeave(ctx context.Context) error {
	for rounds := state.CountLeavingAfter(c.current.Load().Gossip, c.cfg.NodeName); ; rounds-- {
		err := c.checkQuorumWithoutSelf()
		if err == nil {
			return nil
		}
		if rounds <= 0 {
			return series.Errorf(series.Unavailable, "leave aborted because other ingesters are leaving: %w", err)
		}
		if err := loop.Sleep(ctx, gossipDelay); err != nil {
			return err
		}
	}
}

// checkQuorumWithoutSelf returns an error if any slot would lack a write quorum without this member.
func (c *Cluster) checkQuorumWithoutSelf() error {
	rf := c.cfg.ReplicationFactor
	if n := state.UnwritableWithout(c.current.Load().Candidates, c.cfg.NodeName, rf); n > 0 {
		return fmt.Errorf("%d of %d slots would have fewer than the %d ingesters needed for a write quorum",
			n, slots.Count, rf/2+1)
	}
	return nil
}

// flushToBucket uploads all data and waits until it is visible to every querier. Writes must already be stopped.
// It flushes again after each wait, because a flush also verifies earlier uploads, and repeats any that are missing.
func (c *Cluster) flushToBucket(ctx context.Context) error {
	flush := func() error { return retry(ctx, c.log, "flush ingester", c.ingester.Flush) }
	if err := flush(); err != nil {
		return err
	}
	for {
		uploads := c.ingester.Uploads()
		c.log.Info("flushed all samples, waiting for queriers to sync", "wait", c.cfg.VisibleAfter)
		if err := loop.Sleep(ctx, c.cfg.VisibleAfter); err != nil {
			return err
		}
		if err := flush(); err != nil {
			return err
		}
		if c.ingester.Uploads() == uploads { // Otherwise, wait for the new blocks as well.
			break
		}
	}
	if quarantined, err := c.ingester.Dir().Quarantined(); len(quarantined) > 0 || err != nil {
		c.log.Warn("quarantined data was not uploaded, keep this disk in case no other ingester has the samples",
			"dirs", quarantined, "err", err)
	}
	return nil
}

// awaitRecovery blocks until this ingester's data loss is resolved. Leaving earlier would delete the only record of the
// loss, and queriers could mistake an incomplete result for a complete one.
func (c *Cluster) awaitRecovery(ctx context.Context) error {
	// A loss is resolved once the peers have uploaded their replicas. Without replication, there is nothing to wait
	// for.
	logged := false
	for c.registration.loss.Load() != nil && !c.cfg.isUnreplicated() {
		if !logged {
			c.log.Warn("waiting for data loss recovery before leaving, use /cluster/forget to skip")
			logged = true
		}
		loop.Notify(c.wakeRegistryReader)
		loop.Notify(c.wakeRegistryWriter)
		if err := loop.Sleep(ctx, 5*gossipDelay); err != nil {
			return err
		}
	}
	return nil
}

// abortLeave returns the ingester to service.
func (c *Cluster) abortLeave() error {
	c.registration.invalidate() // The registry entry may have been removed already, so write it again.
	c.deregistered.Store(false)
	c.ingester.ResumeWrites()
	return c.gossip.Update(func(s *gossip.Meta) {
		if s.State == gossip.Leaving { // Otherwise the process is shutting down.
			s.State = gossip.Active
		}
	})
}

// retry calls f until it succeeds or ctx is done.
func retry(ctx context.Context, log *slog.Logger, op string, f func(context.Context) error) error {
	for {
		err := f(ctx)
		if err == nil {
			return nil
		}
		if ctx.Err() != nil {
			return ctx.Err()
		}
		log.Error("operation failed, retrying", "op", op, "err", err)
		if err := loop.Sleep(ctx, 5*time.Second); err != nil {
			return err
		}
	}
}
