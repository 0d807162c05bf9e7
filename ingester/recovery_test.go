package ingester

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/scan/scantest"
	"github.com/varvedb/varve/ingester/datadir"
	"github.com/varvedb/varve/pkg/series"
)

func TestCorruptBlockIsQuarantined(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	ti.append("a", new(batch).floats(metric("x"), sampleAt(0, 1)))
	require.NoError(t, ti.Flush(t.Context()))
	ti.append("a", new(batch).floats(metric("x"), sampleAt(time.Hour, 2)))
	require.NoError(t, ti.Close())
	dir := ti.tenants["a"].dir.Path
	name := ti.localBlocks()[0]
	require.NoError(t, os.Truncate(filepath.Join(dir, name, "index"), 10))
	ti.start()
	require.Empty(t, ti.localBlocks())
	require.DirExists(t, filepath.Join(dir, quarantineDir, name))
	ti.clock.advance(ti.cfg.VisibleAfter)
	// Only the head's sample is left. It is formatted as seconds:value.
	require.Equal(t, []string{"3600:2"}, ti.readSeries("a", "x"))
}

// Losing acknowledged samples that are not in the bucket must be reported, so that queries use the other replicas. A
// torn record was never acknowledged.
func TestDataLossIsReported(t *testing.T) {
	t.Parallel()
	segment := func(dir string) string { return filepath.Join(dir, firstSegment) }
	for _, c := range []struct {
		name     string
		corrupt  func(t *testing.T, dir string)
		reported bool
	}{
		{name: "no corruption", corrupt: func(*testing.T, string) {}, reported: false},
		{
			name: "torn record",
			corrupt: func(t *testing.T, dir string) {
				content, err := os.ReadFile(segment(dir))
				require.NoError(t, err)
				// Append the 7-byte header of a record and 3 bytes of its data. Nothing that was committed is missing.
				require.NoError(t, os.WriteFile(segment(dir), append(content, content[:10]...), 0o666))
			},
			reported: false,
		},
		{
			name: "acknowledged record truncated",
			corrupt: func(t *testing.T, dir string) {
				// This looks like a torn record, but the WAL's summary file says that it was committed.
				last := slices.Max(recordOffsets(t, segment(dir)))
				require.NoError(t, os.Truncate(segment(dir), int64(last+10)))
			},
			reported: true,
		},
		{
			name: "corrupt record",
			corrupt: func(t *testing.T, dir string) {
				content, err := os.ReadFile(segment(dir))
				require.NoError(t, err)
				content[recordOffsets(t, segment(dir))[1]+10] ^= 0xff // Skip the series record, which has a backup.
				require.NoError(t, os.WriteFile(segment(dir), content, 0o666))
			},
			reported: true,
		},
		{
			name: "missing WAL",
			corrupt: func(t *testing.T, dir string) {
				require.NoError(t, os.RemoveAll(filepath.Dir(segment(dir))))
			},
			reported: true,
		},
		{
			name: "missing head",
			corrupt: func(t *testing.T, dir string) {
				require.NoError(t, os.RemoveAll(filepath.Join(dir, "head")))
			},
			reported: true,
		},
		{
			name: "emptied head",
			corrupt: func(t *testing.T, dir string) {
				require.NoError(t, os.RemoveAll(filepath.Join(dir, "head")))
				require.NoError(t, os.Mkdir(filepath.Join(dir, "head"), 0o777))
			},
			reported: true,
		},
		{
			name: "stray directory that is named like a block",
			corrupt: func(t *testing.T, dir string) {
				require.NoError(t, os.Mkdir(filepath.Join(dir, "01HZZZZZZZZZZZZZZZZZZZZZZZ"), 0o777))
			},
			reported: false,
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			ti := newTestIngester(t, nil)
			for i := range 3 {
				ti.append("a", new(batch).floats(metric(fmt.Sprint("x", i)), sampleAt(0, 1)))
			}
			require.NoError(t, ti.Close())
			c.corrupt(t, ti.tenants["a"].dir.Path)
			ti.start()
			require.Equal(t, c.reported, ti.lossReports.Load() > 0)
			ti.lossReports.Store(0)
			ti.restart()
			require.Zero(t, ti.lossReports.Load(), "a repaired loss is reported only once")
		})
	}
}

// Without its meta.json and an inventory, a block may have held a sample backfill of any age.
func TestLossOfBlockWithUnknownRange(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	ti.append("a", new(batch).floats(metric("x"), sampleAt(0, 1)))
	require.NoError(t, ti.Close())
	require.NoError(t, os.Remove(inventoryFile(ti.cfg.Dir)))
	id := ulid.MustNew(uint64(at(0)), nil)
	require.NoError(t, os.Mkdir(filepath.Join(ti.tenants["a"].dir.Path, id.String()), 0o777))
	ti.start()
	const yearAgo = -365 * 24 * time.Hour
	require.Len(t, ti.lostRanges(yearAgo, yearAgo), 1)
}

func TestEnablingOOOIsNotDataLoss(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, func(c *Config) { c.OutOfOrderTimeWindow = 0 })
	x := metric("x")
	ti.append("a", new(batch).floats(x, sampleAt(time.Hour, 1)))
	ti.restart()
	ti.cfg.OutOfOrderTimeWindow = time.Hour
	ti.restart()
	require.Zero(t, ti.lossReports.Load())
	require.Equal(t, 1, ti.append("a", new(batch).floats(x, sampleAt(30*time.Minute, 1))).Samples)
	ti.restart()
	require.Len(t, ti.readSeries("a", "x"), 2)
	require.Zero(t, ti.lossReports.Load())
}

