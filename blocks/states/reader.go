package states

import (
	"errors"
	"fmt"
	"io"
	"math"
	"slices"
	"sort"

	"github.com/prometheus/prometheus/util/kahansum"

	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
)

// Part is a part of a projection whose states meet the needs of a Reader.
type Part struct {
	File     io.ReaderAt
	Values   *encoding.ProjectionPart
	States   *encoding.StatePart
	From, To int64 // Of the block, in Unix milliseconds.
}

// Reader summarizes the series of a part in one window after another. The zero value is ready for Open, which reuses
// its memory. It is not safe for concurrent use.
type Reader struct {
	// Numbers has the number under which Summarize reports each series of the encoding.ProjectionPart. After Open, and
	// before Load, the caller must replace each that is not Excluded with a number of its choice, or with Excluded.
	Numbers []uint32

	part    Part
	needs   Needs
	columns []int // The needed columns of an instant.
	header  [headerColumns][]int64

	pages    [cachedPages]page
	clock    int        // Counts the uses of pages.
	instants [2]instant // The ends of a window. The next window often shares one.
	window   window     // The loaded one.

	// Scratch space.
	headerPage encoding.IntegerPage
	stored     [stateColumns][]int64
	series     []uint32
	floats     []float64
	predicted  []float64 // By series. All are 0 between uses.
	summary    downsample.Summary
}

// Excluded is the number of a series that a Reader skips.
const Excluded = math.MaxUint32

// cachedPages is the number of pages that steps of 30m visit.
const cachedPages = 4

// PrefersTimeOrder reports whether a Reader is fastest if windows of a length, which end a step apart (both in ms),
// come in time order. Otherwise, the windows whose ends share an encoding.InstantPage should follow each other.
func (n Needs) PrefersTimeOrder(length, step int64) bool {
	startsAtPreviousEnd := length-n.BoundaryWidth == step
	return startsAtPreviousEnd && step%(encoding.PageInterval/cachedPages) == 0
}

// page holds the needed columns of a page, decompressed.
type page struct {
	number    int
	lastUsed  int // See Reader.clock.
	columns   [stateColumns]encoding.IntegerPage
	values    encoding.ProjectionPage
	hasValues bool
}

// instant holds the states of an instant.
type instant struct {
	number int
	states []state // By entry of the header. Meaningless for an entry that has no state or is excluded.
}

// none is the number of a page or an instant that holds nothing.
const none = -1

// state is what the ends of windows need to know of a series at an instant. Times fit into 32 bits.
type state struct {
	// For a window that ends at the instant.
	count, lastTime int32
	sum             int64
	last            float64

	// For a window that starts Needs.BoundaryWidth before the instant: its first sample, and its boundary samples.
	firstTime, boundaryCount        int32
	first                           float64
	boundarySum, boundaryCorrection float64
}

// window is the time (start, end]. Its boundary samples are in (start, wholeStart], and the rest is whole intervals.
type window struct {
	start, wholeStart, end int64
	startStates, endStates []state // At wholeStart and at end. Each is nil outside the block.
}

var errMismatch = errors.New("the states do not match their header")

// Open reads the header of a part. It excludes the series whose lives do not overlap (start, end], in Unix
// milliseconds, which must contain all windows.
func (r *Reader) Open(part Part, needs Needs, start, end int64) (err error) {
	r.part = part
	r.needs = needs
	for i := range r.pages {
		r.pages[i].number = none
		r.pages[i].lastUsed = 0
	}
	r.instants[0].number = none
	r.instants[1].number = none
	for c := range r.header {
		r.header[c] = r.header[c][:0]
	}
	for c := range r.stored {
		r.stored[c] = r.stored[c][:0]
	}

	var wanted []int
	wanted, r.columns = needs.columns()
	for _, c := range wanted {
		if r.header[c], err = r.headerPage.ReadHeader(part.File, part.States, c, r.header[c]); err != nil {
			return err
		}
	}
	if !r.hasValidHeader(wanted) {
		return errors.New("the header of the states is malformed")
	}

	r.Numbers = resize(r.Numbers, part.Values.Series)
	r.predicted = resize(r.predicted, part.Values.Series)
	clear(r.predicted)
	for i, series := range r.header[headerSeries] {
		first := part.From + r.header[headerFirstTime][i]
		r.Numbers[series] = 0
		if first > end || first+r.header[headerDuration][i] <= start || r.header[headerCount][i] == 0 {
			r.Numbers[series] = Excluded
		}
	}
	return nil
}

