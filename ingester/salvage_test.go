package ingester

import (
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/metadata"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/series"
)

// Writes to deleted files succeed but are lost on exit. The ingester must reject writes once it notices the deletion,
// and salvage what it has already acknowledged.
func TestDirectoryDeletedWhileRunning(t *testing.T) {
	// The paths are relative to the storage directory, and "a" is the tenant.
	dirs := []string{".", "a", "a/wal", "a/wbl", "a/" + headChunksDir}
	if testing.Short() {
		dirs = dirs[:1]
	}
	for _, deleted := range dirs {
		for _, compact := range []bool{false, true} {
			for _, restart := range []bool{false, true} {
				t.Run(fmt.Sprintf("%s/compact=%v/restart=%v", deleted, compact, restart), func(t *testing.T) {
					testDirDeleted(t, deleted, compact, restart)
				})
			}
		}
	}
}

// testDirDeleted deletes a directory. If compact is set, a compaction runs before the deletion is noticed. If restart
// is set, the ingester restarts before its next maintenance run.
func testDirDeleted(t *testing.T, deleted string, compact, restart bool) {
	ti := newTestIngester(t, nil)
	ti.freeDisk = disk.Free
	x := metric("x")
	ti.append("a", new(batch).floats(x, sampleAt(0, 0)))
	a := ti.tenants["a"]
	a.compacting.Store(true) // Keep background compaction from writing to the directory during its deletion.
	b := new(batch)
	for i := 1; i < 400; i++ { // Spans several chunks and blocks.
		b.floats(x, sampleAt(time.Duration(i)*time.Minute/2, float64(i)*1.1))
	}
	ti.append("a", b)
	ti.append("a", new(batch).floats(x, sampleAt(150*time.Minute+time.Second, -1)))
	a.db.ForceHeadMMap()
	require.NoError(t, os.RemoveAll(filepath.Join(ti.cfg.Dir, deleted)))
	ti.append("a", new(batch).floats(x, sampleAt(4*time.Hour, -2))) // The deletion has not been noticed yet.
	if compact {
		t.Log("compaction result:", a.compactDue(t.Context())) // It may fail, but must not lose samples.
	}
	before := ti.read("a", byName("x"))
	require.Len(t, before[`{__name__="x"}`], 402)

	ti.checkDisk()
	ti.forEachOpen((*tenantDB).checkHeadDirs)
	a.compacting.Store(false)
	more := new(batch).floats(x, sampleAt(5*time.Hour, -3))
	_, err := ti.tryAppend("a", more)
	require.Equal(t, series.Unavailable, series.KindOf(err))
	require.Equal(t, before, ti.read("a", byName("x")))
	if restart {
		ti.restart()
	} else {
		ti.runMaintenance(t.Context())
	}
	require.Equal(t, before, ti.read("a", byName("x")))
	require.Positive(t, ti.lossReports.Load(), "blocks may have been deleted too")
	require.Equal(t, 1, ti.append("a", more).Samples)
	ti.lossReports.Store(0)
	ti.restart()
	require.Zero(t, ti.lossReports.Load())
	require.Len(t, ti.readSeries("a", "x"), 403)
}

// TSDB panics if it cannot create a head chunk file, so deleting one tenant's directory could crash the process.
func TestMMapAfterHeadChunksDirDeleted(t *testing.T) {
	skipIfShort(t)
	for _, deleted := range []string{".", "a", "a/" + headChunksDir} {
		for _, files := range []bool{false, true} { // Whether chunk files existed before the deletion.
			for _, killed := range []bool{false, true} {
				t.Run(fmt.Sprintf("%s/files=%v/killed=%v", deleted, files, killed), func(t *testing.T) {
					ti := newTestIngester(t, nil)
					ti.freeDisk = disk.Free
					x := metric("x")
					next := 0
					fill := func() {
						b := new(batch)
						for range 400 {
							b.floats(x, sampleAt(time.Duration(next)*time.Second, float64(next)*1.1))
							next++
						}
						ti.append("a", b)
					}
					ti.append("a", new(batch).floats(metric("truncated"), sampleAt(-time.Second, 1)))
					fill()
					db := ti.tenants["a"].db
					if files {
						db.ForceHeadMMap()
						require.NoError(t, db.Head().Truncate(at(0))) // The next chunk starts a new file.
						fill()
					}
					before := ti.read("a", byName("x"))
					require.NoError(t, os.RemoveAll(filepath.Join(ti.cfg.Dir, deleted)))
					ti.forEachOpen((*tenantDB).checkHeadDirs)
					db.ForceHeadMMap()
					require.Equal(t, before, ti.read("a", byName("x")))
					if !killed {
						ti.runMaintenance(t.Context())
						require.Equal(t, before, ti.read("a", byName("x")))
						require.Positive(t, ti.lossReports.Load())
						fill()
						return
					}
					restarted := &testIngester{t: t, cfg: ti.cfg, clock: ti.clock, bkt: ti.bkt, freeDisk: disk.Free}
					restarted.heap.Store(&heapStats{})
					restarted.cfg.Dir = filepath.Join(t.TempDir(), "copy")
					require.NoError(t, os.CopyFS(restarted.cfg.Dir, os.DirFS(ti.cfg.Dir)))
					restarted.start()
					defer func() { require.NoError(t, restarted.Close()) }()
					if strings.HasPrefix(deleted, "a/") {
						got := restarted.readSeries("a", "x")
						require.Subset(t, got, before[`{__name__="x"}`], "the WAL has every sample")
						require.Zero(t, restarted.lossReports.Load())
					} else {
						require.Positive(t, restarted.lossReports.Load())
					}
				})
			}
		}
	}
}

