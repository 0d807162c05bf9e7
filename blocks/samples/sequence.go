package samples

import (
	"errors"
	"math"
	"slices"
)

// ErrIrregular means that a Sequence cannot read the chunks of a series, so they must be merged as objects.
var ErrIrregular = errors.New("chunks overlap, or need Prometheus' decoder")

// Sequence implements Reader.AppendFloats for the usual series, whose chunks of floats follow each other in time. It
// decodes them where they lie, and so leaves no garbage. Pass it, in order, each chunk that it Wants.
type Sequence struct {
	dst        *Floats
	mint, maxt int64 // maxt falls to the last sample once there are enough.
	from       int   // The index in dst of the first sample.
	limit      int
	next       int64 // The earliest time at which the next chunk may start.
}

// NewSequence takes the arguments of Reader.AppendFloats.
func NewSequence(dst *Floats, mint, maxt int64, limit int) Sequence {
	return Sequence{dst: dst, mint: mint, maxt: maxt, from: dst.Len(), limit: limit, next: math.MinInt64}
}

// Wants reports whether samples in [first, last] (Unix ms) may be needed.
func (q *Sequence) Wants(first, last int64) bool {
	return q.dst.Needed.Overlaps(max(first, q.mint), min(last, q.maxt))
}

// Scratch returns a buffer for the bytes of a chunk, which lasts as long as the destination.
func (q *Sequence) Scratch() *[]byte { return &q.dst.scratch }

// AddXOR2 appends the samples of an XOR2 chunk that spans [first, last]. It may fail with ErrIrregular.
func (q *Sequence) AddXOR2(data []byte, first, last int64) error {
	if first < q.next {
		return ErrIrregular
	}
	err := appendXOR2(q.dst, data, q.mint, q.dst.Needed.Previous(min(last, q.maxt)), q.limit)
	if err == errStartChanges { //nolint:errorlint // It is never wrapped.
		return ErrIrregular
	}
	q.finishChunk(last)
	return err
}

// AddRepeated is like AddXOR2 for n samples of one value, given as bits, which are step ms apart.
func (q *Sequence) AddRepeated(first, step int64, n int, value uint64) error {
	if first < q.next {
		return ErrIrregular
	}
	dst := q.dst
	from := dst.Len()
	dst.Times = slices.Grow(dst.Times, n)[:from+n]
	dst.Values = slices.Grow(dst.Values, n)[:from+n]
	times, values := dst.Times[from:], dst.Values[from:]
	for i := range times {
		times[i], values[i] = first+int64(i)*step, int64(value)
	}
	dst.Clip(from, q.mint, q.maxt)
	q.finishChunk(first + int64(n-1)*step)
	return nil
}

func (q *Sequence) finishChunk(last int64) {
	q.next = last + 1
	if n := q.dst.Len(); n-q.from >= max(1, q.limit) {
		q.maxt = q.dst.Times[n-1]
	}
}
