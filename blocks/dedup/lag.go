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
	// The comparisons are negated so that they hold next to a stale marker, which is a NaN.
	isPeak := !(h.outgoing.value(peak) <= before || h.outgoing.value(peak) <= after)
	isDip := !(h.outgoing.value(dip) >= before || h.outgoing.value(dip) >= after)

	// The last outgoing point may be very close to the first incoming one. It is kept only if it is the peak or the dip.
	wellSpaced := lastWellSpaced(h.outgoing, h.incoming.times[h.first], h.interval)
	kept := h.last
	if isPeak && (h.incomingSaw(h.outgoing.value(peak), true) || !h.mayLagBehind(peak)) {
		kept = max(wellSpaced, peak)
	}
	if isDip && h.incomingSaw(h.outgoing.value(dip), false) {
		kept = max(wellSpaced, dip, kept)
	}
	return kept
}

// incomingSaw reports whether the incoming replica has also risen to a peak, or fallen to a dip, of the value v, in the
// time that the switch would skip. The direction matters: if a counter goes from 0 to 1 and resets, a lagging replica
// still has zeros, but has not fallen to them.
func (h handover) incomingSaw(v float64, rising bool) bool {
	previous := math.Inf(-1)
	for i := range h.first {
		if h.incoming.missing(i) {
			continue
		}
		isSkipped := h.incoming.times[i] > h.outgoing.times[h.last]
		movedToV := h.incoming.value(i) == v && previous != v
		if isSkipped && movedToV && rising == (previous < v) {
			return true
		}
		previous = h.incoming.value(i)
	}
	return false
}

// mayLagBehind reports whether the incoming replica goes on to reach the value of the outgoing point peak, or has had
// no chance to, because it has reset or ended first, or its samples are yet to arrive.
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
	previous := h.incoming.value(h.first)
	for i := h.first; i < h.incoming.len(); i++ {
		if h.incoming.missing(i) {
			continue
		}
		t, v := h.incoming.times[i], h.incoming.value(i)
		if v >= target {
			return true
		}
		if isReset := v < previous && v <= previous/2; isReset {
			return !overdue
		}
		overdue = t >= due
		// A repeated value may come from a cache that only this replica reads, so it gets all of maxLag.
		if overdue && (v != previous || t >= peakTime+maxLag) {
			return false
		}
		previous = v
	}
	// hasEnded holds by the time that the switch's window closes, so a result for closed windows is final.
	hasEnded := h.now-h.incoming.times[h.first] >= maxSkew
	return !(overdue && hasEnded)
}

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

// extremes returns the indices of the first highest and the first lowest point from index start on.
func (p points) extremes(start int) (highest, lowest int) {
	highest, lowest = start, start
	for i := start + 1; i < p.len(); i++ {
		if p.value(i) > p.value(highest) {
			highest = i
		}
		if p.value(i) < p.value(lowest) {
			lowest = i
		}
	}
	return highest, lowest
}
