package main

import (
	"context"
	"math"
	"os"
	"runtime"
	"runtime/debug"
	"runtime/metrics"

	"github.com/KimMachineGun/automemlimit/memlimit"
	"github.com/alecthomas/units"
)

// minMemoryLimit is the smallest --memory.limit that leaves space for a TSDB head.
const minMemoryLimit = 128 * units.MiB

// defaultMemoryLimit returns GOMEMLIMIT if it is set, or else 90% of the cgroup's or host's memory. If that is unknown,
// memory is unlimited.
func defaultMemoryLimit() int64 {
	if limit := debug.SetMemoryLimit(-1); limit != math.MaxInt64 {
		return limit
	}
	available, err := memlimit.ApplyFallback(memlimit.FromCgroup, memlimit.FromSystem)()
	if err != nil || available > math.MaxInt64 {
		return math.MaxInt64
	}
	return int64(available / 10 * 9)
}

// By default, Go lets the heap double between collections. Varve's heap is mostly long-lived head series, and appending
// to an existing series does not allocate, so collections are rare at any GOGC. A smaller headroom therefore saves
// gigabytes of memory at little CPU cost.
const (
	minHeadroom     = 64 << 20 // bytes
	headroomPercent = 16       // of the live heap
	maxGCPercent    = 100      // Go's default
)

// gcPercent returns the GOGC value to use when the live heap has the given size in bytes.
func gcPercent(live uint64) int {
	headroom := max(minHeadroom, live*headroomPercent/100)
	if live == 0 || headroom >= live*maxGCPercent/100 {
		return maxGCPercent
	}
	return int((headroom*100 + live/2) / live)
}

// tuneGC adjusts GOGC after each collection until ctx is canceled. It does nothing if GOGC is set in the environment.
func tuneGC(ctx context.Context) {
	if os.Getenv("GOGC") != "" {
		return
	}
	live := []metrics.Sample{{Name: "/gc/heap/live:bytes"}}
	current := maxGCPercent
	for {
		metrics.Read(live)
		// SetGCPercent stops the world, so skip small changes.
		if p := gcPercent(live[0].Value.Uint64()); p < current*9/10 || p > current*11/10 {
			current = p
			debug.SetGCPercent(p)
		}
		select {
		case <-ctx.Done():
			return
		case <-nextCollection():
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