// Data loss is reported even if the repair fails, and nothing is repaired until the report has succeeded.
func TestDataLossIsReportedBeforeRepair(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name        string
		injectFault func(ti *testIngester, dir string) (undo func())
		reported    bool // During the first start.
	}{
		{
			name: "WAL unreadable",
			injectFault: func(ti *testIngester, dir string) func() {
				// A dangling link makes the replay fail with an I/O error before it has reported the damage.
				deleted := filepath.Join(dir, filepath.Dir(firstSegment), "00000001")
				require.NoError(ti.t, os.Symlink("nowhere", deleted))
				return func() { require.NoError(ti.t, os.Remove(deleted)) }
			},
			reported: false,
		},
		{
			name:        "repair fails",
			injectFault: func(ti *testIngester, _ string) func() { return ti.fillDisk("create log") },
			reported:    true,
		},
		{
			name: "report fails",
			injectFault: func(ti *testIngester, _ string) func() {
				ti.lossErr = errors.New("the disk is full")
				return func() { ti.lossErr = nil }
			},
			reported: true,
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			ti := newTestIngester(t, nil)
			for i := range 3 {
				ti.append("a", new(batch).floats(metric(fmt.Sprint("x", i)), sampleAt(0, 1)))
			}
			require.NoError(t, ti.Close())
			dir := ti.tenants["a"].dir.Path
			segment := filepath.Join(dir, firstSegment)
			content, err := os.ReadFile(segment)
			require.NoError(t, err)
			content[recordOffsets(t, segment)[1]+10] ^= 0xff // Skip the series record, which has a backup.
			require.NoError(t, os.WriteFile(segment, content, 0o666))
			undo := c.injectFault(ti, dir)

			ti.start()
			require.Equal(t, c.reported, ti.lossReports.Load() > 0)
			_, err = ti.tryAppend("a", new(batch).floats(metric("y"), sampleAt(0, 1)))
			require.Equal(t, series.Unavailable, series.KindOf(err))
			after, err := os.ReadFile(segment)
			require.NoError(t, err)
			require.Equal(t, content, after, "the segment must not be repaired yet")

			undo()
			ti.runMaintenance(t.Context())
			require.Positive(t, ti.lossReports.Load())
			// The damaged record held the sample of x0. Unlike Prometheus, replay keeps the records that follow it.
			require.Len(t, ti.read("a", byName("x1")), 1)
			if ti.head("a").writeErr() != nil {
				require.NoError(t, ti.head("a").scheduler.checkpoint(t.Context())) // Instead of waiting for retryBackoff.
			}
			ti.lossReports.Store(0)
			ti.restart()
			require.Zero(t, ti.lossReports.Load())
		})
	}
}

// Directories in place of files, and a missing WAL, are reported but do not prevent startup.
// The second tenant is named "a*", a valid ID that must not be interpreted as a glob pattern.
func TestStartWithInvalidFilesAndMissingWAL(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	ti.append("a", new(batch).floats(metric("x"), sampleAt(0, 1)))
	ti.append("a*", new(batch).floats(metric("x"), sampleAt(0, 1)))
	require.NoError(t, ti.Close())
	dir := filepath.Join(ti.cfg.Dir, "a")
	for _, name := range []string{metadataFile, datadir.UploadStateFile} {
		require.NoError(t, os.RemoveAll(filepath.Join(dir, name)))
		require.NoError(t, os.MkdirAll(filepath.Join(dir, name), 0o777))
	}
	require.NoError(t, os.RemoveAll(filepath.Join(ti.cfg.Dir, "a*", filepath.Dir(firstSegment))))
	ti.start()
	require.Len(t, ti.read("a", byName("x")), 1)
	require.DirExists(t, filepath.Join(dir, quarantineDir, metadataFile))
	missingSegments := func() float64 {
		return ti.counter("varve_ingester_wal_corruptions_total", "corruption")
	}
	require.EqualValues(t, 1, missingSegments())
	require.Empty(t, ti.read("a*", byName("x")))
	require.Equal(t, 1, ti.append("a*", new(batch).floats(metric("x"), sampleAt(0, 1))).Samples)
	ti.restart()
	require.Zero(t, missingSegments())
}

// Queries of a corrupt page fail until its loss has been reported. The rest of the chunk file stays readable.
func TestChunkFileCorruptedWhileRunning(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	samples := samplesFrom(0, time.Second, 1000) // More than a page.
	ti.append("a", new(batch).floats(metric("x"), samples...).floats(metric("y"), samples...))
	ti.checkpoint()
	// Byte 10 is just past the 8-byte header of the first page, which holds only x.
	ti.corruptInPlace(ti.headFiles("*.chunks")[0], func(b []byte) { b[10] ^= 1 })
	_, err := scantest.Select(t.Context(), ti, scantest.Request("a", 0, at(day), byName("x")))
	require.Equal(t, series.Corrupt, series.KindOf(err))

	ti.runMaintenance(t.Context())
	ti.waitForWork("a")
	require.NotEmpty(t, ti.lostRanges(0, 0))
	require.Len(t, ti.readSeries("a", "y"), len(samples))
	ti.killAndCompare()
	require.EqualValues(t, 1, ti.lossReports.Load())
}
