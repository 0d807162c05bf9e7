package rules

import (
	"context"
	"errors"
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
)

// overlay holds the results of a replay that its own rules read. From the start of the replay on, it replaces the
// stored series that those rules record.
type overlay struct {
	from    int64
	outputs []Selector
	readers map[*Rule]bool
	inputs  []Selector // Of the readers.
	series  map[string]promql.Matrix

	// limited has the names that a tenant's rule writes or reads. They count toward the quota, and only they are kept
	// for the reach of such rules.
	limited       map[string]bool
	limitedInputs []Selector
	// How far back all readers and the built-in ones look, in milliseconds.
	reach, builtInReach int64
}

// maxLookback is the largest lookback delta that the overlay allows for.
const maxLookback = time.Hour

func newOverlay(rules []*Rule, from int64) *overlay {
	o := &overlay{from: from, readers: map[*Rule]bool{}, series: map[string]promql.Matrix{}}
	o.limited = map[string]bool{}
	for _, r := range rules {
		if r.Output != nil {
			o.outputs = append(o.outputs, r.Output)
		}
		if slices.ContainsFunc(rules, r.Reads) {
			o.readers[r], o.inputs = true, append(o.inputs, r.Inputs...)
			reach := (r.Reach() + maxLookback).Milliseconds()
			o.reach = max(o.reach, reach)
			if r.limited() {
				o.limitedInputs = append(o.limitedInputs, r.Inputs...)
			} else {
				o.builtInReach = max(o.builtInReach, reach)
			}
		}
	}
	return o
}

// Reach returns how far before the evaluation time the rule's expression reads, apart from the lookback delta.
func (r *Rule) Reach() time.Duration { return reach(r.Expr) }

func reach(node parser.Node) (d time.Duration) {
	for child := range parser.ChildrenIter(node) {
		d = max(d, reach(child))
	}
	switch n := node.(type) {
	case *parser.VectorSelector:
		d += max(0, n.OriginalOffset)
	case *parser.MatrixSelector:
		d += n.Range
	case *parser.SubqueryExpr:
		d += n.Range + max(0, n.OriginalOffset)
	}
	return d
}

// add keeps what other rules read of a rule's result. It returns how many bytes that adds at most to limitedBytes.
func (o *overlay) add(r *Rule, m promql.Matrix) (bytes int64) {
	if r.Output == nil || !slices.ContainsFunc(o.inputs, r.Output.Overlaps) {
		return 0
	}
	added := map[string]promql.Matrix{}
	for _, s := range m {
		name := s.Metric.Get(model.MetricNameLabel)
		added[name] = append(added[name], s)
	}
	for name, m := range added {
		if !slices.ContainsFunc(o.inputs, Named(name).Overlaps) {
			continue
		}
		if r.limited() || slices.ContainsFunc(o.limitedInputs, Named(name).Overlaps) {
			o.limited[name] = true
			bytes += labelBytes(m) + sampleBytes(m)
		}
		all := append(o.series[name], m...)
		o.series[name], _ = merge(all)
		clear(all[len(o.series[name]):])
	}
	return bytes
}

// limitedBytes returns the approximate memory of the series that count toward the quota.
func (o *overlay) limitedBytes() (bytes int64) {
	for name := range o.limited {
		bytes += labelBytes(o.series[name]) + sampleBytes(o.series[name])
	}
	return bytes
}

// trim drops the samples that no rule reads after time t.
func (o *overlay) trim(t int64) {
	for name, m := range o.series {
		from := t - o.builtInReach
		if o.limited[name] {
			from = t - o.reach
		}
		for i := range m {
			s := &m[i]
			s.Floats = s.Floats[sort.Search(len(s.Floats), func(k int) bool { return s.Floats[k].T >= from }):]
			h := s.Histograms
			s.Histograms = h[sort.Search(len(h), func(k int) bool { return h[k].T >= from }):]
		}
		o.series[name] = slices.DeleteFunc(m, func(s promql.Series) bool { return len(s.Floats)+len(s.Histograms) == 0 })
	}
}

// wrap directs a rule's query to the overlay if it needs to. Other queries keep the querier's faster access to blocks.
func (o *overlay) wrap(r *Rule, q *Query) {
	if !o.readers[r] || q.Internal {
		return
	}
	q.Wrap = func(stored storage.Queryable) storage.Queryable {
		return storage.QueryableFunc(func(mint, maxt int64) (storage.Querier, error) {
			querier, err := stored.Querier(mint, maxt)
			if err != nil {
				return nil, err
			}
			return &overlayQuerier{querier, o, mint}, nil
		})
	}
}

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
	if q.mint < q.o.from || !q.o.replacesAll(selector) {
		set := q.Querier.Select(ctx, false, hints, slices.Clone(matchers)...)
		var err error
		for err == nil && set.Next() {
			var s promql.Series
			s, err = q.o.readStored(set.At())
			m = append(m, s)
		}
		if warnings = set.Warnings(); err != nil || set.Err() != nil {
			return storage.ErrSeriesSet(errors.Join(err, set.Err()))
		}
	}
	for name, computed := range q.o.series {
		if selector.Overlaps(Named(name)) {
			for _, s := range computed {
				if selector.Matches(s.Metric) {
					m = append(m, s)
				}
			}
		}
	}
	m, _ = merge(m)
	sort.Sort(m)
	return &matrixSet{m: m, warnings: warnings}
}

// replacesAll reports whether the replay records every series that the selector can match.
func (o *overlay) replacesAll(selector Selector) bool {
	return slices.ContainsFunc(selector, func(m *labels.Matcher) bool {
		return m.Name == model.MetricNameLabel && m.Type == labels.MatchEqual &&
			slices.ContainsFunc(o.outputs, func(out Selector) bool { return len(out) == 1 && out[0].Matches(m.Value) })
	})
}

// readStored returns the samples of a stored series that the replay does not replace.
func (o *overlay) readStored(stored storage.Series) (promql.Series, error) {
	s := promql.Series{Metric: stored.Labels()}
	replaced := slices.ContainsFunc(o.outputs, func(out Selector) bool { return out.Matches(s.Metric) })
	it := stored.Iterator(nil)
	for kind := it.Next(); kind != chunkenc.ValNone && (!replaced || it.AtT() < o.from); kind = it.Next() {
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
