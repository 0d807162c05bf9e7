package dedup

import (
	"math"
	"slices"

	"github.com/varvedb/varve/blocks/samples"
)

// The first replica is the one with the lowest ID, which wins a tie. It is selected unless something has gone wrong, so
// this file has the shortcuts that prove that with little or no decoding. None of them changes a result.

// SelectedReplica returns the index of a replica whose samples are all of the output, if the paces show one.
func (s *Series) SelectedReplica() (replica int, ok bool) {
	known := s.knownOutput()
	return known.replica, known.isAll()
}

// knownOutput says in which windows the paces show that the output is one replica: those before until, and those from
// from on. Unless that is all of them, the replica is the first.
type knownOutput struct {
	replica     int
	until, from int64
}

func (k knownOutput) isAll() bool { return k.from == math.MinInt64 }

// maxKnownWindows limits the search of Series.knownOutput, because a range may have any length. Older samples have left
// the ingesters, which alone know paces.
const maxKnownWindows = 48

func (s *Series) knownOutput() knownOutput {
	if len(s.Replicas) == 0 {
		return knownOutput{until: math.MinInt64, from: math.MaxInt64}
	}
	first := 0
	for i := range s.Replicas {
		if s.Replicas[i].ID < s.Replicas[first].ID {
			first = i
		}
	}
	all := knownOutput{replica: first, until: math.MaxInt64, from: math.MinInt64}
	if s.MinTime > s.MaxTime {
		return all
	}

	known := all
	start, last := plannedRange(s.MinTime, s.MaxTime, s.Now)
	isOneWindow := windowEnd(start, s.Now) > last
	if oldest := hourStart(min(last, s.Now)) - maxKnownWindows*window; start < oldest {
		known.until, known.from = start, oldest
		start = oldest
	}
	paces := slices.Grow(make([]knownPace, 0, 2), len(s.Replicas))[:len(s.Replicas)] // A pair needs no allocation.
	for start <= last {
		limit := windowEnd(start, s.Now)
		hasPaces := s.updatePaces(paces, start, limit-1)
		if !hasPaces || !s.knownFirstIn(paces, first, start, limit) {
			known.until, known.from = min(known.until, start), limit
			// With other windows, the switch to the second replica would have to be planned.
			if hasPaces && isOneWindow && len(paces) == 2 && s.takesOver(paces[1-first].Tail, paces[first].Tail, start) {
				all.replica = 1 - first
				return all
			}
		}
		start = limit
	}
	if !known.isAll() && s.knownEmpty() {
		return all
	}
	return known
}

// takesOver reports whether the second replica of a pair spans the window at start, and the first falls short of its
// end, as it does whenever its sender is a few seconds behind. It mirrors planner.selectRuns.
func (s *Series) takesOver(second, first *Tail, start int64) bool {
	limit := windowEnd(start, s.Now)
	end := min(limit, s.Now)
	startsInTime := func(t *Tail) bool { return t.isSteadyIn(start) && t.offsetIn(start) < int64(t.Shortest) }
	secondReachesEnd := !second.endsStaleBefore(limit) && withinInterval(end-second.Last, int64(second.Shortest))
	firstFallsShort := !withinInterval(end-first.Last, int64(first.Longest))
	bothStartInTime := startsInTime(first) && startsInTime(second)
	secondMayBeSlower := isSlower(int64(second.Longest), int64(first.Shortest))
	return secondReachesEnd && firstFallsShort && bothStartInTime && !secondMayBeSlower
}

// knownPace is a result of Pacer.Pace.
type knownPace struct {
	*Tail
	maxt int64
}

// pace is Pacer.Pace for any replica. The `up` metric has gaps that no Pace knows of: its zeros.
func (r *Replica) pace(isUpMetric bool, mint int64) (p knownPace) {
	if pacer, ok := r.Samples.(Pacer); ok && !isUpMetric {
		p.Tail, p.maxt = pacer.Pace(mint)
	}
	return p
}

