// Package dedup merges the series of HA replicas: independent Prometheus servers that scrape the same targets and
// differ only in an external label.
//
// Time is divided into windows of one hour. The output is a sequence of runs: consecutive samples from one HA replica,
// without gaps. Each window normally consists of a single run. Only if every HA replica has gaps does the output switch
// between them within a window.
//
// Timestamps and values are never altered, and the result does not depend on the query range. The package does no I/O
// and reads no clock. Package replicas must merge the ingesters' copies first. See docs/design/deduplication.md.
//
// Where one series ends and its successor begins, both take their edge from the same replica; see change.go.
//
// Ingesters run it for queriers, so a change of its results needs a new number for Summary.digests in store.proto.
package dedup

import (
	"cmp"
	"math"
	"slices"
	"sync"

	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/blocks/samples"
)

// Replica is one HA replica of a series.
type Replica struct {
	// ID is the replica label values joined by 0xff. It must be unique within a series. Of equally good replicas, the
	// lowest ID is selected. If all values are empty, the data is treated as already deduplicated.
	ID string
	// Samples must yield the same samples on every iteration, with strictly increasing timestamps. It should be a
	// samples.Reader, or else have a Seek that skips chunks without decoding them.
	Samples chunkenc.Iterable
}

// Series holds the HA replicas of a series. Read it through AppendFloats or Iterate.
type Series struct {
	Replicas []Replica // in any order; the slice is not retained
	// MinTime and MaxTime are the output range in Unix ms. Replicas must cover the corresponding ReadRange.
	MinTime, MaxTime int64
	// Now is the current time in Unix ms. A sample that is not yet due does not count as a gap.
	Now int64
	// Up marks the `up` metric, where 0 means only that this HA replica's scrape failed.
	Up bool
}

// window is the width in ms of the epoch-aligned intervals for which an HA replica is selected. TSDB block boundaries
// fall on window boundaries.
const window = 60 * 60 * 1000

func hourStart(t int64) int64 { return t - (t%window+window)%window }

// windowStart returns the start of the window containing t. A window that started less than maxSkew (five minutes)
// before now is treated as part of the previous one, because it has too few samples to detect gaps.
func windowStart(t, now int64) int64 {
	w := hourStart(t)
	if now-w < maxSkew {
		w -= window
	}
	return w
}

// windowEnd returns the exclusive end of the window starting at from, or math.MaxInt64 if it is still open.
func windowEnd(from, now int64) int64 {
	if to := from + window; now-to >= maxSkew {
		return to
	}
	return math.MaxInt64
}

// ReadRange returns the inclusive range, in Unix ms, that must be read to deduplicate [mint, maxt] consistently across
// queries.
func ReadRange(mint, maxt, now int64) (first, last int64) {
	first, last = plannedRange(mint, maxt, now)
	if isOpen := last >= now; isOpen {
		return first, last
	}
	// Whether a switch up to maxSkew after maxt drops samples depends on those up to lookahead after it.
	return first, max(last, maxt+maxSkew+lookahead)
}

// plannedRange returns the inclusive range of the windows whose runs can affect the output in [mint, maxt].
func plannedRange(mint, maxt, now int64) (first, last int64) {
	if maxt < math.MaxInt64-maxSkew {
		maxt += maxSkew // a switch between HA replicas just after maxt may drop samples before it
	}
	return windowStart(max(mint, earliest), now), windowEnd(windowStart(maxt, now), now) - 1
}

// earliest bounds all samples. Remote read may request any int64 range, so it leaves room for arithmetic.
const earliest = math.MinInt64 / 2

// planners holds the buffers of AppendFloats.
var planners = sync.Pool{New: func() any { return &planner{} }}

