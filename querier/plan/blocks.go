package plan

import (
	"fmt"
	"slices"

	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/scan"
)

// This file chooses the block that a scan reads in each catalog.Period. A period may have a raw block, and downsampled
// blocks with an aggregate for each interval of their resolution. Aggregates give the exact result if the ranges of the
// query consist of whole intervals; see isAligned. Otherwise the scan reads raw samples. If those have expired, it
// widens the ranges to whole intervals, and the read is called coarse. The time for which no block is chosen makes up
// the merged ranges, where samples from raw blocks and ingesters are merged.

// Periods returns the periods that overlap [mint, maxt] (Unix ms), and that the request might read from one block.
func (req *Request) Periods(all *catalog.Periods, mint, maxt int64) (periods []*catalog.Period) {
	isAllowed := func(m *block.Manifest) bool { return m.Resolution <= req.MaxResolution }
	tr := block.Inclusive(mint, maxt)
	for _, p := range all.Overlapping(tr) {
		if len(p.Ranges) > 0 { // An uncompacted day, whose two-hour ranges with disposable blocks are read in its place.
			periods = append(periods, p.Ranges...)
		} else {
			periods = append(periods, p)
		}
	}
	return slices.DeleteFunc(periods, func(p *catalog.Period) bool {
		return !p.Overlaps(tr) || !slices.ContainsFunc(p.Derived(), isAllowed)
	})
}

// candidates holds the blocks that can answer the scan in a period.
type candidates struct {
	block.TimeRange
	catalog.Choices
}

// read describes the scan to a period.
func (req *Request) read() catalog.Read {
	return catalog.Read{Selectors: req.selectorsByName(), MaxResolution: req.MaxResolution}
}

// candidates returns the candidates of each period. See Plan for clean.
func (req *Request) candidates(periods, clean []*catalog.Period) []candidates {
	all := make([]candidates, len(periods))
	read := req.read()
	for i, p := range periods {
		read.Dirty = !slices.Contains(clean, p)
		all[i] = candidates{TimeRange: p.TimeRange, Choices: p.Choices(read)}
		if all[i].Raw != nil && req.mergesAliasesIn(all[i].Raw) {
			all[i].Raw = nil
		}
		if !req.Inner().Traits().Estimable {
			all[i].Downsampled = slices.DeleteFunc(all[i].Downsampled, req.hasEstimates)
		}
	}
	return all
}

// hasEstimates reports whether the selected series may have estimated aggregates in m.
func (req *Request) hasEstimates(m *block.Manifest) bool {
	return len(m.Estimated) > 0 && slices.ContainsFunc(req.selectorsByName(), m.HasEstimates)
}

// mergesAliasesIn reports whether a block may hold a series under several names. Merging their raw samples takes some
// from the neighboring blocks, which only a merged range reads.
func (req *Request) mergesAliasesIn(m *block.Manifest) bool {
	hasLabel := func(name string) bool { return slices.Contains(m.Labels, name) }
	return len(metricsIn(m, req.metricNames())) > 1 || (req.MergesLabels && req.Spellings.Merges(hasLabel))
}

// DownsampledOnlyRanges returns those of the periods in which matching series may have aggregates but no raw samples.
// It goes by retention rules, not by the metrics that exist, which a restricted request must not learn of.
func (req *Request) DownsampledOnlyRanges(periods []*catalog.Period) (ranges []block.TimeRange) {
	for _, c := range req.candidates(periods, periods) {
		if c.DownsampledOnly {
			ranges = append(ranges, c.TimeRange)
		}
	}
	return ranges
}

// Plan sets req.Ranges by choosing a block for each of Periods. clean lists those in which the ingesters have no new
// samples and no tombstone masks any. Time that gets no block is merged from raw blocks and ingesters. Plan returns
// annotations for any approximations.
func (req *Request) Plan(periods, clean []*catalog.Period) (annos annotations.Annotations) {
	cands := req.candidates(periods, clean)
	selectors := req.Selectors()
	hasHistograms := func(m *block.Manifest) bool { return slices.ContainsFunc(selectors, m.HasHistograms) }
	var downsampledOnly, histograms bool
	for _, c := range cands {
		downsampledOnly = downsampledOnly || c.DownsampledOnly
		histograms = histograms || slices.ContainsFunc(c.Downsampled, hasHistograms)
	}
	req.DownsampledOnly = downsampledOnly

	// All periods are read as the same kind of rows, each at the coarsest resolution that is exact for it. The kinds
	// are aggregates, native histograms, and daily distributions of values (see distribution.go).
	choose := req.chooseAggregates
	if histograms {
		choose = req.chooseHistograms
	} else if chooser := req.distributionChooser(cands); chooser != nil {
		choose = chooser
	}
	var chosen []scan.Range
	for i, c := range cands {
		r := choose(c)
		if slices.Contains(clean, periods[i]) {
			req.Note(c.TimeRange, req.whyNotCoarser(c, r, histograms))
		}
		if r.Manifest != nil {
			chosen = append(chosen, r)
			req.annotate(&annos, r, c)
		}
	}

	// Fall back to raw blocks in all periods. Where c.Raw is nil, appendRange leaves the period to be merged.
	if !downsampledOnly && !req.worthDownsampling(chosen) {
		for _, r := range chosen {
			if !r.IsRaw() {
				req.Note(r.TimeRange, "aggregates cover too little of the scan to be faster")
			}
		}
		chosen = nil
		annos = nil
		for _, c := range cands {
			chosen = append(chosen, scan.Range{TimeRange: c.TimeRange, Manifest: c.Raw})
		}
	}

	req.Ranges = nil
	needsBoundary := slices.ContainsFunc(chosen, func(r scan.Range) bool { return r.Boundary })
	for _, r := range chosen {
		r.Columns = req.columnsFor(r, needsBoundary)
		req.Ranges = appendRange(req.Ranges, r)
	}
	return annos
}

