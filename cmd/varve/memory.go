package main

import (
	"context"
	"math"
	"os"
	"runtime"
	"runtime/debug"
	"runtime/metrics"

	"github.com/KimMachineGun/automemlimit/memlimit"
)

// leastMemory is the least that --memory.limit may be: below it, not even a small head has room.
const leastMemory = 128 << 20

// memoryLimit is how many bytes the process may use where no flag says it: GOMEMLIMIT,
// else nine tenths of what the cgroup or the machine has. Not known is no limit.
func memoryLimit() int64 {
	if limit := debug.SetMemoryLimit(-1); limit != math.MaxInt64 {
		return limit
	}
	available, err := memlimit.ApplyFallback(memlimit.FromCgroup, memlimit.FromSystem)()
	if err != nil || available > math.MaxInt64 {
		return math.MaxInt64
	}
	return int64(available / 10 * 9)
}

// Go lets the heap double between two collections, which suits a program whose heap is
// small. Here the heap is the series of the head, gigabytes that stay, and known samples
// allocate nothing: collections are rare whatever the target is. So what may be added to
// the heap is 16 % of what lives, and not less than a small heap needs to be left
// in peace. The figures behind it are in benchmarks/README.md.
const (
	minHeadroom     = 64 << 20 // bytes
	headroomPercent = 16       // of the live heap
	maxGCPercent    = 100      // Go's own default
)

// gcPercent is the GOGC for a live heap of so many bytes.
func gcPercent(live uint64) int {
	headroom := max(minHeadroom, live*headroomPercent/100)
	if live == 0 || headroom >= live*maxGCPercent/100 {
		return maxGCPercent
	}
	return int((headroom*100 + live/2) / live)
}

// tuneGC sets GOGC after each collection to what gcPercent says, until ctx ends. A GOGC
// given in the environment is left as it is. Near the memory limit the collector runs
// more often than GOGC asks for.
func tuneGC(ctx context.Context) {
	if os.Getenv("GOGC") != "" {
		return
	}
	live := []metrics.Sample{{Name: "/gc/heap/live:bytes"}}
	current := maxGCPercent
	for {
		metrics.Read(live)
		// Setting it stops all goroutines for a moment, so small changes are let be.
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

// nextCollection returns a channel that is closed once the collector has run.
func nextCollection() <-chan struct{} {
	collected := make(chan struct{})
	garbage := new(*byte) // with a pointer, so that it does not share its memory with others
	runtime.AddCleanup(garbage, func(c chan struct{}) { close(c) }, collected)
	return collected
}
