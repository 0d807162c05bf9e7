package rules_test

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/rules"
)

const tooLarge = "the results of recording rules take too much memory"

func parseRules(t *testing.T, list string) *rules.Group {
	file := "groups: [{name: g, rules: [" + list + "]}]"
	groups, err := rules.Parse("f", []byte(file), rules.Defaults{Interval: time.Minute})
	require.NoError(t, err)
	return groups[0]
}

func TestQuotaLimitsRecordedSeries(t *testing.T) {
	env := rules.Env{
		Query: countedSeries, Quota: rules.NewQuota("q", func() int { return 0 }, 200_000),
		Append: func(context.Context, *rules.Rule, promql.Matrix) error { return nil },
	}
	eval := func(e *rules.Evaluator) error {
		e.Eval(t.Context(), rules.At(firstStep))
		return e.States[0].Err
	}
	// countedSeries answers the expression 1000 with that many series, which count as about 113 bytes each. The quota
	// thus has room for one such result, but not for two.
	large := parseRules(t, "{record: r, expr: 1000}")
	a, b := rules.NewEvaluator(large, env), rules.NewEvaluator(large, env)
	require.NoError(t, eval(a))
	require.NoError(t, eval(a))
	require.ErrorContains(t, eval(b), tooLarge)

	a.Update(parseRules(t, "{record: other, expr: 1}"))
	require.ErrorContains(t, eval(b), tooLarge, "the old series have not ended yet")
	require.NoError(t, eval(a))
	require.NoError(t, eval(b))
	b.Close()
	require.NoError(t, eval(rules.NewEvaluator(large, env)))

	// The rule's own labels count too: 100 series of over 2,000 bytes exceed the quota. A built-in rule is exempt.
	wide := parseRules(t, "{record: r, expr: 100, labels: {l: "+strings.Repeat("x", 2000)+"}}")
	require.ErrorContains(t, eval(rules.NewEvaluator(wide, env)), tooLarge)
	wide.Rules[0].BuiltIn = true
	require.NoError(t, eval(rules.NewEvaluator(wide, env)))
}

func TestReplaysLimitWhatTheyRetain(t *testing.T) {
	// The expression churn has a new series of 10 kB at each step.
	query := func(ctx context.Context, q rules.Query) (promql.Matrix, error) {
		if q.Expr != "churn" {
			return countedSeries(ctx, q)
		}
		ls := labels.FromStrings("l", fmt.Sprintf("%10000d", q.Steps.Start))
		return promql.Matrix{{Metric: ls, Floats: []promql.FPoint{{T: q.Steps.Start}}}}, nil
	}
	// Each replay has 700 steps and may retain 1 MiB. The labels of 4000 series take about 450 kB, so three such
	// results do not fit. A sample takes 16 bytes, so 100 series fit for an hour of lookback, but not for all steps
	// (1.12 MB). The labels of appended series count until the end, which for churn makes 7 MB.
	const stepByStep = "{record: n, expr: n}, " // A rule that reads itself limits windows to one step.
	for _, c := range []struct {
		name, list               string
		appends, builtIn, passes bool
	}{
		{name: "one large result", list: "{record: r, expr: 4000}", passes: true},
		{name: "three large results", list: "{record: r, expr: 4000}, {record: s, expr: 4000}, {record: t, expr: 4000}"},
		{name: "recent results are read", list: stepByStep + "{record: r, expr: 100}, {alert: A, expr: r}", passes: true},
		{name: "old results are read", list: stepByStep + "{record: r, expr: 100}, {alert: A, expr: r offset 30d}"},
		// Only r is built in. Its results still count, because they are retained for the tenant's alert.
		{name: "tenant reads built-in rule", list: "{record: r, expr: 100}, {alert: A, expr: r offset 30d}", builtIn: true},
		// For Append, a whole window is retained. The second one has the 684 steps after firstWindowSteps, which for
		// 1000 series is 11 MB. Only a built-in rule is exempt.
		{name: "built-in rule is appended", list: "{record: r, expr: 1000}", builtIn: true, appends: true, passes: true},
		{name: "large window is appended", list: "{record: r, expr: 1000}", appends: true},
		{name: "small windows are appended", list: stepByStep + "{record: r, expr: 100}", appends: true, passes: true},
		{name: "churn is discarded", list: stepByStep + "{record: r, expr: churn}", passes: true},
		{name: "churn is appended", list: stepByStep + "{record: r, expr: churn}", appends: true},
	} {
		t.Run(c.name, func(t *testing.T) {
			g := parseRules(t, c.list)
			g.Rules[0].BuiltIn = c.builtIn
			replay := rules.Replay{
				Groups: []*rules.Group{g}, MinTime: 60_000, MaxTime: 700 * 60_000, Query: query, MaxBytes: 1 << 20,
				OnError: func(*rules.Rule, rules.Steps, error) error { return nil },
			}
			if c.appends {
				replay.Append = func(context.Context, promql.Matrix) error { return nil }
			}
			_, err := replay.Run(t.Context())
			if c.passes {
				require.NoError(t, err)
			} else {
				require.ErrorContains(t, err, tooLarge)
			}
		})
	}
}
