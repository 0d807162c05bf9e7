package table

import (
	"fmt"
	"io"
	"strconv"

	"github.com/varvedb/varve/gpu/capacity/money"
	"github.com/varvedb/varve/pkg/cliutil"
)

// WriteCSV writes the table with the IDs of its columns. An undefined figure is an empty field.
func (t *Table) WriteCSV(out io.Writer) error {
	w := cliutil.NewCSVWriter(out)
	for _, c := range t.Columns {
		w.Text(c.ID)
	}
	if err := w.EndRow(); err != nil {
		return err
	}
	for row := range t.allRows() {
		for _, cell := range row {
			if v, ok := cell.(float64); ok {
				w.Number(strconv.FormatFloat(v, 'f', -1, 64))
			} else {
				text, _ := cell.(string)
				w.Text(text)
			}
		}
		if err := w.EndRow(); err != nil {
			return err
		}
	}
	return w.Flush()
}

// RoundMoney rounds the columns of money to cents, and the fine ones to millionths. The rows of one bill then add up to
// their rounded sum.
func (t *Table) RoundMoney() {
	bills := map[string][]int{}
	for k, row := range t.Rows {
		key := strconv.Itoa(k)
		if len(t.Bill) > 0 {
			key = fmt.Sprintf("%q", t.Texts(row, t.Bill))
		}
		bills[key] = append(bills[key], k)
	}
	for i, c := range t.Columns {
		if c.Unit != Currency && c.Unit != Amount {
			continue
		}
		for _, rows := range bills {
			t.roundTogether(i, rows)
		}
	}
}

// roundTogether rounds the cells of a column in the rows of one bill.
func (t *Table) roundTogether(column int, rows []int) {
	var costs []float64
	var cells []*any
	for _, k := range rows {
		if v, ok := t.Rows[k][column].(float64); ok {
			costs, cells = append(costs, v), append(cells, &t.Rows[k][column])
		}
	}
	for i, cost := range money.RoundParts(costs, nil) {
		if t.Columns[column].Style == Fine {
			cost = money.RoundPrice(costs[i])
		}
		*cells[i] = cost
	}
}
