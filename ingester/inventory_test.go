package ingester

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/scan/scantest"
	"github.com/varvedb/varve/ingester/datadir"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/series"
)

// writeAt appends a sample to tenant a's series x.
func (ti *testIngester) writeAt(offset time.Duration) {
	ti.t.Helper()
	ti.append("a", new(batch).floats(metric("x"), sampleAt(offset, 1)))
}

// glob returns the matching paths in the ingester's directory. There must be some.
func (ti *testIngester) glob(t *testing.T, pattern string) []string {
	paths, err := filepath.Glob(filepath.Join(ti.cfg.Dir, pattern))
	require.NoError(t, err)
	require.NotEmpty(t, paths, pattern)
	return paths
}

func (ti *testIngester) remove(t *testing.T, patterns ...string) {
	for _, pattern := range patterns {
		for _, path := range ti.glob(t, pattern) {
			require.NoError(t, os.RemoveAll(path))
		}
	}
}

// revert replaces the matching paths in the ingester's directory with their copies in image, a result of copyDir.
func (ti *testIngester) revert(t *testing.T, image string, patterns ...string) {
	older := filepath.Join(image, filepath.Base(ti.cfg.Dir))
	for _, pattern := range patterns {
		for _, path := range ti.glob(t, pattern) {
			name, err := filepath.Rel(ti.cfg.Dir, path)
			require.NoError(t, err)
			require.NoError(t, os.RemoveAll(path))
			if content, err := os.ReadFile(filepath.Join(older, name)); err == nil {
				require.NoError(t, os.WriteFile(path, content, 0o666))
				continue
			}
			require.NoError(t, os.CopyFS(path, os.DirFS(filepath.Join(older, name))))
		}
	}
}

