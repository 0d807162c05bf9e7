package local

import (
	"context"
	"math"
	"slices"
	"strings"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/ingester/head"
)

// dictionary holds the value that each series of a column has for one label. The label sets of a column are scattered
// over the heap, so looking into each misses the CPU's cache several times. It is immutable.
type dictionary struct {
	label  string
	values []string // Nil if the label has too many.
	codes  []uint16 // For each series, the index of its value. Nil if there is only one value.
	bytes  int
}

// These limits keep the dictionaries of a column within headSeriesBytes.
const (
	maxDictionaries = 16
	// maxValueBytes is what the values may take for each series. It admits the name of a node, but not the ID of a GPU.
	maxValueBytes = 7
)

func newDictionary(l *list, label string) *dictionary {
	const dictionaryBytes, stringBytes, codeBytes = 160, 24, 2
	d := &dictionary{label: strings.Clone(label), bytes: dictionaryBytes + len(label)}
	codes := make([]uint16, l.order.Len())
	var values []string
	known, valueBytes := map[string]uint16{}, 0
	for i := range codes {
		value := l.name(uint32(i)).Get(label)
		code, isKnown := known[value]
		if !isKnown {
			valueBytes += stringBytes + len(value)
			if valueBytes > maxValueBytes*len(codes) || len(values) > math.MaxUint16 {
				return d
			}
			code = uint16(len(values))
			known[value] = code
			values = append(values, strings.Clone(value)) // The value would keep its whole label set alive.
		}
		codes[i] = code
	}
	if d.values = values; len(values) > 1 {
		d.codes = codes
	}
	d.bytes += valueBytes + codeBytes*len(d.codes)
	return d
}

func (d *dictionary) get(index uint32) string {
	if d.codes == nil {
		return d.values[0]
	}
	return d.values[d.codes[index]]
}

// dictionary returns the dictionary of a label in a list. It returns nil if the list is no column, the label has too
// many values, or the column has too many other dictionaries.
func (c *Cache) dictionary(l *list, label string) *dictionary {
	if l.column == nil {
		return nil
	}
	if !l.order.HasLabel(label) {
		return &dictionary{label: label, values: []string{""}}
	}
	l.column.mu.Lock()
	defer l.column.mu.Unlock()
	d := l.column.dictionaries[label]
	if d == nil && len(l.column.dictionaries) < maxDictionaries {
		d = newDictionary(l, label)
		l.column.dictionaries[d.label] = d
		c.grow(l.column, int64(d.bytes))
	}
	if d == nil || d.values == nil {
		return nil
	}
	return d
}

// listFilter applies the matchers of one selector to the series of one list. Without any, it passes all.
type listFilter struct {
	coded  []codeFilter
	others head.Filter // The matchers without a dictionary.
}

// codeFilter applies all matchers of one label.
type codeFilter struct {
	*dictionary
	rejects []bool // By code.
}

// newFilter returns false if no series of the list can satisfy the matchers, or if ctx is done.
func (c *Cache) newFilter(ctx context.Context, l *list, matchers []*labels.Matcher) (f listFilter, mayPass bool) {
	var others []*labels.Matcher
	for _, m := range matchers {
		d := c.dictionary(l, m.Name)
		if d == nil {
			others = append(others, m)
			continue
		}
		i := slices.IndexFunc(f.coded, func(other codeFilter) bool { return other.dictionary == d })
		if i < 0 {
			i, f.coded = len(f.coded), append(f.coded, codeFilter{d, make([]bool, len(d.values))})
		}
		rejects := f.coded[i].rejects
		for code := 0; code < len(rejects) && ctx.Err() == nil; code++ {
			rejects[code] = rejects[code] || !m.Matches(d.values[code])
		}
		if !slices.Contains(rejects, false) || ctx.Err() != nil {
			return f, false
		}
		if !slices.Contains(rejects, true) {
			f.coded = slices.Delete(f.coded, i, i+1)
		}
	}
	f.others = head.NewFilter(others)
	return f, true
}

func (f *listFilter) passesAll() bool { return len(f.coded)+len(f.others) == 0 }

func (f *listFilter) passes(l *list, index uint32) bool {
	for _, c := range f.coded {
		if c.rejects[c.codes[index]] {
			return false
		}
	}
	return len(f.others) == 0 || f.others.Passes(l.name(index))
}

// listFilters passes the series that any of its filters passes.
type listFilters []listFilter

func (all listFilters) passes(l *list, index uint32) bool {
	for i := range all {
		if all[i].passes(l, index) {
			return true
		}
	}
	return false
}
