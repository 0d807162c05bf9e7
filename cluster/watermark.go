package cluster

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/ingester"
	"github.com/varvedb/varve/pkg/invariants"
	"github.com/varvedb/varve/pkg/series"
)

// Queries for data before an ingester's [registry.Entry.Watermark] do not need the ingester. Queriers read the
// published watermark from the ingester's registry entry. The ingester itself checks samples against the enforced
// watermark, which is never below the published one, and lowers both before it accepts an older sample. An entry read
// after a query started is therefore correct for every sample acknowledged before the query.

// restoreWatermark adopts the watermark that the previous process published in its registry entry e, which is nil if
// the entry is missing or unreadable. The caller must hold writeLock.
func (r *registration) restoreWatermark(e *registry.Entry) {
	published := int64(0)
	if e != nil {
		published = e.Watermark
	}
	// Publish less than before if this disk has older samples that are not yet uploaded, as a swapped disk may.
	r.publishedWatermark.Store(max(0, min(published, r.ingester.NextWatermark())))
	// A registry write by the previous process may still land. Its watermark is at most now - WatermarkMargin, the
	// bound of NextWatermark for any LocalRetention. Enforce that bound until the next registry write supersedes it.
	r.ingester.Watermark().Set(max(published, r.cfg.Now().Add(-ingester.WatermarkMargin).UnixMilli()))
}

// raiseWatermark publishes a higher watermark if one is available, typically once an hour.
func (r *registration) raiseWatermark(ctx context.Context) error {
	if r.deregistered.Load() || !r.isActive() {
		return nil
	}
	next := r.ingester.NextWatermark()
	// Enforce before publishing, or the ingester could accept a sample that queriers assume to be in the bucket.
	if next <= r.publishedWatermark.Load() || !r.ingester.TryRaiseWatermark(next) {
		return nil
	}
	if err := r.writeLock.Acquire(ctx, 1); err != nil {
		return err
	}
	defer r.writeLock.Release(1)
	return r.writeLocked(ctx, min(next, r.ingester.Watermark().Get())) // lowerWatermark may have run meanwhile.
}

// blockingWriteTimeout limits a write to the registry for which a request is waiting.
const blockingWriteTimeout = 10 * time.Second

var errLeaving = series.Errorf(series.Unavailable, "ingester is leaving")

// lowerWatermark is called by the ingester before it accepts a sample older than the watermark, as for a new tenant or
// a sender's backlog. oldest is the sample's timestamp in Unix milliseconds.
func (r *registration) lowerWatermark(ctx context.Context, oldest int64) error {
	if !r.isActive() {
		return errJoining
	}
	ctx, cancel := context.WithTimeout(ctx, blockingWriteTimeout)
	defer cancel()
	if err := r.writeLock.Acquire(ctx, 1); err != nil {
		return fmt.Errorf("wait for registry write: %w", err)
	}
	defer r.writeLock.Release(1)
	if watermark := r.ingester.Watermark().Get(); watermark <= 0 || oldest >= watermark {
		return nil // Already lowered by another request.
	}
	if r.deregistered.Load() {
		return errLeaving
	}
	target := oldest - ingester.WatermarkMargin.Milliseconds() // Leave slack for out-of-order samples.
	// writeLocked publishes the watermark first, and only then lowers the enforced one. 0 is the lowest value, and
	// claims no uploads.
	if err := r.writeLocked(ctx, max(0, min(r.publishedWatermark.Load(), target))); err != nil {
		return err
	}
	if invariants.Enabled && r.publishedWatermark.Load() > max(0, oldest) {
		invariants.Failf("accepting a sample at %d, before the watermark %d", oldest, r.publishedWatermark.Load())
	}
	return nil
}

const readWatermarkTimeout = 5 * time.Second

// watermarkAfter reports whether the named ingester's watermark is after upTo (Unix ms), so that a query ending at upTo
// does not need it. No query needs an empty ingester. It rereads the registry entry, because a partitioned ingester may
// just have lowered its watermark or accepted its first write.
func (c *Cluster) watermarkAfter(ctx context.Context, name string, upTo int64) bool {
	covers := func(e registry.Entry) bool { return e.Name == name && (e.Empty || upTo < e.EffectiveWatermark()) }
	if !slices.ContainsFunc(c.current.Load().Entries, covers) {
		return false // Queries for recent data skip the bucket read.
	}
	ctx, cancel := context.WithTimeout(ctx, readWatermarkTimeout)
	defer cancel()
	e, err := registry.Read(ctx, c.bucket, name)
	if err != nil && ctx.Err() == nil {
		c.log.Warn("failed to read ingester watermark, assuming the query needs the ingester", "member", name, "err", err)
	}
	return err == nil && e != nil && covers(*e)
}
