// Package head stores recent samples until they are cut into TSDB blocks, and keeps track of those blocks. Unlike
// Prometheus' head, it stores and indexes each label set once, however many metrics share it. It knows nothing about
// tenants, clusters or buckets, reads no clock, and does no background work.
//
// A sample passes through three places:
//
//	Appender        Checkpoint               Cut
//	---------> memory ------> chunk file ---------> TSDB block
//	         (and the WAL)
//
// The package maintains these invariants:
//
//   - A series has one value per timestamp, in all three places together. Replay can therefore apply samples in any
//     order and more than once, so appenders need not log in the order in which they append.
//   - A sample is readable and durable in the next place before it leaves the previous one.
//   - The newest checkpoint, the chunk files that it lists, the WALs since then and the blocks have every committed
//     sample, after a power cut up to the last [Head.Sync]. Nothing else is read by Open, whether or not the
//     head was closed.
//   - Damage is reported before its evidence is deleted.
//
// In this package, a checkpoint is always a head checkpoint; see [Head.Checkpoint]. An inventory is the head's part of
// the ingester's disk inventory; see [Inventory].
//
// See docs/design/head.md.
package head

import (
	"log/slog"
	"math"
	"sync"
	"sync/atomic"

	"github.com/oklog/ulid/v2"
	"golang.org/x/sync/semaphore"
)

// Options configures a Head. All functions are optional.
type Options struct {
	// ChunkRange is the width in ms of the aligned time ranges at whose ends chunks are closed. Heads that receive the
	// same samples thus have the same chunks.
	ChunkRange int64
	// HostCrashed tells Open that writes which were not synced may have been lost.
	HostCrashed bool
	// Expected is the latest Inventory that the caller has kept. Open reports as damage whatever it lists and the files
	// lack.
	Expected Inventory
	// SegmentSize limits the size of a block's chunk files in bytes. TSDB preallocates them. 0 selects its default.
	SegmentSize int64
	// MaxBlocks is the number of blocks at which a cut stops with an error, or 0. A single request can have samples for
	// more blocks than a process can map.
	MaxBlocks int
	Logger    *slog.Logger

	// OnSeries is called when a series enters the head (delta 1), also during Open, or leaves it (delta -1). bytes is
	// the memory of the labels that enter or leave with it, and total is the new size of its metric. Calls do not
	// overlap, and must not use the head.
	OnSeries func(s *Series, delta, bytes int, total MetricSize)
	// OnDamage is called for each damaged file. If it fails, so does the operation that has found the damage.
	OnDamage func(Damage) error
	// OnCut is called before the head drops samples that a cut has written to blocks. If the call fails, the samples stay
	// in the head.
	OnCut func() error
	// OnBlockError is called when an append fails to read a block.
	OnBlockError func(ulid.ULID, error)
	// Intercept wraps each file operation and each call into TSDB that touches files, so that tests can inject faults.
	Intercept func(op, path string, do func() error) error
}

// Damage describes a file that is missing, truncated or corrupt.
type Damage struct {
	Path string
	// Bytes is how much of the file is unreadable, if that is known.
	Bytes int64
	// Torn is set if a crash explains the damage, such as an incomplete record at the end of a WAL.
	Torn bool
	// Lost covers the synced samples that may be gone. It is empty if there are none. An unknown bound is
	// math.MinInt64 or math.MaxInt64.
	Lost Range
}

// Head is the head and the blocks in one directory. It is safe for concurrent use.
//
// Lock order: cutMu, checkpointMu or blocksMu, barrier, index.mu or Series.mu, mu, wal.mu, wal.queueMu.
type Head struct {
	opts Options
	fs   fileSystem

	index    *seriesIndex
	numStale atomic.Int64
	numIdle  atomic.Int64
	// idleBefore is the time of the last call to MarkIdle. Older samples leave a series idle.
	idleBefore atomic.Int64

	searchCache searchCache

	cutMu *semaphore.Weighted // Serializes cuts. They take minutes, so the wait can be canceled.

	blocksMu     sync.Mutex // Serializes changes to the list of blocks.
	checkpointMu sync.Mutex // Serializes checkpoints, changes to the list of chunk files and the removal of series.
	covered      *coverage  // Guarded by checkpointMu. Nil unless a cut has written a block since the last checkpoint.

	// barrier is read-locked by each Appender. An appender thus sees the same WAL, chunk files and blocks throughout,
	// and none of its series is removed.
	barrier sync.RWMutex
	waiting atomic.Int32 // The callers of pauseAppends that do not have the barrier yet.

	mu sync.Mutex // Guards the fields below.
	// Changing the next three fields also takes the barrier, so either lock suffices to read them. checkpointMu also
	// suffices to read wal and files, and blocksMu to read blocks. The slices are immutable.
	wal    *wal
	files  []*chunkFile  // Oldest first.
	blocks []*localBlock // By minimum time.

	lastView uint32 // See View.serial.

	views   map[*View]struct{}
	recent  buffered // What was appended since the current WAL was started.
	earlier buffered // What else is in memory.
	newest  int64    // See Stats.Newest.
	changed bool     // See Stats.Changed.
	suspect bool     // A read has found a damaged chunk file.
	repairs uint64   // See View.Repairs.
	walErr  error    // See Err.

	// unverified has the chunk files that Open has found, until Verify has read them.
	//
	// INVARIANT: None of them has been dropped, because a cut verifies them first.
	unverified []*chunkFile

	closingWAL     *wal // The previous WAL, until it has been synced or walErr is set.
	lastCheckpoint uint32
	earlierWALs    map[uint32]uint64 // Inventory.Records, without the current WAL.
	closed         bool
}

