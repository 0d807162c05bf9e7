package rules

import (
	"cmp"
	"context"
	"errors"
	"math"
	"slices"
	"sort"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/pkg/promparser"
)

// overlay holds the results of a replay that its own rules read. Starting at the timestamp mint, they replace the
// stored series that match outputs. With Replay.Preserve, mint is math.MaxInt64, so the results only add to the stored
// samples.
type overlay struct {
	mint    int64
	maxt    int64 // The end of the replay.
	outputs []Selector
	readers map[*Rule]bool         // The rules that read any of outputs.
	metrics map[string]*keptMetric // By name.
}

// keptMetric holds the recent results with one name.
type keptMetric struct {
	series promql.Matrix
	reach  int64 // How far back its readers look, in milliseconds. It is 0 if there are none.
	// limited is set if a tenant's rule writes or reads it. It then counts toward the quota.
	limited bool
}

// maxLookback is the largest lookback delta that the overlay allows for.
const maxLookback = time.Hour

func newOverlay(rules []*Rule, feed *Feed, mint, maxt int64) *overlay {
	o := &overlay{mint: mint, maxt: maxt, readers: map[*Rule]bool{}, metrics: map[string]*keptMetric{}}
	if feed != nil {
		o.outputs = append(o.outputs, feed.Output)
	}
	for _, r := range rules {
		if r.Output != nil {
			o.outputs = append(o.outputs, r.Output)
		}
	}
	for _, r := range rules {
		if slices.ContainsFunc(o.outputs, r.ReadsSeries) {
			o.readers[r] = true
		}
	}
	return o
}

// Reach returns how far before the step t (Unix ms) the rule's expression reads, apart from the lookback delta.
// With the @ modifier it grows with t, so the reach at the last step of a range covers all of its steps.
func (r *Rule) Reach(t int64) time.Duration {
	earliest := max(0, earliestRead(r.exprAt(t), t)) // A time long before 1970 would overflow the duration.
	return time.Duration(t-earliest) * time.Millisecond
}

// exprAt returns the rule's expression with start(), end() and durations such as [2 * 3h] evaluated for the step t.
func (r *Rule) exprAt(t int64) parser.Expr {
	expr, err := promql.PreprocessExpr(promparser.Copy(r.Expr), time.UnixMilli(t), time.UnixMilli(t), 0)
	if err != nil { // Each evaluation of the rule fails in the same way.
		return r.Expr
	}
	return expr
}

// earliestRead returns a time, at most t, before which node reads nothing if it is evaluated at t.
func earliestRead(node parser.Node, t int64) int64 {
	shift := func(at *int64, offset time.Duration) int64 {
		base := t
		if at != nil {
			base = min(t, *at)
		}
		return base - max(0, offset).Milliseconds()
	}
	switch n := node.(type) {
	case *parser.VectorSelector:
		return shift(n.Timestamp, n.OriginalOffset)
	case *parser.MatrixSelector:
		return earliestRead(n.VectorSelector, t) - n.Range.Milliseconds()
	case *parser.SubqueryExpr:
		return earliestRead(n.Expr, shift(n.Timestamp, n.OriginalOffset)-n.Range.Milliseconds())
	}
	earliest := t
	for child := range parser.ChildrenIter(node) {
		earliest = min(earliest, earliestRead(child, t))
	}
	return earliest
}

func (o *overlay) metric(name string) *keptMetric {
	if o.metrics[name] == nil {
		k := &keptMetric{}
		for r := range o.readers {
			if slices.ContainsFunc(r.Inputs, Named(name).Overlaps) {
				k.reach = max(k.reach, (r.Reach(o.maxt) + cmp.Or(r.Lookback, maxLookback)).Milliseconds())
				k.limited = k.limited || r.limited()
			}
		}
		o.metrics[name] = k
	}
	return o.metrics[name]
}

// add keeps the series of a result that some rule reads. limited is set if a tenant's rule has produced the result. It
// returns an upper bound on the bytes that this adds to the quota (Replay.MaxBytes).
func (o *overlay) add(m promql.Matrix, limited bool) (bytes int64) {
	added := map[*keptMetric]promql.Matrix{}
	for _, s := range m {
		if k := o.metric(s.Metric.Get(model.MetricNameLabel)); k.reach > 0 {
			added[k] = append(added[k], s)
		}
	}
	for k, m := range added {
		k.limited = k.limited || limited
		if k.limited {
			bytes += labelBytes(m) + sampleBytes(m)
		}
		all := append(k.series, m...)
		k.series, _ = merge(all)
		clear(all[len(k.series):]) // merge works in place, and the rest of the array would keep old samples alive.
	}
	return bytes
}

