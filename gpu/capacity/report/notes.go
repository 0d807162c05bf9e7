package report

import (
	"fmt"
	"slices"
	"time"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/cliutil"
)

const (
	// maxLag is how far the ledger can be behind the clock without a note.
	maxLag = 10 * time.Minute
	// minNotedUnknown is the share of unknown time from which a report explains it.
	minNotedUnknown = 0.05
)

// rangeNotes apply to every figure of the range: whose time the report has, and which hours the ledger lacks.
func rangeNotes(r *reader) (notes []string) {
	book := r.book
	if book.Restriction != "" && !book.IsConfined {
		notes = append(notes, fmt.Sprintf("This credential is restricted to %s. The figures cover only those series, and "+
			"the others are blank. There is no ranking or forecast.", book.Restriction))
	}
	if book.Department != "" {
		notes = append(notes, fmt.Sprintf("The figures are limited to %s. A team that has moved has only its days there.",
			describeDepartment(book.Department)))
	}
	if book.Month != "" && !tally.PeriodStart(book.Start, "day").Equal(book.Start) {
		notes = append(notes, fmt.Sprintf("A month has the same bill in every time zone, so it does not begin at midnight "+
			"in %s.", book.Start.Location()))
	}
	return slices.Concat(notes, coverageNotes(r), tally.DescribeOmissions(book.Omissions, book.Span()))
}

// coverageNotes say which hours the ledger lacks. A restricted credential sees too little to tell.
func coverageNotes(r *reader) []string {
	book := r.book
	if book.Restriction != "" {
		return nil
	}
	length := min(book.End.Sub(book.Start), book.Now.Sub(book.Start)).Hours()
	missing := length - recordedHours(r)
	if missing <= maxLag.Hours() {
		return nil
	}
	reason := "Varve has no GPU samples of that time, or the GPU model was off."
	if pending := min(missing, provisionalHours(book)); pending > maxLag.Hours() {
		reason = fmt.Sprintf("Varve has yet to compute up to %.1f of them, so the figures may be far too low.", pending)
		if isHeldBack := len(tally.DescribeOmissions(book.Omissions, book.Span())) > 0; !isHeldBack {
			reason += " Try again in a few minutes."
		}
	}
	return []string{fmt.Sprintf("The ledger has no entries for %.1f of the %.1f hours in this time range. %s",
		missing, length, reason)}
}

// provisionalHours returns the length of the evaluation gaps within the report. Gaps that overlap count twice.
func provisionalHours(book *billing.Book) float64 {
	var sum time.Duration
	for _, gap := range book.EvaluationGaps {
		millis := min(gap.To, book.End.UnixMilli()) - max(gap.From, book.Start.UnixMilli())
		sum += time.Duration(max(0, millis)) * time.Millisecond
	}
	return sum.Hours()
}

// costNotes apply to every table with the time or the costs of owners. They include rangeNotes.
var costNotes = shared(func(r *reader) []string {
	book, charges := r.book, chargesOf(r)
	used := charges.Used
	notes := rangeNotes(r)
	if hidden := book.DescribeUnchecked("GPU-hours and costs", ledger.TeamSeconds); hidden != nil {
		return append(notes, hidden...)
	}
	switch hasLedger := book.Restriction != "" || recordedHours(r) > 0; {
	case len(used) > 0:
	case hasLedger && book.Team != "":
		return append(notes, fmt.Sprintf("The team %s has no GPU time in this time range.", cliutil.Printable(book.Team)))
	case hasLedger && book.Department != "":
		return append(notes, "The department has no GPU time in this time range.")
	default: // One sentence then says more than the hours that are missing.
		notes = slices.DeleteFunc(notes, func(note string) bool { return slices.Contains(coverageNotes(r), note) })
		return append(notes, describeEmptyLedger(book))
	}

	if hours := used.Where("ownership", "unknown").Where("state", ledger.Free).Sum() / 3600; hours >= 0.5 {
		notes = append(notes, fmt.Sprintf("%.0f GPU-hours count as free but may have been allocated, because their "+
			"exporter reports no workloads.", hours))
	}
	if share := used.Where("state", ledger.Unknown).Sum() / used.Sum(); share >= minNotedUnknown {
		notes = append(notes, fmt.Sprintf("%.0f%% of the GPU-hours are unknown, because those GPUs reported no "+
			"utilization. The operator carries them. After an import, all GPUs are unknown until live samples arrive.",
			100*share))
	}
	unobserved := used.Where("ownership", ledger.Unobserved).Where("state", tally.ChargedStates...)
	if hours := unobserved.Sum() / 3600; hours >= 0.5 {
		notes = append(notes, fmt.Sprintf("%.1f GPU-hours are charged although their exporter was absent or silent, "+
			"or gave no utilization. They count as busy, or as idle if the workload was idle before a silence.", hours))
	}
	return append(notes, charges.Tariff.Notes(slices.Concat(used, charges.Owed))...)
})

func describeEmptyLedger(book *billing.Book) string {
	if !book.FirstProvisional(book.Start, book.End).IsZero() {
		return "The ledger has no entries in this time range yet. They are being computed, so try again later."
	}
	return "The ledger has no entries in this time range. If your samples begin later, choose another range, such as " +
		"14d. If GPUs were reporting, check that their tenant is " + book.Tenant + ", and run varve gpu doctor."
}

// billNotes apply to what teams owe. They include costNotes.
var billNotes = shared(func(r *reader) []string {
	book, charges := r.book, chargesOf(r)
	notes := slices.Clone(costNotes(r))
	if len(charges.Used) > 0 && !book.SeesSubset() {
		var unowned tally.Amounts
		r.run(func(rd *tally.Reader) { book.ReadUnowned(rd, &unowned, book.Span()) })
		notes = slices.Concat(notes, billing.DescribeDifferences(checksOf(r)),
			billing.DescribeUnowned(unowned, charges.Used.Where("state", ledger.Busy)), book.OrganizationNotes(charges))
	}
	notes = append(notes, book.StatementNotes(charges)...)
	if r.req.Table != nil { // Otherwise the table of departments has them.
		notes = append(notes, charges.UnlistedNotes()...)
	}
	return notes
})
