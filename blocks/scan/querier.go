package scan

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/restriction"
	"github.com/varvedb/varve/pkg/series"
)

// Querier implements storage.Querier over blocks. Direct scans bypass it and read columns through a Cursor.
type Querier struct {
	reader      *Reader
	tenant      string
	blocks      []*block.Manifest
	downsampled []*block.Manifest // See WithDownsampled.
	mint, maxt  int64             // Inclusive, in Unix milliseconds.

	mu         sync.Mutex // Guards the fields below.
	selections []*selection
	metric     *selection // From the last SelectMetric call.
}

// MaxTime is the largest supported inclusive end time. Adding 1 to it does not overflow.
const MaxTime = math.MaxInt64 - 1

// Querier returns a querier for [mint, maxt], in Unix milliseconds. The blocks must be sorted by start time and may
// contain duplicate samples.
func (r *Reader) Querier(tenant string, blocks []*block.Manifest, mint, maxt int64) *Querier {
	return &Querier{reader: r, tenant: tenant, blocks: blocks, mint: mint, maxt: min(maxt, MaxTime)}
}

// Clone returns a querier for the same blocks and time range that is closed independently.
func (q *Querier) Clone() *Querier {
	return &Querier{
		reader: q.reader, tenant: q.tenant, blocks: q.blocks, downsampled: q.downsampled, mint: q.mint, maxt: q.maxt,
	}
}

// WithDownsampled adds downsampled blocks, sorted by start time, to series and label lookups. This keeps series
// discoverable after their raw samples have expired.
func (q *Querier) WithDownsampled(blocks []*block.Manifest) *Querier {
	q.downsampled = block.JoinAll(block.Overlapping(blocks, q.mint, q.maxt+1))
	return q
}

// labelBlocks returns the blocks used for series and label lookups, sorted by start time.
func (q *Querier) labelBlocks() []*block.Manifest {
	if len(q.downsampled) == 0 {
		return q.blocks
	}
	blocks := slices.Concat(q.blocks, q.downsampled)
	block.Sort(blocks)
	return blocks
}

// Close implements storage.LabelQuerier.
func (q *Querier) Close() error {
	q.mu.Lock()
	defer q.mu.Unlock()
	for _, s := range q.selections {
		s.close()
	}
	if q.metric != nil {
		q.metric.close()
	}
	q.selections, q.metric = nil, nil
	return nil
}

// Select implements storage.Querier. The series are of type *stored.Series.
func (q *Querier) Select(
	ctx context.Context, sorted bool, hints *storage.SelectHints, matchers ...*labels.Matcher,
) storage.SeriesSet {
	s, err := q.newSelection(ctx, sorted, hints, matchers)
	if err != nil {
		return storage.ErrSeriesSet(err)
	}
	return seriesSet{s}
}

// Chunks returns q as a storage.ChunkQuerier. The chunks must be read through Iterator, because Bytes returns only an
// identifier.
func (q *Querier) Chunks() storage.ChunkQuerier { return chunkQuerier{q} }

type chunkQuerier struct{ *Querier }

func (q chunkQuerier) Select(
	ctx context.Context, sorted bool, hints *storage.SelectHints, matchers ...*labels.Matcher,
) storage.ChunkSeriesSet {
	s, err := q.newSelection(ctx, sorted, hints, matchers)
	if err != nil {
		return storage.ErrChunkSeriesSet(err)
	}
	return chunkSeriesSet{s}
}

// LabelValues implements storage.LabelQuerier. The result may include values from any part of an overlapping block.
func (q *Querier) LabelValues(
	ctx context.Context, name string, hints *storage.LabelHints, matchers ...*labels.Matcher,
) ([]string, annotations.Annotations, error) {
	return q.collectLabels(ctx, hints, matchers, func(blocks []*block.Manifest, values map[string]struct{}) error {
		add := func(value string) { values[value] = struct{}{} }
		if name == model.MetricNameLabel {
			defer delete(values, "") // Series without a metric name.
			return q.metrics(ctx, blocks, matchers, add)
		}
		return q.eachTable(ctx, blocks, matchers, func(t *SeriesTable, rows []bool) error {
			return t.eachValue(ctx, name, rows, add)
		})
	})
}

// LabelNames implements storage.LabelQuerier. The result may include names from any part of an overlapping block.
func (q *Querier) LabelNames(
	ctx context.Context, hints *storage.LabelHints, matchers ...*labels.Matcher,
) ([]string, annotations.Annotations, error) {
	return q.collectLabels(ctx, hints, matchers, func(blocks []*block.Manifest, names map[string]struct{}) error {
		return q.eachTable(ctx, blocks, matchers, func(t *SeriesTable, rows []bool) error {
			names[model.MetricNameLabel] = struct{}{}
			for name := range t.NamesIn(rows) {
				names[name] = struct{}{}
			}
			return nil
		})
	})
}

