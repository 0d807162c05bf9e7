package head

import (
	"encoding/binary"
	"fmt"
	"math"
	"slices"

	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/blocks/replicas"
)

// chunk is an encoded TSDB chunk or steadyChunk, and its descriptor.
type chunk struct {
	times    Range
	encoding chunkenc.Encoding
	data     []byte
}

// decoder returns a TSDB chunk that may refer to c.data.
func (c chunk) decoder() chunkenc.Chunk {
	if c.encoding == encSteady {
		return c.steady().decoder()
	}
	decoded, err := chunkenc.FromData(c.encoding, c.data)
	if err != nil { // Chunks come from this package, and are checksummed on disk.
		panic(fmt.Sprintf("head: %v", err))
	}
	return decoded
}

// forMerging returns c as an input of replicas.Merge. Its weight is the one vote that an ingester has on each value.
func (c chunk) forMerging() replicas.Chunk {
	return replicas.Chunk{Samples: c.decoder(), MinTime: c.times.Min, MaxTime: c.times.Max, Weight: 1}
}

// chunkList holds chunks of one series, in the same form in memory and on disk. They may overlap in time.
//
//	chunkList = (encoding:byte minTime:varint duration:uvarint length:uvarint data)*
type chunkList []byte

func (l chunkList) append(c chunk) chunkList {
	descriptor := make([]byte, 0, 1+3*binary.MaxVarintLen64)
	descriptor = append(descriptor, byte(c.encoding))
	descriptor = binary.AppendVarint(descriptor, c.times.Min)
	descriptor = binary.AppendUvarint(descriptor, uint64(c.times.Max-c.times.Min))
	descriptor = binary.AppendUvarint(descriptor, uint64(len(c.data)))
	l = slices.Grow(l, len(descriptor)+len(c.data))
	l = append(l, descriptor...)
	return append(l, c.data...)
}

// all yields the chunks, which refer to l.
func (l chunkList) all(yield func(chunk) bool) {
	for len(l) > 0 {
		var c chunk
		if c, l = l.cut(); !yield(c) {
			return
		}
	}
}

// visit calls f for the wanted chunks that do not start before since, until it fails.
func (l chunkList) visit(since int64, wants func(Range) bool, f func(chunk) error) error {
	for len(l) > 0 {
		var c chunk
		if c, l = l.cut(); c.times.Min < since || !wants(c.times) {
			continue
		}
		if err := f(c); err != nil {
			return err
		}
	}
	return nil
}

// cut splits the first chunk from a list that is not empty.
func (l chunkList) cut() (chunk, chunkList) {
	encoding := chunkenc.Encoding(l[0])
	minTime, n := binary.Varint(l[1:])
	duration, rest := cutUvarint(l[1+n:])
	length, rest := cutUvarint(rest)
	times := Range{minTime, minTime + int64(duration)}
	return chunk{times: times, encoding: encoding, data: rest[:length]}, rest[length:]
}

// cutUvarint splits the leading uvarint from bytes that are known to be well-formed.
func cutUvarint(b []byte) (value uint64, rest []byte) {
	if b[0] < 0x80 {
		return uint64(b[0]), b[1:]
	}
	value, n := binary.Uvarint(b)
	return value, b[n:]
}

// A chunk is closed at the end of its time range, or earlier if it reaches one of these limits.
const (
	maxChunkSamples        = 120
	maxHistogramChunkBytes = 16 << 10
	// maxDecodedChunkBytes limits the total Sample.Size of a chunk's histograms, each counted with the buckets of all
	// histograms in the chunk. A sample of a few bytes can cause the whole chunk to be decoded. It also limits
	// histogramChunk.recodedBytes, because each sample can have a new bucket.
	maxDecodedChunkBytes = 256 << 10
)

// chunkBuilder encodes samples with increasing timestamps, with TSDB's encoders. The zero value is empty. A series uses
// it only for histograms and late samples; see floatEncoder.
type chunkBuilder struct {
	app    chunkenc.Appender   // Nil while the builder is empty. It is a *histogramChunk unless it appends to floats.
	floats *chunkenc.XOR2Chunk // Nil until needed.

	minTime     int64
	duration    uint32 // From minTime to the last sample, in ms.
	maxDuration uint32 // From minTime to the end of the chunk's time range, in ms.
}

func (b *chunkBuilder) times() Range { return Range{b.minTime, b.minTime + int64(b.duration)} }

// setMinTime starts the time range of a chunk.
func (b *chunkBuilder) setMinTime(t, width int64) {
	b.minTime = t
	maxTime := AlignDown(t, width) + width - 1
	b.maxDuration = uint32(min(maxTime-t, math.MaxUint32))
}

