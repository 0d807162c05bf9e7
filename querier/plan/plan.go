// Package plan turns a PromQL statement into a logical plan, and chooses the blocks and resolutions for the plan's
// scans. It performs no I/O: package exec runs the plan, and package reader its scans. See docs/design/queries.md.
//
// For each time range, the planner prefers the coarsest resolution that gives the same result as the raw samples. It
// settles for an approximation only if the raw samples have expired, or for long quantile queries. Approximate results
// are annotated.
package plan

import (
	"cmp"
	"reflect"
	"slices"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/pkg/promparser"
)

// Query is a parsed query and the settings for evaluating it. An instant query has no Interval, and ends at its Start.
type Query struct {
	parser.EvalStmt
	Text            string
	StartTimestamps bool // see Options
}

// Op is the operation of a Node.
type Op string

// The operations. Unless noted, the inputs of a node are the operands of its expression other than strings, in order.
const (
	OpNumber            Op = "number"    // Node.Value; no inputs
	OpScan              Op = "scan"      // Node.Scan; its inputs are its Window.StepParams
	OpSubquery          Op = "subquery"  // Node.Window over the subquery's body; no Func if it is the whole query
	OpRepeat            Op = "repeat"    // repeats its input, which has one step, at every step
	OpBinary            Op = "binary"    // any binary operator
	OpNegate            Op = "negate"    // unary minus
	OpAggregate         Op = "aggregate" // any aggregation
	OpMap               Op = "map"       // a function of each sample, such as abs or clamp
	OpGenerate          Op = "generate"  // a function without a vector argument, such as time or vector
	OpRelabel           Op = "relabel"   // label_replace or label_join
	OpAbsent            Op = "absent"    // absent or absent_over_time; its input has a value wherever there is a sample
	OpScalar            Op = "scalar"
	OpSort              Op = "sort"
	OpHistogramQuantile Op = "histogram_quantile"
	// OpVectorized evaluates Node.Vectorized. Its inputs are the operands that have no projections, and then the same
	// expression for each run of steps outside its periods.
	OpVectorized Op = "vectorized"
	OpInput      Op = "input" // within Node.Vectorized, the input of the OpVectorized node with the index Node.Input
	OpSlice      Op = "slice" // a run of the steps of its input
	// OpDropName drops the metric name for its input, which has the same Expr; see separateNames.
	OpDropName Op = "drop_name"
	// OpFallback is evaluated by Prometheus' engine, for Node.Reason. The engine gets only this node and the results
	// of its inputs, because nothing could limit its memory between the operations of a tree.
	OpFallback Op = "fallback"

	opRange Op = "range" // a range selector, until a pass has merged it with its function
	opCall  Op = "call"  // a function, until a pass has classified it
)

// Reasons for a fallback to Prometheus' engine.
const (
	ReasonFunction        = "function"          // a function without an operator, such as info
	ReasonModifier        = "modifier"          // anchored, smoothed, fill, or an @ that is not step-invariant
	ReasonParameter       = "parameter"         // an invalid parameter
	ReasonResultType      = "result_type"       // the query returns raw samples or a string
	ReasonStartTimestamps = "start_timestamps"  // counter functions that use start timestamps
	ReasonHistograms      = "native_histograms" // the operator supports only floats
)

// Reasons lists all reasons for a fallback.
var Reasons = []string{
	ReasonFunction, ReasonModifier, ReasonParameter, ReasonResultType, ReasonStartTimestamps, ReasonHistograms,
}

// Node is an operation in a plan. A plan is a directed acyclic graph: a repeated subexpression is a single node.
type Node struct {
	Op     Op
	Expr   parser.Expr // what the node evaluates
	Steps  Steps
	Inputs []*Node
	// Selector is the operand that is not among the inputs, because the node reads it from storage. It may be nil.
	Selector parser.Expr

	Value      float64     // OpNumber
	Scan       *Scan       // OpScan
	Window     *Window     // OpSubquery
	Reason     string      // OpFallback
	InfoTime   Reference   // OpFallback of info: when the info series are read
	Vectorized *Vectorized // OpVectorized
	Input      int         // OpInput
	Note       string      // for the explanation
	KeepsName  bool        // the input of an OpDropName
	// Shared is set if the node is the input of more than one node, or more than once of the same node.
	Shared bool
}

