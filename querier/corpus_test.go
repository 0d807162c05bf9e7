package querier_test

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"math"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/blocks/build/buildtest"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// corpusQuery is one line of testdata/queries.txt.
type corpusQuery struct {
	line        int
	text        string
	instantOnly bool // not valid as a range query
}

func corpus(t testing.TB) []corpusQuery {
	t.Helper()
	content, err := os.ReadFile("testdata/queries.txt")
	if err != nil {
		t.Fatal(err)
	}
	var queries []corpusQuery
	for i, line := range strings.Split(string(content), "\n") {
		if line == "" || strings.HasPrefix(line, "#") {
			continue
		}
		text, instant := strings.CutPrefix(line, "instant ")
		queries = append(queries, corpusQuery{line: i + 1, text: text, instantOnly: instant})
	}
	return queries
}

func corpusParser() parser.Parser {
	return parser.NewParser(parser.Options{EnableExperimentalFunctions: true, EnableBinopFillModifiers: true})
}

// The corpus must use every PromQL function, operator and aggregation.
func TestCorpusCoversPromQL(t *testing.T) {
	missing := map[string]bool{}
	for name := range parser.Functions {
		missing[name] = true
	}
	for _, op := range []string{
		"+", "-", "*", "/", "%", "^", "==", "!=", "<", "<=", ">", ">=", ">/", "</", "atan2", "and", "or", "unless",
		"sum", "avg", "min", "max", "count", "group", "stddev", "stdvar", "quantile", "count_values",
		"topk", "bottomk", "limitk", "limit_ratio",
	} {
		missing[op] = true
	}
	queries := corpus(t)
	for _, q := range queries {
		expr, err := corpusParser().ParseExpr(q.text)
		if err != nil {
			t.Errorf("testdata/queries.txt:%d: %s: %v", q.line, q.text, err)
			continue
		}
		parser.Inspect(expr, func(node parser.Node, _ []parser.Node) error {
			switch n := node.(type) {
			case *parser.Call:
				delete(missing, n.Func.Name)
			case *parser.BinaryExpr:
				delete(missing, n.Op.String())
			case *parser.AggregateExpr:
				delete(missing, n.Op.String())
			}
			return nil
		})
		// In duration expressions, these are not parsed as calls.
		for _, word := range []string{"max_of", "min_of", "step", "range", "start", "end"} {
			if strings.Contains(q.text, word+"(") {
				delete(missing, word)
			}
		}
	}
	if len(missing) > 0 {
		t.Errorf("corpus does not use %v", slices.Sorted(maps.Keys(missing)))
	}
	if len(queries) < 120 {
		t.Errorf("the corpus has %d queries, want at least 120", len(queries))
	}
}

// fleetDuration is how long after base the test fleet has samples.
const fleetDuration = 5 * hour

// splitFleet spreads the fleet's samples over two blocks in the bucket and the head, each overlapping the next.
func splitFleet(t testing.TB, s *server, data []fleetSeries) {
	t.Helper()
	for _, part := range [][2]int64{{0, 2 * hour}, {2*hour - 10*60_000, 4 * hour}} {
		dir := t.TempDir()
		db, err := tsdb.Open(dir, slog.New(slog.DiscardHandler), nil, queriertest.TSDBOptions(chunkenc.EncXOR2), nil)
		if err != nil {
			t.Fatal(err)
		}
		queriertest.Fill(t, db, func(app storage.AppenderV2) { appendFleet(t, app, data, part[0], part[1]) })
		if err := db.CompactHead(rangeHead(db, base+part[0], base+part[1])); err != nil {
			t.Fatal(err)
		}
		buildtest.Upload(t, s.Bucket, testTenant, db.Blocks()[0].Dir())
		if err := db.Close(); err != nil {
			t.Fatal(err)
		}
	}
	if err := s.Store.Sync(context.Background(), testTenant); err != nil {
		t.Fatal(err)
	}
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
		appendFleet(t, app, data, 4*hour-30*60_000, fleetDuration)
	})
}

// newReference returns an unmodified Prometheus engine and a single TSDB that holds all of data.
func newReference(t testing.TB, data []fleetSeries) (*promql.Engine, *tsdb.DB) {
	t.Helper()
	db := queriertest.OpenDB(t, chunkenc.EncXOR2)
	queriertest.Fill(t, db, func(app storage.AppenderV2) { appendFleet(t, app, data, 0, fleetDuration) })
	return referenceEngine(), db
}

// evaluation holds the time parameters of a query. A zero step makes it an instant query at start.
type evaluation struct {
	name       string
	start, end int64 // relative to base
	step       time.Duration
	// useStartTimestamps lets rate and related functions use start timestamps.
	useStartTimestamps bool
}

var evaluations = []evaluation{
	{name: "overlapping blocks", start: 2*hour - 3*minute},
	{name: "last sample", start: fleetDuration - step, useStartTimestamps: true},
	{name: "full range", start: 10 * minute, end: fleetDuration, step: 7 * time.Minute, useStartTimestamps: true},
	{name: "block and head", start: 4*hour - 40*minute, end: 4*hour + 10*minute, step: 45 * time.Second},
}

