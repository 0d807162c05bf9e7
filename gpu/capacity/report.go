package capacity

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/purchase"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/failure"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// A report summarizes the ledger: the recorded series that assign each second of each GPU to a state and an owner. See
// package ledger.

// A report is built in two steps. Request.read runs the queries, and a builder then computes the tables without I/O.
//
// A row is identified by its key: the values of its labels, joined as by Amounts.Groups. The key of the whole fleet is
// "". A numeric column is a measure, which computes its cell from a key, and carries the PromQL with which a reader
// can check the figure.

// Report is a capacity report. Its queries are instant queries at End, unless their table says otherwise.
type Report struct {
	Start    time.Time `json:"start"`
	End      time.Time `json:"end"`
	Timezone string    `json:"timezone"`
	Team     string    `json:"team,omitempty"`
	Month    string    `json:"month,omitempty"` // Set if the range names one month.
	Period   string    `json:"period"`
	Currency string    `json:"currency"`
	// IsEstimate says that the request has brought its own prices, so that no cost is what anybody owes.
	IsEstimate bool `json:"estimate,omitempty"`
	// Prices states the prices behind the costs, for people to read.
	Prices string `json:"prices,omitempty"`
	// AsOf is the time of the forecasts and of the GPUs' status.
	AsOf time.Time `json:"asOf"`
	// ProvisionalFrom is the first time in the report whose ledger has yet to be recomputed, or zero.
	ProvisionalFrom time.Time `json:"provisionalFrom,omitzero"`

	Findings  []Finding  `json:"findings"`
	Summary   []Figure   `json:"summary"`
	Tables    []*Table   `json:"tables"`
	Forecasts []Forecast `json:"forecasts"`
	// Purchase is set only with the table of that name.
	Purchase *purchase.Plan `json:"purchase,omitempty"`
	// Notes say what the figures lack or assume.
	Notes []string `json:"notes"`
}

// Column describes a figure, or a column of a table. A column of labels has neither unit nor query.
type Column struct {
	ID    string `json:"id"`
	Title string `json:"title"`
	Unit  string `json:"unit,omitempty"`
	Query string `json:"query,omitempty"`
}

// Units.
const (
	unitHours    = "GPU-hours"
	unitGPUs     = "GPUs"
	unitDuration = "hours"
	unitRatio    = "ratio"
	unitEnergy   = "kWh"
	unitMemory   = "GiB"
	unitCurrency = "currency"
	unitAmount   = "amount" // Money or GPU-hours, as the row's column "unit" says.
	unitCount    = "count"
	unitRate     = "per 1,000 GPU-days"
)

// Figure is a single number. Its value is nil if it is undefined.
type Figure struct {
	Column
	Value    any  `json:"value"`
	isHidden bool // The request cannot see its series.
}

// Table has a string or a number, which may be nil, in each cell.
type Table struct {
	ID      string   `json:"id"`
	Title   string   `json:"title"`
	Note    string   `json:"note,omitempty"`
	Columns []Column `json:"columns"`
	Rows    [][]any  `json:"rows"`
	// Warnings say why the rows cannot be trusted, even if there are none.
	Warnings []string `json:"warnings,omitempty"`
	// IsEstimate repeats that of the report, because CSV holds only the table.
	IsEstimate bool `json:"estimate,omitempty"`
	// TotalRows is more than the number of Rows if the table has been shortened.
	TotalRows int `json:"totalRows"`
	offset    int // The number of rows before the first of Rows.
}

// Sets of the ledger's states.
var (
	wastedStates = []string{ledger.Idle, ledger.Stalled}
	// The operator carries the states that teams do not pay for.
	operatorStates = []string{ledger.Blocked, ledger.Free, ledger.Unavailable, ledger.Unhealthy, ledger.Unknown}
	allStates      = slices.Concat(tally.ChargedStates, operatorStates)
)

var byWorkload = []string{"cluster", "team", "workload"}

