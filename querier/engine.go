package querier

import (
	"context"
	"regexp"
	"regexp/syntax"
	"strings"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/storage"

	"github.com/varvedb/varve/pkg/series"
)

// engine wraps the PromQL engine with aliases, pushdown and error classification. It also rejects queries that would
// allocate unbounded memory before the sample limit takes effect.
type engine struct {
	*promql.Engine
	maxSamples int
}

func (e engine) NewInstantQuery(
	ctx context.Context, q storage.Queryable, opts promql.QueryOpts, qs string, ts time.Time,
) (promql.Query, error) {
	query, err := e.Engine.NewInstantQuery(ctx, wrapQueryable(q), opts, qs, ts)
	return e.wrapQuery(query, err, q, opts)
}

func (e engine) NewRangeQuery(
	ctx context.Context, q storage.Queryable, opts promql.QueryOpts, qs string, start, end time.Time, step time.Duration,
) (promql.Query, error) {
	query, err := e.Engine.NewRangeQuery(ctx, wrapQueryable(q), opts, qs, start, end, step)
	return e.wrapQuery(query, err, q, opts)
}

// wrapQueryable adds the layers that apply only to PromQL: metric aliases and inserted staleness markers.
func wrapQueryable(q storage.Queryable) storage.Queryable {
	if f, ok := q.(*fanout); ok {
		q = aliasQueryable{f}
	}
	return staleMarkerQueryable{q}
}

func (e engine) wrapQuery(
	query promql.Query, err error, q storage.Queryable, opts promql.QueryOpts,
) (promql.Query, error) {
	if err != nil {
		return nil, err
	}
	if s, ok := query.Statement().(*parser.EvalStmt); ok {
		if err := checkMemoryUse(s, e.maxSamples); err != nil {
			query.Close()
			return nil, err
		}
		if f, ok := q.(*fanout); ok && f.pushdown != nil {
			query = pushdownQuery{query, f.pushdown, s, opts}
		}
	}
	return classifyingQuery{query}, nil
}

// checkMemoryUse rejects statements whose subqueries or derived label values would allocate too much memory.
func checkMemoryUse(s *parser.EvalStmt, maxSteps int) error {
	// Compute this as the engine does, including the overflow for extreme timestamps.
	rangeMillis := s.End.UnixNano()/1e6 - s.Start.UnixNano()/1e6
	if err := checkSubqueries(s.Expr, float64(max(0, rangeMillis)), 0, float64(maxSteps)); err != nil {
		return err
	}
	_, err := labelSizes(s.Expr)
	return err
}

// checkSubqueries rejects nested subqueries with more than maxSteps steps in total, because the engine preallocates 16
// bytes per step. rangeMillis is the length of the time range that node is evaluated over, and steps is the number of
// steps of the enclosing subqueries.
func checkSubqueries(node parser.Node, rangeMillis, steps, maxSteps float64) error {
	switch n := node.(type) {
	case *parser.StepInvariantExpr:
		rangeMillis = 0 // evaluated once
	case *parser.SubqueryExpr:
		step := n.Step
		if step == 0 {
			step = subqueryStep * time.Millisecond
		}
		if step < time.Millisecond {
			return series.Errorf(series.Invalid, "invalid subquery [%s:%s]: step must be at least 1ms",
				model.Duration(n.Range), step)
		}
		if n.Timestamp != nil {
			rangeMillis = 0 // every outer step uses the same range
		}
		rangeMillis += float64(n.Range.Milliseconds())
		steps += rangeMillis / float64(step.Milliseconds())
		if steps > maxSteps {
			return series.Errorf(series.Invalid,
				"subquery [%s:%s] has %.0f steps including enclosing subqueries, limit is %.0f (--query.max-samples)",
				model.Duration(n.Range), model.Duration(step), steps, maxSteps)
		}
	}
	for child := range parser.ChildrenIter(node) {
		if err := checkSubqueries(child, rangeMillis, steps, maxSteps); err != nil {
			return err
		}
	}
	return nil
}

