package main

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/ingester"
	"github.com/varvedb/varve/pkg/series"
)

// Queries of long ago do without ingesters that are away, however many: each has a floor in the registry, below which all that it has is in the bucket, and
// lowers it there before it takes anything older. So who reads the registry after a query began knows of all that was acknowledged before it.

// recallFloor keeps the promise of an earlier process of this ingester, by its entry in the registry (nil: there is none, or it cannot be read). The caller
// holds writing.
func (o *ownEntry) recallFloor(e *registry.Entry) {
	promised := int64(0)
	if e != nil {
		promised = e.Floor
	}
	o.floor.Store(max(0, min(promised, o.ingester.NextFloor()))) // the disk may be another one than that process had
	// What that one wrote last may be on its way still. No floor is younger than this.
	o.ingester.SetFloor(max(promised, o.flags.now().Add(-ingester.FloorAge).UnixMilli()))
}

// raiseFloor writes a higher floor into the registry, if there is one: once an hour as a rule.
func (o *ownEntry) raiseFloor(ctx context.Context) error {
	if o.leaving.Load() || !o.answers() {
		return nil
	}
	next := o.ingester.NextFloor()
	if next <= o.floor.Load() || !o.ingester.PromiseFloor(next) {
		return nil
	}
	if err := o.writing.Acquire(ctx, 1); err != nil {
		return err
	}
	defer o.writing.Release(1)
	return o.write(ctx, min(next, o.ingester.Floor())) // it may have been lowered meanwhile
}

// loweringTime is how long a request waits at most until a lower floor is in the registry.
const loweringTime = 10 * time.Second

// lowerFloor is called by the ingester before it stores a sample that is older (Unix ms) than its floor: one of a tenant that is new, or was silent for long.
func (o *ownEntry) lowerFloor(ctx context.Context, oldest int64) error {
	if !o.answers() {
		return series.Errorf(series.Unavailable, "it is joining the cluster")
	}
	ctx, cancel := context.WithTimeout(ctx, loweringTime)
	defer cancel()
	if err := o.writing.Acquire(ctx, 1); err != nil {
		return fmt.Errorf("wait until the registry in the bucket takes an entry: %w", err)
	}
	defer o.writing.Release(1)
	if floor := o.ingester.Floor(); floor <= 0 || oldest >= floor {
		return nil // another request has done it
	}
	if o.leaving.Load() {
		return series.Errorf(series.Unavailable, "it is leaving")
	}
	late := oldest - o.flags.Ingester.LateWindow.Milliseconds() // so that what comes next needs no other one
	return o.write(ctx, max(0, min(o.floor.Load(), late)))
}

// askingTime is how long a query waits for an entry in the registry.
const askingTime = 5 * time.Second

// inBucket tells whether all that an ingester has acknowledged until now, up to a time (Unix ms), is in the bucket for all to see. The registry is read anew:
// one that is silent here may be at work elsewhere, and have taken something older since.
func (c *cluster) inBucket(ctx context.Context, name string, upTo int64) bool {
	below := func(e registry.Entry) bool { return e.Name == name && upTo < e.InBucketBefore() }
	if !slices.ContainsFunc(c.current.Load().entries, below) {
		return false // most queries are of recent times, and this costs them nothing
	}
	ctx, cancel := context.WithTimeout(ctx, askingTime)
	defer cancel()
	e, err := registry.Read(ctx, c.v.bucket, name)
	if err != nil && ctx.Err() == nil {
		c.log.Warn("whether a query can do without an ingester is not known", "member", name, "err", err)
	}
	return err == nil && e != nil && below(*e)
}
