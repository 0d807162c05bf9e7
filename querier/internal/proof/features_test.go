package proof_test

import (
	"errors"
	"fmt"
	"math"
	"net/http"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/proto/storepb"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
	"github.com/varvedb/varve/querier/quorum"
)

// reconfigure restarts the querier and the single process with other settings.
func (c *cluster) reconfigure(change func(*querier.Config)) {
	for _, s := range []*queriertest.Server{c.single, c.querier} {
		s.Registry = prometheus.NewRegistry()
		s.Listen(func(cfg *querier.Config, opts *querier.Options) {
			change(cfg)
			opts.Now = func() time.Time { return time.UnixMilli(c.history.now()) }
			opts.Ingesters = c.singleHead
			if s == c.querier {
				reads := quorum.DefaultConfig()
				reads.Zone = ownZone
				opts.Ingesters = quorum.New(reads, c.view.Load, opts.Registerer)
			}
		})
	}
}

func (h *history) relabel(change func(*labels.Builder)) {
	for i := range h.series {
		b := labels.NewBuilder(h.series[i].labels)
		change(b)
		h.series[i].labels = b.Labels()
	}
}

// checkInstant is like check, for an instant query with further parameters. It returns the number of matched series.
func (c *cluster) checkInstant(t *testing.T, expr string, params ...string) float64 {
	t.Helper()
	before := c.digestCounts(t)
	want := c.single.Query(expr, c.history.now(), params...)
	require.Contains(t, want.Body, `"metric"`, expr)
	for _, r := range c.someOf(routesWithStandby()) {
		c.take(r)
		got := c.querier.Query(expr, c.history.now(), params...)
		require.Equal(t, http.StatusOK, got.Code, got.Error)
		requireSame(t, want, got, fmt.Sprintf("query %s, route %+v", expr, r))
	}
	return c.digestCounts(t).matched - before.matched
}

func newFleet(t *testing.T) *cluster {
	h := newHistory(1, halfPast)
	h.addFleet()
	c := newCluster(t, h, 1)
	c.deliverRest(t, 0)
	return c
}

func TestQueryFeatures(t *testing.T) {
	c := newFleet(t)
	for name, expr := range map[string]string{
		"offset":          `work_total offset 29m`,
		"negative offset": `work_total offset -3m`,
		"at the hour":     `timestamp(work_total @ ` + queriertest.Seconds(start+120*minute) + `)`,
		"subquery":        `sum_over_time(increase(work_total[3m])[40m:7m] offset 1m)`,
		"join":            `work_total * up - work_total offset 31m`,
		"replica matcher": `work_total{prometheus_replica=~"a|b"}`,
		"one replica":     `{__name__=~"up|work_total", prometheus_replica="b"}`,
	} {
		t.Run(name, func(t *testing.T) { require.Positive(t, c.checkInstant(t, expr)) })
	}
	t.Run("without deduplication", func(t *testing.T) {
		require.Positive(t, c.checkInstant(t, `work_total`, "dedup", "false"))
	})
	t.Run("partial response", func(t *testing.T) {
		require.Positive(t, c.checkInstant(t, `work_total`, "partial_response", "true"))
	})
}

func TestReplicaLabels(t *testing.T) {
	for _, tc := range []struct {
		name, nodeLabel string
		replicaLabels   []string // The first tells a from b.
	}{
		{"custom", "node", []string{"scraper"}},
		{"in different slots", "instance", []string{"scraper"}},
		{"several", "node", []string{"__replica__", "gpu"}},
		{"part of the shard key", "instance", []string{"namespace"}},
	} {
		forEachSeed(t, tc.name, func(t *testing.T, seed uint64) {
			h := newHistory(seed, halfPast)
			h.nodeLabel = tc.nodeLabel
			h.replicaLabel = tc.replicaLabels[0]
			h.addHealthyNodes()
			h.addFleet()
			c := newCluster(t, h, 2)
			c.reconfigure(func(cfg *querier.Config) { cfg.ReplicaLabels = tc.replicaLabels })
			c.deliverRest(t, 0)
			c.check(t, recentSamples, routesWithStandby()...)
			require.Positive(t, c.digestCounts(t).matched)
		})
	}
}