const (
	// storedLabelBytes is the assumed size of a stored label value.
	storedLabelBytes = 32
	// maxDerivedLabelBytes limits the estimated output of label_join and label_replace. Nested calls can double a
	// value's size at each level.
	maxDerivedLabelBytes = 64 << 10
)

// labelSizes estimates the bytes of each label value that node creates. It fails if one exceeds maxDerivedLabelBytes.
func labelSizes(node parser.Node) (map[string]int, error) {
	sizes := map[string]int{}
	for child := range parser.ChildrenIter(node) {
		childSizes, err := labelSizes(child)
		if err != nil {
			return nil, err
		}
		if len(childSizes) > len(sizes) {
			sizes, childSizes = childSizes, sizes
		}
		for name, size := range childSizes {
			sizes[name] = max(sizes[name], size)
		}
	}
	call, ok := node.(*parser.Call)
	if !ok || call.Func.Name != "label_join" && call.Func.Name != "label_replace" {
		return sizes, nil
	}
	labelSize := func(name string) int {
		if size, ok := sizes[name]; ok {
			return size
		}
		return storedLabelBytes
	}
	var args []string
	for _, arg := range call.Args[1:] {
		args = append(args, stringArg(arg))
	}
	target, size := args[0], 0
	if call.Func.Name == "label_join" {
		separator, sources := args[1], args[2:]
		size = len(separator) * max(0, len(sources)-1)
		for _, source := range sources {
			size += labelSize(source)
		}
	} else {
		// The label is unchanged if the pattern does not match.
		size = max(labelSize(target), maxReplacementBytes(args[1], args[3], labelSize(args[2])))
	}
	if size > maxDerivedLabelBytes {
		return nil, series.Errorf(series.Invalid,
			"%s would create %d-byte values for label %q from %d-byte inputs, limit is %d",
			call.Func.Name, size, target, storedLabelBytes, maxDerivedLabelBytes)
	}
	sizes[target] = size
	return sizes, nil
}

func stringArg(arg parser.Expr) string {
	for {
		switch a := arg.(type) {
		case *parser.ParenExpr:
			arg = a.Expr
		case *parser.StepInvariantExpr:
			arg = a.Expr
		case *parser.StringLiteral:
			return a.Val
		default:
			return ""
		}
	}
}

// maxReplacementBytes returns an upper bound on the size of an expanded label_replace template.
func maxReplacementBytes(template, pattern string, inputBytes int) int {
	pattern = "^(?s:" + pattern + ")$" // anchored as in the engine
	compiled, err := regexp.Compile(pattern)
	if err != nil {
		return 0 // the engine will report the error
	}
	tree, err := syntax.Parse(pattern, syntax.Perl)
	if err != nil {
		return 0
	}
	// Count references to capture groups by expanding the template with a distinct rune for each group.
	const first, runeBytes = '\U000F0000', 4 // Unicode private use area
	var groups strings.Builder
	var match []int
	for i := range compiled.NumSubexp() + 1 {
		match = append(match, groups.Len(), groups.Len()+runeBytes)
		groups.WriteRune(first + rune(i))
	}
	refs := make([]int, compiled.NumSubexp()+1)
	literal := 0
	for _, r := range string(compiled.ExpandString(nil, template, groups.String(), match)) {
		if i := int(r - first); i >= 0 && i < len(refs) {
			refs[i]++
		} else {
			literal += len(string(r))
		}
	}
	return literal + inputBytes*(refs[0]+maxCopies(tree, refs))
}

// maxCopies returns how many times one input byte can appear in the output, given the number of references to each
// capture group. References add up only for nested groups, because sibling groups capture different bytes.
func maxCopies(tree *syntax.Regexp, refs []int) int {
	n := 0
	for _, sub := range tree.Sub {
		n = max(n, maxCopies(sub, refs))
	}
	if tree.Op == syntax.OpCapture {
		n += refs[tree.Cap]
	}
	return n
}
