// Package leaves evaluates the lowest parts of PromQL expressions directly on columns: a selector, the function around
// it, and the aggregation around both. Prometheus' engine then gets one value for each step and group, instead of every
// sample. What it gets is what the engine itself would have computed, apart from rounding.
package leaves

import (
	"slices"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"
)

// Leaf is a selector with the function, the comparison and the aggregation that stand directly around it.
type Leaf struct {
	// Place is where the leaf stands in the expression: something with the same value can be put there.
	Place *parser.Expr

	Metric      string            // empty: there may be several
	Matchers    []*labels.Matcher // all of the selector's
	Call        *parser.Call      // nil: the selector alone
	Aggregation *parser.AggregateExpr

	// Grid is when the engine looks at the value.
	Grid   Grid
	offset int64 // ms: how long before these times
	window int64 // ms: the range of the call, or the lookback of a selector

	args       parser.Expressions // of the call, as its function takes them
	inner      *Leaf              // what the call has in a subquery; nil: it has a selector
	comparison *comparison        // nil: none
	// absent tells that the leaf has the value 1 where nothing else has one, and else none.
	absent bool
	// lowest is the selector with its function, as a leaf of its own. It is nil if the leaf has nothing else.
	lowest *Leaf

	// Dense tells that there are about as many values as samples. The engine would hold them twice, and take as long as
	// without the leaf. So the leaf is of use only where samples have expired.
	Dense bool
}

// grow notes the place of a leaf that is about to become part of a larger one.
func (l *Leaf) grow(place *parser.Expr) {
	if l.lowest == nil {
		lowest := *l
		lowest.Place, l.lowest = place, &lowest
	}
}

// readsLike tells whether two leaves can be answered from the same kind of rows.
func (l *Leaf) readsLike(o *Leaf) bool {
	_, quantile := l.quantile()
	_, other := o.quantile()
	return l.Dense == o.Dense && l.windowed() == o.windowed() && l.timeAbove() == o.timeAbove() && quantile == other
}

// Span returns the time, in Unix ms, whose samples matter.
func (l *Leaf) Span() (mint, maxt int64) {
	if l.inner != nil {
		return l.inner.Span()
	}
	last := l.Grid.at(l.Grid.steps() - 1) // it may be before the end
	return l.Grid.Start - l.offset - l.window + 1, last - l.offset
}

// bare tells whether the samples are looked up one by one, not by a function.
func (l *Leaf) bare() bool {
	if l.inner != nil {
		return l.inner.bare()
	}
	return l.Call == nil
}

// named tells whether results have the name of the metric, without an aggregation.
func (l *Leaf) named() bool {
	switch {
	case l.comparison != nil && l.comparison.bool:
		return false
	case l.Call != nil && l.Call.Func.Name != "last_over_time" && l.Call.Func.Name != "first_over_time":
		return false
	case l.inner != nil:
		return l.inner.named()
	}
	return true
}

// timeless tells whether the leaf has one value for each series, to which it does not matter when its samples were.
func (l *Leaf) timeless() bool {
	return l.Call != nil && unordered[l.Call.Func.Name] && l.inner == nil && l.comparison == nil && l.Grid.steps() == 1
}

// unordered are the functions that look at values only.
var unordered = map[string]bool{
	"avg_over_time": true, "count_over_time": true, "max_over_time": true, "min_over_time": true,
	"quantile_over_time": true, "stddev_over_time": true, "stdvar_over_time": true, "sum_over_time": true,
}

// comparison is one with a number.
type comparison struct {
	op     parser.ItemType
	number float64
	bool   bool // the result is 0 or 1
}

// mirrored are the comparisons that have the same result when the sides change places.
var mirrored = map[parser.ItemType]parser.ItemType{
	parser.EQLC: parser.EQLC, parser.NEQ: parser.NEQ,
	parser.GTR: parser.LSS, parser.LSS: parser.GTR, parser.GTE: parser.LTE, parser.LTE: parser.GTE,
}

// compared returns what an expression compares with a number, and how. It returns nil if it does something else.
func compared(n *parser.BinaryExpr) (*parser.Expr, *comparison) {
	of, number, op := &n.LHS, n.RHS, n.Op
	if _, ok := NumberOf(n.LHS); ok {
		of, number, op = &n.RHS, n.LHS, mirrored[n.Op]
	}
	to, ok := NumberOf(number)
	if mirrored[op] == 0 || !ok {
		return nil, nil
	}
	return of, &comparison{op, to.Val, n.ReturnBool}
}

// NumberOf returns the number that an expression is, in parentheses or not.
func NumberOf(expr parser.Expr) (*parser.NumberLiteral, bool) {
	switch n := expr.(type) {
	case *parser.ParenExpr:
		return NumberOf(n.Expr)
	case *parser.StepInvariantExpr:
		return NumberOf(n.Expr)
	}
	n, ok := expr.(*parser.NumberLiteral)
	return n, ok
}

