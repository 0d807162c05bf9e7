package importer

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/admin/importer/thanos"
	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/mapped"
	"github.com/varvedb/varve/pkg/outofrange"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
)

// Where Thanos has no raw samples left, its downsampled blocks become estimated aggregates; see
// block.Manifest.Estimated. One commit adds three blocks to the day: one for each resolution, and an empty raw block
// which records that those series have no raw samples. The day then looks as if retention had removed them. If the day
// has other blocks, the compactor combines the aggregates as it does after any backfill.

// importDownsampled imports the series that the tenant lacks from the downsampled blocks of a day.
func (im *importer) importDownsampled(
	ctx context.Context, d dayPlan, opened []*openBlock, dir string,
) (_ outcome, err error) {
	if im.awaitsDeletion(d) {
		im.mu.Lock()
		defer im.mu.Unlock()
		im.postponed++
		return outcome{}, nil
	}
	in := im.newInput(d, opened)
	space := mapped.NewSpace(dir)
	defer space.Close(&err)
	if ok, err := im.checkRetention(ctx, space, d, &in); !ok || err != nil {
		return outcome{}, err
	}
	in.Sources = block.WithExemptions(in.Sources, im.overriddenDeletions(d)...)
	stored, err := im.countStored(ctx, space, d)
	if err != nil {
		return outcome{}, fmt.Errorf("count the tenant's samples of %s: %w", cliutil.Day(d.from), err)
	}
	inputs := cliutil.Plural(len(opened), "downsampled block")
	im.showProgress(fmt.Sprintf("converting %s (%s)", cliutil.Day(d.from), inputs))

	resolutions := d.resolutions(im.ReplicaLabels)
	var blocks []*block.Manifest
	var estimators []*estimator
	for _, res := range downsample.Resolutions {
		isTooCoarse := func(o *openBlock) bool { return resolutions[o.site] > res.Width }
		e := im.newEstimator(d, slices.DeleteFunc(slices.Clone(opened), isTooCoarse), res, stored)
		m, err := e.write(ctx, in, dir)
		if err != nil {
			return outcome{}, blameInput(err)
		}
		blocks = append(blocks, m)
		estimators = append(estimators, e)
	}

	// Only the coarsest resolution has all series.
	coarsest, e := blocks[len(blocks)-1], estimators[len(estimators)-1]
	im.addSkipped(e.skipped)
	if coarsest.Samples == 0 {
		return outcome{}, nil
	}
	raw, err := build.Write(ctx, build.Output{Dir: dir}, build.Input{From: d.from, To: d.to, Sources: in.Sources})
	if err != nil {
		return outcome{}, err
	}
	blocks = append(blocks, raw)
	metrics := metricSelector(coarsest.MetricNames(), im.periods.At(d.timeRange()))
	for _, s := range slices.Sorted(maps.Keys(e.sites)) {
		markEstimated(blocks, slices.Concat(e.sites[s], metrics), resolutions[s])
	}

	result := outcome{samples: coarsest.Samples, series: coarsest.Series}
	for _, m := range blocks {
		if err := im.uploadFiles(ctx, dir, m); err != nil {
			return outcome{}, err
		}
		result.bytes += m.Bytes()
	}
	return result, im.publish(ctx, blocks...)
}

// awaitsDeletion reports whether a deletion that can still be undone masks blocks of the day. The compactor would not
// combine those with imported blocks during the undo window, and queries would return only one or the other.
func (im *importer) awaitsDeletion(d dayPlan) bool {
	received := im.periods.At(d.timeRange()).Received
	return slices.ContainsFunc(im.active, func(t *block.Tombstone) bool {
		return t.State == block.TombstonePending && slices.ContainsFunc(received, t.Masks)
	})
}

// markEstimated records in the blocks of a day that some series have estimated aggregates from the given resolution on,
// and that finer blocks lack those series.
func markEstimated(blocks []*block.Manifest, selector block.Selector, resolution int64) {
	filters := []block.Filter{{{Series: selector, Hidden: true}}}
	for _, m := range blocks {
		if m.Resolution < resolution {
			m.PartiallyExpired = block.UnionFilters(m.PartiallyExpired, filters)
		} else {
			m.Estimated = block.UnionFilters(m.Estimated, filters)
		}
	}
}

// countStored counts the samples that the tenant has of a day, in raw blocks or in aggregates.
func (im *importer) countStored(ctx context.Context, space *mapped.Space, d dayPlan) (scan.SampleCounts, error) {
	day := im.periods.At(d.timeRange())
	blocks := day.Coarsest().Complete()
	if !day.HasAggregates(day.Coarsest()) { // Otherwise the raw blocks add nothing, and take much longer to read.
		blocks = append(blocks, day.Received...)
	}
	blocks = block.AttachTombstones(blocks, im.active)
	return im.newReader().CountSamples(ctx, space, im.Tenant, blocks, im.ReplicaLabels, nil)
}

