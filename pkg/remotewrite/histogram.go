package remotewrite

import (
	"fmt"

	writev2 "github.com/prometheus/prometheus/prompb/io/prometheus/write/v2"

	"github.com/varvedb/varve/pkg/series"
)

// histogramCost estimates the memory needed to decode an n-byte histogram. A one-byte bucket expands to eight bytes.
func histogramCost(n int) int { return 512 + 8*n }

// histogram decodes a native histogram. Histograms are rare and complex, so it uses Prometheus' generated code. The
// message of 2.0 differs from that of 1.0 only by its start timestamp.
// It returns false if decoding of the whole request must stop.
func (c *Cursor) histogram(msg []byte) bool {
	if !c.reserve(histogramCost(len(msg))) {
		return false
	}
	var p writev2.Histogram
	if err := p.Unmarshal(msg); err != nil {
		return c.fail(msg, 0, fmt.Errorf("native histogram: %w: %w", errStrict, err))
	}
	out := series.Histogram{T: p.Timestamp}
	if c.protocol == Protocol2 {
		out.ST = p.StartTimestamp
	}
	if p.IsFloatHistogram() {
		out.FH = p.ToFloatHistogram()
	} else {
		out.H = p.ToIntHistogram()
	}

	if problem := checkHistogram(&p); problem != "" {
		if c.current.BadHistograms == 0 {
			c.current.HistogramError = fmt.Sprintf("%s, at timestamp %d", problem, out.T)
		}
		c.current.BadHistograms++
		return true // Only this histogram is skipped.
	}
	c.batch.Histograms = append(c.batch.Histograms, out)
	return true
}

// checkHistogram returns why a histogram message cannot be converted, or "" if it can. The count field determines
// whether it is a float or an integer histogram, and conversion would silently discard fields of the other type.
func checkHistogram(p *writev2.Histogram) string {
	_, zeroFloat := p.ZeroCount.(*writev2.Histogram_ZeroCountFloat)
	_, zeroInt := p.ZeroCount.(*writev2.Histogram_ZeroCountInt)
	switch float := p.IsFloatHistogram(); {
	case p.ResetHint < 0 || p.ResetHint > writev2.Histogram_RESET_HINT_GAUGE:
		return fmt.Sprintf("counter reset hint %d is unknown", p.ResetHint)
	case float && (zeroInt || len(p.PositiveDeltas)+len(p.NegativeDeltas) > 0):
		return "a float histogram has integer buckets"
	case !float && (zeroFloat || len(p.PositiveCounts)+len(p.NegativeCounts) > 0):
		return "an integer histogram has float buckets"
	}
	return ""
}
