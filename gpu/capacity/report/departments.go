package report

import (
	"slices"
	"strings"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/table"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/tenant"
)

var departmentTables = []*Definition{
	{ID: "departments", params: ofDividedList, build: departments, notes: billNotes},
	{ID: "chargeback", params: ofDividedList, build: chargeback, notes: billNotes},
}

func departments(r *reader) *table.Table {
	t := byPlacement(r, "departments", billing.DepartmentLabel)
	if t == nil {
		return nil
	}
	t.Note = "A department owes what its teams owe for the days on which they belonged to it. A row without a " +
		"department has the other teams. Time without a team is left out."
	if r.book.Team != "" || tenant.RestrictionFromContext(r.ctx).Applies() {
		t.Note = "These are not the departments' totals, but only the part that this report covers."
	}
	t.Warnings = chargesOf(r).UnlistedNotes()
	return t
}

func chargeback(r *reader) *table.Table {
	t := byPlacement(r, "chargeback", billing.DepartmentLabel, billing.CostCenterLabel, "team")
	if t != nil {
		t.Note = "A team that has moved has a row for each of its departments and cost centers."
	}
	return t
}

// byPlacement is like the table of teams, for labels that only the charges have. Nobody owes the time without a team,
// so the table leaves it out. It is nil unless teams can have a department.
func byPlacement(r *reader, id string, by ...string) *table.Table {
	if !r.book.IsOrganized() {
		if r.req.isAbout(id) {
			r.refuse("the table %s needs entries for this tenant in --capacity.organization-file", id)
		}
		return nil
	}
	charges := chargesOf(r)
	used := allocated(r, ledger.TeamSeconds, ofTeams(charges.Used), by)
	owed := allocated(r, ledger.TeamSeconds, ofTeams(charges.Owed), by)
	cost := newMeasure("cost", "Cost", table.Currency, billedBy(charges.Debts.OfTeams(), by...))
	measures := slices.Concat(ifPriced(r, cost), used.allocation(), correctionsOf(charges, by...))
	for i, m := range measures {
		measures[i] = m.withQuery("") // The ledger has no departments.
	}
	return newTable(titleOf(id), by, keysOfEither(used.groups, owed.groups), measures, measures[0])
}

func ofTeams(seconds tally.Amounts) tally.Amounts {
	return slices.DeleteFunc(slices.Clone(seconds), func(x tally.Amount) bool { return x.Get("team") == "" })
}

// withPlacements appends the department and the cost center to each row of t, if teams can have them. The row's cells
// in the columns by are its key in groups.
func withPlacements(r *reader, t *table.Table, by []string, groups map[string]tally.Amounts) *table.Table {
	if !r.book.IsOrganized() {
		return t
	}
	for _, c := range labelColumns(billing.DepartmentLabel, billing.CostCenterLabel) {
		t = t.With(c, func(row []any) any { return listPlacements(groups[keyOf(t, row, by)], c.ID) })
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
		values[i] = billing.NoDepartment
	}
	return strings.Join(values, ", ")
}

func describeDepartment(name string) string {
	if name == billing.NoDepartment {
		return "the teams without a department"
	}
	return "the department " + cliutil.Printable(name)
}
