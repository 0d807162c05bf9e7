package main

import (
	"bytes"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/build/buildtest"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	"github.com/varvedb/varve/pkg/installation"
)

// dataDir is a --storage.path on which a test follows docs/guides/recovery.md.
type dataDir struct {
	t    *testing.T
	path string
}

func emptyDataDir(t *testing.T) dataDir { return dataDir{t, t.TempDir()} }

// filledDataDir has one block of the tenant acme.
// It holds 480 samples.
func filledDataDir(t *testing.T) dataDir {
	return dataDir{t, testStore(t, time.Date(2026, 10, 20, 14, 0, 0, 0, time.UTC))}
}

// run returns both output streams of a command.
func (d dataDir) run(args ...string) (string, error) {
	var out bytes.Buffer
	env := cli.Env{Ctx: d.t.Context(), Stdout: &out, Stderr: &out, Now: time.Now}
	err := run(env, append(args, "--storage.path="+d.path))
	return out.String(), err
}

func (d dataDir) succeed(args ...string) string {
	d.t.Helper()
	out, err := d.run(args...)
	require.NoError(d.t, err, out)
	return out
}

func (d dataDir) fail(args ...string) string {
	d.t.Helper()
	out, err := d.run(args...)
	require.Error(d.t, err, out)
	return out + err.Error()
}

// serve runs a server until it has flushed a sample.
func (d dataDir) serve() {
	s, stop := startServer(d.t, "--storage.path="+d.path)
	defer stop()
	s.waitReady(d.t, http.StatusOK, "")
	s.writeSample(d.t)
	status, body := s.request(d.t, http.MethodPost, "/ingester/flush", "")
	require.Equal(d.t, http.StatusOK, status, body)
}

func removeMatching(t *testing.T, dir, pattern string) {
	t.Helper()
	names, err := filepath.Glob(filepath.Join(dir, pattern))
	require.NoError(t, err)
	require.NotEmpty(t, names)
	for _, name := range names {
		require.NoError(t, os.RemoveAll(name))
	}
}

func listTree(t *testing.T, dir string) (names []string) {
	require.NoError(t, filepath.WalkDir(dir, func(name string, _ fs.DirEntry, err error) error {
		names = append(names, name)
		return err
	}))
	return names
}

func TestRecoveryOfLostBucket(t *testing.T) {
	// A command refuses a bucket or backup of another installation, and its error names the flag that overrides this.
	advisedFlag := regexp.MustCompile(`--(source-installation|installation.take-over)=[\w-]+`).FindString
	for _, tc := range []struct {
		name    string
		restore func(old, fresh dataDir, saved string) dataDir
	}{
		{"new disk", func(_, fresh dataDir, saved string) dataDir {
			fresh.succeed("bucket", "restore", saved)
			return fresh
		}},
		{"backup before the first start", func(_, fresh dataDir, saved string) dataDir {
			fresh.succeed("bucket", "restore", saved)
			fresh.succeed("bucket", "backup", saved)
			return fresh
		}},
		{"server has already started", func(_, fresh dataDir, saved string) dataDir {
			fresh.serve()
			fresh.succeed("bucket", "restore", saved, advisedFlag(fresh.fail("bucket", "restore", saved)))
			return fresh
		}},
		{"backup has lost installation.json", func(_, fresh dataDir, saved string) dataDir {
			removeMatching(fresh.t, saved, installation.Object)
			fresh.succeed("bucket", "restore", saved)
			return fresh
		}},
		{"surviving disk", func(old, _ dataDir, saved string) dataDir {
			removeMatching(old.t, old.path, "bucket")
			refusal := old.fail("bucket", "restore", saved)
			require.NotContains(old.t, refusal, "varve bucket restore")
			old.succeed("bucket", "restore", saved, advisedFlag(refusal))
			return old
		}},
	} {
		t.Run(tc.name, func(t *testing.T) {
			old := emptyDataDir(t)
			saved := t.TempDir()
			old.serve()
			old.succeed("bucket", "backup", saved)

			d := tc.restore(old, emptyDataDir(t), saved)
			d.serve()
			d.succeed("bucket", "log")
			d.succeed("bucket", "verify")
			for range 2 {
				// The last backup before a restore is exempt from --keep, because later ones may lack some of its data.
				require.Contains(t, d.succeed("bucket", "backup", saved, "--keep=1"), "kept backup 1")
			}
			d.succeed("bucket", "restore", saved, "--backup=1")
		})
	}
}

// A restored copy may continue the backups only if the original has made none since; see backup.Destination.Claim.
func TestRecoveryDrillLeavesBackupsToTheOriginal(t *testing.T) {
	original := emptyDataDir(t)
	drill := emptyDataDir(t)
	saved := t.TempDir()
	original.serve()
	original.succeed("bucket", "backup", saved)
	drill.succeed("bucket", "restore", saved)
	drill.serve()
	original.succeed("bucket", "backup", saved)
	require.Contains(t, drill.fail("bucket", "backup", saved), "another installation")
}

