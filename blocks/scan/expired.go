package scan

import (
	"context"
	"fmt"
	"math"
	"slices"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/encoding"
)

// ExpiredSeries finds the series of one day that have aggregates but no longer have their raw samples. Such a series
// cannot take new samples: its aggregates must be computed from all of its raw samples, and cannot be extended.
type ExpiredSeries struct {
	// ID identifies a series within a metric. IDKey names the function for caching; see SeriesTable.IDsBy.
	ID    func(labels.Labels) encoding.ID
	IDKey string

	reader           *Reader
	tenant           string
	raw, downsampled []*block.Manifest
}

// ExpiredSeries returns the expired series of a day, or nil if the manifests show that there are none. raw and
// downsampled are live blocks, sorted by start time. HA replicas count as one series. The result is not safe for
// concurrent use.
func (r *Reader) ExpiredSeries(
	tenant string, day block.TimeRange, raw, downsampled []*block.Manifest, replicaLabels []string,
) *ExpiredSeries {
	raw, downsampled = block.Overlapping(raw, day.From, day.To), block.Overlapping(downsampled, day.From, day.To)
	downsampled = slices.DeleteFunc(downsampled, (*block.Manifest).Partial) // These never stand in for raw samples.
	if len(raw) == 0 {                                                      // The raw block was deleted by hand.
		raw = []*block.Manifest{{Expired: []block.Filter{{{Hidden: true}}}}}
	}
	if raw = slices.DeleteFunc(raw, (*block.Manifest).FullyRetained); len(raw) == 0 || len(downsampled) == 0 {
		return nil
	}
	for _, m := range downsampled {
		replicaLabels = slices.Concat(replicaLabels, m.ReplicaLabels, m.SingleReplicaLabels)
	}
	hasher := &encoding.Hasher{Without: slices.Compact(slices.Sorted(slices.Values(replicaLabels)))}
	return &ExpiredSeries{
		ID: hasher.ID, IDKey: fmt.Sprintf("without %q", hasher.Without),
		reader: r, tenant: tenant, raw: raw, downsampled: downsampled,
	}
}

// IDs returns the expired series of a metric. A series whose aggregates have been deleted is not among them.
func (e *ExpiredSeries) IDs(ctx context.Context, metric string) (map[encoding.ID]bool, error) {
	expired := map[encoding.ID]bool{}
	for _, raw := range e.raw {
		missing := raw.Missing(block.MetricSelector(metric))
		if len(missing) == 0 {
			continue
		}
		present := map[encoding.ID]bool{}
		err := e.each(ctx, raw.WithoutTombstones(), metric, nil, func(id encoding.ID, _ *Source, _ uint32) {
			present[id] = true
		})
		for i := 0; err == nil && i < len(e.downsampled); i++ {
			err = e.each(ctx, e.downsampled[i], metric, missing, func(id encoding.ID, _ *Source, _ uint32) {
				if !present[id] {
					expired[id] = true
				}
			})
		}
		if err != nil {
			return nil, err
		}
	}
	return expired, nil
}

// Match reports whether an expired series satisfies matchers. e may be nil.
func (e *ExpiredSeries) Match(ctx context.Context, matchers []*labels.Matcher) (bool, error) {
	if e == nil {
		return false, nil
	}
	sources, err := e.reader.Sources(ctx, e.tenant, matchers, FullRanges(e.downsampled), math.MinInt64, MaxTime, false)
	if err != nil {
		return false, err
	}
	for _, src := range sources {
		if expired, err := e.rowRanges(ctx, src); err != nil || len(expired) > 0 {
			return err == nil, err
		}
	}
	return false, nil
}

// rowRanges returns the elements of src.Series that belong to expired series.
func (e *ExpiredSeries) rowRanges(ctx context.Context, src *Source) ([]RowRange, error) {
	expired, err := e.IDs(ctx, src.Metric)
	if err != nil {
		return nil, err
	}
	ids, err := src.Table.IDsBy(ctx, e.IDKey, e.ID)
	if err != nil {
		return nil, err
	}
	return slices.DeleteFunc(slices.Clone(src.Series), func(s RowRange) bool { return !expired[ids[s.Row]] }), nil
}

// FirstIn returns an expired series of which the raw block m has samples, or empty labels if there is none.
func (e *ExpiredSeries) FirstIn(ctx context.Context, m *block.Manifest) (labels.Labels, error) {
	for _, metric := range m.MetricNames() {
		var table *SeriesTable
		var firstRow uint32
		expired, err := e.IDs(ctx, metric)
		if err == nil && len(expired) > 0 {
			err = e.each(ctx, m, metric, nil, func(id encoding.ID, src *Source, row uint32) {
				if table == nil && expired[id] {
					table, firstRow = src.Table, row
				}
			})
		}
		if err != nil {
			return labels.EmptyLabels(), err
		}
		if table != nil {
			sets, err := table.LabelSets(ctx)
			if err != nil {
				return labels.EmptyLabels(), err
			}
			builder := labels.NewScratchBuilder(0)
			return sets.Labels(&builder, metric, firstRow), nil
		}
	}
	return labels.EmptyLabels(), nil
}

// each calls f for a metric's series in m, possibly more than once. If there are filters, it skips the series that none
// of them hides.
func (e *ExpiredSeries) each(
	ctx context.Context, m *block.Manifest, metric string, filters []block.Filter,
	f func(id encoding.ID, src *Source, row uint32),
) error {
	ranges := []Range{{TimeRange: m.TimeRange(), Manifest: m, Histograms: true}}
	ranges[0].Columns = []encoding.Column{encoding.Count}
	sources, err := e.reader.Sources(ctx, e.tenant, block.MetricSelector(metric), ranges, math.MinInt64, MaxTime, false)
	if err != nil {
		return err
	}
	for _, src := range sources {
		ids, err := src.Table.IDsBy(ctx, e.IDKey, e.ID)
		if err != nil {
			return err
		}
		skip, err := src.Table.FilterRows(ctx, filters)
		if err != nil {
			return err
		}
		cursor := src.Cursor(ctx)
		defer cursor.Close()
		for _, s := range src.Series {
			if skip != nil && skip[s.Row] {
				continue
			}
			ok, err := cursor.hasRows(s)
			if err != nil {
				return err
			}
			if ok {
				f(ids[s.Row], src, s.Row)
			}
		}
	}
	return nil
}

// hasRows reports whether rr has unmasked rows within the scan range. File metadata does not tell for a day of a
// monthly block, or if tombstones apply.
func (c *Cursor) hasRows(rr RowRange) (_ bool, err error) {
	s := c.src
	switch {
	case !s.manifest.IsPartOfMonth() && !s.Masked(), s.Scale == encoding.ChunkScale && s.Resolution() == 0:
		return true, nil
	case s.Scale == encoding.ChunkScale:
		points, err := c.Histograms(rr, nil)
		return len(points) > 0, err
	}
	c.times, err = c.readTimes(rr, math.MinInt64, MaxTime, c.times[:0])
	columns := [][]int64{c.times}
	s.dropMasked(rr.Row, 0, columns)
	return len(columns[0]) > 0, err
}