// buffered describes samples in memory.
type buffered struct {
	times Range
	bytes int64 // The size of closed chunks and late samples.
}

func nothingBuffered() buffered { return buffered{times: emptyRange()} }

func (b *buffered) add(o buffered) {
	b.times = b.times.union(o.times)
	b.bytes += o.bytes
}

// Stats describes the state of a head.
type Stats struct {
	// Times covers the committed samples that have not been cut yet.
	Times Range
	// Newest is the newest timestamp that the head or a block has had since Open, or math.MinInt64.
	Newest int64
	// BufferedBytes approximates the memory that a checkpoint would free.
	BufferedBytes int64
	// Changed is set if a checkpoint would differ from the last one.
	Changed bool
	// NeedsRepair is set if appends or reads are failing, and a checkpoint would help.
	NeedsRepair bool
	Unverified  bool // Verify has files to read.
	Files       int  // The number of chunk files.
	Blocks      int
}

// Stats returns the current state.
func (h *Head) Stats() Stats {
	h.mu.Lock()
	defer h.mu.Unlock()
	return Stats{
		Newest:        h.newest,
		Files:         len(h.files),
		Times:         h.times(),
		BufferedBytes: h.earlier.bytes + h.recent.bytes,
		Changed:       h.changed,
		NeedsRepair:   h.suspect || h.walErr != nil,
		Unverified:    len(h.unverified) > 0,
		Blocks:        len(h.blocks),
	}
}

// times returns Stats.Times. The caller must hold mu.
func (h *Head) times() Range {
	times := h.earlier.times.union(h.recent.times)
	for _, f := range h.files {
		times = times.union(f.times())
	}
	return times
}

// FilesBefore returns the number of chunk files that have samples before t (Unix ms).
func (h *Head) FilesBefore(t int64) (n int) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, f := range h.files {
		if f.times().Min < t {
			n++
		}
	}
	return n
}

// NumSeries returns the number of series in the head.
func (h *Head) NumSeries() uint64 { return uint64(h.index.numSeries.Load()) }

// NumLabelNames returns the number of distinct label names in the head, other than that of the metric name.
func (h *Head) NumLabelNames() int { return int(h.index.postings.numNames.Load()) }

// HasLabelName reports whether NumLabelNames counts the given name.
func (h *Head) HasLabelName(name string) bool { return h.index.hasLabelName(name) }

// NumStaleSeries returns the number of series that end in a stale marker.
func (h *Head) NumStaleSeries() uint64 { return uint64(h.numStale.Load()) }

// NumInactiveSeries returns the number of series that end in a stale marker, or that MarkIdle has marked.
func (h *Head) NumInactiveSeries() uint64 { return uint64(h.numStale.Load() + h.numIdle.Load()) }

// MarkIdle marks a series as idle if its last sample is before the given time, and is no stale marker. It reports
// whether the series is idle. The mark lasts until a sample from that time on arrives, or the head is closed.
func (h *Head) MarkIdle(s *Series, before int64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.pace.Last < before && !s.stale && !s.removed {
		h.idleBefore.Store(before)
		h.setInactive(s, false, true)
	}
	return s.idle
}

// Err returns the error of a failed write or sync of the WAL. Memory may then have series that the WAL lacks, so
// commits fail until a checkpoint has succeeded.
func (h *Head) Err() error {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.walErr
}

// WaitForAppenders returns once all appenders that were begun before the call have ended.
func (h *Head) WaitForAppenders() { h.betweenAppends(func() {}) }

// pauseAppends locks the barrier. While it waits, Appender.Awaited tells long requests to commit early.
func (h *Head) pauseAppends() {
	h.waiting.Add(1)
	defer h.waiting.Add(-1)
	h.barrier.Lock()
}

// betweenAppends calls change with mu held, at a moment without appenders.
func (h *Head) betweenAppends(change func()) {
	h.pauseAppends()
	defer h.barrier.Unlock()
	h.mu.Lock()
	defer h.mu.Unlock()
	change()
	h.searchCache.clear()
}

// Close syncs the WAL and releases all files. No other calls may be in progress or follow, except to read the chunks
// of an open view, to close it, and to take the Inventory.
func (h *Head) Close() error {
	h.mu.Lock()
	h.closed = true
	h.mu.Unlock()
	for _, f := range h.files {
		f.refs.release()
	}
	for _, b := range h.blocks {
		b.refs.release()
	}
	if h.wal == nil { // Open has failed.
		return nil
	}
	return h.wal.close()
}

// Range is an inclusive time range in Unix ms.
type Range struct{ Min, Max int64 }

// AllTime returns the range that contains every timestamp.
func AllTime() Range { return Range{math.MinInt64, math.MaxInt64} }

// emptyRange returns the range whose union with any other range is that other range.
func emptyRange() Range { return Range{math.MaxInt64, math.MinInt64} }

// Empty reports whether r contains no timestamp.
func (r Range) Empty() bool { return r.Min > r.Max }

// Overlaps reports whether r and o have a timestamp in common.
func (r Range) Overlaps(o Range) bool { return max(r.Min, o.Min) <= min(r.Max, o.Max) }

func (r Range) contains(t int64) bool { return r.Min <= t && t <= r.Max }

func (r Range) union(o Range) Range { return Range{min(r.Min, o.Min), max(r.Max, o.Max)} }

// AlignDown returns the largest multiple of width that does not exceed t.
func AlignDown(t, width int64) int64 {
	offset := t % width
	if offset < 0 {
		offset += width
	}
	return t - offset
}

// Before returns t-d for a duration d that is not negative, or math.MinInt64 if that would overflow.
func Before(t, d int64) int64 { return max(t, math.MinInt64+d) - d }