// Options holds the settings that a plan depends on.
type Options struct {
	SubqueryStep int64 // default subquery step, ms
	// ReplicaLabels are the sorted labels that identify HA replicas. It is empty if deduplication is off.
	ReplicaLabels []string
	// LabelAliases enables the aliases of renamed labels.
	LabelAliases bool
	// StartTimestamps indicates that counter functions use start timestamps.
	StartTimestamps bool
	// SeparatesNames lets the executor see series before a range function drops their names; see separateNames.
	SeparatesNames bool
}

// planner holds the state of New.
type planner struct {
	Options
	lookback int64 // ms
	usages   Usages
}

// New returns the plan for a statement that promql.PreprocessExpr has prepared. The plan has its own copy of the syntax
// tree.
func New(s *parser.EvalStmt, o Options) *Node {
	expr := promparser.Copy(s.Expr)
	p := planner{Options: o, lookback: s.LookbackDelta.Milliseconds(), usages: FindUsages(expr, o)}
	// Truncate as the engine does, including the overflow for extreme timestamps.
	steps := Steps{Start: s.Start.UnixNano() / 1e6, End: s.End.UnixNano() / 1e6, Step: max(1, s.Interval.Milliseconds())}
	root := shareSubexpressions(p.optimize(p.lower(expr, steps)))
	markUsedLabels(root)
	return root
}

// optimize applies the passes that keep a plan a tree.
func (p planner) optimize(root *Node) *Node {
	for _, pass := range []func(*Node) *Node{
		foldConstants, p.pushDownRangeFunctions, pushDownThresholds, classifyCalls, markFallbacks,
	} {
		root = rewrite(root, pass)
	}
	if p.SeparatesNames {
		root = rewrite(root, separateNames)
	}
	return root
}

// rewrite applies pass to each node of a tree, inputs first.
func rewrite(n *Node, pass func(*Node) *Node) *Node {
	for i, input := range n.Inputs {
		n.Inputs[i] = rewrite(input, pass)
	}
	return pass(n)
}

// IsWholeFallback reports whether Prometheus' engine evaluates all of n.Expr, and reads the selectors in it by itself.
func (n *Node) IsWholeFallback() bool { return n.Op == OpFallback && len(n.Inputs) == 0 }

// EngineReadsStorage reports whether Prometheus' engine needs more than the results of the inputs to evaluate n.
func (n *Node) EngineReadsStorage() bool { return len(n.Inputs) == 0 || n.Selector != nil }

// FallbackSelectors returns the selectors that the plan leaves to Prometheus' engine at n.
func (n *Node) FallbackSelectors() [][]*labels.Matcher {
	if n.Op != OpFallback || !n.EngineReadsStorage() {
		return nil
	}
	return parser.ExtractSelectors(cmp.Or(n.Selector, n.Expr))
}

// Nodes returns the nodes of a plan, each once and before its inputs. Of two siblings, the later comes first.
func (n *Node) Nodes() []*Node {
	var nodes []*Node
	seen := map[*Node]bool{}
	var visit func(*Node)
	visit = func(n *Node) {
		if !seen[n] {
			seen[n] = true
			for _, input := range n.Inputs {
				visit(input)
			}
			nodes = append(nodes, n)
		}
	}
	visit(n)
	slices.Reverse(nodes)
	return nodes
}

// FuncName returns the name of the function that n calls, or "".
func (n *Node) FuncName() string {
	if call, ok := n.Expr.(*parser.Call); ok {
		return call.Func.Name
	}
	return ""
}

