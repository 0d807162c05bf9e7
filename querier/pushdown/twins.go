package leaves

import (
	"slices"

	columns "github.com/varvedb/varve/blocks/encoding"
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
	samples, best := map[[2]int64]int64{}, map[int64][2]int64{} // by time and twin; by time
	for _, d := range all {
		twin := [2]int64{d.time, int64(d.row)}
		if samples[twin] += d.samples; samples[twin] > samples[best[d.time]] {
			best[d.time] = twin
		}
	}
	return slices.DeleteFunc(all, func(d countedDay) bool { return best[d.time][1] != int64(d.row) })
}
