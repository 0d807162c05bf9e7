package rules

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/series"
)

// Env connects an Evaluator to its surroundings.
type Env struct {
	Query QueryFunc
	// Append receives the result of each rule, with stale markers, before the next rule is evaluated. An error that
	// is not Retryable means that some samples were rejected and the others stored.
	Append func(context.Context, *Rule, promql.Matrix) error
	// Live enables annotations and the series ALERTS and ALERTS_FOR_STATE.
	Live        bool
	ExternalURL *url.URL // For templates.
	// Hold is how long a rule keeps its alerts after a long pause, so that the rules that record its inputs can resume.
	Hold time.Duration
	// OnResolve, if set, is called when a firing alert resolves.
	OnResolve func(*Rule, Alert)
	// ReplicaLabels tell HA replicas apart. Recording rules leave the series of such replicas alone.
	ReplicaLabels []string
	// Quota, if set, limits the rules that are not built in. Evaluator.Close returns their share.
	Quota *Quota
	// Throttle, if set, is called before a rule's templates do much work. It may wait, to limit how many do so at once.
	Throttle func(context.Context) (release func(), err error)

	allowance *allowance          // Shared by all evaluations of a replay. If it is nil, each rule has its own each time.
	wrap      func(*Rule, *Query) // Lets a replay direct a query to the results that it has in memory; see overlay.
	// preserve and missed are Replay.Preserve and Replay.Missed. missed is a timestamp; see samplesToStore.
	preserve bool
	missed   int64
}

// Evaluator holds the state of a group between evaluations. It is not safe for concurrent use.
type Evaluator struct {
	Group *Group
	// States is parallel to Group.Rules.
	States []*State

	env     Env
	removed []*State // Rules whose series and alerts have yet to be ended.
	points  int      // Samples read from queries, by which a replay sizes its windows.
}

// State is the state of one rule.
type State struct {
	Rule *Rule
	// Key identifies the rule across changes of its group.
	Key string
	// Alerts holds the pending, firing and recently resolved alerts, by the hash of their labels.
	Alerts map[uint64]*Alert
	// Err and Duration describe the last evaluation, if Ran is set.
	Ran      bool
	Err      error
	Duration time.Duration

	previous      []labels.Labels // The series that had a value at the last step.
	share         share           // Of Env.Quota.
	storedNothing bool            // In the last evaluation. Err alone may mean that only some samples were rejected.
	// advancedAt is the step that Alerts reflect, and resumedAt the first one after the last long pause.
	advancedAt, resumedAt int64
}

// NewEvaluator returns an evaluator without any state.
func NewEvaluator(g *Group, env Env) *Evaluator {
	env.Quota = cmp.Or(env.Quota, NewQuota("", func() int { return 0 }, 0)) // The default has no limits.
	e := &Evaluator{env: env}
	e.Update(g)
	return e
}

// Update replaces the group. Rules that keep their name and labels keep their state. The next evaluation ends the
// series and resolves the alerts of the others.
func (e *Evaluator) Update(g *Group) {
	old := e.States
	seen := map[string]int{} // Numbers the rules that have the same name and labels.
	e.Group = g
	e.States = nil
	for _, r := range g.Rules {
		key := fmt.Sprintf("%t %s%s", r.Alerting, r.Name, r.Labels)
		seen[key]++
		s := &State{Key: fmt.Sprint(key, seen[key]), Alerts: map[uint64]*Alert{}}
		if i := slices.IndexFunc(old, func(o *State) bool { return o.Key == s.Key }); i >= 0 {
			s = old[i]
			old = slices.Delete(old, i, i+1)
		}
		s.Rule = r
		e.States = append(e.States, s)
	}
	for _, s := range old {
		e.env.Quota.releaseAlerts(&s.share) // Its series are retained until they have been ended.
	}
	e.removed = append(e.removed, old...)
}

// Close returns the evaluator's share of Env.Quota.
func (e *Evaluator) Close() {
	for _, s := range slices.Concat(e.States, e.removed) {
		e.env.Quota.releaseAlerts(&s.share)
		e.env.Quota.shrink(&s.share, 0)
	}
}

