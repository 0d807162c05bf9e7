package remotewrite

import (
	"encoding/binary"
	"fmt"
	"math"
	"unsafe"

	"github.com/prometheus/common/model"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/varvedb/varve/pkg/series"
)

// Limits bounds the resources used to decode one request. All sizes are in bytes.
type Limits struct {
	// SeriesLabels limits the encoded labels of one remote write 2.0 series. Labels after the one that crosses the
	// limit are silently omitted, so the caller must reject any label set that is larger than this limit.
	SeriesLabels int
	// Memory limits the memory used for decoded samples, histograms, exemplars, metadata and copied labels.
	Memory int
	// Resolved limits the total size of the labels that the references in a 2.0 request resolve to. A ten-byte series
	// can refer to megabytes of symbols.
	Resolved int
	// Grow, if set, is called to reserve n more bytes of memory before they are used. An error aborts decoding.
	Grow func(n int) error
}

// growStep is the minimum number of bytes requested from Limits.Grow.
const growStep = 256 << 10

// Series is the current series of a Cursor. Unless noted otherwise, its slices are valid until the next call to Next.
type Series struct {
	// RawLabels holds the encoded label fields of a 1.0 series as sent; read them with NextLabel. It is valid until the
	// cursor is reset.
	RawLabels []byte
	// Encoded is the message of a 2.0 series, from which Cursor.AppendLabels can build its labels later. It is valid
	// until the cursor is reset.
	Encoded []byte

	// The series' data, as index ranges in the batch. Exemplar labels are unvalidated and last until the next Reset.
	Samples    series.Range
	Histograms series.Range
	Exemplars  series.Range

	// Metadata is the metadata of a 2.0 series. Its Family is not set.
	Metadata Metadata

	// BadHistograms counts the histograms that were skipped because they cannot be represented. HistogramError
	// describes the first one.
	BadHistograms  int
	HistogramError string
}

// Metadata is unvalidated metric metadata. Its slices point into the request body.
type Metadata struct {
	Family, Help, Unit []byte
	Type               model.MetricType
}

// IsZero reports whether m has no type, help or unit.
func (m *Metadata) IsZero() bool {
	return len(m.Help) == 0 && len(m.Unit) == 0 && (m.Type == "" || m.Type == model.MetricTypeUnknown)
}

// Cursor iterates over the series of one request and appends their samples, histograms and exemplars to a batch. The
// zero value is ready for Reset, and a Cursor reuses its buffers across requests.
//
//	c.Reset(protocol, body, batch, limits)
//	for c.Next() {
//		use(c.Series())
//	}
//	if err := c.Err(); err != nil { ... }
type Cursor struct {
	protocol Protocol
	body     []byte
	request  message // Iterates over body.
	batch    *series.Batch
	limits   Limits
	err      error

	granted  int // Bytes reserved with Limits.Grow.
	used     int // Bytes counted against Limits.Memory.
	resolved int // Bytes counted against Limits.Resolved.

	current  Series
	metadata []Metadata // 1.0 only.

	symbols      []span       // 2.0 only, like the next three.
	symbolHashes []symbolHash // Parallel to symbols, or empty until Fingerprint is called.
	refs         []uint32     // The alternating name and value references of the current series.
	earlierRefs  []uint32     // The same for AppendLabels.
	rawLabels    []byte       // Encoded labels being built for the current series.
	arena        []byte       // Copied labels that must stay valid until Reset.
}

// span is a byte range of the body. It is smaller than a slice header, which matters for a request that consists only
// of empty symbols.
type span struct{ off, len uint32 }

// Reset starts decoding the uncompressed body into b. Labels are not copied, so body must not be modified while b is in
// use.
func (c *Cursor) Reset(p Protocol, body []byte, b *series.Batch, limits Limits) {
	c.Release()
	c.protocol = p
	c.body = body
	c.request = message{b: body}
	c.batch = b
	c.limits = limits
	c.err = nil
	c.granted = 0
	c.used = 0
	c.resolved = 0
	if p == Protocol2 {
		c.readSymbols()
	}
}

// A Cursor does not retain buffers larger than this between requests.
const (
	maxRetainedBytes    = 1 << 20
	maxRetainedElements = 1 << 16
)

