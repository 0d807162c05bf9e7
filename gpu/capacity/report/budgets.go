package report

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/varvedb/varve/gpu/capacity/money"
	"github.com/varvedb/varve/gpu/capacity/spending"
	"github.com/varvedb/varve/gpu/capacity/table"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/tenant"
)

var budgetTables = []*Definition{{
	ID: "budgets", params: append(slices.Clip(ofRange), "department"), loadsStatements: true,
	build: budgets, writeText: writeBudgets,
	notes: func(r *reader) []string {
		if !r.req.isAbout("budgets") { // Beside other parts, they are the table's warnings.
			return nil
		}
		return overviewOf(r).Notes
	},
	fill: func(r *reader, report *Report) {
		overview := overviewOf(r)
		if !r.req.isAbout("budgets") || overview.AsOf.IsZero() {
			return
		}
		report.Start, report.End = tally.MonthOf(overview.AsOf.Add(-time.Nanosecond)).Start, r.req.BudgetEnd
		for _, a := range accountsOf(r) {
			if a.Period.Start.Before(report.Start) {
				report.Start = a.Period.Start
			}
		}
		report.Timezone, report.AsOf = r.book.Zone.String(), overview.AsOf.Truncate(time.Second)
		report.Month, report.ProvisionalFrom = "", time.Time{}
	},
}}

// The statuses of an account.
const (
	statusExceeded = "exceeded"
	statusAtRisk   = "at risk"
	statusOnTrack  = "on track"
	statusWithin   = "within budget"
	statusUnknown  = "unknown"
	statusNoBudget = "no budget"
)

// checkBudgetsApply fails for a request whose figures cannot be compared with a budget.
func checkBudgetsApply(req *Request) error {
	switch book := req.Book; {
	case book.Cluster != "":
		return errors.New("budgets cover all clusters, so they cannot be limited to one")
	case book.Currency != req.BudgetCurrency:
		return fmt.Errorf("budgets are in %s, not %.80q", req.BudgetCurrency, book.Currency)
	case req.BudgetEnd.IsZero():
		return fmt.Errorf("budgets are in the time zone %s, where the time range is in the future", book.Zone)
	}
	return nil
}

// checkMembership refuses a department that a credential with matchers names, or that lacks the request's team.
func checkMembership(r *reader, end time.Time) {
	book := r.book
	switch {
	case book.Department == "":
	case tenant.RestrictionFromContext(r.ctx).Applies():
		r.refuse("this credential is restricted, so it cannot see a department")
	case book.Team != "" && !book.Covers(book.PayerAt(book.Team, end.Add(-time.Nanosecond))):
		r.refuse("the team %.80q is not in the department %.80q", book.Team, book.Department)
	}
}

// overviewOf is empty if the table is one of several parts, and no budgets apply to the request.
var overviewOf = shared(func(r *reader) *spending.Overview {
	book := *r.book
	book.End, book.Now = r.req.BudgetEnd, book.Now.In(book.Zone)
	err := checkBudgetsApply(r.req)
	if r.req.isAbout("budgets") {
		if err != nil {
			r.refuse("%w", err)
			return &spending.Overview{}
		}
		checkMembership(r, book.End)
	} else if err != nil || !spending.HasBudgets(book.Organization, book.End.Add(-time.Nanosecond)) {
		return &spending.Overview{}
	}
	overview, err := spending.Read(r.ctx, r.bucket, r.query, book)
	if !r.check(err) {
		return &spending.Overview{}
	}
	return overview
})

// accountsOf returns the most urgent accounts of each kind first.
func accountsOf(r *reader) []spending.Account {
	return slices.Concat(byUrgency(overviewOf(r).Departments), byUrgency(overviewOf(r).Teams))
}

func budgets(r *reader) *table.Table {
	overview, accounts := overviewOf(r), accountsOf(r)
	isAlone := r.req.isAbout("budgets")
	if !isAlone && !slices.ContainsFunc(accounts, spending.Account.HasBudget) {
		return nil
	}
	t := tableInOrder("Budgets", strings.Fields("department team period unit status"), nil, nil)
	t.Note = "As of " + overview.AsOf.Format(tally.TimeFormat) + ". A department's figures include its teams. " +
		spending.Method + " Waste is the idle and stalled time that is expected in the rest of the period."
	t.Columns = append(t.Columns, column("runsOut", "Runs out", ""))
	for _, id := range strings.Fields("budget spent remaining projected error gap waste") {
		t.Columns = append(t.Columns, column(id, titleOf(id), table.Amount))
	}
	t.Columns = append(t.Columns, column("closesGap", "Closes gap", ""), column("reason", "Reason", ""))
	for _, a := range accounts {
		t.Rows = append(t.Rows, budgetRow(a, r.book.Currency))
	}
	if !isAlone {
		stated := append(rangeNotes(r), tally.DescribeProvisional(r.book.FirstProvisional(r.book.Start, r.book.End))...)
		t.Warnings = slices.DeleteFunc(slices.Clone(overview.Notes), func(note string) bool {
			return slices.Contains(stated, note)
		})
	}
	return t
}

