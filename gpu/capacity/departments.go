package capacity

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/series"
)

// The IDs of the tables that need an organization file.
const (
	departmentsTable = "departments"
	chargebackTable  = "chargeback"
)

// noDepartment stands for the teams without a department. The organization file allows no department this name.
const noDepartment = "none"

// tablesOfBills are the tables of the usual queries that can be limited to a department.
var tablesOfBills = []string{departmentsTable, chargebackTable, "teams", "months", "corrections", focusTable}

// figuresOfWholeTeams are not read by day, so they cannot be divided among the departments of a team that has moved.
var figuresOfWholeTeams = strings.Fields("utilization smActivity tensorActivity peakMemory energy energyCost")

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
	used := allocated(ofTeams(b.chosen(b.data.teams)), by)
	debts := b.chosenDebts().OfTeams()
	cost := measure{Column: Column{ID: "cost", Title: "Cost", Unit: unitCurrency}, value: billedBy(debts, by...)}
	corrections := correctionsOf(ofTeams(b.correctedSeconds()), by...)
	measures := slices.Concat(b.ifPriced(cost), b.allocation(ledger.TeamSeconds, by, used), corrections)
	for i := range measures {
		measures[i].Query = "" // The ledger has no departments.
	}
	rows := keysOfEither(used, allocated(ofTeams(b.chosen(b.charges.Owed)), by))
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
		values[i] = noDepartment
	}
	return strings.Join(values, ", ")
}

// isChosen reports whether the request covers a department, which is "" for the teams without one.
func (r *Request) isChosen(department string) bool {
	return r.department == "" || r.department == cmp.Or(department, noDepartment)
}

// covers is like isChosen for a request that names a department. Time without a team is not even in noDepartment.
func (r *Request) covers(team, department string) bool { return team != "" && r.isChosen(department) }

// chosen returns the amounts of the request's department. They must be from the charges, which have that label.
func (r *Request) chosen(seconds tally.Amounts) tally.Amounts {
	if r.department == "" {
		return seconds
	}
	isOfOther := func(x tally.Amount) bool { return !r.covers(x.Get("team"), x.Get(billing.DepartmentLabel)) }
	return slices.DeleteFunc(slices.Clone(seconds), isOfOther)
}

// chosenDebts returns the debts of the request's department, which has its cents of the bill of a team that has moved.
func (b builder) chosenDebts() billing.Debts {
	if b.department == "" {
		return b.charges.Debts
	}
	isOfOther := func(d *billing.Debt) bool { return !b.covers(d.Team, d.Department) }
	return slices.DeleteFunc(slices.Clone(b.charges.Debts), isOfOther)
}

// checkDepartmentOfBills returns an error for an unknown department, which must not look like a bill of 0.
func (b builder) checkDepartmentOfBills() error {
	if !b.IsOrganized() {
		return errors.New("a department needs entries for this tenant in --capacity.organization-file")
	}
	// A restricted credential may not learn which departments exist.
	if b.department == noDepartment || b.Restriction != "" {
		return nil
	}
	known := keys(slices.Concat(b.charges.Owed, b.charges.Used).Groups(billing.DepartmentLabel))
	for _, at := range []time.Time{b.Start, b.End.Add(-time.Nanosecond), b.Now} {
		known = slices.AppendSeq(known, maps.Keys(b.DepartmentsAt(at)))
	}
	if slices.Contains(known, b.department) {
		return nil
	}
	return unknownDepartment(b.department, known)
}

func unknownDepartment(name string, known []string) error {
	known = slices.Compact(slices.Sorted(slices.Values(known)))
	known = slices.DeleteFunc(known, func(name string) bool { return name == "" })
	return series.Errorf(series.Invalid, "the organization file has no department %.80q, but only %q", name, known)
}

// limitToDepartment removes from a report on one of tablesOfBills whatever is not about the request's department.
func (b builder) limitToDepartment(r *Report) error {
	if err := b.checkDepartmentOfBills(); err != nil {
		return err
	}
	t := r.Tables[0]
	b.keepDepartment(t)
	for i := range t.Columns {
		t.Columns[i].Query = "" // The ledger has no departments.
	}
	r.Findings, r.Summary, r.Forecasts = []Finding{}, []Figure{}, []Forecast{}
	r.blank(figuresOfWholeTeams)
	if t.ID == "teams" {
		t.Note += " Efficiency and energy are blank, because they are not known by department."
	}
	r.Notes = slices.Insert(r.Notes, 0, fmt.Sprintf("The table is limited to %s. Any other notes are not.",
		describeDepartment(b.department)))
	return nil
}

func describeDepartment(name string) string {
	if name == noDepartment {
		return "the teams without a department"
	}
	return "the department " + cliutil.Printable(name)
}
