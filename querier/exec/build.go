package exec

import (
	"errors"
	"fmt"
	"slices"

	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/pkg/invariants"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/stream"
)

// errTooLarge stops the evaluation of a shared node whose result is not worth keeping.
var errTooLarge = errors.New("shared result is too large")

// build returns the node's value. It is the only way from a node to its consumers, so it applies cancellation for all
// operators: between building one and the next, and between the series that they pass on.
func (n *node) build() (value, error) {
	v, err := n.buildShared()
	if err != nil {
		return v, err
	}
	if v.Open != nil {
		v.Stream = n.cancelable(v.Stream)
	}
	return v, n.x.ctx.Err()
}

// buildShared evaluates a shared node once and keeps its result, unless that takes too much memory. Each consumer then
// gets a stream of its own, which trades CPU for memory.
func (n *node) buildShared() (value, error) {
	if n.result != nil {
		return n.result(), nil
	}
	v, err := n.buildMeasured()
	if err != nil {
		return v, err
	}
	alreadyKept := n.result != nil // by fallback
	if !n.Shared || n.tooLarge || alreadyKept {
		return v, nil
	}

	if v.scalar != nil {
		n.result = func() value { return v }
		return v, nil
	}
	t, err := n.materialize(v.Stream, n.x.env.MaxShared)
	if errors.Is(err, errTooLarge) {
		// materialize has consumed part of the stream, so the operator must be built again.
		n.tooLarge = true
		n.release()
		return n.buildMeasured()
	}
	n.result = func() value { return value{Stream: t.stream()} }
	return n.result(), err
}

// buildMeasured builds the node's operator, and counts its output if the execution is analyzed.
func (n *node) buildMeasured() (value, error) {
	stop := n.measure()
	// measure sees only the elapsed time. Adding the growth of overlap gives the total over all goroutines.
	overlap := n.x.overlap.Load()
	v, err := n.buildOperator()
	n.nanos.Add(n.x.overlap.Load() - overlap)
	stop()
	if err != nil {
		return v, err
	}
	// States have several points per step, and the results of shards come from other processes.
	returnsOwnSeries := v.Open != nil && !n.returnsStates && !n.evaluatedByShards
	if invariants.Enabled && returnsOwnSeries {
		v.Stream = each(v.Stream, n.checkSeries)
	}
	if !n.x.env.Analyze {
		return v, nil
	}

	if v.scalar != nil {
		n.numSeries.Add(1)
		n.numSamples.Add(int64(n.Steps.Len()))
		return v, nil
	}
	open := v.Open
	v.Open = func(part int) stream.Iterator {
		next := open(part)
		return func() (*stream.Series, error) {
			defer n.measure()()
			s, err := next()
			if s != nil {
				n.numSeries.Add(1)
				n.numSamples.Add(int64(len(s.Points) + len(s.Histograms)))
			}
			return s, err
		}
	}
	return v, nil
}

// checkSeries checks the invariant of stream.Series on a series that n has returned.
func (n *node) checkSeries(s *stream.Series) {
	floats, histograms := s.Points, s.Histograms
	if len(floats)+len(histograms) == 0 {
		invariants.Failf("%s returned a series without points", n.Node)
	}
	// Merging the two lists gives increasing steps only if each is sorted, and they have no step in common.
	previous := -1
	for len(floats)+len(histograms) > 0 {
		var step int
		floatIsNext := len(histograms) == 0 || (len(floats) > 0 && floats[0].Step < histograms[0].Step)
		if floatIsNext {
			step = floats[0].Step
			floats = floats[1:]
		} else {
			step = histograms[0].Step
			histograms = histograms[1:]
		}
		if step <= previous {
			invariants.Failf("%s returned step %d after step %d", n.Node, step, previous)
		}
		previous = step
	}
}

// needsEngineError is returned by an operator to have the node evaluated by Prometheus' engine.
type needsEngineError struct {
	reason   string
	consumed bool // the operator has read its inputs, so they must be built again
}

func (e needsEngineError) Error() string { return "BUG: unhandled fallback: " + e.reason }

// buildOperator builds the node's inputs and applies its operator, or Prometheus' engine if the operator asks for it.
func (n *node) buildOperator() (v value, err error) {
	if err := n.x.ctx.Err(); err != nil {
		return v, err
	}
	if n.evaluatedByShards {
		return n.mergeShards()
	}
	inputs, err := n.buildInputs()
	if err != nil {
		return v, err
	}
	createsPoints := n.Op == plan.OpGenerate || n.Op == plan.OpAbsent || n.Op == plan.OpRepeat
	if createsPoints {
		if err := n.reserve(int64(pointBytes) * int64(n.Steps.Len())); err != nil {
			return v, err
		}
	}

	v, err = n.operator(inputs)
	var needs needsEngineError
	if !errors.As(err, &needs) {
		return v, err
	}

	// The engine can neither return the states of an aggregation nor read only a shard of a selector.
	if n.x.isShard && (n.returnsStates || n.EngineReadsStorage()) {
		return v, ErrNeedsAllSeries
	}
	if needs.consumed {
		n.release()
		if inputs, err = n.buildInputs(); err != nil {
			return v, err
		}
	}
	return n.fallback(inputs, needs.reason)
}

