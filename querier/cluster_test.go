package querier_test

import (
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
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
	"github.com/prometheus/prometheus/prompb"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/ingester/rpc"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/slots"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
	"github.com/varvedb/varve/querier/quorum"
)

// serveIngester serves an ingester over gRPC, and returns it as a member that holds all slots.
func serveIngester(t testing.TB, name string, ing source.Recent, opts ...grpc.ServerOption) quorum.Member {
	server := grpc.NewServer(opts...)
	rpc.RegisterReader(server, ing, nil)
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	servers := make(chan error, 1)
	go func() { servers <- server.Serve(listener) }()
	conn, err := grpc.NewClient(listener.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	require.NoError(t, err)
	t.Cleanup(func() {
		require.NoError(t, conn.Close())
		server.Stop()
		require.NoError(t, <-servers)
	})
	return quorum.Member{Name: name, Held: slots.All(), Ingester: rpc.NewReadClient("ingester "+name, conn)}
}

// remoteIngester returns a configuration function that serves the ingester over gRPC behind a quorum reader, along with
// the given number of unreachable replicas.
func remoteIngester(
	t testing.TB, unreachable int, configure func(*querier.Config),
) func(*querier.Config, *querier.Options) {
	return func(c *querier.Config, opts *querier.Options) {
		view := &quorum.View{ReplicationFactor: 1 + unreachable}
		view.Members = append(view.Members, serveIngester(t, "ingester-0", opts.Ingesters))
		for i := range unreachable {
			name := fmt.Sprintf("ingester-%d", i+1)
			view.Members = append(view.Members, quorum.Member{Name: name, Held: slots.All(), Reason: "unreachable"})
		}
		opts.Ingesters = quorum.New(quorum.DefaultConfig(), func() *quorum.View { return view }, nil)
		if configure != nil {
			configure(c)
		}
	}
}

// appendRandom appends one hour of 100 series with incompressible values, about nine bytes per sample.
func appendRandom(app storage.AppenderV2, metric string, params ...string) {
	rng := rand.New(rand.NewPCG(1, 2))
	for i := range 100 {
		ls := labelSet(append([]string{"__name__", metric, "i", fmt.Sprint(i)}, params...)...)
		for at := base; at < base+hour; at += 30_000 {
			_, _ = app.Append(0, ls, 0, at, rng.Float64(), nil, nil, storage.AppendV2Options{})
		}
	}
}

// oneMetricBytes is enough memory to query one metric of appendRandom from a remote ingester, but not two.
// A metric takes about 108 kB: 100 series of 120 samples of nine bytes.
const oneMetricBytes = 170_000

// All selectors of a query share one budget of fetched bytes. Exceeding it is the query's fault, so it never yields a
// partial response.
func TestMaxFetchedBytes(t *testing.T) {
	s := newServer(t, remoteIngester(t, 0, func(c *querier.Config) { c.MaxMemory = oneMetricBytes }))
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
		appendRandom(app, "x")
		appendRandom(app, "y")
	})
	for range 2 { // each request has its own budget
		resp := s.Query("sum(rate(x[1h]))", base+hour)
		require.Equal(t, 200, resp.Code, resp.Body)
	}
	for _, partial := range []string{"false", "true"} {
		resp := s.Query("sum(rate(x[1h])) + sum(rate(y[1h]))", base+hour, "partial_response", partial)
		require.Equal(t, http.StatusUnprocessableEntity, resp.Code, resp.Body)
		require.Equal(t, "execution", resp.ErrorType)
		require.Contains(t, resp.Error, "(--query.max-memory)")
	}
}

// blockingIngester blocks selects for the metric "halt" until they are canceled.
type blockingIngester struct{ *queriertest.Ingester }

func (h blockingIngester) Scan(ctx context.Context, req source.Request) (source.Selection, error) {
	if slices.ContainsFunc(req.Selectors[0], func(m *labels.Matcher) bool { return m.Value == "halt" }) {
		<-ctx.Done()
	}
	return h.Ingester.Scan(ctx, req)
}