// outageTolerance is the longest outage across which a pending alert keeps its progress. It matches Prometheus.
const outageTolerance = time.Hour

// Restore takes over the alerts, by State.Key, that another evaluator had at a step. They replace those of a rule that
// has not reached that step, and are otherwise merged in. The next evaluation resolves the alerts of unknown rules.
//
// outage is how long the alerts have gone unsent if they have expired in Alertmanager, and otherwise zero.
func (e *Evaluator) Restore(saved map[string][]*Alert, step int64, outage time.Duration) {
	states := map[string]*State{}
	for _, s := range e.States {
		states[s.Key] = s
		if step > s.advancedAt {
			s.Alerts = map[uint64]*Alert{}
			s.advancedAt = step
		}
	}
	for key, alerts := range saved {
		s := states[key]
		if s == nil {
			// The rule no longer exists. A placeholder holds its alerts until they are resolved.
			s = &State{Rule: &Rule{Expr: &parser.VectorSelector{Name: "ALERTS"}}, Alerts: map[uint64]*Alert{}}
			e.removed = append(e.removed, s)
		}
		for _, a := range alerts {
			if a == nil {
				continue
			}
			// resume makes a firing alert pending again, and rejects one that is resolved, or pending after too long an
			// outage.
			if outage > 0 && !a.resume(outage) {
				continue
			}
			// An alert that is only pending here may have been active for longer there, or have fired.
			hash := a.Labels.Hash()
			own := s.Alerts[hash]
			if own == nil || (own.State() == "pending" && a.ResolvedAt == 0) {
				s.Alerts[hash] = a
			}
		}
		if s.previous == nil && outage == 0 { // The other evaluator's series need markers when they end.
			_, s.previous = markStale(alertSeries(s.Alerts, step), nil, At(step))
		}
	}
}

// Eval evaluates the rules at the given steps, and returns their errors. A rule that fails keeps its series and alerts
// as they are, and so do the rules that read its result.
func (e *Evaluator) Eval(ctx context.Context, steps Steps) (errs []error) {
	return e.evalAll(ctx, steps, e.result)
}

// EvalEmpty is like Eval for steps at which no rule has a result. It ends series and resolves alerts without queries.
func (e *Evaluator) EvalEmpty(ctx context.Context, steps Steps) (errs []error) {
	return e.evalAll(ctx, steps, func(context.Context, *State, Steps) (promql.Matrix, error) { return nil, nil })
}

// resultFunc returns the series to record, or those of an alert's expression.
type resultFunc func(context.Context, *State, Steps) (promql.Matrix, error)

func (e *Evaluator) evalAll(ctx context.Context, steps Steps, result resultFunc) (errs []error) {
	for i, s := range e.States {
		e.evalState(ctx, i, steps, result)
		if s.Err != nil {
			errs = append(errs, fmt.Errorf("rule %s: %w", s.Rule.Name, s.Err))
		}
	}
	// Removed rules end last, so that a marker cannot displace the value of a rule that has taken over a series.
	e.removed = slices.DeleteFunc(e.removed, func(s *State) bool {
		for _, a := range s.Alerts {
			e.resolve(s, a, steps.Start)
		}
		err := e.store(ctx, s, nil, steps)
		return !Retryable(err) // After a retryable error, the rule stays for the next evaluation.
	})
	return errs
}

// evalState evaluates rule i, and records the outcome in its state.
func (e *Evaluator) evalState(ctx context.Context, i int, steps Steps, result resultFunc) {
	s := e.States[i]
	start := time.Now()
	s.Ran = true
	s.storedNothing = true // Until store clears it.
	s.Err = e.checkInputs(s.Rule, e.States[:i])
	if s.Err == nil {
		s.Err = e.evalRule(ctx, s, steps, result)
	}
	if duplicate, ok := errors.AsType[*duplicateError](s.Err); ok {
		s.Err = e.evalRule(ctx, s, steps, func(ctx context.Context, s *State, steps Steps) (promql.Matrix, error) {
			return e.resultWithIdentity(ctx, s, steps, duplicate.identity)
		})
	}
	s.Duration = time.Since(start)
}

