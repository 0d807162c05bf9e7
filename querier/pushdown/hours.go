package leaves

import (
	"math"
	"slices"
	"sort"

	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/blocks/days"
	columns "github.com/varvedb/varve/blocks/encoding"
)

// Values are counted by days of UTC, but Grafana's days begin at the user's midnight. So the time that a metric was
// above a limit on a day is shared among its hours. The least and the greatest value of an hour often show that all of
// the hour was above the limit, or none of it. The other hours share the rest, by their averages.

// hourColumns are the columns of windows that are read for that.
var hourColumns = []columns.Column{columns.Count, columns.Sum, columns.Min, columns.Max}

// byHours tells whether the values of a day have to be shared among its hours.
func (q *Question) byHours(o offer) bool {
	l := q.Leaves[0]
	// Hours tell how often a comparison holds, not what the values were.
	counts := func(l *Leaf) bool { return l.inner.comparison.bool || l.function() == "count_over_time" }
	if !l.timeAbove() || slices.ContainsFunc(q.Leaves, func(l *Leaf) bool { return !counts(l) }) {
		return false
	}
	if l.Grid.steps() == 1 { // two days at most are cut, whose samples are read if there are any
		uncut, _ := whole(q.Leaves, dayLength, 0, o.Span)
		return !uncut && o.alone
	}
	mint, maxt := q.Span()
	uncut, _ := whole(q.Leaves, dayLength, 0, days.Span{From: mint - 1, To: maxt + 1}) // so a month is read at once
	return !uncut
}

// hour is a window that has samples.
type hour struct {
	end                 int64 // Unix ms
	n, sum, least, most float64
}

// addHours appends windows of a width (ms).
func (c *counted) addHours(w *windows, width int64) {
	sums, least, most := w.Of[columns.Sum], w.Of[columns.Min], w.Of[columns.Max]
	for i, n := range w.Of[columns.Count] {
		if n == 0 {
			continue
		}
		end := w.Of[columns.Time][i]
		if w.begins[i] == end-1 { // a sample at midnight is the latest one on the day that begins
			end += width
		}
		c.hours = append(c.hours, hour{
			end, float64(n), columns.Float(sums[i], w.Scale), columns.Float(least[i], w.Scale), columns.Float(most[i], w.Scale),
		})
	}
}

// hoursOf returns the hours of the day that ends at a time (Unix ms).
func (c *counted) hoursOf(end int64) []hour {
	upTo := func(t int64) int { return sort.Search(len(c.hours), func(i int) bool { return c.hours[i].end > t }) }
	return c.hours[upTo(end-dayLength):upTo(end)]
}

// guess estimates for how many samples of an hour a comparison holds. fewer and more bound its correction.
type guess struct{ held, fewer, more float64 }

// usual are the averages that a day's values have where a comparison is true, and where it is false. Each may be NaN.
type usual struct{ held, other float64 }

func (c *comparison) usual(of *counted, parts []countedDay) usual {
	var held, other weighted
	for _, day := range parts {
		for _, w := range of.values[day.from:day.to] {
			if c.holds(w.v) {
				held = weighted{held.v + w.v*w.n, held.n + w.n}
			} else {
				other = weighted{other.v + w.v*w.n, other.n + w.n}
			}
		}
	}
	return usual{held.v / held.n, other.v / other.n}
}

// guess takes each sample of an hour for one of the two usual values.
func (c *comparison) guess(h *hour, day usual) guess {
	low, high := c.holds(h.least), c.holds(h.most)
	held := 0.
	switch {
	case low && high:
		held = h.n
	case low != high:
		yes, no := min(max(day.held, h.least), h.most), min(max(day.other, h.least), h.most)
		if held = min(max((h.sum-h.n*no)/(yes-no), 1), h.n-1); math.IsNaN(held) {
			held = h.n / 2
		}
	}
	between := (c.op == parser.EQLC || c.op == parser.NEQ) && h.least < c.number && c.number < h.most
	if low == high && !between && !math.IsNaN(h.sum) {
		return guess{held: held}
	}
	return guess{held, held, h.n - held}
}

// addHours appends the hours of a day to the windows of the subquery. Guesses are corrected, so that together they are
// what the day has.
func (c *call) addHours(of *counted, parts []countedDay, hours []hour, width int64) {
	test := c.inner.l.comparison
	day, values := c.tallyOf(of, parts), test.usual(of, parts)
	var total guess
	samples := 0.
	c.guesses = c.guesses[:0]
	for i := range hours {
		g := test.guess(&hours[i], values)
		total = guess{total.held + g.held, total.fewer + g.fewer, total.more + g.more}
		c.guesses, samples = append(c.guesses, g), samples+hours[i].n
	}
	held, each := day.steps, day.all/samples // steps for which a sample stands
	if test.bool {
		held = day.sum
	}
	fewer, more := 0., 0.
	if lack := held/each - total.held; lack > 0 {
		more = min(1, lack/total.more)
	} else if lack < 0 {
		fewer = min(1, -lack/total.fewer)
	}
	before := 0.
	for i, g := range c.guesses {
		held := (g.held + g.more*more - g.fewer*fewer) * each
		steps := held
		if test.bool {
			steps = hours[i].n * each
		}
		c.addWindow(hours[i].end-width, hours[i].end, steps, held, before)
		before += steps
	}
}
