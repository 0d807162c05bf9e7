package inventory_test

import (
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/days/daystest"
	"github.com/varvedb/varve/blocks/inventory"
	"github.com/varvedb/varve/compactor"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	tell "github.com/varvedb/varve/pkg/cliutil"
)

const tenant = "acme"

func replicaLabels(string) []string { return []string{"replica"} }

// ship puts two hours of a day into the bucket, with HA twins.
func ship(t *testing.T, bkt *bucket.Opened, from time.Time) {
	daystest.Ship(t, bkt, tenant, blocktest.Write(t, func(app storage.AppenderV2) {
		for _, twin := range []string{"a", "b"} {
			for n := range int64(120) {
				ls := labels.FromStrings("__name__", "up", "replica", twin)
				_, err := app.Append(0, ls, 0, from.UnixMilli()+n*60_000, 1, nil, nil, storage.AppendV2Options{})
				require.NoError(t, err)
			}
		}
	}))
}

// Compactors merge the parts of a day, and HA twins besides. Then the parts are not needed, and their damage is none.
func TestStatesOfManifests(t *testing.T) {
	bkt, err := bucket.OpenDir(t.TempDir())
	require.NoError(t, err)
	day := time.Date(2026, 3, 1, 0, 0, 0, 0, time.UTC)
	ship(t, bkt, day)
	ship(t, bkt, day.Add(2*time.Hour))
	cfg := compactor.DefaultConfig(2 * time.Hour)
	cfg.Dir = t.TempDir()
	c, err := compactor.New(cfg, compactor.Options{
		Bucket: bkt, ReplicaLabels: replicaLabels, Now: func() time.Time { return time.Now().Add(time.Hour) },
	})
	require.NoError(t, err)
	for c.Round(t.Context()) {
	}
	ship(t, bkt, day.AddDate(0, 0, 1))

	rows := func() (rows []string) {
		s, err := inventory.Look(t.Context(), bkt, tenant, nil)
		require.NoError(t, err)
		for _, m := range s.Manifests([]string{"replica"}) {
			rows = append(rows, m.From.Format("2 15:04 ")+strings.Join([]string{m.Level, m.Twins, m.State}, ", "))
		}
		return rows
	}
	require.ElementsMatch(t, []string{
		"1 00:00 raw, as sent, needed", "1 00:00 raw, merged, needed", "1 00:00 5m, merged, needed", "1 00:00 1h, merged, needed",
		"1 00:00 raw, as sent, replaced", "1 02:00 raw, as sent, replaced",
		"2 00:00 raw, as sent, needed",
	}, rows())

	verify := func() []inventory.Damage {
		v := inventory.Verifier{
			Bucket: bkt, ReplicaLabels: replicaLabels, Dir: t.TempDir(), Progress: tell.NewProgress(io.Discard, time.Now),
		}
		damage, err := v.Tenant(t.Context(), tenant)
		require.NoError(t, err)
		require.Equal(t, 5, v.Manifests)
		return damage
	}
	folder := filepath.Join(bkt.LocalDir, "__varve__/days", tenant)
	require.NoError(t, os.RemoveAll(filepath.Join(folder, "2026-03-01T02-00-00.000")))
	require.Empty(t, verify())
	last, err := filepath.Glob(filepath.Join(folder, "manifests/2026-03-02*"))
	require.NoError(t, err)
	require.NoError(t, os.Truncate(last[0], 10))
	require.Contains(t, rows(), "2 00:00 raw, -, damaged")
	damage := verify()
	require.Len(t, damage, 1)
	require.Equal(t, filepath.Base(last[0]), filepath.Base(damage[0].Object))
}
