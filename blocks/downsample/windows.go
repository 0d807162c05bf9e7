package levels

import (
	"math"
	"time"

	"github.com/prometheus/prometheus/util/kahansum"

	columns "github.com/varvedb/varve/blocks/encoding"
)

// Level is how samples are summed up.
type Level struct {
	Name string
	// Width (ms) is that of a window. A window has the samples after its begin, up to its end, like a range in PromQL.
	// Windows end at multiples of their width since 1970.
	Width int64
	// Edge (ms) is the end of each window of which the samples are kept, too, but for the last one, which the window
	// has: Grafana's $__rate_interval is longer than a step by the time between two samples.
	Edge int64
	// Values (ms) is the time of which it is known how many samples had which value; 0: of none.
	Values int64
}

// All are the levels, from the finest one.
var All = []Level{
	{Name: "5m", Width: 5 * time.Minute.Milliseconds(), Edge: 30_000},
	{Name: "1h", Width: time.Hour.Milliseconds(), Edge: 60_000, Values: 24 * time.Hour.Milliseconds()},
}

// Coarsest returns the level of the widest windows.
func Coarsest() Level { return All[len(All)-1] }

// Of returns the level of windows of a width (ms), false if there is none.
func Of(width int64) (Level, bool) {
	for _, l := range All {
		if l.Width == width {
			return l, true
		}
	}
	return Level{}, false
}

// Counts tells whether the level has values of a time (Unix ms). Ingesters with short blocks make days that are too
// short.
func (l Level) Counts(from, to int64) bool {
	return l.Values > 0 && from%l.Values == 0 && to%l.Values == 0
}

// EndOf returns the end of the window of a time. Windows have this width.
func EndOf(t, width int64) int64 {
	end := t - t%width
	if end < t {
		end += width
	}
	return end
}

// Midnight is added to the time of a row that has nothing but the sample at the very begin of a day. That sample
// belongs to the last window of the day before, but to the files of its own day. With this, the rows of a day have
// times after its begin, up to its end, and the days of a month can be told apart.
const Midnight = 1

// End returns the end of the window whose row has this time.
func End(t int64) int64 { return t &^ Midnight }

// Windows are those of one series, by time, as columns: see columns.Kind.Columns.
type Windows struct {
	Scale int // of values: see columns.Float
	Of    [columns.ColumnCount][]int64
}

// Len returns how many there are.
func (w *Windows) Len() int { return len(w.Of[columns.Time]) }

// Rows returns these columns as columns.Writer takes them.
func (w *Windows) Rows(of []columns.Column) (rows [][]int64) {
	for _, c := range of {
		rows = append(rows, w.Of[c])
	}
	return rows
}

// Rising tells whether no value is less than the one before. See columns.Kind.
func (w *Windows) Rising() bool {
	resets, last := w.Of[columns.Resets], w.Of[columns.Last]
	for i, first := range w.Of[columns.First] {
		ends := w.Of[columns.Min][i] == first && w.Of[columns.Max][i] == last[i] // not where NaN is among the values
		if resets[i] > 0 || !ends || i > 0 && columns.Float(first, w.Scale) < columns.Float(last[i-1], w.Scale) {
			return false
		}
	}
	return true
}

// Join makes windows from begin on like those before. They were appended with these columns, in a scale.
func (w *Windows) Join(begin, scale int, of []columns.Column) {
	switch {
	case begin == 0:
		w.Scale = scale
		return
	case begin == w.Len() || scale == w.Scale:
		return
	}
	var before, after [][]int64
	for _, c := range of {
		if c.Amount() {
			before, after = append(before, w.Of[c][:begin]), append(after, w.Of[c][begin:])
		}
	}
	common := max(w.Scale, scale)
	byBefore, byAfter := int64(math.Pow10(common-w.Scale)), int64(math.Pow10(common-scale))
	if min(w.Scale, scale) == columns.Floats || !fit(before, byBefore) || !fit(after, byAfter) {
		toFloats(before, w.Scale)
		toFloats(after, scale)
		w.Scale = columns.Floats
		return
	}
	multiplyAll(before, byBefore)
	multiplyAll(after, byAfter)
	w.Scale = common
}

func toFloats(of [][]int64, scale int) {
	for _, all := range of {
		ToFloats(all, scale)
	}
}

// Reset drops all, and begins anew with a scale.
func (w *Windows) Reset(scale int) {
	w.Scale = scale
	for c := range w.Of {
		w.Of[c] = w.Of[c][:0]
	}
}

// Builder makes the windows of one series after the other. Its memory is used again.
type Builder struct {
	Level
	From, To int64 // Unix ms: the day

	Windows Windows
	Edges   Samples // of the ends of windows
	Counted Values  // if the level has them
	row     row
	own     []int64 // the values that are to be counted
	ownEnd  int64
	covered coverage // by these values
}

// row is a window that is not whole.
type row struct {
	end                        int64
	count                      int64
	sum, min, max              int64
	first, firstAt, last, at   int64
	lost                       int64
	resets, changes            int64
	ended, impossible          int64
	high                       int64 // has the highest bit of all that was added up
	floatSum, compensation     float64
	floatLost, compensatedLost float64
}

