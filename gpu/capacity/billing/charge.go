package billing

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// Late samples can still change the ledger. Closing a month freezes its hours and prices in a statement (statement.go).
// If the ledger of a closed day changes afterward, the difference is a correction, which is billed in the next month
// that is closed.

// Charge holds the teams' GPU time during a span in which no price changes and no team moves. Every bill is a sum of
// charges.
type Charge struct {
	tally.Span
	Seconds tally.Amounts
	bill
	IsCorrection bool
	ChangedMonth string // The closed month whose ledger a correction is about.

	placements placements
}

// bill is the month in which a charge is billed.
type bill struct {
	Month  string
	Period tally.Span
	Number int // The number of the month's statement, or 0 if the charge is in none.
}

// Charges holds what is billed in a range, and what was used in it. The two differ by billing corrections.
type Charges struct {
	All      []*Charge     // By month, and then by time.
	Debts    Debts         // What teams owe for All.
	Owed     tally.Amounts // The seconds of all charges. Only what is owed may be computed from them.
	Used     tally.Amounts // The range's own seconds, as they are known now.
	Tariff   Tariff        // Of the products in Owed and Used.
	Warnings []string      // The warnings of the queries.
	// Later has the corrections of the range's days that are billed after the range. Nothing is owed for them in it.
	Later []*Charge
	// Undivided is like All, but also has the time of other departments. That decides which rows of a bill get its odd
	// cents, and must not be shown.
	Undivided []*Charge

	lostDays []billedDay     // The days of closed months that cannot be corrected.
	unlisted map[string]bool // The teams that the organization file lacks on any of their days.
}

// ReadCharges returns the charges of the range. With daily set, none is longer than a day. Whole days of closed months
// come from their statements, and the remaining time from the ledger. A range has a month's corrections if it has the
// start of that month. The amounts have the labels DepartmentLabel and CostCenterLabel.
func (bk *Book) ReadCharges(ctx context.Context, query rules.QueryFunc, daily bool) (*Charges, error) {
	d, err := bk.readOwed(ctx, query, daily, strings.Fields("cluster team model state ownership"))
	if err != nil {
		return nil, err
	}
	if d.Used, err = bk.readClosedUse(ctx, query, d); err != nil {
		return nil, err
	}
	for _, c := range d.All {
		c.placements.place(c.Seconds, d.unlisted)
		d.Owed = append(d.Owed, c.Seconds...)
		if isFromLedger := c.Number == 0 && !c.IsCorrection; isFromLedger {
			d.Used = append(d.Used, c.Seconds...)
		}
	}
	d.Undivided = d.All
	if bk.Department != "" {
		bk.keepDepartment(d)
	}
	d.Tariff = bk.TariffOf(slices.Concat(d.Owed, d.Used))
	return d, nil
}

// ReadOwed is the part of ReadCharges that is cheap enough for a year of days. It sets only All, Debts and Warnings,
// and adds no labels. The charges are daily, and those of open months have only the charged states and no ownership.
func (bk *Book) ReadOwed(ctx context.Context, query rules.QueryFunc) (*Charges, error) {
	return bk.readOwed(ctx, query, true, strings.Fields("cluster team model state"), tally.InState(tally.ChargedStates...))
}

// readOwed takes the labels and the matchers with which it reads the time that is in no statement.
func (bk *Book) readOwed(
	ctx context.Context, query rules.QueryFunc, daily bool, by []string, matchers ...string,
) (_ *Charges, err error) {
	d := &Charges{unlisted: map[string]bool{}}
	var billed []tally.Span
	// PerGPU means that the credential cannot read the sums by team, and so cannot read statements either.
	if !bk.PerGPU {
		if billed, err = bk.readStatements(ctx, query, d); err != nil {
			return nil, err
		}
	}

	// Split the range so that each part has one set of prices and placements and one month, and is either wholly billed
	// or not at all.
	zone := bk.BillingZone()
	all := tally.Span{Start: bk.Start.In(zone), End: bk.End.In(zone)}
	bounds := slices.Concat(bk.PriceChanges(), bk.placementChanges(daily), all.Starts("month"))
	if daily {
		bounds = append(bounds, all.Starts("day")...)
	}
	for _, day := range billed {
		bounds = append(bounds, day.Start, day.End)
	}

	isBilled := func(s tally.Span) bool { return slices.ContainsFunc(billed, s.Overlaps) }
	unbilled := slices.DeleteFunc(all.Split(bounds), isBilled)
	seconds := tally.Timeline{}
	rd := tally.NewReader(ctx, query)
	rd.StartSpans(seconds, unbilled, func(d time.Duration) string {
		return bk.SumOver(ledger.TeamSeconds, d, by, matchers...)
	})
	if d.Warnings, err = rd.Wait(); err != nil {
		return nil, err
	}

	for _, s := range unbilled {
		c := &Charge{Span: s, Seconds: seconds[s.Start.Unix()], bill: bk.billOf(s.Start)}
		c.placements = bk.placementsDuring(s)
		bk.SetPrices(c.Seconds, s.Start)
		d.All = append(d.All, c)
	}
	slices.SortStableFunc(d.All, func(a, b *Charge) int {
		return cmp.Or(strings.Compare(a.Month, b.Month), a.Start.Compare(b.Start))
	})
	d.Debts = debtsOf(d.All)
	return d, nil
}

