package scan

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"math"
	"path"
	"slices"
	"sync"
	"sync/atomic"
	"unsafe"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/budget"
)

// Range is a scan range: a block and the time range to read from it.
type Range struct {
	block.TimeRange
	*block.Manifest
	// For a downsampled block, Columns lists the aggregate columns to read, sorted. The flags select the other data:
	// raw samples from the end of each interval, daily value distributions, and native histograms.
	Columns                             []encoding.Column
	Boundary, Distributions, Histograms bool
	// Coarse is set if the query is not aligned to the block's intervals and no finer data exists, so that its ranges
	// are widened.
	Coarse bool
	// Estimated is set if the selected series may have estimated aggregates; see block.Manifest.Estimated.
	Estimated bool

	shard    encoding.Shard // Selects series by their stored IDs.
	limit    int            // Unless zero, the lookup may stop once a file has more series.
	mayDefer bool           // See Fragment.deferred. It needs the stored IDs, and no limit.
	unlisted bool           // See Reader.UnlistedFragments.
	allFiles bool           // Read files of every row type.
}

// FullRanges returns ranges that read the given blocks in full.
func FullRanges(blocks []*block.Manifest) (ranges []Range) {
	for _, m := range blocks {
		ranges = append(ranges, Range{TimeRange: m.TimeRange(), Manifest: m, allFiles: true})
	}
	return ranges
}

// splitShards returns a range for each of the blocks' shards that may have selected series.
func splitShards(ranges []Range) (split []Range) {
	for _, sr := range ranges {
		for _, shard := range sr.SplitShards(sr.shard) {
			sr.Manifest = shard
			split = append(split, sr)
		}
	}
	return split
}

// needsFile spares a query the footers of the downsampled files that its function does not read.
func (sr *Range) needsFile(file block.File) bool {
	switch file.RowType {
	case block.AggregateRows:
		return len(sr.Columns) > 0 || sr.allFiles
	case block.BoundaryRows:
		return sr.Boundary || sr.allFiles
	case block.DistributionRows:
		return sr.Distributions || sr.allFiles
	case block.HistogramRows:
		return sr.Histograms || sr.allFiles
	}
	return true
}

// Fragment holds one metric's rows in one data file, narrowed to the series that match a query.
type Fragment struct {
	*encoding.File
	Metric string
	Table  *SeriesTable
	// Series holds the matching row ranges, sorted by ID.
	Series []source.Ref
	// Alias converts values to another unit as they are read. The zero value means no conversion.
	Alias alias.Alias

	deferred  *search // If set, it finds the series, and Series is empty.
	rows      int64   // Of all series; an estimate if they are deferred.
	truncated bool    // The lookup has stopped here, because of Range.limit.
	scanRange Range
	visible   rowMask    // The rows of the table that have not expired for the metric.
	deletions []deletion // Tombstones that apply to the metric.
	manifest  *block.Manifest
	object    string
	desc      block.File // The manifest's entry for object.
	reader    *Reader
	readerAt  io.ReaderAt // Shared by all cursors; opening it costs as much as reading a page.
}

// MemorySize returns the bytes that the fragment holds, apart from what it shares with the Reader's cache.
func (f *Fragment) MemorySize() int64 {
	size := int64(unsafe.Sizeof(*f)) + int64(cap(f.Series))*int64(unsafe.Sizeof(source.Ref{}))
	if f.deferred != nil {
		size += f.deferred.memorySize()
	}
	return size
}

// release returns the memory that Fragments has reserved for fragments.
func release(memory *budget.Budget, fragments ...*Fragment) {
	for _, f := range fragments {
		memory.Release(f.MemorySize())
	}
}

func (f *Fragment) readError(ctx context.Context, err error) error {
	return f.reader.readError(ctx, f.Table.tenant, f.manifest, f.object, err)
}

func isTruncated(f *Fragment) bool { return f.truncated }

// maxConcurrentLookups limits how many shards of blocks a request searches at a time. Up to maxWaitingLookups may wait
// for a round of requests meanwhile.
const (
	maxConcurrentLookups = 16
	maxWaitingLookups    = 256
)

