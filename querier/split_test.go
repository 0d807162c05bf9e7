package querier_test

import (
	"context"
	"encoding/json"
	"fmt"
	"math"
	"math/rand/v2"
	"net"
	"net/http"
	"net/url"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/tsdbutil"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/blocks/store"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
	"github.com/varvedb/varve/querier/split"
)

// splitMember is one of several queriers that read the same data and send each other pieces over gRPC.
type splitMember struct {
	*server
	grpc *grpc.Server
}

// startQueriers starts four queriers over the data of s that split even the smallest query. configure may be nil.
func startQueriers(
	t *testing.T, s *server, configure func(i int, cfg *querier.Config, opts *querier.Options),
) []splitMember {
	return startSplitting(t, s, 4, configure)
}

// startSplitting starts n queriers that pose as four. A single one is cheaper, and sends the pieces to itself.
func startSplitting(
	t *testing.T, s *server, n int, configure func(i int, cfg *querier.Config, opts *querier.Options),
) (members []splitMember) {
	var listeners []net.Listener
	for range n {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		require.NoError(t, err)
		listeners = append(listeners, listener)
	}
	var queriers []split.Querier
	for i := range 4 {
		conn, err := grpc.NewClient("passthrough:///"+listeners[i%n].Addr().String(),
			grpc.WithTransportCredentials(insecure.NewCredentials()))
		require.NoError(t, err)
		t.Cleanup(func() { conn.Close() })
		name := fmt.Sprint("querier-", i)
		queriers = append(queriers, split.Querier{Name: name, Evaluate: split.NewClient(name, conn).Evaluate})
	}
	for i := range n {
		view := append([]split.Querier(nil), queriers...)
		view[i].Evaluate = nil // A member evaluates its own pieces without gRPC.
		m := splitMember{&server{Server: &queriertest.Server{
			T: t, Ingester: s.Ingester, Bucket: s.Bucket, Store: s.Store, Registry: prometheus.NewRegistry(),
		}}, grpc.NewServer(grpc.WaitForHandlers(true))}
		m.Listen(func(cfg *querier.Config, opts *querier.Options) {
			cfg.SplitSamples = 1
			opts.Queriers = func() []split.Querier { return view }
			if configure != nil {
				configure(i, cfg, opts)
			}
		})
		split.Register(m.grpc, m.API())
		go func() { _ = m.grpc.Serve(listeners[i]) }()
		t.Cleanup(m.grpc.Stop)
		members = append(members, m)
	}
	return members
}

// pieces returns the number of pieces that m has sent on a route.
// A piece is one querier's share of a split query. The routes are "local", "remote", "retried" and "hedged".
func (m splitMember) pieces(route string) int {
	return int(counterValue(m.T, m.Registry, "varve_query_pieces_total", route))
}

// requireSameResponses runs queries with and without splitting, and returns how many of them were split and needed
// no retry.
func requireSameResponses(t *testing.T, s *server, queries []oracleQuery) (numSplit int) {
	members := startSplitting(t, s, size(1, 4), nil)
	failures := 0
	for i, q := range queries {
		m := members[i%len(members)]
		before := m.pieces("remote")
		retried := m.pieces("retried")
		got := m.execute(q)
		if m.pieces("remote") == before {
			continue
		}
		if m.pieces("retried") == retried {
			numSplit++
		}
		want := s.execute(q)
		if diff := diffResponses(want, withPositionsOf(want, got)); diff != "" {
			t.Errorf("%s\n%s", q, diff)
			failures++
			require.Less(t, failures, 20)
		}
	}
	return numSplit
}

