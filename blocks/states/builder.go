package states

import (
	"cmp"
	"encoding/binary"
	"math"
	"slices"

	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
)

// Series holds the 5m aggregates of a series in one block. Its times are Unix times.
type Series struct {
	// Aggregates may lack the columns that a monotonic encoding.Kind omits.
	*downsample.Aggregates
	// Boundary has the samples in the last BoundaryWidth of each interval, other than the last sample of the interval.
	// Their scale is that of the aggregates.
	Boundary      *downsample.Samples
	BoundaryWidth int64
}

// Builder computes the states of a part, one series at a time.
type Builder struct {
	from, length int64 // Of the block.

	entries       []addedSeries
	buffer        []byte // The states of one series after another, as varints. Most take one byte.
	sums, resets  termList
	boundaryWidth int64 // The least of all series.
	minTime       int64
	hasHugeValues bool
	profile       downsample.Profile
	states        int
	samples       int64

	rows []int // The aggregates of the current series that have samples.

	// instants holds the same varints as buffer, by instant and column. Finish fills it.
	instants [encoding.LastInstant + 1][stateColumns][]byte
}

// addedSeries is an entry of the header, and the place of its states.
type addedSeries struct {
	header     [headerSumTerms]int64
	start, end int // Of its states in Builder.buffer.
}

// NewBuilder returns a Builder for the block [from, to), in Unix milliseconds.
func NewBuilder(from, to int64) *Builder {
	b := &Builder{from: from, length: to - from}
	b.Reset()
	return b
}

// Reset starts another part.
func (b *Builder) Reset() {
	b.entries = b.entries[:0]
	b.buffer = b.buffer[:0]
	for i := range b.instants {
		for c := range b.instants[i] {
			b.instants[i][c] = b.instants[i][c][:0]
		}
	}
	b.sums = termList{}
	b.resets = termList{}
	b.boundaryWidth = MaxBoundaryWidth
	b.minTime = b.length
	b.hasHugeValues = false
	b.profile = downsample.Profile{}
	b.states = 0
	b.samples = 0
}

// These bound the memory of a Builder and of a Reader. Short-lived series reach the second limit first.
const (
	maxPartStates = 4 << 20
	maxPartSeries = 64 << 10
)

// IsFull reports whether the next series should start another part.
func (b *Builder) IsFull() bool { return b.states >= maxPartStates || len(b.entries) >= maxPartSeries }

// Add adds the next series of the part.
func (b *Builder) Add(s Series) {
	b.rows = b.rows[:0]
	for row, count := range s.Columns[encoding.Count] {
		if count > 0 {
			b.rows = append(b.rows, row)
		}
	}
	h := b.describe(s)
	start := len(b.buffer)
	if len(b.rows) > 0 {
		hasRunningSum := b.addTerms(s)
		if !hasRunningSum {
			h[headerSum] = 0
		}
		b.addStates(s, &h, hasRunningSum)
		b.profile.AddAggregates(s.Aggregates)
		b.minTime = min(b.minTime, h[headerFirstTime])
		b.samples += h[headerCount]
	}
	b.entries = append(b.entries, addedSeries{header: h, start: start, end: len(b.buffer)})
}

// describe returns the entry of a series in the header.
func (b *Builder) describe(s Series) (h [headerSumTerms]int64) {
	h[headerSeries] = int64(len(b.entries))
	h[headerScale] = int64(s.Scale)
	h[headerPace] = b.pace(s)
	if len(b.rows) == 0 {
		h[headerFirstTime] = noSamples
		return h
	}
	first := b.rows[0]
	last := b.rows[len(b.rows)-1]
	h[headerFirstTime] = s.Columns[encoding.FirstTime][first] - b.from
	h[headerDuration] = s.Columns[encoding.LastTime][last] - s.Columns[encoding.FirstTime][first]
	h[headerFirst] = s.Columns[encoding.First][first]
	h[headerLast] = s.Columns[encoding.Last][last] - h[headerFirst]
	for _, row := range b.rows {
		h[headerCount] += s.Columns[encoding.Count][row]
		h[headerSum] += s.Columns[encoding.Sum][row]
	}
	return h
}

// pace returns the median of the first gaps between the aggregates of a series. A single late or missed scrape does not
// change it. A wrong pace would only make the states larger.
func (b *Builder) pace(s Series) int64 {
	var buf [9]int64
	gaps := buf[:0]
	for i := 1; i < len(b.rows) && len(gaps) < len(buf); i++ {
		gaps = append(gaps, s.Columns[encoding.FirstTime][b.rows[i]]-s.Columns[encoding.LastTime][b.rows[i-1]])
	}
	if len(gaps) == 0 {
		return interval
	}
	slices.Sort(gaps)
	return gaps[len(gaps)/2]
}

