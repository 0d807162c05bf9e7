package exporter

import (
	"context"
	"fmt"
	"io"
	"maps"
	"math"
	"slices"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/series"
)

// Table configures the export of a flat table, which has one column per label.
type Table struct {
	Format Format
	// Resolution is the width in milliseconds of one of downsample.Resolutions, for a row per series and interval. If
	// it is 0, the table has a row per sample.
	Resolution int64
}

// RunTable writes the selected series to w as one table. Unlike Run, it stops at the first unreadable block. After an
// error, the output is incomplete and must be discarded.
//
// Intervals are left-open, as in PromQL, and are stamped with their end. The time range is widened to whole intervals.
// Memory use depends on the number of series, but not on the length of the time range.
func RunTable(ctx context.Context, cfg Config, table Table, w io.Writer) error {
	return run(ctx, cfg, func(e *exporter) error {
		t := &tableExporter{exporter: e, width: table.Resolution}
		t.samples = sampleRange(block.TimeRange{From: e.From, To: e.To}, t.width)
		days, err := e.days(t.samples)
		if err != nil {
			return err
		}
		if t.schema, err = t.findSchema(ctx, days); err != nil {
			return err
		}
		if t.out, err = table.Format(w, &t.schema); err != nil {
			return err
		}
		const oneAtATime = 1 // Each day completes the last rows of the day before; see tableExporter.held.
		if err := e.forEachDay(ctx, days, oneAtATime, t.exportDay); err != nil {
			return err
		}
		return t.finish()
	})
}

// sampleRange returns the timestamps of the intervals that overlap tr, or tr itself if width is 0. With a width of 10,
// [12, 25) overlaps the intervals (10, 20] and (20, 30], whose timestamps are [11, 31).
func sampleRange(tr block.TimeRange, width int64) block.TimeRange {
	// An interval that only touches tr is left out: [10, 20) gives just (10, 20], whose timestamps are [11, 21).
	if width > 0 && tr.From != math.MinInt64 {
		tr.From = downsample.IntervalEnd(tr.From+1, width) - width + 1
	}
	if width > 0 && tr.To != math.MaxInt64 {
		tr.To = downsample.IntervalEnd(tr.To, width) + 1
	}
	return tr
}

type tableExporter struct {
	*exporter
	width   int64           // See Table.Resolution.
	samples block.TimeRange // See sampleRange.
	schema  schema
	out     tableWriter

	// The last interval of a day includes the sample at midnight, which is stored with the next day. Its row is
	// therefore held back until that day has been read. Both maps are keyed by labels.Bytes.
	held, heldFromLastDay map[string]heldRow

	rows         []row    // Buffer for one series.
	labelValues  []string // Buffer for one series.
	written      int64
	staleMarkers int64
}

type heldRow struct {
	labels labels.Labels
	row
}

// findSchema reads block metadata to find the columns, which both formats need before the first row.
func (t *tableExporter) findSchema(ctx context.Context, days []block.TimeRange) (schema, error) {
	var blocks []*block.Manifest
	for _, day := range days {
		p := t.plan(day, t.width)
		if p.err != nil {
			return schema{}, p.err
		}
		blocks = append(blocks, p.live...)
		// p.live holds the raw blocks. If retention has removed any of their series (nil selects all), some labels may
		// be left only in the downsampled blocks.
		if p.expired(nil) {
			blocks = append(blocks, p.downsampled...)
		}
	}

	names := map[string]bool{}
	hasHistograms := false
	for i, m := range blocks {
		t.progress.Show(fmt.Sprintf("finding labels in %d of %d blocks", i, len(blocks)))
		for _, shard := range m.SplitShards(encoding.AllSeries()) {
			found, err := t.findLabels(ctx, shard, names)
			if err != nil {
				return schema{}, err
			}
			hasHistograms = hasHistograms || found
		}
	}
	for _, name := range t.ReplicaLabels {
		delete(names, name)
	}
	return newSchema(t.width > 0, hasHistograms, slices.Sorted(maps.Keys(names))), nil
}

