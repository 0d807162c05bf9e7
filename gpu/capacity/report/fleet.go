package report

import (
	"math"
	"slices"
	"strings"
	"time"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/table"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/ledger"
)

var fleetTables = []*Definition{
	{ID: "clusters", params: ofList, build: clusters, notes: billNotes},
	{ID: "reconciliation", params: ofList, build: reconciliation, notes: billNotes},
	{ID: "periods", params: ofDividedList, build: periods, notes: rangeNotes, isCharted: true},
}

func clusters(r *reader) *table.Table {
	charges := chargesOf(r)
	measures := fleetMeasures(r, "cluster")
	rows := keysOfEither(charges.Used.Groups("cluster"), charges.Owed.Groups("cluster"))
	t := newTable("Clusters", []string{"cluster"}, rows, measures, measures[0])
	t.Note = "Fragmentation is the share of free time in nodes whose other GPUs are in use."
	return t
}

var strandedOf = shared(func(r *reader) tally.Amounts { return r.total(ledger.StrandedSeconds, []string{"cluster"}) })

// fleetMeasures describe the whole fleet, or its parts with the given labels.
func fleetMeasures(r *reader, by ...string) []measure {
	charges := chargesOf(r)
	used := timeOf(r, ledger.TeamSeconds, charges.Used, by...)
	free := used.hours("free", "Free", ledger.Free)
	stranded := timeOf(r, ledger.StrandedSeconds, strandedOf(r), by...).hours("", "")
	return slices.Concat(
		[]measure{
			used.hours("total", "GPU inventory"),
			used.share("busyShare", "Busy share", []string{ledger.Busy}, tally.ObservedStates),
		},
		used.allocation(),
		[]measure{
			free, ratio("fragmentation", "Fragmentation", stranded, free),
			used.hours("unavailable", "Unavailable", ledger.Unavailable),
			used.hours("unhealthy", "Unhealthy", ledger.Unhealthy), used.hours("unknown", "Unknown", ledger.Unknown),
		},
		energyMeasures(r, by...),
		ifPriced(r, timeOf(r, ledger.TeamSeconds, charges.Owed, by...).cost("totalCost", "Total cost", allStates...)),
	)
}

var joulesOf = shared(func(r *reader) tally.Amounts { return r.total(ledger.TeamJoules, []string{"cluster", "team"}) })

func energyMeasures(r *reader, by ...string) []measure {
	energy := sumOf("energy", "Energy", unitEnergy, joulesOf(r).Groups(by...), 3.6e6).
		withQuery(r.book.Total(ledger.TeamJoules, by) + " / 3.6e6").visibleIf(r.book.Sees(ledger.TeamJoules))
	if r.book.EnergyPrice == 0 {
		return []measure{energy}
	}
	return []measure{energy, energy.scaled("energyCost", "Cost of energy", table.Currency, r.book.EnergyPrice)}
}

// checksOf returns no checks for a report on a part of the fleet, because each check covers a whole cluster.
var checksOf = shared(func(r *reader) []billing.Check {
	if r.book.SeesSubset() {
		return nil
	}
	var sides tally.Timeline
	r.run(func(rd *tally.Reader) { sides = r.book.ReadChecks(rd, r.book.Span()) })
	return billing.ChecksOf(sides, keys(chargesOf(r).Used.Groups("cluster")))
})

func reconciliation(r *reader) *table.Table {
	rows := map[string]billing.Check{}
	for _, c := range checksOf(r) {
		rows[strings.Join([]string{c.Cluster, c.Check, c.Status()}, tally.KeySeparator)] = c
	}
	of := func(id, title, unit string, value func(billing.Check) float64) measure {
		return newMeasure(id, title, unit, func(row string) float64 {
			if rows[row].Hours == 0 {
				return math.NaN()
			}
			return value(rows[row])
		})
	}
	measures := []measure{
		of("difference", "Difference", unitHours, func(c billing.Check) float64 { return c.Difference / 3600 }),
		of("differenceRatio", "Share", table.Ratio, func(c billing.Check) float64 { return c.Difference / c.Scheduler }),
		of("unowned", "Without an owner", unitHours, func(c billing.Check) float64 { return c.Unowned / 3600 }),
		of("scheduler", "Scheduler", unitHours, func(c billing.Check) float64 { return c.Scheduler / 3600 }),
		of("ledger", "Ledger", unitHours, func(c billing.Check) float64 { return c.Ledger / 3600 }),
		of("checked", "Checked", unitDuration, func(c billing.Check) float64 { return float64(c.Hours) }),
	}
	by := []string{"cluster", "check", "status"}
	t := newTable("Checks against the scheduler", by, keys(rows), measures, measures[0])
	t.Note = "Allocation compares the allocated GPUs with those that have an owner, and capacity all GPUs with those " +
		"that report. The difference adds up those of each hour. Only time without an owner can stop a month from closing."
	return t
}

// periods returns a row for each period, beginning with the first that has any time in the ledger.
func periods(r *reader) *table.Table {
	book, period := r.book, r.req.Period
	seconds := r.daily(ledger.TeamSeconds, "state").Between(book.Start, book.End, period)
	joules := r.daily(ledger.TeamJoules).Between(book.Start, book.End, period)
	byPeriod := gpuTime{r: r, metric: ledger.TeamSeconds, groups: map[string]tally.Amounts{}}
	energy := map[string]tally.Amounts{}
	var rows []string
	for _, part := range book.Span().Split(book.Span().Starts(period)) {
		whole := tally.PeriodOf(part.Start, period)
		status := ""
		if !book.FirstProvisional(whole.Start, whole.End).IsZero() {
			status = "provisional"
		} else if !book.Span().Contains(whole) {
			status = "partial"
		}
		key := whole.Start.Format(time.DateOnly) + tally.KeySeparator + status
		byPeriod.groups[key], energy[key] = seconds[whole.Start.Unix()], joules[whole.Start.Unix()]
		if len(byPeriod.groups[key]) > 0 || len(rows) > 0 {
			rows = append(rows, key)
		}
	}

	length := time.Duration(map[string]int{"day": 1, "week": 7, "month": 30, "quarter": 91}[period]) * 24 * time.Hour
	var measures []measure
	for _, state := range allStates {
		query := book.SumOver(ledger.TeamSeconds, length, nil, tally.InState(state)) + " / 3600"
		measures = append(measures, byPeriod.hours(state, titleOf(state), state).withQuery(query))
	}
	measures = append(measures, sumOf("energy", "Energy", unitEnergy, energy, 3.6e6).
		withQuery(book.SumOver(ledger.TeamJoules, length, nil)+" / 3.6e6").visibleIf(book.Sees(ledger.TeamJoules)))
	t := tableInOrder("By "+period, []string{"period", "status"}, rows, measures)
	t.Columns[0].Title = "From"
	t.Note = "The queries give a row when they are evaluated at its end, with a range as long as the row."
	return t
}
