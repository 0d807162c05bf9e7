package leaves

import (
	"cmp"
	"math"
	"slices"
	"sort"
	"time"

	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/blocks/days"
	levels "github.com/varvedb/varve/blocks/downsample"
	columns "github.com/varvedb/varve/blocks/encoding"
)

// Two kinds of question about whole days are answered from how many samples had which value: how long a metric was
// above or below a limit, as in sum_over_time((util < bool 5)[30d:1m]), and quantiles. days.Piece.Values tells where.

// dayLength is the time, in ms, of which values are counted together.
const dayLength = 24 * int64(time.Hour/time.Millisecond)

// exactFor is the longest time of which all samples are read for such a question, as long as there are any: a year of a
// thousand GPUs has two billion of each metric.
const exactFor = 35 * dayLength

// timeAbove tells whether the leaf asks how long a metric was above or below a limit, in a day or more.
func (l *Leaf) timeAbove() bool {
	if l.Call == nil || l.inner == nil || l.inner.inner != nil || l.inner.Call != nil || l.inner.comparison == nil ||
		l.inner.offset != 0 || l.window < dayLength {
		return false
	}
	switch l.Call.Func.Name {
	case "sum_over_time", "avg_over_time", "count_over_time":
		return true
	}
	return false
}

// quantile returns q if the leaf is a q-quantile over samples, 0 <= q <= 1.
func (l *Leaf) quantile() (q float64, ok bool) {
	if l.inner != nil || l.function() != "quantile_over_time" {
		return 0, false
	}
	n := l.Call.Args[0].(*parser.NumberLiteral) // else the call is no leaf
	return n.Val, n.Val >= 0 && n.Val <= 1
}

// readsValues tells whether the leaves are answered from the values of whole days.
func (q *Question) readsValues(offers []offer) bool {
	l := q.Leaves[0]
	if _, ok := l.quantile(); ok || !l.timeAbove() {
		return ok
	}
	if slices.ContainsFunc(offers, func(o offer) bool { return o.alone && q.values(o).Manifest == nil }) {
		return false // a day has nothing but windows
	}
	// Windows are exact if each step of the subquery is the end of one. Over a long time only the coarsest are fast.
	return slices.ContainsFunc(offers, func(o offer) bool {
		p := q.windows(o)
		exact := p.Manifest != nil && p.Window > 0 && !p.Coarse
		values := q.values(o)
		return values.Values && (!exact || q.long() && p.Window < values.Window)
	})
}

// long tells whether a question is about more time than its samples are read for.
func (q *Question) long() bool {
	mint, maxt := q.Span()
	return maxt-mint > exactFor
}

// values chooses between the values of a day and its samples.
func (q *Question) values(o offer) days.Piece {
	for _, m := range o.levels {
		level, known := levels.Of(m.Window)
		if !known { // it is damaged, and who reads it gets the error
			return days.Piece{Span: o.Span, Manifest: m}
		}
		if !level.Counts(m.From, m.To) || q.hasForm(m, days.Counter) {
			continue
		}
		p := days.Piece{Span: o.Span, Manifest: m, Values: true, Hours: q.byHours(o)}
		fits, _ := whole(q.Leaves, widthOf(p), 0, o.Span)
		if p.Coarse = !fits; fits && q.long() || o.alone {
			return p
		}
	}
	return days.Piece{Span: o.Span, Manifest: o.samples}
}

// counted is what is known of one series of which whole days are told by their values.
type counted struct {
	samples samples       // of the other days
	days    []countedDay  // by time
	values  []weighted    // of these days
	hours   []hour        // by time, of the days within which ranges begin or end
	read    levels.Values // of one file
}

// countedDay is what one file has of a day with one interval: late samples may have another one.
type countedDay struct {
	time     int64 // of its rows: see levels.Midnight
	interval int64 // ms for which a sample stands
	samples  int64
	row      uint32 // of the table, which tells HA twins apart
	from, to int    // its values
}

// add appends the rows that were read. doubled are samples that another name of the metric has, too, by the end of
// their day.
func (c *counted) add(row uint32, doubled map[int64]int64) {
	rows := &c.read
	begin, ends, scale := len(c.values), rows.Ends, rows.Scale
	c.values = slices.Grow(c.values, len(ends))[:begin+len(ends)]
	to, values, counts := c.values[begin:], rows.Values[:len(ends)], rows.Counts[:len(ends)]
	for i := 0; i < len(ends); {
		day, n := countedDay{time: ends[i], interval: rows.Intervals[i], row: row, from: begin + i}, int64(0)
		for ; i < len(ends) && ends[i] == day.time && rows.Intervals[i] == day.interval; i++ {
			to[i] = weighted{columns.Float(values[i], scale), float64(counts[i])}
			n += counts[i]
		}
		day.to, day.samples = begin+i, n
		less := doubled[levels.End(day.time)]
		for k := day.from; less > 0 && k < day.to; k++ {
			c.values[k].n *= float64(n-less) / float64(n)
		}
		if less < n {
			c.days = append(c.days, day)
		}
	}
}