// lower returns the tree of nodes that mirrors expr.
func (p planner) lower(expr parser.Expr, steps Steps) *Node {
	n := &Node{Expr: expr, Steps: steps}
	switch e := expr.(type) {
	case *parser.ParenExpr:
		return p.lower(e.Expr, steps)
	case *parser.NumberLiteral:
		n.Op = OpNumber
		n.Value = e.Val
	case *parser.StringLiteral:
		return wholeFallback(n, ReasonResultType)
	case *parser.VectorSelector:
		n.Op = OpScan
		return p.lowerSelector(n, e, p.lookback)
	case *parser.MatrixSelector:
		n.Op = opRange
		return p.lowerSelector(n, e.VectorSelector.(*parser.VectorSelector), e.Range.Milliseconds())
	case *parser.SubqueryExpr:
		return p.lowerSubquery(n, e)
	case *parser.StepInvariantExpr:
		steps = Steps{Start: steps.Start, End: steps.Start, Step: steps.Step}
		if n.Steps.Len() == 1 {
			return p.lower(e.Expr, steps)
		}
		n.Op = OpRepeat
	case *parser.UnaryExpr:
		if e.Op != parser.SUB {
			return p.lower(e.Expr, steps)
		}
		n.Op = OpNegate
	case *parser.BinaryExpr:
		n.Op = OpBinary
	case *parser.AggregateExpr:
		n.Op = OpAggregate
	case *parser.Call:
		n.Op = opCall
	}
	for _, operand := range operands(expr) {
		n.Inputs = append(n.Inputs, p.lower(*operand, steps))
	}
	return n
}

// operands returns pointers to the operands of expr other than strings.
func operands(expr parser.Expr) (all []*parser.Expr) {
	switch e := expr.(type) {
	case *parser.StepInvariantExpr:
		all = append(all, &e.Expr)
	case *parser.SubqueryExpr:
		all = append(all, &e.Expr)
	case *parser.UnaryExpr:
		all = append(all, &e.Expr)
	case *parser.BinaryExpr:
		all = append(all, &e.LHS, &e.RHS)
	case *parser.AggregateExpr:
		all = append(all, &e.Param, &e.Expr)
	case *parser.Call:
		for i := range e.Args {
			all = append(all, &e.Args[i])
		}
	}
	return slices.DeleteFunc(all, func(e *parser.Expr) bool {
		if *e == nil {
			return true
		}
		_, isBinary := (*e).(*parser.BinaryExpr) // never a string, and its Type takes time linear in its depth
		return !isBinary && (*e).Type() == parser.ValueTypeString
	})
}

// FallbackBounds returns the timestamps, in Unix ms, between which Prometheus' engine reads samples to evaluate n.Expr.
func (n *Node) FallbackBounds(lookback time.Duration) (mint, maxt int64) {
	return promql.FindMinMaxTime(&parser.EvalStmt{
		Expr: n.Expr, Start: time.UnixMilli(n.Steps.Start), End: time.UnixMilli(n.Steps.End), LookbackDelta: lookback,
	})
}

// WithInputs returns a copy of n.Expr in which the given expressions replace those of n.Inputs. The engine can then
// evaluate this one node.
func (n *Node) WithInputs(inputs []parser.Expr) parser.Expr {
	expr := shallowCopy(n.Expr)
	replaced := operands(expr)
	if i := slices.IndexFunc(replaced, func(operand *parser.Expr) bool { return *operand == n.Selector }); i >= 0 {
		*replaced[i] = promparser.Copy(n.Selector) // The engine modifies it.
		replaced = slices.Delete(replaced, i, i+1)
	}
	for i, operand := range replaced {
		if _, ok := (*operand).(*parser.SubqueryExpr); ok {
			// The input is only the body of the subquery, so the range and the step around it must stay.
			*operand = shallowCopy(*operand)
			operand = operands(*operand)[0]
		}
		// The parentheses carry the position of the original operand, for annotations.
		*operand = &parser.ParenExpr{Expr: inputs[i], PosRange: (*operand).PositionRange()}
	}
	return expr
}

// shallowCopy returns a copy of expr whose operands can be replaced.
func shallowCopy(expr parser.Expr) parser.Expr {
	c := reflect.New(reflect.TypeOf(expr).Elem())
	c.Elem().Set(reflect.ValueOf(expr).Elem())
	if call, ok := c.Interface().(*parser.Call); ok {
		call.Args = slices.Clone(call.Args)
	}
	return c.Interface().(parser.Expr)
}

// fallBack leaves n to the engine. Its inputs are still executed as usual.
func (n *Node) fallBack(reason string) {
	n.Op = OpFallback
	n.Reason = reason
}

