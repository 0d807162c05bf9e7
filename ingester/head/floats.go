package head

import (
	"encoding/binary"
	"math"

	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
)

// floatEncoder is the state of a series' open chunk of floats, which ends at Series.pace.Last. It takes 16 bytes of the
// Series, where TSDB's chunk and appender would take two objects of 64.
//
// While the chunk is a steadyChunk, this state is all there is. Otherwise the open part of Series.buf has the start
// timestamp of the last sample, which too few series have to deserve a field, and then the chunk in XOR2.
type floatEncoder struct {
	value    uint64 // The bits of the last value that is not a stale marker, or 0.
	step     uint32 // From the last sample but one to the last, in ms.
	samples  uint8  // It is 0 if the series has no open chunk of floats.
	usedBits uint8  // In the last byte of the chunk, or 0 if that byte is full.
	window   window
}

// newFloatEncoder returns the state after a first sample with the given bits.
func newFloatEncoder(v uint64) floatEncoder {
	if v == value.StaleNaN {
		v = 0
	}
	return floatEncoder{value: v, samples: 1, window: noWindow}
}

// lastStartSize is the size of the start timestamp before the chunk.
const lastStartSize = 8

// The methods below require s.mu.

// floatsFit reports whether the open chunk of floats, which must exist, has the time range and the room for a sample at
// t, after pace.Last. It must agree with chunkBuilder.fits.
func (s *Series) floatsFit(t, chunkRange int64) bool {
	tooLong := chunkRange > math.MaxUint32 && t-s.floatTimes().Min > math.MaxUint32
	return s.floats.samples < maxChunkSamples && AlignDown(t, chunkRange) <= s.pace.Last && !tooLong
}

// appendFloat adds a sample that fits the open chunk of floats, or starts one. The caller must update s.pace afterward.
func (s *Series) appendFloat(sample *Sample) {
	e := &s.floats
	v := math.Float64bits(sample.V)
	if e.samples == 0 {
		s.startFloats(sample.ST, sample.T, v)
		return
	}
	step := uint32(sample.T - s.pace.Last)
	if steady, ok := s.steadyFloats(); ok {
		if v == e.value && sample.ST == 0 && (e.samples == 1 || step == e.step) {
			e.step = step
			e.samples++
			return
		}
		var scratch [64]byte
		s.buf.appendOpen(steady.appendXOR2(scratch[:lastStartSize]))
		e.usedBits = (e.samples - 1) % 8 // Each sample but the first has taken one bit.
	}
	s.encodeFloat(sample.ST, step, v)
}

func (s *Series) startFloats(start, t int64, v uint64) {
	s.floats = newFloatEncoder(v)
	if steady := start == 0 && v != value.StaleNaN; !steady {
		var scratch [64]byte
		s.buf.appendOpen(appendFirstSample(binary.BigEndian.AppendUint64(scratch[:0], uint64(start)), start, t, v))
	}
}

// encodeFloat adds a sample to an open chunk that has bytes.
func (s *Series) encodeFloat(start int64, step uint32, v uint64) {
	e := &s.floats
	open := s.buf.open()
	data := open[lastStartSize:]
	lastStart := int64(binary.BigEndian.Uint64(open))
	startsVary := data[xor2StartsAt]&firstChangeMask != 0

	if isRepeat := v == e.value && step == e.step && start == lastStart && !startsVary; isRepeat { // It takes a 0 bit.
		e.samples++
		data[xor2SamplesAt] = e.samples
		if e.usedBits == 0 {
			s.buf.appendOpen([]byte{0})
		}
		e.usedBits = (e.usedBits + 1) % 8
		return
	}

	b := sampleBits{size: uint(e.usedBits)} // Its first byte overlaps the chunk's last one, unless that is full.
	e.addSample(&b, step, v)

	// From the first change on, each sample has the age of its start timestamp at the time of the sample before it. All
	// but the first of these ages are written as differences.
	if startsVary {
		b.addVarbit(int64(e.step) - (start - lastStart))
	} else if start != lastStart {
		data[xor2StartsAt] |= e.samples
		b.addVarbit(s.pace.Last - start)
	}
	binary.BigEndian.PutUint64(open, uint64(start))

	e.step = step
	e.samples++
	data[xor2SamplesAt] = e.samples
	added := b.bytes[:(b.size+7)/8]
	if e.usedBits > 0 {
		data[len(data)-1] |= added[0]
		added = added[1:]
	}
	e.usedBits = uint8(b.size % 8)
	s.buf.appendOpen(added)
}

