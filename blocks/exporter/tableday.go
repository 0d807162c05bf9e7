package exporter

import (
	"context"
	"slices"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/source"
)

// tableDay reads the rows of one day. Each series comes entirely from one block, so that no sample counts twice.
type tableDay struct {
	*tableExporter
	sources
	raw  rawDay
	done map[string]bool // The series of the current metric that have been exported, by labels.Bytes.
}

func (d *tableDay) exportMetric(ctx context.Context, metric string) error {
	d.done = map[string]bool{}
	all := func(labels.Labels) bool { return true }
	if m := d.precomputed(metric); m != nil {
		return d.exportDownsampled(ctx, []*block.Manifest{m}, metric, all)
	}
	if !d.expired(block.MetricSelector(metric)) {
		return d.exportRaw(ctx, metric)
	}
	// Raw samples that arrived after their series had expired are incomplete, so the aggregates take precedence.
	if err := d.exportDownsampled(ctx, d.downsampled, metric, d.hidden); err != nil {
		return err
	}
	if err := d.exportRaw(ctx, metric); err != nil {
		return err
	}
	return d.exportDownsampled(ctx, d.downsampled, metric, all)
}

// exportSeries exports the rows that read appends, unless the series has been exported already.
func (d *tableDay) exportSeries(ls labels.Labels, read func([]row) ([]row, error)) (err error) {
	key := string(ls.Bytes(nil))
	if d.done[key] {
		return nil
	}
	if d.rows, err = read(d.rows[:0]); err != nil || len(d.rows) == 0 {
		return err
	}
	d.done[key] = true
	d.countSamples(d.rows)
	return d.add(ls, key, d.rows)
}

func (d *tableDay) countSamples(rows []row) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for i := range rows {
		d.exportedSamples += max(1, rows[i].count)
	}
}

func (d *tableDay) exportRaw(ctx context.Context, metric string) error {
	var it chunkenc.Iterator
	return d.raw.eachSeries(ctx, metric, func(s outputSeries) error {
		return d.exportSeries(s.labels, func(rows []row) ([]row, error) {
			it = s.Iterator(it)
			for kind := it.Next(); kind != chunkenc.ValNone; kind = it.Next() {
				var p downsample.Point
				if kind == chunkenc.ValFloat {
					p.T, p.F = it.At()
				} else {
					p.T, p.H = it.AtFloatHistogram(&histogram.FloatHistogram{})
				}
				rows = d.appendPoint(rows, p)
			}
			return rows, it.Err()
		})
	})
}

func (d *tableDay) appendPoint(rows []row, p downsample.Point) []row {
	switch {
	case p.T < d.samples.From || p.T >= d.samples.To:
		return rows
	case value.IsStaleNaN(p.F) || p.H != nil && value.IsStaleNaN(p.H.Sum):
		d.staleMarkers++
		return rows
	case p.H != nil:
		return append(rows, row{time: p.T, histogram: p.H})
	}
	return append(rows, row{time: p.T, count: 1, sum: p.F, min: p.F, max: p.F, first: p.F, last: p.F})
}

// aggregateColumns are the stored columns that a row is made of, sorted.
var aggregateColumns = slices.Sorted(slices.Values([]encoding.Column{
	encoding.Count, encoding.Sum, encoding.Min, encoding.Max, encoding.First, encoding.Last, encoding.ResetCorrection,
}))

// exportDownsampled exports the selected series of a metric that satisfy keep, each from the first block that has it.
func (d *tableDay) exportDownsampled(
	ctx context.Context, blocks []*block.Manifest, metric string, keep func(labels.Labels) bool,
) error {
	for _, m := range blocks {
		ranges := []scan.Range{{TimeRange: m.TimeRange(), Manifest: m, Columns: aggregateColumns, Histograms: true}}
		for _, match := range d.Match {
			matchers := append(block.MetricSelector(metric), match...)
			found, err := d.reader.Fragments(ctx, d.Tenant, matchers, ranges, d.samples.From, d.samples.To-1, true)
			for i := 0; err == nil && i < len(found); i++ {
				err = d.exportFragment(ctx, found[i], keep)
			}
			if err != nil {
				return err
			}
		}
	}
	return nil
}

func (d *tableDay) exportFragment(ctx context.Context, frag *scan.Fragment, keep func(labels.Labels) bool) error {
	sets, err := frag.Table.LabelSets(ctx)
	if err != nil {
		return err
	}
	cursor := frag.Cursor(ctx)
	defer cursor.Close()
	scratch, builder := labels.NewScratchBuilder(32), labels.NewBuilder(labels.EmptyLabels())
	read := d.readAggregates
	if frag.Scale == encoding.ChunkScale {
		read = d.readHistograms
	}
	for _, rr := range frag.Series {
		builder.Reset(sets.Labels(&scratch, frag.Metric, rr.Row))
		if ls := builder.Del(d.ReplicaLabels...).Labels(); keep(ls) {
			if err := d.exportSeries(ls, func(rows []row) ([]row, error) { return read(cursor, rr, rows) }); err != nil {
				return err
			}
		}
	}
	return ctx.Err()
}

func (d *tableDay) readAggregates(cursor *scan.Cursor, rr source.Ref, rows []row) ([]row, error) {
	var aggs downsample.Aggregates
	if err := cursor.Aggregates(rr, d.samples.From, d.samples.To-1, &aggs); err != nil {
		return nil, err
	}
	for i, t := range aggs.Columns[encoding.Time] {
		at := func(c encoding.Column) float64 { return encoding.Float(aggs.Columns[c][i], aggs.Scale) }
		end, count := downsample.RowEnd(t), aggs.Columns[encoding.Count][i]
		if count > 0 && end >= d.samples.From && end < d.samples.To {
			rows = append(rows, row{
				time: end, count: count, sum: at(encoding.Sum), min: at(encoding.Min), max: at(encoding.Max),
				first: at(encoding.First), last: at(encoding.Last), resetCorrection: at(encoding.ResetCorrection),
			})
		}
	}
	return rows, nil
}

// readHistograms relies on downsampling to keep every float and the last histogram of each interval.
func (d *tableDay) readHistograms(cursor *scan.Cursor, rr source.Ref, rows []row) ([]row, error) {
	points, err := cursor.Histograms(rr, nil)
	for _, p := range points {
		rows = d.appendPoint(rows, p)
	}
	return rows, err
}
