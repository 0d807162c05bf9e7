package api_test

import (
	"bufio"
	"compress/gzip"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/metadata"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// Every endpoint that Grafana and other Prometheus clients use supports the same methods as in Prometheus and responds
// with JSON.
func TestEndpointsAndMethods(t *testing.T) {
	s := queriertest.NewServer(t, nil)
	s.Ingester.Families = map[string][]metadata.Metadata{"x": {{Type: "gauge", Help: "An x."}}}
	queriertest.Fill(t, s.Ingester.DB, queriertest.Gauge("x", base, base+hour, "job", "a"))
	instantForm := url.Values{"query": {"x"}, "time": {queriertest.Seconds(base + hour/2)}}
	rangeForm := queriertest.RangeParams(base, base+hour, "query", "x", "step", "60")
	match := url.Values{"match[]": {"x"}}
	get := []string{"GET"}
	both := []string{"GET", "POST"}
	post := []string{"POST", "PUT"}
	cases := []struct {
		path    string
		methods []string
		form    url.Values
		code    int
		data    string // substring of the data, or all of it if prefixed with '='
	}{
		{"/query", both, instantForm, 200, `"resultType":"vector"`},
		{"/query_range", both, rangeForm, 200, `"resultType":"matrix"`},
		{"/query_exemplars", both, rangeForm, 200, `=[]`},
		{"/series", both, match, 200, `=[{"__name__":"x","job":"a"}]`},
		{"/labels", both, match, 200, `=["__name__","job"]`},
		{"/labels", both, nil, 200, `=["__name__","job"]`},
		{"/label/job/values", get, match, 200, `=["a"]`},
		{"/label/nosuch/values", get, nil, 200, `=[]`},
		{"/format_query", both, url.Values{"query": {"x+x"}}, 200, `="x + x"`},
		{"/parse_query", both, url.Values{"query": {"x"}}, 200, `"type":"vectorSelector"`},
		{"/metadata", get, nil, 200, `={"x":[{"type":"gauge","unit":"","help":"An x."}]}`},
		{"/targets", get, nil, 200, `={"activeTargets":[],"droppedTargets":[],"droppedTargetCounts":{}}`},
		{"/targets/metadata", get, nil, 200, `=[]`},
		{"/scrape_pools", get, nil, 200, `={"scrapePools":[]}`},
		{"/status/buildinfo", get, nil, 200, `"version":"3.16.0"`},
		{"/status/buildinfo", get, nil, 200, `"application":"Varve"`},
		{"/status/flags", get, nil, 200, `={}`},
		{"/status/config", get, nil, 200, `={"yaml":""}`},
		{"/status/runtimeinfo", get, nil, 200, `"startTime"`},
		// queriertest.Ingester always reports 42 chunks.
		{"/status/tsdb", get, nil, 200, `"chunkCount":42`},
		{"/status/tsdb", get, nil, 200, `"numSeries":1`},
		{"/status/tsdb/blocks", get, nil, 200, `={"blocks":[]}`},
		{"/status/walreplay", get, nil, 200, `={"min":0,"max":0,"current":0}`},
		{"/status/self_metrics", get, nil, 200, `varve_queries_in_flight`},
		{"/features", get, nil, 200, `"promql_functions"`},
		{"/notifications", get, nil, 200, `=[]`},
		{"/admin/tsdb/clean_tombstones", post, nil, 403, ``},
		{"/nosuch", get, nil, 404, ``},
		{"/label/job", get, nil, 404, ``},
		{"/label//values", get, nil, 404, ``},
		{"", get, nil, 404, ``},
		{"/write", []string{"POST"}, nil, 404, ``},
	}
	const prefix = "/api/v1"
	for _, c := range cases {
		for _, method := range c.methods {
			resp := s.Do(method, prefix+c.path, c.form)
			name := method + " " + prefix + c.path
			if resp.Code != c.code || !strings.HasPrefix(resp.Header.Get("Content-Type"), "application/json") {
				t.Errorf("%s: got %d %s with type %s, want %d with JSON",
					name, resp.Code, resp.Body, resp.Header.Get("Content-Type"), c.code)
				continue
			}
			wantStatus := "error"
			if c.code == 200 {
				wantStatus = "success"
			}
			if resp.Status != wantStatus {
				t.Errorf("%s: status is %q, want %q", name, resp.Status, wantStatus)
			}
			data := string(resp.Data)
			whole, exact := strings.CutPrefix(c.data, "=")
			if exact && data != whole {
				t.Errorf("%s: data is %s, want %s", name, data, whole)
			}
			if !exact && !strings.Contains(data, c.data) {
				t.Errorf("%s: data is %.300s, want %s in it", name, data, c.data)
			}
		}
		if c.code != 200 {
			continue
		}
		for name := range c.form { // one parameter in the URL, the others in the body
			if !slices.Contains(c.methods, "POST") {
				break
			}
			inURL := url.Values{name: c.form[name]}
			inBody := maps.Clone(c.form)
			inBody.Del(name)
			want := s.Do("POST", prefix+c.path, c.form)
			resp := s.Do("POST", prefix+c.path+"?"+inURL.Encode(), inBody)
			if resp.Code != 200 || string(resp.Data) != string(want.Data) {
				t.Errorf("POST %s%s with %s in the URL: got %d %s, want %s",
					prefix, c.path, name, resp.Code, resp.Body, want.Body)
			}
		}
		for _, method := range []string{"GET", "POST", "PUT", "DELETE"} {
			if slices.Contains(c.methods, method) {
				continue
			}
			resp := s.Do(method, prefix+c.path, nil)
			allow := resp.Header.Get("Allow")
			if resp.Code != http.StatusMethodNotAllowed || resp.Status != "error" || !strings.Contains(allow, c.methods[0]) {
				t.Errorf("%s %s%s: got %d %s with Allow %q, want 405 with %s",
					method, prefix, c.path, resp.Code, resp.Body, allow, c.methods[0])
			}
		}
	}
	if resp := s.Get("/api/v1/openapi.yaml", nil); resp.Code != 200 || !strings.Contains(resp.Body, "openapi:") {
		t.Errorf("openapi.yaml: got %d %.100s", resp.Code, resp.Body)
	}
	if resp := s.Get("/api/v1/status/buildinfo", nil); strings.Contains(resp.Body, `"features"`) {
		t.Errorf("buildinfo has a features key, which makes Grafana assume Mimir: %s", resp.Body)
	}
	if resp := s.Get("/api/v1/notifications/live", nil); resp.Code != http.StatusNoContent {
		t.Errorf("live notifications: got %d, want 204", resp.Code)
	}
}

// Only large responses are compressed. Most are small, and a compressor would cost more than the query.
func TestCompression(t *testing.T) {
	s := queriertest.NewServer(t, nil)
	large := "/api/v1/query?query=" +
		url.QueryEscape(`label_replace(vector(1), "x", "`+strings.Repeat("y", 5000)+`", "", "")`)
	for _, c := range []struct{ name, path, accepts, encoding string }{
		{"large", large, "gzip", "gzip"},
		{"small", "/api/v1/query?query=vector(1)", "gzip", ""},
		{"large without gzip support", large, "identity", ""},
		{"Varve handler", "/api/v1/status/buildinfo", "gzip", ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			r, err := http.NewRequestWithContext(t.Context(), http.MethodGet, s.URL+c.path, nil)
			require.NoError(t, err)
			r.Header.Set("Accept-Encoding", c.accepts)
			response, err := http.DefaultClient.Do(r)
			require.NoError(t, err)
			defer response.Body.Close()
			require.Equal(t, http.StatusOK, response.StatusCode)
			require.Equal(t, c.encoding, response.Header.Get("Content-Encoding"))
			require.Contains(t, response.Header.Values("Vary"), "Accept-Encoding")
			body := io.Reader(response.Body)
			if c.encoding != "" {
				body, err = gzip.NewReader(body)
				require.NoError(t, err)
			}
			var resp queriertest.Response
			require.NoError(t, json.NewDecoder(body).Decode(&resp))
			require.Equal(t, "success", resp.Status)
		})
	}
}

