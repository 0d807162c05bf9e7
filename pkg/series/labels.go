package series

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"
	"unsafe"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"google.golang.org/protobuf/encoding/protowire"
)

// LabelBytes is a label set encoded as the label fields of a remote write 1.0 TimeSeries message. This encoding lets
// the write path use the labels of a well-formed request in place, without copying them.
//
//	label      = 0x0a len(pair) pair
//	pair       = 0x0a len(name) name  0x12 len(value) value
//	LabelBytes = label*
//
// Lengths are unsigned varints. A LabelBytes must be canonical: names are unique and sorted bytewise, no name or value
// is empty, and varints are minimal. Two canonical values identify the same series if and only if they are equal.
//
// __name__ is not always first, because upper-case names such as DCGM's UUID and Hostname sort before it.
type LabelBytes []byte

const (
	tagLabel = 0x0a // TimeSeries.labels, field 1, length-delimited
	tagName  = 0x0a // Label.name, field 1, length-delimited
	tagValue = 0x12 // Label.value, field 2, length-delimited
)

// shortLabelOverhead is the size of a label's three tags and three lengths, if each length takes one byte.
const shortLabelOverhead = 6

// AppendLabel appends one encoded label to dst. The caller must append labels in order of name.
func AppendLabel[T string | []byte](dst []byte, name, value T) []byte {
	dst = append(dst, tagLabel)
	dst = binary.AppendUvarint(dst, uint64(pairLen(len(name), len(value))))
	dst = append(dst, tagName)
	dst = binary.AppendUvarint(dst, uint64(len(name)))
	dst = append(dst, name...)
	dst = append(dst, tagValue)
	dst = binary.AppendUvarint(dst, uint64(len(value)))
	return append(dst, value...)
}

// FromStrings encodes name-value pairs. Names must be unique but need not be sorted, and empty values are dropped. It
// is about 30 times faster than going through labels.FromStrings, which allocates a symbol table per label set.
func FromStrings(pairs ...string) (b LabelBytes) {
	byName := func(x, y []string) int { return strings.Compare(x[0], y[0]) }
	for _, pair := range slices.SortedFunc(slices.Chunk(pairs, 2), byName) {
		name, value := pair[0], pair[1]
		if value != "" {
			b = AppendLabel(b, name, value)
		}
	}
	return b
}

// AppendLabels appends the encoding of ls to dst. Labels with empty values are dropped.
func AppendLabels(dst []byte, ls labels.Labels) []byte {
	ls.Range(func(l labels.Label) {
		if l.Value != "" {
			dst = AppendLabel(dst, l.Name, l.Value)
		}
	})
	return dst
}

// Next returns the first label and the remaining ones. ok is false if b is empty or malformed.
func (b LabelBytes) Next() (name, value []byte, rest LabelBytes, ok bool) {
	// Fast path for the usual case, in which each length takes one byte:
	//
	//	0         1          2        3          4     nameEnd   nameEnd+1   valueStart
	//	tagLabel  len(pair)  tagName  len(name)  name  tagValue  len(value)  value
	if len(b) >= shortLabelOverhead && b[0] == tagLabel && b[1] < 0x80 && b[2] == tagName {
		end := 2 + int(b[1])
		nameEnd := 4 + int(b[3])
		valueStart := nameEnd + 2
		if end <= len(b) && valueStart <= end && b[nameEnd] == tagValue && valueStart+int(b[nameEnd+1]) == end {
			return b[4:nameEnd:nameEnd], b[valueStart:end:end], b[end:], true
		}
	}

	pair, rest, ok := readField(b, tagLabel)
	if !ok {
		return nil, nil, nil, false
	}
	name, pair, ok = readField(pair, tagName)
	if !ok {
		return nil, nil, nil, false
	}
	value, pair, ok = readField(pair, tagValue)
	if !ok || len(pair) != 0 {
		return nil, nil, nil, false
	}
	return name, value, rest, true
}

