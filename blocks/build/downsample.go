package build

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/states"
)

// PlanDownsample plans a downsampled version of a raw block, with the same sources, shards and deduplication state.
// previous lists earlier versions at this resolution; if some of a metric's series have expired, they tell whether it
// is a counter or histogram.
func PlanDownsample(b Block, res downsample.Resolution, previous ...*block.Manifest) *Plan {
	p := &Plan{Shards: b.NumShards(), header: downsampledHeader(b, res)}
	// This runs once per shard. A part is the manifest of that one shard.
	p.write = func(ctx context.Context, out Output) (*block.Manifest, error) {
		opts := downsampleOptions{projected: floatMetrics(b), previous: previous}
		return writeDownsampled(ctx, out, newRawBlockInput(b, out.shard), p.newPart(), opts)
	}
	return p
}

// PlanWithoutAggregates is like PlanDownsample, but the block has only its projection. If no metric is projected, as at
// 1h, the block is empty, and records only that its resolution has been skipped. See [block.Manifest.Partial].
func PlanWithoutAggregates(b Block, res downsample.Resolution) *Plan {
	p := &Plan{Shards: b.NumShards(), header: downsampledHeader(b, res)}
	p.header.OmittedBytes = max(1, b.AggregateBytes(res.Width)) // Only a positive size marks the block as partial.
	p.write = func(ctx context.Context, out Output) (*block.Manifest, error) {
		projected, err := metricsToProject(ctx, b, p.header)
		if err != nil {
			return nil, err
		}
		read := b
		read.Manifest = b.OnlyMetrics(projected)
		opts := downsampleOptions{projectionOnly: true, projected: projected}
		return writeDownsampled(ctx, out, newRawBlockInput(read, out.shard), p.newPart(), opts)
	}
	return p
}

// PlanProjection plans a disposable 5m block that has a projection of a base range, but no aggregates.
// See [encoding.Projection] and [block.Ranges].
func PlanProjection(b Block) *Plan {
	res, _ := downsample.ByWidth(encoding.InstantInterval)
	p := PlanWithoutAggregates(b, res)
	p.header.Disposable = true
	return p
}

// downsampledHeader returns what a downsampled block takes over from its raw block.
func downsampledHeader(b Block, res downsample.Resolution) *block.Manifest {
	return &block.Manifest{
		Version:              block.Version,
		From:                 b.From,
		To:                   b.To,
		Resolution:           res.Width,
		Sources:              b.Sources,
		NextSources:          b.NextSources,
		Labels:               b.Labels,
		RemovedReplicaLabels: b.RemovedReplicaLabels,
		SingleReplicaLabels:  b.SingleReplicaLabels,
		Expired:              b.Expired,
		PartiallyExpired:     b.PartiallyExpired,
		Shard:                block.Shard{MixedMetrics: b.MixedMetrics},
	}
}

// metricsToProject returns the sorted metrics of a raw block that the block with the given header may project. It reads
// no samples, so that the many small metrics of a block cost next to nothing.
func metricsToProject(ctx context.Context, b Block, header *block.Manifest) (projected []string, _ error) {
	if !isProjected(header, b.NumShards(), b.LabelSets) {
		return nil, nil
	}
	metrics := floatMetrics(b)
	if b.NumShards() > 1 { // See minProjectedSeries.
		return metrics, nil
	}

	// A series that is in several files counts more than once. The projector has the last word.
	numSeries := map[string]int{}
	count := func(frag *scan.Fragment) { numSeries[frag.Metric] += len(frag.Series) }
	if err := b.Reader.EachFragment(ctx, b.Tenant, b.Manifest, nil, b.From, b.MaxTime(), count); err != nil {
		return nil, err
	}
	aliased := aliasedMetrics(metrics)
	for _, metric := range metrics {
		if numSeries[metric] >= minProjectedSeries(b.TimeRange()) || block.Contains(aliased, metric) {
			projected = append(projected, metric)
		}
	}
	return projected, nil
}

// downsampleInput supplies the raw samples to downsample.
type downsampleInput interface {
	writeTable(ctx context.Context, w *writer) error
	MetricNames() []string
	// blocks returns the Parquet blocks that the samples are read from.
	blocks() []Block
	// eachSeries calls f for each series of a metric in ID order. f must not retain the samples. If the metric has
	// native histograms, eachSeries returns false without calling f.
	eachSeries(ctx context.Context, metric string, f samplesFunc) (bool, error)
	// eachHistogram is like eachSeries for a metric with native histograms.
	eachHistogram(ctx context.Context, metric string, f pointsFunc) error
}

