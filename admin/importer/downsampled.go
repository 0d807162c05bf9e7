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
	"github.com/varvedb/varve/pkg/outofrange"
	"github.com/varvedb/varve/pkg/rules"
)

// Where Thanos has no raw samples left, its downsampled blocks become estimated aggregates; see
// block.Manifest.Estimated. One commit adds three blocks to the day: one for each resolution, and an empty raw block
// which records that those series have no raw samples. The day then looks as if retention had removed them. If the day
// has other blocks, the compactor combines the aggregates as it does after any backfill.

// importDownsampled imports the series of a day's downsampled blocks that the tenant lacks. inputs are d.blocks, opened.
func (im *importer) importDownsampled(ctx context.Context, d dayPlan, inputs []*openBlock, dir string) (outcome, error) {
	in := im.newInput(d, inputs)
	if ok, err := im.checkRetention(ctx, d, &in); !ok || err != nil {
		return outcome{}, err
	}
	in.Sources = append(in.Sources, im.overriddenDeletions(d)...)
	stored, err := im.countStored(ctx, d)
	if err != nil {
		return outcome{}, fmt.Errorf("count the tenant's samples of %s: %w", cliutil.Day(d.from), err)
	}
	im.showProgress(fmt.Sprintf("converting %s (%s)", cliutil.Day(d.from), cliutil.Plural(len(inputs), "downsampled block")))

	var blocks []*block.Manifest
	var e *estimator // In the end, that of the coarsest resolution, which has all series.
	for _, res := range downsample.Resolutions {
		e = im.newEstimator(d, inputs, res, stored)
		m, err := e.write(ctx, in, dir)
		if err != nil {
			return outcome{}, blameInput(err)
		}
		blocks = append(blocks, m)
	}
	im.addOmissions(d, e.omitted)
	coarsest := blocks[len(blocks)-1]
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
		filter := block.Filter{{Series: slices.Concat(e.sites[s], metrics), Hidden: true}}
		for _, m := range blocks {
			if m.Resolution < d.resolutionOf(s, im.ReplicaLabels) {
				m.PartiallyExpired = block.UnionFilters(m.PartiallyExpired, []block.Filter{filter})
			} else {
				m.Estimated = block.UnionFilters(m.Estimated, []block.Filter{filter})
			}
		}
	}
	result := outcome{samples: coarsest.Samples, series: coarsest.Series}
	for _, m := range blocks {
		result.bytes += m.Bytes()
	}
	return result, im.publishTogether(ctx, dir, blocks)
}

// countStored counts the samples that the tenant has of a day, in raw blocks or in aggregates.
func (im *importer) countStored(ctx context.Context, d dayPlan) (scan.SampleCounts, error) {
	day := im.periods.At(d.timeRange())
	blocks := day.Coarsest().Complete()
	if !day.HasAggregates(day.Coarsest()) { // Otherwise the raw blocks add nothing, and take much longer to read.
		blocks = append(blocks, day.Received...)
	}
	return im.newReader().CountSamples(ctx, im.Tenant, block.AttachTombstones(blocks, im.active), im.ReplicaLabels, nil)
}

// estimator writes one resolution of a day.
type estimator struct {
	request        thanos.Request
	resolution     downsample.Resolution
	replicaLabels  []string
	keepOutOfRange bool
	inputs         []*openBlock // Those of the sites that have the resolution.
	stored         scan.SampleCounts

	// sites has, for each site with imported series, the external labels that all of those series have.
	sites   map[site]block.Selector
	omitted omittedAggregates
}

// omittedAggregates describes what an import has left out of downsampled blocks.
type omittedAggregates struct {
	stored     int         // Series that the tenant already has.
	overlapped seriesTally // Series of which the tenant and the source each have time that the other lacks.
	invalid    int         // Windows with impossible GPU readings.
	histograms seriesTally
}

