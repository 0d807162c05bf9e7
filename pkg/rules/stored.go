package rules

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
)

// stored describes the samples that already have a rule's name and labels. Each belongs to the first step that is not
// before it, so those of a writer with another schedule count too.
type stored struct {
	steps  map[int64]bool
	series map[uint64][]int64 // The sorted steps of each series, by the hash of its labels.
}

// readStored finds the stored samples of a rule's series at the given steps, and at the step before them.
func readStored(ctx context.Context, query QueryFunc, r *Rule, steps Steps) (stored, error) {
	steps.Start -= steps.Interval
	expr := fmt.Sprintf("last_over_time(%s[%dms])", r.Output, steps.Interval)
	m, err := query(ctx, Query{Expr: expr, Steps: steps, Internal: true})
	if err != nil {
		return stored{}, fmt.Errorf("read stored results: %w", err)
	}
	found := stored{steps: map[int64]bool{}, series: make(map[uint64][]int64, len(m))}
	for _, s := range m {
		times := timestamps(nil, s)
		found.series[s.Metric.Hash()] = times
		for _, t := range times {
			found.steps[t] = true
		}
	}
	return found, nil
}

func (s stored) has(series uint64, step int64) bool {
	_, found := slices.BinarySearch(s.series[series], step)
	return found
}

// yieldToReplicas removes the results of r at the steps at which an HA replica has a value for the same series.
// Deduplication would take the rule for one more replica, and might keep its results in place of the others' samples.
// For the same reason, it fails if a result has a replica label.
// Such a replica is typically a Prometheus that still evaluates the same rule, and sends its results.
func yieldToReplicas(
	ctx context.Context, query QueryFunc, r *Rule, m promql.Matrix, steps Steps, replicaLabels []string,
) (promql.Matrix, error) {
	if len(m) == 0 || len(replicaLabels) == 0 {
		return m, nil
	}
	var selectors []string
	for _, name := range replicaLabels {
		if slices.ContainsFunc(m, func(s promql.Series) bool { return s.Metric.Has(name) }) {
			return nil, fmt.Errorf("result has the HA replica label %q, which deduplication removes; "+
				"drop it, or give it another name with label_replace", name)
		}
		hasLabel := labels.MustNewMatcher(labels.MatchNotEqual, name, "")
		selectors = append(selectors, append(Named(r.Name), hasLabel).String())
	}
	replicas, err := query(ctx, Query{Expr: strings.Join(selectors, " or "), Steps: steps, Internal: true})
	if err != nil {
		return nil, fmt.Errorf("look for HA replicas of the results: %w", err)
	}
	if len(replicas) == 0 {
		return m, nil
	}
	taken := stored{series: make(map[uint64][]int64, len(replicas))}
	for _, s := range replicas {
		hash := labels.NewBuilder(s.Metric).Del(replicaLabels...).Labels().Hash()
		taken.series[hash] = append(taken.series[hash], timestamps(nil, s)...)
		slices.Sort(taken.series[hash])
	}
	return dropSamples(m, taken.has), nil
}

// dropSamples removes the samples for which drop returns true, and the series that are left without any. drop receives
// the hash of the labels.
func dropSamples(m promql.Matrix, drop func(series uint64, step int64) bool) promql.Matrix {
	for i, s := range m { // The samples are cloned, because series may share an array.
		hash := s.Metric.Hash()
		m[i].Floats = slices.DeleteFunc(slices.Clone(s.Floats), func(p promql.FPoint) bool { return drop(hash, p.T) })
		m[i].Histograms = slices.DeleteFunc(slices.Clone(s.Histograms), func(p promql.HPoint) bool { return drop(hash, p.T) })
	}
	return slices.DeleteFunc(m, func(s promql.Series) bool { return len(s.Floats)+len(s.Histograms) == 0 })
}
