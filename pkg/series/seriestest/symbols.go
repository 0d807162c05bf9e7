// Package seriestest helps tests build label sets.
package seriestest

import (
	"strconv"

	"github.com/prometheus/prometheus/model/labels"
)

// NewSharedSymbolTable returns a symbol table to which parallel tests may add 65,000 strings.
//
// With Prometheus' dedupelabels tag, builders race with a table that grows. A table doubles when it is full, so this
// one is filled until it has just doubled.
func NewSharedSymbolTable() *labels.SymbolTable {
	table := labels.NewSymbolTable()
	b := labels.NewScratchBuilderWithSymbolTable(table, 1)
	for i := range 1 << 16 {
		b.Reset()
		b.Add("filler", strconv.Itoa(i))
		b.Labels()
	}
	return table
}
