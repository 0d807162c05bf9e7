package billing

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/pkg/series"
)

// A department has the time of its teams on the days on which they belong to it. With Book.Department set, ReadCharges
// keeps only that time, and Parts gives the scopes in which to read it from any other series.

// NoDepartment stands for the teams without a department. The organization file allows no department this name.
const NoDepartment = "none"

// Covers reports whether the book has a payer's time. Time without a team is not even in NoDepartment.
func (bk *Book) Covers(p Payer) bool {
	return bk.Department == "" || (p.Team != "" && bk.Department == cmp.Or(p.Department, NoDepartment))
}

// Parts returns the scopes that together have the book's time in a span, in order. The statements of the span must have
// been loaded.
func (bk *Book) Parts(of tally.Span) (parts []tally.Scope) {
	part := bk.Scope
	if bk.Department == "" {
		part.Start, part.End = of.Start, of.End
		return []tally.Scope{part}
	}
	for _, s := range of.Split(bk.possibleMoves()) {
		part.Start, part.End, part.Teams = s.Start, s.End, bk.teamMatchers(bk.placementsDuring(s))
		last := len(parts) - 1
		if continues := last >= 0 && parts[last].Teams == part.Teams && parts[last].End.Equal(s.Start); continues {
			parts[last].End = s.End
		} else if part.Teams != "" {
			parts = append(parts, part)
		}
	}
	return parts
}

// teamMatchers selects the teams of the book's department. It returns "" if there are none.
func (bk *Book) teamMatchers(all placements) string {
	var members, others []string
	for _, team := range slices.Sorted(maps.Keys(all)) {
		if bk.Covers(all.payer(team)) {
			members = append(members, team)
		} else {
			others = append(others, team)
		}
	}
	switch {
	case bk.Department == NoDepartment: // It also has the teams that the file lacks.
		return fmt.Sprintf(`team!="", team!~%q`, series.AnyOf(others))
	case len(members) > 0:
		return tally.IsOneOf("team", members)
	}
	return ""
}

// keepDepartment drops all time that the book does not cover, except from d.Undivided. The debts keep their cents of
// the bills of teams that have moved.
func (bk *Book) keepDepartment(d *Charges) {
	own := func(charges []*Charge) (kept []*Charge) {
		for _, c := range charges {
			part := *c
			part.Seconds = slices.DeleteFunc(slices.Clone(c.Seconds), func(x tally.Amount) bool {
				return !bk.Covers(c.placements.payer(x.Get("team")))
			})
			kept = append(kept, &part)
		}
		return kept
	}
	isOfOther := func(x tally.Amount) bool { return !bk.Covers(PayerOf(x)) }
	d.All, d.Later = own(d.All), own(d.Later)
	d.Owed, d.Used = slices.DeleteFunc(d.Owed, isOfOther), slices.DeleteFunc(d.Used, isOfOther)
	d.Debts = slices.DeleteFunc(d.Debts, func(debt *Debt) bool { return !bk.Covers(debt.Payer) })
	if bk.Department != NoDepartment {
		clear(d.unlisted)
	}
}

// PayerOf returns the team and the placement of an amount from ReadCharges.
func PayerOf(x tally.Amount) Payer {
	return Payer{Team: x.Get("team"), Department: x.Get(DepartmentLabel), CostCenter: x.Get(CostCenterLabel)}
}

// CheckDepartment returns an error for an unknown department, which must not look like a bill of 0.
func (bk *Book) CheckDepartment() error {
	if bk.Department == "" {
		return nil
	}
	if !bk.IsOrganized() {
		return series.Errorf(series.Invalid, "a department needs entries for this tenant in --capacity.organization-file")
	}
	// A restricted credential may not learn which departments exist.
	if bk.Department == NoDepartment || bk.Restriction != "" {
		return nil
	}
	known := bk.DepartmentsAt(bk.Now)
	for _, s := range bk.Span().Split(bk.Organization.Changes()) {
		maps.Copy(known, bk.DepartmentsAt(s.Start))
	}
	for _, s := range bk.statements {
		for _, day := range slices.Concat(s.Days, s.Corrections) { // The range may bill their corrections.
			for _, p := range day.Placements {
				known[p.Department] = nil
			}
		}
	}
	if _, isKnown := known[bk.Department]; isKnown {
		return nil
	}
	delete(known, "")
	return series.Errorf(series.Invalid, "the organization file has no department %.80q, but only %q",
		bk.Department, slices.Sorted(maps.Keys(known)))
}
