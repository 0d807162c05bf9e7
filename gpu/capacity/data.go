package capacity

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/failure"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/rules"
)

// data holds the results of a report's queries. Most read the ledger, in which each sample is the amount (such as
// GPU-seconds) of one step of the GPU model, so that sum_over_time gives a total.
type data struct {
	charges *billing.Charges
	// Totals over the report's range. A total with a price can have several amounts with the same labels.
	teams, energy, users, workloads, racks, stranded tally.Amounts
	// The number of all workloads. The field workloads may have only the top-ranked ones; see readWorkloads.
	workloadCount            tally.Amounts
	jobNames, otherJobNames  jobNames // For the table workloads, and for the other tables.
	teamUsage, workloadUsage usage
	candidates               candidates
	failureData
	nodeFailures []listedFailure
	unreliable   []string // See describeUnreliable.
	// Seconds by the ID of the failure: those in the range and those from its start to its end.
	downtime, wholeDowntime map[string]tally.Amounts
	// outages has the series of failure.MetricOutages in the range, outageEnds the same series with their final ends, and
	// currentOutages the series at present.
	outages, outageEnds, currentOutages tally.Amounts
	sides                               tally.Timeline // See ReadChecks.
	unowned                             tally.Amounts  // Empty for a part of the fleet.
	tokens                              tokenTotals
	runTotals                           runTotals
	quotas                              quotaData
	// Sums over each local day, or part of one, of the range and of the forecast's history.
	seconds, joules, recorded, queued, failures tally.Timeline
	// The faults and the GPU inventory at AsOf.
	faults, inventory tally.Amounts
	warnings          []string
}

// wasteHasCost reports whether waste can be ranked by money, which needs a price for all of it.
func (d *data) wasteHasCost() bool { return d.teams.Where("state", wastedStates...).Cost() > 0 }

const faultMetric = "varve:gpu_fault_timestamp_seconds"

// read runs the report's queries.
func (r *Request) read(ctx context.Context, query rules.QueryFunc) (*data, error) {
	isDaily := r.Table == focusTable // The export in the FinOps FOCUS format has daily rows.
	charges, err := r.ReadCharges(ctx, query, isDaily)
	if err != nil {
		return nil, err
	}
	d := &data{charges: charges, teams: charges.Used}

	rd := tally.NewReader(ctx, query, charges.Warnings...)
	if r.Table == "" || r.Table == "workloads" {
		rd.Go(func() error { return r.readWorkloads(rd, d) })
	}
	if r.Table == "" || r.Table == oversizedTable {
		rd.Go(func() error { return r.readCandidates(rd, &d.candidates) })
	}
	rd.Go(func() error { return r.readUsage(rd, &d.teamUsage, teamUsage, []string{"team"}) })
	r.readFailures(rd, &d.failureData)
	r.readOutages(rd, d)
	if slices.Contains([]string{"", "failures", "causes", "availability"}, r.Table) {
		clusters := d.teams.Groups("cluster")
		isVisible := func(cluster string) bool { return clusters[cluster] != nil }
		rd.Go(func() (err error) {
			d.unreliable, err = describeUnreliable(ctx, query, r.Scope, isVisible)
			return err
		})
	}
	r.readRunTotals(ctx, query, rd, &d.runTotals)
	if slices.Contains([]string{"", quotasTable, movesTable}, r.Table) {
		rd.Go(func() error { return r.readQuotas(ctx, query, d) })
	}
	d.sides = r.ReadChecks(rd, r.Span())
	if !r.SeesSubset() {
		r.ReadUnowned(rd, &d.unowned, r.Span())
	}
	if r.Table == "" || r.Table == tokensTable {
		rd.Go(func() error { return r.readTokens(rd, &d.tokens) })
	}
	rd.Go(func() error {
		by := strings.Fields("cluster team user model state")
		return r.ReadPriced(rd, &d.users, ledger.WorkloadSeconds, by, tally.InState(tally.AllocatedStates...))
	})
	total := func(dst *tally.Amounts, metric, by string) {
		rd.StartInstant(dst, r.Total(metric, strings.Fields(by)), r.End)
	}
	total(&d.energy, ledger.TeamJoules, "cluster team")
	total(&d.racks, ledger.RackSeconds, "cluster rack model state")
	total(&d.stranded, ledger.StrandedSeconds, "cluster")
	rd.StartInstant(&d.faults, r.Selector(faultMetric), r.AsOf)
	rd.StartInstant(&d.inventory, "group by (uuid) ("+r.Selector("varve:gpu_healthy")+")", r.AsOf)

	daily := func(expr func(time.Duration) string) tally.Timeline {
		t := tally.Timeline{}
		rd.StartSpans(t, r.intervals(), expr)
		return t
	}
	sums := func(metric string, by ...string) tally.Timeline {
		return daily(func(length time.Duration) string { return r.SumOver(metric, length, by) })
	}
	d.seconds = sums(ledger.TeamSeconds, "cluster", "model", "state")
	d.joules = sums(ledger.TeamJoules)
	d.recorded = sums(ledger.RecordedSeconds)
	d.queued = daily(r.QueuedSeconds)
	d.failures = sums(failure.MetricFailedParts, "cluster", "rack", "node", "gpu", "uuid", "model", "reason")

	if d.warnings, err = rd.Wait(); err != nil {
		return nil, err
	}
	for hour, seconds := range d.losses {
		r.SetPrices(seconds, time.Unix(hour, 0))
	}
	d.outageEnds = slices.Clone(d.outages)
	if err := r.completeFailures(ctx, query, d); err != nil {
		return nil, err
	}
	return d, r.readOtherJobNames(ctx, query, d)
}

