package e2e

import (
	"fmt"
	"math/rand/v2"
	"net/url"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// TestClusterCacheSeesEveryWrite writes samples at random times, while an ingester is killed and returns. A query that
// starts after a write was acknowledged must count it, even though most of its steps come from the cache.
func TestClusterCacheSeesEveryWrite(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	distributor, querier := c.startDefault()
	const (
		step  = 10 * time.Minute
		steps = 72
	)
	start := time.Now().Add(-steps * step).Truncate(step)
	rng := rand.New(rand.NewPCG(1, 2))
	want := map[string]int{}
	writes := 0
	writeAndCheck := func() {
		writes++
		at := start.Add(time.Duration(rng.IntN(steps)) * step)
		encoder := remotewrite.NewEncoder(remotewrite.Protocol2)
		encoder.Series(series.FromStrings("__name__", "m", "node", fmt.Sprint("node-", writes)))
		encoder.Sample(0, at.UnixMilli(), 1)
		distributor.writeWithRetry(remotewrite.Protocol2, encoder.Snappy())
		// The step exceeds the lookback delta of 5m, so each sample counts at exactly one step.
		want[fmt.Sprint(at.Unix())]++

		resp := querier.get("/api/v1/query_range", url.Values{
			"query": {"count(m)"}, "start": {formatTime(start)}, "end": {formatTime(start.Add(steps * step))}, "step": {"10m"},
		})
		require.Equal(t, "success", resp.Status, resp.Error)
		got := map[string]int{}
		for _, point := range resp.result(t)[0].Values {
			var count string
			mustUnmarshal(t, point[1], &count)
			got[string(point[0])], _ = strconv.Atoi(count)
		}
		require.Equal(t, want, got)
	}
	untilCacheIsUsed := func() {
		const hits = `varve_query_cache_requests_total{result="hit"}`
		before := metricValue(t, querier.server, hits)
		waitFor(t, "queries use the cache", func() bool {
			writeAndCheck()
			return metricValue(t, querier.server, hits) >= before+5
		})
	}
	untilCacheIsUsed()
	c.nodes["ingester-0"].kill()
	untilCacheIsUsed()
	c.start("ingester-0", "ingester")
	untilCacheIsUsed()
	c.waitSettled(3) // All three ingesters are active again.
	untilCacheIsUsed()
}