// billOf returns the month in which the ledger's entries at t are billed. A closed month keeps its bounds if the
// server's zone changes, and its neighbors adapt. If March was closed in UTC, 00:30 on March 1 in Berlin is billed in
// February.
func (bk *Book) billOf(t time.Time) bill {
	t = t.In(bk.BillingZone())
	b := bill{Month: t.Format(MonthFormat), Period: tally.MonthOf(t)}
	for _, s := range bk.statements {
		next, period := s.openMonth(t.Location())
		switch {
		case s.Has(t):
			return bill{Month: s.Month, Period: s.Span}
		case period.Has(t):
			b = bill{Month: next, Period: period}
		case t.Before(s.Start) && b.Month == s.Month:
			// The month has begun in t's zone, but not yet in the statement's. Going back 15 days finds the month before.
			start := tally.MonthOf(t.AddDate(0, 0, -15)).Start
			return bill{Month: start.Format(MonthFormat), Period: tally.Span{Start: start, End: s.Start}}
		}
	}
	return b
}

// openBill returns the month after the last statement, which must exist.
func (bk *Book) openBill() bill {
	month, period := bk.lastStatement().openMonth(bk.BillingZone())
	return bill{Month: month, Period: period}
}

// chargeOf returns the visible part of a day that was billed in some currency, without its bill.
func (bk *Book) chargeOf(day billedDay, currency string, reader *lineReader) *Charge {
	c := &Charge{Span: day.Span, Seconds: reader.visible(day.Lines), placements: day.Placements}
	if c.placements == nil {
		c.placements = bk.placementsDuring(day.Span)
	}
	if currency != bk.Currency {
		for i := range c.Seconds {
			// Currencies are never converted. NaN keeps the hours, and leaves every cost that includes them blank.
			c.Seconds[i].Price = math.NaN()
		}
	}
	return c
}

// readStatements adds the charges of closed months and their corrections, and returns the days that it has covered.
func (bk *Book) readStatements(ctx context.Context, query rules.QueryFunc, d *Charges) (billed []tally.Span, _ error) {
	reader := bk.newLineReader(tenant.RestrictionFromContext(ctx).Matchers)
	for _, s := range bk.statements {
		isNamed := s.Month >= bk.Month && s.Month <= cmp.Or(bk.LastMonth, bk.Month)
		if isNamed && s.Currency != bk.Currency {
			return nil, series.Errorf(series.Invalid, "%s was closed in %s; ask for that currency, or give prices in %s",
				s.Month, s.Currency, bk.Currency)
		}
		b := bill{Month: s.Month, Period: s.Span, Number: s.Number}
		for _, day := range s.Days {
			if bk.Span().Contains(day.Span) {
				c := bk.chargeOf(day, s.Currency, reader)
				c.bill = b
				d.All = append(d.All, c)
				billed = append(billed, day.Span)
			}
		}
		bk.addCorrections(d, b, s.Currency, s.Corrections, reader)
	}

	// Corrections that are in no statement yet belong to the first open month, which starts at last.End.
	if last := bk.lastStatement(); last != nil && bk.Span().Has(last.End) {
		pending, lost, err := bk.readCorrections(ctx, query)
		if err != nil {
			return nil, err
		}
		bk.addCorrections(d, bk.openBill(), bk.Currency, pending, reader)
		d.lostDays = lost
	}
	return billed, nil
}

// addCorrections adds the corrections of a bill to d.All if the range has the bill's start. Otherwise it adds those of
// the range's days to d.Later.
func (bk *Book) addCorrections(d *Charges, b bill, currency string, days []billedDay, reader *lineReader) {
	isOwed := bk.Span().Has(b.Period.Start)
	dst := &d.Later
	if isOwed {
		dst = &d.All
	}
	for _, day := range days {
		if isOwed || bk.Span().Contains(day.Span) {
			c := bk.chargeOf(day, currency, reader)
			c.bill, c.IsCorrection, c.ChangedMonth = b, true, bk.billOf(day.Start).Month
			*dst = append(*dst, c)
		}
	}
}

