// Package dedup merges the series of HA replicas: independent Prometheus servers that scrape the same targets and
// differ only in an external label.
//
// Time is divided into windows of one hour. The output is a sequence of runs: consecutive samples from one HA replica,
// without gaps. Each window normally consists of a single run. Only if every HA replica has gaps does the output switch
// between them within a window.
//
// Timestamps and values are never altered, and the result does not depend on the query range. The package does no I/O
// and reads no clock. Package replicas must merge the ingesters' copies first. See docs/design/deduplication.md.
package dedup

import (
	"cmp"
	"math"
	"slices"
	"strings"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/pkg/series"
)

// Replica is one HA replica of a series.
type Replica struct {
	// ID is the replica label values joined by 0xff. It must be unique within a series. Of equally good replicas, the
	// lowest ID is selected. If all values are empty, the data is treated as already deduplicated.
	ID string
	// Samples must yield the same samples on every iteration, with strictly increasing timestamps. Seek should skip
	// chunks without decoding them.
	Samples chunkenc.Iterable
}

// Series is the input to Iterate.
type Series struct {
	Replicas []Replica // in any order; the slice is not retained
	// From and To are the inclusive output range in Unix ms. Replicas must cover the corresponding ReadRange.
	From, To int64
	// Now is the current time in Unix ms. A sample that is not yet due does not count as a gap.
	Now int64
	// Up marks the `up` metric, where 0 means only that this HA replica's scrape failed.
	Up bool
}

// window is the width in ms of the epoch-aligned intervals for which an HA replica is selected. TSDB block boundaries
// fall on window boundaries.
const window = 60 * 60 * 1000

