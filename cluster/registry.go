package cluster

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

const (
	// registryInterval is how often an ingester checks its registry entry, and how soon a failed read is retried.
	registryInterval = 15 * time.Second
	// idleReadInterval is how often members that do not need a fresh registry read it. Queriers and members that see
	// data loss or an unreachable zone use Config.registryPollInterval instead.
	idleReadInterval = 5 * time.Minute
)

// registryCopy is a copy of the registry; see package [registry].
type registryCopy struct {
	entries []registry.Entry
	readAt  time.Time // When the read started; zero before the first read.
}

// registryReadLoop polls the registry, frequently on queriers, during data loss recovery, and during the outage of a
// zone, which /cluster/forget can end.
func (c *Cluster) registryReadLoop(ctx context.Context) {
	reader := registry.NewReader(c.bucket)
	for {
		interval := idleReadInterval
		err := c.readRegistry(ctx, reader)
		switch v := c.current.Load(); {
		case c.cfg.Roles.Queries() || v.HasDataLoss() || len(v.UnreachableZones) > 0:
			interval = c.cfg.registryPollInterval(!v.PartitionedSince.IsZero())
		case err != nil || c.firstContact.Load() == nil:
			// The read has failed, or gossip has yet to show another live ingester.
			interval = registryInterval
		}
		if loop.Wait(ctx, interval, c.wakeRegistryReader) != nil {
			return
		}
	}
}

func sameVersion(a, b registry.Entry) bool { return a.Name == b.Name && a.Written.Equal(b.Written) }

func (c *Cluster) readRegistry(ctx context.Context, reader *registry.Reader) error {
	start := c.cfg.Now()
	entries, err := reader.List(ctx)
	if err != nil {
		c.registryFailed.Store(true)
		if ctx.Err() == nil {
			c.log.Warn("failed to read registry, using cached entries", "err", err)
		}
		return err
	}
	last := c.lastRegistryRead.Swap(&registryCopy{entries: entries, readAt: start})
	changed := last.readAt.IsZero() || !slices.EqualFunc(entries, last.entries, sameVersion)
	// An empty entry does not count for an ingester that has data. It can be an upload that landed after the removal.
	self := func(e registry.Entry) bool {
		return e.Name == c.cfg.NodeName && (!e.Empty || c.registration.mayBeEmpty.Load())
	}
	if c.registration != nil && c.isActive() && !slices.ContainsFunc(entries, self) {
		c.registration.invalidate() // A peer removed the entry while this ingester was unreachable.
		changed = true
	}
	if changed || c.cfg.Roles.Queries() { // Queriers also track how old their copy is.
		c.refreshViews()
	}
	return nil
}

// registryWriteLoop keeps the local ingester's registry entry up to date. It is woken for urgent changes, such as new
// slots, and otherwise runs every registryInterval.
func (c *Cluster) registryWriteLoop(ctx context.Context) {
	tick := time.NewTicker(registryInterval)
	defer tick.Stop()
	for {
		wake := c.wakeRegistryWriter
		if c.registration.syncEntry(ctx) != nil {
			wake = nil // Back off until the next tick.
		} else if err := c.registration.raiseWatermark(ctx); err != nil && ctx.Err() == nil {
			c.log.Warn("failed to raise upload watermark, will retry", "err", err)
		} else if err := c.registration.renewEntry(ctx); err != nil && ctx.Err() == nil {
			c.log.Warn("failed to renew registry entry, will retry", "err", err)
		}
		c.resolveLosses(ctx)
		if c.isActive() { // Retry the host crash report in case it failed in Activate.
			c.registration.reportHostCrash(ctx)
		}
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		case <-wake:
		}
	}
}

