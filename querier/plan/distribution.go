package plan

import (
	"slices"
	"time"

	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/scan"
)

// DayMillis is one UTC day, the period over which a value distribution counts how often a series had each value.
const DayMillis = 24 * int64(time.Hour/time.Millisecond)

// maxRawRange is the longest range over which threshold and quantile scans prefer raw samples to value distributions.
// Longer ranges are too slow: a year of 1,000 GPUs has two billion samples per metric.
const maxRawRange = 35 * DayMillis

// isThreshold reports whether the scan measures time above or below a threshold over at least a day, as in
// sum_over_time((x < bool 5)[30d:1m]).
func (s *Scan) isThreshold() bool {
	if s.Call == nil || s.Inner == nil || s.Inner.Inner != nil || s.Inner.Call != nil || s.Inner.Comparison == nil ||
		s.Inner.Offset != 0 || s.Range < DayMillis {
		return false
	}
	switch s.Call.Func.Name {
	case "sum_over_time", "avg_over_time", "count_over_time":
		return true
	}
	return false
}

// Quantile returns q if the scan is quantile_over_time over a selector, with 0 <= q <= 1.
func (s *Scan) Quantile() (q float64, ok bool) {
	if s.Inner != nil || s.FuncName() != "quantile_over_time" {
		return 0, false
	}
	n := s.Call.Args[0].(*parser.NumberLiteral) // guaranteed by Find
	return n.Val, n.Val >= 0 && n.Val <= 1
}

// usesDistributions reports whether to evaluate the scans from value distributions rather than aggregates (sum, count
// and so on per interval). Quantiles always use them. Threshold scans may, unless an expired day has only aggregates.
func (req *Request) usesDistributions(cands []candidates) bool {
	sc := req.Scans[0]
	if _, ok := sc.Quantile(); ok || !sc.isThreshold() {
		return ok
	}
	aggregatesOnly := func(c candidates) bool { return c.downsampledOnly && req.chooseDistribution(c).Manifest == nil }
	if slices.ContainsFunc(cands, aggregatesOnly) {
		return false
	}
	// Aggregates are still preferable if they are exact, which they are if the subquery steps align with them. Over a
	// long range they must also be as coarse as the block with the distributions, or reading them is too slow.
	return slices.ContainsFunc(cands, func(c candidates) bool {
		r := req.chooseAggregates(c)
		exact := r.Manifest != nil && r.Resolution > 0 && !r.Coarse
		dist := req.chooseDistribution(c)
		return dist.Distributions && (!exact || req.isLong() && r.Resolution < dist.Resolution)
	})
}

func (req *Request) isLong() bool {
	mint, maxt := req.Bounds()
	return maxt-mint > maxRawRange
}

// chooseDistribution chooses between a day's value distribution and its raw samples.
func (req *Request) chooseDistribution(c candidates) scan.Range {
	for _, m := range c.downsampled {
		res, ok := downsample.ByWidth(m.Resolution)
		if !ok { // corrupt block: reading it reports the error
			return scan.Range{TimeRange: c.TimeRange, Manifest: m}
		}
		if !res.HasDistribution(m.From, m.To) || req.hasKind(m, block.KindCounter) {
			continue
		}
		r := scan.Range{TimeRange: c.TimeRange, Manifest: m, Distributions: true}
		aligned, _ := isAligned(req.Scans, Granularity(r), 0, c.TimeRange)
		if r.Coarse = !aligned; aligned && req.isLong() || c.downsampledOnly {
			return r
		}
	}
	return scan.Range{TimeRange: c.TimeRange, Manifest: c.raw}
}
