package head

import (
	"math"
	"sync"

	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/blocks/dedup"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/invariants"
)

// Series is a series in the head. There are tens of millions, so the struct is kept to 112 bytes.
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
	// INVARIANT: A series has at most one open chunk, here or in extra, and that has the sample at pace.Last.
	floats floatEncoder
	buf    buffer       // The closed chunks, and the bytes of floats.
	extra  *seriesExtra // Nil for most series.
	// filed is the number of the last checkpoint that has moved closed chunks to its chunk file. Readers ignore later
	// chunk files, because any chunks of the series in those files are still in buf.
	filed       uint32
	stale       bool // The sample at pace.Last is a stale marker.
	removed     bool // The series has left the head. Another series may have the same labels by now.
	freeForever bool // See freeUntil.
	idle        bool // See Head.MarkIdle.
}

// seriesExtra holds what few series need. A checkpoint frees it once it is empty.
type seriesExtra struct {
	histograms chunkBuilder // The open chunk, if that has histograms.
	late       *lateSamples // Nil if there are none.
	freeUntil  int64        // See Series.freeUntil. It is math.MinInt64 if Series.freeForever is set.
}

func newSeries(id uint64, set *labelSet, m *metric) *Series {
	return &Series{id: id, set: set, metric: m, pace: dedup.EmptyPace()}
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

// IsZero reports whether the newest value is 0, a stale marker or unknown, as it is once its chunk is closed.
func (s *Series) IsZero() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.floats.value == 0 || s.stale
}

// IsInactive reports whether Head.NumInactiveSeries counts the series.
func (s *Series) IsInactive() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.stale || s.idle
}

// NumChunks returns the number of chunks in memory.
func (s *Series) NumChunks() (n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for range s.chunkTimes {
		n++
	}
	return n
}

// The methods below require s.mu.

func (s *Series) needExtra() *seriesExtra {
	if s.extra == nil {
		s.extra = &seriesExtra{freeUntil: math.MinInt64}
	}
	return s.extra
}

// late returns the late samples, or nil.
func (s *Series) late() *lateSamples {
	if s.extra == nil {
		return nil
	}
	return s.extra.late
}

// freeUntil spares samples that are in order a search for duplicates. It is math.MaxInt64 unless the series is filling
// in time ranges that blocks already cover, or has yet to find out.
//
// INVARIANT: No block has a sample of the series after pace.Last and before freeUntil.
func (s *Series) freeUntil() int64 {
	switch {
	case s.freeForever:
		return math.MaxInt64
	case s.extra != nil:
		return s.extra.freeUntil
	default:
		return math.MinInt64
	}
}

func (s *Series) setFreeUntil(t int64) {
	s.freeForever = t == math.MaxInt64
	if !s.freeForever && t != math.MinInt64 {
		s.needExtra().freeUntil = t
	} else if s.extra != nil {
		s.extra.freeUntil = math.MinInt64
	}
}

func (s *Series) hasOpenFloats() bool { return s.floats.samples > 0 }

func (s *Series) hasOpenHistograms() bool { return s.extra != nil && s.extra.histograms.app != nil }

func (s *Series) hasOpen() bool { return s.hasOpenFloats() || s.hasOpenHistograms() }

// openTimes returns the times of the open chunk, which must exist.
func (s *Series) openTimes() Range {
	if s.hasOpenFloats() {
		return s.floatTimes()
	}
	return s.extra.histograms.times()
}

// openChunk returns the open chunk, which must exist. It is valid until the series or scratch changes.
func (s *Series) openChunk(scratch *[maxSteadyBytes]byte) chunk {
	if s.hasOpenFloats() {
		return s.floatChunk(scratch)
	}
	return s.extra.histograms.chunk()
}

// closeOpen closes the open chunk, if any.
func (s *Series) closeOpen() {
	if s.hasOpenFloats() {
		s.closeFloats()
	} else if s.hasOpenHistograms() {
		s.buf.appendClosed(s.extra.histograms.close(nil))
	}
}

// inMemory reports whether the series has any samples in memory.
func (s *Series) inMemory() bool { return s.hasOpen() || len(s.buf.closed()) > 0 || s.late() != nil }

// chunkTimes yields the times of the closed chunks, and then of the open one.
func (s *Series) chunkTimes(yield func(Range) bool) {
	for c := range s.buf.closed().all {
		if !yield(c.times) {
			return
		}
	}
	if s.hasOpen() {
		yield(s.openTimes())
	}
}

// checkLast checks that no chunk in memory has a sample after pace.Last.
func (s *Series) checkLast() {
	for times := range s.chunkTimes {
		if times.Max > s.pace.Last {
			invariants.Failf("series %d has a sample at %d, after its last one at %d", s.id, times.Max, s.pace.Last)
		}
	}
}

// histogramEncoding returns the encoding of the open chunk if that has histograms, and otherwise EncNone.
func (s *Series) histogramEncoding() chunkenc.Encoding {
	if !s.hasOpenHistograms() {
		return chunkenc.EncNone
	}
	return s.extra.histograms.chunk().encoding
}

// appendInOrder adds a sample after pace.Last, and returns the size of the chunk that this has closed, if any.
// The caller must update s.stale afterward.
func (s *Series) appendInOrder(sample *Sample, chunkRange int64) (bytes int) {
	before := len(s.buf.closed())
	if sample.valueType() == chunkenc.ValFloat {
		if !s.hasOpenFloats() || !s.floatsFit(sample.T, chunkRange) {
			s.closeOpen()
		}
		s.appendFloat(sample)
	} else {
		if s.hasOpenFloats() {
			s.closeFloats()
		}
		s.buf.appendClosed(s.needExtra().histograms.add(nil, sample, chunkRange))
	}
	s.pace.Add(sample.T, s.stale)
	return len(s.buf.closed()) - before
}

// forgetFreeRanges makes the next samples search for duplicates.
// It is needed when blocks may have samples in the ranges that were known to be free: after a WAL replay, and when a
// cut moves pace.Last back.
func (s *Series) forgetFreeRanges() {
	s.setFreeUntil(math.MinInt64)
	if l := s.late(); l != nil {
		l.free = emptyRange()
	}
}

// seal encodes the late samples as closed chunks, and closes the open chunk if it starts before the given time.
func (s *Series) seal(before, chunkRange int64) {
	if l := s.late(); l != nil {
		s.buf.appendClosed(encodeSamples(nil, l.addScattered(l.sorted, AllTime()), chunkRange))
		s.extra.late = nil
	}
	if s.hasOpen() && s.openTimes().Min < before {
		s.closeOpen()
	}
	if s.extra != nil && !s.hasOpenHistograms() && s.extra.freeUntil == math.MinInt64 {
		s.extra = nil
	}
}

// setStale sets s.stale, and leaves the series not idle. The caller must hold s.mu.
func (h *Head) setStale(s *Series, stale bool) {
	if stale != s.stale || s.idle {
		h.setInactive(s, stale, false)
	}
}

// staysIdle reports whether a series is idle, and a sample is too old to change that. The caller must hold s.mu.
func (h *Head) staysIdle(s *Series, sample *Sample) bool {
	return s.idle && sample.T < h.idleBefore.Load() && !sample.IsStale()
}

// setInactive keeps the head's counts in step with a series. The caller must hold s.mu.
func (h *Head) setInactive(s *Series, stale, idle bool) {
	count := func(delta int64) {
		if s.stale {
			h.numStale.Add(delta)
		}
		if s.idle {
			h.numIdle.Add(delta)
		}
	}
	count(-1)
	s.stale, s.idle = stale, idle
	count(1)
}