// titles has the titles of labels and states that are not just their capitalized names.
var titles = map[string]string{
	"gpu": "GPU", "id": "ID", "uuid": "UUID", "part": "Part of incident", ledger.Idle: "Allocated but idle",
	billing.CostCenterLabel: "Cost center",
}

func titleOf(name string) string { return cmp.Or(titles[name], strings.ToUpper(name[:1])+name[1:]) }

// measure is a numeric column, with a function that computes it for the row with the given key.
type measure struct {
	Column
	value func(key string) float64
}

const (
	// minRepeats is the number of failures that make a GPU a repeat offender.
	minRepeats    = 2
	statusRemoved = "removed"
	// maxLag is how far the ledger can be behind the clock without a note.
	maxLag = 10 * time.Minute
	// minNotedUnknown is the share of unknown time from which a report explains it.
	minNotedUnknown = 0.05
)

// Build runs the queries of a report and computes it.
func Build(ctx context.Context, query rules.QueryFunc, r Request) (*Report, error) {
	// A credential that cannot see the recorded sums gets its report from the series of the individual GPUs.
	restriction := tenant.RestrictionFromContext(ctx)
	r.Restrict(restriction)
	d, err := r.read(ctx, query)
	if err != nil {
		return nil, err
	}
	if len(d.charges.Owed) == 0 {
		if err := r.CheckNames(ctx, query); err != nil {
			return nil, err
		}
	}

	b := builder{Request: &r, data: d}
	report := &Report{
		Start: r.Start, End: r.End, Timezone: r.Start.Location().String(), Period: r.Period, Currency: r.Currency,
		AsOf: r.AsOf.Truncate(time.Second), ProvisionalFrom: r.FirstProvisional(r.Start, r.End),
		Team: r.Team, Prices: r.DescribePrices(r.energyPrice), Forecasts: b.forecasts(), IsEstimate: r.IsEstimate,
		Notes: append(b.scopeNotes(), b.notes()...),
	}
	if r.LastMonth == "" {
		report.Month = r.Month
	}
	efficiency := b.efficiency(b.teamUsage, teamUsage)
	_, reliability := b.reliabilityMeasures()
	summary := slices.Concat(b.payers(), b.fleetMeasures(), b.failureTotals(), reliability, efficiency, b.runMeasures())
	for _, m := range summary {
		report.Summary = append(report.Summary, Figure{Column: m.Column, Value: tally.Cell(m.value(""))})
	}
	report.Tables = []*Table{
		b.teams(), b.months(), b.correctionTotals(), b.corrections(), b.users(), b.workloads(), b.oversized(),
		b.tokenCosts(), b.goodput(), b.quotaTable(), b.moves(),
		b.failureCosts(), b.unexplained(), b.maintenance(), b.offenders(),
		b.reliabilityTable("causes", "Failures by cause", "cause", "model"),
		b.reliabilityTable("availability", "Availability by model", "model"),
		b.failureRates("models", "Failures by model", "model"),
		b.failureRates("racks", "Failures by rack", "cluster", "rack"), b.clusters(), b.reconciliation(), b.periods(),
	}
	report.Tables = append(report.Tables, b.organizationTables()...)
	report.blank(r.hiddenFigures(restriction))
	report.Findings = b.findings(report)

	if r.Table != "" {
		if err := b.limitToTable(report); err != nil {
			return nil, series.Errorf(series.Invalid, "%w", err)
		}
	}
	for _, t := range report.Tables {
		t.IsEstimate = r.IsEstimate
		t.TotalRows = max(t.TotalRows, len(t.Rows))
		if r.Table != "" || t.ID != "periods" { // The chart of the periods needs all rows.
			t.Rows, t.offset = tally.Page(t.Rows, r.rows.Offset, r.limit), r.rows.Offset
		}
	}
	return report, nil
}