// The HA replicas are stored under different names, so neither may be deduplicated before the aliases are known.
func TestAliases(t *testing.T) {
	pair := alias.DCGM()[0]
	for _, tc := range []struct {
		name, metricOfB, labelOfB string
		matches                   bool
	}{
		{name: "none is stored", metricOfB: pair.Name, labelOfB: "hostname", matches: true},
		{name: "metric", metricOfB: pair.Alias, labelOfB: "hostname"},
		{name: "label", metricOfB: pair.Name, labelOfB: "Hostname"},
	} {
		forEachSeed(t, tc.name, func(t *testing.T, seed uint64) {
			h := newHistory(seed, halfPast)
			h.addFleet()
			h.relabel(func(b *labels.Builder) {
				if b.Get("__name__") != floatMetric {
					return
				}
				metric, label := pair.Name, "hostname"
				if b.Get(h.replicaLabel) == "b" {
					metric, label = tc.metricOfB, tc.labelOfB
				}
				b.Set("__name__", metric).Set(label, b.Get("node")).Del("node")
			})
			c := newCluster(t, h, 1)
			c.deliverRest(t, 0)
			matched := c.checkInstant(t, `sum_over_time(`+pair.Name+`{Hostname=~"n.*"}[10m])`)
			require.Equal(t, tc.matches, matched > 0)
		})
	}
}

// A backfilled sample closes a gap in replica a, for which an ingester would select b.
func TestBlockInBucket(t *testing.T) {
	for name, at := range map[string]int{"in the range": 147, "in the same hour": 125, "just before the hour": 119} {
		forEachSeed(t, name, func(t *testing.T, seed uint64) {
			h := newHistory(seed, halfPast)
			h.addNode(incident{"gap", func(s site) { s.a[s.i].unsent = true }}, at)
			h.addHealthyNodes()
			c := newCluster(t, h, 1)
			c.deliverRest(t, 0)
			require.Positive(t, c.checkInstant(t, `work_total`))

			var pairs []string
			unnamed := labels.NewBuilder(h.series[0].labels).Del("__name__")
			unnamed.Range(func(l labels.Label) { pairs = append(pairs, l.Name, l.Value) })
			missing := h.series[0].samples[at]
			c.querier.UploadDir(c.single.Upload(queriertest.Sample(missing.t, missing.v, nil, floatMetric, pairs...)))
			c.checkInstant(t, `work_total`)
		})
	}
}

// The primary encodes its output anew.
func TestUnusualSamples(t *testing.T) {
	values := []float64{math.NaN(), math.Inf(-1), math.Copysign(0, -1), 5e-324, math.MaxFloat64, staleMarker(), .1}
	h := newHistory(1, halfPast)
	h.addHealthyNodes()
	h.addNode(incident{"unusual values", func(s site) {
		for i := range s.a {
			s.a[i].v = values[i%len(values)]
			s.b[i].v = values[i%len(values)]
		}
	}}, 0)
	c := newCluster(t, h, 1)
	c.deliverRest(t, 0)
	c.check(t, recentSamples, c.someOf(routesWithStandby())...)
	require.Positive(t, c.digestCounts(t).matched)
}

// beforeFirstRead calls f once, between the lookup on the first ingester and the reading of its samples.
// The querier may give up on a slow f and try again, so later calls wait for it, and the test must too.
func (c *cluster) beforeFirstRead(f func(*ingester)) (wait func()) {
	call := sync.OnceFunc(func() { f(c.ingesters[0]) })
	var hasBegun atomic.Bool
	c.setHook(func(ing *ingester, method string, stream grpc.ServerStream) grpc.ServerStream {
		if ing.copy == 0 && (method == storepb.Store_Read_FullMethodName || hasBegun.Load()) {
			hasBegun.Store(true)
			call()
		}
		return stream
	})
	return call
}

func (ing *ingester) loseDisk(t *testing.T) {
	require.NoError(t, os.RemoveAll(ing.dir))
	require.NoError(t, os.Mkdir(ing.dir, 0o777))
	_ = ing.db.Head.Close() // Its files are gone.
	ing.open(t)
}

// dropDamagedChunks damages a chunk file, lets a read notice that, and repairs the head.
func (ing *ingester) dropDamagedChunks(t *testing.T) {
	h := ing.db.Head
	require.NoError(t, h.Checkpoint(t.Context(), math.MaxInt64))
	paths, err := filepath.Glob(filepath.Join(ing.dir, head.Dir, "*.chunks"))
	require.NoError(t, err)
	f, err := os.OpenFile(paths[0], os.O_WRONLY, 0)
	require.NoError(t, err)
	_, err = f.WriteAt(make([]byte, 20_000), 0)
	require.NoError(t, errors.Join(err, f.Close()))

	v := h.View(head.AllTime())
	for s := range h.AllSeries() {
		_, _ = v.AppendChunks(nil, s, 0, math.MaxInt64)
	}
	v.Close()
	require.True(t, h.Stats().NeedsRepair)
	require.NoError(t, h.Checkpoint(t.Context(), math.MinInt64))
}

