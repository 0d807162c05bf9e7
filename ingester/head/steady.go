package head

import (
	"encoding/binary"
	"math/bits"

	"github.com/prometheus/prometheus/tsdb/chunkenc"
)

// encSteady is the encoding of a steadyChunk in a chunkList. TSDB does not know it, so chunk.decoder converts it to
// XOR2. The data is the number of samples in one byte, and then the big-endian value without its trailing zero bytes.
const encSteady chunkenc.Encoding = 0x7f

// steadyChunk is a chunk of floats that have one value, are evenly spaced, and have no start timestamps. Most chunks
// are like that.
type steadyChunk struct {
	minTime int64
	step    uint32 // In ms. It is 0 if there is only one sample.
	samples uint8  // From 1 to maxChunkSamples.
	value   uint64 // The bits of a float that is not a stale marker.
}

// steady decodes a chunk with encSteady.
func (c chunk) steady() steadyChunk {
	var value [8]byte
	copy(value[:], c.data[1:])
	s := steadyChunk{minTime: c.times.Min, samples: c.data[0], value: binary.BigEndian.Uint64(value[:])}
	if s.samples > 1 {
		s.step = uint32(c.times.Max-c.times.Min) / uint32(s.samples-1)
	}
	return s
}

func (s steadyChunk) times() Range {
	return Range{s.minTime, s.minTime + int64(s.samples-1)*int64(s.step)}
}

// maxSteadyBytes is the largest size of the data of a chunk with encSteady.
const maxSteadyBytes = 1 + 8

// encode returns s as a chunk with encSteady, whose data it writes to scratch.
func (s steadyChunk) encode(scratch *[maxSteadyBytes]byte) chunk {
	scratch[0] = s.samples
	binary.BigEndian.PutUint64(scratch[1:], s.value)
	zeroBytes := bits.TrailingZeros64(s.value) / 8
	return chunk{times: s.times(), encoding: encSteady, data: scratch[:maxSteadyBytes-zeroBytes]}
}

// appendXOR2 appends the bytes that TSDB's encoder would write for the samples.
func (s steadyChunk) appendXOR2(dst []byte) []byte {
	start := len(dst)
	dst = appendFirstSample(dst, 0, s.minTime, s.value)
	if s.samples == 1 {
		return dst
	}
	dst[start+xor2SamplesAt] = s.samples
	dst = binary.AppendUvarint(dst, uint64(s.step))
	repeats := int(s.samples - 1) // Each takes one bit, which is 0.
	return append(dst, make([]byte, (repeats+7)/8)...)
}

// decoder returns the samples as an XOR2 chunk.
func (s steadyChunk) decoder() chunkenc.Chunk {
	expanded := new(struct { // One allocation, unless the chunk is unusually long.
		chunk chunkenc.XOR2Chunk
		data  [32]byte
	})
	expanded.chunk.Reset(s.appendXOR2(expanded.data[:0]))
	return &expanded.chunk
}
