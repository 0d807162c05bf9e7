package main

import (
	"context"
	"math"
	"os"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"time"

	"github.com/KimMachineGun/automemlimit/memlimit"
	"github.com/alecthomas/units"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/pkg/budget"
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

// runtimeLimit returns the Go runtime's part of --memory.limit. The runtime lets garbage fill all of it, may briefly
// exceed it, and does not count the program's static data.
func runtimeLimit(limit int64) int64 {
	if limit == math.MaxInt64 { // Unlimited.
		return limit
	}
	return limit - min(limit/32, 32<<20)
}

// memoryUsage returns the bytes that the runtime counts toward its memory limit, and that limit.
func memoryUsage() (used, limit int64) {
	samples := []metrics.Sample{
		{Name: "/memory/classes/total:bytes"},
		{Name: "/memory/classes/heap/released:bytes"},
		{Name: "/gc/gomemlimit:bytes"},
	}
	metrics.Read(samples)
	total := samples[0].Value.Uint64()
	released := samples[1].Value.Uint64()
	return int64(total - released), int64(samples[2].Value.Uint64())
}

// memoryShares divides --memory.limit. All sizes are in bytes.
type memoryShares struct {
	queries       int64 // all running queries and unsent responses
	bodies        int64 // bodies of requests other than writes and queries
	connections   int64 // HTTP connections and the headers of their requests
	ruleGroups    int64 // the rule groups that all tenants have stored through the API
	manifestCache int64 // manifests of the bucket blocks before the recent days
	metadataCache int64 // series tables and Parquet metadata of bucket blocks
	pageCache     int64 // decompressed pages of bucket blocks
	resultsCache  int64
	indexCache    int64 // series that queries have selected from the ingester
	labelCache    int64 // series that the distributor has seen
}

// divideMemory gives larger caches to a process without an ingester, whose head needs most of the memory.
func divideMemory(limit int64, roles gossip.Role) memoryShares {
	shares := memoryShares{
		queries:       limit / 2,
		bodies:        max(limit/32, maxBodyMemory),
		connections:   limit / 16,
		ruleGroups:    limit / 4, // One tenant can upload a quarter of this.
		manifestCache: limit / 16,
		metadataCache: limit / 16,
		pageCache:     limit / 32,
		resultsCache:  limit / 32,
		indexCache:    limit / 16,
		labelCache:    limit / 8, // A series takes about a seventh as much there as in the head.
	}
	if roles&gossip.Ingester == 0 {
		shares.manifestCache = limit / 8
		shares.metadataCache = limit / 8
	}
	if roles == gossip.Distributor { // Behind a load balancer, it sees every series of the cluster.
		shares.labelCache = limit / 2
	}
	return shares
}

// maxSharers gives the workloads that share GPUs about a quarter of the memory. Each takes 4 KiB in the GPU model, and
// three times as much in the head for its results.
func maxSharers(limit int64, roles gossip.Role) int {
	if roles&gossip.Ingester == 0 {
		return int(limit / (16 << 10))
	}
	return int(limit / (64 << 10))
}

// The headroom is how far the heap may grow beyond its live data before a collection. GOGC sets it in percent.
//
// By default, Go lets the heap double between collections. Varve's heap is mostly long-lived head series, and appending
// to an existing series does not allocate, so collections are rare at any GOGC. A smaller headroom therefore saves
// gigabytes of memory at little CPU cost. Queries do allocate, so the headroom grows while they account for much of the
// garbage, but not to Go's default: a cut would fill it, and the peak is what a site pays for. A small heap may grow
// further, because one collection costs as much as several queries.
const (
	minHeadroom      = 48 << 20 // bytes
	headroomPercent  = 16       // of the live heap
	queryHeadroom    = 16       // times the bytes that queries reserved during the last cycle
	maxHeadroom      = 64 << 20 // bytes, or maxPercent if that is more
	maxPercent       = 40       // of the live heap
	defaultGCPercent = 100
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
	percent    int    // GOGC
	startAfter uint64 // The allocated bytes after which Varve starts the collection. With 0, only the runtime does.
}

// planGC takes the size of the live heap, and what queries have reserved since the previous collection, in bytes.
//
// For example, a heap of 512 MiB gets GOGC=16 if there are only writes. If queries have reserved 8 MiB, it gets a
// headroom of 16 times as much, which is GOGC=25.
func planGC(live, queried uint64) gcPlan {
	if live == 0 {
		return gcPlan{percent: defaultGCPercent}
	}
	forWrites := max(min(minHeadroom, live), live*headroomPercent/100)
	forQueries := min(queried*queryHeadroom, max(maxHeadroom, live*maxPercent/100))
	headroom := max(forWrites, forQueries)
	percent := int((headroom*100 + live/2) / live) // Rounded to the nearest.
	if live < largeHeap {
		return gcPlan{percent: percent}
	}
	return gcPlan{percent: percent + slackPercent, startAfter: headroom * startPercent / 100}
}

// tuneGC plans each collection until ctx is canceled. It does nothing if GOGC is set in the environment. It waits for
// the process to be ready, because frequent collections would slow down the replay of the WAL.
func tuneGC(ctx context.Context, queries *budget.Pool, ready func() error) {
	if os.Getenv("GOGC") != "" {
		return
	}
	current := defaultGCPercent
	var reserved int64 // The pool's running total at the previous collection.
	for ctx.Err() == nil {
		queried := queries.Total() - reserved
		reserved += queried

		plan := gcPlan{percent: current}
		if ready() == nil {
			plan = planGC(readRuntimeMetric("/gc/heap/live:bytes"), uint64(queried))
		}
		// SetGCPercent stops the world, so skip small changes.
		if plan.percent < current*9/10 || plan.percent > current*11/10 {
			current = plan.percent
			debug.SetGCPercent(current)
		}
		awaitCollection(ctx, plan.startAfter)
	}
}

// awaitCollection returns after the next garbage collection, or when ctx is canceled. See gcPlan for startAfter.
func awaitCollection(ctx context.Context, startAfter uint64) {
	const allocated = "/gc/heap/allocs:bytes"
	startAt := readRuntimeMetric(allocated) + startAfter
	collected := nextCollection()
	var poll <-chan time.Time
	if startAfter > 0 {
		poll = time.Tick(100 * time.Millisecond)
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

func readRuntimeMetric(name string) uint64 {
	sample := []metrics.Sample{{Name: name}}
	metrics.Read(sample)
	return sample[0].Value.Uint64()
}

// nextCollection returns a channel that is closed after the next garbage collection.
func nextCollection() <-chan struct{} {
	collected := make(chan struct{})
	garbage := new(*byte) // A pointer type avoids the tiny allocator, which could delay the cleanup indefinitely.
	runtime.AddCleanup(garbage, func(c chan struct{}) { close(c) }, collected)
	return collected
}
