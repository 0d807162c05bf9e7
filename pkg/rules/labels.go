package rules

import (
	"encoding/json"
	"maps"
	"sync"

	"github.com/prometheus/prometheus/model/labels"
)

// With the build tag dedupelabels, labels.FromMap and JSON decoding give each label set a symbol table of its own,
// which takes 18 kB. Label sets from this file share tables instead. Any one of them keeps its whole table in memory,
// so a table gets no more sets once it has reached either limit.
const (
	maxSharedSymbols = 1000
	maxSharedBytes   = 256 << 10
)

type sharedTable struct {
	symbols *labels.SymbolTable
	bytes   int // An upper bound on the size of the strings.
}

var symbolTables = sync.Pool{New: func() any { return &sharedTable{symbols: labels.NewSymbolTable()} }}

// LabelsFromMap is like labels.FromMap, for one of many label sets, such as those of rules and alerts.
//
// Modify the result with WithLabel or WithoutLabels. A labels.Builder would use its symbol table while another
// goroutine adds to that, which is a data race.
func LabelsFromMap(m map[string]string) labels.Labels {
	table := symbolTables.Get().(*sharedTable)
	b := labels.NewScratchBuilderWithSymbolTable(table.symbols, len(m))
	for name, value := range m {
		b.Add(name, value)
		table.bytes += len(name) + len(value)
	}
	b.Sort()
	ls := b.Labels()
	if table.symbols.Len() < maxSharedSymbols && table.bytes < maxSharedBytes {
		symbolTables.Put(table)
	}
	return ls
}

// WithLabel returns a copy of ls in which a label is set. As a labels.Builder does, it omits labels with empty values.
func WithLabel(ls labels.Labels, name, value string) labels.Labels {
	m := ls.Map()
	m[name] = value
	maps.DeleteFunc(m, func(_, value string) bool { return value == "" })
	return LabelsFromMap(m)
}

// WithoutLabels returns a copy of ls that lacks the named labels.
func WithoutLabels(ls labels.Labels, names ...string) labels.Labels {
	m := ls.Map()
	for _, name := range names {
		delete(m, name)
	}
	return LabelsFromMap(m)
}

// copyLabels returns ls in the symbol table of b. Keeping ls itself would retain its table, which may hold any amount
// of text from the query that made it.
func copyLabels(b *labels.ScratchBuilder, ls labels.Labels) labels.Labels {
	b.Reset()
	ls.Range(func(l labels.Label) { b.Add(l.Name, l.Value) })
	return b.Labels()
}

// sharedLabels is a destination for decoding one of many label sets.
type sharedLabels labels.Labels

// UnmarshalJSON implements json.Unmarshaler.
func (ls *sharedLabels) UnmarshalJSON(data []byte) error {
	var m map[string]string
	err := json.Unmarshal(data, &m)
	*ls = sharedLabels(LabelsFromMap(m))
	return err
}

// UnmarshalJSON implements json.Unmarshaler.
func (a *Alert) UnmarshalJSON(data []byte) error {
	type plain Alert // Lacks this method, which would recurse. The outer fields below shadow those of plain.
	return json.Unmarshal(data, &struct {
		*plain
		Labels      *sharedLabels `json:"labels"`
		Annotations *sharedLabels `json:"annotations"`
	}{plain: (*plain)(a), Labels: (*sharedLabels)(&a.Labels), Annotations: (*sharedLabels)(&a.Annotations)})
}

// UnmarshalJSON implements json.Unmarshaler.
func (f *Firing) UnmarshalJSON(data []byte) error {
	type plain Firing
	return json.Unmarshal(data, &struct {
		*plain
		Labels *sharedLabels `json:"labels"`
	}{plain: (*plain)(f), Labels: (*sharedLabels)(&f.Labels)})
}