// holds tells whether the comparison is true of a value.
func (c *comparison) holds(v float64) bool {
	switch c.op {
	case parser.EQLC:
		return v == c.number
	case parser.NEQ:
		return v != c.number
	case parser.GTR:
		return v > c.number
	case parser.LSS:
		return v < c.number
	case parser.GTE:
		return v >= c.number
	}
	return v <= c.number
}

// of returns what a comparison makes of a value, false if nothing.
func (c *comparison) of(v float64) (float64, bool) {
	switch holds := c.holds(v); {
	case !c.bool:
		return v, holds
	case holds:
		return 1, true
	}
	return 0, true
}

// Together puts leaves together that read the same samples: for a ratio, or for a comparison with the week before,
// these need to be read once. Leaves whose times are far apart stay alone.
func Together(all []*Leaf) (groups [][]*Leaf) {
	span := func(of []*Leaf) int64 {
		mint, maxt := Question{Leaves: of}.Span()
		return maxt - mint
	}
	for _, l := range all {
		i := slices.IndexFunc(groups, func(of []*Leaf) bool {
			sameMatcher := func(a, b *labels.Matcher) bool { return a.Type == b.Type && a.Name == b.Name && a.Value == b.Value }
			return l.readsLike(of[0]) && slices.EqualFunc(of[0].Matchers, l.Matchers, sameMatcher) &&
				span(append(slices.Clone(of), l)) <= span(of)+span([]*Leaf{l})
		})
		if i < 0 {
			groups = append(groups, []*Leaf{l})
		} else {
			groups[i] = append(groups[i], l)
		}
	}
	return groups
}

// Span returns the time, in Unix ms, whose samples matter.
func (q Question) Span() (mint, maxt int64) {
	mint, maxt = q.Leaves[0].Span()
	for _, l := range q.Leaves[1:] {
		from, to := l.Span()
		mint, maxt = min(mint, from), max(maxt, to)
	}
	return mint, maxt
}

// Options say when an expression is evaluated, and what is no leaf.
type Options struct {
	Grid         Grid
	Lookback     int64 // ms
	SubqueryStep int64 // ms: of subqueries that name none
	// ReplicaLabels tell HA twins apart. Who asks for one of them wants to see the twins as they are stored.
	ReplicaLabels []string
	// StartTimes tells that functions of counters use start timestamps, which columns do not have.
	StartTimes bool

	subquery bool // the expression is in one
}

// Find returns the leaves of an expression that the engine has prepared for evaluation.
func Find(expr *parser.Expr, o Options) []*Leaf {
	whole, parts := o.find(*expr)
	return o.place(expr, whole, parts)
}

// place returns what find has found at a place.
func (o Options) place(expr *parser.Expr, whole *Leaf, parts []*Leaf) []*Leaf {
	if whole == nil {
		return parts
	}
	keepsAll := whole.Aggregation == nil || whole.Aggregation.Op == parser.QUANTILE
	whole.Dense = o.subquery && whole.Call == nil && keepsAll && o.Grid.Step < o.Lookback
	whole.Place = expr
	return []*Leaf{whole}
}

// find returns the leaf that an expression is, or, if it is none, those in it.
func (o Options) find(expr parser.Expr) (whole *Leaf, parts []*Leaf) {
	switch n := expr.(type) {
	case *parser.VectorSelector:
		return o.selector(n), nil
	case *parser.ParenExpr:
		return o.find(n.Expr)
	case *parser.AggregateExpr:
		whole, parts = o.find(n.Expr)
		if whole != nil && whole.Aggregation == nil {
			whole.grow(&n.Expr)
			q, number := NumberOf(n.Param)
			quantile := n.Op == parser.QUANTILE && number && q.Val >= 0 && q.Val <= 1
			if _, ok := aggregations[n.Op]; ok || quantile { // not stddev: its result depends on the order a little
				whole.Aggregation = n
				return whole, nil
			}
		}
		return nil, append(o.place(&n.Expr, whole, parts), Find(&n.Param, o)...)
	case *parser.BinaryExpr:
		of, c := compared(n)
		if c == nil {
			return nil, append(Find(&n.LHS, o), Find(&n.RHS, o)...)
		}
		whole, parts = o.find(*of)
		drops := c.bool && whole != nil && whole.Metric == "" // names, without which series may be the same: an error
		if whole != nil && whole.Aggregation == nil && whole.comparison == nil && !drops {
			whole.grow(of)
			whole.comparison = c
			return whole, nil
		}
		return nil, o.place(of, whole, parts)
	case *parser.UnaryExpr:
		return nil, Find(&n.Expr, o)
	case *parser.StepInvariantExpr:
		o.Grid.End = o.Grid.Start // its value is taken for all steps
		return nil, Find(&n.Expr, o)
	case *parser.SubqueryExpr:
		if in, ok := o.in(n); ok {
			parts = Find(&n.Expr, in)
		}
		return nil, parts
	case *parser.Call:
		return o.call(n)
	}
	return nil, nil
}