func TestMissingFilesAreReported(t *testing.T) {
	t.Parallel()
	// Each sample is in another place.
	const (
		uploaded     = 10 * time.Minute
		firstBlock   = 20 * time.Minute
		secondBlock  = 30 * time.Minute
		checkpointed = 40 * time.Minute
		earlierWAL   = 50 * time.Minute
		earlierTail  = 51 * time.Minute
		lastWAL      = 60 * time.Minute
		lastTail     = 61 * time.Minute
	)
	inHead := []time.Duration{checkpointed, earlierWAL, earlierTail, lastWAL, lastTail}
	notUploaded := append([]time.Duration{firstBlock, secondBlock}, inHead...)

	ti := newTestIngester(t, nil)
	ti.append("b", new(batch).floats(metric("x"), sampleAt(uploaded, 1)))
	ti.writeAt(uploaded)
	require.NoError(t, ti.Flush(t.Context()))
	ti.pauseWork("a")
	beforeBlocks := ti.copyDir()
	for _, offset := range []time.Duration{firstBlock, secondBlock} {
		ti.writeAt(offset)
		ti.emptyHead()
	}
	ti.writeAt(checkpointed)
	ti.checkpoint()
	ti.writeAt(earlierWAL)
	beforeEarlierTail := ti.copyDir()
	ti.writeAt(earlierTail)
	ti.restart()
	ti.pauseWork("a")
	ti.writeAt(lastWAL)
	justKilled := ti.copyDir()
	ti.writeAt(lastTail)
	ti.refreshInventory()
	killed := ti.copyDir()
	require.NoError(t, ti.Close())
	stopped := ti.copyDir()

	var blocks []string // By time.
	for _, times := range []time.Duration{uploaded, firstBlock, secondBlock} {
		for _, name := range ti.localBlocks() {
			if meta, err := bucket.ReadMetaFile(filepath.Join(ti.cfg.Dir, "a", name)); err == nil && meta.MinTime == at(times) {
				blocks = append(blocks, "a/"+name)
			}
		}
	}
	require.Len(t, blocks, 3)
	wals := ti.headFiles("*.wal")
	require.Len(t, wals, 2)
	earlier := "a/" + wals[0][:len(wals[0])-len(".wal")]
	last := "a/" + wals[1][:len(wals[1])-len(".wal")]

	remove := func(patterns ...string) func(*testing.T) {
		return func(t *testing.T) { ti.remove(t, patterns...) }
	}
	revert := func(image string, patterns ...string) func(*testing.T) {
		return func(t *testing.T) { ti.revert(t, image, patterns...) }
	}
	replaceByFile := func(t *testing.T) {
		ti.remove(t, "a")
		require.NoError(t, os.WriteFile(filepath.Join(ti.cfg.Dir, "a"), []byte("junk"), 0o666))
	}
	truncateTombstones := func(t *testing.T) {
		require.NoError(t, os.Truncate(ti.glob(t, blocks[1]+"/tombstones")[0], 6))
	}
	emptyLastWAL := func(t *testing.T) {
		for _, path := range slices.Concat(ti.glob(t, last+".wal/*"), ti.glob(t, last+".committed")) {
			require.NoError(t, os.Truncate(path, 0))
		}
	}
	cases := []struct {
		name   string
		damage func(*testing.T)
		lost   []time.Duration
	}{
		{name: "nothing", damage: remove()},
		{name: "uploaded block removed", damage: remove(blocks[0])},
		{name: "upload state removed", damage: remove("a/" + datadir.UploadStateFile)},
		{name: "uploaded block and upload state removed", damage: remove(blocks[0], "a/"+datadir.UploadStateFile)},
		{name: "tombstones of a pending block truncated", damage: truncateTombstones},
		{name: "summary removed", damage: remove(last + ".committed")},
		{name: "inventory removed", damage: remove("../" + inventoryPrefix + "*")},
		{name: "inventory reverted", damage: revert(beforeBlocks, "../"+inventoryPrefix+"*")},
		{name: "ingester removed", damage: remove("."), lost: notUploaded},
		{name: "ingester* removed", damage: remove("../" + filepath.Base(ti.cfg.Dir) + "*"), lost: notUploaded},
		{name: "ingester reverted", damage: revert(beforeBlocks, "."), lost: notUploaded},
		{name: "tenant removed", damage: remove("a"), lost: notUploaded},
		{name: "tenant emptied", damage: remove("a/*"), lost: notUploaded},
		{name: "tenant replaced by a file", damage: replaceByFile, lost: notUploaded},
		{name: "one pending block removed", damage: remove(blocks[1]), lost: []time.Duration{firstBlock}},
		{name: "head removed", damage: remove("a/head"), lost: inHead},
		{name: "head reverted to an earlier checkpoint", damage: revert(beforeBlocks, "a/head"), lost: inHead},
		{name: "head reverted to an earlier WAL", damage: revert(beforeEarlierTail, "a/head"), lost: inHead[2:]},
		{name: "head reverted within the last WAL", damage: revert(justKilled, "a/head"), lost: inHead[4:]},
		{
			name:   "earlier WAL reverted with its summary",
			damage: revert(beforeEarlierTail, earlier+".wal", earlier+".committed"), lost: []time.Duration{earlierTail},
		},
		{name: "last WAL removed without a trace", damage: remove(last+".*", earlier+".continued"), lost: inHead[3:]},
		{name: "last WAL emptied with its summary", damage: emptyLastWAL, lost: inHead[3:]},
	}
	for _, stop := range []struct{ name, image string }{{"shutdown", stopped}, {"SIGKILL", killed}} {
		for _, c := range cases {
			t.Run(stop.name+"/"+c.name, func(t *testing.T) {
				ti.restoreDir(stop.image)
				c.damage(t)
				ti.start()
				defer func() { require.NoError(t, ti.Close()) }()
				got := ti.readSeries("a", "x")
				for _, offset := range notUploaded {
					isLost := !slices.Contains(got, fmt.Sprintf("%.0f:1", offset.Seconds()))
					require.Equal(t, slices.Contains(c.lost, offset), isLost, "sample at %s", offset)
					if isLost {
						require.NotEmpty(t, ti.lostRanges(offset, offset), "sample at %s", offset)
					}
				}
				require.Equal(t, len(c.lost) > 0, len(*ti.lost.Load()) > 0)
				require.Empty(t, ti.lostRanges(-100*day, -8*day), "the range is bounded")

				ti.kill()
				ti.start()
				require.Empty(t, *ti.lost.Load(), "a loss is reported once")
			})
		}
	}

	t.Run("WAL emptied before the inventory has seen its records", func(t *testing.T) {
		ti.restoreDir(justKilled)
		emptyLastWAL(t)
		ti.start()
		require.NotEmpty(t, ti.lostRanges(lastWAL, lastWAL))
	})
}

// The periodic save never runs in these tests.
func TestInventoryIsSavedInTime(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name    string
		before  func(*testIngester)
		removed string
	}{
		{name: "first write of a tenant", before: func(ti *testIngester) { ti.writeAt(-day) }, removed: "a"},
		{
			name: "backlog after a restart", removed: "a",
			before: func(ti *testIngester) {
				ti.writeAt(time.Hour)
				require.NoError(ti.t, ti.Flush(ti.t.Context()))
				ti.restart()
				ti.writeAt(-day)
			},
		},
		{
			name: "cut", removed: "a/0*",
			before: func(ti *testIngester) {
				ti.writeAt(-day)
				ti.emptyHead()
			},
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			ti := newTestIngester(t, nil)
			c.before(ti)
			ti.kill()
			ti.remove(t, c.removed)
			ti.start()
			require.NotEmpty(t, ti.lostRanges(-day, -day))
		})
	}
}

// The records on the disk must not talk the ingester out of reporting a block that only the bucket could still have.
func TestOutdatedRecordsHideNoLostBlock(t *testing.T) {
	t.Parallel()
	t.Run("corrupt block that an old inventory does not list", func(t *testing.T) {
		t.Parallel()
		ti := newTestIngester(t, nil)
		ti.writeAt(0)
		beforeCut := ti.copyDir()
		ti.emptyHead()
		require.NoError(t, ti.Close())
		ti.revert(t, beforeCut, "../"+inventoryPrefix+"*")
		require.NoError(t, os.Truncate(ti.glob(t, "a/0*/index")[0], 10))
		ti.start()
		require.NotEmpty(t, ti.lostRanges(0, 0))
	})
	t.Run("missing block whose upload has left the bucket", func(t *testing.T) {
		t.Parallel()
		ti := newTestIngester(t, nil)
		ti.writeAt(0)
		require.NoError(t, ti.Flush(t.Context()))
		ti.kill()
		ti.remove(t, "a/0*")
		ti.bkt = objstore.NewInMemBucket()
		ti.start()
		require.NotEmpty(t, ti.lostRanges(0, 0))
	})
}

