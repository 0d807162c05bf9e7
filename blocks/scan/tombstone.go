package scan

import (
	"context"
	"math"
	"slices"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/source"
)

// deletion is a tombstone resolved against a series table: the time range and table rows whose samples it deletes.
type deletion struct {
	block.TimeRange
	rows rowMask
}

func (t *SeriesTable) deletions(ctx context.Context, metric string) (deletions []deletion, err error) {
	if len(t.manifest.Tombstones()) == 0 { // Fast path.
		return nil, nil
	}
	selector := block.MetricSelector(metric)
	for _, tomb := range t.manifest.MaskingTombstones(selector) {
		for _, s := range tomb.SelectorsFor(selector) {
			rows, err := t.cachedMask(ctx, s.String(), func() (rowMask, error) { return t.matchRows(ctx, s) })
			if err != nil {
				return nil, err
			}
			deletions = append(deletions, deletion{TimeRange: tomb.TimeRange(), rows: rows})
		}
	}
	return deletions, nil
}

// Masked reports whether tombstones may mask any of the fragment's rows.
func (f *Fragment) Masked() bool { return len(f.deletions) > 0 }

// MaskedRanges returns the masked time ranges of the series in the given table row.
func (f *Fragment) MaskedRanges(row uint32) (masked []block.TimeRange) {
	for _, m := range f.deletions {
		if m.rows.has(row) {
			masked = append(masked, m.TimeRange)
		}
	}
	return masked
}

// fullyMasked reports whether a single tombstone masks all of a series' rows with timestamps in tr.
func (f *Fragment) fullyMasked(row uint32, tr block.TimeRange) bool {
	if f.RowType != encoding.SampleRows {
		// Any overlap masks a downsampled row (see dropMasked), and rowInterval(t) always contains t-1. Testing t
		// instead would be wrong for a midnight row, which is stamped 1 ms after its sample.
		tr = block.TimeRange{From: tr.From - 1, To: tr.To - 1}
	}
	covers := func(g block.TimeRange) bool { return g.From <= tr.From && g.To >= tr.To }
	return slices.ContainsFunc(f.MaskedRanges(row), covers)
}

// dropMasked removes the rows, starting at index from, that overlap a masked range. Aggregates cannot be split, so any
// overlap removes the whole row. columns[0] holds the timestamps; empty columns stay empty.
func (f *Fragment) dropMasked(row uint32, from int, columns [][]int64) {
	masked := f.MaskedRanges(row)
	if len(masked) == 0 {
		return
	}
	// row identifies the series in the series table, whereas from and i index its samples or aggregates.
	times := slices.Clone(columns[0][from:]) // The loop overwrites columns[0] first.
	for c, column := range columns {
		kept := column[:min(from, len(column))]
		for i := from; i < len(column); i++ {
			if !slices.ContainsFunc(masked, f.rowInterval(times[i-from]).Overlaps) {
				kept = append(kept, column[i])
			}
		}
		columns[c] = kept
	}
}

// rowInterval returns the time range represented by the row with timestamp t. An aggregate covers (t-width, t], whereas
// a TimeRange is [From, To), so both ends move by 1. A raw sample has a width of 1.
func (f *Fragment) rowInterval(t int64) block.TimeRange {
	if f.RowType != encoding.SampleRows && t != downsample.RowEnd(t) {
		return block.TimeRange{From: downsample.RowEnd(t), To: t} // The 00:00 sample; see downsample.MidnightOffset.
	}
	return block.TimeRange{From: t - f.width() + 1, To: t + 1}
}

// Unmasked returns the periods in whose current blocks and inputs no tombstone masks matching samples. It reads file
// metadata, because an attached tombstone proves nothing: if it matches no series in a block, the block is not
// rewritten and the tombstone stays attached.
func (r *Reader) Unmasked(
	ctx context.Context, tenant string, periods []*catalog.Period, matchers []*labels.Matcher,
) []*catalog.Period {
	c := &tombstoneCheck{reader: r, tenant: tenant, matchers: matchers, results: map[string]bool{}}
	return slices.DeleteFunc(slices.Clone(periods), func(p *catalog.Period) bool { return c.masksPeriod(ctx, p) })
}

// tombstoneCheck finds out whether tombstones mask samples that satisfy matchers.
type tombstoneCheck struct {
	reader   *Reader
	tenant   string
	matchers []*labels.Matcher
	results  map[string]bool // Results of masksBlock, by block name and tombstone ID.
}

