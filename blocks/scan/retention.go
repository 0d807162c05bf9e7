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
// modify it.
func (t *SeriesTable) visibleRows(ctx context.Context, metric string) ([]bool, error) {
	if len(t.manifest.Expired) == 0 { // Fast path.
		return nil, nil
	}
	filters := t.manifest.Hidden(block.MetricSelector(metric))
	if len(filters) == 0 {
		return nil, nil
	}
	return t.cachedMask(ctx, fmt.Sprint(filters), func() ([]bool, error) { return t.filterRows(ctx, filters) })
}

// filterRows returns a mask of the rows that no filter hides.
func (t *SeriesTable) filterRows(ctx context.Context, filters []block.Filter) ([]bool, error) {
	visible := slices.Repeat([]bool{true}, t.Len())
	for _, f := range filters {
		decided := make([]bool, t.Len())
		for _, c := range f {
			matched, err := t.matchRows(ctx, c.Series)
			if err != nil {
				return nil, err
			}
			for row := range decided {
				if !decided[row] && (matched == nil || matched[row]) {
					decided[row], visible[row] = true, visible[row] && !c.Hidden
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
// It overwrites the mask.
func (t *SeriesTable) withData(
	ctx context.Context, rows []bool, matchers []*labels.Matcher, mint, maxt int64,
) ([]bool, error) {
	used := make([]bool, t.Len())
	if rows == nil {
		rows = slices.Repeat([]bool{true}, t.Len())
	}
	sr := FullRanges([]*block.Manifest{t.manifest})[0]
	return used, t.eachSection(ctx, sr, matchers, func(frag *Fragment) (bool, error) {
		s, err := frag.newSearch(ctx, rows, mint, maxt)
		if err != nil {
			return false, err
		}
		err = frag.find(ctx, s, func(ref source.Ref) bool {
			used[ref.Row] = true
			rows[ref.Row] = false // Other metrics need not be asked.
			return true
		})
		return count(rows, 0, len(rows)) > 0, err
	})
}

// ReclaimableBytes estimates how much storage would be freed by removing the series that f hides.
func (r *Reader) ReclaimableBytes(
	ctx context.Context, tenant string, m *block.Manifest, f block.Filter,
) (bytes int64, err error) {
	after := m.Without(f)
	if after == m {
		return 0, nil
	}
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
	for sign, view := range map[int64]*block.Manifest{1: &before, -1: after} {
		err := r.EachFragment(ctx, tenant, view, nil, math.MinInt64, MaxTime, func(frag *Fragment) {
			for _, s := range frag.Series {
				bytes += sign * frag.Size(s.First, int64(s.N))
			}
		})
		if err != nil {
			return 0, err
		}
	}
	return bytes, nil
}