// windowStart returns the start of the window containing t. A window that started less than maxSkew (five minutes)
// before now is treated as part of the previous one, because it has too few samples to detect gaps.
func windowStart(t, now int64) int64 {
	w := t - (t%window+window)%window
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
func ReadRange(mint, maxt, now int64) (from, to int64) {
	if maxt < math.MaxInt64-maxSkew {
		maxt += maxSkew // a switch between HA replicas just after maxt may drop samples before it
	}
	return windowStart(max(mint, earliest), now), windowEnd(windowStart(maxt, now), now) - 1
}

// Iterate returns an iterator over the deduplicated samples. To save allocations, pass one from an earlier call as it.
func Iterate(it chunkenc.Iterator, in Series) chunkenc.Iterator {
	s, ok := it.(*iterator)
	if !ok {
		s = &iterator{}
	}
	s.replicas = slices.Grow(s.replicas[:0], len(in.Replicas))[:len(in.Replicas)]
	for i, r := range in.Replicas {
		s.replicas[i].reset(r, in.Up)
	}
	slices.SortFunc(s.replicas, func(a, b cursor) int { return cmp.Compare(a.id, b.id) })
	s.clearPlan()
	s.releaseBuffer(s.run.points)
	s.now, s.to, s.planFrom = in.Now, in.To, math.MinInt64
	_, s.readEnd = ReadRange(in.From, in.To, in.Now)
	s.run, s.rest = run{replica: -1, to: max(in.From, earliest) - 1}, nil
	s.typ, s.err = chunkenc.ValNone, nil
	return s
}

// iterator is a chunkenc.Iterator. It plans one window at a time by selecting its runs, and then emits their samples.
// A run is buffered if it still has the points that planning decoded. Other runs are read again from their replica.
type iterator struct {
	replicas []cursor // sorted by ID
	now      int64
	to       int64 // inclusive end of the output
	readEnd  int64 // end of ReadRange; later input may be incomplete

	planFrom    int64        // start of the first unplanned window, or never
	planned     []run        // planned but not started
	win         windowPoints // window being planned
	freeBuffers [][]point

	run  run               // current run
	rest []point           // its remaining points, if buffered
	it   chunkenc.Iterator // its source, if not buffered

	// Current sample.
	typ chunkenc.ValueType
	t   int64
	v   float64 // floats only
	err error
}

// Sentinels that bound all samples. Remote read may request any int64 range, so earliest leaves room for arithmetic.
const (
	never    = math.MaxInt64
	earliest = math.MinInt64 / 2
)

func (s *iterator) Next() chunkenc.ValueType {
	if len(s.rest) > 0 { // fast path
		s.t, s.v = s.rest[0].t, s.rest[0].v
		s.rest = s.rest[1:]
		return s.typ
	}
	if s.typ == chunkenc.ValNone || s.run.points != nil || s.t >= s.run.to {
		return s.Seek(s.run.to + 1)
	}
	return s.load(s.it.Next())
}

// Seek implements chunkenc.Iterator. It does not plan the windows it skips.
func (s *iterator) Seek(t int64) chunkenc.ValueType {
	if s.typ != chunkenc.ValNone && s.t >= t {
		return s.typ
	}
	if s.run.replica < 0 { // not started, or exhausted
		t = max(t, s.run.to+1)
	}
	if s.err != nil || s.run.to < t && !s.nextRun(t) {
		s.typ, s.run = chunkenc.ValNone, run{replica: -1, to: never - 1}
		return s.typ
	}
	if s.run.points == nil {
		return s.load(s.it.Seek(max(t, s.run.from)))
	}
	if s.rest = s.rest[search(s.rest, t):]; len(s.rest) == 0 {
		return s.Seek(s.run.to + 1) // no buffered points remain
	}
	s.typ = chunkenc.ValFloat
	return s.Next()
}

// load makes the source iterator's sample current.
func (s *iterator) load(typ chunkenc.ValueType) chunkenc.ValueType {
	switch s.typ = typ; typ {
	case chunkenc.ValFloat:
		s.t, s.v = s.it.At()
	case chunkenc.ValNone:
		if s.fail(s.it.Err()); s.err == nil {
			id := s.replicas[s.run.replica].id
			s.fail(series.Errorf(series.Internal, "deduplicate: HA replica %q ended early, before timestamp %d", id, s.run.to))
		}
	default:
		s.t = s.it.AtT()
	}
	if s.t > s.to {
		s.typ = chunkenc.ValNone
	}
	return s.typ
}

// fail records the first error.
func (s *iterator) fail(err error) {
	if s.err == nil {
		s.err = err
	}
}

// nextRun advances to the next run that ends at or after t.
func (s *iterator) nextRun(t int64) bool {
	s.releaseBuffer(s.run.points)
	s.run.points, s.rest = nil, nil
	if t > s.to {
		return false
	}
	if t > 0 && s.planFrom < windowStart(t, s.now) {
		s.clearPlan()
		s.planFrom = windowStart(t, s.now)
	}
	for {
		// A switch early in the next window can truncate the first planned run, so plan that window before emitting it.
		for s.err == nil && s.planFrom < never &&
			(len(s.planned) == 0 || s.planned[0].to > s.planFrom-switchMargin(s.planned[0].interval)) {
			s.plan()
		}
		if len(s.planned) == 0 || s.err != nil {
			return false
		}
		r := s.planned[0]
		s.planned = slices.Delete(s.planned, 0, 1)
		if r.to < t {
			s.releaseBuffer(r.points)
			continue
		}
		if r.from > s.to {
			return false
		}
		s.run = r
		if r.points != nil {
			s.rest = r.points[search(r.points, max(t, r.from)):search(r.points, min(r.to, s.to)+1)]
			s.run.to = min(r.to, s.to)
			return len(s.rest) > 0
		}
		s.it = s.replicas[r.replica].open()
		return true
	}
}

func (s *iterator) clearPlan() {
	for _, r := range s.planned {
		s.releaseBuffer(r.points)
	}
	s.planned = s.planned[:0]
}

func (s *iterator) releaseBuffer(points []point) {
	if points != nil {
		s.freeBuffers = append(s.freeBuffers, points[:0])
	}
}

// plan selects the runs of the next non-empty window.
func (s *iterator) plan() {
	first := int64(never)
	for i := range s.replicas {
		first = min(first, s.replicas[i].seek(s.planFrom))
		s.fail(s.replicas[i].err())
	}
	if first > s.readEnd || s.err != nil {
		s.planFrom = never
		return
	}
	s.planFrom = max(s.planFrom, windowStart(first, s.now))
	to := windowEnd(s.planFrom, s.now)
	s.selectRuns(to, min(to, s.now))
	s.planFrom = to
}

// selectRuns plans the window [s.planFrom, to). end is to, or the current time if the window is still open, and a run
// must reach it to span the window. If one HA replica's run does, the others are decoded only far enough to estimate
// their scrape interval. Otherwise all replicas are decoded and their runs are combined.
func (s *iterator) selectRuns(to, end int64) {
	w := &s.win
	w.start, w.end = s.planFrom, end
	w.points = slices.Grow(w.points[:0], len(s.replicas))[:len(s.replicas)]
	for i := range s.replicas {
		w.points[i] = w.points[i][:0]
		s.read(i, to, probeSamples)
	}
	for _, r := range w.candidates(math.MinInt64) {
		w.points[r.replica] = s.replicas[r.replica].readUntilGap(w.points[r.replica], to)
		s.fail(s.replicas[r.replica].err())
		if r, _ := w.runAfter(r.replica, math.MinInt64); r.reaches(end) {
			if _, ok := w.staleMarkers(run{replica: -1, to: math.MinInt64}, r.from); ok {
				break // a stale marker must be emitted before r, which only cover can do
			}
			s.addRun(s.takePoints(r))
			return
		}
	}
	for i := range s.replicas {
		s.read(i, to, math.MaxInt)
	}
	for _, r := range w.cover() {
		s.addRun(r)
	}
}

// read buffers a replica's points until the window holds n of them.
func (s *iterator) read(replica int, to int64, n int) {
	s.win.points[replica] = s.replicas[replica].read(s.win.points[replica], to, n)
	s.fail(s.replicas[replica].err())
}

// takePoints moves the window's points for r's replica into r, if they are plain floats, to avoid decoding them twice.
func (s *iterator) takePoints(r run) run {
	if s.replicas[r.replica].floatsOnly {
		r.points = s.win.points[r.replica]
		s.win.points[r.replica] = nil
		if n := len(s.freeBuffers); n > 0 {
			s.win.points[r.replica], s.freeBuffers = s.freeBuffers[n-1], s.freeBuffers[:n-1]
		}
	}
	return r
}

// addRun appends a run to the plan. Switching HA replicas may truncate or remove earlier runs.
func (s *iterator) addRun(next run) {
	for n := len(s.planned); n > 0 && s.planned[n-1].replica != next.replica; n-- {
		if s.splice(&s.planned[n-1], &next) {
			break
		}
		s.releaseBuffer(s.planned[n-1].points)
		s.planned = s.planned[:n-1]
	}
	s.planned = append(s.planned, next)
}

// splice moves the end of r and the start of next, the following run from another HA replica, to the points that
// switchPoint chooses. It reports whether any of r remains.
func (s *iterator) splice(r, next *run) bool {
	interval := max(r.interval, next.interval)
	if next.from-r.to > switchMargin(interval) {
		return true
	}
	crossesWindow := windowStart(r.to, s.now) != windowStart(next.from, s.now)
	if crossesWindow && (s.isDeduplicated(r.replica) || s.isDeduplicated(next.replica)) {
		return true // the compactor already chose this boundary when it deduplicated one of the two windows
	}
	// Use only points in the two runs' windows, because otherwise the result would depend on the query range.
	from := max(next.from-switchMargin(interval), windowStart(r.to, s.now))
	to := min(next.from+switchMargin(interval), windowEnd(windowStart(next.from, s.now), s.now)-1)
	outgoing, incoming := s.pointsBetween(r.replica, r.points, from, to), s.pointsBetween(next.replica, nil, from, to)
	last, first := switchPoint(outgoing[:search(outgoing, r.to+1)], incoming, search(incoming, next.from), interval)
	if incoming[first].t < next.from {
		next.from, next.points = incoming[first].t, nil // next's buffer lacks this point, so read the run again
	}
	if last < 0 || outgoing[last].t < r.from {
		return false
	}
	r.to = outgoing[last].t
	return true
}

// isDeduplicated reports whether all of a replica's label values are empty, as in blocks deduplicated by the compactor.
func (s *iterator) isDeduplicated(replica int) bool {
	id := s.replicas[replica].id
	return strings.Count(id, "\xff") == len(id)
}

// pointsBetween returns a replica's points in [from, to]. It takes them from points (a run's buffer, or nil) or from
// the window being planned if it can, and decodes them again otherwise.
func (s *iterator) pointsBetween(replica int, points []point, from, to int64) []point {
	if points == nil && from >= s.win.start {
		points = s.win.points[replica]
	}
	if points == nil {
		return s.replicas[replica].decodeBetween(nil, from, to)
	}
	return points[search(points, from):search(points, to+1)]
}

func (s *iterator) At() (int64, float64) { return s.t, s.v }

// AtHistogram implements chunkenc.Iterator. It clears the counter reset hint at the start of a run, where the hint may
// refer to a sample that was not emitted.
func (s *iterator) AtHistogram(h *histogram.Histogram) (int64, *histogram.Histogram) {
	t, h := s.it.AtHistogram(h)
	if s.t <= s.run.firstT && h.CounterResetHint != histogram.GaugeType {
		h.CounterResetHint = histogram.UnknownCounterReset
	}
	return t, h
}

func (s *iterator) AtFloatHistogram(h *histogram.FloatHistogram) (int64, *histogram.FloatHistogram) {
	t, h := s.it.AtFloatHistogram(h)
	if s.t <= s.run.firstT && h.CounterResetHint != histogram.GaugeType {
		h.CounterResetHint = histogram.UnknownCounterReset
	}
	return t, h
}

func (s *iterator) AtT() int64 { return s.t }

func (s *iterator) AtST() int64 {
	if s.run.points != nil {
		return 0
	}
	return s.it.AtST()
}

func (s *iterator) Err() error { return s.err }
