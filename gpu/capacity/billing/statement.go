package billing

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"
	"unsafe"

	"github.com/varvedb/varve/gpu/capacity/money"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// Closing a month copies the teams' sums of the ledger into a statement, with their prices. Whatever the ledger says
// differently later is a correction, which belongs to the first open month, and is stored when that month is closed.
//
// The ledger also changes when parts of it are deleted or expire, and such a loss must not be billed. Each step
// therefore records a control total. A recomputation replaces the total together with its parts, whereas a loss either
// leaves the parts short of the total, or takes steps of the total too. Only days that show neither sign of a loss are
// corrected.

// statement is the bill of one month. docs/reference/storage-format.md specifies its encoding.
type statement struct {
	Number int       `json:"number"`
	Time   time.Time `json:"time"`
	Month  string    `json:"month"`
	// Reopened withdraws the last statement that is in force. The remaining fields are then empty.
	Reopened bool `json:"reopened,omitempty"`

	tally.Span
	Currency string      `json:"currency,omitempty"`
	Prices   Prices      `json:"prices,omitempty"`
	Days     []billedDay `json:"days,omitempty"`
	// Corrections has the differences to what has been billed for days of earlier months.
	Corrections []billedDay `json:"corrections,omitempty"`
	// Checks compare the month with the schedulers. They are kept out of Notes, which teams may read.
	Checks []Check `json:"checks,omitempty"`
	// Notes say what the statement is known to lack.
	Notes []string `json:"notes,omitempty"`

	priceList *PriceList // Of Prices, once the statement has been read.
	unowned   []string   // See DescribeUnowned. Unlike Notes, which teams see, it is for whoever closes the month.
}

const (
	// MonthFormat is the layout of a month's name.
	MonthFormat = "2006-01"
	// correctedMonths is the number of closed months, from the last one back, that are compared with the ledger.
	correctedMonths = 12
	// Tolerance is in GPU-seconds. It is far above the rounding errors of a day's sum, and below any step.
	Tolerance = 0.5
)

// size estimates the memory of a statement. Its lines share their labels.
func (s *statement) size() (bytes int64) {
	for _, day := range slices.Concat(s.Days, s.Corrections) {
		bytes += int64(len(day.Lines)) * int64(unsafe.Sizeof(lineItem{}))
	}
	return bytes
}

func (s *statement) dropLinesOfDays() {
	for i := range s.Days {
		s.Days[i].Lines = nil
	}
}

type billedDay struct {
	tally.Span
	// Steps counts the samples of the control total in each hour.
	Steps []int      `json:"steps"`
	Lines []lineItem `json:"lines"`
	// Placements is nil if the day was closed without an organization file. The day then follows the current file.
	Placements placements `json:"placements,omitzero"`

	total float64 // The control total, if the day has just been read.
}

// readDays returns what the ledger has for consecutive days, and the warnings of the queries. It reads all of the
// tenant's series, whatever the restriction of ctx.
func (bk *Book) readDays(ctx context.Context, query rules.QueryFunc, days []tally.Span) ([]billedDay, []string, error) {
	rd := tally.NewReader(tenant.Unrestrict(ctx), query)
	result := make([]billedDay, len(days))
	writer := lineWriter{book: bk, days: map[int64]*billedDay{}}
	for i, s := range days {
		result[i] = billedDay{Span: s, Placements: bk.placementsDuring(s)}
		writer.days[s.End.UnixMilli()] = &result[i]
	}
	totals := tally.Timeline{}
	// One query, so that the count and the sum are of the same samples.
	control := fmt.Sprintf(`sum(sum_over_time(%s[1h])) or label_replace(sum(count_over_time(%[1]s[1h])), `+
		`"of", "steps", "", "")`, ledger.TotalSeconds)
	for _, steps := range tally.StepsOf(days) {
		rd.StartMatrix(writer.add, fmt.Sprintf("sum_over_time(%s[%dms])", ledger.TeamSeconds, steps.Interval), steps)
		// The steps are the ends of days of equal length. A timeline is keyed by the start of each day or hour.
		covered := tally.Span{Start: time.UnixMilli(steps.Start - steps.Interval), End: time.UnixMilli(steps.End)}
		if covered.Length() >= time.Hour {
			rd.StartTimeline(totals, control, covered.EveryHour())
		}
	}
	warnings, err := rd.Wait()
	if err != nil {
		return nil, nil, err
	}

	for _, day := range writer.days {
		for hour := day.Start; hour.Before(day.End); hour = hour.Add(time.Hour) {
			day.Steps = append(day.Steps, int(totals[hour.Unix()].Where("of", "steps").Sum()))
			day.total += totals[hour.Unix()].Where("of", "").Sum()
		}
	}
	return result, warnings, nil
}

