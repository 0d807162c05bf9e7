package querier

import (
	"context"
	"net/url"
	"regexp"
	"regexp/syntax"
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/storage"

	"github.com/varvedb/varve/pkg/series"
)

// The engine's limit of samples counts what a query reads and makes, but some short queries take any amount of memory before the
// first sample is counted. boundedEngine refuses them between parsing and evaluation.

// boundedEngine is the engine as the API gets it.
type boundedEngine struct {
	*promql.Engine
	maxSamples int
}

// NewInstantQuery implements promql.QueryEngine.
func (e boundedEngine) NewInstantQuery(ctx context.Context, q storage.Queryable, opts promql.QueryOpts, text string, at time.Time) (promql.Query, error) {
	query, err := e.Engine.NewInstantQuery(ctx, seenByEngine(q), opts, text, at)
	return e.bound(query, err, q, opts)
}

// NewRangeQuery implements promql.QueryEngine.
func (e boundedEngine) NewRangeQuery(ctx context.Context, q storage.Queryable, opts promql.QueryOpts, text string, start, end time.Time, step time.Duration) (promql.Query, error) {
	query, err := e.Engine.NewRangeQuery(ctx, seenByEngine(q), opts, text, start, end, step)
	return e.bound(query, err, q, opts)
}

// seenByEngine returns what the engine reads from.
func seenByEngine(q storage.Queryable) storage.Queryable {
	if f, ok := q.(*fanout); ok {
		q = namesQueryable{f}
	}
	return pausingQueryable{q}
}

func (e boundedEngine) bound(query promql.Query, err error, q storage.Queryable, opts promql.QueryOpts) (promql.Query, error) {
	if err != nil {
		return nil, err
	}
	if s, ok := query.Statement().(*parser.EvalStmt); ok {
		if err := checkEvaluation(s, e.maxSamples); err != nil {
			query.Close()
			return nil, err
		}
		if f, ok := q.(*fanout); ok && f.columns != nil {
			query = columnQuery{query, f.columns, s, opts}
		}
	}
	return judgedQuery{query}, nil
}

// checkEvaluation refuses what takes memory without bound when it is evaluated.
func checkEvaluation(s *parser.EvalStmt, maxSteps int) error {
	// As the engine has it, also for times so far away that their nanoseconds overflow.
	span := s.End.UnixNano()/1e6 - s.Start.UnixNano()/1e6
	if err := checkSubqueries(s.Expr, float64(max(0, span)), 0, float64(maxSteps)); err != nil {
		return err
	}
	_, err := labelSizes(s.Expr)
	return err
}

// checkSubqueries refuses subqueries of more than maxSteps steps, for each of which the engine holds 16 bytes from the start.
// The node is evaluated over span milliseconds, while the subqueries around it hold that many steps already.
func checkSubqueries(node parser.Node, span, held, maxSteps float64) error {
	switch n := node.(type) {
	case *parser.StepInvariantExpr:
		span = 0 // evaluated once
	case *parser.SubqueryExpr:
		step := n.Step
		if step == 0 {
			step = subqueryStep * time.Millisecond
		}
		if step < time.Millisecond {
			return series.Errorf(series.Invalid, "the subquery [%s:%s] has a step of less than 1ms", model.Duration(n.Range), step)
		}
		if n.Timestamp != nil {
			span = 0 // every step of what is around it takes the same window
		}
		span += float64(n.Range.Milliseconds())
		held += span / float64(step.Milliseconds())
		if held > maxSteps {
			return series.Errorf(series.Invalid, "the subquery [%s:%s] has %.0f steps, those of subqueries around it included, at most %.0f are allowed (--query.max-samples)",
				model.Duration(n.Range), model.Duration(step), held, maxSteps)
		}
	}
	for child := range parser.ChildrenIter(node) {
		if err := checkSubqueries(child, span, held, maxSteps); err != nil {
			return err
		}
	}
	return nil
}

