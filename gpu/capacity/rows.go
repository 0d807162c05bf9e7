package capacity

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/pkg/series"
)

// hasOwnOrder reports whether a table is built in the order that the request names; see Request.order.
func (r *Request) hasOwnOrder(table string) bool {
	isOfOwners := slices.Contains([]string{"teams", "users", "workloads"}, table)
	return r.rows.Sort == "" || (isOfOwners && (r.rows.Sort == "waste" || r.rows.Sort == "cost"))
}

func (t *Table) indexOf(column string) int {
	return slices.IndexFunc(t.Columns, func(c Column) bool { return c.ID == column })
}

// keepDepartment drops the rows of other departments from a table that breaks down bills. It rounds the money first,
// because the dropped rows decide which of a bill's rows get its odd cents. The other tables of bills are built from
// only the department's amounts; see Request.chosen.
func (r *Request) keepDepartment(t *Table) {
	if billColumns[t.ID] == nil {
		return
	}
	for i := range t.Columns {
		for k, cell := range t.roundedColumn(i) {
			t.Rows[k][i] = cell
		}
	}
	t.Rows = slices.DeleteFunc(t.Rows, func(row []any) bool {
		rec := t.record(row)
		if t.ID == focusTable {
			return !r.covers(rec.text("SubAccountId"), rec.text("x_Department"))
		}
		return rec.text("payer") != "team" || !r.covers(rec.text("team"), rec.text(billing.DepartmentLabel))
	})
}

// arrange searches and sorts the rows of the requested table. Equal rows keep their order, so pages do not overlap.
func (r *Request) arrange(t *Table) error {
	t.Rows = slices.DeleteFunc(t.Rows, func(row []any) bool {
		return len(r.rows.Words) > 0 && !r.rows.Matches(t.record(row))
	})
	i := t.indexOf(r.rows.Sort)
	// As in a whole report, a ranking of owners leaves the other tables as they are.
	keepsOrder := r.hasOwnOrder(t.ID) || (i < 0 && r.hasOwnOrder("teams"))
	switch {
	case keepsOrder && !r.rows.IsAscending:
	case i >= 0:
		slices.SortStableFunc(t.Rows, func(a, b []any) int { return compareCells(a[i], b[i], r.rows.IsAscending) })
	case keepsOrder:
		slices.Reverse(t.Rows)
	default:
		return series.Errorf(series.Invalid, "sort must be the ID of a column of the table %s, got %q", t.ID, r.rows.Sort)
	}
	return nil
}

// compareCells puts empty cells last in either direction.
func compareCells(a, b any, isAscending bool) int {
	switch lacksA, lacksB := a == nil || a == "", b == nil || b == ""; {
	case lacksA && !lacksB:
		return 1
	case lacksB && !lacksA:
		return -1
	case !isAscending:
		a, b = b, a
	}
	x, isNumber := a.(float64)
	if y, ok := b.(float64); ok && isNumber {
		return cmp.Compare(x, y)
	}
	return strings.Compare(strings.ToLower(fmt.Sprint(a)), strings.ToLower(fmt.Sprint(b)))
}
