package querier

import (
	"context"
	"runtime"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/util/stats"

	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/querystats"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/querier/exec"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/split"
	"github.com/varvedb/varve/querier/steps"
)

// A query runs in three layers. evaluate applies the timeout, and splits a large query among queriers (split.go).
// execLocally runs it in this process, as one or more attempts. Each attempt plans and executes the whole query, on
// optimistic assumptions: for example, that aggregates give the exact result. If one of them proves wrong, the attempt
// fails and records a hint (scans.go), and the next does without that assumption.

// engine implements promql.QueryEngine with plans and the executor. Prometheus' engine parses and validates queries,
// and evaluates the nodes of a plan that have no operator.
type engine struct {
	prometheus *promql.Engine
	cfg        Config
	metrics    *metrics
	splitter   *splitter // may be nil

	checkLength func(ctx context.Context, millis float64) error
	// wrap, if set, returns the storage that queries read in place of the querier's own. See rules.Query.Wrap.
	wrap func(storage.Queryable) storage.Queryable
	sink rules.Sink // may be nil; see rules.Query.Sink
}

func (e engine) NewInstantQuery(
	ctx context.Context, q storage.Queryable, opts promql.QueryOpts, qs string, ts time.Time,
) (promql.Query, error) {
	return e.newQuery(ctx, q, opts, func() (promql.Query, error) {
		return e.prometheus.NewInstantQuery(ctx, q, opts, qs, ts)
	})
}

func (e engine) NewRangeQuery(
	ctx context.Context, q storage.Queryable, opts promql.QueryOpts, qs string, start, end time.Time, step time.Duration,
) (promql.Query, error) {
	return e.newQuery(ctx, q, opts, func() (promql.Query, error) {
		return e.prometheus.NewRangeQuery(ctx, q, opts, qs, start, end, step)
	})
}

func (e engine) newQuery(
	ctx context.Context, q storage.Queryable, opts promql.QueryOpts, parse func() (promql.Query, error),
) (promql.Query, error) {
	parsed, err := parse()
	if err != nil {
		return nil, err
	}
	statement := parsed.Statement().(*parser.EvalStmt)
	if err := checkStatement(statement); err != nil {
		return nil, err
	}
	if err := e.checkLength(ctx, queryMillis(statement, e.cfg.LookbackDelta)); err != nil {
		return nil, err
	}

	result := &query{Query: parsed, e: e, queryable: q, parse: parse, startTimestamps: e.cfg.StartTimestamps}
	if own, ok := q.(queryable); ok { // Scans read the querier's own storage directly, not through Prometheus' interfaces.
		result.stores = own.stores
	}
	if opts != nil && opts.UseStartTimestamps() != nil {
		result.startTimestamps = *opts.UseStartTimestamps()
	}
	result.canceled, result.cancel = context.WithCancel(context.Background())
	return result, nil
}

// query implements promql.Query.
type query struct {
	promql.Query    // never executed; it supplies the statement and holds the statistics
	e               engine
	queryable       storage.Queryable
	stores          *stores // nil unless queryable is the querier's own
	parse           func() (promql.Query, error)
	startTimestamps bool
	tasks           []split.Task // nil unless the query is split
	splitReason     string       // why the query is split or not; empty outside a cluster
	// run, if set, replaces exec.Execution.Run, in order to evaluate or to merge the shards of a split query.
	run func(context.Context, *exec.Execution, *plan.Node) promql.Result

	canceled context.Context // done once Cancel has been called, which may be before Exec
	cancel   context.CancelFunc
}

func (q *query) Cancel() { q.cancel() }

func (q *query) Exec(ctx context.Context) *promql.Result {
	if e := requestOptions(ctx).explanation; e != nil {
		return q.explain(ctx, e)
	}
	result, _ := q.evaluate(ctx, false)
	return result
}