// call returns the leaf that a call is, or those in its arguments.
func (o Options) call(n *parser.Call) (whole *Leaf, parts []*Leaf) {
	if n.Func.Name == "info" {
		return nil, nil // it looks at the selectors below it
	}
	if whole = o.absent(n); whole != nil {
		return whole, nil
	}
	able := n.Func.Name != "absent_over_time" && !(o.StartTimes && usesStartTimes[n.Func.Name])
	for _, arg := range n.Args {
		switch arg.(type) {
		case *parser.MatrixSelector, *parser.SubqueryExpr, *parser.NumberLiteral:
		default:
			able = false
		}
	}
	for i := range n.Args {
		switch a := n.Args[i].(type) {
		case *parser.MatrixSelector:
			if able {
				whole = o.selector(a.VectorSelector)
			}
			if whole != nil && whole.Metric == "" {
				whole = nil
			}
			if whole != nil {
				whole.Call, whole.args, whole.window = n, n.Args, a.Range.Milliseconds()
			}
		case *parser.SubqueryExpr:
			in, ok := o.in(a)
			if !ok {
				continue
			}
			inner, within := in.find(a.Expr)
			offset, fixed := o.offset(a.OriginalOffset, a.Timestamp)
			if !able || !fixed || inner == nil || inner.Metric == "" || inner.Aggregation != nil {
				parts = append(parts, in.place(&a.Expr, inner, within)...)
				continue
			}
			// The function gets the values of the subquery like samples of a selector, series by series. So only those of
			// one series are in memory at one time.
			inner.grow(&a.Expr)
			whole = &Leaf{
				Metric: inner.Metric, Matchers: inner.Matchers, Call: n, args: slices.Clone(n.Args), inner: inner,
				Grid: o.Grid, offset: offset.Milliseconds(), window: a.Range.Milliseconds(), lowest: inner.lowest,
			}
			whole.args[i] = &parser.MatrixSelector{Range: a.Range, VectorSelector: &parser.VectorSelector{Offset: offset}}
		case *parser.VectorSelector:
			if !readsSelector[n.Func.Name] {
				parts = append(parts, Find(&n.Args[i], o)...)
			}
		default:
			parts = append(parts, Find(&n.Args[i], o)...)
		}
	}
	return whole, parts
}

// in returns the options for what is in a subquery: the engine evaluates it at the multiples of its step in the windows
// of all steps, and between these. It returns false if that is never, or if the engine has to do it.
func (o Options) in(n *parser.SubqueryExpr) (Options, bool) {
	g := Grid{Step: n.Step.Milliseconds()}
	if g.Step == 0 {
		g.Step = o.SubqueryStep
	}
	from, to := o.Grid.Start, o.Grid.at(o.Grid.steps()-1)
	if n.Timestamp != nil {
		from, to = *n.Timestamp, *n.Timestamp
	}
	offset := n.OriginalOffset.Milliseconds()
	before := from - offset - n.Range.Milliseconds() // the window is open there
	if g.Start = before / g.Step * g.Step; g.Start <= before {
		g.Start += g.Step
	}
	g.End = to - offset
	// If a subquery begins when what is around it does, the engine moves selectors with an @ in it by its offset.
	moves := g.Start == o.Grid.Start && (offset != 0 || n.Timestamp != nil)
	o.Grid, o.subquery = g, true
	return o, g.Start <= g.End && !moves
}

// readsSelector are the functions that look at more of a selector than its value.
var readsSelector = map[string]bool{"timestamp": true, "start_timestamp": true, "absent": true}

// usesStartTimes are the functions that look at start timestamps, where there are any.
var usesStartTimes = map[string]bool{"rate": true, "irate": true, "increase": true, "resets": true}

// offset returns how long before the steps the samples are. It returns false if that changes from step to step:
// predict_linear looks at the same samples from each one.
func (o Options) offset(written time.Duration, at *int64) (time.Duration, bool) {
	if at == nil {
		return written, true
	}
	return written + time.Duration(o.Grid.Start-*at)*time.Millisecond, o.Grid.steps() == 1
}

func (o Options) selector(expr parser.Expr) *Leaf {
	s, ok := expr.(*parser.VectorSelector)
	if !ok || s.Anchored || s.Smoothed {
		return nil
	}
	offset, fixed := o.offset(s.OriginalOffset, s.Timestamp)
	l := Select(s.LabelMatchers, o.ReplicaLabels)
	if l == nil || !fixed {
		return nil
	}
	s.Offset = offset // as the engine does before it calls functions, which look there
	l.Grid, l.offset, l.window = o.Grid, offset.Milliseconds(), o.Lookback
	return l
}

// Select returns the leaf that is a selector with these matchers, nil if it is none: it asks for a twin.
func Select(matchers []*labels.Matcher, replicaLabels []string) *Leaf {
	l := &Leaf{Matchers: matchers}
	for _, m := range matchers {
		if slices.Contains(replicaLabels, m.Name) {
			return nil
		}
		if m.Name == labels.MetricName && m.Type == labels.MatchEqual {
			l.Metric = m.Value
		}
	}
	return l
}
