package api_test

import (
	"fmt"
	"math"
	"net/http"
	"strings"
	"testing"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/tsdbutil"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

const fallbackSeries = 500

// newFallbackServer returns a server whose metrics have fallbackSeries series each. x, native and wide belong to one
// target, and each series of served to a target of its own.
func newFallbackServer(t *testing.T, maxMemory int64) *queriertest.Server {
	s := queriertest.NewServer(t, func(c *querier.Config, _ *querier.Options) { c.MaxMemory = maxMemory })
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
		for i := range fallbackSeries {
			id := fmt.Sprint(i)
			queriertest.Sample(base, 1, nil, "x", "i", id, "job", "one", "le", "+Inf")(app)
			queriertest.Sample(base, 0, tsdbutil.GenerateTestHistogram(1), "native", "i", id, "job", "one")(app)
			queriertest.Sample(base, 1, nil, "wide", "job", "one", "text", id+strings.Repeat("-", 16_000))(app)
			queriertest.Sample(base, 1, nil, "served", "job", "many", "instance", id)(app)
			queriertest.Sample(base, 1, nil, "target_info", "job", "many", "instance", id, "version", "1")(app)
			queriertest.Sample(base, 1, nil, "numbered_"+id, "job", "one")(app)
		}
		for i := range int64(25) {
			queriertest.Sample(base+i*10_000, 1, nil, "changing_info", "job", "one", "version", fmt.Sprint(i))(app)
		}
		for i := range int64(10) { // An exporter that keeps restarting.
			pairs := []string{"job", "one", "node", "n1", "pid", fmt.Sprint(i)}
			queriertest.Sample(base+i*5000, 1, nil, "restarted_info", pairs...)(app)
			queriertest.Sample(base+(i+1)*5000, math.Float64frombits(value.StaleNaN), nil, "restarted_info", pairs...)(app)
		}
		for i := range int64(3000) {
			queriertest.Sample(base-3000+i, 1, nil, "dense")(app)
		}
		large := &histogram.Histogram{
			Schema: 8, Count: 2000, PositiveSpans: []histogram.Span{{Length: 2000}}, PositiveBuckets: make([]int64, 2000),
		}
		large.PositiveBuckets[0] = 1
		for _, at := range []int64{base, base + 290_000} {
			queriertest.Sample(at, 0, large.Copy(), "large_native")(app)
		}
		queriertest.Sample(base, 1, nil, "large_info", "job", "one", "text", strings.Repeat("-", 30_000))(app)
	})
	return s
}

// withLabel returns an expression that gives each series of the metric its own value of about the given size.
func withLabel(metric, name string, bytes int) string {
	return fmt.Sprintf(`label_join(%s, %q, %q, "job", "i")`, metric, name, strings.Repeat("1-", bytes/2))
}

// Each query returns one series, but Prometheus' engine would take more than the limit on the way.
func TestFallbackHasABudget(t *testing.T) {
	s := newFallbackServer(t, 4<<20)
	long := withLabel("x", "a", 30_000)
	doubled := withLabel("x", "a", 20)
	for range 9 {
		doubled = `label_join(` + doubled + `, "a", "", "a", "a")`
	}
	repeated := `label_replace(` + withLabel("x", "a", 300) + `, "a", "` + strings.Repeat("$1", 100) + `", "a", "(.*)")`
	oneLong := withLabel("vector(1)", "a", 30_000)
	count := "scalar(count(" + long + "))"
	for _, c := range []struct {
		name, query string
		steps       int64
	}{
		{"joined label under info", "info(" + long + ")", 1},
		{"doubled label under info", "info(" + doubled + ")", 1},
		{"repeated group under info", "info(" + repeated + ")", 1},
		{"parameter of a function on a fixed range", "predict_linear(x[1m] @ end(), " + count + ")", 2},
		{"parameter of a function on an empty subquery", "quantile_over_time(" + count + ", x[1ms:1d])", 1},
		{"body of a fixed subquery", "predict_linear(" + long + "[20s:10s] @ end(), 1)", 2},
		{"subquery that starts with its parent", "last_over_time((" + long + " + x @ end())[5s:10s] offset -1ms)", 1},
		{"long label on the one side", "x * on () group_left (a) fill (0) " + oneLong, 1},
		{"long label on the left", oneLong + " * on () group_right (a) fill (0) x", 1},
		{"new partner at each step", `x * on () group_left (v) fill (0) count_values("v", vector(time()))`, 20},
		{"new quantile at each step", `histogram_quantiles(x, "q", time() / 1e10)`, 20},
		{"new histogram at each step", `count_values without () ("v", native * time())`, 5},
		{"long label of an info series", `info(x, {__name__="large_info"})`, 2},
		{"new info series at each step", `info(x, {__name__="changing_info"})`, 16},
		{"many info metrics", `info(x, {__name__=~"numbered_.+"})`, 2},
		{"long targets", "info(" + withLabel("x", "instance", 400) + ")", 1},
		{"large histogram on the one side", "x * on () group_left large_native", 1},
		{"long stored labels", "rate(wide[1m] anchored)", 1},
	} {
		t.Run(c.name, func(t *testing.T) {
			const start = base + 10_000
			resp := s.QueryRange("count("+c.query+")", start, start+(c.steps-1)*10_000, "10s")
			require.Equal(t, http.StatusUnprocessableEntity, resp.Code, resp.Body)
			require.Contains(t, resp.Error, "--query.max-memory")
		})
	}
}