// isBalanced reports whether the lines of a day that has just been read add up to its control total.
func (d billedDay) isBalanced() bool {
	sum := 0.0
	for _, l := range d.Lines {
		sum += l.Seconds
	}
	return math.Abs(sum-d.total) <= Tolerance
}

// hasLostData reports whether a day that has just been read may lack anything that was billed.
func (d billedDay) hasLostData(billed billedDay) bool {
	hasAllSteps := slices.EqualFunc(d.Steps, billed.Steps, func(now, then int) bool { return now >= then })
	// Imported or old results may never have had a control total, and could then vanish without a trace.
	isEmptied := len(billed.Lines) > 0 && len(d.Lines) == 0
	return !hasAllSteps || isEmptied || !d.isBalanced()
}

// minus returns the lines that must be added to the billed lines to give the lines of d.
func (d billedDay) minus(billed billedDay) (differences []lineItem) {
	// Few days ever change, and the ledger gives their series in the order in which they were billed.
	isSame := func(a, b lineItem) bool { return a.Labels == b.Labels && math.Abs(a.Seconds-b.Seconds) <= Tolerance }
	if slices.EqualFunc(d.Lines, billed.Lines, isSame) {
		return nil
	}
	bySeries := make(map[labelSet]lineItem, len(d.Lines))
	add := func(lines []lineItem, sign float64) {
		for _, l := range lines {
			l.Seconds = bySeries[l.Labels].Seconds + sign*l.Seconds
			bySeries[l.Labels] = l
		}
	}
	add(d.Lines, 1)
	add(billed.Lines, -1) // Last, so that a series is corrected at the price at which it was billed.
	for _, l := range bySeries {
		if math.Abs(l.Seconds) > Tolerance {
			differences = append(differences, l)
		}
	}
	slices.SortFunc(differences, func(a, b lineItem) int { return cmp.Compare(a.Labels, b.Labels) })
	return differences
}

// billedSoFar returns the days of the statements with their corrections, by the Unix time of their start.
func billedSoFar(statements []*statement) map[int64]billedDay {
	billed := map[int64]billedDay{}
	for _, s := range statements {
		for _, day := range slices.Concat(s.Days, s.Corrections) {
			// Lines add up, because the lines of a correction are differences. A correction's Steps are totals, and replace the
			// earlier ones.
			if before, isCorrected := billed[day.Start.Unix()]; isCorrected {
				day.Lines = slices.Concat(before.Lines, day.Lines)
			}
			billed[day.Start.Unix()] = day
		}
	}
	return billed
}

// correctable returns the statements whose days get corrections.
func (bk *Book) correctable() []*statement {
	recent := slices.Clone(bk.statements[max(0, len(bk.statements)-correctedMonths):])
	return slices.DeleteFunc(recent, func(s *statement) bool { return s.Currency != bk.Currency })
}

// readCorrections returns the corrections that no statement has yet, and the days that differ but have lost data.
func (bk *Book) readCorrections(ctx context.Context, query rules.QueryFunc) (pending, lost []billedDay, _ error) {
	billed := billedSoFar(bk.correctable())
	for _, s := range bk.correctable() {
		var spans []tally.Span
		for _, day := range s.Days {
			spans = append(spans, day.Span)
		}
		ofMonth, release := budget.Scope(ctx)              // Only the differences are kept.
		days, _, err := bk.readDays(ofMonth, query, spans) // Ignore the warnings: the control total reveals missing data.
		release(0)
		if err != nil {
			return nil, nil, fmt.Errorf("compare %s with its statement: %w", s.Month, err)
		}
		for _, day := range days {
			before := billed[day.Start.Unix()]
			switch differences := day.minus(before); {
			case len(differences) == 0:
			case day.hasLostData(before):
				lost = append(lost, billedDay{Span: day.Span})
			default:
				day.Lines = differences
				pending = append(pending, day)
			}
		}
	}
	return pending, lost, bk.addCauses(ctx, query, pending)
}

// openMonth returns the name and the span of the month after a statement. It begins where the statement ends, even if
// the time zone has changed.
func (s *statement) openMonth(location *time.Location) (string, tally.Span) {
	// The middle of the month is in the same month in every time zone.
	month := tally.MonthOf(s.End.In(location).AddDate(0, 0, 15))
	return month.Start.Format(MonthFormat), tally.Span{Start: s.End.In(location), End: month.End}
}

// closeDelay is how long after its end a month can be closed. It lets the model record the last steps.
const closeDelay = time.Hour

func (s *statement) refuse(format string, args ...any) error {
	return series.Errorf(series.Invalid, "cannot close %s: %s", s.Month, fmt.Sprintf(format, args...))
}

