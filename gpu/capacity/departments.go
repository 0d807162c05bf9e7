package capacity

import (
	"slices"
	"strings"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/ledger"
)

// The IDs of the tables that need an organization file.
const (
	departmentsTable = "departments"
	chargebackTable  = "chargeback"
)

var placementLabels = []string{billing.DepartmentLabel, billing.CostCenterLabel}

// organizationTables returns the tables by department, if teams can have one.
func (b builder) organizationTables() []*Table {
	if !b.IsOrganized() {
		return nil
	}
	departments := b.byPlacement(departmentsTable, billing.DepartmentLabel)
	departments.Note = "A department owes what its teams owe for the days on which they belonged to it. A row without " +
		"a department has the other teams. Time without a team is left out."
	if b.SeesSubset() {
		departments.Note = "These are not the departments' totals, but only the part that this report covers."
	}
	chargeback := b.byPlacement(chargebackTable, billing.DepartmentLabel, billing.CostCenterLabel, "team")
	chargeback.Note = "A team that has moved has a row for each of its departments and cost centers."
	departments.Warnings = b.charges.UnlistedNotes()
	return []*Table{departments, chargeback}
}

func (t *Table) showsDepartments() bool {
	isDepartment := func(c Column) bool { return c.ID == billing.DepartmentLabel }
	return t.ID == focusTable || slices.ContainsFunc(t.Columns, isDepartment)
}

// byPlacement is like the table of teams, for labels that only the charges have. Nobody owes the time without a team,
// so the table leaves it out.
func (b builder) byPlacement(id string, by ...string) *Table {
	used := allocated(ofTeams(b.data.teams), by)
	debts := b.charges.Debts.OfTeams()
	cost := measure{Column: Column{ID: "cost", Title: "Cost", Unit: unitCurrency}, value: billedBy(debts, by...)}
	corrections := correctionsOf(ofTeams(b.correctedSeconds()), by...)
	measures := slices.Concat(b.ifPriced(cost), b.allocation(ledger.TeamSeconds, by, used), corrections)
	for i := range measures {
		measures[i].Query = "" // The ledger has no departments.
	}
	rows := keysOfEither(used, allocated(ofTeams(b.charges.Owed), by))
	return table(id, titleOf(id), by, rows, measures, measures[0])
}

func ofTeams(seconds tally.Amounts) tally.Amounts {
	return slices.DeleteFunc(slices.Clone(seconds), func(x tally.Amount) bool { return x.Get("team") == "" })
}

// withPlacements appends the department and the cost center to each row of t, if teams can have them. The row's cells
// in the columns by are its key in groups.
func (b builder) withPlacements(t *Table, by []string, groups map[string]tally.Amounts) *Table {
	if !b.IsOrganized() {
		return t
	}
	cellsByKey := map[string][]any{}
	for key, seconds := range groups {
		for _, label := range placementLabels {
			cellsByKey[key] = append(cellsByKey[key], listPlacements(seconds, label))
		}
	}
	for k, row := range t.Rows {
		cells, ok := cellsByKey[t.keyOf(row, by)]
		if !ok {
			cells = []any{"", ""}
		}
		t.Rows[k] = append(row, cells...)
	}
	for _, label := range placementLabels {
		t.Columns = append(t.Columns, Column{ID: label, Title: titleOf(label)})
	}
	return t
}

// listPlacements returns the values of a label in the order in which the amounts have them. A team that has
// moved has several, of which one may be "none".
func listPlacements(seconds tally.Amounts, label string) string {
	var values []string
	for _, x := range seconds {
		if v := x.Get(label); !slices.Contains(values, v) {
			values = append(values, v)
		}
	}
	if i := slices.Index(values, ""); i >= 0 && len(values) > 1 {
		values[i] = "none"
	}
	return strings.Join(values, ", ")
}
