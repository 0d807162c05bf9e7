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

// promqlsmith gives the parser a function of old Prometheus that the engine does not have.
func init() { delete(parser.Functions, "holt_winters") }

// question is an expression, and the times at which it is evaluated, in Unix ms.
type question struct {
	text       string
	start, end int64
	step       time.Duration // 0: at start only
}

func (q question) String() string {
	if q.step == 0 {
		return fmt.Sprintf("%s\nat %s", q.text, stamp(q.start))
	}
	return fmt.Sprintf("%s\nfrom %s to %s each %s", q.text, stamp(q.start), stamp(q.end), q.step)
}

func stamp(at int64) string { return time.UnixMilli(at).UTC().Format("2006-01-02T15:04:05.000Z") }

// asker draws questions.
type asker struct{ rnd *rand.Rand }

func pick[T any](rnd *rand.Rand, all ...T) T { return all[rnd.IntN(len(all))] }

// at chooses when an expression is evaluated.
func (a asker) at(text string) question {
	q := question{text: text, start: base - hour + a.rnd.Int64N(oracleEnd-base+2*hour)}
	expr, err := corpusParser().ParseExpr(text)
	if err != nil || expr.Type() == parser.ValueTypeMatrix || expr.Type() == parser.ValueTypeString {
		return q // only instant queries take these
	}
	if a.rnd.IntN(4) == 0 {
		return q
	}
	q.step = pick(a.rnd, time.Second, 15*time.Second, time.Minute, 61*time.Second, 5*time.Minute, time.Hour,
		90*time.Minute+7*time.Millisecond, 24*time.Hour)
	if a.rnd.IntN(2) == 0 {
		q.start -= q.start % q.step.Milliseconds() // as Grafana does
	}
	q.end = min(q.start+a.rnd.Int64N(40*q.step.Milliseconds()), max(q.start, oracleEnd+hour))
	return q
}

// In these, V stands for an instant vector, M for a range of it, and G for by, without, or nothing.

// calls returns a call of each function of PromQL, and of topk and its kin. These are not asked of functions: the
// engine has the results of most in another order each time, and which of equal ones come first is chance.
func calls(t testing.TB) []string {
	t.Helper()
	all := []string{
		`clamp(V, 10, 50)`, `clamp_max(V, 50)`, `clamp_min(V, 50)`, `round(V, 0.25)`,
		`histogram_fraction(0, 2, V)`, `histogram_quantile(0.9, V)`, `histogram_quantiles(V, "q", 0.5, 0.9)`,
		`label_replace(V, "gpu", "gpu-$1", "gpu", "(.*)")`, `label_join(V, "where", "/", "cluster", "gpu")`,
		`info(V)`, `info(V, {version=~".+"})`, `sort_by_label(V, "gpu")`, `sort_by_label_desc(V, "gpu", "cluster")`,
		`quantile_over_time(0.9, M)`, `predict_linear(M, 3600)`, `double_exponential_smoothing(M, 0.5, 0.3)`,
		`integral(M, 1)`, `vector(scalar(V))`, `V * pi()`, `V + max_of(2, 3) - min_of(1, 2)`, `V - time()`,
		`V + start() - end() + range() - step()`,
		`topk G (2, V)`, `bottomk G (1, V)`, `limitk G (2, V)`, `count_values G ("value", V)`,
	}
	listed := strings.Join(all, " ")
	for _, name := range slices.Sorted(maps.Keys(parser.Functions)) {
		f := parser.Functions[name]
		switch {
		case strings.Contains(listed, name+"("):
		case len(f.ArgTypes) == 1 && f.ArgTypes[0] == parser.ValueTypeVector:
			all = append(all, name+"(V)")
		case len(f.ArgTypes) == 1 && f.ArgTypes[0] == parser.ValueTypeMatrix:
			all = append(all, name+"(M)")
		default:
			t.Errorf("calls lacks the function %s", name)
		}
	}
	return all
}

func aggregations() []string {
	return []string{
		`sum G (V)`, `avg G (V)`, `min G (V)`, `max G (V)`, `count G (V)`, `group G (V)`,
		`stddev G (V)`, `stdvar G (V)`, `quantile G (0.9, V)`, `limit_ratio G (0.5, V)`,
	}
}

// inSubqueries returns what is put into random subqueries.
func inSubqueries() []string {
	return append(aggregations(), `rate(M)`, `max_over_time(M)`, `sum G (increase(M))`, `max_over_time((V)[20m:3m] offset 7m)`,
		`sum_over_time((sum G (V))[1h:17m] @ end())`, `V - V`, `V > 10`, `V == bool 3`, `40 < V`)
}

func groupings() []string { return []string{"", "by (cluster)", "without (gpu, le)"} }

// window returns a range: short ones, those of panels, and those with midnights in them.
func (a asker) window() time.Duration {
	return pick(a.rnd, 15*time.Second, time.Minute, 90*time.Second, 5*time.Minute, 17*time.Minute, time.Hour,
		time.Hour+15*time.Second, 6*time.Hour, 24*time.Hour, 60*time.Hour)
}

