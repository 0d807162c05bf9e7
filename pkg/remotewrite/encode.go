package remotewrite

import (
	"bytes"
	"encoding/binary"
	"math"
	"net/http"

	"github.com/golang/snappy"
	"github.com/prometheus/prometheus/prompb"
	writev2 "github.com/prometheus/prometheus/prompb/io/prometheus/write/v2"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/varvedb/varve/pkg/series"
)

// Protocol is a version of the remote write protocol.
type Protocol uint8

const (
	// Protocol1 is remote write 1.0.
	Protocol1 Protocol = 1
	// Protocol2 is remote write 2.0, which adds a symbol table, start timestamps and per-series metadata.
	Protocol2 Protocol = 2
)

// SetRequestHeaders sets the headers for a snappy-compressed request of protocol p.
func SetRequestHeaders(h http.Header, p Protocol) {
	h.Set("Content-Encoding", "snappy")
	if p == Protocol2 {
		h.Set("Content-Type", "application/x-protobuf;proto=io.prometheus.write.v2.Request")
		h.Set("X-Prometheus-Remote-Write-Version", "2.0.0")
		return
	}
	h.Set("Content-Type", "application/x-protobuf")
	h.Set("X-Prometheus-Remote-Write-Version", "0.1.0")
}

// Encoder builds a request body one series at a time. Samples, histograms and exemplars belong to the series most
// recently started. After Reset, encoding float samples does not allocate. Input is not validated, so tests can build
// invalid requests.
type Encoder interface {
	// Series starts a new series. It does not retain labels.
	Series(labels series.LabelBytes)
	// Sample adds a float sample to the series. Protocol 1.0 ignores st.
	Sample(st, t int64, v float64)
	// Histogram adds a native histogram, integer or float, to the series.
	Histogram(h series.Histogram)
	// Exemplar adds an exemplar to the series.
	Exemplar(e series.Exemplar)
	// Metadata adds metadata. In 1.0 it is a separate entry that ends the current series. In 2.0 it applies to the
	// current series and m.Family is ignored.
	Metadata(m series.Metadata)
	// Len returns the uncompressed size of the body so far, which may exclude the current series.
	Len() int
	// AppendBody appends the uncompressed protobuf message to dst.
	AppendBody(dst []byte) []byte
	// Snappy returns the compressed body, which is valid until the next call to Snappy or Reset.
	Snappy() []byte
	// Reset empties the encoder and keeps its memory.
	Reset()
}

// NewEncoder returns an empty encoder for protocol p.
func NewEncoder(p Protocol) Encoder {
	if p == Protocol2 {
		e := &EncoderV2{}
		e.Reset()
		return e
	}
	return &encoderV1{}
}

// encoderV1 builds prometheus.WriteRequest messages.
type encoderV1 struct {
	done     []byte // Completed fields of the WriteRequest.
	cur      []byte // Fields of the current TimeSeries.
	inSeries bool
	snappy   compressor
}

func (e *encoderV1) Series(labels series.LabelBytes) {
	e.finish()
	e.inSeries = true
	e.cur = append(e.cur, labels...)
}

func (e *encoderV1) Sample(_, t int64, v float64) {
	e.cur = appendSample(e.cur, 0, t, v)
}

func (e *encoderV1) Histogram(h series.Histogram) {
	var p prompb.Histogram
	if h.FH != nil {
		p = prompb.FromFloatHistogram(h.T, h.FH)
	} else {
		p = prompb.FromIntHistogram(h.T, h.H)
	}
	e.cur = appendMessage(e.cur, 4, &p)
}

func (e *encoderV1) Exemplar(x series.Exemplar) {
	size := len(x.Labels) + doubleSize(x.V) + intSize(x.T)
	e.cur = appendHeader(e.cur, 3, size)
	e.cur = append(e.cur, x.Labels...)
	e.cur = appendDouble(e.cur, 2, x.V)
	e.cur = appendInt(e.cur, 3, x.T)
}

func (e *encoderV1) Metadata(m series.Metadata) {
	e.finish()
	p := prompb.MetricMetadata{
		Type:             prompb.FromMetadataType(m.Type),
		MetricFamilyName: m.Family, Help: m.Help, Unit: m.Unit,
	}
	e.done = appendMessage(e.done, 3, &p)
}

func (e *encoderV1) Len() int { return len(e.done) }

func (e *encoderV1) AppendBody(dst []byte) []byte {
	e.finish()
	return append(dst, e.done...)
}

func (e *encoderV1) Snappy() []byte {
	e.finish()
	return e.snappy.compress(e.done)
}

