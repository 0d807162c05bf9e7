package tell

import (
	"encoding/json"
	"fmt"
	"io"
	"strings"
	"text/tabwriter"
)

// Row is one of a list. Its cells are for people.
type Row interface{ Cells() []string }

// List writes rows as an aligned table, or as a JSON array for programs.
func List[R Row](w io.Writer, asJSON bool, heads []string, rows []R) error {
	if asJSON {
		encoder := json.NewEncoder(w)
		encoder.SetIndent("", "  ")
		return encoder.Encode(append([]R{}, rows...)) // no rows are an empty array
	}
	table := tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)
	fmt.Fprintln(table, strings.Join(heads, "\t"))
	for _, r := range rows {
		fmt.Fprintln(table, strings.Join(r.Cells(), "\t"))
	}
	return table.Flush()
}