// emptyReport returns the frame for a table that needs none of the usual queries.
func (r *Request) emptyReport(of tally.Span, asOf time.Time, notes []string) *Report {
	return &Report{
		Start: of.Start, End: of.End, Timezone: of.Start.Location().String(), Team: r.Team, Period: r.Period,
		Currency: r.Currency, AsOf: asOf.Truncate(time.Second), IsEstimate: r.IsEstimate,
		// JSON would show nil as null.
		Notes: append([]string{}, notes...), Findings: []Finding{}, Summary: []Figure{}, Forecasts: []Forecast{},
	}
}

// builder computes the parts of a report from the results of its queries.
type builder struct {
	*Request
	*data
}

// limitToTable keeps only the table that the request names, with the rows that it chooses, in their order.
func (b builder) limitToTable(report *Report) error {
	t, err := b.only(report.Tables)
	if err != nil {
		return err
	}
	report.Tables = []*Table{t}
	if t.showsDepartments() {
		report.Notes = append(report.Notes, b.charges.UnlistedNotes()...)
	}
	if b.department != "" {
		if err := b.limitToDepartment(report); err != nil {
			return err
		}
	}
	return b.arrange(t)
}

// only returns the table that the request names.
func (b builder) only(tables []*Table) (*Table, error) {
	if b.Table == focusTable {
		return b.focus()
	}
	if !b.IsOrganized() && (b.Table == departmentsTable || b.Table == chargebackTable) {
		return nil, fmt.Errorf("the table %s needs entries for this tenant in --capacity.organization-file", b.Table)
	}
	var ids []string
	for _, t := range tables {
		if t.ID == b.Table {
			return t, nil
		}
		ids = append(ids, t.ID)
	}
	ids = append(ids, budgetsTable, growthTable, purchaseTable, runsTable)
	return nil, fmt.Errorf("table must be one of %s or %s, got %q", strings.Join(ids, ", "), focusTable, b.Table)
}

// table returns a table with a row for each key, sorted by a measure, largest first.
func table(id, title string, by, keys []string, measures []measure, sortBy measure) *Table {
	sortKeys(keys, sortBy)
	return tableInOrder(id, title, by, keys, measures)
}

// sortKeys sorts the keys of rows by a measure, largest first.
func sortKeys(keys []string, sortBy measure) {
	order := map[string]float64{}
	for _, key := range keys {
		order[key] = sortBy.value(key)
	}
	slices.SortFunc(keys, func(a, b string) int { return cmp.Or(cmp.Compare(order[b], order[a]), cmp.Compare(a, b)) })
}

// tableInOrder returns a table with a row for each key, in their order.
func tableInOrder(id, title string, by, keys []string, measures []measure) *Table {
	t := &Table{ID: id, Title: title, Rows: [][]any{}}
	for _, name := range by {
		t.Columns = append(t.Columns, Column{ID: name, Title: titleOf(name)})
	}
	for _, m := range measures {
		t.Columns = append(t.Columns, m.Column)
	}

	for _, key := range keys {
		var row []any
		for value := range strings.SplitSeq(key, tally.KeySeparator) {
			row = append(row, value)
		}
		for _, m := range measures {
			row = append(row, tally.Cell(m.value(key)))
		}
		t.Rows = append(t.Rows, row)
	}
	return t
}

// sumOf returns the measure that adds up the amounts of each row. divisor converts them to the column's unit.
func sumOf(c Column, groups map[string]tally.Amounts, divisor float64) measure {
	return measure{Column: c, value: func(key string) float64 { return groups[key].Sum() / divisor }}
}

// hours returns the measure of the time in some states, or in all, given the groups of a metric.
func (r *Request) hours(
	id, title, metric string, by []string, groups map[string]tally.Amounts, states ...string,
) measure {
	if len(states) == 0 {
		return sumOf(Column{ID: id, Title: title, Unit: unitHours, Query: r.Total(metric, by) + " / 3600"}, groups, 3600)
	}
	query := r.Total(metric, by, tally.InState(states...)) + " / 3600"
	column := Column{ID: id, Title: title, Unit: unitHours, Query: query}
	return measure{Column: column, value: func(key string) float64 {
		return groups[key].Where("state", states...).Sum() / 3600
	}}
}

