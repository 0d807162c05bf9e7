package ingester

import (
	"errors"
	runtimemetrics "runtime/metrics"
	"sync"
	"sync/atomic"
	"time"

	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/pkg/series"
)

// Writes and queries share one heap, and writes have priority.
//
// Memory becomes full only on a measurement that was taken after draining the queries and collecting garbage, and that
// excludes their caches and reservations. Neither the garbage of queries nor inaccurate budgets therefore cause a write
// to be rejected. The exception is unreserved memory of a query that is still running a second after its preemption.
//
// A measurement is expensive, so checkMemory polls the runtime's cheap statistics, and measures only when those leave
// the answer open. While memory is full, new series are rejected (limiter.go) and inactive ones evicted (evict.go).

// Thresholds in percent of Config.MemoryLimit. The rest of the limit is for garbage, stacks and fragmentation.
const (
	measurePercent   = 80 // The heap is measured when it reaches this size, including garbage but excluding queries.
	fullPercent      = 70 // Memory becomes full when this much is live, excluding queries.
	recoveredPercent = 65 // Memory stays full until at most this much is live, excluding queries.
	ceilingPercent   = 90 // Queries may use this much, less what the rest of the process uses.
	urgentPercent    = 95 // Large queries are preempted when this much is live in total.
	minQueryPercent  = 5  // Queries may always use this much.
	growthPercent    = 3  // New series may use this much between two checks; see checkMemoryIfGrown.
	reservePercent   = 8  // New series may use this much while memory is full, or a start lasts; see memoryMonitor.
	headsPercent     = 2  // Tenants that are opened while memory is full may use this much, without their series.
)

const (
	// seriesBytes is the approximate memory of a series in the head, without its labels.
	seriesBytes = 600
	// headBytes is the approximate memory of an open tenant without series.
	headBytes = 512 << 10
	// fullMeasureInterval is the minimum time between measurements while memory is full, since they disturb queries.
	fullMeasureInterval = 30 * time.Second
	// collectionPause is the time between forced GC cycles while memory is full, as a multiple of their duration.
	collectionPause = 30
)

// heapStats describes the process's heap, in bytes.
type heapStats struct {
	live int64 // Objects marked live by the last GC cycle.
	used int64 // Live objects plus everything allocated since, including garbage.
}

func readHeapStats() heapStats {
	s := []runtimemetrics.Sample{{Name: "/gc/heap/live:bytes"}, {Name: "/memory/classes/heap/objects:bytes"}}
	runtimemetrics.Read(s)
	return heapStats{live: int64(s[0].Value.Uint64()), used: int64(s[1].Value.Uint64())}
}

// memoryMonitor holds the state of checkMemory.
type memoryMonitor struct {
	mu         sync.Mutex // Serializes checkMemory, and guards the next three fields.
	lastLive   int64      // The heapStats.live from which the limit of queries was last derived.
	measuredAt time.Time  // When measureHeap last ran.
	collectAt  time.Time  // When collectIfDue runs next.

	evictions     atomic.Int64 // The evictions that are waiting, running or being measured.
	endEvictionMu sync.Mutex   // Serializes endEviction.

	created     atomic.Int64                    // Bytes of the series created since the last check began.
	multiTenant atomic.Bool                     // Whether the ingester has several tenants.
	overShare   atomic.Pointer[map[string]bool] // See tenantsOverShare. INVARIANT: Not nil while memory is full.

	// reserve is the bytes for new series while memory is full. It is for priority metrics, and for all series of the
	// tenants below their share of the head. During a start, all tenants are held to it, because the memory that looks
	// free is needed by those that have yet to load.
	reserve reserve
	opened  openedHeads
}

// freeing reports whether an eviction is under way. Rejections for lack of memory stay retryable meanwhile.
func (m *memoryMonitor) freeing() bool { return m.evictions.Load() > 0 }

