package dedup

import (
	"cmp"
	"math"
	"slices"

	"github.com/prometheus/prometheus/model/value"
)

// point is a sample reduced to what is needed to detect gaps and counter resets.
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
	firstT    int64 // counter reset hints up to this timestamp are unreliable

	points []point // optional buffer; only for floats without start timestamps
}

// reaches reports whether r continues to end without a gap.
func (r run) reaches(end int64) bool { return !r.endsStale && withinInterval(end-r.to, r.interval) }

// withinInterval reports whether elapsed is at most 1.1 intervals, the extrapolation threshold of PromQL's rate.
func withinInterval(elapsed, interval int64) bool { return elapsed <= interval+interval/10 }

// probeSamples is the number of samples used to estimate a scrape interval.
const probeSamples = 4

// estimateInterval returns the median of the first three steps, which tolerates one missed scrape or scraper restart.
// With fewer than two points it returns one hour.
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

// runAfter returns the run that starts at the replica's first value after t, if any.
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

// candidates returns the runs that could continue the output after t, in replica order. It excludes a run that starts
// late enough to leave a gap that another would fill, or whose scrape interval is over 25% longer than the shortest.
// Pass math.MinInt64 for the start of the window. The result is valid until the next call.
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
		if t < s.start { // the previous sample is less than one interval before the window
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
// other or both reach the end; the first wins.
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

// cover greedily selects runs for a window in which every HA replica has gaps.
func (s *windowPoints) cover() (selected []run) {
	last := run{replica: -1, to: math.MinInt64}
	for {
		next, ok := s.longestRun(last.to)
		if ok && last.replica >= 0 && next.replica != last.replica && next.to-last.to <= last.interval &&
			(next.endsStale || len(s.candidates(last.to+last.interval)) == 0) {
			last.to = next.to // the series ended, and this replica merely scraped it last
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

// hasValueAt reports whether a replica other than exclude has a value shortly after t, or may still deliver one.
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

// switchPoint refines a switch between two HA replicas that is planned at incoming[from]. It returns the indices of the
// last outgoing point to emit (-1 if none) and the first incoming one. Both slices include points around the switch.
//
// It aims for a step of 1/3 to 4/3 intervals, because a shorter step makes rate underestimate the interval and
// extrapolate too little. It drops further outgoing points if a counter would otherwise decrease. A series that
// decreases more than once is treated as a gauge. See docs/design/deduplication.md.
func switchPoint(outgoing, incoming []point, from int, interval int64) (last, first int) {
	last = len(outgoing) - 1
	if from > 0 && !incoming[from-1].missing() && last >= 0 && incoming[from-1].t-outgoing[last].t >= interval/3 {
		from-- // use the last point of the previous window
	}
	next := incoming[from]
	last = search(outgoing, next.t-interval/3+1) - 1
	if last < 0 || outgoing[last].missing() || next.missing() {
		return last, from
	}
	decreasesOut, reset := countDecreases(outgoing[:last+1])
	decreasesBefore, incomingReset := countDecreases(incoming[:from+1])
	decreasesAfter, _ := countDecreases(incoming[from:])
	if decreasesOut > 1 || decreasesBefore > 1 || decreasesAfter > 1 {
		return last, from
	}
	i, low := last, reset // outgoing[low:i+1] has no reset between it and next
	switch {
	case decreasesOut == 1 && decreasesAfter == 1 && next.v > (outgoing[reset-1].v+outgoing[last].v)/2:
		i, low = reset-1, 0 // only the outgoing replica has seen the reset
	case decreasesBefore == 1 && outgoing[last].v > incoming[incomingReset-1].v/2:
		return last, from // only the incoming replica has seen the reset
	}
	for ; i >= low; i-- {
		if outgoing[i].v > next.v {
			continue
		}
		if last-i > minTrend && countIncreases(outgoing) < minTrend {
			break // mostly constant, so possibly a gauge
		}
		return i, from
	}
	return last, from // a real reset, or not explained by clock skew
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
