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

	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// Clients were written for Prometheus' answers, those to wrong requests included. testdata/api.txt has them.
func TestAnswersAreThoseOfPrometheus(t *testing.T) {
	t.Parallel()
	s := queriertest.NewServer(t, nil)
	const until = base + 20*step
	queriertest.Fill(t, s.Ingester.DB, queriertest.Gauge("up", base, until, "job", "a"))
	queriertest.Fill(t, s.Ingester.DB, queriertest.Gauge("up", base, until, "job", "b", "gpu", "0"))
	queriertest.Fill(t, s.Ingester.DB, queriertest.Gauge("power", base, until, "gpu", "0"))
	text, err := os.ReadFile("testdata/api.txt")
	require.NoError(t, err)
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
		target, tenant := request, fleet
		if other, ok := strings.CutPrefix(request, "empty "); ok {
			target, tenant = other, "empty"
		}
		path, query, _ := strings.Cut(target, "?")
		form, err := url.ParseQuery(query)
		require.NoError(t, err)
		for _, method := range []string{http.MethodGet, http.MethodPost} {
			a := s.Do(method, "/api/v1"+path, form, "X-Scope-OrgID", tenant)
			if method == http.MethodPost && a.Code == http.StatusMethodNotAllowed {
				continue
			}
			if got := strings.TrimSpace(fmt.Sprint(a.Code, " ", strings.ReplaceAll(a.Body, "\n", "␤"))); got != line {
				t.Errorf("%s %s:\n got %s\nwant %s", method, request, got, line)
			}
		}
		request = ""
	}
}

// Metadata of one tenant are not another's, also a moment later.
func TestASearchDescribesMetrics(t *testing.T) {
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
	form := url.Values{"start": {queriertest.Seconds(base)}, "end": {queriertest.Seconds(base + step)}, "include_metadata": {"true"}}
	const want = `{"results":[{"name":"lat_bucket","type":"histogram"},{"name":"lat_total"},` +
		`{"name":"power","type":"gauge","help":"a \u003cb\u003e","unit":"W"},` +
		`{"name":"reads_total","type":"counter","help":"all"},{"name":"unknown"}]}` + "\n" +
		`{"status":"success","has_more":false}` + "\n"
	require.Equal(t, want, s.Get(path, form).Body)
	require.Equal(t, want, s.Do(http.MethodPost, path, form).Body)
	require.Contains(t, s.Do(http.MethodGet, path, form, "X-Scope-OrgID", "other").Body, `{"results":[]}`)
	form["include_score"], form["search[]"] = []string{"true"}, []string{"a", "w"}
	require.Contains(t, s.Get(path, form).Body, `{"name":"lat_bucket","score":0.4995,"type":"histogram"}`)

	s.Ingester.FailWith(series.Errorf(series.Unavailable, "it starts"))
	require.Equal(t, 503, s.Get(path, form).Code)
}