// Release drops all references to the request and the batch, and frees oversized buffers.
func (c *Cursor) Release() {
	clear(c.metadata)
	c.current = Series{}
	c.request = message{}
	c.batch = nil
	c.body = nil
	c.metadata = resetSlice(c.metadata, maxRetainedElements)
	c.symbols = resetSlice(c.symbols, maxRetainedElements)
	c.symbolHashes = resetSlice(c.symbolHashes, maxRetainedElements)
	c.refs = resetSlice(c.refs, maxRetainedElements)
	c.earlierRefs = resetSlice(c.earlierRefs, maxRetainedElements)
	c.rawLabels = resetSlice(c.rawLabels, maxRetainedBytes)
	// The arena is only reset here, between requests, because the batch's exemplars point into it.
	c.arena = resetSlice(c.arena, maxRetainedBytes)
}

func resetSlice[T any](s []T, maxCap int) []T {
	if cap(s) > maxCap {
		return nil
	}
	return s[:0]
}

// Next advances to the next series. It returns false at the end of the request or on error.
func (c *Cursor) Next() bool {
	if c.err != nil {
		return false
	}
	if c.protocol == Protocol2 {
		return c.nextV2()
	}
	return c.nextV1()
}

// Series returns the current series, which is valid until the next call to Next.
func (c *Cursor) Series() *Series { return &c.current }

// Labels returns the encoded labels of the current series. For a 2.0 request, it resolves the references and the result
// is valid until the cursor advances. If a reference is invalid or a limit is exceeded, it returns false and sets Err.
func (c *Cursor) Labels() ([]byte, bool) {
	if c.protocol == Protocol1 {
		return c.current.RawLabels, true
	}
	return c.resolveLabels()
}

// Metadata returns the metadata of a 1.0 request. It is complete once Next has returned false.
func (c *Cursor) Metadata() []Metadata { return c.metadata }

// Err returns the error that stopped decoding, if any. It is either the error from Limits.Grow or of kind Invalid, in
// which case it gives the offset of the malformed field or wraps ErrTooLarge.
func (c *Cursor) Err() error { return c.err }

// reserve accounts for n bytes that are about to be used. On failure, it sets c.err and returns false.
func (c *Cursor) reserve(n int) bool {
	c.used += n
	return c.used <= c.granted || c.grow()
}

func (c *Cursor) grow() bool {
	if c.used > c.limits.Memory {
		c.err = series.Errorf(series.Invalid, "decode request of %d bytes: needs more than %d bytes of memory: %w",
			len(c.body), c.limits.Memory, ErrTooLarge)
		return false
	}
	n := max(growStep, c.used-c.granted)
	if c.limits.Grow != nil {
		if err := c.limits.Grow(n); err != nil {
			c.err = err
			return false
		}
	}
	c.granted += n
	return true
}

// fail records a decoding error at b[i], where b is a subslice of the body. It always returns false.
func (c *Cursor) fail(b []byte, i int, err error) bool {
	if c.err == nil { // Keep an earlier limit error, which is more specific.
		c.err = series.Errorf(series.Invalid, "decode remote write %d.0 request of %d bytes: at byte %d: %w",
			c.protocol, len(c.body), c.offset(b)+i, err)
	}
	return false
}

// check records the error of m, and returns true if it has none.
func (c *Cursor) check(m *message) bool { return m.err == nil || c.fail(m.b, m.start, m.err) }

// offset returns the position of the subslice b in the body. Both capacities extend to the end of the same array, so b
// must not have been clipped or copied.
func (c *Cursor) offset(b []byte) int { return cap(c.body) - cap(b) }

func (c *Cursor) beginSeries() {
	b := c.batch
	s := &c.current
	s.RawLabels = nil
	s.Samples = emptyRange(len(b.Samples))
	s.Histograms = emptyRange(len(b.Histograms))
	s.Exemplars = emptyRange(len(b.Exemplars))
	s.BadHistograms = 0
	s.HistogramError = ""
	c.rawLabels = c.rawLabels[:0]
}

func (c *Cursor) endSeries() {
	b := c.batch
	s := &c.current
	s.Samples.To = uint32(len(b.Samples))
	s.Histograms.To = uint32(len(b.Histograms))
	s.Exemplars.To = uint32(len(b.Exemplars))
}

