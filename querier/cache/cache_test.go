package cache

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"regexp"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/promql/promqltest"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/versions"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/querier/plan"
)

// fixture is a Source, and an evaluator that counts the steps it evaluates and can add a warning.
type fixture struct {
	engine promql.QueryEngine
	t      *testing.T
	data   storage.Queryable
	cached *Cache

	log         versions.Log
	versionsErr error
	warning     error
	evaluated   int
	committing  bool // Each evaluation changes the catalog.
}

func newFixture(t *testing.T, maxBytes int64) *fixture {
	// Each series, and each cause of an annotation, exists for only part of the 1,000 minutes.
	// rate warns about the name "gauge", and about mixed where floats meet histograms. histogram_quantile reports
	// forced monotonicity where the bucket le="1" (5 or 7) exceeds le="+Inf" (2).
	data := promqltest.LoadedStorage(t, `load 1m
		gauge{a="1"} 0+1x300
		gauge{a="2"} _x600 0+2x100
		mixed _x200 1x50 {{count:1 sum:1}}+{{count:1 sum:2}}x300
		h_bucket{le="1"} 1x100 5x50 1x300 7x20 1x530
		h_bucket{le="+Inf"} 2x1000`)
	f := &fixture{engine: promqltest.NewTestEngine(t, false, 0, 1e6), t: t, data: data}
	f.cached = New(Options{
		MaxBytes: maxBytes, Source: f,
		// Steps near or after this minute have not settled, and are never cached.
		Now: func() time.Time { return time.Unix(900*60, 0) },
	})
	return f
}

func (*fixture) Scope(context.Context) (string, bool) { return "", true }

func (f *fixture) ListVersion(context.Context) (uint64, error) {
	if f.committing {
		return uint64(f.evaluated), nil
	}
	return 0, nil
}

func (f *fixture) AddVersions(_ context.Context, dst versions.Hours) error {
	f.log.AddTo(dst)
	return f.versionsErr
}

// query returns a query for the minutes from start to end.
func (f *fixture) query(text string, start, end int) Query {
	expr, err := parser.NewParser(parser.Options{}).ParseExpr(text)
	require.NoError(f.t, err)
	q := Query{Query: plan.Query{Text: text, EvalStmt: parser.EvalStmt{
		Expr: expr, Start: time.Unix(int64(start)*60, 0), End: time.Unix(int64(end)*60, 0),
		Interval: time.Minute, LookbackDelta: 5 * time.Minute,
	}}}
	q.Piece = func(ctx context.Context, start, end time.Time) *promql.Result {
		piece, err := f.engine.NewRangeQuery(ctx, f.data, nil, text, start, end, time.Minute)
		require.NoError(f.t, err)
		f.t.Cleanup(piece.Close)
		f.evaluated += int(end.Sub(start)/time.Minute) + 1
		result := piece.Exec(ctx)
		if f.warning != nil {
			result.Warnings.Add(f.warning)
		}
		return result
	}
	q.Whole = func(ctx context.Context) *promql.Result { return q.Piece(ctx, q.Start, q.End) }
	return q
}

var sampleCount = regexp.MustCompile(`over \S+ samples`)

// run checks a query for the minutes from start to end, and returns the number of steps that it evaluated.
func (f *fixture) run(text string, start, end int) int {
	q := f.query(text, start, end)
	describe := func(result *promql.Result) (string, []string) {
		require.NoError(f.t, result.Err)
		warnings, infos := result.Warnings.AsStrings(text, 0, 0)
		for i := range infos { // Prometheus doubles this count at each step, so it is meaningless.
			infos[i] = sampleCount.ReplaceAllString(infos[i], "")
		}
		return result.Value.String(), append(warnings, infos...)
	}
	want, wantAnnos := describe(q.Whole(f.t.Context()))
	f.evaluated = 0
	got, gotAnnos := describe(f.cached.Evaluate(f.t.Context(), q))
	require.Equal(f.t, want, got, "%s from %d to %d", text, start, end)
	require.ElementsMatch(f.t, wantAnnos, gotAnnos, "%s from %d to %d", text, start, end)
	return f.evaluated
}

func TestMovingRangesMatchEngine(t *testing.T) {
	f := newFixture(t, 1<<20)
	rng := rand.New(rand.NewPCG(1, 2))
	for _, query := range []string{
		`rate(gauge[5m])`, `rate(mixed[5m])`, `mixed`, `sort(gauge)`, `histogram_quantile(0.5, h_bucket)`,
		`max_over_time(histogram_quantile(0.5, h_bucket)[30m:])`, `time()`,
	} {
		for start := -50; start < 800; start += rng.IntN(40) - 10 {
			if rng.IntN(4) == 0 {
				at := rng.Int64N(1000 * 60_000)
				// Report a write, which invalidates the cached steps that depend on its hour.
				f.log.Record(at, at)
			}
			f.run(query, start, start+400+rng.IntN(3))
		}
	}
}

