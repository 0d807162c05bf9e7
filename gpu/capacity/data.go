package capacity

import (
	"context"
	"fmt"
	"maps"
	"math"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/util/annotations"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/rules"
)

// data holds the results of a report's queries.
type data struct {
	// Totals over the report's range.
	teams, energy, workloads, racks, stranded, downtime amounts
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
func (t timeline) within(from, to time.Time) amounts { return t.between(from, to, "year").all() }

func (t timeline) all() amounts { return slices.Concat(slices.Collect(maps.Values(t))...) }

// amounts is an instant vector.
type amounts []amount

type amount struct {
	labels.Labels
	value float64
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
	groups, values := map[string]amounts{}, make([]string, len(by))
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
	grouping := ""
	if len(by) > 0 {
		grouping = " by (" + strings.Join(by, ", ") + ") "
	}
	return fmt.Sprintf("sum%s(sum_over_time(%s[%s]))", grouping, r.selector(metric, matchers...), model.Duration(d))
}

// total is sumOver for the report's range.
func (r *Request) total(metric string, by []string, matchers ...string) string {
	return r.sumOver(metric, r.End.Sub(r.Start), by, matchers...)
}

func (r *Request) selector(metric string, matchers ...string) string {
	if r.Cluster != "" && metric != gpu.LedgerRecordedSeconds {
		matchers = append(slices.Clip(matchers), fmt.Sprintf("cluster=%q", r.Cluster))
	}
	if r.perGPU {
		metric = strings.Replace(metric, "ledger_team_", "ledger_gpu_", 1)
	}
	if len(matchers) == 0 {
		return metric
	}
	return metric + "{" + strings.Join(matchers, ", ") + "}"
}

func inState(states ...string) string {
	if len(states) == 1 {
		return fmt.Sprintf("state=%q", states[0])
	}
	return fmt.Sprintf("state=~%q", strings.Join(states, "|"))
}

// idleCost returns PromQL for the cost of the idle time in a metric, with one term for each price.
func (r *Request) idleCost(metric string, by []string) string {
	var terms, earlier []string
	for _, p := range r.prices {
		matchers := []string{inState(gpu.Idle)}
		if len(earlier) > 0 {
			matchers = append(matchers, fmt.Sprintf("model!~%q", ".*("+strings.Join(earlier, "|")+").*"))
		}
		if earlier = append(earlier, regexp.QuoteMeta(p.model)); p.model != "" {
			matchers = append(matchers, fmt.Sprintf("model=~%q", ".*"+regexp.QuoteMeta(p.model)+".*"))
		}
		seconds := r.total(metric, append(slices.Clip(by), "model"), matchers...)
		terms = append(terms, fmt.Sprintf("%g * %s", p.perHour, seconds))
	}
	if len(by) == 0 {
		return "sum(" + strings.Join(terms, " or ") + ") / 3600"
	}
	return fmt.Sprintf("sum by (%s) (%s) / 3600", strings.Join(by, ", "), strings.Join(terms, " or "))
}

const queuedMetric = "varve:scheduler_gpus"

// reader runs queries concurrently.
type reader struct {
	ctx   context.Context
	query rules.QueryFunc
	group *errgroup.Group

	mu       sync.Mutex
	warnings []string
}

// run evaluates expr, and calls store with each sample and its time in Unix milliseconds. Calls do not overlap.
func (rd *reader) run(expr string, steps rules.Steps, store func(t int64, a amount)) error {
	m, err := rd.query(rd.ctx, rules.Query{Expr: expr, Steps: steps, OnAnnotations: func(a annotations.Annotations) {
		rd.mu.Lock()
		defer rd.mu.Unlock()
		warnings, infos := a.AsStrings("", 0, 0)
		rd.warnings = slices.Concat(rd.warnings, warnings, infos)
	}})
	if err != nil {
		return fmt.Errorf("query %s: %w", expr, err)
	}
	rd.mu.Lock()
	defer rd.mu.Unlock()
	for _, s := range m {
		for _, p := range s.Floats {
			if !math.IsNaN(p.F) {
				store(p.T, amount{s.Metric, p.F})
			}
		}
	}
	return nil
}

func (rd *reader) instant(dst *amounts, expr string, at time.Time) error {
	return rd.run(expr, rules.At(at.UnixMilli()), func(_ int64, a amount) { *dst = append(*dst, a) })
}

// read runs the report's queries.
func (r *Request) read(ctx context.Context, query rules.QueryFunc) (*data, error) {
	d, rd := &data{}, &reader{query: query}
	rd.group, rd.ctx = errgroup.WithContext(ctx)
	rd.group.SetLimit(4)
	rd.group.Go(func() error { return r.readWorkloads(rd, &d.workloads) })

	instant := func(dst *amounts, expr string, at time.Time) {
		rd.group.Go(func() error { return rd.instant(dst, expr, at) })
	}
	total := func(dst *amounts, metric, by string, matchers ...string) {
		instant(dst, r.total(metric, strings.Fields(by), matchers...), r.End)
	}
	total(&d.downtime, gpu.LedgerGPUSeconds, "cluster node gpu uuid model state", inState(gpu.Unhealthy))
	total(&d.teams, gpu.LedgerTeamSeconds, "cluster team model state ownership")
	total(&d.energy, gpu.LedgerTeamJoules, "cluster team")
	total(&d.racks, gpu.LedgerRackSeconds, "cluster rack model state")
	total(&d.stranded, gpu.LedgerStrandedSeconds, "cluster")
	instant(&d.faults, r.selector("varve:gpu_fault_timestamp_seconds"), r.AsOf)
	instant(&d.inventory, "group by (uuid) ("+r.selector("varve:gpu_healthy")+")", r.AsOf)

	daily := func(expr func(time.Duration) string) timeline {
		t := timeline{}
		for _, steps := range r.intervals() {
			rd.group.Go(func() error {
				return rd.run(expr(time.Duration(steps.Interval)*time.Millisecond), steps, func(end int64, a amount) {
					start := (end - steps.Interval) / 1000
					t[start] = append(t[start], a)
				})
			})
		}
		return t
	}
	sums := func(metric string, by ...string) timeline {
		return daily(func(length time.Duration) string { return r.sumOver(metric, length, by) })
	}
	d.seconds, d.joules = sums(gpu.LedgerTeamSeconds, "cluster", "state"), sums(gpu.LedgerTeamJoules)
	d.recorded, d.queued = sums(gpu.LedgerRecordedSeconds), daily(r.queuedSeconds)
	d.failures = sums(gpu.LedgerFailures, "cluster", "rack", "node", "gpu", "uuid", "model", "reason")

	err := rd.group.Wait()
	d.warnings = slices.Compact(slices.Sorted(slices.Values(rd.warnings)))
	return d, err
}

// readWorkloads ranks the workloads before it reads their details, because a year can have millions.
func (r *Request) readWorkloads(rd *reader, dst *amounts) error {
	var top amounts
	idle := r.total(gpu.LedgerWorkloadSeconds, []string{"cluster", "team", "workload"}, inState(gpu.Idle))
	if err := rd.instant(&top, fmt.Sprintf("topk(%d, %s)", topRows, idle), r.End); err != nil || len(top) == 0 {
		return err
	}
	var names []string
	for _, a := range top {
		names = append(names, regexp.QuoteMeta(a.Get("workload")))
	}
	by, match := strings.Fields("cluster team workload model state"), fmt.Sprintf("workload=~%q", strings.Join(names, "|"))
	return rd.instant(dst, r.total(gpu.LedgerWorkloadSeconds, by, inState(gpu.Busy, gpu.Idle), match), r.End)
}

// intervals divides the range and the forecast's history at local midnights, and at the range's own ends. Each step is
// the end of an interval. Consecutive intervals of one length share their Steps, so a year takes only a few queries.
func (r *Request) intervals() (runs []rules.Steps) {
	end := hourEnd(r.AsOf)
	bounds := []int64{r.Start.UnixMilli(), r.End.UnixMilli(), end.UnixMilli()}
	first := slices.MinFunc([]time.Time{r.Start, r.historyStart()}, time.Time.Compare)
	for t := first; t.Before(end); t = nextDay(t) {
		bounds = append(bounds, t.UnixMilli())
	}
	bounds = slices.Compact(slices.Sorted(slices.Values(bounds)))
	for i, t := range bounds[1:] {
		if n, length := len(runs), t-bounds[i]; n > 0 && runs[n-1].Interval == length {
			runs[n-1].End = t
		} else {
			runs = append(runs, rules.Steps{Start: t, End: t, Interval: length})
		}
	}
	return runs
}

// queuedSeconds returns PromQL for the GPU-seconds that each cluster's queue has waited for. A step of the model
// without a sample had an empty queue.
func (r *Request) queuedSeconds(d time.Duration) string {
	return fmt.Sprintf("%s * scalar(avg(avg_over_time(%s[%s])))",
		r.sumOver(queuedMetric, d, []string{"cluster"}, `state="queued"`), gpu.LedgerRecordedSeconds, model.Duration(d))
}