// Not every query can be split. The lower bounds are not derived, and only keep the test from passing vacuously.
func TestSplitMatchesUnsplit(t *testing.T) {
	t.Parallel()
	t.Run("random", func(t *testing.T) {
		rng := rand.New(rand.NewPCG(testSeed(t), 1))
		data := oracleData(rng)
		gen := queryGenerator{rng}
		queries := gen.randomQueries(data, size(40, 300))
		numSplit := requireSameResponses(t, newBucketServer(t, data, runCompactor(t)), queries)
		require.Greater(t, numSplit, len(queries)/10)
	})
	t.Run("corpus", func(t *testing.T) {
		s := newServer(t, nil)
		data := fleetData()
		for from := int64(0); from < 4*hour; from += 2 * hour {
			s.writeBlock(base+from, base+from+2*hour,
				s.Upload(func(app storage.AppenderV2) { appendFleet(t, app, data, from, from+2*hour) }))
		}
		queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) { appendFleet(t, app, data, 4*hour, fleetDuration) })
		var instant, ranges []oracleQuery
		for _, q := range subset(rand.New(rand.NewPCG(testSeed(t), 0)), corpus(t), 6) {
			instant = append(instant, oracleQuery{text: q.text, start: base + 4*hour + minute})
			ranges = append(ranges,
				oracleQuery{text: q.text, start: base + 10*minute, end: base + fleetDuration, step: 7 * time.Minute})
		}
		require.Greater(t, requireSameResponses(t, s, instant), size(1, 30))
		require.Greater(t, requireSameResponses(t, s, ranges), len(ranges)/2)
	})
}

// newShardedServer returns a server whose series are spread over many shards, with two compacted days and a head.
func newShardedServer(t *testing.T) *server {
	s := newServer(t, nil)
	fill := func(from, to int64) func(storage.AppenderV2) {
		return func(app storage.AppenderV2) {
			for i := range int64(24) {
				pairs := []string{"cluster", fmt.Sprint(i % 3), "node", fmt.Sprint("n", i/2), "pod", fmt.Sprint(i % 2)}
				extreme := []float64{1e100, 1, -1e100, 1, 1.5e308, 1.5e308, math.NaN(), math.Inf(1)}[i%8]
				values := map[string]float64{"x": float64(i % 7), "y": float64(i), "extreme": extreme}
				// The classes group the extreme values: those of 1 cancel out, those of 2 overflow, and those of 3 are
				// not finite.
				pairs = append(pairs, "class", fmt.Sprint(max(i%8/2, 1)))
				for at := from + i; at < to; at += 30 * minute {
					for name, v := range values {
						if name == "x" {
							v += float64(at / hour % 5)
						}
						if name != "y" || i%5 > 0 {
							queriertest.Sample(at, v, nil, name, pairs...)(app)
						}
					}
					queriertest.Sample(at, 0, tsdbutil.GenerateTestHistogram(i+(at-midnight)/hour), "latency", pairs...)(app)
				}
			}
		}
	}
	for from := midnight; from < midnight+2*day; from += day {
		s.writeBlock(from, from+day, s.Upload(fill(from, from+day)))
	}
	queriertest.Fill(t, s.Ingester.DB, fill(midnight+2*day, midnight+2*day+2*hour))
	return s
}