// openedHeads holds the tenants that have been allowed to open their heads since memory became full.
type openedHeads struct {
	mu      sync.Mutex
	tenants map[string]bool // Not nil while memory is full.
}

func (o *openedHeads) reset() {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.tenants = map[string]bool{}
}

// admits reports whether the tenant is among the first limit tenants that have asked.
func (o *openedHeads) admits(tenant string, limit int) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	if len(o.tenants) < limit {
		o.tenants[tenant] = true
	}
	return o.tenants[tenant]
}

// memoryReserveAdmits reports whether a may take another series from memoryMonitor.reserve.
func (i *Ingester) memoryReserveAdmits(a account) bool {
	return i.memory.reserve.admits(a, seriesBytes, i.percentOfLimit(reservePercent))
}

// memoryAdmits reports whether there is memory for another series of the tenant.
func (l *limiter) memoryAdmits() bool {
	if !l.ing.memFull.Load() {
		return true
	}
	return l.belowShare() && l.ing.memoryReserveAdmits(l.ordinaryAccount())
}

// startAdmits reports whether another series of the tenant leaves enough memory for the tenants that are loading.
func (l *limiter) startAdmits() bool {
	i := l.ing
	return i.ready.Load() || i.cfg.MemoryLimit == 0 || i.memoryReserveAdmits(l.ordinaryAccount())
}

// usesReserve reports whether new series are charged to memoryMonitor.reserve.
func (i *Ingester) usesReserve() bool {
	return i.cfg.MemoryLimit > 0 && (i.memFull.Load() || !i.ready.Load())
}

var errOthersLoading = errors.New("ingester is starting, and needs its memory for the series on disk; retry later")

// belowShare reports whether memory is full because of other tenants.
func (l *limiter) belowShare() bool {
	m := &l.ing.memory
	if !l.ing.memFull.Load() || !m.multiTenant.Load() {
		return false
	}
	// The pointer is not nil: checkMemory stores it before it sets memFull, and never clears it.
	overShare := *m.overShare.Load()
	return !overShare[l.name]
}

// tenantsOverShare returns the tenants that have at least an equal share of the memory of all tenants. The share is the
// mean of the tenants' sizes, weighted by size, so that a crowd of tiny tenants does not shrink it. For sizes of 60, 30
// and ten times 1, it is (60*60 + 30*30 + 10) / 100 = 45.1, whereas the plain mean is 8.3.
func (i *Ingester) tenantsOverShare() map[string]bool {
	sizes := map[string]float64{}
	var sum, squares float64
	i.forEachOpen(func(h *tenantHead) {
		n := float64(h.memory() >> 10) // In KiB, the products below are exact.
		sizes[h.name] = n
		sum += n
		squares += n * n
	})

	over := map[string]bool{}
	for name, n := range sizes {
		over[name] = n > 0 && n*sum >= squares
	}
	return over
}

// memory returns the approximate bytes that the tenant's writes hold, apart from samples that a checkpoint would free.
func (h *tenantHead) memory() int64 {
	return h.limiter.seriesMemory.Load() + h.histograms.total.Load() + h.exemplars.size() + h.tenant.metadata.bytes.Load()
}

// histogramMemory estimates what the series of a head need for the buckets of native histograms. An open chunk keeps
// the buckets of its latest sample decoded, so one series can take as much as a thousand series of floats. After a
// start, a series counts from its next sample. It is safe for concurrent use.
type histogramMemory struct {
	total    atomic.Int64 // In bytes.
	bySeries sync.Map     // From the series ID to the int64 size of its largest histogram.
}

// observe accounts for a histogram that has been appended to a series.
func (m *histogramMemory) observe(id uint64, s *head.Sample) {
	size := int64(s.Size())
	if size <= seriesBytes { // It is not worth a lookup and an entry in the map.
		return
	}
	if largest, ok := m.bySeries.Load(id); ok && largest.(int64) >= size {
		return
	}
	previous, _ := m.bySeries.Swap(id, size)
	previousSize, _ := previous.(int64)
	m.total.Add(size - previousSize)
}

