package remotewrite

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"
)

// Protobuf wire types. Groups are deprecated but may still appear in unknown fields.
const (
	wireVarint   = 0
	wireFixed64  = 1
	wireBytes    = 2
	wireGroup    = 3
	wireEndGroup = 4
	wireFixed32  = 5
)

const maxFieldNumber = 1<<29 - 1

var (
	errTruncated = errors.New("truncated field")
	errGroupEnd  = errors.New("unmatched end of group")
	errWireType  = errors.New("unknown wire type")

	// errStrict marks input that violates the protobuf specification but that some decoders accept.
	errStrict      = errors.New("invalid protobuf")
	errOverflow    = fmt.Errorf("%w: varint overflows 64 bits", errStrict)
	errFieldNumber = fmt.Errorf("%w: field number out of range", errStrict)
)

// uvarint reads a varint at b[i:] and returns the index after it. The index is negative on error; see varintError.
func uvarint(b []byte, i int) (uint64, int) {
	if i < len(b) && b[i] < 0x80 {
		return uint64(b[i]), i + 1
	}
	return longUvarint(b, i)
}

func longUvarint(b []byte, i int) (uint64, int) {
	v, w := binary.Uvarint(b[min(i, len(b)):])
	if w <= 0 {
		return 0, w - 1 // -1 means truncated, and less than -1 means overflow.
	}
	return v, i + w
}

// varintError converts a negative index returned by uvarint, bytesField or fixed64 to an error.
func varintError(i int) error {
	if i == -1 {
		return errTruncated
	}
	return errOverflow
}

// bytesField reads a length-delimited value at b[i:]. The content's capacity still extends to the end of the request
// body, which Cursor.offset relies on.
func bytesField(b []byte, i int) (content []byte, next int) {
	n, j := uvarint(b, i)
	if j < 0 {
		return nil, j
	}
	if n > uint64(len(b)-j) {
		return nil, -1
	}
	return b[j : j+int(n)], j + int(n)
}

// fixed64 reads eight bytes at b[i:] as a double.
func fixed64(b []byte, i int) (float64, int) {
	if len(b)-i < 8 {
		return 0, -1
	}
	return math.Float64frombits(binary.LittleEndian.Uint64(b[i:])), i + 8
}

// skipField skips the value of an unknown field, which starts at b[i]. Nested groups are skipped without recursion.
func skipField(b []byte, i int, tag uint64) (next int, err error) {
	depth := 0
	for {
		switch tag & 7 {
		case wireVarint:
			_, i = uvarint(b, i)
		case wireFixed64:
			i = skipBytes(b, i, 8)
		case wireFixed32:
			i = skipBytes(b, i, 4)
		case wireBytes:
			_, i = bytesField(b, i)
		case wireGroup:
			depth++
		case wireEndGroup:
			if depth == 0 {
				return 0, errGroupEnd
			}
			depth--
		default:
			return 0, errWireType
		}
		if i < 0 {
			return 0, varintError(i)
		}
		if depth == 0 {
			return i, nil
		}
		if tag, i = uvarint(b, i); i < 0 {
			return 0, varintError(i)
		}
		if err := checkTag(tag); err != nil {
			return 0, err
		}
	}
}

func skipBytes(b []byte, i, n int) int {
	if len(b)-i < n {
		return -1
	}
	return i + n
}

func checkTag(tag uint64) error {
	if n := tag >> 3; n == 0 || n > maxFieldNumber {
		return errFieldNumber
	}
	return nil
}

// wireTypeError returns the error for a known field with the wrong wire type.
func wireTypeError(message string, tag uint64) error {
	return fmt.Errorf("wrong wire type %d for field %d of %s", tag&7, tag>>3, message)
}
