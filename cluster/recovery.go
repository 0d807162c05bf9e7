package cluster

import (
	"context"
	"slices"
	"time"

	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/cluster/state"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/series"
)

// When an ingester loses data, its peers may hold the last replica of acknowledged samples. Recovery does not copy
// those samples back, but gets them into the bucket:
//
//  1. The loss appears in the registry, with the affected slots; see state.Loss.
//  2. Each peer that has one of those slots uploads all of its data, including the TSDB head, and notes this "recovery
//     upload" in its own registry entry.
//  3. Once all queriers have had time to discover the uploads, resolveLosses removes the loss from the registry.

// recoveryLoop performs recovery uploads. It backs off exponentially after a failure, because attempts are expensive.
func (c *Cluster) recoveryLoop(ctx context.Context) {
	const pollInterval = time.Second
	delay := pollInterval
	failures := 0
	for loop.Sleep(ctx, delay) == nil {
		delay = pollInterval
		losses := c.pendingLosses()
		if len(losses) == 0 {
			failures = 0
			continue
		}
		log := c.log.With("member", losses[0].Name, "losses", len(losses))
		log.Warn("peer reported data loss, starting recovery upload")
		start := time.Now()
		if err := c.uploadForRecovery(ctx, losses); err == nil {
			log.Info("recovery upload complete", "duration", time.Since(start).Round(time.Millisecond))
		} else if ctx.Err() == nil {
			delay = loop.Backoff(time.Minute, time.Hour, failures)
			failures++
			log.Error("recovery upload failed", "backoff", delay, "err", err)
		}
	}
}

// pendingLosses returns the losses that still need a recovery upload from this ingester.
// Loss.PendingUploaders names the peers that share a slot with the loss and whose entries show no upload for it.
func (c *Cluster) pendingLosses() (losses []state.Loss) {
	v := c.current.Load()
	if c.cfg.isUnreplicated() || !c.isActive() || c.deregistered.Load() {
		return nil
	}
	for _, l := range v.Losses {
		// An upload is recorded under the name and the time of the loss that it covers, not the time of the upload.
		uploaded := c.registration.recoveryUploads()[l.Name] >= l.Time // v.Entries may not show the upload yet.
		if !uploaded && slices.Contains(l.PendingUploaders(v.Entries), c.cfg.NodeName) {
			losses = append(losses, l)
		}
	}
	return losses
}

// uploadForRecovery uploads all local data and schedules a registry write that records the upload for each loss.
func (c *Cluster) uploadForRecovery(ctx context.Context, losses []state.Loss) error {
	// Wait for samples that the peer acknowledged before its loss, since this ingester's copy may still be in flight.
	if err := loop.Sleep(ctx, c.cfg.maxWriteDelay()); err != nil {
		return err
	}
	if err := c.ingester.Flush(ctx); err != nil {
		return err
	}
	uploads := map[string]int64{}
	for _, l := range c.current.Load().Losses { // Keep earlier uploads only if their loss is still unresolved.
		if at, ok := c.registration.recoveryUploads()[l.Name]; ok {
			uploads[l.Name] = at
		}
	}
	for _, l := range losses {
		uploads[l.Name] = l.Time
	}
	c.registration.completedUploads.Store(&uploads)
	c.registration.invalidate()
	loop.Notify(c.wakeRegistryWriter)
	return nil
}

// resolveLosses clears each loss whose recovery uploads all completed at least Config.VisibleAfter ago.
// That gives queriers time to discover the blocks. The wait starts when this process first sees no upload pending.
func (c *Cluster) resolveLosses(ctx context.Context) {
	cfg := c.cfg
	v := c.current.Load()
	if cfg.isUnreplicated() || !c.isActive() || c.deregistered.Load() {
		return
	}
	if err := c.updateReservations(ctx, &v.State); err != nil {
		c.log.Warn("failed to record the ingesters of an unreachable zone in the registry, will retry", "err", err)
		return
	}
	// Rebuild the map, so that the wait starts over for a loss that has pending uploaders again.
	prev := c.uploadsCompleteAt
	c.uploadsCompleteAt = map[state.Loss]time.Time{}
	for _, l := range v.Losses {
		if len(l.PendingUploaders(v.Entries)) > 0 {
			continue
		}
		since, ok := prev[l]
		if !ok {
			since = cfg.Now()
		}
		c.uploadsCompleteAt[l] = since
		if cfg.Now().Sub(since) < cfg.VisibleAfter {
			continue
		}
		if err := c.resolveLoss(ctx, l); err != nil {
			c.log.Warn("failed to clear recovered data loss from registry, will retry", "member", l.Name, "err", err)
		}
	}
}

