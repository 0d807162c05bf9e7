package samples

import (
	"math"
	"slices"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
)

// Floats is a buffer of float samples, in parallel slices.
type Floats struct {
	Times  []int64 // Unix ms
	Values []int64 // float64 bits
	Starts []int64 // start timestamps in Unix ms; usually empty, because missing entries are 0
	// Needed is a hint to a Reader that appends to the buffer. It may omit any samples at other timestamps.
	Needed Spans
	// NeededValues is a weaker hint. At other timestamps, a Reader may append 0 in place of any value but a stale marker.
	// It then sets Incomplete, which only the buffer's owner clears.
	NeededValues Spans
	Incomplete   bool

	it      chunkenc.Iterator // kept for reuse by AppendByIterator
	scratch []byte            // kept for reuse by Sequence
}

// Len returns the number of samples.
func (f *Floats) Len() int { return len(f.Times) }

// At returns value i.
func (f *Floats) At(i int) float64 { return math.Float64frombits(uint64(f.Values[i])) }

// StartAt returns the start timestamp of sample i, or 0 if it has none.
func (f *Floats) StartAt(i int) int64 {
	if i >= len(f.Starts) {
		return 0
	}
	return f.Starts[i]
}

// Add appends a sample.
func (f *Floats) Add(t int64, v float64, start int64) {
	if start != 0 {
		f.PadStarts(f.Len())
		f.Starts = append(f.Starts, start)
	}
	f.Times = append(f.Times, t)
	f.Values = append(f.Values, int64(math.Float64bits(v)))
}

// PadStarts extends Starts with zeros to a length of n.
func (f *Floats) PadStarts(n int) { f.Starts = append(f.Starts, make([]int64, n-len(f.Starts))...) }

// Truncate keeps the first n samples.
func (f *Floats) Truncate(n int) {
	f.Times = f.Times[:n]
	f.Values = f.Values[:n]
	f.Starts = f.Starts[:min(n, len(f.Starts))]
}

// Delete removes the samples [i, j).
func (f *Floats) Delete(i, j int) {
	if i == j {
		return
	}
	f.Times = append(f.Times[:i], f.Times[j:]...)
	f.Values = append(f.Values[:i], f.Values[j:]...)
	if n := len(f.Starts); n > i {
		f.Starts = append(f.Starts[:i], f.Starts[min(j, n):]...)
	}
}

// AppendRange appends the samples [i, j) of src.
func (f *Floats) AppendRange(src *Floats, i, j int) {
	if n := len(src.Starts); n > i {
		starts := src.Starts[i:min(j, n)]
		f.PadStarts(f.Len())
		f.Starts = append(f.Starts, starts...)
	}
	f.Times = append(f.Times, src.Times[i:j]...)
	f.Values = append(f.Values, src.Values[i:j]...)
}

// Between returns the indexes [i, j) of the samples in [mint, maxt], among the sorted samples [from, to).
func (f *Floats) Between(from, to int, mint, maxt int64) (i, j int) {
	if from < to && f.Times[from] < mint {
		n, _ := slices.BinarySearch(f.Times[from:to], mint)
		from += n
	}
	if from < to && f.Times[to-1] > maxt {
		n, _ := slices.BinarySearch(f.Times[from:to], maxt+1)
		to = from + n
	}
	return from, to
}

// Clip removes the samples outside [mint, maxt] from the sorted samples that start at index from.
func (f *Floats) Clip(from int, mint, maxt int64) {
	i, j := f.Between(from, f.Len(), mint, maxt)
	f.Truncate(j)
	f.Delete(from, i)
}

