package samples

import (
	"encoding/binary"
	"errors"
	"math"
	"math/bits"
	"slices"

	"github.com/prometheus/prometheus/model/value"
)

// This file decodes the XOR2 chunks of Prometheus' TSDB; see tsdb/docs/format/chunks.md in its repository. A chunk has
// a 16-bit sample count and a byte that describes its start timestamps. Then follow the first sample, the step to the
// second timestamp, and a bit stream.
const (
	xor2HeaderSize = 3
	hasFirstStart  = 0x80 // in the last header byte; see xor2Starts.from for the other bits

	// maxSampleBytes bounds the bytes that decoding one sample loads: 72 bits for the previous start timestamp, 69 for
	// the timestamp and 14 for the value's prefix, at any bit offset, and then 9 bytes.
	maxSampleBytes = 32
)

var (
	errCorruptChunk = errors.New("corrupt XOR2 chunk")
	errStartChanges = errors.New("samples have different start timestamps") // left to Prometheus' iterator
)

// xor2Starts reads the start timestamps in a chunk, only to check that they are all the same.
type xor2Starts struct {
	start int64 // of the first sample
	// from is the index of the first sample that is followed by a start timestamp. Long chunks have these even if they
	// do not change.
	from int
	age  int64 // the last start timestamp that was read, subtracted from the timestamp of the sample before
}

// read reads the change in age at pos, and returns the position after it.
func (s *xor2Starts) read(b []byte, pos uint, prevTime int64) (_ uint, same bool) {
	// The number of leading ones selects the width of a signed number. A zero ends them, unless there are eight.
	ones := uint(min(8, bits.LeadingZeros64(^load57(b, pos))))
	pos += min(8, ones+1)
	width := [...]uint{0, 3, 6, 9, 12, 18, 25, 56, 64}[ones]
	change := load64(b, pos) >> (64 - width)
	// Unlike two's complement, Prometheus' varbit encoding has its extra value on the positive side: 3 bits hold -3 to 4.
	if width > 0 && change > 1<<(width-1) {
		change -= 1 << width
	}
	s.age += int64(change)
	return pos + width, prevTime-s.age == s.start
}

// appendXOR2 implements Append for the bytes of an XOR2 chunk. It appends nothing if it fails.
func appendXOR2(dst *Floats, b []byte, mint, maxt int64, limit int) error {
	if len(b) < xor2HeaderSize {
		return errCorruptChunk
	}
	starts := xor2Starts{from: int(b[2] &^ hasFirstStart)}
	if starts.from == 0 { // no sample is followed by a start timestamp
		starts.from = math.MaxUint16
	}
	n := int(binary.BigEndian.Uint16(b))
	hasStart := b[2]&hasFirstStart != 0
	b = b[xor2HeaderSize:]
	if n == 0 {
		return nil
	}

	t, size := binary.Varint(b)
	if size <= 0 || len(b) < size+8 {
		return errCorruptChunk
	}
	v := int64(binary.BigEndian.Uint64(b[size:]))
	b = b[size+8:]
	if hasStart {
		age, size := binary.Varint(b)
		if size <= 0 {
			return errCorruptChunk
		}
		starts.start = t - age
		b = b[size:]
	}

	if t >= mint { // otherwise, an unknown number of samples will be clipped, and do not count toward the limit
		n = min(n, max(1, limit))
	}
	from := dst.Len()
	times := slices.Grow(dst.Times, n)[:from+n]
	values := slices.Grow(dst.Values, n)[:from+n]
	times[from], values[from] = t, v
	if n > 1 {
		var err error
		if n, err = decodeXOR2(times[from:], values[from:], b, &starts, maxt); err != nil {
			return err
		}
	}

	dst.Times, dst.Values = times[:from+n], values[:from+n]
	dst.Clip(from, mint, maxt)
	if starts.start != 0 {
		dst.PadStarts(from)
		for len(dst.Starts) < dst.Len() {
			dst.Starts = append(dst.Starts, starts.start)
		}
	}
	return nil
}

