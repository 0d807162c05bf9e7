package plan

import (
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/promql/parser/posrange"
	"github.com/prometheus/prometheus/schema"

	"github.com/varvedb/varve/blocks/source"
)

// foldConstants evaluates arithmetic on numbers, so that later passes see 4 * 3600 as a constant parameter.
func foldConstants(n *Node) *Node {
	if len(n.Inputs) == 0 || slices.ContainsFunc(n.Inputs, isNotNumber) {
		return n
	}
	folded := &Node{Op: OpNumber, Expr: n.Expr, Steps: n.Steps, Value: n.Inputs[0].Value}
	switch n.Op {
	case OpRepeat: // A number is the same at every step.
	case OpNegate:
		folded.Value = -folded.Value
	case OpBinary:
		op := n.Expr.(*parser.BinaryExpr).Op
		if isTrim(op) {
			return n
		}
		folded.Value, _ = Apply(op, true, n.Inputs[0].Value, n.Inputs[1].Value)
	default:
		return n
	}
	return folded
}

func isNotNumber(n *Node) bool { return n.Op != OpNumber }

// isTrim reports whether op is one of the operators that trim the buckets of a native histogram.
func isTrim(op parser.ItemType) bool { return op == parser.TRIM_LOWER || op == parser.TRIM_UPPER }

// pushDownRangeFunctions merges a function with the selector or subquery that it is applied to. A scan then returns
// one value per step instead of every sample, and can compute it from aggregates.
func (p planner) pushDownRangeFunctions(n *Node) *Node {
	call, ok := n.Expr.(*parser.Call)
	if !ok || n.Op != opCall {
		return n
	}
	name := call.Func.Name
	at := slices.IndexFunc(call.Args, func(arg parser.Expr) bool {
		_, isSelector := arg.(*parser.VectorSelector)
		readsTimestamp := isSelector && (name == "timestamp" || name == "start_timestamp")
		return arg.Type() == parser.ValueTypeMatrix || readsTimestamp
	})
	if at < 0 {
		return n
	}
	operand := n.Inputs[at]
	params := slices.Concat(n.Inputs[:at], n.Inputs[at+1:])

	// If all other arguments are numbers, a scan gets them as constants. Otherwise they remain its inputs.
	var constants []float64
	if !slices.ContainsFunc(params, isNotNumber) {
		for _, param := range params {
			constants = append(constants, param.Value)
		}
		params = nil
	}

	instant, _ := call.Args[at].(*parser.VectorSelector)
	traits, isKnown := rangeFuncs[name]
	if !isKnown && instant == nil { // No assumption about its names, annotations or start timestamps would be safe.
		operand.fallBack(ReasonFunction)
	}
	switch {
	case operand.IsWholeFallback():
		return &Node{
			Op: OpFallback, Expr: call, Steps: n.Steps, Reason: operand.Reason, Inputs: params, Selector: call.Args[at],
		}
	case operand.Op == OpFallback: // a subquery, whose input is its body
		n.Inputs[at] = operand.Inputs[0]
		return &Node{Op: OpFallback, Expr: call, Steps: n.Steps, Reason: operand.Reason, Inputs: n.Inputs}
	case instant != nil && instant.Timestamp != nil && instant.OriginalOffset != 0:
		return wholeFallback(n, ReasonModifier) // The engine applies this offset when it selects, but not when it reads.
	case name == "start_timestamp", p.StartTimestamps && traits.Counter && operand.Op == opRange:
		return wholeFallback(n, ReasonStartTimestamps)
	}

	w := operand.Window
	var pos posrange.PositionRange // In Prometheus' annotations, a subquery has no position.
	if operand.Scan != nil {
		n.Scan = operand.Scan
		n.Op = OpScan
		n.Inputs = params
		n.Selector = call.Args[at]
		w = &n.Scan.Window
		pos = call.Args[at].PositionRange()
	} else {
		n.Op = OpSubquery
		n.Window = w
		n.Inputs[at] = operand.Inputs[0]
	}
	w.Func = name
	w.Params = constants
	w.Args = slices.Clone(call.Args)
	w.Args[at] = w.rangeArg(pos)

	if name != "absent_over_time" {
		return n
	}
	// absent_over_time(x[r]) becomes absent(last_over_time(x[r])). That keeps the metric name, so series cannot collide.
	w.Func = "last_over_time"
	n.Expr = &parser.Call{Func: parser.Functions[w.Func], Args: call.Args, PosRange: call.PosRange}
	return &Node{Op: OpAbsent, Expr: call, Steps: n.Steps, Inputs: []*Node{n}}
}

