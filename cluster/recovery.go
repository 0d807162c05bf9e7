package cluster

import (
	"context"
	"slices"
	"time"

	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/cluster/state"
	"github.com/varvedb/varve/pkg/series"
)

// When an ingester loses data, its peers may hold the last replica of acknowledged samples. Each peer that shares an
// affected slot performs a recovery upload of all its data, including the head, and records that in its registry entry.
// The loss is resolved once all these uploads are visible to queriers.

// recoveryLoop performs recovery uploads. Failures back off exponentially, because each attempt uploads all data.
func (c *Cluster) recoveryLoop(ctx context.Context) {
	const pollInterval, maxBackoff = time.Second, time.Hour
	delay, backoff := pollInterval, time.Minute
	for sleep(ctx, delay) == nil {
		delay = pollInterval
		losses := c.pendingLosses()
		if len(losses) == 0 {
			backoff = time.Minute
			continue
		}
		log := c.log.With("member", losses[0].Name, "losses", len(losses))
		log.Warn("peer reported data loss, starting recovery upload")
		start := time.Now()
		if err := c.uploadForRecovery(ctx, losses); err == nil {
			log.Info("recovery upload complete", "duration", time.Since(start).Round(time.Millisecond))
		} else if ctx.Err() == nil {
			log.Error("recovery upload failed", "backoff", backoff, "err", err)
			delay, backoff = backoff, min(2*backoff, maxBackoff)
		}
	}
}

// pendingLosses returns the losses that still need a recovery upload from this ingester.
func (c *Cluster) pendingLosses() (losses []state.Loss) {
	v := c.current.Load()
	if c.cfg.ReplicationFactor < 2 || !c.isActive() || c.deregistered.Load() {
		return nil
	}
	for _, l := range v.Losses {
		uploaded := c.registration.recoveryUploads()[l.Name] >= l.Time // The entry may not show this yet.
		if !uploaded && slices.Contains(l.PendingUploaders(v.Entries), c.cfg.NodeName) {
			losses = append(losses, l)
		}
	}
	return losses
}

// uploadForRecovery uploads all local data and schedules a registry write to record that.
func (c *Cluster) uploadForRecovery(ctx context.Context, losses []state.Loss) error {
	// A write that the peer acknowledged before its loss may still be in flight to this ingester.
	if err := sleep(ctx, c.cfg.maxWriteDelay()); err != nil {
		return err
	}
	if err := c.ingester.UploadSnapshot(ctx); err != nil {
		return err
	}
	uploads := map[string]int64{}
	for _, l := range c.current.Load().Losses { // Drops the records of resolved losses.
		if at, ok := c.registration.recoveryUploads()[l.Name]; ok {
			uploads[l.Name] = at
		}
	}
	for _, l := range losses {
		uploads[l.Name] = l.Time
	}
	c.registration.uploads.Store(&uploads)
	c.registration.invalidate()
	notify(c.rewrite)
	return nil
}

// resolveLosses clears each loss whose recovery uploads have been complete for VisibleAfter.
func (c *Cluster) resolveLosses(ctx context.Context) {
	cfg, v := c.cfg, c.current.Load()
	if cfg.ReplicationFactor < 2 || !c.isActive() || c.deregistered.Load() {
		return
	}
	prev := c.recoveredAt
	c.recoveredAt = map[state.Loss]time.Time{}
	for _, l := range v.Losses {
		if len(l.PendingUploaders(v.Entries)) > 0 {
			continue
		}
		since, ok := prev[l]
		if !ok {
			since = cfg.Now()
		}
		c.recoveredAt[l] = since
		if cfg.Now().Sub(since) < cfg.VisibleAfter {
			continue
		}
		if err := c.resolveLoss(ctx, l); err != nil {
			c.log.Warn("failed to resolve data loss", "member", l.Name, "err", err)
		}
	}
}

// resolveLoss removes l from the registry. A running ingester's loss is only cleared by that ingester.
func (c *Cluster) resolveLoss(ctx context.Context, l state.Loss) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	if !l.RemoveEntry {
		lost := c.registration.lost.Load()
		if l.Name != c.cfg.NodeName || lost == nil || lost.at.UnixMilli() != l.Time {
			return nil // Not the local ingester's latest loss.
		}
		c.log.Info("data loss recovery complete", "lost_at", lost.at)
		if peers := l.AlsoLostBy(c.current.Load().Entries); len(peers) >= c.cfg.ReplicationFactor/2 {
			c.log.Error("multiple replicas lost data, samples stored only on them are unrecoverable",
				"peers", state.FormatNames(peers))
		}
		return c.registration.clearLoss(ctx)
	}
	removed, err := registry.RemoveIf(ctx, c.bucket, l.Name, func(e *registry.Entry) bool {
		return e.Written.UnixMilli() == l.Time // Otherwise the entry was updated in the meantime.
	})
	if err != nil || !removed {
		return err
	}
	c.log.Info("data loss recovery complete", "member", l.Name, "written", time.UnixMilli(l.Time))
	notify(c.reread)
	return nil
}

// recoveryTimeout limits how long recovery blocks a rolling restart. A recovery that takes longer may need the peers to
// be restarted.
const recoveryTimeout = time.Hour

// checkRecovered returns an error while this ingester's data loss makes it unsafe to stop its peers. To avoid
// deadlocking an ordered rollout, it returns nil if recovery depends on a peer that is down.
func (c *Cluster) checkRecovered() error {
	cfg, v, lost := c.cfg, c.current.Load(), c.registration.lost.Load()
	if lost == nil || cfg.ReplicationFactor < 2 || cfg.Now().Sub(lost.at) > recoveryTimeout {
		return nil
	}
	for _, l := range v.Losses {
		if l.Name != cfg.NodeName {
			continue
		}
		for _, name := range l.PendingUploaders(v.Entries) {
			if m := v.Gossip.Get(name); m == nil || !m.Alive {
				return nil
			}
		}
	}
	const msg = "recovering from data loss: recovery uploads are not yet visible to all queriers"
	return series.Errorf(series.Unavailable, msg)
}
