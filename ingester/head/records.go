package head

import (
	"encoding/binary"
	"fmt"
	"math"

	"github.com/golang/snappy"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/encoding"
	"github.com/prometheus/prometheus/tsdb/record"

	"github.com/varvedb/varve/blocks/dedup"
	"github.com/varvedb/varve/blocks/source"
)

// Checkpoints and the WAL's definition records are sequences of entries. Each starts with one of these tags. See
// docs/reference/storage-format.md.
const (
	tagMetric = 1
	tagSet    = 2
	tagSeries = 3

	// Only in checkpoints.
	tagState = 4 // The state of the preceding series.
	tagFile  = 5
	tagEnd   = 6
)

func putMetric(e *encoding.Encbuf, m *metric) {
	e.PutByte(tagMetric)
	e.PutUvarint64(m.id)
	e.PutUvarintStr(m.name)
}

func putSet(e *encoding.Encbuf, set *labelSet) {
	e.PutByte(tagSet)
	e.PutUvarint64(set.id)
	e.PutUvarint(set.Key().Len())
	// A Name without a metric encodes only the labels of the set, in the Key().Len() bytes announced above.
	e.B = source.Name{Set: &set.LabelSet}.AppendLabelBytes(e.B)
}

// putSeries defines a series as a pair of a label set, which has no metric name, and a metric.
func putSeries(e *encoding.Encbuf, s *Series) {
	e.PutByte(tagSeries)
	e.PutUvarint64(s.id)
	e.PutUvarint64(s.set.id)
	e.PutUvarint64(s.metric.id)
}

// seriesState is what a checkpoint stores of a series.
type seriesState struct {
	pace  dedup.Pace // The newest timestamp, and the spacing of the samples before it.
	stale bool       // The newest sample is a stale marker.
	open  chunk      // The chunk being appended to. Has no encoding if there is none. Its times are not stored.
}

func putState(e *encoding.Encbuf, state seriesState) {
	e.PutByte(tagState)
	e.PutVarint64(state.pace.Last)
	e.PutUvarint32(uint32(state.pace.Span))
	e.PutUvarint32(uint32(state.pace.Shortest))
	e.PutUvarint32(uint32(state.pace.Longest))
	e.PutUvarint32(uint32(state.pace.Offset))
	if state.stale {
		e.PutByte(1)
	} else {
		e.PutByte(0)
	}
	e.PutByte(byte(state.open.encoding))
	e.PutUvarintBytes(state.open.data)
}

func decodeState(d *encoding.Decbuf) (state seriesState) {
	state.pace.Last = d.Varint64()
	state.pace.Span = int32(d.Uvarint32())
	state.pace.Shortest = int32(d.Uvarint32())
	state.pace.Longest = int32(d.Uvarint32())
	state.pace.Offset = int32(d.Uvarint32())
	state.stale = d.Byte() == 1
	state.open.encoding = chunkenc.Encoding(d.Byte())
	state.open.data = d.UvarintBytes()
	return state
}

func putFile(e *encoding.Encbuf, f *chunkFile) {
	e.PutByte(tagFile)
	e.PutUvarint32(f.number)
	e.PutUvarint(len(f.spans))
	for _, span := range f.spans {
		e.PutVarint64(span.Min)
		e.PutVarint64(span.Max)
	}
	e.PutUvarint(len(f.pages))
	for _, p := range f.pages {
		e.PutUvarint64(p.metric)
		e.PutUvarint64(p.series)
		e.PutUvarint64(uint64(p.offset))
	}
}

func decodeFile(d *encoding.Decbuf) *chunkFile {
	f := &chunkFile{number: d.Uvarint32()}
	f.spans = make([]Range, d.Uvarint())
	for i := range f.spans {
		f.spans[i] = Range{Min: d.Varint64(), Max: d.Varint64()}
	}
	f.pages = make([]page, d.Uvarint())
	for i := range f.pages {
		f.pages[i] = page{metric: d.Uvarint64(), series: d.Uvarint64(), offset: int64(d.Uvarint64())}
	}
	return f
}

// sampleRecord encodes the samples of one request. The series ID and the timestamp are differences from the previous
// sample, and the value is a big-endian float or a histogram as in Prometheus' WAL.
//
//	sample = seriesID:varint timestamp:varint type:byte [start:varint] value
type sampleRecord struct {
	buf      encoding.Encbuf
	lastID   uint64
	lastTime int64
	output   []byte
}

// The type of a sample in a record.
const (
	typeFloat          = 0
	typeHistogram      = 1
	typeFloatHistogram = 2
	hasStart           = 0x80 // A flag on any of the types: a start timestamp follows.
)

func (r *sampleRecord) reset() {
	r.buf.Reset()
	r.lastID = 0
	r.lastTime = 0
}

func (r *sampleRecord) add(id uint64, s *Sample) {
	r.buf.B = binary.AppendVarint(r.buf.B, int64(id-r.lastID))
	r.buf.B = binary.AppendVarint(r.buf.B, s.T-r.lastTime)
	r.lastID = id
	r.lastTime = s.T
	switch {
	case s.H != nil:
		r.putType(typeHistogram, s.ST)
		record.EncodeHistogram(&r.buf, s.H)
	case s.FH != nil:
		r.putType(typeFloatHistogram, s.ST)
		record.EncodeFloatHistogram(&r.buf, s.FH)
	default:
		r.putType(typeFloat, s.ST)
		r.buf.B = binary.BigEndian.AppendUint64(r.buf.B, math.Float64bits(s.V))
	}
}

func (r *sampleRecord) putType(typ byte, start int64) {
	if start == 0 {
		r.buf.PutByte(typ)
		return
	}
	r.buf.PutByte(typ | hasStart)
	r.buf.PutVarint64(start)
}

// compressed returns the record, or nil if it has no samples. The result is valid until the next call.
func (r *sampleRecord) compressed() []byte {
	if r.buf.Len() == 0 {
		return nil
	}
	r.output = snappy.Encode(r.output[:cap(r.output)], r.buf.Get())
	return r.output
}

// decodeSamples calls f for each sample of an uncompressed record.
func decodeSamples(rec []byte, f func(id uint64, s *Sample) error) error {
	d := encoding.Decbuf{B: rec}
	var id uint64
	var s Sample
	for d.Len() > 0 {
		id += uint64(d.Varint64())
		s = Sample{T: s.T + d.Varint64()}
		typ := d.Byte()
		if typ&hasStart != 0 {
			s.ST = d.Varint64()
		}
		switch typ &^ hasStart {
		case typeFloat:
			s.V = d.Be64Float64()
		case typeHistogram:
			s.H = new(histogram.Histogram)
			record.DecodeHistogram(&d, s.H)
		case typeFloatHistogram:
			s.FH = new(histogram.FloatHistogram)
			record.DecodeFloatHistogram(&d, s.FH)
		default:
			return fmt.Errorf("unknown sample type %d", typ)
		}
		if d.Err() != nil {
			return d.Err()
		}
		if err := f(id, &s); err != nil {
			return err
		}
	}
	return nil
}
