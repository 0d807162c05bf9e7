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
	// Pace describes some samples that include all those in [mint, maxt] (Unix ms), for the latest maxt that it can. It
	// returns nil if it knows nothing. The caller must not modify the result.
	Pace(mint int64) (_ *Tail, maxt int64)
}

// Pace describes the steady samples at the end of a series, those in [Since, Last]. Only the last can be a stale
// marker, and the steps between them differ by at most a tenth. Each hour that starts in that range has one within its
// first step, except perhaps the last hour. Times and durations are in ms. Start from EmptyPace.
type Pace struct {
	Last int64 // the newest timestamp, even if no samples are steady
	// Span is the length of the range. It is negative if the series was born at Since, so that it has no other samples.
	Span              int32
	Shortest, Longest int32 // bounds on the steps
	Offset            int32 // the time from the start of the last hour to its first sample
}

// Since returns the start of the range that p describes.
func (p *Pace) Since() int64 { return p.Last - int64(max(p.Span, -p.Span)) + 1 }

func (p *Pace) hasBirth() bool { return p.Span < 0 }

// Tail is the Pace of a series, and how the series ends. They are separate because a store knows the latter anyway.
type Tail struct {
	Pace
	Stale bool // the sample at Last is a stale marker
}

// NoSamples is the Tail of a series without samples. It must not be modified.
var NoSamples = &Tail{Pace: EmptyPace()}

// endsStaleBefore reports whether the series has ended with a stale marker before t.
func (s *Tail) endsStaleBefore(t int64) bool { return s.Stale && s.Last < t }

// lastValue returns bounds on the timestamp of the newest steady sample that is not a stale marker.
func (s *Tail) lastValue() (earliest, latest int64) {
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
	hour := hourStart(t)
	if p.Last == math.MinInt64 {
		*p = Pace{Last: t, Span: -1, Shortest: math.MaxInt32, Offset: int32(t - hour)}
		return
	}
	if afterStale { // the marker was not the end of the series, but a gap
		p.Restart(p.Last)
	}
	if hour > p.Last {
		wasPunctual := p.Longest > 0 && p.Offset < p.Shortest // the previous hour has a sample within its first step
		wasBorn := p.hasBirth() && p.Since() >= hourStart(p.Last)
		if !wasPunctual && !wasBorn {
			p.Forget(p.Last)
		}
		p.Offset = int32(t - hour)
	}

	step := int32(min(t-p.Last, window))
	span := max(p.Span, -p.Span) + step
	if isExact := step < window && span <= maxSpan; isExact && p.hasBirth() {
		p.Span = -span
	} else {
		p.Span = min(span, maxSpan)
	}
	p.Shortest = min(p.Shortest, step)
	p.Longest = max(p.Longest, step)
	p.Last = t
	if !withinInterval(int64(p.Longest), int64(p.Shortest)) {
		p.Restart(t)
	}
}

// Forget records that samples up to t have been inserted or removed.
func (p *Pace) Forget(t int64) { p.Span = int32(p.Last - min(max(t, p.Since()-1), p.Last)) }

// Trim records that samples up to t have been removed. Unlike Forget, it keeps a later birth.
func (p *Pace) Trim(t int64) {
	if t >= p.Since() {
		p.Forget(t)
	}
}

// HasSampleIn reports whether p proves that there is a sample in [mint, maxt]. It goes by the last sample, and by the
// first of an hour.
func (p *Pace) HasSampleIn(mint, maxt int64) bool {
	if p.Span == 0 || mint > p.Last {
		return false
	}
	if p.Last <= maxt {
		return true
	}
	hour := hourStart(max(mint, p.Since()) + window - 1) // the first that starts at or after both
	return p.isSteadyIn(hour) && hour+p.offsetIn(hour)+int64(p.Longest) <= maxt
}

// isEmptyIn reports whether p proves that there is no sample in [start, limit).
func (p *Pace) isEmptyIn(start, limit int64) bool {
	return p.Last < start || p.hasBirth() && p.Since() >= limit
}

// isSteadyIn reports whether all samples in the window at start are steady, and enough that any estimate of their
// interval lies between Shortest and Longest.
func (p *Pace) isSteadyIn(start int64) bool {
	// estimateInterval returns one of the steps between a window's first probeSamples samples. Those span one step less
	// than probe; the spare step covers an offset that offsetIn has rounded down to 0.
	probe := probeSamples * int64(p.Longest)
	covered := p.Since() <= start || p.hasBirth()
	return covered && probe > 0 && start+p.offsetIn(start)+probe <= min(p.Last, start+window-1)
}

// offsetIn returns the time from the start of a window to its first sample. It may return 0 for less than one step.
func (p *Pace) offsetIn(start int64) int64 {
	switch {
	case p.hasBirth() && p.Since() >= start:
		return p.Since() - start
	case p.Last >= start+window: // Offset describes only the last hour; see Pace.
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