// masksPeriod reports whether any tombstone may mask matching samples in the current blocks of p (its up-to-date
// deduplicated and downsampled ones), or in the hour after p if that is among its inputs. See catalog.Period.
func (c *tombstoneCheck) masksPeriod(ctx context.Context, p *catalog.Period) bool {
	for _, m := range p.Current() {
		for _, tomb := range m.MaskingTombstones(c.matchers) {
			covering := p.CoveringBlock(m, tomb, c.matchers)
			if covering != nil && !c.masksBlock(ctx, covering, tomb) {
				continue
			}
			if c.masksBlock(ctx, m, tomb) {
				return true
			}
		}
	}
	// Deduplication also reads the hour after the period, so a deletion there can change its result.
	for _, m := range p.Next {
		for _, tomb := range m.MaskingTombstones(c.matchers) {
			if tomb.TimeRange().Overlaps(p.Inputs()) && c.masksBlock(ctx, m, tomb) {
				return true
			}
		}
	}
	return false
}

// masksBlock reports whether tomb may mask matching samples in m.
func (c *tombstoneCheck) masksBlock(ctx context.Context, m *block.Manifest, tomb *block.Tombstone) bool {
	if slices.ContainsFunc(m.RemovedReplicaLabels, tomb.UsesLabel) {
		return true // A deduplicated block does not record which HA replica a sample came from.
	}
	// The days of a monthly block have the same name. They can share a result, because WholeBlock is searched below.
	key := m.Name() + tomb.ID.String()
	if result, ok := c.results[key]; ok {
		return result
	}

	// Look for series that satisfy both the tombstone and the matchers.
	narrowed := *tomb
	narrowed.Series = tomb.SelectorsFor(c.matchers)
	for i, s := range narrowed.Series {
		narrowed.Series[i] = slices.Concat(s, c.matchers)
	}
	found, err := c.reader.MatchesTombstone(ctx, c.tenant, m.WholeBlock(), &narrowed)
	c.results[key] = found || err != nil // On error, assume a match; reading the block will report the error.
	return c.results[key]
}

// MatchesTombstone reports whether file metadata shows samples within a tombstone's selector and time range. For a day
// of a monthly block, the series must also have rows on that day. It returns true for a corrupt manifest, whose
// contents are unknown.
func (r *Reader) MatchesTombstone(
	ctx context.Context, tenant string, m *block.Manifest, tomb *block.Tombstone,
) (bool, error) {
	if m.Err() != nil {
		return true, nil
	}
	for _, selector := range tomb.Series {
		found, err := r.hasMatchingRows(ctx, tenant, m.WithoutTombstones(), selector, tomb.From, min(tomb.To, MaxTime))
		if err != nil || found {
			return found, err
		}
		if !tomb.TimeRange().Overlaps(m.TimeRange()) {
			continue
		}
		// A downsampled block that has no aggregates of a metric may still have its values in a projection file.
		found, err = r.projectsOmitted(ctx, tenant, m, selector)
		if err != nil || found {
			return found, err
		}
	}
	return false, nil
}

// hasMatchingRows reports whether Cursor.hasRows holds for any series that a lookup in m finds.
func (r *Reader) hasMatchingRows(
	ctx context.Context, tenant string, m *block.Manifest, matchers []*labels.Matcher, mint, maxt int64,
) (found bool, err error) {
	var readErr error
	err = r.EachFragment(ctx, tenant, m, matchers, mint, maxt, func(frag *Fragment) {
		cursor := frag.Cursor(ctx)
		defer cursor.Close()
		for _, ref := range frag.Series {
			if found || readErr != nil { // Possibly since an earlier fragment: EachFragment cannot be stopped.
				return
			}
			found, readErr = cursor.hasRows(ref)
		}
	})
	if err != nil {
		return found, err
	}
	return found, readErr
}

// metricMasked reports whether a tombstone masks all samples of a metric in m. It uses only the manifest.
func metricMasked(m *block.Manifest, metric string) bool {
	for _, tomb := range m.Tombstones() {
		if tomb.From > m.From || tomb.To < m.To {
			continue
		}
		for _, selector := range tomb.SelectorsFor(block.MetricSelector(metric)) {
			if !hasLabelMatcher(selector) {
				return true
			}
		}
	}
	return false
}