func TestMetadataParameters(t *testing.T) {
	s := queriertest.NewServer(t, nil)
	s.Ingester.Families = map[string][]metadata.Metadata{
		"a": {{Type: "gauge"}, {Type: "counter", Help: "old"}},
		"b": {{Type: "unknown", Unit: "W"}},
		"c": {{Type: "gauge"}},
	}
	// As in Prometheus, limit=0 returns nothing, but limit_per_metric=0 and negative values mean no limit.
	all := `{"a":[{"type":"gauge","unit":"","help":""},{"type":"counter","unit":"","help":"old"}],` +
		`"b":[{"type":"unknown","unit":"W","help":""}],"c":[{"type":"gauge","unit":"","help":""}]}`
	one := `{"a":[{"type":"gauge","unit":"","help":""}]}`
	two := `{"a":[{"type":"gauge","unit":"","help":""}],"b":[{"type":"unknown","unit":"W","help":""}]}`
	for query, want := range map[string]string{
		"":                                 all,
		"limit=-1&limit_per_metric=0":      all,
		"limit=0":                          `{}`,
		"limit=1&limit_per_metric=1":       one,
		"metric=a&limit_per_metric=1":      one,
		"metric=b":                         `{"b":[{"type":"unknown","unit":"W","help":""}]}`,
		"metric=b&limit=0":                 `{}`,
		"metric=nosuch":                    `{}`,
		"limit=2&limit_per_metric=1&x=y":   two,
		"limit=100000&limit_per_metric=-1": all,
	} {
		if resp := s.Get("/api/v1/metadata?"+query, nil); resp.Code != 200 || string(resp.Data) != want {
			t.Errorf("metadata?%s: got %d %s, want %s", query, resp.Code, resp.Body, want)
		}
	}
	for _, query := range []string{"limit=many", "limit_per_metric=1.5"} {
		if resp := s.Get("/api/v1/metadata?"+query, nil); resp.Code != 400 || resp.ErrorType != "bad_data" {
			t.Errorf("metadata?%s: got %d %s, want 400 bad_data", query, resp.Code, resp.Body)
		}
	}
	for _, query := range []string{"limit=0", "limit=x", "limit=10001"} {
		if resp := s.Get("/api/v1/status/tsdb?"+query, nil); resp.Code != 400 || resp.ErrorType != "bad_data" {
			t.Errorf("status/tsdb?%s: got %d %s, want 400 bad_data", query, resp.Code, resp.Body)
		}
	}
}