// hasValidHeader reports whether the given columns of the header are safe to use as indexes and divisors.
func (r *Reader) hasValidHeader(columns []int) bool {
	h := &r.header
	for _, c := range columns {
		want := r.part.Values.Series
		if c >= headerSumTerms {
			want = len(h[c-(c-headerSumTerms)%termColumns]) // The first column of its list.
		}
		if len(h[c]) != want {
			return false
		}
	}
	length := r.part.To - r.part.From
	for i, first := range h[headerFirstTime] {
		duration := h[headerDuration][i]
		isInBlock := 0 <= first && first < length && 0 <= duration && duration < length-first
		isValid := (isInBlock || first == noSamples) &&
			0 <= h[headerSeries][i] && h[headerSeries][i] < int64(r.part.Values.Series) &&
			encoding.FloatScale <= h[headerScale][i] && h[headerScale][i] <= encoding.MaxScale &&
			0 < h[headerPace][i] && h[headerPace][i] <= math.MaxInt32
		if !isValid {
			return false
		}
	}
	return slices.IsSorted(h[headerFirstTime])
}

// resize returns a slice of length n. It keeps the memory of s if it can, but not necessarily its contents.
func resize[T any](s []T, n int) []T {
	if n <= cap(s) {
		return s[:n]
	}
	return make([]T, n, n+n/8) // The next day is about as large.
}

// Close drops the references to the part.
func (r *Reader) Close() { r.part = Part{} }

// MemorySize estimates the memory that r needs at present, in bytes.
func (r *Reader) MemorySize() int64 {
	const seriesBytes, stateBytes = 24, 56 // seriesBytes is for Numbers, series, floats and predicted.
	size := seriesBytes*int64(len(r.Numbers)) + r.headerPage.MemorySize()
	for _, column := range r.header {
		size += 8 * int64(len(column))
	}
	for _, c := range r.columns {
		size += 8 * int64(len(r.stored[c]))
	}
	for i := range r.pages {
		p := &r.pages[i]
		if p.number == none {
			continue
		}
		for _, c := range r.columns {
			size += p.columns[c].MemorySize()
		}
		if p.hasValues {
			size += p.values.MemorySize()
		}
	}
	for i := range r.instants {
		if r.instants[i].number != none {
			size += stateBytes * int64(len(r.instants[i].states))
		}
	}
	return size
}

// Load reads what it takes to summarize the window (start, end], in Unix milliseconds. The window must end at an
// instant, and start Needs.BoundaryWidth before one. Either instant may be outside the block.
func (r *Reader) Load(start, end int64) (err error) {
	w := &r.window
	*w = window{start: start - r.part.From, end: end - r.part.From}
	w.wholeStart = w.start + r.needs.BoundaryWidth
	// Outside the block, the header describes that end of the window for all series.
	isInBlock := func(t int64) bool { return 0 <= t && t < r.part.To-r.part.From }
	if isInBlock(w.start) {
		if w.startStates, err = r.statesAt(w.wholeStart, w.end); err != nil {
			return err
		}
	}
	if isInBlock(w.end) {
		w.endStates, err = r.statesAt(w.end, w.wholeStart)
	}
	return err
}

