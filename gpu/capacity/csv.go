package capacity

import (
	"io"
	"slices"
	"strconv"
	"strings"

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
			t.roundTogether(cells, []int{k}, millionths)
		}
	case c.Unit == unitCurrency || c.Unit == unitAmount || c.ID == "BilledCost" || c.ID == "EffectiveCost":
		for _, rows := range t.rowsByBill() {
			t.roundTogether(cells, rows, cents)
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
		key := t.keyOf(row, by)
		if len(by) == 0 {
			key = strconv.Itoa(k)
		}
		bills[key] = append(bills[key], k)
	}
	return bills
}

// keyOf joins the texts in those of some columns that the table has, in the table's order.
func (t *Table) keyOf(row []any, columns []string) string {
	var texts []string
	for i, c := range t.Columns {
		if slices.Contains(columns, c.ID) {
			text, _ := row[i].(string)
			texts = append(texts, text)
		}
	}
	return strings.Join(texts, tally.KeySeparator)
}

// roundTogether rounds the cells of some rows so that they add up to their rounded sum. In FOCUS, the sum is first
// divided among departments and cost centers, as in billing.Debts.
func (t *Table) roundTogether(cells []any, rows []int, fractions float64) {
	partSums, partValues, partRows := map[string]float64{}, map[string][]float64{}, map[string][]int{}
	for _, row := range rows {
		if v, ok := cells[row].(float64); ok {
			part := t.keyOf(t.Rows[row], focusPlacementColumns)
			exact := v * fractions
			partSums[part] += exact
			partValues[part] = append(partValues[part], exact)
			partRows[part] = append(partRows[part], row)
		}
	}
	for part, total := range tally.DivideBill(partSums) {
		for i, whole := range tally.Apportion(partValues[part], total) {
			cells[partRows[part][i]] = whole / fractions
		}
	}
}