func TestSmoothedHistogramsHaveABudget(t *testing.T) {
	resp := newFallbackServer(t, 4<<20).QueryRange("count(large_native smoothed)", base, base+280_000, "100ms")
	require.Contains(t, resp.Error, "--query.max-memory")
}

// Each query fits into memory, but would keep Prometheus' engine on one series or step for long.
func TestFallbackRefusesWhatItCannotInterrupt(t *testing.T) {
	s := newFallbackServer(t, 1<<30)
	names := "l" + strings.Repeat(",l", 220_000)
	for _, c := range []struct {
		name, query string
		steps       int64
	}{
		{"fixed subquery", "quantile_over_time(time() / 1e10, vector(time())[1d:1s] @ end())", 10_000},
		{"fixed range", "quantile_over_time(time() / 1e10, dense[1d] @ end())", 10_000},
		{"matching labels", "x + ignoring (" + names + ") fill (0) x", 1},
		{"grouping labels", "limit_ratio without (" + names + ") (1, x)", 1},
	} {
		t.Run(c.name, func(t *testing.T) {
			resp := s.QueryRange(c.query, base, base+(c.steps-1)*1000, "1s")
			require.Equal(t, http.StatusUnprocessableEntity, resp.Code, resp.Error)
			require.Contains(t, resp.Error, "too expensive")
		})
	}
}

// The limit is that of TestFallbackHasABudget.
func TestOrdinaryFallbacksFitTheirBudget(t *testing.T) {
	s := newFallbackServer(t, 4<<20)
	for name, query := range map[string]string{
		"info":                "info(served)",
		"info of a join":      `info(label_join(served, "a", "-", "job", "instance"), {version="1"})`,
		"fill":                "x + fill (0) x",
		"fill with one side":  `x * on (job) group_left fill (0) count by (job) (x)`,
		"restarting partner":  "x * on (job) group_left (node) fill (0) restarted_info",
		"restarting target":   `info(x, {__name__="restarted_info", node=~".*"})`,
		"limit_ratio":         "limit_ratio(1, x)",
		"histogram_quantiles": `histogram_quantiles(x, "q", 0.5)`,
	} {
		t.Run(name, func(t *testing.T) {
			query = "count(" + query + ")"
			want := fmt.Sprintf(`"%d"`, fallbackSeries)
			require.Contains(t, s.Query(query, base).Body, want)
			require.Contains(t, s.QueryRange(query, base, base+60_000, "1s").Body, want)
		})
	}
}

// Each query would run for many minutes in a single step of Prometheus' engine.
func TestTimeoutInterruptsWorkOnLabels(t *testing.T) {
	s := newFallbackServer(t, 1<<30)
	slowMatches := withLabel("x", "a", 30_000)
	for range 5 {
		slowMatches = `label_replace(` + slowMatches + `, "b", "", "a", "` + strings.Repeat("(?:.*-)", 400) + `z")`
	}
	slowSort := func(metric string) string {
		return strings.Repeat("sort_by_label(", 5) + withLabel(metric, "a", 60_000) + strings.Repeat(`, "a")`, 5)
	}
	for name, query := range map[string]string{
		"patterns under info":       "info(" + slowMatches + ")",
		"sort":                      slowSort("x"),
		"sort of native histograms": slowSort("native"),
	} {
		t.Run(name, func(t *testing.T) {
			require.Equal(t, "timeout", s.Query("count("+query+")", base, "timeout", "2s").ErrorType)
		})
	}
}