// Summarize calls visit with the number of each series that has samples in the loaded window. visit may modify the
// summary, but must not retain it.
func (r *Reader) Summarize(visit func(number uint32, s *downsample.Summary)) {
	w := r.window
	h := &r.header
	from := r.part.From
	s := &r.summary
	firstTimes := r.startedBy(w.end)
	durations := h[headerDuration][:len(firstTimes)]
	hasTerms := len(h[headerSumTerms])+len(h[headerCorrectionTerms]) > 0
	var initial, final state
	for i, first := range firstTimes {
		last := first + durations[i]
		if last <= w.start {
			continue
		}
		series := h[headerSeries][i]
		number := r.Numbers[series]
		if number == Excluded {
			continue
		}

		before, after := &initial, &final
		if first <= w.start {
			before = &w.startStates[i]
		} else if r.needs.First {
			initial.firstTime = int32(first)
			initial.first = encoding.Float(h[headerFirst][i], int(h[headerScale][i]))
		}
		if last > w.end {
			after = &w.endStates[i]
		} else {
			r.finalState(&final, i)
		}

		count := after.count - before.count + before.boundaryCount
		if count == 0 {
			continue
		}
		s.Count = float64(count)
		s.FirstTime, s.First = from+int64(before.firstTime), before.first
		s.LastTime, s.Last = from+int64(after.lastTime), after.last
		s.Correction = before.boundaryCorrection
		if r.needs.Sum { // The running sums are 0 if the series has terms, and 0 is 0 at any scale.
			s.Sum = before.boundarySum + encoding.Float(after.sum-before.sum, int(h[headerScale][i]))
		}
		if hasTerms {
			// The terms of the interval before wholeStart also cover samples that precede the window.
			termsStart := w.start
			if first <= w.start {
				termsStart = w.wholeStart
			}
			s.Sum += r.sumTerms(headerSumTerms, series, termsStart, w.end)
			s.Correction += r.sumTerms(headerCorrectionTerms, series, max(termsStart, int64(before.firstTime)), w.end)
		}
		visit(number, s)
	}
}

// startedBy returns the times of the first samples of the entries that have started by a time, which come first.
func (r *Reader) startedBy(t int64) []int64 {
	firstTimes := r.header[headerFirstTime]
	n, _ := slices.BinarySearch(firstTimes, min(t+1, noSamples))
	return firstTimes[:n]
}

// finalState sets the fields for the end of a window to those of an entry after its last sample.
func (r *Reader) finalState(st *state, i int) {
	h := &r.header
	st.count = int32(h[headerCount][i])
	if r.needs.Sum {
		st.sum = h[headerSum][i]
	}
	if r.needs.Last || r.needs.First {
		st.lastTime = int32(h[headerFirstTime][i] + h[headerDuration][i])
		st.last = encoding.Float(h[headerFirst][i]+h[headerLast][i], int(h[headerScale][i]))
	}
}

// sumTerms returns the sum of a series' terms in (start, end]. list is the first header column of the terms.
func (r *Reader) sumTerms(list int, series, start, end int64) float64 {
	owners := r.header[list+termSeries]
	times := r.header[list+termTime]
	i := sort.Search(len(owners), func(i int) bool {
		return owners[i] > series || (owners[i] == series && times[i] > start)
	})
	var sum, compensation float64
	for ; i < len(owners) && owners[i] == series && times[i] <= end; i++ {
		sum, compensation = kahansum.Inc(math.Float64frombits(uint64(r.header[list+termValue][i])), sum, compensation)
	}
	return sum + compensation
}

// statesAt returns the states at a time. It does not evict those at the time keep, the other end of the window.
func (r *Reader) statesAt(at, keep int64) ([]state, error) {
	number := int(at / interval)
	for i := range r.instants {
		if r.instants[i].number == number {
			return r.instants[i].states, nil
		}
	}
	in := &r.instants[0]
	if in.number != none && int64(in.number)*interval == keep {
		in = &r.instants[1]
	}
	in.number = none
	in.states = resize(in.states, len(r.Numbers))
	if err := r.decode(number); err != nil {
		return nil, fmt.Errorf("instant %d: %w", number, err)
	}

	for i, series := range r.series {
		r.predicted[series] = r.floats[i]
	}
	err := r.restore(in.states, at)
	for _, series := range r.series {
		r.predicted[series] = 0
	}
	if err != nil {
		return nil, fmt.Errorf("instant %d: %w", number, err)
	}
	in.number = number
	return in.states, nil
}

