package dedup

import (
	"cmp"
	"math"
	"slices"

	"github.com/prometheus/prometheus/model/value"
)

// point is a sample reduced to what is needed to detect gaps and counter resets. In this file, a "value" is a point
// that is not missing, and a "stale marker" is one that is.
type point struct {
	t int64 // Unix ms
	// v is the float value or histogram count. It is noValue for a stale marker or an `up` of 0.
	v float64
}

var noValue = math.Float64frombits(value.StaleNaN)

func (p point) missing() bool { return p.v != p.v && value.IsStaleNaN(p.v) }

// run is a sequence of consecutive samples from one HA replica: either values without a gap, or only stale markers.
type run struct {
	replica   int
	from, to  int64 // first and last timestamp, Unix ms
	interval  int64 // scrape interval, ms
	endsStale bool  // followed by a stale marker
	firstT    int64 // from, before splice moved it back; counter reset hints up to this timestamp are unreliable

	points []point // decoded samples, or nil to read them again; only for floats without start timestamps
}

// reaches reports whether r continues to end without a gap.
func (r run) reaches(end int64) bool { return !r.endsStale && withinInterval(end-r.to, r.interval) }

// withinInterval reports whether elapsed is at most 1.1 intervals, the extrapolation threshold of PromQL's rate.
func withinInterval(elapsed, interval int64) bool { return elapsed <= interval+interval/10 }

// probeSamples is the number of samples used to estimate a scrape interval.
const probeSamples = 4

// estimateInterval estimates the scrape interval as the median of the first three steps between points, which tolerates
// one missed scrape or scraper restart. With fewer than two points it returns one hour.
func estimateInterval(points []point) int64 {
	n := min(len(points), probeSamples) - 1
	if n < 1 {
		return window
	}
	var steps [probeSamples - 1]int64
	for i := range n {
		steps[i] = points[i+1].t - points[i].t
	}
	slices.Sort(steps[:n])
	return steps[(n-1)/2]
}

// windowPoints holds every HA replica's points for one window, the hour for which runs are being selected.
type windowPoints struct {
	points [][]point // indexed by replica
	start  int64     // Unix ms
	end    int64     // Unix ms; no later samples are expected
	runs   []run     // scratch space for candidates
}

// runAfter returns the run that starts at the replica's first value after t, if any. The run ends at the first gap: a
// stale marker or a step of more than 1.5 intervals.
func (s *windowPoints) runAfter(replica int, t int64) (run, bool) {
	points := s.points[replica]
	i := search(points, t+1)
	for i < len(points) && points[i].missing() {
		i++
	}
	if i == len(points) {
		return run{}, false
	}
	ts, interval := points[i].t, estimateInterval(points[max(0, min(i, len(points)-probeSamples)):])
	r := run{replica: replica, from: ts, to: ts, firstT: ts, interval: interval}
	for i++; i < len(points) && !points[i].missing() && points[i].t-r.to <= r.interval+r.interval/2; i++ {
		r.to = points[i].t
	}
	r.endsStale = i < len(points) && points[i].missing()
	return r, true
}

// candidates returns each replica's next run after t, in replica order, except for runs that:
//   - start more than about one interval after the earliest run,
//   - would leave a gap after t, although the earliest run would not, or
//   - have a scrape interval over 25% longer than the shortest of the remaining runs.
//
// t is the end of the output so far, or math.MinInt64 at the window's start. The result is valid until the next call.
func (s *windowPoints) candidates(t int64) []run {
	s.runs = s.runs[:0]
	first, fastest := int64(math.MaxInt64), int64(math.MaxInt64)
	for replica := range s.points {
		if r, ok := s.runAfter(replica, t); ok {
			s.runs, first = append(s.runs, r), min(first, r.from)
		}
	}
	s.runs = slices.DeleteFunc(s.runs, func(r run) bool {
		last, maxGap := t, r.interval+r.interval/3
		if t < s.start { // a replica without a gap has a sample within the window's first interval
			last, maxGap = s.start, r.interval-1
		}
		return !withinInterval(r.from-first, r.interval) || first-last <= maxGap && r.from-last > maxGap
	})
	for _, r := range s.runs {
		fastest = min(fastest, r.interval)
	}
	return slices.DeleteFunc(s.runs, func(r run) bool { return r.interval-fastest > fastest/4 })
}

// longestRun returns the candidate after t that extends furthest. Runs tie if they end within one interval of each
// other or both reach the end of the window. The replica with the lower index wins a tie.
func (s *windowPoints) longestRun(t int64) (best run, ok bool) {
	for _, r := range s.candidates(t) {
		if r.reaches(s.end) {
			return r, true
		}
		if !ok || r.to-best.to > r.interval {
			best, ok = r, true
		}
	}
	return best, ok
}

// cover selects the runs for a window that no single run spans. It repeatedly takes the run that extends furthest, and
// emits stale markers only in the gaps that remain between those runs.
func (s *windowPoints) cover() (selected []run) {
	last := run{replica: -1, to: math.MinInt64}
	for {
		next, ok := s.longestRun(last.to)
		if ok && last.replica >= 0 && next.replica != last.replica && next.to-last.to <= last.interval &&
			(next.endsStale || len(s.candidates(last.to+last.interval)) == 0) {
			last.to = next.to // skip next: the series has ended, and next's replica only happened to scrape it last
			continue
		}
		if !ok {
			next.from = math.MaxInt64
		}
		if m, ok := s.staleMarkers(last, next.from); ok {
			selected = append(selected, m)
		}
		if !ok {
			return selected
		}
		selected, last = append(selected, next), next
	}
}