func TestTenantIsolation(t *testing.T) {
	s := queriertest.NewServer(t, nil)
	queriertest.Fill(t, s.Ingester.DB, queriertest.Gauge("x", base, base+hour))
	cases := []struct {
		name   string
		header []string
		code   int
		data   string
	}{
		{"owning tenant", []string{"X-Scope-OrgID", testTenant}, 200, `["x"]`},
		{"other tenant", []string{"X-Scope-OrgID", "other"}, 200, `[]`},
		{"path traversal", []string{"X-Scope-OrgID", "../fleet"}, 400, ``},
		{"two tenants", []string{"X-Scope-OrgID", testTenant, "X-Scope-OrgID", "other"}, 400, ``},
	}
	for _, c := range cases {
		t.Run(c.name, func(t *testing.T) {
			s.T = t
			resp := s.Do("GET", "/api/v1/label/__name__/values", nil, c.header...)
			require.Equal(t, c.code, resp.Code, resp.Body)
			require.Equal(t, c.data, string(resp.Data))
			if c.code != 200 {
				require.Equal(t, "bad_data", resp.ErrorType)
			}
		})
	}
}

func TestErrorStatusCodes(t *testing.T) {
	s := queriertest.NewServer(t, nil)
	form := url.Values{"query": {"x"}, "match[]": {"x"}, "start": {"1"}, "end": {"2"}, "step": {"1"}}
	for _, c := range []struct {
		name      string
		err       error
		code      int
		errorType string // for the query and series endpoints
	}{
		{"starting", series.Errorf(series.Unavailable, "ingester is starting"), 503, "unavailable"},
		{"wrapped", fmt.Errorf("query ingester-3: %w", series.Errorf(series.Unavailable, "down")), 503, "unavailable"},
		{"limited", series.Errorf(series.Limited, "too many requests"), 429, ""},
		{"corrupt", series.Errorf(series.Corrupt, "block 01H is corrupt"), 500, "internal"},
		{"unclassified", errors.New("unexpected"), 500, "internal"},
		{"deadline", context.DeadlineExceeded, 503, "timeout"},
	} {
		s.Ingester.FailWith(c.err)
		for _, path := range []string{
			"/query", "/query_range", "/series", "/labels", "/label/job/values", "/query_exemplars",
			"/metadata", "/status/tsdb",
		} {
			resp := s.Get("/api/v1"+path, form)
			messageOK := c.errorType == "timeout" || strings.Contains(resp.Error, c.err.Error())
			if resp.Code != c.code || resp.Status != "error" || !messageOK {
				t.Errorf("%s, %s: got %d %s, want %d with %q", path, c.name, resp.Code, resp.Body, c.code, c.err)
			}
			exact := path == "/query" || path == "/query_range" || path == "/series"
			if exact && c.errorType != "" && resp.ErrorType != c.errorType {
				t.Errorf("%s, %s: errorType is %q, want %q", path, c.name, resp.ErrorType, c.errorType)
			}
		}
	}
}

