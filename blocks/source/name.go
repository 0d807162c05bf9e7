package source

import (
	"cmp"
	"encoding/binary"
	"strings"
	"sync/atomic"
	"unsafe"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/series"
)

// Name identifies a series by its metric name and its other labels. It is immutable and safe for concurrent use.
type Name struct {
	Metric string // Empty if the series has no metric name.
	Set    *LabelSet
}

// LabelSet holds the labels of a series other than its metric name. An exporter usually gives many metrics the same
// labels, so their series can share one.
type LabelSet struct {
	key        SetKey
	identified atomic.Pointer[identified] // The last results of Identifier.identify.
}

// LabelSetBytes approximates the heap size of a LabelSet and its entry in a cache, excluding the encoded labels.
const LabelSetBytes = 200

// SetKey is a map key that is equal for equal label sets.
type SetKey struct {
	before, after string // The labels that sort before and after __name__, as series.LabelBytes.
}

// Len returns the size of the encoded labels in bytes.
func (k SetKey) Len() int { return len(k.before) + len(k.after) }

// BeforeName returns the encoded labels that sort before __name__.
func (k SetKey) BeforeName() string { return k.before }

// Compare orders label sets as labels.Compare orders their series of one metric.
func (k SetKey) Compare(o SetKey) int {
	order, longer := compareLabels(k.before, o.before)
	if order != 0 {
		return order
	}
	if longer != 0 {
		return -longer // The shorter one continues with __name__, which sorts after the other's label.
	}
	order, longer = compareLabels(k.after, o.after)
	return cmp.Or(order, longer)
}

// compareLabels compares encoded labels until either list ends. If they are equal so far, it compares their lengths.
func compareLabels(a, b string) (order, longer int) {
	for a != "" && b != "" {
		var x, y labels.Label
		x.Name, x.Value, a = nextLabel(a)
		y.Name, y.Value, b = nextLabel(b)
		if x != y {
			return cmp.Or(strings.Compare(x.Name, y.Name), strings.Compare(x.Value, y.Value)), 0
		}
	}
	return 0, cmp.Compare(len(a), len(b))
}

// NewLabelSet returns a label set with a copy of key.
func NewLabelSet(key SetKey) LabelSet {
	var b strings.Builder // One allocation for both parts.
	b.Grow(key.Len())
	b.WriteString(key.before)
	b.WriteString(key.after)
	encoded := b.String()
	return LabelSet{key: SetKey{before: encoded[:len(key.before)], after: encoded[len(key.before):]}}
}

// Key returns the set's map key.
func (s *LabelSet) Key() SetKey { return s.key }

// ParseName returns the name that b encodes. b must be canonical. The result refers to it, so it must not change.
func ParseName(b series.LabelBytes) Name {
	metric, key := Split(b)
	return Name{Metric: metric, Set: &LabelSet{key: key}}
}

// Split is like ParseName, but does not allocate. The results are valid only while b is unchanged.
func Split(b series.LabelBytes) (metric string, key SetKey) {
	all := unsafe.String(unsafe.SliceData(b), len(b))
	for rest := all; rest != ""; {
		name, value, next := nextLabel(rest)
		if name >= model.MetricNameLabel {
			before := all[:len(all)-len(rest)]
			if name == model.MetricNameLabel {
				return value, SetKey{before: before, after: next}
			}
			return "", SetKey{before: before, after: rest}
		}
		rest = next
	}
	return "", SetKey{before: all}
}

// nextLabel is series.LabelBytes.Next for a non-empty string that is known to be well-formed.
// A label is a protobuf message with two strings, in which each tag takes one byte and each length is a varint:
//
//	tag length  tag length name  tag length value
func nextLabel(s string) (name, value, rest string) {
	if s[1] < 0x80 { // All three lengths take one byte.
		end := 2 + int(s[1])
		nameEnd := 4 + int(s[3])
		return s[4:nameEnd], s[nameEnd+2 : end], s[end:]
	}
	pair, rest := nextField(s)
	name, pair = nextField(pair)
	value, _ = nextField(pair)
	return name, value, rest
}

// nextField splits off a field that consists of a tag, a length and its content.
func nextField(s string) (content, rest string) {
	n, width := binary.Uvarint(unsafe.Slice(unsafe.StringData(s), len(s))[1:])
	return s[1+width:][:n], s[1+width+int(n):]
}

// Get returns the value of a label, which may be __name__, or "" if the series lacks it.
func (n Name) Get(label string) string {
	if label == model.MetricNameLabel {
		return n.Metric
	}
	rest := n.Set.key.after
	if label < model.MetricNameLabel {
		rest = n.Set.key.before
	}
	for rest != "" {
		name, value, next := nextLabel(rest)
		if name == label {
			return value
		}
		if label == "" || name[0] > label[0] {
			break // The names are sorted, so the label cannot follow.
		}
		rest = next
	}
	return ""
}

// Append appends the labels to dst, sorted by name.
func (s *LabelSet) Append(dst []labels.Label) []labels.Label {
	return appendDecoded(appendDecoded(dst, s.key.before), s.key.after)
}

func appendDecoded(dst []labels.Label, encoded string) []labels.Label {
	for encoded != "" {
		var l labels.Label
		l.Name, l.Value, encoded = nextLabel(encoded)
		dst = append(dst, l)
	}
	return dst
}

// AppendLabelBytes appends the labels to dst, encoded as series.LabelBytes.
func (n Name) AppendLabelBytes(dst []byte) []byte {
	dst = append(dst, n.Set.key.before...)
	if n.Metric != "" {
		dst = series.AppendLabel(dst, model.MetricNameLabel, n.Metric)
	}
	return append(dst, n.Set.key.after...)
}

// LabelsBuilder builds label sets that share a symbol table, whereas labels.New allocates one for each, at the cost of
// building 20 sets. The zero value is ready to use, and has no table yet. It is not safe for concurrent use.
//
// Requests must not share a table. With Prometheus' dedupelabels tag, a labels.Builder writes to the table of the set
// that it modifies, and reads part of it without the lock. So the engine's label_replace would race with a request that
// makes the table grow.
type LabelsBuilder struct {
	scratch *labels.ScratchBuilder
}

// Build converts labels that are sorted by name.
func (b *LabelsBuilder) Build(list []labels.Label) labels.Labels {
	if b.scratch == nil {
		b.scratch = new(labels.NewScratchBuilder(len(list)))
	}
	b.scratch.Reset()
	for _, l := range list {
		b.scratch.Add(l.Name, l.Value)
	}
	return b.scratch.Labels()
}
