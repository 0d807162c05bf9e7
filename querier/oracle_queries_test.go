package querier_test

import (
	"fmt"
	"maps"
	oldrand "math/rand"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cortexproject/promqlsmith"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"
)

// Remove a function that promqlsmith registers, although the engine no longer has it.
func init() { delete(parser.Functions, "holt_winters") }

// oracleQuery is an expression and its evaluation times in Unix ms.
type oracleQuery struct {
	text       string
	start, end int64
	step       time.Duration // 0 for an instant query at start
}

func (q oracleQuery) String() string {
	if q.step == 0 {
		return fmt.Sprintf("%s\nat %s", q.text, formatTime(q.start))
	}
	return fmt.Sprintf("%s\nfrom %s to %s step %s", q.text, formatTime(q.start), formatTime(q.end), q.step)
}

func formatTime(at int64) string { return time.UnixMilli(at).UTC().Format("2006-01-02T15:04:05.000Z") }

// queryGenerator generates random queries.
type queryGenerator struct{ rng *rand.Rand }

func pick[T any](rng *rand.Rand, choices ...T) T { return choices[rng.IntN(len(choices))] }

// withTimes picks random evaluation times for an expression.
func (g queryGenerator) withTimes(text string) oracleQuery {
	q := oracleQuery{text: text, start: base - hour + g.rng.Int64N(oracleEnd-base+2*hour)}
	expr, err := corpusParser().ParseExpr(text)
	if err != nil || expr.Type() == parser.ValueTypeMatrix || expr.Type() == parser.ValueTypeString {
		return q // valid only as an instant query
	}
	if g.rng.IntN(4) == 0 {
		return q
	}
	q.step = pick(g.rng, time.Second, 15*time.Second, time.Minute, 61*time.Second, 5*time.Minute, time.Hour,
		90*time.Minute+7*time.Millisecond, 24*time.Hour)
	if g.rng.IntN(2) == 0 {
		q.start -= q.start % q.step.Milliseconds() // as Grafana does
	}
	q.end = min(q.start+g.rng.Int64N(40*q.step.Milliseconds()), max(q.start, oracleEnd+hour))
	return q
}

// In query templates, V stands for an instant vector, M for a range vector, and G for an optional grouping clause.

// callTemplates returns a template for every PromQL function and for topk and similar aggregations.
func callTemplates(t testing.TB) []string {
	t.Helper()
	templates := []string{
		`clamp(V, 10, 50)`, `clamp_max(V, 50)`, `clamp_min(V, 50)`, `round(V, 0.25)`,
		`histogram_fraction(0, 2, V)`, `histogram_quantile(0.9, V)`, `histogram_quantiles(V, "q", 0.5, 0.9)`,
		`label_replace(V, "gpu", "gpu-$1", "gpu", "(.*)")`, `label_join(V, "where", "/", "cluster", "gpu")`,
		`info(V)`, `info(V, {version=~".+"})`, `sort_by_label(V, "gpu")`, `sort_by_label_desc(V, "gpu", "cluster")`,
		`quantile_over_time(0.9, M)`, `predict_linear(M, 3600)`, `double_exponential_smoothing(M, 0.5, 0.3)`,
		`quantile_over_time(time() % 7 / 6, M)`, `quantile_over_time(scalar(count(util)) / 100, M)`,
		`predict_linear(M, time() % 3600)`, `double_exponential_smoothing(M, 0.5, 0.1 + time() % 7 / 10)`,
		`integral(M, 1)`, `vector(scalar(V))`, `V * pi()`, `V + max_of(2, 3) - min_of(1, 2)`, `V - time()`,
		`V + start() - end() + range() - step()`,
		`topk G (2, V)`, `bottomk G (1, V)`, `limitk G (2, V)`, `count_values G ("value", V)`,
	}
	listed := strings.Join(templates, " ")
	for _, name := range slices.Sorted(maps.Keys(parser.Functions)) {
		f := parser.Functions[name]
		switch {
		case strings.Contains(listed, name+"("):
		case len(f.ArgTypes) == 1 && f.ArgTypes[0] == parser.ValueTypeVector:
			templates = append(templates, name+"(V)")
		case len(f.ArgTypes) == 1 && f.ArgTypes[0] == parser.ValueTypeMatrix:
			templates = append(templates, name+"(M)")
		default:
			t.Errorf("no template for function %s", name)
		}
	}
	return templates
}

