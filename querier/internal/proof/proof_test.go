// Package proof_test shows that any two of three ingesters answer like a single process that has every sample, provided
// that each sample is on two of them. To try more histories:
//
//	VARVE_SEED=100 go test ./querier/internal/proof -seeds 20
package proof_test

import (
	"cmp"
	"context"
	"flag"
	"fmt"
	"os"
	"runtime/debug"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/varvedb/varve/pkg/leaks"
	"github.com/varvedb/varve/proto/storepb"
)

var numSeeds = flag.Uint64("seeds", 1, "how many seeds to try, starting at VARVE_SEED")

func TestMain(m *testing.M) {
	debug.SetGCPercent(400) // The heap is small, and each query allocates megabytes.
	leaks.Main(m)
}

func forEachSeed(t *testing.T, name string, test func(t *testing.T, seed uint64)) {
	first, err := strconv.ParseUint(cmp.Or(os.Getenv("VARVE_SEED"), "1"), 10, 64)
	require.NoError(t, err, "VARVE_SEED")
	for seed := first; seed < first+*numSeeds; seed++ {
		t.Run(fmt.Sprintf("%s/seed=%d", name, seed), func(t *testing.T) { test(t, seed) })
	}
}

// halfPast is the usual length of a history, in minutes. It touches three hours, one more than a head has sums for.
const halfPast = 150

// recentSamples shows every value around history.recentMinute.
var recentSamples = query{expr: `work_total`, span: 6 * minute}

// digestQueries must take digest reads.
var digestQueries = []query{
	recentSamples,
	{expr: `work_total`, ago: 40 * minute},
	{expr: `rate(work_total[8m])`, span: 48 * minute},
	{expr: `timestamp(up)`, span: 48 * minute},
	{expr: `{__name__=~"up|work_total"}`},
	{expr: `sum by (incident, prometheus_replica) (count_over_time(work_total[10m]))`},
}

// otherQueries reach beyond the checksums, or may need Prometheus' engine.
var otherQueries = []query{
	{expr: `sum_over_time(work_total[3h])`},
	{expr: `work_total[6m]`},
	{expr: `increase(mixed_total[10m])`, startTimestamps: true},
	{expr: `count_over_time(mixed_total[10m])`},
	{expr: `mixed_total`},
}

// someOf returns all routes, or under -short a random one.
func (c *cluster) someOf(routes []route) []route {
	if !testing.Short() {
		return routes
	}
	return []route{routes[c.history.rng.IntN(len(routes))]}
}

func TestAnyPair(t *testing.T) {
	for _, tc := range []struct {
		name         string
		minutes      int
		shards       int
		withoutHA    bool
		withoutNodes bool
	}{
		{name: "the previous hour is still open", minutes: 122, shards: 1},
		{name: "without node labels at the end of the hour", minutes: 179, shards: 1, withoutNodes: true},
		{name: "without HA", minutes: halfPast, shards: 1, withoutHA: true},
		{name: "six ingesters just after the hour has closed", minutes: 126, shards: 2},
	} {
		forEachSeed(t, tc.name, func(t *testing.T, seed uint64) {
			h := newHistory(seed, tc.minutes)
			if tc.withoutHA {
				h.replicaLabel = "job"
			}
			if tc.withoutNodes {
				h.nodeLabel = "instance"
			}
			if tc.shards > 1 {
				h.addHealthyNodes() // Each ingester needs enough series to send checksums.
			}
			h.addFleet()
			c := newCluster(t, h, tc.shards)
			c.deliverRest(t, 0)
			for _, q := range digestQueries {
				c.checkBothPaths(t, q, routesWithStandby()...)
				c.checkBothPaths(t, q, c.someOf(routesWithOutage())...)
			}
			for _, q := range otherQueries {
				c.check(t, q, c.someOf(routesWithStandby())...)
				c.check(t, q, c.someOf(routesWithOutage())...)
			}
		})
	}
}

