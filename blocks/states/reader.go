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
	part    Part
	needs   Needs
	columns []int // The needed columns of an instant.
	header  [headerColumns][]int64

	// A window needs two instants, which may be in two pages. The next window often needs some of the same.
	pages    [2]*page
	instants [2]*instant

	window  window // The loaded one.
	summary downsample.Summary
	scratch encoding.IntegerPage
	series  []uint32
	floats  []float64
}

// page holds the needed columns of a page, decompressed.
type page struct {
	number  int
	columns [stateColumns]encoding.IntegerPage
	values  encoding.ProjectionPage
}

// instant holds the needed columns of an instant, decoded.
type instant struct {
	number  int
	columns [stateColumns][]int64
	// positions has the index of each series' state in the columns. It is meaningless for a series without a state.
	positions []int32
	// boundaryStarts has the index of each state's first boundary sample.
	boundaryStarts []int32
}

// none is the number of a page or an instant that holds nothing.
const none = -1

// Open reads the header of a part.
func (r *Reader) Open(part Part, needs Needs) (err error) {
	r.part = part
	r.needs = needs
	for i := range r.pages {
		if r.pages[i] == nil {
			r.pages[i] = new(page)
			r.instants[i] = new(instant)
		}
		r.pages[i].number = none
		r.instants[i].number = none
	}
	for c := range r.header {
		r.header[c] = r.header[c][:0]
	}

	var wanted []int
	wanted, r.columns = needs.columns()
	for _, c := range wanted {
		if r.header[c], err = r.scratch.ReadHeader(part.File, part.States, c, r.header[c]); err != nil {
			return err
		}
		if c < headerSumTerms && len(r.header[c]) != part.Values.Series {
			return fmt.Errorf("header column %d has %d values for %d series", c, len(r.header[c]), part.Values.Series)
		}
	}
	return nil
}

// Close drops the references to the part.
func (r *Reader) Close() { r.part = Part{} }

// MemorySize estimates the memory that r needs at present, in bytes.
func (r *Reader) MemorySize() (size int64) {
	for _, column := range r.header {
		size += 8 * int64(len(column))
	}
	for _, p := range r.pages {
		if p.number == none {
			continue
		}
		for _, c := range r.columns {
			size += p.columns[c].MemorySize()
		}
		if r.needs.ReadsValues() {
			size += p.values.MemorySize()
		}
	}
	for _, in := range r.instants {
		if in.number == none {
			continue
		}
		size += 4 * int64(len(in.positions))
		for _, c := range r.columns {
			size += 8 * int64(len(in.columns[c]))
		}
	}
	return size
}

// Overlaps reports whether the time from the first to the last sample of a series overlaps (start, end], in Unix
// milliseconds.
func (r *Reader) Overlaps(series int, start, end int64) bool {
	first := r.part.From + r.header[headerFirstTime][series]
	return first <= end && first+r.header[headerDuration][series] > start
}

// Load reads what it takes to summarize the window (start, end], in Unix milliseconds. The window must end at an
// instant, and start Needs.BoundaryWidth before one. Either instant may be outside the block.
func (r *Reader) Load(start, end int64) (err error) {
	w := &r.window
	*w = window{start: start - r.part.From, end: end - r.part.From}
	w.wholeStart = w.start + r.needs.BoundaryWidth
	// Outside the block, no series has a state, and the header describes that end of the window.
	if w.start >= 0 && w.start < r.length() {
		if w.startStates, err = r.instant(w.wholeStart, w.end); err != nil {
			return err
		}
	}
	if w.end >= 0 && w.end < r.length() {
		w.endStates, err = r.instant(w.end, w.wholeStart)
	}
	return err
}

func (r *Reader) length() int64 { return r.part.To - r.part.From }

// Summarize calls visit for each of the given series that has samples in the loaded window. visit gets the index in
// series. It may modify the summary, but must not retain it.
func (r *Reader) Summarize(series []int32, visit func(i int, s *downsample.Summary)) {
	w := &r.window
	firstTimes := r.header[headerFirstTime]
	durations := r.header[headerDuration]
	for i, n := range series {
		if first := firstTimes[n]; first > w.end || first+durations[n] <= w.start {
			continue
		}
		r.summarize(&r.summary, int(n), w)
		if r.summary.Count > 0 {
			visit(i, &r.summary)
		}
	}
}

