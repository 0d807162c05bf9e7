package head

import (
	"encoding/binary"
	"math/bits"

	"github.com/prometheus/prometheus/model/value"
)

// This file writes TSDB's XOR2 encoding, which the package chunkenc describes. Where that leaves a choice, it must
// choose as chunkenc does, because ingesters compare their chunks by digest. TestSeriesEncodesLikeTSDB checks that.

// The header of an XOR2 chunk.
const (
	xor2SamplesAt  = 1 // The low byte of the number of samples. The high byte is 0, given maxChunkSamples.
	xor2StartsAt   = 2 // The byte that describes the start timestamps.
	xor2HeaderSize = 3

	firstHasStart   = 0x80 // In that byte: the first sample has a start timestamp.
	firstChangeMask = 0x7f // In that byte: the index of the first sample with another start timestamp, or 0.
)

// appendFirstSample appends a chunk with one sample.
func appendFirstSample(dst []byte, start, t int64, v uint64) []byte {
	header := [xor2HeaderSize]byte{xor2SamplesAt: 1}
	if start != 0 {
		header[xor2StartsAt] = firstHasStart
	}
	dst = binary.AppendVarint(append(dst, header[:]...), t)
	dst = binary.BigEndian.AppendUint64(dst, v)
	if start != 0 {
		dst = binary.AppendVarint(dst, t-start)
	}
	return dst
}

// sampleBits collects the bits of one sample that is not the first of its chunk.
type sampleBits struct {
	bytes [48]byte // A sample has at most 29 bytes, and add needs 8 more.
	size  uint     // In bits.
}

// add appends the n lowest bits of v, 0 < n <= 64.
func (b *sampleBits) add(v uint64, n uint) {
	leftAligned := v << (64 - n)
	at, used := b.size/8, b.size%8
	b.bytes[at] |= byte(leftAligned >> (56 + used))
	binary.BigEndian.PutUint64(b.bytes[at+1:], leftAligned<<(8-used))
	b.size += n
}

// code is a prefix that says what follows it.
type code struct{ bits, size uint8 }

func (b *sampleBits) addCode(c code) { b.add(uint64(c.bits), uint(c.size)) }

// addStepChange appends the difference between the sample's step and the previous one, which is not 0.
func (b *sampleBits) addStepChange(change int64) {
	const short, medium = 13, 20 // Widths in bits.
	switch {
	case -1<<(short-1) <= change && change < 1<<(short-1):
		b.addCode(code{0b110, 3})
		b.add(uint64(change), short)
	case -1<<(medium-1) <= change && change < 1<<(medium-1):
		b.addCode(code{0b1110, 4})
		b.add(uint64(change), medium)
	default:
		b.addCode(code{0b11110, 5})
		b.add(uint64(change), 64)
	}
}

// varbitWidths are the widths in bits that TSDB has for small integers. The prefix of each is a 1 for each width before
// it, and then a 0.
var varbitWidths = [...]uint{3, 6, 9, 12, 18, 25, 56}

// addVarbit appends an integer in TSDB's varbit encoding.
func (b *sampleBits) addVarbit(v int64) {
	if v == 0 {
		b.add(0, 1)
		return
	}
	const onesThenZero = 0b11111110
	for i, width := range varbitWidths {
		if limit := int64(1) << (width - 1); -limit < v && v <= limit {
			b.add(onesThenZero, uint(i)+2) // The first 1 sets the prefix apart from the integer 0.
			b.add(uint64(v), width)
			return
		}
	}
	b.addCode(code{0b11111111, 8})
	b.add(uint64(v), 64)
}

// valueCodes are the prefixes of a value.
type valueCodes struct{ unchanged, sameWindow, newWindow, stale code }

var (
	// afterStep is for a value that follows its step, or a change of the step.
	afterStep = valueCodes{code{0b0, 1}, code{0b10, 2}, code{0b110, 3}, code{0b111, 3}}
	// withSameStep also says that the step has not changed.
	withSameStep = valueCodes{code{0b0, 1}, code{0b100, 3}, code{0b101, 3}, code{0b11111, 5}}
)

// window is the part of a value that is written: all but some leading and trailing bits, which have not changed.
type window struct{ leading, trailing uint8 }

// The sizes in bits of the fields that describe a new window.
const (
	leadingFieldSize = 5
	widthFieldSize   = 6 // A width of 64 is written as 0.
)

// noWindow is the window until a value has changed. It contains no other.
var noWindow = window{leading: 0xff}

func (w window) width() int { return 64 - int(w.leading) - int(w.trailing) }

func (w window) union(o window) window {
	return window{min(w.leading, o.leading), min(w.trailing, o.trailing)}
}

// next returns the window for the changed bits of a value. cost is the number of bits that it takes to change windows.
func (w window) next(changed uint64, cost int) window {
	const maxLeading = 1<<leadingFieldSize - 1
	tight := window{uint8(min(bits.LeadingZeros64(changed), maxLeading)), uint8(bits.TrailingZeros64(changed))}
	if w == noWindow {
		return tight
	}
	union := w.union(tight)
	tolerance := cost
	if union != w { // The window must change anyway, but one that includes the old one may save the next change.
		tolerance = cost / 2
	}
	if wasted := union.width() - tight.width(); wasted <= tolerance {
		return union
	}
	return tight
}

// addValue appends v, and returns the value and the window to which the next value refers.
func (b *sampleBits) addValue(codes *valueCodes, v, previous uint64, w window) (uint64, window) {
	changed := v ^ previous
	switch {
	case v == value.StaleNaN:
		b.addCode(codes.stale)
		return previous, w
	case changed == 0:
		b.addCode(codes.unchanged)
		return previous, w
	}
	next := w.next(changed, int(codes.newWindow.size-codes.sameWindow.size)+leadingFieldSize+widthFieldSize)
	if next == w {
		b.addCode(codes.sameWindow)
	} else {
		b.addCode(codes.newWindow)
		b.add(uint64(next.leading), leadingFieldSize)
		b.add(uint64(next.width()), widthFieldSize)
	}
	b.add(changed>>next.trailing, uint(next.width()))
	return v, next
}
