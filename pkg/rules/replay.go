package rules

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
)

// Replay evaluates groups over a past time range, in windows of many steps. Rules read the results of other rules from
// memory, unless Write is set.
type Replay struct {
	Groups []*Group
	// Feed, if set, is computed before the groups in each window. It cannot be combined with Write.
	Feed *Feed
	// MinTime and MaxTime are the time range in Unix milliseconds.
	MinTime, MaxTime int64
	Query            QueryFunc
	// Preserve makes the replay add to the stored series, rather than take their place. It then records nothing that
	// would change a stored sample, and nothing at a step at which a rule has results.
	Preserve bool
	// Missed is a timestamp in Unix ms, for use with Preserve. Up to that step, the rules are known to have recorded
	// nothing, so stored series that only share the name of a rule do not count as its results.
	Missed int64
	// ReplicaLabels is as in Env.
	ReplicaLabels []string
	// Write, if set, takes the place of Append. As in live evaluation, it stores the result of each rule, and later rules
	// read that from storage. See Env.Append.
	Write func(context.Context, *Rule, promql.Matrix) error
	// Append, if set, receives the recorded series of each window. Each series appears once and is in order.
	Append func(context.Context, promql.Matrix) error
	// OnResult, if set, sees the part of each rule in what Append receives.
	OnResult func(*Rule, promql.Matrix)
	// OnResolve, if set, is called when a firing alert resolves.
	OnResolve func(*Rule, Alert)
	// Progress, if set, is called with the end of each window.
	Progress func(t int64)
	// OnError, if set, receives the errors that are not Retryable, with the steps that they affect. The other steps are
	// recorded, as in live evaluation. The replay ends if it returns an error.
	OnError func(*Rule, Steps, error) error
	// MaxBytes limits the memory of the results of rules that are not built in, unless it is zero. It includes the
	// labels of all series that Append has received, which may keep them.
	MaxBytes int64
}

// Feed supplies a replay with series that are computed outside of PromQL, such as the GPU model. They are treated like
// the results of rules.
type Feed struct {
	// Output selects the series.
	Output Selector
	// Group is one of the replay's groups. The feed is computed at the group's steps, and the group has no results
	// while the feed is not active.
	Group *Group
	// Next returns the series at the steps that follow those of the previous call, with stale markers.
	Next func(context.Context, QueryFunc, Steps) (_ promql.Matrix, active bool, _ error)
}

// A window is sized to read about windowPoints samples, at 16 bytes each. While there is no data, windows do not grow
// beyond emptyWindowSteps, because the next one may have any amount.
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
		all = append(all, g.Rules...)
		interval = min(interval, g.Interval.Milliseconds())
	}
	overlay := newOverlay(all, r.Feed, r.MinTime, r.MaxTime)
	if r.Preserve {
		overlay.mint = math.MaxInt64 // No stored sample is replaced.
	}
	results := &replayResults{
		overlay: overlay,
		collect: r.Append != nil,
		labels:  labelSets{known: map[uint64]labels.Labels{}, builder: labels.NewScratchBuilder(0)},
		quota:   NewQuota("the limit of a backtest", func() int { return maxReplayAlerts }, r.MaxBytes),
	}

	env := r.newEnv(results)
	for _, g := range groups {
		e := NewEvaluator(g, env)
		if err := r.warmUp(ctx, e); err != nil {
			return nil, err
		}
		evaluators = append(evaluators, e)
	}

	// For example, a rule that reads its own results needs those of the previous step.
	stepByStep := sequential(all)
	windowSteps := int64(firstWindowSteps)
	for mint := r.MinTime; mint <= r.MaxTime; {
		if stepByStep {
			windowSteps = 1
		}
		endOfDay := mint - mint%day + day - 1 // Blocks hold one day each.
		maxt := min(r.MaxTime, mint+windowSteps*interval-1, endOfDay)
		points, err := r.evalWindow(ctx, evaluators, mint, maxt, results)
		if err != nil {
			return nil, err
		}
		if len(results.window) > 0 {
			merged, _ := merge(results.window) // As in live evaluation, the first rule's value wins.
			if err := r.Append(ctx, merged); err != nil {
				return nil, err
			}
		}
		if r.Progress != nil {
			r.Progress(maxt)
		}
		results.endWindow(maxt)
		windowSteps = nextWindow((maxt-mint)/interval+1, points)
		mint = maxt + 1
	}
	return evaluators, nil
}

// newEnv returns the environment of the replay's evaluators, whose output goes to r.Write, or else to results.
func (r Replay) newEnv(results *replayResults) Env {
	env := Env{
		Query:         r.Query,
		OnResolve:     r.OnResolve,
		ReplicaLabels: r.ReplicaLabels,
		Quota:         results.quota,
		allowance:     new(replayAllowance),
		preserve:      r.Preserve,
		missed:        r.Missed,
	}
	if r.Write != nil {
		env.Append = r.Write
		return env
	}
	env.wrap = results.overlay.wrap
	env.Append = func(_ context.Context, rule *Rule, m promql.Matrix) error {
		if r.OnResult != nil {
			r.OnResult(rule, m)
		}
		return results.keep(m, rule.limited())
	}
	return env
}

// replayResults holds the results of a replay in memory, and accounts for their size.
type replayResults struct {
	overlay *overlay // Serves them to later rules.

	collect bool          // Replay.Append is set. Otherwise, window and labels stay empty.
	window  promql.Matrix // The results of the current window.
	labels  labelSets     // Those of all windows so far, because Replay.Append may have kept them.

	quota *Quota
	held  share // The memory of overlay, window and labels.
}

