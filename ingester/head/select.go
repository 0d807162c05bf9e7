package head

import (
	"context"
	"errors"
	"iter"
	"maps"
	"math"
	"math/bits"
	"slices"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/index"

	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/series"
)

// AllShards selects every shard key.
const AllShards = math.MaxUint64

// Select calls yield for each series that satisfies all matchers and has chunks in the time range, in no particular
// order, until yield returns false. shardKeys has a bit for each encoding.ID.ShardKey to include.
func (v *View) Select(
	ctx context.Context, matchers []*labels.Matcher, shardKeys uint64, yield func(*Series) bool,
) error {
	return v.SelectAmong(ctx, math.MaxInt, matchers, shardKeys, yield)
}

// ErrManyCandidates is an error of View.SelectAmong.
var ErrManyCandidates = errors.New("the index leaves too many series to visit")

// SelectAmong is like Select. But if the matchers name metrics, and more than maxCandidates series or label sets would
// have to be checked, it yields none and returns ErrManyCandidates.
func (v *View) SelectAmong(
	ctx context.Context, maxCandidates int, matchers []*labels.Matcher, shardKeys uint64, yield func(*Series) bool,
) error {
	// stored is the time range of the head's samples, and times is the time range of the view.
	if !v.stored.Overlaps(v.times) {
		return nil
	}
	inShard := func(s *Series) bool { return shardKeys == AllShards || shardKeys&(1<<s.set.shardKey) != 0 }
	candidates, ok := v.head.index.matchingAmong(ctx, maxCandidates, matchers)
	if !ok {
		return ErrManyCandidates
	}
	return v.visit(ctx, candidates, inShard, yield)
}

// MetricSeries lists all series of a metric, including some that may have been removed. It must not be modified.
type MetricSeries struct {
	Series []*Series
	// Version is equal for two lists of one head only if the longer begins with the series of the shorter.
	Version ListVersion
}

// ListVersion is the type of MetricSeries.Version.
type ListVersion struct{ metric, compactions uint64 }

// SeriesOf returns the series that a metric has now. View.Check tells which of them a view has.
func (h *Head) SeriesOf(name string) MetricSeries {
	h.index.mu.RLock()
	defer h.index.mu.RUnlock()
	m := h.index.metrics[name]
	if m == nil {
		return MetricSeries{}
	}
	return MetricSeries{Series: m.series, Version: ListVersion{metric: m.id, compactions: m.compactions}}
}

// MatchingSeries yields the series in memory that satisfy all matchers. Unlike View.Select, it includes those whose
// samples have all been cut into blocks. It stops early if ctx is done.
func (h *Head) MatchingSeries(ctx context.Context, matchers []*labels.Matcher) iter.Seq[*Series] {
	return h.index.matching(ctx, matchers)
}

// visit calls yield for those candidates that are wanted and have chunks in the time range, until it returns false.
func (v *View) visit(ctx context.Context, candidates iter.Seq[*Series], wanted, yield func(*Series) bool) error {
	for s := range candidates {
		if !wanted(s) {
			continue
		}
		_, inRange, err := v.Check(s)
		if err != nil {
			return err
		}
		if inRange && !yield(s) {
			return nil
		}
	}
	return ctx.Err() // The candidates end early if ctx is done.
}

// Labels returns the values of a label among the series that Select finds, or their label names if name is empty, in no
// particular order.
func (v *View) Labels(ctx context.Context, name string, matchers []*labels.Matcher) ([]string, error) {
	if !v.stored.Overlaps(v.times) {
		return nil, nil
	}
	if len(matchers) == 0 && name != "" {
		return v.allValues(ctx, name)
	}
	found := map[string]struct{}{}
	var lastSet *labelSet // The set that was added last. Its other series have nothing to add, and often follow.
	var list []labels.Label
	mayAdd := func(s *Series) bool {
		if name == model.MetricNameLabel {
			_, known := found[s.metric.name]
			return !known
		}
		return s.set != lastSet
	}
	add := func(s *Series) bool {
		lastSet = s.set
		if name != "" {
			found[s.Name().Get(name)] = struct{}{}
			return true
		}
		found[model.MetricNameLabel] = struct{}{}
		list = s.set.Append(list[:0])
		for _, l := range list {
			found[l.Name] = struct{}{}
		}
		return true
	}
	if err := v.visit(ctx, v.head.index.matching(ctx, matchers), mayAdd, add); err != nil {
		return nil, err
	}
	delete(found, "") // The value of series that lack the label.
	return slices.Collect(maps.Keys(found)), nil
}

