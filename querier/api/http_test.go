package api_test

import (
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

	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/metadata"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// GF-01: what Grafana and other clients of Prometheus ask for is there, by every
// method that Prometheus has, always as JSON.
func TestEndpointsAndMethods(t *testing.T) {
	s := queriertest.NewServer(t, nil)
	s.Ingester.Families = map[string][]metadata.Metadata{"x": {{Type: "gauge", Help: "An x."}}}
	queriertest.Fill(t, s.Ingester.DB, queriertest.Gauge("x", base, base+hour, "job", "a"))
	at := url.Values{"query": {"x"}, "time": {queriertest.Seconds(base + hour/2)}}
	span := url.Values{"query": {"x"}, "start": {queriertest.Seconds(base)}, "end": {queriertest.Seconds(base + hour)}, "step": {"60"}}
	match := url.Values{"match[]": {"x"}}
	get, both, post := []string{"GET"}, []string{"GET", "POST"}, []string{"POST", "PUT"}
	cases := []struct {
		path    string
		methods []string
		form    url.Values
		code    int
		data    string // a part of data, or the whole of it if it starts with '='
	}{
		{"/query", both, at, 200, `"resultType":"vector"`},
		{"/query_range", both, span, 200, `"resultType":"matrix"`},
		{"/query_exemplars", both, span, 200, `=[]`},
		{"/series", both, match, 200, `=[{"__name__":"x","job":"a"}]`},
		{"/labels", both, match, 200, `=["__name__","job"]`},
		{"/labels", both, nil, 200, `=["__name__","job"]`},
		{"/label/job/values", get, match, 200, `=["a"]`},
		{"/label/nosuch/values", get, nil, 200, `=[]`},
		{"/format_query", both, url.Values{"query": {"x+x"}}, 200, `="x + x"`},
		{"/parse_query", both, url.Values{"query": {"x"}}, 200, `"type":"vectorSelector"`},
		{"/metadata", get, nil, 200, `={"x":[{"type":"gauge","unit":"","help":"An x."}]}`},
		{"/rules", get, nil, 200, `={"groups":[]}`},
		{"/alerts", get, nil, 200, `={"alerts":[]}`},
		{"/alertmanagers", get, nil, 200, `={"activeAlertmanagers":[],"droppedAlertmanagers":[]}`},
		{"/targets", get, nil, 200, `={"activeTargets":[],"droppedTargets":[],"droppedTargetCounts":{}}`},
		{"/targets/metadata", get, nil, 200, `=[]`},
		{"/scrape_pools", get, nil, 200, `={"scrapePools":[]}`},
		{"/status/buildinfo", get, nil, 200, `"version":"3.16.0"`},
		{"/status/buildinfo", get, nil, 200, `"application":"Varve"`},
		{"/status/flags", get, nil, 200, `={}`},
		{"/status/config", get, nil, 200, `={"yaml":""}`},
		{"/status/runtimeinfo", get, nil, 200, `"startTime"`},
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
			a := s.Do(method, prefix+c.path, c.form)
			name := method + " " + prefix + c.path
			if a.Code != c.code || !strings.HasPrefix(a.ContentType, "application/json") {
				t.Errorf("%s: got %d of type %s: %s; want %d of JSON", name, a.Code, a.ContentType, a.Body, c.code)
				continue
			}
			if wantStatus := map[bool]string{true: "success", false: "error"}[c.code == 200]; a.Status != wantStatus {
				t.Errorf("%s: status is %q, want %q", name, a.Status, wantStatus)
			}
			data := string(a.Data)
			if whole, ok := strings.CutPrefix(c.data, "="); ok && data != whole {
				t.Errorf("%s: data is %s, want %s", name, data, whole)
			} else if !ok && !strings.Contains(data, c.data) {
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
			inURL, inBody := url.Values{name: c.form[name]}, maps.Clone(c.form)
			inBody.Del(name)
			want := s.Do("POST", prefix+c.path, c.form)
			if a := s.Do("POST", prefix+c.path+"?"+inURL.Encode(), inBody); a.Code != 200 || string(a.Data) != string(want.Data) {
				t.Errorf("POST %s%s with %s in the URL: got %d %s, want %s", prefix, c.path, name, a.Code, a.Body, want.Body)
			}
		}
		for _, method := range []string{"GET", "POST", "PUT", "DELETE"} {
			if slices.Contains(c.methods, method) {
				continue
			}
			a := s.Do(method, prefix+c.path, nil)
			if a.Code != http.StatusMethodNotAllowed || a.Status != "error" || !strings.Contains(a.Header.Get("Allow"), c.methods[0]) {
				t.Errorf("%s %s%s: got %d %s with Allow %q, want 405 with %s", method, prefix, c.path, a.Code, a.Body, a.Header.Get("Allow"), c.methods[0])
			}
		}
	}
	if a := s.Get("/api/v1/openapi.yaml", nil); a.Code != 200 || !strings.Contains(a.Body, "openapi:") {
		t.Errorf("openapi.yaml: got %d %.100s", a.Code, a.Body)
	}
	if a := s.Get("/api/v1/status/buildinfo", nil); strings.Contains(a.Body, `"features"`) {
		t.Errorf("buildinfo has features, by which Grafana takes us for Mimir: %s", a.Body)
	}
	if a := s.Get("/api/v1/notifications/live", nil); a.Code != http.StatusNoContent {
		t.Errorf("live notifications: got %d, want 204", a.Code)
	}
}

// Most answers are short, and a compressor costs more than the query.
func TestLongAnswersAreCompressed(t *testing.T) {
	s := queriertest.NewServer(t, nil)
	for _, c := range []struct{ name, path, accepts, encoding string }{
		{"long", "/api/v1/query?query=" + url.QueryEscape("label_replace(vector(1), \"x\", \""+strings.Repeat("y", 5000)+"\", \"\", \"\")"), "gzip", "gzip"},
		{"short", "/api/v1/query?query=vector(1)", "gzip", ""},
		{"long, for one who takes none", "/api/v1/query?query=" + url.QueryEscape("label_replace(vector(1), \"x\", \""+strings.Repeat("y", 5000)+"\", \"\", \"\")"), "identity", ""},
		{"an endpoint of ours", "/api/v1/status/buildinfo", "gzip", ""},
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
			var a queriertest.Response
			require.NoError(t, json.NewDecoder(body).Decode(&a))
			require.Equal(t, "success", a.Status)
		})
	}
}

