// Package org reads the organization file, and says what it gives a team or a department at a time: a department, a
// cost center, a budget and a quota. It does no I/O. See docs/guides/budgets.md.
package org

import (
	"maps"
	"slices"
	"time"
)

// Chart is the content of an organization file. It is immutable, and a nil Chart is an empty one.
type Chart struct {
	// Both have the entries of each name in the order in which they override each other; see byPrecedence.
	teams, departments map[string][]entry
	location           *time.Location
}

// Budget is what a team or a department may spend in each calendar period.
type Budget struct {
	Amount     float64
	InGPUHours bool   // Otherwise, Amount is money.
	Period     string // month, quarter or year, or "" if there is no budget.
}

// Team is what the file gives a team at some time. The fields that the file does not set are empty.
type Team struct {
	Name, Department, CostCenter string
	Queue                        string // The team's ClusterQueue in Kueue, if the file names one.
	Budget                       Budget
	Quota                        float64 // In GPUs.
	HasQuota                     bool
}

// entry changes some fields of a team from a date on. A department is a Team with only a name and a budget.
type entry struct {
	from         time.Time
	tenant, name string
	changes      []change
}

type change func(*Team)

// stateAt applies the entries that have begun by a time, and reports whether there are any.
func stateAt(entries []entry, at time.Time) (t Team, hasBegun bool) {
	for _, e := range entries {
		if e.from.After(at) {
			continue
		}
		hasBegun = true
		for _, apply := range e.changes {
			apply(&t)
		}
	}
	return t, hasBegun
}

// OfTenant returns the part of the chart that applies to a tenant, or nil if no entry does.
func (c *Chart) OfTenant(name string) *Chart {
	if c == nil {
		return nil
	}
	isForeign := func(e entry) bool { return e.tenant != "" && e.tenant != name }
	filter := func(all map[string][]entry) map[string][]entry {
		own := map[string][]entry{}
		for key, entries := range all {
			if kept := slices.DeleteFunc(slices.Clone(entries), isForeign); len(kept) > 0 {
				own[key] = kept
			}
		}
		return own
	}
	own := &Chart{teams: filter(c.teams), departments: filter(c.departments), location: c.location}
	if len(own.teams) == 0 && len(own.departments) == 0 {
		return nil
	}
	return own
}

// Team returns a team as it is at a time. A team that the file lacks has only its name.
func (c *Chart) Team(name string, at time.Time) (t Team) {
	if c != nil {
		t, _ = stateAt(c.teams[name], at)
	}
	t.Name = name
	return t
}

// Teams returns the teams that the file has by a time, sorted by name.
func (c *Chart) Teams(at time.Time) (teams []Team) {
	if c == nil {
		return nil
	}
	for _, name := range slices.Sorted(maps.Keys(c.teams)) {
		if t, hasBegun := stateAt(c.teams[name], at); hasBegun {
			t.Name = name
			teams = append(teams, t)
		}
	}
	return teams
}

// DepartmentBudget returns the budget of a department at a time.
func (c *Chart) DepartmentBudget(name string, at time.Time) Budget {
	if c == nil {
		return Budget{}
	}
	department, _ := stateAt(c.departments[name], at)
	return department.Budget
}

// Departments returns the sorted names of the departments that have a budget or a team at a time.
func (c *Chart) Departments(at time.Time) (names []string) {
	if c == nil {
		return nil
	}
	for name := range c.departments {
		if c.DepartmentBudget(name, at).Period != "" {
			names = append(names, name)
		}
	}
	for _, t := range c.Teams(at) {
		if t.Department != "" {
			names = append(names, t.Department)
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// DepartmentsWithoutTeams returns the sorted names of the departments that have a budget at a time, but no team in any
// entry.
func (c *Chart) DepartmentsWithoutTeams(at time.Time) []string {
	if c == nil {
		return nil
	}
	hasTeam := map[string]bool{}
	for _, entries := range c.teams {
		for _, e := range entries {
			t, _ := stateAt([]entry{e}, e.from)
			hasTeam[t.Department] = true
		}
	}
	return slices.DeleteFunc(c.Departments(at), func(name string) bool { return hasTeam[name] })
}

// Location returns the time zone of the file's dates. c must not be nil.
func (c *Chart) Location() *time.Location { return c.location }

// Changes returns the distinct dates in the file, oldest first.
func (c *Chart) Changes() (times []time.Time) {
	if c == nil {
		return nil
	}
	for _, byName := range []map[string][]entry{c.teams, c.departments} {
		for _, entries := range byName {
			for _, e := range entries {
				times = append(times, e.from)
			}
		}
	}
	slices.SortFunc(times, time.Time.Compare)
	return slices.CompactFunc(times, time.Time.Equal)
}
