package ingester

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/pkg/series"
)

// kill stops the ingester and leaves its directory as SIGKILL would.
func (ti *testIngester) kill() {
	ti.t.Helper()
	for _, tenant := range ti.Tenants() { // Copying is not atomic, so the heads must not change meanwhile.
		ti.pauseWork(tenant)
	}
	resumeEviction := ti.pauseEviction()
	image := ti.copyDir()
	resumeEviction()
	require.NoError(ti.t, ti.Close())
	ti.restoreDir(image)
}

// copyDir returns a copy of the directory that holds the ingester's directory and its inventory.
func (ti *testIngester) copyDir() string {
	ti.t.Helper()
	var image string
	var err error
	for range 10 { // A copy fails if a temporary file is renamed meanwhile.
		image = ti.t.TempDir()
		err = os.CopyFS(image, os.DirFS(filepath.Dir(ti.cfg.Dir)))
		if !errors.Is(err, fs.ErrNotExist) {
			break
		}
	}
	require.NoError(ti.t, err)
	return image
}

// restoreDir replaces the ingester's directory and its inventory with a result of copyDir.
func (ti *testIngester) restoreDir(dir string) {
	ti.t.Helper()
	root := filepath.Dir(ti.cfg.Dir)
	require.NoError(ti.t, os.RemoveAll(root))
	require.NoError(ti.t, os.CopyFS(root, os.DirFS(dir)))
}

// corrupt modifies a file of tenant a.
func (ti *testIngester) corrupt(file string, change func([]byte)) {
	ti.t.Helper()
	path := filepath.Join(ti.cfg.Dir, "a", file)
	content, err := os.ReadFile(path)
	require.NoError(ti.t, err)
	change(content)
	require.NoError(ti.t, os.WriteFile(path, content, 0o666))
}

// lostRanges returns the ranges reported since the last start that overlap two offsets from base.
func (ti *testIngester) lostRanges(from, to time.Duration) []series.LostRange {
	return slices.DeleteFunc(slices.Clone(*ti.lost.Load()), func(r series.LostRange) bool {
		return r.MaxTime < at(from) || r.MinTime > at(to)
	})
}

// writeHour writes ten series for an hour, one request per minute. Five more series start halfway through.
func (ti *testIngester) writeHour() {
	ti.t.Helper()
	for m := range 60 {
		b := new(batch)
		numSeries := 10
		if m >= 30 {
			numSeries = 15
		}
		for s := range numSeries {
			b.floats(metric("x", "i", fmt.Sprint(s)), sampleAt(time.Duration(m)*time.Minute, float64(m)))
		}
		ti.append("a", b)
	}
}

const firstSegment = head.Dir + "/00000001.wal/00000000"

// recordOffsets returns the offsets of the records in a WAL segment. It assumes that none are fragmented. A record has
// a 7-byte header: type and flags (1), length (2) and checksum (4).
func recordOffsets(t *testing.T, path string) (offsets []int) {
	t.Helper()
	content, err := os.ReadFile(path)
	require.NoError(t, err)
	const headerBytes = 7
	offset := 0
	for offset < len(content) && content[offset] != 0 { // Type 0 is padding.
		offsets = append(offsets, offset)
		length := int(binary.BigEndian.Uint16(content[offset+1:]))
		offset += headerBytes + length
	}
	return offsets
}

// No samples are lost to a corrupt series record in the WAL, because the head keeps a second copy of those records.
func TestCorruptSeriesRecord(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	ti.writeHour()
	want := ti.read("a", byName("x"))
	ti.kill()
	intact := ti.copyDir()
	// The first record defines the ten initial series. See recordOffsets for the layout of its header.
	offsets := recordOffsets(t, filepath.Join(ti.cfg.Dir, "a", firstSegment))
	for _, c := range []struct {
		name   string
		change func([]byte)
	}{
		{"one bit", func(b []byte) { b[offsets[0]+20] ^= 1 }},
		{"half of the record", func(b []byte) { clear(b[offsets[0]+7+(offsets[1]-offsets[0])/2 : offsets[1]]) }},
		{"checksum", func(b []byte) { b[offsets[0]+3] ^= 1 }},
		{"compression flag", func(b []byte) { b[offsets[0]] ^= 8 }},
		{"entire record", func(b []byte) { clear(b[offsets[0]:offsets[1]]) }},
	} {
		ti.restoreDir(intact)
		ti.corrupt(firstSegment, c.change)
		ti.start()
		require.Equal(t, want, ti.read("a", byName("x")), c.name)
		require.Empty(t, ti.lostRanges(0, time.Hour), c.name)
		ti.restart()
		require.Equal(t, want, ti.read("a", byName("x")), c.name)
		require.NoError(t, ti.Close())
	}
	ti.restoreDir(intact)
	ti.start()
}