// pushDownThresholds turns time above or below a threshold, as in sum_over_time((x < bool 5)[30d:1m]), into a single
// scan, because daily value distributions answer it without reading samples.
func pushDownThresholds(n *Node) *Node {
	if n.Op != OpSubquery || n.Window.Range < DayMillis || n.Inputs[0].Op != OpBinary {
		return n
	}
	if !n.Window.Traits().FoldsThreshold {
		return n
	}
	e := n.Inputs[0].Expr.(*parser.BinaryExpr)
	operand, number := n.Inputs[0].Inputs[0], n.Inputs[0].Inputs[1]
	op := e.Op
	if operand.Op == OpNumber { // Turn 5 > x into x < 5.
		operand, number = number, operand
		op = mirrored[op]
	}
	sc := operand.Scan
	_, isComparison := mirrored[op]
	isPlainSelector := sc != nil && sc.Func == "" && sc.Offset == 0 && sc.Metric != ""
	if !isComparison || number.Op != OpNumber || !isPlainSelector {
		return n
	}

	sc.Steps = sc.Steps.Dense() // Value distributions may widen the ranges.
	// In the example, Threshold.Window evaluates x at the 1m steps, and the scan's own window becomes the sum over 30d.
	sc.Threshold = &Threshold{Window: sc.Window, Op: op, Number: number.Value, ReturnBool: e.ReturnBool}
	sc.Window = *n.Window
	return &Node{Op: OpScan, Expr: n.Expr, Steps: n.Steps, Scan: sc}
}

// mirrored maps each comparison operator to its equivalent with the operands swapped.
var mirrored = map[parser.ItemType]parser.ItemType{
	parser.EQLC: parser.EQLC, parser.NEQ: parser.NEQ,
	parser.GTR: parser.LSS, parser.LSS: parser.GTR, parser.GTE: parser.LTE, parser.LTE: parser.GTE,
}

// sampleFuncs lists the functions whose result for a sample depends only on that sample and on scalar arguments.
var sampleFuncs = strings.Fields(`abs acos acosh asin asinh atan atanh ceil clamp clamp_max clamp_min cos cosh deg exp
	floor ln log10 log2 rad round sgn sin sinh sqrt tan tanh timestamp
	day_of_month day_of_week day_of_year days_in_month hour minute month year
	histogram_avg histogram_count histogram_stddev histogram_stdvar histogram_sum`)

// classifyCalls chooses the operation for each remaining function.
func classifyCalls(n *Node) *Node {
	if n.Op != opCall {
		return n
	}
	isVector := func(input *Node) bool { return input.Expr.Type() == parser.ValueTypeVector }
	switch name := n.FuncName(); {
	case name == "info":
		return infoFallback(n)
	case !slices.ContainsFunc(n.Inputs, isVector):
		n.Op = OpGenerate
	case slices.Contains(sampleFuncs, name):
		n.Op = OpMap
	case name == "label_replace" || name == "label_join":
		n.Op = OpRelabel
	case strings.HasPrefix(name, "sort"):
		n.Op = OpSort
	case name == "absent" || name == "scalar" || name == "histogram_quantile":
		// OpAbsent, OpScalar and OpHistogramQuantile are spelled like their functions.
		n.Op = Op(name)
	default:
		n.fallBack(ReasonFunction)
	}
	return n
}