// maxUnranked is the most workloads that are read for a table that shows fewer.
const maxUnranked = 5000

// readWorkloads ranks the workloads before it reads their details if there are many. A year can have millions.
func (r *Request) readWorkloads(rd *tally.Reader, d *data) error {
	const metric = ledger.WorkloadSeconds
	allocated := tally.InState(tally.AllocatedStates...)
	all := r.Total(metric, byWorkload, allocated)
	figure := r.order(d, metric, byWorkload, nil).Query
	if empty := (builder{r, d}).workloads(); !r.hasOwnOrder(empty.ID) {
		if err := r.arrange(empty); err != nil { // Refuse an unknown column before reading everything.
			return err
		}
		figure = empty.Columns[empty.indexOf(r.rows.Sort)].Query
	}
	// A limit of 0 shows all rows. If the count is skipped, its sum is 0, and all workloads are read.
	wantsLargest := figure != "" && !r.rows.IsAscending && len(r.rows.Words) == 0
	if wantsLargest && r.limit > 0 && r.limit < maxUnranked-r.rows.Offset {
		if err := rd.Instant(&d.workloadCount, "count("+all+")", r.End); err != nil {
			return err
		}
	}
	if r.isBrief { // It says only whether the table has rows.
		return nil
	}
	var named []string
	if d.workloadCount.Sum() > maxUnranked {
		top, err := r.rank(rd, figure, all)
		if err != nil {
			return err
		}
		// This matches the name alone, so it may also read namesakes of the top workloads, as in other clusters.
		named = append(named, tally.IsOneOf("workload", keys(top.Groups("workload"))))
	}
	if err := r.readUsage(rd, &d.workloadUsage, workloadUsage, byWorkload, named...); err != nil {
		return err
	}
	var names tally.Amounts
	if err := rd.Instant(&names, jobNamesQuery(&r.Scope, named...), r.End); err != nil {
		return err
	}
	d.jobNames = names.Groups(byJob...)
	by := append(slices.Clip(byWorkload), "user", "model", "state")
	return r.ReadPriced(rd, &d.workloads, metric, by, append(named, allocated)...)
}

// rank returns those of all workloads that can be in the rows up to the end of the page, by a figure. topk breaks ties
// arbitrarily. So that pages do not overlap, each page runs the same query, and keeps the ties at its end.
func (r *Request) rank(rd *tally.Reader, figure, all string) (top tally.Amounts, err error) {
	read := func(expr string) error {
		return rd.Instant(&top, fmt.Sprintf("topk(%d, %s)", maxUnranked, expr), r.End)
	}
	if err := read(figure); err != nil {
		return nil, err
	}
	end := r.rows.Offset + r.limit
	if len(top) < end { // The other workloads have no series for the figure.
		err = read(all)
		return top, err
	}
	slices.SortFunc(top, func(a, b tally.Amount) int { return cmp.Compare(b.Value, a.Value) })
	least := top[end-1].Value * (1 - 1e-9) // The table adds up in another order, and may round differently.
	return slices.DeleteFunc(top, func(x tally.Amount) bool { return x.Value < least }), nil
}

// intervals divides WithHistory at local midnights, and at the range's own ends.
func (r *Request) intervals() []tally.Span {
	all := r.WithHistory()
	return all.Split(append(all.Starts("day"), r.Start, r.End))
}