// window is the time (start, end]. Its boundary samples are in (start, wholeStart], and the rest is whole intervals.
type window struct {
	start, wholeStart, end int64
	startStates, endStates *instant // At wholeStart and at end. Each is nil outside the block.
}

// state is the state of a series, with its values in the series' scale.
type state struct {
	count, sum     int64
	lastTime, last int64
	nextTime, next int64
}

// summarize describes the samples of a series in a window that overlaps its life.
func (r *Reader) summarize(s *downsample.Summary, series int, w *window) {
	first := r.header[headerFirstTime][series]
	last := first + r.header[headerDuration][series]
	wholeStart := w.wholeStart
	var before, after state
	if first > w.start {
		r.initialState(&before, series)
		wholeStart = w.start // Any boundary samples count as later than the initial state.
	} else {
		r.stateAt(&before, series, w.startStates)
	}
	if last <= w.end {
		r.finalState(&after, series)
	} else {
		r.stateAt(&after, series, w.endStates)
	}

	scale := int(r.header[headerScale][series])
	*s = downsample.Summary{Count: float64(after.count - before.count)}
	if r.needs.Sum {
		s.Sum = encoding.Float(after.sum-before.sum, scale) // 0 at any scale if the series has terms.
		s.Sum += r.sumTerms(headerSumTerms, series, wholeStart, w.end)
	}
	if r.needs.Last || r.needs.First {
		s.LastTime = r.part.From + after.lastTime
		s.Last = encoding.Float(after.last, scale)
	}
	if r.needs.First {
		s.FirstTime = r.part.From + before.nextTime
		s.First = encoding.Float(before.next, scale)
		s.Correction = r.sumTerms(headerCorrectionTerms, series, before.nextTime, after.lastTime)
	}
	if wholeStart > w.start && before.lastTime > w.start {
		r.prependBoundary(s, series, w, &before)
	}
}

// initialState returns the state of a series before its first sample.
func (r *Reader) initialState(st *state, series int) {
	if r.needs.First {
		st.nextTime = r.header[headerFirstTime][series]
		st.next = r.header[headerFirst][series]
	}
}

// finalState returns the state of a series after its last sample.
func (r *Reader) finalState(st *state, series int) {
	h := &r.header
	st.count = h[headerCount][series]
	if r.needs.Sum {
		st.sum = h[headerSum][series]
	}
	if r.needs.Last || r.needs.First {
		st.lastTime = h[headerFirstTime][series] + h[headerDuration][series]
		st.last = h[headerFirst][series] + h[headerLast][series]
	}
}

// stateAt adds the header's predictions to the stored state of a series. It reverses Builder.addStates.
func (r *Reader) stateAt(st *state, series int, in *instant) {
	h := &r.header
	i := in.positions[series]
	pace := h[headerPace][series]
	expectedCount, expectedTime := onPace(h[headerFirstTime][series], pace, int64(in.number)*interval)
	st.count = in.columns[stateCount][i] + expectedCount
	if r.needs.Sum {
		st.sum = in.columns[stateSum][i] + st.count*mean(h[headerSum][series], h[headerCount][series])
	}
	if r.needs.ReadsValues() {
		st.lastTime = in.columns[stateLastTime][i] + expectedTime
		st.last = in.columns[stateLast][i] // decode has added the prediction.
	}
	if r.needs.First {
		st.nextTime = in.columns[stateNextTime][i] + st.lastTime + pace
		st.next = in.columns[stateNext][i] + st.last
	}
}

// prependBoundary adds the boundary samples in a window to the summary of its whole intervals. st is the state at
// w.wholeStart, whose last sample is the newest of them.
func (r *Reader) prependBoundary(s *downsample.Summary, series int, w *window, st *state) {
	in := w.startStates
	position := in.positions[series]
	i := in.boundaryStarts[position]
	end := i + int32(in.columns[stateBoundaryCount][position])
	scale := int(r.header[headerScale][series])
	for t, v := st.lastTime, st.last; t > w.start; i++ {
		later := *s
		*s = downsample.SampleSummary(r.part.From+t, encoding.Float(v, scale))
		s.Merge(later)
		if i == end {
			return
		}
		t += in.columns[stateBoundaryTime][i] - r.header[headerPace][series]
		v += in.columns[stateBoundary][i]
	}
}

