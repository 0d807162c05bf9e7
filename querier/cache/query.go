package cache

import (
	"cmp"
	"context"
	"errors"
	"math"
	"slices"
	"sort"

	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/dedup"
	"github.com/varvedb/varve/blocks/versions"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/querystats"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/steps"
)

// query is a range query that can be evaluated in pieces.
//
// A step is settled once its result no longer depends on the current time; see reads. Only settled steps are cached. A
// query takes the runs of steps from the cache whose samples still have the same versions, evaluates each remaining
// run as a piece, and joins the results.
//
// Samples between two steps can cause annotations, such as the one for aliases, even if neither step uses them. That
// time belongs to the later step, so a piece is evaluated from the step before its first if samples are skipped.
type query struct {
	Query
	cache *Cache
	key   key
	steps plan.Steps // the last one may be before End
	reach steps.Reach

	now    int64   // Unix ms
	listed uint64  // Source.ListVersion before anything was read
	pieces []piece // evaluated
	notes  []note  // the annotations of each run of steps, whether cached or evaluated
}

// piece is the result of a run of steps.
type piece struct {
	steps  plan.Steps
	matrix promql.Matrix
}

func (q *query) exec(ctx context.Context) *promql.Result {
	settled, current, bypass := q.currentVersions(ctx)
	if bypass != "" {
		q.cache.requests.WithLabelValues(bypass).Inc()
		return q.Whole(ctx)
	}

	piecesCtx, endScope := budget.Scope(ctx)
	result := q.evaluateInPieces(piecesCtx, settled, current)
	q.pieces = nil
	if result == nil {
		endScope(0)
		return q.evaluateWhole(ctx, settled, current)
	}
	endScope(steps.ResultBytes(result.Value))
	return result
}

// evaluateInPieces returns nil if the query is better evaluated as a whole.
func (q *query) evaluateInPieces(ctx context.Context, settled plan.Steps, current versions.Hours) *promql.Result {
	old := q.cache.get(q.key, settled)
	cached := q.validRuns(old, settled, current)
	var err error
	switch {
	case worthUsing(cached, q.steps):
		cached, err = q.complete(ctx, old, cached)
	case q.reach.Summaries:
		// A summary is an annotation that counts its occurrences, so it can be reused only with its whole run. Evaluate
		// the first and the unsettled steps, which differ at the next refresh, apart from the middle.
		cached = nil
		runs := append(q.cutStart(settled), q.stepsOutside(settled)...)
		err = q.evaluate(ctx, runs...)
	default:
		return nil
	}
	if err != nil {
		return &promql.Result{Err: err}
	}

	if listed, err := q.cache.opts.Source.ListVersion(ctx); err != nil || listed != q.listed {
		return nil // The pieces may have read different versions of the catalog.
	}
	if hasAnnotation(q.notes, describesRange) {
		q.cache.replace(q.key, settled) // Drop the entry, or the next query would try it in vain too.
		return nil
	}

	m, err := join(ctx, old, cached, q.pieces)
	if err != nil { // The result may still fit in the budget if it need not be copied.
		return nil
	}
	q.count(ctx, numSteps(cached))
	slices.SortFunc(q.notes, func(a, b note) int { return cmp.Compare(a.steps.Start, b.steps.Start) })
	if numSteps(cached) < settled.Len() {
		q.store(settled, current, m, q.notes)
	}
	return &promql.Result{Value: m, Warnings: annotationsOf(q.notes)}
}

func (q *query) evaluateWhole(ctx context.Context, settled plan.Steps, current versions.Hours) *promql.Result {
	q.count(ctx, 0)
	result := q.Whole(ctx)
	if m, err := result.Matrix(); err == nil {
		whole := note{steps: q.steps, annos: steps.MergeAnnotations(result.Warnings), exact: true}
		q.store(settled, current, m, []note{whole})
	}
	return result
}

// stepsOutside returns the runs of the query's steps that are in none of the given runs.
func (q *query) stepsOutside(runs ...plan.Steps) []plan.Steps {
	return subtract([]plan.Steps{q.steps}, runs...)
}

// count records the use of the cache in the query's statistics and in the metrics.
func (q *query) count(ctx context.Context, cachedSteps int) {
	stats := querystats.FromContext(ctx)
	stats.Steps.Add(int64(q.steps.Len()))
	stats.CachedSteps.Add(int64(cachedSteps))
	result := resultMiss
	if cachedSteps > 0 {
		result = resultHit
	}
	q.cache.requests.WithLabelValues(result).Inc()
	q.cache.steps.WithLabelValues(resultHit).Add(float64(cachedSteps))
	q.cache.steps.WithLabelValues(resultMiss).Add(float64(q.steps.Len() - cachedSteps))
}

