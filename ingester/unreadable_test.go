package ingester

import (
	"errors"
	"math"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/ingester/datadir"
	"github.com/varvedb/varve/pkg/series"
)

// Reading a page beyond the end of a mapped file faults, as a bad sector does.
func TestTruncatedBlockFailsOnlyItsReaders(t *testing.T) {
	t.Parallel()
	req := source.Request{Tenant: "a", Selectors: [][]*labels.Matcher{{byName("m")}}, End: math.MaxInt64}
	load := func(ti *testIngester, sel source.Selection) (all [][]replicas.Chunk, _ error) {
		for _, next := range sel.Streams(ti.t.Context(), source.IDRange{}) {
			for b, err := next(); b != nil || err != nil; b, err = next() {
				if err != nil {
					return nil, err
				}
				for _, ref := range b.Refs {
					chunks, err := b.Table.AppendChunks(nil, ref, req.Start, req.End)
					if err != nil {
						return nil, err
					}
					all = append(all, chunks)
				}
			}
		}
		return all, nil
	}
	readers := map[string]func(ti *testIngester, file string, truncate func()){
		"query": func(ti *testIngester, _ string, truncate func()) {
			truncate()
			sel, err := ti.Scan(ti.t.Context(), req)
			if err == nil {
				defer sel.Close()
				_, err = load(ti, sel)
			}
			require.Equal(ti.t, series.Corrupt, series.KindOf(err), err)
		},
		"query that has loaded its chunks": func(ti *testIngester, _ string, truncate func()) {
			sel, err := ti.Scan(ti.t.Context(), req)
			require.NoError(ti.t, err)
			defer sel.Close()
			all, err := load(ti, sel)
			require.NoError(ti.t, err)
			truncate()
			for _, chunks := range all {
				require.EqualValues(ti.t, at(0), firstTimeOf(chunks))
			}
		},
		"label lookup": func(ti *testIngester, file string, truncate func()) {
			truncate()
			for _, name := range []string{"", "gpu"} {
				_, _, err := ti.Labels(ti.t.Context(), req, name)
				require.Equal(ti.t, file == "index", err != nil, err)
			}
		},
		"search for duplicates": func(ti *testIngester, _ string, truncate func()) {
			truncate()
			res, _ := ti.tryAppend("a", new(batch).gpus("1", 0, 2000, 0))
			require.Less(ti.t, res.Samples, 2000)
		},
		"upload": func(ti *testIngester, _ string, truncate func()) {
			truncate()
			h := ti.head("a")
			shipper := build.Shipper{Ranges: block.UTCDays}
			_, err := shipper.Upload(ti.t.Context(), catalog.New(ti.bkt), "b", ti.t.TempDir(), h.db.Blocks()[0])
			require.Error(ti.t, err)
		},
		"maintenance": func(_ *testIngester, _ string, truncate func()) { truncate() },
		"start": func(ti *testIngester, _ string, truncate func()) {
			truncate()
			ti.restart()
		},
	}
	for name, read := range readers {
		for _, file := range []string{"index", "chunks/000001"} {
			t.Run(name+"/"+file, func(t *testing.T) {
				t.Parallel()
				ti := newTestIngester(t, nil)
				ti.append("a", new(batch).gpus("1", 0, 2000, 0))
				ti.emptyHead()
				path := filepath.Join(ti.cfg.Dir, "a", ti.localBlocks()[0], file)
				read(ti, file, func() { require.NoError(t, os.Truncate(path, 4096)) })

				ti.append("a", new(batch).floats(metric("later"), sampleAt(time.Hour, 1)))
				require.NoError(t, ti.Flush(t.Context()))
				require.NotEmpty(t, ti.lostRanges(0, time.Minute))
				uploaded := ti.readBucket()
				require.Contains(t, uploaded, `{__name__="later"}`)
				require.Equal(t, file != "index", len(uploaded) > 1, "the chunks before the end are rescued")
			})
		}
	}
}

func firstTimeOf(chunks []replicas.Chunk) int64 {
	it := replicas.Merge(chunks, 0, math.MaxInt64).Iterator(nil)
	it.Next()
	return it.AtT()
}