// decodeXOR2 fills times and values, which already hold the first sample, from the rest of the chunk. It may stop after
// maxt. It returns the number of samples.
//
// The second sample has only a value. Each later one starts with a prefix that says how the step between timestamps
// changes:
//
//	0      the same step and the same value
//	100    the same step, then an XOR in the same window
//	101    the same step, then a new window and an XOR
//	110    a 13-bit change of the step, then a value
//	1110   a 20-bit change of the step, then a value
//	11110  a 64-bit change of the step, then a value
//	11111  the same step and a stale marker
//
// A value has a prefix of its own:
//
//	0      the same value
//	10     an XOR in the same window
//	110    a new window and an XOR
//	111    a stale marker
//
// This is the inner loop of queries on recent data, so its state stays in local variables.
func decodeXOR2(times, values []int64, b []byte, starts *xor2Starts, maxt int64) (int, error) {
	firstStep, size := binary.Uvarint(b)
	if size <= 0 {
		return 0, errCorruptChunk
	}
	values = values[:len(times)]
	var (
		t    = times[0]
		step = int64(firstStep)
		v    = uint64(values[0]) // the last value that is not a stale marker

		// A value is XORed with the previous one, and only a window of the result is stored.
		leading = uint(0) // bits before the window
		width   = uint(64)
		window  = ^uint64(0) // as a mask

		pos, end = uint(size) * 8, uint(len(b)) * 8 // in bits
		tail     [3 * maxSampleBytes]byte
	)
	// Stale markers are never the base of an XOR. If the chunk starts with one, the base is 0.
	if v == value.StaleNaN {
		v = 0
	}
	i := 1
	for {
		if int(pos/8)+maxSampleBytes > len(b) { // continue in a padded copy, so that loads need no length checks
			if pos > end {
				return 0, errCorruptChunk
			}
			// This happens once: the rest of the chunk fills less than a third of tail, so a later pass finds pos > end.
			copy(tail[:], b[pos/8:])
			b = tail[:]
			end -= pos / 8 * 8
			pos %= 8
		}
		// This start timestamp belongs to sample i-1, and is relative to the time of the one before. It precedes the
		// check for the end, so that the last sample's is read too. appendXOR2 makes starts.from at least 1, so i >= 2.
		if i > starts.from {
			var same bool
			pos, same = starts.read(b, pos, times[i-2])
			if !same && pos <= end { // reading past the end is reported as corruption instead
				return 0, errStartChanges
			}
		}
		if i == len(times) || t > maxt {
			break
		}

		w := load57(b, pos)
		switch {
		case i == 1: // has only a value
		case starts.from >= len(times) && startsRun(w, width): // No start timestamps come between the samples.
			stop := len(times)
			if step > 0 && maxt < t+int64(stop-i)*step { // The sample after maxt ends the outer loop.
				stop = min(stop, i+1+int(uint64(maxt-t)/uint64(step)))
			}
			var n int
			if width <= maxNarrowWidth {
				n, pos, v = decodeNarrow(values[i:stop], b, pos, v, leading, width)
			} else {
				n, pos, v = decodeWide(values[i:stop], b, pos, v, leading, width)
			}
			for stop = i + n; i < stop; i++ {
				t += step
				times[i] = t
			}
			continue
		case w>>60 == 0: // each 0 repeats the step and the value
			// Take as many as w holds, unless start timestamps come between them.
			n := min(bits.LeadingZeros64(w), 57, len(times)-i, max(1, starts.from-i))
			pos += uint(n)
			for stop := i + n; i < stop; i++ {
				t += step
				times[i], values[i] = t, int64(v)
			}
			continue
		case w>>61 <= 0b100: // 0, or 100 for a new value in the same window; a branch between them would be unpredictable
			changed := uint64(int64(w) >> 63) // all ones if the first bit is set, and otherwise 0
			v ^= load64(b, pos+3) >> (leading % 64) & window & changed
			pos += 1 + (2+width)&uint(changed)
			t += step
			times[i], values[i] = t, int64(v)
			i++
			continue
		case w>>61 == 0b101: // the same step and a new window: rewrite it as the equally long prefix of a value
			w ^= 0b011 << 61
		case w>>61 == 0b110:
			step += int64(w<<3) >> (64 - 13)
			w <<= 16
			pos += 16
		case w>>60 == 0b1110:
			step += int64(w<<4) >> (64 - 20)
			w <<= 24
			pos += 24
		case w>>59 == 0b11110:
			step += int64(load64(b, pos+5))
			w = load57(b, pos+69)
			pos += 69
		default: // 11111 is the same step and a stale marker, whose prefix as a value is 111
			pos += 2
		}
		t += step
		times[i] = t

		// w now starts with the prefix of a value.
		switch {
		case w>>62 <= 0b10: // 0 for the same value, or 10 for the same window
			changed := uint64(int64(w) >> 63)
			v ^= load64(b, pos+2) >> (leading % 64) & window & changed
			pos += 1 + (1+width)&uint(changed)
			values[i] = int64(v)
		case w>>61 == 0b110: // a new window: 5 bits of leading zeros, and 6 bits of width, where 0 means 64
			leading = uint(w>>56) % 32
			width = (uint(w>>50)-1)%64 + 1
			if leading+width > 64 {
				return 0, errCorruptChunk
			}
			window = ^uint64(0) << ((64 - width) % 64) >> leading
			v ^= load64(b, pos+14) >> leading & window
			pos += 14 + width
			values[i] = int64(v)
		default:
			pos += 3
			values[i] = int64(value.StaleNaN)
		}
		i++
	}
	if pos > end {
		return 0, errCorruptChunk
	}
	return i, nil
}