// Another Prometheus scrapes the newest samples, each with its own time.
func TestFederation(t *testing.T) {
	t.Parallel()
	const now = base + hour
	s := queriertest.NewServer(t, func(c *querier.Config, o *querier.Options) {
		c.IngesterRetention = 6 * time.Hour
		o.Now = func() time.Time { return time.UnixMilli(now) }
	})
	custom := &histogram.Histogram{
		Schema: histogram.CustomBucketsSchema, Count: 6, Sum: 9, CustomValues: []float64{.1, 1, 5},
		PositiveSpans: []histogram.Span{{Offset: 0, Length: 1}, {Offset: 1, Length: 2}}, PositiveBuckets: []int64{1, 1, 1},
	}
	native := tsdbutil.GenerateTestHistogram(3)
	for _, f := range []func(storage.AppenderV2){
		queriertest.Sample(now-60_000, 1, nil, "up", "job", "a", "prometheus_replica", "a"),
		queriertest.Sample(now-2_000, 2, nil, "up", "job", "a", "prometheus_replica", "a"),
		queriertest.Sample(now-1_000, 2, nil, "up", "job", "a", "prometheus_replica", "b"), // its twin
		queriertest.Sample(now, 3, nil, "up", "job", "b", "instance", "x:1"),
		queriertest.Sample(now-5*60_000, 4, nil, "power"),
		queriertest.Sample(now-5*60_000-1, 4, nil, "power", "gpu", "too old"),
		queriertest.Sample(now-2_000, 5, nil, "power", "gpu", "ended"),
		queriertest.Sample(now-1_000, math.Float64frombits(value.StaleNaN), nil, "power", "gpu", "ended"),
		queriertest.Sample(now+1_000, 6, nil, "power", "gpu", "of tomorrow"),
		queriertest.Sample(now, 0, custom, "custom"),
		queriertest.Sample(now, 0, native, "native"),
	} {
		queriertest.Fill(t, s.Ingester.DB, f)
	}
	text := func(form url.Values, header ...string) string {
		t.Helper()
		a := s.Do(http.MethodGet, "/federate", form, header...)
		require.Equal(t, 200, a.Code, a.Body)
		require.Equal(t, "text/plain; version=0.0.4; charset=utf-8; escaping=underscores", a.ContentType)
		return a.Body
	}
	all := url.Values{"match[]": {`{__name__=~".+"}`, "up"}}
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
	twin := fmt.Sprintf(`up{job="a",prometheus_replica="b",instance=""} 2 %d`, now-1_000)
	require.Contains(t, text(url.Values{"match[]": {"up"}, "dedup": {"false"}}), twin)
	require.Empty(t, text(nil))
	require.Empty(t, text(url.Values{"match[]": {"nosuch"}}))
	require.Empty(t, text(all, "X-Scope-OrgID", "other"))
	require.Equal(t, 400, s.Get("/federate", url.Values{"match[]": {"up{"}}).Code)
	require.Equal(t, 405, s.Do(http.MethodPost, "/federate", all).Code)

	const protobuf = "application/vnd.google.protobuf;proto=io.prometheus.client.MetricFamily;encoding=delimited"
	a := s.Do(http.MethodGet, "/federate", url.Values{"match[]": {"native"}}, "Accept", protobuf)
	require.Equal(t, 200, a.Code)
	var family dto.MetricFamily
	decoder := expfmt.NewDecoder(strings.NewReader(a.Body), expfmt.NewFormat(expfmt.TypeProtoDelim))
	require.NoError(t, decoder.Decode(&family))
	got, floats := family.Metric[0].Histogram, native.ToFloat(nil)
	require.Equal(t, dto.MetricType_HISTOGRAM, family.GetType())
	require.Equal(t, floats.PositiveBuckets, got.PositiveCount)
	require.Equal(t, floats.NegativeBuckets, got.NegativeCount)
	require.Equal(t, []float64{floats.Count, floats.Sum, floats.ZeroCount},
		[]float64{got.GetSampleCountFloat(), got.GetSampleSum(), got.GetZeroCountFloat()})
	require.Equal(t, floats.Schema, got.GetSchema())
	require.Equal(t, int(floats.PositiveSpans[1].Length), int(got.PositiveSpan[1].GetLength()))
	require.ErrorIs(t, decoder.Decode(&family), io.EOF)

	// What is so new is at the ingester. Without that there is no answer, as it could not say that it is partial.
	s.Listen(func(c *querier.Config, o *querier.Options) {
		c.IngesterRetention = 6 * time.Hour
		o.Now, o.Bucket, o.Registerer = func() time.Time { return time.UnixMilli(now) }, queriertest.UnavailableStore{}, nil
	})
	require.Equal(t, want, text(all))
	s.Ingester.FailWith(series.Errorf(series.Unavailable, "it starts"))
	all.Set("partial_response", "true")
	require.Equal(t, 503, s.Get("/federate", all).Code)
}

// late is a store whose answers come just when the request has ended. It calls asked when one has begun.
type late struct {
	querier.Store
	asked *func()
}

func (l late) Querier(context.Context, string, int64, int64, series.BlockSet) (storage.Querier, series.BlockSet, error) {
	return lateQuerier{storage.NoopQuerier(), l}, nil, nil
}

func (l late) ChunkQuerier(context.Context, string, int64, int64, series.BlockSet) (storage.ChunkQuerier, series.BlockSet, error) {
	(*l.asked)()
	return queriertest.HangingChunkQuerier{ChunkQuerier: storage.NoopChunkedQuerier()}, nil, nil
}

func (l late) wait(ctx context.Context) {
	(*l.asked)()
	<-ctx.Done()
}

type lateQuerier struct {
	storage.Querier
	late late
}

func (l lateQuerier) Select(ctx context.Context, _ bool, _ *storage.SelectHints, _ ...*labels.Matcher) storage.SeriesSet {
	return &lateSet{SeriesSet: storage.EmptySeriesSet(), wait: func() { l.late.wait(ctx) }}
}

func (l lateQuerier) LabelNames(
	ctx context.Context, _ *storage.LabelHints, _ ...*labels.Matcher,
) ([]string, annotations.Annotations, error) {
	l.late.wait(ctx)
	return nil, nil, series.Errorf(series.Unavailable, "the connection was closed") // by whom it does not know
}

func (l lateQuerier) LabelValues(
	ctx context.Context, _ string, _ *storage.LabelHints, _ ...*labels.Matcher,
) ([]string, annotations.Annotations, error) {
	return l.LabelNames(ctx, nil)
}

