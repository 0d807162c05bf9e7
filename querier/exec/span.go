package exec

import (
	"slices"
	"sort"

	"github.com/varvedb/varve/querier/stream"
)

// span is the range of steps [from, to).
type span struct{ from, to int }

const spanBytes = 16

// appendSpans appends the runs of consecutive steps at which s has samples. It extends none of the existing spans.
func appendSpans(spans []span, s *stream.Series) []span {
	start := len(spans)
	add := func(step int) {
		if last := len(spans) - 1; last >= start && spans[last].to == step {
			spans[last].to++
		} else {
			spans = append(spans, span{from: step, to: step + 1})
		}
	}
	for _, p := range s.Points {
		add(p.Step)
	}
	for _, p := range s.Histograms {
		add(p.Step)
	}
	return spans
}

func sortSpans(spans []span) { slices.SortFunc(spans, func(a, b span) int { return a.from - b.from }) }

// sharedSteps returns the steps that are in several spans, as coalesce would. It sorts the spans.
func sharedSteps(spans []span) (shared []span) {
	sortSpans(spans)
	covered := 0 // The end of the spans so far.
	for _, s := range spans {
		if s.from < covered {
			shared = append(shared, span{from: s.from, to: min(s.to, covered)})
		}
		covered = max(covered, s.to)
	}
	return coalesce(shared)
}

// coalesce sorts spans, and joins those that overlap or touch, in place. The functions below take such lists.
func coalesce(spans []span) []span {
	sortSpans(spans)
	joined := spans[:0]
	for _, s := range spans {
		if last := len(joined) - 1; last >= 0 && s.from <= joined[last].to {
			joined[last].to = max(joined[last].to, s.to)
		} else {
			joined = append(joined, s)
		}
	}
	return joined
}

// spansFrom omits the spans that end before a step.
func spansFrom(spans []span, step int) []span {
	return spans[sort.Search(len(spans), func(i int) bool { return spans[i].to > step }):]
}

// spanOf returns the span that contains a step.
func spanOf(spans []span, step int) (span, bool) {
	if rest := spansFrom(spans, step); len(rest) > 0 && rest[0].from <= step {
		return rest[0], true
	}
	return span{}, false
}

// intersects reports whether two lists share a step.
func intersects(a, b []span) bool {
	return slices.ContainsFunc(a, func(s span) bool {
		rest := spansFrom(b, s.from)
		return len(rest) > 0 && rest[0].from < s.to
	})
}

// cutSpans divides a list into the steps before the given one, which reuse its array, and the others.
func cutSpans(spans []span, step int) (before, after []span) {
	after = slices.Clone(spansFrom(spans, step))
	before = spans[:len(spans)-len(after)]
	if len(after) > 0 && after[0].from < step {
		before = append(before, span{from: after[0].from, to: step})
		after[0].from = step
	}
	return before, after
}
