package querier_test

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"net/url"
	"slices"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/metadata"
	"github.com/prometheus/prometheus/prompb"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
	"github.com/varvedb/varve/pkg/storerpc"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
	"github.com/varvedb/varve/querier/quorum"
)

// behindTheWire makes of the server's ingester one of another process, beside others that cannot be asked.
func behindTheWire(t testing.TB, gone int, change func(*querier.Config)) func(*querier.Config, *querier.Options) {
	return func(c *querier.Config, opts *querier.Options) {
		server := grpc.NewServer()
		storerpc.Register(server, opts.Ingesters.(storerpc.Reader))
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		require.NoError(t, err)
		served := make(chan error, 1)
		go func() { served <- server.Serve(listener) }()
		conn, err := grpc.NewClient(listener.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
		require.NoError(t, err)
		t.Cleanup(func() {
			require.NoError(t, conn.Close())
			server.Stop()
			require.NoError(t, <-served)
		})
		view := &quorum.View{ReplicationFactor: 1 + gone}
		view.Members = append(view.Members, quorum.Member{Name: "ingester-0", Held: slots.All(), Ingester: storerpc.NewClient("ingester ingester-0", conn)})
		for i := range gone {
			view.Members = append(view.Members, quorum.Member{Name: fmt.Sprintf("ingester-%d", i+1), Held: slots.All(), Reason: "it is gone"})
		}
		opts.Ingesters = quorum.New(quorum.DefaultConfig(), func() *quorum.View { return view }, nil)
		if change != nil {
			change(c)
		}
	}
}

// noise fills 100 series of a metric with an hour of values that take some nine bytes each.
func noise(app storage.AppenderV2, metric string, more ...string) {
	rnd := rand.New(rand.NewPCG(1, 2))
	for i := range 100 {
		ls := labels.FromStrings(append([]string{"__name__", metric, "i", fmt.Sprint(i)}, more...)...)
		for at := base; at < base+hour; at += 30_000 {
			_, _ = app.Append(0, ls, 0, at, rnd.Float64(), nil, nil, storage.AppendV2Options{})
		}
	}
}

// All selectors of a query share one bound on what it reads from others, and nobody takes its end for a fault of theirs.
func TestAQueryReadsNoMoreThanItMay(t *testing.T) {
	s := serve(t, behindTheWire(t, 0, func(c *querier.Config) { c.MaxFetchedBytes = 170_000 }))
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) { noise(app, "x"); noise(app, "y") })
	ask := func(query string, more ...string) queriertest.Response {
		form := url.Values{"query": {query}, "time": {queriertest.Seconds(base + hour)}}
		for i := 0; i < len(more); i += 2 {
			form.Set(more[i], more[i+1])
		}
		return s.Get("/api/v1/query", form)
	}
	for range 2 { // each has a budget of its own
		a := ask("sum(rate(x[1h]))")
		require.Equal(t, 200, a.Code, a.Body)
	}
	for _, partial := range []string{"false", "true"} {
		a := ask("sum(rate(x[1h])) + sum(rate(y[1h]))", "partial_response", partial)
		require.Equal(t, http.StatusUnprocessableEntity, a.Code, a.Body)
		require.Equal(t, "execution", a.ErrorType)
		require.Contains(t, a.Error, "limit is 170000 (--query.max-fetched-bytes)")
	}
}

// halting is an ingester that never answers for the metric halt.
type halting struct{ querier.IngesterStore }

func (h halting) ChunkQuerier(ctx context.Context, tenant string, mint, maxt int64, skip series.BlockSet) (storage.ChunkQuerier, series.BlockSet, error) {
	q, covered, err := h.IngesterStore.ChunkQuerier(ctx, tenant, mint, maxt, skip)
	return haltingQuerier{q}, covered, err
}

type haltingQuerier struct{ storage.ChunkQuerier }

func (q haltingQuerier) Select(ctx context.Context, sorted bool, hints *storage.SelectHints, matchers ...*labels.Matcher) storage.ChunkSeriesSet {
	if slices.ContainsFunc(matchers, func(m *labels.Matcher) bool { return m.Value == "halt" }) {
		<-ctx.Done()
	}
	return q.ChunkQuerier.Select(ctx, sorted, hints, matchers...)
}

// While one query has what all may have read, others are asked to come again. It is given back however a query ends.
func TestQueriesTogetherReadNoMoreThanTheyMay(t *testing.T) {
	s := serve(t, func(c *querier.Config, opts *querier.Options) {
		opts.Ingesters = halting{opts.Ingesters}
		behindTheWire(t, 0, func(c *querier.Config) { c.MaxFetchedBytes, c.MaxTotalFetchedBytes = 120_000, 120_000 })(c, opts)
	})
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) { noise(app, "x"); noise(app, "y") })
	ask := func(query string) queriertest.Response {
		return s.Get("/api/v1/query", url.Values{"query": {query}, "time": {queriertest.Seconds(base + hour)}, "partial_response": {"true"}})
	}
	for range 3 {
		require.Equal(t, 200, ask("sum(rate(x[1h]))").Code)
		require.Equal(t, http.StatusUnprocessableEntity, ask("sum(rate(x[1h])) + sum(rate(y[1h]))").Code)
	}

	ctx, leave := context.WithCancel(t.Context())
	defer leave()
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, s.URL+"/api/v1/query?"+url.Values{"query": {"sum(rate(x[1h])) + halt"}, "time": {queriertest.Seconds(base + hour)}}.Encode(), nil)
	require.NoError(t, err)
	left := make(chan error, 1)
	go func() {
		for { // a probe below may have what all may have read, and this one is told to come again
			response, err := http.DefaultClient.Do(request)
			if err != nil {
				left <- err
				return
			}
			response.Body.Close()
		}
	}()
	var a queriertest.Response
	require.Eventually(t, func() bool { a = ask("sum(rate(y[1h]))"); return a.Code != 200 }, time.Minute, 10*time.Millisecond)
	require.Equal(t, 503, a.Code, a.Body)
	require.Equal(t, "unavailable", a.ErrorType)
	require.Contains(t, a.Error, "limit is 120000 (--memory.limit); retry later")

	leave()
	require.ErrorIs(t, <-left, context.Canceled)
	require.Eventually(t, func() bool { return ask("sum(rate(y[1h]))").Code == 200 }, time.Minute, 10*time.Millisecond)
}