func TestUnreadableGenerationIsNotAbsent(t *testing.T) {
	t.Parallel()
	for name, damage := range map[string]func(path string) error{
		"undecodable": func(path string) error { return os.WriteFile(path, []byte("{"), 0o666) },
		"unreadable":  func(path string) error { return errors.Join(os.Remove(path), os.Symlink(path, path)) },
	} {
		t.Run(name, func(t *testing.T) {
			ti := newTestIngester(t, nil)
			ti.append("a", new(batch).floats(metric("x"), sampleAt(0, 1)))
			require.NoError(t, ti.Flush(t.Context()))
			tenant := ti.tenants["a"]
			path := filepath.Join(tenant.dir.Path, tenantGenerationFile)
			isRecorded := func() bool { return !tenant.dir.Lacks(tenantGenerationFile) }
			require.Eventually(t, isRecorded, time.Minute, time.Millisecond)
			require.NoError(t, damage(path))

			require.ErrorContains(t, ti.applyDeletion(t.Context(), tenant), path)
			_, _, err := tenant.dir.Generation()
			require.Error(t, err, "the file must not be replaced")
			require.NoError(t, tenant.dir.CheckNotErased(&catalog.Version{}), "no tenant of this name has been deleted")
			deletion := catalog.Operation{Kind: catalog.KindTenantDeletion, State: block.TombstoneCompleted}
			deletion.Tombstones = []block.StoredTombstone{{ID: block.NewToken(base)}}
			next := &catalog.Version{Operations: []catalog.Operation{deletion}}
			require.ErrorContains(t, tenant.dir.CheckNotErased(next), path, "nothing may be uploaded to the next tenant")
		})
	}
}

func TestUnreadableInventoryHidesNoLoss(t *testing.T) {
	t.Parallel()
	for name, damage := range map[string]func(path string) error{
		"empty":       func(path string) error { return os.Truncate(path, 0) },
		"truncated":   func(path string) error { return os.Truncate(path, 20) },
		"zero-filled": func(path string) error { return os.WriteFile(path, make([]byte, 300), 0o666) },
		"bad tenant":  func(path string) error { return os.WriteFile(path, []byte(`{"tenants":{"..":{}}}`), 0o666) },
		"unreadable":  func(path string) error { return errors.Join(os.Remove(path), os.Symlink(path, path)) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			ti := newTestIngester(t, nil)
			for _, tenant := range []string{"a", "b"} {
				ti.append(tenant, new(batch).floats(metric("x"), sampleAt(0, 1)))
			}
			require.NoError(t, ti.Close())
			require.NoError(t, os.RemoveAll(filepath.Join(ti.cfg.Dir, "a")))
			require.NoError(t, damage(inventoryFile(ti.cfg.Dir)))

			ti.start()
			require.NotEmpty(t, ti.lostRanges(0, 0))
			require.Len(t, ti.read("b", byName("x")), 1)
			reports := ti.lossReports.Load()
			ti.restart()
			require.Equal(t, reports, ti.lossReports.Load(), "the file has been replaced")
		})
	}
}

func TestUnreadableFileFailsOnlyItsTenant(t *testing.T) {
	t.Parallel()
	for _, file := range []string{metadataFile, datadir.UploadStateFile} {
		t.Run(file, func(t *testing.T) {
			t.Parallel()
			ti := newTestIngester(t, nil)
			for _, tenant := range []string{"a", "b"} {
				ti.append(tenant, new(batch).floats(metric("x"), sampleAt(0, 1)))
			}
			require.NoError(t, ti.Flush(t.Context()))
			require.NoError(t, ti.Close())
			path := filepath.Join(ti.cfg.Dir, "a", file)
			require.NoError(t, os.Rename(path, path+".intact"))
			require.NoError(t, os.Symlink(path, path)) // Permissions would not stop root.

			ti.start()
			require.Len(t, ti.read("b", byName("x")), 1)
			_, err := ti.tryAppend("a", new(batch).floats(metric("x"), sampleAt(time.Minute, 1)))
			require.Equal(t, series.Unavailable, series.KindOf(err))
			_, err = ti.Metadata(t.Context(), "a", "")
			require.Equal(t, series.Unavailable, series.KindOf(err))

			require.NoError(t, os.Rename(path+".intact", path))
			require.Eventually(t, func() bool {
				_ = ti.tenants["a"].reopen() // Maintenance may be doing the same.
				_, err := ti.tryAppend("a", new(batch).floats(metric("x"), sampleAt(time.Minute, 1)))
				return err == nil
			}, time.Minute, time.Millisecond)
			require.Zero(t, ti.lossReports.Load())
		})
	}
}