// markFallbacks leaves the constructs without an operator to the engine.
func markFallbacks(n *Node) *Node {
	switch e := n.Expr.(type) {
	case *parser.MatrixSelector: // pushDownRangeFunctions has absorbed those that are the argument of a function.
		return wholeFallback(n, ReasonResultType)
	case *parser.AggregateExpr:
		if e.Op == parser.LIMIT_RATIO {
			n.fallBack(ReasonFunction)
		}
	case *parser.BinaryExpr:
		if m := e.VectorMatching; m != nil && (m.FillValues.LHS != nil || m.FillValues.RHS != nil) {
			n.fallBack(ReasonModifier)
		} else if isTrim(e.Op) {
			n.fallBack(ReasonHistograms)
		}
	}
	return n
}

// shareSubexpressions merges equal nodes, so that they are evaluated once. The last occurrence survives, because its
// position is the one that Prometheus reports in annotations.
func shareSubexpressions(root *Node) *Node {
	if !slices.ContainsFunc(root.Nodes(), func(n *Node) bool { return len(n.Inputs) > 1 }) {
		return root // A chain has nothing to share.
	}
	canonical := map[string]*Node{}
	var share func(*Node) *Node
	share = func(n *Node) *Node {
		for i, input := range slices.Backward(n.Inputs) {
			n.Inputs[i] = share(input)
		}
		if n.Op == OpNumber || n.Op == OpFallback { // the engine's result may depend on the enclosing expression
			return n
		}
		key := sharingKey(n)
		if canonical[key] == nil {
			canonical[key] = n
		}
		return canonical[key]
	}
	root = share(root)
	markShared(root)
	return root
}

// sharingKey returns a key that two nodes have in common only if their results are equal. Equal inputs must already
// have been merged, because it identifies them by address. Numbers are never merged, and go by their value.
func sharingKey(n *Node) string {
	key := fmt.Append(nil, n.Op, n.Steps, n.String())
	if n.Scan != nil {
		key = fmt.Append(key, n.Scan.Matchers, n.Scan.Usage, n.Scan.SkipBuckets)
	}
	for _, input := range n.Inputs {
		if input.Op == OpNumber {
			key = fmt.Appendf(key, " #%x", math.Float64bits(input.Value))
		} else {
			key = fmt.Appendf(key, " %p", input)
		}
	}
	return string(key)
}

// markShared sets Node.Shared throughout a plan.
func markShared(root *Node) {
	used := map[*Node]bool{}
	for _, n := range root.Nodes() {
		for _, input := range n.Inputs {
			// The first use clears the flag, which may be left from before Vectorize, and any later use sets it.
			input.Shared = used[input]
			used[input] = true
		}
	}
}

// UsedLabels lists the labels that the consumers of a scan look at, apart from the metric name. It only determines
// which labels are loaded together: any other label is still available on demand.
type UsedLabels struct {
	All   bool
	Names []string // sorted; empty if All is set
}

func (u UsedLabels) with(names ...string) UsedLabels {
	if u.All {
		return u
	}
	names = source.Union(u.Names, names)
	return UsedLabels{Names: slices.DeleteFunc(names, func(name string) bool { return name == model.MetricNameLabel })}
}

// markUsedLabels tells each scan which labels are needed.
func markUsedLabels(root *Node) {
	// Nodes lists each node before its inputs, so needs[n] is complete when the loop reaches n.
	needs := map[*Node]UsedLabels{root: {All: true}}
	for _, n := range root.Nodes() {
		if n.Scan != nil {
			n.Scan.UsedLabels = needs[n]
		}
		for i, input := range n.Inputs {
			if p := inputLabels(n, i, needs[n]); p.All {
				needs[input] = p
			} else {
				needs[input] = needs[input].with(p.Names...)
			}
		}
	}
}