// A remote read of chunks keeps nothing of what it has sent on, unless there are twins to be made one.
func TestARemoteReadOfChunksIsAStream(t *testing.T) {
	s := serve(t, behindTheWire(t, 0, func(c *querier.Config) { c.MaxFetchedBytes = 170_000 }))
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) { noise(app, "x"); noise(app, "y") })
	response, body := s.RemoteRead(base, base+hour, prompb.ReadRequest_STREAMED_XOR_CHUNKS)
	require.Equal(t, 200, response.StatusCode, "%s", body)
	require.Len(t, readChunks(t, body), 200)
	response, body = s.RemoteRead(base, base+hour, prompb.ReadRequest_SAMPLES)
	require.Equal(t, http.StatusUnprocessableEntity, response.StatusCode, "%s", body)

	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) { noise(app, "z", "prometheus_replica", "a") })
	response, body = s.RemoteRead(base, base+hour, prompb.ReadRequest_STREAMED_XOR_CHUNKS)
	require.Equal(t, http.StatusUnprocessableEntity, response.StatusCode, "%s", body)
	require.Contains(t, string(body), "--query.max-fetched-bytes")
}

// What has no room for warnings is never partial, and metadata say what they lack.
func TestPartialAnswersAlwaysSaySo(t *testing.T) {
	s := serve(t, behindTheWire(t, 2, nil))
	s.Ingester.Families = map[string][]metadata.Metadata{"x": {{Help: "An x."}}}
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
		_, err := app.Append(0, labels.FromStrings("__name__", "x"), 0, base, 1, nil, nil, storage.AppendV2Options{
			Exemplars: []exemplar.Exemplar{{Labels: labels.FromStrings("trace_id", "1"), Value: 1, Ts: base, HasTs: true}},
		})
		require.NoError(t, err)
	})
	const lacking = "ingester-1 (it is gone), ingester-2 (it is gone)"
	form := url.Values{"query": {"x"}, "start": {queriertest.Seconds(base)}, "end": {queriertest.Seconds(base + hour)}, "time": {queriertest.Seconds(base)}, "match[]": {"x"}, "partial_response": {"true"}}
	for _, path := range []string{"/query", "/series", "/labels", "/label/__name__/values", "/metadata"} {
		a := s.Get("/api/v1"+path, form)
		require.Equal(t, 200, a.Code, "%s: %s", path, a.Body)
		require.Len(t, a.Warnings, 1, path)
		require.Contains(t, a.Warnings[0], lacking, path)
		require.Regexp(t, `"x"|__name__`, string(a.Data), path)
	}
	a := s.Get("/api/v1/query_exemplars", form)
	require.Equal(t, 503, a.Code, a.Body)
	require.Contains(t, a.Error, lacking)
	for _, kind := range []prompb.ReadRequest_ResponseType{prompb.ReadRequest_SAMPLES, prompb.ReadRequest_STREAMED_XOR_CHUNKS} {
		response, err := http.Post(s.URL+"/api/v1/read?partial_response=true", "application/x-protobuf", bytes.NewReader(queriertest.ReadRequest(t, base, base+hour, kind)))
		require.NoError(t, err)
		body, err := io.ReadAll(response.Body)
		require.NoError(t, err)
		require.NoError(t, response.Body.Close())
		require.Equal(t, 503, response.StatusCode, "%s", body)
		require.Contains(t, string(body), lacking)
	}
	form.Del("partial_response")
	require.Equal(t, 503, s.Get("/api/v1/metadata", form).Code)
}

// However many twins a series has, limits count what is shown.
func TestLimitsWithManyTwins(t *testing.T) {
	const pods, twins = 300, 30
	s := serve(t, behindTheWire(t, 0, nil))
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
		for pod := range pods {
			for twin := range twins {
				_, err := app.Append(0, labels.FromStrings("__name__", "x", "pod", fmt.Sprintf("%03d", pod), "prometheus_replica", fmt.Sprint("p-", twin)), 0, base, 1, nil, nil, storage.AppendV2Options{})
				require.NoError(t, err)
			}
		}
	})
	form := url.Values{"start": {queriertest.Seconds(base)}, "end": {queriertest.Seconds(base + hour)}, "match[]": {"x"}}
	require.Len(t, s.Get("/api/v1/label/pod/values", form).Strings(t), pods)
	for limit, want := range map[string]int{"100": 100, "299": 299, "300": 300, "301": 300, "9223372036854775807": 300} {
		form.Set("limit", limit)
		a := s.Get("/api/v1/series", form)
		require.Equal(t, 200, a.Code, a.Body)
		var all []map[string]string
		require.NoError(t, json.Unmarshal(a.Data, &all))
		require.Len(t, all, want, limit)
		require.Equal(t, want < pods, len(a.Warnings) > 0, "%s: %s", limit, a.Warnings)
		if len(a.Warnings) > 0 {
			require.Contains(t, a.Warnings[0], "truncated")
		}
	}
}
