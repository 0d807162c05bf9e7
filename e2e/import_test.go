package e2e

import (
	"context"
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

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

// TestImport brings the blocks of a Prometheus here, and is killed on the way. Then Varve must answer as Prometheus'
// engine does over these blocks. Once the bucket is a folder, once an S3 server.
func TestImport(t *testing.T) {
	t.Parallel()
	t.Run("a folder", func(t *testing.T) {
		dir := t.TempDir()
		bkt, err := bucket.OpenDir(filepath.Join(dir, "bucket"))
		require.NoError(t, err)
		testImport(t, dir, bkt)
	})
	t.Run("S3", func(t *testing.T) {
		s3, config := blocktest.NewS3(t), filepath.Join(t.TempDir(), "bucket.yml")
		require.NoError(t, os.WriteFile(config, s3.Config, 0o600))
		testImport(t, t.TempDir(), s3.Client, "--objstore.config-file="+config)
	})
}

func testImport(t *testing.T, dir string, bkt *bucket.Client, args ...string) {
	const blocks, width, step = 9, 20 * time.Hour, time.Minute // eight days
	begin := time.Now().UTC().Truncate(24*time.Hour).AddDate(0, 0, -20)
	source, options := t.TempDir(), storage.AppendV2Options{}
	for i := range blocks {
		made := blocktest.Write(t, func(app storage.AppenderV2) {
			for k := range int(width / step) {
				at := begin.Add(time.Duration(i)*width + time.Duration(k)*step)
				for gpu := range 20 {
					ls := labels.FromStrings("__name__", "energy_total", "gpu", fmt.Sprint(gpu), "job", fmt.Sprint(i/3))
					_, err := app.Append(0, ls, 0, at.UnixMilli(), float64(k*gpu)/8, nil, nil, options)
					require.NoError(t, err)
				}
			}
		})
		require.NoError(t, os.Rename(made, filepath.Join(source, filepath.Base(made))))
	}
	args = append(args, "--storage.path="+dir)
	command := append([]string{"import", "--tenant=acme", source}, args...)
	there := func() int {
		all, err := catalog.List(t.Context(), bkt, "acme", nil)
		require.NoError(t, err)
		return len(all)
	}
	first := start(t, filepath.Join(bin, "varve"), command...)
	waitFor(t, "a day is there", func() bool { return there() > 0 })
	first.kill()
	second := start(t, filepath.Join(bin, "varve"), command...)
	waitFor(t, "the import ends", second.ended)
	require.Zero(t, second.cmd.ProcessState.ExitCode(), second.log)
	require.Contains(t, second.log.String(), "already imported: ")
	require.Equal(t, 8, there())

	require.NoError(t, os.Mkdir(filepath.Join(source, "wal"), 0o777)) // else Prometheus does not open it
	prometheus, err := tsdb.OpenDBReadOnly(source, t.TempDir(), nil)
	require.NoError(t, err)
	defer prometheus.Close()
	engine := promql.NewEngine(promql.EngineOpts{MaxSamples: 1e8, Timeout: time.Minute})
	varve := startVarve(t, dir, args...).as("acme")
	end := begin.Add(blocks * width)
	for _, query := range []string{
		`sum(rate(energy_total[1h]))`, `energy_total{gpu="3"}`, `count by (job) (energy_total)`,
		`max_over_time(energy_total{gpu=~"1.*"}[1d])`, `energy_total offset 1d - energy_total`,
	} {
		q, err := engine.NewRangeQuery(context.Background(), prometheus, nil, query, begin, end, time.Hour)
		require.NoError(t, err)
		result := q.Exec(t.Context())
		require.NoError(t, result.Err)
		value, err := json.Marshal(map[string]any{"resultType": "matrix", "result": result.Value})
		require.NoError(t, err)
		over := url.Values{"query": {query}, "start": {unix(begin)}, "end": {unix(end)}, "step": {"3600"}}
		a := varve.get("/api/v1/query_range", over)
		require.Equal(t, "success", a.Status, a.Error)
		require.Empty(t, a.Warnings)
		want, n := canonical(t, value, false)
		got, _ := canonical(t, a.Data, false)
		require.NotZero(t, n)
		require.True(t, slices.EqualFunc(want, got, nearlyEqual), "%s: want %.500q, got %.500q", query, want, got)
	}
	varve.interrupt()
}

// TestImportOfTwins brings two streams of Thanos to a Varve that runs. They are one series, before and after compactors
// have merged them, and are not imported again then.
func TestImportOfTwins(t *testing.T) {
	t.Parallel()
	source, dir, options := t.TempDir(), t.TempDir(), storage.AppendV2Options{}
	begin := time.Now().UTC().Truncate(24*time.Hour).AddDate(0, 0, -50)
	for i, replica := range []string{"a", "b"} {
		made := blocktest.Write(t, func(app storage.AppenderV2) {
			for k := range 24 * 60 {
				if k/100 == 3+i {
					continue // it was away
				}
				at := begin.Add(time.Duration(k)*time.Minute + time.Duration(i)*7*time.Second)
				_, err := app.Append(0, labels.FromStrings("__name__", "util"), 0, at.UnixMilli(), 5, nil, nil, options)
				require.NoError(t, err)
			}
		})
		document, err := os.ReadFile(filepath.Join(made, bucket.MetaFile))
		require.NoError(t, err)
		meta, err := bucket.ParseMeta(document)
		require.NoError(t, err)
		meta.Thanos.Labels = map[string]string{"cluster": "eu", "replica": replica}
		require.NoError(t, bucket.WriteMeta(meta, made))
		require.NoError(t, os.Rename(made, filepath.Join(source, filepath.Base(made))))
	}
	varve := startVarve(t, dir, "--deduplication.replica-label=replica", "--compactor.interval=500ms", "--compactor.wait-period=1s",
		"--bucket-store.sync-interval=500ms").as("acme")
	bring := func() string {
		p := start(t, filepath.Join(bin, "varve"), "import", "--tenant=acme", "--storage.path="+dir, source)
		waitFor(t, "the import ends", p.ended)
		require.Zero(t, p.cmd.ProcessState.ExitCode(), p.log)
		return p.log.String()
	}
	bring()
	whole := func() bool {
		got := varve.instant(`count_over_time(util{cluster="eu"}[1d])`, begin.Add(24*time.Hour-time.Millisecond))
		if len(got) == 0 {
			return false
		}
		require.Len(t, got, 1)
		require.Equal(t, map[string]string{"cluster": "eu"}, got[0].Metric)
		var text string
		mustUnmarshal(t, got[0].Value[1], &text)
		count, err := strconv.Atoi(text)
		require.NoError(t, err)
		require.InDelta(t, 24*60, count, 10)
		return true
	}
	waitFor(t, "queriers know the day", whole)
	waitFor(t, "twins are merged", func() bool { return metric(t, varve, "varve_compactor_blocks_written_total") > 0 })
	require.True(t, whole())
	require.Contains(t, bring(), "already imported: 1 day")
	varve.interrupt()
}
