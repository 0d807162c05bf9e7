package scan

import (
	"context"
	"math"
	"slices"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/source"
)

// SampleCounts holds the number of samples of some series. The HA replicas of a series count as one series, with the
// samples of the fullest. The zero value is empty.
type SampleCounts struct {
	replicaLabels []string
	byHash        map[uint64]int64
}

// Of returns the number of samples of a series.
func (c SampleCounts) Of(ls labels.Labels) int64 {
	if c.IsEmpty() {
		return 0
	}
	return c.byHash[c.hash(ls)]
}

// IsEmpty reports whether there are no series.
func (c SampleCounts) IsEmpty() bool { return len(c.byHash) == 0 }

// hash includes the metric name, which Labels.HashWithoutLabels would drop.
func (c SampleCounts) hash(ls labels.Labels) uint64 {
	return labels.NewBuilder(ls).Del(c.replicaLabels...).Labels().Hash()
}

// CountSamples counts the unmasked samples of the series that include selects, or of all series if it is nil. blocks
// must be either all raw or all downsampled, and sorted by block.Sort.
//
// It does not compare timestamps. Blocks with the same time range are taken for copies, of which the fullest counts.
func (r *Reader) CountSamples(
	ctx context.Context, tenant string, blocks []*block.Manifest, replicaLabels []string,
	include func(labels.Labels) bool,
) (SampleCounts, error) {
	total := SampleCounts{replicaLabels: replicaLabels, byHash: map[uint64]int64{}}
	for _, m := range blocks {
		total.replicaLabels = source.Union(total.replicaLabels, m.RemovedReplicaLabels)
	}
	for copies := range source.Runs(blocks, (*block.Manifest).TimeRange) {
		fullest := map[uint64]int64{}
		for _, m := range copies {
			err := r.eachCount(ctx, tenant, m, func(ls labels.Labels, n int64) {
				if n > 0 && (include == nil || include(ls)) {
					hash := total.hash(ls)
					fullest[hash] = max(fullest[hash], n)
				}
			})
			if err != nil {
				return SampleCounts{}, err
			}
		}
		for hash, n := range fullest {
			total.byHash[hash] += n
		}
	}
	return total, nil
}

// eachCount calls f for the series of m with the number of their samples. It may do so several times for a series, with
// the number so far.
func (r *Reader) eachCount(ctx context.Context, tenant string, m *block.Manifest, f func(labels.Labels, int64)) error {
	ranges := []Range{{TimeRange: m.TimeRange(), Manifest: m, Columns: []encoding.Column{encoding.Count}, Histograms: true}}
	for _, metric := range m.MetricNames() { // One at a time, to bound the memory.
		soFar := map[uint64]int64{} // A series can be in several files.
		count := func(ls labels.Labels, cursor *Cursor, ref source.Ref) error {
			n, err := cursor.CountSamples(ref)
			hash := ls.Hash()
			soFar[hash] += n
			f(ls, soFar[hash])
			return err
		}
		err := r.EachSeries(ctx, tenant, block.MetricSelector(metric), ranges, math.MinInt64, MaxTime, count)
		if err != nil {
			return err
		}
	}
	return nil
}

// CountSamples returns the number of unmasked samples that the rows of a series hold or summarize. A chunk of native
// histograms counts as one sample. Boundary samples and distributions count as none.
func (c *Cursor) CountSamples(ref source.Ref) (n int64, _ error) {
	isRaw := c.frag.manifest.IsRaw()
	switch {
	case c.HasHistograms(), isRaw && len(c.frag.deletions) == 0:
		return int64(ref.N), nil
	case !isRaw && c.frag.RowType != encoding.AggregateRows:
		return 0, nil
	}
	rows := make([][]int64, len(c.frag.Columns()))
	if err := c.Rows(ref, rows); err != nil {
		return 0, err
	}
	if isRaw {
		return int64(len(rows[0])), nil
	}
	for _, count := range rows[slices.Index(c.frag.Columns(), encoding.Count)] {
		n += count
	}
	return n, nil
}

// ClosedSeries returns the series of a day that cannot take new samples, with the number of samples in their
// aggregates. Their raw samples have expired, so their aggregates would be replaced by those of the new samples alone.
// Series that may have estimated aggregates are not closed, because the version with the most samples prevails.
//
// raw and downsampled are the live blocks of the day, sorted by start time.
func (r *Reader) ClosedSeries(
	ctx context.Context, tenant string, day block.TimeRange, raw, downsampled []*block.Manifest, replicaLabels []string,
) (SampleCounts, error) {
	isExpired := catalog.ExpiredSeries(day, raw, downsampled, nil)
	if isExpired == nil {
		return SampleCounts{}, nil
	}
	var estimated []block.Filter
	for _, m := range downsampled {
		estimated = block.UnionFilters(estimated, m.Estimated)
	}
	return r.CountSamples(ctx, tenant, downsampled, replicaLabels, func(ls labels.Labels) bool {
		isEstimated := slices.ContainsFunc(estimated, func(f block.Filter) bool { return f.Hides(ls) })
		return !isEstimated && isExpired(ls)
	})
}
