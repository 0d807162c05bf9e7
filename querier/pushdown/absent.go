package pushdown

import (
	"slices"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/schema"

	"github.com/varvedb/varve/querier/plan"
)

// invert returns a series that is 1 at each step where no input series has a value.
func invert(sc *plan.Scan, input []promql.Series) []promql.Series {
	present := make([]bool, sc.Steps.Len())
	for _, s := range input {
		for _, p := range s.Floats {
			if !value.IsStaleNaN(p.F) {
				present[sc.Steps.Ceil(p.T)] = true
			}
		}
		for _, p := range s.Histograms {
			present[sc.Steps.Ceil(p.T)] = true
		}
	}
	var out output
	for step, ok := range present {
		if !ok {
			out.add(sc.Steps, step, 1)
		}
	}
	if len(out.points) == 0 {
		return nil
	}
	return []promql.Series{{Metric: absentLabels(sc.Matchers), Floats: out.end(sc.Steps)}}
}

// absentLabels returns the labels of an absent result. As in Prometheus, it includes a label only if the label's first
// equality matcher is also its last matcher.
func absentLabels(matchers []*labels.Matcher) labels.Labels {
	b := labels.NewBuilder(labels.EmptyLabels())
	for i, m := range matchers {
		same := func(o *labels.Matcher) bool { return o.Name == m.Name }
		first := slices.IndexFunc(matchers, func(o *labels.Matcher) bool { return same(o) && o.Type == labels.MatchEqual })
		if first == i && !slices.ContainsFunc(matchers[i+1:], same) && !schema.IsMetadataLabel(m.Name) {
			b.Set(m.Name, m.Value)
		}
	}
	return b.Labels()
}
