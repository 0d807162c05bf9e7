package inventory_test

import (
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/parquet-go/parquet-go"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/admin/inventory"
	"github.com/varvedb/varve/blocks/build/buildtest"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/compactor"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	"github.com/varvedb/varve/pkg/cliutil"
)

const tenant = "acme"

func replicaLabels(string) []string { return []string{"replica"} }

// upload writes a 2h block with two HA replicas to the bucket.
func upload(t *testing.T, bkt *bucket.Client, from time.Time) {
	buildtest.Upload(t, bkt, tenant, blocktest.Write(t, func(app storage.AppenderV2) {
		for _, replica := range []string{"a", "b"} {
			for n := range int64(120) {
				ls := labels.FromStrings("__name__", "up", "replica", replica)
				_, err := app.Append(0, ls, 0, from.UnixMilli()+n*60_000, 1, nil, nil, storage.AppendV2Options{})
				require.NoError(t, err)
			}
		}
	}))
}

// After compaction, the input blocks are listed as retired, and verification skips them.
func TestBlockStates(t *testing.T) {
	bkt, err := bucket.OpenDir(t.TempDir())
	require.NoError(t, err)
	day := time.Date(2026, 3, 1, 0, 0, 0, 0, time.UTC)
	upload(t, bkt, day)
	upload(t, bkt, day.Add(2*time.Hour))
	cfg := compactor.DefaultConfig(2 * time.Hour)
	cfg.Dir = t.TempDir()
	// The clock is an hour ahead, so the uploads are older than cfg.WaitPeriod and get merged.
	c, err := compactor.New(cfg, compactor.Options{
		Bucket: bkt, ReplicaLabels: replicaLabels, Now: func() time.Time { return time.Now().Add(time.Hour) },
	})
	require.NoError(t, err)
	for c.RunOnce(t.Context()) {
	}
	upload(t, bkt, day.AddDate(0, 0, 1))

	// rows formats each block as "day time resolution, HA replicas, state".
	rows := func() (rows []string) {
		inv, err := inventory.Load(t.Context(), catalog.New(bkt), tenant, nil)
		require.NoError(t, err)
		for _, m := range inv.Blocks([]string{"replica"}) {
			rows = append(rows, m.From.Format("2 15:04 ")+strings.Join([]string{m.Resolution, m.HAReplicas, m.State}, ", "))
		}
		return rows
	}
	require.ElementsMatch(t, []string{
		"1 00:00 raw, separate, live", "1 00:00 raw, deduplicated, live",
		"1 00:00 5m, deduplicated, live", "1 00:00 1h, deduplicated, live",
		"1 00:00 raw, separate, retired", "1 02:00 raw, separate, retired",
		"2 00:00 raw, separate, live",
	}, rows())

	// The bucket has the first day's samples in the 2h blocks, in a daily block with both HA replicas, and in a
	// deduplicated one. The "samples" directory must have them only once: 2 uploads of 120 samples.
	files, err := filepath.Glob(filepath.Join(bkt.LocalDir, "*/*/*/resolution=raw/samples/*/period=2026-03-01/*"))
	require.NoError(t, err)
	require.Len(t, files, 1)
	samples, err := parquet.ReadFile[struct {
		Metric string `parquet:"metric"`
	}](files[0])
	require.NoError(t, err)
	require.Len(t, samples, 240)

	verify := func() []inventory.Corruption {
		v := inventory.Verifier{
			Catalog: catalog.New(bkt), Progress: cliutil.NewProgress(io.Discard, time.Now),
		}
		corrupt, err := v.Verify(t.Context(), tenant)
		require.NoError(t, err)
		require.Equal(t, 5, v.Blocks, "must verify all blocks except the two superseded ones")
		return corrupt
	}
	dir := filepath.Join(bkt.LocalDir, "__varve__/blocks", tenant)
	// Deleting the files of a superseded block goes unnoticed.
	superseded := filepath.Join(dir, "resolution=raw/uncompacted_samples/type=fixed18.0/period=2026-03-01")
	require.DirExists(t, superseded)
	require.NoError(t, os.RemoveAll(superseded))
	require.Empty(t, verify())
	// Damage to a live manifest is reported. It is first missing, then its backup is truncated too, and finally it
	// returns as invalid JSON.
	last, err := filepath.Glob(filepath.Join(dir, "manifests/2026-03-02*"))
	require.NoError(t, err)
	require.NoError(t, os.Remove(last[0]))
	require.Contains(t, verify()[0].Error, filepath.Base(last[0])+" is missing; using its backup")
	require.NoError(t, os.Truncate(filepath.Join(dir, "backup/manifests", filepath.Base(last[0])+".gz"), 10))
	require.Len(t, verify(), 1)
	require.NoError(t, os.WriteFile(last[0], []byte("{"), 0o600))
	require.Contains(t, rows(), "2 00:00 raw, -, corrupt")
	corrupt := verify()
	require.Len(t, corrupt, 1)
	require.Equal(t, filepath.Base(last[0]), filepath.Base(corrupt[0].Object))
}
