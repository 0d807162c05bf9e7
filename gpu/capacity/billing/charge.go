package capacity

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

	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// Late samples can still change the ledger. Closing a month freezes its hours and prices in a statement (statement.go).
// If the ledger of a closed day changes afterward, the difference is a correction, which is billed in the next month
// that is closed.

// charge holds the teams' GPU time during a span in which no price changes. Every bill is a sum of charges.
type charge struct {
	span
	seconds amounts
	bill
	isCorrection bool
}

// bill is the month in which a charge is billed.
type bill struct {
	month  string
	period span
	number int // The number of the month's statement, or 0 if the charge is in none.
}

// readCharges sets d.charges and d.teams. Whole days of closed months come from their statements, and the remaining
// time from the ledger. A range has a month's corrections if it has the start of that month.
func (r *Request) readCharges(ctx context.Context, query rules.QueryFunc, d *data) (err error) {
	var billed []span
	// perGPU means that the credential cannot read the sums by team, and so cannot read statements either.
	if !r.perGPU {
		if billed, err = r.readStatements(ctx, query, d); err != nil {
			return err
		}
	}

	// Split the range so that each part has one set of prices and one month, and is either wholly billed or not at all.
	bounds := append(r.priceChanges(), r.span().starts("month")...)
	if r.Table == focusTable { // The export in the FinOps FOCUS format has daily rows.
		bounds = append(bounds, r.span().starts("day")...)
	}
	for _, day := range billed {
		bounds = append(bounds, day.Start, day.End)
	}

	rd := newReader(ctx, query)
	by := strings.Fields("cluster team model state ownership")
	for _, s := range r.span().split(bounds) {
		if slices.ContainsFunc(billed, s.overlaps) {
			continue
		}
		c := &charge{span: s, bill: r.billOf(s.Start)}
		d.charges = append(d.charges, c)
		rd.group.Go(func() error { return r.readPriced(rd, &c.seconds, []span{s}, ledger.TeamSeconds, by) })
	}
	if d.warnings, err = rd.wait(); err != nil {
		return err
	}

	slices.SortStableFunc(d.charges, func(a, b *charge) int {
		return cmp.Or(strings.Compare(a.month, b.month), a.Start.Compare(b.Start))
	})
	for _, c := range d.charges {
		d.teams = append(d.teams, c.seconds...)
	}
	return nil
}

// billOf returns the month in which the ledger's entries at t are billed. A closed month keeps its bounds in any time
// zone, and its neighbors adapt. If March was closed in UTC, then 00:30 on March 1 in Berlin is billed in February.
func (r *Request) billOf(t time.Time) bill {
	b := bill{month: t.Format(monthFormat), period: monthOf(t)}
	for _, s := range r.statements {
		next, period := s.openMonth(t.Location())
		switch {
		case s.has(t):
			return bill{month: s.Month, period: s.span}
		case period.has(t):
			b = bill{month: next, period: period}
		case t.Before(s.Start) && b.month == s.Month:
			// The month has begun in t's zone, but not yet in the statement's. Going back 15 days finds the month before.
			start := monthOf(t.AddDate(0, 0, -15)).Start
			return bill{month: start.Format(monthFormat), period: span{start, s.Start}}
		}
	}
	return b
}

// readPriced appends the seconds of a metric in each span, with their prices.
func (r *Request) readPriced(
	rd *reader, dst *amounts, spans []span, metric string, by []string, matchers ...string,
) error {
	for _, s := range spans {
		first := len(*dst)
		if err := rd.instant(dst, r.sumOver(metric, s.length(), by, matchers...), s.End); err != nil {
			return err
		}
		r.setPrices((*dst)[first:], s.Start)
	}
	return nil
}

// readStatements adds the charges of closed months and their corrections, and returns the days that it has covered.
func (r *Request) readStatements(ctx context.Context, query rules.QueryFunc, d *data) (billed []span, _ error) {
	add := func(b bill, currency string, isCorrection bool, days ...billedDay) {
		for _, day := range days {
			seconds := r.visible(day.Lines, tenant.RestrictionFromContext(ctx).Matchers)
			if currency != r.currency {
				for i := range seconds {
					// Currencies are never converted. NaN keeps the hours, and leaves every cost that includes them blank.
					seconds[i].price = math.NaN()
				}
			}
			d.charges = append(d.charges, &charge{span: day.span, seconds: seconds, bill: b, isCorrection: isCorrection})
		}
	}
	for _, s := range r.statements {
		if s.Month == r.month && s.Currency != r.currency {
			return nil, series.Errorf(series.Invalid, "%s was closed in %s; ask for that currency, or give prices in %s",
				s.Month, s.Currency, r.currency)
		}
		b := bill{month: s.Month, period: s.span, number: s.Number}
		for _, day := range s.Days {
			if r.span().contains(day.span) {
				add(b, s.Currency, false, day)
				billed = append(billed, day.span)
			}
		}
		if r.span().has(s.Start) {
			add(b, s.Currency, true, s.Corrections...)
		}
	}

	// Corrections that are in no statement yet belong to the first open month, which starts at last.End.
	if last := r.lastStatement(); last != nil && r.span().has(last.End) {
		pending, lost, err := r.readCorrections(ctx, query)
		if err != nil {
			return nil, err
		}
		month, period := last.openMonth(r.Start.Location())
		add(bill{month: month, period: period}, r.currency, true, pending...)
		d.lostDays = lost
	}
	return billed, nil
}