// loadCounted reads one series.
func (w *worker) loadCounted(of []stretch) error {
	c := &w.counted
	c.samples.reset(0)
	c.days, c.values, c.hours = c.days[:0], c.values[:0], c.hours[:0]
	err := eachPiece(of, w.loadCountedPiece)
	slices.SortFunc(c.days, func(a, b countedDay) int { return cmp.Compare(a.time, b.time) })
	return err
}

func (w *worker) loadCountedPiece(of []stretch) error {
	if !w.e.ofLevel(of[0]) {
		return w.loadCountedSamples(of)
	}
	p, begin := w.e.sources[of[0].Source].Piece(), len(w.counted.days)
	w.windows.reset(p.Columns)
	if err := w.loadLevel(of); err != nil { // windows tell of impossible readings, and of other names
		return err
	}
	if p.Hours {
		w.counted.addHours(&w.windows, p.Window)
	}
	for _, s := range of {
		if from := w.e.sources[s.Source]; from.Rows == columns.Values {
			subquery := w.e.Leaves[0].inner != nil
			if err := w.cursor(s).Counted(s, w.mint, w.maxt, subquery, &w.counted.read); err != nil {
				return err
			}
			w.counted.add(s.Row, w.doubled[from.Metric])
		}
	}
	if p.Twins {
		w.counted.days = append(w.counted.days[:begin], fullestDays(w.counted.days[begin:])...)
	}
	return nil
}

// loadCountedSamples reads the samples of a time, without those that the values of other days would not have.
func (w *worker) loadCountedSamples(of []stretch) error {
	if err := w.load(of); err != nil {
		return err
	}
	read, to := &w.samples, &w.counted.samples
	begin, allowed := len(to.Values), w.limits.In(read.Scale)
	for i, v := range read.Values {
		if levels.IsMarker(v, read.Scale) || allowed(v) {
			to.Times, to.Values = append(to.Times, read.Times[i]), append(to.Values, v)
		} else {
			w.impossible++
		}
	}
	to.Join(begin, read.Scale)
	return nil
}

// seriesOfCounted evaluates all leaves for the series that was read.
func (w *worker) seriesOfCounted(s stretch) error {
	return w.leaves(s, func(r *result, put putting) {
		r.call.notes = nil
		if q, ok := r.quantile(); ok {
			r.call.quantiles(q, &w.counted, put)
		} else {
			r.call.above(&w.counted, w.e.Pieces, put)
		}
	}, func() {})
}

// countAndSum are the columns in which above has the steps of its subquery.
var countAndSum = []columns.Column{columns.Count, columns.Sum}

// above is each for a leaf that asks how long a metric was above or below a limit.
func (c *call) above(of *counted, pieces []days.Piece, put putting) {
	c.steps.reset(0)
	if len(of.samples.Times) > 0 {
		c.inner.each(&of.samples, func(step int, v float64) {
			t := c.inner.g.at(step)
			if p := pieceAt(pieces, t); p == nil || !p.Values { // else the last sample before a day holds on
				c.addStep(step, v)
			}
		})
	}
	c.steps.Scale = columns.Floats
	w := &c.ranges
	w.reset(countAndSum)
	next := 0
	stepsUntil := func(t int64) {
		n := sort.Search(len(c.steps.Times), func(i int) bool { return c.steps.Times[i] > t })
		if n > next {
			steps := levels.Samples{Times: c.steps.Times[next:n], Values: c.steps.Values[next:n], Scale: columns.Floats}
			w.addSamples(&steps, levels.NoLimits)
			next = n
		}
	}
	for all := of.days; len(all) > 0; {
		end, n := levels.EndOf(all[0].time, dayLength), 1 // a sample at midnight is the latest one on the day that begins
		for n < len(all) && all[n].time <= end {
			n++
		}
		stepsUntil(end - dayLength)
		if p := pieceAt(pieces, end); p != nil && p.Hours {
			c.addHours(of, all[:n], of.hoursOf(end), p.Window)
		} else {
			c.addDay(c.tallyOf(of, all[:n]), end)
		}
		all = all[n:]
	}
	stepsUntil(math.MaxInt64)
	c.overWindows(w, put)
}

