package capacity

import (
	"cmp"
	"io"
	"math"
	"slices"
	"strconv"

	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/pkg/cliutil"
)

// WriteCSV writes the table with the IDs of its columns. Money is rounded, and an undefined figure is an empty field.
// CSV has no room for notes, so an estimate gets a last column that marks every row.
func (t *Table) WriteCSV(out io.Writer) error {
	w := cliutil.NewCSVWriter(out)
	columns := make([][]any, len(t.Columns))
	for i, c := range t.Columns {
		w.Text(c.ID)
		columns[i] = t.roundedColumn(i)
	}
	if t.IsEstimate {
		name := "estimate"
		if t.ID == focusTable {
			name = "x_Estimate" // FOCUS prescribes this form for custom columns.
		}
		w.Text(name)
		columns = append(columns, slices.Repeat([]any{"true"}, len(t.Rows)))
	}
	if err := w.EndRow(); err != nil {
		return err
	}
	for k := range t.Rows {
		for _, cells := range columns {
			if v, ok := cells[k].(float64); ok {
				w.Number(strconv.FormatFloat(v, 'f', -1, 64))
			} else {
				text, _ := cells[k].(string)
				w.Text(text)
			}
		}
		if err := w.EndRow(); err != nil {
			return err
		}
	}
	return w.Flush()
}

// The fractions of a currency's unit to which money is rounded.
const (
	cents      = 100
	millionths = 1e6
)

// roundedColumn returns the cells of a column, which are rounded if they are money.
func (t *Table) roundedColumn(i int) []any {
	cells := make([]any, len(t.Rows))
	for k, row := range t.Rows {
		cells[k] = row[i]
	}
	switch c := t.Columns[i]; {
	// costPerMillion is a unit price. FOCUS requires ListCost and ContractedCost to equal their unit price times the
	// quantity.
	case slices.Contains([]string{"costPerMillion", "ListCost", "ContractedCost"}, c.ID):
		for k := range cells {
			roundTogether(cells, []int{k}, millionths)
		}
	case c.Unit == unitCurrency || c.ID == "BilledCost" || c.ID == "EffectiveCost":
		for _, rows := range t.rowsByBill() {
			roundTogether(cells, rows, cents)
		}
	}
	return cells
}

// billColumns lists the tables that break down the bills of teams, each with the columns that identify a bill.
var billColumns = map[string][]string{
	"users":       {"team"},
	"workloads":   {"team"},
	"corrections": {"month", "team", "payer"},
	focusTable:    {"BillingPeriodStart", "SubAccountId"},
}

// rowsByBill returns the indexes of the rows that add up to each bill. In other tables, each row stands alone.
func (t *Table) rowsByBill() map[string][]int {
	bills := map[string][]int{}
	by := billColumns[t.ID]
	for k, row := range t.Rows {
		key := ""
		if len(by) == 0 {
			key = strconv.Itoa(k)
		}
		for i, c := range t.Columns {
			if slices.Contains(by, c.ID) {
				text, _ := row[i].(string)
				key += text + tally.KeySeparator
			}
		}
		bills[key] = append(bills[key], k)
	}
	return bills
}

// roundTogether rounds some of the cells so that they add up to their rounded sum. All are rounded down, and then those
// with the largest remainders up. In cents, three thirds of 1.00 become 0.34, 0.33 and 0.33.
func roundTogether(cells []any, rows []int, fractions float64) {
	type part struct {
		row              int
		whole, remainder float64 // In fractions.
	}
	var parts []part
	var sum, roundedDown float64
	for _, row := range rows {
		if v, ok := cells[row].(float64); ok {
			exact := v * fractions
			whole := math.Floor(exact)
			parts = append(parts, part{row, whole, exact - whole})
			sum += exact
			roundedDown += whole
		}
	}
	slices.SortStableFunc(parts, func(a, b part) int { return cmp.Compare(b.remainder, a.remainder) })
	missing := int(math.Round(sum) - roundedDown)
	for rank, p := range parts {
		if rank < missing {
			p.whole++
		}
		cells[p.row] = p.whole / fractions
	}
}
