package scan

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"path"
	"slices"
	"sort"
	"unsafe"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/source"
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

	shard    encoding.Shard // Selects series by their stored IDs.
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
		for _, sr.Manifest = range sr.SplitShards(sr.shard) {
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
	// Factor converts values to another unit as they are read. Zero means no conversion.
	Factor float64

	scanRange Range
	masks     []mask // Tombstones that apply to the metric.
	manifest  *block.Manifest
	object    string
	fileSize  int64 // Size of object.
	reader    *Reader
	readerAt  io.ReaderAt // Shared by all cursors; opening it costs as much as reading a page.
}

// MemorySize returns the bytes that the fragment holds, apart from what it shares with the Reader's cache.
func (f *Fragment) MemorySize() int64 {
	return int64(unsafe.Sizeof(*f)) + int64(cap(f.Series))*int64(unsafe.Sizeof(source.Ref{}))
}

// release returns the memory that FragmentsWithin has reserved for fragments.
func release(memory *budget.Budget, fragments ...*Fragment) {
	for _, f := range fragments {
		memory.Release(f.MemorySize())
	}
}

func (f *Fragment) readError(ctx context.Context, err error) error {
	return f.reader.readError(ctx, f.Table.tenant, f.manifest, f.object, err)
}

const maxConcurrentLookups = 16

// Fragments finds the matching series with data in [mint, maxt], in Unix milliseconds. The result is ordered by scan
// range and shard. If prefetch is set, Fragments also fetches the pages that hold the series.
func (r *Reader) Fragments(
	ctx context.Context, tenant string, matchers []*labels.Matcher, ranges []Range, mint, maxt int64, prefetch bool,
) ([]*Fragment, error) {
	return r.FragmentsWithin(ctx, nil, tenant, matchers, ranges, mint, maxt, prefetch)
}

// FragmentsWithin is like Fragments, but reserves the MemorySize of each fragment from memory as it goes.
func (r *Reader) FragmentsWithin(
	ctx context.Context, memory *budget.Budget, tenant string, matchers []*labels.Matcher, ranges []Range,
	mint, maxt int64, prefetch bool,
) ([]*Fragment, error) {
	ranges = splitShards(ranges)
	perRange := make([][]*Fragment, len(ranges))
	group, groupCtx := errgroup.WithContext(ctx)
	group.SetLimit(maxConcurrentLookups)
	for i, sr := range ranges {
		if sr.TimeRange.From > maxt || sr.TimeRange.To <= mint {
			continue
		}
		group.Go(func() (err error) {
			perRange[i], err = r.findInBlock(groupCtx, memory, tenant, matchers, sr, mint, maxt, prefetch)
			return err
		})
	}
	err := group.Wait()
	fragments := slices.Concat(perRange...)
	if err != nil {
		release(memory, fragments...)
		return nil, err
	}
	for i, frag := range fragments {
		if i > 0 && frag.object == fragments[i-1].object {
			frag.readerAt = fragments[i-1].readerAt
		} else {
			frag.readerAt = r.objects.At(ctx, frag.object, frag.fileSize)
		}
	}
	return fragments, nil
}

// EachSeries calls f for each series of each fragment that Fragments finds, with its labels and a cursor for its rows.
func (r *Reader) EachSeries(
	ctx context.Context, tenant string, matchers []*labels.Matcher, ranges []Range, mint, maxt int64,
	f func(labels.Labels, *Cursor, source.Ref) error,
) error {
	fragments, err := r.Fragments(ctx, tenant, matchers, ranges, mint, maxt, true)
	if err != nil {
		return err
	}
	builder := labels.NewScratchBuilder(32)
	for _, frag := range fragments {
		sets, err := frag.Table.LabelSets(ctx)
		if err != nil {
			return err
		}
		cursor := frag.Cursor(ctx)
		for _, ref := range frag.Series {
			if err := cmp.Or(f(sets.Labels(&builder, frag.Metric, ref.Row), cursor, ref), ctx.Err()); err != nil {
				return err
			}
		}
		cursor.Close()
	}
	return nil
}

