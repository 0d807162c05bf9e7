package ingester

import (
	"context"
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

// Writes to deleted files succeed, and are gone with the process. So the ingester refuses writes when it notices
// the deletion, and saves what it took before.
func TestFoldersDeletedUnderARunningProcess(t *testing.T) {
	for _, gone := range []string{".", "a", "a/wal", "a/wbl", "a/" + headChunksDir} {
		for _, cuts := range []bool{false, true} {
			for _, stops := range []bool{false, true} {
				t.Run(fmt.Sprintf("%s, cuts %v, stops %v", gone, cuts, stops), func(t *testing.T) {
					testFolderDeleted(t, gone, cuts, stops)
				})
			}
		}
	}
}

// cuts: the ingester cuts a block before it notices the deletion. stops: it stops before its next maintenance.
func testFolderDeleted(t *testing.T, gone string, cuts, stops bool) {
	w := newWorld(t, nil)
	w.free = disk.Free
	x := bytesOf("__name__", "x")
	w.append("a", new(batch).floats(x, sampleAt(0, 0)))
	a := w.tenants["a"]
	a.compacting.Store(true) // or a block would be written in the background, into the folder that is being deleted
	b := new(batch)
	for i := 1; i < 400; i++ { // several chunks, in several blocks
		b.floats(x, sampleAt(time.Duration(i)*time.Minute/2, float64(i)*1.1))
	}
	w.append("a", b)
	w.append("a", new(batch).floats(x, sampleAt(150*time.Minute+time.Second, -1)))
	a.db.ForceHeadMMap()
	require.NoError(t, os.RemoveAll(filepath.Join(w.cfg.Dir, gone)))
	w.append("a", new(batch).floats(x, sampleAt(4*time.Hour, -2))) // not noticed yet
	if cuts {
		t.Log("the cut returned:", a.compactDue(t.Context())) // it may fail, but it must lose nothing
	}
	before := w.read("a", named("x"))
	require.Len(t, before[`{__name__="x"}`], 402)

	w.checkDisk()
	w.forEachOpen((*tenantDB).checkHeadDirs)
	a.compacting.Store(false)
	more := new(batch).floats(x, sampleAt(5*time.Hour, -3))
	var res series.AppendResult
	require.Equal(t, series.Unavailable, series.KindOf(w.Append(t.Context(), "a", &more.Batch, &res)))
	require.Equal(t, before, w.read("a", named("x")))
	if stops {
		w.restart()
	} else {
		w.runMaintenance(t.Context())
	}
	require.Equal(t, before, w.read("a", named("x")))
	require.Positive(t, w.lost.Load(), "blocks may be gone, too")
	require.Equal(t, 1, w.append("a", more).Samples)
	w.lost.Store(0)
	w.restart()
	require.Zero(t, w.lost.Load())
	require.Len(t, w.read("a", named("x"))[`{__name__="x"}`], 403)
}

// TSDB begins files for full chunks of the head now and then, and panics if it cannot: one tenant's folder would take the process with it.
func TestFullChunksOfAHeadWhoseFolderWasDeleted(t *testing.T) {
	for _, gone := range []string{".", "a", "a/" + headChunksDir} {
		for _, files := range []bool{false, true} { // that it has written before
			for _, killed := range []bool{false, true} {
				t.Run(fmt.Sprintf("%s, files %v, killed %v", gone, files, killed), func(t *testing.T) {
					w := newWorld(t, nil)
					w.free = disk.Free
					x := bytesOf("__name__", "x")
					next := 0
					fill := func() {
						b := new(batch)
						for range 400 {
							b.floats(x, sampleAt(time.Duration(next)*time.Second, float64(next)*1.1))
							next++
						}
						w.append("a", b)
					}
					fill()
					db := w.tenants["a"].db
					if files {
						db.ForceHeadMMap()
						require.NoError(t, db.Head().Truncate(at(time.Second))) // the next chunk begins a file
						fill()
					}
					before := w.read("a", named("x"))
					require.NoError(t, os.RemoveAll(filepath.Join(w.cfg.Dir, gone)))
					w.forEachOpen((*tenantDB).checkHeadDirs)
					db.ForceHeadMMap()
					require.Equal(t, before, w.read("a", named("x")))
					if !killed {
						w.runMaintenance(context.Background())
						require.Equal(t, before, w.read("a", named("x")))
						require.Positive(t, w.lost.Load())
						fill()
						return
					}
					as := &world{t: t, cfg: w.cfg, clock: w.clock, bkt: w.bkt, free: disk.Free}
					as.mem.Store(&heapStats{})
					as.cfg.Dir = filepath.Join(t.TempDir(), "copy")
					require.NoError(t, os.CopyFS(as.cfg.Dir, os.DirFS(w.cfg.Dir)))
					as.start()
					defer func() { require.NoError(t, as.Close()) }()
					if strings.HasPrefix(gone, "a/") {
						require.Subset(t, as.read("a", named("x"))[`{__name__="x"}`], before[`{__name__="x"}`], "the log has all")
						require.Zero(t, as.lost.Load())
					} else {
						require.Positive(t, as.lost.Load())
					}
				})
			}
		}
	}
}

// What a tenant has beside its samples is there again, too, and nobody else can take the folder.
func TestFolderIsWholeAgainAfterItWasDeleted(t *testing.T) {
	for _, stops := range []bool{false, true} {
		t.Run(fmt.Sprintf("it stops then: %v", stops), func(t *testing.T) {
			w := newWorld(t, nil)
			w.free = disk.Free
			x := bytesOf("__name__", "x")
			b := new(batch).floats(x, sampleAt(0, 1)).exemplars(x, series.Exemplar{T: at(0), V: 1})
			b.Metadata = []series.Metadata{{Family: "x", Metadata: metadata.Metadata{Help: "kept"}}}
			w.append("a", b)
			require.NoError(t, os.RemoveAll(w.cfg.Dir))
			w.checkDisk()
			w.forEachOpen((*tenantDB).checkHeadDirs)
			if !stops {
				w.runMaintenance(context.Background())
				second, err := New(w.cfg, Options{Bucket: w.bkt, Logger: slog.New(slog.DiscardHandler)})
				require.NoError(t, err)
				require.ErrorContains(t, second.Start(context.Background()), "another process")
				require.NoError(t, second.Close())
				more := new(batch)
				for i := range 3 {
					more.floats(x, sampleAt(time.Duration(i+1)*time.Second, 1)).exemplars(x, series.Exemplar{T: at(time.Duration(i+1) * time.Second), V: 1})
				}
				require.Equal(t, 3, w.append("a", more).Exemplars)
				q, err := w.ExemplarQuerier(context.Background(), "a")
				require.NoError(t, err)
				found, err := q.Select(at(0), at(time.Hour), []*labels.Matcher{named("x")})
				require.NoError(t, err)
				require.Len(t, found[0].Exemplars, 3, "there is room for more than one again")
			}
			w.restart()
			facts, err := w.Metadata(context.Background(), "a", "x")
			require.NoError(t, err)
			require.Equal(t, "kept", facts["x"][0].Help)
		})
	}
}

// Who deletes the folder may have started another process on it: that one has it now.
func TestAnotherProcessHasTheDeletedFolder(t *testing.T) {
	w := newWorld(t, nil)
	w.free = disk.Free
	w.append("a", new(batch).floats(bytesOf("__name__", "x"), sampleAt(0, 1)))
	require.NoError(t, os.RemoveAll(w.cfg.Dir))
	second, err := New(w.cfg, Options{Bucket: w.bkt, Logger: slog.New(slog.DiscardHandler)})
	require.NoError(t, err)
	require.NoError(t, second.Start(context.Background()))
	w.checkDisk()
	var res series.AppendResult
	err = w.Append(context.Background(), "b", &new(batch).floats(bytesOf("__name__", "x"), sampleAt(0, 1)).Batch, &res)
	require.ErrorContains(t, err, "another process")
	require.NoError(t, second.Close())
	w.checkDisk()
	require.Equal(t, 1, w.append("b", new(batch).floats(bytesOf("__name__", "x"), sampleAt(0, 1))).Samples)
}

// Nothing that another process has put into the folder since is taken for a rest of what was deleted.
func TestWhatAnotherProcessHasInTheDeletedFolderStays(t *testing.T) {
	w := newWorld(t, nil)
	w.free = disk.Free
	x := bytesOf("__name__", "x")
	w.append("a", new(batch).floats(x, sampleAt(0, 1)))
	require.NoError(t, os.RemoveAll(w.cfg.Dir))
	w.forEachOpen((*tenantDB).checkHeadDirs)
	second, err := New(w.cfg, Options{Bucket: w.bkt, Logger: slog.New(slog.DiscardHandler), Now: w.clock.now})
	require.NoError(t, err)
	require.NoError(t, second.Start(context.Background()))
	var res series.AppendResult
	require.NoError(t, second.Append(context.Background(), "a", &new(batch).floats(x, sampleAt(time.Second, 2)).Batch, &res))
	require.ErrorContains(t, w.Close(), "another process")
	w.Ingester = nil
	logs, err := filepath.Glob(filepath.Join(second.cfg.Dir, "a", "wal", "0*"))
	require.NoError(t, err)
	require.NotEmpty(t, logs, "it is in use")
	require.NoError(t, second.Close())
	w.start()
	require.Len(t, w.read("a", named("x"))[`{__name__="x"}`], 2)
}