func TestLimits(t *testing.T) {
	s := queriertest.NewServer(t, func(c *querier.Config, _ *querier.Options) {
		c.MaxMemory = 384 << 10
		c.MaxSeries = 3
		c.MaxLabels = 3
	})
	for i := range 4 {
		pairs := []string{"i", fmt.Sprint(i), fmt.Sprintf("l%d", i), "v"}
		queriertest.Fill(t, s.Ingester.DB, queriertest.Gauge("x", base, base+hour, pairs...))
	}
	cases := []struct {
		name      string
		path      string
		form      url.Values
		code      int
		errorType string
		text      string
	}{
		{"few samples", "/query", url.Values{"query": {"x"}, "time": {queriertest.Seconds(base)}}, 200, "", ""},
		{
			"too many samples",
			// Four series of 9,001 points take 563 KiB, at 16 bytes per point.
			"/query_range", queriertest.RangeParams(base, base+hour, "query", "x", "step", "0.4"),
			422, "execution", "--query.max-memory",
		},
		{
			"too many points",
			"/query_range", queriertest.RangeParams(0, 99_999_000, "query", "x", "step", "1"),
			400, "bad_data", "11,000",
		},
		{"few series", "/series", url.Values{"match[]": {`x{i!="3"}`}}, 200, "", ""},
		{"too many series", "/series", url.Values{"match[]": {"x"}}, 422, "execution", "more than 3 series"},
		{"series with limit", "/series", url.Values{"match[]": {"x"}, "limit": {"2"}}, 200, "", ""},
		{"too many values", "/label/i/values", nil, 422, "execution", "4 values of label i"},
		{"values with limit", "/label/i/values", url.Values{"limit": {"2"}}, 200, "", ""},
		// The names are __name__, i, and l0 to l3.
		{"too many names", "/labels", nil, 422, "execution", "6 label names"},
		{
			"tiny timeout",
			"/query", url.Values{"query": {"x"}, "timeout": {"0.000000001"}}, 503, "timeout", "timed out",
		},
		{"negative timeout", "/query", url.Values{"query": {"x"}, "timeout": {"-1"}}, 400, "bad_data", "positive"},
		{"invalid PromQL", "/query", url.Values{"query": {"x{"}}, 400, "bad_data", "parse error"},
		{"no query", "/query", nil, 400, "bad_data", ""},
		{
			"20 kB body",
			"POST /query", url.Values{"query": {"x + " + strings.Repeat(" ", 20_000) + "x"}}, 200, "", "",
		},
	}
	for _, c := range cases {
		t.Run(c.name, func(t *testing.T) {
			s.T = t
			method := "GET"
			path, isPost := strings.CutPrefix(c.path, "POST ")
			if isPost {
				method = "POST"
			}
			resp := s.Do(method, "/api/v1"+path, c.form)
			require.Equal(t, c.code, resp.Code, resp.Body)
			require.Equal(t, c.errorType, resp.ErrorType)
			require.Contains(t, resp.Error, c.text)
		})
	}
}

