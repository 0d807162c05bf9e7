package api_test

import (
	"context"
	"fmt"
	"io"
	"math"
	"net/http"
	"net/url"
	"os"
	"strings"
	"testing"
	"time"

	dto "github.com/prometheus/client_model/go"
	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/metadata"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/tsdbutil"
	"github.com/prometheus/prometheus/util/annotations"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/samples"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// Clients depend on Prometheus' exact responses, including those to invalid requests. See testdata/api.txt.
func TestResponsesMatchPrometheus(t *testing.T) {
	t.Parallel()
	s := queriertest.NewServer(t, nil)
	const until = base + 20*step
	// Prometheus returns the series of its head in order of creation, and Varve in label order.
	queriertest.Fill(t, s.Ingester.DB, queriertest.Gauge("up", base, until, "job", "b", "gpu", "0"))
	queriertest.Fill(t, s.Ingester.DB, queriertest.Gauge("up", base, until, "job", "a"))
	queriertest.Fill(t, s.Ingester.DB, queriertest.Gauge("power", base, until, "gpu", "0"))
	text, err := os.ReadFile("testdata/api.txt")
	require.NoError(t, err)

	// Lines alternate between a request and its expected response.
	var request string
	for line := range strings.Lines(string(text)) {
		line = strings.TrimSpace(line)
		switch {
		case line == "" || line[0] == '#':
			continue
		case request == "":
			request = line
			continue
		}
		target := request
		tenant := testTenant
		if other, ok := strings.CutPrefix(request, "empty "); ok {
			target = other
			tenant = "empty"
		}
		path, query, _ := strings.Cut(target, "?")
		form, err := url.ParseQuery(query)
		require.NoError(t, err)
		for _, method := range []string{http.MethodGet, http.MethodPost} {
			resp := s.Do(method, "/api/v1"+path, form, "X-Scope-OrgID", tenant)
			if method == http.MethodPost && resp.Code == http.StatusMethodNotAllowed {
				continue
			}
			body := strings.ReplaceAll(resp.Body, "\n", "␤")
			got := strings.TrimSpace(fmt.Sprint(resp.Code, " ", body))
			if got != line {
				t.Errorf("%s %s:\n got %s\nwant %s", method, request, got, line)
			}
		}
		request = ""
	}
}

// One tenant's metadata must not leak to another, even in back-to-back requests.
func TestSearchIncludesMetadata(t *testing.T) {
	t.Parallel()
	s := queriertest.NewServer(t, nil)
	s.Ingester.Families = map[string][]metadata.Metadata{
		"power": {{Type: "gauge", Unit: "W", Help: "a <b>"}},
		"reads": {{Type: "gauge"}, {Type: "counter", Help: "all"}},
		"lat":   {{Type: "histogram"}},
	}
	for _, name := range []string{"power", "reads_total", "lat_bucket", "lat_total", "unknown"} {
		queriertest.Fill(t, s.Ingester.DB, queriertest.Gauge(name, base, base+step))
	}
	const path = "/api/v1/search/metric_names"
	form := queriertest.RangeParams(base, base+step, "include_metadata", "true")
	// A name with a suffix gets its family's metadata only if the type has that suffix. Histograms have no _total.
	const want = `{"results":[{"name":"lat_bucket","type":"histogram"},{"name":"lat_total"},` +
		`{"name":"power","type":"gauge","help":"a \u003cb\u003e","unit":"W"},` +
		`{"name":"reads_total","type":"counter","help":"all"},{"name":"unknown"}]}` + "\n" +
		`{"status":"success","has_more":false}` + "\n"
	require.Equal(t, want, s.Get(path, form).Body)
	require.Equal(t, want, s.Do(http.MethodPost, path, form).Body)
	require.Contains(t, s.Do(http.MethodGet, path, form, "X-Scope-OrgID", "other").Body, `{"results":[]}`)
	form["include_score"] = []string{"true"}
	form["search[]"] = []string{"a", "w"}
	// The score comes from Prometheus' fuzzy matching. It only has to survive the adding of metadata.
	require.Contains(t, s.Get(path, form).Body, `{"name":"lat_bucket","score":0.4995,"type":"histogram"}`)

	s.Ingester.FailWith(series.Errorf(series.Unavailable, "ingester is starting"))
	require.Equal(t, 503, s.Get(path, form).Code)
}

func TestFederationOfMixedHistograms(t *testing.T) {
	t.Parallel()
	const now = base + hour
	s := queriertest.NewServer(t, func(_ *querier.Config, o *querier.Options) {
		o.Now = func() time.Time { return time.UnixMilli(now) }
	})
	custom := tsdbutil.GenerateTestCustomBucketsHistogram(1)
	native := tsdbutil.GenerateTestHistogram(1)
	for i, h := range []*histogram.Histogram{custom, native, custom} {
		queriertest.Fill(t, s.Ingester.DB, queriertest.Sample(now, 0, h, "latency", "job", fmt.Sprint(i)))
	}
	text := s.Do(http.MethodGet, "/federate", url.Values{"match[]": {"latency"}}).Body
	// The text format carries only the two with custom buckets. Skipping the one between them must not start a second
	// metric family.
	require.Equal(t, 2, strings.Count(text, "latency_count"), text)
	require.Equal(t, 1, strings.Count(text, "# TYPE"), text)
}

// Federation returns the latest sample of each series with its original timestamp.
func TestFederation(t *testing.T) {
	t.Parallel()
	const now = base + hour
	s := queriertest.NewServer(t, func(c *querier.Config, o *querier.Options) {
		c.IngesterRetention = 6 * time.Hour
		o.Now = func() time.Time { return time.UnixMilli(now) }
	})
	custom := &histogram.Histogram{
		Schema: histogram.CustomBucketsSchema, Count: 6, Sum: 9, CustomValues: []float64{.1, 1, 5},
		PositiveSpans:   []histogram.Span{{Offset: 0, Length: 1}, {Offset: 1, Length: 2}},
		PositiveBuckets: []int64{1, 1, 1},
	}
	native := tsdbutil.GenerateTestHistogram(3)
	for _, f := range []func(storage.AppenderV2){
		queriertest.Sample(now-60_000, 1, nil, "up", "job", "a", "prometheus_replica", "a"),
		queriertest.Sample(now-2_000, 2, nil, "up", "job", "a", "prometheus_replica", "a"),
		queriertest.Sample(now-1_000, 2, nil, "up", "job", "a", "prometheus_replica", "b"), // the other HA replica
		queriertest.Sample(now, 3, nil, "up", "job", "b", "instance", "x:1"),
		queriertest.Sample(now-5*60_000, 4, nil, "power"),
		queriertest.Sample(now-5*60_000-1, 4, nil, "power", "gpu", "too old"),
		queriertest.Sample(now-2_000, 5, nil, "power", "gpu", "ended"),
		queriertest.Sample(now-1_000, math.Float64frombits(value.StaleNaN), nil, "power", "gpu", "ended"),
		queriertest.Sample(now+1_000, 6, nil, "power", "gpu", "future"),
		queriertest.Sample(now, 0, custom, "custom"),
		queriertest.Sample(now, 0, native, "native"),
	} {
		queriertest.Fill(t, s.Ingester.DB, f)
	}
	text := func(form url.Values, header ...string) string {
		t.Helper()
		resp := s.Do(http.MethodGet, "/federate", form, header...)
		require.Equal(t, 200, resp.Code, resp.Body)
		require.Equal(t, "text/plain; version=0.0.4; charset=utf-8; escaping=underscores", resp.Header.Get("Content-Type"))
		return resp.Body
	}
	all := url.Values{"match[]": {`{__name__=~".+"}`, "up"}}
	// As in Prometheus, a series without an instance label gets an empty one. The text format cannot carry "native".
	// The buckets of "custom" are deltas, which give the counts 1, 2 and 3, and its spans skip le="1".
	// up{job="a"} has the timestamp of replica a, although that of b is newer: deduplication picks a replica first.
	want := fmt.Sprintf(`# TYPE custom histogram
custom_bucket{instance="",le="0.1"} 1 %[1]d
custom_bucket{instance="",le="1"} 1 %[1]d
custom_bucket{instance="",le="5"} 3 %[1]d
custom_bucket{instance="",le="+Inf"} 6 %[1]d
custom_sum{instance=""} 9 %[1]d
custom_count{instance=""} 6 %[1]d
# TYPE power untyped
power{instance=""} 4 %[2]d
# TYPE up untyped
up{instance="x:1",job="b"} 3 %[1]d
up{job="a",instance=""} 2 %[3]d
`, now, now-5*60_000, now-2_000)
	require.Equal(t, want, text(all))
	replica := fmt.Sprintf(`up{job="a",prometheus_replica="b",instance=""} 2 %d`, now-1_000)
	require.Contains(t, text(url.Values{"match[]": {"up"}, "dedup": {"false"}}), replica)
	require.Empty(t, text(nil))
	require.Empty(t, text(url.Values{"match[]": {"nosuch"}}))
	require.Empty(t, text(all, "X-Scope-OrgID", "other"))
	require.Equal(t, 400, s.Get("/federate", url.Values{"match[]": {"up{"}}).Code)
	require.Equal(t, 405, s.Do(http.MethodPost, "/federate", all).Code)

	const protobuf = "application/vnd.google.protobuf;proto=io.prometheus.client.MetricFamily;encoding=delimited"
	resp := s.Do(http.MethodGet, "/federate", url.Values{"match[]": {"native"}}, "Accept", protobuf)
	require.Equal(t, 200, resp.Code)
	var family dto.MetricFamily
	decoder := expfmt.NewDecoder(strings.NewReader(resp.Body), expfmt.NewFormat(expfmt.TypeProtoDelim))
	require.NoError(t, decoder.Decode(&family))
	got := family.Metric[0].Histogram
	floats := native.ToFloat(nil)
	require.Equal(t, dto.MetricType_HISTOGRAM, family.GetType())
	require.Equal(t, floats.PositiveBuckets, got.PositiveCount)
	require.Equal(t, floats.NegativeBuckets, got.NegativeCount)
	require.Equal(t, []float64{floats.Count, floats.Sum, floats.ZeroCount},
		[]float64{got.GetSampleCountFloat(), got.GetSampleSum(), got.GetZeroCountFloat()})
	require.Equal(t, floats.Schema, got.GetSchema())
	require.Equal(t, int(floats.PositiveSpans[1].Length), int(got.PositiveSpan[1].GetLength()))
	require.ErrorIs(t, decoder.Decode(&family), io.EOF)

	// Federation needs only the ingesters. It fails without them, because it cannot mark a response as partial.
	s.Listen(func(c *querier.Config, o *querier.Options) {
		c.IngesterRetention = 6 * time.Hour
		o.Now = func() time.Time { return time.UnixMilli(now) }
		o.Bucket = queriertest.UnavailableBucket{Bucket: o.Bucket}
		o.Registerer = nil
	})
	require.Equal(t, want, text(all))
	s.Ingester.FailWith(series.Errorf(series.Unavailable, "ingester is starting"))
	all.Set("partial_response", "true")
	require.Equal(t, 503, s.Get("/federate", all).Code)
}

// slowIngesters responds only after the request's context is done. It calls onRead when a read starts.
type slowIngesters struct {
	source.Recent
	onRead *func()
}

func (s slowIngesters) wait(ctx context.Context) {
	(*s.onRead)()
	<-ctx.Done()
}

// Scan succeeds, so that the layers above must notice the end of the context.
func (s slowIngesters) Scan(ctx context.Context, req source.Request) (source.Selection, error) {
	s.wait(ctx)
	return seriesOf(req, 1000, samples.ErrIterator(nil))
}

func (s slowIngesters) Labels(
	ctx context.Context, _ source.Request, _ string,
) ([]string, annotations.Annotations, error) {
	s.wait(ctx)
	return nil, nil, series.Errorf(series.Unavailable, "the connection was closed") // does not wrap the context's error
}

// seriesOf returns n series of the metric x whose samples all come from the given iterator.
func seriesOf(req source.Request, n int, it chunkenc.Iterator) (source.Selection, error) {
	var names []source.Name
	for i := range n {
		ls := labels.FromStrings("__name__", "x", "i", fmt.Sprint(i))
		names = append(names, source.ParseName(series.AppendLabels(nil, ls)))
	}
	return source.NewList(req, names, iteratorLoader{it})
}

// iteratorLoader implements source.Loader.
type iteratorLoader struct{ it chunkenc.Iterator }

func (l iteratorLoader) AppendChunks(dst []replicas.Chunk, _ source.Ref, _, _ int64) ([]replicas.Chunk, error) {
	return append(dst, replicas.Chunk{Samples: l, MaxTime: 1000, Weight: 1}), nil
}

func (l iteratorLoader) Iterator(chunkenc.Iterator) chunkenc.Iterator { return l.it }

// Timeouts and client disconnects yield the same status, whichever layer notices them first.
func TestTimeoutAndCancellationStatus(t *testing.T) {
	t.Parallel()
	onRead := func() {}
	s := queriertest.NewServer(t, func(c *querier.Config, o *querier.Options) {
		c.Timeout = 100 * time.Millisecond
		o.Ingesters = slowIngesters{o.Ingesters, &onRead}
	})
	form := url.Values{"query": {"x"}, "match[]": {"x"}, "start": {"1"}, "end": {"2"}, "step": {"1"}}
	paths := map[string]string{ // expected errorType; Prometheus' label endpoints always report "execution"
		"/api/v1/query": "timeout", "/api/v1/query_range": "timeout", "/api/v1/series": "timeout", "/federate": "timeout",
		"/api/v1/search/metric_names": "timeout", "/api/v1/search/label_names": "timeout",
		"/api/v1/labels": "execution", "/api/v1/label/i/values": "execution",
	}
	for path, errorType := range paths {
		if resp := s.Get(path, form); resp.Code != 503 || resp.ErrorType != errorType {
			t.Errorf("%s after timeout: got %d %.300s, want 503 %s", path, resp.Code, resp.Body, errorType)
		}
	}

	s.Listen(func(_ *querier.Config, o *querier.Options) {
		o.Ingesters = slowIngesters{o.Ingesters, &onRead}
		o.Registerer = nil
	})
	form.Set("timeout", "0.1")
	for _, path := range []string{"/api/v1/query", "/api/v1/query_range"} {
		if resp := s.Get(path, form); resp.Code != 503 || resp.ErrorType != "timeout" {
			t.Errorf("%s with timeout=0.1: got %d %s, want 503 timeout", path, resp.Code, resp.Body)
		}
	}
	form.Del("timeout")
	for path := range paths {
		ctx, cancel := context.WithCancel(t.Context())
		onRead = cancel
		r, err := http.NewRequestWithContext(ctx, http.MethodGet, path+"?"+form.Encode(), nil)
		require.NoError(t, err)
		client := &slowClient{header: http.Header{}, read: func(*slowClient) error { return nil }}
		s.Handler.ServeHTTP(client, r)
		require.Equal(t, 499, client.code, path)
	}
	ctx, cancel := context.WithCancel(t.Context())
	onRead = cancel
	client := &slowClient{read: func(*slowClient) error { return nil }}
	serveRead(ctx, s, client)
	require.Equal(t, 499, client.code, "remote read")
}

// truncatedIngesters simulates a series that head truncation removes just as it is read.
type truncatedIngesters struct{ source.Recent }

func (truncatedIngesters) Scan(_ context.Context, req source.Request) (source.Selection, error) {
	return seriesOf(req, 1, samples.ErrIterator(fmt.Errorf("cannot populate chunk 1: %w", storage.ErrNotFound)))
}

func TestHeadTruncationIsRetryable(t *testing.T) {
	s := queriertest.NewServer(t, func(_ *querier.Config, o *querier.Options) {
		o.Ingesters = truncatedIngesters{o.Ingesters}
	})
	for _, query := range []string{"x", "rate(x[5m])"} {
		resp := s.Get("/api/v1/query", url.Values{"query": {query}, "time": {"1"}})
		require.Equal(t, 503, resp.Code, "%s: %s", query, resp.Body)
		require.Contains(t, resp.Body, "please retry")
	}
}