// keep adds a result to the current window. If it is limited, it counts toward Replay.MaxBytes.
func (r *replayResults) keep(m promql.Matrix, limited bool) error {
	added := r.overlay.add(m, limited)
	if r.collect {
		if limited {
			added += r.labels.intern(m) + sampleBytes(m)
		}
		r.window = append(r.window, m...)
	}
	return r.quota.grow(&r.held, r.held.bytes+added)
}

// endWindow drops the window that ends at maxt, except for the samples that rules can still read.
func (r *replayResults) endWindow(maxt int64) {
	r.window = nil
	overlayBytes := r.overlay.trim(maxt)
	r.quota.shrink(&r.held, overlayBytes+r.labels.bytes)
}

// evalWindow evaluates the feed and then the groups in [mint, maxt], and returns the number of samples that they yield.
func (r Replay) evalWindow(
	ctx context.Context, evaluators []*Evaluator, mint, maxt int64, results *replayResults,
) (points int, _ error) {
	fed, idle, err := r.nextOfFeed(ctx, mint, maxt)
	if err != nil {
		return 0, err
	}
	points = 2 * fed.TotalSamples() // The feed has read about as many.
	if err := results.keep(fed, false); err != nil {
		return 0, err
	}
	for _, e := range evaluators {
		e.points = 0
		steps := StepsIn(mint, maxt, e.Group.Interval)
		if steps.Len() == 0 {
			continue
		}
		if e.Group == idle {
			err = errors.Join(e.EvalEmpty(ctx, steps)...)
		} else {
			err = r.eval(ctx, e, 0, steps)
		}
		if err != nil {
			return 0, err
		}
		points += e.points
	}
	return points, ctx.Err()
}

// nextOfFeed returns the series of the feed in [mint, maxt], and its group if it is not active.
func (r Replay) nextOfFeed(ctx context.Context, mint, maxt int64) (_ promql.Matrix, idle *Group, _ error) {
	if r.Feed == nil {
		return nil, nil, nil
	}
	g := r.Feed.Group
	steps := StepsIn(mint, maxt, g.Interval)
	if steps.Len() == 0 {
		return nil, nil, nil
	}
	m, active, err := r.Feed.Next(ctx, r.Query.AsInternal(), steps)
	switch {
	case err != nil:
		return nil, nil, groupError(ctx, g, steps, err)
	case !active:
		return m, g, nil
	}
	return m, nil, nil
}

func groupError(ctx context.Context, g *Group, steps Steps, err error) error {
	start := time.UnixMilli(steps.Start).UTC().Format(time.RFC3339)
	return fmt.Errorf("evaluate group %q from %s: %w", g.Name, start, errors.Join(err, ctx.Err()))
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
// need a stale marker at the first step.
func (r Replay) warmUp(ctx context.Context, e *Evaluator) error {
	g := e.Group
	steps := StepsIn(r.MinTime-g.Interval.Milliseconds(), r.MinTime-1, g.Interval)
	if r.Feed != nil && r.Feed.Group == g {
		_, idle, err := r.nextOfFeed(ctx, steps.Start, steps.End)
		if Retryable(err) {
			return err
		}
		if idle != nil {
			return nil
		}
	}

	// For this one step, the evaluator has no alerts, stores nothing, and ignores the errors of rules. r is a copy.
	states := e.States
	env := e.env
	defer func() {
		e.States = states
		e.env = env
	}()
	e.States = slices.DeleteFunc(slices.Clone(states), func(s *State) bool { return s.Rule.Alerting })
	e.env.Append = func(context.Context, *Rule, promql.Matrix) error { return nil }
	r.OnError = func(*Rule, Steps, error) error { return nil }
	return r.eval(ctx, e, 0, steps)
}

// eval evaluates the rules of a group, starting at the index first. One bad step fails a whole range query, so eval
// bisects the range to find the bad steps. It never skips a retryable error, because the caller would take the range
// for complete.
func (r Replay) eval(ctx context.Context, e *Evaluator, first int, steps Steps) error {
	for i := first; i < len(e.States) && ctx.Err() == nil; i++ {
		e.evalState(ctx, i, steps, e.result)
		s := e.States[i]
		err := s.Err
		if err == nil {
			continue
		}
		// Without Write, the replay itself retains the results, so skipping steps for lack of memory would leave gaps
		// that are not the rule's fault.
		overflows := r.Write == nil && errors.Is(err, errResultsTooLarge)
		switch {
		case r.OnError == nil || Retryable(err) || overflows:
			// The error ends the replay.
		case s.storedNothing && steps.Len() > 1:
			// Only an evaluation that has stored nothing can be repeated without recording samples twice.
			// The later rules run on each half too, so that those which read this one fail only where it does.
			early, late := steps.Halves()
			if err := r.eval(ctx, e, i, early); err != nil {
				return err
			}
			return r.eval(ctx, e, i, late)
		default:
			err = r.OnError(s.Rule, steps, err)
		}
		if err != nil {
			return groupError(ctx, e.Group, steps, fmt.Errorf("rule %s: %w", s.Rule.Name, err))
		}
	}
	return ctx.Err()
}

// nextWindow returns the number of steps of the next window, given the numbers of steps and samples in the last one.
func nextWindow(steps int64, points int) int64 {
	if points == 0 {
		return max(emptyWindowSteps, steps)
	}
	return max(1, steps*windowPoints/int64(points))
}

// reads reports whether any rule of g may read series that o records.
func (g *Group) reads(o *Group) bool {
	for _, r := range g.Rules {
		if slices.ContainsFunc(o.Rules, r.Reads) {
			return true
		}
	}
	return false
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
			if g.reads(o) {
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