func TestScriptsOfOtherOriginsMayRead(t *testing.T) {
	s := queriertest.NewServer(t, nil)
	for _, path := range []string{"/api/v1/query?query=1", "/api/v1/metadata", "/api/v1/nosuch", "/api/v1/query?partial_response=maybe"} {
		a := s.Do("GET", path, nil, "Origin", "http://grafana.example")
		if got := a.Header.Get("Access-Control-Allow-Origin"); got != "*" {
			t.Errorf("GET %s: allowed origin is %q, want *", path, got)
		}
	}
	a := s.Do("OPTIONS", "/api/v1/query", nil, "Origin", "http://grafana.example")
	if a.Code != http.StatusNoContent || a.Header.Get("Access-Control-Allow-Methods") == "" {
		t.Errorf("OPTIONS: got %d, methods %q; want 204 and methods", a.Code, a.Header.Get("Access-Control-Allow-Methods"))
	}
}

// RW-14: the parameters of the metadata endpoint are honoured.
func TestMetadataParameters(t *testing.T) {
	s := queriertest.NewServer(t, nil)
	s.Ingester.Families = map[string][]metadata.Metadata{
		"a": {{Type: "gauge"}, {Type: "counter", Help: "it was"}},
		"b": {{Type: "unknown", Unit: "W"}},
		"c": {{Type: "gauge"}},
	}
	all := `{"a":[{"type":"gauge","unit":"","help":""},{"type":"counter","unit":"","help":"it was"}],"b":[{"type":"unknown","unit":"W","help":""}],"c":[{"type":"gauge","unit":"","help":""}]}`
	one := `{"a":[{"type":"gauge","unit":"","help":""}]}`
	for query, want := range map[string]string{
		"":                                 all,
		"limit=-1&limit_per_metric=0":      all,
		"limit=0":                          `{}`,
		"limit=1&limit_per_metric=1":       one,
		"metric=a&limit_per_metric=1":      one,
		"metric=b":                         `{"b":[{"type":"unknown","unit":"W","help":""}]}`,
		"metric=b&limit=0":                 `{}`,
		"metric=nosuch":                    `{}`,
		"limit=2&limit_per_metric=1&x=y":   `{"a":[{"type":"gauge","unit":"","help":""}],"b":[{"type":"unknown","unit":"W","help":""}]}`,
		"limit=100000&limit_per_metric=-1": all,
	} {
		if a := s.Get("/api/v1/metadata?"+query, nil); a.Code != 200 || string(a.Data) != want {
			t.Errorf("metadata?%s: got %d %s, want %s", query, a.Code, a.Body, want)
		}
	}
	for _, query := range []string{"limit=many", "limit_per_metric=1.5"} {
		if a := s.Get("/api/v1/metadata?"+query, nil); a.Code != 400 || a.ErrorType != "bad_data" {
			t.Errorf("metadata?%s: got %d %s, want 400 bad_data", query, a.Code, a.Body)
		}
	}
	for _, query := range []string{"limit=0", "limit=x", "limit=10001"} {
		if a := s.Get("/api/v1/status/tsdb?"+query, nil); a.Code != 400 || a.ErrorType != "bad_data" {
			t.Errorf("status/tsdb?%s: got %d %s, want 400 bad_data", query, a.Code, a.Body)
		}
	}
}

