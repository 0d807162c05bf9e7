package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"
)

const (
	teamsPerDepartment = 10
	budgetRounds       = 3
)

// measureBudgets measures the table of yearly budgets, first with all months open, and then with all but the last
// closed.
func (c *capacityCommand) measureBudgets(ctx context.Context, targets []*target, stdout io.Writer) error {
	args, err := c.writeBudgets()
	if err != nil {
		return err
	}
	results := newTable("Request", "Store", "GPUs", "Closed months", "Wall, s", "CPU, s", "Peak RSS, MB")
	defer func() { results.write(stdout) }()
	req := request{query: query{Name: "Budgets"}, path: capacityPath, params: url.Values{
		"table": {"budgets"}, "end": {c.End.Format(time.RFC3339)},
	}}
	measure := func(closed int) error {
		for _, t := range targets {
			var cost requestCosts
			for range budgetRounds {
				if err := c.measure(ctx, t, req, &cost, args...); err != nil {
					return fmt.Errorf("%s, %d closed months: %w", t.name, closed, err)
				}
			}
			results.add(req.Name, t.name, c.Nodes*gpusPerNode, closed,
				quantile(cost.wall, 0.5), quantile(cost.cpu, 0.5), quantile(cost.peakRSS, 0.5))
		}
		return nil
	}

	// An earlier run has closed the months.
	if err := os.RemoveAll(filepath.Join(bucketDir(c.Dir), "__varve__", "statements")); err != nil {
		return err
	}
	if err := measure(0); err != nil {
		return err
	}
	closed, err := c.closeMonths(ctx, targets[0], args)
	if err != nil {
		return err
	}
	return measure(closed)
}

// writeBudgets writes an organization file in which all teams and departments have a yearly budget, and returns the
// server's flags.
func (c *capacityCommand) writeBudgets() (args []string, _ error) {
	const budget = "from: 2000-01-01, budget: 3000000, per: year"
	var teams, departments strings.Builder
	for i := range c.BudgetTeams {
		department := fmt.Sprint("department-", i/teamsPerDepartment)
		fmt.Fprintf(&teams, "- {team: %s, department: %s, %s}\n", ledgerTeam(int64(i)), department, budget)
		if i%teamsPerDepartment == 0 {
			fmt.Fprintf(&departments, "- {department: %s, %s}\n", department, budget)
		}
	}
	path := filepath.Join(c.Dir, "organization.yaml")
	content := "teams:\n" + teams.String() + "departments:\n" + departments.String()
	args = []string{"--capacity.price=2", "--capacity.organization-file=" + path}
	return args, os.WriteFile(path, []byte(content), 0o666)
}

// closeMonths closes all months of the ledger but the last, and returns their number.
func (c *capacityCommand) closeMonths(ctx context.Context, t *target, args []string) (closed int, _ error) {
	s, err := c.start(ctx, t, args...)
	if err != nil {
		return 0, err
	}
	defer s.kill()
	first := c.End.AddDate(0, 0, -c.Days)
	for month := first.AddDate(0, 0, 1-first.Day()); month.AddDate(0, 1, 0).Before(c.End); month = month.AddDate(0, 1, 0) {
		name := month.Format("2006-01")
		slog.Info("closing", "month", name)
		if _, err := s.do(ctx, http.MethodPost, s.queryURL+"/api/v1/admin/billing/close?month="+name, nil, nil); err != nil {
			return 0, fmt.Errorf("close %s: %w", name, err)
		}
		closed++
	}
	return closed, s.stop()
}

// checkBudgets verifies that all teams and departments have spent something, and have a projection.
func (c *capacityCommand) checkBudgets(body []byte) error {
	type column struct{ ID string }
	var report struct {
		Data struct {
			Tables [1]struct {
				Columns []column
				Rows    [][]any
			}
		}
	}
	if err := json.Unmarshal(body, &report); err != nil {
		return fmt.Errorf("parse budgets: %w", err)
	}
	t := report.Data.Tables[0]
	if want := c.BudgetTeams + (c.BudgetTeams+teamsPerDepartment-1)/teamsPerDepartment; len(t.Rows) != want {
		return fmt.Errorf("got %d budgets, want %d; try a new --dir", len(t.Rows), want)
	}
	for _, row := range t.Rows {
		for _, id := range []string{"spent", "projected"} {
			if amount, _ := row[slices.Index(t.Columns, column{id})].(float64); amount <= 0 {
				return fmt.Errorf("a budget lacks the figure %s: %v", id, row)
			}
		}
	}
	return nil
}
