// Package memory finds out whether the memory of an ingester's process is full, and limits the memory of its queries.
//
// Writes and queries share one heap, and writes have priority.
//
// Memory becomes full only on a measurement that was taken after draining the queries and collecting garbage, and that
// excludes their caches and reservations. Neither the garbage of queries nor inaccurate budgets therefore cause a write
// to be rejected. The exception is unreserved memory of a query that is still running a second after its preemption.
//
// A measurement is expensive, so Check polls the runtime's cheap statistics, and measures only when the statistics
// leave the answer open. Package admit decides what full memory refuses.
package memory

import (
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/varvedb/varve/ingester/admit"
	"github.com/varvedb/varve/pkg/budget"
)

// Thresholds in percent of the limit. The rest of the limit is for garbage, stacks and fragmentation.
const (
	measurePercent   = 80 // The heap is measured when it reaches this size, including garbage but excluding queries.
	fullPercent      = 70 // Memory becomes full when this much is live, excluding queries.
	recoveredPercent = 65 // Memory stays full until at most this much is live, excluding queries.
	tightPercent     = 78 // Full memory is tight while this much is live, excluding queries; see Tight.
	ceilingPercent   = 90 // Queries may use this much, less what the rest of the process uses.
	urgentPercent    = 95 // Large queries are preempted when this much is live in total.
	minQueryPercent  = 5  // Queries may always use this much.
	growthPercent    = 3  // Heads may grow by this much between two checks; see CheckIfGrown.
)

const (
	// fullMeasureInterval is the minimum time between measurements while memory is full, since they disturb queries.
	fullMeasureInterval = 30 * time.Second
	// collectionPause is the time between forced GC cycles while memory is full, as a multiple of their duration.
	collectionPause = 30
)

// Options holds the dependencies of a Monitor. All are required.
type Options struct {
	Limit          int64        // In bytes, or 0 for no limit.
	Queries        *budget.Pool // It is shrunk and drained in favor of writes.
	TenantSizes    func() []int64
	OnFull         func() // Called when memory becomes full.
	Now            func() time.Time
	Logger         *slog.Logger
	ReadHeap       func() budget.HeapStats
	CollectGarbage func()
}

// Monitor finds out whether the memory of the process is full. It is safe for concurrent use.
type Monitor struct {
	opts Options

	mu         sync.Mutex // Serializes Check, and guards the next three fields.
	lastLive   int64      // The HeapStats.Live that Check has last seen.
	measuredAt time.Time  // When measureHeap last ran.
	collectAt  time.Time  // When collectIfDue runs next.

	started   atomic.Bool
	full      atomic.Bool
	fullSince atomic.Int64 // When full last changed, in Unix ms.
	share     atomic.Int64 // See admit.Share. It is current while memory is full.

	heads    atomic.Int64 // The sum of all charges.
	grown    atomic.Int64 // The positive charges since the last check began.
	overhead atomic.Int64 // The live bytes beyond heads and the queries' caches; see noteCollection.

	withoutQueries atomic.Int64 // The live bytes of the last GC cycle, less the queries and their caches.

	evictions     atomic.Int64 // The evictions that are waiting, running or being measured.
	endEvictionMu sync.Mutex   // Serializes endEviction.
}

// New returns a monitor for an ingester that is starting.
func New(opts Options) *Monitor { return &Monitor{opts: opts} }

// FinishStart must be called once all tenants on disk have been loaded.
func (m *Monitor) FinishStart() {
	m.Check() // Only now can the share be computed from the sizes of all tenants.
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.Full() { // The level must include all that was loaded, or each restart would make room.
		m.measureHeap()
	}
	m.started.Store(true)
}

// Full reports whether memory is full.
func (m *Monitor) Full() bool { return m.full.Load() }

// Tight reports whether the heap has kept growing since memory became full, and is taking the room of queries.
func (m *Monitor) Tight() bool { return m.Full() && m.withoutQueries.Load() > m.percent(tightPercent) }

// State returns the input of an admission.
func (m *Monitor) State() admit.Memory {
	s := admit.Memory{Limit: m.opts.Limit, Starting: !m.started.Load(), Evicting: m.evictions.Load() > 0, Full: m.Full()}
	if s.Full {
		s.FullFor = m.opts.Now().Sub(time.UnixMilli(m.fullSince.Load()))
		s.Level = m.level()
		s.Share = m.share.Load()
	}
	return s
}

// Charge accounts for the approximate bytes by which a head has grown, or has shrunk if they are negative.
func (m *Monitor) Charge(bytes int64) {
	m.heads.Add(bytes)
	m.grown.Add(max(0, bytes))
}

// level estimates the live bytes without the queries' caches. Unlike the runtime's figure, it follows each new series.
func (m *Monitor) level() int64 { return m.heads.Load() + m.overhead.Load() }

// noteCollection corrects the level by the result of a GC cycle. While memory is full, it only lowers the level. The
// chunks of existing series keep growing, and the chunks of a flood must not take the room of priority metrics.
func (m *Monitor) noteCollection(live int64) {
	overhead := live - m.opts.Queries.Cached() - m.heads.Load()
	if m.Full() && m.started.Load() {
		overhead = min(overhead, m.overhead.Load())
	}
	m.overhead.Store(overhead)
}

func (m *Monitor) percent(percent int64) int64 {
	return int64(float64(m.opts.Limit) * float64(percent) / 100)
}

