package exec

import (
	"context"
	"maps"
	"math"
	"slices"
	"sync"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/stream"
)

// decide finds the losers of the contests among the series of source, which is an input of n. It works back through one
// day at a time, which bounds the steps of a history, and skips the days without a contest.
func (n *node) decide(source *node, contests map[uint64]*contest) error {
	remaining := slices.Collect(maps.Values(contests))
	// A mistaken query has duplicates everywhere. One step shows that, without the cost of all their histories.
	if t, ok := endOfLongContest(remaining, source.Steps); ok && n.x.env.Overlaps == KeepOldest {
		if err := n.checkStep(t); err != nil {
			return err
		}
	}

	for len(remaining) > 0 {
		_, last := stepRange(remaining)
		dayStart := source.Steps.Ceil(block.UTCDays.Day(source.Steps.At(last)).From)
		var day []*contest
		for _, c := range remaining {
			var steps []span
			if c.steps, steps = cutSpans(c.steps, dayStart); len(steps) > 0 {
				day = append(day, &contest{rivals: c.rivals, steps: steps})
			}
		}
		if err := n.decideDay(source, day); err != nil {
			return err
		}
		remaining = slices.DeleteFunc(remaining, func(c *contest) bool { return len(c.steps) == 0 })
	}
	return nil
}

// stepRange returns the first and the last step of some contests.
func stepRange(contests []*contest) (first, last int) {
	first = math.MaxInt
	for _, c := range contests {
		first = min(first, c.steps[0].from)
		last = max(last, c.steps[len(c.steps)-1].to-1)
	}
	return first, last
}

// endOfLongContest returns the latest time at which a key has had several series at all steps for plan.OverlapLimit.
func endOfLongContest(contests []*contest, steps plan.Steps) (t int64, ok bool) {
	t = math.MinInt64
	for _, c := range contests {
		for _, s := range c.steps {
			if end := steps.At(s.to - 1); end-steps.At(s.from) >= plan.OverlapLimit {
				t = max(t, end)
			}
		}
	}
	return t, t > math.MinInt64
}

// checkStep returns the error of evaluating n at the time t alone.
func (n *node) checkStep(t int64) error {
	return n.x.runNested(n.x.env.Replanner.At(n.Node, t), KeepOldest, func(root *node) error {
		_, err := root.evaluate()
		return err
	})
}

func (n *node) decideDay(source *node, contests []*contest) error {
	h := history{steps: source.Steps} // Without any spans, all series have the same age.
	if n.x.env.Overlaps == KeepOldest {
		var err error
		if h, err = n.readHistory(source, contests); err != nil {
			return err
		}
	}
	for _, c := range contests {
		for _, s := range c.steps {
			if err := n.reserve(8 * int64(s.to-s.from)); err != nil { // For rival.lost.
				return err
			}
			for step := s.from; step < s.to && n.x.ctx.Err() == nil; step++ {
				c.decideAt(step, func(s *rival) int { return h.age(s.id, source.Steps.At(step)) })
			}
		}
	}
	return n.x.ctx.Err()
}

// history says when series existed.
type history struct {
	steps plan.Steps
	spans map[uint64][]span // By rival.id.
}

// age returns the number of consecutive steps up to the time t at which a series existed, up to plan.HistoryLen.
func (h history) age(id uint64, t int64) int {
	last := h.steps.Ceil(t+1) - 1
	s, ok := spanOf(h.spans[id], last)
	if !ok {
		return 0
	}
	return min(last-s.from+1, plan.HistoryLen)
}

// readHistory evaluates source before the steps of some contests, for their rivals.
func (n *node) readHistory(source *node, contests []*contest) (history, error) {
	spans := map[uint64][]span{}
	var wanted []stream.Labels
	for _, c := range contests {
		for _, s := range c.rivals {
			if intersects(s.steps, c.steps) {
				spans[s.id] = nil
				wanted = append(wanted, s.labels)
			}
		}
	}

	first, last := stepRange(contests)
	planned := n.x.env.Replanner.History(source.Node, first, last)
	err := n.x.runNested(planned, keepFirst, func(root *node) error {
		root.narrow(newGrouping(nil, true), wanted)
		v, err := root.build()
		if err != nil {
			return err
		}
		var mu sync.Mutex // Guards spans.
		return root.drain(v.Stream, func(_ int, m *meter) func(*stream.Series) error {
			keyer := byAllLabels().newKeyer()
			return func(s *stream.Series) error {
				id := keyer.key(&s.Labels)
				mu.Lock()
				defer mu.Unlock()
				if earlier, ok := spans[id]; ok { // An earlier fragment may have added to them.
					spans[id] = coalesce(appendSpans(earlier, s))
					m.bytes += spanBytes * (cap(spans[id]) - cap(earlier))
				}
				return nil
			}
		})
	})
	return history{steps: planned.Steps, spans: spans}, err
}

// runNested opens the scans of another plan, and passes its root to evaluate. Its annotations are discarded.
func (x *Execution) runNested(root *plan.Node, overlaps Overlaps, evaluate func(root *node) error) error {
	return x.env.Nested(x.ctx, func(ctx context.Context, env Env) error {
		env.Overlaps = overlaps
		env.Sink = nil
		env.Identity = nil
		nested := New(root, env)
		_, err := nested.run(ctx, func() error { return evaluate(nested.nodes[root]) })
		return err
	})
}

// narrow makes the scans under n skip the series that cannot contribute to the wanted ones. by selects labels that pass
// unchanged from the result of n to those. The plan must have no shared nodes.
func (n *node) narrow(by grouping, wanted []stream.Labels) {
	if n.Op == plan.OpScan {
		keys := map[uint64]*group[int]{}
		keyer := by.newKeyer()
		for i := range wanted {
			keys[keyer.key(&wanted[i])] = nil
		}
		n.restrict(keys, by)
		return
	}
	kept, ok := n.separatingLabels()
	if !ok {
		return
	}
	for _, input := range n.Inputs {
		if input.Expr.Type() == parser.ValueTypeVector {
			n.x.nodes[input].narrow(by.intersect(kept), wanted)
		}
	}
}

// separatingLabels returns labels in which each series of n agrees with all input series that it depends on, apart from
// the metadata. It returns false if it knows of none.
func (n *node) separatingLabels() (grouping, bool) {
	switch e := n.Expr.(type) {
	case *parser.BinaryExpr:
		if e.VectorMatching != nil {
			return matchedBy(e.VectorMatching), true
		}
		return byAllLabels(), true
	case *parser.AggregateExpr:
		return newGrouping(e.Grouping, e.Without), e.Op != parser.COUNT_VALUES
	}
	switch n.Op {
	case plan.OpMap, plan.OpNegate, plan.OpRepeat, plan.OpSort, plan.OpSubquery, plan.OpDropName:
		return byAllLabels(), true
	case plan.OpRelabel:
		return newGrouping([]string{plan.StringArg(n.Expr.(*parser.Call).Args[1])}, true), true
	case plan.OpHistogramQuantile:
		return newGrouping([]string{model.BucketLabel}, true), true
	}
	return grouping{}, false
}