// collectLabels returns the strings that collect adds to the set, sorted and truncated to the limit in hints.
func (q *Querier) collectLabels(
	ctx context.Context, hints *storage.LabelHints, matchers []*labels.Matcher,
	collect func(blocks []*block.Manifest, set map[string]struct{}) error,
) ([]string, annotations.Annotations, error) {
	set := map[string]struct{}{}
	_, annos, err := readPartial(ctx, q.labelBlocks(), func(b []*block.Manifest) error { return collect(b, set) })
	if err != nil {
		return nil, nil, err
	}
	sorted := slices.Sorted(maps.Keys(set))
	if hints != nil && hints.Limit > 0 {
		sorted = sorted[:min(len(sorted), hints.Limit)]
	}
	return sorted, annos.Merge(q.dedupWarnings(matchers)), nil
}

// readPartial calls read for all blocks together. If that fails and ctx allows partial responses, it retries block by
// block and returns the readable ones, with a warning for each failure.
func readPartial(
	ctx context.Context, blocks []*block.Manifest, read func([]*block.Manifest) error,
) (readable []*block.Manifest, annos annotations.Annotations, err error) {
	err = read(blocks)
	if err == nil || !series.PartialAllowed(ctx) || ctx.Err() != nil || errors.Is(err, budget.ErrExceeded) {
		return blocks, nil, err
	}
	for _, m := range blocks {
		if err := read([]*block.Manifest{m}); errors.Is(err, budget.ErrExceeded) {
			return nil, nil, err
		} else if err != nil {
			annos.Add(fmt.Errorf("partial response: skipped unreadable block: %w", err))
		} else {
			readable = append(readable, m)
		}
	}
	return readable, annos, ctx.Err()
}

func isNameMatcher(m *labels.Matcher) bool { return m.Name == model.MetricNameLabel }

func isLabelMatcher(m *labels.Matcher) bool { return !isNameMatcher(m) }

// metrics calls add with the name of each metric that has a matching series, possibly more than once.
func (q *Querier) metrics(
	ctx context.Context, blocks []*block.Manifest, matchers []*labels.Matcher, add func(string),
) error {
	overlapping := block.Overlapping(blocks, q.mint, q.maxt+1)
	var search []*block.Manifest // Blocks for which the manifest does not tell.
	for _, m := range overlapping {
		if slices.ContainsFunc(matchers, isLabelMatcher) || restriction.FromContext(ctx).Applies() {
			search = append(search, m)
			continue
		}
		for _, file := range m.Data {
			for _, name := range file.MatchingMetrics(matchers) {
				if !metricMasked(m, name) {
					add(name)
				}
			}
		}
	}
	sources, err := q.reader.SourcesWithin(
		ctx, budget.FromContext(ctx), q.tenant, matchers, FullRanges(search), q.mint, q.maxt, false)
	for _, s := range sources {
		add(s.Metric)
	}
	return err
}

// eachTable calls f with the series table of each block that has matching series, and a mask of the matching rows.
func (q *Querier) eachTable(
	ctx context.Context, blocks []*block.Manifest, matchers []*labels.Matcher, f func(*SeriesTable, []bool) error,
) error {
	// Without a matcher on the metric name, the restriction is a single selector, which the table alone can apply.
	restricted := slices.Concat(matchers, slices.Concat(restriction.FromContext(ctx).Stored...))
	for _, m := range block.Overlapping(blocks, q.mint, q.maxt+1) {
		if len(m.Data) == 0 && m.Err() == nil {
			continue // Fully expired.
		}
		t, err := q.reader.SeriesTable(ctx, q.tenant, m)
		if err != nil {
			return err
		}
		var rows []bool
		if slices.ContainsFunc(restricted, isNameMatcher) || len(m.Hidden(nil))+len(m.MaskingTombstones(nil)) > 0 {
			rows, err = t.UsedRows(ctx, matchers, q.mint, q.maxt)
		} else {
			rows, err = t.matchRows(ctx, restricted)
		}
		if err == nil && (rows == nil || slices.Contains(rows, true)) {
			err = f(t, rows)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// dedupWarnings returns a warning if a matcher uses a replica label that deduplication has removed.
func (q *Querier) dedupWarnings(matchers []*labels.Matcher) (annos annotations.Annotations) {
	for _, m := range slices.Backward(block.Overlapping(q.blocks, q.mint, q.maxt+1)) {
		for _, matcher := range matchers {
			if slices.Contains(m.ReplicaLabels, matcher.Name) {
				end := time.UnixMilli(m.To).UTC().Format(time.RFC3339)
				return annos.Add(fmt.Errorf(
					"HA deduplication has removed the label %s from stored data before %s", matcher.Name, end))
			}
		}
	}
	return nil
}
