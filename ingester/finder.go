package ingester

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strconv"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/tsdb/index"
)

// sample is a stored float or histogram sample.
type sample struct {
	t  int64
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

// sampleFinder looks up the stored samples of a series. TSDB appends out-of-order samples without checking for
// duplicates, so it would keep both values, and queries would return an arbitrary one.
type sampleFinder struct {
	head *tenantHead
	// guard is a querier over the whole head that is only held open, never read. searchHead bypasses TSDB's tracking of
	// readers, so without guard, TSDB could remove chunks during a lookup.
	guard storage.ChunkQuerier

	symbols *labels.SymbolTable // For labels from blocks, whose own tables would retain them. Nil until needed.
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
	if err := f.head.readerGate.wait(bounded); err != nil && ctx.Err() != nil {
		return err
	}
	return nil
}

// search narrows down the first sample of a series in a time range, one source at a time.
type search struct {
	from int64 // In Unix ms.
	// first is the earliest sample so far. Until one is found, its timestamp is the exclusive end of the range.
	first sample
	found bool
}

// overlaps reports whether [mint, maxt] could have an earlier sample than the search has found.
func (s *search) overlaps(mint, maxt int64) bool {
	return s.first.t > s.from && mint < s.first.t && maxt >= s.from
}

// first searches the head and the local blocks for the series' first sample in [from, to), in Unix ms. ref is 0 if the
// series is not in the head. The caller must hold createMu.
func (f *sampleFinder) first(ref storage.SeriesRef, ls labels.Labels, from, to int64) (_ search, err error) {
	db := f.head.db
	if f.guard == nil {
		if f.guard, err = db.ChunkQuerier(math.MinInt64, math.MaxInt64); err != nil {
			return search{}, err
		}
	}
	s := search{from: from, first: sample{t: to}}
	// Search the head first. Samples are in a block before they leave the head, so none are missed.
	err = f.searchHead(&s, ref)
	if errors.Is(err, storage.ErrNotFound) {
		err = f.searchHead(&s, ref) // A truncation that began before the guard was opened has removed a chunk.
	}
	if err != nil {
		return search{}, err
	}
	for _, b := range db.Blocks() {
		if !s.overlaps(b.MinTime(), b.MaxTime()-1) {
			continue
		}
		// A block that is closing is past the local retention.
		if err := f.searchBlock(&s, b, ls); err != nil && !errors.Is(err, tsdb.ErrClosing) {
			return search{}, fmt.Errorf("read block %s: %w", b, err)
		}
	}
	return s, nil
}

func (f *sampleFinder) searchHead(s *search, ref storage.SeriesRef) error {
	db, maxt := f.head.db, s.first.t-1
	ix := tsdb.NewHeadAndOOOIndexReader(db.Head(), s.from, s.from, maxt, f.head.ooo.lastCompactedChunk(db))
	if ix.Series(ref, &f.builder, &f.metas) != nil {
		return nil // The series is not in the head.
	}
	reader := tsdb.NewHeadAndOOOChunkReader(db.Head(), s.from, maxt, nil, nil, 0)
	defer reader.Close()
	return f.searchChunks(s, reader)
}

// searchBlock finds the series by binary search. Selecting it by its labels would verify the checksum of each label's
// postings, which takes milliseconds in a large block.
func (f *sampleFinder) searchBlock(s *search, b *tsdb.Block, ls labels.Labels) error {
	ix, err := b.Index()
	if err != nil {
		return err
	}
	defer ix.Close()
	refs, err := f.head.lookups.seriesOf(b.Meta().ULID, ix)
	if err != nil {
		return err
	}
	if f.symbols == nil {
		f.symbols = labels.NewSymbolTable()
	}
	i, found := slices.BinarySearchFunc(refs, ls, func(ref storage.SeriesRef, ls labels.Labels) int {
		err = errors.Join(err, ix.Series(ref, &f.builder, nil))
		f.builder.SetSymbolTable(f.symbols)
		return labels.Compare(f.builder.Labels(), ls)
	})
	if err != nil || !found {
		return err
	}
	if err := ix.Series(refs[i], &f.builder, &f.metas); err != nil {
		return err
	}
	reader, err := f.head.monitor(b).Chunks()
	if err != nil {
		return err
	}
	defer reader.Close()
	return f.searchChunks(s, reader)
}

// searchChunks searches the chunks in f.metas.
func (f *sampleFinder) searchChunks(s *search, reader tsdb.ChunkReader) error {
	for _, m := range f.metas {
		if !s.overlaps(m.MinTime, m.MaxTime) {
			continue
		}
		chunk, iterable, err := reader.ChunkOrIterable(m)
		if err != nil {
			return err
		}
		if iterable == nil {
			iterable = chunk
		}
		f.it = iterable.Iterator(f.it)
		if next, ok := seek(f.it, s.from); ok && next.t < s.first.t {
			s.first, s.found = next, true
		}
		if err := f.it.Err(); err != nil {
			return err
		}
	}
	return nil
}

// seek returns the first sample at or after from, and whether there is one.
func seek(it chunkenc.Iterator, from int64) (s sample, ok bool) {
	switch it.Seek(from) {
	case chunkenc.ValFloat:
		s.t, s.v = it.At()
	case chunkenc.ValHistogram:
		s.t, s.h = it.AtHistogram(nil)
	case chunkenc.ValFloatHistogram:
		s.t, s.fh = it.AtFloatHistogram(nil)
	default:
		return s, false
	}
	return s, true
}

// close releases all references to the tenant's data.
func (f *sampleFinder) close() {
	if f.guard != nil {
		f.guard.Close() // The guard read nothing, so its error is irrelevant.
		f.guard = nil
	}
	clear(f.metas)
	f.metas = f.metas[:0]
	f.it, f.head, f.symbols = nil, nil, nil
}

// lookupCache remembers what lookups have learned about a tenant's data. The zero value is empty.
type lookupCache struct {
	// gaps spares a backlog, whose samples arrive in order, all but one lookup per series and block range.
	//
	// INVARIANT: A series has no sample in its gap, and only appendIfAbsent can add one.
	gaps        map[storage.SeriesRef]timeRange
	blockSeries map[ulid.ULID][]storage.SeriesRef // Sorted by labels.
}

// timeRange is the half-open time range [from, to) in Unix ms.
type timeRange struct{ from, to int64 }

func (r timeRange) contains(at int64) bool { return r.from <= at && at < r.to }

// recordSample records that the series has received a sample at the given time, which lay in g.
func (c *lookupCache) recordSample(ref storage.SeriesRef, at int64, g timeRange) {
	g.from = at + 1
	// Requests that overtake each other leave small gaps behind. The backlog continues in the large one.
	if known := c.gaps[ref]; !known.contains(at) && known.to-known.from > g.to-g.from {
		return
	}
	if c.gaps == nil {
		c.gaps = map[storage.SeriesRef]timeRange{}
	}
	c.gaps[ref] = g
}

// seriesOf returns the series of a block, sorted by labels.
func (c *lookupCache) seriesOf(id ulid.ULID, ix tsdb.IndexReader) ([]storage.SeriesRef, error) {
	if refs, ok := c.blockSeries[id]; ok {
		return refs, nil
	}
	refs, err := index.ExpandPostings(tsdb.AllSortedPostings(context.Background(), ix))
	if err != nil {
		return nil, err
	}
	if c.blockSeries == nil {
		c.blockSeries = map[ulid.ULID][]storage.SeriesRef{}
	}
	c.blockSeries[id] = refs
	return refs, nil
}
