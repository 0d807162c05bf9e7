package billing

import (
	"fmt"
	"maps"
	"slices"
	"sort"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/gpu/capacity/org"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/pkg/cliutil"
)

// The labels that say where the team of an amount belonged on the amount's own day. The ledger does not have them: they
// come from the organization file, or from the statement if the day was closed with such a file.
const (
	DepartmentLabel = "department"
	CostCenterLabel = "cost_center"
)

// placement is where a team belongs.
type placement struct {
	Department string `json:"department,omitempty"`
	CostCenter string `json:"cost_center,omitempty"`
}

// placements has all teams of an organization file at some time, by name. It is nil if there is no such file.
type placements map[string]placement

// placing returns the statements whose placements apply.
func (bk *Book) placing() []*statement {
	if bk.IsEstimate {
		return bk.unpriced
	}
	return bk.statements
}

// IsOrganized reports whether any team can have a department or a cost center.
func (bk *Book) IsOrganized() bool {
	isPlaced := func(day billedDay) bool { return day.Placements != nil }
	hasPlacements := func(s *statement) bool {
		return slices.ContainsFunc(slices.Concat(s.Days, s.Corrections), isPlaced)
	}
	return bk.Organization != nil || slices.ContainsFunc(bk.placing(), hasPlacements)
}

// placementsAt prefers the placements with which a day was closed to those of the file.
func (bk *Book) placementsAt(t time.Time) placements {
	for _, s := range bk.placing() {
		for _, day := range s.Days {
			if day.Placements != nil && day.Has(t) {
				return day.Placements
			}
		}
	}
	if bk.Organization == nil {
		return nil
	}
	return bk.ofFile.at(bk.Organization, t)
}

// placementCache evaluates the organization file only once for all times between two of its dates.
type placementCache struct {
	mu       sync.Mutex
	dates    []time.Time
	byPassed map[int]placements // By the number of dates that have passed.
}

func (c *placementCache) at(file *org.Chart, t time.Time) placements {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.byPassed == nil {
		c.dates, c.byPassed = file.Changes(), map[int]placements{}
	}
	passed := sort.Search(len(c.dates), func(i int) bool { return c.dates[i].After(t) })
	if c.byPassed[passed] == nil {
		all := placements{}
		for _, team := range file.Teams(t) {
			all[team.Name] = placement{Department: team.Department, CostCenter: team.CostCenter}
		}
		c.byPassed[passed] = all
	}
	return c.byPassed[passed]
}

// PayerAt returns where a team belongs at a time, which in a closed month is what the statement says.
func (bk *Book) PayerAt(team string, t time.Time) Payer { return bk.placementsAt(t).payer(team) }

func (all placements) payer(team string) Payer {
	return Payer{Team: team, Department: all[team].Department, CostCenter: all[team].CostCenter}
}

// DepartmentsAt returns the teams of each department that has a team or a budget at a time; see PayerAt.
func (bk *Book) DepartmentsAt(t time.Time) map[string][]string {
	teams := map[string][]string{}
	for _, name := range bk.Organization.Departments(t) {
		if hasBudget := bk.Organization.DepartmentBudget(name, t).Period != ""; hasBudget {
			teams[name] = nil
		}
	}
	all := bk.placementsAt(t)
	for _, team := range slices.Sorted(maps.Keys(all)) {
		if name := all[team].Department; name != "" {
			teams[name] = append(teams[name], team)
		}
	}
	return teams
}

// placementsDuring returns the placements of a span in which no team moves. It asks for the middle, because a day that
// was closed in another time zone can begin some hours before the file's date.
func (bk *Book) placementsDuring(s tally.Span) placements {
	return bk.placementsAt(s.Start.Add(s.Length() / 2))
}

// possibleMoves returns the times at which a team's placement may change.
func (bk *Book) possibleMoves() []time.Time {
	times := bk.Organization.Changes()
	for _, s := range bk.placing() {
		times = append(times, s.Start)
		for _, day := range s.Days {
			times = append(times, day.End)
		}
	}
	return times
}

// placementChanges returns the times in the range at which the charges must be split, because a team moves.
func (bk *Book) placementChanges(daily bool) (times []time.Time) {
	if !bk.IsOrganized() {
		return nil
	}
	times = bk.possibleMoves()
	// The bounds of daily charges are exported. Splitting at every midnight hides when other teams have moved.
	if daily && bk.Restriction != "" {
		if bk.Organization == nil {
			return times
		}
		inZoneOfFile := tally.Span{Start: bk.Start.In(bk.Organization.Location()), End: bk.End}
		return append(times, inZoneOfFile.Starts("day")...)
	}
	return slices.DeleteFunc(times, func(t time.Time) bool {
		return !bk.Span().Has(t) || maps.Equal(bk.placementsAt(t.Add(-time.Nanosecond)), bk.placementsAt(t))
	})
}

// place gives amounts the labels of their teams' placements, and adds the teams that have none to unlisted. It replaces
// any label of the same name that --gpu.team-labels has put into the ledger.
func (all placements) place(seconds tally.Amounts, unlisted map[string]bool) {
	b := labels.NewBuilder(labels.EmptyLabels())
	for i, x := range seconds {
		team := x.Get("team")
		p, isListed := all[team]
		if all != nil && team != "" && !isListed {
			unlisted[team] = true
		}
		if x.Get(DepartmentLabel) != p.Department || x.Get(CostCenterLabel) != p.CostCenter {
			b.Reset(x.Labels)
			seconds[i].Labels = b.Set(DepartmentLabel, p.Department).Set(CostCenterLabel, p.CostCenter).Labels()
		}
	}
}

// UnlistedNotes names the teams that the organization file lacks.
func (c *Charges) UnlistedNotes() []string { return describeUnlisted(c.unlisted) }

// OrganizationNotes lists the organization file's names that match nothing, which are often misspelled.
func (bk *Book) OrganizationNotes(charges *Charges) []string {
	// The file also has teams that this report does not see, and that its reader may not know of.
	if bk.SeesSubset() || bk.Cluster != "" {
		return nil
	}
	last := bk.End.Add(-time.Nanosecond)
	inLedger := map[string]bool{}
	for _, d := range charges.Debts {
		inLedger[d.Team] = true
	}
	for _, x := range charges.Used {
		inLedger[x.Get("team")] = true
	}
	var unused []string
	for _, team := range bk.Organization.Teams(last) {
		if !inLedger[team.Name] {
			unused = append(unused, team.Name)
		}
	}
	return slices.Concat(
		listNames("These teams of the organization file have no GPU time in this time range", unused),
		listNames("These departments have a budget, but the organization file puts no team in them",
			bk.Organization.DepartmentsWithoutTeams(last)))
}

func describeUnlisted(teams map[string]bool) []string {
	return listNames("These teams have time without a department or cost center, because the organization file had no "+
		"entry for them on those days, or when the month was closed", slices.Sorted(maps.Keys(teams)))
}

// maxNames keeps a note readable when the file has only a few of hundreds of teams.
const maxNames = 20

// listNames returns a note that ends with some names, unless there are none.
func listNames(text string, names []string) []string {
	if len(names) == 0 {
		return nil
	}
	list := cliutil.Printable(strings.Join(names[:min(len(names), maxNames)], ", "))
	if len(names) > maxNames {
		list += fmt.Sprintf(" and %d more", len(names)-maxNames)
	}
	return []string{text + ": " + list + "."}
}
