package cliutil

import (
	"encoding/json"
	"fmt"
	"io"
	"strings"
	"text/tabwriter"
)

// Row is a table row.
type Row interface {
	// Cells returns each column's header and human-readable value. The headers must be the same for all rows of a type,
	// including its zero value.
	Cells() [][2]string
}

// List writes rows as an aligned table or a JSON array.
func List[R Row](w io.Writer, asJSON bool, rows []R) error {
	if asJSON {
		encoder := json.NewEncoder(w)
		encoder.SetIndent("", "  ")
		return encoder.Encode(append([]R{}, rows...)) // encode nil as []
	}
	table := tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)
	printLine := func(r R, part int) {
		var line []string
		for _, cell := range r.Cells() {
			line = append(line, cell[part])
		}
		fmt.Fprintln(table, strings.Join(line, "\t"))
	}
	const header, value = 0, 1
	printLine(*new(R), header)
	for _, r := range rows {
		printLine(r, value)
	}
	return table.Flush()
}
