package cliutil

import (
	"encoding/json"
	"fmt"
	"io"
	"strings"
	"text/tabwriter"
)

// Row is a table row with human-readable cells.
type Row interface{ Cells() []string }

// List writes rows as an aligned table or a JSON array.
func List[R Row](w io.Writer, asJSON bool, headers []string, rows []R) error {
	if asJSON {
		encoder := json.NewEncoder(w)
		encoder.SetIndent("", "  ")
		return encoder.Encode(append([]R{}, rows...)) // encode nil as []
	}
	table := tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)
	fmt.Fprintln(table, strings.Join(headers, "\t"))
	for _, r := range rows {
		fmt.Fprintln(table, strings.Join(r.Cells(), "\t"))
	}
	return table.Flush()
}