// query counts the samples of the result.
func (e *Evaluator) query(ctx context.Context, q Query) (promql.Matrix, error) {
	m, err := e.env.Query(ctx, q)
	e.points += m.TotalSamples()
	return m, err
}

// Fail takes the place of Eval if the group cannot be evaluated. All rules fail with err.
func (e *Evaluator) Fail(err error) (errs []error) {
	for _, s := range e.States {
		s.Ran = true
		s.Err = err
		s.Duration = 0
		errs = append(errs, fmt.Errorf("rule %s: %w", s.Rule.Name, err))
	}
	return errs
}

// FailExcept is like Fail, but evaluates the rules that are unaffected by err.
func (e *Evaluator) FailExcept(ctx context.Context, steps Steps, err error, unaffected func(*Rule) bool) []error {
	e.Fail(err)
	var errs []error
	for i, s := range e.States {
		if unaffected(s.Rule) {
			e.evalState(ctx, i, steps, e.result)
		}
		if s.Err != nil {
			errs = append(errs, fmt.Errorf("rule %s: %w", s.Rule.Name, s.Err))
		}
	}
	return errs
}

// checkInputs fails if r depends on an earlier rule that has stored no result. It would otherwise take the missing
// series for ended ones, and resolve alerts.
func (e *Evaluator) checkInputs(r *Rule, earlier []*State) error {
	for _, s := range earlier {
		if s.storedNothing && s.Err != nil && r.Reads(s.Rule) {
			return series.Errorf(series.KindOf(s.Err), "not evaluated, because rule %s failed", s.Rule.Name)
		}
	}
	return nil
}

func (e *Evaluator) evalRule(ctx context.Context, s *State, steps Steps, result resultFunc) error {
	m, err := result(ctx, s, steps)
	if err != nil {
		return err
	}
	if s.Rule.Alerting {
		m, err = e.evalAlerts(ctx, s, m, steps, e.queryFor(s.Rule))
		if err != nil {
			return err
		}
	}
	return e.store(ctx, s, m, steps)
}

// queryFor returns the function that runs the queries of a rule and of its templates.
func (e *Evaluator) queryFor(r *Rule) QueryFunc {
	return func(ctx context.Context, q Query) (promql.Matrix, error) {
		if e.env.wrap != nil {
			e.env.wrap(r, &q)
		}
		q.Internal = q.Internal || r.BuiltIn // Only now, because wrap must tell the rule's expression from other queries.
		return e.query(ctx, q)
	}
}

// result is the resultFunc that evaluates a rule's expression.
func (e *Evaluator) result(ctx context.Context, s *State, steps Steps) (promql.Matrix, error) {
	return e.resultWithIdentity(ctx, s, steps, nil)
}

// resultWithIdentity is result with a Query.Identity, which may be nil.
func (e *Evaluator) resultWithIdentity(
	ctx context.Context, s *State, steps Steps, identity func(labels.Labels) uint64,
) (promql.Matrix, error) {
	r := s.Rule
	m, err := e.queryFor(r)(ctx, Query{Expr: r.Text(), Steps: steps, Lookback: r.Lookback, Identity: identity})
	if err != nil {
		return nil, err
	}
	if err := checkLimit(m, steps, e.Group.Limit); err != nil {
		return nil, err
	}
	if r.Alerting {
		return m, nil
	}

	m, err = e.admitSeries(s, m)
	if err != nil {
		return nil, err
	}
	if e.Group.Exclusive { // Nobody else can write these series.
		return m, nil
	}
	return yieldToReplicas(ctx, e.query, r, m, steps, e.env.ReplicaLabels)
}

// checkLimit applies the limit to each step, so that a range fails exactly when live evaluation would have.
func checkLimit(m promql.Matrix, steps Steps, limit int) error {
	if limit <= 0 || len(m) <= limit {
		return nil
	}
	counts := make([]int, steps.Len())
	var times []int64
	for _, s := range m {
		times = timestamps(times, s)
		for _, t := range times {
			counts[steps.Index(t)]++
		}
	}
	if n := slices.Max(counts); n > limit {
		return fmt.Errorf("result has %d series, but the group's limit is %d", n, limit)
	}
	return nil
}