// Fragments finds the matching series with data in [mint, maxt], in Unix milliseconds. The result is ordered by scan
// range and shard. If prefetch is set, Fragments also fetches the pages that hold the series. It reserves the
// MemorySize of each fragment from memory, which may be nil.
func (r *Reader) Fragments(
	ctx context.Context, memory *budget.Budget, tenant string, matchers []*labels.Matcher, ranges []Range,
	mint, maxt int64, prefetch bool,
) ([]*Fragment, error) {
	ranges = splitShards(ranges)
	perRange := make([][]*Fragment, len(ranges))
	group, groupCtx := errgroup.WithContext(ctx)
	group.SetLimit(maxConcurrentLookups)
	prefetch = prefetch && r.prefetches()
	if prefetch {
		group.SetLimit(maxWaitingLookups)
	}

	// A lookup gives up its slot while it waits for the bucket. round.wait finds the semaphore in the context.
	running := make(lookupSlots, maxConcurrentLookups)
	groupCtx = context.WithValue(groupCtx, lookupSlotsKey{}, running)
	var truncated atomic.Bool
	for i, sr := range ranges {
		if sr.TimeRange.From > maxt || sr.TimeRange.To <= mint || truncated.Load() {
			continue
		}
		group.Go(func() (err error) {
			running.acquire()
			defer running.release()
			perRange[i], err = r.findInBlock(groupCtx, memory, tenant, matchers, sr, mint, maxt, prefetch)
			if slices.ContainsFunc(perRange[i], isTruncated) {
				truncated.Store(true)
			}
			return err
		})
	}

	err := group.Wait()
	fragments := slices.Concat(perRange...)
	if err != nil {
		release(memory, fragments...)
		return nil, err
	}
	// Whether the ranges after the first truncated fragment were searched depends on timing, but the result must not.
	if last := slices.IndexFunc(fragments, isTruncated); last >= 0 {
		release(memory, fragments[last+1:]...)
		fragments = fragments[:last+1]
	}

	for i, frag := range fragments {
		if i > 0 && frag.object == fragments[i-1].object {
			frag.readerAt = fragments[i-1].readerAt
		} else {
			frag.readerAt = r.objects.At(ctx, frag.object, frag.desc.Bytes)
		}
	}
	return fragments, nil
}

// UnlistedFragments is like Fragments for a job that may visit any number of series. It needs no budget, because the
// series of its fragments are available only through EachPart.
func (r *Reader) UnlistedFragments(
	ctx context.Context, tenant string, matchers []*labels.Matcher, ranges []Range, mint, maxt int64, prefetch bool,
) ([]*Fragment, error) {
	ranges = slices.Clone(ranges)
	for i := range ranges {
		ranges[i].unlisted = true
	}
	return r.Fragments(ctx, nil, tenant, matchers, ranges, mint, maxt, prefetch)
}

// EachSeries calls f for each series of each fragment that Fragments finds, with its labels and a cursor for its rows.
// It holds the labels of one row group at a time.
func (r *Reader) EachSeries(
	ctx context.Context, tenant string, matchers []*labels.Matcher, ranges []Range, mint, maxt int64,
	f func(labels.Labels, *Cursor, source.Ref) error,
) error {
	fragments, err := r.UnlistedFragments(ctx, tenant, matchers, ranges, mint, maxt, true)
	if err != nil {
		return err
	}
	var group labelGroup
	for _, frag := range fragments {
		cursor := frag.Cursor(ctx)
		err := frag.EachPart(ctx, func(refs []source.Ref) error {
			for _, ref := range refs {
				ls, err := group.get(ctx, frag, ref.Row)
				if err != nil {
					return err
				}
				if err := cmp.Or(f(ls, cursor, ref), ctx.Err()); err != nil {
					return err
				}
			}
			return nil
		})
		cursor.Close()
		if err != nil {
			return err
		}
	}
	return nil
}

