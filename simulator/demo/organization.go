package demo

import (
	"context"
	"encoding/json"
	"fmt"
	"math"
	"net/http"
	"slices"
	"strings"
	"time"
)

// organization has the teams of the simulator, apart from notebooks, which shows how reports list a team that the file
// lacks. The date is before any demo's history.
const organization = `teams:
  - {from: 2020-01-01, team: research-llm, department: research, cost_center: "4100", quota: 32}
  - {from: 2020-01-01, team: research-vision, department: research, cost_center: "4100", quota: 16}
  - {from: 2020-01-01, team: bio, department: research, cost_center: "4200", quota: 16}
  - {from: 2020-01-01, team: robotics, department: products, cost_center: "5100", quota: 8}
  - {from: 2020-01-01, team: speech, department: products, cost_center: "5200", quota: 16}
  - {from: 2020-01-01, team: recsys, department: products, cost_center: "5300", quota: 8}
  - {from: 2020-01-01, team: search, department: products, cost_center: "5300", quota: 16}
  - {from: 2020-01-01, team: platform, department: infrastructure, cost_center: "6100", quota: 16}
  - {from: 2020-01-01, team: inference, department: infrastructure, cost_center: "6100", quota: 8}
`

// The budgets, as multiples of what is projected. The teams' use varies too much with the date for fixed amounts.
const (
	tightBudget = 0.75
	ampleBudget = 1.25
)

// Organization returns the organization file without budgets.
func Organization() []byte { return []byte(organization) }

// OrganizationWithBudgets returns the organization file with budgets for the last month and this one, which only the
// wasteful team overspends. It asks the Varve at url for their projections, and fails until that has the whole history.
func (s Scenario) OrganizationWithBudgets(ctx context.Context, url string) ([]byte, error) {
	var teams, departments strings.Builder
	year, month, _ := s.Start.UTC().Date()
	for _, m := range []time.Month{month - 1, month} {
		first := time.Date(year, m, 1, 0, 0, 0, 0, time.UTC)
		projections, err := readProjections(ctx, url, first)
		if err != nil {
			return nil, err
		}
		for _, p := range projections {
			const entry = "  - {from: %s, %s: %s, budget: %.0f, per: month}\n"
			budget := s.budgetOf(p)
			if p.team == "" {
				fmt.Fprintf(&departments, entry, first.Format(time.DateOnly), "department", p.department, budget)
			} else {
				fmt.Fprintf(&teams, entry, first.Format(time.DateOnly), "team", p.team, budget)
			}
		}
	}
	return []byte(organization + teams.String() + "departments:\n" + departments.String()), nil
}

// budgetOf returns a round amount.
func (s Scenario) budgetOf(p projection) float64 {
	if p.team == s.Config().WastefulTeam {
		return 100 * math.Floor(tightBudget*p.amount/100)
	}
	return 1000 * (1 + math.Floor(ampleBudget*p.amount/1000))
}

// projection is what a team, or else a department, will have spent at the end of a month.
type projection struct {
	department, team string
	amount           float64
}

func readProjections(ctx context.Context, url string, month time.Time) (projections []projection, _ error) {
	url += "/api/v1/capacity?table=budgets&range=" + month.Format("2006-01")
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return nil, err
	}
	body, err := do(req)
	if err != nil {
		return nil, err
	}
	type column struct{ ID string }
	var response struct {
		Data struct {
			Tables [1]struct {
				Columns []column
				Rows    [][]any
			}
		}
	}
	if err := json.Unmarshal(body, &response); err != nil {
		return nil, fmt.Errorf("decode %s: %w", url, err)
	}

	table := response.Data.Tables[0]
	for _, row := range table.Rows {
		cell := func(id string) any { return row[slices.Index(table.Columns, column{id})] }
		if cell("department") == "" { // The file lacks the team, which may be too new for a projection.
			continue
		}
		amount, isKnown := cell("projected").(float64)
		if !isKnown {
			return nil, fmt.Errorf("no projection for %s: %s", month.Format("2006-01"), cell("reason"))
		}
		projections = append(projections, projection{fmt.Sprint(cell("department")), fmt.Sprint(cell("team")), amount})
	}
	return projections, nil
}
