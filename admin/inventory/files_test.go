package inventory_test

import (
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/parquet-go/parquet-go"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/admin/inventory"
	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/compactor"
	"github.com/varvedb/varve/pkg/bucket"
)

func TestFilesHoldEachSampleOnce(t *testing.T) {
	bkt, err := bucket.OpenDir(t.TempDir())
	require.NoError(t, err)
	cfg := compactor.DefaultConfig(2 * time.Hour)
	cfg.Dir = t.TempDir()
	// The clock is an hour ahead, so that new uploads are already older than Config.WaitPeriod.
	c, err := compactor.New(cfg, compactor.Options{
		Bucket: bkt, ReplicaLabels: replicaLabels, Now: func() time.Time { return time.Now().Add(time.Hour) },
	})
	require.NoError(t, err)
	check := func(resolution, table string, want int64, warning string) {
		t.Helper()
		inv, err := inventory.Load(t.Context(), catalog.New(bkt), tenant, nil)
		require.NoError(t, err)
		files, warnings := inv.Files(resolution, table, nil)
		var got int64
		for _, name := range files {
			rows, err := parquet.ReadFile[struct {
				Metric string `parquet:"metric"`
			}](filepath.Join(bkt.LocalDir, name))
			require.NoError(t, err)
			got += int64(len(rows))
		}
		require.Equal(t, want, got)
		require.Regexp(t, warning, strings.Join(warnings, "\n"))
	}
	// Once its two HA replicas are deduplicated, an upload has 120 samples, here from 02:00 to 03:59. Intervals are
	// left-open, so that makes three hourly aggregates, which end at 02:00, 03:00 and 04:00.
	start := time.Date(2026, 3, 1, 2, 0, 0, 0, time.UTC)
	upload(t, bkt, start)
	upload(t, bkt, start.AddDate(0, 0, 1))
	for c.RunOnce(t.Context()) {
	}
	check("raw", "samples", 240, "^$")
	check("1h", "aggregates", 6, "^$")
	check("5m", "aggregates", 0, "^2026-03-01 lacks some or all aggregates")

	upload(t, bkt, start.Add(6*time.Hour))
	// The upload outdates March 1. Its raw files are left out, but its aggregates share a monthly block with March 2.
	check("raw", "samples", 120, "^2026-03-01 is omitted")
	check("1h", "aggregates", 6, "^2026-03-01 is outdated")
	for c.RunOnce(t.Context()) { // The retired blocks keep their files.
	}
	check("raw", "samples", 360, "^$")
	check("1h", "aggregates", 9, "^$")

	tombstone, err := block.NewTombstone(0, start.UnixMilli(), time.Now(), block.MetricSelector("up"))
	require.NoError(t, err)
	require.NoError(t, catalogtest.Update(t.Context(), bkt, tenant, catalog.Delete(tombstone)))
	check("raw", "samples", 360, `do not reflect deletion \d+ yet: .*"up"`)
}