// Merge merges the sorted samples [from, mid) and [mid, Len()). Of two samples with the same timestamp it keeps the
// first, and it reports whether all such samples agree.
func (f *Floats) Merge(from, mid int) (agree bool) {
	end := f.Len()
	if from == mid || mid == end || f.Times[mid-1] < f.Times[mid] {
		return true
	}

	// The samples before the start of the second list are already in place.
	from, _ = f.Between(from, mid, f.Times[mid], math.MaxInt64)
	if n := min(mid-from, end-mid); slices.Equal(f.Times[from:from+n], f.Times[mid:mid+n]) { // copies of the same data
		agree = f.agree(from, mid, n)
		// At most one of the lists continues after the n shared samples, so the result is sorted.
		f.Delete(mid, mid+n)
		return agree
	}

	agree = true
	i, j := from, mid
	for i < mid && j < end { // build the result after end, one stretch of either input at a time
		switch a, b := f.Times[i], f.Times[j]; {
		case a < b:
			_, next := f.Between(i, mid, a, b-1)
			f.AppendRange(f, i, next)
			i = next
		case b < a:
			_, next := f.Between(j, end, b, a-1)
			f.AppendRange(f, j, next)
			j = next
		default:
			first := i
			for i < mid && j < end && f.Times[i] == f.Times[j] {
				i++
				j++
			}
			agree = agree && f.agree(first, j-(i-first), i-first)
			f.AppendRange(f, first, i)
		}
	}
	f.AppendRange(f, i, mid)
	f.AppendRange(f, j, end)
	f.Delete(from, end)
	return agree
}

// agree reports whether the n samples from index i on have the same values as those from j on, which have the same
// timestamps. Values that may have been left out are only compared by whether they are stale markers.
func (f *Floats) agree(i, j, n int) bool {
	if slices.Equal(f.Values[i:i+n], f.Values[j:j+n]) {
		return true
	}
	const stale = int64(value.StaleNaN)
	for k, t := range f.Times[i : i+n] {
		a, b := f.Values[i+k], f.Values[j+k]
		if a == b {
			continue
		}
		// Outside NeededValues, either value may be the 0 that a Reader has appended in place of the real one.
		mayBeLeftOut := f.Incomplete && a != stale && b != stale && !f.NeededValues.Overlaps(t, t)
		if !mayBeLeftOut {
			return false
		}
	}
	return true
}

// Iterator is a chunkenc.Iterator over sorted Floats.
type Iterator struct {
	Floats
	next int // index after the current sample
}

// Rewind moves the iterator back to before the first sample.
func (it *Iterator) Rewind() { it.next = 0 }

// Next implements chunkenc.Iterator.
func (it *Iterator) Next() chunkenc.ValueType {
	if it.next >= it.Len() {
		it.next = it.Len() + 1 // past the end, so that Seek does not return to the last sample
		return chunkenc.ValNone
	}
	it.next++
	return chunkenc.ValFloat
}

// Seek implements chunkenc.Iterator.
func (it *Iterator) Seek(t int64) chunkenc.ValueType {
	it.next, _ = it.Between(max(0, it.next-1), it.Len(), t, math.MaxInt64)
	return it.Next()
}

// At implements chunkenc.Iterator.
func (it *Iterator) At() (int64, float64) { return it.Times[it.next-1], it.Floats.At(it.next - 1) }

// AtT implements chunkenc.Iterator.
func (it *Iterator) AtT() int64 { return it.Times[it.next-1] }

// AtST implements chunkenc.Iterator.
func (it *Iterator) AtST() int64 { return it.StartAt(it.next - 1) }

// Err implements chunkenc.Iterator.
func (*Iterator) Err() error { return nil }

// AtHistogram implements chunkenc.Iterator. It always panics.
func (*Iterator) AtHistogram(*histogram.Histogram) (int64, *histogram.Histogram) {
	panic("BUG: AtHistogram called on a float iterator")
}

// AtFloatHistogram implements chunkenc.Iterator. It always panics.
func (*Iterator) AtFloatHistogram(*histogram.FloatHistogram) (int64, *histogram.FloatHistogram) {
	panic("BUG: AtFloatHistogram called on a float iterator")
}