// byUrgency sorts accounts by the share of its budget that each has spent or will spend, and then by name.
func byUrgency(accounts []spending.Account) []spending.Account {
	share := func(a spending.Account) float64 {
		switch {
		case !a.HasBudget():
			return math.NaN() // It compares as less than any number.
		case math.IsNaN(a.Projected):
			return a.Spent / a.Budget.Amount
		}
		return a.Projected / a.Budget.Amount
	}
	return slices.SortedStableFunc(slices.Values(accounts), func(a, b spending.Account) int {
		return cmp.Compare(share(b), share(a))
	})
}

func budgetRow(a spending.Account, currency string) []any {
	budget, gap := math.NaN(), math.NaN()
	if a.HasBudget() {
		budget, gap = a.Budget.Amount, a.Gap()
	}
	runsOut, closesGap := "", ""
	if !a.RunsOut.IsZero() {
		runsOut = a.RunsOut.Format(time.DateOnly)
	}
	if a.Exceeds(a.Projected) && !a.HasEnded {
		closesGap = "no"
		if a.WasteClosesGap() {
			closesGap = "yes"
		}
	}
	row := []any{a.Department, a.Team, a.PeriodName(), a.Unit(currency), statusOf(a), runsOut}
	for _, amount := range []float64{budget, a.Spent, budget - a.Spent, a.Projected, a.Error, gap, a.Waste} {
		row = append(row, table.Cell(amount))
	}
	return append(row, closesGap, a.Reason)
}

// writeBudgets writes the main columns of the table of budgets, so that a terminal has each account on one line. What
// accounts have in common goes into the headings.
func writeBudgets(w *textWriter, t *table.Table) {
	var headings []string
	groups := map[string]*table.Table{}
	for _, row := range t.Rows {
		account := t.Record(row)
		kind := "team"
		if account.Text("team") == "" {
			kind = "department"
		}
		heading := fmt.Sprintf("%ss, %s, in %s", titleOf(kind), account.Text("period"), account.Text("unit"))
		if reason := account.Text("reason"); reason != "" {
			heading += " (" + reason + ")"
		}
		one := table.Table{Columns: t.Columns, Rows: [][]any{row}}
		narrow := one.Only(kind, "status", "runsOut", "budget", "spent", "projected")
		if groups[heading] == nil {
			groups[heading], headings = narrow, append(headings, heading)
		} else {
			groups[heading].Rows = append(groups[heading].Rows, narrow.Rows...)
		}
	}
	for _, heading := range headings {
		w.out.Section(heading)
		w.out.Table(groups[heading])
	}
	w.out.Section("As of " + w.report.AsOf.Format(tally.TimeFormat) +
		". For the projections' errors and waste, use --format=csv.")
}

func statusOf(a spending.Account) string {
	switch {
	case !a.HasBudget():
		return statusNoBudget
	case a.Exceeds(a.Spent):
		return statusExceeded
	case a.Exceeds(a.Projected):
		return statusAtRisk
	case math.IsNaN(a.Projected):
		return statusUnknown
	case a.HasEnded:
		return statusWithin
	}
	return statusOnTrack
}

// budgetFinding counts the budgets by status, and describes the one that is furthest over.
func budgetFinding(r *reader) Finding {
	accounts := accountsOf(r)
	counts := map[string]int{}
	var over []spending.Account
	for _, a := range accounts {
		status := statusOf(a)
		counts[status]++
		if status == statusExceeded || status == statusAtRisk {
			over = append(over, a)
		}
	}
	var parts []string
	for _, status := range []string{statusExceeded, statusAtRisk, statusOnTrack, statusWithin, statusUnknown} {
		if counts[status] > 0 {
			parts = append(parts, fmt.Sprintf("%d %s", counts[status], status))
		}
	}
	f := Finding{ID: "budgets", Title: "Budgets", Answer: strings.Join(parts, ", ")}
	if len(over) == 0 {
		f.Detail = "No budget is known to run out before its period ends."
		return f
	}

	a := byUrgency(over)[0]
	kind, name := "team", a.Team
	if a.Team == "" {
		kind, name = "department", a.Department
	}
	f.Labels = map[string]string{kind: name}
	amount := func(v float64) string { return money.Format(v) + " " + a.Unit(r.book.Currency) }
	verb := "runs"
	if a.Exceeds(a.Spent) {
		verb = "ran"
	}
	f.Detail = fmt.Sprintf("The %s %s has spent %s of %s for %s, and %s out on %s.", kind, cliutil.Printable(name),
		money.Format(a.Spent), amount(a.Budget.Amount), a.PeriodName(), verb, a.RunsOut.Format(time.DateOnly))
	if spendsMore := a.Projected > a.Spent; spendsMore {
		verdict := "is not enough"
		if a.WasteClosesGap() {
			verdict = "closes the gap"
		}
		f.Detail += fmt.Sprintf(" It is projected to overspend by %s. Ending its waste would save %s, which %s.",
			amount(a.Gap()), amount(a.Waste), verdict)
	}
	return f
}
