package cluster

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/ingester"
	"github.com/varvedb/varve/pkg/series"
)

// An ingester's upload watermark is the time before which all of its samples are visible in the bucket. It lets queries
// for old data succeed regardless of how many ingesters are unavailable. An ingester lowers its watermark in the
// registry before accepting an older sample, so an entry read after a query started covers every sample acknowledged
// before the query.

// restoreWatermark adopts the watermark that the previous process published in e, which is nil if it is missing or
// unreadable. The caller must hold writeLock.
func (r *registration) restoreWatermark(e *registry.Entry) {
	published := int64(0)
	if e != nil {
		published = e.Watermark
	}
	r.watermark.Store(max(0, min(published, r.ingester.NextWatermark()))) // The disk may have been replaced.
	// The previous process's last write may still be in flight, so enforce the highest watermark it could contain.
	r.ingester.SetWatermark(max(published, r.cfg.Now().Add(-ingester.WatermarkAge).UnixMilli()))
}

// raiseWatermark publishes a higher watermark if one is available, typically once an hour.
func (r *registration) raiseWatermark(ctx context.Context) error {
	if r.deregistered.Load() || !r.isActive() {
		return nil
	}
	next := r.ingester.NextWatermark()
	if next <= r.watermark.Load() || !r.ingester.TryRaiseWatermark(next) {
		return nil
	}
	if err := r.writeLock.Acquire(ctx, 1); err != nil {
		return err
	}
	defer r.writeLock.Release(1)
	return r.writeLocked(ctx, min(next, r.ingester.Watermark())) // It may have been lowered concurrently.
}

const lowerWatermarkTimeout = 10 * time.Second

// lowerWatermark is called by the ingester before it accepts a sample below the watermark, as a new or long-idle tenant
// may send. oldest is in Unix milliseconds.
func (r *registration) lowerWatermark(ctx context.Context, oldest int64) error {
	if !r.isActive() {
		return series.Errorf(series.Unavailable, "still joining the cluster")
	}
	ctx, cancel := context.WithTimeout(ctx, lowerWatermarkTimeout)
	defer cancel()
	if err := r.writeLock.Acquire(ctx, 1); err != nil {
		return fmt.Errorf("wait for registry write: %w", err)
	}
	defer r.writeLock.Release(1)
	if watermark := r.ingester.Watermark(); watermark <= 0 || oldest >= watermark {
		return nil // Already lowered by another request.
	}
	if r.deregistered.Load() {
		return series.Errorf(series.Unavailable, "ingester is leaving")
	}
	target := oldest - r.cfg.OutOfOrderTimeWindow.Milliseconds() // Leave slack for out-of-order samples.
	return r.writeLocked(ctx, max(0, min(r.watermark.Load(), target)))
}

const readWatermarkTimeout = 5 * time.Second

// inBucket reports whether all samples up to upTo (Unix ms) that the named ingester has acknowledged are visible in the
// bucket. It rereads the entry, because a partitioned ingester may have lowered its watermark since the last sync.
func (c *Cluster) inBucket(ctx context.Context, name string, upTo int64) bool {
	below := func(e registry.Entry) bool { return e.Name == name && upTo < e.InBucketBefore() }
	if !slices.ContainsFunc(c.current.Load().Entries, below) {
		return false // Queries for recent data skip the bucket read.
	}
	ctx, cancel := context.WithTimeout(ctx, readWatermarkTimeout)
	defer cancel()
	e, err := registry.Read(ctx, c.bucket, name)
	if err != nil && ctx.Err() == nil {
		c.log.Warn("failed to read ingester watermark", "member", name, "err", err)
	}
	return err == nil && e != nil && below(*e)
}
