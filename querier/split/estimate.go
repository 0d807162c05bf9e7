package split

import (
	"slices"
	"sort"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/querier/plan"
)

// Load is work that is spread evenly over the time [From, To), in Unix ms. Its unit is the cost of reading one sample
// from a compacted block.
type Load struct {
	From, To int64
	Samples  float64
}

// Work is an estimate of what a scan reads.
type Work struct {
	plan.Request // with the blocks that the scan would read if no samples were backfilled or deleted
	Loads        []Load
	// Recent is the part of the loads that is in ingesters. Most of it is a cost per series, which each piece of a query
	// would pay again if that were cut by time.
	Recent float64
	// Annotated is set if the result may have annotations about its accuracy, which depend on the query's range.
	// The query is then not cut by time, because its pieces would report something else.
	Annotated bool
}

// Total returns the sum of the loads.
func (w Work) Total() (samples float64) {
	for _, l := range w.Loads {
		samples += l.Samples
	}
	return samples
}

// Assumptions about what manifests do not record.
const (
	defaultInterval  = 30_000        // between scrapes, in ms
	aggregateCost    = 6             // of one aggregate, in samples
	seriesCost       = 150           // of finding a series among aggregates, of which churn leaves it only a few
	projectedCost    = 0.5           // of one step of a projection, for each label set of its day
	windowCost       = 2.5           // the same for a range function
	uncompactedCost  = 4             // of one sample that must be merged, counting each of its copies
	recentSeriesCost = 400           // of fetching a series from an ingester, apart from its samples
	headRange        = 3 * 3_600_000 // the most that ingesters hold beyond the newest block, in ms
	selectivity      = 0.25          // fraction of the series that have a given label value
)

// Estimate estimates the work of a scan in the bucket, from manifests alone. vectorized is set if the scan would read
// the projections that exist.
func Estimate(req plan.Request, all *catalog.Periods, vectorized bool) Work {
	w := Work{Request: req}
	aliases := req.Aliases
	mint, maxt := req.Bounds()
	var periods []*catalog.Period
	// Planned blocks are deduplicated, so a scan that keeps HA replicas apart merges raw blocks instead.
	if !req.KeepsReplicas {
		periods = req.Periods(all, mint, maxt)
	}
	if !plan.HasAliases(aliases, periods) {
		w.Aliases = nil
	}
	if len(periods) > 0 {
		// Plan sets w.Ranges. All periods are assumed to be clean (without samples or deletions that their blocks lack),
		// because finding out would take a call to the ingesters.
		annos := w.Plan(periods, periods)
		omitted := func(r block.TimeRange) bool { return w.blockFor(r) == nil }
		omitsDays := w.DownsampledOnly && slices.ContainsFunc(w.DownsampledOnlyRanges(periods), omitted)
		coarse := slices.ContainsFunc(w.Ranges, func(r scan.Range) bool { return r.Coarse })
		w.Annotated = omitsDays || coarse || len(annos) > 0 || len(w.RetentionAnnotations(aliases)) > 0
	}

	share := w.share(all, aliases)
	interval := scrapeInterval(all)
	add := func(r block.TimeRange, samplesPerMilli float64) {
		if r = r.Intersect(block.Inclusive(mint, maxt)); r.From < r.To {
			w.Loads = append(w.Loads, Load{From: r.From, To: r.To, Samples: samplesPerMilli * float64(r.To-r.From)})
		}
	}
	stepCost := projectedCost
	if !req.IsInstant() {
		stepCost = windowCost
	}
	for _, p := range periods {
		m := w.blockFor(p.TimeRange)
		if m == nil {
			continue
		}
		cost := share * costPerMilli(m.WholeBlock(), interval)
		if vectorized {
			if projection := w.Projection(p); projection != nil {
				// LabelSets counts all metrics, so it overestimates a small one.
				cost = min(cost, stepCost*float64(projection.LabelSets)/float64(req.Steps.Step))
			}
		}
		add(p.TimeRange, cost)
	}
	for _, m := range all.Raw() {
		if m.To > mint && m.From <= maxt && w.blockFor(m.TimeRange()) == nil {
			add(m.TimeRange(), share*costPerMilli(m, interval)*uncompactedCost)
		}
	}
	return w
}