// EachFragment calls f for each matching fragment in a block, one file at a time. A large fragment is passed once for
// each part of its series, which f must not retain.
func (r *Reader) EachFragment(
	ctx context.Context, tenant string, m *block.Manifest, matchers []*labels.Matcher, mint, maxt int64,
	f func(*Fragment),
) error {
	if m.Err() != nil {
		return r.readError(ctx, tenant, m, m.Name(), m.Err())
	}
	for _, sr := range splitShards(FullRanges([]*block.Manifest{m})) {
		for file := range slices.Chunk(sr.Data, 1) {
			view := *sr.Manifest
			view.Data = file
			ranges := FullRanges([]*block.Manifest{&view})
			fragments, err := r.UnlistedFragments(ctx, tenant, matchers, ranges, mint, maxt, false)
			if err != nil {
				return err
			}
			for _, frag := range fragments {
				err := frag.EachPart(ctx, func(refs []source.Ref) error {
					part := *frag
					part.Series, part.deferred = refs, nil
					f(&part)
					return nil
				})
				if err != nil {
					return err
				}
			}
		}
	}
	return nil
}

// findInBlock does the work of Fragments for one shard of a block. If it fails, it still returns the fragments for
// which it has reserved memory, so that the caller can release that.
func (r *Reader) findInBlock(
	ctx context.Context, memory *budget.Budget, tenant string, matchers []*labels.Matcher, sr Range,
	mint, maxt int64, prefetch bool,
) (fragments []*Fragment, err error) {
	hasMetric := func(desc block.File) bool { return sr.needsFile(desc) && desc.Metrics.HasMatching(matchers) }
	// The files of an unreadable block are unknown, so it cannot be ruled out. Opening its table reports the error.
	if sr.Err() == nil && !slices.ContainsFunc(sr.Data, hasMetric) {
		return nil, nil
	}
	if prefetch && sr.Err() == nil {
		if err := r.prefetchTable(ctx, tenant, sr.Manifest); err != nil {
			return nil, err
		}
	}
	// t is nil if no series matches. A nil mask selects all rows.
	t, rows, err := r.openMatching(ctx, tenant, sr.Manifest, matchers)
	if err != nil || t == nil {
		return nil, err
	}
	if prefetch {
		if err := t.prefetchIndexes(ctx, sr, matchers, rows, mint, maxt); err != nil {
			return nil, err
		}
	}

	found := map[string]int{} // Series are counted by file, because one can be in several.
	err = t.eachSection(ctx, sr, matchers, func(frag *Fragment) (bool, error) {
		limit := math.MaxInt
		if sr.limit > 0 {
			limit = sr.limit - found[frag.object]
		}
		s, err := frag.newSearch(ctx, rows, mint, maxt)
		if err != nil {
			return false, err
		}
		// To save memory, a fragment with many series keeps only the search, and lists them later; see deferred.go.
		if sr.unlisted || (sr.mayDefer && s.worthDeferring()) {
			err = frag.loadOrDefer(ctx, s)
		} else {
			err = frag.load(ctx, s, limit)
		}
		if err != nil {
			return false, err
		}
		if frag.numSeries() == 0 {
			return true, nil
		}
		if err := memory.Reserve(frag.MemorySize()); err != nil {
			return false, err
		}
		found[frag.object] += len(frag.Series)
		fragments = append(fragments, frag)
		return !frag.truncated, nil
	})
	if err != nil || !prefetch {
		return fragments, err
	}
	return fragments, t.prefetchPages(ctx, fragments)
}

// eachSection calls f for each metric that satisfies matchers in each file of the table's block, for as long as f asks
// for more. The fragments that it passes have no series yet.
func (t *SeriesTable) eachSection(
	ctx context.Context, sr Range, matchers []*labels.Matcher, f func(*Fragment) (more bool, err error),
) error {
	for _, desc := range sr.Data {
		names := desc.MatchingMetrics(matchers)
		if len(names) == 0 || !sr.needsFile(desc) {
			continue
		}
		object := path.Join(block.TenantPrefix(t.tenant), desc.Name)
		file, err := t.reader.openFile(ctx, object, desc)
		if err != nil {
			return t.reader.readError(ctx, t.tenant, t.manifest, object, err)
		}
		for _, name := range names {
			frag := &Fragment{
				File: file, Metric: name, Table: t,
				scanRange: sr, manifest: t.manifest, object: object, desc: desc, reader: t.reader,
			}
			if frag.visible, err = t.visibleRows(ctx, name); err != nil {
				return err
			}
			if frag.deletions, err = t.deletions(ctx, name); err != nil {
				return err
			}
			if more, err := f(frag); !more || err != nil {
				return err
			}
		}
	}
	return nil
}

