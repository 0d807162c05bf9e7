package main

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/admin/inventory"
	"github.com/varvedb/varve/blocks/build/buildtest"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/compactor"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

// tableLines splits a table into lines and collapses the padding between columns.
func tableLines(table string) (lines []string) {
	for line := range strings.Lines(table) {
		lines = append(lines, strings.Join(strings.Fields(line), " "))
	}
	return lines
}

func TestBucketLsAndInspect(t *testing.T) {
	dir := testStore(t, time.Date(2026, 12, 20, 14, 0, 0, 0, time.UTC))
	runBucket := func(args ...string) string {
		t.Helper()
		out, err := execute(t, append([]string{"bucket", "--storage.path", dir}, args...)...)
		require.NoError(t, err)
		return out
	}
	// testStore has 2 metrics from 2 HA replicas: 4 series of 120 samples, and 2 label sets without the replica label.
	tenants := tableLines(runBucket("ls"))
	require.Len(t, tenants, 2)
	require.Equal(t, "TENANT FROM TO BLOCKS SAMPLES BYTES", tenants[0])
	require.Regexp(t, `^acme 2026-12-20 14:00 2026-12-20 16:00 1 480 \d.* KiB$`, tenants[1])
	blocks := tableLines(runBucket("ls", "--tenant=acme"))
	require.Len(t, blocks, 2)
	require.Regexp(t, `^2026-12-20 14:00 2026-12-20 16:00 raw 4 2 480 \d.* separate live$`, blocks[1])
	var rows []inventory.Block
	require.NoError(t, json.Unmarshal([]byte(runBucket("ls", "--tenant=acme", "--format=json")), &rows))
	require.Len(t, rows, 1)
	require.EqualValues(t, 480, rows[0].Samples)
	require.Equal(t, []int{4, 2}, []int{rows[0].Series, rows[0].LabelSets})

	// The table has a header and a row for each metric.
	require.Len(t, tableLines(runBucket("inspect")), 3)
	require.Len(t, tableLines(runBucket("inspect", "--tenant=acme", "--top=1")), 2)
	require.Regexp(t, `^2026-12-20 up 2 240 \d+ B \d`, tableLines(runBucket("inspect", "--tenant=acme", "--metric=up"))[1])
	require.Equal(t, "[]\n", runBucket("inspect", "--tenant=acme", "--time=2026-12-21", "--format=json"))

	_, err := execute(t, "bucket", "--storage.path", dir, "ls", "--tenant=other")
	require.ErrorContains(t, err, "tenant other has no blocks")
	_, err = execute(t, "bucket", "--storage.path", dir, "inspect", "--tenant=acme", "--time=today")
	require.ErrorContains(t, err, "--time: invalid time")
}

// Rules that no server has used yet are previewed as if they took effect now.
func TestBucketRetentionPreview(t *testing.T) {
	from := time.Now().UTC().Add(-72 * time.Hour).Truncate(24 * time.Hour)
	dir := testStore(t, from)
	runBucket := func(args ...string) (rows []inventory.Expiry) {
		t.Helper()
		command := []string{"bucket", "--storage.path", dir, "retention-preview", "--format=json"}
		out, err := execute(t, append(command, args...)...)
		require.NoError(t, err)
		require.NoError(t, json.Unmarshal([]byte(out), &rows))
		return rows
	}
	require.Empty(t, runBucket())
	require.Empty(t, runBucket("--retention={} raw 30d"))
	require.Len(t, runBucket("--retention={} raw 1d, downsampled 1y"), 1,
		"days that have yet to be downsampled must be listed")
	limitsFor := func(tenant string) string {
		return "--limits.file=" + writeConfig(t, "{tenants: {"+tenant+": {retention: ['{} raw 1d']}}}")
	}
	require.Empty(t, runBucket(limitsFor("other")))
	require.Len(t, runBucket(limitsFor("acme")), 1)
	all := runBucket("--retention={} raw 1d", "--tenant=acme")
	require.Len(t, all, 1)
	require.Equal(t, from, all[0].From)
	// Expired data is only hidden until the default --undo.window of 7 days has passed.
	require.WithinDuration(t, time.Now().Add(7*24*time.Hour), all[0].FirstDeletion, time.Hour)
	byRule := runBucket(`--retention={__name__="up"} raw 1d`, "--retention={} raw 1d")
	require.Len(t, byRule, 2)
	for _, e := range byRule {
		require.Positive(t, e.Bytes)
		require.Less(t, e.Bytes, all[0].Bytes)
	}
	out, err := execute(t, "bucket", "--storage.path", dir, "retention-preview", "--retention={} raw 1d")
	require.NoError(t, err)
	require.Regexp(t, `^acme \{\} raw 1d raw `, tableLines(out)[1])

	bkt, err := bucket.OpenDir(filepath.Join(dir, "bucket"))
	require.NoError(t, err)
	rules, err := retention.Parse([]string{"{} raw 1d"})
	require.NoError(t, err)
	require.NoError(t, catalogtest.Update(t.Context(), bkt, "acme", func(*catalog.Version) (*catalog.Commit, error) {
		return &catalog.Commit{Settings: &catalog.Settings{Retention: rules.Strings()}}, nil
	}))
	require.Len(t, runBucket(), 1, "recorded rules apply by default")
	require.Empty(t, runBucket("--retention={} raw 30d"))

	require.NoError(t, catalogtest.Update(t.Context(), bkt, "empty", func(*catalog.Version) (*catalog.Commit, error) {
		return &catalog.Commit{Settings: &catalog.Settings{Retention: rules.Strings()}}, nil
	}))
	require.Len(t, runBucket(), 1, "a tenant without blocks does not hide the others")
}