func (im *importer) newEstimator(
	d dayPlan, inputs []*openBlock, res downsample.Resolution, stored scan.SampleCounts,
) *estimator {
	isTooCoarse := func(o *openBlock) bool {
		return d.resolutionOf(o.source.site(im.ReplicaLabels), im.ReplicaLabels) > res.Width
	}
	return &estimator{
		request:        thanos.Request{TimeRange: d.timeRange(), Width: res.Width},
		resolution:     res,
		replicaLabels:  im.ReplicaLabels,
		keepOutOfRange: im.KeepOutOfRange,
		inputs:         slices.DeleteFunc(slices.Clone(inputs), isTooCoarse),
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
			e.omitted.histograms.add(s.Labels)
			return nil, nil
		}
		if err != nil {
			return nil, fmt.Errorf("series %s: %w", s.Labels, err)
		}
		if i == 0 || r.Samples > best.Samples {
			best = r
		}
	}

	if best.Samples > 0 && e.prefersStored(s.Labels, best.Summaries) {
		return nil, nil
	}
	e.omitted.invalid += best.Invalid
	if best.Samples == 0 {
		return nil, nil
	}
	e.addToSite(s.Labels, e.inputs[s.Block])
	return downsample.FromSummaries(best.Summaries, req.Width), nil
}

// prefersStored reports whether the tenant is better off with what it has of a series than with the summaries.
func (e *estimator) prefersStored(ls labels.Labels, summaries []downsample.Summary) bool {
	stored, ok := e.stored.Of(ls)
	if !ok {
		return false
	}
	var inSource scan.HourlyCounts
	for _, s := range summaries {
		inSource.Add(s.LastTime, int64(s.Count))
	}
	if stored.Covers(inSource) { // A few more samples are no reason to replace exact data with estimates.
		e.omitted.stored++
		return true
	}
	if !inSource.Covers(stored) {
		e.omitted.overlapped.add(ls)
	}
	return stored.Total() >= inSource.Total()
}

// addToSite records that a series of a block is imported.
func (e *estimator) addToSite(ls labels.Labels, o *openBlock) {
	s := o.source.site(e.replicaLabels)
	common, ok := e.sites[s]
	if !ok {
		common = equalityMatchers(labels.NewBuilder(o.view.labels()).Del(e.replicaLabels...).Labels())
	}
	// A series may have a value of its own for a label of Config.Labels.
	e.sites[s] = slices.DeleteFunc(common, func(m *labels.Matcher) bool { return !m.Matches(ls.Get(m.Name)) })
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
		if len(m.Estimated) == 0 {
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
		return block.Selector{labels.MustNewMatcher(labels.MatchNotRegexp, model.MetricNameLabel, rules.AnyOf(others))}
	}
	return nil
}

// publishTogether uploads the blocks of a day, and adds them in one commit.
func (im *importer) publishTogether(ctx context.Context, dir string, blocks []*block.Manifest) error {
	if err := im.Catalog.Create(ctx, im.Tenant); err != nil {
		return err
	}
	for _, m := range blocks {
		if err := im.uploadFiles(ctx, dir, m); err != nil {
			return err
		}
		if err := im.Catalog.UploadManifest(ctx, im.Tenant, m); err != nil {
			return err
		}
	}
	_, err := im.Catalog.Add(ctx, im.Tenant, blocks, catalog.Because(catalog.KindImport, cliutil.Day(blocks[0].From)))
	return err
}

// addOmissions adds those of a day to the report.
func (im *importer) addOmissions(d dayPlan, o omittedAggregates) {
	im.mu.Lock()
	defer im.mu.Unlock()
	im.omitted.stored += o.stored
	im.omitted.invalid += o.invalid
	if o.overlapped.n > 0 {
		im.warnings = append(im.warnings, cliutil.Day(d.from)+": "+o.overlapped.describe(
			"for which the tenant and the source each have hours that the other lacks")+
			"; only the aggregates with more samples are kept")
	}
	if o.histograms.n > im.omitted.histograms.n {
		im.omitted.histograms = o.histograms
	}
}
