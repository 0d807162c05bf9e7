package rules_test

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
)

func TestParseErrorsNameFileAndLine(t *testing.T) {
	const head = "groups:\n- name: g\n  rules:\n  - record: ok\n    expr: up\n"
	for _, c := range []struct{ name, content, want string }{
		{"expression", head + "  - alert: A\n    expr: sum(\n", `7:11: group "g", rule 2, "A": could not parse`},
		{"unknown field", head + "  - alert: A\n    exprr: up\n", "line 7: field exprr not found"},
		{
			"field of an alert",
			head + "  - record: r\n    expr: up\n    for: 1m\n",
			`6:13: group "g", rule 2, "r": invalid field 'for'`,
		},
		{"duration", head + "  - alert: A\n    expr: up\n    for: soon\n", `6:5: not a valid duration string: "soon"`},
		{
			"template",
			head + "  - alert: A\n    expr: up\n    labels: {a: '{{'}\n",
			`6:5: group "g", rule 2, "A": label "a"`,
		},
		{"range vector", head + "  - alert: A\n    expr: up[5m]\n", `7:11: group "g": rule "A": expression must`},
		{"repeated group", head + "- name: g\n", `6:3: groupname: "g" is repeated`},
		{"short interval", head + "- name: h\n  interval: 5ms\n", `7:13: group "h": interval must be at least 1s`},
		{"invalid YAML", head + "\t- x", "yaml: line "},
		{"two documents", head + "---\n" + head, "multiple YAML documents"},
	} {
		t.Run(c.name, func(t *testing.T) {
			_, err := rules.Parse("gpu.yml", []byte(c.content), rules.Defaults{Interval: time.Minute})
			if assert.ErrorContains(t, err, c.want, c.content) {
				assert.ErrorContains(t, err, "gpu.yml: ")
				assert.Equal(t, series.Invalid, series.KindOf(err))
			}
		})
	}
}

// bench evaluates a group step by step. Each expression returns one series for each of its values.
type bench struct {
	*rules.Evaluator
	t      *testing.T
	step   int64
	values map[string][]float64
	errs   map[string]error
}

func newBench(t *testing.T, group string) *bench {
	b := &bench{t: t, step: firstStep, values: map[string][]float64{}, errs: map[string]error{}}
	b.Evaluator = rules.NewEvaluator(b.parse(group), rules.Env{
		Live: true, Hold: 2 * time.Minute, Append: func(context.Context, *rules.Rule, promql.Matrix) error { return nil },
		Query: func(_ context.Context, q rules.Query) (m promql.Matrix, _ error) {
			for i, v := range b.values[q.Expr] {
				m = append(m, promql.Series{
					Metric: labels.FromStrings("gpu", string(rune('0'+i))), Floats: []promql.FPoint{{T: q.Steps.Start, F: v}},
				})
			}
			return m, b.errs[q.Expr]
		},
	})
	return b
}

func (b *bench) parse(group string) *rules.Group {
	content := []byte("groups: [{name: g, " + group + "}]")
	groups, err := rules.Parse("f.yml", content, rules.Defaults{Interval: time.Minute})
	require.NoError(b.t, err)
	return groups[0]
}

// next evaluates n steps, and returns the name and state of each alert.
func (b *bench) next(n int) (states []string) {
	for range n {
		b.step += stepMs
		b.Eval(b.t.Context(), rules.Steps{Start: b.step, End: b.step, Interval: stepMs})
	}
	for _, s := range b.States {
		for _, a := range s.Alerts {
			states = append(states, s.Rule.Name+" "+a.State())
		}
	}
	slices.Sort(states)
	return states
}

func TestFailuresKeepAlerts(t *testing.T) {
	unavailable := series.Errorf(series.Unavailable, "no quorum")
	for _, c := range []struct {
		name      string
		breakRule func(*bench)
	}{
		// Three alerts exceed the group's limit of 2.
		{"limit", func(b *bench) { b.values["r"] = []float64{1, 1, 1} }},
		// A's own query succeeds and is empty, but the rule that records its input has failed.
		{"input", func(b *bench) {
			b.values["r"] = nil
			b.errs["x"] = unavailable
		}},
		{"label template", func(b *bench) { b.errs["y"] = unavailable }},
	} {
		t.Run(c.name, func(t *testing.T) {
			b := newBench(t, `limit: 2, rules: [{record: r, expr: x},
				{alert: A, expr: r, labels: {n: '{{ query "y" | len }}'}}]`)
			b.values["r"] = []float64{1}
			require.Equal(t, []string{"A firing"}, b.next(1))
			c.breakRule(b)
			require.Equal(t, []string{"A firing"}, b.next(20))
			require.Error(t, b.States[1].Err)
		})
	}
}

func TestAlertsAreHeldAfterLongPause(t *testing.T) {
	b := newBench(t, "rules: [{alert: A, expr: x}, {alert: B, expr: y}]")
	b.values["x"] = []float64{1}
	b.values["y"] = []float64{1}
	b.next(1)
	b.errs["x"] = series.Errorf(series.Unavailable, "timeout")
	b.next(10)
	clear(b.values)
	require.Equal(t, []string{"A firing", "B inactive"}, b.next(1), "a failing rule must not hold the others")
	// A has not advanced for over 3 minutes, which is a long pause. Although x is now empty, it keeps its alert for the
	// bench's Hold of 2 minutes, which is two steps.
	clear(b.errs)
	require.Equal(t, []string{"A firing", "B inactive"}, b.next(2))
	require.Equal(t, []string{"A inactive", "B inactive"}, b.next(1))
}

func TestUpdateKeepsOnlyTheStateOfRemainingAlerts(t *testing.T) {
	b := newBench(t, "rules: [{alert: A, expr: x}, {alert: B, expr: x}]")
	b.values["x"] = []float64{1}
	b.next(1)
	// A keeps firing in spite of its new "for". B becomes a recording rule, and loses its alert.
	b.Update(b.parse("rules: [{record: B, expr: x}, {alert: A, expr: x, for: 1h}]"))
	require.Equal(t, []string{"A firing"}, b.next(1))
}
