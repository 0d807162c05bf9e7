package leaves

import (
	"math"
	"slices"
	"sort"
	"time"

	"github.com/prometheus/prometheus/util/kahansum"

	levels "github.com/varvedb/varve/blocks/downsample"
	columns "github.com/varvedb/varve/blocks/encoding"
)

// sums computes functions over windows, for a range that moves on. What it computes depends on the columns that the
// function needs.
type sums struct {
	w          *windows
	function   string // "" for a selector alone
	of         [columns.ColumnCount]bool
	begin, end int64               // Unix ms: the range has samples after its begin, up to its end
	low, high  int                 // windows that lie in it
	widthAt    func(t int64) int64 // see evaluation; nil: ranges begin and end with windows everywhere
	edge       int                 // the first of the samples at edges that is in it

	counts, all total // how many samples there are, and their sum
	// What is lost by falls, how often values fall, and how often they change: in windows, and from each to the next.
	lost, resets, changes [2]total
	least, most           extremes
}

// summary is what functions have to know of some samples.
type summary struct {
	n                     float64 // how many they are
	sum, least, most      float64
	first, last           float64
	firstAt, lastAt       int64 // Unix ms
	lost, resets, changes float64
}

// join adds samples that come after these.
func (s *summary) join(o summary) {
	if s.n == 0 || o.n == 0 {
		if s.n == 0 {
			*s = o
		}
		return
	}
	lost, resets, changes := between(s.last, o.first)
	s.lost, s.resets, s.changes = s.lost+lost+o.lost, s.resets+resets+o.resets, s.changes+changes+o.changes
	s.n, s.sum, s.last, s.lastAt = s.n+o.n, s.sum+o.sum, o.last, o.lastAt
	if o.least < s.least || math.IsNaN(s.least) {
		s.least = o.least
	}
	if o.most > s.most || math.IsNaN(s.most) {
		s.most = o.most
	}
}

// between returns what a counter loses from one value to the next, whether it falls, and whether it changes.
func between(a, b float64) (lost, resets, changes float64) {
	if b < a {
		lost, resets = a, 1
	}
	if b != a && !(math.IsNaN(a) && math.IsNaN(b)) {
		changes = 1
	}
	return lost, resets, changes
}

// sample is the summary of one.
func sample(t int64, v float64) summary {
	return summary{n: 1, sum: v, least: v, most: v, first: v, last: v, firstAt: t, lastAt: t}
}

// load prepares for the windows of a series.
func (s *sums) load(w *windows, function string) {
	if s.w == nil {
		for _, c := range needs[function] {
			s.of[c] = true
		}
	}
	s.w, s.function, s.low, s.high, s.edge = w, function, 0, 0, 0
	s.counts.load(w.Of[columns.Count], 0)
	if s.of[columns.Sum] {
		s.all.load(w.Of[columns.Sum], w.Scale)
	}
	if s.of[columns.Min] {
		s.least.load(w.Of[columns.Min], w.Scale, -1)
	}
	if s.of[columns.Max] {
		s.most.load(w.Of[columns.Max], w.Scale, 1)
	}
	s.loadBoth(columns.Lost, &s.lost)
	s.loadBoth(columns.Resets, &s.resets)
	s.loadBoth(columns.Changes, &s.changes)
}

// loadBoth prepares a column that has something to add between two windows, if it is needed.
func (s *sums) loadBoth(c columns.Column, t *[2]total) {
	if !s.of[c] {
		return
	}
	scale := 0
	if c.Amount() {
		scale = s.w.Scale
	}
	t[0].load(s.w.Of[c], scale)
	first, last := s.w.Of[columns.First], s.w.Of[columns.Last]
	joins := append(t[1].own[:0], 0)
	for i := 1; i < len(first); i++ {
		a, b, more := columns.Float(last[i-1], s.w.Scale), columns.Float(first[i], s.w.Scale), int64(0)
		switch falls := b < a; {
		case c == columns.Lost && falls:
			more = last[i-1]
		case c == columns.Resets && falls, c == columns.Changes && b != a && !(math.IsNaN(a) && math.IsNaN(b)):
			more = 1
		}
		joins = append(joins, more)
	}
	t[1].own = joins
	t[1].load(joins, scale)
}

// advance moves the range on. It returns false if it is sure that the series has no samples there.
func (s *sums) advance(begin, end int64) bool {
	if s.widthAt == nil || s.function == "" || !s.within(begin) && !s.within(end) {
		s.move(begin, end)
		return true
	}
	s.move(s.widen(begin, end))
	return s.begin == begin && s.end == end || !s.beside(begin, end)
}