// ApplyFactor converts values in place for the fragment's Alias, if any, and returns their resulting scale.
func (f *Fragment) ApplyFactor(values []int64) int {
	if f.Alias.Factor == 0 {
		return f.Scale
	}
	return downsample.ConvertAlias([][]int64{values}, f.Scale, f.Alias, func(int, int) float64 { return 1 })
}

// width returns the duration in milliseconds that one row represents.
func (f *Fragment) width() int64 {
	switch {
	case f.RowType == encoding.DistributionRows:
		res, _ := downsample.ByWidth(f.manifest.Resolution)
		return res.DistributionWidth
	case f.RowType == encoding.AggregateRows || f.Scale == encoding.ChunkScale:
		return max(1, f.manifest.Resolution)
	}
	return 1
}

// Range returns the block and time range that the fragment was read for.
func (f *Fragment) Range() *Range { return &f.scanRange }

// Resolution returns the block's resolution in milliseconds, or 0 for a raw block.
func (f *Fragment) Resolution() int64 { return f.manifest.Resolution }

// Bounds converts the sample range [mint, maxt] to inclusive bounds on row timestamps, clipped to the scan range.
// Downsampled rows are stamped with the end of their interval, up to a day after their samples. A sample exactly at the
// start of a block has a row of its own, stamped downsample.MidnightOffset later.
func (f *Fragment) Bounds(mint, maxt int64) (int64, int64) {
	from, to := f.scanRange.TimeRange.From, f.scanRange.TimeRange.To
	if f.RowType == encoding.SampleRows {
		return max(mint, from), min(maxt, f.scanRange.TimeRange.MaxTime())
	}
	// With hourly rows, a maxt of 10:20 needs the row at 11:00. The offset matters if maxt is midnight, whose sample is
	// in the row at 00:00:00.001. The rows of a range lie in (from, to], hence the clipping.
	lastRow := downsample.IntervalEnd(min(maxt, to), f.width()) + downsample.MidnightOffset
	return max(mint, from+downsample.MidnightOffset), min(lastRow, to)
}

// search selects series of a fragment.
//
// Two kinds of rows meet here. A row of the series table is a label set: masks, Part.FirstRow and Ref.Row count those.
// A row of the data file is a sample, an aggregate or a chunk: Part.First, Ref.First and Ref.N count those.
type search struct {
	rows       rowMask
	from, to   uint32 // The rows [from, to) of the table are in the scan range's shard.
	mint, maxt int64  // Bounds on the timestamps of the file's rows.

	parts     []encoding.Part // The parts of the section that may have selected series.
	maxSeries int             // An upper bound on the number of selected series.
}

// newSearch prepares to find the visible series in a mask that have rows in [mint, maxt].
func (f *Fragment) newSearch(ctx context.Context, rows rowMask, mint, maxt int64) (s search, err error) {
	s.rows = rows
	s.mint, s.maxt = f.Bounds(mint, maxt)
	if s.from, s.to, err = f.Table.ShardRows(ctx, f.scanRange.shard); err != nil {
		return s, err
	}
	parts, ok := f.Section(f.Metric)
	if !ok {
		return s, f.readError(ctx, fmt.Errorf("metric %s is listed in the manifest but missing from the file", f.Metric))
	}

	for _, part := range parts {
		if int(part.LastRow) >= f.Table.Len() {
			return s, f.readError(ctx, fmt.Errorf("series row %d out of range: table has %d rows", part.LastRow, f.Table.Len()))
		}
		from, to := max(s.from, part.FirstRow), min(s.to, part.LastRow+1)
		if from >= to || part.MinTime > s.maxt || part.MaxTime < s.mint {
			continue
		}
		if n := rows.count(int(from), int(to)); n > 0 {
			s.parts = append(s.parts, part)
			s.maxSeries += min(n, part.Series)
		}
	}
	return s, nil
}

