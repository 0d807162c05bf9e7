package capacity

import (
	"context"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/util/annotations"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/gpu/failure"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/rules"
)

// data holds the results of a report's queries. Most read the ledger, in which each sample is the amount (such as
// GPU-seconds) of one step of the GPU model, so that sum_over_time gives a total.
type data struct {
	charges []*charge
	// The days of closed months that cannot be corrected.
	lostDays []billedDay
	// Totals over the report's range. Those with a price can have several amounts with the same labels.
	teams, energy, users, workloads, racks, stranded amounts
	// The number of all workloads. The field workloads may have only the top-ranked ones; see readWorkloads.
	workloadCount            amounts
	teamUsage, workloadUsage usage
	candidates               candidates
	failureData
	nodeFailures []listedFailure
	// Seconds by the ID of the failure: those in the range and, if it has ended, those since its start.
	downtime, wholeDowntime map[string]amounts
	// The series of failure.MetricOutages in the range, and at AsOf.
	outages, currentOutages amounts
	sides                   timeline // See readChecks.
	tokens                  tokenTotals
	runTotals               runTotals
	// Sums over each local day, or part of one, of the range and of the forecast's history.
	seconds, joules, recorded, queued, failures timeline
	// The faults and the inventory at AsOf.
	faults, inventory amounts
	warnings          []string
}

// timeline holds sums over consecutive intervals, by the Unix time at which each starts.
type timeline map[int64]amounts

// between returns the sums of the intervals that start in [from, to), by the Unix time at which their period starts.
func (t timeline) between(from, to time.Time, period string) timeline {
	periods := timeline{}
	for _, start := range slices.Sorted(maps.Keys(t)) {
		if at := time.Unix(start, 0).In(from.Location()); !at.Before(from) && at.Before(to) {
			key := periodStart(at, period).Unix()
			periods[key] = append(periods[key], t[start]...)
		}
	}
	return periods
}

// within returns the sums of all intervals that start in [from, to).
// The choice of "year" is arbitrary, because timeline.all concatenates the periods again.
func (t timeline) within(from, to time.Time) amounts { return t.between(from, to, "year").all() }

func (t timeline) all() amounts { return slices.Concat(slices.Collect(maps.Values(t))...) }

// amounts is an instant vector.
type amounts []amount

type amount struct {
	labels.Labels
	value float64
	price float64 // Of a GPU-hour, if value is in GPU-seconds.
	start int64   // The Unix time at which its interval starts, if it is from a timeline.
}

// where returns the amounts whose label has one of the values.
func (a amounts) where(label string, values ...string) amounts {
	return slices.DeleteFunc(slices.Clone(a), func(x amount) bool { return !slices.Contains(values, x.Get(label)) })
}

func (a amounts) sum() (total float64) {
	for _, x := range a {
		total += x.value
	}
	return total
}

// groups splits the amounts by the values of labels. Its keys are those values, joined by keySeparator.
func (a amounts) groups(by ...string) map[string]amounts {
	groups := map[string]amounts{}
	values := make([]string, len(by))
	for _, x := range a {
		for i, name := range by {
			values[i] = x.Get(name)
		}
		key := strings.Join(values, keySeparator)
		groups[key] = append(groups[key], x)
	}
	return groups
}

const keySeparator = "\xff"

// sumOver returns PromQL for the sum of a ledger metric over a duration.
func (r *Request) sumOver(metric string, d time.Duration, by []string, matchers ...string) string {
	return fmt.Sprintf("sum%s(sum_over_time(%s[%s]))", grouping(by), r.selector(metric, matchers...), model.Duration(d))
}

func grouping(by []string) string {
	if len(by) == 0 {
		return ""
	}
	return " by (" + strings.Join(by, ", ") + ") "
}

// total is sumOver for the report's range.
func (r *Request) total(metric string, by []string, matchers ...string) string {
	return r.sumOver(metric, r.End.Sub(r.Start), by, matchers...)
}

// selector returns PromQL for the series of a metric in the request's cluster and team.
func (r *Request) selector(metric string, matchers ...string) string {
	// ledger.RecordedSeconds has neither label, so a matcher would hide it.
	if r.Cluster != "" && metric != ledger.RecordedSeconds {
		matchers = append(slices.Clip(matchers), fmt.Sprintf("cluster=%q", r.Cluster))
	}
	if r.Team != "" && metric != ledger.RecordedSeconds {
		matchers = append(slices.Clip(matchers), fmt.Sprintf("team=%q", r.Team))
	}
	// The credential is restricted by a label that the recorded sums may lack, such as user; see hidesSums.
	if r.perGPU {
		metric = finestMetric.Replace(metric)
	}
	if len(matchers) == 0 {
		return metric
	}
	return metric + "{" + strings.Join(matchers, ", ") + "}"
}