// evaluate runs the query, on several queriers if it is large. With analyze, it also explains it.
func (q *query) evaluate(ctx context.Context, analyze bool) (*promql.Result, *plan.Explanation) {
	ctx, cancel := context.WithTimeout(ctx, q.e.cfg.Timeout)
	defer cancel()
	stopWatching := context.AfterFunc(q.canceled, cancel)
	defer stopWatching()
	finishStats := q.recordStats(ctx)
	defer finishStats()

	memory := budget.FromContext(ctx)
	if subqueryBytes(q.Statement().(*parser.EvalStmt)) > memory.Limit() {
		return &promql.Result{Err: asAPIError(ctx, memory.Exceeded())}, nil
	}

	var result *promql.Result
	var explanation *plan.Explanation
	q.tasks, q.splitReason = q.e.splitter.split(ctx, q)
	// With analyze, the query runs locally, and the tasks are only described.
	if q.tasks != nil && !analyze {
		result = q.execSplit(ctx, q.tasks)
	}
	if result == nil { // The query was not split, or has turned out to be indivisible.
		result, explanation = q.execLocally(ctx, analyze)
	}
	result.Err = classifyQueryError(ctx, result.Err)
	return result, explanation
}

// execLocally is like evaluate, but does not split the query, and leaves its timeout and errors to the caller. It makes
// another attempt as long as a failed one adds a retry hint.
func (q *query) execLocally(ctx context.Context, analyze bool) (*promql.Result, *plan.Explanation) {
	parsed := q.Query
	hints := &retryHints{}
	for {
		known := hints.count.Load()
		scans := q.newScanOpener(ctx, parsed, hints, analyze)
		result, explanation := q.attempt(ctx, parsed, scans)
		// The attempt may have bypassed the ingesters for the bucket (see read.prefersBucket). Turning back to them is the
		// last resort, because any other remedy is cheaper.
		if hints.count.Load() == known {
			scans.noteBypassError(result.Err)
		}
		canRetry := ctx.Err() == nil && hints.count.Load() > known
		if result.Err == nil || !canRetry {
			return result, explanation
		}

		var err error
		if parsed, err = q.parse(); err != nil { // Planning modifies the statement.
			return &promql.Result{Err: err}, nil
		}
	}
}

func (q *query) plan(ctx context.Context, parsed promql.Query) *plan.Node {
	return plan.New(parsed.Statement().(*parser.EvalStmt), q.planOptions(ctx))
}

func (q *query) planOptions(ctx context.Context) plan.Options {
	opts := plan.Options{SubqueryStep: subqueryStep, StartTimestamps: q.startTimestamps}
	if q.stores != nil {
		opts.ReplicaLabels = q.stores.replicaLabels(ctx)
		opts.LabelAliases = q.stores.renamesLabels(ctx)
	}
	return opts
}

// foreign returns the storage that the query reads, or nil if that is just the querier's own. usage describes the
// selectors that will be passed to it.
func (q *query) foreign(usage func([]*labels.Matcher) plan.Usage) storage.Queryable {
	switch {
	case q.stores == nil:
		return q.queryable
	case q.e.wrap != nil:
		return q.e.wrap(queryable{stores: q.stores, usage: usage})
	}
	return nil
}

// rowsPerWorker is the size of a scan, in samples or aggregates, from which each further goroutine pays off.
const rowsPerWorker = 1 << 17

// The result of a repeated subexpression may take up to 1/sharedDivisor of the query's memory.
const sharedDivisor = 4

