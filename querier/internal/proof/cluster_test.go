package proof_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/ingester/local"
	"github.com/varvedb/varve/ingester/rpc"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
	"github.com/varvedb/varve/querier/quorum"
)

// ingester serves scans from a real head.
type ingester struct {
	queriertest.Ingester // Empty. It supplies the other methods of source.Recent.

	dir    string
	db     local.DB
	copy   int // which of the three copies of its slots it has
	held   slots.Set
	client source.Recent
}

func newIngester(t *testing.T) *ingester {
	ing := &ingester{dir: t.TempDir()}
	ing.open(t)
	t.Cleanup(func() { require.NoError(t, ing.db.Head.Close()) })
	return ing
}

func (ing *ingester) Scan(ctx context.Context, req source.Request) (source.Selection, error) {
	return ing.db.Scan(ctx, req)
}

func (ing *ingester) open(t *testing.T) {
	opts := head.Options{ChunkRange: 15 * minute, SegmentSize: 1 << 20, OnDamage: func(head.Damage) error { return nil }}
	h, err := head.Open(t.Context(), ing.dir, opts)
	require.NoError(t, err)
	ing.db = local.DB{Head: h, Cache: local.NewCache(64 << 20), Epoch: ing.db.Epoch + 1000}
}

func (ing *ingester) restartFromWAL(t *testing.T) {
	require.NoError(t, ing.db.Head.Close())
	ing.open(t)
}

func (ing *ingester) restartFromCheckpoint(t *testing.T) {
	require.NoError(t, ing.db.Head.Checkpoint(t.Context(), math.MinInt64))
	ing.restartFromWAL(t)
}

// cutTwoHours is a regular cut, which leaves the series in the head.
func (ing *ingester) cutTwoHours(t *testing.T) { ing.cut(t, start+120*minute) }

// flush cuts everything, so the next samples create their series anew.
func (ing *ingester) flush(t *testing.T) { ing.cut(t, math.MaxInt64) }

func (ing *ingester) cut(t *testing.T, before int64) {
	opts := head.CutOptions{Before: before, KeepSince: before, BlockWidth: func(int64) int64 { return 120 * minute }}
	require.NoError(t, ing.db.Head.Cut(t.Context(), opts))
}

// write appends the samples in the minutes [from, to) for which arrives returns true. arrives may change the sample.
func (ing *ingester) write(all []timeSeries, from, to int, arrives func(*sample) bool) (err error) {
	var app head.Appender
	app.Begin(context.Background(), ing.db.Head)
	defer func() { err = errors.Join(err, app.Commit()) }()
	keys := slots.DefaultKeys()
	for _, ts := range all {
		ls := series.AppendLabels(nil, ts.labels)
		if !ing.held.Has(keys.Slot(queriertest.Tenant, ls)) {
			continue
		}
		var dst *head.Series
		var s sample
		for _, s = range ts.samples[from:to] {
			if s.unsent || !arrives(&s) {
				continue
			}
			if dst == nil {
				dst = app.GetOrCreate(ls)
			}
			stored := toHeadSample(s)
			if _, err := app.Append(dst, &stored); err != nil {
				return err
			}
		}
	}
	return nil
}

func toHeadSample(s sample) head.Sample {
	if !s.isHistogram {
		return head.Sample{ST: s.st, T: s.t, V: s.v}
	}
	return head.Sample{ST: s.st, T: s.t, H: &histogram.Histogram{
		Count: uint64(s.v), Sum: s.v, PositiveSpans: []histogram.Span{{Length: 1}}, PositiveBuckets: []int64{int64(s.v)},
	}}
}

// cluster is a querier over remote ingesters, beside a single process that receives every sample in order.
type cluster struct {
	history   *history
	ingesters []*ingester
	querier   *queriertest.Server
	view      atomic.Pointer[quorum.View]

	singleHead *ingester
	single     *queriertest.Server

	mu   sync.Mutex
	hook callHook // may be nil
}

// callHook runs before an ingester serves a call, and may wrap its stream.
type callHook func(ing *ingester, method string, stream grpc.ServerStream) grpc.ServerStream

const ownZone = "own"