// trim drops the samples that no rule reads after time t, and returns the bytes that still count toward the quota.
func (o *overlay) trim(t int64) (bytes int64) {
	for _, k := range o.metrics {
		from := t - k.reach
		for i := range k.series {
			s := &k.series[i]
			firstFloat := sort.Search(len(s.Floats), func(n int) bool { return s.Floats[n].T >= from })
			s.Floats = s.Floats[firstFloat:]
			firstHistogram := sort.Search(len(s.Histograms), func(n int) bool { return s.Histograms[n].T >= from })
			s.Histograms = s.Histograms[firstHistogram:]
		}
		k.series = slices.DeleteFunc(k.series, func(s promql.Series) bool { return len(s.Floats)+len(s.Histograms) == 0 })
		if k.limited {
			bytes += labelBytes(k.series) + sampleBytes(k.series)
		}
	}
	return bytes
}

// wrap directs a rule's query to the overlay if it needs to. Other queries keep the querier's faster access to blocks.
func (o *overlay) wrap(r *Rule, q *Query) {
	// An internal query is one that Varve has written, not the rule's expression. It sees only the stored series.
	if !o.readers[r] || q.Internal {
		return
	}
	q.Wrap = o.cover
}

// cover implements Query.Wrap.
func (o *overlay) cover(stored storage.Queryable) storage.Queryable {
	return storage.QueryableFunc(func(mint, maxt int64) (storage.Querier, error) {
		querier, err := stored.Querier(mint, maxt)
		if err != nil {
			return nil, err
		}
		return &overlayQuerier{Querier: querier, o: o, mint: mint}, nil
	})
}

// InMemory returns a Query.Wrap that reads some metrics, given by name, from memory instead of storage.
func InMemory(metrics map[string]promql.Matrix) func(storage.Queryable) storage.Queryable {
	o := &overlay{mint: math.MinInt64, metrics: map[string]*keptMetric{}}
	for name, m := range metrics {
		o.outputs = append(o.outputs, Named(name))
		o.metrics[name] = &keptMetric{series: m}
	}
	return o.cover
}

// overlayQuerier merges the results in an overlay with the stored samples that they do not replace.
type overlayQuerier struct {
	storage.Querier
	o    *overlay
	mint int64
}

func (q *overlayQuerier) Select(
	ctx context.Context, sorted bool, hints *storage.SelectHints, matchers ...*labels.Matcher,
) storage.SeriesSet {
	selector := Selector(matchers)
	if !slices.ContainsFunc(q.o.outputs, selector.Overlaps) {
		return q.Querier.Select(ctx, sorted, hints, matchers...)
	}
	var m promql.Matrix
	var warnings annotations.Annotations
	needsStored := q.mint < q.o.mint || !q.o.replacesAll(selector)
	if needsStored {
		set := q.Querier.Select(ctx, false, hints, slices.Clone(matchers)...)
		for set.Next() {
			s, err := q.o.readStored(set.At())
			if err != nil {
				return storage.ErrSeriesSet(errors.Join(err, set.Err()))
			}
			m = append(m, s)
		}
		warnings = set.Warnings()
		if err := set.Err(); err != nil {
			return storage.ErrSeriesSet(err)
		}
	}
	for name, k := range q.o.metrics {
		if selector.Overlaps(Named(name)) {
			for _, s := range k.series {
				if selector.Matches(s.Metric) {
					m = append(m, s)
				}
			}
		}
	}
	// With Replay.Preserve, both can have a sample at one timestamp. merge keeps the first value, the stored one.
	m, _ = merge(m)
	sort.Sort(m)
	return &matrixSet{m: m, warnings: warnings}
}

// replacesAll reports whether the replay records every series that the selector can match.
func (o *overlay) replacesAll(selector Selector) bool {
	for _, m := range selector {
		if m.Name != model.MetricNameLabel || m.Type != labels.MatchEqual {
			continue
		}
		for _, output := range o.outputs {
			isWholeMetric := len(output) == 1 // Its only matcher is that of the name.
			if isWholeMetric && output[0].Matches(m.Value) {
				return true
			}
		}
	}
	return false
}

// readStored returns the samples of a stored series that the replay does not replace.
func (o *overlay) readStored(stored storage.Series) (promql.Series, error) {
	s := promql.Series{Metric: stored.Labels()}
	replaced := slices.ContainsFunc(o.outputs, func(out Selector) bool { return out.Matches(s.Metric) })
	it := stored.Iterator(nil)
	for kind := it.Next(); kind != chunkenc.ValNone; kind = it.Next() {
		if replaced && it.AtT() >= o.mint {
			break
		}
		if kind == chunkenc.ValFloat {
			t, v := it.At()
			s.Floats = append(s.Floats, promql.FPoint{T: t, F: v})
		} else {
			t, h := it.AtFloatHistogram(nil)
			s.Histograms = append(s.Histograms, promql.HPoint{T: t, H: h})
		}
	}
	return s, it.Err()
}

// matrixSet implements storage.SeriesSet.
type matrixSet struct {
	m        promql.Matrix
	next     int
	warnings annotations.Annotations
}

func (s *matrixSet) Next() bool {
	s.next++
	return s.next <= len(s.m)
}

func (s *matrixSet) At() storage.Series                { return promql.NewStorageSeries(s.m[s.next-1]) }
func (*matrixSet) Err() error                          { return nil }
func (s *matrixSet) Warnings() annotations.Annotations { return s.warnings }