func TestSplitBySeries(t *testing.T) {
	s := newShardedServer(t)
	end := midnight + 2*day + hour
	var texts []string
	for _, op := range []string{
		"sum %s (", "avg %s (", "min %s (", "max %s (", "count %s (", "group %s (", "stddev %s (", "quantile %s (0.3, ",
		"topk %s (3, ", "bottomk %s (2, ", "limitk %s (2, ", `count_values %s ("value", `,
	} {
		for _, grouping := range []string{"", "by (cluster)", "without (node)", "without (pod)"} {
			texts = append(texts, fmt.Sprintf(op, grouping)+"max_over_time(x[1d]) + last_over_time(y[1d]))")
		}
	}
	texts = append(texts,
		"sum by (class) (last_over_time(extreme[1d]))", "avg by (class) (last_over_time(extreme[1d]))",
		"max by (class) (last_over_time(extreme[1d]))",
		"sum(avg by (cluster) (avg_over_time(x[1d])))", "count(count by (cluster) (last_over_time(x[1d])))",
		"sum(sum_over_time(x[1d])) / count(last_over_time(x[1d] offset 1h))",
		"rate(x[1d])", "sort_desc(avg_over_time(y[1d]))", "rate(latency[1d])", "histogram_count(rate(latency[1d]))",
		"sum without (pod) (rate(latency[1d]))", "avg_over_time(x[1d] @ end()) * time()",
		"sum(max_over_time(x[1d]) unless max_over_time(y[1d]))", "sum(last_over_time(y[1d]) or last_over_time(x[1d]))",
		"max_over_time(x[1d]) - on (cluster) group_left avg by (cluster) (max_over_time(y[1d]))",
		"sum(max_over_time(x[1d]) and on (pod) max_over_time(y[1d]) > 22)",
		"sum(max_over_time(x[1d]) / ignoring (pod, cluster, class) group_left max by (node) (max_over_time(y[1d])))",
		"sum(max_over_time(x[1d]) / scalar(sum(max_over_time(y[1d]))))", "topk(scalar(count(x)) / 8, max_over_time(y[1d]))",
		`sum by (team) (label_replace(max_over_time(x[1d]), "team", "$1", "node", "n(.).*"))`,
		"max_over_time(sum by (cluster) (last_over_time(x[1h]))[1d:1h])", "sum(sum_over_time((x > bool 3)[1d:30m]))",
		"last_over_time(y[1d]) or last_over_time(x[1d])",
		"max by (node) (last_over_time(y[1d]) > 9 or last_over_time(x[1d]))",
		"topk(3, 0 * (last_over_time(y[1d]) > 9 or last_over_time(x[1d])))",
		"absent(max_over_time(x[1d]) > 9)", "absent(max_over_time(x[1d]) > 99)",
		// These fail, because series in different shards or in the same one are duplicates.
		`sum(label_replace(max_over_time(x[1d]), "node", "", "", ""))`, `sum(rate({__name__=~"x|y"}[1d]))`,
		"sum(max_over_time(x[1d]) + ignoring (node) max_over_time(y[1d]))",
	)
	var queries []oracleQuery
	for _, text := range texts {
		queries = append(queries,
			oracleQuery{text: text, start: end}, oracleQuery{text: text, start: end - 2*hour, end: end, step: time.Hour})
	}
	require.Equal(t, len(queries), requireSameResponses(t, s, queries))

	m := startSplitting(t, s, 1, nil)[0]
	require.Contains(t, m.Get("/api/v1/explain", url.Values{
		"query": {"sum(rate(x[1d]))"}, "time": {queriertest.Seconds(end)},
	}).Body, "split by series: on querier-0, querier-1, querier-2, querier-3; partial aggregations merged")
	byTime := m.Get("/api/v1/explain", queriertest.RangeParams(midnight, end, "query", "sum(rate(x[1h]))", "step", "1h"))
	require.Regexp(t, `split by time: [^"]* every 1h on querier-3`, byTime.Body)
	require.Contains(t, m.Get("/api/v1/explain", url.Values{
		"query": {"sum(rate(x[1d]))"}, "time": {queriertest.Seconds(end)}, "analyze": {"true"},
	}).Body, "would be split, but is analyzed in this querier alone")
}

// Only a piece finds out that a query needs all series. That is not a failure of its querier.
func TestIndivisibleQueryIsNotRetried(t *testing.T) {
	s := newShardedServer(t)
	end := midnight + 2*day + hour
	members := startQueriers(t, s, nil)
	// A partial aggregation returns exec.ErrNeedsAllSeries for native histograms, and for an invalid quantile.
	for _, text := range []string{"sum(rate(latency[1d]))", "quantile(2, rate(x[1d]))"} {
		for _, m := range members { // The answer of the first piece decides, and only for one member is that local.
			q := oracleQuery{text: text, start: end}
			before := m.pieces("remote")
			require.Empty(t, diffResponses(s.execute(q), m.execute(q)))
			require.Greater(t, m.pieces("remote"), before, text)
			require.Zero(t, m.pieces("retried"), text)
		}
	}
}