// annotate describes how results from r may be inexact. Package reader adds the annotations for r.Coarse and
// r.Estimated.
func (req *Request) annotate(annos *annotations.Annotations, r scan.Range, c candidates) {
	if c.Outdated {
		annos.Add(fmt.Errorf("%w: raw samples of %s have expired, and some downsampled data predates "+
			"a backfill, a deletion or a change to --deduplication.replica-label; "+
			"set max_source_resolution=0s to read the raw samples that remain",
			annotations.PromQLWarning, block.Selector(req.Matchers)))
	}
	if r.HasHAReplicas(req.ReplicaLabels) {
		annos.Add(fmt.Errorf("%w: raw samples of %s expired before the current replica labels were configured; "+
			"on those days, HA replicas are separate series", annotations.PromQLWarning, block.Selector(req.Matchers)))
	}
	if r.Distributions {
		req.annotateDistributions(annos, r.Manifest)
	}
}

// hasKind reports whether m stores the metric or one of its aliases with the given aggregate kind.
func (req *Request) hasKind(m *block.Manifest, kind block.AggregateKind) bool {
	return slices.ContainsFunc(req.metricNames(), func(name string) bool { return m.Kind(name) == kind })
}

// chooseAggregates returns the coarsest exact resolution. If there is none, it returns the raw block, or the finest
// resolution if raw samples have expired.
func (req *Request) chooseAggregates(c candidates) scan.Range {
	if req.Inner().Traits().Columns == nil {
		return scan.Range{TimeRange: c.TimeRange, Manifest: c.Raw}
	}
	// c.Downsampled is sorted finest first.
	for _, m := range slices.Backward(c.Downsampled) {
		res, ok := downsample.ByWidth(m.Resolution)
		if !ok { // corrupt block: reading it reports the error
			return scan.Range{TimeRange: c.TimeRange, Manifest: m}
		}
		exact, needsBoundary := req.Inner().isAligned(res.Width, res.BoundaryWidth, c.TimeRange)
		estimated := req.hasEstimates(m)
		switch {
		case !exact:
		case !needsBoundary || !estimated:
			return scan.Range{TimeRange: c.TimeRange, Manifest: m, Boundary: needsBoundary, Estimated: estimated}
		// Estimated aggregates have no boundary samples. The reader then leaves out the start of a range at any
		// resolution. But it widens a minimum or maximum by an interval, for which the finest is best.
		case !req.Inner().Traits().Extreme:
			return scan.Range{TimeRange: c.TimeRange, Manifest: m, Coarse: true, Estimated: true}
		}
	}
	if c.DownsampledOnly && len(c.Downsampled) > 0 {
		finest := c.Downsampled[0]
		return scan.Range{TimeRange: c.TimeRange, Manifest: finest, Coarse: true, Estimated: req.hasEstimates(finest)}
	}
	return scan.Range{TimeRange: c.TimeRange, Manifest: c.Raw}
}

// columnsFor returns the sorted aggregate columns that the scan needs from r. needsBoundary indicates that the plan
// reads boundary samples.
func (req *Request) columnsFor(r scan.Range, needsBoundary bool) (columns []encoding.Column) {
	if r.Manifest == nil || r.IsRaw() || r.Histograms {
		return nil
	}
	if !r.Distributions {
		columns = append(columns, req.Inner().Traits().Columns...)
		columns = append(columns, encoding.Count)
	}
	if needsBoundary { // The last boundary sample is stored in the aggregate.
		columns = append(columns, encoding.Last, encoding.LastTime)
	}
	if len(req.Aliases) > 0 || req.MergesLabels || r.Coarse {
		columns = append(columns, ExtentColumns...)
	}
	slices.Sort(columns)
	return slices.Compact(columns)
}

// ExtentColumns lists the aggregate columns that tell when a series had samples. Merging aliases and widening ranges
// need them.
var ExtentColumns = []encoding.Column{encoding.Count, encoding.FirstTime, encoding.LastTime}