func TestTenantsAreApart(t *testing.T) {
	s := queriertest.NewServer(t, func(c *querier.Config, _ *querier.Options) { c.DefaultTenant = "" })
	queriertest.Fill(t, s.Ingester.DB, queriertest.Gauge("x", base, base+hour))
	cases := map[string]struct {
		header []string
		code   int
		data   string
	}{
		"the tenant":         {[]string{"X-Scope-OrgID", fleet}, 200, `["x"]`},
		"another tenant":     {[]string{"X-Scope-OrgID", "other"}, 200, `[]`},
		"no tenant":          {nil, 400, ``},
		"a path as a tenant": {[]string{"X-Scope-OrgID", "../fleet"}, 400, ``},
		"two tenants":        {[]string{"X-Scope-OrgID", fleet, "X-Scope-OrgID", "other"}, 400, ``},
	}
	for name, c := range cases {
		a := s.Do("GET", "/api/v1/label/__name__/values", nil, c.header...)
		if a.Code != c.code || string(a.Data) != c.data || c.code != 200 && a.ErrorType != "bad_data" {
			t.Errorf("%s: got %d %s, want %d %s", name, a.Code, a.Body, c.code, c.data)
		}
	}
}

func TestKindsOfErrorsBecomeStatusCodes(t *testing.T) {
	s := queriertest.NewServer(t, nil)
	now := url.Values{"query": {"x"}, "match[]": {"x"}, "start": {"1"}, "end": {"2"}, "step": {"1"}}
	for _, c := range []struct {
		name      string
		err       error
		code      int
		errorType string // of queries
	}{
		{"starting", series.Errorf(series.Unavailable, "ingester is starting: replay of 3 of 7"), 503, "unavailable"},
		{"wrapped", fmt.Errorf("ask ingester-3: %w", series.Errorf(series.Unavailable, "it is gone")), 503, "unavailable"},
		{"limited", series.Errorf(series.Limited, "too many at once"), 429, ""},
		{"corrupt", series.Errorf(series.Corrupt, "block 01H is damaged"), 500, "internal"},
		{"unclassified", errors.New("who knows"), 500, "internal"},
		{"too slow", context.DeadlineExceeded, 503, "timeout"},
	} {
		s.Ingester.FailWith(c.err)
		for _, path := range []string{"/query", "/query_range", "/series", "/labels", "/label/job/values", "/query_exemplars", "/metadata", "/status/tsdb"} {
			a := s.Get("/api/v1"+path, now)
			if a.Code != c.code || a.Status != "error" || !strings.Contains(a.Error, c.err.Error()) && c.errorType != "timeout" {
				t.Errorf("%s, %s: got %d %s, want %d with %q", path, c.name, a.Code, a.Body, c.code, c.err)
			}
			if exact := path == "/query" || path == "/query_range" || path == "/series"; exact && c.errorType != "" && a.ErrorType != c.errorType {
				t.Errorf("%s, %s: errorType is %q, want %q", path, c.name, a.ErrorType, c.errorType)
			}
		}
	}
}

