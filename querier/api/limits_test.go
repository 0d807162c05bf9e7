package api_test

import (
	"encoding/json"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/prometheus/prompb"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// startQuery sends an instant query and never reads the response.
func startQuery(t *testing.T, s *queriertest.Server, query string) net.Conn {
	t.Helper()
	conn, err := net.Dial("tcp", strings.TrimPrefix(s.URL, "http://"))
	require.NoError(t, err)
	t.Cleanup(func() { conn.Close() })
	form := url.Values{"query": {query}, "time": {queriertest.Seconds(base)}}
	_, err = fmt.Fprintf(conn, "GET /api/v1/query?%s HTTP/1.1\r\nHost: x\r\n\r\n", form.Encode())
	require.NoError(t, err)
	return conn
}

type activeQuery struct {
	Query, State string
	MemoryBytes  int64
}

func activeQueries(t *testing.T, s *queriertest.Server, header ...string) (list []activeQuery) {
	t.Helper()
	require.NoError(t, json.Unmarshal(s.Do("GET", "/api/v1/status/active_queries", nil, header...).Data, &list))
	return list
}

func awaitStates(t *testing.T, s *queriertest.Server, want ...string) {
	t.Helper()
	require.Eventually(t, func() bool {
		var states []string
		for _, q := range activeQueries(t, s) {
			states = append(states, q.State)
		}
		return fmt.Sprint(states) == fmt.Sprint(want)
	}, time.Minute, time.Millisecond, "want the states %v", want)
}

const (
	// endlessQuery takes minutes of CPU time in a single series, without reading from storage.
	endlessQuery = "max_over_time(double_exponential_smoothing(vector(time())[2d:1s], 0.5, 0.5)[1d:1s])"
	// largeQuery returns 864,000 points, more than socket buffers hold.
	largeQuery = "vector(1)[10d:1s]"
)

func TestActiveQueriesAndCancellation(t *testing.T) {
	s := queriertest.NewServer(t, func(c *querier.Config, _ *querier.Options) { c.MaxConcurrent = 1 })
	running := startQuery(t, s, endlessQuery)
	awaitStates(t, s, "running")
	queued := startQuery(t, s, "2 * "+endlessQuery)
	awaitStates(t, s, "running", "queued")
	require.Equal(t, endlessQuery, activeQueries(t, s)[0].Query)
	require.Empty(t, activeQueries(t, s, "X-Scope-OrgID", "other"))

	running.Close()
	awaitStates(t, s, "running")
	queued.Close()
	awaitStates(t, s)
	require.Equal(t, "timeout", s.Query(endlessQuery, base, "timeout", "300ms").ErrorType)
	awaitStates(t, s)
	require.Zero(t, s.Metric("varve_queries_memory_bytes"))
}

// A client that does not read its response holds the memory of the result, but no slot.
func TestSlowClient(t *testing.T) {
	pool := budget.NewPool(100 << 20)
	s := queriertest.NewServer(t, func(c *querier.Config, opts *querier.Options) {
		c.MaxConcurrent = 1
		c.WriteTimeout = time.Hour
		opts.Memory = pool
	})
	for i := range 3 {
		startQuery(t, s, largeQuery)
		awaitStates(t, s, slices.Repeat([]string{"sending"}, i+1)...)
	}
	const bytesPerPoint = 16
	require.InDelta(t, bytesPerPoint*864_000, activeQueries(t, s)[0].MemoryBytes, 2<<20)
	require.Equal(t, "1", s.Value("vector(1)", base))

	// The three responses hold about 14 MiB each, which leaves no room for a fourth.
	pool.SetLimit(50 << 20)
	resp := s.Query(largeQuery, base)
	require.Equal(t, http.StatusServiceUnavailable, resp.Code, resp.Error)
	require.Equal(t, "unavailable", resp.ErrorType)

	// Draining preempts the queries, which aborts their responses.
	pool.Drain(true, func() {})
	awaitStates(t, s)
	require.Zero(t, pool.Used())
}

// One tenant holds all slots, and then all memory.
// The other still runs, because a tenant below its equal share may exceed either limit a little; see fair.Quota.
func TestFloodDoesNotBlockOtherTenants(t *testing.T) {
	pool := budget.NewPool(100 << 20)
	s := queriertest.NewServer(t, func(c *querier.Config, opts *querier.Options) {
		c.MaxConcurrent = 1
		c.MaxWait = time.Hour
		c.WriteTimeout = time.Hour
		opts.Memory = pool
	})
	requireOtherRuns := func() {
		t.Helper()
		form := url.Values{"query": {"count_over_time(vector(1)[1d:1s])"}} // It needs a few megabytes.
		resp := s.Do("POST", "/api/v1/query", form, "X-Scope-OrgID", "other")
		require.Equal(t, http.StatusOK, resp.Code, resp.Body)
	}
	for i := range 3 {
		startQuery(t, s, largeQuery)
		awaitStates(t, s, slices.Repeat([]string{"sending"}, i+1)...)
	}
	pool.SetLimit(pool.Used())
	require.Equal(t, http.StatusServiceUnavailable, s.Query("count_over_time(vector(1)[1d:1s])", base).Code)
	requireOtherRuns()

	pool.SetLimit(100 << 20)
	startQuery(t, s, endlessQuery)
	awaitStates(t, s, "sending", "sending", "sending", "running")
	requireOtherRuns()
}

func TestTenantQueryLimits(t *testing.T) {
	var current atomic.Pointer[tenant.Limits]
	current.Store(&tenant.Limits{MaxConcurrentQueries: 1})
	pool := budget.NewPool(1 << 30)
	pool.Limits = func(string) *tenant.Limits { return current.Load() }
	s := queriertest.NewServer(t, func(c *querier.Config, opts *querier.Options) {
		c.MaxWait = time.Millisecond
		c.WriteTimeout = time.Hour
		opts.Memory = pool
	})
	running := startQuery(t, s, endlessQuery)
	awaitStates(t, s, "running")
	require.Equal(t, 1., s.Metric("varve_tenant_queries"))
	require.Positive(t, s.Metric("varve_tenant_query_memory_bytes"))
	resp := s.Query("1", base)
	require.Equal(t, http.StatusServiceUnavailable, resp.Code)
	require.Contains(t, resp.Error, "1 for the tenant fleet (--limits.max-concurrent-queries)")
	running.Close()
	awaitStates(t, s)

	current.Store(&tenant.Limits{MaxQueryMemory: 2 << 20})
	resp = s.Query(largeQuery, base)
	require.Equal(t, http.StatusUnprocessableEntity, resp.Code)
	require.Contains(t, resp.Error, "more than 2MiB (--limits.max-query-memory)")

	current.Store(&tenant.Limits{})
	startQuery(t, s, largeQuery)
	awaitStates(t, s, "sending")
	current.Store(&tenant.Limits{MaxQueryMemory: pool.Used()})
	resp = s.Query("vector(1)", base)
	require.Equal(t, http.StatusServiceUnavailable, resp.Code)
	require.Contains(t, resp.Error, "the tenant's queries together")
}

func TestPreemptedQueryIsRetryable(t *testing.T) {
	s := queriertest.NewServer(t, func(c *querier.Config, _ *querier.Options) { c.MaxConcurrent = 1 })
	result := make(chan queriertest.Response)
	queued := make(chan queriertest.Response)
	go func() { result <- s.Query(endlessQuery, base) }()
	awaitStates(t, s, "running")
	go func() { queued <- s.Query("1", base) }()
	awaitStates(t, s, "running", "queued")
	s.Querier.Options().Memory.Drain(true, func() {})
	require.Equal(t, http.StatusOK, (<-queued).Code, "a queued query is not preempted")
	resp := <-result
	require.Equal(t, http.StatusServiceUnavailable, resp.Code, resp.Body)
	require.Equal(t, "unavailable", resp.ErrorType)
	require.Contains(t, resp.Error, "free memory for writes")
}

func TestEveryEndpointHasABudget(t *testing.T) {
	s := queriertest.NewServer(t, func(c *querier.Config, opts *querier.Options) {
		c.MaxMemory = 100 << 10
		opts.Now = func() time.Time { return time.UnixMilli(base) }
	})
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
		for i := range 200 {
			queriertest.Sample(base, 1, nil, "wide", "i", fmt.Sprintf("%01000d", i))(app)
		}
		for i := range 10 {
			queriertest.Gauge("long", base+hour, base+3*hour, "j", fmt.Sprint(i))(app)
		}
	})
	// The labels of wide take 200 kB, twice the limit. long has small labels, but too many samples for a remote read
	// that is not streamed. The pattern of 800 bytes counts as 224 kB; see promparser's compiledRegexpFactor.
	for _, c := range []struct{ path, parameter, large, small string }{
		{"/api/v1/query", "query", "wide", "long"},
		{"/api/v1/query", "query", `long{j=~"` + strings.Repeat("a.b|", 200) + `"}`, `long{j=~"a.b"}`},
		{"/api/v1/series", "match[]", "wide", "long"},
		{"/api/v1/label/i/values", "match[]", "wide", "long"},
		{"/federate", "match[]", "wide", "long"},
	} {
		resp := s.Get(c.path, url.Values{c.parameter: {c.large}})
		if c.parameter == "query" {
			resp = s.Query(c.large, base)
		}
		require.Equal(t, http.StatusUnprocessableEntity, resp.Code, c.path)
		require.Equal(t, "execution", resp.ErrorType)
		require.Contains(t, resp.Error, "more than 100KiB (--query.max-memory)")
		response, err := http.Get(s.URL + c.path + "?" + url.Values{c.parameter: {c.small}}.Encode())
		require.NoError(t, err)
		response.Body.Close()
		require.Equal(t, http.StatusOK, response.StatusCode, c.path)
	}
	resp := s.Do("POST", "/api/v1/query", url.Values{"query": {"1"}, "unused": {strings.Repeat("a", 100<<10)}})
	require.Equal(t, http.StatusUnprocessableEntity, resp.Code, resp.Body)

	response, body := s.RemoteRead(base+hour, base+3*hour, prompb.ReadRequest_SAMPLES)
	require.Equal(t, http.StatusUnprocessableEntity, response.StatusCode)
	require.Contains(t, string(body), "--query.max-memory")
	response, _ = s.RemoteRead(base+hour, base+3*hour, prompb.ReadRequest_STREAMED_XOR_CHUNKS)
	require.Equal(t, http.StatusOK, response.StatusCode)
}