func (p knownPace) isKnownUpTo(t int64) bool { return p.Tail != nil && p.maxt >= t }

// updatePaces makes the paces, which are of no later time, describe [mint, maxt]. It reports whether all are known.
func (s *Series) updatePaces(paces []knownPace, mint, maxt int64) bool {
	for i := range paces {
		if paces[i].isKnownUpTo(maxt) {
			continue
		}
		if paces[i] = s.Replicas[i].pace(s.Up, mint); !paces[i].isKnownUpTo(maxt) {
			return false
		}
	}
	return true
}

// knownEmpty reports whether the paces show that all replicas have ended before the output begins.
func (s *Series) knownEmpty() bool {
	for i := range s.Replicas {
		if pace := s.Replicas[i].pace(s.Up, s.MinTime); !pace.isKnownUpTo(s.MaxTime) || pace.Last >= s.MinTime {
			return false
		}
	}
	return true
}

// knownFirstIn reports whether the paces show that the output of the window [start, limit) is the first replica.
func (s *Series) knownFirstIn(paces []knownPace, firstIndex int, start, limit int64) bool {
	first := paces[firstIndex].Tail
	isEmpty := first.isEmptyIn(start, limit)
	if !isEmpty && !first.isSteadyIn(start) {
		return false
	}
	for i, other := range paces {
		if i == firstIndex || other.isEmptyIn(start, limit) {
			continue
		}
		if isEmpty || !other.isSteadyIn(start) {
			return false
		}
		if !leadsAtStart(first, other.Tail, start) || !s.leadsAtEnd(first, other.Tail, limit) {
			return false
		}
	}
	return true
}

// Of two steady replicas, the other can displace the first only by scraping faster, by beginning earlier, or by
// outlasting it. The next two functions rule that out. The intervals are known only to lie between Shortest and
// Longest, so each condition takes the bound that is less favorable to the first replica. A false result only means
// that the samples must be read.

// leadsAtStart mirrors windowPoints.candidates and windowPoints.birthAfter for the window at start.
func leadsAtStart(first, other *Tail, start int64) bool {
	if isSlower(int64(first.Longest), int64(other.Shortest)) {
		return false
	}
	firstOffset, otherOffset := first.offsetIn(start), other.offsetIn(start)
	firstIsPunctual := firstOffset < int64(first.Shortest)
	mayBePunctual := otherOffset < int64(first.Longest)
	mayHaveEarlierScrape := firstOffset-otherOffset >= int64(first.Shortest)
	return firstIsPunctual || !mayBePunctual && !mayHaveEarlierScrape
}

// leadsAtEnd mirrors run.reaches, windowPoints.repeatsLastScrape and windowPoints.endOf for the window that ends at
// limit.
func (s *Series) leadsAtEnd(first, other *Tail, limit int64) bool {
	end := min(limit, s.Now) // limit is math.MaxInt64 while the window is still open.
	firstIsStale, otherIsStale := first.endsStaleBefore(limit), other.endsStaleBefore(limit)
	mayEndWithWindow := otherIsStale && s.MaxTime > limit-maxSkew // see planner.endWithWindow
	if firstReachesEnd := !firstIsStale && withinInterval(end-first.Last, int64(first.Shortest)); firstReachesEnd {
		return !mayEndWithWindow
	}

	firstEnds, _ := first.lastValue()
	_, otherEnds := other.lastValue()
	mayReachEnd := !otherIsStale && withinInterval(end-other.Last, int64(other.Longest))
	mayHaveLaterScrape := otherEnds-firstEnds >= int64(min(first.Shortest, other.Shortest))
	if mayReachEnd || mayHaveLaterScrape {
		return false
	}
	if firstIsStale && otherIsStale && max(first.Last-other.Last, other.Last-first.Last) < int64(first.Shortest) {
		return true // Both have seen the same end, so the first replica's marker stands for it.
	}
	// Only the samples tell whose stale marker follows the first replica's last value. Another replica's marker is a
	// switch, which can drop the values of the preceding maxSkew. If a pod ends at 16:40, for example, the output is
	// known up to about 16:35.
	mayNeedMarker := (firstIsStale || otherIsStale) && s.MaxTime > firstEnds-maxSkew
	return !mayNeedMarker && !mayEndWithWindow
}