// addSample appends the bits of a sample that is not the first. The caller must then update e.step and e.samples.
func (e *floatEncoder) addSample(b *sampleBits, step uint32, v uint64) {
	codes := &afterStep
	switch {
	case e.samples == 1: // The first sample has left no byte unfinished.
		b.size = 8 * uint(binary.PutUvarint(b.bytes[:], uint64(step)))
	case step == e.step:
		codes = &withSameStep
	default:
		b.addStepChange(int64(step) - int64(e.step))
	}
	e.value, e.window = b.addValue(codes, v, e.value, e.window)
}

// appendWholeChunk appends an XOR2 chunk of samples that fit into one, and have no start timestamps.
func appendWholeChunk(dst []byte, times, values []int64) []byte {
	start := len(dst)
	dst = appendFirstSample(dst, 0, times[0], uint64(values[0]))
	dst[start+xor2SamplesAt] = uint8(len(times))
	e := newFloatEncoder(uint64(values[0]))
	var b sampleBits
	for i := 1; i < len(times); i++ {
		step := uint32(times[i] - times[i-1])
		e.addSample(&b, step, uint64(values[i]))
		e.step = step
		e.samples++
		if full := b.size / 8; full >= 8 { // Keep room for the next sample.
			dst = append(dst, b.bytes[:full]...)
			b.bytes[0] = b.bytes[full]
			b.size %= 8
		}
	}
	return append(dst, b.bytes[:(b.size+7)/8]...)
}

// steadyFloats returns the open chunk of floats, which must exist, if it is steady.
func (s *Series) steadyFloats() (_ steadyChunk, ok bool) {
	e := &s.floats
	minTime := s.pace.Last - int64(e.samples-1)*int64(e.step)
	return steadyChunk{minTime: minTime, step: e.step, samples: e.samples, value: e.value}, len(s.buf.open()) == 0
}

// floatTimes returns the times of the open chunk of floats, which must exist.
func (s *Series) floatTimes() Range {
	if steady, ok := s.steadyFloats(); ok {
		return steady.times()
	}
	minTime, _ := binary.Varint(s.buf.open()[lastStartSize+xor2HeaderSize:])
	return Range{minTime, s.pace.Last}
}

// floatChunk returns the open chunk of floats, which must exist. It refers to scratch or to s.buf.
func (s *Series) floatChunk(scratch *[maxSteadyBytes]byte) chunk {
	if steady, ok := s.steadyFloats(); ok {
		return steady.encode(scratch)
	}
	return chunk{times: s.floatTimes(), encoding: chunkenc.EncXOR2, data: s.buf.open()[lastStartSize:]}
}

// closeFloats closes the open chunk of floats, which must exist.
func (s *Series) closeFloats() {
	var steady [maxSteadyBytes]byte
	var scratch [512]byte // Enough for most chunks.
	closed := chunkList(scratch[:0]).append(s.floatChunk(&steady))
	s.floats = floatEncoder{}
	s.buf.dropOpen()
	s.buf.appendClosed(closed)
}

// encFloatState is the encoding of an open chunk of floats in a checkpoint. It includes the state of the encoder, so
// that a start copies the chunk instead of encoding it again. The last field is the open part of Series.buf.
//
//	data = samples:byte usedBits:byte leading:byte trailing:byte step:uint32 value:uint64 open
const encFloatState chunkenc.Encoding = 0x7e

// appendFloatState appends the data of encFloatState.
func (s *Series) appendFloatState(dst []byte) []byte {
	e := &s.floats
	dst = append(dst, e.samples, e.usedBits, e.window.leading, e.window.trailing)
	dst = binary.BigEndian.AppendUint32(dst, e.step)
	dst = binary.BigEndian.AppendUint64(dst, e.value)
	return append(dst, s.buf.open()...)
}

// setFloatState is the inverse of appendFloatState, for a series without an open chunk. The caller must set s.pace.
func (s *Series) setFloatState(data []byte) {
	s.floats = floatEncoder{
		samples:  data[0],
		usedBits: data[1],
		window:   window{leading: data[2], trailing: data[3]},
		step:     binary.BigEndian.Uint32(data[4:]),
		value:    binary.BigEndian.Uint64(data[8:]),
	}
	s.buf.appendOpen(data[16:])
}