// sumTerms returns the sum of a series' terms in (start, end]. list is the first header column of the terms.
func (r *Reader) sumTerms(list, series int, start, end int64) float64 {
	owners := r.header[list+termSeries]
	if len(owners) == 0 {
		return 0
	}
	times := r.header[list+termTime]
	i := sort.Search(len(owners), func(i int) bool {
		return owners[i] > int64(series) || (owners[i] == int64(series) && times[i] > start)
	})
	var sum, compensation float64
	for ; i < len(owners) && owners[i] == int64(series) && times[i] <= end; i++ {
		sum, compensation = kahansum.Inc(math.Float64frombits(uint64(r.header[list+termValue][i])), sum, compensation)
	}
	return sum + compensation
}

// instant returns the instant at a time. It does not evict the instant at the time keep, the other end of the window.
func (r *Reader) instant(at, keep int64) (*instant, error) {
	number := int(at / interval)
	if i := slices.IndexFunc(r.instants[:], func(in *instant) bool { return in.number == number }); i >= 0 {
		return r.instants[i], nil
	}
	in := r.instants[0]
	if in.number != none && int64(in.number)*interval == keep {
		in = r.instants[1]
	}
	in.number = none
	if err := r.decode(in, number); err != nil {
		return nil, fmt.Errorf("instant %d: %w", number, err)
	}
	in.number = number
	return in, nil
}

// page returns a page, and keeps the one that was used before it.
func (r *Reader) page(number int) (*page, error) {
	if r.pages[0].number != number {
		r.pages[0], r.pages[1] = r.pages[1], r.pages[0]
	}
	p := r.pages[0]
	if p.number == number {
		return p, nil
	}
	p.number = none
	for _, c := range r.columns {
		if err := p.columns[c].Read(r.part.File, r.part.States, number, c); err != nil {
			return nil, err
		}
	}
	if r.needs.ReadsValues() {
		if err := p.values.Read(r.part.File, r.part.Values, number); err != nil {
			return nil, err
		}
	}
	p.number = number
	return p, nil
}

var errMismatch = errors.New("the states do not match their header")

// decode fills in the columns and the indexes of an instant.
func (r *Reader) decode(in *instant, number int) error {
	p, err := r.page(encoding.InstantPage(number))
	if err != nil {
		return err
	}
	states := r.locate(in, int64(number)*interval)
	for _, c := range r.columns {
		if in.columns[c], err = p.columns[c].Decode(number, in.columns[c]); err != nil {
			return err
		}
		if c <= stateBoundaryCount && len(in.columns[c]) != states {
			return errMismatch
		}
	}

	if r.needs.BoundaryWidth > 0 {
		in.boundaryStarts = in.boundaryStarts[:0]
		samples := 0
		for _, n := range in.columns[stateBoundaryCount] {
			in.boundaryStarts = append(in.boundaryStarts, int32(samples))
			samples += int(n)
		}
		if len(in.columns[stateBoundaryTime]) != samples || len(in.columns[stateBoundary]) != samples {
			return errMismatch
		}
	}
	if r.needs.ReadsValues() {
		return r.addValues(in, p, number)
	}
	return nil
}

// locate sets in.positions for the instant at a time, and returns the number of states.
func (r *Reader) locate(in *instant, at int64) (states int) {
	firstTimes := r.header[headerFirstTime]
	durations := r.header[headerDuration][:len(firstTimes)]
	in.positions = slices.Grow(in.positions[:0], len(firstTimes))[:len(firstTimes)]
	for series, first := range firstTimes {
		in.positions[series] = int32(states)
		if hasState(first, first+durations[series], at) {
			states++
		}
	}
	return states
}

// addValues adds what an instant selector returns to the column stateLast, which it predicts.
func (r *Reader) addValues(in *instant, p *page, number int) (err error) {
	if r.series, r.floats, err = p.values.Append(number, 0, r.series[:0], r.floats[:0]); err != nil {
		return err
	}
	h := &r.header
	at := int64(number) * interval
	lasts := in.columns[stateLast]
	for i, series := range r.series {
		// A series has a value but no state if it has ended within the lookback, or with a stale marker at instant 0.
		first := h[headerFirstTime][series]
		if hasState(first, first+h[headerDuration][series], at) {
			lasts[in.positions[series]] += fromFloat(r.floats[i], int(h[headerScale][series]))
		}
	}
	return nil
}