func TestLimits(t *testing.T) {
	s := queriertest.NewServer(t, func(c *querier.Config, _ *querier.Options) {
		c.MaxSamples, c.MaxSeries, c.MaxLabels = 1000, 3, 3
	})
	for i := range 4 {
		queriertest.Fill(t, s.Ingester.DB, queriertest.Gauge("x", base, base+hour, "i", fmt.Sprint(i), fmt.Sprintf("l%d", i), "v"))
	}
	cases := map[string]struct {
		path string
		form url.Values
		code int
		kind string
		text string
	}{
		"a query of few samples":     {"/query", url.Values{"query": {"x"}, "time": {queriertest.Seconds(base)}}, 200, "", ""},
		"a query of many samples":    {"/query_range", url.Values{"query": {"x"}, "start": {queriertest.Seconds(base)}, "end": {queriertest.Seconds(base + hour)}, "step": {"1"}}, 422, "execution", "too many samples"},
		"more than 11,000 points":    {"/query_range", url.Values{"query": {"x"}, "start": {"0"}, "end": {"99999"}, "step": {"1"}}, 400, "bad_data", "11,000"},
		"series within the limit":    {"/series", url.Values{"match[]": {`x{i!="3"}`}}, 200, "", ""},
		"more series than allowed":   {"/series", url.Values{"match[]": {"x"}}, 422, "execution", "more than 3 series"},
		"as many as asked for":       {"/series", url.Values{"match[]": {"x"}, "limit": {"2"}}, 200, "", ""},
		"values beyond the limit":    {"/label/i/values", nil, 422, "execution", "4 values of label i"},
		"values as many as asked":    {"/label/i/values", url.Values{"limit": {"2"}}, 200, "", ""},
		"names beyond the limit":     {"/labels", nil, 422, "execution", "6 label names"},
		"a timeout too short":        {"/query", url.Values{"query": {"x"}, "timeout": {"0.000000001"}}, 503, "timeout", "timed out"},
		"a timeout below zero":       {"/query", url.Values{"query": {"x"}, "timeout": {"-1"}}, 400, "bad_data", "positive"},
		"PromQL that does not parse": {"/query", url.Values{"query": {"x{"}}, 400, "bad_data", "parse error"},
		"no query":                   {"/query", nil, 400, "bad_data", ""},
		"a body of 20 kB":            {"POST /query", url.Values{"query": {"x + " + strings.Repeat(" ", 20_000) + "x"}}, 200, "", ""},
	}
	for name, c := range cases {
		method, path := "GET", c.path
		if after, ok := strings.CutPrefix(c.path, "POST "); ok {
			method, path = "POST", after
		}
		a := s.Do(method, "/api/v1"+path, c.form)
		if a.Code != c.code || a.ErrorType != c.kind || !strings.Contains(a.Error, c.text) {
			t.Errorf("%s: got %d %s, want %d %s with %q", name, a.Code, a.Body, c.code, c.kind, c.text)
		}
	}
}

// endless is a body that never ends.
type endless struct{ sent atomic.Int64 }

func (e *endless) Read(p []byte) (int, error) {
	for i := range p {
		p[i] = 'x'
	}
	e.sent.Add(int64(len(p)))
	return len(p), nil
}

func TestBodiesAreBounded(t *testing.T) {
	s := queriertest.NewServer(t, func(c *querier.Config, _ *querier.Options) { c.MaxBodyBytes = 1 << 20 })
	for _, path := range []string{"/api/v1/query", "/api/v1/series", "/api/v1/read"} {
		var body *endless
		begin := func() (io.ReadCloser, error) {
			body = &endless{}
			return io.NopCloser(io.LimitReader(body, 100<<20)), nil
		}
		first, _ := begin()
		r, err := http.NewRequestWithContext(t.Context(), "POST", s.URL+path, first)
		if err != nil {
			t.Fatal(err)
		}
		r.GetBody = begin
		r.ContentLength = 100 << 20
		r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
		a := s.Send(r)
		if a.Code != http.StatusRequestEntityTooLarge || a.ErrorType != "bad_data" {
			t.Errorf("POST %s of 100 MiB: got %d %s, want 413 bad_data", path, a.Code, a.Body)
		}
		if body.sent.Load() > 20<<20 {
			t.Errorf("POST %s: %d bytes were taken", path, body.sent.Load())
		}
	}
}