// inputLabels returns the labels that n needs from input i, if out is needed from n.
func inputLabels(n *Node, i int, out UsedLabels) UsedLabels {
	all := UsedLabels{All: true}
	switch n.Op {
	case OpAbsent, OpScalar:
		return UsedLabels{}
	case OpRelabel:
		return out.with(SourceLabels(n.Expr.(*parser.Call))...)
	case OpFallback, OpSort, OpHistogramQuantile:
		return all
	case OpAggregate:
		if e := n.Expr.(*parser.AggregateExpr); !e.Without && !SelectsSeries(e.Op) {
			return UsedLabels{}.with(e.Grouping...)
		}
		return all
	case OpBinary:
		e := n.Expr.(*parser.BinaryExpr)
		m := e.VectorMatching
		if m == nil {
			return out
		}
		if !m.On && len(m.MatchingLabels) > 0 {
			return all
		}
		keepsOnlyMatching := m.On && m.Card == parser.CardOneToOne
		// The result takes no labels from such an input except those that the matching names. For example, a * on
		// (node) group_left (rack) b needs only node and rack from b. The operator "or" is the exception, because it
		// returns the series of its right operand whole.
		if (IsOneSide(m, i) && e.Op != parser.LOR) || keepsOnlyMatching {
			out = UsedLabels{}.with(m.Include...)
		}
		return out.with(m.MatchingLabels...) // default matching compares series IDs
	}
	return out
}

// IsOneSide reports whether operand i of a join is its "one" side: the left with group_right, and otherwise the right.
func IsOneSide(m *parser.VectorMatching, i int) bool {
	return (i == 0) == (m.Card == parser.CardOneToMany)
}

// Apply evaluates a binary operator on two floats. It returns false if a comparison without the bool modifier filters
// the sample out; otherwise the value of such a comparison is a.
func Apply(op parser.ItemType, returnBool bool, a, b float64) (float64, bool) {
	if v, ok := BasicArithmetic(op, a, b); ok {
		return v, true
	}
	switch op {
	case parser.POW:
		return math.Pow(a, b), true
	case parser.MOD:
		return math.Mod(a, b), true
	case parser.ATAN2:
		return math.Atan2(a, b), true
	}
	switch holds := Holds(op, a, b); {
	case !returnBool:
		return a, holds
	case holds:
		return 1, true
	}
	return 0, true
}

// BasicArithmetic evaluates +, -, * or /, and returns a and false for other operators. Unlike Apply, it is small enough
// to be inlined.
func BasicArithmetic(op parser.ItemType, a, b float64) (float64, bool) {
	switch op {
	case parser.DIV:
		return a / b, true
	case parser.MUL:
		return a * b, true
	case parser.SUB:
		return a - b, true
	case parser.ADD:
		return a + b, true
	}
	return a, false
}

// Holds evaluates a comparison operator. Unlike Apply, it is small enough to be inlined.
func Holds(op parser.ItemType, a, b float64) bool {
	switch op {
	case parser.EQLC:
		return a == b
	case parser.NEQ:
		return a != b
	case parser.GTR:
		return a > b
	case parser.LSS:
		return a < b
	case parser.GTE:
		return a >= b
	}
	return op == parser.LTE && a <= b
}

// AbsentLabels returns the sorted labels of the result of absent or absent_over_time. As in Prometheus, they come from
// a selector argument, and include a label only if its first equality matcher is also its last matcher.
func AbsentLabels(call *parser.Call) []labels.Label {
	arg := call.Args[0]
	if matrix, ok := arg.(*parser.MatrixSelector); ok {
		arg = matrix.VectorSelector
	}
	var matchers []*labels.Matcher
	if selector, ok := arg.(*parser.VectorSelector); ok {
		matchers = selector.LabelMatchers
	}

	var list []labels.Label
	for i, m := range matchers {
		if schema.IsMetadataLabel(m.Name) || m.Value == "" {
			continue
		}
		same := func(o *labels.Matcher) bool { return o.Name == m.Name }
		first := slices.IndexFunc(matchers, func(o *labels.Matcher) bool { return same(o) && o.Type == labels.MatchEqual })
		isLast := !slices.ContainsFunc(matchers[i+1:], same)
		if first == i && isLast {
			list = append(list, labels.Label{Name: m.Name, Value: m.Value})
		}
	}
	slices.SortFunc(list, func(a, b labels.Label) int { return strings.Compare(a.Name, b.Name) })
	return list
}
