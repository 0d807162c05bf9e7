package pushdown

import (
	"cmp"
	"slices"

	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
)

// aggregates holds one series' aggregates in time order. Each raw sample becomes an aggregate of its own.
type aggregates struct {
	downsample.Aggregates
	starts   []int64            // exclusive interval starts, Unix ms
	boundary downsample.Samples // raw samples kept from the end of each interval
	active   []encoding.Column  // the columns in use
}

func (a *aggregates) reset(active []encoding.Column) {
	a.Scale, a.Columns[encoding.Time] = encoding.FloatScale, a.Columns[encoding.Time][:0]
	for _, c := range a.active {
		a.Columns[c] = a.Columns[c][:0]
	}
	a.starts, a.active = a.starts[:0], active
	a.boundary.Times, a.boundary.Values = a.boundary.Times[:0], a.boundary.Values[:0]
}

// addSamples appends raw samples and returns how many it excluded as out of range. A staleness marker becomes an empty,
// stale aggregate.
func (a *aggregates) addSamples(s *downsample.Samples, validRange downsample.ValidRange) (outOfRange int) {
	start := a.Len()
	a.Columns[encoding.Time] = append(a.Columns[encoding.Time], s.Times...)
	for _, t := range s.Times {
		a.starts = append(a.starts, t-1)
	}
	for _, c := range a.active {
		dst := a.Columns[c]
		switch c {
		case encoding.Sum, encoding.First, encoding.Last, encoding.Min, encoding.Max:
			dst = append(dst, s.Values...)
		case encoding.FirstTime, encoding.LastTime:
			dst = append(dst, s.Times...)
		default:
			dst = append(dst, make([]int64, len(s.Times))...)
		}
		a.Columns[c] = dst
	}
	allowed := validRange.Predicate(s.Scale)
	for i, v := range s.Values {
		marker := downsample.IsStale(v, s.Scale)
		if !marker && allowed(v) {
			a.Columns[encoding.Count][start+i] = 1
			continue
		}
		for _, c := range a.active {
			if a.Columns[c][start+i] = 0; marker && c == encoding.Stale {
				a.Columns[c][start+i] = 1
			}
		}
		if !marker {
			outOfRange++
		}
	}
	a.MergeTail(start, s.Scale, a.active)
	return outOfRange
}

// setBounds computes the intervals of newly appended aggregates. A sample exactly at midnight is stored with the day
// that it starts, in a row of its own (see downsample.MidnightOffset). That row gets a 1 ms interval ending at
// midnight.
func (a *aggregates) setBounds(width int64) {
	ends := a.Columns[encoding.Time]
	for i := len(a.starts); i < len(ends); i++ {
		start := ends[i] - width
		if end := downsample.RowEnd(ends[i]); end != ends[i] {
			start, ends[i] = end-1, end
		}
		a.starts = append(a.starts, start)
	}
}

// sort orders the aggregates starting at index from, which may come from several files.
func (a *aggregates) sort(from int) {
	ends, firsts := a.Columns[encoding.Time], a.Columns[encoding.FirstTime]
	order := make([]int, len(ends)-from)
	for i := range order {
		order[i] = from + i
	}
	slices.SortFunc(order, func(x, y int) int {
		if by := cmp.Or(cmp.Compare(ends[x], ends[y]), cmp.Compare(a.starts[x], a.starts[y])); by != 0 || len(firsts) == 0 {
			return by
		}
		return cmp.Compare(firsts[x], firsts[y]) // the metric was renamed within this interval
	})
	sorted := make([]int64, len(order))
	permute := func(column []int64) {
		for i, at := range order {
			sorted[i] = column[at]
		}
		copy(column[from:], sorted)
	}
	permute(ends)
	permute(a.starts)
	for _, c := range a.active {
		permute(a.Columns[c])
	}
}

// dropEmpty removes aggregates without samples, which range functions must not see.
func (a *aggregates) dropEmpty() {
	counts := a.Columns[encoding.Count]
	if first := slices.Index(counts, 0); first >= 0 {
		a.drop(first, func(i int) bool { return counts[i] == 0 })
	}
}

// drop filters the aggregates starting at index from, in place. remove may inspect only aggregate i and those before
// from, because the ones in between may have been overwritten.
func (a *aggregates) drop(from int, remove func(i int) bool) {
	n := from
	for i := from; i < a.Len(); i++ {
		if remove(i) {
			continue
		}
		a.Columns[encoding.Time][n], a.starts[n] = a.Columns[encoding.Time][i], a.starts[i]
		for _, c := range a.active {
			a.Columns[c][n] = a.Columns[c][i]
		}
		n++
	}
	a.starts, a.Columns[encoding.Time] = a.starts[:n], a.Columns[encoding.Time][:n]
	for _, c := range a.active {
		a.Columns[c] = a.Columns[c][:n]
	}
}

// evalAggregates calls emit for each step that has a result.
func (c *call) evalAggregates(a *aggregates, emit func(step int, v float64)) {
	c.annos = nil
	if c.inner != nil {
		c.subquery.reset(0)
		c.inner.evalAggregates(a, c.addStep)
		c.overSubquery(emit)
		return
	}
	c.overAggregates(a, emit)
}

// overAggregates applies the function and comparison to a at each step.
func (c *call) overAggregates(a *aggregates, emit func(step int, v float64)) {
	if a.Len() == 0 {
		return
	}
	c.aggEval.load(a, c.scan.FuncName())
	found := false
	for step, steps := c.steps.Ceil(a.starts[0]+1+c.scan.Offset), c.steps.Len(); step < steps; step++ {
		end := c.steps.At(step) - c.scan.Offset
		v, ok := 0., c.aggEval.advance(end-c.scan.Range, end)
		if ok {
			v, ok = c.aggEval.value(c.scan)
		}
		found = found || ok
		if ok && c.scan.Comparison != nil {
			v, ok = c.scan.Comparison.Apply(v)
		}
		if ok {
			emit(step, v)
		}
		if c.aggEval.exhausted(end + c.steps.Step - c.scan.Range) {
			break
		}
	}
	if found {
		c.checkCounterName()
	}
}