// These requests are small, but would take far more memory or time to parse and evaluate.
func TestExpensiveParameters(t *testing.T) {
	s := queriertest.NewServer(t, func(c *querier.Config, _ *querier.Options) { c.MaxMemory = 4 << 20 })
	// By the estimates in package promparser, these exceed 4 MiB: 70 kB of compiled pattern at 280 bytes per byte,
	// 100,000 alternatives at 64 bytes, and 10,000 matchers at 512 bytes.
	set := `x{a=~"(` + strings.Repeat("node-1|", 10_000) + `)"}`
	for _, c := range []struct {
		path, name, value string
		want              int
	}{
		{"query", "query", set, http.StatusOK},
		{"parse_query", "query", set, http.StatusUnprocessableEntity}, // The set is compiled, since it is not rewritten.
		{"query", "query", `x{a=~"` + strings.Repeat("|", 100_000) + `"}`, http.StatusUnprocessableEntity},
		{"query", "query", `x{` + strings.Repeat(`a="",`, 10_000) + `}`, http.StatusUnprocessableEntity},
		{"search/metric_names", "search[]", strings.Repeat("x", 5000), http.StatusBadRequest},
	} {
		resp := s.Do("POST", "/api/v1/"+c.path, url.Values{c.name: {c.value}})
		require.Equal(t, c.want, resp.Code, "%s %.20s: %.200s", c.path, c.value, resp.Body)
	}
}