// allValues looks for one series with each value of a label, instead of visiting all series.
func (v *View) allValues(ctx context.Context, name string) (values []string, _ error) {
	x := v.head.index
	wantAll := func(*Series) bool { return true }
	addIfAny := func(value string, candidates iter.Seq[*Series]) error {
		addAndStop := func(*Series) bool {
			values = append(values, value)
			return false
		}
		return v.visit(ctx, candidates, wantAll, addAndStop)
	}
	if name == model.MetricNameLabel {
		for _, c := range x.columns() {
			if err := addIfAny(c.metric.name, slices.Values(c.series)); err != nil {
				return nil, err
			}
		}
		return values, nil
	}
	q := &query{ctx: ctx, index: x, allMetrics: true}
	for _, l := range x.postings.values(name) {
		if err := addIfAny(l.value, q.byRow(x.postings.withValues(ctx, name, l.value))); err != nil {
			return nil, err
		}
	}
	return values, nil
}

// query finds the series that satisfy some matchers. As in seriesIndex, a row holds the series of one label set, and a
// column holds the series of one metric.
type query struct {
	ctx        context.Context
	index      *seriesIndex
	allMetrics bool
	columns    map[*metric][]*Series // The matching metrics, unless allMetrics is set.
	filters    Filter                // The matchers of other labels.
	row        []*Series             // A buffer.
}

const (
	// maxFiltered is the number of candidates up to which checking their labels is preferred to matching all values of a
	// label in the postings.
	maxFiltered = 1024
	// rowCost is how many series of a column can be checked in the time that it takes to find one in a row.
	rowCost = 3
)

// matching yields the series that satisfy all matchers. It stops early if ctx is done.
//
// It walks either the columns of the matching metrics, as for GPU_TEMP{cluster="a"}, or the rows that the postings
// suggest, as for GPU_TEMP{node="n1"}. Either way it checks all matchers, so the choice affects only speed.
func (x *seriesIndex) matching(ctx context.Context, matchers []*labels.Matcher) iter.Seq[*Series] {
	all, _ := x.matchingAmong(ctx, math.MaxInt, matchers)
	return all
}

// matchingAmong is like matching, with the limit of View.SelectAmong.
func (x *seriesIndex) matchingAmong(
	ctx context.Context, maxCandidates int, matchers []*labels.Matcher,
) (_ iter.Seq[*Series], ok bool) {
	onName, others := SplitMatchers(matchers)
	q := &query{ctx: ctx, index: x, filters: NewFilter(others)}
	if len(onName) == 0 {
		q.allMetrics = true
		return q.byRow(q.candidateRows()), true
	}

	q.columns = x.matchingColumns(ctx, onName)
	numSeries := 0
	for _, column := range q.columns {
		numSeries += len(column)
	}
	if len(q.filters) > 0 && numSeries > 0 {
		if rows, ok := expandUpTo(q.candidateRows(), min(numSeries/rowCost, maxCandidates)); ok {
			return q.byRow(rows), true
		}
	}
	return q.byColumn, numSeries <= maxCandidates
}

// matchingColumns returns the series of the metrics whose names satisfy all matchers.
func (x *seriesIndex) matchingColumns(ctx context.Context, matchers []*labels.Matcher) map[*metric][]*Series {
	columns := map[*metric][]*Series{}
	for _, c := range x.candidateColumns(matchers) {
		if ctx.Err() == nil && satisfies(source.Name{Metric: c.metric.name}, matchers) {
			columns[c.metric] = c.series
		}
	}
	return columns
}