// lateSet has a thousand series, the first of which comes late.
type lateSet struct {
	storage.SeriesSet
	wait func()
	at   int
}

func (s *lateSet) Next() bool {
	s.wait()
	s.at++
	return s.at <= 1000
}

func (s *lateSet) At() storage.Series {
	return storage.NewListSeries(labels.FromStrings("__name__", "x", "i", fmt.Sprintf("%04d", s.at)), nil)
}

// Whoever notices first that a request has no time left, or no client: the answer is the same.
func TestWhatEndsARequestIsNoFaultOfItsQuery(t *testing.T) {
	t.Parallel()
	asked := func() {}
	s := queriertest.NewServer(t, func(c *querier.Config, o *querier.Options) {
		c.Timeout, c.ReplicaLabels, o.Bucket = 100*time.Millisecond, nil, late{asked: &asked}
	})
	form := url.Values{"query": {"x"}, "match[]": {"x"}, "start": {"1"}, "end": {"2"}, "step": {"1"}}
	paths := map[string]string{ // with their errorType: Prometheus' API has one only for labels
		"/api/v1/query": "timeout", "/api/v1/query_range": "timeout", "/api/v1/series": "timeout", "/federate": "timeout",
		"/api/v1/search/metric_names": "timeout", "/api/v1/search/label_names": "timeout",
		"/api/v1/labels": "execution", "/api/v1/label/i/values": "execution",
	}
	for path, errorType := range paths {
		if a := s.Get(path, form); a.Code != 503 || a.ErrorType != errorType {
			t.Errorf("%s without time: got %d %.300s, want 503 %s", path, a.Code, a.Body, errorType)
		}
	}

	s.Listen(func(c *querier.Config, o *querier.Options) {
		c.ReplicaLabels, o.Bucket, o.Registerer = nil, late{asked: &asked}, nil
	})
	form.Set("timeout", "0.1")
	for _, path := range []string{"/api/v1/query", "/api/v1/query_range"} {
		if a := s.Get(path, form); a.Code != 503 || a.ErrorType != "timeout" {
			t.Errorf("%s with timeout=0.1: got %d %s, want 503 timeout", path, a.Code, a.Body)
		}
	}
	form.Del("timeout")
	for path := range paths {
		ctx, goAway := context.WithCancel(t.Context())
		asked = goAway
		r, err := http.NewRequestWithContext(ctx, http.MethodGet, path+"?"+form.Encode(), nil)
		require.NoError(t, err)
		client := &slowClient{header: http.Header{}, read: func(*slowClient) error { return nil }}
		s.API.ServeHTTP(client, r)
		require.Equal(t, 499, client.code, path)
	}
	ctx, goAway := context.WithCancel(t.Context())
	asked = goAway
	client := &slowClient{read: func(*slowClient) error { return nil }}
	serveRead(ctx, s, client)
	require.Equal(t, 499, client.code, "a remote read")
}

// moved is a store of a series that leaves memory just when it is read.
type moved struct{ querier.Store }

func (moved) Querier(context.Context, string, int64, int64, series.BlockSet) (storage.Querier, series.BlockSet, error) {
	return movedQuerier{storage.NoopQuerier()}, nil, nil
}

type movedQuerier struct{ storage.Querier }

func (movedQuerier) Select(context.Context, bool, *storage.SelectHints, ...*labels.Matcher) storage.SeriesSet {
	return &oneSeries{SeriesSet: storage.EmptySeriesSet(), one: &storage.SeriesEntry{
		Lset: labels.FromStrings("__name__", "x"),
		SampleIteratorFn: func(chunkenc.Iterator) chunkenc.Iterator {
			return movedIterator{chunkenc.NewNopIterator()}
		},
	}}
}

type oneSeries struct {
	storage.SeriesSet
	one  storage.Series
	read bool
}

func (s *oneSeries) Next() bool         { first := !s.read; s.read = true; return first }
func (s *oneSeries) At() storage.Series { return s.one }

type movedIterator struct{ chunkenc.Iterator }

func (movedIterator) Err() error {
	return fmt.Errorf("cannot populate chunk 1: %w", storage.ErrNotFound)
}

func TestSamplesThatMoveWhileTheyAreReadAreAskedForAgain(t *testing.T) {
	s := queriertest.NewServer(t, func(_ *querier.Config, o *querier.Options) { o.Bucket = moved{} })
	for _, query := range []string{"x", "rate(x[5m])"} {
		a := s.Get("/api/v1/query", url.Values{"query": {query}, "time": {"1"}})
		require.Equal(t, 503, a.Code, "%s: %s", query, a.Body)
		require.Contains(t, a.Body, "please retry")
	}
}
