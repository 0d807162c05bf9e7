package cliutil

import (
	"encoding/json"
	"fmt"
	"io"
	"reflect"
	"strings"
	"text/tabwriter"
	"time"
)

// List writes structs as a JSON array or as an aligned table. The table shows the fields with a tag such as
// column:"HEADER".
func List[R any](w io.Writer, asJSON bool, rows []R) error {
	if asJSON {
		encoder := json.NewEncoder(w)
		encoder.SetIndent("", "  ")
		return encoder.Encode(append([]R{}, rows...)) // encode nil as []
	}

	var columns []reflect.StructField
	var headers []string
	for field := range reflect.TypeFor[R]().Fields() {
		if header := field.Tag.Get("column"); header != "" {
			columns = append(columns, field)
			headers = append(headers, header)
		}
	}

	table := tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)
	fmt.Fprintln(table, strings.Join(headers, "\t"))
	for _, row := range rows {
		var cells []string
		for _, field := range columns {
			value := reflect.ValueOf(row).FieldByIndex(field.Index)
			cells = append(cells, formatCell(value, field))
		}
		fmt.Fprintln(table, strings.Join(cells, "\t"))
	}
	return table.Flush()
}

// formatCell rounds an int64 as a count, or as a size if its field is named Bytes. A zero time or float is unknown.
// Like an empty list, it becomes a dash.
func formatCell(value reflect.Value, f reflect.StructField) string {
	switch v := value.Interface().(type) {
	case time.Time:
		if !v.IsZero() {
			return v.Format("2006-01-02 15:04")
		}
	case float64:
		if v != 0 {
			return fmt.Sprintf("%.2f", v)
		}
	case int64:
		if f.Name == "Bytes" {
			return Bytes(v)
		}
		return Count(v)
	case []string:
		if len(v) > 0 {
			return strings.Join(v, ", ")
		}
	default:
		return fmt.Sprint(v)
	}
	return "-"
}
