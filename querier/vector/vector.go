// Package vector defines what flows between vectorized operators: the values of many series, one step at a time.
//
// The series of an operand are the rows of a Table, which is fixed for up to a day of steps. Whatever depends on
// labels, such as the group of each row, is therefore computed once for all of those steps, and from label columns
// instead of label sets. See docs/design/downsampling.md.
package vector

import (
	"math/bits"
	"slices"

	"github.com/cespare/xxhash/v2"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/invariants"
)

// Vector holds the samples at one step, in any order: Values[i] belongs to row Rows[i] of a Table.
type Vector struct {
	Rows   []uint32
	Values []float64
}

// Truncate returns the first n samples of v.
func (v Vector) Truncate(n int) Vector { return Vector{Rows: v.Rows[:n], Values: v.Values[:n]} }

// Operand is the value of an expression at some steps.
//
// INVARIANT: No two samples of a step have the same labels, even apart from the metric name. Dropping the name thus
// never causes a conflict. Operators that could break this by overwriting labels call exec's requireUniqueVectors.
type Operand struct {
	*Table
	// At returns the samples at a step. The caller may modify them until the next call, and asks
	// for each step at most once.
	At func(step int) (Vector, error)
}

// Column holds one label of all rows, as a dictionary. For three rows with the values "a", "b" and "a", Values could be
// ["a", "b"] and Index [0, 1, 0]. Values may have duplicates, and has "" for rows without the label.
type Column struct {
	Values []string
	Index  []uint32 // into Values, by row; nil if all rows have Values[0]
}

// StringBytes is the size of an element of Column.Values, without the bytes that it refers to.
const StringBytes = 16

// indexBytes is the size of an element of Column.Index.
const indexBytes = 4

// Constant returns a column in which all rows have one value.
func Constant(value string) Column { return Column{Values: []string{value}} }

func (c Column) index(row uint32) uint32 {
	if c.Index == nil {
		return 0
	}
	return c.Index[row]
}

// Value returns the value of a row.
func (c Column) Value(row uint32) string { return c.Values[c.index(row)] }

// Table holds the labels of series, one per row. Several rows may have the same labels. It loads each column on first
// use, and is not safe for concurrent use. If a column cannot be loaded, its methods panic with the error.
//
// A Table implements stream.LabelTable.
type Table struct {
	Len   int
	Names []string // of all labels that a row may have, including the metric name; sorted
	Load  func(name string) Column
	// Reserve accounts for the memory of a column before it is built. It panics with an error if the query is canceled
	// or exceeds its limit. A table that is derived from another inherits it.
	Reserve func(bytes int)

	// Scheme, if not empty, promises that IDs returns a small number for each row that stands for all of its labels but
	// the metric name. Tables with equal schemes agree on the numbers, so they can be matched without loading a column.
	Scheme string
	IDs    func() []uint32

	columns map[string]Column
}

// Has reports whether a row may have the label.
func (t *Table) Has(name string) bool {
	_, ok := slices.BinarySearch(t.Names, name)
	return ok
}

// Column returns a label's column, which the caller must not modify.
func (t *Table) Column(name string) Column {
	c, ok := t.columns[name]
	if ok {
		return c
	}
	c = Constant("")
	if t.Has(name) {
		c = t.Load(name)
	}
	if t.columns == nil {
		t.columns = map[string]Column{}
	}
	t.columns[name] = c
	return c
}

// Get returns the value of a label, or "".
func (t *Table) Get(row uint32, name string) string { return t.Column(name).Value(row) }

// Append appends the labels of a row other than the metric name, sorted by name.
func (t *Table) Append(dst []labels.Label, row uint32) []labels.Label {
	for _, name := range t.Names {
		if value := t.Get(row, name); value != "" && name != model.MetricNameLabel {
			dst = append(dst, labels.Label{Name: name, Value: value})
		}
	}
	return dst
}

// namesWhere returns the names that keep accepts.
func (t *Table) namesWhere(keep func(name string) bool) []string {
	return slices.DeleteFunc(slices.Clone(t.Names), func(name string) bool { return !keep(name) })
}

// keepsIDs reports whether keep accepts all labels but perhaps the metric name, so that the rows' IDs remain valid.
func (t *Table) keepsIDs(keep func(name string) bool) bool {
	drops := func(name string) bool { return name != model.MetricNameLabel && !keep(name) }
	return t.Scheme != "" && !slices.ContainsFunc(t.Names, drops)
}

// Keep returns the same rows with only the labels that keep accepts.
func (t *Table) Keep(keep func(name string) bool) *Table {
	out := &Table{Len: t.Len, Names: t.namesWhere(keep), Load: t.Column, Reserve: t.Reserve}
	if t.keepsIDs(keep) {
		out.Scheme = t.Scheme
		out.IDs = t.IDs
	}
	return out
}

// WithoutName returns the same rows without the metric name.
func (t *Table) WithoutName() *Table {
	return t.Keep(func(name string) bool { return name != model.MetricNameLabel })
}

