package dedup

import (
	"math"
	"slices"
)

// run is a sequence of consecutive samples from one HA replica: either values without a gap, or only stale markers.
type run struct {
	replica    int
	mint, maxt int64 // first and last timestamp, Unix ms
	interval   int64 // scrape interval, ms
	endsStale  bool  // followed by a stale marker
	firstT     int64 // mint, before splice moved it back; counter reset hints up to this timestamp are unreliable

	isBirth     bool // the sample at firstT begins the series, or follows a stale marker, so no switch may drop it
	isStale     bool // the run consists of stale markers
	isAgreedEnd bool // the run starts with a stale marker that another replica confirms, so earlier runs end before it
}

// markerRun returns a run of one stale marker.
func markerRun(replica int, t, interval int64) run {
	return run{replica: replica, mint: t, maxt: t, interval: interval, isStale: true}
}

// noRun stands for the previous run at the start of a window, where there is none.
func noRun() run { return run{replica: -1, maxt: math.MinInt64} }

// reaches reports whether r continues to end without a gap.
func (r run) reaches(end int64) bool { return !r.endsStale && withinInterval(end-r.maxt, r.interval) }

// withinInterval reports whether elapsed is at most 1.1 intervals, the extrapolation threshold of PromQL's rate.
func withinInterval(elapsed, interval int64) bool { return elapsed <= interval+interval/10 }

// probeSamples is the number of samples used to estimate a scrape interval.
const probeSamples = 4

// estimateInterval estimates the scrape interval as the shortest of the first three steps between points, unless the
// other two are within 10% of each other: around a scraper restart, 15s, 4s and 15s give 15s. With fewer than two
// points it returns one hour. regular reports whether there are three steps and none of them is a gap.
func estimateInterval(points points) (interval int64, regular bool) {
	n := min(points.len(), probeSamples) - 1
	if n < 1 {
		return window, false
	}
	times := points.times
	shortest := times[1] - times[0]
	longest := int64(0)
	for i := range n {
		step := times[i+1] - times[i]
		shortest = min(shortest, step)
		longest = max(longest, step)
	}
	if n < probeSamples-1 {
		return shortest, false
	}
	interval = shortest
	// The sum of three steps, less the shortest and the longest, is their median.
	if median := times[n] - times[0] - shortest - longest; withinInterval(longest, median) {
		interval = median
	}
	return interval, longest <= longestStep(shortest)
}

// longestStep returns the longest time between two samples, in ms, that does not indicate a missing scrape.
func longestStep(interval int64) int64 { return interval + interval/2 }

// isSlower reports whether a scrape interval is substantially longer than another.
func isSlower(interval, other int64) bool { return interval-other > other/4 }

// windowPoints holds every HA replica's points for one window, the hour for which runs are being selected.
type windowPoints struct {
	points []points // indexed by replica
	start  int64    // Unix ms
	limit  int64    // Unix ms, exclusive; see windowEnd
	end    int64    // limit, or the current time if the window is still open; no later samples are expected
	runs   []run    // scratch space for candidates
}

// interval returns the scrape interval at the start of points. Few or irregular points may be all that an outage has
// left of a replica, so the shortest interval of any replica then applies. Otherwise a replica that failed after its
// first scrape would appear to span the window, and the others' samples would be lost.
func (s *windowPoints) interval(points points) int64 {
	interval, regular := estimateInterval(points)
	if regular {
		return interval
	}
	for i := range s.points {
		other, _ := estimateInterval(s.points[i])
		interval = min(interval, other)
	}
	return interval
}

// runAfter returns the run that starts at the replica's first value after t, if any. The run ends at the first gap: a
// stale marker or a step of more than 1.5 intervals.
func (s *windowPoints) runAfter(replica int, t int64) (run, bool) {
	points := s.points[replica]
	i := points.search(t + 1)
	for i < points.len() && points.missing(i) {
		i++
	}
	if i == points.len() {
		return run{}, false
	}
	// Estimate the interval at the start of the run, or from the last points if too few follow.
	probeStart := max(0, min(i, points.len()-probeSamples))
	interval := s.interval(points.slice(probeStart, points.len()))
	r := points.runFrom(i, interval)
	r.replica = replica
	return r, true
}

