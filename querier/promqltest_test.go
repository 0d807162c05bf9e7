package querier_test

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/promql/promqltest"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/util/teststorage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// TestPromQLSuite runs Prometheus' own test suite on the executor, over the read path of an ingester.
//
// The suite expects features that are off by default. Varve supports start timestamps, but neither delayed name
// removal nor unquoted UTF-8 names. No case is skipped: each result must equal that of Prometheus' engine with Varve's
// settings. The suite then checks Varve's result, unless those two features change it. Under -short, a result that
// is what the suite expects needs no such comparison.
func TestPromQLSuite(t *testing.T) {
	t.Parallel()
	e := &suiteEngine{
		t: t, fallbacks: map[string]int{}, reference: referenceEngine(),
		full: promqltest.NewTestEngine(t, false, 0, promqltest.DefaultMaxSamplesPerQuery),
	}
	empty := newServer(t, nil).Store
	promqltest.RunBuiltinTestsWithStorage(t, e, func(tb testing.TB) storage.Storage {
		db := teststorage.New(tb, func(o *tsdb.Options) { *o = *queriertest.TSDBOptions(chunkenc.EncXOR2) })
		cfg := querier.DefaultConfig()
		cfg.Tune(2, 0) // Divides even the smallest scan between two workers.
		e.registry = prometheus.NewRegistry()
		e.nodes = map[string]float64{}
		var err error
		ingester := queriertest.NewIngester(tb, db.DB)
		e.varve, err = querier.New(cfg, querier.Options{Ingesters: ingester, Bucket: empty, Registerer: e.registry})
		require.NoError(tb, err)
		return db
	})
	t.Logf("%d queries: %d need start timestamps, %d need unsupported features; fallbacks: %v",
		e.queries, e.startTimestamps, e.unsupported, e.fallbacks)
	// Both shares are loose bounds. They keep the test from passing on the results of Prometheus' engine alone.
	require.Less(t, e.unsupported, e.queries/20)
	if testing.Short() {
		return
	}
	operators := e.queries
	for _, n := range e.fallbacks {
		operators -= n
	}
	require.Greater(t, operators, e.queries/2, "queries without a fallback")
}

// suiteEngine is the promql.QueryEngine for TestPromQLSuite. It evaluates each query when it is created.
type suiteEngine struct {
	t               *testing.T
	varve           *querier.Querier // over the current storage
	registry        *prometheus.Registry
	reference, full promql.QueryEngine // Prometheus' engine, with Varve's settings and with those of the suite

	nodes map[string]float64 // the last values of the fallback metric

	queries, startTimestamps, unsupported int
	fallbacks                             map[string]int // by reason
}

func (e *suiteEngine) NewInstantQuery(
	ctx context.Context, db storage.Queryable, _ promql.QueryOpts, text string, at time.Time,
) (promql.Query, error) {
	return e.NewRangeQuery(ctx, db, nil, text, at, at, 0)
}

func (e *suiteEngine) NewRangeQuery(
	ctx context.Context, db storage.Queryable, _ promql.QueryOpts, text string, start, end time.Time, step time.Duration,
) (promql.Query, error) {
	ctx = tenant.NewContext(ctx, testTenant)
	run := func(engine promql.QueryEngine, db storage.Queryable, startTimestamps bool, ties tieBreak) (q evaluated) {
		opts := promql.NewPrometheusQueryOpts(false, 0, &startTimestamps)
		if step == 0 {
			q.Query, q.parseErr = engine.NewInstantQuery(ctx, db, opts, text, start)
		} else {
			q.Query, q.parseErr = engine.NewRangeQuery(ctx, db, opts, text, start, end, step)
		}
		if q.parseErr != nil {
			q.result = &promql.Result{Err: q.parseErr}
		} else {
			ties.apply(e.t, &q.Statement().(*parser.EvalStmt).Expr, step == 0)
			q.result = q.Query.Exec(ctx)
		}
		q.flat = flatten(q.result, false)
		return q
	}
	e.queries++
	expected := run(e.full, db, true, inputOrder)
	// Try the default settings first, and start timestamps only if the suite's result needs them.
	for _, startTimestamps := range []bool{false, true} {
		got := run(e.varve.Engine(), e.varve.Queryable(), startTimestamps, inputOrder)
		if testing.Short() && diffFlat(expected.flat, got.flat) == "" {
			return got, got.parseErr
		}
		e.countFallbacks(!startTimestamps)
		want := run(e.reference, db, startTimestamps, inputOrder)
		// Prometheus breaks ties, as in topk, by input order, and Varve's operators by labels. Either result is accepted.
		if diff := diffFlat(want.flat, got.flat); diff != "" &&
			diffFlat(run(e.reference, db, startTimestamps, labelsWin).flat, got.flat) != "" {
			e.t.Errorf("%s from %s to %s: %s", text, formatTime(start.UnixMilli()), formatTime(end.UnixMilli()), diff)
		}
		// limitk may return any series.
		if diffFlat(expected.flat, want.flat) == "" || strings.Contains(text, "limitk") {
			if startTimestamps {
				e.startTimestamps++
			}
			return got, got.parseErr
		}
	}
	// Even Prometheus differs from the suite with Varve's settings. Varve has been compared with it above, so hand the
	// suite the result that it expects.
	e.unsupported++
	return expected, expected.parseErr
}

// countFallbacks reads the fallback metric. With count, it counts the last query under the first reason that grew.
func (e *suiteEngine) countFallbacks(count bool) {
	families, err := e.registry.Gather()
	require.NoError(e.t, err)
	for _, f := range families {
		if f.GetName() != "varve_query_fallbacks_total" {
			continue
		}
		for _, m := range f.Metric {
			reason := m.Label[0].GetValue()
			n := m.Counter.GetValue()
			if count && n > e.nodes[reason] {
				e.fallbacks[reason]++
				count = false
			}
			e.nodes[reason] = n
		}
	}
}

// evaluated is a query that has been executed.
type evaluated struct {
	promql.Query
	parseErr error
	result   *promql.Result
	flat     flatResult
}

func (q evaluated) Exec(context.Context) *promql.Result { return q.result }
