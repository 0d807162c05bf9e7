package capacity

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/spending"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/series"
)

const budgetsTable = "budgets"

// The statuses of an account.
const (
	statusExceeded = "exceeded"
	statusAtRisk   = "at risk"
	statusOnTrack  = "on track"
	statusWithin   = "within budget"
	statusUnknown  = "unknown"
	statusNoBudget = "no budget"
)

// budgetBook returns the request's book in the server's time zone, which is that of the budgets' periods. It fails for
// a request whose figures cannot be compared with a budget.
func (h *Handler) budgetBook(req Request) (billing.Book, error) {
	book, settings := req.Book, h.opts.Settings()
	if book.Cluster != "" {
		return book, series.Errorf(series.Invalid, "budgets cover all clusters, so they cannot be limited to one")
	}
	if book.Currency != settings.Currency {
		return book, series.Errorf(series.Invalid, "budgets are in %s, not %.80q", settings.Currency, book.Currency)
	}
	location, err := time.LoadLocation(settings.Timezone)
	if err != nil {
		return book, err
	}
	// In another zone, the end of March would be some hours into April, or short of it.
	local := Request{Book: book}
	local.Now = book.Now.In(location)
	if err := local.parseRange(req.params); err != nil {
		return book, series.Errorf(series.Invalid, "budgets are in the time zone %s: %w", location, err)
	}
	return local.Book, nil
}

// checkDepartment returns an error if the request names a department that it cannot see, that does not exist,
// or that lacks its team.
func (r *Request) checkDepartment() error {
	last := r.End.Add(-time.Nanosecond)
	known := slices.Sorted(maps.Keys(r.DepartmentsAt(last)))
	switch {
	case r.department == "":
		return nil
	case r.Restriction != "":
		return series.Errorf(series.Invalid, "this credential is restricted, so it cannot see a department")
	case r.department != noDepartment && !slices.Contains(known, r.department):
		return unknownDepartment(r.department, known)
	case r.Team != "" && !r.isChosen(r.PayerAt(r.Team, last).Department):
		return series.Errorf(series.Invalid, "the team %.80q is not in the department %.80q", r.Team, r.department)
	}
	return nil
}

// addBudgets adds the budgets to the usual report, if there are any, and they apply to the request.
func (h *Handler) addBudgets(ctx context.Context, req Request, report *Report) error {
	book, err := h.budgetBook(req)
	if applies := err == nil && spending.HasBudgets(book.Organization, book.End.Add(-time.Nanosecond)); !applies {
		return nil
	}
	overview, err := spending.Read(ctx, h.opts.Bucket, h.opts.Query, book)
	if err != nil {
		return fmt.Errorf("read the budgets: %w", err)
	}
	if !slices.ContainsFunc(slices.Concat(overview.Teams, overview.Departments), spending.Account.HasBudget) {
		return nil // The budgets are those of teams that the request does not see.
	}
	t := report.addAccounts(req, overview)
	isStated := func(note string) bool { return slices.Contains(report.Caveats(), note) }
	t.Warnings = slices.DeleteFunc(overview.Notes, isStated)
	return nil
}

// reportOfBudgets returns a report that has only the table of budgets, and its finding.
func (h *Handler) reportOfBudgets(ctx context.Context, req Request) (*Report, error) {
	book, err := h.budgetBook(req)
	if err != nil {
		return nil, err
	}
	req.Book = book
	if req.department != "" { // A closed month keeps its departments.
		if err := req.LoadSpan(ctx, h.opts.Bucket, req.Span()); err != nil {
			return nil, err
		}
	}
	if err := req.checkDepartment(); err != nil {
		return nil, err
	}
	overview, err := spending.Read(ctx, h.opts.Bucket, h.opts.Query, book)
	if err != nil {
		return nil, err
	}
	if len(overview.Teams) == 0 {
		if err := req.CheckNames(ctx, h.opts.Query); err != nil {
			return nil, err
		}
	}
	covered := tally.Span{Start: tally.MonthOf(overview.AsOf.Add(-time.Nanosecond)).Start, End: book.End}
	for _, a := range slices.Concat(overview.Teams, overview.Departments) {
		covered = covered.Union(tally.Span{Start: a.Period.Start, End: book.End})
	}
	report := req.emptyReport(covered, overview.AsOf, append(req.DescribeEstimate(), overview.Notes...))
	report.addAccounts(req, overview)
	return report, nil
}

