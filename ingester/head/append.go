package head

import (
	"context"
	"fmt"
	"math"
	"slices"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/series"
)

// Appender adds the samples of one request. They are visible at once, and durable once Commit and then [Head.Sync]
// have succeeded. There is no rollback. An Appender is not safe for concurrent use, but several can run in parallel,
// even for the same series. The zero value is ready for Begin, and can be reused after Commit.
type Appender struct {
	ctx    context.Context
	head   *Head // Nil unless the appender has begun.
	added  buffered
	record sampleRecord
	finder finder
}

// Begin starts a request. Checkpoints and cuts wait for it, so the caller must call Commit soon, and must not begin
// another appender or call methods of h that change it meanwhile. ctx limits the search for duplicates.
func (a *Appender) Begin(ctx context.Context, h *Head) {
	h.barrier.RLock()
	a.ctx = ctx
	a.head = h
	a.added = nothingBuffered()
	a.record.reset()
}

// Awaited reports whether something is waiting for the appender to end, and is holding up new ones. A long request
// should then commit, and begin again.
func (a *Appender) Awaited() bool { return a.head.waiting.Load() > 0 }

// ByID returns the series with the given ID, or nil if it has left the head. Like all series that an appender returns,
// it can be appended to only until Commit.
func (a *Appender) ByID(id uint64) *Series { return a.head.index.series.get(id) }

// ByLabels returns the series with the given canonical labels, or nil.
func (a *Appender) ByLabels(ls series.LabelBytes) *Series { return a.head.index.lookup(ls) }

// GetOrCreate is like ByLabels, but creates a missing series. ls must have a metric name, and is not retained.
func (a *Appender) GetOrCreate(ls series.LabelBytes) *Series {
	return a.head.index.getOrCreate(ls, a.head.wal)
}

// Outcome says how a sample has been stored.
type Outcome int

// The outcomes of Append.
const (
	InOrder   Outcome = iota // It is the newest of its series.
	Late                     // Its series has a newer one.
	Duplicate                // It was already there.
	Withheld                 // It has not been stored; see AppendUnlessReviving.
)

// ConflictError means that a series has another value at the timestamp of a sample.
type ConflictError struct{ Stored Sample }

func (e *ConflictError) Error() string {
	return fmt.Sprintf("series already has the value %s at %d", &e.Stored, e.Stored.T)
}

// Append adds a sample, whose timestamp must be within ±2^61 and whose histogram must be valid. Append does not retain
// the sample, but may change it into an equivalent one. It returns a *ConflictError if the head or a block has another
// value for the timestamp. Any other error means that the head and the blocks could not be searched.
func (a *Appender) Append(s *Series, sample *Sample) (Outcome, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return a.appendLocked(s, sample)
}

// AppendUnlessReviving is like Append, but withholds a sample that would make a stale or idle series active again.
func (a *Appender) AppendUnlessReviving(s *Series, sample *Sample) (Outcome, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	isInactive := s.stale || s.idle
	if isInactive && sample.T > s.pace.Last && !sample.IsStale() && !a.head.staysIdle(s, sample) {
		return Withheld, nil
	}
	return a.appendLocked(s, sample)
}

func (a *Appender) appendLocked(s *Series, sample *Sample) (Outcome, error) {
	if value.IsStaleNaN(sample.V) {
		convertStalenessMarker(sample, s.histogramEncoding())
	}
	outcome, inMemory, err := a.store(s, sample)
	// A duplicate is logged too, because the appender that has stored the original may never commit or sync.
	if inMemory {
		a.record.add(s.id, sample)
	}
	return outcome, err
}

// InBlocks reports whether a block has the given sample of a series that is not in the head. Its errors are those of
// Append.
func (a *Appender) InBlocks(ls series.LabelBytes, sample *Sample) (bool, error) {
	coversSample := func(b *localBlock) bool { return b.times().contains(sample.T) }
	// This needs no h.mu: the blocks cannot change while an appender holds the barrier.
	if !slices.ContainsFunc(a.head.blocks, coversSample) {
		return false, nil
	}

	// The finder takes a series. This placeholder has no samples in the head, so only the blocks are searched.
	name, key := source.Split(ls)
	absent := newSeries(0, &labelSet{LabelSet: source.NewLabelSet(key)}, &metric{name: name})
	found, err := a.finder.compare(a.ctx, a.head, absent, sample)
	return found.stored != nil && !found.inMemory, err
}