// runFrom returns the run that starts at value i, with its replica unset. noValue and missing denote a stale marker.
func (p points) runFrom(i int, interval int64) run {
	times := p.times
	values := p.values[:p.len()]
	mint := p.times[i]
	maxt := mint
	longest := longestStep(interval)
	for i++; i < len(times) && values[i] != noValue && times[i]-maxt <= longest; i++ {
		maxt = times[i]
	}
	return run{mint: mint, maxt: maxt, firstT: mint, interval: interval, endsStale: i < len(times) && p.missing(i)}
}

// candidates returns each replica's next run after t, in replica order, except for runs that:
//   - start an interval or more after the earliest run,
//   - would leave a gap after t, although the earliest run would not, or
//   - have a scrape interval over 25% longer than the shortest of the remaining runs.
//
// t is the end of the output so far, or math.MinInt64 at the window's start. The result is valid until the next call.
func (s *windowPoints) candidates(t int64) []run {
	runs, first := s.runsAfter(t)
	runs = slices.DeleteFunc(runs, func(r run) bool {
		last := t
		// 4/3 intervals is the longest step that switchPoint aims for.
		maxGap := r.interval + r.interval/3
		if t < s.start { // a replica without a gap has a sample within the window's first interval
			last = s.start
			maxGap = r.interval - 1
		}
		startsLate := r.mint-first >= r.interval
		leavesAvoidableGap := first-last <= maxGap && r.mint-last > maxGap
		return startsLate || leavesAvoidableGap
	})
	return withoutSlower(runs)
}

// runsAfter returns each replica's next run after t, in replica order, and the start of the earliest. The result is
// valid until the next call.
func (s *windowPoints) runsAfter(t int64) (_ []run, first int64) {
	s.runs = s.runs[:0]
	first = math.MaxInt64
	for replica := range s.points {
		if r, ok := s.runAfter(replica, t); ok {
			s.runs = append(s.runs, r)
			first = min(first, r.mint)
		}
	}
	return s.runs, first
}

// withoutSlower removes the runs whose scrape interval is substantially longer than the shortest.
func withoutSlower(runs []run) []run {
	fastest := int64(math.MaxInt64)
	for _, r := range runs {
		fastest = min(fastest, r.interval)
	}
	return slices.DeleteFunc(runs, func(r run) bool { return isSlower(r.interval, fastest) })
}

// longestRun returns the candidate after t that extends furthest. Runs tie if they end within one interval of each
// other, end with the same change, or both reach the end of the window. The replica with the lower index wins a tie.
func (s *windowPoints) longestRun(t int64) (best run, ok bool) {
	for _, r := range s.candidates(t) {
		if r.reaches(s.end) {
			return r, true
		}
		endsAlike := r.endsStale && best.endsStale && isSameEnd(r.maxt, best.maxt, r.interval)
		if !ok || r.maxt-best.maxt > r.interval && !endsAlike {
			best, ok = r, true
		}
	}
	return best, ok
}

// cover selects the runs for a window that no single run spans. It repeatedly takes the run that extends furthest, and
// emits stale markers only in the gaps that remain between those runs. Births and ends come from their leaders, and
// may overlap the runs beside them; see change.go.
func (s *windowPoints) cover() (selected []run) {
	last := noRun()
	born := int64(math.MinInt64)
	for {
		next, ok := s.longestRun(last.maxt)
		if ok && s.repeatsLastScrape(last, next) {
			last.maxt = next.maxt // skip next
			continue
		}
		if !ok {
			next.mint = math.MaxInt64 // No run follows, so look for stale markers up to the end of the window.
		}

		mayBeBirth := last.replica < 0
		if markers := s.absence(last.maxt, next.mint, born); len(markers) > 0 {
			selected = append(selected, markers...)
			last.maxt = max(last.maxt, markers[len(markers)-1].maxt)
			mayBeBirth = true
			next, ok = s.longestRun(last.maxt)
		}
		if !ok {
			return selected
		}
		if mayBeBirth {
			if birth, isBirth := s.birthAfter(last.maxt); isBirth {
				born = birth.mint
				next, _ = s.longestRun(born - 1)
				if next.isBirth = next.replica == birth.replica; !next.isBirth {
					birth.maxt = born
					selected = append(selected, birth)
				}
			}
		}
		selected = append(selected, next)
		last = next
	}
}