// histogramChunk is an open chunk of histograms and its appender.
type histogramChunk struct {
	chunkenc.Appender
	chunk      chunkenc.Chunk
	sampleSize int // The Sample.Size of a histogram with all of the chunk's buckets.
	// recodedBytes adds up the decoded size of the chunk each time that it was rewritten to make room for new buckets.
	recodedBytes int
}

// add appends a sample. If that closes the open chunk, it appends the chunk to closed. No chunk crosses a multiple of
// width (ms).
func (b *chunkBuilder) add(closed chunkList, s *Sample, width int64) chunkList {
	if !b.fits(s) {
		closed = b.close(closed)
		b.start(s)
		b.setMinTime(s.T, width)
	}
	if open, ok := b.app.(*histogramChunk); ok {
		closed = b.addHistogram(closed, open, s, width)
	} else {
		b.app.Append(s.ST, s.T, s.V)
	}
	b.duration = uint32(s.T - b.minTime)
	return closed
}

// fits reports whether there is an open chunk with the time range, the type and the room for s.
func (b *chunkBuilder) fits(s *Sample) bool {
	if b.app == nil || uint64(s.T-b.minTime) > uint64(b.maxDuration) {
		return false
	}
	open, ok := b.app.(*histogramChunk)
	if !ok {
		return s.valueType() == chunkenc.ValFloat && b.floats.NumSamples() < maxChunkSamples
	}
	n := open.chunk.NumSamples()
	decodedBytes := (n + 1) * max(open.sampleSize, s.Size())
	full := n >= maxChunkSamples || len(open.chunk.Bytes()) >= maxHistogramChunkBytes ||
		max(decodedBytes, open.recodedBytes) > maxDecodedChunkBytes
	return !full && open.chunk.Encoding() == encodingFor(s)
}

// encodingFor returns the encoding for the type of s that can store start timestamps.
func encodingFor(s *Sample) chunkenc.Encoding { return s.valueType().ChunkEncoding(true, true) }

// start opens an empty chunk for s. None of the calls can fail for an empty chunk of a known encoding.
func (b *chunkBuilder) start(s *Sample) {
	if s.valueType() != chunkenc.ValFloat {
		open := new(histogramChunk)
		open.chunk, _ = chunkenc.NewEmptyChunk(encodingFor(s))
		open.Appender, _ = open.chunk.Appender()
		b.app = open
		return
	}
	if b.floats == nil {
		b.floats = chunkenc.NewXOR2Chunk()
	}
	b.floats.Reset(append(b.floats.Bytes()[:0], make([]byte, xor2HeaderSize)...))
	b.app, _ = b.floats.Appender()
}

func (b *chunkBuilder) addHistogram(closed chunkList, open *histogramChunk, s *Sample, width int64) chunkList {
	var (
		replacement chunkenc.Chunk
		recoded     bool
		padded      Sample
	)
	// The encoder pads its argument to the buckets of the chunk, which can be far more, so the encoder gets a shallow
	// copy. These calls fail only if they are told not to replace the chunk.
	if s.H != nil {
		padded.H = new(*s.H)
		replacement, recoded, open.Appender, _ = open.AppendHistogram(nil, s.ST, s.T, padded.H, false)
	} else {
		padded.FH = new(*s.FH)
		replacement, recoded, open.Appender, _ = open.AppendFloatHistogram(nil, s.ST, s.T, padded.FH, false)
	}
	open.sampleSize = max(open.sampleSize, padded.Size())
	if replacement == nil {
		return closed
	}
	if recoded {
		open.recodedBytes += replacement.NumSamples() * open.sampleSize
	} else { // After a counter reset or a change of schema, the replacement has only the new sample.
		closed = closed.append(b.chunk())
		b.setMinTime(s.T, width)
		open.sampleSize = padded.Size()
		open.recodedBytes = 0
	}
	open.chunk = replacement
	return closed
}

// chunk returns the open chunk, which must exist. It is valid until the builder changes.
func (b *chunkBuilder) chunk() chunk {
	if open, ok := b.app.(*histogramChunk); ok {
		return chunk{times: b.times(), encoding: open.chunk.Encoding(), data: open.chunk.Bytes()}
	}
	return chunk{times: b.times(), encoding: chunkenc.EncXOR2, data: b.floats.Bytes()}
}

// close appends the open chunk, if any, to closed, and empties the builder.
func (b *chunkBuilder) close(closed chunkList) chunkList {
	if b.app != nil {
		closed = closed.append(b.chunk())
	}
	b.app = nil
	return closed
}

// encodeSamples appends sorted samples to dst, as chunks that cross no multiple of width.
func encodeSamples(dst chunkList, samples []Sample, width int64) chunkList {
	var b chunkBuilder
	for i := range samples {
		dst = b.add(dst, &samples[i], width)
	}
	return b.close(dst)
}
