package ingester

import (
	"slices"

	"github.com/varvedb/varve/blocks/versions"
)

// Each hour of a tenant's samples has a version, a number that changes whenever a query of that hour could give another
// result. Queriers use it to validate cached results; see package versions.

// writtenHours is the set of hours to which a request has written.
type writtenHours struct {
	from, to int64   // The hour of the last sample, as a half-open range in Unix ms.
	starts   []int64 // The start of each hour in the set, in any order and possibly repeated.
}

// add is called for every sample, so it must stay cheap enough to be inlined.
func (w *writtenHours) add(at int64) {
	if at < w.from || at >= w.to {
		w.addHour(at)
	}
}

func (w *writtenHours) addHour(at int64) {
	w.from = versions.HourOf(at) * versions.Hour
	w.to = w.from + versions.Hour
	w.starts = append(w.starts, w.from)
}

// flush records a change to each hour, and empties the set.
// flush must be called after the appends, or a query could cache a result that lacks their samples under the new
// version.
func (w *writtenHours) flush(log *versions.Log) {
	slices.Sort(w.starts)
	for _, start := range slices.Compact(w.starts) {
		log.Record(start, start)
	}
	*w = writtenHours{starts: w.starts[:0]}
}
