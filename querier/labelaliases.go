package querier

import (
	"context"
	"slices"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/pkg/alias"
)

// labelAliasQuerier applies label aliases to the series and label endpoints.
type labelAliasQuerier struct{ *sampleQuerier }

// selectors translates matchers into disjoint selectors on stored labels.
func (q labelAliasQuerier) selectors(ctx context.Context, matchers []*labels.Matcher) [][]*labels.Matcher {
	if !q.f.renamesLabels(ctx) {
		return [][]*labels.Matcher{matchers}
	}
	return alias.Selectors(matchers)
}

// Select returns renamed labels under the names that matchers use, and otherwise as they are stored. It always sorts,
// so that users see series in the same order as in Prometheus.
func (q labelAliasQuerier) Select(
	ctx context.Context, _ bool, hints *storage.SelectHints, matchers ...*labels.Matcher,
) storage.SeriesSet {
	named := alias.Matched(matchers)
	if named == (alias.Spellings{}) || !q.f.renamesLabels(ctx) {
		return q.sampleQuerier.Select(ctx, true, hints, matchers...)
	}
	return q.f.checkLookup(ctx, &aliasSet{
		sets: q.selectAll(ctx, true, hints, alias.Selectors(matchers)), sorted: true,
		names: []alias.Alias{{Factor: 1}}, spellings: named.Or(alias.Disabled()),
		start: q.mint, end: q.maxt, now: q.now,
	}, hints)
}

// LabelNames returns the stored label names of the matching series.
func (q labelAliasQuerier) LabelNames(
	ctx context.Context, hints *storage.LabelHints, matchers ...*labels.Matcher,
) ([]string, annotations.Annotations, error) {
	var u labelUnion
	for _, selector := range q.selectors(ctx, matchers) {
		if err := u.add(q.sampleQuerier.LabelNames(ctx, hints, selector...)); err != nil {
			return nil, nil, err
		}
	}
	return u.result(ctx, q.f, "label names", hints)
}

// LabelValues includes the values of DCGM series that have the label under its other name.
func (q labelAliasQuerier) LabelValues(
	ctx context.Context, name string, hints *storage.LabelHints, matchers ...*labels.Matcher,
) ([]string, annotations.Annotations, error) {
	var u labelUnion
	for _, selector := range q.selectors(ctx, matchers) {
		err := u.add(q.sampleQuerier.LabelValues(ctx, name, hints, selector...))
		if other, narrowed := alias.OtherName(name, selector); err == nil && other != "" && q.f.renamesLabels(ctx) {
			err = u.add(q.sampleQuerier.LabelValues(ctx, other, hints, narrowed...))
		}
		if err != nil {
			return nil, nil, err
		}
	}
	return u.result(ctx, q.f, "values of label "+name, hints)
}

// labelUnion merges lists of label names or values.
type labelUnion struct {
	values []string
	annos  annotations.Annotations
}

func (u *labelUnion) add(values []string, annos annotations.Annotations, err error) error {
	u.values = append(u.values, values...)
	u.annos.Merge(annos)
	return err
}

func (u *labelUnion) sorted(hints *storage.LabelHints) []string {
	slices.Sort(u.values)
	values := slices.Compact(u.values)
	return values[:applyLabelLimit(hints, len(values))]
}

func (u *labelUnion) result(
	ctx context.Context, f *fanout, kind string, hints *storage.LabelHints,
) ([]string, annotations.Annotations, error) {
	return f.labelResult(ctx, kind, u.sorted(hints), nil, u.annos, nil)
}