// finestMetric replaces the name of a sum by that of the metric with the most labels.
var finestMetric = strings.NewReplacer(
	"ledger_team_", "ledger_gpu_", "ledger_workload_", "ledger_gpu_", "usage_team_", "usage_workload_",
	"run_team_", "run_")

func inState(states ...string) string {
	if len(states) == 1 {
		return fmt.Sprintf("state=%q", states[0])
	}
	return fmt.Sprintf("state=~%q", strings.Join(states, "|"))
}

const (
	queuedMetric = "varve:scheduler_gpus"
	faultMetric  = "varve:gpu_fault_timestamp_seconds"
)

// reader runs queries concurrently.
type reader struct {
	ctx   context.Context
	query rules.QueryFunc
	group *errgroup.Group

	mu       sync.Mutex
	warnings []string
}

func (rd *reader) addWarnings(a annotations.Annotations) {
	rd.mu.Lock()
	defer rd.mu.Unlock()
	warnings, infos := a.AsStrings("", 0, 0)
	rd.warnings = slices.Concat(rd.warnings, warnings, infos)
}

// run evaluates expr, and calls store with each sample and its time in Unix milliseconds. Calls do not overlap.
func (rd *reader) run(expr string, steps rules.Steps, store func(t int64, a amount)) error {
	m, err := rd.query(rd.ctx, rules.Query{Expr: expr, Steps: steps, OnAnnotations: rd.addWarnings})
	if err != nil {
		return fmt.Errorf("query %s: %w", expr, err)
	}
	rd.mu.Lock()
	defer rd.mu.Unlock()
	for _, s := range m {
		for _, p := range s.Floats {
			if !math.IsNaN(p.F) {
				store(p.T, amount{Labels: s.Metric, value: p.F})
			}
		}
	}
	return nil
}

func (rd *reader) instant(dst *amounts, expr string, at time.Time) error {
	return rd.run(expr, rules.At(at.UnixMilli()), func(_ int64, a amount) { *dst = append(*dst, a) })
}

const queriesAtOnce = 4

func newReader(ctx context.Context, query rules.QueryFunc) *reader {
	rd := &reader{query: query}
	rd.group, rd.ctx = errgroup.WithContext(ctx)
	rd.group.SetLimit(queriesAtOnce)
	return rd
}

// startInstant is like instant, but dst is complete only after wait.
func (rd *reader) startInstant(dst *amounts, expr string, at time.Time) {
	rd.group.Go(func() error { return rd.instant(dst, expr, at) })
}

// startTimeline adds the values of expr for the intervals that end at the steps. dst is complete only after wait.
func (rd *reader) startTimeline(dst timeline, expr string, steps rules.Steps) {
	rd.group.Go(func() error {
		return rd.run(expr, steps, func(end int64, a amount) {
			a.start = (end - steps.Interval) / 1000
			dst[a.start] = append(dst[a.start], a)
		})
	})
}

// wait returns the warnings of all queries.
func (rd *reader) wait() ([]string, error) {
	err := rd.group.Wait()
	return slices.Compact(slices.Sorted(slices.Values(rd.warnings))), err
}

