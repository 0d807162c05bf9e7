package downsample

import (
	"fmt"
	"slices"
	"sort"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/prompb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
)

// Point is a retained sample of a native histogram metric, with a summary of the samples dropped after it.
type Point struct {
	T int64                     // Unix milliseconds.
	H *histogram.FloatHistogram // Nil for a float or a stale marker.
	F float64

	Skipped int                       // Number of samples dropped before the next point.
	Sum     *histogram.FloatHistogram // Sum of the skipped histograms.
}

// AppendPoints appends the iterator's samples in [mint, maxt] to dst.
func AppendPoints(dst []Point, it chunkenc.Iterator, mint, maxt int64) ([]Point, error) {
	for kind := it.Seek(mint); kind != chunkenc.ValNone && it.AtT() <= maxt; kind = it.Next() {
		dst = append(dst, currentPoint(it, kind))
	}
	return dst, it.Err()
}

// currentPoint returns the iterator's current sample, which is of the given kind.
func currentPoint(it chunkenc.Iterator, kind chunkenc.ValueType) Point {
	if kind == chunkenc.ValFloat {
		t, f := it.At()
		return Point{T: t, F: f}
	}
	t, h := it.AtFloatHistogram(&histogram.FloatHistogram{})
	if value.IsStaleNaN(h.Sum) {
		return Point{T: t, F: h.Sum}
	}
	if h.CounterResetHint != histogram.GaugeType {
		// Downsampling may drop the preceding sample, which invalidates the hint.
		h.CounterResetHint = histogram.UnknownCounterReset
	}
	return Point{T: t, H: h}
}

// DownsampleHistograms keeps the first and last sample of each interval, those within BoundaryWidth of its end, and
// those on either side of a counter reset or bucket layout change, so that Prometheus's own functions can handle these
// events. All other samples are reduced to a count and a sum.
//
// The samples near the end serve ranges such as Grafana's $__rate_interval, which start just before an interval ends.
func (r Resolution) DownsampleHistograms(points []Point) (kept []Point, err error) {
	continuesPrev := false
	for i, p := range points {
		nextContinues := i+1 < len(points) && r.continues(p, points[i+1])
		skip := continuesPrev && nextContinues && IntervalEnd(p.T, r.Width)-p.T >= r.BoundaryWidth
		continuesPrev = nextContinues
		if !skip {
			kept = append(kept, p)
			continue
		}
		// p continues its predecessor, so the last kept point is a histogram of the same interval and layout.
		prev := &kept[len(kept)-1]
		prev.Skipped++
		if prev.Sum == nil {
			prev.Sum = p.H.Copy()
		} else if _, _, _, err := prev.Sum.Add(p.H); err != nil {
			return nil, fmt.Errorf("add histogram at %d: %w", p.T, err)
		}
	}
	return kept, nil
}

// continues reports whether b is in the same interval as a, has the same bucket layout, and is not a counter reset.
func (r Resolution) continues(a, b Point) bool {
	if a.H == nil || b.H == nil || IntervalEnd(a.T, r.Width) != IntervalEnd(b.T, r.Width) {
		return false
	}
	sameLayout := a.H.Schema == b.H.Schema && a.H.ZeroThreshold == b.H.ZeroThreshold &&
		slices.Equal(a.H.CustomValues, b.H.CustomValues)
	// After currentPoint, the hints differ only between a gauge and a counter.
	return sameLayout && a.H.CounterResetHint == b.H.CounterResetHint && !b.H.DetectReset(a.H)
}

// EncodePoints serializes points as a remote write 1.0 TimeSeries. Each point becomes a sample whose value is F, or
// Skipped for a histogram. H and Sum, if present, are stored in that order as histograms with the same timestamp.
func EncodePoints(points []Point) ([]byte, error) {
	var s prompb.TimeSeries
	for _, p := range points {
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

// DecodePoints decodes the output of EncodePoints and appends it to dst.
func DecodePoints(dst []Point, b []byte) ([]Point, error) {
	var s prompb.TimeSeries
	if err := s.Unmarshal(b); err != nil {
		return dst, fmt.Errorf("decode %d bytes of histograms: %w", len(b), err)
	}
	next := func(t int64) (h *histogram.FloatHistogram) {
		if len(s.Histograms) > 0 && s.Histograms[0].Timestamp == t {
			h = s.Histograms[0].ToFloatHistogram()
			s.Histograms = s.Histograms[1:]
		}
		return h
	}
	for _, sample := range s.Samples {
		p := Point{T: sample.Timestamp, F: sample.Value}
		p.H = next(p.T)
		if p.H != nil {
			p.F = 0
			p.Skipped = int(sample.Value)
			p.Sum = next(p.T)
		}
		dst = append(dst, p)
	}
	return dst, nil
}

// CountUpTo returns the number of points at or before t.
func CountUpTo(points []Point, t int64) int {
	return sort.Search(len(points), func(i int) bool { return points[i].T > t })
}
