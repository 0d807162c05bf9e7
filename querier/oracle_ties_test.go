package querier_test

import (
	"cmp"
	"math"
	"slices"
	"strings"
	"testing"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/schema"
	"github.com/prometheus/prometheus/util/annotations"
	"github.com/stretchr/testify/require"
)

// tieBreak says how the oracle makes the choices that PromQL leaves open: which of several equal samples topk returns,
// the order of equal samples and of groups, and which duplicates an error names.
type tieBreak int

const (
	inputOrder   tieBreak = iota // Prometheus' engine, unchanged
	sortedInputs                 // the same, on operands that are sorted by labels, as in a fallback
	labelsWin                    // the lower labels come first, as in Varve's operators
)

// apply rewrites an expression that the engine has preprocessed, so that Prometheus' engine, the oracle of these tests,
// breaks ties as b says. It wraps operands in calls to rank. Series have an order only if there is one step.
func (b tieBreak) apply(t testing.TB, expr *parser.Expr, oneStep bool) {
	if b == inputOrder {
		return
	}
	all := &parser.NumberLiteral{Val: math.Inf(1)}
	// For limitk, rank ignores values, and with an infinite k it drops nothing, so it only sorts by labels.
	byLabels := func(e *parser.Expr) { *e = rankCall(all, *e, &parser.AggregateExpr{Op: parser.LIMITK}) }
	switch e := (*expr).(type) {
	case *parser.ParenExpr:
		b.apply(t, &e.Expr, oneStep)
	case *parser.StepInvariantExpr:
		b.apply(t, &e.Expr, true)
	case *parser.SubqueryExpr:
		b.apply(t, &e.Expr, false)
	case *parser.UnaryExpr:
		b.apply(t, &e.Expr, oneStep)
	case *parser.BinaryExpr:
		b.apply(t, &e.LHS, oneStep)
		b.apply(t, &e.RHS, oneStep)
		// Sort the "one" side of a join, whose duplicates an error names.
		if m := e.VectorMatching; m != nil && m.Card == parser.CardOneToMany {
			byLabels(&e.LHS)
		} else if m != nil && !e.Op.IsSetOperator() {
			byLabels(&e.RHS)
		}
	case *parser.Call:
		unordered := strings.HasPrefix(e.Func.Name, "sort") && !keepsOrder(e.Args[0])
		for i := range e.Args {
			b.apply(t, &e.Args[i], oneStep)
		}
		if unordered {
			byLabels(&e.Args[0])
		}
	case *parser.AggregateExpr:
		ordered := oneStep && keepsOrder(e.Expr)
		b.apply(t, &e.Expr, oneStep)
		if !ordered {
			byLabels(&e.Expr)
		}
		if e.Param == nil {
			return
		}
		k, err := corpusParser().ParseExpr(e.Param.String()) // The engine cannot evaluate a node twice.
		require.NoError(t, err)
		b.apply(t, &e.Param, oneStep)
		if b == labelsWin && (e.Op == parser.TOPK || e.Op == parser.BOTTOMK || e.Op == parser.LIMITK && !ordered) {
			b.apply(t, &k, oneStep)
			// The inner call picks the winners, which leaves the engine no tie to break. The outer one orders the
			// result.
			e.Expr = rankCall(k, e.Expr, e)
			*expr = rankCall(all, e, e)
		}
	}
}

// rankCall returns a call to rank, with the operator and the grouping of like.
func rankCall(k, operand parser.Expr, like *parser.AggregateExpr) parser.Expr {
	call := &parser.Call{
		Func: &parser.Function{Name: "oracle_rank", ReturnType: parser.ValueTypeVector},
		Args: parser.Expressions{k, operand}, PosRange: operand.PositionRange(),
	}
	clause := "by"
	if like.Without {
		clause = "without"
	}
	for _, text := range append([]string{like.Op.String(), clause}, like.Grouping...) {
		call.Args = append(call.Args, &parser.StringLiteral{Val: text})
	}
	return call
}

func init() { promql.FunctionCalls["oracle_rank"] = rank }

// rank sorts a vector by group, value and labels, and keeps the first k samples of each group. It leaves invalid
// parameters and native histograms to the aggregation.
func rank(
	in []promql.Vector, _ promql.Matrix, args parser.Expressions, enh *promql.EvalNodeHelper,
) (promql.Vector, annotations.Annotations) {
	// See rankCall for the arguments. in[0] holds k and in[1] the operand. The strings are read from args.
	var words []string
	for _, arg := range args[2:] {
		words = append(words, arg.(*parser.StringLiteral).Val)
	}
	op := words[0]
	clause := words[1]
	grouping := words[2:]
	var sign float64 // Zero for limitk, which ignores values.
	switch op {
	case "topk":
		sign = 1
	case "bottomk":
		sign = -1
	}
	group := func(s promql.Sample) labels.Labels {
		if clause == "by" {
			return s.Metric.MatchLabels(true, grouping...)
		}
		return s.Metric.DropReserved(schema.IsMetadataLabel).MatchLabels(false, grouping...)
	}
	sorted := slices.SortedFunc(slices.Values(in[1]), func(a, b promql.Sample) int {
		byValue := 0
		if sign != 0 {
			// cmp.Compare takes NaN for the lowest value, so NaN comes last with either sign, as in PromQL.
			byValue = cmp.Compare(sign*b.F, sign*a.F)
		}
		return cmp.Or(labels.Compare(group(a), group(b)), byValue, labels.Compare(a.Metric, b.Metric))
	})
	taken := map[string]float64{}
	for _, s := range sorted {
		key := group(s).String()
		if s.H == nil || sign == 0 {
			taken[key]++
			// Keep a sample even if k is below 1, so that the aggregation still has input and applies k itself.
			if k := in[0][0].F; taken[key] > max(1, k) {
				continue
			}
		}
		enh.Out = append(enh.Out, s)
	}
	return enh.Out, nil
}

// keepsOrder reports whether expr sorts an instant vector, or passes on the order of an operand that is sorted.
func keepsOrder(expr parser.Expr) bool {
	switch e := expr.(type) {
	case *parser.ParenExpr:
		return keepsOrder(e.Expr)
	case *parser.StepInvariantExpr:
		return keepsOrder(e.Expr)
	case *parser.UnaryExpr:
		return keepsOrder(e.Expr)
	case *parser.AggregateExpr:
		return e.Op == parser.TOPK || e.Op == parser.BOTTOMK
	case *parser.Call:
		passesOn := slices.Contains([]string{"abs", "clamp", "round", "label_replace", "label_join"}, e.Func.Name)
		return strings.HasPrefix(e.Func.Name, "sort") || passesOn && keepsOrder(e.Args[0])
	case *parser.BinaryExpr:
		switch m := e.VectorMatching; {
		case e.Op == parser.LOR, m != nil && (m.FillValues.LHS != nil || m.FillValues.RHS != nil):
			return keepsOrder(e.LHS) && keepsOrder(e.RHS)
		case e.LHS.Type() == parser.ValueTypeScalar, m != nil && m.Card == parser.CardOneToMany:
			return keepsOrder(e.RHS)
		}
		return keepsOrder(e.LHS)
	}
	return false
}