// addTerms lists the counter resets of a series. It also lists its sums, unless they are exact as a running sum.
func (b *Builder) addTerms(s Series) (hasRunningSum bool) {
	value := func(c encoding.Column, row int) float64 { return encoding.Float(s.Columns[c][row], s.Scale) }
	series := len(b.entries)

	var magnitude float64
	for _, row := range b.rows {
		magnitude += math.Abs(float64(s.Columns[encoding.Sum][row]))
	}
	hasRunningSum = s.Scale != encoding.FloatScale && magnitude < math.MaxInt64/2

	// A reset is dated by a sample that follows it, so it counts if it is later than the first sample of a window.
	mayHaveResets := len(s.Columns[encoding.Resets]) > 0
	for i, row := range b.rows {
		firstTime := s.Columns[encoding.FirstTime][row] - b.from
		lastTime := s.Columns[encoding.LastTime][row] - b.from
		if i > 0 && value(encoding.First, row) < value(encoding.Last, b.rows[i-1]) {
			b.resets.add(series, firstTime, value(encoding.Last, b.rows[i-1]))
		}
		if mayHaveResets && s.Columns[encoding.Resets][row] > 0 {
			b.resets.add(series, lastTime, value(encoding.ResetCorrection, row))
		}
		if !hasRunningSum {
			b.sums.add(series, lastTime, value(encoding.Sum, row))
		}
	}
	b.hasHugeValues = b.hasHugeValues || s.HasHugeValues()
	return hasRunningSum
}

// narrowBoundaryWidth is kept of a series that has more than denseSamples in an average interval. A dashboard for such
// a series assumes a scrape interval of at most 30 s, and the second half of a minute would take more samples.
const (
	narrowBoundaryWidth = 30_000
	denseSamples        = 7
)

// addStates appends the states of a series that has samples to b.buffer. Each has the columns up to
// stateBoundaryCount, and then the time and the value of each boundary sample.
func (b *Builder) addStates(s Series, h *[headerSumTerms]int64, hasRunningSum bool) {
	width := s.BoundaryWidth
	if h[headerCount] > denseSamples*int64(len(b.rows)) {
		width = min(width, narrowBoundaryWidth)
	}
	b.boundaryWidth = min(b.boundaryWidth, width)

	first := h[headerFirstTime]
	pace := h[headerPace]
	average := mean(h[headerSum], h[headerCount])
	columns := &s.Columns
	var count, sum int64
	past := 0     // The number of b.rows that end by the instant.
	boundary := 0 // The number of boundary samples up to the instant.
	for at := downsample.IntervalEnd(first, interval); at <= b.length; at += interval {
		if !hasState(first, first+h[headerDuration], at) {
			break
		}
		for ; past < len(b.rows) && columns[encoding.LastTime][b.rows[past]] <= b.from+at; past++ {
			count += columns[encoding.Count][b.rows[past]]
			if hasRunningSum {
				sum += columns[encoding.Sum][b.rows[past]]
			}
		}
		row := b.rows[past-1]
		lastTime := columns[encoding.LastTime][row] - b.from
		last := columns[encoding.Last][row]

		var state [stateBoundaryTime]int64
		expectedCount, expectedTime := onPace(first, pace, at)
		state[stateCount] = count - expectedCount
		state[stateSum] = sum - count*average
		state[stateLastTime] = lastTime - expectedTime
		state[stateLast] = last
		hasValue := lastTime > at-interval && columns[encoding.Stale][row] == 0
		if isDayEnd(at) {
			state[stateLast] -= h[headerFirst] + h[headerLast]
		} else if hasValue {
			state[stateLast] -= fromFloat(encoding.Float(last, s.Scale), s.Scale)
		}
		if past < len(b.rows) {
			state[stateNextTime] = columns[encoding.FirstTime][b.rows[past]] - b.from - lastTime - pace
			state[stateNext] = columns[encoding.First][b.rows[past]] - last
		}

		for boundary < len(s.Boundary.Times) && s.Boundary.Times[boundary] <= b.from+at {
			boundary++
		}
		oldest := boundary
		for oldest > 0 && s.Boundary.Times[oldest-1] > b.from+at-width {
			oldest--
		}
		state[stateBoundaryCount] = int64(boundary - oldest)
		for _, v := range state {
			b.buffer = binary.AppendVarint(b.buffer, v)
		}
		followingTime, following := lastTime, last
		for i := boundary - 1; i >= oldest; i-- {
			t, v := s.Boundary.Times[i]-b.from, s.Boundary.Values[i]
			b.buffer = binary.AppendVarint(b.buffer, t-(followingTime-pace))
			b.buffer = binary.AppendVarint(b.buffer, v-following)
			followingTime, following = t, v
		}
		b.states++
	}
}