// newSplitServer returns a server with two hours of an HA pair in the bucket.
func newSplitServer(t *testing.T) *server {
	s := newServer(t, nil)
	s.Upload(func(app storage.AppenderV2) {
		for i := range 40 {
			queriertest.Gauge("up", base, base+2*hour, "job", fmt.Sprint(i/2), "prometheus_replica", fmt.Sprint(i%2))(app)
		}
		queriertest.Gauge("late", base+hour+50*minute, base+2*hour, "job", "0", "pod", "a")(app)
		queriertest.Gauge("late", base+hour+50*minute, base+2*hour, "job", "0", "pod", "b")(app)
	})
	return s
}

func (s *server) queryTwoHours(query string, params ...string) queriertest.Response {
	return s.QueryRange(query, base, base+2*hour, "60", params...)
}

func TestSplitCarriesOptionsAndErrors(t *testing.T) {
	s := newSplitServer(t)
	m := startSplitting(t, s, 1, nil)[0]
	for _, c := range []struct {
		query  string
		params []string
		code   int
	}{
		{"count(up)", nil, http.StatusOK},
		{"count(up)", []string{"dedup", "false"}, http.StatusOK},
		{"count(up)", []string{"lookback_delta", "1ms", "max_source_resolution", "0s"}, http.StatusOK},
		{"count(up offset 1s)", []string{"lookback_delta", "1ms"}, http.StatusOK},
		{"1 + sum(rate(up[2m]))", nil, http.StatusOK},
		{"up * on (job) late", nil, http.StatusUnprocessableEntity}, // fails only in the last piece
	} {
		before := m.pieces("remote")
		want, got := s.queryTwoHours(c.query, c.params...), m.queryTwoHours(c.query, c.params...)
		// There are four pieces, of which the coordinator evaluates one itself.
		require.Equal(t, before+3, m.pieces("remote"), c.query)
		require.Equal(t, c.code, got.Code, got.Body)
		require.Equal(t, want.Body, got.Body)
	}
	require.Zero(t, m.pieces("retried"))

	type stats struct {
		Stats struct {
			Samples struct{ TotalQueryableSamples int }
		}
	}
	var want, got stats
	require.NoError(t, json.Unmarshal(s.queryTwoHours("sum(up)", "stats", "all").Data, &want))
	require.NoError(t, json.Unmarshal(m.queryTwoHours("sum(up)", "stats", "all").Data, &got))
	require.GreaterOrEqual(t, got.Stats.Samples.TotalQueryableSamples, want.Stats.Samples.TotalQueryableSamples)
	require.Positive(t, got.Stats.Samples.TotalQueryableSamples)
}

func TestSplitOnlyLargeQueries(t *testing.T) {
	members := startQueriers(t, newSplitServer(t), func(i int, cfg *querier.Config, _ *querier.Options) {
		// Member 0 splits only large queries, member 1 none, and the others all that can be split.
		// split.Estimate counts an uncompacted sample four times. The 9,600 samples of up thus suffice for four pieces
		// of 3,000, and the 40 of late not even for two.
		cfg.SplitSamples = []int64{3000, 0, 1, 1}[i]
	})
	require.Equal(t, http.StatusOK, members[0].queryTwoHours(`late{job="0"}`).Code)
	require.Equal(t, http.StatusOK, members[1].queryTwoHours("up").Code)
	require.Zero(t, members[0].pieces("remote")+members[1].pieces("remote"))
	require.Equal(t, http.StatusOK, members[0].queryTwoHours("up").Code)
	require.Equal(t, 3, members[0].pieces("remote"))
	require.Zero(t, members[2].pieces("local")+members[3].pieces("local"), "pieces are not split again")

	for i, want := range []string{
		`not split: estimated work of \d+ samples, \d+ of them in ingesters; each piece needs 3000 \S+"`,
		`not split: --query.split-samples is 0`,
		`not split: estimated .* by time: the query has one step; by series: .*`,
	} {
		form := url.Values{"query": {`max_over_time(late{job="0"}[1m])`}, "time": {queriertest.Seconds(base + 2*hour)}}
		require.Regexp(t, want, members[i].Get("/api/v1/explain", form).Body)
	}
}

