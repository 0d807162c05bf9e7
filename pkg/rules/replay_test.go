package rules_test

import (
	"context"
	"fmt"
	"maps"
	"math"
	"testing"
	"time"

	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/promqltest"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/rules"
)

// A replay, in one piece or in two, records exactly what live evaluation does, including stale markers.
func TestReplayMatchesLiveEvaluation(t *testing.T) {
	const input = `load 1m
		in{i="steady"} 0+1x100
		in{i="flapping"} 1 2 stale _x10 3+1x20 stale _x8 7+2x30
		in{i="late"} _x49 5+5x50
		hist {{schema:0 sum:1 count:1 buckets:[1]}}+{{schema:0 sum:2 count:2 buckets:[1 1]}}x60 stale`
	for name, file := range map[string]string{
		"markers": `[{name: a, rules: [{record: odd, expr: in % 3 > 0}, {record: total, expr: sum(odd)}]}]`,
		"across groups": `[{name: a, rules: [{record: x, expr: vector(time())}]},
			{name: b, interval: 2m, rules: [{record: y, expr: x + 1}, {record: z, expr: y - x offset 3m}]},
			{name: c, rules: [{record: w, expr: "sum_over_time(y[20m])"}]}]`,
		// Reading itself makes n go step by step, so the replay discards old results as early as it can.
		"@ modifier":     `[{name: a, rules: [{record: n, expr: n or in}, {record: first, expr: n @ 60}]}]`,
		"self-reference": `[{name: a, rules: [{record: n, expr: (n or 0 * in) + in}]}]`,
		"later rule":     `[{name: a, rules: [{record: p, expr: q}, {record: q, expr: in}]}]`,
		"shared name": `[{name: a, rules: [{record: s, expr: in > 20, labels: {k: high}},
			{record: s, expr: in < 9, labels: {k: low}}, {record: c, expr: count(s)}]}]`,
		"histograms": `[{name: a, rules: [{record: h, expr: "rate(hist[3m])"}, {record: c, expr: histogram_count(h)}]}]`,
	} {
		t.Run(name, func(t *testing.T) {
			groups, err := rules.Parse(name, []byte("groups: "+file), rules.Defaults{Interval: time.Minute})
			require.NoError(t, err)
			const from, middle, to = 60_000, 50 * 60_000, 110 * 60_000
			live, want := newReplayStore(t, input)
			var evaluators []*rules.Evaluator
			for _, g := range groups {
				evaluators = append(evaluators, rules.NewEvaluator(g, rules.Env{
					Query:  live.Query,
					Append: func(ctx context.Context, _ *rules.Rule, m promql.Matrix) error { return live.Append(ctx, m) },
				}))
			}
			for at := int64(from); at <= to; at += 60_000 {
				for _, e := range evaluators {
					if steps := rules.StepsIn(at, at, e.Group.Interval); steps.Len() > 0 {
						require.Empty(t, e.Eval(t.Context(), steps))
					}
				}
			}
			require.Greater(t, len(want), 100)

			for _, bounds := range [][]int64{{from, to + 1}, {from, middle, to + 1}} {
				replay, got := newReplayStore(t, input)
				for i := range len(bounds) - 1 {
					replay.Groups = groups
					replay.MinTime = bounds[i]
					replay.MaxTime = bounds[i+1] - 1
					_, err := replay.Run(t.Context())
					require.NoError(t, err)
				}
				require.True(t, maps.Equal(want, got), "bounds %v: got %d samples, want %d", bounds, len(got), len(want))
			}
		})
	}
}

// newReplayStore returns a replay that reads and writes a TSDB, and the set of samples that it has appended.
func newReplayStore(t *testing.T, input string) (rules.Replay, map[string]bool) {
	db := promqltest.LoadedStorage(t, input)
	appended := map[string]bool{}
	engine := promqltest.NewTestEngineWithOpts(t, promql.EngineOpts{
		MaxSamples: 1e6, Timeout: time.Hour, EnableAtModifier: true,
	})
	return rules.Replay{
		Query: func(ctx context.Context, q rules.Query) (promql.Matrix, error) { return q.Exec(ctx, engine, db) },
		Append: func(ctx context.Context, m promql.Matrix) error {
			app := db.Appender(ctx)
			for _, s := range m {
				for _, p := range s.Histograms {
					appended[fmt.Sprint(s.Metric, p.T, p.H)] = true
					_, err := app.AppendHistogram(0, s.Metric, p.T, nil, p.H)
					require.NoError(t, err)
				}
				for _, p := range s.Floats {
					appended[fmt.Sprint(s.Metric, p.T, math.Float64bits(p.F))] = true
					_, err := app.Append(0, s.Metric, p.T, p.F)
					require.NoError(t, err)
				}
			}
			return app.Commit()
		},
	}, appended
}

// Reach is how far back a rule reads: the sum of its nested ranges and offsets, without the lookback delta.
func TestReach(t *testing.T) {
	for _, c := range []struct {
		expr string
		want time.Duration
	}{
		{"rate(x[5m] offset 1h)", 65 * time.Minute},
		{"rate(x[2 * 3h])", 6 * time.Hour},
		{"max_over_time((x offset (1h + 1h))[2 * 1h:])", 4 * time.Hour},
		// The step is at 24h, so @ 7200 (2h) lies 22h back. A subquery around a selector with @ adds nothing.
		{"rate(x[5m] @ 7200 offset 1h)", 23*time.Hour + 5*time.Minute},
		{"max_over_time(x[1h:] @ 7200)", 23 * time.Hour},
		{"max_over_time((x @ 7200)[1h:])", 22 * time.Hour},
		{"rate(x[5m] @ end())", 5 * time.Minute},
		// The earliest read is clamped to the time between 1970 and the step.
		{"x @ 1e6", 0},
		{"x @ -1e12", 24 * time.Hour},
	} {
		t.Run(c.expr, func(t *testing.T) {
			file := "groups: [{name: a, rules: [{record: y, expr: '" + c.expr + "'}]}]"
			groups, err := rules.Parse("test", []byte(file), rules.Defaults{Interval: time.Minute})
			require.NoError(t, err)
			require.Equal(t, c.want, groups[0].Rules[0].Reach((24 * time.Hour).Milliseconds()))
		})
	}
}
