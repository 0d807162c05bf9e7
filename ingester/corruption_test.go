package ingester

import (
	"errors"
	"math"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/rangecache"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/scan/scantest"
)

// If a block is corrupted before its upload, the readable part is uploaded and so are later blocks.
func TestBlockCorruptedBeforeUploadIsRescued(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name      string
		file      string
		corrupt   func([]byte)
		xSurvives bool // Series x is still readable.
	}{
		// The file ends with the chunk of y and its 4-byte checksum, so this damages only y.
		{name: "chunk", file: "chunks/000001", corrupt: func(b []byte) { b[len(b)-6] ^= 1 }, xSurvives: true},
		{name: "index", file: "index", corrupt: func(b []byte) { clear(b[:len(b)/2]) }, xSurvives: false},
	} {
		t.Run(c.name, func(t *testing.T) {
			ti := newTestIngester(t, nil)
			bkt := &failingBucket{Bucket: ti.bkt, down: true}
			ti.catalog.Bucket = bkt
			ti.append("a", new(batch).
				floats(metric("x"), sampleAt(0, 1)).
				floats(metric("y"), sampleAt(0, 1)))
			// Flush writes a local block, and then fails to upload it.
			require.Error(t, ti.Flush(t.Context()))
			ti.append("a", new(batch).floats(metric("z"), sampleAt(time.Hour, 1)))
			tenant := ti.head("a")
			corrupt := blockDirs(tenant.dir)[0]
			ti.corruptInPlace(filepath.Join(corrupt, c.file), c.corrupt)

			require.Error(t, ti.Flush(t.Context()), "the bucket is down")
			bkt.down = false
			for range 2 { // The block is rescued only once.
				require.NoError(t, ti.Flush(t.Context()))
			}
			want := map[string][]string{`{__name__="z"}`: {"3600:1"}}
			if c.xSurvives {
				want[`{__name__="x"}`] = []string{"0:1"}
			}
			require.Equal(t, want, ti.readBucket())
			anyName := labels.MustNewMatcher(labels.MatchRegexp, model.MetricNameLabel, ".+")
			require.Equal(t, want, ti.read("a", anyName))
			require.DirExists(t, filepath.Join(tenant.dir, quarantineDir, corrupt))
			ti.runMaintenance(t.Context())
			require.Empty(t, tenant.shipper.pendingUploads(tenant.db))
			// Both cases lose y, so the damaged block's time is reported as lost, but not that of z.
			require.NotEmpty(t, ti.lostRanges(0, time.Minute))
			require.Empty(t, ti.lostRanges(time.Hour, 2*time.Hour))
			require.EqualValues(t, 1, ti.lossReports.Load())
		})
	}
}

// corruptInPlace modifies a memory-mapped file of tenant a without truncating it.
func (ti *testIngester) corruptInPlace(file string, change func([]byte)) {
	ti.t.Helper()
	path := filepath.Join(ti.cfg.Dir, "a", file)
	content, err := os.ReadFile(path)
	require.NoError(ti.t, err)
	change(content)
	f, err := os.OpenFile(path, os.O_WRONLY, 0)
	require.NoError(ti.t, err)
	_, err = f.WriteAt(content, 0)
	require.NoError(ti.t, errors.Join(err, f.Close()))
}

// readBucket is like read, but returns all of tenant a's samples in the bucket.
func (ti *testIngester) readBucket() map[string][]string {
	ti.t.Helper()
	cache, err := rangecache.New(rangecache.Config{}, ti.bkt, nil, nil)
	require.NoError(ti.t, err)
	defer cache.Close()
	src := scan.Blocks{Reader: scan.NewReader(cache, 1<<20, nil), Ranges: scan.FullRanges(ti.manifests())}
	return ti.selectAll(src, "a")
}

// If a block is corrupted after its upload, queries that need it fail until it is served from the bucket.
func TestBlockCorruptedAfterUploadIsDeleted(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	for i := range 10 {
		ti.append("a", new(batch).floats(metric("x"), sampleAt(time.Duration(i)*time.Second, float64(i*i))))
	}
	require.NoError(t, ti.Flush(t.Context()))
	tenant := ti.head("a")
	name := blockDirs(tenant.dir)[0]
	ti.corruptInPlace(filepath.Join(name, "chunks", "000001"), func(b []byte) { b[len(b)-6] ^= 1 })

	query := func() error {
		_, err := scantest.Select(t.Context(), ti, scantest.Request("a", math.MinInt64, math.MaxInt64, byName("x")))
		return err
	}
	require.Error(t, query())
	ti.runMaintenance(t.Context())
	require.Len(t, blockDirs(tenant.dir), 1, "upload is not visible yet")
	// By then, every querier has discovered the upload, so the ingester can delete its copy.
	ti.clock.advance(ti.cfg.VisibleAfter)
	ti.runMaintenance(t.Context())
	require.Empty(t, tenant.db.Blocks())
	require.NoError(t, query())
	q, err := ti.Scan(t.Context(), scantest.Request("a", math.MinInt64, math.MaxInt64))
	require.NoError(t, err)
	q.Close()
	require.Empty(t, q.Summary().Blocks, "block is served from the bucket")
}
