package main

import (
	"net/http"
	"path/filepath"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/admin/backup"
	"github.com/varvedb/varve/pkg/bucket"
)

func TestBackupDue(t *testing.T) {
	d := filledDataDir(t)
	live, err := bucket.OpenDir(filepath.Join(d.path, "bucket"))
	require.NoError(t, err)
	due := func() time.Time {
		due, err := backup.ReadDue(t.Context(), live)
		require.NoError(t, err)
		return due
	}
	saved := t.TempDir()
	missing := filepath.Join(t.TempDir(), "missing.yml")

	require.Contains(t, d.fail("bucket", "backup", saved, "--alert-after=-1h"), "--alert-after")
	d.succeed("bucket", "backup", saved)
	require.Zero(t, due(), "a one-off backup expects no other")
	d.fail("bucket", "backup", missing, "--alert-after=48h")
	first := due()
	require.NotZero(t, first, "a job that has never succeeded becomes overdue")
	d.fail("bucket", "backup", missing, "--alert-after=48h")
	require.Equal(t, first, due(), "a failure postpones nothing")
	d.succeed("bucket", "backup", saved, "--alert-after=192h")
	require.GreaterOrEqual(t, due().Sub(first), (192-48)*time.Hour)

	s, _ := startServer(t, "--storage.path="+d.path)
	s.waitReady(t, http.StatusOK, "")
	want := float64(due().Unix())
	require.Eventually(t, func() bool { return testutil.ToFloat64(s.backupDue) == want }, time.Minute, time.Millisecond)
}