// repeatsLastScrape reports whether the series has ended with last, and next's replica only happened to scrape it
// later. For example, if one replica's final scrape is at 10:00:00 and another's at 10:00:07, with an interval of 15s,
// switching would add a sample that a single scraper would not have.
func (s *windowPoints) repeatsLastScrape(last, next run) bool {
	isSwitch := last.replica >= 0 && next.replica != last.replica
	if !isSwitch || next.maxt-last.maxt >= min(last.interval, next.interval) {
		return false
	}
	return next.endsStale || len(s.candidates(last.maxt+last.interval)) == 0
}

// absence returns the stale markers to emit in (after, until), for a series that was born at born. There is usually at
// most one. But the zeros of up count as markers too, and if they stop on one replica, another's follow.
func (s *windowPoints) absence(after, until, born int64) (markers []run) {
	m, ok := s.staleMarkers(after, until)
	if !ok {
		return nil
	}
	m = s.endOf(m, born)
	if rest, ok := s.staleMarkersOf(m.replica, max(after, m.mint), until); ok {
		m.maxt = rest.maxt
	}
	for ; ok; m, ok = s.staleMarkers(m.maxt+longestStep(m.interval), until) {
		markers = append(markers, m)
	}
	return markers
}

// staleMarkers returns the stale markers in (after, until) of the replica whose markers start first.
func (s *windowPoints) staleMarkers(after, until int64) (first run, found bool) {
	for replica := range s.points {
		if m, ok := s.staleMarkersOf(replica, after, until); ok && (!found || m.mint < first.mint) {
			first, found = m, true
		}
	}
	return first, found
}

// staleMarkersOf returns a replica's stale markers in (after, until), except where another replica has a value.
func (s *windowPoints) staleMarkersOf(replica int, after, until int64) (m run, ok bool) {
	points := s.points[replica]
	for i := points.search(after + 1); i < points.len() && points.times[i] < until; i++ {
		if !points.missing(i) || s.hasValueAt(points.times[i], replica) {
			continue
		}
		if !ok {
			m = markerRun(replica, points.times[i], s.interval(points))
			ok = true
		}
		m.maxt = points.times[i]
	}
	return m, ok
}

// deliveryDelay is the time in ms allowed for a scraped sample to arrive. Prometheus flushes every 5s and may retry.
const deliveryDelay = 15_000

// hasValueAt reports whether a replica other than exclude carries on after a stale marker at t. It also returns true
// if a replica's last point is a value and its next scrape is not yet overdue at the end of the window. For a closed
// window, planner.endWithWindow then decides.
func (s *windowPoints) hasValueAt(t int64, exclude int) bool {
	for replica, points := range s.points {
		if replica == exclude || points.len() == 0 {
			continue
		}
		i := points.search(t)
		interval := s.interval(points)
		if points.carriesOn(t, interval) {
			return true
		}
		endsWithValue := i == points.len() && !points.missing(i-1)
		if endsWithValue && s.end-points.times[i-1] < min(longestStep(interval)+deliveryDelay+1, maxSkew) {
			return true
		}
	}
	return false
}

// maxSkew is the largest clock skew between HA replicas, in ms, that is compensated for when switching between them.
const maxSkew = 5 * 60 * 1000

// switchMargin returns how far, in ms, to look on each side of a switch.
func switchMargin(interval int64) int64 { return max(maxSkew, 3*interval) }

