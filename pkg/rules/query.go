package rules

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/pkg/series"
)

// Steps are the timestamps Start, Start+Interval and so on up to End, inclusive, in Unix milliseconds.
type Steps struct{ Start, End, Interval int64 }

// StepsIn returns the multiples of interval in [mint, maxt], in Unix milliseconds. They must not be negative.
func StepsIn(mint, maxt int64, interval time.Duration) Steps {
	ms := interval.Milliseconds()
	first := (mint + ms - 1) / ms * ms
	last := maxt / ms * ms
	return Steps{Start: first, End: last, Interval: ms}
}

// At returns the single step t.
func At(t int64) Steps { return Steps{Start: t, End: t, Interval: 1} }

// Len returns the number of steps.
func (s Steps) Len() int { return int(max(0, (s.End-s.Start+s.Interval)/s.Interval)) }

// Index returns the position of the step t.
func (s Steps) Index(t int64) int { return int((t - s.Start) / s.Interval) }

// Halves divides at least two steps into two ranges.
func (s Steps) Halves() (early, late Steps) {
	middle := s.Start + int64(s.Len()/2)*s.Interval
	early = Steps{Start: s.Start, End: middle - s.Interval, Interval: s.Interval}
	late = Steps{Start: middle, End: s.End, Interval: s.Interval}
	return early, late
}

// Query is a PromQL expression and the steps at which to evaluate it.
type Query struct {
	Expr  string
	Steps Steps
	// Instant evaluates the only step as an instant query, whose series are in the order that the expression defines.
	Instant bool
	// Lookback replaces the engine's lookback delta, unless it is zero.
	Lookback time.Duration
	// Internal exempts a query that Varve has written from the tenant's maximum query length.
	Internal bool
	// EveryReplica returns the series of each HA replica, instead of deduplicating them.
	EveryReplica bool
	// PlainAliases multiplies every value of an alias by its factor, so that a wrong unit shows; see alias.Plain.
	PlainAliases bool
	// OnAnnotations, if set, receives the warnings and infos of the query.
	OnAnnotations func(annotations.Annotations)
	// Sink is set by Into. A QueryFunc may pass series to it instead of returning them.
	Sink Sink
	// Wrap, if set, returns the storage to query in place of the given one.
	Wrap func(storage.Queryable) storage.Queryable
	// Identity, if set, returns the same key for series of the result that the caller will give the same labels. A
	// QueryFunc may then omit one that briefly overlaps another because of HA deduplication. Calls can be concurrent.
	Identity func(labels.Labels) uint64
	// Bound, if set, lets a QueryFunc leave out series of a selector that has too many. It then adds ErrThinned to the
	// annotations.
	Bound *Bound
}

// Bound limits the series of each selector of a query; see source.Quota.
type Bound struct {
	Subjects []string
	Bytes    int64
}

// ErrThinned is the annotation of a query whose Bound has left out series.
var ErrThinned = errors.New("too many series, so some are left out; find the runaway label with varve usage")

// LabelReader reads a label set.
type LabelReader interface {
	// Get returns the value of a label, or "".
	Get(name string) string
	// Range calls f with each label, in the order of their names.
	Range(f func(labels.Label))
}

// Sink receives the result of a range query series by series. That is much cheaper than building a matrix if the caller
// knows most label sets already. Calls do not overlap.
type Sink interface {
	// Retract withdraws the series that begin at or after from (Unix ms), because the query is starting over there. Their
	// labels may have been incomplete.
	Retract(from int64)
	// Add receives float samples of a series, in any order of series. Several calls may have other steps of the same one.
	// Series with equal IDs have equal labels, apart from the metric name. ls and points are valid only during the call.
	Add(id uint64, ls LabelReader, points []promql.FPoint)
}

// Into runs q and passes its result to sink.
func (q Query) Into(ctx context.Context, query QueryFunc, sink Sink) error {
	q.Sink = sink
	m, err := query(ctx, q)
	if err != nil {
		sink.Retract(q.Steps.Start)
		return err
	}
	for i, s := range m {
		if len(s.Floats) > 0 {
			sink.Add(s.Metric.Hash(), &m[i].Metric, s.Floats)
		}
	}
	return nil
}

// QueryFunc evaluates a query. It fails rather than return a partial response. The caller may modify the result.
type QueryFunc func(context.Context, Query) (promql.Matrix, error)

// AsInternal returns f with Query.Internal set for all queries. No PromQL that a tenant has written may reach it.
func (f QueryFunc) AsInternal() QueryFunc {
	return func(ctx context.Context, q Query) (promql.Matrix, error) {
		q.Internal = true
		return f(ctx, q)
	}
}

// Exec evaluates q with an engine.
func (q Query) Exec(ctx context.Context, engine promql.QueryEngine, source storage.Queryable) (promql.Matrix, error) {
	if q.Wrap != nil {
		source = q.Wrap(source)
	}
	query, err := q.prepare(ctx, engine, source)
	if err != nil {
		return nil, err
	}
	result := query.Exec(ctx) // The query is not closed, because that would recycle the result.
	if q.OnAnnotations != nil {
		q.OnAnnotations(result.Warnings)
	}
	return ToMatrix(result)
}

func (q Query) prepare(ctx context.Context, engine promql.QueryEngine, source storage.Queryable) (promql.Query, error) {
	opts := promql.NewPrometheusQueryOpts(false, q.Lookback, nil)
	start, end := time.UnixMilli(q.Steps.Start), time.UnixMilli(q.Steps.End)
	if !q.Instant {
		return engine.NewRangeQuery(ctx, source, opts, q.Expr, start, end, time.Duration(q.Steps.Interval)*time.Millisecond)
	}
	query, err := engine.NewInstantQuery(ctx, source, opts, q.Expr, start)
	if err != nil {
		return nil, err
	}
	kind := query.Statement().(*parser.EvalStmt).Expr.Type()
	if kind != parser.ValueTypeVector && kind != parser.ValueTypeScalar {
		return nil, fmt.Errorf("query returns a %s, not an instant vector or a scalar", parser.DocumentedType(kind))
	}
	return query, nil
}

