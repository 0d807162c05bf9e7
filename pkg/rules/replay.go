package rules

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
)

// Replay evaluates groups over a past time range, in windows of many steps. Rules read the results of other rules from
// memory, in place of the stored series.
type Replay struct {
	Groups []*Group
	// From and To are the inclusive time range in Unix milliseconds.
	From, To int64
	Query    QueryFunc
	// Before, if set, receives the recorded series of the step before the range, which are then discarded.
	Before func(promql.Matrix)
	// Append, if set, receives the recorded series of each window. Each series appears once and is in order.
	Append func(context.Context, promql.Matrix) error
	// OnResolve, if set, is called when a firing alert resolves.
	OnResolve func(*Rule, Alert)
	// Progress, if set, is called with the end of each window.
	Progress func(t int64)
	// OnError, if set, receives the errors of rules that are not Retryable, other than that of MaxBytes. The replay then
	// goes on.
	OnError func(*Rule, error)
	// MaxBytes limits the memory of the results of rules that are not built in, unless it is zero. It includes the
	// labels of all series that Append has received, which may keep them.
	MaxBytes int64
}

// A window is sized to read about windowPoints samples, at 16 bytes each. It is shorter while there is no data, because
// the next one may have any amount.
const (
	windowPoints     = 8 << 20
	firstWindowSteps = 16
	emptyWindowSteps = 240
	day              = int64(24 * time.Hour / time.Millisecond)
)

// maxReplayAlerts limits the Weight of the distinct alerts in one window.
const maxReplayAlerts = 100_000

// Run performs the replay and returns the final state of each group.
func (r Replay) Run(ctx context.Context) (evaluators []*Evaluator, err error) {
	groups := sortByDependency(r.Groups)
	var all []*Rule
	interval := day
	for _, g := range groups {
		all, interval = append(all, g.Rules...), min(interval, g.Interval.Milliseconds())
	}
	overlay := newOverlay(all, r.From)
	var window promql.Matrix
	var held share // For overlay, appended and window.
	var overflow error
	appended := labelSets{known: map[uint64]labels.Labels{}, builder: labels.NewScratchBuilder(0)}
	env := Env{
		Query: r.Query, OnResolve: r.OnResolve, wrap: overlay.wrap, allowance: new(replayAllowance),
		Quota: NewQuota("the limit of a backtest", func() int { return maxReplayAlerts }, r.MaxBytes),
	}
	env.Append = func(_ context.Context, rule *Rule, m promql.Matrix) error {
		if overflow != nil { // The replay ends once the group has been evaluated.
			return overflow
		}
		added := overlay.add(rule, m)
		if r.Append != nil {
			if rule.limited() {
				added += appended.intern(m) + sampleBytes(m)
			}
			window = append(window, m...)
		}
		overflow = env.Quota.grow(&held, held.bytes+added)
		return overflow
	}
	for _, g := range groups {
		e := NewEvaluator(g, env)
		if err := r.warmUp(ctx, e); err != nil {
			return nil, err
		}
		evaluators = append(evaluators, e)
	}
	stepByStep, n := sequential(all), int64(firstWindowSteps)
	for from := r.From; from <= r.To; {
		if stepByStep {
			n = 1
		}
		to := min(r.To, from+n*interval-1, from-from%day+day-1) // Blocks hold one day each.
		points := 0
		for _, e := range evaluators {
			if steps := StepsIn(from, to, e.Group.Interval); steps.Len() > 0 {
				if err := r.eval(ctx, e, steps); err != nil {
					return nil, err
				}
				points += e.points
			}
		}
		if len(window) > 0 {
			merged, _ := merge(window) // As in live evaluation, the first rule's value wins.
			if err := r.Append(ctx, merged); err != nil {
				return nil, err
			}
		}
		if r.Progress != nil {
			r.Progress(to)
		}
		env.Quota.shrink(&held, overlay.trim(to)+appended.bytes)
		window = nil
		n = nextWindow((to-from)/interval+1, points)
		from = to + 1
	}
	return evaluators, nil
}

// labelSets holds one copy of each distinct label set.
type labelSets struct {
	known   map[uint64]labels.Labels
	builder labels.ScratchBuilder
	bytes   int64
}

// intern replaces the labels of m by the copies, and returns the bytes of those that are new.
func (l *labelSets) intern(m promql.Matrix) (added int64) {
	for i := range m {
		hash := m[i].Metric.Hash()
		if _, ok := l.known[hash]; !ok {
			l.known[hash] = copyLabels(&l.builder, m[i].Metric)
			added += labelBytes(m[i : i+1])
		}
		m[i].Metric = l.known[hash]
	}
	l.bytes += added
	return added
}

// warmUp evaluates the recording rules at the step before the range, and discards the result. This tells which series
// need a staleness marker at the first step.
func (r Replay) warmUp(ctx context.Context, e *Evaluator) error {
	g, env := e.Group, e.env
	steps := StepsIn(r.From-g.Interval.Milliseconds(), r.From-1, g.Interval)
	states := e.States
	defer func() { e.States, e.env = states, env }()
	e.States = slices.DeleteFunc(slices.Clone(states), func(s *State) bool { return s.Rule.Alerting })
	e.env.Append = func(_ context.Context, _ *Rule, m promql.Matrix) error {
		if r.Before != nil {
			r.Before(m)
		}
		return nil
	}
	r.OnError = func(*Rule, error) {}
	return r.eval(ctx, e, steps)
}

// eval never skips a retryable error, because the caller would take the range for complete.
func (r Replay) eval(ctx context.Context, e *Evaluator, steps Steps) error {
	e.Eval(ctx, steps)
	for _, s := range e.States {
		switch {
		case s.Err == nil:
		case r.OnError == nil || Retryable(s.Err) || errors.Is(s.Err, errResultsTooLarge):
			return fmt.Errorf("evaluate group %q from %s: rule %s: %w", e.Group.Name,
				time.UnixMilli(steps.Start).UTC().Format(time.RFC3339), s.Rule.Name, errors.Join(s.Err, ctx.Err()))
		default:
			r.OnError(s.Rule, s.Err)
		}
	}
	return ctx.Err()
}

// nextWindow returns the number of steps of a window, given those and the samples of the previous one.
func nextWindow(steps int64, points int) int64 {
	if points == 0 {
		return max(emptyWindowSteps, steps)
	}
	return max(1, steps*windowPoints/int64(points))
}

// sortByDependency moves each group behind those whose results it reads, as far as cycles allow.
func sortByDependency(groups []*Group) (sorted []*Group) {
	visited := map[*Group]bool{}
	var visit func(*Group)
	visit = func(g *Group) {
		if visited[g] {
			return
		}
		visited[g] = true
		for _, o := range groups {
			if slices.ContainsFunc(g.Rules, func(r *Rule) bool { return slices.ContainsFunc(o.Rules, r.Reads) }) {
				visit(o)
			}
		}
		sorted = append(sorted, g)
	}
	for _, g := range groups {
		visit(g)
	}
	return sorted
}