// Two ingesters are interrupted at the same moment, so what they receive afterward is the same even on nodes whose
// earlier samples differ. The third is not, so that the other pairs are mixed.
func TestRestartsAndCuts(t *testing.T) {
	for _, tc := range []struct {
		name          string
		minute        int
		interrupt     func(*ingester, *testing.T)
		knowsThisHour bool // The current hour still has checksums.
	}{
		{name: "restart from the WAL", minute: 135, interrupt: (*ingester).restartFromWAL, knowsThisHour: true},
		{name: "restart from a checkpoint", minute: 135, interrupt: (*ingester).restartFromCheckpoint},
		{name: "restart last hour", minute: 110, interrupt: (*ingester).restartFromCheckpoint, knowsThisHour: true},
		{name: "cut", minute: 135, interrupt: (*ingester).cutTwoHours, knowsThisHour: true},
		{name: "flush", minute: 135, interrupt: (*ingester).flush},
	} {
		forEachSeed(t, tc.name, func(t *testing.T, seed uint64) {
			h := newHistory(seed, halfPast)
			h.addFleet()
			c := newCluster(t, h, 1)
			require.NoError(t, c.deliver(0, tc.minute))
			for _, ing := range c.ingesters[:2] {
				tc.interrupt(ing, t)
			}
			c.deliverRest(t, tc.minute)
			c.check(t, recentSamples, routesWithStandby()...)
			if tc.knowsThisHour {
				require.Positive(t, c.digestCounts(t).matched)
			}
			c.check(t, query{expr: `work_total`, ago: 45 * minute}, routesWithOutage()...)
			c.check(t, query{expr: `increase(mixed_total[5m])`, span: 60 * minute}, c.someOf(routesWithStandby())...)
		})
	}
}

// An ingester must not vouch for samples that it once had.
func TestBlockIsGoneAfterCut(t *testing.T) {
	forEachSeed(t, "on one ingester", func(t *testing.T, seed uint64) {
		h := newHistory(seed, halfPast)
		h.addHealthyNodes()
		c := newCluster(t, h, 1)
		c.deliverRest(t, 0)
		ing := c.ingesters[0]
		ing.cutTwoHours(t)
		require.NoError(t, ing.db.Head.DeleteBlock(ing.db.Head.Blocks()[0]))
		c.check(t, query{expr: `count_over_time(work_total[1h])`}, routesWithStandby()...)
	})
}

// A query that notices one conflict starts over with all three copies, which might settle the others by luck. So each
// query selects only one. No copy may be down, because two cannot outvote each other.
func TestConflicts(t *testing.T) {
	forEachSeed(t, "one at a time", func(t *testing.T, seed uint64) {
		h := newHistory(seed, halfPast)
		h.addHealthyNodes()
		for _, inc := range conflicts {
			h.addNode(inc, h.recentMinute())
		}
		c := newCluster(t, h, 1)
		c.deliverRest(t, 0)
		for _, inc := range conflicts {
			selector := fmt.Sprintf(`work_total{incident=~"%s|%s"}`, healthy.name, inc.name)
			c.check(t, query{expr: selector, span: 6 * minute}, routesWithStandby()...)
			c.check(t, query{expr: selector + "[6m]"}, c.someOf(routesWithStandby())...)
		}
		require.Positive(t, c.digestCounts(t).matched)
	})
}

// The third copy of a sample may arrive at any time. It never changes the answer, because every pair has the sample.
func TestThirdCopiesArriveDuringQueries(t *testing.T) {
	forEachSeed(t, "half past", func(t *testing.T, seed uint64) {
		h := newHistory(seed, halfPast)
		h.addFleet()
		c := newCluster(t, h, 1)
		c.deliverRest(t, 0)

		// Each call to an ingester races with the writes of a few more series.
		batches := make(chan []timeSeries, len(h.series))
		h.rng.Shuffle(len(h.series), func(i, j int) { h.series[i], h.series[j] = h.series[j], h.series[i] })
		for batch := range slices.Chunk(h.series, 8) {
			batches <- batch
		}
		close(batches)
		var writers sync.WaitGroup
		defer writers.Wait()
		c.setHook(func(_ *ingester, _ string, stream grpc.ServerStream) grpc.ServerStream {
			writers.Go(func() { assert.NoError(t, c.deliverAfterward(<-batches, missed)) })
			return stream
		})
		for _, q := range digestQueries {
			c.check(t, q, routesWithStandby()...)
		}
		require.Positive(t, c.digestCounts(t).matched)
	})
}

// withoutDigests declines the offer of a digest read, as an ingester does that has too many groups.
type withoutDigests struct{ grpc.ServerStream }

func (s withoutDigests) RecvMsg(m any) error {
	err := s.ServerStream.RecvMsg(m)
	if lookup, ok := m.(*storepb.ScanRequest); ok {
		lookup.Output = nil
	}
	return err
}