func (n *node) buildInputs() (inputs []value, err error) {
	if e, ok := n.Expr.(*parser.BinaryExpr); ok && n.Op == plan.OpBinary && e.VectorMatching != nil {
		return n.buildJoinInputs(e)
	}
	inputs = make([]value, len(n.Inputs))
	for i, input := range n.Inputs {
		if n.isSubqueryBody(i) {
			if err := n.reserveSteps(input.Steps); err != nil {
				return nil, err
			}
		}
		if inputs[i], err = n.buildInput(i); err != nil {
			return nil, err
		}
	}
	return inputs, nil
}

// isSubqueryBody reports whether input i is the body of a subquery.
func (n *node) isSubqueryBody(i int) bool {
	if n.Op == plan.OpFallback {
		return n.Inputs[i].Steps != n.Steps
	}
	return n.Op == plan.OpSubquery && i == n.SubqueryInput()
}

// bytesPerStep is what the buffers of one series in a subquery may take.
const bytesPerStep = 48

// reserveSteps rejects a subquery with too many steps before anything is allocated for them.
func (n *node) reserveSteps(steps plan.Steps) error {
	numSteps := min(int64(steps.Len()), 1<<50) // Capped against overflow below.
	parts := int64(len(n.x.bounds) + 1)
	return n.reserve(numSteps * bytesPerStep * parts)
}

// operator returns the node's value, given those of its inputs.
func (n *node) operator(in []value) (value, error) {
	switch n.Op {
	case plan.OpNumber:
		return value{scalar: scalar{n.Value}}, nil
	case plan.OpScan:
		return n.scan(in)
	case plan.OpRepeat:
		return n.repeat(in[0]), nil
	case plan.OpMap:
		return n.mapSamples(in[0].Stream, in[1:]), nil
	case plan.OpGenerate:
		return n.generate(in)
	case plan.OpRelabel:
		return n.relabel(in[0].Stream)
	case plan.OpAbsent:
		return n.absent(in[0].Stream)
	case plan.OpScalar:
		return n.toScalar(in[0].Stream)
	case plan.OpVectorized:
		return n.vectorized(in)
	case plan.OpSlice:
		return n.slice(in[0])
	case plan.OpDropName:
		return value{Stream: n.dropMetadata(in[0].Stream)}, nil
	case plan.OpFallback:
		return value{}, needsEngineError{reason: n.Reason}
	}

	// The operators in the second switch handle only floats.
	if slices.ContainsFunc(in, func(v value) bool { return v.Histograms }) {
		if n.returnsStates {
			return value{}, ErrNeedsAllSeries
		}
		return n.histogramOperator(in)
	}
	switch n.Op {
	case plan.OpSubquery:
		return n.subquery(in)
	case plan.OpNegate:
		return n.negate(in[0])
	case plan.OpBinary:
		return n.binary(in[0], in[1])
	case plan.OpAggregate:
		// Without a parameter, in[0] is the operand itself, and its scalar is nil.
		return n.aggregate(in[0].scalar, in[len(in)-1].Stream)
	case plan.OpSort:
		return n.sort(in[0].Stream)
	case plan.OpHistogramQuantile:
		return n.histogramQuantile(in[0].scalar, in[1].Stream)
	}
	return value{}, fmt.Errorf("BUG: no operator for %q", n.Op)
}

func (n *node) scan(params []value) (value, error) {
	if n.leaf == nil {
		return value{}, needsEngineError{reason: plan.ReasonHistograms}
	}
	// A comparison with bool drops the type and the unit, which joins series before the range function sees them.
	// A threshold is such a comparison in a subquery, as in (x < bool 5)[30d:1m], which the scan evaluates itself.
	if t := n.Scan.Threshold; t != nil && t.ReturnBool && n.leaf.Schema().MixedMetadata {
		return value{}, needsEngineError{reason: plan.ReasonModifier}
	}

	if err := n.setParams(&n.Scan.Window, params); err != nil {
		return value{}, err
	}

	bounds := n.x.bounds
	out := stream.Stream{Schema: n.leaf.Schema(), Parts: len(bounds) + 1, Open: func(part int) stream.Iterator {
		var from, to *encoding.ID
		if part > 0 {
			from = &bounds[part-1]
		}
		if part < len(bounds) {
			to = &bounds[part]
		}
		var keep func(*stream.Labels) bool
		if n.newFilter != nil {
			keep = n.newFilter()
		}
		return n.leaf.Read(n.x.ctx, from, to, keep)
	}}
	if !n.Scan.Traits().KeepsName && !n.KeepsName {
		out = n.dropMetadata(out)
	}
	return value{Stream: out}, nil
}
