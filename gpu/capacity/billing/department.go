package billing

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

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

// Confine limits the book to the department of a credential.
func (bk *Book) Confine(department string) {
	bk.Department, bk.IsConfined, bk.Restriction = department, true, fmt.Sprintf("the department %q", department)
}

// Disclose returns what the credential may read of some warnings of queries, which can name any team's series.
func (bk *Book) Disclose(warnings []string) []string {
	if bk.IsConfined && len(warnings) > 0 {
		return []string{"A query gave a warning, so the figures may be incomplete. An operator's report shows it."}
	}
	return warnings
}

// Parts returns the scopes that together have the book's time in a span. Each has the teams that belong to the
// department for the same unbroken time. The statements of the span must have been loaded.
func (bk *Book) Parts(of tally.Span) (parts []tally.Scope) {
	add := func(s tally.Span, teams string) {
		part := bk.Scope
		part.Start, part.End, part.Teams = s.Start, s.End, teams
		parts = append(parts, part)
	}
	if bk.Department == "" {
		add(of, "")
		return parts
	}

	stays := bk.stays(of)
	listed := slices.Sorted(maps.Keys(stays))
	var spans []tally.Span
	teams := map[[2]int64][]string{}
	keyOf := func(s tally.Span) [2]int64 { return [2]int64{s.Start.Unix(), s.End.Unix()} }
	for _, team := range listed {
		for _, s := range stays[team] {
			if teams[keyOf(s)] == nil {
				spans = append(spans, s)
			}
			teams[keyOf(s)] = append(teams[keyOf(s)], team)
		}
	}
	for _, s := range spans {
		add(s, tally.IsOneOf("team", teams[keyOf(s)]))
	}
	if bk.Department == NoDepartment { // It also has the teams that no file has listed.
		add(of, fmt.Sprintf(`team!="", team!~%q`, series.AnyOf(listed)))
	}
	return parts
}

// stays returns, for each team that is listed at any time in a span, the unbroken times in which the book covers it.
func (bk *Book) stays(of tally.Span) map[string][]tally.Span {
	pieces := of.Split(bk.possibleMoves())
	all := make([]placements, len(pieces))
	stays := map[string][]tally.Span{}
	for i, s := range pieces {
		all[i] = bk.placementsDuring(s)
		for team := range all[i] {
			stays[team] = nil
		}
	}
	for team, spans := range stays {
		for i, s := range pieces {
			switch last := len(spans) - 1; {
			case !bk.Covers(all[i].payer(team)):
			case last >= 0 && spans[last].End.Equal(s.Start):
				spans[last].End = s.End
			default:
				spans = append(spans, s)
			}
		}
		stays[team] = spans
	}
	return stays
}

// FirstCovered returns the first time in a span at which the book covers a team.
func (bk *Book) FirstCovered(team string, in tally.Span) time.Time {
	for _, s := range in.Split(bk.possibleMoves()) {
		if bk.Covers(bk.placementsDuring(s).payer(team)) {
			return s.Start
		}
	}
	return in.End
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
	// A credential with matchers may not learn which departments exist.
	if hasMatchers := bk.Restriction != "" && !bk.IsConfined; hasMatchers || bk.Department == NoDepartment {
		return nil
	}
	known := bk.DepartmentsAt(bk.Now)
	for _, s := range bk.Span().Split(bk.Organization.Changes()) {
		maps.Copy(known, bk.DepartmentsAt(s.Start))
	}
	for _, s := range bk.placing() {
		for _, day := range slices.Concat(s.Days, s.Corrections) { // The range may bill their corrections.
			for _, p := range day.Placements {
				known[p.Department] = nil
			}
		}
	}
	if _, isKnown := known[bk.Department]; isKnown {
		return nil
	}
	if bk.IsConfined {
		return series.Errorf(series.Invalid, "this credential is for the department %.80q, which the organization file "+
			"lacks", bk.Department)
	}
	delete(known, "")
	return series.Errorf(series.Invalid, "the organization file has no department %.80q, but only %q",
		bk.Department, slices.Sorted(maps.Keys(known)))
}
