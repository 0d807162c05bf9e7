package e2e

import (
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/tsdbutil"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	"github.com/varvedb/varve/pkg/remotewrite"
)

// A cluster on S3 downsamples imported data and compacts it into a monthly block. A querier whose retention rules leave
// only aggregates must return the same results as one that reads raw samples.
func TestClusterQueriesMonthlyBlock(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	s3 := blocktest.NewS3(t)
	c := newCluster(t, "--replication-factor=1", "--compactor.interval=200ms", "--compactor.wait-period=1s")
	require.NoError(t, os.WriteFile(c.bucketConfig, s3.Config, 0o666))
	start := time.Date(2025, 6, 3, 0, 0, 0, 0, time.UTC)
	blk := blocktest.Write(t, func(app storage.AppenderV2) {
		for i := range int64(3 * 5760) { // Three days at 15s intervals.
			// The counter and the histogram reset about every 4h10m, so resets fall inside the aggregated hours.
			for name, v := range map[string]int64{"energy_total": i % 997, "coolant_celsius": 30, "latency": 0} {
				h := tsdbutil.GenerateTestHistogram(i % 1000)
				if name != "latency" {
					h = nil
				}
				if name == "coolant_celsius" && i == 7000 {
					v = 6553 // A rare peak.
				}
				ls := labels.FromStrings("__name__", name, "cluster", "eu")
				at := start.UnixMilli() + i*15_000
				_, err := app.Append(0, ls, 0, at, float64(v), h, nil, storage.AppendV2Options{})
				require.NoError(t, err)
			}
		}
	})
	runImport(t, "--tenant=anonymous", "--storage.path="+t.TempDir(), "--objstore.config-file="+c.bucketConfig,
		filepath.Dir(blk))
	c.start("ingester", "ingester")
	compactor := c.start("compactor", "compactor")
	waitFor(t, "a monthly block exists", func() bool {
		listing, _ := catalogtest.Load(t.Context(), s3, "anonymous")
		return slices.ContainsFunc(listing.Downsampled, (*block.Manifest).IsPartOfMonth)
	})
	full := c.start("full", "querier")
	c.waitSettled(1)
	// The resolution "0s" forces raw samples. Rounding hides differences in floating-point error.
	queryRange := func(n *node, query, resolution string) apiResponse {
		resp := n.get("/api/v1/query_range", url.Values{
			"query": {"round(" + query + ", 1e-6)"}, "start": {"2025-06-03T02:00:00Z"}, "end": {"2025-06-06T00:00:00Z"},
			"step": {"1h"}, "max_source_resolution": {resolution},
		})
		require.Equal(t, "success", resp.Status, resp.Error)
		return resp
	}
	want := map[string]string{}
	for _, query := range []string{
		// 1h15s is the step plus the scrape interval, like Grafana's $__rate_interval.
		"sum by (cluster) (rate(energy_total[1h15s]))", "energy_total", "resets(energy_total[1d])",
		"histogram_quantile(0.9, sum(rate(latency[1h15s])))", "histogram_count(increase(latency[6h]))",
	} {
		want[query] = string(queryRange(full, query, "0s").Data)
		require.Greater(t, strings.Count(want[query], "["), 70, query) // There are 71 steps.
	}
	requireSameFromAggregates := func(n *node) {
		for query, data := range want {
			const scans = `varve_query_scans_total{source="downsampled"}`
			before := metricValue(t, n.server, scans)
			got := queryRange(n, query, "auto")
			require.JSONEq(t, data, string(got.Data), query)
			require.Empty(t, append(got.Infos, got.Warnings...), query)
			require.Greater(t, metricValue(t, n.server, scans), before, query)
		}
	}
	requireSameFromAggregates(full)
	explained := full.get("/api/v1/explain", url.Values{
		"query": {`avg_over_time(coolant_celsius{cluster="eu"}[2d])`}, "time": {"2025-06-05T12:00:00Z"}, "analyze": {"true"},
	})
	var data struct{ Text string }
	mustUnmarshal(t, explained.Data, &data)
	require.Regexp(t, `ingesters: \d+ of 1024 slots, on 1 of 1 ingesters\n.*: 1h aggregates\n`, data.Text)
	require.Regexp(t, ` bytes_read=[1-9]`, data.Text)
	require.Contains(t, string(queryRange(full, "max_over_time(coolant_celsius[1h])", "0s").Data), `"6553"`)

	// Raw samples expire only once the compactor has written the 5m aggregates too.
	const rule = "--retention={} raw 30d, downsampled forever"
	compactor.interrupt()
	c.start("expiring", "compactor", rule)
	waitFor(t, "all downsampled blocks are complete", func() bool {
		listing, err := catalogtest.Load(t.Context(), s3, "anonymous")
		return err == nil && len(listing.Downsampled) == 6 &&
			!slices.ContainsFunc(listing.Downsampled, (*block.Manifest).Partial)
	})
	hourly := c.start("hourly", "querier", rule)
	c.waitSettled(1)
	requireSameFromAggregates(hourly)
	hottest := queryRange(hourly, "max_over_time(coolant_celsius[1h])", "auto")
	require.Contains(t, string(hottest.Data), `"6553"`)
	// irate needs raw samples, so the result must say that they have expired.
	require.Contains(t, fmt.Sprint(queryRange(hourly, "irate(energy_total[5m])", "auto").Infos), "expired")
	require.JSONEq(t, `["eu"]`, string(hourly.get("/api/v1/label/cluster/values", nil).Data))
}

// The compactor merges the ingesters' copies of today's ranges and projects them, and a querier reads the projections
// although the ingesters still have the samples.
func TestClusterProjectsToday(t *testing.T) {
	t.Parallel()
	const (
		step   = 5 * time.Minute
		steps  = 8 * 12 // The ingesters upload the first six hours.
		series = 20
	)
	midnight := time.Now().UTC().Truncate(24 * time.Hour)
	// With one shard, the compactor would find so few series not worth projecting.
	c := newCluster(t, "--replication-factor=2", "--compactor.min-shards=2", "--compactor.interval=100ms",
		"--compactor.wait-period=0s")
	// All members start at 08:00, so that the samples are today's whenever the test runs.
	skew := time.Until(midnight.Add(8 * time.Hour))
	c.beforeStart = func(n *node) { n.skew = skew }
	c.start("ingester-0", "ingester")
	c.start("ingester-1", "ingester")
	c.start("compactor", "compactor")
	distributor := c.start("distributor", "distributor")
	querier := c.start("querier", "querier")
	c.waitSettled(2)
	for from := 0; from < steps; from += 12 {
		distributor.writeWithRetry(remotewrite.Protocol1, historyRequest(series, midnight, step, from, from+12))
	}

	panel := func(path, resolution string) string {
		resp := querier.get(path, url.Values{
			"query": {"sum(history)"}, "step": {"30m"}, "max_source_resolution": {resolution},
			"start": {midnight.Format(time.RFC3339)}, "end": {midnight.Add(steps * step).Format(time.RFC3339)},
		})
		require.Equal(t, "success", resp.Status, resp.Error)
		return string(resp.Data)
	}
	want := panel("/api/v1/query_range", "0s")
	waitFor(t, "the uploaded ranges are read from projections", func() bool {
		day := midnight.Format(time.DateOnly)
		return strings.Contains(panel("/api/v1/explain", "auto"), day+"T00:30:00Z to "+day+"T05:30:00Z: projections")
	})
	require.JSONEq(t, want, panel("/api/v1/query_range", "auto"))
}