// While one query holds the shared budget, others get a retryable error. The budget is released however a query ends.
func TestMaxTotalFetchedBytes(t *testing.T) {
	s := newServer(t, func(c *querier.Config, opts *querier.Options) {
		opts.Ingesters = blockingIngester{opts.Ingesters.(*queriertest.Ingester)}
		remoteIngester(t, 0, nil)(c, opts)
		c.MaxMemory = oneMetricBytes
		opts.Memory = budget.NewPool(oneMetricBytes)
	})
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
		appendRandom(app, "x")
		appendRandom(app, "y")
	})
	get := func(query string) queriertest.Response {
		return s.Query(query, base+hour, "partial_response", "true")
	}
	for range 3 {
		require.Equal(t, 200, get("sum(rate(x[1h]))").Code)
		require.Equal(t, http.StatusUnprocessableEntity, get("sum(rate(x[1h])) + sum(rate(y[1h]))").Code)
	}

	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	// This query fetches x, and holds that memory while it waits for halt.
	form := url.Values{"query": {"sum(rate(x[1h])) + halt"}, "time": {queriertest.Seconds(base + hour)}}
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, s.URL+"/api/v1/query?"+form.Encode(), nil)
	require.NoError(t, err)
	errc := make(chan error, 1)
	go func() {
		for { // retry, because one of the queries below may be holding the budget
			response, err := http.DefaultClient.Do(request)
			if err != nil {
				errc <- err
				return
			}
			response.Body.Close()
		}
	}()
	var resp queriertest.Response
	require.Eventually(t, func() bool {
		resp = get("sum(rate(y[1h]))")
		return resp.Code != 200
	}, time.Minute, 10*time.Millisecond)
	require.Equal(t, 503, resp.Code, resp.Body)
	require.Equal(t, "unavailable", resp.ErrorType)
	require.Contains(t, resp.Error, "--memory.limit); retry later")

	cancel()
	require.ErrorIs(t, <-errc, context.Canceled)
	require.Eventually(t, func() bool { return get("sum(rate(y[1h]))").Code == 200 }, time.Minute, 10*time.Millisecond)
}

// Remote read returns series in label order, so the chunks from remote ingesters count against the memory limit.
// Each metric takes about 108 kB (100 series of 120 samples), so the limit admits one but not three.
func TestRemoteReadFetchLimit(t *testing.T) {
	s := newServer(t, remoteIngester(t, 0, func(c *querier.Config) { c.MaxMemory = 250_000 }))
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) { appendRandom(app, "x") })
	response, body := s.RemoteRead(base, base+hour, prompb.ReadRequest_STREAMED_XOR_CHUNKS)
	require.Equal(t, 200, response.StatusCode, "%s", body)
	require.Len(t, countChunkSamples(t, body), 100)

	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
		appendRandom(app, "y")
		appendRandom(app, "z")
	})
	for _, kind := range queriertest.ReadResponseTypes {
		response, body = s.RemoteRead(base, base+hour, kind)
		require.Equal(t, http.StatusUnprocessableEntity, response.StatusCode, "%s", body)
		require.Contains(t, string(body), "--query.max-memory")
	}
}

// Endpoints that can carry warnings report the missing ingesters. The others never return a partial response.
func TestPartialResponseRequiresWarning(t *testing.T) {
	s := newServer(t, remoteIngester(t, 2, nil)) // One of three replicas is not a read quorum.
	s.Ingester.Families = map[string][]metadata.Metadata{"x": {{Help: "An x."}}}
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
		_, err := app.Append(0, labelSet("__name__", "x"), 0, base, 1, nil, nil, storage.AppendV2Options{
			Exemplars: []exemplar.Exemplar{{Labels: labelSet("trace_id", "1"), Value: 1, Ts: base, HasTs: true}},
		})
		require.NoError(t, err)
	})
	const missing = "ingester-1 (unreachable), ingester-2 (unreachable)"
	form := queriertest.RangeParams(base, base+hour,
		"query", "x", "time", queriertest.Seconds(base), "match[]", "x", "partial_response", "true")
	for _, path := range []string{"/query", "/series", "/labels", "/label/__name__/values", "/metadata"} {
		resp := s.Get("/api/v1"+path, form)
		require.Equal(t, 200, resp.Code, "%s: %s", path, resp.Body)
		require.Len(t, resp.Warnings, 1, path)
		require.Contains(t, resp.Warnings[0], missing, path)
		require.Regexp(t, `"x"|__name__`, string(resp.Data), path)
	}
	resp := s.Get("/api/v1/query_exemplars", form)
	require.Equal(t, 503, resp.Code, resp.Body)
	require.Contains(t, resp.Error, missing)
	for _, kind := range queriertest.ReadResponseTypes {
		response, body := s.RemoteRead(base, base+hour, kind, "partial_response", "true")
		require.Equal(t, 503, response.StatusCode, "%s", body)
		require.Contains(t, string(body), missing)
	}
	form.Del("partial_response")
	require.Equal(t, 503, s.Get("/api/v1/metadata", form).Code)
}