// EachFragment calls f for each matching fragment in a block. It works one file at a time, because the row ranges of a
// whole monthly block may not fit in memory.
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
			fragments, err := r.Fragments(ctx, tenant, matchers, FullRanges([]*block.Manifest{&view}), mint, maxt, false)
			if err != nil {
				return err
			}
			for _, frag := range fragments {
				f(frag)
			}
		}
	}
	return nil
}

// findInBlock also returns, along with an error, the fragments for which it has reserved memory.
func (r *Reader) findInBlock(
	ctx context.Context, memory *budget.Budget, tenant string, matchers []*labels.Matcher, sr Range,
	mint, maxt int64, prefetch bool,
) (fragments []*Fragment, err error) {
	m := sr.Manifest
	var t *SeriesTable // Loaded only if some file has a matching metric.
	var rows []bool
	if m.Err() != nil {
		return nil, r.readError(ctx, tenant, m, m.Name(), m.Err())
	}
	for _, desc := range m.Data {
		names := desc.MatchingMetrics(matchers)
		if len(names) == 0 || !sr.needsFile(desc) {
			continue
		}
		if t == nil {
			if t, err = r.SeriesTable(ctx, tenant, m); err == nil {
				rows, err = t.matchRows(ctx, matchers)
			}
			if err != nil {
				return fragments, err
			}
		}
		object := path.Join(block.TenantPrefix(tenant), desc.Name)
		file, err := r.openFile(ctx, object, desc)
		for i := 0; i < len(names) && err == nil; i++ {
			frag := &Fragment{
				File: file, Metric: names[i], Table: t,
				scanRange: sr, manifest: m, object: object, fileSize: desc.Bytes, reader: r,
			}
			var visible []bool
			if visible, err = t.visibleRows(ctx, names[i]); err == nil {
				frag.masks, err = t.masks(ctx, names[i])
			}
			if err != nil {
				return fragments, err
			}
			if frag.Series, err = frag.find(ctx, rows, visible, mint, maxt, prefetch); len(frag.Series) > 0 {
				if err := memory.Reserve(frag.MemorySize()); err != nil {
					return fragments, err
				}
				fragments = append(fragments, frag)
			}
		}
		if err != nil {
			return fragments, r.readError(ctx, tenant, m, object, err)
		}
	}
	return fragments, nil
}