// addAccounts adds the finding and the table of budgets, and returns the table.
func (r *Report) addAccounts(req Request, overview *spending.Overview) *Table {
	accounts := slices.Concat(byUrgency(overview.Departments), byUrgency(overview.Teams))
	accounts = slices.DeleteFunc(accounts, func(a spending.Account) bool { return !req.isChosen(a.Department) })
	if f := r.budgetFinding(accounts); f.Answer != "" {
		r.Findings = slices.Insert(r.Findings, 0, f)
	}

	t := table(budgetsTable, "Budgets", strings.Fields("department team period unit status"), nil, nil, measure{})
	t.Note = "As of " + overview.AsOf.Format(tally.TimeFormat) + ". A department's figures include its teams. " +
		spending.Method + " Waste is the idle and stalled time that is expected in the rest of the period."
	t.Columns = append(t.Columns, Column{ID: "runsOut", Title: "Runs out"})
	for _, id := range strings.Fields("budget spent remaining projected error gap waste") {
		t.Columns = append(t.Columns, Column{ID: id, Title: titleOf(id), Unit: unitAmount})
	}
	t.Columns = append(t.Columns, Column{ID: "closesGap", Title: "Closes gap"}, Column{ID: "reason", Title: "Reason"})
	t.TotalRows, t.IsEstimate = len(accounts), req.IsEstimate
	if req.limit > 0 {
		accounts = accounts[:min(req.limit, len(accounts))]
	}
	for _, a := range accounts {
		t.Rows = append(t.Rows, r.budgetRow(a))
	}
	r.Tables = append(r.Tables, t)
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

func (r *Report) budgetRow(a spending.Account) []any {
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
	row := []any{a.Department, a.Team, periodName(a), r.unitOf(a), statusOf(a), runsOut}
	for _, amount := range []float64{budget, a.Spent, budget - a.Spent, a.Projected, a.Error, gap, a.Waste} {
		row = append(row, tally.Cell(amount))
	}
	return append(row, closesGap, a.Reason)
}

// writeBudgets writes the main columns of the table of budgets, so that a terminal has each account on one line. What
// accounts have in common goes into the headings.
func (r *Report) writeBudgets(w *textWriter, t *Table) {
	var headings []string
	groups := map[string]*Table{}
	for _, account := range r.records(budgetsTable) {
		kind := "team"
		if account.text("team") == "" {
			kind = "department"
		}
		heading := fmt.Sprintf("%ss, %s, in %s", titleOf(kind), account.text("period"), account.text("unit"))
		if reason := account.text("reason"); reason != "" {
			heading += " (" + reason + ")"
		}
		if groups[heading] == nil {
			shown := []string{kind, "status", "runsOut", "budget", "spent", "projected"}
			isHidden := func(c Column) bool { return !slices.Contains(shown, c.ID) }
			groups[heading] = &Table{Columns: slices.DeleteFunc(slices.Clone(t.Columns), isHidden)}
			headings = append(headings, heading)
		}
		var row []any
		for _, c := range groups[heading].Columns {
			row = append(row, account[c.ID])
		}
		groups[heading].Rows = append(groups[heading].Rows, row)
	}
	for _, heading := range headings {
		w.section(heading)
		w.table(r.textColumns(groups[heading]))
	}
	w.paragraph("", t.Omission())
	w.section("As of " + r.AsOf.Format(tally.TimeFormat) + ". For the projections' errors and waste, use --format=csv.")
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

func (r *Report) unitOf(a spending.Account) string {
	if a.Budget.InGPUHours {
		return unitHours
	}
	return r.Currency
}

func periodName(a spending.Account) string {
	switch start := a.Period.Start; a.Budget.Period {
	case "year":
		return start.Format("2006")
	case "quarter":
		return fmt.Sprintf("%d-Q%d", start.Year(), (start.Month()+2)/3)
	default:
		return start.Format(billing.MonthFormat)
	}
}

// budgetFinding counts the budgets by status, and describes the one that is furthest over.
func (r *Report) budgetFinding(accounts []spending.Account) Finding {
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
	f := Finding{ID: budgetsTable, Title: "Budgets", Answer: strings.Join(parts, ", ")}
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
	amount := func(v float64) string { return tally.FormatMoney(v) + " " + r.unitOf(a) }
	verb := "runs"
	if a.Exceeds(a.Spent) {
		verb = "ran"
	}
	f.Detail = fmt.Sprintf("The %s %s has spent %s of %s for %s, and %s out on %s.", kind, cliutil.Printable(name),
		tally.FormatMoney(a.Spent), amount(a.Budget.Amount), periodName(a), verb, a.RunsOut.Format(time.DateOnly))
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