// tally is what a subquery has on a day: how many of its steps have a value, and the sum of these values. all is how
// many steps would have a value without the comparison.
type tally struct{ steps, sum, all float64 }

func (c *call) tallyOf(of *counted, parts []countedDay) (t tally) {
	for _, day := range parts {
		var samples tally
		for _, w := range of.values[day.from:day.to] {
			samples.all += w.n
			if v, ok := c.inner.l.comparison.of(w.v); ok {
				samples.steps, samples.sum = samples.steps+w.n, samples.sum+w.n*v
			}
		}
		each := float64(day.interval) / float64(c.inner.g.Step)
		t = tally{t.steps + samples.steps*each, t.sum + samples.sum*each, t.all + samples.all*each}
	}
	return t
}

// addDay appends a day to the windows of the subquery.
func (c *call) addDay(t tally, end int64) { c.addWindow(end-dayLength, end, t.steps, t.sum, 0) }

// addWindow appends a window in which so many steps of the subquery have a value, and their sum. The number is rounded
// together with the steps before it on the same day, so that errors do not add up.
func (c *call) addWindow(begin, end int64, steps, sum, before float64) {
	whole := math.Ceil(steps) // for a sum, the number only tells that there are some
	if c.l.Call.Func.Name != "sum_over_time" {
		whole = math.RoundToEven(before+steps) - math.RoundToEven(before)
		sum = sum / steps * whole
	}
	if w := &c.ranges; whole > 0 {
		w.Of[columns.Time], w.begins = append(w.Of[columns.Time], end), append(w.begins, begin)
		w.Of[columns.Count] = append(w.Of[columns.Count], int64(whole))
		w.Of[columns.Sum] = append(w.Of[columns.Sum], int64(math.Float64bits(sum)))
	}
}

// weighted is a value, and how many samples have it.
type weighted struct{ v, n float64 }

// span returns a time (Unix ms) in which all samples lie.
func (c *counted) span() (first, last int64) {
	first, last = math.MaxInt64, math.MinInt64
	if times := c.samples.Times; len(times) > 0 {
		first, last = times[0], times[len(times)-1]
	}
	if n := len(c.days); n > 0 {
		first, last = min(first, c.days[0].time-dayLength+1), max(last, c.days[n-1].time)
	}
	return first, last
}

// quantiles is each for a leaf that is a q-quantile.
func (c *call) quantiles(q float64, of *counted, put putting) {
	first, last := of.span()
	if first > last {
		return
	}
	for step, steps := c.g.first(first+c.l.offset), c.g.steps(); step < steps; step++ {
		end := c.g.at(step) - c.l.offset
		if end-c.l.window >= last {
			return
		}
		if c.collect(of, end-c.l.window, end); len(c.weighted) == 0 {
			continue
		}
		v, ok := quantileOf(q, c.weighted), true
		if c.l.comparison != nil {
			v, ok = c.l.comparison.of(v)
		}
		if ok {
			put(step, v)
		}
	}
}

// collect puts the values of a range into c.weighted.
func (c *call) collect(of *counted, begin, end int64) {
	c.weighted = c.weighted[:0]
	begin, end = c.sums.widen(begin, end)
	times := of.samples.Times
	for i, _ := slices.BinarySearch(times, begin+1); i < len(times) && times[i] <= end; i++ {
		c.weighted = append(c.weighted, weighted{of.samples.At(i), 1})
	}
	i := sort.Search(len(of.days), func(i int) bool { return levels.End(of.days[i].time) > begin })
	for ; i < len(of.days) && levels.End(of.days[i].time) <= end; i++ {
		c.weighted = append(c.weighted, of.values[of.days[i].from:of.days[i].to]...)
	}
}

// quantileOf returns the q-quantile of some values: between two of them it lies on the line that joins them.
func quantileOf(q float64, all []weighted) float64 {
	total, sorted := 0., true // as those of one day are
	for i, w := range all {
		total, sorted = total+w.n, sorted && (i == 0 || all[i-1].v <= w.v)
	}
	if !sorted {
		slices.SortFunc(all, func(a, b weighted) int { return cmp.Compare(a.v, b.v) }) // NaN is the least, as in the engine
	}
	rank := q * (total - 1)
	low, part := math.Floor(rank), rank-math.Floor(rank)
	// From the greatest value down: most quantiles are high ones.
	i, below := len(all)-1, total-all[len(all)-1].n
	for ; i > 0 && below > low; below -= all[i].n {
		i--
	}
	next := all[i].v
	if part == 0 {
		return next
	}
	if i+1 < len(all) && low+1 >= below+all[i].n {
		next = all[i+1].v
	}
	return all[i].v*(1-part) + next*part
}