const (
	// storedLabelBytes is what a stored label's value is taken to have.
	storedLabelBytes = 32
	// maxMadeLabelBytes bounds what label_join and label_replace may make of such labels. Where one takes a label twice and puts
	// it in its own place, each further call around it doubles the value.
	maxMadeLabelBytes = 64 << 10
)

// labelSizes returns how many bytes the values have that an expression makes, by label.
func labelSizes(node parser.Node) (map[string]int, error) {
	sizes := map[string]int{}
	for child := range parser.ChildrenIter(node) {
		more, err := labelSizes(child)
		if err != nil {
			return nil, err
		}
		if len(more) > len(sizes) {
			sizes, more = more, sizes
		}
		for name, size := range more {
			sizes[name] = max(sizes[name], size)
		}
	}
	call, ok := node.(*parser.Call)
	if !ok || call.Func.Name != "label_join" && call.Func.Name != "label_replace" {
		return sizes, nil
	}
	sizeOf := func(name string) int {
		if size, made := sizes[name]; made {
			return size
		}
		return storedLabelBytes
	}
	var texts []string
	for _, arg := range call.Args[1:] {
		texts = append(texts, textOf(arg))
	}
	target, size := texts[0], 0
	if call.Func.Name == "label_join" {
		separator, sources := texts[1], texts[2:]
		size = len(separator) * max(0, len(sources)-1)
		for _, source := range sources {
			size += sizeOf(source)
		}
	} else {
		// Where the pattern does not match, the label stays as it is.
		size = max(sizeOf(target), replacedBytes(texts[1], texts[3], sizeOf(texts[2])))
	}
	if size > maxMadeLabelBytes {
		return nil, series.Errorf(series.Invalid, "%s makes values of %d bytes for label %q where stored ones have %d, at most %d are allowed",
			call.Func.Name, size, target, storedLabelBytes, maxMadeLabelBytes)
	}
	sizes[target] = size
	return sizes, nil
}

// textOf returns the text of a string argument.
func textOf(arg parser.Expr) string {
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

// replacedBytes returns how long a template of label_replace becomes at most, for a value of that many bytes.
func replacedBytes(template, pattern string, value int) int {
	pattern = "^(?s:" + pattern + ")$" // as the engine has it
	compiled, err := regexp.Compile(pattern)
	if err != nil {
		return 0 // the engine says so
	}
	tree, err := syntax.Parse(pattern, syntax.Perl)
	if err != nil {
		return 0
	}
	// Each group matches one rune of its own, which is counted in what the template becomes.
	const first, runeBytes = '\U000F0000', 4 // for private use
	var groups strings.Builder
	var match []int
	for i := range compiled.NumSubexp() + 1 {
		match = append(match, groups.Len(), groups.Len()+runeBytes)
		groups.WriteRune(first + rune(i))
	}
	uses := make([]int, compiled.NumSubexp()+1)
	literal := 0
	for _, r := range string(compiled.ExpandString(nil, template, groups.String(), match)) {
		if i := int(r - first); i >= 0 && i < len(uses) {
			uses[i]++
		} else {
			literal += len(string(r))
		}
	}
	return literal + value*(uses[0]+mostUses(tree, uses))
}

// mostUses returns how often one byte of a value can be used, where each group is used so often: only groups within each other
// have bytes in common.
func mostUses(tree *syntax.Regexp, uses []int) int {
	most := 0
	for _, sub := range tree.Sub {
		most = max(most, mostUses(sub, uses))
	}
	if tree.Op == syntax.OpCapture {
		most += uses[tree.Cap]
	}
	return most
}

// checkStep refuses steps of range queries that are none in the engine's milliseconds. What else is wrong with a step
// Prometheus' API says itself.
func checkStep(form url.Values) error {
	step, err := strconv.ParseFloat(form.Get("step"), 64)
	if err == nil && step > 0 && step < .001 {
		return series.Errorf(series.Invalid, "invalid parameter %q: it is %gs, at least 1ms is needed", "step", step)
	}
	return nil
}
