package exporter

import (
	"context"
	"slices"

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

// exportMetric exports each series of a metric from its best source; see sources in plan.go.
func (d *tableDay) exportMetric(ctx context.Context, metric string) error {
	d.done = map[string]bool{}
	all := func(labels.Labels) bool { return true }
	if m := d.precomputed(metric); m != nil {
		return d.exportDownsampled(ctx, []*block.Manifest{m}, metric, all)
	}
	if !d.expired(block.MetricSelector(metric)) {
		return d.exportRaw(ctx, metric)
	}
	// The first of three passes to have a series wins; see d.done. Series that retention has removed from a raw block
	// (d.hidden) come from aggregates, because raw samples that arrived later are incomplete. Raw samples come next,
	// and then the aggregates of any series that is left.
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
		// count covers only floats, so it is 0 in the row of a native histogram.
		d.exportedSamples += max(1, rows[i].count)
	}
}

func (d *tableDay) exportRaw(ctx context.Context, metric string) error {
	var it chunkenc.Iterator
	var points []downsample.Point
	return d.raw.eachSeries(ctx, metric, func(s outputSeries) error {
		return d.exportSeries(s.labels, func(rows []row) (_ []row, err error) {
			it = s.Iterator(it)
			points, err = downsample.AppendPoints(points[:0], it, d.samples.From, d.samples.MaxTime())
			return d.appendPoints(rows, points), err
		})
	})
}

func (d *tableDay) appendPoints(rows []row, points []downsample.Point) []row {
	for _, p := range points {
		switch {
		case p.T < d.samples.From || p.T >= d.samples.To:
		case value.IsStaleNaN(p.F):
			d.staleMarkers++
		case p.H != nil:
			rows = append(rows, row{time: p.T, histogram: p.H})
		default:
			rows = append(rows, row{time: p.T, count: 1, sum: p.F, min: p.F, max: p.F, first: p.F, last: p.F})
		}
	}
	return rows
}

// aggregateColumns are the stored columns that a row is made of, sorted.
var aggregateColumns = slices.Sorted(slices.Values([]encoding.Column{
	encoding.Count, encoding.Sum, encoding.Min, encoding.Max, encoding.First, encoding.Last, encoding.ResetCorrection,
}))

// exportDownsampled exports the selected series of a metric that satisfy keep, each from the first block that has it.
func (d *tableDay) exportDownsampled(
	ctx context.Context, blocks []*block.Manifest, metric string, keep func(labels.Labels) bool,
) error {
	builder := labels.NewBuilder(labels.EmptyLabels())
	export := func(ls labels.Labels, cursor *scan.Cursor, ref source.Ref) error {
		builder.Reset(ls)
		ls = builder.Del(d.ReplicaLabels...).Labels()
		if !keep(ls) {
			return nil
		}
		return d.exportSeries(ls, func(rows []row) ([]row, error) {
			if cursor.HasHistograms() { // Downsampling keeps every float and the last histogram of each interval.
				points, err := cursor.Histograms(ref, nil)
				return d.appendPoints(rows, points), err
			}
			return d.readAggregates(cursor, ref, rows)
		})
	}
	for _, m := range blocks {
		ranges := []scan.Range{{TimeRange: m.TimeRange(), Manifest: m, Columns: aggregateColumns, Histograms: true}}
		for _, match := range d.Match {
			matchers := append(block.MetricSelector(metric), match...)
			err := d.reader.EachSeries(ctx, d.Tenant, matchers, ranges, d.samples.From, d.samples.MaxTime(), export)
			if err != nil {
				return err
			}
		}
	}
	return nil
}

func (d *tableDay) readAggregates(cursor *scan.Cursor, rr source.Ref, rows []row) ([]row, error) {
	var aggs downsample.Aggregates
	if err := cursor.Aggregates(rr, d.samples.From, d.samples.MaxTime(), &aggs); err != nil {
		return nil, err
	}
	for i, t := range aggs.Columns[encoding.Time] {
		at := func(c encoding.Column) float64 { return encoding.Float(aggs.Columns[c][i], aggs.Scale) }
		// The sample at the day's first midnight has a row of its own. It gets the same end as the last row of the day
		// before, and tableExporter.add merges the two.
		end := downsample.RowEnd(t)
		count := aggs.Columns[encoding.Count][i]
		// An interval with only a stale marker has the count 0.
		if count > 0 && end >= d.samples.From && end < d.samples.To {
			rows = append(rows, row{
				time: end, count: count, sum: at(encoding.Sum), min: at(encoding.Min), max: at(encoding.Max),
				first: at(encoding.First), last: at(encoding.Last), resetCorrection: at(encoding.ResetCorrection),
			})
		}
	}
	return rows, nil
}
