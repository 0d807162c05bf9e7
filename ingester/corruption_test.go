package ingester

import (
	"bytes"
	"errors"
	"math"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/index"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/rangecache"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/scan/scantest"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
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
			corrupt := ti.localBlocks()[0]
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
			require.DirExists(t, filepath.Join(tenant.dir.Path, quarantineDir, corrupt))
			ti.runMaintenance(t.Context())
			require.Empty(t, tenant.shipper.PendingUploads(tenant.db))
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

// blockDamage is a flipped bit in a file of a block that has the series x and y.
type blockDamage struct {
	name, file string
	offset     func(content []byte) int
	// silent is set if reads succeed until maintenance finds the damage. onlyAtStart is set if an open block is immune.
	silent, onlyAtStart bool
}

func blockDamages() []blockDamage {
	inIndex := func(offset func(*index.TOC) uint64) func([]byte) int {
		return func(content []byte) int {
			toc, _ := index.NewTOCFromByteSlice(byteSlice(content))
			return int(offset(toc))
		}
	}
	after := func(text string, n int) func([]byte) int {
		return func(content []byte) int { return bytes.Index(content, []byte(text)) + len(text) + n }
	}
	const seriesAlignment = 16
	firstSeries := func(toc *index.TOC) uint64 { return (toc.Series/seriesAlignment+1)*seriesAlignment + 2 }
	return []blockDamage{
		{name: "symbols", file: "index", offset: after("__name__", -3), silent: true},
		{name: "series", file: "index", offset: inIndex(firstSeries)},
		{name: "postings", file: "index", offset: inIndex(func(toc *index.TOC) uint64 { return toc.PostingsTable - 6 })},
		{name: "chunks", file: "chunks/000001", offset: func(content []byte) int { return len(content) - 6 }},
		{name: "syntax of meta.json", file: "meta.json", offset: after("", 0), onlyAtStart: true},
		{name: "ID in meta.json", file: "meta.json", offset: after(`"ulid": "`, 1), onlyAtStart: true},
		{name: "time in meta.json", file: "meta.json", offset: after(`"maxTime": `, 12), onlyAtStart: true},
	}
}

type byteSlice []byte

func (b byteSlice) Len() int                    { return len(b) }
func (b byteSlice) Range(start, end int) []byte { return b[start:end] }

// damageBlock applies d to the only block of tenant a, which it returns. With atStart, the ingester is down meanwhile.
func (ti *testIngester) damageBlock(d blockDamage, atStart bool) ulid.ULID {
	name := ti.localBlocks()[0]
	if atStart {
		require.NoError(ti.t, ti.Close())
		defer ti.start()
	}
	ti.corruptInPlace(filepath.Join(name, d.file), func(b []byte) { b[d.offset(b)] ^= 1 })
	return ulid.MustParse(name)
}

// forEachBlockDamage runs test for each damage and each time at which it can be found. The tenant has a block.
func forEachBlockDamage(t *testing.T, test func(t *testing.T, ti *testIngester, d blockDamage, atStart bool)) {
	for _, d := range blockDamages() {
		for name, atStart := range map[string]bool{"while running": false, "at a start": true} {
			if d.onlyAtStart && !atStart {
				continue
			}
			t.Run(d.name+" "+name, func(t *testing.T) {
				t.Parallel()
				ti := newTestIngester(t, nil)
				samples := []series.Sample{sampleAt(0, 1), sampleAt(time.Second, 1)}
				ti.append("a", new(batch).floats(metric("x"), samples...).floats(metric("y"), samples...))
				require.NoError(t, ti.head("a").scheduler.cutAll(t.Context()))
				test(t, ti, d, atStart)
			})
		}
	}
}

// readXY selects x and y by name, for a querier that sees the given blocks in the bucket.
func (ti *testIngester) readXY(uploaded ...ulid.ULID) ([]storage.Series, error) {
	xOrY := labels.MustNewMatcher(labels.MatchRegexp, model.MetricNameLabel, "x|y")
	req := scantest.Request("a", 0, math.MaxInt64, xOrY)
	req.Uploaded = series.BlockSet{}
	for _, id := range uploaded {
		req.Uploaded[id] = struct{}{}
	}
	found, err := scantest.Select(ti.t.Context(), ti, req)
	if series.KindOf(err) == series.Corrupt { // A querier then tries again.
		return scantest.Select(ti.t.Context(), ti, req)
	}
	return found, err
}

func TestDamagedBlockIsLeftToTheBucket(t *testing.T) {
	t.Parallel()
	forEachBlockDamage(t, func(t *testing.T, ti *testIngester, d blockDamage, atStart bool) {
		require.NoError(t, ti.Flush(t.Context()))
		id := ti.damageBlock(d, atStart)
		check := func() {
			t.Helper()
			found, err := ti.readXY(id)
			require.NoError(t, err)
			require.Empty(t, found)
			_, err = ti.readXY()
			require.Error(t, err, "a querier that has not seen the upload would miss the samples")
		}
		if atStart || !d.silent {
			check()
		}
		ti.runMaintenance(t.Context())
		require.Empty(t, ti.head("a").db.Blocks())
		check()
		ti.restart()
		check()
		ti.append("a", new(batch).floats(metric("z"), sampleAt(time.Millisecond, 1))) // It would search the block.

		ti.clock.advance(ti.cfg.VisibleAfter)
		_, err := ti.readXY()
		require.NoError(t, err)
		require.Len(t, ti.readBucket(), 2)
		require.Zero(t, ti.lossReports.Load())
	})
}

func TestDamagedBlockThatTheBucketLacksIsReported(t *testing.T) {
	t.Parallel()
	forEachBlockDamage(t, func(t *testing.T, ti *testIngester, d blockDamage, atStart bool) {
		ti.catalog.Bucket = &failingBucket{Bucket: ti.bkt, down: true}
		ti.damageBlock(d, atStart)
		_, _ = ti.readXY()
		ti.runMaintenance(t.Context())
		require.NotEmpty(t, ti.lostRanges(0, 0))
		_, err := ti.readXY()
		require.NoError(t, err)
	})
}

// In a cluster, a start reads the slots of all series in the blocks that are not visible in the bucket.
func TestStartWithDamagedSeriesHoldsAllSlots(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	ti.append("a", new(batch).floats(metric("x"), sampleAt(0, 1)))
	require.NoError(t, ti.Flush(t.Context()))
	damage := blockDamages()[slices.IndexFunc(blockDamages(), func(d blockDamage) bool { return d.name == "series" })]
	id := ti.damageBlock(damage, false)
	require.NoError(t, ti.Close())
	ti.startWith(Options{Catalog: catalog.New(ti.bkt), SlotKeys: new(slots.DefaultKeys())})
	_, err := ti.readXY(id)
	require.NoError(t, err)
	require.Equal(t, slots.All(), ti.Slots().Held())
}
