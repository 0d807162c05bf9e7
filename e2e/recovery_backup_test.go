package e2e

import (
	"fmt"
	"math"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build/buildtest"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

// archive is a single process with old days in its bucket. Each has four series that differ in the label "replica".
type archive struct {
	*server
	t       *testing.T
	bucket  *bucket.Client
	dir     string
	storage []string // Flags.
	first   time.Time
}

func newArchive(t *testing.T) *archive {
	t.Parallel()
	s3 := blocktest.NewS3(t)
	config := filepath.Join(t.TempDir(), "bucket.yml")
	require.NoError(t, os.WriteFile(config, s3.Config, 0o600))
	return &archive{
		t: t, bucket: s3.Client, dir: t.TempDir(), storage: []string{"--objstore.config-file=" + config},
		first: time.Now().UTC().Truncate(24*time.Hour).AddDate(0, 0, -40),
	}
}

// restart starts a server that deletes whatever it may within seconds.
func (a *archive) restart(args ...string) {
	if a.server != nil && !a.exited() {
		a.interrupt()
	}
	fast := strings.Fields(`--compactor.interval=200ms --compactor.wait-period=1ms --compactor.deletion-delay=1s
		--undo.window=1s --bucket-store.sync-interval=200ms --ingester.visible-after=1s --query.timeout=3s`)
	a.server = startVarve(a.t, a.dir, slices.Concat(fast, a.storage, args)...)
}

func (a *archive) date(day int) string { return a.first.AddDate(0, 0, day).Format(time.DateOnly) }

// upload adds four samples, one for each series, to a day that is counted from a.first.
func (a *archive) upload(day int) {
	buildtest.Upload(a.t, a.bucket, "anonymous", blocktest.Write(a.t, func(app storage.AppenderV2) {
		for i := range 4 {
			ls := labels.FromStrings("__name__", "m", "replica", fmt.Sprint(i))
			at := a.first.AddDate(0, 0, day).Add(time.Hour)
			_, err := app.Append(0, ls, 0, at.UnixMilli(), 1, nil, nil, storage.AppendV2Options{})
			require.NoError(a.t, err)
		}
	}))
}

// mustRun runs a "varve bucket" command that must succeed, and returns its output.
func (a *archive) mustRun(args ...string) string {
	a.t.Helper()
	return a.command(true, args...)
}

// mustFail runs a "varve bucket" command that must fail, and returns its output.
func (a *archive) mustFail(args ...string) string {
	a.t.Helper()
	return a.command(false, args...)
}

// command runs "varve bucket", and returns its output.
func (a *archive) command(succeeds bool, args ...string) string {
	a.t.Helper()
	args = slices.Concat([]string{"bucket", "--storage.path=" + a.dir}, a.storage, args)
	p := startProcess(a.t, filepath.Join(binDir, "varve"), args...)
	<-p.done
	require.Equal(a.t, succeeds, p.cmd.ProcessState.Success(), "%v: %s", args, p.log)
	return p.log.String()
}

// await waits until the number of samples, in quotes, or else the query's error contains want.
func (a *archive) await(want string) {
	a.t.Helper()
	waitFor(a.t, "the query returns "+want, func() bool {
		// With the extra second, the range is not aligned with the intervals of aggregates.
		resp := a.query("sum(count_over_time(m[5d1s]))", a.first.AddDate(0, 0, 4))
		return strings.Contains(string(resp.Data)+resp.Error, want)
	})
}

// awaitCompaction waits until each day has one block of each resolution, each month has one hourly block, and no
// operation is left. With swept, it also waits until retired blocks and garbage have been deleted.
func (a *archive) awaitCompaction(days int, swept bool) {
	waitFor(a.t, "the days are compacted", func() bool {
		l, err := catalogtest.Load(a.t.Context(), a.bucket, "anonymous")
		require.NoError(a.t, err)
		// Downsampled has a 5m and a 1h entry for each day, even if the day is part of a monthly block.
		compacted := len(l.Raw) == days && len(l.Downsampled) == 2*days && len(l.Version.Operations) == 0
		if !compacted || !hasOneHourlyBlockPerMonth(l.Downsampled) {
			return false
		}
		return !swept || len(l.Retired)+len(l.Version.Garbage) == 0
	})
}

func hasOneHourlyBlockPerMonth(downsampled []*block.Manifest) bool {
	names := map[block.TimeRange]string{}
	for _, m := range downsampled {
		if m.Resolution != time.Hour.Milliseconds() {
			continue
		}
		month := block.MonthRange(m.From)
		if name, ok := names[month]; ok && name != m.Name() {
			return false
		}
		names[month] = m.Name()
	}
	return true
}

// objects returns the objects whose names contain part. The server must not be changing them.
func (a *archive) objects(part string) map[string][]byte {
	names, err := bucket.List(a.t.Context(), a.bucket, "", objstore.WithRecursiveIter())
	require.NoError(a.t, err)
	objects := map[string][]byte{}
	for _, name := range names {
		if strings.Contains(name, part) {
			objects[name], err = bucket.ReadObject(a.t.Context(), a.bucket, name, math.MaxInt32)
			require.NoError(a.t, err)
		}
	}
	return objects
}

// lose deletes the objects whose names contain part.
func (a *archive) lose(part string) {
	for name := range a.objects(part) {
		require.NoError(a.t, a.bucket.Delete(a.t.Context(), name))
	}
}

func TestRecoveryRestoreAfterDeduplication(t *testing.T) {
	a := newArchive(t)
	saved := t.TempDir()
	a.upload(0)
	a.restart()
	a.mustRun("backup", saved)
	// This mistake merges the four series for good: the day is 40 days old, and HA replicas are kept for 30.
	a.restart("--deduplication.replica-label=replica")
	waitFor(t, "only the deduplicated copy is left", func() bool {
		raw, err := catalogtest.Raw(t.Context(), a.bucket, "anonymous")
		return err == nil && len(raw) == 1 && len(raw[0].RemovedReplicaLabels) > 0
	})
	a.restart()
	a.upload(1)
	a.await(`"5"`) // One deduplicated sample of day 0, and four of day 1.

	a.mustRun("backup", saved)
	require.Regexp(t, `(?m)^1 .*\n2 `, a.mustRun("backups", saved))
	// The default is the newest backup, which has the mistake too.
	require.Contains(t, a.mustRun("restore", saved), "nothing to restore")
	a.mustRun("restore", saved, "--backup=1", "--tenant=anonymous", "--start="+a.date(0), "--end="+a.date(1))
	a.await(`"8"`)
	a.awaitCompaction(2, true)
	a.await(`"8"`)
	a.mustRun("verify")
	a.mustRun("verify", saved)
}

func TestRecoveryRollback(t *testing.T) {
	a := newArchive(t)
	a.upload(0)
	a.restart("--compactor.deletion-delay=1h")
	a.awaitCompaction(1, false)
	a.interrupt()
	// A compactor that trusted the old catalog would delete this object in its first pass.
	const garbage = "__varve__/blocks/anonymous/garbage"
	require.NoError(t, bucket.WriteObject(t.Context(), a.bucket, garbage, []byte("x")))
	condemn := func(*catalog.Version) (*catalog.Commit, error) {
		return &catalog.Commit{Condemn: []string{garbage}}, nil
	}
	require.NoError(t, catalogtest.Update(t.Context(), a.bucket, "anonymous", condemn))
	old := a.objects("__varve__/blocks/")
	a.upload(1)
	a.restart()
	a.await(`"8"`)
	saved := t.TempDir()
	a.mustRun("backup", saved)
	a.interrupt()

	// Roll the bucket back to before day 1. The data directory still remembers the later commits.
	a.lose("__varve__/blocks/")
	for name, data := range old {
		require.NoError(t, bucket.WriteObject(t.Context(), a.bucket, name, data))
	}
	a.restart()
	a.await("was rolled back: commits")
	require.Contains(t, a.mustFail("verify"), "was rolled back: commits")
	require.Contains(t, a.mustFail("backup", saved, "--keep=1"), "was rolled back")
	require.Contains(t, a.mustRun("rebuild"), "preview only")
	waitFor(t, "the compactor has tried", func() bool { return strings.Count(a.log.String(), "compaction failed") >= 3 })
	require.Equal(t, old, a.objects("__varve__/blocks/"))

	a.mustRun("rebuild", "--confirm")
	a.await(`"4"`)
	a.mustRun("restore", saved)
	a.await(`"8"`)
	a.mustRun("verify")
}

func TestRecoveryVanishedDay(t *testing.T) {
	a := newArchive(t)
	saved := t.TempDir()
	require.Contains(t, a.mustFail("verify"), "has nothing under")
	a.upload(0)
	a.upload(1)
	a.restart()
	a.awaitCompaction(2, true)
	a.interrupt()
	a.mustRun("backup", saved)
	a.lose(a.date(0))
	remains := a.objects(".parquet")
	a.restart()
	// The query fails with an error that names the day.
	a.await(a.date(0))
	require.Regexp(t, a.date(0)+".* is missing", a.mustFail("verify"))
	require.Regexp(t, a.date(0)+" +drop", a.mustRun("rebuild"))
	a.waitLog("compaction failed")
	require.Subset(t, a.objects(".parquet"), remains)

	a.mustRun("restore", saved)
	a.await(`"8"`)
	a.mustRun("verify")
}

func TestRecoveryMoveToS3AndLoseIt(t *testing.T) {
	a := newArchive(t)
	s3 := a.bucket
	s3Flags := a.storage
	_, config, _ := strings.Cut(s3Flags[0], "=")
	dir, err := bucket.OpenDir(filepath.Join(a.dir, "bucket"))
	require.NoError(t, err)
	a.bucket = dir
	a.storage = nil
	a.upload(0)
	require.Contains(t, a.mustFail("backup", dir.LocalDir), "not a backup")
	require.Contains(t, a.mustFail("backup", filepath.Join(dir.LocalDir, "copy")), "inside the bucket")
	a.restart()
	resp, err := http.Post(a.url+"/config/v1/rules/team", "application/yaml",
		strings.NewReader("{name: vital, rules: [{alert: Down, expr: up == 0}]}"))
	require.NoError(t, err)
	resp.Body.Close()
	require.Equal(t, http.StatusAccepted, resp.StatusCode)
	complete := func() {
		a.await(`"4"`)
		waitFor(t, "the rule group is loaded", func() bool {
			return strings.Contains(string(a.get("/api/v1/rules", nil).Data), "vital")
		})
		a.interrupt()
	}
	complete()
	// The move to S3 is a backup, which a server can read at once, and can write to after --installation.take-over.
	a.mustRun("backup", config)

	a.bucket = s3
	a.storage = s3Flags
	a.server = startVarve(t, t.TempDir(), s3Flags[0], "--read-only")
	a.await(`"4"`)
	// Until the takeover, S3 is marked as a backup, and so cannot be the destination of a restore.
	require.Contains(t, a.mustFail("restore", dir.LocalDir), "select a backup")
	a.restart(takeOverFlag(t, refusal(t, a.dir, s3Flags...)))
	complete()

	saved := t.TempDir()
	a.mustRun("backup", saved)
	a.lose("")
	a.mustRun("restore", saved, takeOverFlag(t, a.mustFail("restore", saved)))
	a.restart()
	complete()

	// A new installation is restored from the old directory, which is a plain copy.
	a.dir = t.TempDir()
	a.storage = nil
	a.mustRun("restore", dir.LocalDir)
	a.restart()
	complete()
	require.Contains(t, a.mustFail("backup", saved), "another installation")
	accept := regexp.MustCompile(`--source-installation=\w+`).FindString(a.mustFail("restore", saved))
	a.mustRun("restore", saved, accept)
}

func TestRecoveryScheduledBackupAfterPartialRestore(t *testing.T) {
	a := newArchive(t)
	saved := t.TempDir()
	a.upload(0)
	a.upload(1)
	a.mustRun("backup", saved)
	a.lose("")
	a.mustRun("restore", saved, "--start="+a.date(1))
	for range 2 {
		// The last backup before a restore is exempt from --keep. Here, it is the only one that has day 0.
		require.Contains(t, a.mustRun("backup", saved, "--keep=1"), "kept backup 1")
	}
	a.mustRun("restore", saved, "--backup=1")
	a.restart()
	a.await(`"8"`)
	require.Contains(t, a.mustFail("backups", saved, "--delete=3"), "is the newest")
	a.mustRun("backups", saved, "--delete=1")
	require.NotContains(t, a.mustRun("backup", saved, "--keep=1"), "kept backup")
}

// A sample that arrives for a day whose raw samples are lost must not hide the aggregates, which are all that is left.
func TestRecoveryLateSampleForLostDay(t *testing.T) {
	a := newArchive(t)
	a.upload(0)
	a.restart()
	a.awaitCompaction(1, true)
	a.interrupt()
	a.lose("resolution=raw")
	require.Regexp(t, a.date(0)+" +lost.*only aggregates", a.mustRun("rebuild", "--confirm"))
	a.mustRun("verify")
	buildtest.Upload(t, a.bucket, "anonymous", blocktest.Write(t, func(app storage.AppenderV2) {
		ls := labels.FromStrings("__name__", "m", "replica", "0")
		at := a.first.Add(5 * time.Hour)
		_, err := app.Append(0, ls, 0, at.UnixMilli(), 1, nil, nil, storage.AppendV2Options{})
		require.NoError(t, err)
	}))
	a.restart()
	// The rebuild has recorded the lost samples as expired (markExpired in admin/backup), so the compactor's
	// holdBackLateSamples refuses the merge. The query counts only the four samples in the aggregates.
	a.waitLog("not compacting day")
	resp := a.query("sum(count_over_time(m[5d]))", a.first.AddDate(0, 0, 4))
	require.Contains(t, string(resp.Data), `"4"`, resp.Error)
	require.NotEmpty(t, resp.Warnings, "the late sample is left out")
}