var runBuffers = sync.Pool{New: func() any { return new([]encoding.Run) }}

// find calls yield with the series that s selects, in order and without their IDs, until it returns false.
func (f *Fragment) find(ctx context.Context, s search, yield func(source.Ref) bool) error {
	runs := runBuffers.Get().(*[]encoding.Run)
	defer runBuffers.Put(runs)
	for _, part := range s.parts {
		err := f.reader.read(ctx, f.object, f.desc.Bytes, noPrefetch, func(r io.ReaderAt) (err error) {
			*runs, err = f.ReadRuns(r, &part, *runs)
			if err != nil {
				return err
			}
			return ctx.Err()
		})
		if err != nil {
			return f.readError(ctx, err)
		}

		next := part.First
		for _, run := range *runs {
			first := next
			next += int64(run.N)
			selected := s.rows.has(run.Row) && f.visible.has(run.Row) && s.from <= run.Row && run.Row < s.to
			if !selected {
				continue
			}
			overlap := block.Inclusive(max(run.MinTime, s.mint), min(run.MaxTime, s.maxt))
			if run.N == 0 || overlap.From >= overlap.To {
				continue
			}
			// Skip a series if tombstones cover all of its time in the range.
			if f.Masked() && f.fullyMasked(run.Row, overlap) {
				continue
			}
			inside := run.MinTime >= s.mint && run.MaxTime <= s.maxt
			if !yield(source.Ref{First: first, N: run.N, Row: run.Row, Inside: inside}) {
				return nil
			}
		}
	}
	return nil
}

// load sets f.Series to the series that s selects. It stops once there are more than limit.
func (f *Fragment) load(ctx context.Context, s search, limit int) error {
	f.Series = make([]source.Ref, 0, min(s.maxSeries, limit))
	err := f.find(ctx, s, func(ref source.Ref) bool {
		f.Series = append(f.Series, ref)
		f.rows += int64(ref.N)
		return len(f.Series) <= limit
	})
	if err != nil || len(f.Series) == 0 {
		return err
	}
	f.truncated = len(f.Series) > limit
	return f.setStoredIDs(ctx, f.Series)
}

// setStoredIDs sets the IDs of refs, which are sorted by row.
func (f *Fragment) setStoredIDs(ctx context.Context, refs []source.Ref) error {
	return f.Table.setIDs(refs, func(group int) (encoding.IDs, error) { return f.Table.ids(ctx, group) })
}

// histograms returns the TSDB chunks of a raw native histogram series.
func (f *Fragment) histograms(ctx context.Context, rr source.Ref) (chks []replicas.Chunk, err error) {
	err = f.reader.retryCorrupt(f.object, f.desc.Bytes, func() error {
		chks = nil
		return f.EachChunk(f.reader.objects.At(ctx, f.object, f.desc.Bytes), rr.First, int64(rr.N), func(b []byte) error {
			if len(b) < 3 { // Encoding byte and sample count.
				return fmt.Errorf("truncated chunk of %d bytes", len(b))
			}
			c, err := chunkenc.FromData(chunkenc.Encoding(b[0]), b[1:])
			if err != nil {
				return err
			}
			it := c.Iterator(nil)
			if it.Next() == chunkenc.ValNone {
				return it.Err()
			}
			if n := len(chks); n > 0 { // Finding the true end would take decoding the whole chunk.
				chks[n-1].MaxTime = it.AtT() - 1
			}
			chks = append(chks, replicas.Chunk{Samples: c, MinTime: it.AtT(), MaxTime: f.manifest.MaxTime(), Weight: 1})
			return nil
		})
	})
	return chks, f.readError(ctx, err)
}

// CountSamples returns the number of samples in rr. For native histograms, it has to read the chunks.
func (f *Fragment) CountSamples(ctx context.Context, rr source.Ref) (n int64, err error) {
	if f.Scale != encoding.ChunkScale {
		return int64(rr.N), nil
	}
	chks, err := f.histograms(ctx, rr)
	for _, c := range chks {
		n += int64(c.Samples.(chunkenc.Chunk).NumSamples())
	}
	return n, err
}