// candidateColumns returns the metrics of the first matcher that lists their names, or all metrics if none does.
func (x *seriesIndex) candidateColumns(matchers []*labels.Matcher) []column {
	i := slices.IndexFunc(matchers, func(m *labels.Matcher) bool { return len(series.PossibleValues(m)) > 0 })
	if i < 0 {
		return x.columns()
	}
	x.mu.RLock()
	defer x.mu.RUnlock()
	var candidates []column
	for _, name := range series.PossibleValues(matchers[i]) {
		if m := x.metrics[name]; m != nil {
			candidates = append(candidates, column{metric: m, series: m.series})
		}
	}
	return candidates
}

func satisfies(name source.Name, matchers []*labels.Matcher) bool {
	for _, m := range matchers {
		if !m.Matches(name.Get(m.Name)) {
			return false
		}
	}
	return true
}

// candidateRows returns the IDs of a superset of the label sets that satisfy the filters.
func (q *query) candidateRows() index.Postings {
	postings := &q.index.postings
	var listed, patterns []*labels.Matcher
	for _, f := range q.filters {
		switch m := f.matcher; {
		case m.Matches("") || m.Type == labels.MatchNotEqual: // Postings would exclude few sets, if any.
		case len(series.PossibleValues(m)) > 0:
			listed = append(listed, m)
		default:
			patterns = append(patterns, m)
		}
	}

	// Postings can be read only once, so each use needs a new lookup.
	lookUpListed := func() index.Postings {
		if len(listed) == 0 {
			return postings.all(q.ctx)
		}
		var lists []index.Postings
		for _, m := range listed {
			lists = append(lists, postings.withValues(q.ctx, m.Name, series.PossibleValues(m)...))
		}
		return index.Intersect(lists...)
	}
	if len(patterns) == 0 {
		return lookUpListed()
	}
	if few, ok := expandUpTo(lookUpListed(), maxFiltered); ok {
		return few
	}
	lists := []index.Postings{lookUpListed()}
	for _, m := range patterns {
		lists = append(lists, postings.matching(q.ctx, m))
	}
	return index.Intersect(lists...)
}

// expandUpTo consumes p, and returns a copy of it unless it has more than limit entries.
func expandUpTo(p index.Postings, limit int) (_ index.Postings, ok bool) {
	var ids []storage.SeriesRef
	for p.Next() {
		if len(ids) == limit {
			return nil, false
		}
		ids = append(ids, p.At())
	}
	return index.NewListPostings(ids), true // Postings in memory fail only if the context is done.
}

// byColumn yields the matching series metric by metric. It needs no lock, because writers only append to a column or
// replace it. Rows, in contrast, are edited in place.
func (q *query) byColumn(yield func(*Series) bool) {
	for _, column := range q.columns {
		for i, s := range column {
			if i%256 == 0 && q.ctx.Err() != nil {
				return
			}
			if len(q.filters) > 0 && !q.filters.Passes(s.Name()) {
				continue
			}
			if !yield(s) {
				return
			}
		}
	}
}

func (q *query) byRow(ids index.Postings) iter.Seq[*Series] {
	return func(yield func(*Series) bool) {
		for ids.Next() && q.ctx.Err() == nil {
			set := q.index.setsByID.get(uint64(ids.At()))
			// The set is nil if it has been removed from the index since the postings were read.
			if set == nil || !q.filters.Passes(source.Name{Set: &set.LabelSet}) {
				continue
			}
			q.loadRow(set)
			for _, s := range q.row {
				if !yield(s) {
					return
				}
			}
		}
	}
}

// loadRow sets q.row to the series that a label set has of the matching metrics.
func (q *query) loadRow(set *labelSet) {
	q.index.mu.RLock()
	defer q.index.mu.RUnlock()
	q.row = q.row[:0]
	// set.get is a binary search. For many metrics, one pass over the row is cheaper than a search for each.
	binarySearchSteps := len(q.columns) * bits.Len(uint(len(set.series)))
	switch {
	case q.allMetrics:
		q.row = append(q.row, set.series...)
	case binarySearchSteps < len(set.series):
		for m := range q.columns {
			if s := set.get(m); s != nil {
				q.row = append(q.row, s)
			}
		}
	default:
		for _, s := range set.series {
			if _, ok := q.columns[s.metric]; ok {
				q.row = append(q.row, s)
			}
		}
	}
}
