package capacity

import (
	"cmp"
	"encoding/csv"
	"fmt"
	"io"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode"
)

// format returns a cell as people read it.
func (r *Report) format(c Column, value any) string {
	v, isNumber := value.(float64)
	text, _ := value.(string)
	switch {
	case c.ID == "status" && text == "": // The failure or outage has ended. A "-" would suggest a missing value.
		return ""
	case !isNumber:
		return cmp.Or(printable(text), "-")
	case c.Unit == unitCurrency:
		return formatMoney(v)
	case v < 0:
		return "-" + r.format(c, -v)
	case c.ID == availabilityID:
		return fmt.Sprintf("%.3f%%", 100*v)
	case c.Unit == unitRatio:
		return fmt.Sprintf("%.1f%%", 100*v)
	case v == math.Trunc(v) || (v >= 100 && c.Unit != unitRate):
		return withCommas(fmt.Sprintf("%.0f", math.Round(v)))
	case v < 1:
		return fmt.Sprintf("%.2f", v)
	}
	return fmt.Sprintf("%.1f", v)
}

// formatMoney rounds an amount to two decimals, as in 1,234.50. web/src/lib/format.ts does the same.
func formatMoney(v float64) string { return formatPrice(math.Round(100*v) / 100) }

// formatPrice is like formatMoney, but keeps further decimals, as in 0.085 per kWh.
func formatPrice(v float64) string {
	whole, fraction, _ := strings.Cut(strconv.FormatFloat(math.Abs(v), 'f', -1, 64), ".")
	text := withCommas(whole) + "." + fraction + strings.Repeat("0", max(0, 2-len(fraction)))
	if v < 0 {
		return "-" + text
	}
	return text
}

func withCommas(digits string) string {
	for i := len(digits) - 3; i > 0; i -= 3 {
		digits = digits[:i] + "," + digits[i:]
	}
	return digits
}

// printable keeps a label's value from controlling the terminal.
func printable(text string) string {
	return strings.Map(func(r rune) rune {
		if unicode.IsControl(r) {
			return unicode.ReplacementChar
		}
		return r
	}, text)
}

// unit returns the unit to show beside a column's title.
func (r *Report) unit(c Column) string {
	switch c.Unit {
	case unitCurrency:
		return r.Currency
	case unitRatio, unitCount:
		return ""
	}
	return c.Unit
}

const timeFormat = "2006-01-02 15:04"

func (r *Report) heading() string {
	span := fmt.Sprintf("%s to %s, %s", r.Start.Format(timeFormat), r.End.Format(timeFormat), r.Timezone)
	if r.Team != "" {
		return "team " + printable(r.Team) + ", " + span
	}
	return span
}

// Omission says which rows the table lacks, if any.
func (t *Table) Omission() string {
	if len(t.Rows) == t.TotalRows {
		return ""
	}
	if t.ID == runsTable {
		return fmt.Sprintf("Showing %d of %d rows, from --offset=%d. For all, use --limit=0.",
			len(t.Rows), t.TotalRows, t.offset)
	}
	return fmt.Sprintf("Showing the first %d of %d rows. For all, use --limit=0 or --table=%s.",
		len(t.Rows), t.TotalRows, t.ID)
}

// Caveats returns the notes, and says which hours are provisional.
func (r *Report) Caveats() []string {
	return append(slices.Clip(r.Notes), describeProvisional(r.ProvisionalFrom)...)
}

// describeProvisional returns a note, unless from is zero.
func describeProvisional(from time.Time) []string {
	if from.IsZero() {
		return nil
	}
	return []string{fmt.Sprintf(
		"Hours from %s on are provisional: some have yet to be recomputed after an import, late samples or an outage.",
		from.Format(timeFormat))}
}

func (r *Report) forecastTitle(f Forecast) string {
	title := "Forecast"
	if f.Subject != "" {
		title += " for " + printable(f.Subject)
	}
	return title + ", as of " + r.AsOf.Format(time.DateOnly)
}

// WriteCSV writes the table with the IDs of its columns. An undefined figure is an empty field.
func (t *Table) WriteCSV(out io.Writer) error {
	records := make([][]string, 1+len(t.Rows))
	for i, c := range t.Columns {
		records[0] = append(records[0], c.ID)
		for k, row := range t.Rows {
			text, _ := row[i].(string)
			if v, ok := row[i].(float64); ok {
				text = strconv.FormatFloat(v, 'f', -1, 64)
			} else if text != "" && strings.ContainsRune("=+-@\t\r", rune(text[0])) { // Prevents CSV formula injection.
				text = "'" + text
			}
			records[k+1] = append(records[k+1], text)
		}
	}
	return csv.NewWriter(out).WriteAll(records)
}
