package querier_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/tsdb/tsdbutil"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/tenant"
)

// orderData returns constant series whose order by value is neither that of their labels nor its reverse.
func orderData() (data []oracleSeries) {
	add := func(name string, gpu int, p point) {
		s := oracleSeries{labels: labels.FromStrings(
			"__name__", name, "gpu", fmt.Sprint(gpu), "k", fmt.Sprint(gpu%3), "node", fmt.Sprint(gpu),
		)}
		for at := base; at < oracleEnd; at += hour {
			s.samples = append(s.samples, sample{at: at, point: p, backfilled: at/hour%2 == 0})
		}
		data = append(data, s)
	}
	for gpu, v := range []float64{2, 5, 6, 3, 1, 4} {
		add("h", gpu, point{h: tsdbutil.GenerateTestHistogram(int64(v))})
		add("x", gpu, point{v: v})
		add("y", gpu, point{v: 1})
	}
	return data
}

// These expressions leave Prometheus no choice, so the responses must be equal, including their order.
// X, Y and H stand for the metrics of orderData; see overDays. All values of Y are equal, so only order breaks its
// ties.
func TestResultOrder(t *testing.T) {
	t.Parallel()
	data := orderData()
	// The oracle is Prometheus' engine. Each layout stores the data in another way, and has a querier for each mode.
	m := newOracleMatrix(t, data, data)
	rng := rand.New(rand.NewPCG(testSeed(t), 0))
	// Here, order comes from the operands: `or` returns its left one first. Most cases put the greater labels on
	// the left, so that sorting by labels would fail. The loop below passes a sorted vector through other operators.
	texts := []string{
		`X{gpu="3"} or vector(0)`, `Y{gpu="4"} or X{gpu="1"} or Y{gpu="0"}`, `Y{gpu="4"} or (Y{gpu="2"} or X{gpu="1"})`,
		`H{gpu="3"} or vector(0)`, `histogram_fraction(0, 2, H{gpu="3"} or H{gpu="1"})`,
		`sum by (k) (H{gpu="2"} or H{gpu="1"})`, `sum by (k) (Y{gpu="2"}) or sum by (k) (Y{gpu="1"})`,
		`sum by (k) (Y{gpu="2"} or Y{gpu="1"})`, `sort(Y{gpu="2"} or Y{gpu="1"})`,
		`topk(1, Y{gpu="2"} or Y{gpu="1"})`, `bottomk(1, Y{gpu="2"} or vector(1))`, `limitk(1, Y{gpu="2"} or Y{gpu="1"})`,
		`topk(2, Y{gpu="2"} or Y{gpu="1"} or X{gpu="5"})`, `topk(1, max by (k) (Y{gpu="2"} or Y{gpu="1"}))`,
		`X{gpu="2"} + fill (0) X{gpu="1"}`,
	}
	for _, sorted := range []string{
		`sort(X{})`, `sort_desc(X{})`, `sort_by_label_desc(X{}, "k")`, `topk(4, X{})`, `bottomk(4, X{})`,
	} {
		for _, format := range []string{
			`%s`, `-ceil(%s)`, `%s > 1`, `10 / %s`, `%s * Y{}`, `%s > bool on (gpu) Y{}`, `Y{} * on (gpu) group_right %s`,
			`%s and Y{}`, `%s unless Y{gpu="2"}`, `%s or vector(0)`, `Y{gpu="4"} or %s`,
			`label_replace(%s, "a", "$1", "k", "(.*)")`, `max by (k) (%s)`, `count without (gpu, node) (%s)`,
			`quantile by (k) (0.5, %s)`, `topk by (k) (1, %s)`, `topk(3, 0 * %s)`, `limitk(3, %s)`, `limit_ratio(1, %s)`,
			`sum by (k) (%s) / sum by (k) (Y{})`, `last_over_time((%s)[1h:1h])`,
		} {
			texts = append(texts, fmt.Sprintf(format, sorted))
		}
	}
	for _, text := range texts {
		q := oracleQuery{text: overDays(text), start: lastMidnight}
		want := m.oracle.execute(t, q, inputOrder)
		require.True(t, want.hasResult(), "%s: %s", q, want.Error)
		for _, layout := range m.layouts {
			for _, mode := range subset(rng, []string{"default", "parts", "split"}, 3) {
				assert.Empty(t, diffResponses(want, layout.queriers[mode].execute(q)), "%s, %s: %s", layout.name, mode, q)
			}
		}
	}
	compacted := m.layouts[len(m.layouts)-1]
	// Check that queries really were split. With -short, each has run in only one of the three modes.
	require.Greater(t, splitMember{server: compacted.queriers["split"]}.pieces("remote"), len(texts)/size(3, 1))

	// In a range query, the left operand wins at every step, however the query is cut.
	q := oracleQuery{overDays(`topk(1, Y{gpu="2"} or Y{gpu="1"})`), lastMidnight - 5*hour, lastMidnight, time.Hour}
	want := m.oracle.execute(t, oracleQuery{overDays(`Y{gpu="2"}`), q.start, q.end, q.step}, inputOrder)
	for mode, s := range compacted.queriers {
		assert.Empty(t, diffResponses(want, s.execute(q)), mode)
	}
}

// overDays replaces selectors such as X{} with ones that read enough to be split.
func overDays(text string) string {
	return strings.NewReplacer("X{", "last_over_time(x{", "Y{", "last_over_time(y{", "H{", "last_over_time(h{",
		"}", "}[2d])").Replace(text)
}

func TestTemplateQueriesKeepTheirOrder(t *testing.T) {
	s := newHeadServer(t, orderData())
	// x is 2, 5, 6, 3, 1, 4 in the order of its labels. k groups those into {2, 3}, {5, 1} and {6, 4}.
	for expr, want := range map[string]string{
		`topk(3, x) > 0`: "6 5 4", `(bottomk(2, x))`: "1 2", `max by (k) (sort_desc(x))`: "6 5 3",
		`x == 3 or vector(0)`: "3 0", `x`: "2 5 6 3 1 4", `1 + 1`: "2", `x[1h]`: "not an instant vector",
	} {
		content := `groups: [{name: g, rules: [{alert: A, expr: vector(1), annotations: {a: '` +
			`{{ range query "` + expr + `" }}{{ value . }} {{ end }}'}}]}]`
		groups, err := rules.Parse("f.yml", []byte(content), rules.Defaults{Interval: time.Minute})
		require.NoError(t, err)
		e := rules.NewEvaluator(groups[0], rules.Env{
			Live: true, Query: s.Querier.Evaluate,
			Append: func(context.Context, *rules.Rule, promql.Matrix) error { return nil },
		})
		e.Eval(tenant.NewContext(t.Context(), testTenant), rules.At(lastMidnight))
		require.Len(t, e.States[0].Alerts, 1, expr)
		for _, a := range e.States[0].Alerts {
			assert.Contains(t, a.Annotations.Get("a"), want, expr)
		}
	}
}
