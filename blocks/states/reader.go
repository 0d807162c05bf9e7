package states

import (
	"errors"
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

// Reader summarizes the series of a part in one window after another. Call Open and Select once, and then Load and
// Summarize for each window. The zero value is ready for Open, which reuses its memory. A Reader is not safe for
// concurrent use.
type Reader struct {
	part    Part
	needs   Needs
	header  [headerColumns][]int64
	entries []entry // In the order of the header.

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
	numbers    []uint32  // By series.
	batch      struct {
		numbers   [batchSize]uint32
		summaries [batchSize]downsample.Summary
	}
}

// entry holds the columns of the header that each window reads. Times fit into 32 bits.
type entry struct {
	first, last, pace int32
	scale             int32
	series, number    uint32
	mean              int64
}

// Excluded is the number of a series that a Reader skips.
const Excluded = math.MaxUint32

// batchSize is the number of summaries that are passed on at a time. They should stay in the CPU's fastest cache.
const batchSize = 128

// window is the time (start, end]. Its boundary samples are in (start, wholeStart], and the rest is whole intervals.
type window struct {
	start, wholeStart, end int64
	startStates, endStates []state // At wholeStart and at end. Each is nil outside the block.
	candidates             []int32 // The entries that may have samples in the window.
}

// Open reads the header of a part. It returns a number for each series of the encoding.ProjectionPart, which is
// Excluded if the life of the series does not overlap (start, end], and 0 otherwise. That range is in Unix
// milliseconds, and must contain all windows. The caller may modify the numbers, and pass them to Select.
func (r *Reader) Open(part Part, needs Needs, start, end int64) (numbers []uint32, err error) {
	r.part = part
	r.needs = needs
	r.forgetInstants()
	for c := range r.header {
		r.header[c] = r.header[c][:0]
	}
	for _, c := range needs.headerColumns() {
		if r.header[c], err = r.headerPage.ReadHeader(part.File, part.States, c, r.header[c]); err != nil {
			return nil, err
		}
	}
	if !r.loadEntries() {
		return nil, errors.New("the header of the states is malformed")
	}

	r.predicted = resize(r.predicted, len(r.entries))
	clear(r.predicted)
	r.numbers = resize(r.numbers, len(r.entries))
	for _, e := range r.entries {
		r.numbers[e.series] = 0
		if e.first == noSamples || part.From+int64(e.first) > end || part.From+int64(e.last) <= start {
			r.numbers[e.series] = Excluded
		}
	}
	return r.numbers, nil
}

// loadEntries fills r.entries from the header. It returns false if the header has a value that is not safe to use as an
// index or a divisor.
func (r *Reader) loadEntries() (isValid bool) {
	h := &r.header
	numSeries := r.part.Values.Series
	for _, c := range r.needs.headerColumns() {
		want := numSeries
		if c >= headerSumTerms {
			want = len(h[c-(c-headerSumTerms)%termColumns]) // The first column of its list.
		}
		if len(h[c]) != want {
			return false
		}
	}

	r.entries = resize(r.entries, numSeries)
	length := r.part.To - r.part.From
	previous := int64(0)
	for i, first := range h[headerFirstTime] {
		duration, pace := h[headerDuration][i], h[headerPace][i]
		series, scale := h[headerSeries][i], h[headerScale][i]
		hasValidTimes := previous <= first && (first == noSamples || (0 <= duration && duration < length-first))
		hasValidPace := 0 < pace && pace <= math.MaxInt32
		hasValidSeries := 0 <= series && series < int64(numSeries)
		hasValidScale := encoding.FloatScale <= scale && scale <= encoding.MaxScale
		if !hasValidTimes || !hasValidPace || !hasValidSeries || !hasValidScale {
			return false
		}
		previous = first

		e := &r.entries[i]
		e.first, e.last, e.pace = int32(first), int32(first+duration), int32(pace)
		e.series, e.scale = uint32(series), int32(scale)
		if r.needs.Sum {
			e.mean = mean(h[headerSum][i], h[headerCount][i])
		}
	}
	return true
}

// Select sets the number under which Summarize reports each series, or excludes the series. See Open.
func (r *Reader) Select(numbers []uint32) {
	for i := range r.entries {
		r.entries[i].number = numbers[r.entries[i].series]
	}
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
	const seriesBytes = 60 // For an entry, and in the scratch space.
	size := seriesBytes*int64(len(r.entries)) + r.headerPage.MemorySize()
	for _, column := range r.header {
		size += 8 * int64(len(column))
	}
	return size + r.instantsMemorySize()
}

// Load reads what it takes to summarize the window (start, end], in Unix milliseconds. The window must end at an
// instant, and start Needs.BoundaryWidth before one. Either instant may be outside the block.
func (r *Reader) Load(start, end int64) error {
	w := &r.window
	*w = window{start: start - r.part.From, end: end - r.part.From, candidates: w.candidates[:0]}
	w.wholeStart = w.start + r.needs.BoundaryWidth
	// Outside the block, the header describes that end of the window for all series.
	isInBlock := func(t int64) bool { return 0 <= t && t < r.part.To-r.part.From }
	earlier := 0 // The number of entries that have started by wholeStart. Most have ended long before.
	if isInBlock(w.start) {
		in, err := r.instantAt(w.wholeStart, w.end, true)
		if err != nil {
			return err
		}
		w.startStates = in.states
		w.candidates = append(w.candidates, in.live...)
		earlier = len(r.startedBy(w.wholeStart))
	}
	if isInBlock(w.end) {
		in, err := r.instantAt(w.end, w.wholeStart, false)
		if err != nil {
			return err
		}
		w.endStates = in.states
	}
	for i := range len(r.startedBy(w.end)) - earlier {
		w.candidates = append(w.candidates, int32(earlier+i))
	}
	return nil
}

// Visitor receives the numbers of some series, and their summaries. It may modify both slices, but must not retain
// them.
type Visitor func(numbers []uint32, summaries []downsample.Summary)

// Summarize passes each series that has samples in the loaded window to visit.
func (r *Reader) Summarize(visit Visitor) {
	w := r.window
	from := r.part.From
	hasTerms := len(r.header[headerSumTerms])+len(r.header[headerCorrectionTerms]) > 0
	var initial, final state
	n := 0 // The length of r.batch.
	entries := r.entries
	for _, i := range w.candidates {
		e := &entries[i]
		if int64(e.last) <= w.start || e.number == Excluded {
			continue
		}

		before, after := &initial, &final
		startsEarlier := int64(e.first) <= w.start
		if startsEarlier {
			before = &w.startStates[i]
		} else if r.needs.First {
			initial.firstTime = e.first
			initial.first = encoding.Float(r.header[headerFirst][i], int(e.scale))
		}
		if int64(e.last) > w.end {
			after = &w.endStates[i]
		} else {
			r.finalState(&final, i)
		}

		count := after.count - before.count + before.boundaryCount
		if count == 0 {
			continue
		}
		r.batch.numbers[n] = e.number
		s := &r.batch.summaries[n]
		s.Count = float64(count)
		s.FirstTime, s.First = from+int64(before.firstTime), before.first
		s.LastTime, s.Last = from+int64(after.lastTime), encoding.Float(after.last, int(e.scale))
		s.Correction = before.boundaryCorrection
		if r.needs.Sum { // The running sums are 0 if the series has terms, and 0 is 0 at any scale.
			s.Sum = before.boundarySum + encoding.Float(after.sum-before.sum, int(e.scale))
		}
		if hasTerms {
			// The terms of the interval before wholeStart also cover samples that precede the window.
			termsStart := w.start
			if startsEarlier {
				termsStart = w.wholeStart
			}
			s.Sum += r.sumTerms(headerSumTerms, e.series, termsStart, w.end)
			s.Correction += r.sumTerms(headerCorrectionTerms, e.series, max(termsStart, int64(before.firstTime)), w.end)
		}
		if n++; n == batchSize {
			visit(r.batch.numbers[:], r.batch.summaries[:])
			n = 0
		}
	}
	visit(r.batch.numbers[:n], r.batch.summaries[:n])
}

// startedBy returns the entries whose first sample is at or before a time, which come first.
func (r *Reader) startedBy(t int64) []entry {
	n, _ := slices.BinarySearch(r.header[headerFirstTime], min(t+1, noSamples))
	return r.entries[:n]
}

// finalState sets the fields for the end of a window to those of an entry after its last sample.
func (r *Reader) finalState(st *state, i int32) {
	h := &r.header
	st.count = int32(h[headerCount][i])
	if r.needs.Sum {
		st.sum = h[headerSum][i]
	}
	if r.needs.ReadsValues() {
		st.lastTime = r.entries[i].last
		st.last = h[headerFirst][i] + h[headerLast][i]
	}
}

// sumTerms returns the sum of a series' terms in (start, end]. list is the first header column of the terms.
func (r *Reader) sumTerms(list int, series uint32, start, end int64) float64 {
	owners := r.header[list+termSeries]
	times := r.header[list+termTime]
	owner := int64(series)
	i := sort.Search(len(owners), func(i int) bool {
		return owners[i] > owner || (owners[i] == owner && times[i] > start)
	})
	var sum, compensation float64
	for ; i < len(owners) && owners[i] == owner && times[i] <= end; i++ {
		sum, compensation = kahansum.Inc(math.Float64frombits(uint64(r.header[list+termValue][i])), sum, compensation)
	}
	return sum + compensation
}