// overlap returns how much earlier than its first step the evaluation of a piece starts, in ms.
// With steps at 1:00 and 2:00, the whole query reports an alias that has samples only at 1:30. Pieces that end at 1:00
// and start at 2:00 would both lose that annotation. evaluate trims the values of the extra step.
func (q *query) overlap() int64 {
	if q.reach.SkipsSamples {
		return q.steps.Step
	}
	return 0
}

// reads returns the range of timestamps on which the step at t depends, including those that decide an overlap of
// series. Until the last hour of that range has settled, HA deduplication also depends on the current time.
func (q *query) reads(t int64) (mint, maxt int64, settled bool) {
	mint, maxt = alias.ReadRange(t-max(q.overlap(), plan.HistoryReach)+q.reach.MinOffset, t+q.reach.MaxOffset)
	mint, maxt = dedup.ReadRange(mint, maxt, q.now)
	isOpenEnded := maxt >= math.MaxInt64-1 // dedup.ReadRange has no end if the last hour has not settled.
	return mint, maxt, !isOpenEnded
}

// currentVersions returns the steps that may be cached and the versions of what they read, or a reason to bypass the
// cache. It must be called before anything is evaluated. Otherwise a result could be cached under the version of a
// sample that arrived too late for it, and would never be recomputed.
func (q *query) currentVersions(ctx context.Context) (settled plan.Steps, current versions.Hours, bypass string) {
	n := sort.Search(q.steps.Len(), func(i int) bool {
		_, _, settled := q.reads(q.steps.At(i))
		return !settled
	})
	if q.End.UnixMilli() > q.steps.End { // The time after the last step must be evaluated, too.
		n = min(n, q.steps.Len()-1)
	}
	if n == 0 {
		return settled, current, resultUncacheable
	}

	settled = q.steps.Slice(0, n)
	mint, _, _ := q.reads(settled.Start)
	_, maxt, _ := q.reads(settled.End)
	current, ok := versions.ForDays(mint, maxt)
	source := q.cache.opts.Source
	var err error
	q.listed, err = source.ListVersion(ctx)
	if !ok {
		return settled, current, resultUncacheable
	}
	if err != nil {
		return settled, current, resultUnverified
	}
	if err := source.AddVersions(ctx, current); err != nil {
		return settled, current, resultUnverified
	}
	return settled, current, ""
}

// validRuns returns the settled steps that e, which may be nil, has computed from the current versions.
func (q *query) validRuns(e *entry, settled plan.Steps, current versions.Hours) (runs []plan.Steps) {
	if e == nil {
		return nil
	}
	common, _ := intersect(e.steps, settled)
	if common.Start > settled.Start { // The entry has not seen the time before its first step.
		common.Start += q.overlap()
	}

	// Each hour has a version that changes with its samples. A step is valid if all hours that it reads are unchanged.
	var lastMint, lastMaxt int64
	valid := false
	for t := common.Start; t <= common.End; t += common.Step {
		if mint, maxt, _ := q.reads(t); mint != lastMint || maxt != lastMaxt { // Most steps read the same hours.
			valid = slices.Equal(e.versions.Within(mint, maxt), current.Within(mint, maxt))
			lastMint, lastMaxt = mint, maxt
		}
		if !valid {
			continue
		}
		if n := len(runs); n > 0 && runs[n-1].End == t-common.Step {
			runs[n-1].End = t
		} else {
			runs = append(runs, plan.Steps{Start: t, End: t, Step: common.Step})
		}
	}
	return runs
}

// Every piece selects its series again, so it is faster to evaluate a query as a whole if the cached steps are few or
// scattered.
const (
	maxRuns          = 4
	minCachedDivisor = 4
)

func worthUsing(cached []plan.Steps, all plan.Steps) bool {
	return len(cached) <= maxRuns && numSteps(cached)*minCachedDivisor >= all.Len()
}

// complete evaluates the steps that are not cached. It also evaluates cached steps whose annotations are in doubt, and
// returns the cached runs without them.
//
// Annotations belong to a run of steps, and Prometheus does not tell which of them caused one. That does not matter if
// the whole run is used, or if other steps of the query have the same annotation, as is usual.
func (q *query) complete(ctx context.Context, e *entry, cached []plan.Steps) ([]plan.Steps, error) {
	if err := q.evaluate(ctx, q.stepsOutside(cached...)...); err != nil {
		return nil, err
	}
	notes := notesWithin(e, cached)
	for _, n := range notes {
		// A note is exact if its own steps are known to have caused all of its annotations.
		if n.exact || isConfirmed(n.annos, notes, q.notes) {
			q.notes = append(q.notes, n)
			continue
		}
		// Notes overlap by a step, which may have been evaluated already.
		doubtful := subtract([]plan.Steps{n.steps}, q.stepsOutside(cached...)...)
		if len(doubtful) == 0 {
			continue
		}
		runs := append(q.cutStart(doubtful[0]), doubtful[1:]...)
		if err := q.evaluate(ctx, runs...); err != nil {
			return nil, err
		}
		cached = subtract(cached, n.steps)
	}
	return cached, nil
}