// AppendFloats implements samples.Reader for the deduplicated samples.
func (s Series) AppendFloats(dst *samples.Floats, mint, maxt int64, _ int) error {
	if len(s.Replicas) == 0 {
		return nil
	}
	s.MinTime, s.MaxTime = max(s.MinTime, mint), min(s.MaxTime, maxt)
	known := s.knownOutput()
	if known.isAll() {
		return samples.Append(dst, s.Replicas[known.replica].Samples, s.MinTime, s.MaxTime, samples.All)
	}
	// Planning starts a window before the first unknown one, because a switch reaches back into that.
	if plannedFrom := max(known.until, earliest) - window; plannedFrom > s.MinTime {
		err := samples.Append(dst, s.Replicas[known.replica].Samples, s.MinTime, plannedFrom-1, samples.All)
		if err != nil {
			return err
		}
		s.MinTime = plannedFrom
	}

	p := planners.Get().(*planner)
	defer func() {
		for i := range p.replicas {
			p.replicas[i].reset(Replica{}, false) // do not keep the query's chunks alive
		}
		planners.Put(p)
	}()
	runs, err := p.plan(s, known, dst.Needed)
	if err != nil {
		return err
	}

	for _, run := range runs {
		r := &p.replicas[run.replica]
		runMin := max(run.mint, s.MinTime)
		runMax := min(run.maxt, s.MaxTime)
		// r.buf has only the counts of native histograms, so read the source again.
		if r.hasHistograms {
			if err := samples.Append(dst, r.Samples, runMin, runMax, samples.All); err != nil {
				return err
			}
			continue
		}
		for spanMin, spanMax := range dst.Needed.Within(runMin, runMax) {
			first, end := r.buf.Between(0, r.buf.Len(), spanMin, spanMax)
			dst.AppendRange(&r.buf.Floats, first, end)
		}
	}
	return nil
}

// HasHistograms implements samples.Reader.
func (s Series) HasHistograms() bool {
	return slices.ContainsFunc(s.Replicas, func(r Replica) bool { return samples.HasHistograms(r.Samples) })
}

// planner selects the runs that make up the output, one window at a time.
type planner struct {
	replicas   []replica // sorted by ID
	now        int64
	mint, maxt int64 // the plannedRange
	readMaxt   int64 // the end of the ReadRange
	firstFrom  int64 // see knownOutput.from

	win   windowPoints
	runs  []run
	final int // the number of runs that end too early for a later switch to affect them
}

// plan returns the runs of a series, which may extend beyond its range. The replicas that they refer to are complete,
// and have their values at the needed timestamps. The result is valid until the next call.
//
// Selecting runs takes only timestamps and stale markers, so other values are read only to switch between replicas.
func (p *planner) plan(in Series, known knownOutput, needed samples.Spans) ([]run, error) {
	n := len(in.Replicas)
	p.replicas = slices.Grow(p.replicas[:0], n)[:n]
	p.win.points = slices.Grow(p.win.points[:0], n)[:n]
	for i, r := range in.Replicas {
		p.replicas[i].reset(r, in.Up)
	}
	slices.SortFunc(p.replicas, func(a, b replica) int { return cmp.Compare(a.ID, b.ID) })
	p.now = in.Now
	p.firstFrom = known.from
	p.runs = p.runs[:0]
	p.final = 0
	p.mint, p.maxt = plannedRange(in.MinTime, in.MaxTime, in.Now)
	_, p.readMaxt = ReadRange(in.MinTime, in.MaxTime, in.Now)

	if in.MinTime > in.MaxTime || n == 0 {
		return nil, nil
	}
	if known.isAll() {
		selected := slices.IndexFunc(p.replicas, func(r replica) bool { return r.ID == in.Replicas[known.replica].ID })
		return p.planOnly(selected, in.MinTime, in.MaxTime, needed)
	}

	if err := p.loadValues(0, p.mint, needed); err != nil { // the first replica is selected unless it has gaps
		return nil, err
	}
	for t := p.mint; t <= p.maxt; t = p.win.limit {
		found, err := p.planWindow(t)
		if err != nil {
			return nil, err
		}
		if !found {
			break
		}
		if err := p.endWithWindow(); err != nil {
			return nil, err
		}
		// Later runs start at p.win.limit or after, and a switch reaches back by at most switchMargin.
		for p.final < len(p.runs) && p.runs[p.final].maxt <= p.win.limit-switchMargin(p.runs[p.final].interval) {
			p.final++
		}
	}
	for _, r := range p.runs {
		if err := p.loadValues(r.replica, p.replicas[r.replica].from, needed); err != nil {
			return nil, err
		}
	}
	return p.runs, nil
}

