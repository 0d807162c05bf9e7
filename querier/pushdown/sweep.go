package leaves

import (
	"math"
	"slices"

	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/blocks/days"
	levels "github.com/varvedb/varve/blocks/downsample"
	columns "github.com/varvedb/varve/blocks/encoding"
)

// For a sum of sums, or the greatest of the greatest, it does not matter which series a window belongs to. Such leaves
// sweep through a file and add each window to its group. A year of 10,000 GPUs has five million series with few windows
// each, and to put these series together takes longer than to read them.

// swept are these functions: the aggregation around each, and the column that it reads.
var swept = map[string]struct {
	around parser.ItemType
	column columns.Column
}{
	"sum_over_time":   {parser.SUM, columns.Sum},
	"count_over_time": {parser.SUM, columns.Count},
	"min_over_time":   {parser.MIN, columns.Min},
	"max_over_time":   {parser.MAX, columns.Max},
}

// sweeps tells whether all leaves can do so: each window lies in one range as a whole, or in none.
func (e *evaluation) sweeps() bool {
	for _, l := range e.Leaves {
		of, ok := swept[l.function()]
		if !ok || l.Aggregation == nil || l.Aggregation.Op != of.around || l.inner != nil || l.comparison != nil ||
			l.window > l.Grid.Step && l.Grid.steps() > 1 {
			return false
		}
	}
	bySeries := func(p days.Piece) bool { return p.Edges || p.Coarse || p.Twins }
	return len(e.Others) == 0 && !slices.ContainsFunc(e.Pieces, bySeries)
}

// sweptAtOnce is about how many rows are read at one time. They stay in the processor's cache.
const sweptAtOnce = 2048

// sweep adds the windows of some stretches of one source to their groups.
func (w *worker) sweep(all []stretch) error {
	groups := make([]*group, len(w.results))
	for len(all) > 0 {
		for i, r := range w.results {
			var err error
			if groups[i], err = w.group(r, all[0]); err != nil {
				return err
			}
		}
		run, n := all[0], 1
		for n < len(all) && run.N < sweptAtOnce && all[n].First == run.First+int64(run.N) && w.alike(run, all[n].Row) {
			run.N, n = run.N+all[n].N, n+1
		}
		if err := w.sweepRun(run, groups); err != nil {
			return err
		}
		all = all[n:]
	}
	return nil
}

// alike tells whether it is sure that the series of a row of the table has the same groups as that of a stretch.
func (w *worker) alike(s stretch, row uint32) bool {
	for _, r := range w.results {
		for _, c := range r.named[s.Source] {
			if c.Of[s.Row] != c.Of[row] {
				return false
			}
		}
	}
	return true
}

// sweepRun adds rows of several series to a group of each leaf.
func (w *worker) sweepRun(run stretch, groups []*group) error {
	run.Inside = true // its times are in no order, and are looked at here
	w.windows.reset(w.e.columns)
	if err := w.cursor(run).Windows(run, w.mint, w.maxt, &w.windows.Windows); err != nil {
		return err
	}
	first, last := w.e.sources[run.Source].Bounds(w.mint, w.maxt)
	for i, n := range w.windows.Of[columns.Impossible] {
		if t := w.windows.Of[columns.Time][i]; t >= first && t <= last {
			w.impossible += n
		}
	}
	for i, r := range w.results {
		w.steps = r.fold(&w.windows.Windows, first, last, w.steps[:0])
		if err := w.hold(groups[i].add(w.steps, r.operation)); err != nil {
			return err
		}
	}
	return w.ctx.Err()
}

// fold appends one value for all rows that follow each other and lie in the same range. Only rows with times from first
// to last count.
func (l *Leaf) fold(w *levels.Windows, first, last int64, to []stepValue) []stepValue {
	of, steps, unit := swept[l.function()], l.Grid.steps(), 1.
	if of.column.Amount() {
		unit = math.Pow10(w.Scale)
	}
	times := w.Of[columns.Time]
	counts, values := w.Of[columns.Count][:len(times)], w.Of[of.column][:len(times)]
	for i := 0; i < len(times); {
		step := l.Grid.first(levels.End(times[i]) + l.offset)
		end := l.Grid.at(step) - l.offset
		low, high := max(first, levels.End(end-l.window)+levels.Midnight+1), min(last, levels.End(end)+levels.Midnight)
		if step >= steps || counts[i] == 0 || times[i] < low || times[i] > high {
			i++
			continue
		}
		v := float64(values[i])
		for i++; i < len(times) && uint64(times[i]-low) <= uint64(high-low); i++ {
			switch next := float64(values[i]); {
			case of.around == parser.SUM:
				v += next
			case counts[i] > 0 && (next > v) == (of.around == parser.MAX):
				v = next
			}
		}
		to = append(to, stepValue{step, v / unit})
	}
	return to
}