// convertStalenessMarker gives a marker the type of the samples that it follows, as Prometheus does. Senders write all
// markers as floats, which would make a series of histograms look like a mixed one.
func convertStalenessMarker(marker *Sample, last chunkenc.Encoding) {
	switch last {
	case chunkenc.EncHistogramST:
		marker.H = &histogram.Histogram{Sum: marker.V}
	case chunkenc.EncFloatHistogramST:
		marker.FH = &histogram.FloatHistogram{Sum: marker.V}
	}
}

// store adds a sample without logging it, and reports whether it is now in memory. The caller must hold s.mu.
//
// Searching for a duplicate is expensive, so a series remembers how far the last search has found the series free of
// samples. If it has samples at 10 and 50, storing a sample at 20 takes a search, but then storing 30 and 40 takes no
// search.
func (a *Appender) store(s *Series, sample *Sample) (_ Outcome, inMemory bool, _ error) {
	t := sample.T
	freeUntil := s.knownFreeUntil(t)
	if t >= freeUntil {
		found, err := a.finder.compare(a.ctx, a.head, s, sample)
		if err != nil {
			return 0, false, err
		}
		if found.stored != nil {
			if found.inMemory { // Append logs it again, so the times of the record must cover it.
				a.added.add(buffered{times: Range{t, t}})
			}
			return Duplicate, found.inMemory, nil
		}
		freeUntil = found.freeUntil
	}

	s.sums.add(sample, s.pace.Last)
	// The head has no sample of the series after pace.Last, but a block may; see Series.freeUntil.
	if t <= s.pace.Last {
		s.insertLate(sample, freeUntil, a.head.opts.ChunkRange)
		a.added.add(buffered{times: Range{t, t}, bytes: int64(sample.Size())})
		return Late, true, nil
	}
	closedBytes := s.appendInOrder(sample, a.head.opts.ChunkRange)
	s.setFreeUntil(freeUntil)
	if !a.head.staysIdle(s, sample) {
		a.head.setStale(s, sample.IsStale())
	}
	a.added.add(buffered{times: Range{t, t}, bytes: int64(closedBytes)})
	return InOrder, true, nil
}

// knownFreeUntil returns the exclusive end of a range from t on in which the series is known to have no samples. If
// there is no such range, the result does not exceed t. The caller must hold s.mu.
func (s *Series) knownFreeUntil(t int64) int64 {
	switch {
	case t > s.pace.Last:
		return s.freeUntil()
	case s.late().knownFree(t):
		return s.late().free.Max + 1
	default:
		return math.MinInt64
	}
}

// Commit logs the samples and ends the request. If it fails, they stay visible, but may not survive a crash. It does
// nothing if the request has already ended.
func (a *Appender) Commit() error {
	h := a.head
	if h == nil {
		return nil
	}
	defer h.barrier.RUnlock()
	a.head = nil
	a.ctx = nil
	a.finder = finder{}

	err := a.log(h)

	h.mu.Lock()
	defer h.mu.Unlock()
	h.recent.add(a.added)
	h.newest = max(h.newest, a.added.times.Max)
	h.changed = true
	if h.walErr == nil {
		h.walErr = err
	}
	return err
}

// log writes the request to the WAL of h. The caller must hold the barrier.
func (a *Appender) log(h *Head) error {
	if err := h.Err(); err != nil {
		// Log no samples, but still the definitions of new series that GetOrCreate has queued. The definitions may be too
		// late for the checkpoint that clears the error, and later WALs depend on them. If this fails too, the WAL keeps the
		// error.
		_ = h.wal.commit(nil, emptyRange())
		return err
	}
	return h.wal.commit(a.record.compressed(), a.added.times)
}