// samplesFunc and pointsFunc receive the ID, series table row and data of one series.
type (
	samplesFunc = func(id encoding.ID, row uint32, s *downsample.Samples) error
	pointsFunc  = func(id encoding.ID, row uint32, points []downsample.Point) error
)

type downsampleOptions struct {
	projectionOnly bool              // No metric gets aggregates.
	projected      []string          // See writer.beginProjection.
	previous       []*block.Manifest // See PlanDownsample.
}

// writeDownsampled writes the part described by m and fills in the rest of m.
func writeDownsampled(
	ctx context.Context, out Output, src downsampleInput, m *block.Manifest, opts downsampleOptions,
) (_ *block.Manifest, err error) {
	res, _ := downsample.ByWidth(m.Resolution)
	m.Version = block.Version
	m.Kinds = map[string]block.AggregateKind{}

	w := newWriter(out, m, Input{From: m.From, To: m.To, Blocks: src.blocks()})
	defer func() { err = errors.Join(err, corruptIfPanicked(recover()), w.close()) }()
	defer w.space.Close(&err)
	if err := src.writeTable(ctx, w); err != nil {
		return nil, fmt.Errorf("write series table: %w", err)
	}
	if err := w.beginProjection(opts.projected); err != nil {
		return nil, err
	}

	d := &downsampleWriter{
		writer:            w,
		downsampleOptions: opts,
		src:               src,
		res:               res,
		builder:           downsample.Builder{Resolution: res, From: m.From, To: m.To},
	}
	if opts.projectionOnly { // The boundary samples are not stored as rows, so the resolution does not limit their width.
		d.builder.BoundaryWidth = states.MaxBoundaryWidth
	}
	return m, w.writeAll(ctx, src.MetricNames(), d.writeMetric)
}

// rawBlockInput is the downsampleInput for one shard of a raw block.
type rawBlockInput struct {
	Block
	series  *scan.MetricReader
	samples downsample.Samples // Reused for each series.
	// histograms lists the metrics with native histograms in any shard, because all must store them in the same way.
	histograms []string
}

// newRawBlockInput reads a shard, which must be one of those in which whole is stored.
func newRawBlockInput(whole Block, shard encoding.Shard) *rawBlockInput {
	b := whole.shards(shard)[0]
	return &rawBlockInput{
		Block:      b,
		series:     b.Reader.Metrics(b.Tenant, b.Manifest, b.From, b.MaxTime()),
		histograms: whole.HistogramMetrics(),
	}
}

func (b *rawBlockInput) blocks() []Block { return []Block{b.Block} }

// writeTable copies the raw block's series table, so that row numbers stay valid.
func (b *rawBlockInput) writeTable(ctx context.Context, w *writer) error {
	b.series.Space = w.space
	if len(b.Data) == 0 {
		return w.encodeTable(nil, nil, nil)
	}
	table := b.SeriesTable
	w.manifest.LabelSets = b.LabelSets
	src := io.NewSectionReader(b.Reader.Open(ctx, b.Tenant, table), 0, table.Bytes)
	write := func(dst io.Writer) error {
		_, err := io.Copy(dst, src)
		return err
	}
	verify := func(r io.ReaderAt, _ int64) error { return table.VerifyMetadata(r) }
	return w.writeTableFile(write, verify)
}

// each selects a metric, and calls f with the index, ID and series table row of each series.
func (b *rawBlockInput) each(ctx context.Context, metric string, f func(int, encoding.ID, uint32) error) error {
	if err := b.series.Select(ctx, metric); err != nil {
		return err
	}
	for i := range b.series.Len() {
		id, row := b.series.At(i)
		if err := f(i, id, row); err != nil {
			return err
		}
		if err := ctx.Err(); err != nil {
			return err
		}
	}
	return nil
}

func (b *rawBlockInput) eachSeries(ctx context.Context, metric string, f samplesFunc) (bool, error) {
	if block.Contains(b.histograms, metric) {
		return false, nil
	}
	return true, b.each(ctx, metric, func(i int, id encoding.ID, row uint32) error {
		if err := b.series.Samples(i, &b.samples); err != nil {
			return err
		}
		return f(id, row, &b.samples)
	})
}

func (b *rawBlockInput) eachHistogram(ctx context.Context, metric string, f pointsFunc) error {
	var points []downsample.Point
	return b.each(ctx, metric, func(i int, id encoding.ID, row uint32) (err error) {
		it := replicas.Merge(b.series.Chunks(i), b.From, b.MaxTime()).Iterator(nil)
		if points, err = downsample.AppendPoints(points[:0], it, b.From, b.MaxTime()); err != nil {
			return err
		}
		return f(id, row, points)
	})
}

