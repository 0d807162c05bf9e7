// Package exemplars merges the exemplars of a series from several replicas.
package exemplars

import (
	"cmp"
	"slices"

	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/labels"
)

// Merge sorts results by their labels, and merges those of the same series. The result is not nil, so that it encodes
// as [] in JSON.
func Merge(results []exemplar.QueryResult) []exemplar.QueryResult {
	slices.SortFunc(results, func(a, b exemplar.QueryResult) int { return labels.Compare(a.SeriesLabels, b.SeriesLabels) })
	merged := []exemplar.QueryResult{}
	for _, r := range results {
		if len(merged) == 0 || !labels.Equal(merged[len(merged)-1].SeriesLabels, r.SeriesLabels) {
			merged = append(merged, exemplar.QueryResult{SeriesLabels: r.SeriesLabels})
		}
		last := &merged[len(merged)-1]
		last.Exemplars = append(last.Exemplars, r.Exemplars...)
	}
	// Each series is sorted only once, because a sender chooses how many HA replicas it has.
	for i, r := range merged {
		slices.SortFunc(r.Exemplars, compare)
		merged[i].Exemplars = slices.CompactFunc(r.Exemplars, func(a, b exemplar.Exemplar) bool { return compare(a, b) == 0 })
	}
	return merged
}

// compare orders by timestamp. Ties are ordered by value and labels, so that duplicates are adjacent.
func compare(a, b exemplar.Exemplar) int {
	if c := cmp.Or(cmp.Compare(a.Ts, b.Ts), cmp.Compare(a.Value, b.Value)); c != 0 {
		return c
	}
	return labels.Compare(a.Labels, b.Labels)
}
