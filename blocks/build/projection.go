package build

import (
	"errors"
	"io"
	"io/fs"
	"math"
	"os"
	"slices"

	"github.com/prometheus/prometheus/model/value"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/blocks/states"
	"github.com/varvedb/varve/pkg/alias"
)

// The [encoding.Projection] of a period is derived from its 5m aggregates as they are written, whether those are new or
// copied. The last sample of an interval is what an instant selector returns at its end, and the running states add up
// the aggregates so far. See docs/design/downsampling.md.

// minProjectedSeries returns the number of series in a period from which a metric is projected. A sharded block
// projects all of its metrics, because its shards are written independently and must agree.
func minProjectedSeries(tr block.TimeRange) int {
	if tr == block.UTCDays.Base(tr.From) { // A two-hour range.
		return 250 // As pods come and go, the same fleet has several times as many series in a day.
	}
	return 1000
}

// isProjected reports whether the block with the given header may get a projection.
func isProjected(m *block.Manifest, shards, labelSets int) bool {
	if len(m.Estimated) > 0 { // Queries take the values of a projection for exact.
		return false
	}
	return m.Resolution == encoding.InstantInterval && IsWorthProjecting(m.TimeRange(), shards, labelSets)
}

// IsWorthProjecting reports whether a period of the given size may have a metric that gets a projection.
func IsWorthProjecting(tr block.TimeRange, shards, labelSets int) bool {
	return block.UTCDays.IsPeriod(tr) && (shards > 1 || labelSets >= minProjectedSeries(tr))
}

// floatMetrics returns the sorted names of the metrics that have no native histograms in any of the blocks.
func floatMetrics(blocks ...Block) (names []string) {
	var histograms []string
	for _, b := range blocks {
		names = source.Union(names, b.MetricNames())
		histograms = source.Union(histograms, b.HistogramMetrics())
	}
	return slices.DeleteFunc(names, func(name string) bool { return block.Contains(histograms, name) })
}

// projector writes the projection of a shard. Its methods do nothing if it is nil.
type projector struct {
	*file
	encoder   *encoding.ProjectionWriter
	states    *states.Builder
	from      int64 // Start of the block, in Unix ms.
	minSeries int
	aliased   []string // The metrics to which minSeries does not apply; sorted.
	series    int      // Number of series added for the current metric.
}

// beginProjection sets w.projector if the block gets a projection. It must follow the series table. metrics are the
// sorted float metrics of all shards.
func (w *writer) beginProjection(metrics []string) error {
	if len(metrics) == 0 || !isProjected(w.manifest, int(w.out.shard.Count), w.manifest.LabelSets) {
		return nil
	}
	f, err := w.create()
	if err != nil {
		return err
	}
	f.metrics = slices.Clone(metrics)
	w.projector = &projector{
		file:    f,
		encoder: encoding.NewProjectionWriter(f),
		states:  states.NewBuilder(w.manifest.From, w.manifest.To),
		from:    w.manifest.From,
	}
	if w.out.shard.Count == 1 {
		w.projector.minSeries = minProjectedSeries(w.manifest.TimeRange())
		w.projector.aliased = aliasedMetrics(metrics)
	}
	return nil
}

// aliasedMetrics returns those of the sorted metrics that have a built-in alias among them. A query needs projections
// of all names of a metric, even if only one node sends the new one.
func aliasedMetrics(metrics []string) (aliased []string) {
	table := alias.NewTable(alias.DCGM())
	isStored := func(a alias.Alias) bool { return block.Contains(metrics, a.Name) }
	for _, metric := range metrics {
		if slices.ContainsFunc(table.Aliases(metric), isStored) {
			aliased = append(aliased, metric)
		}
	}
	return aliased
}

// add adds the series in a row of the series table.
func (p *projector) add(row uint32, s states.Series) {
	if p == nil || s.Len() == 0 {
		return
	}
	if p.states.IsFull() {
		p.endPart()
	}
	p.series++
	p.encoder.AddSeries(row)
	p.states.Add(s)
	for i, end := range s.Columns[encoding.Time] {
		// The row of a sample at exactly p.from is stamped downsample.MidnightOffset later, and so becomes instant 0.
		instant := int((end - p.from) / encoding.InstantInterval)
		// After instant 0, a series that is stale simply has no value.
		switch {
		case s.Columns[encoding.Stale][i] == 0:
			p.encoder.AddValue(instant, encoding.Float(s.Columns[encoding.Last][i], s.Scale))
		case instant == 0:
			// The previous period also has a value for this instant, which the stale marker must override.
			p.encoder.AddValue(instant, math.Float64frombits(value.StaleNaN))
		}
	}
}

// addBuilt adds the series that a builder has just downsampled.
func (p *projector) addBuilt(row uint32, b *downsample.Builder) {
	p.add(row, states.Series{Aggregates: &b.Aggregates, Boundary: &b.Boundary, BoundaryWidth: b.BoundaryWidth})
}

// addCopied adds a series whose rows are copied from another 5m block.
func (p *projector) addCopied(row uint32, buffers []*rowBuffer) {
	if p == nil {
		return
	}
	res, _ := downsample.ByWidth(encoding.InstantInterval)
	s := states.Series{
		Aggregates: &downsample.Aggregates{}, Boundary: &downsample.Samples{}, BoundaryWidth: res.BoundaryWidth,
	}
	// In one day, a series has aggregates of a single kind, and its boundary samples have the same scale.
	for _, buf := range buffers {
		switch {
		case len(buf.columns[0]) == 0:
		case buf.kind.RowType == encoding.AggregateRows:
			s.Scale = buf.kind.Scale
			for i, c := range buf.kind.Columns() {
				s.Columns[c] = buf.columns[i]
			}
		case buf.kind.RowType == encoding.SampleRows:
			*s.Boundary = downsample.Samples{Times: buf.columns[0], Values: buf.columns[1], Scale: buf.kind.Scale}
		}
	}
	p.add(row, s)
}

func (p *projector) endPart() {
	p.encoder.EndPart(p.states.Finish())
	p.states.Reset()
}

// exclude keeps the projection from listing a metric.
func (p *projector) exclude(metric string) {
	if p == nil {
		return
	}
	if i, ok := slices.BinarySearch(p.metrics, metric); ok {
		p.metrics = slices.Delete(p.metrics, i, i+1)
	}
}

// endMetric writes the series that have been added, or discards them if the metric is not to be projected.
func (p *projector) endMetric(metric string) {
	if p == nil {
		return
	}
	if p.series < p.minSeries && !block.Contains(p.aliased, metric) {
		p.exclude(metric)
	}
	if block.Contains(p.metrics, metric) {
		p.endPart()
		p.encoder.End(metric)
	} else {
		p.states.Reset()
		p.encoder.Discard()
	}
	p.series = 0
}

// finishProjection adds the projection to the manifest, unless it has no metrics.
func (w *writer) finishProjection() error {
	p := w.projector
	if p == nil || len(p.metrics) == 0 {
		return nil
	}
	if err := p.encoder.Close(); err != nil {
		return err
	}
	verify := func(r io.ReaderAt, size int64) error {
		_, err := encoding.OpenProjection(r, size)
		return err
	}
	desc, err := w.seal(p.file, w.fileDir(block.ProjectionTable, ""), block.ProjectionExt, verify)
	if err != nil {
		return err
	}
	desc.Metrics = block.NewMetricSet(p.metrics...)
	w.manifest.Projection = desc
	return w.notify(desc)
}

func removeIfExists(name string) error {
	if err := os.Remove(name); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}