// decode sets r.stored to the columns of an instant, and r.series and r.floats to what an instant selector returns.
func (r *Reader) decode(number int) error {
	p, err := r.page(number)
	if err != nil {
		return err
	}
	for _, c := range r.columns {
		if r.stored[c], err = p.columns[c].Decode(number, r.stored[c]); err != nil {
			return err
		}
		if c <= stateBoundaryCount && len(r.stored[c]) != len(r.stored[stateCount]) {
			return errMismatch
		}
	}
	r.series = r.series[:0]
	if p.hasValues {
		r.series, r.floats, err = p.values.Append(number, 0, r.series, r.floats[:0])
	}
	return err
}

// page returns the page of an instant. It evicts the one that was used least recently.
func (r *Reader) page(instant int) (*page, error) {
	number := encoding.StatePage(instant)
	r.clock++
	p := &r.pages[0]
	for i := range r.pages {
		if r.pages[i].number == number {
			r.pages[i].lastUsed = r.clock
			return &r.pages[i], nil
		}
		if r.pages[i].lastUsed < p.lastUsed {
			p = &r.pages[i]
		}
	}

	p.number = none
	for _, c := range r.columns {
		if err := p.columns[c].Read(r.part.File, r.part.States, number, c); err != nil {
			return nil, err
		}
	}
	p.hasValues = r.needs.ReadsValues() && !isDayEnd(int64(instant)*interval)
	if p.hasValues {
		if err := p.values.Read(r.part.File, r.part.Values, number); err != nil {
			return nil, err
		}
	}
	p.number = number
	p.lastUsed = r.clock
	return p, nil
}

// restore adds the header's predictions to the decoded columns of the instant at a time. It reverses
// Builder.addStates.
func (r *Reader) restore(states []state, at int64) error {
	h := &r.header
	stored := &r.stored
	needs := r.needs
	firstTimes := r.startedBy(at)
	durations := h[headerDuration][:len(firstTimes)]
	k := -1          // The index of the entry's state in the stored columns.
	boundaryEnd := 0 // The number of boundary samples up to those of the entry.
	for i, first := range firstTimes {
		if !hasState(first, first+durations[i], at) {
			continue
		}
		if k++; k == len(stored[stateCount]) {
			return errMismatch
		}
		boundary := boundaryEnd
		if needs.BoundaryWidth > 0 {
			boundaryEnd += int(stored[stateBoundaryCount][k])
			if boundaryEnd < boundary || boundaryEnd > min(len(stored[stateBoundaryTime]), len(stored[stateBoundary])) {
				return errMismatch
			}
		}
		series := h[headerSeries][i]
		if r.Numbers[series] == Excluded {
			continue
		}

		st := &states[i]
		pace := h[headerPace][i]
		count, t := onPace(first, pace, at)
		count += stored[stateCount][k]
		st.count = int32(count)
		st.boundaryCount, st.boundarySum, st.boundaryCorrection = 0, 0, 0
		if needs.Sum {
			st.sum = stored[stateSum][k] + count*mean(h[headerSum][i], h[headerCount][i])
		}
		if !needs.ReadsValues() {
			continue
		}

		scale := int(h[headerScale][i])
		t += stored[stateLastTime][k]
		v := stored[stateLast][k] + fromFloat(r.predicted[series], scale)
		if isDayEnd(at) {
			v += h[headerFirst][i] + h[headerLast][i]
		}
		f := encoding.Float(v, scale)
		st.lastTime, st.last = int32(t), f
		if isBoundarySample := t > at-needs.BoundaryWidth; !isBoundarySample {
			if needs.First {
				st.firstTime = int32(t + pace + stored[stateNextTime][k])
				st.first = encoding.Float(v+stored[stateNext][k], scale)
			}
			continue
		}

		// Go back from the last sample to the first that is in the window.
		for {
			st.boundaryCount++
			st.boundarySum += f
			st.firstTime, st.first = int32(t), f
			if boundary == boundaryEnd {
				break
			}
			t += stored[stateBoundaryTime][boundary] - pace
			v += stored[stateBoundary][boundary]
			boundary++
			if t <= at-needs.BoundaryWidth {
				break
			}
			if f = encoding.Float(v, scale); st.first < f {
				st.boundaryCorrection += f
			}
		}
	}
	if k+1 != len(stored[stateCount]) {
		return errMismatch
	}
	return nil
}
