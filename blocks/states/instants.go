package states

import (
	"errors"
	"fmt"

	"github.com/varvedb/varve/blocks/encoding"
)

// This file restores the states of an instant from its stored columns. It reverses Builder.addStates.

// cachedPages is the number of pages that steps of 30m visit.
const cachedPages = 4

// PrefersTimeOrder reports whether a Reader is fastest if windows of a length, which end a step apart (both in ms),
// come in time order. Otherwise, the windows whose ends share an encoding.InstantPage should follow each other.
func (n Needs) PrefersTimeOrder(length, step int64) bool {
	startsAtPreviousEnd := length-n.BoundaryWidth == step
	return startsAtPreviousEnd && step%(encoding.PageInterval/cachedPages) == 0
}

// page holds those columns of a page that have been asked for, decompressed.
type page struct {
	number    int
	lastUsed  int // See Reader.clock.
	columns   [stateColumns]encoding.IntegerPage
	hasColumn [stateColumns]bool
	values    encoding.ProjectionPage
	hasValues bool
}

// instant holds the states of an instant.
type instant struct {
	number    int
	hasStarts bool    // The states are ready for the start of a window too.
	live      []int32 // The entries that have a state, in the order of the stored columns.
	states    []state // By entry. Meaningless for an entry that has no state or is excluded.
}

// none is the number of a page or an instant that holds nothing.
const none = -1

// state is what the ends of windows need to know of a series at an instant. Times fit into 32 bits.
type state struct {
	// For a window that ends at the instant. The sum and the last value have the scale of the series.
	count, lastTime int32
	sum, last       int64

	// For a window that starts Needs.BoundaryWidth before the instant: its first sample, and its boundary samples.
	firstTime, boundaryCount        int32
	first                           float64
	boundarySum, boundaryCorrection float64
}

var errMismatch = errors.New("the states do not match their header")

func (r *Reader) forgetInstants() {
	for i := range r.pages {
		r.pages[i].reset(none)
	}
	for i := range r.instants {
		r.instants[i].number = none
	}
	for c := range r.stored {
		r.stored[c] = r.stored[c][:0]
	}
}

func (p *page) reset(number int) {
	p.number = number
	p.lastUsed = 0
	p.hasColumn = [stateColumns]bool{}
	p.hasValues = false
}

func (r *Reader) instantsMemorySize() (size int64) {
	for c := range r.stored {
		size += 8 * int64(len(r.stored[c]))
	}
	for i := range r.pages {
		p := &r.pages[i]
		for c := range p.columns {
			if p.hasColumn[c] {
				size += p.columns[c].MemorySize()
			}
		}
		if p.hasValues {
			size += p.values.MemorySize()
		}
	}
	for i := range r.instants {
		if r.instants[i].number != none {
			const stateBytes = 60
			size += stateBytes * int64(len(r.instants[i].states))
		}
	}
	return size
}

// instantAt returns the states at a time, for the start or the end of a window. It does not evict those at the time
// keep, the other end of the window.
func (r *Reader) instantAt(at, keep int64, isStart bool) (_ *instant, err error) {
	number := int(at / interval)
	in := &r.instants[0]
	if r.instants[1].number == number || (in.number != number && int64(in.number)*interval == keep) {
		in = &r.instants[1]
	}
	if in.number != number {
		in.number = number
		in.hasStarts = false
		err = r.restoreEnds(in)
	}
	if err == nil && isStart && !in.hasStarts {
		in.hasStarts = true
		err = r.restoreStarts(in)
	}
	if err != nil {
		in.number = none
		return nil, fmt.Errorf("instant %d: %w", number, err)
	}
	return in, nil
}

// page returns the page of an instant. It evicts the one that was used least recently.
func (r *Reader) page(instant int) *page {
	number := encoding.StatePage(instant)
	p := &r.pages[0]
	for i := range r.pages {
		if r.pages[i].number == number {
			p = &r.pages[i]
			break
		}
		if r.pages[i].lastUsed < p.lastUsed {
			p = &r.pages[i]
		}
	}
	if p.number != number {
		p.reset(number)
	}
	r.clock++
	p.lastUsed = r.clock
	return p
}

// decode sets the given columns of r.stored to those of an instant.
func (r *Reader) decode(in *instant, columns []int) (err error) {
	p := r.page(in.number)
	for _, c := range columns {
		if !p.hasColumn[c] {
			if err := p.columns[c].Read(r.part.File, r.part.States, p.number, c); err != nil {
				return err
			}
			p.hasColumn[c] = true
		}
		if r.stored[c], err = p.columns[c].Decode(in.number, r.stored[c]); err != nil {
			return err
		}
		if c <= stateBoundaryCount && len(r.stored[c]) != len(in.live) {
			return errMismatch
		}
	}
	return nil
}

