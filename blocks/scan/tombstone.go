package scan

import (
	"context"
	"math"
	"slices"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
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
	for _, tomb := range t.manifest.MaskingTombstones(block.MetricSelector(metric)) {
		rows, err := t.matchRows(ctx, tomb.Series)
		if err != nil {
			return nil, err
		}
		masks = append(masks, mask{block.TimeRange{From: tomb.From, To: tomb.To}, rows})
	}
	return masks, nil
}

// Masked reports whether tombstones may mask any of the source's rows.
func (s *Source) Masked() bool { return len(s.masks) > 0 }

// maskedRanges returns the masked time ranges of the series in the given table row.
func (s *Source) maskedRanges(row uint32) (gaps []block.TimeRange) {
	for _, m := range s.masks {
		if m.rows == nil || m.rows[row] {
			gaps = append(gaps, m.TimeRange)
		}
	}
	return gaps
}

func inGaps(gaps []block.TimeRange, t int64) bool {
	return slices.ContainsFunc(gaps, func(g block.TimeRange) bool { return t >= g.From && t < g.To })
}

// fullyMasked reports whether a single tombstone masks all of a series' rows with timestamps in tr.
func (s *Source) fullyMasked(row uint32, tr block.TimeRange) bool {
	if s.RowType != encoding.SampleRows { // Downsampled rows are stamped with the end of their interval.
		tr = block.TimeRange{From: tr.From - 1, To: tr.To - 1}
	}
	covers := func(g block.TimeRange) bool { return g.From <= tr.From && g.To >= tr.To }
	return slices.ContainsFunc(s.maskedRanges(row), covers)
}

// dropMasked removes the rows, starting at index from, that overlap a masked range. Aggregates cannot be split, so any
// overlap removes the whole row. columns[0] holds the timestamps; empty columns stay empty.
func (s *Source) dropMasked(row uint32, from int, columns [][]int64) {
	gaps := s.maskedRanges(row)
	if len(gaps) == 0 {
		return
	}
	times := slices.Clone(columns[0])
	for c, column := range columns {
		kept := column[:min(from, len(column))]
		for i := from; i < len(column); i++ {
			if !slices.ContainsFunc(gaps, s.rowInterval(times[i]).Overlaps) {
				kept = append(kept, column[i])
			}
		}
		columns[c] = kept
	}
}

// rowInterval returns the time range represented by the row with timestamp t.
func (s *Source) rowInterval(t int64) block.TimeRange {
	if s.RowType != encoding.SampleRows && t != downsample.RowEnd(t) {
		return block.TimeRange{From: downsample.RowEnd(t), To: t} // The 00:00 sample; see downsample.MidnightOffset.
	}
	return block.TimeRange{From: t - s.width() + 1, To: t + 1}
}

// MaskIterator returns an iterator that skips the samples in gaps.
func MaskIterator(it chunkenc.Iterator, gaps []block.TimeRange) chunkenc.Iterator {
	if len(gaps) == 0 {
		return it
	}
	return &maskedIterator{it, gaps} // A pointer, because callers compare iterators.
}

type maskedIterator struct {
	chunkenc.Iterator
	gaps []block.TimeRange
}

func (it *maskedIterator) Next() chunkenc.ValueType        { return it.skipMasked(it.Iterator.Next()) }
func (it *maskedIterator) Seek(t int64) chunkenc.ValueType { return it.skipMasked(it.Iterator.Seek(t)) }

func (it *maskedIterator) skipMasked(kind chunkenc.ValueType) chunkenc.ValueType {
	for kind != chunkenc.ValNone && inGaps(it.gaps, it.AtT()) {
		if last := it.gaps[len(it.gaps)-1]; last.To == math.MaxInt64 && it.AtT() >= last.From {
			return chunkenc.ValNone // All remaining samples are masked.
		}
		kind = it.Iterator.Next()
	}
	return kind
}

// maskPoints removes the points in gaps, and their start timestamps, in place.
func maskPoints(gaps []block.TimeRange, points []promql.FPoint, starts []int64) ([]promql.FPoint, []int64) {
	n := 0
	for i, p := range points {
		if inGaps(gaps, p.T) {
			continue
		}
		if points[n] = p; i < len(starts) {
			starts[n] = starts[i]
		}
		n++
	}
	return points[:n], starts[:min(n, len(starts))]
}

// UnmaskedRanges returns the elements of times in which no tombstone masks stored samples of matching series. It reads
// file metadata, because an attached tombstone proves nothing: if it matches no series in a block, the block is not
// rewritten and the tombstone stays attached.
func (r *Reader) UnmaskedRanges(
	ctx context.Context, tenant string, compacted catalog.Compacted, times []block.TimeRange,
	matchers []*labels.Matcher,
) []block.TimeRange {
	memo := map[string]bool{}
	matches := func(m *block.Manifest, tomb block.Tombstone) bool {
		onReplicaLabel := func(lm *labels.Matcher) bool { return slices.Contains(m.ReplicaLabels, lm.Name) }
		if slices.ContainsFunc(tomb.Series, onReplicaLabel) {
			return true // A deduplicated block does not record which HA replica a sample came from.
		}
		key := m.Name() + tomb.ID.String()
		if _, ok := memo[key]; !ok {
			tomb.Series = slices.Concat(tomb.Series, matchers)
			found, err := r.MatchesTombstone(ctx, tenant, m.WholeBlock(), &tomb)
			memo[key] = found || err != nil // On error, assume a match; reading the block will report the error.
		}
		return memo[key]
	}
	lists := append([][]*block.Manifest{compacted.Raw}, compacted.Downsampled...)
	times = slices.Clone(times)
	for _, m := range slices.Concat(lists...) {
		tr, coarsest := m.TimeRange(), lists[len(lists)-1]
		for _, tomb := range m.MaskingTombstones(matchers) {
			// If the coarsest block for this time has everything that m has, yet nothing that matches the tombstone, m
			// has no match either. That block is usually monthly, so one lookup replaces a lookup per day.
			provesUnmasked := func(c *block.Manifest) bool {
				return c.Supersedes(m) && !c.HasSource(tomb.ID) && c.Covers(m, matchers) && !m.Exceeds(c, matchers) &&
					!matches(c, *tomb)
			}
			if slices.ContainsFunc(times, tr.Overlaps) &&
				!slices.ContainsFunc(block.Overlapping(coarsest, m.From, m.To), provesUnmasked) && matches(m, *tomb) {
				times = slices.DeleteFunc(times, tr.Overlaps)
			}
		}
	}
	return times
}

// MatchesTombstone reports whether file metadata shows samples within a tombstone's selector and time range. It returns
// true for a corrupt manifest, whose contents are unknown.
func (r *Reader) MatchesTombstone(
	ctx context.Context, tenant string, m *block.Manifest, tomb *block.Tombstone,
) (found bool, err error) {
	if m.Err() != nil {
		return true, nil
	}
	mint, maxt := tomb.From, min(tomb.To, MaxTime)
	err = r.eachSource(ctx, tenant, m.WithoutTombstones(), tomb.Series, mint, maxt, func(*Source) { found = true })
	return found, err
}