// RecentRange returns the time range that the scan is expected to read from ingesters, which may be empty. now is in
// Unix ms.
func (w *Work) RecentRange(all *catalog.Periods, now int64) block.TimeRange {
	mint, maxt := w.Bounds()
	r := block.Inclusive(mint, min(maxt, now))
	r.From = max(r.From, r.To-headRange)
	for _, m := range all.Raw() {
		r.From = max(r.From, m.To)
	}
	return r
}

// AddRecent adds the work of reading series from ingesters, in a time range that is not empty.
func (w *Work) AddRecent(r block.TimeRange, series int) {
	w.Recent = float64(series) * (recentSeriesCost + float64(r.To-r.From)/defaultInterval)
	w.Loads = append(w.Loads, Load{From: r.From, To: r.To, Samples: w.Recent})
}

// blockFor returns the compacted block that the scan reads for the start of r, or nil.
func (w *Work) blockFor(r block.TimeRange) *block.Manifest {
	mint, _ := w.Bounds()
	t := max(r.From, mint)
	i := sort.Search(len(w.Ranges), func(i int) bool { return w.Ranges[i].TimeRange.To > t })
	if i == len(w.Ranges) || w.Ranges[i].TimeRange.From > t {
		return nil
	}
	return w.Ranges[i].Manifest
}

// scrapeInterval estimates the time between a series' samples, in ms, from the newest daily block. Series churn makes
// it too long, because the formula assumes that each series lasts all day, so it is capped at five minutes.
func scrapeInterval(all *catalog.Periods) float64 {
	for _, p := range slices.Backward(all.All()) {
		m := p.Deduplicated.Block
		if m != nil && m.To-m.From == plan.DayMillis && m.Samples > 0 {
			return min(float64(plan.DayMillis)*float64(m.Series)/float64(m.Samples), 10*defaultInterval)
		}
	}
	return defaultInterval
}

// costPerMilli returns the cost of reading all series of a block for 1 ms, given the scrape interval in ms.
func costPerMilli(m *block.Manifest, interval float64) float64 {
	cost := float64(m.Samples)
	if !m.IsRaw() {
		// Samples counts the raw samples that the block represents, of which each aggregate covers Resolution/interval.
		cost = cost*aggregateCost*interval/float64(m.Resolution) + seriesCost*float64(m.Series)
	}
	length := m.To - m.From
	// A monthly block spans its whole month, but may have only some of the days.
	if len(m.Days) > 0 {
		length = int64(len(m.Days)) * plan.DayMillis
	}
	return cost / float64(length)
}

// share returns the fraction of all samples that the scan selects, judging by the newest raw block that starts by the
// end of the scan, or else by the last block that it reads.
func (w *Work) share(all *catalog.Periods, aliases []alias.Alias) float64 {
	_, maxt := w.Bounds()
	var last *block.Manifest
	if len(w.Ranges) > 0 {
		last = w.Ranges[len(w.Ranges)-1].Manifest
	}
	for _, m := range all.Raw() { // Only raw blocks know their large metrics.
		if m.From <= maxt && m.Samples > 0 {
			last = m
		}
	}
	if last == nil {
		return 0
	}
	share := metricShare(last.WholeBlock(), w.Matchers)
	for _, a := range aliases {
		share += metricShare(last.WholeBlock(), block.MetricSelector(a.Name))
	}
	for _, m := range w.Matchers {
		if m.Name != model.MetricNameLabel && m.Type == labels.MatchEqual {
			share *= selectivity
		}
	}
	return share
}

// metricShare returns the fraction of a block's samples that belong to the metrics that match.
func metricShare(m *block.Manifest, matchers []*labels.Matcher) (share float64) {
	var names []string
	for _, f := range m.Data {
		names = append(names, f.MatchingMetrics(matchers)...)
	}
	if len(names) == 0 || m.Samples == 0 {
		return 0
	}

	// The manifest counts the samples of large metrics only. Assume that the other metrics share the rest evenly.
	rest := m.Samples
	for _, n := range m.LargeMetrics {
		rest -= n
	}
	average := int64(-1) // computed on first use
	for _, name := range source.Union(names) {
		samples := m.LargeMetrics[name]
		if samples == 0 {
			if average < 0 {
				average = rest / int64(max(1, len(m.MetricNames())-len(m.LargeMetrics)))
			}
			samples = average
		}
		share += float64(samples) / float64(m.Samples)
	}
	return share
}
