package scan

import (
	"context"
	"fmt"
	"io"
	"path"
	"slices"
	"sort"
	"unsafe"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/dedup"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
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

// Source holds one metric's rows in one data file, narrowed to the series that match a query.
type Source struct {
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

// MemorySize returns the bytes that the source holds, apart from what it shares with the Reader's cache.
func (s *Source) MemorySize() int64 {
	return int64(unsafe.Sizeof(*s)) + int64(cap(s.Series))*int64(unsafe.Sizeof(source.Ref{}))
}

func (s *Source) readError(ctx context.Context, err error) error {
	return s.reader.readError(ctx, s.Table.tenant, s.manifest, s.object, err)
}

const maxConcurrentLookups = 16

// Sources finds the matching series with data in [mint, maxt], in Unix milliseconds. The result is ordered by scan
// range. If prefetch is set, Sources also fetches the pages that hold the series.
func (r *Reader) Sources(
	ctx context.Context, tenant string, matchers []*labels.Matcher, ranges []Range, mint, maxt int64, prefetch bool,
) ([]*Source, error) {
	return r.SourcesWithin(ctx, nil, tenant, matchers, ranges, mint, maxt, prefetch)
}

// SourcesWithin is like Sources, but reserves the MemorySize of each source from memory as it goes.
func (r *Reader) SourcesWithin(
	ctx context.Context, memory *budget.Budget, tenant string, matchers []*labels.Matcher, ranges []Range,
	mint, maxt int64, prefetch bool,
) ([]*Source, error) {
	perRange := make([][]*Source, len(ranges))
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
	if err := group.Wait(); err != nil {
		return nil, err
	}
	sources := slices.Concat(perRange...)
	for i, s := range sources {
		if i > 0 && s.object == sources[i-1].object {
			s.readerAt = sources[i-1].readerAt
		} else {
			s.readerAt = r.objects.At(ctx, s.object, s.fileSize)
		}
	}
	return sources, nil
}

// eachSource calls f for each matching source in a block. It works one file at a time, because the row ranges of a
// whole monthly block may not fit in memory.
func (r *Reader) eachSource(
	ctx context.Context, tenant string, m *block.Manifest, matchers []*labels.Matcher, mint, maxt int64,
	f func(*Source),
) error {
	if m.Err() != nil {
		return r.readError(ctx, tenant, m, m.Name(), m.Err())
	}
	for i := range m.Data {
		view := *m
		view.Data = m.Data[i : i+1]
		sources, err := r.Sources(ctx, tenant, matchers, FullRanges([]*block.Manifest{&view}), mint, maxt, false)
		if err != nil {
			return err
		}
		for _, s := range sources {
			f(s)
		}
	}
	return nil
}

func (r *Reader) findInBlock(
	ctx context.Context, memory *budget.Budget, tenant string, matchers []*labels.Matcher, sr Range,
	mint, maxt int64, prefetch bool,
) (sources []*Source, err error) {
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
				return nil, err
			}
		}
		object := path.Join(block.TenantPrefix(tenant), desc.Name)
		file, err := r.openFile(ctx, object, desc)
		for i := 0; i < len(names) && err == nil; i++ {
			s := &Source{
				File: file, Metric: names[i], Table: t,
				scanRange: sr, manifest: m, object: object, fileSize: desc.Bytes, reader: r,
			}
			var visible []bool
			if visible, err = t.visibleRows(ctx, names[i]); err == nil {
				s.masks, err = t.masks(ctx, names[i])
			}
			if err != nil {
				return nil, err
			}
			if s.Series, err = s.find(ctx, rows, visible, mint, maxt, prefetch); len(s.Series) > 0 {
				if err := memory.Reserve(s.MemorySize()); err != nil {
					return nil, err
				}
				sources = append(sources, s)
			}
		}
		if err != nil {
			return nil, r.readError(ctx, tenant, m, object, err)
		}
	}
	return sources, nil
}

// ApplyFactor multiplies values in place by the source's Factor, if any, and returns their resulting scale.
func (s *Source) ApplyFactor(values []int64) int {
	if s.Factor == 0 {
		return s.Scale
	}
	return downsample.Convert([][]int64{values}, s.Scale, s.Factor)
}

// width returns the duration in milliseconds that one row represents.
func (s *Source) width() int64 {
	switch {
	case s.RowType == encoding.DistributionRows:
		res, _ := downsample.ByWidth(s.manifest.Resolution)
		return res.DistributionWidth
	case s.RowType == encoding.AggregateRows || s.Scale == encoding.ChunkScale:
		return max(1, s.manifest.Resolution)
	}
	return 1
}

// Range returns the block and time range that the source was read for.
func (s *Source) Range() *Range { return &s.scanRange }

// Resolution returns the block's resolution in milliseconds, or 0 for a raw block.
func (s *Source) Resolution() int64 { return s.manifest.Resolution }

// prefetchColumns returns the physical columns to prefetch, or nil for all.
func (s *Source) prefetchColumns() []encoding.Column {
	if s.RowType != encoding.AggregateRows {
		return nil
	}
	cols := []encoding.Column{encoding.Time}
	for _, c := range s.scanRange.Columns {
		if c = s.PhysicalColumn(c); c >= 0 {
			cols = append(cols, c)
		}
	}
	return cols
}