// admitSeries reserves the result of a recording rule in the quota, and returns the series to record.
func (e *Evaluator) admitSeries(s *State, m promql.Matrix) (promql.Matrix, error) {
	r := s.Rule
	if !r.limited() {
		return relabel(m, r)
	}
	added := len(model.MetricNameLabel) + len(r.Name) + budget.LabelsSize(r.Labels)
	if err := e.env.Quota.grow(&s.share, labelBytes(m)+int64(len(m))*int64(added)); err != nil {
		return nil, err
	}
	// The labels outlive the query. Without a copy they would retain its symbol table, which the quota does not count.
	b := labels.NewScratchBuilder(0)
	for i := range m {
		m[i].Metric = copyLabels(&b, m[i].Metric)
	}
	return relabel(m, r)
}

// relabel gives the result of a recording rule its name and labels.
func relabel(m promql.Matrix, r *Rule) (promql.Matrix, error) {
	var b labels.Builder // NewBuilder would allocate a symbol table.
	for i := range m {
		m[i].Metric = r.recordedLabels(&b, m[i].Metric)
	}
	m, conflict := merge(m)
	if !conflict.IsEmpty() {
		identity := func(ls labels.Labels) uint64 { return r.recordedLabels(&labels.Builder{}, ls).Hash() }
		return nil, &duplicateError{labels: conflict, identity: identity}
	}
	return m, nil
}

// recordedLabels returns the labels under which a series of the rule's expression is recorded.
func (r *Rule) recordedLabels(b *labels.Builder, ls labels.Labels) labels.Labels {
	b.Reset(ls)
	b.Set(model.MetricNameLabel, r.Name)
	r.Labels.Range(func(l labels.Label) { b.Set(l.Name, l.Value) })
	return b.Labels()
}

// duplicateError reports that a rule gives several series the same labels. They may only overlap briefly because of HA
// deduplication, so the rule is evaluated once more, with identity as its Query.Identity.
type duplicateError struct {
	labels   labels.Labels
	identity func(labels.Labels) uint64
}

func (e *duplicateError) Error() string {
	return fmt.Sprintf("result has several series with the labels %s after applying the rule's labels", e.labels)
}

// store adds stale markers to a rule's result and appends it.
func (e *Evaluator) store(ctx context.Context, s *State, m promql.Matrix, steps Steps) (err error) {
	// admitSeries has grown the share to the larger of the old and the new result. Once the new one is stored, only its
	// labels are kept. Alerting and built-in rules hold no bytes.
	var retained int64
	if s.share.bytes > 0 {
		retained = labelBytes(m)
	}
	m, current, err := e.samplesToStore(ctx, s, m, steps)
	if err != nil {
		return err
	}
	if len(m) > 0 {
		err = e.env.Append(ctx, s.Rule, m)
	}
	// After a retryable error nothing may have been stored, so the same series still need their markers.
	if !Retryable(err) {
		s.previous = current
		s.storedNothing = false
		e.env.Quota.shrink(&s.share, retained)
	}
	return err
}

// maxUncheckedAge is the age of a step up to which live evaluation leaves it to ingesters to reject a second value for
// a sample. They cannot once the sample has left for the bucket.
const maxUncheckedAge = 10 * time.Minute