func TestPrimaryChangesBeforeRead(t *testing.T) {
	for name, change := range map[string]func(*ingester, *testing.T){
		"cut":       (*ingester).cutTwoHours,
		"flush":     (*ingester).flush,
		"restart":   (*ingester).restartFromCheckpoint,
		"lost disk": (*ingester).loseDisk,
		"repair":    (*ingester).dropDamagedChunks,
	} {
		t.Run(name, func(t *testing.T) {
			c := newFleet(t)
			wait := c.beforeFirstRead(func(ing *ingester) { change(ing, t) })
			defer wait()
			c.checkBothPaths(t, query{expr: `sum_over_time(work_total[1h])`}, routesWithStandby()[0])
		})
	}
}

// The deleted samples are outside the query's range, but leave a gap in replica a, so b is selected for the hour.
func TestTombstone(t *testing.T) {
	c := newFleet(t)
	before := c.ask(t, c.single, recentSamples)
	replica := []*labels.Matcher{labels.MustNewMatcher(labels.MatchEqual, c.history.replicaLabel, "a")}
	tombstone, err := block.NewTombstone(start+125*minute, start+128*minute, time.Now(), replica)
	require.NoError(t, err)
	for _, s := range []*queriertest.Server{c.single, c.querier} {
		require.NoError(t, catalogtest.Update(t.Context(), s.Bucket, queriertest.Tenant, catalog.Delete(tombstone)))
		require.NoError(t, s.Store.Sync(t.Context(), queriertest.Tenant))
	}
	require.NotEqual(t, before.Body, c.ask(t, c.single, recentSamples).Body)
	c.check(t, recentSamples, c.someOf(routesWithStandby())...)
}

// Neither the other series of a node nor their missed samples show in the counts.
func TestExplainCountsPermittedSeries(t *testing.T) {
	h := newHistory(1, halfPast)
	for range 150 {
		h.addNode(incident{"the first GPU misses a sample", func(s site) { s.a[s.i].fates[0] = missed }}, 147)
	}
	c := newCluster(t, h, 1)
	c.deliverRest(t, 0)
	c.take(routesWithStandby()[0])

	secondGPU := []*labels.Matcher{labels.MustNewMatcher(labels.MatchEqual, "gpu", "1")}
	ctx := tenant.Restrict(tenant.NewContext(t.Context(), queriertest.Tenant), secondGPU)
	for _, tc := range []struct {
		name, expr, want string
		analyze          bool
	}{
		{name: "planned", expr: `work_total`, want: "300 series matched, 0 refetched"},
		{name: "analyzed", expr: `work_total`, want: "300 series matched, 0 refetched", analyze: true},
		{name: "beyond the checksums", expr: `rate(work_total[2h])`, want: "0 series matched, 300 refetched"},
	} {
		ctx, explanation := querier.WithExplanation(ctx, tc.analyze)
		server := c.querier.Querier
		q, err := server.Engine().NewInstantQuery(ctx, server.Queryable(), nil, tc.expr, time.UnixMilli(h.now()))
		require.NoError(t, err)
		t.Cleanup(q.Close)
		require.NoError(t, q.Exec(ctx).Err)
		require.Contains(t, explanation.String(), "digests: "+tc.want, tc.name)
	}
}

// Queriers divide a scan by shard, and their workers by ranges of IDs, which may end within a group.
func TestShardsAndWorkersReadEachSeriesOnce(t *testing.T) {
	for _, nodeLabel := range []string{"node", "instance"} {
		forEachSeed(t, nodeLabel, func(t *testing.T, seed uint64) {
			h := newHistory(seed, halfPast)
			h.nodeLabel = nodeLabel
			h.addHealthyNodes()
			c := newCluster(t, h, 1)
			c.deliverRest(t, 0)
			c.take(routesWithStandby()[0])
			store := quorum.New(quorum.DefaultConfig(), c.view.Load, nil)
			req := source.Request{
				Tenant: queriertest.Tenant, Selectors: [][]*labels.Matcher{nil}, Start: start + 60*minute, End: h.now(),
				Identity: source.Identity{ReplicaLabels: []string{h.replicaLabel}},
				Output:   &source.Output{Start: h.now() - 5*minute, End: h.now(), Now: h.now(), Deduplicate: true},
			}
			received := 0
			for shard := range uint32(2) {
				req.Shard = encoding.Shard{Index: shard, Count: 2}
				sel, err := store.Scan(t.Context(), req)
				require.NoError(t, err)
				t.Cleanup(sel.Close)
				var from *encoding.ID
				for _, to := range sel.Summary().Quantiles {
					received += countCopies(t, sel, source.IDRange{From: from, To: &to})
					from = &to
				}
				received += countCopies(t, sel, source.IDRange{From: from})
			}
			require.Equal(t, len(h.series)/2, received, "one for each HA pair")
		})
	}
}

func countCopies(t *testing.T, sel source.Selection, ids source.IDRange) (n int) {
	join := source.NewJoin(sel.Streams(t.Context(), ids))
	for join.Next() {
		n += len(join.Copies)
	}
	require.NoError(t, join.Err())
	return n
}
