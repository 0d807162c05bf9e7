package budget

import (
	"context"
	"os"
	"runtime"
	"runtime/debug"
	"time"
)

// The headroom is how far the heap may grow beyond its live data before a collection. GOGC sets it in percent.
//
// By default, Go lets the heap double between collections. Varve's heap is mostly long-lived head series, and writes
// and queries allocate little, so collections are rare at any GOGC. A smaller headroom therefore saves gigabytes of
// memory at little CPU cost. A small heap may grow further, because one collection costs as much as several queries.
const (
	minHeadroom     = 48 << 20 // bytes
	headroomPercent = 16       // of the live heap
)

// The runtime starts a collection when at least 70% of the headroom is used up, and makes whoever allocates the rest do
// a proportional part of the work. With a heap of 8 GiB, that rest is at most 400 MiB. Once a block cut has taken most
// of it, a write of 1 MiB spends seconds in such GC assists. For a large heap, Varve therefore starts the collection
// itself, at about the same point, and sets GOGC higher than a collection usually needs.
const (
	largeHeap    = 1 << 30 // bytes; collecting it takes about a second
	startPercent = 70      // of the headroom
	slackPercent = 20      // of the live heap, on top of the headroom
)

// gcPlan says when garbage is collected next.
type gcPlan struct {
	percent    int   // GOGC
	startAfter int64 // The allocated bytes after which Varve starts the collection. With 0, only the runtime does.
}

// planGC takes the size of the live heap in bytes, which is 0 before the first collection.
func planGC(live int64) gcPlan {
	if live == 0 {
		return gcPlan{percent: 100} // Go's default.
	}
	headroom := max(minHeadroom, live*headroomPercent/100)
	percent := int((headroom*100 + live/2) / live) // Rounded to the nearest.
	if live < largeHeap {
		return gcPlan{percent: percent}
	}
	return gcPlan{percent: percent + slackPercent, startAfter: headroom * startPercent / 100}
}

// TuneGC plans each collection until ctx is canceled. It does nothing if GOGC is set in the environment. It begins once
// the process is ready, because frequent collections would slow down the replay of the WAL.
func TuneGC(ctx context.Context, ready func() error) {
	if os.Getenv("GOGC") != "" {
		return
	}
	for ctx.Err() == nil && ready() != nil {
		time.Sleep(pollInterval)
	}
	current := 0
	for ctx.Err() == nil {
		plan := planGC(ReadHeapStats().Live)
		// SetGCPercent stops the world, so skip small changes.
		if plan.percent < current*9/10 || plan.percent > current*11/10 {
			current = plan.percent
			debug.SetGCPercent(current)
		}
		awaitCollection(ctx, plan.startAfter)
	}
}

const pollInterval = 100 * time.Millisecond

// awaitCollection returns after the next garbage collection, or when ctx is canceled. See gcPlan for startAfter.
func awaitCollection(ctx context.Context, startAfter int64) {
	const allocated = "/gc/heap/allocs:bytes"
	startAt := readRuntimeMetric(allocated) + startAfter
	collected := nextCollection()
	var poll <-chan time.Time
	if startAfter > 0 {
		poll = time.Tick(pollInterval)
	}
	for {
		select {
		case <-ctx.Done():
			return
		case <-collected:
			return
		case <-poll:
			if readRuntimeMetric(allocated) >= startAt {
				runtime.GC()
				return
			}
		}
	}
}

// nextCollection returns a channel that is closed after the next garbage collection.
func nextCollection() <-chan struct{} {
	collected := make(chan struct{})
	garbage := new(*byte) // A pointer type avoids the tiny allocator, which could delay the cleanup indefinitely.
	runtime.AddCleanup(garbage, func(c chan struct{}) { close(c) }, collected)
	return collected
}
