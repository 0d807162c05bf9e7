package build

import (
	"context"
	"errors"
	"slices"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
)

// Backfill may arrive for a day whose raw samples have expired. A series can then appear in two versions of a
// downsampled block: the old one, and a new one built from the backfill. Aggregates do not reveal which samples the two
// have in common, so for each interval the version with more samples wins, and the old version wins ties. Versions are
// numbered by their position in Input.Blocks, where the new one comes first.
//
// A series may also have a distribution: one row per value, counting how often that value occurred during the whole
// day. Those rows cannot be picked by interval, so their counts are reduced instead; see apportion. The exception is a
// sample at exactly 00:00, which has "midnight rows" of its own, recognizable by t != downsample.RowEnd(t).

// dropSupersededRows drops the old versions of a series if none of its raw samples expired, since the new version then
// has everything. ranges must be sorted by series and version.
func (w *rewriter) dropSupersededRows(
	ctx context.Context, metric string, ranges []inputRange,
) (kept []inputRange, err error) {
	var complete []bool // Whether no raw samples expired, by row of the new version's series table. Nil means all true.
	if i := slices.IndexFunc(ranges, func(r inputRange) bool { return r.input == 0 }); i >= 0 {
		missing := w.in.Blocks[0].Missing(block.MetricSelector(metric))
		if complete, err = ranges[i].source.Table.FilterRows(ctx, nil, missing); err != nil {
			return nil, err
		}
	}
	var first inputRange // First range of the current series.
	for i, r := range ranges {
		if i == 0 || r.ID != first.ID {
			first = r
		}
		if r.input == 0 || first.input > 0 || complete != nil && !complete[first.Row] {
			kept = append(kept, r)
		}
	}
	mixed := func(r inputRange) bool { return r.hasHistograms() != kept[0].hasHistograms() }
	if slices.ContainsFunc(kept, mixed) {
		return nil, errors.New("cannot downsample backfill for a metric with both floats and native histograms; " +
			"the backfilled samples stay in raw blocks")
	}
	return kept, nil
}

func (r inputRange) hasHistograms() bool { return r.source.Scale == encoding.ChunkScale }

// mergeVersions is like copyRows for a series that appears in several versions of a day.
func (w *rewriter) mergeVersions(sections *sectionWriter, ranges []inputRange) error {
	if ranges[0].hasHistograms() {
		return w.mergeHistograms(sections, ranges)
	}
	bufs, best := make([]*rowBuffer, len(ranges)), intervalWinners{}
	counts := make([][]*int64, len(w.in.Blocks)) // For each version, pointers to the counts in its distribution.
	for i, r := range ranges {
		bufs[i] = newRowBuffer(r.source.Kind)
		if err := r.cursor.Rows(*r.RowRange, bufs[i].columns); err != nil {
			return err
		}
		if bufs[i].kind.RowType == encoding.AggregateRows {
			best.add(r.input, bufs[i])
		}
		for row, t := range bufs[i].columns[0] {
			// A midnight row is not apportioned. It is kept below if its version wins the midnight aggregate.
			if bufs[i].kind.RowType == encoding.DistributionRows && t == downsample.RowEnd(t) {
				counts[r.input] = append(counts[r.input], &bufs[i].counts()[row])
			}
		}
	}
	if !best.apportion(counts) && w.manifest.Kinds[sections.metric] != block.KindCounter {
		w.manifest.Kinds[sections.metric] = block.KindEstimated
	}
	for i, r := range ranges {
		buf := bufs[i]
		for row, t := range buf.columns[0] {
			if buf.kind.RowType == encoding.SampleRows { // A raw sample kept from the end of an interval.
				t = downsample.IntervalEnd(t, w.manifest.Resolution)
			}
			keep := best[t].version == r.input
			if buf.kind.RowType == encoding.DistributionRows && t == downsample.RowEnd(t) {
				keep = buf.counts()[row] > 0
			}
			if keep {
				w.buffer(buf.kind).insert(buf, row)
			}
		}
	}
	return nil
}

func (w *rewriter) mergeHistograms(sections *sectionWriter, ranges []inputRange) error {
	var merged []downsample.Point
	for _, r := range ranges {
		points, err := r.cursor.Histograms(*r.RowRange, nil)
		if err != nil {
			return err
		}
		merged = downsample.MergePoints(points, merged, w.manifest.Resolution)
	}
	return sections.writePoints(ranges[0].ID, w.tableRows[ranges[0].ID], merged)
}

// intervalWinners maps an aggregate's timestamp to the version with the most samples.
type intervalWinners map[int64]struct {
	version int
	samples int64
}

func (iw intervalWinners) add(version int, aggs *rowBuffer) {
	for row, n := range aggs.counts() {
		t := aggs.columns[0][row]
		if best, ok := iw[t]; !ok || n >= best.samples {
			best.version, best.samples = version, n
			iw[t] = best
		}
	}
}

// apportion reduces the distribution counts in place, so that samples that are in several versions are not counted
// twice. Each version's counts are scaled down to add up to the number of samples in the intervals that it won. The
// result is exact if each version's counts are either left alone or zeroed; otherwise it is an estimate.
func (iw intervalWinners) apportion(counts [][]*int64) (exact bool) {
	counted, won, total := make([]int64, len(counts)), make([]int64, len(counts)), int64(0)
	for t, best := range iw {
		if t == downsample.RowEnd(t) {
			won[best.version], total = won[best.version]+best.samples, total+best.samples
		}
	}
	for version, cells := range counts {
		for _, n := range cells {
			counted[version] += *n
		}
	}
	// If one version counted as many samples as all winning intervals hold, it has the whole day, so use it alone.
	if fullVersion := slices.Index(counted, total); fullVersion >= 0 && !slices.Contains(won, total) {
		clear(won)
		won[fullVersion] = total
	}
	exact = true
	for version, cells := range counts {
		counted, won, before := counted[version], won[version], int64(0)
		for i := 0; counted > won && i < len(cells); i++ {
			// Scale the running total instead of each count, so that rounding errors do not add up.
			after := before + *cells[i]
			*cells[i], before, exact = after*won/counted-before*won/counted, after, exact && won == 0
		}
	}
	return exact
}

// insert copies a row from src, preserving time order.
func (buf *rowBuffer) insert(src *rowBuffer, row int) {
	i, _ := slices.BinarySearch(buf.columns[0], src.columns[0][row]+1)
	for c := range buf.columns {
		buf.columns[c] = slices.Insert(buf.columns[c], i, src.columns[c][row])
	}
}
