package dedup

import (
	"cmp"
	"math"
	"slices"

	"github.com/varvedb/varve/blocks/samples"
)

// When a label changes, one series ends and its successor is born in the same scrape. Each HA replica sees that change
// at its own time, and each of the two series selects its replica alone. If they took their edges from the selected
// replicas, they could overlap or leave a hole. So edges do not follow the selection: of the replicas that have seen a
// change, one leads, and supplies the stale marker or the first sample. The leader follows from the times at which the
// replicas saw the change, which both series know.
//
//	old series, a    x   x   S                  a leads, whichever replica is selected
//	old series, b      o   S
//	new series, a            x   x   .   x
//	new series, b          o   o   o   o   o
//	result           x   x   S
//	                         x o   o   o   o
//
// The first replica leads, except at the edges of a window. A window's output must not depend on the previous window,
// so a series with a sample in a window's first interval is taken to be older than the window. Such a sample cannot be
// dropped for a later one, and neither can a sample in the previous window. There, the replica that is earlier leads.

// leader returns the edge that stands for a change. edges has at most one run for each replica, in replica order, and
// is overwritten. A replica that is an interval or more behind another has missed the change, and cannot lead.
func (s *windowPoints) leader(edges []run) run {
	first := slices.MinFunc(edges, func(a, b run) int { return cmp.Compare(a.mint, b.mint) }).mint
	edges = withoutSlower(slices.DeleteFunc(edges, func(e run) bool { return e.mint-first >= e.interval }))
	return edges[max(0, slices.IndexFunc(edges, s.isPunctual))]
}

// isSameEnd reports whether stale markers at t and u can stand for one change. Otherwise, the earlier is a failed
// scrape. The tenth that withinInterval adds is for clock skew and slow scrapes.
func isSameEnd(t, u, interval int64) bool { return withinInterval(max(t-u, u-t), interval) }

// isPunctual reports whether r starts within the first interval of the window. A series that is born just before the
// window ends has too few samples to reveal its interval, so the last minutes never count.
func (s *windowPoints) isPunctual(r run) bool {
	return r.mint-s.start < min(r.interval, window-maxSkew)
}

// birthAfter returns the leader's run for the first value after t, before which the series was absent. For the start
// of the window, t is math.MinInt64, and there is no birth if the series may be older than the window.
func (s *windowPoints) birthAfter(t int64) (birth run, ok bool) {
	edges, _ := s.runsAfter(t)
	if len(edges) == 0 {
		return run{}, false
	}
	birth = s.leader(edges)
	birth.isBirth = true
	return birth, t >= s.start || !s.isPunctual(birth)
}

// usualInterval stands in for the scrape interval, in ms, of a series that has nothing but its stale markers in a
// window. It is Prometheus' default.
const usualInterval = 60_000

// endOf returns the leader's stale marker for a series that was born at born, and whose first marker starts the run m.
func (s *windowPoints) endOf(m run, born int64) run {
	s.runs = s.runs[:0]
	for replica, points := range s.points {
		i, ok := points.markerAround(m.mint)
		if replica == m.replica {
			i = points.search(m.mint) // An earlier zero of up was hidden by another replica's value.
		}
		if !ok || points.times[i] <= born {
			continue
		}
		interval := s.interval(points.slice(max(0, i+1-probeSamples), i+1))
		if interval == window {
			interval = usualInterval
		}
		if isSameEnd(points.times[i], m.mint, interval) {
			s.runs = append(s.runs, markerRun(replica, points.times[i], interval))
		}
	}
	isAgreed := len(s.runs) > 1
	end := s.leader(s.runs)
	end.isAgreedEnd = isAgreed
	return end
}

// markerAround returns the index of the first of the stale markers that are in effect at t, or that come next.
func (p points) markerAround(t int64) (i int, ok bool) {
	i = p.search(t)
	for i > 0 && p.missing(i-1) {
		i--
	}
	return i, i < p.len() && p.missing(i)
}