// move finds the windows of a range. No range begins before the last one: what was added up cannot go back.
func (s *sums) move(begin, end int64) {
	if s.widthAt != nil && s.low > 0 && s.w.begins[s.low-1] >= begin {
		begin = s.w.Of[columns.Time][s.low-1]
	}
	s.begin, s.end = begin, end
	ends, begins, low, high := s.w.Of[columns.Time], s.w.begins, s.low, s.high
	for high < len(ends) && ends[high] <= end {
		high++
	}
	for low < len(begins) && begins[low] < begin {
		low++
	}
	s.low, s.high = low, high
}

// widen moves the begin and the end of a range to the nearest ends of windows, where there is nothing finer. If less
// than half of the range would be left, it gets the window in which its middle is.
func (s *sums) widen(begin, end int64) (from, to int64) {
	if s.widthAt == nil {
		return begin, end
	}
	nearest := func(t int64) int64 {
		if width := s.widthAt(t); width > 0 {
			return levels.EndOf(t-width/2, width)
		}
		return t
	}
	from, to = nearest(begin), nearest(end)
	middle := end - (end-begin)/2
	if width := s.widthAt(middle); width > 0 && 2*(to-from) < end-begin {
		last := levels.EndOf(middle, width)
		from, to = min(from, last-width), max(to, last)
	}
	return from, to
}

// within tells whether a time lies within a window of the series.
func (s *sums) within(t int64) bool {
	i, _ := slices.BinarySearch(s.w.Of[columns.Time], t+1)
	return i < s.w.Len() && s.w.begins[i] < t
}

// beside tells whether the samples of a range that was widened lie all before the range that was asked for, or all
// after it. Jobs that followed each other within a window must not look as if they ran at one time.
func (s *sums) beside(begin, end int64) bool {
	firsts, lasts := s.w.Of[columns.FirstTime], s.w.Of[columns.LastTime]
	return len(firsts) > 0 && s.low < s.high && !shared[s.function] && (firsts[s.low] > end || lasts[s.high-1] <= begin)
}

// shared are the functions for which each range within a window gets its share of the window's value.
var shared = map[string]bool{
	"changes": true, "count_over_time": true, "delta": true, "increase": true, "rate": true, "resets": true,
	"sum_over_time": true,
}

// over tells whether no range has any samples that begins at a time, or later.
func (s *sums) over(begin int64) bool {
	ends := s.w.Of[columns.Time]
	return begin >= ends[len(ends)-1]
}

// value returns that of a leaf's function. It is false if there is none.
func (s *sums) value(l *Leaf) (float64, bool) {
	if l.Call == nil {
		return s.latest()
	}
	var of summary
	s.windows(&of)
	if s.low > 0 && s.w.Of[columns.Time][s.low-1] > s.begin {
		before := s.cut()
		before.join(of)
		of = before
	}
	if of.n == 0 {
		return 0, false
	}
	share := float64(l.window) / float64(s.end-s.begin) // 1, unless the range was widened
	switch l.Call.Func.Name {
	case "avg_over_time":
		return of.sum / of.n, true
	case "changes":
		return of.changes * share, true
	case "count_over_time":
		return of.n * share, true
	case "first_over_time":
		return of.first, true
	case "last_over_time":
		return of.last, true
	case "max_over_time":
		return of.most, true
	case "min_over_time":
		return of.least, true
	case "present_over_time":
		return 1, true
	case "resets":
		return of.resets * share, true
	case "sum_over_time":
		return of.sum * share, true
	case "delta":
		v, ok := of.extrapolate(s.begin, s.end, false)
		return v * share, ok
	case "increase":
		v, ok := of.extrapolate(s.begin, s.end, true)
		return v * share, ok
	case "rate":
		v, ok := of.extrapolate(s.begin, s.end, true)
		return v * share / (time.Duration(l.window) * time.Millisecond).Seconds(), ok
	}
	panic("BUG: windows do not know " + l.Call.Func.Name)
}

// latest returns the last value in the range, unless the series ended after it.
func (s *sums) latest() (float64, bool) {
	of := &s.w.Of
	// Within a window, which is so only where nothing finer is left, its first value holds up to its last sample.
	if i := s.high; i < s.w.Len() && s.w.begins[i] < s.end {
		switch samples := of[columns.Count][i] > 0; {
		case samples && of[columns.FirstTime][i] > s.end:
		case samples && of[columns.LastTime][i] > s.end:
			return columns.Float(of[columns.First][i], s.w.Scale), true
		case samples:
			last := of[columns.LastTime][i]
			return columns.Float(of[columns.Last][i], s.w.Scale), last == s.end || last > s.begin && of[columns.Ended][i] == 0
		case of[columns.Ended][i] != 0:
			return 0, false
		}
	}
	for i := s.high - 1; i >= 0 && of[columns.Ended][i] == 0; i-- {
		if of[columns.Count][i] > 0 {
			return columns.Float(of[columns.Last][i], s.w.Scale), of[columns.LastTime][i] > s.begin
		}
	}
	return 0, false
}