// updateReservations must succeed before recovery removes any entry. Otherwise a zone would vanish from the registry
// after three hours of outage, and the other zones would take over its slots.
func (c *Cluster) updateReservations(ctx context.Context, s *state.State) error {
	add, remove := s.ReservationChanges()
	if len(add) == 0 && len(remove) == 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	defer loop.Notify(c.wakeRegistryReader)
	for _, m := range add {
		now := c.cfg.Now()
		e := registry.Entry{Name: reservationName(m.Name), Reservation: true, Zone: m.Zone, Host: m.Host, Written: now}
		if err := new(registry.Writer).Write(ctx, c.bucket, e, now); err != nil {
			return err
		}
	}
	for _, name := range remove {
		if err := registry.Remove(ctx, c.bucket, reservationName(name)); err != nil {
			return err
		}
	}
	return nil
}

func reservationName(name string) string { return name + registry.ReservationSuffix }

// resolveLoss removes l from the registry. If no running ingester maintains the entry (l.RemoveEntry), any ingester may
// delete it. Otherwise only the ingester that lost the data clears the loss, by rewriting its own entry.
func (c *Cluster) resolveLoss(ctx context.Context, l state.Loss) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	// If a write quorum has lost its data, some samples may be gone for good. Their time range is derived from the
	// unresolved losses, so it must be recorded before l is removed.
	if r := c.current.Load().UnrecordedRange; r != nil {
		if err := c.recordLostRange(ctx, *r); err != nil {
			return err
		}
	}
	if !l.RemoveEntry {
		lost := c.registration.loss.Load()
		if l.Name != c.cfg.NodeName || lost == nil || lost.detectedAt.UnixMilli() != l.Time {
			return nil // The loss is another ingester's, or this one has lost more data since.
		}
		c.log.Info("data loss recovery complete", "lost_at", lost.detectedAt)
		return c.registration.clearLoss(ctx, lost)
	}
	removed, err := registry.RemoveIf(ctx, c.bucket, l.Name, func(e *registry.Entry) bool {
		return e.Written.UnixMilli() == l.Time // Otherwise the entry was updated in the meantime.
	})
	if err != nil || !removed {
		return err
	}
	c.log.Info("data loss recovery complete", "member", l.Name, "last_registered", time.UnixMilli(l.Time))
	loop.Notify(c.wakeRegistryReader)
	return nil
}

// recoveryTimeout limits how long recovery blocks a rolling restart, since a stuck peer may need that very restart.
const recoveryTimeout = time.Hour

// checkRecovered returns an error while this ingester's data loss makes it unsafe to stop its peers. It returns nil if
// recovery needs a peer that is down, because an ordered rollout may not start that peer until this one is ready. It
// also returns nil if the uploads are complete and all peers have lost data too, since there is nothing to protect.
func (c *Cluster) checkRecovered() error {
	cfg := c.cfg
	v := c.current.Load()
	lost := c.registration.loss.Load()
	if lost == nil || cfg.isUnreplicated() || cfg.Now().Sub(lost.detectedAt) > recoveryTimeout {
		return nil
	}
	for _, l := range v.Losses {
		if l.Name != cfg.NodeName {
			continue
		}
		pending := l.PendingUploaders(v.Entries)
		if len(pending) == 0 && !l.HasSurvivor(v.Entries) {
			return nil
		}
		for _, name := range pending {
			if m := v.Gossip.Get(name); m == nil || !m.Alive {
				return nil
			}
		}
	}
	const msg = "recovering from data loss: recovery uploads are not yet visible to all queriers"
	return series.Errorf(series.Unavailable, msg)
}