// logLines is an io.Writer that delivers each log line.
type logLines chan []byte

func (l logLines) Write(p []byte) (int, error) {
	l <- []byte(string(p))
	return len(p), nil
}

func TestSlowQueryLog(t *testing.T) {
	lines := make(logLines, 10)
	s := queriertest.NewServer(t, func(c *querier.Config, opts *querier.Options) {
		c.SlowQueryThreshold = time.Nanosecond
		opts.Logger = slog.New(slog.NewJSONHandler(lines, nil))
	})
	s.Upload(queriertest.Gauge("x", base, base+hour))
	require.Equal(t, http.StatusOK, s.QueryRange("sum(x)", base, base+hour, "60").Code)
	var line map[string]any
	require.NoError(t, json.Unmarshal(<-lines, &line))
	require.Subset(t, line, map[string]any{
		"msg": "slow query", "tenant": testTenant, "endpoint": "query_range", "query": "sum(x)", "status": 200.,
		"start": queriertest.Seconds(base), "end": queriertest.Seconds(base + hour), "step": "1m",
	})
	for _, key := range []string{"peak_memory_bytes", "series", "samples"} {
		require.Positive(t, line[key], key)
	}
}

func TestQueryOverMemoryLimitIsLogged(t *testing.T) {
	lines := make(logLines, 10)
	s := queriertest.NewServer(t, func(c *querier.Config, opts *querier.Options) {
		c.MaxMemory = 2 << 20
		c.SlowQueryThreshold = time.Hour
		opts.Logger = slog.New(slog.NewJSONHandler(lines, nil))
	})
	require.Equal(t, http.StatusUnprocessableEntity, s.Query(`label_join(vector(1), "", "")`, base).Code) // not logged
	require.Contains(t, s.Query(largeQuery, base).Error, "subqueries")
	var line map[string]any
	require.NoError(t, json.Unmarshal(<-lines, &line))
	require.Subset(t, line, map[string]any{
		"msg": "query exceeded its memory limit", "query": largeQuery, "eval_time": queriertest.Seconds(base),
	})
	require.NotContains(t, line, "step")
}

