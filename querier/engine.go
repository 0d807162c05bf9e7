package querier

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"sync"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/util/stats"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/promparser"
	"github.com/varvedb/varve/pkg/querystats"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/usage"
	"github.com/varvedb/varve/querier/cache"
	"github.com/varvedb/varve/querier/exec"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/split"
	"github.com/varvedb/varve/querier/steps"
)

// engine implements promql.QueryEngine with plans and the executor. The package comment has the path of a query.
type engine struct {
	prometheus *promql.Engine // evaluates the nodes of a plan that have no operator
	parser     parser.Parser
	stores     *stores
	splitter   *splitter    // may be nil
	cache      *cache.Cache // may be nil

	checkLength func(ctx context.Context, millis float64) error
	// wrap, if set, returns the storage that queries read in place of the querier's own. See rules.Query.Wrap.
	wrap func(storage.Queryable) storage.Queryable
	sink rules.Sink // may be nil; see rules.Query.Sink
	// identity may be nil; see rules.Query.Identity.
	identity func(labels.Labels) uint64
	bound    *rules.Bound // may be nil
}

func (e engine) NewInstantQuery(
	ctx context.Context, data storage.Queryable, opts promql.QueryOpts, text string, at time.Time,
) (promql.Query, error) {
	return e.NewRangeQuery(ctx, data, opts, text, at, at, 0)
}

func (e engine) NewRangeQuery(
	ctx context.Context, data storage.Queryable, opts promql.QueryOpts, text string,
	start, end time.Time, step time.Duration,
) (promql.Query, error) {
	expr, err := e.parser.ParseExpr(text)
	if err != nil {
		return nil, err
	}
	parsed := plan.Query{Text: text, StartTimestamps: e.stores.cfg.StartTimestamps, EvalStmt: parser.EvalStmt{
		Expr: expr, Start: start, End: end, Interval: step, LookbackDelta: e.stores.cfg.LookbackDelta,
	}}
	if opts != nil && opts.LookbackDelta() > 0 {
		parsed.LookbackDelta = opts.LookbackDelta()
	}
	if opts != nil && opts.UseStartTimestamps() != nil {
		parsed.StartTimestamps = *opts.UseStartTimestamps()
	}

	q, err := e.newQuery(ctx, data, parsed)
	if err != nil {
		return nil, err
	}
	// The limit applies to the whole query, so its pieces need no check.
	if err := e.checkLength(ctx, queryMillis(q.statement, e.stores.cfg.LookbackDelta)); err != nil {
		return nil, err
	}
	e.stores.recordRead(ctx, usage.AppendSelectors(nil, q.statement)...)
	return q, nil
}

// newQuery validates a whole query or a piece of one. It does not modify parsed.Expr, which all pieces share.
func (e engine) newQuery(ctx context.Context, data storage.Queryable, parsed plan.Query) (_ *query, err error) {
	q := &query{e: e, queryable: data, parsed: parsed}
	if kind := parsed.Expr.Type(); !q.isInstant() && kind != parser.ValueTypeVector && kind != parser.ValueTypeScalar {
		return nil, fmt.Errorf("invalid expression type %q for range query, must be Scalar or instant Vector",
			parser.DocumentedType(kind))
	}
	prepared := parsed
	prepared.Expr, err = promql.PreprocessExpr(promparser.Copy(parsed.Expr), parsed.Start, parsed.End, parsed.Interval)
	if err != nil {
		return nil, err
	}
	if q.Query, q.statement, err = e.newPrometheusQuery(ctx, data, prepared); err != nil {
		return nil, err
	}
	if err := checkStatement(q.statement); err != nil {
		return nil, err
	}

	q.whole = readRange(q.statement)
	// Scans read the querier's own storage directly, not through Prometheus' interfaces.
	if own, ok := data.(queryable); ok {
		q.stores = own.stores
	}
	q.canceled, q.cancel = context.WithCancel(context.Background())
	return q, nil
}

// placeholderParser keeps Prometheus' engine from parsing. That engine accepts only text, so it gets a placeholder for
// the syntax tree, which newPrometheusQuery replaces.
type placeholderParser struct{ promparser.Parser }

func (placeholderParser) ParseExpr(string) (parser.Expr, error) { return &parser.NumberLiteral{}, nil }

// newPrometheusQuery returns a query of Prometheus' engine and its statement. prepared.Expr must be preprocessed.
func (e engine) newPrometheusQuery(
	ctx context.Context, data storage.Queryable, prepared plan.Query,
) (promql.Query, *parser.EvalStmt, error) {
	opts := promql.NewPrometheusQueryOpts(false, prepared.LookbackDelta, &prepared.StartTimestamps)
	// A cancellation is left to Exec, which reports its reason.
	ctx = context.WithoutCancel(ctx)
	q, err := e.prometheus.NewRangeQuery(ctx, data, opts, prepared.Text, prepared.Start, prepared.End, prepared.Interval)
	if err != nil {
		return nil, nil, err
	}
	statement := q.Statement().(*parser.EvalStmt)
	statement.Expr = prepared.Expr
	return q, statement, nil
}