// findLabels adds the label names of the selected series in the shard m to names.
func (t *tableExporter) findLabels(
	ctx context.Context, m *block.Manifest, names map[string]bool,
) (hasHistograms bool, err error) {
	// A fragment holds the matching series of one metric in one file. All fragments of a shard share its series table,
	// which has a row per label set. rows marks the selected ones.
	var table *scan.SeriesTable
	var rows []bool
	for _, match := range t.Match {
		err := t.reader.EachFragment(ctx, t.Tenant, m, match, t.samples.From, t.samples.MaxTime(), func(f *scan.Fragment) {
			if table == nil {
				table = f.Table
				rows = make([]bool, f.Table.Len())
			}
			hasHistograms = hasHistograms || f.Scale == encoding.ChunkScale
			for _, ref := range f.Series {
				rows[ref.Row] = true
			}
		})
		if err != nil {
			return false, err
		}
	}
	if table == nil {
		return false, nil
	}
	for _, name := range table.Names() {
		has, err := table.HasIn(ctx, name, rows)
		if err != nil {
			return false, err
		}
		if has {
			names[name] = true
		}
	}
	return hasHistograms, nil
}

func (t *tableExporter) exportDay(ctx context.Context, tr block.TimeRange) error {
	p, err := t.reloadAndPlan(ctx, tr, t.width)
	if err != nil {
		return err
	}
	if p.err != nil {
		return p.err
	}
	day := &tableDay{tableExporter: t, sources: p, raw: rawDay{exporter: t.exporter, plan: p.dayPlan}}
	defer day.raw.close()
	t.heldFromLastDay = t.held
	t.held = map[string]heldRow{}
	for _, metric := range t.selectedMetrics(slices.Concat(p.live, p.downsampled)...) {
		if err := day.exportMetric(ctx, metric); err != nil {
			return err
		}
	}
	// add has taken the held rows of the series that continue on this day. The rest are complete as they are.
	return t.writeHeld(t.heldFromLastDay)
}

// add accepts the rows of a series for one day, in time order and at the table's resolution or a finer one.
// There must be at least one.
func (t *tableExporter) add(ls labels.Labels, key string, rows []row) error {
	if t.width == 0 {
		return t.write(ls, rows)
	}
	if previous, ok := t.heldFromLastDay[key]; ok {
		delete(t.heldFromLastDay, key)
		rows = slices.Insert(rows, 0, previous.row)
	}
	rows = aggregate(rows, t.width)
	if last := rows[len(rows)-1]; last.time%dayMillis == 0 {
		t.held[key] = heldRow{labels: ls, row: last}
		rows = rows[:len(rows)-1]
	}
	return t.write(ls, rows)
}

func (t *tableExporter) writeHeld(held map[string]heldRow) error {
	byLabels := func(a, b heldRow) int { return labels.Compare(a.labels, b.labels) }
	for _, h := range slices.SortedFunc(maps.Values(held), byLabels) {
		if err := t.write(h.labels, []row{h.row}); err != nil {
			return err
		}
	}
	return nil
}

func (t *tableExporter) write(ls labels.Labels, rows []row) error {
	var ok bool
	t.labelValues, ok = t.schema.project(t.labelValues, ls, rows)
	if !ok {
		return fmt.Errorf("series %s was added to the bucket during the export and needs another column; "+
			"run the export again", ls)
	}
	t.written += int64(len(rows))
	return t.out.write(ls.Get(model.MetricNameLabel), t.labelValues, rows)
}

// finish completes the table and prints the report.
func (t *tableExporter) finish() error {
	if err := t.writeHeld(t.held); err != nil {
		return err
	}
	if t.written == 0 && len(t.expiredDays) > 0 {
		return series.Errorf(series.Invalid, "nothing to export: %s", t.describeExpired())
	}
	if err := t.out.close(); err != nil {
		return err
	}
	t.printf("exported %s from tenant %s", cliutil.Plural(int(t.written), "row"), t.Tenant)
	for i, name := range t.schema.labels {
		if column := t.schema.labelColumns[i]; column != name {
			t.printf("label %s is in column %s", name, column)
		}
	}
	if t.staleMarkers > 0 && t.width == 0 {
		t.printf("skipped: %s", cliutil.Plural(int(t.staleMarkers), "stale marker"))
	}
	t.reportOmissions()
	return nil
}
