package e2e

import (
	"encoding/json"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

// TestImport imports TSDB blocks, kills the import partway and reruns it. Varve must then return the same results as
// the PromQL engine does over the original blocks.
func TestImport(t *testing.T) {
	t.Parallel()
	t.Run("filesystem", func(t *testing.T) {
		skipIfShort(t)
		dir := t.TempDir()
		bkt, err := bucket.OpenDir(filepath.Join(dir, "bucket"))
		require.NoError(t, err)
		testImport(t, dir, bkt)
	})
	t.Run("S3", func(t *testing.T) {
		s3 := blocktest.NewS3(t)
		config := filepath.Join(t.TempDir(), "bucket.yml")
		require.NoError(t, os.WriteFile(config, s3.Config, 0o600))
		testImport(t, t.TempDir(), s3.Client, "--objstore.config-file="+config)
	})
}

func testImport(t *testing.T, dir string, bkt *bucket.Client, args ...string) {
	const (
		blocks = 9 // They span eight calendar days.
		width  = 20 * time.Hour
		step   = time.Minute
	)
	start := time.Now().UTC().Truncate(24*time.Hour).AddDate(0, 0, -20)
	source := t.TempDir()
	options := storage.AppendV2Options{}
	for i := range blocks {
		blockDir := blocktest.Write(t, func(app storage.AppenderV2) {
			for gpu := range 4 {
				ls := labels.FromStrings("__name__", "energy_total", "gpu", fmt.Sprint(gpu), "job", fmt.Sprint(i/3))
				for k := range int(width / step) {
					at := start.Add(time.Duration(i)*width + time.Duration(k)*step)
					_, err := app.Append(0, ls, 0, at.UnixMilli(), float64(k*gpu)/8, nil, nil, options)
					require.NoError(t, err)
				}
			}
		})
		require.NoError(t, os.Rename(blockDir, filepath.Join(source, filepath.Base(blockDir))))
	}
	args = append(args, "--storage.path="+dir)
	importArgs := append([]string{"--tenant=acme", source}, args...)
	numBlocks := func() int {
		manifests, err := catalogtest.Raw(t.Context(), bkt, "acme")
		require.NoError(t, err)
		return len(manifests)
	}
	first := startProcess(t, filepath.Join(binDir, "varve"), append([]string{"import"}, importArgs...)...)
	waitFor(t, "the first block is imported", func() bool { return numBlocks() > 0 })
	first.kill()
	require.Contains(t, runImport(t, importArgs...), "already imported: ")
	require.Equal(t, 8, numBlocks())

	require.NoError(t, os.Mkdir(filepath.Join(source, "wal"), 0o777)) // Required by OpenDBReadOnly.
	prometheus, err := tsdb.OpenDBReadOnly(source, t.TempDir(), nil)
	require.NoError(t, err)
	defer prometheus.Close()
	engine := promql.NewEngine(promql.EngineOpts{MaxSamples: 1e8, Timeout: time.Minute})
	varve := startVarve(t, dir, args...).withTenant("acme")
	end := start.Add(blocks * width)
	for _, query := range []string{
		`sum(rate(energy_total[1h]))`, `energy_total{gpu="3"}`, `count by (job) (energy_total)`,
		`max_over_time(energy_total{gpu=~"1.*"}[1d])`, `energy_total offset 1d - energy_total`,
	} {
		q, err := engine.NewRangeQuery(t.Context(), prometheus, nil, query, start, end, time.Hour)
		require.NoError(t, err)
		result := q.Exec(t.Context())
		require.NoError(t, result.Err)
		value, err := json.Marshal(map[string]any{"resultType": "matrix", "result": result.Value})
		require.NoError(t, err)
		params := url.Values{"query": {query}, "start": {formatTime(start)}, "end": {formatTime(end)}, "step": {"3600"}}
		resp := varve.get("/api/v1/query_range", params)
		require.Equal(t, "success", resp.Status, resp.Error)
		require.Empty(t, resp.Warnings)
		want, n := canonicalResults(t, value, false)
		got, _ := canonicalResults(t, resp.Data, false)
		require.NotZero(t, n)
		require.True(t, slices.EqualFunc(want, got, nearlyEqual), "%s: got %.500q, want %.500q", query, got, want)
	}
	varve.interrupt()
}

// runImport runs "varve import" to successful completion and returns its output.
func runImport(t *testing.T, args ...string) string {
	t.Helper()
	p := startProcess(t, filepath.Join(binDir, "varve"), append([]string{"import"}, args...)...)
	waitFor(t, "the import finishes", p.exited)
	p.requireSuccess()
	return p.log.String()
}

// TestImportHAReplicas imports the Thanos blocks of an HA pair into a running Varve. Queries must return one series
// before and after the compactor deduplicates them, and a second import must skip the blocks.
func TestImportHAReplicas(t *testing.T) {
	t.Parallel()
	source := t.TempDir()
	dir := t.TempDir()
	options := storage.AppendV2Options{}
	// The day is older than the default --compactor.ha-replica-retention of 30 days.
	start := time.Now().UTC().Truncate(24*time.Hour).AddDate(0, 0, -50)
	for i, replica := range []string{"a", "b"} {
		blockDir := blocktest.Write(t, func(app storage.AppenderV2) {
			for k := range 24 * 60 {
				if k/100 == 3+i {
					continue // Each replica has a gap at a different time.
				}
				at := start.Add(time.Duration(k)*time.Minute + time.Duration(i)*7*time.Second)
				_, err := app.Append(0, labels.FromStrings("__name__", "util"), 0, at.UnixMilli(), 5, nil, nil, options)
				require.NoError(t, err)
			}
		})
		metaJSON, err := os.ReadFile(filepath.Join(blockDir, bucket.MetaFile))
		require.NoError(t, err)
		meta, err := bucket.ParseMeta(metaJSON)
		require.NoError(t, err)
		meta.Thanos.Labels = map[string]string{"cluster": "eu", "replica": replica}
		require.NoError(t, bucket.WriteMeta(meta, blockDir))
		require.NoError(t, os.Rename(blockDir, filepath.Join(source, filepath.Base(blockDir))))
	}
	varve := startVarve(t, dir, "--deduplication.replica-label=replica", "--compactor.interval=500ms",
		"--compactor.wait-period=1s", "--bucket-store.sync-interval=500ms").withTenant("acme")
	importArgs := []string{"--tenant=acme", "--storage.path=" + dir, source}
	runImport(t, importArgs...)
	complete := func() bool {
		got := varve.instant(`count_over_time(util{cluster="eu"}[1d])`, start.Add(24*time.Hour-time.Millisecond))
		if len(got) == 0 {
			return false
		}
		require.Len(t, got, 1)
		require.Equal(t, map[string]string{"cluster": "eu"}, got[0].Metric)
		var text string
		mustUnmarshal(t, got[0].Value[1], &text)
		count, err := strconv.Atoi(text)
		require.NoError(t, err)
		// Either replica alone lacks 100 samples. A switch between them can add or drop a few; 10 is a loose bound.
		require.InDelta(t, 24*60, count, 10)
		return true
	}
	waitFor(t, "the imported day is queryable", complete)
	waitFor(t, "the HA replicas are deduplicated", func() bool {
		return metricValue(t, varve, "varve_compactor_blocks_written_total") > 0
	})
	require.True(t, complete())
	require.Contains(t, runImport(t, importArgs...), "already imported: 1 day")
	varve.interrupt()
}

// TestImportIntoExpiredDay imports into a day of which only aggregates remain. Series that match the expired selector
// must be rejected, and those of another cluster must be visible once they are compacted.
func TestImportIntoExpiredDay(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	start := time.Now().UTC().Truncate(24*time.Hour).AddDate(0, 0, -50)
	importArgs := func(cluster string, hour int) []string { // Twelve hours of samples.
		blockDir := blocktest.Write(t, func(app storage.AppenderV2) {
			for k := range 720 {
				// The extra second keeps the first sample off midnight, which the query's left-open [1d] would exclude.
				at := start.Add(time.Duration(hour*60+k)*time.Minute + time.Second).UnixMilli()
				_, err := app.Append(0, labels.FromStrings("__name__", "util"), 0, at, 5, nil, nil, storage.AppendV2Options{})
				require.NoError(t, err)
			}
		})
		return []string{"--tenant=acme", "--storage.path=" + dir, "--label=cluster=" + cluster, filepath.Dir(blockDir)}
	}
	// serve runs a server whose clock is some days ahead until done holds, and checks the total number of samples.
	serve := func(days int, want string, done func(live []*block.Manifest) bool) {
		varve := startVarve(t, dir, `--retention={cluster="a"} raw 1d, downsampled forever`,
			fmt.Sprintf("--clock-skew=%dh", 24*days), "--compactor.interval=200ms",
			"--bucket-store.sync-interval=200ms", "--undo.window=1s").withTenant("acme")
		bkt, err := bucket.OpenDir(filepath.Join(dir, "bucket"))
		require.NoError(t, err)
		waitFor(t, "the compactor is done", func() bool {
			if metricValue(t, varve, "varve_compactor_last_success_timestamp_seconds") == 0 {
				return false
			}
			raw, err := catalogtest.Raw(t.Context(), bkt, "acme")
			return err == nil && done(catalog.Live(raw))
		})
		waitFor(t, "the query sees all samples", func() bool {
			got := varve.instant("sum(count_over_time(util[1d]))", start.Add(24*time.Hour))
			return len(got) == 1 && string(got[0].Value[1]) == strconv.Quote(want)
		})
		varve.interrupt()
	}
	// Retention leaves a raw block without samples in place of the expired one.
	expired := func(live []*block.Manifest) bool { return len(live) == 1 && live[0].Samples == 0 }

	runImport(t, importArgs("a", 0)...)
	serve(4, "720", expired) // Imported samples are kept for three days.

	// An import that finds the same samples again has nothing to reject.
	runImport(t, append(importArgs("a", 0), "--match=util")...)

	rejected := startProcess(t, filepath.Join(binDir, "varve"), append([]string{"import"}, importArgs("a", 12)...)...)
	waitFor(t, "the import finishes", rejected.exited)
	require.False(t, rejected.cmd.ProcessState.Success())
	require.Contains(t, rejected.log.String(), start.Format(time.DateOnly)+": 1 series whose raw samples")

	runImport(t, importArgs("b", 0)...)
	// Days later, the compactor's wait for further uploads is over. Cluster a has 720 samples in aggregates, and b
	// has 720 raw ones, which do not expire.
	serve(6, "1440", func(live []*block.Manifest) bool { return len(live) == 1 && live[0].Samples > 0 })
}