func emptyRange(at int) series.Range { return series.Range{From: uint32(at), To: uint32(at)} }

// Sizes for memory accounting.
const (
	entryBytes    = int(unsafe.Sizeof(series.Entry{}))
	sampleBytes   = int(unsafe.Sizeof(series.Sample{}))
	exemplarBytes = int(unsafe.Sizeof(series.Exemplar{}))
	metadataBytes = int(unsafe.Sizeof(Metadata{}))
	symbolBytes   = int(unsafe.Sizeof(span{}))
	refBytes      = 4
)

// sample decodes a Sample into the batch: value (1), timestamp (2) and, in 2.0, start_timestamp (3).
func (c *Cursor) sample(msg []byte) bool {
	if !c.reserve(sampleBytes) {
		return false
	}
	var s series.Sample
	m := message{b: msg}
	// Fast path for the usual encoding: a tag and the 8 bytes of the value, then a tag and the timestamp.
	// A protobuf tag is the field number<<3 with the wire type in the low bits.
	const timestampAt = 10
	if len(msg) > timestampAt && msg[0] == 1<<3|wireFixed64 && msg[timestampAt-1] == 2<<3|wireVarint {
		if t, n := protowire.ConsumeVarint(msg[timestampAt:]); n > 0 {
			s.V = math.Float64frombits(binary.LittleEndian.Uint64(msg[1:]))
			s.T = int64(t)
			// The loop below continues with any remaining fields.
			m.end = timestampAt + n
		}
	}
	for m.next() {
		switch {
		case m.tag == 1<<3|wireFixed64:
			s.V = m.float()
		case m.tag == 2<<3|wireVarint:
			s.T = int64(m.value)
		case c.protocol == Protocol1:
			// skip ignores an unknown field, but fails for the listed numbers, which must have had a wrong wire type.
			m.skip("Sample", 1, 2)
		case m.tag == 3<<3|wireVarint:
			s.ST = int64(m.value)
		default:
			m.skip("Sample", 1, 2, 3)
		}
	}
	c.batch.Samples = append(c.batch.Samples, s)
	return c.check(&m)
}

// NextLabel returns the first of one or more encoded labels, and the remaining ones. Following protobuf rules, it skips
// unknown fields and uses the last occurrence of a repeated one. Errors are of kind Invalid.
func NextLabel(raw []byte) (name, value, rest []byte, err error) {
	if name, value, rest, ok := series.LabelBytes(raw).Next(); ok { // Nearly all senders use this encoding.
		return name, value, rest, nil
	}
	labels := message{b: raw}
	if !labels.next() || labels.tag != 1<<3|wireBytes {
		return nil, nil, nil, series.Errorf(series.Invalid, "read label: invalid or truncated field")
	}
	m := message{b: labels.bytes()}
	for m.next() {
		switch m.tag {
		case 1<<3 | wireBytes:
			name = m.bytes()
		case 2<<3 | wireBytes:
			value = m.bytes()
		default:
			m.skip("Label", 1, 2)
		}
	}
	if m.err != nil {
		return nil, nil, nil, series.Errorf(series.Invalid, "read label: at byte %d: %w", m.start, m.err)
	}
	return name, value, raw[labels.end:], nil
}

// metricTypes is indexed by the protobuf enum value, which is the same in both protocol versions.
var metricTypes = [...]model.MetricType{
	model.MetricTypeUnknown, model.MetricTypeCounter, model.MetricTypeGauge, model.MetricTypeHistogram,
	model.MetricTypeGaugeHistogram, model.MetricTypeSummary, model.MetricTypeInfo, model.MetricTypeStateset,
}

// metricType converts a protobuf enum value. Unrecognized values map to MetricTypeUnknown.
func metricType(v uint64) model.MetricType {
	if n := int32(v); n >= 0 && int(n) < len(metricTypes) {
		return metricTypes[n]
	}
	return model.MetricTypeUnknown
}

// versionError returns the error for a field that exists only in the other protocol version.
func versionError(tag uint64, version string) error {
	return fmt.Errorf("field %d belongs to %s, which does not match the Content-Type", tag>>3, version)
}
