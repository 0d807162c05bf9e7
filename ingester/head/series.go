package head

import (
	"math"
	"sync"

	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/blocks/dedup"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/invariants"
)

// Series is a series in the head. There are tens of millions, so the struct is kept to 128 bytes.
type Series struct {
	id     uint64
	set    *labelSet
	metric *metric

	mu sync.Mutex // Guards the fields below.
	// pace holds the newest timestamp, and how regularly the samples before it are spaced, for the deduplication of HA
	// pairs. Whatever inserts or removes older samples must call pace.Forget.
	//
	// INVARIANT: Neither memory nor a chunk file has a sample after pace.Last. A sample up to that time is late.
	pace dedup.Pace
	sums hourSums // Whatever removes samples or moves pace.Last without appending must call forgetSums.
	// freeUntil spares samples that are in order a search for duplicates. It is math.MaxInt64 unless the series is
	// filling in time ranges that blocks already cover, or has yet to find out.
	//
	// INVARIANT: No block has a sample of the series after pace.Last and before freeUntil.
	freeUntil int64
	stale     bool // The sample at pace.Last is a stale marker.
	removed   bool // The series has left the head. Another series may have the same labels by now.
	// filed is the number of the last checkpoint that has moved chunks from closed to its chunk file. Readers ignore
	// later chunk files, because any chunks of the series in those files are still in closed.
	filed uint32

	open   *chunkBuilder // Has the sample at pace.Last, or is nil.
	closed chunkList     // Only appended to or replaced, so a copy of the slice can be read without the lock.
	late   *lateSamples  // Nil if there are none.
}

func newSeries(id uint64, set *labelSet, m *metric) *Series {
	return &Series{id: id, set: set, metric: m, pace: dedup.EmptyPace(), freeUntil: math.MinInt64}
}

// ID returns a nonzero number that identifies the series, and no other, until the head is closed.
func (s *Series) ID() uint64 { return s.id }

// Name returns the labels. Series that differ only in the metric name have the same Name.Set.
func (s *Series) Name() source.Name { return source.Name{Metric: s.metric.name, Set: &s.set.LabelSet} }

// Last returns the newest timestamp in Unix ms, or math.MinInt64, and whether that sample is a stale marker.
func (s *Series) Last() (t int64, stale bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.pace.Last, s.stale
}

// Pace describes the newest samples that the series has in the head.
func (s *Series) Pace() dedup.Tail {
	s.mu.Lock()
	defer s.mu.Unlock()
	return dedup.Tail{Pace: s.pace, Stale: s.stale}
}

// NumChunks returns the number of chunks in memory.
func (s *Series) NumChunks() (n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for range s.chunksInMemory {
		n++
	}
	return n
}

// The methods below require s.mu.

// inMemory reports whether the series has any samples in memory.
func (s *Series) inMemory() bool { return s.open != nil || len(s.closed) > 0 || s.late != nil }

// chunksInMemory yields the closed chunks, and then the open one.
func (s *Series) chunksInMemory(yield func(chunk) bool) {
	for c := range s.closed.all {
		if !yield(c) {
			return
		}
	}
	if s.open != nil {
		yield(s.open.chunk())
	}
}

// checkLast checks that no chunk in memory has a sample after pace.Last.
func (s *Series) checkLast() {
	for c := range s.chunksInMemory {
		if c.times.Max > s.pace.Last {
			invariants.Failf("series %d has a sample at %d, after its last one at %d", s.id, c.times.Max, s.pace.Last)
		}
	}
}

// lastEncoding returns the encoding of the open chunk, or EncNone.
func (s *Series) lastEncoding() chunkenc.Encoding {
	if s.open == nil {
		return chunkenc.EncNone
	}
	return s.open.chunk().encoding
}

// appendInOrder adds a sample after pace.Last, and returns the size of the chunk that this has closed, if any.
// The caller must update s.stale afterward.
func (s *Series) appendInOrder(sample *Sample, chunkRange int64) (bytes int) {
	if s.open == nil {
		s.open = new(chunkBuilder)
	}
	before := len(s.closed)
	s.closed = s.open.add(s.closed, sample, chunkRange)
	s.pace.Add(sample.T, s.stale)
	return len(s.closed) - before
}

// forgetFreeRanges makes the next samples search for duplicates.
// It is needed when blocks may have samples in the ranges that were known to be free: after a WAL replay, and when a
// cut moves pace.Last back.
func (s *Series) forgetFreeRanges() {
	s.freeUntil = math.MinInt64
	if s.late != nil {
		s.late.free = emptyRange()
	}
}

// seal moves the late samples to closed, and also the open chunk if it starts before the given time.
func (s *Series) seal(before, chunkRange int64) {
	if s.late != nil {
		s.closed = encodeSamples(s.closed, s.late.addScattered(s.late.sorted, AllTime()), chunkRange)
		s.late = nil
	}
	if s.open != nil && s.open.minTime < before {
		s.closed = s.open.close(s.closed)
		s.open = nil
	}
}

// setStale sets s.stale. The caller must hold s.mu.
func (h *Head) setStale(s *Series, stale bool) {
	if stale == s.stale {
		return
	}
	s.stale = stale
	if stale {
		h.numStale.Add(1)
	} else {
		h.numStale.Add(-1)
	}
}