// endWithWindow ends the series with a stale marker of the window's last minutes, if the next window shows that no
// replica carries on. The window's own points cannot tell such a marker from a failed scrape. A marker that confirms it
// in the next window is emitted too, because that window's output must not depend on this one.
func (p *planner) endWithWindow() error {
	limit := p.win.limit
	if limit > p.maxt || len(p.runs) == 0 {
		return nil // The window is open, or the query ends before its last minutes; see plannedRange.
	}
	last := p.runs[len(p.runs)-1]
	if last.isStale || p.replicas[last.replica].points.continuesAfter(last) {
		return nil
	}
	loadFrom := max(limit-maxSkew, last.maxt) - 2*min(last.interval, maxSkew)
	mint := max(limit-maxSkew, last.firstT, loadFrom) + 1
	for replica := range p.replicas {
		if err := p.load(replica, loadFrom); err != nil {
			return err
		}
	}
	for replica := range p.replicas {
		points := p.replicas[replica].points.since(mint).before(limit)
		i, ok := points.markerAround(limit)
		if !ok {
			continue
		}
		t := points.times[i]
		// A value may follow the marker by as much as isSameEnd allows for clock skew.
		if last.maxt-t <= last.interval/10 && !p.anyCarriesOn(replica, loadFrom, t, last.interval) {
			p.dropFrom(t)
			p.runs = append(p.runs, markerRun(replica, t, last.interval))
			return nil
		}
	}
	return nil
}

// continuesAfter reports whether a value follows the run r of these points without a gap.
func (p points) continuesAfter(r run) bool {
	i := p.search(r.maxt + 1)
	return i < p.len() && !p.missing(i) && p.times[i]-r.maxt <= longestStep(r.interval)
}

// anyCarriesOn is carriesOn for the points from mint on, of all replicas but one.
func (p *planner) anyCarriesOn(exclude int, mint, t, interval int64) bool {
	for replica := range p.replicas {
		if replica != exclude && p.replicas[replica].points.since(mint).carriesOn(t, interval) {
			return true
		}
	}
	return false
}

// carriesOn reports whether another replica's stale marker at t is only a failed scrape: these points have a value
// within about an interval after it, and no marker for the same change.
func (p points) carriesOn(t, interval int64) bool {
	i := p.search(t)
	if i == p.len() || p.missing(i) || !withinInterval(p.times[i]-t, interval) {
		return false
	}
	endsToo := func(i int) bool { return 0 <= i && i < p.len() && p.missing(i) && isSameEnd(p.times[i], t, interval) }
	return !endsToo(i-1) && !endsToo(i+1)
}

// dropFrom removes the planned samples at or after t.
func (p *planner) dropFrom(t int64) {
	n := len(p.runs)
	for n > 0 && p.runs[n-1].mint >= t {
		n--
	}
	p.runs = p.runs[:n]
	if n > 0 && p.runs[n-1].maxt >= t {
		last := &p.runs[n-1]
		points := p.replicas[last.replica].points
		last.maxt = points.times[points.search(t)-1]
	}
}

// followBirth is splice for a run that consists of a series' first sample. That sample stays, and next gives up its
// own first samples instead, possibly all. It reports whether the birth remains.
func (p *planner) followBirth(birth run, next *run, interval int64) (bool, error) {
	if next.isStale {
		return true, nil
	}
	all := samples.Spans{} // The zero value contains every timestamp.
	if err := p.loadValues(birth.replica, birth.maxt, all); err != nil {
		return false, err
	}
	if err := p.loadValues(next.replica, birth.maxt, all); err != nil {
		return false, err
	}
	first := p.replicas[birth.replica].points.since(birth.maxt)
	last := min(next.maxt, next.mint+switchMargin(interval)+longestStep(next.interval))
	incoming := p.replicas[next.replica].points.since(next.mint).before(last + 1)

	// Nothing may be taken from another window. A short step is harmless there, but a false counter reset is not.
	if windowStart(birth.maxt, p.now) != windowStart(next.firstT, p.now) {
		return countLagging(first, incoming, interval) == 0, nil
	}
	incoming = incoming.since(birth.maxt + max(1, interval/3)) // the shortest step that switchPoint allows
	next.mint = math.MaxInt64
	if lagging := countLagging(first, incoming, interval); lagging < incoming.len() {
		next.mint = incoming.times[lagging]
	}
	next.firstT = max(next.firstT, next.mint)
	return true, nil
}

// countLagging returns how many incoming points would make a counter seem to reset after its first point, because they
// were read earlier. Both replicas saw the birth, so one that lags catches up within three intervals. If the points run
// out before that, they may all lag.
func countLagging(first, incoming points, interval int64) int {
	if decreases(incoming) {
		return 0 // a gauge
	}
	for i := range incoming.len() {
		if incoming.times[i]-first.times[0] >= min(3*interval, maxSkew) {
			return 0
		}
		if isLower := incoming.value(i) < first.value(0); !isLower {
			return i
		}
	}
	return incoming.len()
}
