package billing

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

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
// charges. The amounts have the labels DepartmentLabel and CostCenterLabel.
type Charge struct {
	tally.Span
	Seconds tally.Amounts
	bill
	IsCorrection bool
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
	Owed     tally.Amounts // The seconds of all charges. Only what is owed may be computed from them.
	Used     tally.Amounts // The range's own seconds, as they are known now.
	Warnings []string      // The warnings of the queries.

	lostDays []billedDay     // The days of closed months that cannot be corrected.
	unlisted map[string]bool // The teams that the organization file lacks on any of their days.
}

// TeamBills returns the sum of each team's monthly bills, each of which is rounded to cents.
func (d *Charges) TeamBills() map[string]float64 {
	type teamMonth struct{ team, month string }
	costs := map[teamMonth]float64{}
	for _, c := range d.All {
		for team, seconds := range c.Seconds.Where("state", tally.ChargedStates...).Groups("team") {
			costs[teamMonth{team, c.Month}] += seconds.Cost()
		}
	}
	bills := map[string]float64{}
	for of, cost := range costs {
		bills[of.team] = math.Round(100*bills[of.team]+math.Round(100*cost)) / 100
	}
	return bills
}

// ReadCharges returns the charges of the range. With daily set, none is longer than a day. Whole days of closed months
// come from their statements, and the remaining time from the ledger. A range has a month's corrections if it has the
// start of that month.
//
// The charges tell which prices matter, so call ReadCharges before ReadPriced, CostQuery and DescribePrices.
func (bk *Book) ReadCharges(ctx context.Context, query rules.QueryFunc, daily bool) (_ *Charges, err error) {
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
	bounds := slices.Concat(bk.PriceChanges(), bk.placementChanges(daily), bk.Span().Starts("month"))
	if daily {
		bounds = append(bounds, bk.Span().Starts("day")...)
	}
	for _, day := range billed {
		bounds = append(bounds, day.Start, day.End)
	}

	var unbilled []*Charge
	rd := tally.NewReader(ctx, query)
	by := strings.Fields("cluster team model state ownership")
	for _, s := range bk.Span().Split(bounds) {
		if slices.ContainsFunc(billed, s.Overlaps) {
			continue
		}
		c := &Charge{Span: s, bill: bk.billOf(s.Start)}
		unbilled = append(unbilled, c)
		rd.Go(func() error { return bk.readSpans(rd, &c.Seconds, []tally.Span{s}, ledger.TeamSeconds, by) })
	}
	if d.Warnings, err = rd.Wait(); err != nil {
		return nil, err
	}

	for _, c := range unbilled {
		bk.placementsDuring(c.Span).place(c.Seconds, d.unlisted)
		d.Used = append(d.Used, c.Seconds...)
	}
	d.All = append(d.All, unbilled...)
	slices.SortStableFunc(d.All, func(a, b *Charge) int {
		return cmp.Or(strings.Compare(a.Month, b.Month), a.Start.Compare(b.Start))
	})
	for _, c := range d.All {
		d.Owed = append(d.Owed, c.Seconds...)
	}
	bk.products = productsOf(slices.Concat(d.Owed, d.Used))
	bk.spans = bk.priceSpans()
	return d, nil
}

// ReadOwed returns the charges of the range, none of which is longer than a day. It sets only All and Warnings.
func (bk *Book) ReadOwed(ctx context.Context, query rules.QueryFunc) (*Charges, error) {
	return bk.ReadCharges(ctx, query, true)
}