// cutStart separates the first steps of a long run. A refreshing dashboard drops those next, which then casts doubt on
// their annotations alone.
func (q *query) cutStart(r plan.Steps) []plan.Steps {
	const divisor = 32
	if cut := q.steps.Len() / divisor; cut > 1 && r.Len() > 2*cut {
		return []plan.Steps{r.Slice(0, cut), r.Slice(cut, r.Len())}
	}
	return []plan.Steps{r}
}

// isConfirmed reports whether each of annos is certain to be in the response because of other notes.
func isConfirmed(annos annotations.Annotations, cached, evaluated []note) bool {
	for text, anno := range annos {
		has := func(n note) bool { return n.exact && n.annos[text] != nil }
		occursElsewhere := slices.ContainsFunc(cached, has) || slices.ContainsFunc(evaluated, has)
		// A summary counts its occurrences, so other steps cannot stand in for these.
		if steps.IsSummary(anno) || !occursElsewhere {
			return false
		}
	}
	return true
}

// evaluate adds the result of each run to q.pieces and q.notes.
func (q *query) evaluate(ctx context.Context, runs ...plan.Steps) error {
	for _, r := range runs {
		extended := r
		extended.Start = max(r.Start-q.overlap(), q.steps.Start)
		start, end := extended.Times()
		if r.End == q.steps.End && q.End.After(end) {
			end = q.End
		}
		result := q.Piece(ctx, start, end)
		m, err := result.Matrix()
		if err != nil {
			return err
		}
		q.pieces = append(q.pieces, piece{steps: r, matrix: steps.Trim(m, r)})
		q.notes = append(q.notes, note{steps: extended, annos: result.Warnings, exact: true})
	}
	return nil
}

// join combines the cached runs of e with the evaluated pieces.
func join(ctx context.Context, e *entry, cached []plan.Steps, pieces []piece) (promql.Matrix, error) {
	var all promql.Matrix
	if len(cached) > 0 {
		all = e.result()
	}
	for _, r := range cached {
		pieces = append(pieces, piece{steps: r, matrix: steps.Trim(all, r)})
	}
	slices.SortFunc(pieces, func(a, b piece) int { return cmp.Compare(a.steps.Start, b.steps.Start) })
	matrices := make([]promql.Matrix, len(pieces))
	for i, p := range pieces {
		matrices[i] = p.matrix
	}
	return steps.Concat(budget.FromContext(ctx), matrices...)
}

// store caches the settled steps of a result, unless it is a partial response or has other annotations that do not
// compose. An annotation composes if a query has it exactly when one of its pieces does.
func (q *query) store(settled plan.Steps, current versions.Hours, m promql.Matrix, notes []note) {
	if hasAnnotation(notes, func(anno error) bool { return !steps.Composes(anno) }) {
		return
	}
	if e := newEntry(settled, current, m, notes, q.cache.opts.MaxBytes/maxEntryDivisor); e != nil {
		q.cache.replace(q.key, settled, e)
	}
}

// describesRange matches the annotations that would read differently for the whole query. Warnings about partial
// responses are exempt, because evaluating again would only wait for the same failure.
func describesRange(anno error) bool {
	return errors.Is(anno, annotations.PromQLInfo) && !steps.Composes(anno)
}

func hasAnnotation(notes []note, match func(error) bool) bool {
	return slices.ContainsFunc(notes, func(n note) bool { return slices.ContainsFunc(n.annos.AsErrors(), match) })
}

func annotationsOf(notes []note) annotations.Annotations {
	all := make([]annotations.Annotations, len(notes))
	for i, n := range notes {
		all[i] = n.annos
	}
	return steps.MergeAnnotations(all...)
}

// notesWithin returns the parts of e's notes that are in the runs.
func notesWithin(e *entry, runs []plan.Steps) (notes []note) {
	for _, n := range e.notes {
		for _, r := range runs {
			if part, ok := n.within(r); ok {
				notes = append(notes, part)
			}
		}
	}
	return notes
}

// subtract returns the steps of runs that are in none of the holes.
func subtract(runs []plan.Steps, holes ...plan.Steps) []plan.Steps {
	for _, hole := range holes {
		var rest []plan.Steps
		for _, r := range runs {
			before := plan.Steps{Start: r.Start, End: min(r.End, hole.Start-r.Step), Step: r.Step}
			if before.Start <= before.End {
				rest = append(rest, before)
			}
			after := plan.Steps{Start: max(r.Start, hole.End+r.Step), End: r.End, Step: r.Step}
			if after.Start <= after.End {
				rest = append(rest, after)
			}
		}
		runs = rest
	}
	return runs
}

func numSteps(runs []plan.Steps) (n int) {
	for _, r := range runs {
		n += r.Len()
	}
	return n
}