// cost is like hours, for the cost of that time.
func (r *Request) cost(
	id, title, metric string, by []string, groups map[string]tally.Amounts, states ...string,
) measure {
	column := Column{ID: id, Title: title, Unit: unitCurrency, Query: r.CostQuery(metric, by, tally.InState(states...))}
	return measure{Column: column, value: func(key string) float64 {
		return groups[key].Where("state", states...).Cost()
	}}
}

// ifPriced returns the measures if there is a price, and otherwise none.
func (r *Request) ifPriced(measures ...measure) []measure {
	if !r.IsPriced() {
		return nil
	}
	return measures
}

// share returns the measure of the time in some states as a share of the time in others.
func (r *Request) share(
	id, title, metric string, by []string, groups map[string]tally.Amounts, states, ofStates []string,
) measure {
	part := r.hours("", "", metric, by, groups, states...)
	return ratio(id, title, part, r.hours("", "", metric, by, groups, ofStates...))
}

// ratio divides two measures of hours. Their conversions from seconds cancel out, so the query omits them.
func ratio(id, title string, numerator, denominator measure) measure {
	query := strings.TrimSuffix(numerator.Query, " / 3600") + " / " + strings.TrimSuffix(denominator.Query, " / 3600")
	column := Column{ID: id, Title: title, Unit: unitRatio, Query: query}
	return measure{Column: column, value: func(key string) float64 {
		return numerator.value(key) / denominator.value(key)
	}}
}

// allocation returns the measures of allocated time. The wasted share leaves out blocked time.
func (b builder) allocation(metric string, by []string, groups map[string]tally.Amounts) (measures []measure) {
	for _, state := range tally.AllocatedStates {
		measures = append(measures, b.hours(state, titleOf(state), metric, by, groups, state))
	}
	wasteRatio := b.share("wasteRatio", "Wasted share", metric, by, groups, wastedStates, tally.ChargedStates)
	measures = append(measures, wasteRatio)
	return append(measures, b.ifPriced(b.cost("wasteCost", "Cost of waste", metric, by, groups, wastedStates...))...)
}

// order returns the measure by which teams, users and workloads are sorted.
func (r *Request) order(d *data, metric string, by []string, groups map[string]tally.Amounts) measure {
	states := wastedStates
	byCost := r.rows.Sort == "cost"
	if byCost {
		states = tally.ChargedStates
	}
	// The query is empty if there are no prices. The hours then stand in for the cost.
	if cost := r.cost("", "", metric, by, groups, states...); cost.Query != "" && (byCost || d.wasteHasCost()) {
		return cost
	}
	return r.hours("", "", metric, by, groups, states...)
}

func (b builder) energyMeasures(by []string) []measure {
	column := Column{ID: "energy", Title: "Energy", Unit: unitEnergy, Query: b.Total(ledger.TeamJoules, by) + " / 3.6e6"}
	energy := sumOf(column, b.energy.Groups(by...), 3.6e6)
	if b.energyPrice == 0 {
		return []measure{energy}
	}
	query := fmt.Sprintf("%s * %g", energy.Query, b.energyPrice)
	cost := measure{
		Column: Column{ID: "energyCost", Title: "Cost of energy", Unit: unitCurrency, Query: query},
		value:  func(key string) float64 { return energy.value(key) * b.energyPrice },
	}
	return []measure{energy, cost}
}

// fleetMeasures describe the whole fleet, or its parts with the given labels.
func (b builder) fleetMeasures(by ...string) []measure {
	groups := b.data.teams.Groups(by...)
	stranded := b.stranded.Groups(by...)
	hours := func(id, title string, states ...string) measure {
		return b.hours(id, title, ledger.TeamSeconds, by, groups, states...)
	}
	free := hours("free", "Free", ledger.Free)
	busyShare := b.share("busyShare", "Busy share", ledger.TeamSeconds, by, groups,
		[]string{ledger.Busy}, tally.ObservedStates)
	return slices.Concat(
		[]measure{hours("total", "GPU inventory"), busyShare},
		b.allocation(ledger.TeamSeconds, by, groups),
		[]measure{
			free, ratio("fragmentation", "Fragmentation", b.hours("", "", ledger.StrandedSeconds, by, stranded), free),
			hours("unavailable", "Unavailable", ledger.Unavailable),
			hours("unhealthy", "Unhealthy", ledger.Unhealthy), hours("unknown", "Unknown", ledger.Unknown),
		},
		b.energyMeasures(by),
		b.ifPriced(b.cost("totalCost", "Total cost", ledger.TeamSeconds, by, b.charges.Owed.Groups(by...), allStates...)),
	)
}

