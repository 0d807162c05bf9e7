package remotewrite

import (
	"fmt"

	"github.com/prometheus/prometheus/prompb"
	writev2 "github.com/prometheus/prometheus/prompb/io/prometheus/write/v2"

	"github.com/varvedb/varve/pkg/series"
)

// histogramCost estimates the memory needed to decode an n-byte histogram. A one-byte bucket expands to eight bytes.
func histogramCost(n int) int { return 512 + 8*n }

// histogramV1 decodes a 1.0 native histogram. Histograms are rare and complex, so it uses Prometheus' generated code.
func (c *Cursor) histogramV1(msg []byte) bool {
	if !c.reserve(histogramCost(len(msg))) {
		return false
	}
	var p prompb.Histogram
	if err := p.Unmarshal(msg); err != nil {
		return c.fail(msg, 0, fmt.Errorf("native histogram: %w", err))
	}
	out := series.Histogram{T: p.Timestamp}
	_, zeroFloat := p.ZeroCount.(*prompb.Histogram_ZeroCountFloat)
	_, zeroInt := p.ZeroCount.(*prompb.Histogram_ZeroCountInt)
	float := p.IsFloatHistogram()
	problem := checkHistogram(float, int32(p.ResetHint),
		zeroFloat || len(p.PositiveCounts)+len(p.NegativeCounts) > 0,
		zeroInt || len(p.PositiveDeltas)+len(p.NegativeDeltas) > 0)
	if float {
		out.FH = p.ToFloatHistogram()
	} else {
		out.H = p.ToIntHistogram()
	}
	return c.addHistogram(out, problem)
}

// histogramV2 decodes a 2.0 native histogram, which may have a start timestamp.
func (c *Cursor) histogramV2(msg []byte) bool {
	if !c.reserve(histogramCost(len(msg))) {
		return false
	}
	var p writev2.Histogram
	if err := p.Unmarshal(msg); err != nil {
		return c.fail(msg, 0, fmt.Errorf("native histogram: %w", err))
	}
	out := series.Histogram{ST: p.StartTimestamp, T: p.Timestamp}
	_, zeroFloat := p.ZeroCount.(*writev2.Histogram_ZeroCountFloat)
	_, zeroInt := p.ZeroCount.(*writev2.Histogram_ZeroCountInt)
	float := p.IsFloatHistogram()
	problem := checkHistogram(float, int32(p.ResetHint),
		zeroFloat || len(p.PositiveCounts)+len(p.NegativeCounts) > 0,
		zeroInt || len(p.PositiveDeltas)+len(p.NegativeDeltas) > 0)
	if float {
		out.FH = p.ToFloatHistogram()
	} else {
		out.H = p.ToIntHistogram()
	}
	return c.addHistogram(out, problem)
}

// addHistogram appends h to the batch, or counts it as bad if problem is not empty. h is not validated further.
func (c *Cursor) addHistogram(h series.Histogram, problem string) bool {
	if problem != "" {
		if c.current.BadHistograms++; c.current.BadHistograms == 1 {
			c.current.HistogramError = fmt.Sprintf("%s, at timestamp %d", problem, h.T)
		}
		return true
	}
	c.batch.Histograms = append(c.batch.Histograms, h)
	return true
}

// checkHistogram returns why a histogram message cannot be converted, or "" if it can. The count field determines
// whether it is a float or an integer histogram, and conversion would silently discard fields of the other type.
func checkHistogram(float bool, hint int32, hasFloatFields, hasIntFields bool) string {
	switch {
	case hint < 0 || hint > int32(prompb.Histogram_GAUGE):
		return fmt.Sprintf("counter reset hint %d is unknown", hint)
	case float && hasIntFields:
		return "a float histogram has integer buckets"
	case !float && hasFloatFields:
		return "an integer histogram has float buckets"
	}
	return ""
}
