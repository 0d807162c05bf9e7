package dedup

import "math"

// The incoming replica of a switch lags if it reports values later than the outgoing one, because its clock is ahead or
// the other's scrapes are slow. switchPoint drops whatever would then look like a counter reset. But a gauge that peaks
// just before the switch looks the same, and so does a small counter that really resets. Only the incoming replica's
// other samples tell them apart.

const (
	// maxLag is the longest lag, in ms, that is waited for: maxSkew plus a slow scrape.
	maxLag = maxSkew + 30_000
	// lookahead is how far after a switch, in ms, the incoming replica is examined. It includes a scrape after maxLag.
	lookahead = 7 * 60 * 1000
)

// handover holds the points around a switch between HA replicas.
type handover struct {
	outgoing, incoming points // incoming extends to lookahead after the switch
	later              points // what the outgoing replica has after its run, up to the same time
	last, first        int    // the result of switchPoint
	interval           int64  // scrape interval, ms
	now                int64  // Unix ms
}

// lastKept returns the index of the last outgoing point to emit. That is h.last, unless the points after it contain a
// peak or a dip that lag does not explain.
func (h handover) lastKept() int {
	if h.last < 0 || h.last == h.outgoing.len()-1 {
		return h.last
	}
	peak, dip := h.outgoing.extremes(h.last + 1)
	before, after := h.outgoing.value(h.last), h.incoming.value(h.first)
	highest, lowest := h.outgoing.value(peak), h.outgoing.value(dip)
	isPeak := isAbove(highest, before) && isAbove(highest, after)
	isDip := isBelow(lowest, before) && isBelow(lowest, after)

	// The last outgoing point may be very close to the first incoming one. It is kept only if it is the peak or the dip.
	wellSpaced := lastWellSpaced(h.outgoing, h.incoming.times[h.first], h.interval)
	kept := h.last
	if isPeak && (h.incomingSaw(highest, rising) || !h.mayLagBehind(peak)) {
		kept = max(wellSpaced, peak)
	}
	if isDip && h.incomingSaw(lowest, falling) {
		kept = max(wellSpaced, dip, kept)
	}
	return kept
}

// isAbove and isBelow compare a value with a neighbor. Both hold if that is a NaN, such as a stale marker.
func isAbove(v, neighbor float64) bool { return v > neighbor || math.IsNaN(neighbor) }
func isBelow(v, neighbor float64) bool { return v < neighbor || math.IsNaN(neighbor) }

type direction bool

const (
	rising  direction = true
	falling direction = false
)

// incomingSaw reports whether the incoming replica has also risen to a peak, or fallen to a dip, of the value v, in the
// time that the switch would skip. The direction matters: if a counter goes from 0 to 1 and resets, a lagging replica
// still has zeros, but has not fallen to them.
func (h handover) incomingSaw(v float64, want direction) bool {
	previous := math.Inf(-1)
	for i := range h.first {
		if h.incoming.missing(i) {
			continue
		}
		isSkipped := h.incoming.times[i] > h.outgoing.times[h.last]
		movedToV := h.incoming.value(i) == v && previous != v
		if isSkipped && movedToV && direction(v > previous) == want {
			return true
		}
		previous = h.incoming.value(i)
	}
	return false
}

// mayLagBehind reports whether the incoming replica goes on to reach the value of the outgoing point peak, or has had
// no chance to, because it has reset or ended first, or its samples are yet to arrive. If it has ended, the outgoing
// replica may be back in time to settle the question.
//
// For example, after 100, 110, 120, the incoming values 105, 115, 125 lag, and 105, 115, 0 may. But 105, 106, 107 and
// so on are too slow for the same counter.
func (h handover) mayLagBehind(peak int) bool {
	if h.incoming.missing(h.first) {
		return true // there is no value to bound the lag with
	}
	target, peakTime := h.outgoing.value(peak), h.outgoing.times[peak]
	due := peakTime + h.longestLag(peak)
	overdue := false
	previousTime, previous := h.incoming.times[h.first], h.incoming.value(h.first)
	for i := h.first; i < h.incoming.len(); i++ {
		if h.incoming.missing(i) {
			continue
		}
		t, v := h.incoming.times[i], h.incoming.value(i)
		if v >= target {
			return true
		}
		if isReset(previous, v) {
			return !overdue
		}
		overdue = t >= due
		// A repeated value may come from a cache that only this replica reads, so it gets all of maxLag.
		if overdue && (v != previous || t >= peakTime+maxLag) {
			return false
		}
		previousTime, previous = t, v
	}

	// The points have run out. More are expected for maxSkew, which has passed by the time that the switch's window
	// closes, so a result for closed windows is final.
	if expectsMore := h.now-h.incoming.times[h.first] < maxSkew; expectsMore {
		return true
	}
	if overdue {
		return false
	}
	// In a rolling restart, the outgoing replica is back when the incoming one ends. It cannot lag behind itself, so a
	// value below its own peak proves a real fall. After a reset, though, keeping the peak would show two.
	resumed, isBack := h.later.since(previousTime + 1).firstValue()
	hasFallen := isBack && resumed < target && !isReset(previous, resumed)
	return !hasFallen
}

// isReset reports whether a step looks like the reset of a counter, rather than like a gauge that sinks.
func isReset(from, to float64) bool { return to < from && to <= from/2 }

// longestLag returns by how much, in ms, the incoming replica can lag if the series is a counter. Its first value was
// read after every lower outgoing one. Each scrape may read its value up to an interval after its timestamp.
func (h handover) longestLag(peak int) int64 {
	for i := peak - 1; i >= 0; i-- {
		if h.outgoing.value(i) < h.incoming.value(h.first) {
			return h.incoming.times[h.first] - h.outgoing.times[i] + 2*h.interval
		}
	}
	return maxLag
}

// firstValue returns the value of the first point that has one.
func (p points) firstValue() (_ float64, found bool) {
	for i := range p.len() {
		if !p.missing(i) {
			return p.value(i), true
		}
	}
	return 0, false
}

// extremes returns the indices of the first highest and the first lowest point from index start on. It passes over NaNs
// if there are other values.
func (p points) extremes(start int) (highest, lowest int) {
	highest, lowest = start, start
	for i := start + 1; i < p.len(); i++ {
		if isAbove(p.value(i), p.value(highest)) {
			highest = i
		}
		if isBelow(p.value(i), p.value(lowest)) {
			lowest = i
		}
	}
	return highest, lowest
}
