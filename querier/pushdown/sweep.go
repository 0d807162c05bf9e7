package pushdown

import (
	"math"
	"slices"

	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/querier/plan"
)

// A sum of sums or a max of maxes does not depend on which series an aggregate belongs to. Such scans "sweep" each
// file: they read it sequentially and add rows straight to their groups. A year of 10,000 GPUs has five million short
// series, and assembling them costs more than reading them.

// sweepFuncs maps each eligible function to its required aggregation and the column it reads.
var sweepFuncs = map[string]struct {
	op     parser.ItemType
	column encoding.Column
}{
	"sum_over_time":   {parser.SUM, encoding.Sum},
	"count_over_time": {parser.SUM, encoding.Count},
	"min_over_time":   {parser.MIN, encoding.Min},
	"max_over_time":   {parser.MAX, encoding.Max},
}

// canSweep reports whether all scans are eligible. Each aggregate must fall entirely within one step's range, or in
// none.
func (e *evaluation) canSweep() bool {
	for _, sc := range e.Scans {
		fn, ok := sweepFuncs[sc.FuncName()]
		if !ok || sc.Aggregation == nil || sc.Aggregation.Op != fn.op || sc.Inner != nil || sc.Comparison != nil ||
			sc.Range > sc.Steps.Step && sc.Steps.Len() > 1 {
			return false
		}
	}
	bySeries := func(p scan.Range) bool { return p.Boundary || p.Coarse || p.HAReplicas }
	return len(e.Aliases) == 0 && !slices.ContainsFunc(e.Ranges, bySeries)
}

// sweepBatchRows is the approximate batch size, chosen to fit in the CPU cache.
const sweepBatchRows = 2048

// sweep adds row ranges from a single source to their groups.
func (w *worker) sweep(rows []rowRange) error {
	groups := make([]*group, len(w.results))
	for len(rows) > 0 {
		for i, r := range w.results {
			var err error
			if groups[i], err = w.group(r, rows[0]); err != nil {
				return err
			}
		}
		run, n := rows[0], 1
		for n < len(rows) && run.N < sweepBatchRows && rows[n].First == run.First+int64(run.N) &&
			w.sameGroups(run, rows[n].Row) {
			run.N, n = run.N+rows[n].N, n+1
		}
		if err := w.sweepRun(run, groups); err != nil {
			return err
		}
		rows = rows[n:]
	}
	return nil
}

// sameGroups reports whether a series table row is known to belong to the same groups as s.
func (w *worker) sameGroups(s rowRange, row uint32) bool {
	for _, r := range w.results {
		for _, c := range r.labelColumns[s.Source] {
			if c.Indexes[s.Row] != c.Indexes[row] {
				return false
			}
		}
	}
	return true
}

// sweepRun adds the contiguous rows of several series to one group per scan.
func (w *worker) sweepRun(run rowRange, groups []*group) error {
	run.Inside = true // read every row: timestamps are unsorted across series, so they are filtered below
	w.aggregates.reset(w.e.columns)
	if err := w.cursor(run).Aggregates(run, w.mint, w.maxt, &w.aggregates.Aggregates); err != nil {
		return err
	}
	first, last := w.e.sources[run.Source].Bounds(w.mint, w.maxt)
	for i, n := range w.aggregates.Columns[encoding.OutOfRange] {
		if t := w.aggregates.Columns[encoding.Time][i]; t >= first && t <= last {
			w.outOfRange += n
		}
	}
	for i, r := range w.results {
		w.steps = fold(r.Scan, &w.aggregates.Aggregates, first, last, w.steps[:0])
		if err := w.reserve(groups[i].add(w.steps, r.operation)); err != nil {
			return err
		}
	}
	return w.ctx.Err()
}

// fold appends one value for each sequence of rows in the same step, ignoring rows outside [first, last].
func fold(sc *plan.Scan, w *downsample.Aggregates, first, last int64, dst []stepValue) []stepValue {
	fn, steps, unit := sweepFuncs[sc.FuncName()], sc.Steps.Len(), 1.
	if fn.column.IsScaled() {
		unit = math.Pow10(w.Scale)
	}
	times := w.Columns[encoding.Time]
	counts, values := w.Columns[encoding.Count][:len(times)], w.Columns[fn.column][:len(times)]
	for i := 0; i < len(times); {
		step := sc.Steps.Ceil(downsample.RowEnd(times[i]) + sc.Offset)
		end := sc.Steps.At(step) - sc.Offset
		low := max(first, downsample.RowEnd(end-sc.Range)+downsample.MidnightOffset+1)
		high := min(last, downsample.RowEnd(end)+downsample.MidnightOffset)
		if step >= steps || counts[i] == 0 || times[i] < low || times[i] > high {
			i++
			continue
		}
		v := float64(values[i])
		for i++; i < len(times) && uint64(times[i]-low) <= uint64(high-low); i++ {
			switch next := float64(values[i]); {
			case fn.op == parser.SUM:
				v += next
			case counts[i] > 0 && (next > v) == (fn.op == parser.MAX):
				v = next
			}
		}
		dst = append(dst, stepValue{step, v / unit})
	}
	return dst
}