func TestClientThatGoesAwayFreesItsSlot(t *testing.T) {
	s := queriertest.NewServer(t, func(c *querier.Config, _ *querier.Options) {
		c.MaxConcurrent, c.MaxWait = 1, time.Millisecond
	})
	queriertest.Fill(t, s.Ingester.DB, queriertest.Gauge("x", base, base+hour))
	entered := make(chan struct{})
	s.Ingester.Hang.Store(&entered)

	ctx, goAway := context.WithCancel(t.Context())
	r, err := http.NewRequestWithContext(ctx, "GET", s.URL+"/api/v1/query?query=x", nil)
	if err != nil {
		t.Fatal(err)
	}
	gone := make(chan error, 1)
	go func() {
		response, err := http.DefaultClient.Do(r)
		if err == nil {
			response.Body.Close()
		}
		gone <- err
	}()
	<-entered
	a := s.Get("/api/v1/query?query=x", nil)
	if a.Code != 503 || a.ErrorType != "unavailable" || a.Header.Get("Retry-After") == "" {
		t.Errorf("a query while the only slot is taken: got %d %s, want 503 unavailable", a.Code, a.Body)
	}
	if a := s.Get("/api/v1/status/buildinfo", nil); a.Code != 200 {
		t.Errorf("what needs no slot: got %d %s", a.Code, a.Body)
	}
	goAway()
	if err := <-gone; !errors.Is(err, context.Canceled) {
		t.Fatal(err)
	}
	s.Ingester.Hang.Store(nil)
	s.Eventually("a query after the client went away is answered", func() bool {
		return s.Get("/api/v1/query?query=x", nil).Code == 200
	})
}

func TestWaitingQueryTakesTheSlotThatBecomesFree(t *testing.T) {
	s := queriertest.NewServer(t, func(c *querier.Config, _ *querier.Options) { c.MaxConcurrent, c.MaxWait = 1, time.Minute })
	queriertest.Fill(t, s.Ingester.DB, queriertest.Gauge("x", base, base+hour))
	entered := make(chan struct{})
	s.Ingester.Hang.Store(&entered)
	ctx, goAway := context.WithCancel(t.Context())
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
	s.Eventually("the second query waits", func() bool { return s.Metric("varve_queries_waiting") == 1 })
	goAway()
	<-first
	if a := <-second; a.Code != 200 {
		t.Errorf("the query that waited: got %d %s", a.Code, a.Body)
	}
}

func TestClientThatNeverReadsIsCutOff(t *testing.T) {
	s := queriertest.NewServer(t, func(c *querier.Config, _ *querier.Options) {
		c.MaxConcurrent, c.MaxWait, c.WriteTimeout = 1, time.Minute, time.Second
	})
	// An answer of some 20 MB, more than any socket buffer holds.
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
	form := url.Values{"query": {"x"}, "start": {queriertest.Seconds(base)}, "end": {queriertest.Seconds(base + 10_000_000)}, "step": {"1"}}
	fmt.Fprintf(connection, "GET /api/v1/query_range?%s HTTP/1.1\r\nHost: x\r\n\r\n", form.Encode())
	s.Eventually("the query holds the slot", func() bool { return s.Metric("varve_queries_in_flight") == 1 })
	if a := s.Get("/api/v1/query?query=1", nil); a.Code != 200 {
		t.Errorf("the query after it: got %d %s", a.Code, a.Body)
	}
}

func TestExemplars(t *testing.T) {
	s := queriertest.NewServer(t, nil)
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
		_, err := app.Append(0, labels.FromStrings("__name__", "x", "job", "a"), 0, base, 1, nil, nil, storage.AppendV2Options{
			Exemplars: []exemplar.Exemplar{{Labels: labels.FromStrings("trace_id", "t1"), Value: 7, Ts: base, HasTs: true}},
		})
		if err != nil {
			t.Fatal(err)
		}
	})
	a := s.Do("POST", "/api/v1/query_exemplars", url.Values{"query": {"rate(x[5m])"}, "start": {queriertest.Seconds(base - hour)}, "end": {queriertest.Seconds(base + hour)}})
	if a.Code != 200 || !strings.Contains(string(a.Data), `"trace_id":"t1"`) {
		t.Errorf("got %d %s, want the exemplar", a.Code, a.Body)
	}
}

func TestStepsBelowAMillisecond(t *testing.T) {
	s := queriertest.NewServer(t, nil)
	for step, code := range map[string]int{"0.0001": 400, "1e-9": 400, "0.001": 200, "1ms": 200, "0.0015": 200} {
		a := s.Get("/api/v1/query_range", url.Values{"query": {"vector(1)"}, "start": {"1"}, "end": {"1"}, "step": {step}})
		if a.Code != code || code == 400 && !strings.Contains(a.Error, `invalid parameter "step"`) {
			t.Errorf("step %s: got %d %s, want %d", step, a.Code, a.Body, code)
		}
	}
	// Instant queries have no step: what some clients send is not read.
	if a := s.Get("/api/v1/query", url.Values{"query": {"vector(1)"}, "step": {"0.0001"}}); a.Code != 200 {
		t.Errorf("an instant query with a step: got %d %s, want 200", a.Code, a.Body)
	}
}