func (e *encoderV1) Reset() { e.done, e.cur, e.inSeries = e.done[:0], e.cur[:0], false }

func (e *encoderV1) finish() {
	if !e.inSeries {
		return
	}
	e.done = appendHeader(e.done, 1, len(e.cur))
	e.done = append(e.done, e.cur...)
	e.cur, e.inSeries = e.cur[:0], false
}

// EncoderV2 builds io.prometheus.write.v2.Request messages. The zero value must be Reset before use.
type EncoderV2 struct {
	// symbols is kept across requests so that recurring strings do not allocate. A symbol is in the current request's
	// table, and its ref is valid, only if symbol.request equals EncoderV2.request.
	symbols  map[string]*symbol
	request  uint64 // Incremented by Reset.
	table    []byte // Encoded symbols fields.
	count    uint32 // Number of symbols in table.
	done     []byte // Completed timeseries fields.
	cur      []byte // Fields of the current TimeSeries.
	inSeries bool
	packed   []byte // Scratch space for labels_refs.

	// prev holds the labels of the previous series. Adjacent series share most labels, and comparing with the label at
	// the same position is ten times cheaper than a map lookup.
	prev []symbolPair

	body   []byte
	snappy compressor
}

type symbol struct {
	request uint64
	ref     uint32
}

// maxSymbols limits the number of symbols retained from earlier requests.
const maxSymbols = 1 << 16

type symbolPair struct {
	label       []byte // Copy of the encoded label.
	name, value uint32
}

// Series implements Encoder.
func (e *EncoderV2) Series(labels series.LabelBytes) {
	e.finish()
	e.inSeries = true
	e.packed = e.packed[:0]
	n := 0
	for ; len(labels) > 0; n++ {
		if n < len(e.prev) && bytes.HasPrefix(labels, e.prev[n].label) {
			labels = labels[len(e.prev[n].label):]
		} else {
			name, value, rest, ok := labels.Next()
			if !ok {
				break
			}
			e.setPrev(n, labels[:len(labels)-len(rest)], e.symbol(name), e.symbol(value))
			labels = rest
		}
		e.packed = appendUvarint(e.packed, e.prev[n].name)
		e.packed = appendUvarint(e.packed, e.prev[n].value)
	}
	e.prev = e.prev[:n]
	if len(e.packed) > 0 {
		e.cur = appendHeader(e.cur, 1, len(e.packed))
		e.cur = append(e.cur, e.packed...)
	}
}

// setPrev records the nth label of the current series for comparison with the next series.
func (e *EncoderV2) setPrev(n int, label []byte, name, value uint32) {
	switch {
	case n < len(e.prev):
	case n < cap(e.prev):
		e.prev = e.prev[:n+1]
	default:
		e.prev = append(e.prev, symbolPair{})
	}
	p := &e.prev[n]
	p.label, p.name, p.value = append(p.label[:0], label...), name, value
}

// Sample implements Encoder.
func (e *EncoderV2) Sample(st, t int64, v float64) {
	e.cur = appendSample(e.cur, st, t, v)
}

// Histogram implements Encoder.
func (e *EncoderV2) Histogram(h series.Histogram) {
	var p writev2.Histogram
	if h.FH != nil {
		p = writev2.FromFloatHistogram(h.ST, h.T, h.FH)
	} else {
		p = writev2.FromIntHistogram(h.ST, h.T, h.H)
	}
	e.cur = appendMessage(e.cur, 3, &p)
}

// Exemplar implements Encoder.
func (e *EncoderV2) Exemplar(x series.Exemplar) {
	e.packed = e.packed[:0]
	for labels := x.Labels; ; {
		name, value, rest, ok := labels.Next()
		if !ok {
			break
		}
		e.packed = binary.AppendUvarint(e.packed, uint64(e.symbol(name)))
		e.packed = binary.AppendUvarint(e.packed, uint64(e.symbol(value)))
		labels = rest
	}
	size := doubleSize(x.V) + intSize(x.T)
	if n := len(e.packed); n > 0 {
		size += 1 + protowire.SizeVarint(uint64(n)) + n
	}
	e.cur = appendHeader(e.cur, 4, size)
	if len(e.packed) > 0 {
		e.cur = appendHeader(e.cur, 1, len(e.packed))
		e.cur = append(e.cur, e.packed...)
	}
	e.cur = appendDouble(e.cur, 2, x.V)
	e.cur = appendInt(e.cur, 3, x.T)
}