// With returns the same rows with the sorted labels set to the columns that load returns.
func (t *Table) With(names []string, load func(name string) Column) *Table {
	return &Table{Len: t.Len, Names: source.Union(t.Names, names), Reserve: t.Reserve, Load: func(name string) Column {
		if slices.Contains(names, name) {
			return load(name)
		}
		return t.Column(name)
	}}
}

// Choose returns a column that has, for each row, what choose returns for its values of two labels. That must be one of
// those values, or "".
func (t *Table) Choose(names [2]string, choose func(values [2]string) string) Column {
	a := t.Column(names[0])
	b := t.Column(names[1])
	t.Reserve(indexBytes*t.Len + StringBytes*(len(a.Values)+len(b.Values)))
	// The dictionary starts with "", so a row that matches neither case below has no value.
	c := Column{Values: slices.Concat([]string{""}, a.Values, b.Values), Index: make([]uint32, t.Len)}
	for row := range uint32(t.Len) {
		switch choose([2]string{a.Value(row), b.Value(row)}) {
		case a.Value(row):
			c.Index[row] = 1 + a.index(row)
		case b.Value(row):
			c.Index[row] = 1 + uint32(len(a.Values)) + b.index(row)
		}
	}
	return c
}

// Gather returns a table of the given rows of t.
func (t *Table) Gather(rows []uint32) *Table {
	return &Table{Len: len(rows), Names: t.Names, Reserve: t.Reserve, Load: func(name string) Column {
		c := t.Column(name)
		if c.Index == nil {
			return c
		}
		t.Reserve(indexBytes * len(rows))
		index := make([]uint32, len(rows))
		for i, row := range rows {
			index[i] = c.Index[row]
		}
		return Column{Values: c.Values, Index: index}
	}}
}

// Concat returns the rows of a followed by those of b.
func Concat(a, b *Table) *Table {
	out := &Table{Len: a.Len + b.Len, Names: source.Union(a.Names, b.Names), Reserve: a.Reserve}
	out.Load = func(name string) Column {
		out.Reserve(indexBytes*out.Len + StringBytes*(len(a.Column(name).Values)+len(b.Column(name).Values)))
		c := Column{Index: make([]uint32, 0, out.Len)}
		for _, t := range []*Table{a, b} {
			part := t.Column(name)
			first := uint32(len(c.Values))
			c.Values = append(c.Values, part.Values...)
			for row := range uint32(t.Len) {
				c.Index = append(c.Index, first+part.index(row))
			}
		}
		return c
	}
	if a.Scheme != "" && a.Scheme == b.Scheme {
		out.Scheme = a.Scheme
		out.IDs = func() []uint32 { return slices.Concat(a.IDs(), b.IDs()) }
	}
	return out
}

// Groups assigns rows to groups, which are numbered from 0 to Len-1. Some numbers may be unused.
//
// INVARIANT: Len is at most twice the number of rows, because operators reserve memory by row.
type Groups struct {
	Len int
	Of  [][]uint32 // by table and row; must not be modified
}

func (g Groups) checkLen() {
	rows := 0
	for _, groups := range g.Of {
		rows += len(groups)
	}
	if g.Len > 2*rows {
		invariants.Failf("%d groups for %d rows", g.Len, rows)
	}
}

// GroupBy gives two rows of any of the tables the same group if they agree on the labels that keep accepts. It ignores
// the metric name. Like the operators on streams, it assumes that hashes of 64 bits do not collide within a query.
func GroupBy(keep func(name string) bool, tables ...*Table) (g Groups) {
	needsLabels := func(t *Table) bool { return t.Scheme != tables[0].Scheme || !t.keepsIDs(keep) }
	if !slices.ContainsFunc(tables, needsLabels) {
		g = groupByID(tables)
		if invariants.Enabled {
			g.checkLen()
		}
		return g
	}

	numbers := newNumbering()
	for i, t := range tables {
		var groups []uint32
		// Where possible, a later table reuses the groups of the first, which saves loading and hashing its columns.
		if i > 0 {
			groups = tables[0].translate(g.Of[0], t)
		}
		if groups == nil {
			groups = numbers.numberRows(t, t.WithoutName().namesWhere(keep))
		}
		g.Of = append(g.Of, groups)
	}
	g.Len = len(numbers.keys)
	return g
}

// groupByID uses the IDs as groups. It renumbers them if they are so sparse that they break the invariant of Groups.
func groupByID(tables []*Table) (g Groups) {
	rows := 0
	for _, t := range tables {
		ids := t.IDs()
		g.Of = append(g.Of, ids)
		rows += len(ids)
		if len(ids) > 0 {
			g.Len = max(g.Len, int(slices.Max(ids))+1)
		}
	}
	if g.Len <= 2*rows {
		return g
	}

	numbers := newNumbering()
	numbers.maxKeys = rows
	for i, ids := range g.Of {
		keys := make([]uint64, len(ids))
		for row, id := range ids {
			// Multiplying by an odd number is a bijection. The rotation moves the well-mixed high bits to where
			// numbering.find takes its slot from.
			keys[row] = bits.RotateLeft64(uint64(id)*0x9e3779b97f4a7c15, 32) // Fibonacci hashing, which never collides.
		}
		g.Of[i] = make([]uint32, len(ids))
		numbers.number(g.Of[i], keys)
	}
	g.Len = len(numbers.keys)
	return g
}

