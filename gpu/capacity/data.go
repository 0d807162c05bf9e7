package capacity

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/util/annotations"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/rules"
)

// data holds the results of a report's queries.
type data struct {
	// Totals over the report's range.
	teams, energy, workloads, racks, stranded, failures, downtime amounts
	// Sums over each step since the start of the range or of the forecast's history.
	seconds, joules, recorded, queued promql.Matrix
	step                              time.Duration
	// The faults and the inventory at the end of the range.
	faults, inventory amounts
	warnings          []string
}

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

// read runs the report's queries.
func (r *Request) read(ctx context.Context, query rules.QueryFunc) (*data, error) {
	d := &data{step: time.Hour}
	from := r.historyStart()
	if r.Start.Before(from) {
		from = r.Start
	}
	for t := from; t.Before(r.End); t = t.Add(30 * 24 * time.Hour) {
		if _, offset := t.Zone(); offset%3600 != 0 { // Local days must consist of whole steps.
			d.step = 15 * time.Minute
		}
	}
	var mu sync.Mutex
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(2)
	run := func(expr string, steps rules.Steps, store func(promql.Matrix)) {
		group.Go(func() error {
			m, err := query(ctx, rules.Query{Expr: expr, Steps: steps, OnAnnotations: func(a annotations.Annotations) {
				mu.Lock()
				defer mu.Unlock()
				warnings, infos := a.AsStrings("", 0, 0)
				d.warnings = slices.Concat(d.warnings, warnings, infos)
			}})
			if store(m); err != nil {
				return fmt.Errorf("query %s: %w", expr, err)
			}
			return nil
		})
	}
	instant := func(dst *amounts, expr string, at time.Time) {
		run(expr, rules.At(at.UnixMilli()), func(m promql.Matrix) {
			for _, s := range m {
				if len(s.Floats) > 0 {
					*dst = append(*dst, amount{s.Metric, s.Floats[0].F})
				}
			}
		})
	}
	total := func(dst *amounts, metric, by string, matchers ...string) {
		instant(dst, r.total(metric, strings.Fields(by), matchers...), r.End)
	}
	total(&d.workloads, gpu.LedgerWorkloadSeconds, "cluster team workload model state", inState(gpu.Busy, gpu.Idle))
	total(&d.downtime, gpu.LedgerGPUSeconds, "uuid state", inState(gpu.Unhealthy))
	total(&d.teams, gpu.LedgerTeamSeconds, "cluster team model state ownership")
	total(&d.energy, gpu.LedgerTeamJoules, "cluster team")
	total(&d.racks, gpu.LedgerRackSeconds, "cluster rack model state")
	total(&d.stranded, gpu.LedgerStrandedSeconds, "cluster")
	total(&d.failures, gpu.LedgerFailures, "cluster rack node gpu uuid model reason")
	instant(&d.faults, r.selector("varve:gpu_fault_timestamp_seconds"), r.lastInstant())
	instant(&d.inventory, "group by (uuid) ("+r.selector("varve:gpu_healthy")+")", r.lastInstant())

	steps := rules.Steps{Start: from.Add(d.step).UnixMilli(), End: r.End.UnixMilli(), Interval: d.step.Milliseconds()}
	overTime := func(dst *promql.Matrix, expr string) { run(expr, steps, func(m promql.Matrix) { *dst = m }) }
	overTime(&d.seconds, r.sumOver(gpu.LedgerTeamSeconds, d.step, []string{"cluster", "state"}))
	overTime(&d.joules, r.sumOver(gpu.LedgerTeamJoules, d.step, nil))
	overTime(&d.recorded, r.sumOver(gpu.LedgerRecordedSeconds, d.step, nil))
	overTime(&d.queued, r.queued(d.step))
	err := group.Wait()
	slices.Sort(d.warnings)
	d.warnings = slices.Compact(d.warnings)
	return d, err
}

// queued returns PromQL for the average number of GPUs that wait in each cluster's queue. A step without a sample had
// an empty queue.
func (r *Request) queued(d time.Duration) string {
	return fmt.Sprintf("%s / scalar(sum(count_over_time(%s[%s])))",
		r.sumOver(queuedMetric, d, []string{"cluster"}, `state="queued"`), gpu.LedgerRecordedSeconds, model.Duration(d))
}

// lastInstant returns the end of the range, unless that is still in the future.
func (r *Request) lastInstant() time.Time {
	if r.End.After(r.Now) {
		return r.Now
	}
	return r.End
}
