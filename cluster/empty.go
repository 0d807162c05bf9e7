package cluster

import (
	"context"

	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/cluster/state"
	"github.com/varvedb/varve/pkg/invariants"
	"github.com/varvedb/varve/pkg/series"
)

// The first entry of a new ingester lists every slot, so two that die in their first seconds would fail all queries.
// The entry therefore also says that the ingester is empty (registry.Entry.Empty). Three rules make that a proof:
//
//   - The ingester accepts no write until it has replaced the entry with one that is not empty. A write to the registry
//     that fails, or lands late, does not count.
//   - An empty entry replaces only another empty one, or none. A wiped or restored disk thus cannot pass for new.
//   - While the entry is empty, the disk lists no announced slots. That is how the next process knows that the first
//     rule applies to it, even if it cannot read the bucket.
//
// Gossip and cached copies of the registry prove nothing, since they may predate the first write. Whoever excuses an
// empty ingester reads its entry again; see watermarkAfter and forgetIfEmpty.

// looksEmpty reports whether the disk is that of an ingester whose entry may be empty. Call it after restoreAnnounced.
func (r *registration) looksEmpty() bool {
	used := r.ingester.Slots().Announced().Union(r.ingester.Slots().Held())
	return used.Empty()
}

// mustEndEmpty reports whether the entry may be empty, but should not be any longer. That includes an ingester that is
// idle for HandoverPeriod, so that a first write much later does not depend on the bucket.
func (r *registration) mustEndEmpty() bool {
	if !r.mayBeEmpty.Load() {
		return false
	}
	since := r.activeSince.Load()
	isNew := since == nil || r.cfg.Now().Sub(*since) < state.HandoverPeriod
	held := r.ingester.Slots().Held()
	return !isNew || r.writeArrived.Load() || !held.Empty()
}

// staysEmpty returns the value of registry.Entry.Empty for the next version. The caller must hold writeLock.
func (r *registration) staysEmpty(ctx context.Context) (bool, error) {
	if !r.mayBeEmpty.Load() || r.mustEndEmpty() {
		return false, nil
	}
	current, err := registry.Read(ctx, r.bucket, r.cfg.NodeName)
	if err != nil {
		return false, err
	}
	return current == nil || current.Empty, nil
}

// beforeAppend implements ingester.Options.BeforeAppend. It returns nil once the entry is known not to be empty.
func (r *registration) beforeAppend(ctx context.Context) error {
	if !r.mayBeEmpty.Load() {
		return nil
	}
	r.writeArrived.Store(true)
	ctx, cancel := context.WithTimeout(ctx, blockingWriteTimeout)
	defer cancel()
	if err := r.endEmpty(ctx); err != nil {
		return series.Errorf(series.Unavailable, "record the first write of a new ingester in the bucket: %w", err)
	}
	return nil
}

func (r *registration) endEmpty(ctx context.Context) error {
	if !r.isActive() {
		return errJoining
	}
	if err := r.writeLock.Acquire(ctx, 1); err != nil {
		return err
	}
	defer r.writeLock.Release(1)
	if !r.mayBeEmpty.Load() {
		return nil // Another request came first.
	}
	if r.deregistered.Load() {
		return errLeaving
	}
	if err := r.writeLocked(ctx, r.publishedWatermark.Load()); err != nil {
		return err
	}
	if invariants.Enabled && r.mayBeEmpty.Load() {
		invariants.Failf("accepting a write while the registry entry may be empty")
	}
	return nil
}

// forgetIfEmpty removes the named entry if it is empty, and reports whether it did. If the ingester is only cut off,
// and accepts its first write meanwhile, the entry that says so stays.
func (c *Cluster) forgetIfEmpty(ctx context.Context, name string) (bool, error) {
	return registry.RemoveIf(ctx, c.bucket, name, func(e *registry.Entry) bool { return e.Empty })
}
