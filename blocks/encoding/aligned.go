package columns

import (
	"encoding/binary"
	"math/bits"
	"slices"

	"github.com/parquet-go/parquet-go/encoding/delta"
)

// aligned writes Parquet's DELTA_BINARY_PACKED (parquet.apache.org/docs/file-format/data-pages/encodings), and any
// reader reads it. It packs differences into whole bytes, and leaves the rest to zstd, which finds repetitions only in
// whole bytes. Series of a level are short, and the jump from one to the next makes the tightest packing a poor one:
// with this the level of hours is a quarter smaller.
type aligned struct{ delta.BinaryPackedEncoding }

// EncodeInt64 implements encoding.Encoding.
func (a *aligned) EncodeInt64(to []byte, all []int64) ([]byte, error) {
	if len(all) == 0 {
		return a.BinaryPackedEncoding.EncodeInt64(to, all)
	}
	to = binary.AppendUvarint(binary.AppendUvarint(to[:0], numbersOfBlock), partsOfBlock)
	to = binary.AppendVarint(binary.AppendUvarint(to, uint64(len(all))), all[0])
	last := all[0]
	for block := range slices.Chunk(all[1:], numbersOfBlock) {
		var steps [numbersOfBlock]int64
		for i, v := range block {
			steps[i], last = v-last, v
		}
		least := baseOf(steps[:len(block)])
		to = binary.AppendVarint(to, least)
		widths := len(to)
		to = append(to, make([]byte, partsOfBlock)...)
		for part := 0; part*numbersOfPart < len(block); part++ {
			some, high := steps[part*numbersOfPart:][:numbersOfPart], uint64(0)
			for i := range min(numbersOfPart, len(block)-part*numbersOfPart) {
				some[i] -= least
				high |= uint64(some[i])
			}
			size := (bits.Len64(high) + 7) / 8
			to[widths+part] = byte(8 * size)
			for _, step := range some {
				to = binary.LittleEndian.AppendUint64(to, uint64(step))[:len(to)+size]
			}
		}
	}
	return to, nil
}

// baseOf returns what is subtracted from the differences of a block. It is a round number, so that a difference has the
// same low bytes in all blocks.
func baseOf(steps []int64) int64 {
	switch least := slices.Min(steps); {
	case least == slices.Max(steps) || least < -1<<54:
		return least
	case least < 0:
		return -1 << (bits.Len64(uint64(-least)) | 7)
	}
	return 0
}