// billOf returns the month in which the ledger's entries at t are billed. A closed month keeps its bounds in any time
// zone, and its neighbors adapt. If March was closed in UTC, then 00:30 on March 1 in Berlin is billed in February.
func (bk *Book) billOf(t time.Time) bill {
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

// ReadPriced appends the seconds of a metric in the range, with their prices.
func (bk *Book) ReadPriced(rd *tally.Reader, dst *tally.Amounts, metric string, by []string, matchers ...string) error {
	return bk.readSpans(rd, dst, bk.spans, metric, by, matchers...)
}

// readSpans appends the seconds of a metric in each span, with the prices at the span's start.
func (bk *Book) readSpans(
	rd *tally.Reader, dst *tally.Amounts, spans []tally.Span, metric string, by []string, matchers ...string,
) error {
	for _, s := range spans {
		first := len(*dst)
		if err := rd.Instant(dst, bk.SumOver(metric, s.Length(), by, matchers...), s.End); err != nil {
			return err
		}
		bk.SetPrices((*dst)[first:], s.Start)
	}
	return nil
}

// readStatements adds the charges of closed months and their corrections, and returns the days that it has covered.
func (bk *Book) readStatements(ctx context.Context, query rules.QueryFunc, d *Charges) (billed []tally.Span, _ error) {
	secondsOf := func(day billedDay, currency string) tally.Amounts {
		seconds := bk.visible(day.Lines, tenant.RestrictionFromContext(ctx).Matchers)
		if day.Placements == nil {
			day.Placements = bk.placementsDuring(day.Span)
		}
		day.Placements.place(seconds, d.unlisted)
		if currency != bk.Currency {
			for i := range seconds {
				// Currencies are never converted. NaN keeps the hours, and leaves every cost that includes them blank.
				seconds[i].Price = math.NaN()
			}
		}
		return seconds
	}
	add := func(b bill, currency string, isCorrection bool, days ...billedDay) {
		for _, day := range days {
			seconds := secondsOf(day, currency)
			d.All = append(d.All, &Charge{Span: day.Span, Seconds: seconds, bill: b, IsCorrection: isCorrection})
		}
	}
	for _, s := range bk.statements {
		isNamed := s.Month >= bk.Month && s.Month <= cmp.Or(bk.LastMonth, bk.Month)
		if isNamed && s.Currency != bk.Currency {
			return nil, series.Errorf(series.Invalid, "%s was closed in %s; ask for that currency, or give prices in %s",
				s.Month, s.Currency, bk.Currency)
		}
		b := bill{Month: s.Month, Period: s.Span, Number: s.Number}
		first := len(billed)
		for _, day := range s.Days {
			if bk.Span().Contains(day.Span) {
				add(b, s.Currency, false, day)
				billed = append(billed, day.Span)
			}
		}
		used, err := bk.readUsed(ctx, query, billed[first:])
		if err != nil {
			return nil, fmt.Errorf("read the usage of %s: %w", s.Month, err)
		}
		for _, day := range used {
			d.Used = append(d.Used, secondsOf(day, s.Currency)...)
		}
		if bk.Span().Has(s.Start) {
			add(b, s.Currency, true, s.Corrections...)
		}
	}

	// Corrections that are in no statement yet belong to the first open month, which starts at last.End.
	if last := bk.lastStatement(); last != nil && bk.Span().Has(last.End) {
		pending, lost, err := bk.readCorrections(ctx, query)
		if err != nil {
			return nil, err
		}
		month, period := last.openMonth(bk.Start.Location())
		add(bill{Month: month, Period: period}, bk.Currency, true, pending...)
		d.lostDays = lost
	}
	return billed, nil
}

// readUsed returns what the ledger has now for some closed days. If a day has lost data, what has been billed for the
// day stands in.
func (bk *Book) readUsed(ctx context.Context, query rules.QueryFunc, closed []tally.Span) ([]billedDay, error) {
	days, _, err := bk.readDays(ctx, query, closed) // Ignore the warnings: the control total reveals any missing data.
	billed := billedSoFar(bk.statements)
	for i, day := range days {
		if before := billed[day.Start.Unix()]; day.hasLostData(before) {
			days[i] = before
		}
	}
	return days, err
}

// visible returns the lines of the request's cluster and team whose series a credential may read.
func (bk *Book) visible(lines []lineItem, restriction []*labels.Matcher) (seconds tally.Amounts) {
	b := labels.NewScratchBuilder(0)
	for _, l := range lines {
		otherCluster := bk.Cluster != "" && l.Labels["cluster"] != bk.Cluster
		otherTeam := bk.Team != "" && l.Labels["team"] != bk.Team
		if otherCluster || otherTeam {
			continue
		}
		b.Reset()
		b.Add(model.MetricNameLabel, ledger.TeamSeconds)
		for name, v := range l.Labels {
			b.Add(name, v)
		}
		if l.Cause != "" {
			b.Add(CauseLabel, l.Cause)
		}
		b.Sort()
		if ls := b.Labels(); rules.Selector(restriction).Matches(ls) {
			seconds = append(seconds, tally.Amount{Labels: ls, Value: l.Seconds, Price: l.PerHour})
		}
	}
	return seconds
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

// DescribeEstimate returns a note if the request has its own prices.
func (bk *Book) DescribeEstimate() []string {
	if !bk.IsEstimate {
		return nil
	}
	return []string{"This is an estimate, not a bill. It uses trial prices, and ignores the server's prices, closed " +
		"months and billing corrections."}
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
	for _, s := range bk.statements {
		if !s.Overlaps(bk.Span()) {
			continue
		}
		if s.Currency != bk.Currency {
			notes = append(notes, fmt.Sprintf("%s was closed in %s, so it has no costs or billing corrections in %s.",
				s.Month, s.Currency, bk.Currency))
		}
		switch {
		case len(s.Notes) == 0:
		case bk.Restriction != "": // Warnings can name other teams' series.
			notes = append(notes, fmt.Sprintf("When %s was closed, the ledger was incomplete.", s.Month))
		default:
			notes = append(notes, fmt.Sprintf("When %s was closed: %s", s.Month, strings.Join(s.Notes, " ")))
		}
	}
	return append(notes, describeLoss("there are no billing corrections for", charges.lostDays)...)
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