// visible returns the lines of the request's cluster and team whose series a credential may read.
func (r *Request) visible(lines []lineItem, restriction []*labels.Matcher) (seconds amounts) {
	b := labels.NewScratchBuilder(0)
	for _, l := range lines {
		otherCluster := r.Cluster != "" && l.Labels["cluster"] != r.Cluster
		otherTeam := r.Team != "" && l.Labels["team"] != r.Team
		if otherCluster || otherTeam {
			continue
		}
		b.Reset()
		b.Add(model.MetricNameLabel, ledger.TeamSeconds)
		for name, v := range l.Labels {
			b.Add(name, v)
		}
		b.Sort()
		if ls := b.Labels(); rules.Selector(restriction).Matches(ls) {
			seconds = append(seconds, amount{Labels: ls, value: l.Seconds, price: l.PerHour})
		}
	}
	return seconds
}

// monthStatus returns the status of each month with charges: "partial" if the range omits some of the month so far,
// "closed" if all of its charges come from a statement, and otherwise "open".
func (b builder) monthStatus() map[string]string {
	status := map[string]string{}
	for _, c := range b.charges {
		// The range must include the month's start, and reach its end or, for the current month, the present.
		isWhole := b.span().has(c.period.Start) && (b.span().contains(c.period) || !b.End.Before(b.Now))
		switch {
		case !isWhole:
			status[c.month] = "partial"
		case c.number == 0:
			status[c.month] = "open"
		case status[c.month] == "":
			status[c.month] = "closed"
		}
	}
	return status
}

// months returns what each team is charged in each month, the latest month first.
func (b builder) months() *Table {
	all := map[string]amounts{}
	corrections := map[string]amounts{}
	status := b.monthStatus()
	for _, c := range b.charges {
		for team, seconds := range c.seconds.where("state", chargedStates...).groups("team") {
			key := strings.Join([]string{c.month, status[c.month], team}, keySeparator)
			all[key] = append(all[key], seconds...)
			if c.isCorrection {
				corrections[key] = append(corrections[key], seconds...)
			}
		}
	}

	measures := append(b.ifPriced(costOf("cost", "Cost", all), costOf("corrected", "Of which corrections", corrections)),
		hoursOf("charged", "Charged", all))
	t := table("months", "Teams by month", []string{"month", "status", "team"}, keys(all), measures, measures[0])
	slices.SortStableFunc(t.Rows, func(x, y []any) int { return strings.Compare(y[0].(string), x[0].(string)) })
	t.Note = "A closed month never changes, and an open one still can. A partial one extends beyond this time range."
	return t
}

func (b builder) corrections() *Table {
	by := []string{"month", "day", "cluster", "team", "model", "state"}
	groups := map[string]amounts{}
	for _, c := range b.charges {
		if !c.isCorrection {
			continue
		}
		for key, seconds := range c.seconds.groups(by[2:]...) {
			if math.Abs(seconds.sum()) > tolerance {
				groups[strings.Join([]string{c.month, c.Start.Format(time.DateOnly), key}, keySeparator)] = seconds
			}
		}
	}
	measures := []measure{costOf("cost", "Cost", groups), hoursOf("change", "Change", groups)}
	t := table("corrections", "Corrections", by, keys(groups), measures, measures[0])
	t.Note = "The ledger of these days has changed since they were closed. They keep their prices, and are billed in " +
		"the given month."
	return t
}

// hoursOf and costOf return measures (table columns) without a PromQL query, because statements cannot be queried.
func hoursOf(id, title string, groups map[string]amounts) measure {
	return sumOf(Column{ID: id, Title: title, Unit: unitHours}, groups, 3600)
}

func costOf(id, title string, groups map[string]amounts) measure {
	return measure{
		Column: Column{ID: id, Title: title, Unit: unitCurrency},
		value:  func(key string) float64 { return groups[key].cost() },
	}
}

func (b builder) statementNotes() (notes []string) {
	isBilled := func(c *charge) bool { return len(c.seconds) > 0 && (c.number > 0 || c.isCorrection) }
	if slices.ContainsFunc(b.charges, isBilled) {
		notes = append(notes, fmt.Sprintf("The last closed month is %s. The hours and costs of teams and clusters are "+
			"as billed, with any corrections. Other tables and all queries show the ledger as it is now.",
			b.lastStatement().Month))
	}
	if b.perGPU && len(b.statements) > 0 {
		notes = append(notes, "Statements are by team, and this credential cannot read them. These figures are not the bill.")
	}
	for _, s := range b.statements {
		if !s.overlaps(b.span()) {
			continue
		}
		if s.Currency != b.currency {
			notes = append(notes, fmt.Sprintf("%s was closed in %s, so it has no costs or corrections in %s.",
				s.Month, s.Currency, b.currency))
		}
		switch {
		case len(s.Notes) == 0:
		case b.Restriction != "": // Warnings can name other teams' series.
			notes = append(notes, fmt.Sprintf("When %s was closed, the ledger was incomplete.", s.Month))
		default:
			notes = append(notes, fmt.Sprintf("When %s was closed: %s", s.Month, strings.Join(s.Notes, " ")))
		}
	}
	return append(notes, describeLoss("there are no corrections for", b.lostDays)...)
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
