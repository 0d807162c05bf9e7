package scan

import (
	"context"
	"math"
	"slices"
	"time"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/mapped"
)

// HourlyCounts holds the number of samples that a series has in each hour of a UTC day. It tells whether two copies of
// the series cover the same time, even if they are different HA replicas or only aggregates.
type HourlyCounts [24]int32

// Add counts n samples at the time t in Unix milliseconds.
func (c *HourlyCounts) Add(t, n int64) {
	sinceMidnight := time.Duration(t-block.UTCDays.Day(t).From) * time.Millisecond
	c[sinceMidnight/time.Hour] += int32(n)
}

// Total returns the number of samples.
func (c HourlyCounts) Total() (n int64) {
	for _, count := range c {
		n += int64(count)
	}
	return n
}

// MostPercent is the share of a series' samples that HasMostOf requires. HA replicas and deduplication never quite
// agree.
const MostPercent = 98

// HasMostOf reports whether c has at least MostPercent of the samples of o, in the same hours.
func (c HourlyCounts) HasMostOf(o HourlyCounts) bool {
	var missing int64
	for hour := range c {
		missing += int64(max(0, o[hour]-c[hour]))
	}
	return 100*missing <= (100-MostPercent)*o.Total()
}

// SampleCounts holds the HourlyCounts of the series of a day. The HA replicas of a series count as one series. The zero
// value is empty.
type SampleCounts struct {
	replicaLabels []string
	byHash        *mapped.Map[uint64, HourlyCounts]
}

// Of returns the counts of a series, and whether it has any samples.
func (c SampleCounts) Of(ls labels.Labels) (_ HourlyCounts, ok bool) {
	if c.IsEmpty() {
		return HourlyCounts{}, false
	}
	return c.byHash.Get(c.hash(ls))
}

// Has reports whether a series has any samples.
func (c SampleCounts) Has(ls labels.Labels) bool {
	_, ok := c.Of(ls)
	return ok
}

// IsEmpty reports whether there are no series.
func (c SampleCounts) IsEmpty() bool { return c.byHash.Len() == 0 }

// hash includes the metric name, which Labels.HashWithoutLabels would drop.
func (c SampleCounts) hash(ls labels.Labels) uint64 {
	return labels.NewBuilder(ls).Del(c.replicaLabels...).Labels().Hash()
}

// CountSamples counts the unmasked samples in the raw or downsampled blocks of one day. If include is not nil, it
// selects the series. For each series and hour, the block and the HA replica with the most samples count. The result is
// kept in space.
func (r *Reader) CountSamples(
	ctx context.Context, space *mapped.Space, tenant string, blocks []*block.Manifest, replicaLabels []string,
	include func(labels.Labels) bool,
) (SampleCounts, error) {
	all := SampleCounts{replicaLabels: replicaLabels, byHash: mapped.NewMap[uint64, HourlyCounts](space)}
	for _, m := range blocks {
		all.replicaLabels = source.Union(all.replicaLabels, m.RemovedReplicaLabels)
	}
	for _, m := range blocks {
		columns := []encoding.Column{encoding.Count}
		ranges := []Range{{TimeRange: m.TimeRange(), Manifest: m, Columns: columns, Histograms: true}}
		for _, metric := range m.MetricNames() { // One at a time, to bound the memory.
			soFar := mapped.NewMap[uint64, HourlyCounts](space) // A series can be in several files.
			count := func(ls labels.Labels, cursor *Cursor, ref source.Ref) error {
				if include != nil && !include(ls) {
					return nil
				}
				hash := ls.Hash()
				counts, _ := soFar.Get(hash)
				err := cursor.countSamples(ref, &counts)
				soFar.Set(hash, counts)
				all.raise(ls, counts)
				return err
			}
			err := r.EachSeries(ctx, tenant, block.MetricSelector(metric), ranges, math.MinInt64, MaxTime, count)
			if err != nil {
				return SampleCounts{}, err
			}
			soFar.Clear()
		}
	}
	return all, nil
}

// raise makes the counts of a series at least the given ones.
func (c SampleCounts) raise(ls labels.Labels, counts HourlyCounts) {
	if counts.Total() == 0 {
		return
	}
	hash := c.hash(ls)
	known, _ := c.byHash.Get(hash)
	for hour, n := range known {
		counts[hour] = max(counts[hour], n)
	}
	c.byHash.Set(hash, counts)
}

// countSamples adds the unmasked samples that the rows of a series hold or summarize to counts. A row of native
// histograms counts as one sample. Boundary samples and distributions count as none.
func (c *Cursor) countSamples(ref source.Ref, counts *HourlyCounts) error {
	m := c.frag.manifest
	if c.HasHistograms() {
		counts.Add(m.From, int64(ref.N))
		return nil
	}
	if !m.IsRaw() && c.frag.RowType != encoding.AggregateRows {
		return nil
	}
	rows := make([][]int64, len(c.frag.Columns()))
	if err := c.Rows(ref, rows); err != nil {
		return err
	}
	countColumn := slices.Index(c.frag.Columns(), encoding.Count)
	for i, t := range rows[0] {
		if m.IsRaw() {
			counts.Add(t, 1)
		} else {
			counts.Add(t-1, rows[countColumn][i]) // t is the end of an interval.
		}
	}
	return nil
}

// ClosedSeries returns the series of a day that cannot take new samples, with the counts of their
// aggregates. Their raw samples have expired, so their aggregates would be replaced by those of the new samples alone.
// Series that may have estimated aggregates are not closed, because the compactor combines those with new samples.
//
// raw and downsampled are the live blocks of the day, sorted by start time. The result is kept in space.
func (r *Reader) ClosedSeries(
	ctx context.Context, space *mapped.Space, tenant string, day block.TimeRange, raw, downsampled []*block.Manifest,
	replicaLabels []string,
) (SampleCounts, error) {
	isExpired := catalog.ExpiredSeries(day, raw, downsampled, nil)
	if isExpired == nil {
		return SampleCounts{}, nil
	}
	var estimated []block.Filter
	for _, m := range downsampled {
		estimated = block.UnionFilters(estimated, m.Estimated)
	}
	return r.CountSamples(ctx, space, tenant, downsampled, replicaLabels, func(ls labels.Labels) bool {
		isEstimated := slices.ContainsFunc(estimated, func(f block.Filter) bool { return f.Hides(ls) })
		return !isEstimated && isExpired(ls)
	})
}