// Metadata implements Encoder.
func (e *EncoderV2) Metadata(m series.Metadata) {
	p := writev2.Metadata{
		Type:    writev2.FromMetadataType(m.Type),
		HelpRef: intern(e, m.Help), UnitRef: intern(e, m.Unit),
	}
	e.cur = appendMessage(e.cur, 5, &p)
}

// Len implements Encoder.
func (e *EncoderV2) Len() int { return len(e.table) + len(e.done) }

// AppendBody implements Encoder.
func (e *EncoderV2) AppendBody(dst []byte) []byte {
	e.finish()
	dst = append(dst, e.table...)
	return append(dst, e.done...)
}

// Snappy implements Encoder.
func (e *EncoderV2) Snappy() []byte {
	e.body = e.AppendBody(e.body[:0])
	return e.snappy.compress(e.body)
}

// Reset implements Encoder.
func (e *EncoderV2) Reset() {
	if e.symbols == nil || len(e.symbols) > maxSymbols {
		e.symbols = map[string]*symbol{}
	}
	e.request++
	e.table, e.done, e.cur = e.table[:0], e.done[:0], e.cur[:0]
	e.prev, e.count, e.inSeries = e.prev[:0], 0, false
	e.symbol(nil) // The specification requires the first symbol to be empty.
}

func (e *EncoderV2) finish() {
	if !e.inSeries {
		return
	}
	e.done = appendHeader(e.done, 5, len(e.cur))
	e.done = append(e.done, e.cur...)
	e.cur, e.inSeries = e.cur[:0], false
}

func (e *EncoderV2) symbol(text []byte) uint32 { return intern(e, text) }

func intern[T string | []byte](e *EncoderV2, text T) uint32 {
	s, ok := e.symbols[string(text)]
	if !ok {
		s = &symbol{}
		e.symbols[string(text)] = s
	}
	if s.request != e.request {
		s.request, s.ref = e.request, e.count
		e.count++
		e.table = appendHeader(e.table, 4, len(text))
		e.table = append(e.table, text...)
	}
	return s.ref
}

type compressor struct{ buf []byte }

func (c *compressor) compress(body []byte) []byte {
	if n := snappy.MaxEncodedLen(len(body)); n > cap(c.buf) {
		c.buf = make([]byte, n)
	}
	return snappy.Encode(c.buf[:cap(c.buf)], body)
}

// marshaler is implemented by messages generated with gogo/protobuf.
type marshaler interface {
	Size() int
	MarshalToSizedBuffer(buf []byte) (int, error)
}

// appendMessage appends m as the length-delimited field with the given number.
func appendMessage(dst []byte, number int, m marshaler) []byte {
	size := m.Size()
	dst = appendHeader(dst, number, size)
	from := len(dst)
	dst = append(dst, make([]byte, size)...)
	if _, err := m.MarshalToSizedBuffer(dst[from:]); err != nil {
		// Generated code cannot fail with a buffer of the size it reported.
		panic("BUG: marshal remote write message: " + err.Error())
	}
	return dst
}

// appendHeader appends the tag and length of a length-delimited field.
func appendHeader(dst []byte, number, size int) []byte {
	dst = append(dst, byte(number<<3|2))
	return binary.AppendUvarint(dst, uint64(size))
}

// appendUvarint is binary.AppendUvarint, inlined for the one-byte case.
func appendUvarint(dst []byte, v uint32) []byte {
	if v < 0x80 {
		return append(dst, byte(v))
	}
	return binary.AppendUvarint(dst, uint64(v))
}

// appendSample appends the samples field of a TimeSeries. As in proto3, zero values are omitted, except for -0.
func appendSample(dst []byte, st, t int64, v float64) []byte {
	dst = append(dst, 2<<3|2, byte(doubleSize(v)+intSize(t)+intSize(st)))
	dst = appendDouble(dst, 1, v)
	dst = appendInt(dst, 2, t)
	return appendInt(dst, 3, st)
}

func appendDouble(dst []byte, number int, v float64) []byte {
	bits := math.Float64bits(v)
	if bits == 0 {
		return dst
	}
	dst = append(dst, byte(number<<3|1))
	return binary.LittleEndian.AppendUint64(dst, bits)
}

func appendInt(dst []byte, number int, v int64) []byte {
	if v == 0 {
		return dst
	}
	dst = append(dst, byte(number<<3))
	return binary.AppendUvarint(dst, uint64(v))
}

func doubleSize(v float64) int {
	if math.Float64bits(v) == 0 {
		return 0
	}
	return 9
}

func intSize(v int64) int {
	if v == 0 {
		return 0
	}
	return 1 + protowire.SizeVarint(uint64(v))
}