// startsRun reports whether the bits w begin with samples for decodeNarrow or decodeWide.
func startsRun(w uint64, width uint) bool {
	if width > maxNarrowWidth {
		return w>>61 == 0b100
	}
	isLongRepeat := w>>56 == 0 // Counting its zeros is faster.
	return w>>61 <= 0b100 && !isLongRepeat
}

// The next two functions decode the values of a run of the usual samples, whose prefix is 0 or 100. They stop before
// any other, and near the end of b. In decodeXOR2, the position of each sample has to wait for the load of the one
// before. Each function avoids that in its own way.

// maxNarrowWidth is the widest window of which one load57 has two samples.
const maxNarrowWidth = 57/2 - 3

// decodeNarrow decodes several samples for each load, and has no branch on whether a value has changed.
func decodeNarrow(values []int64, b []byte, pos uint, v uint64, leading, width uint) (n int, _ uint, _ uint64) {
	window := ^uint64(0) << ((64 - width) % 64) >> (leading % 64)
	rotation, extra := int(3-leading), 2+width
	perLoad := int(57 / uint32(3+width))
	for n < len(values) && pos/8+8 <= uint(len(b)) {
		w := load57(b, pos)
		for stop := min(n+perLoad, len(values)); n < stop; n++ {
			if w >= 0b101<<61 {
				return n, pos, v
			}
			changed := uint64(int64(w) >> 63)
			v ^= bits.RotateLeft64(w, rotation) & window & changed
			values[n] = int64(v)
			size := 1 + extra&uint(changed)
			w <<= size % 64
			pos += size
		}
	}
	return n, pos, v
}

// decodeWide also stops at the prefix 0. A value with that many digits rarely repeats, so the CPU can run ahead.
func decodeWide(values []int64, b []byte, pos uint, v uint64, leading, width uint) (n int, _ uint, _ uint64) {
	window := ^uint64(0) << ((64 - width) % 64) >> (leading % 64)
	for ; n < len(values) && pos/8+10 <= uint(len(b)) && load57(b, pos)>>61 == 0b100; n++ {
		v ^= load64(b, pos+3) >> (leading % 64) & window
		values[n] = int64(v)
		pos += 3 + width
	}
	return n, pos, v
}

// load57 returns at least 57 bits from bit offset pos, aligned to the left.
func load57(b []byte, pos uint) uint64 { return binary.BigEndian.Uint64(b[pos/8:pos/8+8]) << (pos % 8) }

// load64 returns the 64 bits at bit offset pos.
func load64(b []byte, pos uint) uint64 { return load57(b, pos) | uint64(b[pos/8+8])<<(pos%8)>>8 }
