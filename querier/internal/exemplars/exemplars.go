// Package exemplars merges the exemplars of a series from several replicas.
package exemplars

import (
	"cmp"
	"slices"

	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/labels"
)

// Merge sorts exemplars by timestamp and removes duplicates, in place. Ties are ordered by value and labels so that
// duplicates are adjacent.
func Merge(all []exemplar.Exemplar) []exemplar.Exemplar {
	slices.SortStableFunc(all, compare)
	return slices.CompactFunc(all, func(a, b exemplar.Exemplar) bool { return compare(a, b) == 0 })
}

func compare(a, b exemplar.Exemplar) int {
	if c := cmp.Or(cmp.Compare(a.Ts, b.Ts), cmp.Compare(a.Value, b.Value)); c != 0 {
		return c
	}
	return labels.Compare(a.Labels, b.Labels)
}
