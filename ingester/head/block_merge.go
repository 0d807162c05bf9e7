package head

import (
	"math"

	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/samples"
)

// chunkMerger turns the stored chunks of a series into those of a block. It keeps its buffers for the next series.
type chunkMerger struct {
	times  Range
	stored []chunk // The input of merge.
	output chunkList

	decoders decoderPool
	input    []replicas.Chunk
	merged   replicas.Series
	floats   samples.Floats
	it       chunkenc.Iterator
	builder  chunkBuilder
	encoded  []byte
}

// decoderPool is chunk.decoder without garbage, whose collection would take longer the larger the head is.
type decoderPool struct {
	floats   []chunkenc.XOR2Chunk
	expanded []byte
}

// reset invalidates all results of get.
func (p *decoderPool) reset() { p.floats, p.expanded = p.floats[:0], p.expanded[:0] }

func (p *decoderPool) get(c chunk) chunkenc.Chunk {
	if c.encoding == encSteady {
		start := len(p.expanded)
		p.expanded = c.steady().appendXOR2(p.expanded)
		c.data = p.expanded[start:]
	} else if c.encoding != chunkenc.EncXOR2 {
		return c.decoder()
	}
	p.floats = append(p.floats, chunkenc.XOR2Chunk{})
	decoder := &p.floats[len(p.floats)-1]
	decoder.Reset(c.data)
	return decoder
}

// merge sets m.output to full chunks that do not overlap, with the samples of m.stored. The chunks depend only
// on the samples, and not on the order or the time of the samples' arrival.
func (m *chunkMerger) merge() (err error) {
	m.input, m.output = m.input[:0], m.output[:0]
	if first, total, ok := joinSteady(m.stored); ok {
		m.addSteady(first, total)
		return nil
	}

	m.decoders.reset()
	for _, c := range m.stored {
		m.input = append(m.input, replicas.Chunk{
			Samples: m.decoders.get(c), MinTime: c.times.Min, MaxTime: c.times.Max, Weight: 1,
		})
	}
	merged := &m.merged
	merged.Reset(m.input, m.times.Min, m.times.Max)
	if merged.HasHistograms() {
		err = m.addSamples(merged)
	} else {
		err = m.addFloats(merged)
	}
	m.output = m.builder.close(m.output)
	return err
}

// joinSteady reports whether the chunks are steady and continue each other. If so, it returns the first one with the
// step of all, and their number of samples.
func joinSteady(list []chunk) (first steadyChunk, total int, ok bool) {
	for i, c := range list {
		if c.encoding != encSteady {
			return first, 0, false
		}
		next := c.steady()
		if i == 0 {
			first = next
		} else if total == 1 { // A single sample has no step.
			first.step = uint32(next.minTime - first.minTime)
		}
		isNext := next.minTime == first.minTime+int64(total)*int64(first.step)
		hasStep := next.samples == 1 || next.step == first.step
		fits := dividesByCount(Range{first.minTime, c.times.Max})
		if next.value != first.value || !isNext || !hasStep || !fits {
			return first, 0, false
		}
		total += int(next.samples)
	}
	return first, total, total == 1 || first.step > 0 // After a crash, two files can have the same single sample.
}

// dividesByCount reports whether a chunkBuilder ends chunks of floats within r only at maxChunkSamples. It also ends
// them at the Unix epoch, and before their duration exceeds 32 bits.
func dividesByCount(r Range) bool { return r.Min >= 0 && r.Max-r.Min <= math.MaxUint32 }

// addSteady is like addFloats for total samples that continue as they begin in next, but decodes and encodes none.
func (m *chunkMerger) addSteady(next steadyChunk, total int) {
	var scratch [maxSteadyBytes]byte
	for ; total > 0; total -= maxChunkSamples {
		next.samples = uint8(min(total, maxChunkSamples))
		m.output = m.output.append(next.encode(&scratch))
		next.minTime += maxChunkSamples * int64(next.step)
	}
}

// unaligned is a chunk range that is too wide to end a chunk.
const unaligned = math.MaxInt64

func (m *chunkMerger) addSamples(merged *replicas.Series) error {
	m.it = merged.Iterator(m.it)
	for typ := m.it.Next(); typ != chunkenc.ValNone; typ = m.it.Next() {
		sample := sampleAt(m.it, typ)
		m.output = m.builder.add(m.output, &sample, unaligned)
	}
	return m.it.Err()
}

// addFloats is like addSamples, but works in bulk, which is several times faster.
func (m *chunkMerger) addFloats(merged *replicas.Series) error {
	m.floats.Truncate(0)
	if err := merged.AppendFloats(&m.floats, m.times.Min, m.times.Max, samples.All); err != nil {
		return err
	}
	times, values := m.floats.Times, m.floats.Values
	if len(m.floats.Starts) > 0 || !dividesByCount(m.times) {
		for i, t := range times {
			sample := Sample{ST: m.floats.StartAt(i), T: t, V: m.floats.At(i)}
			m.output = m.builder.add(m.output, &sample, unaligned)
		}
		return nil
	}
	for from := 0; from < len(times); from += maxChunkSamples {
		to := min(from+maxChunkSamples, len(times))
		m.encoded = appendWholeChunk(m.encoded[:0], times[from:to], values[from:to])
		c := chunk{times: Range{times[from], times[to-1]}, encoding: chunkenc.EncXOR2, data: m.encoded}
		m.output = m.output.append(c)
	}
	return nil
}
