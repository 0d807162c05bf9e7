package exec

import (
	"errors"
	"slices"
	"time"

	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/querier/plan"
)

// Prometheus' engine notices a timeout only after a whole series of a range function, or a whole step of another node.
// The work of such a unit is a product, which memory does not limit, so it has a limit of its own.

const (
	// maxEngineWork is a few seconds of work, counted in visits of a float sample.
	maxEngineWork = 500_000_000
	// The work of sorting a sample, and of looking for one name in a series' labels.
	sortWork  = 20
	labelWork = 5
)

// ErrTooMuchWork means that a node would keep Prometheus' engine from noticing the query's timeout.
var ErrTooMuchWork = errors.New("query is too expensive to be interrupted at its timeout; " +
	"shorten its ranges or lists of labels, or increase its step")

// maxSeriesSamples returns how many samples a series may have, given how often the node visits each. For example, steps
// of a minute visit each sample of x[1h] 61 times, but each sample of x[1h] @ end() at every step.
func (n *node) maxSeriesSamples() int64 {
	call, ok := n.Expr.(*parser.Call)
	if !ok {
		return maxEngineWork
	}
	visits := int64(1)
	visit := func(window time.Duration, at *int64) {
		visits = int64(n.Steps.Dense().Len())
		if at == nil && visits > 1 {
			visits = min(visits, window.Milliseconds()/n.Steps.Step+1)
		}
	}
	for _, arg := range call.Args {
		switch e := arg.(type) {
		case *parser.MatrixSelector:
			visit(e.Range, e.VectorSelector.(*parser.VectorSelector).Timestamp)
		case *parser.SubqueryExpr:
			visit(e.Range, e.Timestamp)
		}
	}
	if plan.TraitsOf(call.Func.Name).Sorts {
		visits *= sortWork
	}
	return maxEngineWork / max(visits, 1)
}

// checkEngineWork returns ErrTooMuchWork if the inputs are too large for the node. Series that the engine reads from
// storage are checked as they are read; see EngineCall.MaxSeriesSamples.
func (n *node) checkEngineWork(inputs []promql.Matrix) error {
	var names int
	switch e := n.Expr.(type) {
	case *parser.AggregateExpr:
		names = len(e.Grouping)
	case *parser.BinaryExpr:
		if m := e.VectorMatching; m != nil {
			names = len(m.MatchingLabels) + len(m.Include)
		}
	}
	for i, input := range inputs {
		if int64(len(input))*int64(names)*labelWork > maxEngineWork {
			return ErrTooMuchWork
		}
		if !n.isSubqueryBody(i) {
			continue
		}
		maxBytes := n.maxSeriesSamples() * int64(pointBytes) // A histogram counts as its size in floats.
		if slices.ContainsFunc(input, func(s promql.Series) bool { return pointsBytes(s) > maxBytes }) {
			return ErrTooMuchWork
		}
	}
	return nil
}