// A new tenant has no blocks from which to estimate the work.
func TestSplitRecentData(t *testing.T) {
	s := newServer(t, nil)
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
		for i := range 400 {
			node := fmt.Sprint("n", i/2)
			replica := fmt.Sprint(i % 2)
			queriertest.Gauge("up", base, base+10*minute, "node", node, "prometheus_replica", replica)(app)
		}
	})
	// A series in an ingester costs about 400 samples (recentSeriesCost), so 400 series suffice for four pieces, three
	// of them remote. The two series of n1 do not, even if recentSeries counts each sampledShards (16) times.
	m := startSplitting(t, s, 1, func(_ int, cfg *querier.Config, _ *querier.Options) { cfg.SplitSamples = 20_000 })[0]
	for query, pieces := range map[string]int{"count(up)": 3, "up > 0": 3, "sum(rate(up[5m]))": 3, `up{node="n1"}`: 0} {
		for _, q := range []oracleQuery{
			{text: query, start: base + 10*minute, end: base + 10*minute},
			{text: query, start: base, end: base + 10*minute, step: time.Minute},
		} {
			before := m.pieces("remote")
			want := s.execute(q)
			require.Empty(t, diffResponses(want, withPositionsOf(want, m.execute(q))), q)
			require.Equal(t, pieces, m.pieces("remote")-before, q)
		}
	}
	form := url.Values{
		"query": {"count(up)"}, "step": {"60"},
		"start": {queriertest.Seconds(base)}, "end": {queriertest.Seconds(base + hour)},
	}
	require.Contains(t, m.Get("/api/v1/explain", form).Body, "split by series")
}

// hookedIngester calls a function, if one is set, before each read.
type hookedIngester struct {
	source.Recent
	hook atomic.Pointer[func(context.Context) error]
}

func (h *hookedIngester) Scan(ctx context.Context, req source.Request) (source.Selection, error) {
	if hook := h.hook.Load(); hook != nil {
		if err := (*hook)(ctx); err != nil {
			return nil, err
		}
	}
	return h.Recent.Scan(ctx, req)
}

// hang makes reads block until they are canceled. The returned channels report both events.
func (h *hookedIngester) hang() (entered, canceled chan struct{}) {
	entered = make(chan struct{}, 100)
	canceled = make(chan struct{}, 100)
	h.hook.Store(new(func(ctx context.Context) error {
		entered <- struct{}{}
		<-ctx.Done()
		canceled <- struct{}{}
		return ctx.Err()
	}))
	return entered, canceled
}

// startInBackground sends a query that is canceled by the returned function.
func (s *server) startInBackground(path string, form url.Values) context.CancelFunc {
	ctx, cancel := context.WithCancel(s.T.Context())
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, s.URL+path+"?"+form.Encode(), nil)
	require.NoError(s.T, err)
	go func() {
		if resp, err := http.DefaultClient.Do(r); err == nil {
			resp.Body.Close()
		}
	}()
	return cancel
}