// ToMatrix converts the result of a range query, or of an instant query for a vector or a scalar, keeping its order.
func ToMatrix(result *promql.Result) (promql.Matrix, error) {
	if result.Err != nil {
		return nil, result.Err
	}
	switch v := result.Value.(type) {
	case promql.Scalar:
		return promql.Matrix{{Metric: labels.EmptyLabels(), Floats: []promql.FPoint{{T: v.T, F: v.V}}}}, nil
	case promql.Vector:
		m := make(promql.Matrix, len(v))
		for i, s := range v {
			m[i].Metric = s.Metric
			if s.H != nil {
				m[i].Histograms = []promql.HPoint{{T: s.T, H: s.H}}
			} else {
				m[i].Floats = []promql.FPoint{{T: s.T, F: s.F}}
			}
		}
		return m, nil
	}
	return result.Matrix()
}

// Retryable reports whether an error is due to the state of the system rather than to the rule.
func Retryable(err error) bool { return err != nil && series.KindOf(err) == series.Unavailable }

// merge combines the series that have the same labels. At a shared timestamp, a value takes precedence over a staleness
// marker. conflict is the label set of a series that has two values at one timestamp; the first of them is kept.
// The result reuses the array of m. Like Prometheus' engine, it identifies a label set by its 64-bit hash.
func merge(m promql.Matrix) (merged promql.Matrix, conflict labels.Labels) {
	merged = m[:0]
	conflict = labels.EmptyLabels()
	index := make(map[uint64]int, len(m))
	for _, s := range m {
		hash := s.Metric.Hash()
		i, ok := index[hash]
		if !ok {
			index[hash] = len(merged)
			merged = append(merged, s)
			continue
		}
		t := &merged[i]
		t.Metric = s.Metric // The older labels would keep the symbol table of their whole result alive.
		if resolveMixedTypes(t, &s) {
			conflict = s.Metric
		}
		t.Floats = slices.Concat(t.Floats, s.Floats)
		t.Histograms = slices.Concat(t.Histograms, s.Histograms)
		slices.SortStableFunc(t.Floats, func(a, b promql.FPoint) int {
			return cmp.Or(cmp.Compare(a.T, b.T), cmp.Compare(staleRank(a), staleRank(b)))
		})
		t.Floats = slices.CompactFunc(t.Floats, func(a, b promql.FPoint) bool {
			if a.T == b.T && !value.IsStaleNaN(a.F) && !value.IsStaleNaN(b.F) {
				conflict = s.Metric
			}
			return a.T == b.T
		})
		slices.SortStableFunc(t.Histograms, func(a, b promql.HPoint) int { return cmp.Compare(a.T, b.T) })
		t.Histograms = slices.CompactFunc(t.Histograms, func(a, b promql.HPoint) bool {
			if a.T == b.T {
				conflict = s.Metric
			}
			return a.T == b.T
		})
	}
	return merged, conflict
}

// resolveMixedTypes applies the rules of merge to the timestamps at which one series has a float and the other a
// histogram. It removes the losing samples, and reports whether any was a value.
func resolveMixedTypes(first, second *promql.Series) (conflict bool) {
	if len(first.Histograms) == 0 && len(second.Histograms) == 0 {
		return false
	}
	hasFloatValue := map[int64]bool{}
	for _, p := range first.Floats {
		hasFloatValue[p.T] = !value.IsStaleNaN(p.F)
	}
	// The slices are cloned, because series may share an array.
	second.Histograms = slices.DeleteFunc(slices.Clone(second.Histograms), func(p promql.HPoint) bool {
		conflict = conflict || hasFloatValue[p.T]
		return hasFloatValue[p.T]
	})

	// Each remaining histogram wins: it either came first, or meets only a stale marker.
	hasHistogram := map[int64]bool{}
	for _, p := range slices.Concat(first.Histograms, second.Histograms) {
		hasHistogram[p.T] = true
	}
	loses := func(p promql.FPoint) bool {
		if hasHistogram[p.T] && !value.IsStaleNaN(p.F) {
			conflict = true
		}
		return hasHistogram[p.T]
	}
	first.Floats = slices.DeleteFunc(slices.Clone(first.Floats), loses)
	second.Floats = slices.DeleteFunc(slices.Clone(second.Floats), loses)
	return conflict
}

// staleRank sorts values before stale markers.
func staleRank(p promql.FPoint) int {
	if value.IsStaleNaN(p.F) {
		return 1
	}
	return 0
}

func staleAt(t int64) promql.FPoint {
	return promql.FPoint{T: t, F: math.Float64frombits(value.StaleNaN)}
}

// timestamps returns the sorted timestamps of a series' floats and histograms. It reuses buf.
func timestamps(buf []int64, s promql.Series) []int64 {
	buf = buf[:0]
	for _, p := range s.Floats {
		buf = append(buf, p.T)
	}
	for _, p := range s.Histograms {
		buf = append(buf, p.T)
	}
	if len(s.Floats) > 0 && len(s.Histograms) > 0 {
		slices.Sort(buf)
	}
	return buf
}

// Concat joins the results of one query over consecutive steps.
func Concat(a, b promql.Matrix) promql.Matrix {
	m, _ := merge(append(a, b...))
	return m
}