// cut returns the samples of the window in which the range begins.
func (s *sums) cut() (of summary) {
	ends := s.w.Of[columns.Time]
	edges := &s.w.edges
	s.edge += sort.Search(len(edges.Times)-s.edge, func(i int) bool { return edges.Times[s.edge+i] > s.begin })
	for i := s.edge; i < len(edges.Times) && edges.Times[i] <= ends[s.low-1]; i++ {
		of.join(sample(edges.Times[i], edges.At(i)))
	}
	if at := s.w.Of[columns.LastTime][s.low-1]; at > s.begin {
		of.join(sample(at, columns.Float(s.w.Of[columns.Last][s.low-1], s.w.Scale)))
	}
	return of
}

// windows finds what the whole windows in the range have.
func (s *sums) windows(of *summary) {
	low, high := s.low, s.high
	if low >= high {
		return
	}
	of.n = s.counts.of(low, high)
	at := func(c columns.Column, i int) float64 { return columns.Float(s.w.Of[c][i], s.w.Scale) }
	if s.of[columns.Sum] {
		of.sum = s.all.of(low, high)
	}
	if s.of[columns.Min] {
		of.least = s.least.of(low, high)
	}
	if s.of[columns.Max] {
		of.most = s.most.of(low, high)
	}
	if s.of[columns.First] {
		of.first = at(columns.First, low)
	}
	if s.of[columns.Last] {
		of.last = at(columns.Last, high-1)
	}
	if s.of[columns.FirstTime] {
		of.firstAt, of.lastAt = s.w.Of[columns.FirstTime][low], s.w.Of[columns.LastTime][high-1]
	}
	both := func(t *[2]total) float64 { return t[0].of(low, high) + t[1].of(low+1, high) }
	if s.of[columns.Lost] {
		of.lost = both(&s.lost)
	}
	if s.of[columns.Resets] {
		of.resets = both(&s.resets)
	}
	if s.of[columns.Changes] {
		of.changes = both(&s.changes)
	}
}

// extrapolate returns by how much a gauge or a counter grew from start to end (Unix ms).
func (s *summary) extrapolate(start, end int64, counter bool) (float64, bool) {
	if s.n < 2 {
		return 0, false
	}
	grown := s.last - s.first
	if counter {
		grown += s.lost
	}
	return grown * extension(grown, s.first, s.firstAt, s.lastAt, s.n, start, end, counter), true
}

// total adds up a column for ranges that move on.
type total struct {
	fast
	column samples
	own    []int64 // room for numbers
}

func (t *total) load(values []int64, scale int) {
	t.column.Values, t.column.Scale, t.samples = values, scale, &t.column
	t.from, t.to = 0, 0
}

// of returns the sum of the numbers from low to high. Neither may be less than before.
func (t *total) of(low, high int) float64 {
	if low >= high {
		return 0
	}
	if t.Scale != columns.Floats {
		return t.sum(low, high)
	}
	sum, lost := 0., 0.
	for i := low; i < high; i++ {
		sum, lost = kahansum.Inc(t.At(i), sum, lost)
	}
	return sum + lost
}

// fewWindows are looked at anew for each range: that is faster than to keep a list.
const fewWindows = 32

// extremes finds the greatest number of a column, or the least, for ranges that move on.
type extremes struct {
	fast
	column  samples
	sign    int64
	ordered bool
}

func (e *extremes) load(values []int64, scale int, sign int64) {
	e.column.Values, e.column.Scale, e.samples, e.sign = values, scale, &e.column, sign
	e.best, e.gone, e.next = e.best[:0], 0, 0
	e.ordered = e.order()
}

// of returns it of the numbers from low to high. Neither may be less than before.
func (e *extremes) of(low, high int) float64 {
	if e.ordered && high-low <= fewWindows {
		return e.valueOf(greatestOf(e.sign, e.keys[low:high]))
	}
	if e.ordered {
		return e.valueOf(e.extreme(e.sign, low, high))
	}
	best := e.At(low)
	for i := low + 1; i < high; i++ {
		if v := e.At(i); math.IsNaN(best) || v*float64(e.sign) > best*float64(e.sign) {
			best = v
		}
	}
	return best
}