// remove accounts for a series that has left the head.
func (m *histogramMemory) remove(id uint64) {
	if size, ok := m.bySeries.LoadAndDelete(id); ok {
		m.total.Add(-size.(int64))
	}
}

// admitHead returns a retryable error if a write would open the tenant's head, and there is no memory for another one.
func (i *Ingester) admitHead(tenant string) error {
	if !i.memFull.Load() {
		return nil
	}
	h, err := i.acquire(tenant, forRead)
	if err != nil {
		return err
	}
	if h != nil {
		h.release()
		return nil
	}
	maxHeads := max(1, int(i.percentOfLimit(headsPercent)/headBytes))
	if !i.memory.opened.admits(tenant, maxHeads) {
		return series.Errorf(series.Unavailable, "open tenant %s: memory is full (limit %d bytes); "+
			"new and idle tenants are rejected until memory is freed", tenant, i.cfg.MemoryLimit)
	}
	return nil
}

// chargeSeries accounts for the bytes of a series that has been created, or deleted if they are negative.
func (l *limiter) chargeSeries(metric string, bytes int64) {
	l.seriesMemory.Add(bytes)
	l.ing.memory.created.Add(max(0, bytes))
	if !l.ing.usesReserve() || l.head == nil { // l.head is nil while series are loaded from disk, which is exempt.
		return
	}
	l.ing.memory.reserve.add(l.accountOf(metric), bytes)
}

// maxHistogramBytesWhenFull is the size of about 500 buckets. Client libraries usually stop at 160.
const maxHistogramBytesWhenFull = 4 << 10

// checkHistogramMemory rejects a large native histogram while memory is full. The head keeps several copies of the
// latest buckets of each series, so existing series could otherwise grow without bound.
func (l *limiter) checkHistogramMemory(s *head.Sample) error {
	i := l.ing
	if !i.memFull.Load() || s.Size() <= maxHistogramBytesWhenFull {
		return nil
	}
	return &memoryFullError{limit: i.cfg.MemoryLimit, permanent: l.staysFull(), largeHistogram: true}
}

// staysFull reports whether the tenant's clients should stop retrying what full memory rejects. A tenant must not lose
// samples because another has filled the memory, or because an eviction is slow.
func (l *limiter) staysFull() bool {
	i := l.ing
	if !i.ready.Load() { // The shares leave out the tenants that are still loading.
		return false
	}
	return !l.belowShare() && !i.memory.freeing() && i.memoryTimeoutExpired(i.memFullSince.Load())
}

func (i *Ingester) percentOfLimit(percent int64) int64 {
	return int64(float64(i.cfg.MemoryLimit) * float64(percent) / 100)
}

// checkMemory updates memFull and the memory limit of queries, and triggers an eviction when memory becomes full.
func (i *Ingester) checkMemory() {
	if i.cfg.MemoryLimit == 0 {
		return
	}
	i.memory.mu.Lock()
	defer i.memory.mu.Unlock()
	i.checkMemoryLocked()
}

// hasGrown reports whether new series have used up growthPercent since the last check of memory began.
func (i *Ingester) hasGrown() bool {
	return i.cfg.MemoryLimit > 0 && i.memory.created.Load() > i.percentOfLimit(growthPercent)
}

// checkMemoryIfGrown is what a request calls before it creates a series while hasGrown holds. However fast requests
// create series, they thus cannot outrun the periodic check, or a measurement that is in progress.
func (i *Ingester) checkMemoryIfGrown() {
	i.memory.mu.Lock()
	defer i.memory.mu.Unlock()
	if i.hasGrown() { // Another request may have checked meanwhile.
		i.checkMemoryLocked()
	}
}

