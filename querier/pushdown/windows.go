package leaves

import (
	"cmp"
	"slices"

	levels "github.com/varvedb/varve/blocks/downsample"
	columns "github.com/varvedb/varve/blocks/encoding"
)

// needs are the columns of windows by which functions are computed; "" is a selector alone. Others need all samples.
var needs = map[string][]columns.Column{
	"":                  {columns.Last, columns.LastTime, columns.Ended},
	"avg_over_time":     {columns.Sum},
	"changes":           {columns.First, columns.Last, columns.Changes},
	"count_over_time":   {},
	"delta":             {columns.First, columns.FirstTime, columns.Last, columns.LastTime},
	"first_over_time":   {columns.First},
	"increase":          {columns.First, columns.FirstTime, columns.Last, columns.LastTime, columns.Lost},
	"last_over_time":    {columns.Last},
	"max_over_time":     {columns.Max},
	"min_over_time":     {columns.Min},
	"present_over_time": {},
	"rate":              {columns.First, columns.FirstTime, columns.Last, columns.LastTime, columns.Lost},
	"resets":            {columns.First, columns.Last, columns.Resets},
	"sum_over_time":     {columns.Sum},
}

// selector returns the lowest leaf, which has the selector.
func (l *Leaf) selector() *Leaf {
	if l.inner != nil {
		return l.inner.selector()
	}
	return l
}

// function returns the name of the function around the selector, "" for none.
func (l *Leaf) function() string {
	if l.Call == nil {
		return ""
	}
	return l.Call.Func.Name
}

// windowed tells whether windows can answer the leaf.
func (l *Leaf) windowed() bool {
	_, ok := needs[l.selector().function()]
	return ok
}

// windows are those of one series, by time. Where samples are read, each is a window of its own.
type windows struct {
	levels.Windows
	begins []int64 // Unix ms: they have samples after that
	edges  levels.Samples
	of     []columns.Column
}

func (w *windows) reset(of []columns.Column) {
	w.Scale, w.Of[columns.Time] = columns.Floats, w.Of[columns.Time][:0]
	for _, c := range w.of {
		w.Of[c] = w.Of[c][:0]
	}
	w.begins, w.edges.Times, w.edges.Values, w.of = w.begins[:0], w.edges.Times[:0], w.edges.Values[:0], of
}

// addSamples appends samples. A stale marker is a window without samples in which the series ends. It returns how many
// samples are beyond the limits, and left out.
func (w *windows) addSamples(s *levels.Samples, limits levels.Limits) (impossible int) {
	begin := w.Len()
	w.Of[columns.Time] = append(w.Of[columns.Time], s.Times...)
	for _, t := range s.Times {
		w.begins = append(w.begins, t-1)
	}
	for _, c := range w.of {
		to := w.Of[c]
		switch c {
		case columns.Sum, columns.First, columns.Last, columns.Min, columns.Max:
			to = append(to, s.Values...)
		case columns.FirstTime, columns.LastTime:
			to = append(to, s.Times...)
		default:
			to = append(to, make([]int64, len(s.Times))...)
		}
		w.Of[c] = to
	}
	allowed := limits.In(s.Scale)
	for i, v := range s.Values {
		marker := levels.IsMarker(v, s.Scale)
		if !marker && allowed(v) {
			w.Of[columns.Count][begin+i] = 1
			continue
		}
		for _, c := range w.of {
			if w.Of[c][begin+i] = 0; marker && c == columns.Ended {
				w.Of[c][begin+i] = 1
			}
		}
		if !marker {
			impossible++
		}
	}
	w.Join(begin, s.Scale, w.of)
	return impossible
}

// beginAll notes the begins and the ends of windows that were appended, which have a width.
func (w *windows) beginAll(width int64) {
	ends := w.Of[columns.Time]
	for i := len(w.begins); i < len(ends); i++ {
		begin := ends[i] - width
		if end := levels.End(ends[i]); end != ends[i] { // a sample at midnight is alone in its window
			begin, ends[i] = end-1, end
		}
		w.begins = append(w.begins, begin)
	}
}

// sort puts the windows from one on into order. They may come from several files.
func (w *windows) sort(from int) {
	ends, firsts := w.Of[columns.Time], w.Of[columns.FirstTime]
	order := make([]int, len(ends)-from)
	for i := range order {
		order[i] = from + i
	}
	slices.SortFunc(order, func(a, b int) int {
		if by := cmp.Or(cmp.Compare(ends[a], ends[b]), cmp.Compare(w.begins[a], w.begins[b])); by != 0 || len(firsts) == 0 {
			return by
		}
		return cmp.Compare(firsts[a], firsts[b]) // the metric was renamed within this window
	})
	sorted := make([]int64, len(order))
	arrange := func(all []int64) {
		for i, at := range order {
			sorted[i] = all[at]
		}
		copy(all[from:], sorted)
	}
	arrange(ends)
	arrange(w.begins)
	for _, c := range w.of {
		arrange(w.Of[c])
	}
}

// dropEmpty drops windows without samples: functions do not see where a series ends, nor what was no reading.
func (w *windows) dropEmpty() {
	counts := w.Of[columns.Count]
	if first := slices.Index(counts, 0); first >= 0 {
		w.drop(first, func(i int) bool { return counts[i] == 0 })
	}
}

// drop drops some of the windows from one on. gone may look at that window only, and at those before from.
func (w *windows) drop(from int, gone func(i int) bool) {
	n := from
	for i := from; i < w.Len(); i++ {
		if gone(i) {
			continue
		}
		w.Of[columns.Time][n], w.begins[n] = w.Of[columns.Time][i], w.begins[i]
		for _, c := range w.of {
			w.Of[c][n] = w.Of[c][i]
		}
		n++
	}
	w.begins, w.Of[columns.Time] = w.begins[:n], w.Of[columns.Time][:n]
	for _, c := range w.of {
		w.Of[c] = w.Of[c][:n]
	}
}

// eachOfWindows calls put for each step at which the windows have a value.
func (c *call) eachOfWindows(w *windows, put func(step int, v float64)) {
	c.notes = nil
	if c.inner != nil {
		c.steps.reset(0)
		c.inner.eachOfWindows(w, c.addStep)
		c.overSteps(put)
		return
	}
	c.overWindows(w, put)
}

// overWindows calls put for each step at which there is a value over these windows.
func (c *call) overWindows(w *windows, put func(step int, v float64)) {
	if w.Len() == 0 {
		return
	}
	c.sums.load(w, c.l.function())
	found := false
	for step, steps := c.g.first(w.begins[0]+1+c.l.offset), c.g.steps(); step < steps; step++ {
		end := c.g.at(step) - c.l.offset
		v, ok := 0., c.sums.advance(end-c.l.window, end)
		if ok {
			v, ok = c.sums.value(c.l)
		}
		found = found || ok
		if ok && c.l.comparison != nil {
			v, ok = c.l.comparison.of(v)
		}
		if ok {
			put(step, v)
		}
		if c.sums.over(end + c.g.Step - c.l.window) {
			break
		}
	}
	if found {
		c.noteName()
	}
}