// payers divide the total cost by who pays.
func (b builder) payers() []measure {
	const metric = ledger.TeamSeconds
	owed := b.charges.Owed
	charged := tally.InState(tally.ChargedStates...)
	billed := b.charges.Debts.OfTeams().BilledBy()
	ofTeams := measure{
		Column: Column{ID: "teamCost", Title: "Charged to teams", Unit: unitCurrency},
		value:  func(key string) float64 { return billed[key] },
	}
	ofTeams.Query = b.CostQuery(metric, nil, charged, `team!=""`)
	// The key of the whole fleet is also that of the time without a team.
	unattributed := b.cost("unattributedCost", "Used without a team", metric, nil, owed.Where("team", "").Groups(),
		tally.ChargedStates...)
	unattributed.Query = b.CostQuery(metric, nil, charged, `team=""`)
	return b.ifPriced(ofTeams, b.asBilled(unattributed),
		b.cost("operatorCost", "Carried by the operator", metric, nil, owed.Groups(), operatorStates...))
}

func keys(groups map[string]tally.Amounts) []string { return slices.Collect(maps.Keys(groups)) }

func keysOfEither(a, b map[string]tally.Amounts) []string {
	either := maps.Clone(a)
	maps.Copy(either, b)
	return keys(either)
}

// owners returns a table of what teams, users or workloads cost and waste. Only the cost comes from owed.
func (b builder) owners(id, metric string, by []string, used, owed map[string]tally.Amounts, more ...measure) *Table {
	cost := b.cost("cost", "Cost", metric, by, owed, tally.ChargedStates...)
	if metric == ledger.TeamSeconds { // Only teams get bills.
		cost = b.asBilled(cost)
	}
	measures := slices.Concat(b.ifPriced(cost), b.allocation(metric, by, used), more)
	return table(id, titleOf(id), by, keysOfEither(used, owed), measures, b.order(b.data, metric, by, used))
}

func allocated(seconds tally.Amounts, by []string) map[string]tally.Amounts {
	return seconds.Where("state", tally.AllocatedStates...).Groups(by...)
}

func (b builder) teams() *Table {
	by := []string{"team"}
	more := slices.Concat(b.efficiency(b.teamUsage, teamUsage, by...), b.energyMeasures(by),
		correctionsOf(b.correctedSeconds(), by...))
	owed := allocated(b.chosen(b.charges.Owed), by)
	t := b.owners("teams", ledger.TeamSeconds, by, allocated(b.chosen(b.data.teams), by), owed, more...)
	t.Note = "Teams pay for busy, idle and stalled time, and waste the last two. The operator carries blocked time."
	if slices.ContainsFunc(t.Rows, func(row []any) bool { return row[0] == "" }) {
		t.Note += " The row without a team has the time that no exporter attributes to one, and the energy of free GPUs."
	}
	return b.withPlacements(t, by, owed)
}

func (b builder) users() *Table {
	by := []string{"team", "user"}
	used := allocated(b.data.users, by)
	return b.owners("users", ledger.WorkloadSeconds, by, used, used)
}

