package remotewrite

import (
	"errors"
	"fmt"
	"io"
	"math"
	"slices"

	"google.golang.org/protobuf/encoding/protowire"
)

// The protobuf wire types that remote write uses. A field's tag is its number<<3 | wire type.
const (
	wireVarint  = 0
	wireFixed64 = 1
	wireBytes   = 2
)

var (
	errTruncated = errors.New("truncated field")
	// errStrict marks input that violates the protobuf specification but that some decoders accept.
	errStrict = errors.New("invalid protobuf")
)

// wireError converts a negative length from package protowire to an error.
func wireError(n int) error {
	if err := protowire.ParseError(n); !errors.Is(err, io.ErrUnexpectedEOF) {
		return fmt.Errorf("%w: %w", errStrict, err)
	}
	return errTruncated
}

// message iterates over the fields of a protobuf message, starting at b[end:]. After an error, it has no more fields.
type message struct {
	b          []byte
	start, end int // The bounds of the current field in b, including its tag.
	tag        uint64
	value      uint64 // A varint, the bits of a fixed64, or the length of a length-delimited value.
	err        error  // Concerns the field at start.
}

// next advances to the next field. It returns false at the end of the message or on error.
func (m *message) next() bool { return m.end < len(m.b) && m.read() }

func (m *message) read() bool {
	m.start = m.end
	b := m.b[m.start:]
	// Fast path for most fields: a tag of one byte, and a length of one or two.
	if len(b) > 2 && b[0]&0x87 == wireBytes && b[0]>>3 != 0 && b[1]&b[2] < 0x80 {
		header, size := 2, int(b[1])
		if size >= 0x80 {
			header, size = 3, size&0x7f|int(b[2])<<7
		}
		if header+size <= len(b) {
			m.tag, m.value = uint64(b[0]), uint64(size)
			m.end += header + size
			return true
		}
	}

	tag, tagLen := uint64(b[0]), 1
	if tag >= 0x80 {
		tag, tagLen = protowire.ConsumeVarint(b)
		if tagLen < 0 {
			return m.fail(wireError(tagLen))
		}
	}
	if number := tag >> 3; number == 0 || number > uint64(protowire.MaxValidNumber) {
		return m.fail(fmt.Errorf("%w: field number out of range", errStrict))
	}

	b = b[tagLen:]
	var n int // The size of the field without its tag, or a negative protowire error code.
	switch wireType := tag & 7; {
	case wireType == wireFixed64:
		m.value, n = protowire.ConsumeFixed64(b)
	case wireType != wireVarint && wireType != wireBytes:
		n = protowire.ConsumeFieldValue(protowire.Number(tag>>3), protowire.Type(wireType), b)
	case len(b) > 0 && b[0] < 0x80: // Saves a call for the usual one-byte varint.
		m.value, n = uint64(b[0]), 1
	default:
		m.value, n = protowire.ConsumeVarint(b)
	}
	if n < 0 {
		return m.fail(wireError(n))
	}
	if tag&7 == wireBytes {
		if m.value > uint64(len(b)-n) {
			return m.fail(errTruncated)
		}
		n += int(m.value)
	}
	m.tag = tag
	m.end += tagLen + n
	return true
}

// bytes returns the value of a length-delimited field. Its capacity still extends to the end of the request body, which
// Cursor.offset relies on.
func (m *message) bytes() []byte { return m.b[m.end-int(m.value) : m.end] }

// float returns the value of a fixed64 field as a double.
func (m *message) float() float64 { return math.Float64frombits(m.value) }

// skip handles a field whose tag the caller does not expect. That is an error only if its number is a known one.
func (m *message) skip(name string, known ...uint64) {
	if slices.Contains(known, m.tag>>3) {
		m.fail(fmt.Errorf("wrong wire type %d for field %d of %s", m.tag&7, m.tag>>3, name))
	}
}

// fail ends the iteration with an error about the current field. It always returns false.
func (m *message) fail(err error) bool {
	m.err = err
	m.end = len(m.b)
	return false
}