// samplesToStore returns a rule's result with its stale markers, and without what would change stored samples.
// current holds the series that have a value at the last step.
func (e *Evaluator) samplesToStore(
	ctx context.Context, s *State, m promql.Matrix, steps Steps,
) (_ promql.Matrix, current []labels.Labels, _ error) {
	// A step is evaluated up to Offset+Interval after its time. The series of an exclusive group have no other writer.
	mayBeUploaded := e.env.Live && !e.Group.Exclusive && e.Group.Offset+e.Group.Interval > maxUncheckedAge
	// With keepSamples, no stored sample is written again. With keepSteps, a recorded step also gets no further series.
	// For example, if a step has a=1 stored and the rule now returns a=2 and b=3, the former writes b, and the latter
	// nothing.
	keepSteps := e.env.preserve
	keepSamples := keepSteps || mayBeUploaded
	if !keepSamples || s.Rule.Output == nil { // An alerting rule has no Output.
		m, current = markStale(m, s.previous, steps)
		return m, current, nil
	}
	old, err := readStored(ctx, e.query, s.Rule, steps)
	if err != nil {
		return nil, nil, err
	}
	// Up to env.missed, the rule is known to have recorded nothing, so stored series are another writer's.
	isRecorded := func(t int64) bool { return keepSteps && t > e.env.missed && old.steps[t] }
	// Drop further series before markStale, but stored samples only after it, or their series would seem to have ended.
	m = dropSamples(m, func(series uint64, t int64) bool { return isRecorded(t) && !old.has(series, t) })
	m, current = markStale(m, s.previous, steps)
	// A marker at a recorded step must not end a stored sample, whose writer may just have a longer interval. A sample
	// at a missed step is not protected: an earlier window of the replay may have written it, and live evaluation, which
	// never saw it, has not ended it.
	m = dropSamples(m, func(series uint64, t int64) bool {
		before := t - steps.Interval
		endsRecorded := isRecorded(t) && isRecorded(before) && old.has(series, before)
		return old.has(series, t) || endsRecorded
	})
	return m, current, nil
}

// markStale adds a marker at each step at which a series loses its value. previous holds the series that had a value at
// the preceding step, and current those that have one at the last step.
//
// For example, over the steps 1 to 5, a series with values at 2 and 3 gets a marker at 4. If it is in previous, it also
// gets one at 1. Each series of m must have a sample.
func markStale(m promql.Matrix, previous []labels.Labels, steps Steps) (_ promql.Matrix, current []labels.Labels) {
	continues, gone := compare(m, previous)
	current = make([]labels.Labels, 0, len(m))
	var times []int64
	for i := range m {
		s := &m[i]
		times = timestamps(times, *s)
		n := len(s.Floats)
		s.Floats = slices.Clip(s.Floats) // Series may share an array.
		if continues[i] && times[0] != steps.Start {
			s.Floats = append(s.Floats, staleAt(steps.Start))
		}
		for k, t := range times {
			if t == steps.End {
				current = append(current, s.Metric)
			} else if k+1 == len(times) || times[k+1] != t+steps.Interval {
				s.Floats = append(s.Floats, staleAt(t+steps.Interval))
			}
		}
		if len(s.Floats) > n {
			slices.SortFunc(s.Floats, func(a, b promql.FPoint) int { return cmp.Compare(a.T, b.T) })
		}
	}
	for _, ls := range gone {
		m = append(m, promql.Series{Metric: ls, Floats: []promql.FPoint{staleAt(steps.Start)}})
	}
	return m, current
}

// compare reports for each series of m whether previous has it, and returns those that only previous has. Results keep
// their order from step to step, so it hashes only the series that are out of line.
//
// For example, with previous = A B C D and m = A C D, the As match. C and B differ, so C is noted as added and B as
// gone. D and C differ too, but each is then found among the added, which leaves only B.
func compare(m promql.Matrix, previous []labels.Labels) (continues []bool, gone map[uint64]labels.Labels) {
	continues = make([]bool, len(m))
	gone = map[uint64]labels.Labels{}
	added := map[uint64]int{} // The indexes of the series of m that had no match when they were read, by hash.
	for i := 0; i < len(m) || len(previous) > 0; i++ {
		if i < len(m) {
			if len(previous) > 0 && labels.Equal(m[i].Metric, previous[0]) {
				continues[i] = true
				previous = previous[1:]
				continue
			}
			hash := m[i].Metric.Hash()
			if _, found := gone[hash]; found { // previous is ahead, so let m catch up.
				continues[i] = true
				delete(gone, hash)
				continue
			}
			added[hash] = i
		}

		// Let previous catch up, through the first series that m has not had so far.
		for len(previous) > 0 {
			ls := previous[0]
			previous = previous[1:]
			hash := ls.Hash()
			k, found := added[hash]
			if !found {
				gone[hash] = ls
				break
			}
			continues[k] = true
		}
	}
	return continues, gone
}
