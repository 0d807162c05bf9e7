package encoding

import (
	"encoding/binary"
	"math"
	"math/bits"
	"slices"
)

// DELTA_BINARY_PACKED stores values in blocks (unrelated to TSDB blocks). Each value is the sum of its predecessor, the
// block's base and a bit-packed remainder, modulo 2^64. A block is split into miniblocks, each with its own bit width.
// See https://parquet.apache.org/docs/file-format/data-pages/encodings.
//
// The encoders in this file round the widths up to whole bytes, because zstd finds repetitions and skewed frequencies
// only among bytes.
const (
	deltaBlockSize = 128 // The smallest block; larger ones are multiples.
	miniblockSize  = 32
	miniblocks     = deltaBlockSize / miniblockSize
)

// appendAligned encodes values in the smallest blocks, so that the base follows changes in the data.
func appendAligned(dst []byte, values []int64) []byte {
	dst = appendDeltaHeader(dst, values, deltaBlockSize)
	for len(values) > 1 {
		block := values[:min(1+deltaBlockSize, len(values))] // It starts with the last value of the previous block.
		lo, hi := int64(math.MaxInt64), int64(math.MinInt64)
		for i, v := range block[1:] {
			delta := v - block[i]
			lo = min(lo, delta)
			hi = max(hi, delta)
		}
		dst = appendDeltaBlock(dst, block, deltaBlockSize, roundBase(lo, hi))
		values = values[len(block)-1:]
	}
	return dst
}

// roundBase returns the base for deltas in [lo, hi]. It prefers the same few numbers in every block, so that equal
// deltas have the same low bytes, but never at the cost of a wider remainder.
//
// For example, [3, 200] gets 0 and [-5, 20] gets -128. For [1000, 1100], 0 and 768 would need a second byte, so it gets
// 896.
func roundBase(lo, hi int64) int64 {
	width := byteWidth(uint64(hi - lo))
	base := int64(0)
	if lo < 0 {
		base = -1 << (bits.Len64(uint64(-lo)) | 7) // -2^7, -2^15, ...: the minimum of a signed integer of whole bytes.
	}
	// If that does not fit, round lo down to multiples of ever smaller powers of two. lo itself always fits.
	for shift := 8 * width; base > lo || byteWidth(uint64(hi-base)) > width; shift-- {
		base = lo >> shift << shift
	}
	return base
}

// appendAscending encodes values as a single block, so that no block headers interrupt the deltas. Series with the
// same timestamps then have identical bytes wherever they start. The few decreases, such as from one series to the
// next, wrap around and widen only their own miniblock. It returns false if values decrease too often for that.
func appendAscending(dst []byte, values []int64) ([]byte, bool) {
	base := int64(math.MaxInt64)
	decreases := 0
	for i, v := range values[1:] {
		if delta := v - values[i]; delta < 0 {
			decreases++
		} else {
			base = min(base, delta)
		}
	}
	// A decrease takes up to 8 bytes for each value of its miniblock. The limit is one in four miniblocks.
	if len(values) == 1 || decreases > len(values)/deltaBlockSize {
		return dst, false
	}

	blockSize := (len(values) + deltaBlockSize - 1) / deltaBlockSize * deltaBlockSize
	dst = appendDeltaHeader(dst, values, blockSize)
	return appendDeltaBlock(dst, values, blockSize, base), true
}

func appendDeltaHeader(dst []byte, values []int64, blockSize int) []byte {
	dst = appendUvarints(dst, int64(blockSize), int64(blockSize/miniblockSize), int64(len(values)))
	return binary.AppendVarint(dst, values[0])
}

// appendDeltaBlock encodes values[1:], which follow values[0], as one block.
func appendDeltaBlock(dst []byte, values []int64, blockSize int, base int64) []byte {
	dst = binary.AppendVarint(dst, base)
	widthPos := len(dst) // The widths precede the miniblocks, and are filled in as those are encoded.
	dst = append(dst, make([]byte, blockSize/miniblockSize)...)
	for ; len(values) > 1; widthPos++ {
		n := min(miniblockSize, len(values)-1)
		var remainders [miniblockSize]uint64
		usedBits := uint64(0)
		for i, v := range values[1 : n+1] {
			remainders[i] = uint64(v - values[i] - base)
			usedBits |= remainders[i]
		}
		width := byteWidth(usedBits)
		dst[widthPos] = byte(8 * width)
		dst = appendBytes(dst, remainders[:], width)
		values = values[n:]
	}
	return dst
}

func byteWidth(v uint64) int { return (bits.Len64(v) + 7) / 8 }

// appendBytes appends the low width bytes of each value, in little-endian order.
func appendBytes[T int64 | uint64 | uint32 | uint16](dst []byte, values []T, width int) []byte {
	if width == 0 {
		return dst
	}
	start := len(dst)
	end := len(dst) + width*len(values)
	// Each value is written in full, and the next one overwrites its high bytes. The last needs room to spill into.
	dst = slices.Grow(dst, width*len(values)+8)[:end+8]
	for i, v := range values {
		binary.LittleEndian.PutUint64(dst[start+i*width:], uint64(v))
	}
	return dst[:end]
}
