package remotewrite

import (
	"bytes"
	"encoding/binary"
	"math"
	"net/http"
	"slices"

	"github.com/golang/snappy"
	"github.com/prometheus/prometheus/prompb"
	writev2 "github.com/prometheus/prometheus/prompb/io/prometheus/write/v2"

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
type Encoder struct {
	protocol Protocol
	done     []byte // Completed fields of the request, other than symbols.
	cur      []byte // Fields of the current TimeSeries.
	inSeries bool

	exemplar         []byte // Scratch space.
	body, compressed []byte // Buffers for Snappy.

	// The remaining fields are used only by 2.0.

	// symbols is kept across requests so that recurring strings do not allocate. A symbol is in the current request's
	// table, and its ref is valid, only if symbol.request equals Encoder.request.
	symbols map[string]*symbol
	request uint64 // Incremented by Reset.
	table   []byte // Encoded symbols fields.
	count   uint32 // Number of symbols in table.
	packed  []byte // Scratch space for labels_refs.
	// prev holds the labels of the previous series. Adjacent series share most labels, and comparing with the label at
	// the same position is ten times cheaper than a map lookup.
	prev, prevExemplar []symbolPair
}

// NewEncoder returns an empty encoder for protocol p.
func NewEncoder(p Protocol) *Encoder {
	e := &Encoder{protocol: p}
	e.Reset()
	return e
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

// field returns the number that a field has in the encoder's protocol.
// The numbers in this file are those of Prometheus' prompb/types.proto and remote.proto (1.0), and of
// io/prometheus/write/v2/types.proto (2.0).
func (e *Encoder) field(v1, v2 int) int {
	if e.protocol == Protocol2 {
		return v2
	}
	return v1
}

// Series starts a new series. It does not retain labels.
func (e *Encoder) Series(labels series.LabelBytes) {
	e.finish()
	e.inSeries = true
	e.cur = e.appendLabels(e.cur, labels, &e.prev)
}

// appendLabels appends field 1 of a TimeSeries or an Exemplar: labels in 1.0, and references to symbols in 2.0.
// It replaces the labels in cache with the given ones.
func (e *Encoder) appendLabels(dst []byte, labels series.LabelBytes, cache *[]symbolPair) []byte {
	if e.protocol != Protocol2 {
		return append(dst, labels...) // LabelBytes is already in the wire format of 1.0.
	}
	e.packed = e.packed[:0]
	prev := *cache
	n := 0
	for ; len(labels) > 0; n++ {
		// An encoded label starts with its length, so an equal prefix is the same label. Reset empties the cache, so
		// its references are those of this request.
		cached := n < len(prev) && bytes.HasPrefix(labels, prev[n].label)
		if !cached {
			name, value, rest, ok := labels.Next()
			if !ok {
				break
			}
			if n == len(prev) {
				prev = slices.Grow(prev, 1)[:n+1] // Unlike append, this keeps the buffer of an earlier label.
			}
			label := append(prev[n].label[:0], labels[:len(labels)-len(rest)]...)
			prev[n] = symbolPair{label: label, name: intern(e, name), value: intern(e, value)}
		}
		labels = labels[len(prev[n].label):]
		e.packed = binary.AppendUvarint(e.packed, uint64(prev[n].name))
		e.packed = binary.AppendUvarint(e.packed, uint64(prev[n].value))
	}
	*cache = prev[:n]
	if len(e.packed) == 0 {
		return dst
	}
	return append(appendHeader(dst, 1, len(e.packed)), e.packed...)
}

// Sample adds a float sample to the series. Protocol 1.0 ignores st. As in proto3, zero values are omitted, except for
// -0.
func (e *Encoder) Sample(st, t int64, v float64) {
	if e.protocol != Protocol2 {
		st = 0
	}
	dst := append(e.cur, 2<<3|wireBytes, 0) // The 0 is a placeholder for the length.
	start := len(dst)
	dst = appendDouble(dst, 1, v)
	dst = appendInt(dst, 2, t)
	dst = appendInt(dst, 3, st)
	dst[start-1] = byte(len(dst) - start) // At most 31, so the length takes one byte.
	e.cur = dst
}

// Histogram adds a native histogram, integer or float, to the series. The message of 1.0 differs from that of 2.0 only
// in having no start timestamp.
func (e *Encoder) Histogram(h series.Histogram) {
	if e.protocol != Protocol2 {
		h.ST = 0
	}
	var p writev2.Histogram
	if h.FH != nil {
		p = writev2.FromFloatHistogram(h.ST, h.T, h.FH)
	} else {
		p = writev2.FromIntHistogram(h.ST, h.T, h.H)
	}
	e.cur = appendMessage(e.cur, e.field(4, 3), &p)
}

// Exemplar adds an exemplar to the series.
func (e *Encoder) Exemplar(x series.Exemplar) {
	msg := e.appendLabels(e.exemplar[:0], x.Labels, &e.prevExemplar)
	msg = appendDouble(msg, 2, x.V)
	e.exemplar = appendInt(msg, 3, x.T)
	e.cur = appendHeader(e.cur, e.field(3, 4), len(e.exemplar))
	e.cur = append(e.cur, e.exemplar...)
}

// Metadata adds metadata. In 1.0 it is a separate entry that ends the current series. In 2.0 it applies to the current
// series and m.Family is ignored.
func (e *Encoder) Metadata(m series.Metadata) {
	if e.protocol == Protocol2 {
		p := writev2.Metadata{Type: writev2.FromMetadataType(m.Type), HelpRef: intern(e, m.Help), UnitRef: intern(e, m.Unit)}
		e.cur = appendMessage(e.cur, 5, &p)
		return
	}
	e.finish()
	e.done = appendMessage(e.done, 3, &prompb.MetricMetadata{
		Type: prompb.FromMetadataType(m.Type), MetricFamilyName: m.Family, Help: m.Help, Unit: m.Unit,
	})
}

// Len returns the uncompressed size of the body so far, which may exclude the current series.
func (e *Encoder) Len() int { return len(e.table) + len(e.done) }

// AppendBody appends the uncompressed protobuf message to dst.
func (e *Encoder) AppendBody(dst []byte) []byte {
	e.finish()
	dst = append(dst, e.table...)
	return append(dst, e.done...)
}

// Size returns the length of the uncompressed protobuf message.
func (e *Encoder) Size() int {
	e.finish()
	return e.Len()
}

// MarshalToSizedBuffer writes the message to a buffer of its Size. Prometheus' remote write client calls it.
func (e *Encoder) MarshalToSizedBuffer(buf []byte) (int, error) {
	return len(e.AppendBody(buf[:0])), nil
}

// Snappy returns the compressed body, which is valid until the next call to Snappy or Reset.
func (e *Encoder) Snappy() []byte {
	e.body = e.AppendBody(e.body[:0])
	e.compressed = snappy.Encode(e.compressed[:cap(e.compressed)], e.body)
	return e.compressed
}

// Reset empties the encoder and keeps its memory.
func (e *Encoder) Reset() {
	e.done = e.done[:0]
	e.cur = e.cur[:0]
	e.inSeries = false
	if e.protocol != Protocol2 {
		return
	}
	if e.symbols == nil || len(e.symbols) > maxSymbols {
		e.symbols = map[string]*symbol{}
	}
	e.request++
	e.table = e.table[:0]
	e.count = 0
	e.prev = e.prev[:0]
	e.prevExemplar = e.prevExemplar[:0]
	intern(e, "") // The specification requires the first symbol to be empty.
}

// finish moves the current series, if there is one, to e.done.
func (e *Encoder) finish() {
	if !e.inSeries {
		return
	}
	e.done = appendHeader(e.done, e.field(1, 5), len(e.cur))
	e.done = append(e.done, e.cur...)
	e.cur = e.cur[:0]
	e.inSeries = false
}

// intern returns the reference of text in the current request's symbol table, adding it if necessary.
func intern[T string | []byte](e *Encoder, text T) uint32 {
	s, ok := e.symbols[string(text)]
	if !ok {
		s = &symbol{}
		e.symbols[string(text)] = s
	}
	if s.request != e.request {
		s.request = e.request
		s.ref = e.count
		e.count++
		e.table = appendHeader(e.table, 4, len(text))
		e.table = append(e.table, text...)
	}
	return s.ref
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

// appendHeader appends the tag and length of a length-delimited field. Like the functions below, it writes a one-byte
// tag, so number must be below 16.
func appendHeader(dst []byte, number, size int) []byte {
	dst = append(dst, byte(number<<3|wireBytes))
	return binary.AppendUvarint(dst, uint64(size))
}

func appendDouble(dst []byte, number int, v float64) []byte {
	bits := math.Float64bits(v)
	if bits == 0 {
		return dst
	}
	dst = append(dst, byte(number<<3|wireFixed64))
	return binary.LittleEndian.AppendUint64(dst, bits)
}

func appendInt(dst []byte, number int, v int64) []byte {
	if v == 0 {
		return dst
	}
	dst = append(dst, byte(number<<3|wireVarint))
	return binary.AppendUvarint(dst, uint64(v))
}
