package dedup

import (
	"math"
	"sync"

	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/blocks/samples"
)

// In a window where the first HA replica has no gaps, another one can displace it only by scraping faster. A store can
// remember that a series does not, because the first samples of an hour never change. The other replicas then need not
// be read for that window.

// Pacer is an optional interface for Replica.Samples.
type Pacer interface {
	// ShortestStep returns Pace.Step for the ReadRange.
	ShortestStep() int64
}

// Pace describes the samples from which scrape intervals are estimated: the first few of each hour. The zero value
// stands for unknown samples.
type Pace struct {
	Step        int64 // a lower bound on the steps between them, in ms
	First, Last int64 // the starts of the first and the last hour that have any, in Unix ms
}

// EmptyPace returns the Pace of a series without samples.
func EmptyPace() Pace { return Pace{Step: math.MaxInt64, First: math.MaxInt64, Last: math.MinInt64} }

// Join returns the Pace of the union of two parts of a series.
func (p Pace) Join(o Pace) Pace {
	if p.First <= o.Last && o.First <= p.Last { // their samples may interleave
		return Pace{}
	}
	return Pace{min(p.Step, o.Step), min(p.First, o.First), max(p.Last, o.Last)}
}

// Since returns a Pace for the samples at or after t.
func (p Pace) Since(t int64) Pace {
	p.First = max(p.First, hourStart(t))
	return p
}

// LastWindow returns the start of the last window in the ReadRange [from, to]. All times are in Unix ms.
func LastWindow(from, to, now int64) int64 { return max(from, windowStart(min(to, now), now)) }

// measurers holds the buffers of MeasurePace.
var measurers = sync.Pool{New: func() any { return &replica{} }}

// MeasurePace returns the Pace of src, which must be limited to a ReadRange with the given LastWindow. Appending to src
// cannot change the result for the hours up to Pace.Last. Errors are left for the next read to report.
func MeasurePace(src chunkenc.Iterable, lastWindow int64) Pace {
	r := measurers.Get().(*replica)
	defer measurers.Put(r)
	r.reset(Replica{Samples: src}, false)
	err := r.read(earliest, math.MaxInt64-1, samples.All)
	r.Samples, r.pacer = nil, nil
	if err != nil {
		return Pace{}
	}
	pace := EmptyPace()
	for rest := r.points; rest.len() > 0 && pace.Last < lastWindow; rest = rest.since(pace.Last + window) {
		hour := hourStart(rest.times[0])
		// An open window continues into the next hour, which supplies the samples that its own lacks.
		if hour > lastWindow || rest.len() < probeSamples || rest.times[probeSamples-1] >= hour+window {
			return Pace{}
		}
		pace.Step = min(pace.Step, rest.shortestStep())
		pace.First, pace.Last = min(pace.First, hour), hour
	}
	return pace
}

// selectFirst plans the window at start like selectRuns, provided that the first replica is certain to be selected. It
// reads only the first few samples of the others, and none if their pace is known.
func (p *planner) selectFirst(start int64) (r run, ok bool, err error) {
	limit := windowEnd(start, p.now)
	points := p.replicas[0].points.since(start).before(limit)
	interval, regular := estimateInterval(points)
	if !regular || points.missing(0) || points.times[0] >= start+min(interval, window) ||
		!withinInterval(min(limit, p.now)-points.times[points.len()-1], interval) {
		return run{}, false, nil
	}
	if r = points.runFrom(0, interval); !r.reaches(min(limit, p.now)) {
		return run{}, false, nil
	}
	for i := 1; i < len(p.replicas); i++ {
		if faster, err := p.mayBeFaster(&p.replicas[i], interval, start, limit); faster || err != nil {
			return run{}, false, err
		}
	}
	p.win.limit = limit
	return r, true, nil
}

// mayBeFaster reports whether a replica may have a substantially shorter interval in the window [start, limit).
func (p *planner) mayBeFaster(r *replica, interval, start, limit int64) (bool, error) {
	if r.pacer != nil && !isSlower(interval, r.pacer.ShortestStep()) {
		return false, nil
	}
	points, err := r.probe(start, p.to)
	switch {
	case err != nil || points.len() == 0 || points.times[0] >= limit:
		return false, err
	case points.len() < probeSamples || points.times[probeSamples-1] >= limit:
		return true, nil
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
