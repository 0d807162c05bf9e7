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
}

// minSeriesPerValue keeps a dictionary small beside its column. It admits the name of a node, but not the ID of a GPU.
const minSeriesPerValue = 8

func newDictionary(l *list, label string) *dictionary {
	d := &dictionary{label: strings.Clone(label)}
	codes := make([]uint16, l.order.Len())
	maxValues := min(max(1, len(codes)/minSeriesPerValue), math.MaxUint16)
	var values []string
	known := map[string]uint16{}
	for i := range codes {
		value := l.name(uint32(i)).Get(label)
		code, isKnown := known[value]
		if !isKnown {
			if len(values) == maxValues {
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
	return d
}

func (d *dictionary) size() int64 {
	const dictionaryBytes, valueBytes, codeBytes = 160, 24, 2
	bytes := dictionaryBytes + len(d.label) + codeBytes*len(d.codes)
	for _, value := range d.values {
		bytes += valueBytes + len(value)
	}
	return int64(bytes)
}

func (d *dictionary) get(index uint32) string {
	if d.codes == nil {
		return d.values[0]
	}
	return d.values[d.codes[index]]
}

// dictionary returns the dictionary of a label in a list, or nil if the list is no column or has too many values.
func (c *Cache) dictionary(ctx context.Context, l *list, label string) *dictionary {
	if l.column == nil || ctx.Err() != nil {
		return nil
	}
	l.column.mu.Lock()
	defer l.column.mu.Unlock()
	d := l.column.dictionaries[label]
	if d == nil {
		if d = newDictionary(l, label); !c.grow(l.column, d.size()) {
			return nil
		}
		l.column.dictionaries[d.label] = d
	}
	if d.values == nil {
		return nil
	}
	return d
}

// listFilter applies the matchers of one selector to the series of one list. Without any, it passes all.
type listFilter struct {
	coded  []codedMatcher
	others head.Filter // Those without a dictionary.
}

type codedMatcher struct {
	codes   []uint16
	matches []bool // By code.
}

// newFilter returns false if no series of the list can satisfy the matchers.
func (c *Cache) newFilter(ctx context.Context, l *list, matchers []*labels.Matcher) (f listFilter, mayPass bool) {
	var others []*labels.Matcher
	for _, m := range matchers {
		d := c.dictionary(ctx, l, m.Name)
		if d == nil {
			others = append(others, m)
			continue
		}
		matches := make([]bool, len(d.values))
		for code, value := range d.values {
			matches[code] = m.Matches(value)
		}
		if !slices.Contains(matches, true) {
			return f, false
		}
		if slices.Contains(matches, false) {
			f.coded = append(f.coded, codedMatcher{codes: d.codes, matches: matches})
		}
	}
	f.others = head.NewFilter(others)
	return f, true
}

func (f *listFilter) passesAll() bool { return len(f.coded)+len(f.others) == 0 }

func (f *listFilter) passes(l *list, index uint32) bool {
	for _, m := range f.coded {
		if !m.matches[m.codes[index]] {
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