// read runs the report's queries.
func (r *Request) read(ctx context.Context, query rules.QueryFunc) (_ *data, err error) {
	d := &data{}
	// Charges come first, because they set d.teams, from which the price spans of the other queries are derived.
	if err := r.readCharges(ctx, query, d); err != nil {
		return nil, err
	}
	r.products = d.teams.products()
	r.spans = r.priceSpans()

	rd := newReader(ctx, query)
	rd.warnings = d.warnings
	if r.Table == "" || r.Table == "workloads" {
		rd.group.Go(func() error { return r.readWorkloads(rd, d) })
	}
	if r.Table == "" || r.Table == oversizedTable {
		rd.group.Go(func() error { return r.readCandidates(rd, &d.candidates) })
	}
	rd.group.Go(func() error { return r.readUsage(rd, &d.teamUsage, teamUsage, []string{"team"}) })
	r.readFailures(rd, &d.failureData)
	r.readOutages(rd, d)
	r.readRunTotals(rd, &d.runTotals)
	d.sides = r.readChecks(rd, r.span())
	if r.Table == "" || r.Table == tokensTable {
		rd.group.Go(func() error { return r.readTokens(rd, &d.tokens) })
	}
	rd.group.Go(func() error {
		by := strings.Fields("cluster team user model state")
		return r.readPriced(rd, &d.users, r.spans, ledger.WorkloadSeconds, by, inState(allocatedStates...))
	})
	total := func(dst *amounts, metric, by string) {
		rd.startInstant(dst, r.total(metric, strings.Fields(by)), r.End)
	}
	total(&d.energy, ledger.TeamJoules, "cluster team")
	total(&d.racks, ledger.RackSeconds, "cluster rack model state")
	total(&d.stranded, ledger.StrandedSeconds, "cluster")
	rd.startInstant(&d.faults, r.selector(faultMetric), r.AsOf)
	rd.startInstant(&d.inventory, "group by (uuid) ("+r.selector("varve:gpu_healthy")+")", r.AsOf)

	daily := func(expr func(time.Duration) string) timeline {
		t := timeline{}
		for _, steps := range r.intervals() {
			rd.startTimeline(t, expr(time.Duration(steps.Interval)*time.Millisecond), steps)
		}
		return t
	}
	sums := func(metric string, by ...string) timeline {
		return daily(func(length time.Duration) string { return r.sumOver(metric, length, by) })
	}
	d.seconds = sums(ledger.TeamSeconds, "cluster", "model", "state")
	d.joules = sums(ledger.TeamJoules)
	d.recorded = sums(ledger.RecordedSeconds)
	d.queued = daily(r.queuedSeconds)
	d.failures = sums(failure.MetricFailedParts, "cluster", "rack", "node", "gpu", "uuid", "model", "reason")

	if d.warnings, err = rd.wait(); err != nil {
		return nil, err
	}
	for hour, seconds := range d.losses {
		r.setPrices(seconds, time.Unix(hour, 0))
	}
	d.nodeFailures = r.listFailures(d.failureData)
	return d, r.readDowntime(ctx, query, d)
}

// maxUnranked is the most workloads that are read for a table that shows fewer.
const maxUnranked = 5000

// readWorkloads ranks the workloads before it reads their details if there are many. A year can have millions.
func (r *Request) readWorkloads(rd *reader, d *data) error {
	const metric = ledger.WorkloadSeconds
	allocated := inState(allocatedStates...)
	// A limit of 0 shows all rows. If the count is skipped, its sum is 0, and all workloads are read.
	if r.limit > 0 && r.limit < maxUnranked {
		if err := rd.instant(&d.workloadCount, "count("+r.total(metric, byWorkload, allocated)+")", r.End); err != nil {
			return err
		}
	}
	var named []string
	if d.workloadCount.sum() > maxUnranked {
		var top amounts
		ranking := fmt.Sprintf("topk(%d, %s)", r.limit, r.order(metric, byWorkload, nil).Query)
		if err := rd.instant(&top, ranking, r.End); err != nil {
			return err
		}
		// This matches the name alone, so it may also read namesakes of the top workloads, as in other clusters.
		named = append(named, isOneOf("workload", keys(top.groups("workload"))))
	}
	if err := r.readUsage(rd, &d.workloadUsage, workloadUsage, byWorkload, named...); err != nil {
		return err
	}
	by := append(slices.Clip(byWorkload), "model", "state")
	return r.readPriced(rd, &d.workloads, r.spans, metric, by, append(named, allocated)...)
}

// withHistory returns the span of the range and the forecast's history.
func (r *Request) withHistory() span {
	start := r.Start
	if history := r.historyStart(); history.Before(start) {
		start = history
	}
	return span{Start: start, End: hourEnd(r.AsOf)}
}

// intervals divides withHistory at local midnights, and at the range's own ends. Each step is the end of an interval.
func (r *Request) intervals() []rules.Steps {
	all := r.withHistory()
	return stepsOf(all.split(append(all.starts("day"), r.Start, r.End)))
}

// queuedSeconds returns PromQL for the GPU-seconds that each cluster's queue has waited for: the queued GPUs, summed
// over the steps of the model, times the mean length of a step, which is the value of ledger.RecordedSeconds.
// Averaging the queue instead would be wrong, because a step with an empty queue has no sample.
func (r *Request) queuedSeconds(d time.Duration) string {
	return fmt.Sprintf("%s * scalar(avg(avg_over_time(%s[%s])))",
		r.sumOver(queuedMetric, d, []string{"cluster"}, `state="queued"`), ledger.RecordedSeconds, model.Duration(d))
}