func TestSplitFailures(t *testing.T) {
	t.Parallel()
	s := newSplitServer(t)
	want := s.queryTwoHours("sum(up)").Body
	// start returns the coordinator, and another querier with its view of the ingesters.
	start := func(t *testing.T, configure func(*querier.Config, *querier.Options)) (_, _ splitMember, _ *hookedIngester) {
		ingester := &hookedIngester{Recent: s.Ingester}
		members := startSplitting(t, s, 3, func(i int, cfg *querier.Config, opts *querier.Options) {
			if i == 2 {
				cfg.MaxConcurrent = 1
				opts.Ingesters = ingester
				if configure != nil {
					configure(cfg, opts)
				}
			}
		})
		return members[0], members[2], ingester
	}
	requireRecovered := func(t *testing.T, m splitMember, route string) {
		require.Equal(t, want, m.queryTwoHours("sum(up)").Body)
		require.Positive(t, m.pieces(route))
	}

	t.Run("dies during a piece", func(t *testing.T) {
		m, other, ingester := start(t, nil)
		entered, _ := ingester.hang()
		go func() {
			<-entered
			other.grpc.Stop()
		}()
		requireRecovered(t, m, "retried")
	})
	t.Run("hangs", func(t *testing.T) {
		m, _, ingester := start(t, nil)
		_, canceled := ingester.hang()
		requireRecovered(t, m, "hedged")
		<-canceled
	})
	t.Run("has no free slot", func(t *testing.T) {
		m, other, ingester := start(t, nil)
		entered, _ := ingester.hang()
		defer other.startInBackground("/api/v1/series", url.Values{"match[]": {"up"}})()
		<-entered
		requireRecovered(t, m, "retried")
	})
	t.Run("has other settings", func(t *testing.T) {
		m, _, _ := start(t, func(cfg *querier.Config, _ *querier.Options) { cfg.ReplicaLabels = nil })
		requireRecovered(t, m, "retried")
	})
	t.Run("cannot reach the ingesters", func(t *testing.T) {
		m, _, ingester := start(t, nil)
		ingester.hook.Store(new(func(context.Context) error { return series.Errorf(series.Unavailable, "no route") }))
		requireRecovered(t, m, "retried")
		partial := m.queryTwoHours("sum(up)", "partial_response", "true")
		require.Equal(t, http.StatusOK, partial.Code)
		require.Contains(t, fmt.Sprint(partial.Warnings), "no route")
	})
	t.Run("exceeds the memory limit", func(t *testing.T) {
		m, _, _ := start(t, func(cfg *querier.Config, _ *querier.Options) { cfg.MaxMemory = 1000 })
		got := m.queryTwoHours("up")
		require.Equal(t, http.StatusUnprocessableEntity, got.Code, got.Body)
		require.Equal(t, "execution", got.ErrorType)
		require.Zero(t, m.pieces("retried"))
	})
	t.Run("is canceled", func(t *testing.T) {
		m, other, ingester := start(t, nil)
		entered, canceled := ingester.hang()
		cancel := m.startInBackground("/api/v1/query_range",
			queriertest.RangeParams(base, base+2*hour, "query", "sum(up)", "step", "60"))
		<-entered
		require.Regexp(t, `"endpoint":"piece".*"step":"1m","client":"querier-0"`,
			other.Get("/api/v1/status/active_queries", nil).Body)
		cancel()
		<-canceled
		slotIsFree := func() bool { return other.Metric("varve_queries_in_flight") == 0 }
		require.Eventually(t, slotIsFree, time.Minute, time.Millisecond)
	})
	t.Run("has an older block list", func(t *testing.T) {
		cfg := queriertest.StoreConfig()
		cfg.SyncInterval = time.Hour
		cfg.MaxBlockListAge = 24 * time.Hour
		stale, err := store.Open(cfg, store.Options{Catalog: catalog.New(s.Bucket), Objects: &s.Objects})
		require.NoError(t, err)
		defer stale.Close()
		require.NoError(t, stale.Sync(t.Context(), testTenant))
		s.Upload(func(app storage.AppenderV2) {
			for at := base; at < base+2*hour; at += step {
				mustAppend(t, app, labels.FromStrings("__name__", "up", "job", "imported"), at, 1)
			}
		})
		m, _, _ := start(t, func(_ *querier.Config, opts *querier.Options) { opts.Bucket = stale })
		got := m.queryTwoHours("sum(up)").Body
		// The stale querier must catch up with the coordinator's block list, instead of failing its piece.
		require.NotEqual(t, want, got)
		require.Equal(t, s.queryTwoHours("sum(up)").Body, got)
		require.Zero(t, m.pieces("retried"))
	})
}