// staleMarkers returns the stale markers to emit after the run last and before until. It prefers last's HA replica.
func (s *windowPoints) staleMarkers(last run, until int64) (m run, ok bool) {
	if last.replica >= 0 {
		if m, ok = s.staleMarkersOf(last.replica, last.to, until); ok {
			return m, true
		}
	}
	for replica := range s.points {
		if m, ok = s.staleMarkersOf(replica, last.to, until); ok {
			return m, true
		}
	}
	return m, false
}

// staleMarkersOf returns a replica's stale markers in (after, until), except where another replica has a value.
func (s *windowPoints) staleMarkersOf(replica int, after, until int64) (m run, ok bool) {
	for _, p := range s.points[replica][search(s.points[replica], after+1):] {
		if p.t >= until {
			break
		}
		if !p.missing() || s.hasValueAt(p.t, replica) {
			continue
		}
		if !ok {
			m, ok = run{replica: replica, from: p.t, interval: estimateInterval(s.points[replica])}, true
		}
		m.to = p.t
	}
	return m, ok
}

// deliveryDelay is the time in ms allowed for a scraped sample to arrive. Prometheus flushes every 5s and may retry.
const deliveryDelay = 15_000

// hasValueAt reports whether a replica other than exclude has a value within about one interval after t. It also
// returns true if a replica's last point is a value and its next scrape is not yet overdue at the end of the window.
func (s *windowPoints) hasValueAt(t int64, exclude int) bool {
	for replica, points := range s.points {
		if replica == exclude || len(points) == 0 {
			continue
		}
		i, interval := search(points, t), estimateInterval(points)
		if i < len(points) && !points[i].missing() && withinInterval(points[i].t-t, interval) ||
			i == len(points) && !points[i-1].missing() && s.end-points[i-1].t <= interval+interval/2+deliveryDelay {
			return true
		}
	}
	return false
}

// search returns the index of the first point at or after t, or len(points).
func search(points []point, t int64) int {
	i, _ := slices.BinarySearchFunc(points, t, func(p point, t int64) int { return cmp.Compare(p.t, t) })
	return i
}

// maxSkew is the largest clock skew between HA replicas, in ms, that is compensated for when switching between them.
const maxSkew = 5 * 60 * 1000

// switchMargin returns how far, in ms, to look on each side of a switch.
func switchMargin(interval int64) int64 { return max(maxSkew, 3*interval) }

// switchPoint decides where exactly the output leaves one HA replica (outgoing) for another (incoming). The slices hold
// their points near the switch, which is planned at incoming[switchIdx]. It returns the indices of the last outgoing
// point to emit (-1 if none) and of the first incoming one.
//
// It aims for a step of 1/3 to 4/3 intervals, because a shorter step makes PromQL's rate underestimate the interval and
// extrapolate too little. Clock skew can make a counter decrease at the switch, which would look like a reset, so it
// then drops outgoing points back to one that is not above the first incoming value. It does not do so for a series
// that decreases more than once, which is taken to be a gauge. See docs/design/deduplication.md.
func switchPoint(outgoing, incoming []point, switchIdx int, interval int64) (last, first int) {
	last = len(outgoing) - 1
	if switchIdx > 0 && !incoming[switchIdx-1].missing() && last >= 0 &&
		incoming[switchIdx-1].t-outgoing[last].t >= interval/3 {
		switchIdx-- // the preceding incoming point, from the previous window, also fits after outgoing and shortens the step
	}
	next := incoming[switchIdx]
	last = search(outgoing, next.t-interval/3+1) - 1
	if last < 0 || outgoing[last].missing() || next.missing() {
		return last, switchIdx
	}
	decreasesOut, outgoingReset := countDecreases(outgoing[:last+1])
	decreasesBefore, incomingReset := countDecreases(incoming[:switchIdx+1])
	decreasesAfter, _ := countDecreases(incoming[switchIdx:])
	if decreasesOut > 1 || decreasesBefore > 1 || decreasesAfter > 1 {
		return last, switchIdx
	}
	// Search outgoing[low:i+1], the points that are on the same side of any real counter reset as next.
	i, low := last, outgoingReset
	switch {
	case decreasesOut == 1 && decreasesAfter == 1 && next.v > (outgoing[outgoingReset-1].v+outgoing[last].v)/2:
		// next is nearer the value before outgoing's reset, so incoming has yet to see that reset. Switch before it,
		// because otherwise it would be emitted twice.
		i, low = outgoingReset-1, 0
	case decreasesBefore == 1 && outgoing[last].v > incoming[incomingReset-1].v/2:
		return last, switchIdx // only incoming has seen the reset, so the decrease at the switch is real
	}
	for ; i >= low; i-- {
		if outgoing[i].v > next.v {
			continue
		}
		if last-i > minTrend && countIncreases(outgoing) < minTrend {
			break // do not drop this many points of a series that rarely increases, because it may be a gauge
		}
		return i, switchIdx
	}
	return last, switchIdx // keep the decrease: it is a real reset, or clock skew does not explain it
}

// minTrend is the number of samples needed to tell a trend from noise.
const minTrend = 3

func countIncreases(points []point) (n int) {
	for i := 1; i < len(points); i++ {
		if points[i].v > points[i-1].v {
			n++
		}
	}
	return n
}

// countDecreases returns the number of decreases and the index of the last one.
func countDecreases(points []point) (n, last int) {
	for i := 1; i < len(points); i++ {
		if points[i].v < points[i-1].v {
			n, last = n+1, i
		}
	}
	return n, last
}