// Limits apply after deduplication, regardless of the number of HA replicas.
func TestLimitsWithManyHAReplicas(t *testing.T) {
	const pods, replicas = 300, 30
	s := newServer(t, remoteIngester(t, 0, nil))
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
		for pod := range pods {
			for replica := range replicas {
				ls := labelSet("__name__", "x", "pod", fmt.Sprintf("%03d", pod),
					"prometheus_replica", fmt.Sprint("p-", replica))
				mustAppend(t, app, ls, base, 1)
			}
		}
	})
	form := queriertest.RangeParams(base, base+hour, "match[]", "x")
	require.Len(t, s.Get("/api/v1/label/pod/values", form).Strings(t), pods)
	for limit, want := range map[string]int{"100": 100, "299": 299, "300": 300, "301": 300, "9223372036854775807": 300} {
		form.Set("limit", limit)
		resp := s.Get("/api/v1/series", form)
		require.Equal(t, 200, resp.Code, resp.Body)
		var all []map[string]string
		require.NoError(t, json.Unmarshal(resp.Data, &all))
		require.Len(t, all, want, limit)
		require.Equal(t, want < pods, len(resp.Warnings) > 0, "%s: %s", limit, resp.Warnings)
		if len(resp.Warnings) > 0 {
			require.Contains(t, resp.Warnings[0], "truncated")
		}
	}
}

// brokenStream fails after it has sent a number of messages.
type brokenStream struct {
	grpc.ServerStream
	remaining int
}

func (s *brokenStream) SendMsg(m any) error {
	s.remaining--
	if s.remaining < 0 {
		return status.Error(codes.Unavailable, "connection reset")
	}
	return s.ServerStream.SendMsg(m)
}

// A large selection is streamed after the quorum has been chosen. If an ingester fails halfway, the query starts over
// with all replicas.
func TestIngesterFailsInMidStream(t *testing.T) {
	const numSeries, numIngesters = 3300, 3 // Each ingester has too many series to return them with the lookup.
	var victim atomic.Int64
	// Current lets the first attempt read only a quorum of two. The third ingester is the standby.
	view := &quorum.View{ReplicationFactor: numIngesters, Current: func() bool { return true }}
	padding := strings.Repeat("x", 200) // Makes the series span several frames.
	for member := range numIngesters {
		ing := queriertest.NewIngester(t, queriertest.OpenDB(t, chunkenc.EncXOR2))
		queriertest.Fill(t, ing.DB, func(app storage.AppenderV2) {
			for i := range numSeries {
				if i%numIngesters != member { // No ingester has all series, but any two do.
					mustAppend(t, app, labelSet("__name__", "x", "node", fmt.Sprint(i), "padding", padding), base, float64(i))
				}
			}
		})
		intercept := func(srv any, stream grpc.ServerStream, _ *grpc.StreamServerInfo, handle grpc.StreamHandler) error {
			if victim.Load() == int64(member) {
				stream = &brokenStream{ServerStream: stream, remaining: 2} // The summary and the first series.
			}
			return handle(srv, stream)
		}
		name := fmt.Sprint("ingester-", member)
		view.Members = append(view.Members, serveIngester(t, name, ing, grpc.StreamInterceptor(intercept)))
	}
	store := &retryCounter{Store: quorum.New(quorum.DefaultConfig(), func() *quorum.View { return view }, nil)}
	s := newServer(t, func(_ *querier.Config, opts *querier.Options) { opts.Ingesters = store })
	for member := range numIngesters {
		victim.Store(int64(member))
		resp := s.Query("sum(x)", base)
		require.Equal(t, 200, resp.Code, resp.Body)
		require.Empty(t, resp.Warnings)
		require.Contains(t, string(resp.Data), fmt.Sprintf(`"%d"`, numSeries*(numSeries-1)/2))
	}
	require.Positive(t, store.retries.Load()) // Not one per ingester, because a failed standby needs no retry.
}

// retryCounter counts the scans that ask for all replicas.
type retryCounter struct {
	*quorum.Store
	retries atomic.Int64
}

func (c *retryCounter) Scan(ctx context.Context, req source.Request) (source.Selection, error) {
	if req.AllReplicas {
		c.retries.Add(1)
	}
	return c.Store.Scan(ctx, req)
}
