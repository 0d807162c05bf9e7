package org_test

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu/capacity/org"
)

func TestEntriesOverrideEachOther(t *testing.T) {
	berlin, err := time.LoadLocation("Europe/Berlin")
	require.NoError(t, err)
	all, err := org.Parse([]byte(`
teams:
  - {from: 2026-11-16, team: a, department: products}
  - {from: 2026-01-01, team: a, department: research, cost_center: 0047, budget: 2e4, per: month, quota: 0}
  - {from: 2026-12-01, team: a, cost_center: none, budget_gpu_hours: 50, per: quarter, quota: none, queue: 1e5}
  - {from: 2027-01-01, team: a, budget: none}
  - {from: 2026-02-01, team: a, tenant: school, department: teaching}
  - {from: 2026-06-01, team: b, tenant: school}
departments:
  - {from: 2026-01-01, department: research, budget: 0, per: year}
  - {from: 2026-01-01, department: reserch, budget: 9, per: year}
`), berlin)
	require.NoError(t, err)
	chart := all.OfTenant("acme")
	move := time.Date(2026, 11, 16, 0, 0, 0, 0, berlin)

	want := org.Team{
		Name: "a", Department: "research", CostCenter: "0047", Budget: org.Budget{Amount: 20000, Period: "month"},
		HasQuota: true,
	}
	require.Empty(t, chart.Teams(move.AddDate(-1, 0, 0)))
	require.Equal(t, []org.Team{want}, chart.Teams(move.Add(-time.Second)))
	want.Department = "products"
	require.Equal(t, want, chart.Team("a", move))
	want = org.Team{
		Name: "a", Department: "products", Queue: "1e5",
		Budget: org.Budget{Amount: 50, InGPUHours: true, Period: "quarter"},
	}
	require.Equal(t, want, chart.Team("a", move.AddDate(0, 1, 0)))
	require.Zero(t, chart.Team("a", move.AddDate(0, 2, 0)).Budget)

	require.Equal(t, "teaching", all.OfTenant("school").Team("a", move).Department, "a tenant wins over a later date")
	require.Equal(t, org.Team{Name: "b"}, chart.Team("b", move))
	require.Equal(t, org.Budget{Period: "year"}, chart.DepartmentBudget("research", move))
	require.Equal(t, []string{"products", "research", "reserch"}, chart.Departments(move))
	require.Equal(t, []string{"reserch"}, chart.DepartmentsWithoutTeams(move))
	require.Len(t, chart.Changes(), 4)
}

func TestWrongFiles(t *testing.T) {
	const (
		flow  = "teams:\n- {from: 2026-01-01, team: a, "
		block = "teams:\n- from: 2026-01-01\n  team: a\n  "
	)
	for _, c := range []struct{ name, file, want string }{
		{"empty", "# Nothing.", "at least one entry"},
		{"list at the top", "- {from: 2026-01-01, team: a}", "line 1: want the keys teams, departments"},
		{"unknown list", "\nteam:\n- {from: 2026-01-01, team: a}", `line 2: unknown key "team"`},
		{"no list", "teams:\n  a: {quota: 1}", "line 2: want a list"},
		{"only a name", "teams:\n- a", "line 2: want the keys team, from"},
		{"unknown field", block + "costcenter: 1", `line 4: unknown key "costcenter"`},
		{"repeated field", block + "team: b", `line 4: mapping key "team" already defined`},
		{"repeated entry", flow + "}\n- {from: 2026-01-01, team: a}", "lines 2 and 3 have the same date, tenant and team"},
		{"no name", "teams:\n- {from: 2026-01-01}", "line 2: team: every entry needs one"},
		{"no date", "teams:\n- {team: a}", "line 2: from: want a date"},
		{"wrong date", "teams:\n- {team: a, from: 01/02/2026}", "line 2: from: want a date"},
		{"wrong tenant", flow + "tenant: a/b}", "line 2: tenant: "},
		{"blank", block + "department:", "line 4: department: value is missing"},
		{"null", block + "department: ~", "line 4: department: value is missing"},
		{"blank tenant", flow + `tenant: ""}`, "line 2: tenant: value is missing"},
		{"blank list", flow + "}\ndepartments:", "line 3: want a list"},
		{"comma in a name", flow + "department: Sales, EMEA}", `line 2: "EMEA" is not a key .* quote a name`},
		{"comma after a currency", flow + "budget: $20,000, per: year}", `line 2: "000" is not a key .* without commas`},
		{"no space after a colon", flow + "quota:8}", `line 2: "quota:8" is not a key .* space after each colon`},
		{"long name", block + "department: " + strings.Repeat("x", 1025), "line 4: department: want at most 1024 bytes"},
		{"huge", block + "budget: 1e308", `line 4: budget: want at most 1e\+15`},
		{"negative zero", block + "quota: -0", "line 4: quota: want 0 or more"},
		{"two departments", block + "department: [x, y]", "line 4: department: want a single value"},
		{"invisible character", block + "department: x\u200by", "line 4: department: .* invisible"},
		{"no period", flow + "budget: 1}", "line 2: per: a budget needs the period"},
		{"wrong period", flow + "budget: 1, per: week}", `line 2: per: .* got "week"`},
		{"only a period", block + "per: year", "line 4: per: a period needs an amount"},
		{"both budgets", flow + "budget: 1, budget_gpu_hours: 1, per: year}", "line 2: budget_gpu_hours: .* also has"},
		{"negative", block + "quota: -1", "line 4: quota: want 0 or more"},
		{"comma in braces", flow + "budget: 20,000, per: year}", `line 2: "20,000" has a comma`},
		{"decimal comma", block + "budget: 20.000,50", `line 4: budget: "20.000,50" has a comma`},
		{"point for thousands", block + "budget: 20.000", "line 4: budget: the point"},
		{"quota of a department", "departments:\n- {from: 2026-01-01, department: d, quota: 1}", "line 2: unknown key"},
	} {
		t.Run(c.name, func(t *testing.T) {
			_, err := org.Parse([]byte(c.file), time.UTC)
			require.Error(t, err)
			require.Regexp(t, c.want, err.Error())
		})
	}
}