// takeTurn makes a new statement start where the last one ends. It fails unless the month is the next, and is over.
func (bk *Book) takeTurn(s *statement) error {
	if last := bk.lastStatement(); last != nil {
		next, period := last.openMonth(bk.Start.Location())
		s.Span = period
		if s.Month == last.Month {
			return s.refuse("it is already closed, so the next to close is %s", next)
		}
		if next != s.Month {
			return s.refuse("the last closed month is %s, so the next to close is %s", last.Month, next)
		}
	}
	if ready := s.End.Add(closeDelay); bk.Now.Before(ready) {
		return s.refuse("wait until %s, an hour after it ends", ready.Format(time.RFC3339))
	}
	return nil
}

// close returns the statement of the month that is the request's range. With force, its ledger may be incomplete.
func (bk Book) close(ctx context.Context, query rules.QueryFunc, force bool) (*statement, error) {
	s := &statement{Month: bk.Month, Span: tally.MonthOf(bk.Start), Currency: bk.Currency, Prices: bk.Prices.All()}
	if err := bk.takeTurn(s); err != nil {
		return nil, err
	}
	// Hours are provisional while the ruler has yet to compute them. The zero time means that there are none.
	provisionalFrom := bk.FirstProvisional(s.Start, s.End)
	omissions := tally.DescribeOmissions(bk.Omissions, s.Span)
	if !provisionalFrom.IsZero() && !force {
		return nil, series.Errorf(series.Unavailable, "cannot close %s yet: its ledger is being computed from %s on; "+
			"with --force, the rest becomes a billing correction. %s", s.Month, provisionalFrom.Format(tally.TimeFormat),
			cmp.Or(strings.Join(omissions, " "), "This usually takes minutes."))
	}

	days, warnings, err := bk.readDays(ctx, query, s.Split(s.Starts("day")))
	if err != nil {
		return nil, err
	}
	unbalanced := slices.DeleteFunc(slices.Clone(days), billedDay.isBalanced)
	s.Notes = append(describeLoss("time may be missing on", unbalanced), warnings...)
	if len(s.Notes) > 0 && !force {
		return nil, series.Errorf(series.Invalid, "cannot close %s without --force: %s", s.Month, s.Notes[0])
	}

	if err := bk.checkMonth(ctx, query, s, days); err != nil {
		return nil, err
	}
	if findings := s.missingOwners(); len(findings) > 0 {
		if !force {
			return nil, series.Errorf(series.Invalid, "cannot close %s without --force: %s", s.Month,
				strings.Join(findings, " "))
		}
		s.Notes = append(s.Notes, "Over 1% of a cluster's allocated or busy time had no owner, so bills may be too low.")
	}
	if ties := bk.tariffOfDays(days).describeTies(); len(ties) > 0 {
		return nil, s.refuse("%s", ties[0])
	}
	if bk.hasWaived(days) {
		if !force {
			return nil, series.Errorf(series.Invalid, "cannot close %s without --force: %s", s.Month, waivedNote)
		}
		s.Notes = append(s.Notes, "GPUs of an unknown model had no price, and were not charged.")
	}
	if !provisionalFrom.IsZero() {
		s.Notes = append(s.Notes, "Hours from "+provisionalFrom.Format(tally.TimeFormat)+" on were provisional.")
	}
	hasLines := slices.ContainsFunc(days, func(d billedDay) bool { return len(d.Lines) > 0 })
	if !hasLines && len(bk.statements) == 0 {
		return nil, s.refuse("the ledger of tenant %s has no entries in it", bk.Tenant)
	}

	pending, lost, err := bk.readCorrections(ctx, query)
	if err != nil {
		return nil, err
	}
	s.Days = days
	s.Corrections = pending
	s.Notes = append(s.Notes, describeLoss("there are no billing corrections for", lost)...)
	s.Notes = slices.Concat(s.Notes, omissions, bk.describeOmissions(days))
	for _, day := range slices.Concat(s.Days, s.Corrections) {
		if i := slices.IndexFunc(day.Lines, func(l lineItem) bool { return math.IsNaN(l.PerHour) }); i >= 0 {
			pairs := day.Lines[i].Labels.pairs()
			of := Product{cluster: pairs["cluster"], model: pairs["model"]}
			return nil, s.refuse("the %s has no price on %s; add one to --capacity.prices-file",
				of, day.Start.Format(time.DateOnly))
		}
	}
	return s, nil
}

func (bk *Book) tariffOfDays(days []billedDay) Tariff {
	var products []Product
	reader := bk.newLineReader(nil)
	for _, day := range days {
		for _, of := range productsOf(reader.visible(day.Lines)) {
			if !slices.Contains(products, of) {
				products = append(products, of)
			}
		}
	}
	return bk.tariff(products)
}