func (i *Ingester) checkMemoryLocked() {
	i.memory.created.Store(0)
	i.collectIfDue()
	i.limitQueries()
	full := i.isMemoryFull()
	if full {
		i.memory.overShare.Store(new(i.tenantsOverShare()))
	}
	if full == i.memFull.Load() {
		return
	}

	// Writers that see memFull set use the reserve and memFullSince, so memFull changes last.
	i.memory.reserve.reset()
	i.memory.opened.reset()
	i.memFullSince.Store(i.now().UnixMilli())
	i.memFull.Store(full)
	h := i.opts.readHeap()
	log := i.log.With("heap_bytes", h.used, "live_bytes", h.live, "memory_limit", i.cfg.MemoryLimit)
	if full {
		log.Error("memory is full, rejecting new series")
		i.requestEvictions()
	} else {
		log.Info("memory is no longer full, accepting new series")
	}
}

// collectIfDue keeps the size of the live heap current while memory is full. A process that rejects its writes
// allocates so little that the runtime would take minutes to notice that memory has been freed.
func (i *Ingester) collectIfDue() {
	start := time.Now()
	if !i.memFull.Load() || !start.After(i.memory.collectAt) {
		return
	}
	i.opts.collectGarbage()
	i.memory.collectAt = start.Add(collectionPause * time.Since(start))
}

// limitQueries adjusts the queries' pool to what the rest of the process has left, once per GC cycle.
func (i *Ingester) limitQueries() {
	live := i.opts.readHeap().live
	if live == i.memory.lastLive { // Only a GC cycle changes live.
		return
	}
	i.memory.lastLive = live
	// The GC may have counted queries that have ended since, so subtract their peak rather than their current usage.
	withoutQueries := max(0, live-i.opts.Queries.ResetPeak())
	available := i.percentOfLimit(ceilingPercent) - withoutQueries
	i.opts.Queries.SetLimit(max(available, i.percentOfLimit(minQueryPercent)))
}

// isMemoryFull reports whether new series must be rejected. It measures the heap if cheap readings leave that open.
func (i *Ingester) isMemoryFull() bool {
	h := i.opts.readHeap()
	cached := i.opts.Queries.Cached()
	reserved := i.opts.Queries.Used()
	urgent := h.live > i.percentOfLimit(urgentPercent)
	if !i.memFull.Load() {
		suspect := urgent || h.used-cached-reserved > i.percentOfLimit(measurePercent)
		return suspect && i.heapExceeds(i.percentOfLimit(fullPercent))
	}

	recovered := i.percentOfLimit(recoveredPercent)
	switch {
	case h.live-cached <= recovered:
		return false // There is room even with the running queries.
	case reserved == 0:
		return true // There are no queries that could explain the excess.
	case time.Since(i.memory.measuredAt) < fullMeasureInterval:
		return true
	case urgent || h.live-cached-reserved <= recovered:
		// Either queries must be preempted, or they may explain the excess. Their reservations are only estimates.
		return i.heapExceeds(recovered)
	}
	return true
}

// heapExceeds reports whether the live heap exceeds bytes without queries and their caches. It drains the queries
// unless the answer is no even with them running.
func (i *Ingester) heapExceeds(bytes int64) bool {
	live, withoutQueries := i.measureHeap()
	urgent := live > i.percentOfLimit(urgentPercent)
	if withoutQueries > bytes || urgent {
		i.opts.Queries.Drain(urgent, func() {
			i.opts.collectGarbage() // What queries have left in a sync.Pool survives one cycle.
			_, withoutQueries = i.measureHeap()
		})
	}
	return withoutQueries > bytes
}

// measureHeap collects garbage, and returns the live bytes with and without the caches and reservations of queries.
func (i *Ingester) measureHeap() (live, withoutQueries int64) {
	i.opts.collectGarbage()
	live = i.opts.readHeap().live
	i.memory.measuredAt = time.Now()
	return live, live - i.opts.Queries.Cached() - i.opts.Queries.Used()
}