// switchPoint decides where exactly the output leaves one HA replica (outgoing) for another (incoming). The slices hold
// their points near the switch, which is planned at incoming[switchIdx], or one earlier if mayStepBack. It returns the
// indices of the last outgoing point to emit (-1 if none) and of the first incoming one.
//
// It aims for a step of 1/3 to 4/3 intervals, because a shorter step makes PromQL's rate underestimate the interval and
// extrapolate too little. Clock skew can make a counter decrease at the switch, which would look like a reset, so it
// then drops up to maxSkew of outgoing points, back to one that is not above the first incoming value. It does not do
// so for a series that decreases more than once, which is taken to be a gauge. handover.lastKept then restores the
// points unless the incoming replica may really lag. See docs/design/deduplication.md.
//
// For example, if a counter's outgoing values end with 100, 110, 120 and the incoming ones start at 115, the output is
// 100, 110, 115.
func switchPoint(outgoing, incoming points, switchIdx int, mayStepBack bool, interval int64) (last, first int) {
	last = outgoing.len() - 1
	hasEarlierValue := mayStepBack && !incoming.missing(switchIdx-1)
	if hasEarlierValue && last >= 0 && incoming.times[switchIdx-1]-outgoing.times[last] >= interval/3 {
		switchIdx-- // the preceding incoming point, from the previous window, also fits after outgoing and shortens the step
	}
	nextTime := incoming.times[switchIdx]
	next := incoming.value(switchIdx)
	last = lastWellSpaced(outgoing, nextTime, interval)
	if last < 0 || outgoing.missing(last) || incoming.missing(switchIdx) {
		return last, switchIdx
	}

	decreasesOut, outgoingReset := countDecreases(outgoing.slice(0, last+1))
	decreasesBefore, incomingReset := countDecreases(incoming.slice(0, switchIdx+1))
	decreasesAfter, _ := countDecreases(incoming.slice(switchIdx, incoming.len()))
	if decreasesOut > 1 || decreasesBefore > 1 || decreasesAfter > 1 {
		return last, switchIdx // a gauge
	}

	// Search outgoing[low:i+1], the points that are on the same side of any real counter reset as next.
	i := last
	low := outgoingReset
	switch {
	case decreasesOut == 1 && decreasesAfter == 1 && next > (outgoing.value(outgoingReset-1)+outgoing.value(last))/2:
		// next is nearer the value before outgoing's reset, so incoming has yet to see that reset. Switch before it,
		// because otherwise it would be emitted twice.
		i = outgoingReset - 1
		low = 0
	case decreasesBefore == 1 && outgoing.value(last) > incoming.value(incomingReset-1)/2:
		// outgoing ends nearer the value before incoming's reset than 0, as with 95 against 100, 2, 7. Only incoming
		// has seen that reset, so the decrease at the switch is real.
		return last, switchIdx
	}
	for ; i >= low; i-- {
		// Ending at i drops the points from i+1 on. Clock skew can explain only those within maxSkew of next.
		if i < last && nextTime-outgoing.times[i+1] >= maxSkew {
			break
		}
		if outgoing.value(i) > next {
			continue
		}
		if last-i > minTrend && countIncreases(outgoing) < minTrend {
			break // do not drop this many points of a series that rarely increases, because it may be a gauge
		}
		return i, switchIdx
	}
	return last, switchIdx // keep the decrease: it is a real reset, or clock skew does not explain it
}

// lastWellSpaced returns the index of the last point at least a third of an interval before t, or -1.
func lastWellSpaced(p points, t, interval int64) int { return p.search(t-interval/3+1) - 1 }

// minTrend is the number of samples needed to tell a trend from noise.
const minTrend = 3

func countIncreases(points points) (n int) {
	for i := 1; i < points.len(); i++ {
		if points.value(i) > points.value(i-1) {
			n++
		}
	}
	return n
}

// countDecreases returns the number of decreases and the index of the point after the last one, or 0 if there is none.
func countDecreases(points points) (n, last int) {
	for i := 1; i < points.len(); i++ {
		if points.value(i) < points.value(i-1) {
			n++
			last = i
		}
	}
	return n, last
}

func decreases(points points) bool {
	n, _ := countDecreases(points)
	return n > 0
}