func TestAnnotationsDoNotDefeatTheCache(t *testing.T) {
	f := newFixture(t, 1<<20)
	for _, query := range []string{`rate(gauge[5m])`, `histogram_quantile(0.5, h_bucket)`} {
		evaluated := 0
		for start := 100; start < 130; start++ {
			evaluated += f.run(query, start, start+400) // The annotation does not apply to the newest steps.
		}
		// Without the cache, each of the 30 queries would evaluate about 400 steps. A fifth is a loose bound. Dropping
		// the first step of a cached run puts its annotations in doubt, but cutStart keeps the first run short.
		require.Less(t, evaluated, 30*400/5, query)
	}
	// The first query already evaluates its start and its unsettled end apart from the middle, which the refresh can
	// thus reuse with its annotations; see evaluateInPieces.
	f.run(`histogram_quantile(0.9, h_bucket)`, 100, 950)
	require.Less(t, f.run(`histogram_quantile(0.9, h_bucket)`, 101, 951), 850/5, "want the first refresh to be cheap")
}

func TestOnlyChangedStepsAreEvaluated(t *testing.T) {
	f := newFixture(t, 1<<20)
	require.Equal(t, 601, f.run(`gauge`, 0, 600))
	require.Zero(t, f.run(`gauge`, 100, 500))
	f.log.Record(200*60_000, 200*60_000)
	// The hour is the minutes 180 to 239. A step depends on 5m of samples on either side for aliases, plus the lookback
	// delta of 5m and the history of overlaps of 5m5s before it, and the 12m that HA deduplication reads after it. That
	// affects the steps 163 to 255.
	require.Equal(t, 93, f.run(`gauge`, 0, 600), "want the hour and a margin on each side")
	require.Equal(t, 1, f.run(`gauge`, 1, 601))

	f.versionsErr = errors.New("unreachable")
	require.Equal(t, 601, f.run(`gauge`, 1, 601))
}

func TestPartialResponsesAreNotCached(t *testing.T) {
	f := newFixture(t, 1<<20)
	f.warning = errors.New("partial response")
	f.run(`gauge`, 0, 500)
	f.warning = nil
	require.Equal(t, 501, f.run(`gauge`, 0, 500))
	f.warning = errors.New("partial response")
	require.Equal(t, 100, f.run(`gauge`, 0, 600))
	f.warning = nil
	require.Equal(t, 100, f.run(`gauge`, 0, 600))
}

func TestSizeIsBounded(t *testing.T) {
	const maxBytes = 40_000
	f := newFixture(t, maxBytes)
	f.run(`gauge`, 0, 100)
	for i := range 50 {
		f.run(fmt.Sprint("gauge + ", i), 0, 100)
		require.Zero(t, f.run(`gauge`, 0, 100), "a recently used entry must stay")
		require.LessOrEqual(t, f.cached.Size(), int64(maxBytes))
	}
	// An entry of 101 points takes over 2,000 bytes, so fewer than 20 of the 51 fit.
	require.Greater(t, testutil.ToFloat64(f.cached.evictions), 25.0)
	// One entry may take at most maxBytes/maxEntryDivisor = 10,000 bytes. This one has 2*501 points of 16 bytes.
	f.run(`h_bucket`, 0, 500)
	require.NotZero(t, f.run(`h_bucket`, 0, 500), "want a large result not to be cached")

	f.run(`gauge`, 200, 300)
	require.Zero(t, f.run(`gauge`, 0, 100)+f.run(`gauge`, 200, 300), "want separate entries for separate times")
}

func TestCachedResultCountsAgainstBudget(t *testing.T) {
	f := newFixture(t, 1<<20)
	f.run(`gauge`, 0, 300)
	// exec returns the bytes that remain reserved. The fixture's engine reserves none.
	exec := func(limit int64) int64 {
		memory := budget.NewPool(1 << 20).NewBudget(limit)
		ctx := budget.NewContext(t.Context(), memory)
		f.evaluated = 0
		require.NoError(t, f.cached.Evaluate(ctx, f.query(`gauge`, 0, 300)).Err)
		return memory.Used()
	}
	require.Greater(t, exec(1<<20), 301*pointBytes)
	require.Zero(t, f.evaluated)
	require.Zero(t, exec(1000))
	require.Equal(t, 301, f.evaluated, "want the engine to decide whether the result fits")
}

func TestCachedStepsAreNotJoinedWithAnotherVersion(t *testing.T) {
	f := newFixture(t, 1<<20)
	f.run("gauge", 0, 200)
	added := f.run("gauge", 0, 210)
	require.Less(t, added, 20)
	// The next query adds ten steps too, but then finds that ListVersion has changed, and discards its pieces.
	f.committing = true
	require.Equal(t, added+221, f.run("gauge", 0, 220), "want the new steps, and then all 221 again")
}
