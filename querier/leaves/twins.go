package leaves

import (
	"cmp"
	"slices"

	"github.com/varvedb/varve/blocks/columns"
)

// Windows are made of merged HA twins. But a label may be added to --ha.replica-labels after samples have expired. Then
// each twin has windows of its own, which nobody can merge. Of each window, the twin with most samples counts.

// keepFullest keeps one of two windows of the same time. Windows from begin on are those of one twin, and windows from
// more on those of another twin.
func (w *windows) keepFullest(begin, more int) {
	counts := w.Of[columns.Count]
	w.drop(more, func(i int) bool {
		k, found := slices.BinarySearch(w.begins[begin:more], w.begins[i])
		if k += begin; found && counts[i] > counts[k] {
			for _, c := range w.of {
				w.Of[c][k] = w.Of[c][i]
			}
		}
		return found
	})
}

// fullestDays is keepFullest for the values of days. It changes the list.
func fullestDays(all []countedDay) []countedDay {
	slices.SortStableFunc(all, func(a, b countedDay) int {
		return cmp.Or(cmp.Compare(a.time, b.time), cmp.Compare(b.samples, a.samples))
	})
	return slices.CompactFunc(all, func(a, b countedDay) bool { return a.time == b.time })
}