func (b builder) workloads() *Table {
	efficiency := b.efficiency(b.workloadUsage, workloadUsage, byWorkload...)
	used := allocated(b.data.workloads, byWorkload)
	t := b.owners("workloads", ledger.WorkloadSeconds, byWorkload, used, used, efficiency...)
	b.jobNames.addColumn(t)
	for k, row := range t.Rows {
		t.Rows[k] = append(row, used[t.keyOf(row, byWorkload)].List("user"))
	}
	t.Columns = append(t.Columns, Column{ID: "user", Title: "User"})
	// Only the top workloads may have been read, so their number comes from a separate query.
	t.TotalRows = int(b.workloadCount.Sum())
	return t
}

func (b builder) clusters() *Table {
	by := []string{"cluster"}
	measures := b.fleetMeasures(by...)
	rows := keysOfEither(b.data.teams.Groups(by...), b.charges.Owed.Groups(by...))
	t := table("clusters", "Clusters", by, rows, measures, measures[0])
	t.Note = "Fragmentation is the share of free time in nodes whose other GPUs are in use."
	return t
}

func (b builder) failureCount(by []string) measure {
	column := Column{ID: "failures", Title: "Failures", Unit: unitCount, Query: b.Total(failure.MetricFailedParts, by)}
	return sumOf(column, b.failures.Within(b.Start, b.End).Groups(by...), 1)
}

func (b builder) failureRates(id, title string, by ...string) *Table {
	groups := b.racks.Groups(by...)
	total := b.hours("total", "GPU inventory", ledger.RackSeconds, by, groups)
	failures := b.failureCount(by)
	const hoursPer1000Days = 24000
	query := fmt.Sprintf("%d * %s / (%s)", hoursPer1000Days, failures.Query, total.Query)
	rate := measure{
		Column: Column{ID: "failureRate", Title: "Failure rate", Unit: unitRate, Query: query},
		value:  func(key string) float64 { return hoursPer1000Days * failures.value(key) / total.value(key) },
	}
	unhealthy := b.hours("unhealthy", "Unhealthy", ledger.RackSeconds, by, groups, ledger.Unhealthy)
	return table(id, title, by, keys(groups), []measure{total, failures, rate, unhealthy}, rate)
}

// recentFailures returns the failures since the start of the forecast's history by GPU, and their number. With them, a
// short report also shows which GPUs keep failing.
func (b builder) recentFailures() (map[string]tally.Amounts, measure) {
	from, to := b.HistoryStart(), tally.HourEnd(b.AsOf)
	groups := b.failures.Within(from, to).Groups("uuid")
	query := fmt.Sprintf("sum by (uuid) (sum_over_time(%s[%s] @ %d))",
		b.Selector(failure.MetricFailedParts), model.Duration(to.Sub(from)), to.Unix())
	column := Column{ID: "recentFailures", Title: "Failures in 6 months", Unit: unitCount, Query: query}
	return groups, sumOf(column, groups, 1)
}

// offenders lists the GPUs that failed or were unhealthy in the range, and those in service that keep failing.
func (b builder) offenders() *Table {
	by := []string{"uuid"}
	failures := b.failures.Within(b.Start, b.End).Groups(by...)
	downtime := b.losses.All().Where("state", ledger.Unhealthy).Groups(by...)
	faults := b.faults.Groups(by...)
	inventory := b.inventory.Groups(by...)
	status := func(id string) string {
		switch {
		case len(faults[id]) > 0:
			return "down (" + faults[id].List("reason") + ")"
		case len(inventory[id]) > 0:
			return "working"
		// A GPU's absence from the GPU inventory means that it was removed only if the GPU inventory is not empty.
		case len(inventory) > 0:
			return statusRemoved
		}
		return ""
	}

	past, recent := b.recentFailures()
	count := b.failureCount(by)
	hours := b.hours("unhealthy", "Unhealthy", ledger.GPUSeconds, by, downtime, ledger.Unhealthy)
	repeating := slices.DeleteFunc(keys(past), func(id string) bool {
		return recent.value(id) < minRepeats || status(id) == statusRemoved
	})
	ids := slices.Concat(keys(failures), keys(downtime), repeating)
	slices.Sort(ids)
	ids = slices.Compact(ids)
	ids = slices.DeleteFunc(ids, func(id string) bool { return id == "" }) // Failed network ports have no UUID.
	timesFailed := func(id string) float64 { return max(count.value(id), recent.value(id)) }
	slices.SortStableFunc(ids, func(x, y string) int {
		return cmp.Or(cmp.Compare(timesFailed(y), timesFailed(x)), cmp.Compare(hours.value(y), hours.value(x)))
	})

	t := table("offenders", "Failed GPUs", []string{"cluster", "node", "gpu", "uuid", "model", "reasons", "status"},
		nil, []measure{recent, count, hours}, count)
	t.Note = "A failure is a fatal XID, frozen telemetry, a fault that the exporter reports, or a vanished GPU. " +
		"The status is as of " + b.AsOf.Format(tally.TimeFormat) + "."
	for _, id := range ids {
		known := slices.Concat(failures[id], past[id], downtime[id], faults[id])
		t.Rows = append(t.Rows, []any{
			known.List("cluster"), known.List("node"), known.List("gpu"), id, known.List("model"),
			slices.Concat(failures[id], past[id]).List("reason"), status(id),
			recent.value(id), count.value(id), hours.value(id),
		})
	}
	return t
}

