package dedup

import (
	"math"
	"sync"

	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/blocks/samples"
)

// Selecting an HA replica takes the timestamps of a whole hour, even if a query needs only one sample. But most series
// are scraped like clockwork, and a store can note that in a few bytes as the samples arrive. Such a Pace settles the
// usual cases without any decoding, and never changes a result. Below, a window is one such hour (see the constant
// window), and a step is the time between two consecutive samples.

// Pacer is an optional interface for Replica.Samples.
type Pacer interface {
	// Pace describes some samples that include all those in [mint, maxt] (Unix ms), if their pace is known.
	Pace(mint, maxt int64) (_ Tail, known bool)
}

// Pace describes the steady samples at the end of a series, those in (Last-Span, Last]. Only the last can be a stale
// marker, and the steps between them differ by at most a tenth. Each hour that starts in that range has one within its
// first step, except perhaps the last hour, in which the series may have begun. Times and durations are in ms. Start
// from EmptyPace.
type Pace struct {
	Last              int64 // the newest timestamp, even if no samples are steady
	Span              int32
	Shortest, Longest int32 // bounds on the steps
	Offset            int32 // the time from the start of the last hour to its first sample
}

// Tail is the Pace of a series, and how the series ends. They are separate because a store knows the latter anyway.
type Tail struct {
	Pace
	Stale bool // the sample at Last is a stale marker
}

// endsStaleBefore reports whether the series has ended with a stale marker before t.
func (s Tail) endsStaleBefore(t int64) bool { return s.Stale && s.Last < t }

// lastValue returns bounds on the timestamp of the newest steady sample that is not a stale marker.
func (s Tail) lastValue() (earliest, latest int64) {
	if s.Stale {
		return s.Last - int64(s.Longest), s.Last - int64(s.Shortest)
	}
	return s.Last, s.Last
}

// maxSpan keeps Pace.Span from overflowing. A store has a Pace for each series, so its fields are small.
const maxSpan = 7 * 24 * window

// EmptyPace returns the Pace of a series without samples.
func EmptyPace() (p Pace) {
	p.Restart(math.MinInt64)
	return p
}

// Restart makes p describe a series whose newest sample is at last, and of which nothing else is known.
//
// Until there is a step, Longest is 0 and Shortest is the largest value, so that the first step sets both.
func (p *Pace) Restart(last int64) { *p = Pace{Last: last, Shortest: math.MaxInt32} }

// Add adds a sample after p.Last. afterStale says whether the sample at p.Last is a stale marker.
func (p *Pace) Add(t int64, afterStale bool) {
	if afterStale { // the marker was not the end of the series, but a gap
		p.Restart(p.Last)
	}
	if hour := hourStart(t); hour > p.Last {
		if p.Offset >= p.Shortest || p.Longest == 0 { // the previous hour has no sample within its first step
			p.Forget(p.Last)
		}
		p.Offset = int32(t - hour)
	}
	if p.Last == math.MinInt64 {
		p.Span = p.Offset + 1 // the first sample: nothing precedes it, so all of its hour is known
	} else {
		step := int32(min(t-p.Last, window))
		p.Span = min(p.Span+step, maxSpan)
		p.Shortest = min(p.Shortest, step)
		p.Longest = max(p.Longest, step)
	}
	p.Last = t
	if !withinInterval(int64(p.Longest), int64(p.Shortest)) {
		p.Restart(t)
	}
}

// Forget records that samples up to t have been inserted or removed.
func (p *Pace) Forget(t int64) {
	if t > p.Last-int64(p.Span) {
		p.Span = int32(p.Last - min(t, p.Last))
	}
}

// HasSampleIn reports whether p proves that there is a sample in [mint, maxt]. It goes by the first sample of an hour.
func (p Pace) HasSampleIn(mint, maxt int64) bool {
	from := max(mint, p.Last-int64(p.Span)+1)
	hour := hourStart(from + window - 1) // the first that starts at or after from
	return p.steadyFrom(hour) && hour+p.offsetIn(hour)+int64(p.Longest) <= maxt
}

// steadyFrom reports whether all samples from the start of a window on are steady, and enough that any estimate of
// their interval in the window lies between Shortest and Longest.
func (p Pace) steadyFrom(start int64) bool {
	// estimateInterval returns one of the steps between a window's first probeSamples samples. Those span one step less
	// than probe; the spare step covers an offset that offsetIn has rounded down to 0.
	probe := probeSamples * int64(p.Longest)
	covered := p.Last-int64(p.Span) < start
	probeFitsWindow := 0 < probe && probe < window
	return covered && probeFitsWindow && start+p.offsetIn(start)+probe <= p.Last
}

// offsetIn returns the time from the start of a window to its first sample. It may return 0 for less than one step.
func (p Pace) offsetIn(start int64) int64 {
	// Offset describes only the last hour. Earlier steady hours have a sample within their first step; see Pace.
	if p.Last >= start+window {
		return 0
	}
	return int64(p.Offset)
}

// MeasurePace returns the Tail of src.
func MeasurePace(src chunkenc.Iterable) (Tail, error) {
	r := measurers.Get().(*replica)
	defer measurers.Put(r)
	r.reset(Replica{Samples: src}, false)
	defer r.reset(Replica{}, false) // do not keep src alive
	if err := r.read(earliest, math.MaxInt64-1, samples.All); err != nil {
		return Tail{}, err
	}
	tail := Tail{Pace: EmptyPace()}
	for i, t := range r.points.times {
		tail.Add(t, tail.Stale)
		tail.Stale = r.points.missing(i)
	}
	return tail, nil
}

