package steps

import (
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/promql/parser/posrange"
	"github.com/prometheus/prometheus/util/annotations"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/querier/plan"
)

func TestAnalyze(t *testing.T) {
	const minute = 60_000
	analyze := func(query string, span time.Duration) (Reach, bool) {
		expr, err := parser.NewParser(parser.Options{EnableExperimentalFunctions: true}).ParseExpr(query)
		require.NoError(t, err)
		start := time.Unix(1e9, 0)
		return Analyze(parser.EvalStmt{
			Expr: expr, Start: start, End: start.Add(span), Interval: time.Minute, LookbackDelta: 5 * time.Minute,
		})
	}
	// A range excludes its start, hence the +1 ms. The subquery reaches back by 10m + 1h + 2m.
	// SkipsSamples holds for any subquery, and for a range shorter than the 1m step. histogram_quantile sets Summaries.
	for query, want := range map[string]Reach{
		`time()`:                           {},
		`topk(3, x)`:                       {MinOffset: -5*minute + 1},
		`rate(x[2*step()]) / x offset -1h`: {MinOffset: -2*minute + 1, MaxOffset: 60 * minute},
		`max_over_time(rate(x[2m])[1h:] offset 10m)`: {
			MinOffset: -72*minute + 1, MaxOffset: -10 * minute, SkipsSamples: true,
		},
		`quantile_over_time(0.5, x[1d]) + sort_desc(x)`: {MinOffset: -1440*minute + 1},
		`histogram_quantile(0.5, rate(x[30s]))`:         {MinOffset: -30_000 + 1, SkipsSamples: true, Summaries: true},
	} {
		got, ok := analyze(query, day)
		require.True(t, ok, query)
		require.Equal(t, want, got, query)
	}
	for _, query := range []string{
		// None of these can be evaluated in pieces; see usesRange. Most use @ or the query's range. limitk depends on
		// the input order, topk validates k over all steps at once, and sort warns only in a multi-step subquery.
		`x @ end()`, `rate(x[5m] @ 100)`, `max_over_time(x[5m:] @ start())`, `x * range()`, `time() - start()`,
		`rate(x[range() / 2])`, `x offset range()`, `max_over_time(x[1h:range()])`, `limitk(2, x)`, `topk(scalar(y), x)`,
		`max_over_time(sort(x)[1m:1m])`,
	} {
		_, ok := analyze(query, day)
		require.False(t, ok, query)
	}
	// With its window, this query reads 36 days, which exceeds maxExactSpan.
	_, ok := analyze(`quantile_over_time(0.5, x[1d])`, 35*day)
	require.False(t, ok, "the whole query may read value distributions, and its pieces may not")
	_, ok = analyze(`x`, 0)
	require.False(t, ok, "a single step cannot be cut")
}

func TestConcatUndoesTrim(t *testing.T) {
	h := &histogram.FloatHistogram{Count: 1}
	m := promql.Matrix{
		{Metric: labels.FromStrings("a", "1"), Floats: []promql.FPoint{{T: 30, F: 1}}},
		{Metric: labels.FromStrings("a", "2"), Floats: []promql.FPoint{{T: 0, F: 2}, {T: 10, F: 3}, {T: 30, F: 4}}},
		{Metric: labels.FromStrings("a", "3"), Floats: []promql.FPoint{{T: 0}}, Histograms: []promql.HPoint{{T: 20, H: h}}},
	}
	r := NewRange(time.UnixMilli(0), time.UnixMilli(39), 10*time.Millisecond)
	require.Equal(t, plan.Steps{End: 30, Step: 10}, r)
	require.Len(t, Trim(m, r.Slice(1, 2)), 1)
	// The first nil is the memory budget, and the second an empty piece.
	joined, err := Concat(nil, Trim(m, r.Slice(0, 1)), nil, Trim(m, r.Slice(1, 3)), Trim(m, r.Slice(3, 4)))
	require.NoError(t, err)
	require.Equal(t, m, joined)
}

func TestMergeAnnotationsLeavesPiecesUnchanged(t *testing.T) {
	piece := func(ts int64) annotations.Annotations {
		return annotations.New().Add(
			annotations.NewHistogramQuantileForcedMonotonicityInfo("x", posrange.PositionRange{}, ts, 1, 2, 3))
	}
	a, b := piece(0), piece(60_000)
	// If the first merge modified a or b, the second would count more than 2 samples.
	for range 2 {
		_, infos := MergeAnnotations(a, b).AsStrings("x", 0, 0)
		require.Len(t, infos, 1)
		require.Contains(t, infos[0], "over 2 samples from 1970-01-01T00:00:00Z to 1970-01-01T00:01:00Z")
	}
}