// wholeFallback returns a node that leaves all of n.Expr to the engine.
// Its operands must be literals or selectors.
func wholeFallback(n *Node, reason string) *Node {
	return &Node{Op: OpFallback, Expr: n.Expr, Steps: n.Steps, Reason: reason}
}

func (p planner) lowerSelector(n *Node, s *parser.VectorSelector, rangeMillis int64) *Node {
	offset, ok := fixedOffset(n.Steps, s.OriginalOffset, s.Timestamp)
	if !ok || s.Anchored || s.Smoothed {
		return wholeFallback(n, ReasonModifier)
	}
	n.Scan = Select(s.LabelMatchers, p.usages[s], p.ReplicaLabels)
	n.Scan.Window = Window{Steps: n.Steps, Offset: offset, Range: rangeMillis}
	n.Scan.SkipBuckets = s.SkipHistogramBuckets
	return n
}

// lowerSubquery plans the body of a subquery, which is evaluated at the multiples of its step in all outer ranges.
func (p planner) lowerSubquery(n *Node, s *parser.SubqueryExpr) *Node {
	offset, isFixed := fixedOffset(n.Steps, s.OriginalOffset, s.Timestamp)
	inner := Steps{Step: s.Step.Milliseconds(), End: n.Steps.At(n.Steps.Len()-1) - offset}
	if !isFixed { // Every outer step has the range of the first.
		inner.End = n.Steps.Start - offset
	}
	if inner.Step == 0 {
		inner.Step = p.SubqueryStep
	}
	rangeStart := n.Steps.Start - offset - s.Range.Milliseconds() // ranges are left-open
	inner.Start = rangeStart / inner.Step * inner.Step
	if inner.Start <= rangeStart {
		inner.Start += inner.Step
	}

	if inner.End < inner.Start { // Without a step, the engine skips the body.
		return wholeFallback(n, ReasonParameter)
	}
	// If a subquery starts at the same time as its parent, the engine shifts each @ inside it by the subquery's offset.
	// Only the engine reproduces that, and it may be given no more than a selector.
	if inner.Start == n.Steps.Start && offset != 0 && isSelectorWithAt(s.Expr) {
		return wholeFallback(n, ReasonModifier)
	}
	if !isFixed {
		n.fallBack(ReasonModifier)
		n.Inputs = []*Node{p.lower(s.Expr, inner)}
		return n
	}

	n.Window = &Window{Steps: n.Steps, Offset: offset, Range: s.Range.Milliseconds()}
	n.Op = OpSubquery
	// within may omit the inner steps that no outer range covers, as for [5m:1m] at an outer step of 1h.
	n.Inputs = []*Node{p.lower(s.Expr, inner.within(n.Window.Spans()))}
	return n
}

// fixedOffset combines the offset and @ modifiers into one offset in ms. It returns false if that would vary by step,
// as with predict_linear over an @ selector.
func fixedOffset(steps Steps, offset time.Duration, at *int64) (int64, bool) {
	if at == nil {
		return offset.Milliseconds(), true
	}
	return offset.Milliseconds() + steps.Start - *at, steps.Len() == 1
}

func isSelectorWithAt(expr parser.Expr) bool {
	selector, ok := unwrap(expr).(*parser.VectorSelector)
	return ok && selector.Timestamp != nil
}

// unwrap returns expr without the nodes around it that do not affect its value.
func unwrap(expr parser.Expr) parser.Expr {
	switch e := expr.(type) {
	case *parser.ParenExpr:
		return unwrap(e.Expr)
	case *parser.StepInvariantExpr:
		return unwrap(e.Expr)
	}
	return expr
}

// Contains reports whether node, or any node under it, matches.
func Contains(node parser.Node, match func(parser.Node) bool) bool {
	if match(node) {
		return true
	}
	for child := range parser.ChildrenIter(node) {
		if Contains(child, match) {
			return true
		}
	}
	return false
}

// StringArg returns the value of a string argument.
func StringArg(arg parser.Expr) string {
	if literal, ok := unwrap(arg).(*parser.StringLiteral); ok {
		return literal.Val
	}
	return ""
}