// measurers holds the buffers of MeasurePace.
var measurers = sync.Pool{New: func() any { return &replica{} }}

// pace is Pacer.Pace for any replica. The `up` metric has gaps that no Pace knows of: its zeros.
func (r *replica) pace(mint, maxt int64) (_ Tail, known bool) {
	if r.pacer == nil || r.isUpMetric {
		return Tail{}, false
	}
	return r.pacer.Pace(mint, maxt)
}

// knownEmpty reports whether the paces show that no replica has samples in [mint, maxt].
func (p *planner) knownEmpty(mint, maxt int64) bool {
	for i := range p.replicas {
		if pace, known := p.replicas[i].pace(mint, maxt); !known || pace.Last >= mint {
			return false
		}
	}
	return true
}

// knownFirst reports whether the paces show that the output up to maxt is the first replica.
// The first is the one with the lowest ID, which wins a tie; planner.plan has sorted them.
func (p *planner) knownFirst(maxt int64) bool {
	for start := p.mint; start <= p.maxt; start = windowEnd(start, p.now) {
		if !p.knownFirstIn(start, maxt) {
			// The series may have ended in the previous window.
			return start > p.mint && p.knownEmpty(start, p.maxt)
		}
	}
	return true
}

// knownFirstIn is like knownFirst for one window. If all replicas are steady, another one can displace the first only
// by scraping faster, by beginning earlier, or by outlasting it.
func (p *planner) knownFirstIn(start, maxt int64) bool {
	limit := windowEnd(start, p.now)
	end := min(limit, p.now) // limit is math.MaxInt64 while the window is still open.
	first, known := p.replicas[0].pace(start, limit-1)
	if !known || !first.steadyFrom(start) {
		return false
	}
	// The conditions below mirror windowPoints.candidates at the start of the window, and run.reaches and
	// windowPoints.repeatsLastScrape at its end. A false result only means that the samples must be read.
	// The intervals are known only to lie between Shortest and Longest, so each condition takes the bound that is less
	// favorable to the first replica.
	firstIsPunctual := first.offsetIn(start) < int64(first.Shortest)
	firstReachesEnd := !first.endsStaleBefore(limit) && withinInterval(end-first.Last, int64(first.Shortest))
	firstEnds, _ := first.lastValue()
	// Only the samples tell whose stale marker follows the first replica's last value. Another replica's marker is a
	// switch, which can drop the values of the preceding maxSkew. If a pod ends at 16:40, for example, the output is
	// known up to about 16:35.
	mayNeedMarker := !firstReachesEnd && maxt > firstEnds-maxSkew
	if mayNeedMarker && first.endsStaleBefore(limit) {
		return false
	}
	for i := 1; i < len(p.replicas); i++ {
		other, known := p.replicas[i].pace(start, limit-1)
		if !known || !other.steadyFrom(start) || isSlower(int64(first.Longest), int64(other.Shortest)) {
			return false
		}
		mayBePunctual := other.offsetIn(start) < int64(first.Longest)
		mayHaveEarlierScrape := first.offsetIn(start)-other.offsetIn(start) >= int64(first.Shortest)
		if !firstIsPunctual && (mayBePunctual || mayHaveEarlierScrape) {
			return false
		}
		mayEndWithWindow := maxt > limit-maxSkew // see planner.endWithWindow
		if (mayNeedMarker || mayEndWithWindow) && other.endsStaleBefore(limit) {
			return false
		}
		_, otherEnds := other.lastValue()
		mayReachEnd := !other.endsStaleBefore(limit) && withinInterval(end-other.Last, int64(other.Longest))
		mayHaveLaterScrape := otherEnds-firstEnds >= int64(min(first.Shortest, other.Shortest))
		if !firstReachesEnd && (mayReachEnd || mayHaveLaterScrape) {
			return false
		}
	}
	return true
}

// planFirst plans a single run with the samples that the first replica has in [mint, maxt], and reads no others.
func (p *planner) planFirst(mint, maxt int64, needed samples.Spans) ([]run, error) {
	r := &p.replicas[0]
	r.buf.NeededValues = needed
	if err := r.read(mint, maxt, samples.All); err != nil || r.points.len() == 0 {
		return nil, err
	}
	times := r.points.times
	p.runs = append(p.runs, run{mint: times[0], maxt: times[len(times)-1], firstT: times[0]})
	return p.runs, nil
}

// finishWithFirst plans the window at start if it is the last, and the paces show that the first replica continues in
// it. Unlike selectFirst, it reads no other replica even if the samples end early, as when their senders are behind.
func (p *planner) finishWithFirst(start int64) (ok bool) {
	limit := windowEnd(start, p.now)
	isSwitch := len(p.runs) > 0 && p.runs[len(p.runs)-1].replica != 0
	if limit <= p.maxt || isSwitch || !p.knownFirstIn(start, p.outputMaxt) {
		return false
	}
	if times := p.replicas[0].points.since(start).before(limit).times; len(times) > 0 {
		p.runs = append(p.runs, run{mint: times[0], maxt: times[len(times)-1], firstT: times[0]})
	}
	p.win.limit = limit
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
	pace, known := r.pace(start, limit-1)
	if known && pace.steadyFrom(start) && !isSlower(interval, int64(pace.Shortest)) {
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
