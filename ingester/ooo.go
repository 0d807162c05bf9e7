package ingester

import (
	"context"
	"fmt"
	"math"
	"slices"
	"strconv"
	"time"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"
)

// sample is a stored float or histogram value.
type sample struct {
	v  float64
	h  *histogram.Histogram
	fh *histogram.FloatHistogram
}

// equal reports whether s has the given value. Floats are compared bitwise, so NaN equals itself and 0 differs from -0.
func (s sample) equal(v float64, h *histogram.Histogram, fh *histogram.FloatHistogram) bool {
	switch {
	case s.h != nil && h == nil && fh == nil:
		return value.IsStaleNaN(v) && value.IsStaleNaN(s.h.Sum) // Staleness markers are sent as floats.
	case s.fh != nil && h == nil && fh == nil:
		return value.IsStaleNaN(v) && value.IsStaleNaN(s.fh.Sum)
	case s.h != nil:
		return h != nil && s.h.Equals(h)
	case s.fh != nil:
		return fh != nil && s.fh.Equals(fh)
	default:
		return h == nil && fh == nil && math.Float64bits(s.v) == math.Float64bits(v)
	}
}

func (s sample) String() string { return formatValue(s.v, s.h, s.fh) }

func formatValue(v float64, h *histogram.Histogram, fh *histogram.FloatHistogram) string {
	switch {
	case h != nil:
		return fmt.Sprintf("histogram(count %d, sum %v)", h.Count, h.Sum)
	case fh != nil:
		return fmt.Sprintf("histogram(count %v, sum %v)", fh.Count, fh.Sum)
	default:
		return strconv.FormatFloat(v, 'g', -1, 64)
	}
}

// sampleFinder looks up the stored value of a series at a timestamp. TSDB appends out-of-order samples without checking
// for duplicates, so it would keep both values, and queries would return an arbitrary one.
type sampleFinder struct {
	// guard is a querier over all time that is only held open, never read. findInHead bypasses TSDB's tracking of
	// readers, so without guard, TSDB could truncate the head or unmap chunk files during a lookup.
	guard storage.Querier
	gate  *readerGate

	builder labels.ScratchBuilder
	metas   []chunks.Meta
	it      chunkenc.Iterator
}

// readerGateTimeout is how long a lookup yields to an eviction (see readerGate) before it proceeds anyway. Waiting
// longer would stall its client and, if it holds createMu, every client that creates series.
const readerGateTimeout = time.Second

// wait blocks for up to readerGateTimeout while an eviction waits for the head's readers to finish. If guard is already
// open, waiting would only delay the eviction. It fails only if ctx is done.
func (f *sampleFinder) wait(ctx context.Context) error {
	if f.guard != nil {
		return nil
	}
	bounded, cancel := context.WithTimeout(ctx, readerGateTimeout)
	defer cancel()
	if err := f.gate.wait(bounded); err != nil && ctx.Err() != nil {
		return err
	}
	return nil
}

// find returns the series' sample at the given Unix ms, and whether there is one. Unless a block covers that time, it
// reads the head by reference, which avoids an index lookup.
func (f *sampleFinder) find(
	ctx context.Context, db *tsdb.DB, ref storage.SeriesRef, ls labels.Labels, at int64,
) (sample, bool, error) {
	if f.guard == nil {
		var err error
		if f.guard, err = db.Querier(math.MinInt64, math.MaxInt64); err != nil {
			return sample{}, false, err
		}
	}
	covers := func(b *tsdb.Block) bool { return b.OverlapsClosedInterval(at, at) }
	if !slices.ContainsFunc(db.Blocks(), covers) {
		if s, found, err := f.findInHead(db.Head(), ref, at); err == nil {
			return s, found, nil
		}
		// The head changed concurrently, so the sample may now be in a block.
	}
	return f.findByLabels(ctx, db, ls, at)
}

func (f *sampleFinder) findInHead(head *tsdb.Head, ref storage.SeriesRef, at int64) (sample, bool, error) {
	index := tsdb.NewHeadAndOOOIndexReader(head, at, at, at, 0)
	if err := index.Series(ref, &f.builder, &f.metas); err != nil {
		return sample{}, false, err
	}
	reader := tsdb.NewHeadAndOOOChunkReader(head, at, at, nil, nil, 0)
	defer reader.Close()
	for _, m := range f.metas {
		if at < m.MinTime || at > m.MaxTime {
			continue
		}
		chunk, iterable, err := reader.ChunkOrIterable(m)
		if err != nil {
			return sample{}, false, err
		}
		if iterable == nil {
			iterable = chunk
		}
		f.it = iterable.Iterator(f.it)
		if s, found := seek(f.it, at); found || f.it.Err() != nil {
			return s, found, f.it.Err()
		}
	}
	return sample{}, false, nil
}

// findByLabels queries the head and the local blocks.
func (f *sampleFinder) findByLabels(
	ctx context.Context, db *tsdb.DB, ls labels.Labels, at int64,
) (sample, bool, error) {
	q, err := db.Querier(at, at)
	if err != nil {
		return sample{}, false, err
	}
	defer q.Close()
	matchers := make([]*labels.Matcher, 0, ls.Len())
	ls.Range(func(l labels.Label) {
		matchers = append(matchers, labels.MustNewMatcher(labels.MatchEqual, l.Name, l.Value))
	})
	set := q.Select(ctx, false, nil, matchers...)
	for set.Next() {
		if !labels.Equal(set.At().Labels(), ls) {
			continue // The series has additional labels.
		}
		f.it = set.At().Iterator(f.it)
		if s, found := seek(f.it, at); found || f.it.Err() != nil {
			return s, found, f.it.Err()
		}
	}
	return sample{}, false, set.Err()
}

func seek(it chunkenc.Iterator, at int64) (sample, bool) {
	switch it.Seek(at) {
	case chunkenc.ValFloat:
		t, v := it.At()
		return sample{v: v}, t == at
	case chunkenc.ValHistogram:
		t, h := it.AtHistogram(nil)
		return sample{h: h}, t == at
	case chunkenc.ValFloatHistogram:
		t, fh := it.AtFloatHistogram(nil)
		return sample{fh: fh}, t == at
	}
	return sample{}, false
}

// close releases all references to the tenant's data.
func (f *sampleFinder) close() {
	if f.guard != nil {
		f.guard.Close() // The guard read nothing, so its error is irrelevant.
		f.guard = nil
	}
	clear(f.metas)
	f.metas = f.metas[:0]
	f.it = nil
}
