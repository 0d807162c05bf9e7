package reader

import (
	"math"
	"slices"

	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
)

// Downsampling normally follows deduplication. If a replica label is configured after the raw samples have expired,
// each HA replica has its own aggregates, which cannot be merged. The replica with the most samples then wins each
// interval.

// dedup deduplicates the aggregates of two HA replicas, stored in [start, mid) and from mid on.
func (a *aggregates) dedup(start, mid int) {
	counts := a.Columns[encoding.Count]
	a.drop(mid, func(i int) bool {
		k, found := slices.BinarySearch(a.starts[start:mid], a.starts[i])
		if k += start; found && counts[i] > counts[k] {
			for _, c := range a.active {
				a.Columns[c][k] = a.Columns[c][i]
			}
		}
		return found
	})
}

// dedupDays keeps, for each day, only the value distributions of the HA replica with the most samples.
func dedupDays(days []distDay) []distDay {
	samples, best := map[[2]int64]int64{}, map[int64][2]int64{} // by {time, replica}; best key by time
	for _, d := range days {
		replica := [2]int64{d.time, int64(d.row)}
		if samples[replica] += d.samples; samples[replica] > samples[best[d.time]] {
			best[d.time] = replica
		}
	}
	return slices.DeleteFunc(days, func(d distDay) bool { return best[d.time][1] != int64(d.row) })
}

// dedupPoints deduplicates the native histograms of two HA replicas, by intervals of width milliseconds.
func dedupPoints(a, b []downsample.Point, width int64) (kept []downsample.Point) {
	next := func(points []downsample.Point) int64 {
		if len(points) == 0 {
			return math.MaxInt64
		}
		return downsample.IntervalEnd(points[0].T, width)
	}
	samples := func(points []downsample.Point) (n int) {
		for _, p := range points {
			n += 1 + p.Skipped
		}
		return n
	}
	for len(a)+len(b) > 0 {
		end := min(next(a), next(b))
		best, other := a[:downsample.CountUpTo(a, end)], b[:downsample.CountUpTo(b, end)]
		if a, b = a[len(best):], b[len(other):]; samples(other) > samples(best) {
			best = other
		}
		kept = append(kept, best...)
	}
	return kept
}
