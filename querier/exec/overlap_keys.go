package exec

import (
	"slices"
	"strings"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/stream"
)

// newKeyFunc returns a function that gives two series the same key if they may not share a step. Each goroutine needs
// its own.
type newKeyFunc func() func(*stream.Labels) uint64

// buildInput builds input i, without its brief overlaps if the execution resolves those.
func (n *node) buildInput(i int) (value, error) {
	input := n.x.nodes[n.Inputs[i]]
	if n.x.env.Overlaps == RejectOverlaps {
		return input.build()
	}
	return n.buildWithoutOverlaps(input, i)
}

// theResult stands for the result of the query, in place of the index of an input.
const theResult = -1

// buildResult builds source, which has the result of the query, without the overlaps that Env.Identity defines.
func (n *node) buildResult(source *node) (value, error) {
	if n.x.env.Identity == nil {
		return source.build()
	}
	if err := n.x.checkOverlap(); err != nil { // The caller has set Identity because it found a duplicate.
		return value{}, err
	}
	if n.x.env.Overlaps == RejectOverlaps {
		return source.build()
	}
	return n.buildWithoutOverlaps(source, theResult)
}

// uniqueKey returns the key by which n needs the series of input i to be unique, or nil if they always are. It goes by
// the expression where Prometheus' engine may evaluate the node.
func (n *node) uniqueKey(i int, in stream.Schema) newKeyFunc {
	e, isBinary := n.Expr.(*parser.BinaryExpr)
	dropsMetadata := n.Op == plan.OpDropName || n.Op == plan.OpMap || n.Op == plan.OpNegate ||
		strings.HasPrefix(n.FuncName(), "histogram_") || (isBinary && !isFilter(e))
	switch {
	case i == theResult:
		return identityKey(n.x.env.Identity)
	case isBinary && e.Op.IsSetOperator():
		return nil
	case isBinary && e.VectorMatching != nil:
		return groupingKey(uniqueInJoin(e, i), in)
	case dropsMetadata:
		return groupingKey(newGrouping(nil, true), in)
	case n.Op == plan.OpRelabel:
		return relabeledKey(n.Expr.(*parser.Call), in)
	}
	return nil
}

// uniqueInJoin returns the labels in which the series of operand i of a join must differ.
func uniqueInJoin(e *parser.BinaryExpr, i int) grouping {
	m := e.VectorMatching
	matched := matchedBy(m)
	if m.Card == parser.CardOneToOne || plan.IsOneSide(m, i) {
		return matched
	}
	// Series of the "many" side collide if they have the same partner, and differ only in what the join replaces.
	replaced := m.Include
	if !isFilter(e) {
		replaced = slices.Concat(replaced, metadataLabels)
	}
	return grouping{names: slices.DeleteFunc(source.Union(replaced), matched.keeps), without: true}
}

// groupingKey returns the key of a grouping, or nil if that omits no label in which the series may differ.
func groupingKey(by grouping, in stream.Schema) newKeyFunc {
	if by.without && !slices.ContainsFunc(by.names, func(name string) bool { return mayDiffer(in, name) }) {
		return nil
	}
	return func() func(*stream.Labels) uint64 { return by.newKeyer().key }
}

// relabeledKey returns the hash of a series' labels after label_replace or label_join, or nil if that is unique.
func relabeledKey(call *parser.Call, in stream.Schema) newKeyFunc {
	f, valid := newLabelFunc(call)
	if !valid || !mayDiffer(in, f.target) {
		return nil
	}
	return func() func(*stream.Labels) uint64 {
		keyer := byAllLabels().newKeyer()
		values := make([]string, len(f.sources))
		return func(ls *stream.Labels) uint64 {
			if output, changed := f.compute(f.input(ls, values)); changed {
				ls = new(ls.With([]labels.Label{{Name: f.target, Value: output}}))
			}
			return keyer.key(ls)
		}
	}
}

func identityKey(identity func(labels.Labels) uint64) newKeyFunc {
	return func() func(*stream.Labels) uint64 {
		var builder source.LabelsBuilder
		return func(ls *stream.Labels) uint64 { return identity(builder.Build(ls.List(nil))) }
	}
}
