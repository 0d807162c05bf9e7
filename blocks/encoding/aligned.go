package encoding

import (
	"encoding/binary"
	"math/bits"
	"slices"

	"github.com/parquet-go/parquet-go/encoding/delta"
)

// alignedDelta is a standard-conforming DELTA_BINARY_PACKED encoder that rounds bit widths up to whole bytes, because
// zstd finds only byte-aligned repetitions. The padding costs little: downsampled series have few rows, so the large
// delta from one series to the next needs many bits anyway. Alignment makes 1h-resolution blocks 25% smaller.
//
// See https://parquet.apache.org/docs/file-format/data-pages/encodings.
//
// See https://parquet.apache.org/docs/file-format/data-pages/encodings.
type alignedDelta struct{ delta.BinaryPackedEncoding }

// EncodeInt64 implements encoding.Encoding.
func (a *alignedDelta) EncodeInt64(dst []byte, src []int64) ([]byte, error) {
	if len(src) == 0 {
		return a.BinaryPackedEncoding.EncodeInt64(dst, src)
	}
	dst = binary.AppendUvarint(binary.AppendUvarint(dst[:0], deltaBlockSize), miniblocks)
	dst = binary.AppendVarint(binary.AppendUvarint(dst, uint64(len(src))), src[0])
	last := src[0]
	for block := range slices.Chunk(src[1:], deltaBlockSize) {
		var deltas [deltaBlockSize]int64
		for i, v := range block {
			deltas[i], last = v-last, v
		}
		base := deltaBase(deltas[:len(block)])
		dst = binary.AppendVarint(dst, base)
		widths := len(dst)
		dst = append(dst, make([]byte, miniblocks)...)
		for m := 0; m*miniblockSize < len(block); m++ {
			mini, usedBits := deltas[m*miniblockSize:][:miniblockSize], uint64(0)
			for i := range min(miniblockSize, len(block)-m*miniblockSize) {
				mini[i] -= base
				usedBits |= uint64(mini[i])
			}
			size := (bits.Len64(usedBits) + 7) / 8
			dst[widths+m] = byte(8 * size)
			for _, d := range mini {
				dst = binary.LittleEndian.AppendUint64(dst, uint64(d))[:len(dst)+size]
			}
		}
	}
	return dst, nil
}

// deltaBase returns the value to subtract from a block's deltas. The format allows any value up to their minimum, so it
// prefers one with zero low bytes: equal deltas then have the same low bytes in every block, which zstd can compress.
func deltaBase(deltas []int64) int64 {
	switch lo := slices.Min(deltas); {
	case lo == slices.Max(deltas) || lo < -1<<54:
		return lo
	case lo < 0:
		return -1 << (bits.Len64(uint64(-lo)) | 7)
	}
	return 0
}