// periods returns a row for each period, beginning with the first that has any time in the ledger.
func (b builder) periods() *Table {
	t := &Table{
		ID: "periods", Title: "By " + b.Period, Rows: [][]any{},
		Columns: []Column{{ID: "period", Title: "From"}, {ID: "status", Title: "Status"}},
		Note:    "The queries give a row when they are evaluated at its end, with a range as long as the row.",
	}
	daysIn := map[string]int{"day": 1, "week": 7, "month": 30, "quarter": 91}
	length := time.Duration(daysIn[b.Period]) * 24 * time.Hour
	for _, state := range allStates {
		query := b.SumOver(ledger.TeamSeconds, length, nil, tally.InState(state)) + " / 3600"
		t.Columns = append(t.Columns, Column{ID: state, Title: titleOf(state), Unit: unitHours, Query: query})
	}
	query := b.SumOver(ledger.TeamJoules, length, nil) + " / 3.6e6"
	t.Columns = append(t.Columns, Column{ID: "energy", Title: "Energy", Unit: unitEnergy, Query: query})

	seconds := b.seconds.Between(b.Start, b.End, b.Period)
	joules := b.joules.Between(b.Start, b.End, b.Period)
	for end := b.Start; end.Before(b.End); {
		start := tally.PeriodStart(end, b.Period)
		status := ""
		for tally.PeriodStart(end, b.Period).Equal(start) {
			end = tally.NextDay(end)
		}
		if !b.FirstProvisional(start, end).IsZero() {
			status = "provisional"
		} else if start.Before(b.Start) || end.After(b.End) {
			status = "partial"
		}
		row := []any{start.Format(time.DateOnly), status}
		for _, state := range allStates {
			row = append(row, seconds[start.Unix()].Where("state", state).Sum()/3600)
		}
		if len(seconds[start.Unix()]) > 0 || len(t.Rows) > 0 {
			t.Rows = append(t.Rows, append(row, joules[start.Unix()].Sum()/3.6e6))
		}
	}
	return t
}

// scopeNotes come first, because they apply to every figure.
func (b builder) scopeNotes() []string {
	notes := append([]string{}, b.DescribeEstimate()...) // JSON would show nil as null.
	if b.Restriction != "" {
		notes = append(notes, fmt.Sprintf("This credential is restricted to %s. The figures cover only those series, and "+
			"the others are blank. There is no ranking or forecast.", b.Restriction))
	}
	return notes
}