// ApplyFactor multiplies values in place by the fragment's Factor, if any, and returns their resulting scale.
func (f *Fragment) ApplyFactor(values []int64) int {
	if f.Factor == 0 {
		return f.Scale
	}
	return downsample.Convert([][]int64{values}, f.Scale, f.Factor)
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

// prefetchColumns returns the physical columns to prefetch, or nil for all.
func (f *Fragment) prefetchColumns() []encoding.Column {
	if f.RowType != encoding.AggregateRows {
		return nil
	}
	cols := []encoding.Column{encoding.Time}
	for _, c := range f.scanRange.Columns {
		if c = f.PhysicalColumn(c); c >= 0 {
			cols = append(cols, c)
		}
	}
	return cols
}

// Bounds converts the sample range [mint, maxt] to inclusive bounds on row timestamps, clipped to the scan range.
// Downsampled rows are stamped with the end of their interval, up to a day after their samples. A sample exactly at the
// start of a block has a row of its own, stamped downsample.MidnightOffset later.
func (f *Fragment) Bounds(mint, maxt int64) (int64, int64) {
	from, to := f.scanRange.TimeRange.From, f.scanRange.TimeRange.To
	if f.RowType == encoding.SampleRows {
		return max(mint, from), min(maxt, to-1)
	}
	lastRow := downsample.IntervalEnd(min(maxt, to), f.width()) + downsample.MidnightOffset
	return max(mint, from+downsample.MidnightOffset), min(lastRow, to)
}

// inShard returns the part of a section that holds the scan range's shard.
func (f *Fragment) inShard(section *encoding.Section) *encoding.Section {
	shard := f.scanRange.shard
	if shard == (encoding.Shard{}) {
		return section
	}
	// search returns the first series for which Shard.Compare is at least order.
	search := func(order int) int {
		return sort.Search(len(section.Series), func(i int) bool {
			row := int(section.Series[i].Row)
			return row >= len(f.Table.IDs) || shard.Compare(f.Table.IDs[row]) >= order // find reports a corrupt row.
		})
	}
	from := search(0)
	to := max(from, search(+1))
	first := section.First
	for _, run := range section.Series[:from] {
		first += int64(run.N)
	}
	return &encoding.Section{First: first, Series: section.Series[from:to]}
}

// section returns the fragment's section, which must not be modified. Decoding it costs more than reading a few of its
// series, but little compared to reading all of them, so only selective queries cache it.
func (f *Fragment) section(ctx context.Context, selective bool) (*encoding.Section, error) {
	if !selective {
		return f.Section(f.Metric)
	}
	return getOrLoad(ctx, f.reader, f.object+" section "+f.Metric, func() (*encoding.Section, int64, error) {
		section, err := f.Section(f.Metric)
		if section == nil {
			return nil, 0, err
		}
		return section, 256 + int64(len(section.Series))*int64(unsafe.Sizeof(encoding.Run{})), nil
	})
}

// countSelected returns the number of runs in a mask of series table rows. A nil mask selects all.
func countSelected(runs []encoding.Run, rows []bool) (n int) {
	if rows == nil {
		return len(runs)
	}
	for i := range runs {
		if row := int(runs[i].Row); row < len(rows) && rows[row] {
			n++
		}
	}
	return n
}

// find returns the row ranges that overlap [mint, maxt] for the series table rows that both masks select.
func (f *Fragment) find(
	ctx context.Context, rows, visible []bool, mint, maxt int64, prefetch bool,
) (ranges []source.Ref, err error) {
	mint, maxt = f.Bounds(mint, maxt)
	section, err := f.section(ctx, rows != nil)
	if err == nil && section == nil {
		err = fmt.Errorf("metric %s is listed in the manifest but missing from the file", f.Metric)
	}
	if err != nil {
		return nil, err
	}
	section = f.inShard(section)
	next, n := section.First, int64(0)
	ranges = make([]source.Ref, 0, countSelected(section.Series, rows))
	for _, run := range section.Series {
		if int(run.Row) >= len(f.Table.IDs) {
			return nil, fmt.Errorf("series row %d out of range: table has %d rows", run.Row, len(f.Table.IDs))
		}
		first := next
		next += int64(run.N)
		if rows != nil && !rows[run.Row] || visible != nil && !visible[run.Row] || run.From > maxt || run.To < mint {
			continue
		}
		overlap := block.TimeRange{From: max(run.From, mint), To: min(run.To, maxt) + 1}
		if run.N > 0 && overlap.From < overlap.To && (len(f.masks) == 0 || !f.fullyMasked(run.Row, overlap)) {
			ranges = append(ranges, source.Ref{
				ID: f.Table.IDs[run.Row], First: first, N: run.N, Row: run.Row,
				Inside: run.From >= mint && run.To <= maxt,
			})
			n += int64(run.N)
		}
	}
	if prefetch && n > (next-section.First)/8 { // Sparse selections read their pages on demand.
		for _, byteRange := range f.ByteRanges(section, f.prefetchColumns()...) {
			if err := f.reader.objects.Prefetch(ctx, f.object, f.fileSize, byteRange[0], byteRange[1]); err != nil {
				return nil, err
			}
		}
	}
	return ranges, nil
}

// histograms returns the TSDB chunks of a raw native histogram series.
func (f *Fragment) histograms(ctx context.Context, rr source.Ref) (chks []replicas.Chunk, err error) {
	err = f.reader.retryCorrupt(f.object, f.fileSize, func() error {
		chks = nil
		return f.EachChunk(f.reader.objects.At(ctx, f.object, f.fileSize), rr.First, int64(rr.N), func(b []byte) error {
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
			chks = append(chks, replicas.Chunk{Samples: c, MinTime: it.AtT(), MaxTime: f.manifest.To - 1, Weight: 1})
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