// Finish orders the states by time, and returns them for encoding.ProjectionWriter.EndPart. They are valid until Reset.
func (b *Builder) Finish() encoding.StateSource {
	slices.SortStableFunc(b.entries, func(x, y addedSeries) int {
		return cmp.Compare(x.header[headerFirstTime], y.header[headerFirstTime])
	})
	for _, e := range b.entries {
		rest := b.buffer[e.start:e.end]
		for i := downsample.IntervalEnd(e.header[headerFirstTime], interval) / interval; len(rest) > 0; i++ {
			move := func(column int) int64 {
				v, size := binary.Varint(rest)
				b.instants[i][column] = append(b.instants[i][column], rest[:size]...)
				rest = rest[size:]
				return v
			}
			for column := range stateBoundaryCount {
				move(column)
			}
			for range move(stateBoundaryCount) {
				move(stateBoundaryTime)
				move(stateBoundary)
			}
		}
	}
	return finished{b}
}

// finished implements encoding.StateSource.
type finished struct{ *Builder }

// A part leaves out what would take much space and is rarely asked for. Whether a column is worth storing is decided
// from the part's own series, so that shards need not agree. A query uses a block only if no part lacks its columns.

// allowance is a number of states or terms that is always worth storing. Without it, a shard with one odd series
// would make all other shards useless.
const allowance = 4096

// hasStates reports whether the series are dense enough. Otherwise their samples take less space, and less time.
func (b *Builder) hasStates() bool { return int64(b.states) <= b.samples*3/2+allowance }

// maxTerms returns how many terms are still the exception among a number of states.
func maxTerms(states int) int { return states/16 + allowance }

// hasSums is false for counters, and for a metric that mostly has floats.
func (b *Builder) hasSums() bool {
	isLargeCounter := b.profile.IsCounter() && b.states > allowance
	return !isLargeCounter && !b.hasHugeValues && b.sums.isWithin(maxTerms(b.states))
}

// hasFirsts is false for gauges, which often decrease.
func (b *Builder) hasFirsts() bool { return !b.hasHugeValues && b.resets.isWithin(maxTerms(b.states)) }

// Info implements encoding.StateSource.
func (b finished) Info() []int64 {
	if !b.hasStates() {
		return nil
	}
	info := make([]int64, infoNumbers)
	if b.hasSums() {
		info[infoHasSums] = 1
	}
	if b.hasFirsts() {
		info[infoHasFirsts] = 1
	}
	info[infoBoundaryWidth] = b.boundaryWidth
	info[infoMinTime] = b.minTime
	return info
}

// Header implements encoding.StateSource.
func (b finished) Header() [][]int64 {
	if !b.hasStates() {
		return nil
	}
	header := make([][]int64, headerColumns)
	for _, e := range b.entries {
		for column, v := range e.header {
			header[column] = append(header[column], v)
		}
	}
	if b.hasSums() {
		copy(header[headerSumTerms:], b.sums.columns[:])
	} else {
		header[headerSum] = nil
	}
	if b.hasFirsts() {
		copy(header[headerCorrectionTerms:], b.resets.columns[:])
	}
	return header
}

// NumColumns implements encoding.StateSource.
func (b finished) NumColumns() int {
	if !b.hasStates() {
		return 0
	}
	return stateColumns
}

// AppendColumn implements encoding.StateSource.
func (b finished) AppendColumn(dst []int64, column, instant int) []int64 {
	isNext := column == stateNextTime || column == stateNext
	if (column == stateSum && !b.hasSums()) || (isNext && !b.hasFirsts()) {
		return dst
	}
	for buf := b.instants[instant][column]; len(buf) > 0; {
		v, size := binary.Varint(buf)
		dst = append(dst, v)
		buf = buf[size:]
	}
	return dst
}

// termList collects terms, up to the most that any part may store.
type termList struct {
	columns    [termColumns][]int64
	overflowed bool
}

func (l *termList) add(series int, t int64, v float64) {
	if !l.isWithin(maxTerms(maxPartStates)) {
		l.overflowed = true
		return
	}
	l.columns[termSeries] = append(l.columns[termSeries], int64(series))
	l.columns[termTime] = append(l.columns[termTime], t)
	l.columns[termValue] = append(l.columns[termValue], int64(math.Float64bits(v)))
}

// isWithin reports whether the list is complete, and has at most limit terms.
func (l *termList) isWithin(limit int) bool {
	return !l.overflowed && len(l.columns[termSeries]) <= limit
}