// query implements promql.Query.
type query struct {
	promql.Query // never executed; it holds the statement and the statistics
	// Neither syntax tree is ever modified. That of statement has start() and the like resolved for this time range.
	parsed    plan.Query
	statement *parser.EvalStmt
	whole     block.TimeRange // what the query reads, or the query of which it is a piece

	e           engine
	queryable   storage.Queryable
	stores      *stores      // nil unless queryable is the querier's own
	tasks       []split.Task // nil unless the query is split
	splitReason string       // why the query is split or not; empty outside a cluster
	// run, if set, replaces exec.Execution.Run, in order to evaluate or to merge the shards of a split query.
	run func(context.Context, *exec.Execution, *plan.Node) promql.Result

	canceled context.Context // done once Cancel has been called, which may be before Exec
	cancel   context.CancelFunc
}

func (q *query) Cancel() { q.cancel() }

// Exec runs the query. Its statistics cover only an evaluation without cached steps.
func (q *query) Exec(ctx context.Context) *promql.Result {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stopWatching := context.AfterFunc(q.canceled, cancel)
	defer stopWatching()
	if q.e.cache == nil || q.isInstant() {
		return q.execUncached(ctx)
	}
	return q.e.cache.Evaluate(ctx, cache.Query{Query: q.parsed, Whole: q.execUncached, Piece: q.execBetween})
}

// execBetween runs the steps from start to end as a query of their own.
func (q *query) execBetween(ctx context.Context, start, end time.Time) *promql.Result {
	parsed := q.parsed
	parsed.Start, parsed.End = start, end
	piece, err := q.e.newQuery(ctx, q.queryable, parsed)
	if err != nil {
		return &promql.Result{Err: err}
	}
	piece.whole = q.whole
	return piece.execUncached(ctx)
}

func (q *query) execUncached(ctx context.Context) *promql.Result {
	if e := requestOptions(ctx).explanation; e != nil {
		return q.explain(ctx, e)
	}
	result, _ := q.evaluate(ctx, false)
	return result
}

// evaluate runs the query, on several queriers if it is large. With analyze, it also explains it.
func (q *query) evaluate(ctx context.Context, analyze bool) (*promql.Result, *plan.Explanation) {
	ctx, cancel := context.WithTimeout(ctx, q.e.stores.cfg.Timeout)
	defer cancel()
	finishStats := q.recordStats(ctx)
	defer finishStats()

	memory := budget.FromContext(ctx)
	if subqueryBytes(q.statement) > memory.Limit() {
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
	hints := &retryHints{}
	for {
		known := hints.count.Load()
		scans := q.newScanOpener(ctx, hints, analyze)
		result, explanation := q.attempt(ctx, scans)
		// The attempt may have bypassed the ingesters for the bucket (see read.prefersBucket). Turning back to them is the
		// last resort, because any other remedy is cheaper.
		if hints.count.Load() == known {
			scans.noteBypassError(result.Err)
		}
		canRetry := ctx.Err() == nil && hints.count.Load() > known
		if result.Err == nil || !canRetry {
			return result, explanation
		}
	}
}

func (q *query) plan(ctx context.Context) *plan.Node {
	return plan.New(q.statement, q.planOptions(ctx))
}

func (q *query) planOptions(ctx context.Context) plan.Options {
	opts := plan.Options{SubqueryStep: subqueryStep, StartTimestamps: q.parsed.StartTimestamps}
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
func (q *query) attempt(ctx context.Context, scans *scanOpener) (result *promql.Result, _ *plan.Explanation) {
	ctx, endScope := budget.Scope(withPins(ctx, scans.pins))
	var retained int64
	defer func() { endScope(retained) }()
	defer scans.close()
	ctx, tie := withTieWarning(ctx)

	root := plan.New(q.statement, scans.planOptions())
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
	if errors.Is(result.Err, exec.ErrOverlap) {
		scans.hints.add(retryHint{kind: overlaps})
	}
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
		Projection: func(sc *plan.Scan) exec.Projection { return scans.projections[sc] },
		Fallback:   scans.fallback,

		Analyze:       scans.analyze,
		Sink:          q.e.sink,
		Workers:       runtime.GOMAXPROCS(0),
		RowsPerWorker: rowsPerWorker,
		MaxShared:     min(q.e.stores.cfg.MaxMemory, budget.FromContext(ctx).Limit()) / sharedDivisor,

		HasReplicas: sync.OnceValues(scans.hasReplicas),
		Identity:    q.e.identity,
		Replanner:   plan.Replanner{Options: scans.planOptions(), Lookback: q.statement.LookbackDelta, Usages: scans.usages},
		Nested:      scans.nested,
	}
	if scans.hints.has(overlaps, wholeQuery) {
		env.Overlaps = exec.KeepOldest
	}
	if q.e.stores.cfg.tune != nil {
		q.e.stores.cfg.tune(&env)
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

func (q *query) isInstant() bool { return q.parsed.Interval == 0 && q.parsed.Start.Equal(q.parsed.End) }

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