// of fills a template with an expression, or with a selector.
func (a asker) of(template, inner string) string {
	moment := func() string {
		return pick(a.rnd, "", "", "", "", "", "", " offset 1h", " offset -7m", " @ start()", " @ end()",
			" @ end() offset 3h", fmt.Sprintf(" @ %d", lastMidnight/second))
	}
	steps := pick(a.rnd, "20m:4m", "1h:", "6h:1h", "3m:50s", "26h:17m")
	ranged := fmt.Sprintf("(%s)[%s]%s", inner, steps, moment())
	if inner == "" {
		selector := pick(a.rnd, "util", "power_watts", "drift", "energy_total", "bytes_total", "busy_seconds",
			"latency_bucket", "odd", "constant", "exact", "once", "served_total", "nosuch",
			"native_int", "native_float", "native_turned", "native_gauge", "native_custom",
			`util{gpu="1"}`, `power_watts{cluster=~"a|c"}`, `{__name__=~"util|power_watts",gpu="0"}`)
		inner, ranged = selector+moment(), fmt.Sprintf("%s[%s]%s", selector, model.Duration(a.window()), moment())
		if a.rnd.IntN(3) == 0 {
			inside := pick(a.rnd, "%s", "(%s > 40)", "(7 >= bool %s)", "rate(%s[5m])", "(last_over_time(%s[1h]) != 0)")
			ranged = fmt.Sprintf(inside+"[%s]%s", selector, steps, moment())
		}
	}
	return strings.NewReplacer("V", inner, "M", ranged, "G", pick(a.rnd, groupings()...)).Replace(template)
}

// table returns the questions that are always asked: each function alone and in an aggregation, each aggregation alone
// and in a function, and testdata/oracle.txt.
func (a asker) table(t testing.TB) (all []question) {
	t.Helper()
	functions := calls(t)
	for _, function := range functions {
		all = append(all, a.at(a.of(function, "")), a.at(a.of(function, "")))
		all = append(all, a.at(a.of(pick(a.rnd, aggregations()...), a.of(function, ""))))
	}
	for _, aggregation := range aggregations() {
		for _, grouping := range groupings() {
			aggregation := strings.Replace(aggregation, "G", grouping, 1)
			all = append(all, a.at(a.of(aggregation, "")), a.at(a.of(pick(a.rnd, functions...), a.of(aggregation, ""))))
		}
	}
	expressions, err := os.ReadFile("testdata/oracle.txt")
	if err != nil {
		t.Fatal(err)
	}
	for line := range strings.Lines(string(expressions)) {
		if line = strings.TrimSpace(line); line != "" && line[0] != '#' {
			all = append(all, a.at(line))
		}
	}
	return all
}

// random returns n questions with expressions of any shape. promqlsmith gets no labels: it would take them from a map,
// and a seed would not give the same expressions again. So labels are put in afterwards, as are longer ranges.
func (a asker) random(data []stored, n int) (all []question) {
	var metrics []labels.Labels
	for _, s := range data {
		metrics = append(metrics, labels.FromStrings("__name__", s.labels.Get("__name__")))
	}
	smith := promqlsmith.New(oldrand.New(oldrand.NewSource(a.rnd.Int64())), metrics,
		promqlsmith.WithEnableOffset(true), promqlsmith.WithEnableAtModifier(true), promqlsmith.WithMaxDepth(4),
		promqlsmith.WithAtModifierMaxTimestamp(oracleEnd), // by default the clock, which no seed repeats
		// Not quantile: the engine lets an @ in its parameter move with the steps, to times that it has not asked the
		// storage for. Not topk and its kin: see calls.
		promqlsmith.WithEnabledAggrs([]parser.ItemType{parser.SUM, parser.AVG, parser.MIN, parser.MAX, parser.COUNT,
			parser.GROUP, parser.STDDEV, parser.STDVAR, parser.COUNT_VALUES}))
	for range n {
		expr := smith.WalkInstantQuery()
		parser.Inspect(expr, func(node parser.Node, _ []parser.Node) error {
			switch n := node.(type) {
			case *parser.AggregateExpr:
				n.Grouping = pick(a.rnd, nil, []string{"cluster"}, []string{"gpu", "le"})
			case *parser.MatrixSelector:
				n.Range = a.window()
			case *parser.SubqueryExpr:
				n.Step = pick(a.rnd, 0, 50*time.Second, 5*time.Minute, 17*time.Minute, time.Hour)
				// Where offset and range are less than the step, the engine may look for an @ in it at other times than it
				// has asked the storage for.
				n.Range = a.window() + n.Step + 5*time.Minute
				if n.Timestamp != nil {
					*n.Timestamp = base + *n.Timestamp%(oracleEnd-base)
				}
				inner, err := corpusParser().ParseExpr(a.of(pick(a.rnd, inSubqueries()...), ""))
				if err == nil && a.rnd.IntN(3) > 0 {
					n.Expr = inner
				}
			case *parser.VectorSelector:
				if n.Timestamp != nil {
					*n.Timestamp = base + *n.Timestamp%(oracleEnd-base)
				}
				if n.Timestamp != nil || n.StartOrEnd != 0 {
					n.OriginalOffset = 0 // timestamp() forgets it, and looks at times that it has not asked for
				}
				if a.rnd.IntN(3) == 0 {
					n.LabelMatchers = append(n.LabelMatchers, labels.MustNewMatcher(labels.MatchNotEqual, "gpu", "1"))
				}
			}
			return nil
		})
		all = append(all, a.at(expr.String()))
	}
	return all
}