// newCluster starts a cluster without samples, in which each copy is spread over the given number of ingesters.
func newCluster(t *testing.T, h *history, shards int) *cluster {
	c := &cluster{history: h, singleHead: newIngester(t)}
	c.singleHead.held = slots.All()
	for i := range numCopies * shards {
		ing := newIngester(t)
		ing.copy = i / shards
		ing.client = c.serve(t, ing)
		c.ingesters = append(c.ingesters, ing)
	}
	// Each copy is divided differently, so an ingester shares slots with all those of the other copies.
	for slot := range slots.Slot(slots.Count) {
		for i := range numCopies {
			c.ingesters[i*shards+h.rng.IntN(shards)].held.Add(slot)
		}
	}

	now := func() time.Time { return time.UnixMilli(h.now()) }
	c.single = queriertest.NewServer(t, func(_ *querier.Config, opts *querier.Options) {
		opts.Now = now
		opts.Ingesters = c.singleHead
	})
	c.querier = queriertest.NewServer(t, func(_ *querier.Config, opts *querier.Options) {
		cfg := quorum.DefaultConfig()
		cfg.Zone = ownZone
		opts.Now = now
		opts.Ingesters = quorum.New(cfg, c.view.Load, opts.Registerer)
	})
	return c
}

func (c *cluster) serve(t *testing.T, ing *ingester) source.Recent {
	intercept := func(srv any, stream grpc.ServerStream, info *grpc.StreamServerInfo, handle grpc.StreamHandler) error {
		c.mu.Lock()
		hook := c.hook
		c.mu.Unlock()
		if hook != nil {
			stream = hook(ing, info.FullMethod, stream)
		}
		return handle(srv, stream)
	}
	server := grpc.NewServer(grpc.StreamInterceptor(intercept), grpc.WaitForHandlers(true))
	rpc.RegisterReader(server, ing, nil)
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
	return rpc.NewReadClient("ingester", conn)
}

func (c *cluster) setHook(hook callHook) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.hook = hook
}

// deliver writes the minutes [from, to) to the single process, and to the ingesters that get them in time.
func (c *cluster) deliver(from, to int) error {
	errs := []error{c.singleHead.write(c.history.series, from, to, func(*sample) bool { return true })}
	for _, ing := range c.ingesters {
		errs = append(errs, ing.write(c.history.series, from, to, func(s *sample) bool {
			fate := s.fates[ing.copy]
			if fate == outvoted {
				s.v = s.minority
			}
			return fate != late && fate != missed
		}))
	}
	return errors.Join(errs...)
}

// deliverAfterward writes the samples of some series to the ingesters on which they have the given fate.
func (c *cluster) deliverAfterward(some []timeSeries, f fate) error {
	var errs []error
	for _, ing := range c.ingesters {
		errs = append(errs, ing.write(some, 0, c.history.minutes, func(s *sample) bool { return s.fates[ing.copy] == f }))
	}
	return errors.Join(errs...)
}

// deliverRest completes a history that has been delivered up to the given minute.
func (c *cluster) deliverRest(t *testing.T, from int) {
	require.NoError(t, c.deliver(from, c.history.minutes))
	require.NoError(t, c.deliverAfterward(c.history.series, late))
	require.NoError(t, c.deliverAfterward(c.history.series, repeated))
}

// route places the three copies in zones. The querier prefers its own zone, and picks the standby by the names of the
// others. So whichever name it picks for a query, the six permutations make it read each pair with either as primary.
type route struct {
	own, second, third int
	thirdIsDown        bool
	noStandby          bool // All three are asked, as after a change of membership.
}

func routesWithStandby() (routes []route) {
	for own := range numCopies {
		next, last := (own+1)%numCopies, (own+2)%numCopies
		routes = append(routes, route{own: own, second: next, third: last}, route{own: own, second: last, third: next})
	}
	return routes
}

func routesWithOutage() []route {
	routes := routesWithStandby()
	for i := range routes {
		routes[i].thirdIsDown = true
	}
	return routes
}

func (c *cluster) take(r route) {
	zones := map[int]string{r.own: ownZone, r.second: "second", r.third: "third"}
	view := &quorum.View{ReplicationFactor: numCopies, Current: func() bool { return !r.noStandby }}
	for i, ing := range c.ingesters {
		m := quorum.Member{Name: fmt.Sprint("ingester-", i), Zone: zones[ing.copy], Held: ing.held, Ingester: ing.client}
		if r.thirdIsDown && ing.copy == r.third {
			m.Ingester = nil
			m.Reason = "down"
		}
		view.Members = append(view.Members, m)
	}
	c.view.Store(view)
}