func TestCorpusMatchesReference(t *testing.T) {
	data := fleetData()
	s := newServer(t, nil)
	splitFleet(t, s, data)
	reference, db := newReference(t, data)
	ctx := tenant.NewContext(t.Context(), testTenant)
	nonEmpty := 0
	for i, q := range corpus(t) {
		found := false
		// With -short, each query gets only one of the evaluations.
		inTurn := evaluations[i%len(evaluations)]
		for _, e := range size([]evaluation{inTurn}, evaluations) {
			if q.instantOnly && e.step > 0 {
				continue
			}
			want, _ := evalExact(ctx, t, reference, db, q, e)
			got, _ := evalExact(ctx, t, s.Querier.Engine(), s.Querier.Queryable(), q, e)
			found = found || len(want.series) > 0
			diff := diffExact(want, got)
			if diff != "" && dependsOnOrder.MatchString(q.text) {
				// Compare again, allowing for rounding errors.
				diff = diffFlat(evalFlat(ctx, t, reference, db, q, e),
					evalFlat(ctx, t, s.Querier.Engine(), s.Querier.Queryable(), q, e))
			}
			if diff != "" {
				t.Errorf("testdata/queries.txt:%d: %s, %s: %s", q.line, q.text, e.name, diff)
			}
		}
		if found {
			nonEmpty++
		} else {
			t.Logf("testdata/queries.txt:%d: %s is empty in every evaluation", q.line, q.text)
		}
	}
	if nonEmpty < 300 { // Empty results would match trivially.
		t.Errorf("only %d queries have results", nonEmpty)
	}
}

// dependsOnOrder matches the queries whose last bits, or sign of zero, depend on the order of the terms.
var dependsOnOrder = regexp.MustCompile(roundsDifferently.String() + `|std(dev|var)\b|(min|max)\(specials`)

// exactResult is a query result as text, including the bit pattern of every value.
type exactResult struct {
	series      []string
	annotations []string
	err         string
}

// evalExact runs a query and returns its result and its sample statistics.
func evalExact(
	ctx context.Context, t testing.TB, engine promql.QueryEngine, q storage.Queryable, c corpusQuery, e evaluation,
) (o exactResult, samples string) {
	t.Helper()
	query, err := newQuery(ctx, engine, q, c, e)
	if err != nil {
		return exactResult{err: err.Error()}, ""
	}
	defer query.Close()
	result := query.Exec(ctx)
	o.annotations = slices.Sorted(maps.Keys(result.Warnings))
	samples = fmt.Sprintf("%+v", *query.Stats().Samples)
	if result.Err != nil {
		o.err = result.Err.Error()
		return o, samples
	}
	switch v := result.Value.(type) {
	case promql.Vector:
		for _, s := range v {
			o.series = append(o.series, s.Metric.String()+" "+formatSample(s.T, s.F, s.H))
		}
		if !isOrdered(query.Statement().(*parser.EvalStmt).Expr) {
			slices.Sort(o.series) // the engine's order is nondeterministic
		}
	case promql.Matrix:
		for _, s := range v {
			text := strings.Builder{}
			text.WriteString(s.Metric.String())
			for _, p := range s.Floats {
				text.WriteString(" " + formatSample(p.T, p.F, nil))
			}
			for _, p := range s.Histograms {
				text.WriteString(" " + formatSample(p.T, 0, p.H))
			}
			o.series = append(o.series, text.String())
		}
	case promql.Scalar:
		o.series = []string{formatSample(v.T, v.V, nil)}
	case promql.String:
		o.series = []string{v.V}
	default:
		t.Fatalf("unexpected result type %T", v)
	}
	return o, samples
}

func newQuery(
	ctx context.Context, engine promql.QueryEngine, q storage.Queryable, c corpusQuery, e evaluation,
) (promql.Query, error) {
	opts := promql.NewPrometheusQueryOpts(false, 0, &e.useStartTimestamps)
	start := time.UnixMilli(base + e.start)
	if e.step == 0 {
		return engine.NewInstantQuery(ctx, q, opts, c.text, start)
	}
	return engine.NewRangeQuery(ctx, q, opts, c.text, start, time.UnixMilli(base+e.end), e.step)
}

// isOrdered reports whether the order of the expression's result is deterministic.
func isOrdered(expr parser.Expr) bool {
	for {
		switch e := expr.(type) {
		case *parser.StepInvariantExpr:
			expr = e.Expr
		case *parser.ParenExpr:
			expr = e.Expr
		case *parser.Call:
			return strings.HasPrefix(e.Func.Name, "sort")
		case *parser.AggregateExpr:
			return e.Op == parser.TOPK || e.Op == parser.BOTTOMK
		default:
			return false
		}
	}
}

func formatSample(at int64, v float64, h *histogram.FloatHistogram) string {
	if h != nil {
		return fmt.Sprintf("%s schema %d sum %x @%d", h, h.Schema, math.Float64bits(h.Sum), at)
	}
	text := strconv.FormatFloat(v, 'g', -1, 64)
	if math.IsNaN(v) { // The text determines the bits of all other values.
		text += fmt.Sprintf(" (%x)", math.Float64bits(v))
	}
	return text + " @" + strconv.FormatInt(at, 10)
}

func diffExact(want, got exactResult) string {
	switch {
	case want.err != got.err:
		return fmt.Sprintf("got error %q, want %q", got.err, want.err)
	case !slices.Equal(want.annotations, got.annotations):
		return fmt.Sprintf("got annotations %q, want %q", got.annotations, want.annotations)
	case len(want.series) != len(got.series):
		return fmt.Sprintf("got %d series, want %d", len(got.series), len(want.series))
	}
	for i := range want.series {
		if want.series[i] != got.series[i] {
			return fmt.Sprintf("series %d: got\n%.2000s\nwant\n%.2000s", i, got.series[i], want.series[i])
		}
	}
	return ""
}