// planWindow plans the first non-empty window at or after t, and reports whether there is one.
func (p *planner) planWindow(t int64) (found bool, err error) {
	if p.finishWithFirst(t) {
		return true, nil
	}

	// Usually the first replica has no gaps. selectFirst then plans the window and sets p.win.limit.
	r, ok, err := p.selectFirst(t)
	if err != nil {
		return false, err
	}
	if ok {
		return true, p.addRun(r)
	}

	found, err = p.openWindow(t)
	if err != nil || !found {
		return false, err
	}
	return true, p.selectRuns()
}

// load reads all samples of a replica at or after from, unless it has already done so.
func (p *planner) load(replica int, from int64) error {
	if r := &p.replicas[replica]; !r.complete || from < r.from {
		return r.read(from, p.readMaxt, samples.All)
	}
	return nil
}

// loadValues is like load, but also ensures that the replica has its values at the needed timestamps. If an earlier
// read has left values out, it reads that range again.
func (p *planner) loadValues(replica int, from int64, needed samples.Spans) error {
	r := &p.replicas[replica]
	// The zero Spans contains every timestamp. Below, complete means that the buffer extends to p.readMaxt, whereas
	// Incomplete means that it has zeros in place of some values.
	hasAllValues := r.buf.NeededValues == samples.Spans{}
	if !hasAllValues && r.buf.NeededValues != needed {
		r.buf.NeededValues = needed
		if r.complete && r.buf.Incomplete {
			from = min(from, r.from)
			r.complete = false
		}
	}
	return p.load(replica, from)
}

// openWindow moves p.win to the first non-empty window at or after t, with at least the first probeSamples points of
// each replica. It reports whether there is such a window.
func (p *planner) openWindow(t int64) (found bool, err error) {
	w := &p.win
	first := int64(math.MaxInt64)
	for i := range p.replicas {
		if w.points[i], err = p.replicas[i].probe(t, p.readMaxt); err != nil {
			return false, err
		}
		if w.points[i].len() > 0 {
			first = min(first, w.points[i].times[0])
		}
	}
	if first > p.maxt {
		return false, nil
	}

	w.start = max(t, windowStart(first, p.now))
	w.limit = windowEnd(w.start, p.now)
	w.end = min(w.limit, p.now)
	for i := range w.points {
		points := w.points[i]
		w.points[i] = points.slice(0, min(points.len(), probeSamples)).before(w.limit)
	}
	return true, nil
}

// expand adds the rest of a replica's points to the window.
func (p *planner) expand(replica int) error {
	err := p.load(replica, p.win.start)
	p.win.points[replica] = p.replicas[replica].points.since(p.win.start).before(p.win.limit)
	return err
}

// selectRuns plans the window. If one HA replica's run spans it, the others are decoded only far enough to estimate
// their scrape interval. Otherwise all replicas are decoded and their runs are combined.
func (p *planner) selectRuns() error {
	w := &p.win
	// math.MinInt64 stands for the start of the window, where there is no output yet.
	birth, isBirth := w.birthAfter(math.MinInt64)
	for _, candidate := range w.candidates(math.MinInt64) {
		if isBirth && candidate.replica != birth.replica {
			break // the first sample is another replica's, which only cover can arrange
		}
		if err := p.expand(candidate.replica); err != nil {
			return err
		}
		r, _ := w.runAfter(candidate.replica, math.MinInt64) // the candidate ended with the probed points
		if !r.reaches(w.end) {
			continue
		}
		if r.interval == window {
			break // a lone sample only seems to span the window, and another replica's stale marker may follow it
		}
		if _, ok := w.staleMarkers(math.MinInt64, r.mint); ok {
			break // a stale marker must be emitted before r, which only cover can do
		}
		r.isBirth = isBirth
		return p.addRun(r)
	}

	for i := range p.replicas {
		if err := p.expand(i); err != nil {
			return err
		}
	}
	for _, r := range w.cover() {
		if err := p.addRun(r); err != nil {
			return err
		}
	}
	return nil
}