func aggregations() []string {
	return []string{
		`sum G (V)`, `avg G (V)`, `min G (V)`, `max G (V)`, `count G (V)`, `group G (V)`,
		`stddev G (V)`, `stdvar G (V)`, `quantile G (0.9, V)`, `limit_ratio G (0.5, V)`,
	}
}

// subqueryTemplates returns templates for the inner expressions of random subqueries.
func subqueryTemplates() []string {
	return append(aggregations(), `rate(M)`, `max_over_time(M)`, `sum G (increase(M))`,
		`max_over_time((V)[20m:3m] offset 7m)`, `sum_over_time((sum G (V))[1h:17m] @ end())`,
		`V - V`, `V > 10`, `V == bool 3`, `40 < V`)
}

func groupings() []string { return []string{"", "by (cluster)", "without (gpu, le)"} }

// randomRange returns a selector range, from one scrape interval to several days.
func (g queryGenerator) randomRange() time.Duration {
	return pick(g.rng, 15*time.Second, time.Minute, 90*time.Second, 5*time.Minute, 17*time.Minute, time.Hour,
		time.Hour+15*time.Second, 6*time.Hour, 24*time.Hour, 60*time.Hour)
}

// expand fills in a template with the inner expression, or with a random selector if inner is empty.
func (g queryGenerator) expand(template, inner string) string {
	modifier := func() string {
		return pick(g.rng, "", "", "", "", "", "", " offset 1h", " offset -7m", " @ start()", " @ end()",
			" @ end() offset 3h", fmt.Sprintf(" @ %d", lastMidnight/second))
	}
	steps := pick(g.rng, "20m:4m", "1h:", "6h:1h", "3m:50s", "26h:17m")
	ranged := fmt.Sprintf("(%s)[%s]%s", inner, steps, modifier())
	if inner == "" {
		selector := pick(g.rng, "util", "power_watts", "drift", "energy_total", "bytes_total", "busy_seconds",
			"latency_bucket", "odd", "constant", "exact", "once", "served_total", "nosuch",
			"native_int", "native_float", "native_turned", "native_gauge", "native_custom",
			`util{gpu="1"}`, `power_watts{cluster=~"a|c"}`, `{__name__=~"util|power_watts",gpu="0"}`)
		inner = selector + modifier()
		ranged = fmt.Sprintf("%s[%s]%s", selector, model.Duration(g.randomRange()), modifier())
		if g.rng.IntN(3) == 0 {
			inside := pick(g.rng, "%s", "(%s > 40)", "(7 >= bool %s)", "rate(%s[5m])", "(last_over_time(%s[1h]) != 0)")
			ranged = fmt.Sprintf(inside+"[%s]%s", selector, steps, modifier())
		}
	}
	return strings.NewReplacer("V", inner, "M", ranged, "G", pick(g.rng, groupings()...)).Replace(template)
}

// functionQueries returns each function alone and inside an aggregation, and each aggregation alone and inside a
// function.
func (g queryGenerator) functionQueries(t testing.TB) (queries []oracleQuery) {
	t.Helper()
	functions := callTemplates(t)
	for _, function := range functions {
		queries = append(queries, g.withTimes(g.expand(function, "")), g.withTimes(g.expand(function, "")))
		queries = append(queries, g.withTimes(g.expand(pick(g.rng, aggregations()...), g.expand(function, ""))))
	}
	for _, aggregation := range aggregations() {
		for _, grouping := range groupings() {
			aggregation := strings.Replace(aggregation, "G", grouping, 1)
			queries = append(queries, g.withTimes(g.expand(aggregation, "")),
				g.withTimes(g.expand(pick(g.rng, functions...), g.expand(aggregation, ""))))
		}
	}
	return queries
}