// Build makes the windows of a series. It returns false if a sum has more digits than a decimal: the samples have to
// come as floats then. Samples beyond the limits are counted, and left out.
func (b *Builder) Build(s *Samples, limits Limits) bool {
	b.Windows.Reset(s.Scale)
	b.Edges = Samples{b.Edges.Times[:0], b.Edges.Values[:0], s.Scale}
	b.Counted.Reset()
	b.Counted.Scale = s.Scale
	b.row, b.own, b.ownEnd = row{end: math.MinInt64}, b.own[:0], math.MinInt64
	b.covered = coverage{}
	allowed := limits.In(s.Scale)
	for i, t := range s.Times {
		v := s.Values[i]
		if t > b.row.end {
			if !b.flush() {
				return false
			}
			b.row = row{end: EndOf(t, b.Width)}
		}
		switch {
		case IsMarker(v, s.Scale):
			b.row.ended = 1
			b.covered.until(t)
		case !allowed(v):
			b.row.impossible++
		default:
			if s.Scale == columns.Floats {
				b.row.addFloat(t, v)
			} else {
				b.row.add(t, v)
			}
			if b.row.end-t < b.Edge {
				b.Edges.add(t, v)
			}
			if b.Values > 0 {
				b.count(t, v)
			}
		}
	}
	b.covered.endDay(b.To)
	b.flushValues()
	return b.flush()
}

// count notes a value, to be counted.
func (b *Builder) count(t, v int64) {
	b.covered.until(t)
	if t > b.ownEnd {
		b.flushValues()
		b.ownEnd = EndOf(t, b.Values)
	}
	b.covered.at, b.covered.open = t, true
	b.own = append(b.own, v)
}

func (b *Builder) flushValues() {
	if len(b.own) > 0 {
		n := int64(len(b.own))
		b.Counted.add(b.timeOf(b.ownEnd), (b.covered.sum+n/2)/n, b.own)
		b.own, b.covered.sum = b.own[:0], 0
	}
}

// timeOf returns the time of the row for a window with this end.
func (b *Builder) timeOf(end int64) int64 {
	if end == b.From {
		return end + Midnight
	}
	return end
}

// add adds a decimal.
func (r *row) add(t, v int64) {
	if r.count == 0 {
		r.first, r.firstAt, r.min, r.max, r.last = v, t, v, v, v
	}
	if v < r.last {
		r.lost += r.last
		r.resets++
		r.high |= r.last ^ r.last>>63
	}
	if v != r.last {
		r.changes++
	}
	r.min, r.max = min(r.min, v), max(r.max, v)
	r.sum += v
	r.high |= v ^ v>>63
	r.count++
	r.last, r.at, r.ended = v, t, 0
}

// addFloat adds the bits of a float. NaN is neither less nor greater than a number, and gives way to one.
func (r *row) addFloat(t, bits int64) {
	v := math.Float64frombits(uint64(bits))
	last, least, most := of(r.last), of(r.min), of(r.max)
	if r.count == 0 {
		r.first, r.firstAt, r.min, r.max = bits, t, bits, bits
		last, least, most = v, v, v
	}
	if v < last {
		r.floatLost, r.compensatedLost = kahansum.Inc(last, r.floatLost, r.compensatedLost)
		r.resets++
	}
	if v != last && !(math.IsNaN(v) && math.IsNaN(last)) {
		r.changes++
	}
	if v < least || math.IsNaN(least) {
		r.min = bits
	}
	if v > most || math.IsNaN(most) {
		r.max = bits
	}
	r.floatSum, r.compensation = kahansum.Inc(v, r.floatSum, r.compensation)
	r.count++
	r.last, r.at, r.ended = bits, t, 0
}

// repeat fills a window without samples with numbers near those before. They mean nothing, but zeros would take room.
func (r *row) repeat(before *Windows) {
	r.firstAt, r.at = r.end, r.end
	if n := before.Len(); n > 0 {
		last := before.Of[columns.Last][n-1]
		r.first, r.last, r.min, r.max = last, last, last, last
	}
}

func of(bits int64) float64 { return math.Float64frombits(uint64(bits)) }

// mostDigits is more than any decimal of a file.
const mostDigits = 1e18

// flush appends the window that is whole. It returns false if a sum may be too large for its column.
func (b *Builder) flush() bool {
	r := &b.row
	if b.Windows.Scale == columns.Floats {
		r.sum = int64(math.Float64bits(r.floatSum + r.compensation))
		r.lost = int64(math.Float64bits(r.floatLost + r.compensatedLost))
	} else if float64(r.high)*2*float64(r.count) >= mostDigits {
		return false
	}
	if r.count == 0 && r.impossible == 0 && r.ended == 0 {
		return true // before the first window
	}
	if r.count == 0 {
		r.repeat(&b.Windows)
	}
	if n := len(b.Edges.Times); n > 0 && r.count > 0 && b.Edges.Times[n-1] == r.at {
		b.Edges.Times, b.Edges.Values = b.Edges.Times[:n-1], b.Edges.Values[:n-1]
	}
	to := &b.Windows.Of
	put := func(c columns.Column, v int64) { to[c] = append(to[c], v) }
	put(columns.Time, b.timeOf(r.end))
	put(columns.Count, r.count)
	put(columns.Sum, r.sum)
	put(columns.Min, r.min)
	put(columns.Max, r.max)
	put(columns.First, r.first)
	put(columns.FirstTime, r.firstAt)
	put(columns.Last, r.last)
	put(columns.LastTime, r.at)
	put(columns.Lost, r.lost)
	put(columns.Resets, r.resets)
	put(columns.Changes, r.changes)
	put(columns.Ended, r.ended)
	put(columns.Impossible, r.impossible)
	return true
}