// restoreEnds lists the live entries of an instant, and restores the fields that the end of a window needs.
func (r *Reader) restoreEnds(in *instant) error {
	at := int64(in.number) * interval
	started := r.startedBy(at)
	live := resize(in.live, len(started))
	n := 0
	for i := range started {
		if hasState(int64(started[i].first), int64(started[i].last), at) {
			live[n] = int32(i)
			n++
		}
	}
	in.live = live[:n]
	in.states = resize(in.states, len(r.entries))
	if err := r.decode(in, r.needs.endColumns()); err != nil {
		return err
	}

	entries, states := r.entries, in.states
	counts, sums, times := r.stored[stateCount], r.stored[stateSum], r.stored[stateLastTime]
	for k, i := range in.live {
		e, st := &entries[i], &states[i]
		if e.number == Excluded {
			continue
		}
		count, lastTime := onPace(int64(e.first), int64(e.pace), at)
		count += counts[k]
		st.count = int32(count)
		if k < len(sums) { // A column that is not needed is empty.
			st.sum = sums[k] + count*e.mean
		}
		if k < len(times) {
			st.lastTime = int32(lastTime + times[k])
		}
	}
	if !r.needs.ReadsValues() {
		return nil
	}
	return r.restoreLast(in)
}

// restoreLast restores the last values of an instant. Its columns must have been decoded.
func (r *Reader) restoreLast(in *instant) (err error) {
	entries, states := r.entries, in.states
	deviations := r.stored[stateLast][:len(in.live)]
	if isDayEnd(int64(in.number) * interval) {
		for k, i := range in.live {
			states[i].last = r.header[headerFirst][i] + r.header[headerLast][i] + deviations[k]
		}
		return nil
	}

	// What an instant selector returns predicts the last value. It is in the order of the series, not of the entries.
	p := r.page(in.number)
	if !p.hasValues {
		if err := p.values.Read(r.part.File, r.part.Values, p.number); err != nil {
			return err
		}
		p.hasValues = true
	}
	if r.series, r.floats, err = p.values.Append(in.number, 0, r.series[:0], r.floats[:0]); err != nil {
		return err
	}
	predicted := r.predicted
	for j, series := range r.series {
		if int(series) >= len(predicted) {
			return errMismatch
		}
		predicted[series] = r.floats[j]
	}
	for k, i := range in.live {
		e := &entries[i]
		states[i].last = fromFloat(predicted[e.series], int(e.scale)) + deviations[k]
	}
	for _, series := range r.series {
		predicted[series] = 0
	}
	return nil
}

// restoreStarts restores the fields that only the start of a window needs.
func (r *Reader) restoreStarts(in *instant) error {
	if err := r.decode(in, r.needs.startColumns()); err != nil {
		return err
	}
	start := int64(in.number)*interval - r.needs.BoundaryWidth
	hasBoundary, hasFirst := r.needs.BoundaryWidth > 0, r.needs.First
	entries, states, stored := r.entries, in.states, &r.stored
	numBoundary := min(len(stored[stateBoundaryTime]), len(stored[stateBoundary]))
	end := 0 // The number of boundary samples in the stored columns, up to those of the entry.
	for k, i := range in.live {
		next := end // The entry's next older boundary sample.
		if hasBoundary {
			if end += int(stored[stateBoundaryCount][k]); end < next || end > numBoundary {
				return errMismatch
			}
		}
		e, st := &entries[i], &states[i]
		if e.number == Excluded {
			continue
		}

		t, v := int64(st.lastTime), st.last
		if isBoundarySample := hasBoundary && t > start; !isBoundarySample {
			st.boundaryCount, st.boundarySum, st.boundaryCorrection = 0, 0, 0
			if hasFirst {
				st.firstTime = int32(t + int64(e.pace) + stored[stateNextTime][k])
				st.first = encoding.Float(v+stored[stateNext][k], int(e.scale))
			}
			continue
		}

		// Go back from the last sample to the first that is in the window.
		st.firstTime, st.first = int32(t), encoding.Float(v, int(e.scale))
		st.boundaryCount, st.boundarySum, st.boundaryCorrection = 1, st.first, 0
		for ; next < end; next++ {
			t += stored[stateBoundaryTime][next] - int64(e.pace)
			v += stored[stateBoundary][next]
			if t <= start {
				break
			}
			f := encoding.Float(v, int(e.scale))
			if isReset := st.first < f; isReset {
				st.boundaryCorrection += f
			}
			st.firstTime, st.first = int32(t), f
			st.boundaryCount++
			st.boundarySum += f
		}
	}
	return nil
}