// Validate returns an error if b is not canonical. Use it on labels received from another process.
func (b LabelBytes) Validate() error {
	if len(b) == 0 {
		return errors.New("empty label set")
	}
	var prev []byte
	for rest := b; len(rest) > 0; {
		name, value, next, ok := rest.Next()
		size := len(rest) - len(next)
		isShort := size == shortLabelOverhead+len(name)+len(value) // One-byte lengths are always minimal.
		switch {
		case !ok:
			return fmt.Errorf("malformed label: cannot decode the last %d bytes of the encoded label set", len(rest))
		case len(name) == 0 || len(value) == 0:
			return fmt.Errorf("label %q has an empty name or value", name)
		case bytes.Compare(prev, name) >= 0:
			return fmt.Errorf("label %q is duplicate or out of order after %q", name, prev)
		case !isShort && size != labelLen(len(name), len(value)):
			return fmt.Errorf("label %q has a non-minimal length encoding", name)
		}
		prev = name
		rest = next
	}
	return nil
}

// labelLen returns the canonical encoded size of a label, given the lengths of its name and value.
func labelLen(name, value int) int {
	pair := pairLen(name, value)
	return 1 + uvarintLen(pair) + pair
}

func pairLen(name, value int) int { return 2 + uvarintLen(name) + name + uvarintLen(value) + value }

// Get returns the value of the named label, or nil if it is absent.
func (b LabelBytes) Get(name string) []byte {
	for {
		n, v, rest, ok := b.Next()
		if !ok {
			return nil
		}
		if string(n) == name {
			return v
		}
		b = rest
	}
}

// Labels decodes b. The result does not alias b.
func (b LabelBytes) Labels(builder *labels.ScratchBuilder) labels.Labels {
	builder.Reset()
	builder.SetUnsafeAdd(true) // Makes the builder copy the strings it retains.
	for {
		n, v, rest, ok := b.Next()
		if !ok {
			return builder.Labels()
		}
		builder.Add(yoloString(n), yoloString(v))
		b = rest
	}
}

// yoloString converts b without copying. The result is valid only while b is unmodified.
func yoloString(b []byte) string { return unsafe.String(unsafe.SliceData(b), len(b)) }

// Limits of String, in bytes.
const (
	maxStringLen      = 400 // Further labels are omitted.
	maxShownMetricLen = 120 // A longer metric name is truncated.
	maxShownLabelLen  = 80  // A longer label name or value is truncated.
)

// String formats the series for error messages. The result is valid UTF-8 and at most a few hundred bytes long. b need
// not be canonical: formatting stops at the first malformed label.
func (b LabelBytes) String() string {
	var dst []byte
	if name := b.Get(model.MetricNameLabel); name != nil {
		dst = appendQuotedOrBare(dst, name, maxShownMetricLen)
	}
	dst = append(dst, '{')
	first := true
	for {
		n, v, rest, ok := b.Next()
		if !ok {
			break
		}
		b = rest
		if string(n) == model.MetricNameLabel {
			continue
		}
		if !first {
			dst = append(dst, ", "...)
		}
		first = false
		if len(dst) > maxStringLen {
			dst = append(dst, "..."...)
			break
		}
		dst = appendQuotedOrBare(dst, n, maxShownLabelLen)
		dst = append(dst, '=')
		dst = appendQuoted(dst, v, maxShownLabelLen)
	}
	return string(append(dst, '}'))
}

// appendQuotedOrBare appends name, quoting it unless it is a legacy metric name of at most limit bytes.
func appendQuotedOrBare(dst, name []byte, limit int) []byte {
	if len(name) <= limit && model.LegacyValidation.IsValidMetricName(string(name)) {
		return append(dst, name...)
	}
	return appendQuoted(dst, name, limit)
}

func appendQuoted(dst, s []byte, limit int) []byte {
	if len(s) <= limit {
		return strconv.AppendQuote(dst, string(s))
	}
	for limit > 0 && !utf8.RuneStart(s[limit]) {
		limit--
	}
	return append(strconv.AppendQuote(dst, string(s[:limit])), "..."...)
}

// readField reads one length-delimited protobuf field with the given one-byte tag.
func readField(b []byte, tag byte) (content, rest []byte, ok bool) {
	if len(b) == 0 || b[0] != tag {
		return nil, nil, false
	}
	content, n := protowire.ConsumeBytes(b[1:])
	if n < 0 {
		return nil, nil, false
	}
	return slices.Clip(content), b[1+n:], true
}

func uvarintLen(n int) int { return protowire.SizeVarint(uint64(n)) }