// readClosedUse returns what the ledger has now for the days whose charges come from statements. If a day has lost
// data, what has been billed for the day stands in. Any other difference is a correction that no statement has yet,
// which it adds to d.Later unless the range bills it.
func (bk *Book) readClosedUse(ctx context.Context, query rules.QueryFunc, d *Charges) (used tally.Amounts, _ error) {
	reader := bk.newLineReader(tenant.RestrictionFromContext(ctx).Matchers)
	billed := billedSoFar(bk.statements)
	var pending []billedDay
	for _, s := range bk.statements {
		isCorrectedLater := slices.Contains(bk.correctable(), s) && !bk.Span().Has(bk.lastStatement().End)
		var closed []tally.Span
		for _, c := range d.All {
			if c.Number == s.Number && !c.IsCorrection {
				closed = append(closed, c.Span)
			}
		}
		days, _, err := bk.readDays(ctx, query, closed) // Ignore the warnings: the control total reveals any missing data.
		if err != nil {
			return nil, fmt.Errorf("read the usage of %s: %w", s.Month, err)
		}
		for _, day := range days {
			if before := billed[day.Start.Unix()]; day.hasLostData(before) {
				day = before
			} else if isCorrectedLater {
				pending = append(pending, billedDay{Span: day.Span, Lines: day.minus(before)})
			}
			c := bk.chargeOf(day, s.Currency, reader)
			c.placements.place(c.Seconds, d.unlisted)
			used = append(used, c.Seconds...)
		}
	}

	pending = slices.DeleteFunc(pending, func(day billedDay) bool { return len(day.Lines) == 0 })
	if len(pending) == 0 {
		return used, nil
	}
	if err := bk.addCauses(ctx, query, pending); err != nil {
		return nil, err
	}
	bk.addCorrections(d, bk.openBill(), bk.Currency, pending, reader)
	return used, nil
}

// MonthStatus returns the status of each month with charges: "partial" if the range omits some of the month so far,
// "estimate" if statements do not apply, "closed" if all of its charges come from a statement, and otherwise "open".
func (bk *Book) MonthStatus(charges *Charges) map[string]string {
	status := map[string]string{}
	for _, c := range charges.All {
		// The range must include the month's start, and reach its end or, for the current month, the present.
		isWhole := bk.Span().Has(c.Period.Start) && (bk.Span().Contains(c.Period) || !bk.End.Before(bk.Now))
		switch {
		case !isWhole:
			status[c.Month] = "partial"
		case bk.IsEstimate || bk.hidesStatements():
			status[c.Month] = "estimate"
		case c.Number == 0:
			status[c.Month] = "open"
		case status[c.Month] == "":
			status[c.Month] = "closed"
		}
	}
	return status
}

func (bk *Book) hidesStatements() bool { return bk.PerGPU && len(bk.statements) > 0 }

// DescribeSettings returns a note if the request has its own prices, and one for each file that has been rejected.
func (bk *Book) DescribeSettings() []string {
	if !bk.IsEstimate {
		return bk.Rejections
	}
	return append([]string{"This is an estimate, not a bill. It uses trial prices, and ignores the server's prices, " +
		"closed months and billing corrections."}, bk.Rejections...)
}

// StatementNotes says how closed months affect the charges.
func (bk *Book) StatementNotes(charges *Charges) (notes []string) {
	isBilled := func(c *Charge) bool { return len(c.Seconds) > 0 && (c.Number > 0 || c.IsCorrection) }
	if slices.ContainsFunc(charges.All, isBilled) {
		notes = append(notes, fmt.Sprintf("The last closed month is %s. What teams and the operator owe is as billed, "+
			"with any billing corrections. All other figures and all queries show this time range's own hours.",
			bk.lastStatement().Month))
	}
	if bk.hidesStatements() {
		notes = append(notes, "Statements are by team, and this credential cannot read them. These figures are not the bill.")
	}
	notes = append(notes, bk.CurrencyNotes(bk.Span())...)
	for _, s := range bk.statements {
		switch {
		case len(s.Notes) == 0 || !s.Overlaps(bk.Span()):
		case bk.Restriction != "": // Warnings can name other teams' series.
			notes = append(notes, fmt.Sprintf("When %s was closed, the ledger was incomplete.", s.Month))
		default:
			notes = append(notes, fmt.Sprintf("When %s was closed: %s", s.Month, strings.Join(s.Notes, " ")))
		}
	}
	return append(notes, describeLoss("there are no billing corrections for", charges.lostDays)...)
}

// CurrencyNotes name the months in a span that were closed in another currency.
func (bk *Book) CurrencyNotes(of tally.Span) (notes []string) {
	for _, s := range bk.statements {
		if s.Overlaps(of) && s.Currency != bk.Currency {
			notes = append(notes, fmt.Sprintf("%s was closed in %s, so it has no costs or billing corrections in %s.",
				s.Month, s.Currency, bk.Currency))
		}
	}
	return notes
}

// describeLoss returns a note on the effect of an incomplete ledger, unless there are no such days.
func describeLoss(effect string, days []billedDay) []string {
	if len(days) == 0 {
		return nil
	}
	return []string{fmt.Sprintf("The ledger is incomplete, as after a deletion or retention, so %s %s from %s to %s.",
		effect, cliutil.Plural(len(days), "day"),
		days[0].Start.Format(time.DateOnly), days[len(days)-1].Start.Format(time.DateOnly))}
}