// infiniteReader yields an endless stream and counts the bytes read.
type infiniteReader struct{ sent atomic.Int64 }

func (r *infiniteReader) Read(p []byte) (int, error) {
	for i := range p {
		p[i] = 'x'
	}
	r.sent.Add(int64(len(p)))
	return len(p), nil
}

func TestMaxBodyBytes(t *testing.T) {
	s := queriertest.NewServer(t, func(c *querier.Config, _ *querier.Options) { c.MaxBodyBytes = 1 << 20 })
	for _, path := range []string{"/api/v1/query", "/api/v1/series", "/api/v1/read"} {
		var body *infiniteReader
		newBody := func() (io.ReadCloser, error) {
			body = &infiniteReader{}
			return io.NopCloser(io.LimitReader(body, 100<<20)), nil
		}
		first, _ := newBody()
		r, err := http.NewRequestWithContext(t.Context(), "POST", s.URL+path, first)
		if err != nil {
			t.Fatal(err)
		}
		r.GetBody = newBody
		r.ContentLength = 100 << 20
		r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
		resp := s.Send(r)
		if resp.Code != http.StatusRequestEntityTooLarge || resp.ErrorType != "bad_data" {
			t.Errorf("POST %s of 100 MiB: got %d %s, want 413 bad_data", path, resp.Code, resp.Body)
		}
		// This exceeds the limit of 1 MiB, because the client also fills the socket buffers.
		if body.sent.Load() > 20<<20 {
			t.Errorf("POST %s: server read %d bytes, want at most 20 MiB", path, body.sent.Load())
		}
	}
}

func TestDisconnectFreesConcurrencyLimit(t *testing.T) {
	s := queriertest.NewServer(t, func(c *querier.Config, _ *querier.Options) {
		c.MaxConcurrent = 1
		c.MaxWait = time.Millisecond
	})
	queriertest.Fill(t, s.Ingester.DB, queriertest.Gauge("x", base, base+hour))
	entered := make(chan struct{})
	s.Ingester.Hang.Store(&entered) // A query now signals entered, and blocks until it is canceled.

	ctx, cancel := context.WithCancel(t.Context())
	r, err := http.NewRequestWithContext(ctx, "GET", s.URL+"/api/v1/query?query=x", nil)
	if err != nil {
		t.Fatal(err)
	}
	errc := make(chan error, 1)
	go func() {
		response, err := http.DefaultClient.Do(r)
		if err == nil {
			response.Body.Close()
		}
		errc <- err
	}()
	<-entered
	resp := s.Get("/api/v1/query?query=x", nil)
	if resp.Code != 503 || resp.ErrorType != "unavailable" || resp.Header.Get("Retry-After") == "" {
		t.Errorf("query over the concurrency limit: got %d %s, want 503 unavailable", resp.Code, resp.Body)
	}
	if resp := s.Get("/api/v1/status/buildinfo", nil); resp.Code != 200 {
		t.Errorf("endpoint without a concurrency limit: got %d %s, want 200", resp.Code, resp.Body)
	}
	cancel()
	if err := <-errc; !errors.Is(err, context.Canceled) {
		t.Fatal(err)
	}
	s.Ingester.Hang.Store(nil)
	require.Eventually(t, func() bool {
		return s.Get("/api/v1/query?query=x", nil).Code == 200
	}, time.Minute, time.Millisecond, "want a query to succeed after the disconnect")
}

func TestQueuedQueryRuns(t *testing.T) {
	s := queriertest.NewServer(t, func(c *querier.Config, _ *querier.Options) {
		c.MaxConcurrent = 1
		c.MaxWait = time.Minute
	})
	queriertest.Fill(t, s.Ingester.DB, queriertest.Gauge("x", base, base+hour))
	entered := make(chan struct{})
	s.Ingester.Hang.Store(&entered)
	ctx, cancel := context.WithCancel(t.Context())
	first := make(chan struct{})
	go func() {
		defer close(first)
		r, _ := http.NewRequestWithContext(ctx, "GET", s.URL+"/api/v1/query?query=x", nil)
		if response, err := http.DefaultClient.Do(r); err == nil {
			response.Body.Close()
		}
	}()
	<-entered
	s.Ingester.Hang.Store(nil)
	second := make(chan queriertest.Response, 1)
	go func() { second <- s.Get("/api/v1/query?query=x", nil) }()
	require.Eventually(t, func() bool { return s.Metric("varve_queries_waiting") == 1 }, time.Minute, time.Millisecond)
	cancel()
	<-first
	if resp := <-second; resp.Code != 200 {
		t.Errorf("queued query: got %d %s, want 200", resp.Code, resp.Body)
	}
}

