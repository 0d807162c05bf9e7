package scan

import (
	"context"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/source"
)

// RetentionAnnotations returns an info annotation for the latest block in which matching series have expired, if any.
// blocks must be sorted by start time.
func RetentionAnnotations(blocks []*block.Manifest, matchers []*labels.Matcher) (annos annotations.Annotations) {
	for _, m := range slices.Backward(blocks) {
		if len(m.Missing(matchers)) > 0 {
			return annos.Add(fmt.Errorf("%w: some or all samples of %s before %s have expired (--retention)",
				annotations.PromQLInfo, block.Selector(matchers), time.UnixMilli(m.To).UTC().Format(time.RFC3339)))
		}
	}
	return nil
}

// visibleRows returns a mask of the series table rows whose series have not expired for the metric. The caller must not
// modify it. A nil mask selects all rows. A row is a label set without the metric name, so metrics share rows.
func (t *SeriesTable) visibleRows(ctx context.Context, metric string) (rowMask, error) {
	if len(t.manifest.Expired) == 0 { // Fast path.
		return nil, nil
	}
	filters := t.manifest.Hidden(block.MetricSelector(metric))
	if len(filters) == 0 {
		return nil, nil
	}
	return t.cachedMask(ctx, fmt.Sprint(filters), func() (rowMask, error) { return t.filterRows(ctx, filters) })
}

// filterRows returns a mask of the rows that no filter hides. Within a filter, the first match decides for a row.
func (t *SeriesTable) filterRows(ctx context.Context, filters []block.Filter) (rowMask, error) {
	visible := slices.Repeat(rowMask{true}, t.Len())
	for _, f := range filters {
		decided := make([]bool, t.Len())
		for _, c := range f {
			matched, err := t.matchRows(ctx, c.Series)
			if err != nil {
				return nil, err
			}
			for row := range decided {
				if decided[row] || !matched.has(uint32(row)) {
					continue
				}
				decided[row] = true
				if c.Hidden {
					visible[row] = false
				}
			}
		}
	}
	return visible, nil
}

// UsedRows returns a mask of the rows that have visible data.
func (t *SeriesTable) UsedRows(ctx context.Context) ([]bool, error) {
	return t.withData(ctx, nil, nil, math.MinInt64, MaxTime)
}

// withData returns those rows of a mask that have visible data in [mint, maxt], of a metric that satisfies matchers.
// It overwrites the mask. A nil mask selects all rows.
func (t *SeriesTable) withData(
	ctx context.Context, rows rowMask, matchers []*labels.Matcher, mint, maxt int64,
) (rowMask, error) {
	used := make(rowMask, t.Len())
	if rows == nil {
		rows = slices.Repeat(rowMask{true}, t.Len())
	}
	sr := FullRanges([]*block.Manifest{t.manifest})[0]
	err := t.eachSection(ctx, sr, matchers, func(frag *Fragment) (bool, error) {
		s, err := frag.newSearch(ctx, rows, mint, maxt)
		if err != nil {
			return false, err
		}
		err = frag.find(ctx, s, func(ref source.Ref) bool {
			used[ref.Row] = true
			rows[ref.Row] = false // Other metrics need not be asked.
			return true
		})
		// Go on to the next metric or file only while some rows have yet to be found.
		return rows.count(0, len(rows)) > 0, err
	})
	return used, err
}

// ReclaimableBytes estimates how much storage would be freed by removing the series that f hides.
func (r *Reader) ReclaimableBytes(
	ctx context.Context, tenant string, m *block.Manifest, f block.Filter,
) (bytes int64, err error) {
	after := m.Without(f)
	if after == m {
		return 0, nil
	}

	// Without has dropped the files in which all metrics are hidden. Those are freed whole.
	remaining := map[string]bool{}
	for _, file := range after.Data {
		remaining[file.Name] = true
	}
	before := *m
	before.Data = nil
	for _, file := range m.Data {
		if remaining[file.Name] {
			before.Data = append(before.Data, file)
		} else {
			bytes += file.Bytes
		}
	}

	// For the files that remain, count the difference between the rows visible before and after.
	sizeBefore, err := r.visibleBytes(ctx, tenant, &before)
	if err != nil {
		return 0, err
	}
	sizeAfter, err := r.visibleBytes(ctx, tenant, after)
	if err != nil {
		return 0, err
	}
	return bytes + sizeBefore - sizeAfter, nil
}

// visibleBytes estimates the compressed size of the visible series in m.
func (r *Reader) visibleBytes(ctx context.Context, tenant string, m *block.Manifest) (bytes int64, err error) {
	err = r.EachFragment(ctx, tenant, m, nil, math.MinInt64, MaxTime, func(frag *Fragment) {
		for _, ref := range frag.Series {
			bytes += frag.Size(ref.First, int64(ref.N))
		}
	})
	return bytes, err
}