// coverageNotes say which hours the ledger lacks. A restricted credential sees too little to tell.
func (b builder) coverageNotes() (notes []string) {
	if b.Restriction != "" {
		return nil
	}
	length := min(b.End.Sub(b.Start), b.Now.Sub(b.Start)).Hours()
	if missing := length - b.recorded.Within(b.Start, b.End).Sum()/3600; missing > maxLag.Hours() {
		reason := "Varve has no GPU samples of that time, or the GPU model was off."
		if pending := min(missing, b.provisionalHours()); pending > maxLag.Hours() {
			reason = fmt.Sprintf("Varve has yet to compute up to %.1f of them, so the figures may be far too low.", pending)
			if isHeldBack := len(tally.DescribeOmissions(b.Omissions, b.Span())) > 0; !isHeldBack {
				reason += " Try again in a few minutes."
			}
		}
		notes = append(notes, fmt.Sprintf("The ledger has no entries for %.1f of the %.1f hours in this time range. %s",
			missing, length, reason))
	}
	clusters := b.seconds.All().Groups("cluster")
	for _, name := range slices.Sorted(maps.Keys(b.queued.All().Groups("cluster"))) {
		if clusters[name] == nil {
			notes = append(notes, fmt.Sprintf("The queue of cluster %q is left out of the forecasts, because no GPU "+
				"belongs to that cluster.", name))
		}
	}
	return notes
}

func (b builder) notes() []string {
	return slices.Concat(b.ledgerNotes(), tally.DescribeOmissions(b.Omissions, b.Span()), b.quotaNotes())
}

func (b builder) ledgerNotes() []string {
	if notes := b.DescribeUnchecked("GPU-hours and costs", ledger.TeamSeconds); notes != nil {
		return notes
	}
	if len(b.data.teams) == 0 && !b.FirstProvisional(b.Start, b.End).IsZero() {
		return []string{"The ledger has no entries in this time range yet. They are being computed, so try again later."}
	}
	if len(b.data.teams) == 0 {
		return append(b.StatementNotes(b.charges),
			"The ledger has no entries in this time range. If your samples begin later, choose another range, such as 14d. "+
				"If GPUs were reporting, check that their tenant is "+b.Tenant+", and run varve gpu doctor.")
	}
	notes := b.coverageNotes()
	if hours := b.data.teams.Where("ownership", "unknown").Where("state", ledger.Free).Sum() / 3600; hours >= 0.5 {
		notes = append(notes, fmt.Sprintf("%.0f GPU-hours count as free but may have been allocated, because their "+
			"exporter reports no workloads.", hours))
	}
	if share := b.data.teams.Where("state", ledger.Unknown).Sum() / b.data.teams.Sum(); share >= minNotedUnknown {
		notes = append(notes, fmt.Sprintf("%.0f%% of the GPU-hours are unknown, because those GPUs reported no "+
			"utilization. The operator carries them. After an import, all GPUs are unknown until live samples arrive.",
			100*share))
	}
	unobserved := b.data.teams.Where("ownership", ledger.Unobserved).Where("state", tally.ChargedStates...)
	if hours := unobserved.Sum() / 3600; hours >= 0.5 {
		notes = append(notes, fmt.Sprintf("%.1f GPU-hours are charged although their exporter was absent or silent, "+
			"or gave no utilization. They count as busy, or as idle if the workload was idle before a silence.", hours))
	}
	notes = append(notes, b.unreliable...)
	notes = append(notes, billing.DescribeDifferences(b.checks())...)
	notes = append(notes, billing.DescribeUnowned(b.unowned, b.data.teams.Where("state", ledger.Busy))...)
	notes = append(notes, b.PriceNotes(slices.Concat(b.data.teams, b.charges.Owed))...)
	notes = append(notes, b.OrganizationNotes(b.charges)...)
	notes = append(notes, b.StatementNotes(b.charges)...)
	notes = append(notes, b.runTotals.notes...)
	return append(notes, b.warnings...)
}

// provisionalHours returns the length of the evaluation gaps within the report. Gaps that overlap count twice.
func (r *Request) provisionalHours() float64 {
	var sum time.Duration
	for _, gap := range r.EvaluationGaps {
		millis := min(gap.To, r.End.UnixMilli()) - max(gap.From, r.Start.UnixMilli())
		sum += time.Duration(max(0, millis)) * time.Millisecond
	}
	return sum.Hours()
}