// After the directory is deleted, the metadata, the exemplar capacity and the lock are restored too.
func TestDeletedDirectoryIsRestored(t *testing.T) {
	for _, restart := range []bool{false, true} {
		t.Run(fmt.Sprintf("restart=%v", restart), func(t *testing.T) {
			ti := newTestIngester(t, nil)
			ti.freeDisk = disk.Free
			x := metric("x")
			b := new(batch).floats(x, sampleAt(0, 1)).exemplars(x, series.Exemplar{T: at(0), V: 1})
			b.Metadata = []series.Metadata{{Family: "x", Metadata: metadata.Metadata{Help: "kept"}}}
			ti.append("a", b)
			require.NoError(t, os.RemoveAll(ti.cfg.Dir))
			ti.checkDisk()
			ti.forEachOpen((*tenantDB).checkHeadDirs)
			if !restart {
				ti.runMaintenance(t.Context())
				second, err := New(ti.cfg, Options{Bucket: ti.bkt, Logger: slog.New(slog.DiscardHandler)})
				require.NoError(t, err)
				require.ErrorContains(t, second.Start(t.Context()), "another process")
				require.NoError(t, second.Close())
				more := new(batch)
				for i := range 3 {
					offset := time.Duration(i+1) * time.Second
					more.floats(x, sampleAt(offset, 1)).exemplars(x, series.Exemplar{T: at(offset), V: 1})
				}
				require.Equal(t, 3, ti.append("a", more).Exemplars)
				q, err := ti.ExemplarQuerier(t.Context(), "a")
				require.NoError(t, err)
				found, err := q.Select(at(0), at(time.Hour), []*labels.Matcher{byName("x")})
				require.NoError(t, err)
				require.Len(t, found[0].Exemplars, 3, "exemplar buffer has its full capacity")
			}
			ti.restart()
			families, err := ti.Metadata(t.Context(), "a", "x")
			require.NoError(t, err)
			require.Equal(t, "kept", families["x"][0].Help)
		})
	}
}

// If another process locks the directory after its deletion, writes fail until that process exits.
func TestDeletedDirectoryLockedByAnotherProcess(t *testing.T) {
	ti := newTestIngester(t, nil)
	ti.freeDisk = disk.Free
	ti.append("a", new(batch).floats(metric("x"), sampleAt(0, 1)))
	require.NoError(t, os.RemoveAll(ti.cfg.Dir))
	second, err := New(ti.cfg, Options{Bucket: ti.bkt, Logger: slog.New(slog.DiscardHandler)})
	require.NoError(t, err)
	require.NoError(t, second.Start(t.Context()))
	ti.checkDisk()
	_, err = ti.tryAppend("b", new(batch).floats(metric("x"), sampleAt(0, 1)))
	require.ErrorContains(t, err, "another process")
	require.NoError(t, second.Close())
	ti.checkDisk()
	require.Equal(t, 1, ti.append("b", new(batch).floats(metric("x"), sampleAt(0, 1))).Samples)
}

// Cleanup after a salvage must not delete files that another process has since created in the directory.
func TestSalvageKeepsFilesOfAnotherProcess(t *testing.T) {
	ti := newTestIngester(t, nil)
	ti.freeDisk = disk.Free
	x := metric("x")
	ti.append("a", new(batch).floats(x, sampleAt(0, 1)))
	require.NoError(t, os.RemoveAll(ti.cfg.Dir))
	ti.forEachOpen((*tenantDB).checkHeadDirs)
	second, err := New(ti.cfg, Options{Bucket: ti.bkt, Logger: slog.New(slog.DiscardHandler), Now: ti.clock.now})
	require.NoError(t, err)
	require.NoError(t, second.Start(t.Context()))
	var res series.AppendResult
	b := new(batch).floats(x, sampleAt(time.Second, 2))
	require.NoError(t, second.Append(t.Context(), "a", &b.Batch, &res))
	require.ErrorContains(t, ti.Close(), "another process")
	ti.Ingester = nil
	logs, err := filepath.Glob(filepath.Join(second.cfg.Dir, "a", "wal", "0*"))
	require.NoError(t, err)
	require.NotEmpty(t, logs, "the other process's WAL was deleted")
	require.NoError(t, second.Close())
	ti.start()
	require.Len(t, ti.readSeries("a", "x"), 2)
}