func TestHiddenDirectoryIsNoTenant(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	require.NoError(t, os.Mkdir(filepath.Join(ti.cfg.Dir, ".Trashes"), 0o777))
	ti.restart()
	require.Empty(t, ti.Tenants())
}

func TestRemovalAfterFlushIsNoLoss(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name    string
		stop    func(*testIngester)
		removed string
	}{
		{name: "block after SIGKILL", stop: (*testIngester).kill, removed: "a/0*"},
		{name: "everything after a shutdown", stop: func(ti *testIngester) { _ = ti.Close() }, removed: "."},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			ti := newTestIngester(t, nil)
			ti.writeAt(0)
			require.NoError(t, ti.Flush(t.Context()))
			c.stop(ti)
			ti.remove(t, c.removed)
			ti.start()
			require.Zero(t, ti.lossReports.Load())
		})
	}
}

// In a cluster, a querier may need the local copy of a block until Config.VisibleAfter after its upload.
func TestMemberWithdrawsMissingUploadedBlock(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name     string
		downtime time.Duration
		readable bool
	}{
		{name: "not yet visible", downtime: 0, readable: false},
		{name: "visible", downtime: time.Hour, readable: true},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			ti := newTestIngester(t, nil)
			require.NoError(t, ti.Close())
			ti.startInCluster(nil)
			ti.writeAt(0)
			require.NoError(t, ti.Flush(t.Context()))
			require.NoError(t, ti.Close())
			ti.remove(t, "a/0*")
			ti.clock.advance(c.downtime)
			ti.startInCluster(nil)
			require.Zero(t, ti.lossReports.Load())
			_, err := scantest.Select(t.Context(), ti, scantest.Request("a", 0, at(day), byName("x")))
			require.Equal(t, c.readable, err == nil, err)
		})
	}
}

// This test takes a tenant through cuts, uploads, local retention and its closing, and restarts from many moments.
func TestCrashIsNoLoss(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, func(c *Config) { c.LocalRetention = 0 })
	ti.writeAt(0)
	ti.pauseWork("a")
	var images []string
	undo := ti.onFileOperation(func(op, _ string) error {
		if op == "rename" || op == "open block" || (op == "remove" && !testing.Short()) {
			images = append(images, ti.copyDir())
		}
		return nil
	})
	ti.emptyHead()
	ti.runMaintenance(t.Context())
	ti.writeAt(time.Hour)
	// The next pass deletes the first block. It then uploads the second, which drops the first from the upload state.
	ti.emptyHead()
	ti.clock.advance(ti.cfg.IdleTimeout)
	ti.runMaintenance(t.Context())
	images = append(images, ti.copyDir())
	ti.clock.advance(ti.cfg.VisibleAfter)
	ti.runMaintenance(t.Context())
	require.Equal(t, stateClosed, ti.tenants["a"].state)
	images = append(images, ti.copyDir())
	undo()

	for n, image := range images {
		require.NoError(t, ti.Close())
		ti.restoreDir(image)
		ti.start()
		require.Empty(t, *ti.lost.Load(), "image %d of %d", n, len(images))
	}
}

func TestDeletedTenantIsNoLoss(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	ti.writeAt(0)
	ti.emptyHead()
	ti.writeAt(time.Hour)
	c := catalog.New(ti.bkt)
	deletion, err := c.DeleteTenant(t.Context(), "a")
	require.NoError(t, err)
	_, err = c.Erase(t.Context(), "a", fmt.Sprint(deletion.ID))
	require.NoError(t, err)
	require.Eventually(t, func() bool { return ti.DropTenant(t.Context(), "a") == nil }, time.Minute, time.Millisecond)
	ti.kill()
	ti.start()
	require.Zero(t, ti.lossReports.Load())
}

func TestUnwritableInventory(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	ti.writeAt(0)
	require.NoError(t, ti.Close())
	obstacle := inventoryFile(ti.cfg.Dir) + ".tmp"
	require.NoError(t, os.Mkdir(obstacle, 0o777))

	ti.start()
	require.Len(t, ti.readSeries("a", "x"), 1)
	_, err := ti.tryAppend("a", new(batch).floats(metric("x"), sampleAt(time.Minute, 1)))
	require.Equal(t, series.Unavailable, series.KindOf(err), "the inventory says that the head ends earlier")

	require.NoError(t, os.Remove(obstacle))
	ti.writeAt(time.Minute)
	require.NoError(t, os.Mkdir(obstacle, 0o777))
	ti.writeAt(2 * time.Minute) // Only the first write needs the inventory.
	require.Zero(t, ti.lossReports.Load())
}