// countHours returns the numbers of hours in which the ledger has any step, and in which it has none.
func countHours(days []billedDay) (recorded, empty int) {
	for _, day := range days {
		for _, steps := range day.Steps {
			if steps > 0 {
				recorded++
			} else {
				empty++
			}
		}
	}
	return recorded, empty
}

// describeOmissions says what a new statement lacks for reasons that may be harmless, such as a fleet's first day.
func (bk *Book) describeOmissions(days []billedDay) (notes []string) {
	if _, empty := countHours(days); empty > 0 {
		notes = append(notes, fmt.Sprintf("The ledger had no entries for %s of the month. Either no GPU was reporting, or "+
			"the entries had been deleted or had expired.", cliutil.Plural(empty, "hour")))
	}
	if last := bk.lastStatement(); last != nil && last.Currency != bk.Currency {
		notes = append(notes, fmt.Sprintf("The months that were closed in %s are no longer corrected.", last.Currency))
	}
	return notes
}

// review returns what an operator should check in a new statement: its checks, its unused prices, the teams that
// the organization file lacks, and its total.
func (bk Book) review(s *statement) []string {
	if s.Reopened {
		return nil
	}
	var seconds tally.Amounts
	unlisted := map[string]bool{}
	reader := bk.newLineReader(nil)
	for _, day := range slices.Concat(s.Days, s.Corrections) {
		ofDay := reader.visible(day.Lines)
		day.Placements.place(ofDay, unlisted)
		seconds = append(seconds, ofDay...)
	}
	debts := debtsOf([]*Charge{{Seconds: seconds}}).OfTeams()
	hours := 0.0
	for _, d := range debts {
		hours += d.Hours
	}
	total := fmt.Sprintf("Teams are charged %s %s for %.2f GPU-hours.",
		money.Format(debts.BilledBy()[""]), s.Currency, hours)
	return slices.Concat(DescribeDifferences(s.Checks), s.unowned, s.describeUnchecked(),
		bk.TariffOf(seconds).Notes(seconds), describeUnlisted(unlisted), []string{total})
}

// reopen returns the statement that withdraws the request's month. Without force, the ledger must still have all that
// was billed in it.
func (bk Book) reopen(ctx context.Context, query rules.QueryFunc, force bool) (*statement, error) {
	last := bk.lastStatement()
	if last == nil {
		return nil, series.Errorf(series.Invalid, "cannot reopen %s: tenant %s has no closed month", bk.Month, bk.Tenant)
	}
	if last.Month != bk.Month {
		return nil, series.Errorf(series.Invalid, "cannot reopen %s: the last closed month is %s", bk.Month, last.Month)
	}
	// readCorrections skips the statements in other currencies than the request's.
	bk.Currency = last.Currency
	_, lost, err := bk.readCorrections(ctx, query)
	if err != nil {
		return nil, err
	}
	// Only the days for which the withdrawn statement has lines, including corrections, would be billed again.
	own := billedSoFar([]*statement{last})
	lost = slices.DeleteFunc(lost, func(d billedDay) bool { return len(own[d.Start.Unix()].Lines) == 0 })
	if notes := describeLoss("a new statement would lack time on", lost); notes != nil && !force {
		return nil, series.Errorf(series.Invalid, "cannot reopen %s without --force: %s", bk.Month, notes[0])
	}
	return &statement{Month: bk.Month, Reopened: true}, nil
}

// alignMonth gives a month or a quarter the bounds with which its months are billed, so that no time zone changes
// a bill. A range that can have corrections starts with a whole billed day, because the ledger would give a part of
// that day with its corrections already in it. alignMonth reports whether the range has changed.
func (bk *Book) alignMonth() bool {
	before := bk.Span()
	location := bk.Start.Location()
	for _, s := range bk.statements {
		if next, _ := s.openMonth(location); next == bk.Month {
			bk.Start = s.End.In(location)
		} else if s.Month == bk.Month {
			bk.Start = s.Start.In(location)
		}
		if s.Month == cmp.Or(bk.LastMonth, bk.Month) {
			bk.End = s.End.In(location)
		}
		i := slices.IndexFunc(s.Days, func(day billedDay) bool { return day.Has(bk.Start) })
		// Corrections of s belong to later months, so only a range that extends past s could count a correction twice.
		if i >= 0 && bk.End.After(s.End) {
			bk.Start = s.Days[i].Start.In(location)
		}
	}
	return !bk.Start.Equal(before.Start) || !bk.End.Equal(before.End)
}

func (bk *Book) lastStatement() *statement {
	if len(bk.statements) == 0 {
		return nil
	}
	return bk.statements[len(bk.statements)-1]
}