// translate takes a number for each row of t, and returns for each row of other the number of t's row with the same ID.
// It returns nil unless t has all of other's IDs, as is common for two metrics of one exporter.
func (t *Table) translate(numbers []uint32, other *Table) []uint32 {
	if t.Scheme == "" || t.Scheme != other.Scheme || t.Len == 0 {
		return nil
	}
	ids := t.IDs()
	byID := make([]uint32, slices.Max(ids)+1) // 1 plus the number
	for row, id := range ids {
		byID[id] = numbers[row] + 1
	}

	translated := make([]uint32, other.Len)
	for row, id := range other.IDs() {
		if int(id) >= len(byID) || byID[id] == 0 {
			return nil
		}
		translated[row] = byID[id] - 1
	}
	return translated
}

// hashes returns the hash of each value of a label, together with its name. It is 0 for a missing label.
func (t *Table) hashes(name string) []uint64 {
	t.Reserve(0) // Checks for cancellation.
	values := t.Column(name).Values
	buf := append([]byte(name), 0xff)
	hashes := make([]uint64, len(values))
	for i, value := range values {
		if value != "" {
			buf = append(buf[:len(name)+1], value...)
			hashes[i] = xxhash.Sum64(buf)
		}
	}
	return hashes
}

// Representatives returns a row of the first table for each group. It is 0 for a group that has none.
func (g Groups) Representatives() []uint32 {
	rows := make([]uint32, g.Len)
	for row, group := range g.Of[0] {
		rows[group] = uint32(row)
	}
	return rows
}

// numbering assigns 0, 1, 2, ... to hashes in the order in which they first occur. With a Go map, and without
// Table.translate, a join by pod and GPU over 100,000 GPUs took 1.7 times the CPU.
type numbering struct {
	keys    []uint64 // by number
	slots   []uint32 // a hash table with linear probing, of 1 plus a number; its length is a power of two
	maxKeys int      // limits how much room is made in advance
}

func newNumbering() *numbering { return &numbering{slots: make([]uint32, 1<<10)} }

// numberRows returns the number of each row's key, which is the sum of the hashes of the named labels.
func (n *numbering) numberRows(t *Table, names []string) []uint32 {
	columns := make([]Column, len(names))
	hashes := make([][]uint64, len(names))
	combinations := 1 // An upper bound on the distinct keys of t.
	for i, name := range names {
		columns[i] = t.Column(name)
		hashes[i] = t.hashes(name)
		combinations = min(t.Len, combinations*len(hashes[i]))
	}
	n.maxKeys = len(n.keys) + combinations

	numbers := make([]uint32, t.Len)
	var batch [1024]uint64 // Stays in the CPU's cache.
	for first := 0; first < t.Len; first += len(batch) {
		keys := batch[:min(len(batch), t.Len-first)]
		clear(keys)
		for i, c := range columns {
			c.addHashes(keys, first, hashes[i])
		}
		n.number(numbers[first:], keys)
	}
	return numbers
}

// addHashes adds the hash of each row's value to keys, which starts at row first.
func (c Column) addHashes(keys []uint64, first int, hashes []uint64) {
	for i := range keys {
		keys[i] += hashes[c.index(uint32(first+i))]
	}
}

// number sets dst to the numbers of keys.
func (n *numbering) number(dst []uint32, keys []uint64) {
	for i, key := range keys {
		if slot := *n.find(key); slot > 0 {
			dst[i] = slot - 1
		} else {
			dst[i] = n.add(key)
		}
	}
}

// add returns the number of a new key.
func (n *numbering) add(key uint64) uint32 {
	n.keys = append(n.keys, key)
	*n.find(key) = uint32(len(n.keys))
	if 2*len(n.keys) > len(n.slots) {
		capacity := min(16*len(n.keys), max(n.maxKeys, len(n.keys))) // Large steps save rehashing.
		// This is the smallest power of two that capacity keys fill at most halfway, so find always meets a free slot.
		n.slots = make([]uint32, 1<<bits.Len(uint(2*capacity-1)))
		n.keys = slices.Grow(n.keys, capacity-len(n.keys))
		for i, key := range n.keys {
			*n.find(key) = uint32(i) + 1
		}
	}
	return uint32(len(n.keys)) - 1
}

// find returns the slot that has a key, or else the empty one where it belongs.
func (n *numbering) find(key uint64) *uint32 {
	for i := key; ; i++ {
		slot := &n.slots[i&uint64(len(n.slots)-1)]
		if *slot == 0 || n.keys[*slot-1] == key {
			return slot
		}
	}
}