// query is an instant query, or a range query of six steps if it has a span.
type query struct {
	expr            string
	ago, span       int64 // in ms; it ends that long ago
	startTimestamps bool
}

func (c *cluster) ask(t *testing.T, s *queriertest.Server, q query) queriertest.Response {
	t.Helper()
	end := c.history.now() - q.ago
	path := "/api/v1/query"
	if q.span > 0 {
		path = "/api/v1/query_range"
	}
	step := queriertest.Seconds(q.span / 6)
	form := queriertest.RangeParams(end-q.span, end, "query", q.expr, "time", queriertest.Seconds(end), "step", step)
	resp := s.Do(http.MethodGet, path, form, "X-Prometheus-Use-Start-Timestamps", fmt.Sprint(q.startTimestamps))
	require.Equal(t, http.StatusOK, resp.Code, "%+v: %s", q, resp.Error)
	require.Contains(t, resp.Body, `"metric"`, "%+v has no result", q)
	return resp
}

// check requires the answer of the single process on each route.
func (c *cluster) check(t *testing.T, q query, routes ...route) {
	t.Helper()
	want := c.ask(t, c.single, q)
	for _, r := range routes {
		c.checkRoute(t, q, r, want)
	}
}

func (c *cluster) checkRoute(t *testing.T, q query, r route, want queriertest.Response) {
	t.Helper()
	c.take(r)
	requireSame(t, want, c.ask(t, c.querier, q), fmt.Sprintf("query %+v, route %+v", q, r))
}

// digestCounts holds the values of varve_querier_digest_series_total.
type digestCounts struct{ matched, refetched float64 }

func (c *cluster) digestCounts(t *testing.T) digestCounts {
	families, err := c.querier.Registry.Gather()
	require.NoError(t, err)
	byResult := map[string]float64{}
	for _, family := range families {
		if family.GetName() != "varve_querier_digest_series_total" {
			continue
		}
		for _, m := range family.Metric {
			byResult[m.Label[0].GetValue()] = m.GetCounter().GetValue()
		}
	}
	return digestCounts{matched: byResult["matched"], refetched: byResult["refetched"]}
}

// checkBothPaths is like check, and also requires that on each route, some series match and others are refetched.
func (c *cluster) checkBothPaths(t *testing.T, q query, routes ...route) {
	t.Helper()
	want := c.ask(t, c.single, q)
	for _, r := range routes {
		before := c.digestCounts(t)
		c.checkRoute(t, q, r, want)
		after := c.digestCounts(t)
		require.Greater(t, after.matched, before.matched, "matched: query %+v, route %+v", q, r)
		require.Greater(t, after.refetched, before.refetched, "refetched: query %+v, route %+v", q, r)
	}
}

// requireSame compares two answers, except for the order of their series, and names a series that differs.
func requireSame(t *testing.T, want, got queriertest.Response, what string) {
	t.Helper()
	if want.Body == got.Body {
		return
	}
	wantSeries, gotSeries := bySeries(t, want), bySeries(t, got)
	for name := range wantSeries {
		require.Equal(t, wantSeries[name], gotSeries[name], "%s, series %s", what, name)
	}
	for name := range gotSeries {
		require.NotEmpty(t, wantSeries[name], "%s, extra series %s", what, name)
	}
	require.ElementsMatch(t, want.Warnings, got.Warnings, what)
}

func bySeries(t *testing.T, resp queriertest.Response) map[string][]string {
	var data struct {
		Result []struct {
			Metric                               map[string]string
			Value, Values, Histogram, Histograms json.RawMessage
		}
	}
	require.NoError(t, json.Unmarshal(resp.Data, &data))
	all := map[string][]string{}
	for _, r := range data.Result {
		name := labels.FromMap(r.Metric).String()
		all[name] = append(all[name], fmt.Sprintf("%s%s%s%s", r.Value, r.Values, r.Histogram, r.Histograms))
	}
	return all
}