func TestSeriesTouched(t *testing.T) {
	s := queriertest.NewServer(t, nil)
	s.Upload(queriertest.Gauge("x", base, base+hour))
	require.Contains(t, s.Query("sum(x)", base+hour, "stats", "all").Body, `"seriesTouched":1`)
}

// Each query returns little, but holds more than 2 MiB on the way.
func TestIntermediateResultsHaveABudget(t *testing.T) {
	s := queriertest.NewServer(t, func(c *querier.Config, _ *querier.Options) { c.MaxMemory = 2 << 20 })
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
		for i := range 100 {
			queriertest.Sample(base, 1, nil, "x", "i", fmt.Sprint(i), "le", "1")(app)
		}
	})
	for name, query := range map[string]string{
		// time() is a different invalid quantile at each of 7,200 steps, and a warning counts as 768 bytes. The joined
		// labels take 100 * 30 kB. fill makes Prometheus' engine evaluate 100 series at 600 steps.
		"annotations":  "count_over_time(histogram_quantile(time(), sum by (le) (x))[1h:500ms])",
		"label values": `count(label_join(x, "j", "` + strings.Repeat("-", 30_000) + `", "i", "i"))`,
		"fallback":     "count(count_over_time((x + fill(0) x)[30s:50ms]))",
	} {
		resp := s.Query(query, base+30_000)
		require.Equal(t, http.StatusUnprocessableEntity, resp.Code, name)
		require.Contains(t, resp.Error, "--query.max-memory", name)
	}
}

// Each query would run for many minutes.
func TestTimeoutInterruptsEvaluation(t *testing.T) {
	s := queriertest.NewServer(t, nil)
	const fallback = "info(" + endlessQuery + ")"
	require.Contains(t, s.Get("/api/v1/explain", url.Values{"query": {fallback}}).Body, "fallback")
	for name, query := range map[string]string{
		"range function": endlessQuery,
		"step parameter": "max_over_time(quantile_over_time(time() % 1, vector(time())[1d:1s])[1d:1s])",
		"fallback":       fallback,
		"many operators": "max_over_time(" + strings.Repeat("days_in_month(", 1000) + "vector(time())" +
			strings.Repeat(")", 1000) + "[100d:1s])",
	} {
		require.Equal(t, "timeout", s.Query(query, base, "timeout", "500ms").ErrorType, name)
	}
}

func TestTimesThatWouldOverflowAreRejected(t *testing.T) {
	s := queriertest.NewServer(t, nil)
	queriertest.Fill(t, s.Ingester.DB, queriertest.Gauge("x", base, base+step))
	const unbounded = "292277025-08-18T07:12:54.999999999Z" // As Prometheus' client sends it.
	for _, c := range []struct {
		name, endpoint, parameter, value string
		valid                            bool
	}{
		{"range until 2262", "query_range", "end", "2262-01-01T00:00:00Z", true},
		{"range until 2263", "query_range", "end", "2263-01-01T00:00:00Z", false},
		{"range from 1600", "query_range", "start", "1600-01-01T00:00:00Z", false},
		{"unbounded range", "query_range", "end", unbounded, false},
		{"query in milliseconds", "query", "time", "1760047200000", false},
		{"plan in milliseconds", "explain", "end", "1760047200000", false},
		{"series until 9999", "series", "end", "9999-01-01T00:00:00Z", true},
		{"unbounded series", "series", "end", unbounded, true},
		{"series until the limit", "series", "end", "9223372036854774", true},
		{"series until MaxInt64", "series", "end", "9223372036854775807", false},
		{"labels from NaN", "labels", "start", "NaN", false},
	} {
		t.Run(c.name, func(t *testing.T) {
			form := queriertest.RangeParams(base, base+step, "query", "x", "match[]", "x", "step", "100d")
			form.Set(c.parameter, c.value)
			resp := s.Get("/api/v1/"+c.endpoint, form)
			if c.valid {
				require.Contains(t, resp.Body, `"__name__":"x"`)
				return
			}
			require.Equal(t, http.StatusBadRequest, resp.Code, resp.Body)
			require.Contains(t, resp.Error, fmt.Sprintf("%q: %s is out of range", c.parameter, c.value))
		})
	}
}