// Check updates Full and the memory limit of queries. It must be called several times a second.
func (m *Monitor) Check() {
	if m.opts.Limit == 0 {
		return
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.checkLocked()
}

// HasGrown reports whether the heads have grown by growthPercent since the last check began.
func (m *Monitor) HasGrown() bool {
	return m.opts.Limit > 0 && m.grown.Load() > m.percent(growthPercent)
}

// CheckIfGrown is what a request calls before it creates a series while HasGrown holds. However fast requests create
// series, the requests thus cannot outrun the periodic check, or a measurement that is in progress.
func (m *Monitor) CheckIfGrown() {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.HasGrown() { // Another request may have checked meanwhile.
		m.checkLocked()
	}
}

func (m *Monitor) checkLocked() {
	m.grown.Store(0)
	m.collectIfDue()
	if live := m.opts.ReadHeap().Live; live != m.lastLive { // Only a GC cycle changes it.
		m.lastLive = live
		m.noteCollection(live)
		m.limitQueries(live)
	}
	full := m.isFull()
	if full {
		m.share.Store(admit.Share(m.opts.TenantSizes()))
	}
	if full == m.Full() {
		return
	}

	m.fullSince.Store(m.opts.Now().UnixMilli())
	m.full.Store(full) // Last, because writers that see full set use the other fields.
	h := m.opts.ReadHeap()
	log := m.opts.Logger.With("heap_bytes", h.Used, "live_bytes", h.Live, "memory_limit", m.opts.Limit)
	if full {
		log.Error("memory is full, rejecting new series")
		m.opts.OnFull()
	} else {
		log.Info("memory is no longer full, accepting new series")
	}
}

// collectIfDue keeps the size of the live heap current while memory is full. A process that rejects its writes
// allocates so little that the runtime would take minutes to notice that memory has been freed.
func (m *Monitor) collectIfDue() {
	start := time.Now()
	if !m.Full() || !start.After(m.collectAt) {
		return
	}
	m.opts.CollectGarbage()
	m.collectAt = start.Add(collectionPause * time.Since(start))
}

// limitQueries adjusts the queries' pool to what the rest of the process has left after a GC cycle.
func (m *Monitor) limitQueries(live int64) {
	// The GC may have counted queries that have ended since, so subtract their peak rather than their current usage.
	withoutQueries := max(0, live-m.opts.Queries.ResetPeak())
	m.withoutQueries.Store(withoutQueries - m.opts.Queries.Cached())
	available := m.percent(ceilingPercent) - withoutQueries
	m.opts.Queries.SetLimit(max(available, m.percent(minQueryPercent)))
}

// isFull reports whether new series must be rejected. It measures the heap if cheap readings leave the answer open.
func (m *Monitor) isFull() bool {
	h := m.opts.ReadHeap()
	cached := m.opts.Queries.Cached()
	reserved := m.opts.Queries.Used()
	urgent := h.Live > m.percent(urgentPercent)
	if !m.Full() {
		mayBeFull := m.level()-reserved > m.percent(fullPercent) // A flood can grow with little garbage.
		suspect := urgent || mayBeFull || h.Used-cached-reserved > m.percent(measurePercent)
		return suspect && m.heapExceeds(m.percent(fullPercent))
	}

	recovered := m.percent(recoveredPercent)
	switch {
	case h.Live-cached <= recovered:
		return false // There is room even with the running queries.
	case reserved == 0:
		return true // There are no queries that could explain the excess.
	case time.Since(m.measuredAt) < fullMeasureInterval:
		return true
	case urgent || h.Live-cached-reserved <= recovered:
		// Either queries must be preempted, or their memory may explain the excess. Their reservations are only estimates.
		return m.heapExceeds(recovered)
	}
	return true
}

// heapExceeds reports whether the live heap exceeds bytes without queries and their caches. It drains the queries
// unless the answer is no even with them running.
func (m *Monitor) heapExceeds(bytes int64) bool {
	live, withoutQueries := m.measureHeap()
	urgent := live > m.percent(urgentPercent)
	if withoutQueries > bytes || urgent {
		m.opts.Queries.Drain(urgent, func() {
			m.opts.CollectGarbage() // What queries have left in a sync.Pool survives one cycle.
			live, withoutQueries = m.measureHeap()
			// The GPU model's queries may still be running, and must not take the room of a new fault's series.
			m.noteCollection(live - m.opts.Queries.Used())
		})
	}
	return withoutQueries > bytes
}

// measureHeap collects garbage, and returns the live bytes with and without the caches and reservations of queries.
func (m *Monitor) measureHeap() (live, withoutQueries int64) {
	m.opts.CollectGarbage()
	live = m.opts.ReadHeap().Live
	m.measuredAt = time.Now()
	m.noteCollection(live)
	return live, live - m.opts.Queries.Cached() - m.opts.Queries.Used()
}

// BeginEviction keeps refusals for lack of memory retryable until end is called.
func (m *Monitor) BeginEviction() (end func()) {
	m.evictions.Add(1)
	return m.endEviction
}

// endEviction counts an eviction as finished. The last eviction to finish first measures the effect of all evictions,
// because refusals for lack of memory may become permanent afterward.
func (m *Monitor) endEviction() {
	m.endEvictionMu.Lock()
	defer m.endEvictionMu.Unlock()
	if m.evictions.Load() == 1 && m.Full() {
		m.opts.CollectGarbage() // Twice, because buffers in a sync.Pool survive one cycle.
		m.opts.CollectGarbage()
		m.Check()
	}
	m.evictions.Add(-1)
}