// EachAggregated calls f for the series of the downsampled block m that satisfy matchers and include, and have unmasked
// aggregates within tr. first and last are the timestamps of the first and last sample in those aggregates, in Unix
// milliseconds. f may be called several times for a series. A nil include selects nothing.
func (r *Reader) EachAggregated(
	ctx context.Context, tenant string, m *block.Manifest, matchers []*labels.Matcher, include func(labels.Labels) bool,
	tr block.TimeRange, f func(ls labels.Labels, first, last int64),
) error {
	if include == nil {
		return nil
	}
	columns := slices.Sorted(slices.Values([]encoding.Column{encoding.Count, encoding.FirstTime, encoding.LastTime}))
	ranges := []Range{{TimeRange: m.TimeRange(), Manifest: m, Columns: columns, Histograms: true}}
	visit := func(ls labels.Labels, cursor *Cursor, ref source.Ref) error {
		if !include(ls) {
			return nil
		}
		first, last, err := cursor.extent(ref, tr)
		if err != nil {
			return err
		}
		if first <= last {
			f(ls, first, last)
		}
		return nil
	}
	return r.EachSeries(ctx, tenant, matchers, ranges, math.MinInt64, MaxTime, visit)
}

// EachRaw is like EachAggregated for the series that have unmasked samples in the range of a raw block.
func (r *Reader) EachRaw(
	ctx context.Context, tenant string, sr Range, matchers []*labels.Matcher, f func(ls labels.Labels, first, last int64),
) error {
	mint, maxt := sr.TimeRange.From, sr.TimeRange.MaxTime()
	var it chunkenc.Iterator
	var table Columns
	visit := func(ls labels.Labels, cursor *Cursor, ref source.Ref) error {
		table = Columns{Fragment: *cursor.frag, ctx: ctx, cursor: cursor}
		chunks := []replicas.Chunk{table.chunk(ref, mint, maxt)}
		source.Mask(chunks, table.MaskedRanges(ref.Row))
		it = replicas.Merge(chunks, mint, maxt).Iterator(it)
		if it.Next() == chunkenc.ValNone {
			return it.Err()
		}
		first, last := it.AtT(), it.AtT()
		for it.Next() != chunkenc.ValNone {
			last = it.AtT()
		}
		f(ls, first, last)
		return it.Err()
	}
	return r.EachSeries(ctx, tenant, matchers, []Range{sr}, mint, maxt, visit)
}

// extent returns the first and last sample time of the unmasked downsampled rows of rr that overlap tr. If there are
// none, first is greater than last.
// For aggregates, Range.Columns must include Count, FirstTime and LastTime.
func (c *Cursor) extent(rr source.Ref, tr block.TimeRange) (first, last int64, err error) {
	first, last = math.MaxInt64, math.MinInt64
	add := func(mint, maxt int64) {
		if mint < tr.To && maxt >= tr.From {
			first, last = min(first, mint), max(last, maxt)
		}
	}
	if c.frag.Scale == encoding.ChunkScale { // The file holds native histograms.
		points, err := c.Histograms(rr, nil)
		for _, p := range points {
			add(p.T, p.T)
		}
		return first, last, err
	}
	var rows downsample.Aggregates
	if err := c.Aggregates(rr, math.MinInt64, c.frag.manifest.To, &rows); err != nil {
		return 0, 0, err
	}
	for i, count := range rows.Columns[encoding.Count] {
		if count > 0 {
			add(rows.Columns[encoding.FirstTime][i], rows.Columns[encoding.LastTime][i])
		}
	}
	return first, last, nil
}

// hasRows reports whether rr has unmasked rows within the scan range. Usually, the lookup that found rr has shown that
// from file metadata. For a day of a monthly block, or if tombstones apply, the rows have to be read.
func (c *Cursor) hasRows(rr source.Ref) (_ bool, err error) {
	f := c.frag
	switch {
	case !f.manifest.IsPartOfMonth() && !f.Masked():
		return true, nil
	case c.HasHistograms() && f.Resolution() == 0:
		return true, nil // Raw chunks are assumed to have samples left, rather than decoded.
	case c.HasHistograms():
		points, err := c.Histograms(rr, nil)
		return len(points) > 0, err
	}

	c.times, err = c.readTimes(rr, math.MinInt64, MaxTime, c.times[:0])
	columns := [][]int64{c.times}
	f.dropMasked(rr.Row, 0, columns)
	return len(columns[0]) > 0, err
}