// forget makes queries stop waiting for data that will not come back: either the samples that a dead ingester had not
// uploaded, or those that the local ingester has lost. It leaves an under-replication marker in the registry, which
// makes queriers read every remaining replica of those samples.
// At replication factor 1 there are none, so giveUp records a lost time range instead, which queries warn about.
// It returns a description of the outcome for the operator.
func (c *Cluster) forget(ctx context.Context, name string) (string, error) {
	if c.lastRegistryRead.Load().readAt.IsZero() {
		return "", fmt.Errorf("member is starting: %w", errRegistryUnread)
	}
	m := c.gossip.Membership().Get(name)
	var loss *localLoss // Loaded once, because recovery may clear it concurrently.
	if name == c.cfg.NodeName && c.registration != nil {
		loss = c.registration.loss.Load()
	}
	alive := m != nil && m.Alive
	switch {
	case alive && loss != nil:
		return samplesLost(name), c.abandonRecovery(ctx, loss)
	case alive && m.DataLoss:
		return "", series.Errorf(series.Invalid,
			"member %s is alive and has data loss: send this request directly to it at %s", name, m.HTTP)
	case alive:
		return "", series.Errorf(series.Invalid, "member %s is alive: use /cluster/leave instead", name)
	}

	defer loop.Notify(c.wakeRegistryReader)
	entry, err := registry.Read(ctx, c.bucket, name)
	if err != nil {
		return "", err
	}
	isIngester := entry != nil || c.current.Load().HasReservation(name) || (m != nil && m.Roles.Has(gossip.Ingester))
	if !isIngester && m == nil {
		return "", series.Errorf(series.Invalid,
			"unknown ingester %q; other members store no samples, and need not be forgotten", name)
	}
	if !isIngester { // It may only be paused, so not even an operator can end its lease early.
		return fmt.Sprintf("member %s (%s) stores no samples, so none are lost; the cluster drops the member by itself "+
			"once it has been unreachable for %s", name, m.Roles, model.Duration(c.cfg.leaseMemory())), nil
	}

	outcome, err := c.removeDeadIngester(ctx, name)
	if err != nil {
		return "", err
	}
	// The reservation goes last, because peers would write it again as long as they see the entry.
	return outcome, registry.Remove(ctx, c.bucket, reservationName(name))
}

func samplesLost(name string) string {
	return "forgot ingester " + name + "; samples that were stored only on it are lost"
}

// removeDeadIngester removes the named entry, and describes the outcome.
func (c *Cluster) removeDeadIngester(ctx context.Context, name string) (string, error) {
	wasEmpty, err := c.forgetIfEmpty(ctx, name)
	if err != nil {
		return "", err
	}
	if wasEmpty {
		return "forgot ingester " + name + ", which had accepted no samples", nil
	}
	// Give up the data before removing the entry. Otherwise queriers could see neither the entry nor the marker.
	if err := c.giveUpDeadIngester(ctx, name); err != nil {
		return "", err
	}
	if err := registry.Remove(ctx, c.bucket, name); err != nil {
		return "", err
	}
	c.log.Warn("forgot ingester at operator request, samples stored only on it are lost", "member", name)
	return samplesLost(name), nil
}

// abandonRecovery clears the local ingester's data loss without waiting for the recovery uploads of its peers.
func (c *Cluster) abandonRecovery(ctx context.Context, lost *localLoss) error {
	c.log.Warn("abandoning data loss recovery at operator request, queries may miss the lost samples")
	loss := *lost
	// Samples before the watermark had been uploaded, and so are not lost. A loss has 0 if that time is unknown.
	loss.watermark = cmp.Or(loss.watermark, c.registration.publishedWatermark.Load())
	if err := c.giveUp(ctx, c.cfg.NodeName, loss); err != nil {
		return err
	}
	// Queriers must see the marker before the loss disappears.
	if err := loop.Sleep(ctx, c.cfg.propagationDelay()); err != nil {
		return err
	}
	return c.registration.clearLoss(ctx, lost)
}

// giveUpDeadIngester gives up the samples that the named ingester may not have uploaded.
func (c *Cluster) giveUpDeadIngester(ctx context.Context, name string) error {
	e, err := registry.Read(ctx, c.bucket, name)
	if err != nil {
		return err
	}
	if e != nil {
		return c.giveUp(ctx, name, localLoss{slots: e.HeldOrLost(), detectedAt: c.cfg.Now(), watermark: e.KnownWatermark()})
	}

	// The ingester was never registered or has been forgotten before, in which case its marker must stay as it is.
	marker, err := registry.Read(ctx, c.bucket, markerName(name))
	if err != nil {
		return err
	}
	if marker != nil {
		return nil
	}
	// Without an entry, nothing says which slots the ingester held.
	return c.cfg.markUnderReplicated(ctx, c.bucket, name, slots.All(), nil)
}

// giveUp records that the named ingester's data will not come back. Without other replicas, it is lost.
func (c *Cluster) giveUp(ctx context.Context, name string, l localLoss) error {
	if c.cfg.isUnreplicated() && !l.slots.Empty() {
		return c.recordLostRange(ctx, series.LostRange{MinTime: l.watermark, MaxTime: l.detectedAt.UnixMilli()})
	}
	return c.cfg.markUnderReplicated(ctx, c.bucket, name, l.slots, &l)
}