func TestRecoveryOfBackupWithoutInstallation(t *testing.T) {
	d := filledDataDir(t)
	saved := t.TempDir()
	d.succeed("bucket", "backup", saved)
	removeMatching(t, saved, installation.Object)

	require.Contains(t, d.succeed("bucket", "verify", saved), "has lost "+installation.Object)
	require.Contains(t, filledDataDir(t).fail("bucket", "backup", saved), "choose a new destination")
	d.succeed("bucket", "backup", saved)
	require.FileExists(t, filepath.Join(saved, installation.Object))
}

func TestRecoveryFromBackupWithoutMetadata(t *testing.T) {
	for _, tc := range []struct{ name, lost, flag string }{
		{name: "newest record", lost: "backups/000002.json"},
		{name: "all records", lost: "backups"},
		// A backup's commit follows the one that it copies, so the backups of commits 2 and 3 are commits 3 and 4.
		{name: "newest commit", lost: "blocks/acme/catalog/*/*4.json.gz", flag: "--salvage"},
		{name: "catalog", lost: "blocks/acme/catalog", flag: "--salvage"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			old := filledDataDir(t)
			saved := t.TempDir()
			old.succeed("bucket", "backup", saved)
			old.upload("a", 1)
			old.succeed("bucket", "backup", saved)
			removeMatching(t, saved, "__varve__/"+tc.lost)

			d := emptyDataDir(t)
			restore := []string{"bucket", "restore", saved}
			if tc.flag != "" {
				require.Contains(t, d.fail(restore...), tc.flag)
				restore = append(restore, tc.flag)
			}
			d.succeed(restore...)
			require.Equal(t, old.succeed("bucket", "ls"), d.succeed("bucket", "ls"))
			d.succeed("bucket", "backup", saved)
			d.succeed("bucket", "verify", saved)
		})
	}
}

// upload adds a block with a series for each letter of ids.
func (d dataDir) upload(ids string, times ...int64) {
	bkt, err := bucket.OpenDir(filepath.Join(d.path, "bucket"))
	require.NoError(d.t, err)
	buildtest.Upload(d.t, bkt, "acme", blocktest.Write(d.t, func(app storage.AppenderV2) {
		for _, id := range ids {
			for _, at := range times {
				ls := labels.FromStrings("__name__", "m", "id", string(id))
				_, err := app.Append(0, ls, 0, at, 1, nil, nil, storage.AppendV2Options{})
				require.NoError(d.t, err)
			}
		}
	}))
}

// A flush has uploaded a block, but failed to commit it. That is a problem only if the repeated flush does not cover
// all of the block's samples.
func TestRecoveryVerifyAfterFailedFlush(t *testing.T) {
	for _, tc := range []struct {
		name    string
		repeat  func(dataDir)
		missing bool
	}{
		{name: "more samples", repeat: func(d dataDir) { d.upload("abc", 1, 2, 3, 4) }},
		{name: "several blocks", repeat: func(d dataDir) {
			d.upload("ab", 1)
			d.upload("ab", 3)
		}},
		{name: "other times", repeat: func(d dataDir) { d.upload("ab", 1, 2, 4) }, missing: true},
		{name: "other series", repeat: func(d dataDir) { d.upload("ac", 1, 3) }, missing: true},
	} {
		t.Run(tc.name, func(t *testing.T) {
			t.Parallel()
			d := emptyDataDir(t)
			d.upload("ab", 1, 3)
			// Commit 1 creates the catalog, and commit 2 adds the block.
			removeMatching(t, d.path, "bucket/"+catalog.CommitName("acme", 2)) // As if it had never been written.
			tc.repeat(d)
			if tc.missing {
				require.Contains(t, d.fail("bucket", "verify"), "a commit was lost")
			} else {
				d.succeed("bucket", "verify")
			}
		})
	}
}

func TestRecoveryRebuildSummarizesLoss(t *testing.T) {
	d := filledDataDir(t)
	require.Contains(t, d.succeed("bucket", "rebuild"), "no samples were lost")
	removeMatching(t, d.path, "bucket/__varve__/blocks/acme/resolution=raw")
	require.Regexp(t, "lost .* 480 raw samples.*\nsamples were lost", d.succeed("bucket", "rebuild", "--confirm"))
}

func TestRecoveryRestoreOfDaysNamesRemedy(t *testing.T) {
	d := filledDataDir(t)
	saved := t.TempDir()
	d.succeed("bucket", "backup", saved)
	removeMatching(t, d.path, "bucket/"+catalog.LogPrefix("acme"))
	require.Contains(t, d.fail("bucket", "restore", saved, "--start=2026-10-20"), "omit --start and --end")
	require.Contains(t, d.fail("bucket", "restore", saved, "--start=2026-10-20", "--end=2026-10-20"), "exclusive")
	d.succeed("bucket", "restore", saved)
}