// A client that stops reading its response must be disconnected, so that its request frees what it holds.
func TestWriteTimeout(t *testing.T) {
	s := queriertest.NewServer(t, func(c *querier.Config, _ *querier.Options) {
		c.Timeout = time.Hour // Only the write timeout may end the request.
		c.WriteTimeout = time.Second
	})
	// Each of the 100 series has about 3,900 points (an hour plus the lookback) of 17 bytes. The response is thus about
	// 6.5 MB, more than the socket buffers can hold.
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
		for i := range 100 {
			queriertest.Gauge("x", base, base+hour, "i", fmt.Sprint(i))(app)
		}
	})
	connection, err := net.Dial("tcp", strings.TrimPrefix(s.URL, "http://"))
	if err != nil {
		t.Fatal(err)
	}
	defer connection.Close()
	form := queriertest.RangeParams(base, base+10_000_000, "query", "x", "step", "1")
	fmt.Fprintf(connection, "GET /api/v1/query_range?%s HTTP/1.1\r\nHost: x\r\n\r\n", form.Encode())

	// A request gives up its slot before it sends, so only its recorded duration shows that it has ended.
	hasEnded := func() bool {
		n, err := testutil.GatherAndCount(s.Registry, "varve_query_duration_seconds")
		return err == nil && n > 0
	}
	require.Eventually(t, hasEnded, time.Minute, 10*time.Millisecond, "the server still waits for the client")

	response, err := http.ReadResponse(bufio.NewReader(connection), nil)
	require.NoError(t, err)
	defer response.Body.Close()
	require.Equal(t, http.StatusOK, response.StatusCode)
	_, err = io.Copy(io.Discard, response.Body)
	require.ErrorIs(t, err, io.ErrUnexpectedEOF)
}

func TestExemplars(t *testing.T) {
	s := queriertest.NewServer(t, nil)
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
		ls := labels.FromStrings("__name__", "x", "job", "a")
		_, err := app.Append(0, ls, 0, base, 1, nil, nil, storage.AppendV2Options{
			Exemplars: []exemplar.Exemplar{
				{Labels: labels.FromStrings("trace_id", "t1"), Value: 7, Ts: base, HasTs: true},
			},
		})
		if err != nil {
			t.Fatal(err)
		}
	})
	resp := s.Do("POST", "/api/v1/query_exemplars", queriertest.RangeParams(base-hour, base+hour, "query", "rate(x[5m])"))
	if resp.Code != 200 || !strings.Contains(string(resp.Data), `"trace_id":"t1"`) {
		t.Errorf("got %d %s, want the exemplar", resp.Code, resp.Body)
	}
}

func TestSubmillisecondStep(t *testing.T) {
	s := queriertest.NewServer(t, nil)
	for step, code := range map[string]int{"0.0001": 400, "1e-9": 400, "0.001": 200, "1ms": 200, "0.0015": 200} {
		resp := s.QueryRange("vector(1)", 1000, 1000, step)
		blamesStep := strings.Contains(resp.Error, `invalid parameter "step"`)
		if resp.Code != code || (code == 400 && !blamesStep) {
			t.Errorf("step %s: got %d %s, want %d", step, resp.Code, resp.Body, code)
		}
	}
	// Some clients send a step with instant queries. It must be ignored.
	if resp := s.Get("/api/v1/query", url.Values{"query": {"vector(1)"}, "step": {"0.0001"}}); resp.Code != 200 {
		t.Errorf("instant query with a step: got %d %s, want 200", resp.Code, resp.Body)
	}
}