// addRun appends a run to the plan. Switching HA replicas may truncate or remove earlier runs, and invalidates
// p.win.points.
func (p *planner) addRun(next run) error {
	if next.isAgreedEnd {
		p.dropFrom(next.mint)
		p.runs = append(p.runs, next)
		return nil
	}

	// If a splice consumes the whole last run, next now follows the run before that, and is spliced with it in turn.
	for n := len(p.runs); n > p.final && p.runs[n-1].replica != next.replica; n-- {
		remains, err := p.splice(&p.runs[n-1], &next)
		if err != nil {
			return err
		}
		if remains {
			break
		}
		p.runs = p.runs[:n-1]
	}
	if next.mint <= next.maxt {
		p.runs = append(p.runs, next)
	}
	return nil
}

// splice moves the end of r and the start of next, the following run from another HA replica, to the points that
// switchPoint and handover choose. It reports whether any of r remains.
func (p *planner) splice(r, next *run) (bool, error) {
	interval := min(r.interval, next.interval) // the longer one may be overestimated
	if next.mint-r.maxt > switchMargin(interval) {
		return true, nil
	}
	out, in := &p.replicas[r.replica], &p.replicas[next.replica]
	crossesWindow := windowStart(r.maxt, p.now) != windowStart(next.mint, p.now)
	if crossesWindow && out.isDeduplicated() {
		return true, nil // the compactor already chose this boundary
	}
	if r.isStale && (next.isStale || next.isBirth) {
		return true, nil // there is no step between values to even out
	}
	if r.isBirth && r.maxt == r.firstT {
		return p.followBirth(*r, next, interval)
	}

	// Use only points in the two runs' windows, because otherwise the result would depend on the query range.
	mint := max(next.mint-switchMargin(interval), windowStart(r.maxt, p.now))
	maxt := min(next.mint+switchMargin(interval), windowEnd(windowStart(next.mint, p.now), p.now)-1)
	all := samples.Spans{} // The zero value contains every timestamp.
	if err := p.loadValues(r.replica, mint, all); err != nil {
		return false, err
	}
	if err := p.loadValues(next.replica, mint, all); err != nil {
		return false, err
	}
	outgoing := out.points.since(mint).before(min(maxt, r.maxt) + 1)
	if r.isBirth {
		outgoing = outgoing.since(r.firstT)
	}
	incoming := in.points.since(mint).before(maxt + 1)
	// A deduplicated window does not say which replica it came from, so this may be no switch at all. switchPoint could
	// take a gauge's decrease at the boundary for clock skew, and drop samples to hide it. So keep both runs as they
	// are if either side decreases. A counter without a reset does not, and is still spliced.
	if crossesWindow && in.isDeduplicated() && (decreases(outgoing) || decreases(incoming)) {
		return true, nil
	}

	// The switch may bring in the incoming point before next, but only into r's window: the output of a later window
	// must not depend on whether r has been planned.
	planned := incoming.search(next.mint)
	mayStepBack := planned > 0 && incoming.times[planned-1] < windowEnd(windowStart(r.maxt, p.now), p.now)
	last, first := switchPoint(outgoing, incoming, planned, mayStepBack, interval)
	next.mint = incoming.times[first]
	examinedUntil := next.mint + lookahead + 1
	last = handover{
		outgoing: outgoing,
		incoming: in.points.since(mint).before(examinedUntil),
		later:    out.points.since(r.maxt + 1).before(examinedUntil),
		last:     last,
		first:    first,
		interval: interval,
		now:      p.now,
	}.lastKept()
	if last < 0 || outgoing.times[last] < r.mint {
		return false, nil
	}
	r.maxt = outgoing.times[last]
	return true, nil
}
