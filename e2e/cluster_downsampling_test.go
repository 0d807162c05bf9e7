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
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

// A cluster on S3 makes levels and a month of history. A querier that may read nothing but the month has the answers of
// one that reads all samples.
func TestClusterAnswersFromAMonth(t *testing.T) {
	t.Parallel()
	s3 := blocktest.NewS3(t)
	c := newCluster(t, "--replication-factor=1", "--compactor.interval=200ms", "--compactor.wait-period=1s",
		"--compactor.valid-ranges=coolant_*=0..90")
	require.NoError(t, os.WriteFile(c.bucket, s3.Config, 0o666))
	begin := time.Date(2025, 6, 3, 0, 0, 0, 0, time.UTC)
	blk := blocktest.Write(t, func(app storage.AppenderV2) {
		for i := range int64(3 * 5760) {
			for name, v := range map[string]int64{"energy_total": i % 997, "coolant_celsius": 30, "latency": 0} {
				h := tsdbutil.GenerateTestHistogram(i % 1000)
				if name != "latency" {
					h = nil
				}
				if name == "coolant_celsius" && i == 7000 {
					v = 6553
				}
				ls, at := labels.FromStrings("__name__", name, "cluster", "eu"), begin.UnixMilli()+i*15_000
				_, err := app.Append(0, ls, 0, at, float64(v), h, nil, storage.AppendV2Options{})
				require.NoError(t, err)
			}
		}
	})
	bring := start(t, filepath.Join(bin, "varve"), "import", "--tenant=anonymous", "--storage.path="+t.TempDir(),
		"--objstore.config-file="+c.bucket, filepath.Dir(blk))
	waitFor(t, "the import ends", bring.ended)
	require.Zero(t, bring.cmd.ProcessState.ExitCode(), bring.log)
	c.start("ingester", "ingester")
	c.start("compactor", "compactor")
	waitFor(t, "there is a month", func() bool {
		all, _ := catalog.ListDownsampled(t.Context(), s3, "anonymous", nil)
		return slices.ContainsFunc(all, (*block.Manifest).InMonth)
	})
	all, thin := c.start("all", "querier"), c.start("thin", "querier", "--retention={} raw 30d, 1h forever")
	c.settled(1)
	ask := func(of *node, query, resolution string) answer {
		a := of.get("/api/v1/query_range", url.Values{
			"query": {"round(" + query + ", 1e-6)"}, "start": {"2025-06-03T02:00:00Z"}, "end": {"2025-06-06T00:00:00Z"},
			"step": {"1h"}, "max_source_resolution": {resolution},
		})
		require.Equal(t, "success", a.Status, a.Error)
		return a
	}
	for _, query := range []string{
		"sum by (cluster) (rate(energy_total[1h15s]))", "energy_total", "resets(energy_total[1d])",
		"histogram_quantile(0.9, sum(rate(latency[1h15s])))", "histogram_count(increase(latency[6h]))",
	} {
		want := ask(all, query, "0s")
		require.Greater(t, strings.Count(string(want.Data), "["), 70, query)
		for _, of := range []*node{all, thin} {
			before := metric(t, of.server, `varve_query_pushdowns_total{source="downsampled"}`)
			got := ask(of, query, "auto")
			require.JSONEq(t, string(want.Data), string(got.Data), query)
			require.Empty(t, append(got.Infos, got.Warnings...), query)
			require.Greater(t, metric(t, of.server, `varve_query_pushdowns_total{source="downsampled"}`), before, query)
		}
	}
	require.Contains(t, string(ask(all, "max_over_time(coolant_celsius[1h])", "0s").Data), `"6553"`)
	hottest := ask(thin, "max_over_time(coolant_celsius[1h])", "auto")
	require.NotContains(t, string(hottest.Data), `"6553"`)
	require.Contains(t, fmt.Sprint(hottest.Infos), "excluded 1 out-of-range samples of coolant_celsius")
	require.Contains(t, fmt.Sprint(ask(thin, "irate(energy_total[5m])", "auto").Infos), "expired")
	require.JSONEq(t, `["eu"]`, string(thin.get("/api/v1/label/cluster/values", nil).Data))
}
