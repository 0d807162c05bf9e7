package levels

import (
	"fmt"
	"math"
	"slices"
	"sort"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/prompb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
)

// Of native histograms a level keeps some of the samples as they are: the first and the last one of each window, those
// of its edge, and those on both sides of a reset. Of the others it keeps the number and the sum. So Prometheus' own
// functions can deal with resets and with changes of the buckets.

// Point is a sample of a metric that has native histograms, and those that were left out after it.
type Point struct {
	T int64                     // Unix ms
	H *histogram.FloatHistogram // nil: it is a float, or a stale marker
	F float64

	Skipped int
	Sum     *histogram.FloatHistogram // of those that were skipped
}

// Points appends the samples of an iterator between mint and maxt (Unix ms).
func Points(to []Point, it chunkenc.Iterator, mint, maxt int64) ([]Point, error) {
	for kind := it.Seek(mint); kind != chunkenc.ValNone && it.AtT() <= maxt; kind = it.Next() {
		var p Point
		if kind == chunkenc.ValFloat {
			p.T, p.F = it.At()
		} else if p.T, p.H = it.AtFloatHistogram(&histogram.FloatHistogram{}); value.IsStaleNaN(p.H.Sum) {
			p.F, p.H = p.H.Sum, nil
		} else if p.H.CounterResetHint != histogram.GaugeType { // the sample before it may be another one later
			p.H.CounterResetHint = histogram.UnknownCounterReset
		}
		to = append(to, p)
	}
	return to, it.Err()
}

// Thin returns what the level keeps of the samples of a series.
func (l Level) Thin(all []Point) (kept []Point, err error) {
	follows := false // this sample goes on from the one before
	for i, p := range all {
		followed := i+1 < len(all) && l.goesOn(p, all[i+1])
		skip := follows && followed && EndOf(p.T, l.Width)-p.T >= l.Edge
		if follows = followed; !skip {
			kept = append(kept, p)
			continue
		}
		before := &kept[len(kept)-1]
		if before.Skipped++; before.Sum == nil {
			before.Sum = p.H.Copy()
		} else if _, _, _, err := before.Sum.Add(p.H); err != nil {
			return nil, fmt.Errorf("add the histogram at %d: %w", p.T, err)
		}
	}
	return kept, nil
}

// goesOn tells whether two histograms lie in one window, have the same kind of buckets, and no reset between them.
func (l Level) goesOn(a, b Point) bool {
	return a.H != nil && b.H != nil && EndOf(a.T, l.Width) == EndOf(b.T, l.Width) &&
		a.H.Schema == b.H.Schema && a.H.ZeroThreshold == b.H.ZeroThreshold &&
		slices.Equal(a.H.CustomValues, b.H.CustomValues) &&
		a.H.CounterResetHint == b.H.CounterResetHint && !b.H.DetectReset(a.H)
}

// EncodePoints returns points as a TimeSeries of remote write 1.0. Each point is a sample: a float, or else how many
// histograms were skipped. A histogram with the same time is the point's own, and a second one the sum of the skipped.
func EncodePoints(all []Point) ([]byte, error) {
	var s prompb.TimeSeries
	for _, p := range all {
		if p.H != nil {
			p.F = float64(p.Skipped)
			s.Histograms = append(s.Histograms, prompb.FromFloatHistogram(p.T, p.H))
		}
		if p.Sum != nil {
			s.Histograms = append(s.Histograms, prompb.FromFloatHistogram(p.T, p.Sum))
		}
		s.Samples = append(s.Samples, prompb.Sample{Timestamp: p.T, Value: p.F})
	}
	return s.Marshal()
}

// DecodePoints appends what EncodePoints was given.
func DecodePoints(to []Point, b []byte) ([]Point, error) {
	var s prompb.TimeSeries
	if err := s.Unmarshal(b); err != nil {
		return to, fmt.Errorf("decode %d bytes of histograms: %w", len(b), err)
	}
	next := func(t int64) (h *histogram.FloatHistogram) {
		if len(s.Histograms) > 0 && s.Histograms[0].Timestamp == t {
			h, s.Histograms = s.Histograms[0].ToFloatHistogram(), s.Histograms[1:]
		}
		return h
	}
	for _, sample := range s.Samples {
		p := Point{T: sample.Timestamp, F: sample.Value}
		if p.H = next(p.T); p.H != nil {
			p.F, p.Skipped, p.Sum = 0, int(sample.Value), next(p.T)
		}
		to = append(to, p)
	}
	return to, nil
}

// Fullest makes one series of two. Of each window of a width (ms), the one with more samples counts, or else the first.
func Fullest(a, b []Point, width int64) (kept []Point) {
	next := func(all []Point) int64 {
		if len(all) == 0 {
			return math.MaxInt64
		}
		return EndOf(all[0].T, width)
	}
	samples := func(all []Point) (n int) {
		for _, p := range all {
			n += 1 + p.Skipped
		}
		return n
	}
	for len(a)+len(b) > 0 {
		end := min(next(a), next(b))
		one, other := a[:UpTo(a, end)], b[:UpTo(b, end)]
		if a, b = a[len(one):], b[len(other):]; samples(other) > samples(one) {
			one = other
		}
		kept = append(kept, one...)
	}
	return kept
}

// UpTo returns how many points there are up to a time (Unix ms).
func UpTo(all []Point, t int64) int {
	return sort.Search(len(all), func(i int) bool { return all[i].T > t })
}