// downsampleWriter computes the aggregates of one shard, and writes them metric by metric.
type downsampleWriter struct {
	*writer
	downsampleOptions
	src     downsampleInput
	res     downsample.Resolution
	builder downsample.Builder
	isGauge bool // The current metric is a gauge, so it never uses the monotonic schema.
}

// writeMetric reads a metric twice: first to find out how it behaves, then to downsample it.
func (w *downsampleWriter) writeMetric(ctx context.Context, metric string) error {
	if w.projectionOnly {
		return w.project(ctx, metric)
	}
	var profile downsample.Profile
	onlyFloats, err := w.src.eachSeries(ctx, metric, func(_ encoding.ID, _ uint32, s *downsample.Samples) error {
		profile.Add(s)
		return nil
	})
	if err != nil {
		return err
	}

	// If some series have expired, the remaining ones may misrepresent the metric's kind, and PlanRewrite will combine
	// them with the old aggregates of the others. A histogram therefore stays one, and no metric becomes a counter.
	someExpired := len(w.manifest.Missing(block.MetricSelector(metric))) > 0
	hadKind := func(kind block.AggregateKind) bool {
		return slices.ContainsFunc(w.previous, func(old *block.Manifest) bool { return old.Kind(metric) == kind })
	}
	if !onlyFloats || (someExpired && hadKind(block.KindHistogram)) {
		return w.writeHistograms(ctx, metric)
	}
	w.builder.IsCounter = profile.IsCounter() && (!someExpired || hadKind(block.KindCounter))
	if w.builder.IsCounter && w.res.HasDistribution(w.manifest.From, w.manifest.To) {
		// Readers must know that this metric lacks the distribution that the others have.
		w.manifest.Kinds[metric] = block.KindCounter
	}
	w.isGauge = profile.IsGauge()

	sections := sectionWriter{w: w.writer, metric: metric}
	_, err = w.src.eachSeries(ctx, metric, func(id encoding.ID, row uint32, s *downsample.Samples) error {
		profile.NormalizeScale(s)
		return w.writeSeries(&sections, id, row, s)
	})
	return errors.Join(err, sections.end())
}

// project adds a metric to the projection without storing its aggregates.
func (w *downsampleWriter) project(ctx context.Context, metric string) error {
	_, err := w.src.eachSeries(ctx, metric, func(_ encoding.ID, row uint32, s *downsample.Samples) error {
		w.aggregate(s)
		w.projector.addBuilt(row, &w.builder)
		return nil
	})
	return err
}

// aggregate runs w.builder on a series, which it may convert to floats.
func (w *downsampleWriter) aggregate(s *downsample.Samples) {
	if !w.builder.Build(s) { // A decimal sum might overflow.
		downsample.ToFloats(s.Values, s.Scale)
		s.Scale = encoding.FloatScale
		w.builder.Build(s)
	}
}

func (w *downsampleWriter) writeHistograms(ctx context.Context, metric string) error {
	w.manifest.Kinds[metric] = block.KindHistogram
	sections := sectionWriter{w: w.writer, metric: metric}
	err := w.src.eachHistogram(ctx, metric, func(id encoding.ID, row uint32, points []downsample.Point) error {
		kept, err := w.res.DownsampleHistograms(points)
		if err != nil {
			return err
		}
		return sections.writePoints(id, row, kept)
	})
	return errors.Join(err, sections.end())
}

func (w *downsampleWriter) writeSeries(
	sections *sectionWriter, id encoding.ID, row uint32, s *downsample.Samples,
) error {
	w.aggregate(s)
	w.manifest.Samples += int64(len(s.Values))
	b := &w.builder
	w.projector.addBuilt(row, b)
	if b.Distribution.Rounded {
		w.manifest.Kinds[sections.metric] = block.KindRounded
	}
	// A series has three kinds of rows: an aggregate per interval, boundary samples, and a value distribution for
	// quantiles. See docs/design/downsampling.md.
	// The monotonic schema omits the columns that can be derived, but needs a data file of its own. A gauge's series
	// stay in the ordinary file even if some of them happen never to decrease.
	monotonic := !w.isGauge && b.Aggregates.Monotonic()
	aggKind := encoding.Kind{Scale: s.Scale, RowType: encoding.AggregateRows, Monotonic: monotonic}
	boundaryKind := encoding.Kind{Scale: s.Scale}
	distributionKind := encoding.Kind{Scale: s.Scale, RowType: encoding.DistributionRows}
	return errors.Join(
		sections.writeRows(aggKind, id, row, b.Aggregates.Project(aggKind.Columns())...),
		sections.writeRows(boundaryKind, id, row, b.Boundary.Times, b.Boundary.Values),
		sections.writeRows(distributionKind, id, row, b.Distribution.Columns()...),
	)
}
