package e2e

import (
	"fmt"
	"net/url"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

// Queriers find each other and share large queries, by time and by series. Results do not change when one of them
// freezes or dies.
func TestClusterSplitsQueries(t *testing.T) {
	t.Parallel()
	// The low threshold splits even these queries, and without a cache each run evaluates them again.
	c := newCluster(t, "--replication-factor=1", "--query.split-samples=1000", "--query.cache-size=0B")
	start := time.Date(2025, 6, 3, 0, 0, 0, 0, time.UTC)
	blk := blocktest.Write(t, func(app storage.AppenderV2) {
		for node := range int64(16) {
			ls := labels.FromStrings("__name__", "power", "cluster", fmt.Sprint(node%2), "node", fmt.Sprint("n", node))
			for i := range int64(1440) {
				_, err := app.Append(0, ls, 0, start.UnixMilli()+i*60_000, float64(i*node%701), nil, nil, storage.AppendV2Options{})
				require.NoError(t, err)
			}
		}
	})
	runImport(t, "--tenant=anonymous", "--storage.path="+t.TempDir(), "--objstore.config-file="+c.bucketConfig,
		filepath.Dir(blk))
	c.start("ingester", "ingester")
	coordinator := c.start("querier-0", "querier")
	c.waitSettled(1)
	// The range query can be split by time, and the instant query only by series.
	run := func() (results []string) {
		for _, resp := range []apiResponse{
			coordinator.get("/api/v1/query_range", url.Values{
				"query": {"avg by (cluster) (power)"}, "step": {"10m"},
				"start": {formatTime(start)}, "end": {formatTime(start.Add(24 * time.Hour))},
			}),
			coordinator.query("avg by (cluster) (max_over_time(power[1d]))", start.Add(24*time.Hour)),
		} {
			require.Equal(t, "success", resp.Status, resp.Error)
			require.Len(t, resp.result(t), 2)
			results = append(results, string(resp.Data))
		}
		return results
	}
	pieces := func(route string) float64 {
		return metricValue(t, coordinator.server, `varve_query_pieces_total{route="`+route+`"}`)
	}
	want := run()
	require.Zero(t, pieces("remote"))

	frozen := c.start("querier-1", "querier")
	killed := c.start("querier-2", "querier")
	c.waitSettled(1)
	waitFor(t, "both queries run on all queriers", func() bool {
		sent := pieces("remote")
		failed := pieces("retried")
		require.Equal(t, want, run())
		// Each of the two queries sends a piece to each of the two other queriers.
		return pieces("remote") == sent+4 && pieces("retried") == failed
	})

	frozen.signal(syscall.SIGSTOP)
	defer frozen.signal(syscall.SIGCONT)
	killed.kill()
	require.Equal(t, want, run())
}