// Bounds converts the sample range [mint, maxt] to inclusive bounds on row timestamps, clipped to the scan range.
// Downsampled rows are stamped with the end of their interval, up to a day after their samples. A sample exactly at the
// start of a block has a row of its own, stamped downsample.MidnightOffset later.
func (s *Source) Bounds(mint, maxt int64) (int64, int64) {
	from, to := s.scanRange.TimeRange.From, s.scanRange.TimeRange.To
	if s.RowType == encoding.SampleRows {
		return max(mint, from), min(maxt, to-1)
	}
	lastRow := downsample.IntervalEnd(min(maxt, to), s.width()) + downsample.MidnightOffset
	return max(mint, from+downsample.MidnightOffset), min(lastRow, to)
}

// inShard returns the part of a section that holds the scan range's shard.
func (s *Source) inShard(section *encoding.Section) *encoding.Section {
	shard := s.scanRange.shard
	if shard == (encoding.Shard{}) {
		return section
	}
	// search returns the first series for which Shard.Compare is at least order.
	search := func(order int) int {
		return sort.Search(len(section.Series), func(i int) bool {
			row := int(section.Series[i].Row)
			return row >= len(s.Table.IDs) || shard.Compare(s.Table.IDs[row]) >= order // find reports a corrupt row.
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

// section returns the source's section, which must not be modified. Decoding it costs more than reading a few of its
// series, but little compared to reading all of them, so only selective queries cache it.
func (s *Source) section(ctx context.Context, selective bool) (*encoding.Section, error) {
	if !selective {
		return s.Section(s.Metric)
	}
	return getOrLoad(ctx, s.reader, s.object+" section "+s.Metric, func() (*encoding.Section, int64, error) {
		section, err := s.Section(s.Metric)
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
func (s *Source) find(
	ctx context.Context, rows, visible []bool, mint, maxt int64, prefetch bool,
) (ranges []source.Ref, err error) {
	mint, maxt = s.Bounds(mint, maxt)
	section, err := s.section(ctx, rows != nil)
	if err == nil && section == nil {
		err = fmt.Errorf("metric %s is listed in the manifest but missing from the file", s.Metric)
	}
	if err != nil {
		return nil, err
	}
	section = s.inShard(section)
	next, n := section.First, int64(0)
	ranges = make([]source.Ref, 0, countSelected(section.Series, rows))
	for _, run := range section.Series {
		if int(run.Row) >= len(s.Table.IDs) {
			return nil, fmt.Errorf("series row %d out of range: table has %d rows", run.Row, len(s.Table.IDs))
		}
		first := next
		next += int64(run.N)
		if rows != nil && !rows[run.Row] || visible != nil && !visible[run.Row] || run.From > maxt || run.To < mint {
			continue
		}
		overlap := block.TimeRange{From: max(run.From, mint), To: min(run.To, maxt) + 1}
		if run.N > 0 && overlap.From < overlap.To && (len(s.masks) == 0 || !s.fullyMasked(run.Row, overlap)) {
			ranges = append(ranges, source.Ref{
				ID: s.Table.IDs[run.Row], First: first, N: run.N, Row: run.Row,
				Inside: run.From >= mint && run.To <= maxt,
			})
			n += int64(run.N)
		}
	}
	if prefetch && n > (next-section.First)/8 { // Sparse selections read their pages on demand.
		for _, byteRange := range s.ByteRanges(section, s.prefetchColumns()...) {
			if err := s.reader.objects.Prefetch(ctx, s.object, s.fileSize, byteRange[0], byteRange[1]); err != nil {
				return nil, err
			}
		}
	}
	return ranges, nil
}

// histograms returns the TSDB chunks of a raw native histogram series.
func (s *Source) histograms(ctx context.Context, rr source.Ref) (chks dedup.Chunks, err error) {
	err = s.reader.retryCorrupt(s.object, s.fileSize, func() error {
		chks = nil
		return s.EachChunk(s.reader.objects.At(ctx, s.object, s.fileSize), rr.First, int64(rr.N), func(b []byte) error {
			if len(b) < 3 { // Encoding byte and sample count.
				return fmt.Errorf("truncated chunk of %d bytes", len(b))
			}
			c, err := chunkenc.FromData(chunkenc.Encoding(b[0]), b[1:])
			chks = append(chks, chunks.Meta{Chunk: c, MinTime: s.manifest.From, MaxTime: s.manifest.To - 1})
			return err
		})
	})
	return chks, s.readError(ctx, err)
}

// CountSamples returns the number of samples in rr. For native histograms, it has to read the chunks.
func (s *Source) CountSamples(ctx context.Context, rr source.Ref) (n int64, err error) {
	if s.Scale != encoding.ChunkScale {
		return int64(rr.N), nil
	}
	chks, err := s.histograms(ctx, rr)
	for _, c := range chks {
		n += int64(c.Chunk.NumSamples())
	}
	return n, err
}