// estimator writes one resolution of a day.
type estimator struct {
	request        thanos.Request
	resolution     downsample.Resolution
	replicaLabels  []string
	keepOutOfRange bool
	inputs         []*openBlock // The blocks of the sites that have the resolution.
	stored         scan.SampleCounts

	// sites has, for each site with imported series, the external labels that all of those series have.
	sites   map[site]block.Selector
	skipped skippedAggregates
}

// skippedAggregates describes what an import has left out of downsampled blocks.
type skippedAggregates struct {
	stored     int // Series that the tenant already has.
	invalid    int // Windows with impossible GPU readings.
	histograms seriesTally
}

func (im *importer) newEstimator(
	d dayPlan, inputs []*openBlock, res downsample.Resolution, stored scan.SampleCounts,
) *estimator {
	return &estimator{
		request:        thanos.Request{TimeRange: d.timeRange(), Width: res.Width},
		resolution:     res,
		replicaLabels:  im.ReplicaLabels,
		keepOutOfRange: im.KeepOutOfRange,
		inputs:         inputs,
		stored:         stored,
		sites:          map[site]block.Selector{},
	}
}

func (e *estimator) write(ctx context.Context, in build.Input, dir string) (*block.Manifest, error) {
	in.TSDBBlocks = views(e.inputs)
	in.ReplicaLabels = e.replicaLabels
	return build.PlanEstimated(in, e.resolution, e.estimate).Write(ctx, build.Output{Dir: dir})
}

// estimate is a build.EstimateFunc. Of an HA pair, it takes the replica with the most samples.
func (e *estimator) estimate(s build.ForeignSeries) (*downsample.Aggregates, error) {
	req := e.request
	req.Metric = s.Labels.Get(model.MetricNameLabel)
	if !e.keepOutOfRange {
		req.Valid = outofrange.ForMetric(req.Metric)
	}
	var best thanos.Result
	for i, chunks := range s.Replicas {
		r, err := thanos.Estimate(req, chunks)
		if errors.Is(err, thanos.ErrHistograms) {
			e.skipped.histograms.add(s.Labels)
			return nil, nil
		}
		if err != nil {
			return nil, fmt.Errorf("series %s: %w", s.Labels, err)
		}
		if i == 0 || r.Samples > best.Samples {
			best = r
		}
	}

	if best.Samples > 0 && e.isStored(s.Labels, best.Summaries) {
		e.skipped.stored++
		return nil, nil
	}
	e.skipped.invalid += best.Invalid
	if best.Samples == 0 {
		return nil, nil
	}
	e.addToSite(s.Labels, e.inputs[s.Block])
	return downsample.FromSummaries(best.Summaries, req.Width), nil
}

// isStored reports whether the tenant has most of the samples in the summaries. A few more samples are no reason to
// turn exact data into estimates.
func (e *estimator) isStored(ls labels.Labels, summaries []downsample.Summary) bool {
	stored, ok := e.stored.Of(ls)
	var inSource scan.HourlyCounts
	for _, s := range summaries {
		inSource.Add(s.LastTime, int64(s.Count))
	}
	return ok && stored.HasMostOf(inSource)
}

// addToSite records that a series of a block is imported.
func (e *estimator) addToSite(ls labels.Labels, o *openBlock) {
	common, ok := e.sites[o.site]
	if !ok {
		common = equalityMatchers(labels.NewBuilder(o.view.labels()).Del(e.replicaLabels...).Labels())
	}
	// A series may have a value of its own for a label of Config.Labels.
	e.sites[o.site] = slices.DeleteFunc(common, func(m *labels.Matcher) bool { return !m.Matches(ls.Get(m.Name)) })
}

func equalityMatchers(ls labels.Labels) (matchers block.Selector) {
	ls.Range(func(l labels.Label) {
		matchers = append(matchers, labels.MustNewMatcher(labels.MatchEqual, l.Name, l.Value))
	})
	return matchers
}

// maxListedMetrics bounds the size of the filters in a manifest.
const maxListedMetrics = 500

// metricSelector selects at least the imported metrics. If that takes a short list, it excludes the other metrics of
// the day, so that queries and rules go on reading their raw samples and exact aggregates.
func metricSelector(imported []string, day *catalog.Period) block.Selector {
	var others []string
	for _, m := range slices.Concat(day.Received, day.Downsampled()) {
		if !isEstimated(m) {
			others = source.Union(others, m.MetricNames())
		}
	}
	others = slices.DeleteFunc(others, func(name string) bool { return block.Contains(imported, name) })
	switch {
	case len(others) == 0:
		return nil
	case len(imported) <= maxListedMetrics:
		return block.Selector(rules.Named(imported...))
	case len(others) <= maxListedMetrics:
		return block.Selector{labels.MustNewMatcher(labels.MatchNotRegexp, model.MetricNameLabel, series.AnyOf(others))}
	}
	return nil
}

// addSkipped adds what was skipped of a day to the report.
func (im *importer) addSkipped(s skippedAggregates) {
	im.mu.Lock()
	defer im.mu.Unlock()
	im.skipped.stored += s.stored
	im.skipped.invalid += s.invalid
	if s.histograms.n > im.skipped.histograms.n {
		im.skipped.histograms = s.histograms
	}
}