// listedQueries returns the expressions in testdata/oracle.txt.
func (g queryGenerator) listedQueries(t testing.TB) (queries []oracleQuery) {
	t.Helper()
	expressions, err := os.ReadFile("testdata/oracle.txt")
	if err != nil {
		t.Fatal(err)
	}
	for line := range strings.Lines(string(expressions)) {
		line = strings.TrimSpace(line)
		if line != "" && line[0] != '#' {
			queries = append(queries, g.withTimes(line))
		}
	}
	return queries
}

// randomQueries returns n arbitrary expressions. promqlsmith is given only metric names, because it picks labels in map
// order, which a seed cannot reproduce. Labels and longer ranges are added afterward.
func (g queryGenerator) randomQueries(data []oracleSeries, n int) (queries []oracleQuery) {
	var metrics []labels.Labels
	for _, s := range data {
		metrics = append(metrics, labels.FromStrings("__name__", s.labels.Get("__name__")))
	}
	smith := promqlsmith.New(oldrand.New(oldrand.NewSource(g.rng.Int64())), metrics,
		promqlsmith.WithEnableOffset(true), promqlsmith.WithEnableAtModifier(true), promqlsmith.WithMaxDepth(4),
		promqlsmith.WithAtModifierMaxTimestamp(oracleEnd), // the default is the current time, which is not reproducible
		// Exclude quantile, because the engine shifts an @ modifier in its parameter with each step, beyond the range
		// it selected. The same goes for topk and similar aggregations.
		promqlsmith.WithEnabledAggrs([]parser.ItemType{parser.SUM, parser.AVG, parser.MIN, parser.MAX, parser.COUNT,
			parser.GROUP, parser.STDDEV, parser.STDVAR, parser.COUNT_VALUES}))
	for range n {
		expr := smith.WalkInstantQuery()
		parser.Inspect(expr, func(node parser.Node, _ []parser.Node) error {
			switch n := node.(type) {
			case *parser.AggregateExpr:
				n.Grouping = pick(g.rng, nil, []string{"cluster"}, []string{"gpu", "le"})
			case *parser.MatrixSelector:
				n.Range = g.randomRange()
			case *parser.SubqueryExpr:
				n.Step = pick(g.rng, 0, 50*time.Second, 5*time.Minute, 17*time.Minute, time.Hour)
				// If offset and range are smaller than the step, the engine may evaluate an inner @ modifier outside
				// the range it selected.
				n.Range = g.randomRange() + n.Step + 5*time.Minute
				if n.Timestamp != nil {
					// promqlsmith picks times far outside the data, so fold them into its range.
					*n.Timestamp = base + *n.Timestamp%(oracleEnd-base)
				}
				inner, err := corpusParser().ParseExpr(g.expand(pick(g.rng, subqueryTemplates()...), ""))
				if err == nil && g.rng.IntN(3) > 0 {
					n.Expr = inner
				}
			case *parser.VectorSelector:
				if n.Timestamp != nil {
					*n.Timestamp = base + *n.Timestamp%(oracleEnd-base)
				}
				if n.Timestamp != nil || n.StartOrEnd != 0 {
					n.OriginalOffset = 0 // timestamp() ignores the offset and reads outside the selected range
				}
				if g.rng.IntN(3) == 0 {
					n.LabelMatchers = append(n.LabelMatchers, labels.MustNewMatcher(labels.MatchNotEqual, "gpu", "1"))
				}
			}
			return nil
		})
		queries = append(queries, g.withTimes(expr.String()))
	}
	return queries
}