func TestMemberWithoutDigests(t *testing.T) {
	forEachSeed(t, "one of three", func(t *testing.T, seed uint64) {
		h := newHistory(seed, halfPast)
		h.addFleet()
		for range 3 {
			h.addHealthyNodes()
		}
		c := newCluster(t, h, 1)
		c.deliverRest(t, 0)
		c.setHook(func(ing *ingester, _ string, stream grpc.ServerStream) grpc.ServerStream {
			if ing.copy == 0 {
				return withoutDigests{stream}
			}
			return stream
		})
		inOneCall := query{expr: `work_total`}
		inTwoCalls := query{expr: `{__name__=~"up|work_total"}`}
		c.check(t, inOneCall, routesWithOutage()...)
		c.check(t, inTwoCalls, routesWithOutage()...)
	})
}

// No read is a snapshot of the cluster: it sees any subset of the writes that are acknowledged while it runs. Here one
// ingester answers before a backlog arrives, and the primary afterward, with a gap in replica a. The result then comes
// from replica b, although no single process would select that. A digest read must do no worse than an ordinary one.
func TestWritesBetweenTwoAnswers(t *testing.T) {
	forEachSeed(t, "the primary misses one", func(t *testing.T, seed uint64) {
		const backlog = 4 // minutes
		r := routesWithOutage()[seed%6]
		q := query{expr: `work_total`, ago: 10 * minute}
		prepare := func() (c *cluster, catchUp func()) {
			h := newHistory(seed, halfPast)
			h.addHealthyNodes()
			h.addNode(incident{"new gap", func(s site) { s.a[s.i].fates[r.own] = missed }}, h.recentMinute())
			h.addNode(incident{"new histograms", useHistograms}, halfPast+1)
			c = newCluster(t, h, 1)
			c.take(r)
			require.NoError(t, c.deliver(0, halfPast-backlog))
			c.ask(t, c.querier, q) // Only the first query looks its series up twice, as it finds HA replicas.
			return c, sync.OnceFunc(func() { assert.NoError(t, c.deliver(halfPast-backlog, halfPast)) })
		}

		ordinary, catchUp := prepare()
		otherCall := make(chan context.Context, 1)
		ordinary.setHook(func(ing *ingester, _ string, stream grpc.ServerStream) grpc.ServerStream {
			if ing.copy == r.own {
				<-(<-otherCall).Done()
				catchUp()
			} else {
				otherCall <- stream.Context()
			}
			return withoutDigests{stream}
		})
		want := ordinary.ask(t, ordinary.querier, q)
		require.NotEqual(t, bySeries(t, ordinary.ask(t, ordinary.single, q)), bySeries(t, want))

		withBacklogBeforeRead := func() *cluster {
			c, catchUp := prepare()
			c.setHook(func(_ *ingester, method string, stream grpc.ServerStream) grpc.ServerStream {
				if method == storepb.Store_Read_FullMethodName {
					catchUp()
				}
				return stream
			})
			return c
		}
		c := withBacklogBeforeRead()
		requireSame(t, want, c.ask(t, c.querier, q), "during the writes")
		c.checkBothPaths(t, q, r)

		c = withBacklogBeforeRead()
		histograms := query{expr: `mixed_total{incident!="new gap"}`}
		got := c.ask(t, c.querier, histograms)
		requireSame(t, c.ask(t, c.single, histograms), got, "histograms that the checksums did not show")
	})
}

// brokenStream fails after it has sent a number of frames.
type brokenStream struct {
	grpc.ServerStream
	remaining int
	failures  *atomic.Int64
}

func (s *brokenStream) SendMsg(m any) error {
	if s.remaining == 0 {
		s.failures.Add(1)
		return status.Error(codes.Unavailable, "connection reset")
	}
	s.remaining--
	return s.ServerStream.SendMsg(m)
}

func TestPrimaryFailsInMidStream(t *testing.T) {
	forEachSeed(t, "half past", func(t *testing.T, seed uint64) {
		h := newHistory(seed, halfPast)
		h.padding = 2500 // The series span several frames.
		h.addFleet()
		c := newCluster(t, h, 1)
		c.deliverRest(t, 0)
		for name, frames := range map[string]int{"after the summary": 1, "after the first series": 2} {
			var failures atomic.Int64
			for _, r := range routesWithStandby() {
				c.setHook(func(ing *ingester, _ string, stream grpc.ServerStream) grpc.ServerStream {
					if ing.copy != r.own {
						return stream
					}
					return &brokenStream{ServerStream: stream, remaining: frames, failures: &failures}
				})
				r.noStandby = r.second < r.third // Each primary fails once with a standby, and once without.
				c.checkBothPaths(t, query{expr: `sum without (padding) (work_total)`}, r)
			}
			require.Positive(t, failures.Load(), name)
		}
	})
}