// planOnly plans a single run with the samples that a replica has in [mint, maxt], and reads no others.
func (p *planner) planOnly(replica int, mint, maxt int64, needed samples.Spans) ([]run, error) {
	r := &p.replicas[replica]
	r.buf.NeededValues = needed
	if err := r.read(mint, maxt, samples.All); err != nil || r.points.len() == 0 {
		return nil, err
	}
	times := r.points.times
	p.runs = append(p.runs, run{replica: replica, mint: times[0], maxt: times[len(times)-1], firstT: times[0]})
	return p.runs, nil
}

// finishWithFirst plans all windows from start on, if the paces show that the first replica continues in them. Unlike
// selectFirst, it reads no other replica even if the samples end early, as when their senders are behind.
func (p *planner) finishWithFirst(start int64) (ok bool) {
	isSwitch := len(p.runs) > 0 && p.runs[len(p.runs)-1].replica != 0
	if start < p.firstFrom || isSwitch {
		return false
	}
	p.win.limit = p.maxt + 1
	if times := p.replicas[0].points.since(start).before(p.win.limit).times; len(times) > 0 {
		p.runs = append(p.runs, run{mint: times[0], maxt: times[len(times)-1], firstT: times[0]})
	}
	return true
}

// selectFirst plans the window at start like selectRuns, provided that the first replica is certain to be selected. It
// reads only the first few samples of the others, and none if their pace is known.
func (p *planner) selectFirst(start int64) (r run, ok bool, err error) {
	limit := windowEnd(start, p.now)
	// planner.plan has loaded the first replica for the whole read range.
	points := p.replicas[0].points.since(start).before(limit)
	interval, regular := estimateInterval(points)
	if !regular || points.missing(0) {
		return run{}, false, nil
	}
	end := min(limit, p.now)
	startsInTime := points.times[0] < start+min(interval, window)
	endsInTime := withinInterval(end-points.times[points.len()-1], interval)
	if !startsInTime || !endsInTime {
		return run{}, false, nil
	}
	r = points.runFrom(0, interval)
	if !r.reaches(end) { // there is a gap in between
		return run{}, false, nil
	}
	for i := 1; i < len(p.replicas); i++ {
		if faster, err := p.mayBeFaster(&p.replicas[i], interval, start, limit); faster || err != nil {
			return run{}, false, err
		}
	}
	p.win.limit = limit // The next window to plan starts here.
	return r, true, nil
}

// mayBeFaster reports whether a replica may have a substantially shorter interval in the window [start, limit).
func (p *planner) mayBeFaster(r *replica, interval, start, limit int64) (bool, error) {
	pace := r.pace(r.isUpMetric, start)
	if pace.isKnownUpTo(limit-1) && pace.isSteadyIn(start) && !isSlower(interval, int64(pace.Shortest)) {
		return false, nil
	}
	points, err := r.probe(start, p.readMaxt)
	switch {
	case err != nil:
		return false, err
	case points.len() == 0 || points.times[0] >= limit:
		return false, nil // no samples in the window
	case points.len() < probeSamples || points.times[probeSamples-1] >= limit:
		return true, nil // too few to tell
	}
	return isSlower(interval, points.shortestStep()), nil
}

// shortestStep returns the shortest step between the first probeSamples points, which must exist.
func (p points) shortestStep() int64 {
	step := int64(math.MaxInt64)
	for i := 1; i < probeSamples; i++ {
		step = min(step, p.times[i]-p.times[i-1])
	}
	return step
}
