package scan

import (
	"context"
	"math"
	"slices"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/source"
)

// mask is a tombstone resolved against a series table: the time range and table rows whose samples it deletes.
type mask struct {
	block.TimeRange
	rows []bool // Nil means all rows.
}

func (t *SeriesTable) masks(ctx context.Context, metric string) (masks []mask, err error) {
	if len(t.manifest.Tombstones()) == 0 { // Fast path.
		return nil, nil
	}
	selector := block.MetricSelector(metric)
	for _, tomb := range t.manifest.MaskingTombstones(selector) {
		for _, s := range tomb.SelectorsFor(selector) {
			rows, err := t.cachedMask(ctx, s.String(), func() ([]bool, error) { return t.matchRows(ctx, s) })
			if err != nil {
				return nil, err
			}
			masks = append(masks, mask{tomb.TimeRange(), rows})
		}
	}
	return masks, nil
}

// Masked reports whether tombstones may mask any of the fragment's rows.
func (f *Fragment) Masked() bool { return len(f.masks) > 0 }

// MaskedRanges returns the masked time ranges of the series in the given table row.
func (f *Fragment) MaskedRanges(row uint32) (masked []block.TimeRange) {
	for _, m := range f.masks {
		if m.rows == nil || m.rows[row] {
			masked = append(masked, m.TimeRange)
		}
	}
	return masked
}

// fullyMasked reports whether a single tombstone masks all of a series' rows with timestamps in tr.
func (f *Fragment) fullyMasked(row uint32, tr block.TimeRange) bool {
	if f.RowType != encoding.SampleRows { // Downsampled rows are stamped with the end of their interval.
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
	times := slices.Clone(columns[0][from:])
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

// rowInterval returns the time range represented by the row with timestamp t.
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
	memo := map[string]bool{}
	matches := func(m *block.Manifest, tomb block.Tombstone) bool {
		if slices.ContainsFunc(m.ReplicaLabels, tomb.UsesLabel) {
			return true // A deduplicated block does not record which HA replica a sample came from.
		}
		key := m.Name() + tomb.ID.String()
		if _, ok := memo[key]; !ok {
			tomb.Series = tomb.SelectorsFor(matchers)
			for i, s := range tomb.Series {
				tomb.Series[i] = slices.Concat(s, matchers)
			}
			found, err := r.MatchesTombstone(ctx, tenant, m.WholeBlock(), &tomb)
			memo[key] = found || err != nil // On error, assume a match; reading the block will report the error.
		}
		return memo[key]
	}
	isMasked := func(p *catalog.Period) bool {
		for _, m := range p.Current() {
			for _, tomb := range m.MaskingTombstones(matchers) {
				witness := p.Witness(m, tomb, matchers)
				if (witness == nil || matches(witness, *tomb)) && matches(m, *tomb) {
					return true
				}
			}
		}
		for _, m := range p.Next {
			for _, tomb := range m.MaskingTombstones(matchers) {
				if tomb.TimeRange().Overlaps(p.Inputs()) && matches(m, *tomb) {
					return true
				}
			}
		}
		return false
	}
	return slices.DeleteFunc(slices.Clone(periods), isMasked)
}

// MatchesTombstone reports whether file metadata shows samples within a tombstone's selector and time range. For a day
// of a monthly block, the series must also have rows on that day. It returns true for a corrupt manifest, whose
// contents are unknown.
func (r *Reader) MatchesTombstone(
	ctx context.Context, tenant string, m *block.Manifest, tomb *block.Tombstone,
) (found bool, err error) {
	if m.Err() != nil {
		return true, nil
	}
	mint, maxt := tomb.From, min(tomb.To, MaxTime)
	var readErr error
	check := func(frag *Fragment) {
		cursor := frag.Cursor(ctx)
		defer cursor.Close()
		for i := 0; i < len(frag.Series) && !found && readErr == nil; i++ {
			found, readErr = cursor.hasRows(frag.Series[i])
		}
	}
	for i := 0; i < len(tomb.Series) && !found && err == nil; i++ {
		if err = r.EachFragment(ctx, tenant, m.WithoutTombstones(), tomb.Series[i], mint, maxt, check); err == nil {
			err = readErr
		}
		if err == nil && !found && tomb.TimeRange().Overlaps(m.TimeRange()) {
			found, err = r.projectsOmitted(ctx, tenant, m, tomb.Series[i])
		}
	}
	return found, err
}

// metricMasked reports whether a tombstone masks all samples of a metric in m. It uses only the manifest.
func metricMasked(m *block.Manifest, metric string) bool {
	return slices.ContainsFunc(m.Tombstones(), func(t *block.Tombstone) bool {
		allSeries := func(s block.Selector) bool { return !slices.ContainsFunc(s, isLabelMatcher) }
		return t.From <= m.From && t.To >= m.To &&
			slices.ContainsFunc(t.SelectorsFor(block.MetricSelector(metric)), allSeries)
	})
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
		if err == nil && first <= last {
			f(ls, first, last)
		}
		return err
	}
	return r.EachSeries(ctx, tenant, matchers, ranges, math.MinInt64, MaxTime, visit)
}

// extent returns the first and last sample time of the unmasked downsampled rows of rr that overlap tr. If there are
// none, first is greater than last.
func (c *Cursor) extent(rr source.Ref, tr block.TimeRange) (first, last int64, err error) {
	first, last = math.MaxInt64, math.MinInt64
	add := func(from, to int64) {
		if from < tr.To && to >= tr.From {
			first, last = min(first, from), max(last, to)
		}
	}
	if c.frag.Scale == encoding.ChunkScale {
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

// hasRows reports whether rr has unmasked rows within the scan range. File metadata does not tell for a day of a
// monthly block, or if tombstones apply.
func (c *Cursor) hasRows(rr source.Ref) (_ bool, err error) {
	f := c.frag
	switch {
	case !f.manifest.IsPartOfMonth() && !f.Masked(), f.Scale == encoding.ChunkScale && f.Resolution() == 0:
		return true, nil
	case f.Scale == encoding.ChunkScale:
		points, err := c.Histograms(rr, nil)
		return len(points) > 0, err
	}
	c.times, err = c.readTimes(rr, math.MinInt64, MaxTime, c.times[:0])
	columns := [][]int64{c.times}
	f.dropMasked(rr.Row, 0, columns)
	return len(columns[0]) > 0, err
}
