package stream

import (
	"slices"
	"strings"
	"unsafe"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
)

// LabelTable holds stored label sets, one per row. It is safe for concurrent use. If labels cannot be loaded, it
// returns none and the scan that it belongs to fails.
type LabelTable interface {
	// Get returns the value of a label other than the metric name, or "".
	Get(row uint32, name string) string
	// Append appends the labels other than the metric name, sorted by name.
	Append(dst []labels.Label, row uint32) []labels.Label
}

// Labels is an immutable label set that is built only on demand. Most series are aggregated after a look at one or two
// of their labels, which is far cheaper than constructing a labels.Labels. The zero value is the empty set.
type Labels struct {
	Name  string     // metric name
	Table LabelTable // may be nil
	Row   uint32
	edits []labels.Label // override Table; sorted by name; an empty value deletes the label
}

// FromLabels converts ls.
func FromLabels(ls labels.Labels) Labels {
	list := make([]labels.Label, 0, ls.Len())
	ls.Range(func(l labels.Label) { list = append(list, l) })
	return Labels{}.With(list)
}

// Get returns the value of a label, or "".
func (l *Labels) Get(name string) string {
	if name == model.MetricNameLabel {
		return l.Name
	}
	for i := range l.edits {
		if l.edits[i].Name == name {
			return l.edits[i].Value
		}
	}
	if l.Table == nil {
		return ""
	}
	return l.Table.Get(l.Row, name)
}

// EditBytes returns the memory of the labels that l holds itself, excluding their strings.
func (l *Labels) EditBytes() int { return len(l.edits) * int(unsafe.Sizeof(labels.Label{})) }

// With returns l with the given labels set, or deleted if their value is empty. edits must be sorted by name, and must
// not be modified afterward.
func (l Labels) With(edits []labels.Label) Labels {
	isName := func(e labels.Label) bool { return e.Name == model.MetricNameLabel }
	if i := slices.IndexFunc(edits, isName); i >= 0 {
		l.Name = edits[i].Value
		edits = slices.Concat(edits[:i], edits[i+1:])
	}
	switch {
	case len(l.edits) == 0:
		l.edits = edits
	case len(edits) > 0:
		// Other label sets may share the existing edits, so modify a copy.
		l.edits = append(make([]labels.Label, 0, len(l.edits)+len(edits)), l.edits...)
		for _, e := range edits {
			if i, found := search(l.edits, e.Name); found {
				l.edits[i] = e
			} else {
				l.edits = slices.Insert(l.edits, i, e)
			}
		}
	}
	return l
}

// List returns all labels, sorted by name. It reuses buf.
func (l *Labels) List(buf []labels.Label) []labels.Label {
	buf = buf[:0]
	if l.Table != nil {
		buf = l.Table.Append(buf, l.Row)
	}
	for _, e := range l.edits {
		buf = Set(buf, e)
	}
	return Set(buf, labels.Label{Name: model.MetricNameLabel, Value: l.Name})
}

// Range calls f with each label, in the order of their names.
func (l *Labels) Range(f func(labels.Label)) {
	for _, label := range l.List(make([]labels.Label, 0, 32)) {
		f(label)
	}
}

// Set sets a label in a sorted list, in place, or deletes it if its value is empty.
func Set(list []labels.Label, l labels.Label) []labels.Label {
	switch i, found := search(list, l.Name); {
	case found && l.Value == "":
		return slices.Delete(list, i, i+1)
	case found:
		list[i] = l
	case l.Value != "":
		return slices.Insert(list, i, l)
	}
	return list
}

func search(list []labels.Label, name string) (int, bool) {
	return slices.BinarySearchFunc(list, name, func(l labels.Label, name string) int {
		return strings.Compare(l.Name, name)
	})
}

// Compare orders sorted lists of labels as labels.Compare does.
func Compare(a, b []labels.Label) int {
	return slices.CompareFunc(a, b, func(x, y labels.Label) int {
		if x.Name != y.Name {
			return strings.Compare(x.Name, y.Name)
		}
		return strings.Compare(x.Value, y.Value)
	})
}