func TestBucketVerify(t *testing.T) {
	dir := testStore(t, time.Date(2026, 12, 20, 14, 0, 0, 0, time.UTC))
	bkt, err := bucket.OpenDir(filepath.Join(dir, "bucket"))
	require.NoError(t, err)
	buildtest.Upload(t, bkt, "acme", blocktest.Write(t, func(app storage.AppenderV2) {
		_, err := app.Append(0, labels.FromStrings("__name__", "up"), 0, 1, 1, nil, nil, storage.AppendV2Options{})
		require.NoError(t, err)
	}))
	command := []string{"bucket", "--storage.path", dir, "verify"}
	out, err := execute(t, command...)
	require.NoError(t, err)
	require.Empty(t, out)

	files, err := filepath.Glob(filepath.Join(dir, "bucket/__varve__/blocks/acme/resolution=raw/*series/*/*.parquet"))
	require.NoError(t, err)
	// Damage two files, to check that verify goes on after the first problem.
	for _, name := range []string{files[0], files[len(files)-1]} {
		content, err := os.ReadFile(name)
		require.NoError(t, err)
		content[len(content)/2]++
		require.NoError(t, os.WriteFile(name, content, 0o600))
	}
	out, err = execute(t, append(command, "--tenant=acme")...)
	require.ErrorContains(t, err, "found 2 problems")
	require.Contains(t, out, filepath.Base(files[0]))
	require.Contains(t, out, filepath.Base(files[len(files)-1]))
}

func TestBucketResolutions(t *testing.T) {
	dir := testStore(t, time.Date(2026, 10, 20, 14, 0, 0, 0, time.UTC))
	runBucket := func(args ...string) []string {
		t.Helper()
		out, err := execute(t, append(append([]string{"bucket", "--storage.path", dir}, args...), "--tenant=acme")...)
		require.NoError(t, err)
		return tableLines(out)
	}
	bkt, err := bucket.OpenDir(filepath.Join(dir, "bucket"))
	require.NoError(t, err)
	buildtest.Upload(t, bkt, "acme", blocktest.Write(t, func(app storage.AppenderV2) {
		at := time.Date(2026, 10, 21, 14, 0, 0, 0, time.UTC).UnixMilli()
		_, err := app.Append(0, labels.FromStrings("__name__", "junk"), 0, at, 1, nil, nil, storage.AppendV2Options{})
		require.NoError(t, err)
	}))
	cfg := compactor.DefaultConfig(2 * time.Hour)
	now := time.Now()
	cfg.Dir = t.TempDir()
	started := now
	c, err := compactor.New(cfg, compactor.Options{
		Bucket: bkt, Now: func() time.Time { return now }, Uptime: func() time.Duration { return now.Sub(started) },
	})
	require.NoError(t, err)
	compact := func() { // Two passes a day apart, so that the second deletes the blocks that the first superseded.
		for range 2 {
			now = now.Add(24 * time.Hour)
			for c.RunOnce(t.Context()) {
			}
		}
	}
	compact()
	// By default, inspect shows the latest day, which has only junk: one series with one sample.
	require.Regexp(t, `^2026-10-21 junk 1 1 `, runBucket("inspect")[1])
	require.Len(t, runBucket("inspect", "--resolution=5m"), 1, "no raw samples have expired, so there is only a header")
	require.Contains(t, strings.Join(runBucket("ls"), "\n"), "5m (skipped)")
	// Each of the two replicas has three rows, because its sample at 14:00 belongs to the hour that ends then.
	require.Regexp(t, `^2026-10 up 2 6 `, runBucket("inspect", "--resolution=1h", "--time=2026-10-20", "--metric=up")[1])

	// October 1 has no samples, but selects the monthly block: a header, and the rows of up, temperature and junk.
	require.Len(t, runBucket("inspect", "--resolution=1h", "--time=2026-10-01"), 4)
	require.Equal(t, "PERIOD METRIC SERIES ROWS BYTES B/ROW", runBucket("inspect", "--resolution=1h")[0])
}

func TestRetentionOnReplicaLabelRejected(t *testing.T) {
	dir := testStore(t, time.Date(2026, 10, 20, 14, 0, 0, 0, time.UTC))
	for want, rules := range map[string]string{
		"cannot match on prometheus_replica, an HA": `retention: ['{prometheus_replica="a"} raw forever', '{} raw 5d']`,
		"tenant acme: .* cannot match on pod, an HA": `retention: ['{pod="a"} raw 5d']` +
			"\ndeduplication: {tenant-replica-label: acme=pod}",
	} {
		config := writeConfig(t, "storage: {path: "+dir+"}\n"+rules)
		for _, command := range [][]string{
			{"config", "check", config},
			{"bucket", "retention-preview", "--config.file", config},
			{"import", "--tenant=a", "--config.file", config, dir},
		} {
			_, err := execute(t, command...)
			require.Regexp(t, want, err, command)
		}
	}
}
