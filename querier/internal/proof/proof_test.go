// Package proof_test shows that any two of three ingesters answer like a single process that has every sample, provided
// that each sample is on two of them. To try more histories:
//
//	VARVE_SEED=100 go test ./querier/internal/proof -seeds 20
package proof_test

import (
	"cmp"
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

// recentSamples shows every timestamp and value around history.recentMinute.
var recentSamples = query{expr: `work_total[6m]`}

var queries = []query{
	recentSamples,
	{expr: `work_total`},
	{expr: `work_total`, ago: 40 * minute},
	{expr: `sum_over_time(work_total[2h])`},
	{expr: `rate(work_total[5m])`, span: 50 * minute},
	{expr: `sum by (incident, minute) (floor(timestamp(up)))`, span: 50 * minute},
	{expr: `{__name__=~"up|work_total"}[4m]`},
	{expr: `increase(mixed_total[10m])`, startTimestamps: true},
	{expr: `mixed_total`},
	{expr: `sum by (incident, prometheus_replica) (count_over_time(work_total[10m]))`},
}

// checkQueries runs every query on every ordered pair. Under -short, the third copy is either a standby or down for a
// query, and not both in turn.
func (c *cluster) checkQueries(t *testing.T) {
	for _, q := range queries {
		routes := [][]route{routesWithStandby(), routesWithOutage()}
		if testing.Short() {
			c.check(t, q, routes[c.history.rng.IntN(len(routes))]...)
			continue
		}
		c.check(t, q, slices.Concat(routes...)...)
	}
}

func TestAnyPair(t *testing.T) {
	for _, tc := range []struct {
		name      string
		minutes   int
		shards    int
		withoutHA bool
	}{
		{name: "the previous hour is still open", minutes: 122, shards: 1},
		{name: "the previous hour has just closed", minutes: 126, shards: 1},
		{name: "the hour is about to end", minutes: 179, shards: 1},
		{name: "without HA", minutes: halfPast, shards: 1, withoutHA: true},
		{name: "six ingesters", minutes: halfPast, shards: 2},
	} {
		forEachSeed(t, tc.name, func(t *testing.T, seed uint64) {
			h := newHistory(seed, tc.minutes)
			if tc.withoutHA {
				h.replicaLabel = "job"
			}
			if tc.shards > 1 {
				h.addHealthyNodes() // Each ingester needs enough series to send checksums.
			}
			h.addFleet()
			c := newCluster(t, h, tc.shards)
			c.deliverRest(t, 0)
			c.checkQueries(t)
		})
	}
}

// Two ingesters are interrupted at the same moment, so what they receive afterward is the same even on nodes whose
// earlier samples differ. The third is not, so that the other pairs are mixed.
func TestRestartsAndCuts(t *testing.T) {
	for _, tc := range []struct {
		name      string
		minute    int
		interrupt func(*ingester, *testing.T)
	}{
		{"restart from the WAL", 135, (*ingester).restartFromWAL},
		{"restart from a checkpoint", 135, (*ingester).restartFromCheckpoint},
		{"restart in the previous hour", 110, (*ingester).restartFromCheckpoint},
		{"cut", 135, (*ingester).cutTwoHours},
		{"flush", 135, (*ingester).flush},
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
			c.check(t, query{expr: `work_total`, ago: 45 * minute}, routesWithOutage()...)
			c.check(t, query{expr: `increase(mixed_total[5m])`, span: 60 * minute}, routesWithStandby()...)
		})
	}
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
			c.check(t, query{expr: selector + "[6m]"}, routesWithStandby()...)
			c.check(t, query{expr: selector, ago: 2*minute + 1, span: 290 * second}, routesWithStandby()...)
		}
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
		c.checkQueries(t)
	})
}

// Ingesters that agree at the lookup may differ by the time that one is read. Here the primary then has a gap in
// replica a, and would select b for the whole hour. No single process would: neither before the writes, nor after.
func TestWritesBetweenLookupAndRead(t *testing.T) {
	forEachSeed(t, "the primary misses one", func(t *testing.T, seed uint64) {
		const backlog = 4 // minutes
		r := routesWithStandby()[seed%6]
		h := newHistory(seed, halfPast)
		h.addHealthyNodes()
		h.addNode(incident{"new gap", func(s site) { s.a[s.i].fates[r.own] = missed }}, h.recentMinute())
		c := newCluster(t, h, 1)
		require.NoError(t, c.deliver(0, halfPast-backlog))

		catchUp := sync.OnceValue(func() error { return c.deliver(halfPast-backlog, halfPast) })
		c.setHook(func(_ *ingester, method string, stream grpc.ServerStream) grpc.ServerStream {
			if method == storepb.Store_Read_FullMethodName {
				assert.NoError(t, catchUp())
			}
			return stream
		})
		q := query{expr: `work_total`, ago: 10 * minute}
		before := c.ask(t, c.single, q)
		c.take(r)
		got := c.ask(t, c.querier, q)
		require.NoError(t, catchUp())
		requireSame(t, before, c.ask(t, c.single, q), "the writes must not change the right answer")
		requireSame(t, before, got, "during the writes")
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
		h.padding = 1500 // The series span several frames.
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
				c.check(t, query{expr: `sum without (padding) (work_total)`}, r)
			}
			require.Positive(t, failures.Load(), name)
		}
	})
}