func TestRecoveryRefusesUnsafeDestinations(t *testing.T) {
	d := filledDataDir(t)
	saved := t.TempDir()
	d.succeed("bucket", "backup", saved)
	link := filepath.Join(t.TempDir(), "link")
	require.NoError(t, os.Symlink(d.path, link))
	fastDisk := t.TempDir()
	require.NoError(t, os.Symlink(fastDisk, filepath.Join(d.path, "ingester")))
	other := emptyDataDir(t)
	other.serve()
	config := writeConfig(t, "{type: FILESYSTEM, config: {directory: "+link+"}, prefix: ruler/b}")

	for _, tc := range []struct {
		name string
		args []string
	}{
		{"data directory", []string{"bucket", "backup", d.path}},
		{"work directory", []string{"bucket", "backup", d.path + "/compactor/b"}},
		{"link to the data directory", []string{"bucket", "backup", link + "/compactor/c"}},
		{"link to the bucket", []string{"bucket", "backup", link + "/bucket/b"}},
		{"link from the data directory", []string{"bucket", "backup", fastDisk + "/b"}},
		{"another data directory", []string{"bucket", "backup", other.path + "/compactor/b"}},
		{"configuration file", []string{"bucket", "backup", config}},
		{"restore", []string{"bucket", "restore", saved, "--objstore.config-file=" + config}},
		{"export", []string{"export", "--tenant=acme", link + "/compactor/out"}},
	} {
		t.Run(tc.name, func(t *testing.T) {
			before := listTree(t, d.path)
			require.Contains(t, dataDir{t, d.path}.fail(tc.args...), "is inside")
			require.Equal(t, before, listTree(t, d.path))
		})
	}
	d.succeed("bucket", "backup", d.path+"-backup")
}

// Root must not create files in another user's directory, because the server could not modify them.
func TestRecoveryRefusesRoot(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Skip("needs root")
	}
	const serverUser = 54321
	filled := filledDataDir(t)
	saved := t.TempDir()
	filled.succeed("bucket", "backup", saved)
	blocks := t.TempDir()
	filled.succeed("export", "--tenant=acme", blocks)
	empty := t.TempDir()
	for _, name := range append(listTree(t, filled.path), empty) {
		require.NoError(t, os.Chown(name, serverUser, serverUser))
	}
	config := writeConfig(t, "{type: FILESYSTEM, config: {directory: "+empty+"/b}}")

	for _, tc := range []struct {
		name, path string
		args       []string
	}{
		{"restore", empty, []string{"bucket", "restore", saved}},
		{"dry run that creates the bucket", empty + "/data", []string{"bucket", "restore", saved, "--dry-run"}},
		{"separate bucket", t.TempDir(), []string{"bucket", "restore", saved, "--objstore.config-file=" + config}},
		{"backup", filled.path, []string{"bucket", "backup", empty}},
		{"import", filled.path, []string{"import", blocks}},
		{"rebuild", filled.path, []string{"bucket", "rebuild", "--confirm"}},
		{"delete-tenant", filled.path, []string{"bucket", "delete-tenant", "--tenant=acme"}},
		{"undo", filled.path, []string{"bucket", "undo", "3"}},
		{"erase", filled.path, []string{"bucket", "erase", "--tenant=acme", "3", "--confirm"}},
	} {
		t.Run(tc.name, func(t *testing.T) {
			before := listTree(t, filled.path)
			require.Contains(t, dataDir{t, tc.path}.fail(tc.args...), "sudo -u '#54321'")
			require.Equal(t, before, listTree(t, filled.path))
			require.Equal(t, []string{empty}, listTree(t, empty))
		})
	}
	filled.succeed("bucket", "verify")
	filled.succeed("bucket", "backup", saved)
	require.Contains(t, emptyDataDir(t).succeed("bucket", "restore", saved), "chown -R")
}

func TestRecoveryLogOmitsFinishedRetention(t *testing.T) {
	t.Parallel()
	s := newSimulation(t, 0)
	s.importSeries(pastSeries{"brief", pastDay(0), pastDay(1)})
	// Keep raw samples for a day, and aggregates for 1000 days.
	s.rules = []modelRule{{selector("brief"), day, 1000 * day}}
	s.restartAt(s.now.Add(retention.ImportGrace))
	s.compactFor(time.Hour)
	require.NotEmpty(t, s.logged(catalog.KindRetention))
	s.compactFully()
	for _, kind := range []catalog.Kind{catalog.KindRetention, catalog.KindErase} {
		require.Empty(t, s.logged(kind))
		require.NotEmpty(t, s.logged(kind, "--all"))
	}
}
