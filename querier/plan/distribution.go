package plan

import (
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/alias"
)

// DayMillis is one UTC day, the period over which a value distribution counts how often a series had each value.
const DayMillis = 24 * int64(time.Hour/time.Millisecond)

// MaxSampleDays is the number of days up to which a scan reads every sample if value distributions would only
// approximate the result. More would be too slow: a year of 1,000 GPUs has two billion samples per metric.
const MaxSampleDays = 35

// Quantile returns q if the scan is quantile_over_time over at least a day, with a constant 0 <= q <= 1.
func (s *Scan) Quantile() (q float64, ok bool) {
	if s.Func != "quantile_over_time" || s.Range < DayMillis || s.Params == nil {
		return 0, false
	}
	q = s.Params[0]
	return q, q >= 0 && q <= 1
}

// distributionChooser returns a function that chooses between a day's value distribution and its samples, or nil if
// the scan should not read distributions at all.
// Distributions can answer quantiles, and threshold scans such as sum_over_time((x > bool 90)[1d:1m]).
func (req *Request) distributionChooser(cands []candidates) func(candidates) scan.Range {
	if _, quantile := req.Quantile(); !quantile && req.Threshold == nil {
		return nil
	}
	// A distribution cannot be merged sample by sample with that of an alias. A day is rough if that may be necessary,
	// and its raw samples could still give the exact result. Those are read unless there are too many rough days.
	isRough := func(c candidates, r scan.Range) bool {
		hasLabel := func(name string) bool { return slices.Contains(c.Raw.Labels, name) }
		// Request.candidates clears Raw if metric aliases must be merged. Spellings covers renamed labels.
		mayMerge := c.Raw == nil || req.Spellings.Merges(hasLabel)
		return r.Distributions && mayMerge && !c.DownsampledOnly
	}
	roughDays := 0
	for _, c := range cands {
		if isRough(c, req.chooseDistribution(c)) {
			roughDays++
		}
	}

	choose := func(c candidates) scan.Range {
		r := req.chooseDistribution(c)
		if roughDays <= MaxSampleDays && isRough(c, r) {
			return scan.Range{TimeRange: c.TimeRange, Manifest: c.Raw} // If that is nil, the day's blocks are merged.
		}
		return r
	}

	// Use distributions only if they serve some day for which aggregates give no exact result.
	beatsAggregates := func(c candidates) bool {
		r := req.chooseAggregates(c)
		hasExactAggregates := r.Manifest != nil && !r.IsRaw() && !r.Coarse
		return !hasExactAggregates && choose(c).Distributions
	}
	if !slices.ContainsFunc(cands, beatsAggregates) {
		return nil
	}
	return choose
}

// chooseDistribution returns a day's value distribution if it is accurate enough or the raw samples have expired, and
// the raw block otherwise.
func (req *Request) chooseDistribution(c candidates) scan.Range {
	for _, m := range c.Downsampled {
		res, ok := downsample.ByWidth(m.Resolution)
		if !ok { // corrupt block: reading it reports the error
			return scan.Range{TimeRange: c.TimeRange, Manifest: m}
		}
		// A counter rarely repeats a value, so downsampling gives it no distribution.
		if !res.HasDistribution(m.From, m.To) || req.hasKind(m, block.KindCounter) || req.hasEstimates(m) {
			continue
		}
		mint, maxt := req.Bounds()
		// A quantile may be off by the rounding of up to 0.5%, which is accepted only if raw samples would be too slow.
		// A threshold scan must be exact, however long it is.
		accurate := maxt-mint > MaxSampleDays*DayMillis
		if req.Threshold != nil {
			accurate = req.thresholdsExact(m)
		}
		aligned, _ := req.isAligned(DayMillis, 0, c.TimeRange)
		// DownsampledOnly means that raw samples have expired. Coarse then widens unaligned ranges to whole days.
		if (aligned && accurate) || c.DownsampledOnly {
			return scan.Range{TimeRange: c.TimeRange, Manifest: m, Distributions: true, Coarse: !aligned}
		}
	}
	return scan.Range{TimeRange: c.TimeRange, Manifest: c.Raw}
}

// thresholdsExact reports whether the distributions in m give the threshold scan the same results as raw samples.
func (req *Request) thresholdsExact(m *block.Manifest) bool {
	shiftsDigits := func(o alias.Alias) bool { // a unit conversion that does more than move the decimal point
		nearestPowerOfTen := math.Pow10(int(math.Round(math.Log10(o.Factor))))
		return m.Kind(o.Name) == block.KindRounded && o.Factor != nearestPowerOfTen
	}
	t := req.Threshold
	// A distribution counts the 1m steps that see each value with a 5m lookback delta, and fits no other subquery.
	// t.Range is the lookback delta of the subquery's selector.
	if t.Steps.Step != downsample.DistributionStep || t.Range != downsample.DistributionLookback {
		return false
	}
	if !req.hasKind(m, block.KindRounded) {
		return true
	}
	// Rounding changes a sum of the values themselves. It leaves a count of steps intact, as long as it moves no value
	// across the threshold.
	sumsValues := !t.ReturnBool && req.Func != "count_over_time"
	return !sumsValues && downsample.SurvivesRounding(t.Number) && !slices.ContainsFunc(req.Aliases, shiftsDigits)
}

// annotateDistributions describes how results from the distributions in m may be inexact.
func (req *Request) annotateDistributions(annos *annotations.Annotations, m *block.Manifest) {
	switch {
	case req.Threshold != nil && !req.thresholdsExact(m):
		annos.Add(fmt.Errorf("%w: raw samples of %s have expired; the result is estimated from daily value distributions, "+
			"which are exact only for 1m steps, a 5m lookback delta and thresholds of up to three significant digits",
			annotations.PromQLInfo, req.Metric))
	case req.Threshold == nil && req.hasKind(m, block.KindRounded):
		annos.Add(fmt.Errorf("%w: daily value distributions of %s are rounded by up to 0.5%%; "+
			"set max_source_resolution=0s to read raw samples", annotations.PromQLInfo, req.Metric))
	}
}
