package scan

import (
	"cmp"
	"errors"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/samples"
)

// Series are rarely consumed in the order in which they are stored, and reading one of them decodes a whole page. A
// selection therefore decodes a batch of neighboring series at a time, and keeps it until all of them have been read.
// A consumer that roughly follows the storage order needs only a few batches at a time.
const (
	// batchRows is the approximate size of a batch: a few pages, so that few pages are decompressed for two batches.
	batchRows = 1 << 15
	// maxBatchedSamples limits the decoded samples of a selection, at 16 bytes each. Beyond it, series are read singly.
	maxBatchedSamples = 4 << 20
)

// batches divides the row ranges of a selection into batches.
type batches struct {
	once     sync.Once
	bySource []sourceBatches
	samples  atomic.Int64 // Decoded samples in all batches.
	budget   *budget.Budget
}

type sourceBatches struct {
	ranges []batchedRange // Sorted by First.

	mu       sync.Mutex // Guards finished, the batches, and the state of ranges.
	finished *batch     // Kept until another batch is finished, because deduplication may read a series twice in a row.
}

type batchedRange struct {
	*RowRange
	batch    *batch
	from, to int // Indexes into batch.floats.
	unread   bool
}

type batch struct {
	ranges []batchedRange
	bytes  int64           // Reserved while the batch is decoded.
	floats *samples.Floats // Nil unless decoded.
	unread int             // Ranges that have not been read since floats was decoded.
}

var batchBuffers = sync.Pool{New: func() any { return &samples.Floats{} }}

var errClosed = errors.New("BUG: read from a closed querier")

// read appends the unmasked float samples of rr in [mint, maxt], which must be within the selection's range.
func (s *selection) read(rr RowRange, mint, maxt int64, dst *samples.Floats) error {
	if s.batches != nil {
		if ok, err := s.readBatched(rr, mint, maxt, dst); ok || err != nil {
			return err
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed {
		return errClosed
	}
	cursor := s.cursor(rr.Source)
	before := cursor.MemorySize()
	err := cursor.floats(rr, mint, maxt, dst)
	grown := max(0, cursor.MemorySize()-before)
	s.cursorBytes += grown
	return cmp.Or(err, budget.FromContext(s.ctx).Reserve(grown))
}

// readBatched is like read, but returns false if there is no memory for another batch.
func (s *selection) readBatched(rr RowRange, mint, maxt int64, dst *samples.Floats) (ok bool, err error) {
	s.batches.once.Do(s.formBatches)
	if s.batches.bySource == nil { // Closed.
		return false, nil
	}
	src := &s.batches.bySource[rr.Source]
	src.mu.Lock()
	defer src.mu.Unlock()
	i, ok := slices.BinarySearchFunc(src.ranges, rr.First, func(r batchedRange, first int64) int {
		return cmp.Compare(r.First, first)
	})
	if !ok {
		return false, nil
	}
	r, b := &src.ranges[i], src.ranges[i].batch
	if b.floats == nil {
		if s.batches.samples.Load() >= maxBatchedSamples || !s.batches.reserve(b) {
			return false, nil
		}
		if err := s.decode(b); err != nil {
			return false, err
		}
	}
	from, to := b.floats.Between(r.from, r.to, mint, maxt)
	dst.AppendRange(b.floats, from, to)
	if r.unread {
		if r.unread, b.unread = false, b.unread-1; b.unread == 0 {
			s.batches.release(src.finished)
			src.finished = b
		}
	}
	return true, nil
}

func (s *selection) formBatches() {
	bySource, counts := make([]sourceBatches, len(s.sources)), make([]int, len(s.sources))
	for _, entry := range s.series {
		for i := range entry.ranges {
			counts[entry.ranges[i].Source]++
		}
	}
	for i, n := range counts {
		bySource[i].ranges = make([]batchedRange, 0, n)
	}
	for _, entry := range s.series {
		for i := range entry.ranges {
			src := &bySource[entry.ranges[i].Source]
			src.ranges = append(src.ranges, batchedRange{RowRange: &entry.ranges[i]})
		}
	}
	for i := range bySource {
		ranges := bySource[i].ranges
		slices.SortFunc(ranges, func(a, b batchedRange) int { return cmp.Compare(a.First, b.First) })
		for len(ranges) > 0 {
			b, n := &batch{}, 0
			for rows := 0; n < len(ranges) && rows < batchRows; n++ {
				ranges[n].batch, rows = b, rows+int(ranges[n].N)
				b.bytes = 16 * int64(rows)
			}
			b.ranges, ranges = ranges[:n], ranges[n:]
		}
	}
	s.batches.bySource = bySource
}

func (s *selection) decode(b *batch) error {
	cursor := s.sources[b.ranges[0].Source].Cursor(s.ctx)
	defer cursor.Close()
	floats := batchBuffers.Get().(*samples.Floats)
	floats.Truncate(0)
	rows := int(b.bytes / 16)
	floats.Times, floats.Values = slices.Grow(floats.Times, rows), slices.Grow(floats.Values, rows)
	for i := range b.ranges {
		r := &b.ranges[i]
		r.from = floats.Len()
		if err := cursor.floats(*r.RowRange, s.mint, s.maxt, floats); err != nil {
			return err
		}
		r.to, r.unread = floats.Len(), true
	}
	b.floats, b.unread = floats, len(b.ranges)
	s.batches.samples.Add(int64(cap(floats.Times)))
	return nil
}

// reserve reports whether it has reserved memory for b. Batches only save time, so they stay in the lower half of the
// query's budget.
func (bs *batches) reserve(b *batch) bool {
	return bs.budget.Used()+b.bytes <= bs.budget.Limit()/2 && bs.budget.Reserve(b.bytes) == nil
}

// release frees the samples of b, which may be nil.
func (bs *batches) release(b *batch) {
	if b != nil && b.floats != nil {
		bs.samples.Add(-int64(cap(b.floats.Times)))
		bs.budget.Release(b.bytes)
		batchBuffers.Put(b.floats)
		b.floats = nil
	}
}

// close frees all samples. Later reads fall through to the closed selection.
func (bs *batches) close() {
	bs.once.Do(func() {})
	for i := range bs.bySource {
		src := &bs.bySource[i]
		src.mu.Lock()
		for _, r := range src.ranges {
			bs.release(r.batch)
		}
		src.mu.Unlock()
	}
	bs.samples.Store(maxBatchedSamples)
}