// appendRange appends r unless it has no block. It extends the previous range instead if both are adjacent and read the
// same files.
func appendRange(scanRanges []scan.Range, r scan.Range) []scan.Range {
	if r.Manifest == nil {
		return scanRanges
	}
	n := len(scanRanges)
	if n > 0 && scanRanges[n-1].TimeRange.To == r.TimeRange.From && scanRanges[n-1].Coarse == r.Coarse {
		last := &scanRanges[n-1]
		merged := r.Manifest
		if last.Manifest != r.Manifest {
			// Join returns nil unless both are days of one monthly block, with the same retention filters and
			// tombstones.
			merged = last.Join(r.Manifest)
		}
		if merged != nil {
			last.Manifest = merged
			last.TimeRange.To = r.TimeRange.To
			last.Boundary = last.Boundary || r.Boundary
			return scanRanges
		}
	}
	return append(scanRanges, r)
}

// isAligned reports whether all ranges of the window start and end on multiples of width within s, so that aggregates
// of that width give the same results as raw samples. A range may also start up to boundaryWidth earlier. That takes
// boundary samples, the raw samples that downsampling keeps from the end of each interval.
//
// For example, with a width of 1h and steps on the hour, [2h] is two whole intervals. [5m] starts 5m before the end of
// an interval, so it is exact only if boundaryWidth is at least 5m.
func (w *Window) isAligned(width, boundaryWidth int64, s block.TimeRange) (exact, needsBoundary bool) {
	exact = allSteps(w.Steps, w.Offset, s, width, func(end int64) bool { return end%width == 0 })
	if !exact || w.IsInstant() {
		return exact, false
	}
	exact = allSteps(w.Steps, w.Offset+w.Range, s, width, func(start int64) bool {
		rest := downsample.IntervalEnd(start, width) - start
		needsBoundary = needsBoundary || rest > 0
		return rest <= boundaryWidth
	})
	return exact, exact && needsBoundary
}

// allSteps reports whether f holds for each step timestamp, less offset, that falls in s. f may depend only on t modulo
// width, so one check is enough if the step is a multiple of width.
func allSteps(steps Steps, offset int64, s block.TimeRange, width int64, f func(t int64) bool) bool {
	for step := steps.Ceil(s.From + offset); step < steps.Len(); step++ {
		t := steps.At(step) - offset
		if t >= s.To {
			return true
		}
		if !f(t) {
			return false
		}
		if steps.Step%width == 0 {
			return true
		}
	}
	return true
}

// worthDownsampling reports whether downsampled blocks cover more than two thirds of the data's time range. Otherwise
// reading only raw samples is faster, because a mixed read converts each sample to an aggregate.
func (req *Request) worthDownsampling(scanRanges []scan.Range) bool {
	if len(scanRanges) == 0 {
		return false
	}
	mint, maxt := req.Bounds()
	downsampled := int64(0)
	// Assume that up to one day of raw samples follows the last block.
	blocksEnd := scanRanges[len(scanRanges)-1].TimeRange.To
	raw := min(max(0, maxt-blocksEnd), DayMillis)
	for _, r := range scanRanges {
		read := r.Intersect(block.Inclusive(mint, maxt))
		length := read.To - read.From
		if !r.IsRaw() {
			downsampled += length
		} else {
			raw += length
		}
	}
	return downsampled > 2*raw
}

// Granularity returns the smallest interval, in ms, that a downsampled range can distinguish.
func Granularity(r scan.Range) int64 {
	if r.Distributions {
		return DayMillis
	}
	return r.Resolution
}

// chooseHistograms chooses a downsampled block for native histograms. It never chooses a raw block. A result without a
// Manifest leaves the period to be merged. If its raw samples have expired, the querier then warns that it omits them;
// see DownsampledOnlyRanges.
func (req *Request) chooseHistograms(c candidates) scan.Range {
	c.Downsampled = slices.DeleteFunc(slices.Clone(c.Downsampled), func(m *block.Manifest) bool {
		// The kinds in a block without a manifest are unknown. Reading it reports the error.
		return !m.IsRaw() && m.Err() == nil && m.Kind(req.Metric) != block.KindHistogram
	})
	c.Raw = nil
	if len(c.Downsampled) == 0 || len(req.Aliases) > 0 || req.Traits().NeedsAllPoints {
		return scan.Range{}
	}
	r := req.chooseAggregates(c)
	r.Boundary = false
	r.Histograms = true
	return r
}

// MergedRanges returns the closed intervals within [mint, maxt] that ranges do not cover.
func MergedRanges(ranges []scan.Range, mint, maxt int64) (merged [][2]int64) {
	for _, r := range ranges {
		if r.TimeRange.From > mint {
			merged = append(merged, [2]int64{mint, r.TimeRange.From - 1})
		}
		mint = max(mint, r.TimeRange.To)
	}
	if mint <= maxt {
		merged = append(merged, [2]int64{mint, maxt})
	}
	return merged
}