// attempt plans and executes the query once. Only its result remains reserved, because a request can make many
// attempts: for pieces, and after errors.
func (q *query) attempt(
	ctx context.Context, parsed promql.Query, scans *scanOpener,
) (result *promql.Result, _ *plan.Explanation) {
	ctx, endScope := budget.Scope(withPins(ctx, scans.pins))
	var retained int64
	defer func() { endScope(retained) }()
	defer scans.close()
	ctx, tie := withTieWarning(ctx)

	root := q.plan(ctx, parsed)
	// vectorize rewrites the plan to read projections where it can; see projections.go.
	if q.run == nil && !q.isCutBySeries() { // The shards of a split query and their merge must agree on the plan.
		root = scans.vectorize(ctx, root)
	}
	x := exec.New(root, q.newEnv(ctx, scans))
	result = &promql.Result{}
	if q.run != nil {
		*result = q.run(ctx, x, root)
	} else {
		result.Value, result.Warnings, result.Err = x.Run(ctx, q.isInstant())
	}
	scans.finishVectors(root, result)
	tie.addTo(&result.Warnings)

	// Discard a result that mixes versions of the catalog, but only once, or a slow query might never finish.
	// pins holds one version for the attempt, and moves on only if that version becomes too old to use.
	if scans.pins.moved.Load() && !scans.hints.has(pinMoved, wholeQuery) {
		*result = promql.Result{Err: errPinMoved}
		scans.hints.noteScanError(nil, errPinMoved)
	}

	// The result can need more than the attempt has reserved. Series can share a long label, but the results cache and
	// a split query copy it for each of them.
	memory := budget.FromContext(ctx)
	retained = resultBytes(result)
	unreserved := max(0, retained-memory.ScopePeak())
	if err := memory.Reserve(unreserved); err != nil {
		*result = promql.Result{Err: err}
		retained = 0
	}

	// The sink has received series while the attempt ran. Withdraw them, because a retry sends them again.
	if result.Err != nil && q.e.sink != nil {
		q.e.sink.Retract(root.Steps.Start)
	}
	if !scans.analyze {
		return result, nil
	}
	return result, plan.Explain(root, x.Observe, scans.describe, q.describeSplit(root, true))
}

// newEnv returns the executor's environment for one attempt.
func (q *query) newEnv(ctx context.Context, scans *scanOpener) exec.Env {
	env := exec.Env{
		// The executor reads storage only through these callbacks, which are in scans.go, projections.go and fallback.go.
		Open:       scans.openScan,
		Projection: scans.projection,
		Fallback:   scans.fallback,

		Analyze:       scans.analyze,
		Sink:          q.e.sink,
		Workers:       runtime.GOMAXPROCS(0),
		RowsPerWorker: rowsPerWorker,
		MaxShared:     min(q.e.cfg.MaxMemory, budget.FromContext(ctx).Limit()) / sharedDivisor,
	}
	if q.e.cfg.tune != nil {
		q.e.cfg.tune(&env)
	}
	return env
}

// resultBytes returns the memory of a result, which may be nil.
func resultBytes(r *promql.Result) int64 {
	if r == nil || r.Err != nil {
		return 0
	}
	return steps.ResultBytes(r.Value)
}

func (q *query) isInstant() bool {
	s := q.Statement().(*parser.EvalStmt)
	return s.Interval == 0 && s.Start.Equal(s.End)
}

// recordStats returns a function that records the time and the reads since the call in the query's statistics.
// It takes differences, because the counters in ctx belong to the request, which may evaluate several queries.
func (q *query) recordStats(ctx context.Context) func() {
	s := q.Stats()
	read := querystats.FromContext(ctx)
	seriesBefore := read.Series.Load()
	samplesBefore := read.Samples.Load()
	var timers []*stats.Timer
	for _, name := range []stats.QueryTiming{stats.ExecTotalTime, stats.EvalTotalTime, stats.InnerEvalTime} {
		timers = append(timers, s.Timers.GetTimer(name).Start())
	}
	return func() {
		for _, timer := range timers {
			timer.Stop()
		}
		s.Samples.TotalSeries = read.Series.Load() - seriesBefore
		s.Samples.TotalSamples = read.Samples.Load() - samplesBefore
		s.Samples.SamplesRead = s.Samples.TotalSamples
		s.Samples.PeakSamples = int(budget.FromContext(ctx).Peak() / sampleBytes)
	}
}