// A flipped byte anywhere in the WAL or a checkpoint loses at most one request, and is reported.
// Replay resumes at the next intact record, and checkpoints and series records are stored twice. The test flips a few
// random bytes, not every one.
func TestFlippedBytes(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	write := func(from, to int, at time.Duration) {
		b := new(batch)
		for s := from; s < to; s++ {
			b.floats(metric("x", "i", fmt.Sprint(s)), sampleAt(at, at.Seconds()))
		}
		ti.append("a", b)
	}
	for i := range 300 {
		at := time.Duration(i) * 10 * time.Second
		numSeries := 10
		if i >= 150 { // Five more series start after the checkpoint.
			numSeries = 15
		}
		write(0, numSeries, at)
		if i >= 100 {
			write(0, 3, at-15*time.Minute+time.Second) // Out of order.
		}
		if i == 120 {
			ti.checkpoint()
		}
	}
	want := ti.read("a", byName("x"))
	ti.kill()
	intact := ti.copyDir()
	rng := rand.New(rand.NewPCG(6, 15))
	files := slices.Concat(ti.headFiles("*/0*"), ti.headFiles("*.checkpoint*"), ti.headFiles("*.committed"))
	for n := range scale(5, 40) {
		ti.restoreDir(intact)
		file := files[n%len(files)]
		var location int
		ti.corrupt(file, func(b []byte) {
			location = rng.IntN(len(bytes.TrimRight(b, "\x00")))
			b[location] ^= byte(1 + rng.IntN(255))
		})
		ti.start()
		// All samples of a request have the same timestamp and value, so this counts requests.
		lost := map[string]bool{} // Keyed by timestamp and value.
		got := ti.read("a", byName("x"))
		for name, samples := range want {
			for _, s := range samples {
				if !slices.Contains(got[name], s) {
					lost[s] = true
				}
			}
		}
		require.LessOrEqual(t, len(lost), 1, "byte %d of %s: more than one request lost", location, file)
		if len(lost) > 0 {
			require.NotEmpty(t, ti.lostRanges(0, time.Hour), "byte %d of %s", location, file)
		}
		require.Empty(t, ti.lostRanges(-10*time.Hour, -9*time.Hour))
		require.NoError(t, ti.Close())
	}
	ti.restoreDir(intact)
	ti.start()
}

// A missing copy of the series records is replaced by the next checkpoint.
func TestSeriesRecordsRegainTheirCopy(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	ti.writeHour()
	want := ti.read("a", byName("x"))
	require.NoError(t, ti.Close())
	require.NoError(t, os.RemoveAll(filepath.Join(ti.cfg.Dir, "a", ti.headFiles("*.series")[0])))
	ti.start()
	ti.clock.advance(time.Hour)
	ti.runMaintenance(t.Context())
	ti.kill()
	ti.corrupt(ti.headFiles("*.checkpoint")[0], func(b []byte) { b[20] ^= 1 })
	ti.start()
	require.Equal(t, want, ti.read("a", byName("x")))
}

// If a block is quarantined before it was uploaded, its time range is reported as lost.
func TestQuarantinedBlockIsReported(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	ti.append("a", new(batch).floats(metric("x"), sampleAt(0, 1), sampleAt(time.Hour, 1)))
	require.NoError(t, ti.head("a").scheduler.cutAll(t.Context()))
	ti.append("a", new(batch).floats(metric("x"), series.Sample{T: at(2*time.Hour + time.Minute), V: 1}))
	require.NoError(t, ti.Close())
	blocks := ti.localBlocks()
	require.Len(t, blocks, 1)
	ti.corrupt(blocks[0]+"/index", func(b []byte) { clear(b) })
	ti.start()
	require.NotEmpty(t, ti.lostRanges(0, time.Hour))
	require.Empty(t, ti.lostRanges(2*time.Hour+time.Second, 3*time.Hour))
}

func TestHeadWithoutCheckpointIsQuarantined(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name   string
		damage func(path string) error
	}{
		{"deleted", os.Remove},
		{"truncated", func(path string) error { return os.Truncate(path, 10) }},
	} {
		t.Run(c.name, func(t *testing.T) {
			ti := newTestIngester(t, nil)
			ti.append("a", new(batch).floats(metric("x"), sampleAt(0, 1)))
			ti.emptyHead()
			ti.pauseWork("a")
			ti.append("a", new(batch).floats(metric("x"), sampleAt(-day, 2), sampleAt(present, 2)))
			require.NoError(t, ti.Close())
			dir := filepath.Join(ti.cfg.Dir, "a")
			for _, file := range ti.headFiles("*.checkpoint*") {
				require.NoError(t, c.damage(filepath.Join(dir, file)))
			}
			// OnDataLoss fails at first. The head must then stay in place, or a restart would find no loss to report.
			ti.lossErr = errors.New("bucket is down")
			ti.start()
			require.NoDirExists(t, filepath.Join(dir, quarantineDir), "the loss has not been reported")

			ti.lossErr = nil
			ti.runMaintenance(t.Context())
			require.NotEmpty(t, ti.lostRanges(-day, -day))
			require.NotEmpty(t, ti.lostRanges(present, present))
			require.DirExists(t, filepath.Join(dir, quarantineDir, head.Dir))
			ti.append("a", new(batch).floats(metric("x"), sampleAt(time.Hour, 3)))
			ti.restart()
			// The first sample survives in the block that emptyHead cut. The two with the value 2 were only in the head.
			require.Equal(t, []string{"0:1", "3600:3"}, ti.readSeries("a", "x"))
			require.Empty(t, ti.lostRanges(-day, day))
		})
	}
}
