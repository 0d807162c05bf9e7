package ingester

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/ingester/walrepair"
	"github.com/varvedb/varve/pkg/series"
)

// killed stops the ingester and leaves its folder as kill -9 would.
func (w *world) killed() {
	w.t.Helper()
	left := w.t.TempDir()
	require.NoError(w.t, os.CopyFS(left, os.DirFS(w.cfg.Dir)))
	require.NoError(w.t, w.Close())
	w.put(left)
}

// put replaces the ingester's folder by a copy of dir.
func (w *world) put(dir string) {
	w.t.Helper()
	require.NoError(w.t, os.RemoveAll(w.cfg.Dir))
	require.NoError(w.t, os.CopyFS(w.cfg.Dir, os.DirFS(dir)))
}

// harm changes the bytes of a file of tenant a.
func (w *world) harm(file string, change func([]byte)) {
	w.t.Helper()
	path := filepath.Join(w.cfg.Dir, "a", file)
	content, err := os.ReadFile(path)
	require.NoError(w.t, err)
	change(content)
	require.NoError(w.t, os.WriteFile(path, content, 0o666))
}

// warnings returns what was lost of tenant a between two offsets from base.
func (w *world) warnings(from, to time.Duration) []error {
	return w.DataLossWarnings("a", at(from), at(to)).AsErrors()
}

// An hour of ten series, one request a minute; five more series begin in its middle.
func (w *world) writeHour() {
	w.t.Helper()
	for m := range 60 {
		b := new(batch)
		for s := range 10 + m/30*5 {
			b.floats(bytesOf("__name__", "x", "i", fmt.Sprint(s)), sampleAt(time.Duration(m)*time.Minute, float64(m)))
		}
		w.append("a", b)
	}
}

const firstSegment = "wal/00000000"

// frames returns where the records of a log's segment begin, each in one frame.
func frames(t *testing.T, path string) (at []int) {
	t.Helper()
	content, err := os.ReadFile(path)
	require.NoError(t, err)
	for i := 0; i < len(content) && content[i] != 0; i += 7 + int(binary.BigEndian.Uint16(content[i+1:])) {
		at = append(at, i)
	}
	return at
}

// Whatever is damaged in the record that names series, no sample is lost: the copy has it.
func TestDamagedRecordOfSeries(t *testing.T) {
	w := newWorld(t, nil)
	w.alone = true
	w.restart()
	w.writeHour()
	want := w.read("a", named("x"))
	w.killed()
	whole := t.TempDir()
	require.NoError(t, os.CopyFS(whole, os.DirFS(w.cfg.Dir)))
	at := frames(t, filepath.Join(w.cfg.Dir, "a", firstSegment))
	for name, c := range map[string]struct {
		change func([]byte)
		told   bool // what is lost is only known for sure where the frame tells which record it had
	}{
		"one bit":              {func(b []byte) { b[at[0]+20] ^= 1 }, false},
		"half of the record":   {func(b []byte) { clear(b[at[0]+7+(at[1]-at[0])/2 : at[1]]) }, false},
		"its checksum":         {func(b []byte) { b[at[0]+3] ^= 1 }, true},
		"how it is compressed": {func(b []byte) { b[at[0]] &= 7 }, true},
		"all of it":            {func(b []byte) { clear(b[at[0]:at[1]]) }, true},
	} {
		w.put(whole)
		w.harm(firstSegment, c.change)
		w.start()
		require.Equal(t, want, w.read("a", named("x")), name)
		require.Equal(t, c.told, len(w.warnings(0, time.Hour)) > 0, name)
		w.restart()
		require.Equal(t, want, w.read("a", named("x")), name)
		require.NoError(t, w.Close())
	}
	w.put(whole)
	w.start()
}

// Wherever a byte of the head's files flips, the samples of one request are lost at most, and answers say so.
func TestFlippedBytes(t *testing.T) {
	w := newWorld(t, nil)
	w.alone = true
	w.restart()
	write := func(from, to int, at time.Duration) {
		b := new(batch)
		for s := from; s < to; s++ {
			b.floats(bytesOf("__name__", "x", "i", fmt.Sprint(s)), sampleAt(at, at.Seconds()))
		}
		w.append("a", b)
	}
	for i := range 300 {
		at := time.Duration(i) * 10 * time.Second
		write(0, 10+i/150*5, at)
		if i >= 100 {
			write(0, 3, at-15*time.Minute+time.Second) // late
		}
	}
	w.tenants["a"].db.ForceHeadMMap()
	want := w.read("a", named("x"))
	w.killed()
	whole := t.TempDir()
	require.NoError(t, os.CopyFS(whole, os.DirFS(w.cfg.Dir)))
	rng := rand.New(rand.NewPCG(6, 15))
	for n := range 40 {
		w.put(whole)
		file := []string{firstSegment, firstSegment, "wbl/00000000", "chunks_head/000001", walrepair.SeriesBackupDir + "/00000001"}[n%5]
		var place int
		w.harm(file, func(b []byte) {
			place = rng.IntN(len(bytes.TrimRight(b, "\x00")))
			b[place] ^= byte(1 + rng.IntN(255))
		})
		w.start()
		lost := map[string]bool{} // by time
		got := w.read("a", named("x"))
		for name, samples := range want {
			for _, s := range samples {
				if !slices.Contains(got[name], s) {
					lost[s] = true
				}
			}
		}
		require.LessOrEqual(t, len(lost), 1, "byte %d of %s: samples of one request", place, file)
		torn := testutil.ToFloat64(w.metrics.walCorruptions.WithLabelValues(string(walrepair.TornTail))) > 0
		if len(lost) > 0 && !torn {
			require.NotEmpty(t, w.warnings(0, time.Hour), "byte %d of %s", place, file)
		}
		require.Empty(t, w.warnings(-10*time.Hour, -9*time.Hour))
		require.NoError(t, w.Close())
	}
	w.put(whole)
	w.start()
}

// The copy of the log's series is made where there is none, and keeps no series for ever.
func TestSeriesCopyIsRenewed(t *testing.T) {
	w := newWorld(t, nil)
	w.writeHour()
	require.NoError(t, w.Close())
	dir := filepath.Join(w.cfg.Dir, "a", walrepair.SeriesBackupDir)
	require.NoError(t, os.RemoveAll(dir))
	w.start()
	want := w.read("a", named("x"))
	first, err := filepath.Glob(filepath.Join(dir, "*"))
	require.NoError(t, err)
	w.clock.advance(5 * time.Hour)
	w.cfg.IdleTimeout = 0
	w.tenants["a"].maybeRewriteSeriesBackup()
	second, err := filepath.Glob(filepath.Join(dir, "*"))
	require.NoError(t, err)
	require.NotContains(t, second, first[0])
	w.killed()
	w.harm(firstSegment, func(b []byte) { b[20] ^= 1 })
	w.start()
	require.Equal(t, want, w.read("a", named("x")))
}

// A block that is set aside and is in no bucket is missing in answers about its time.
func TestAnswersSayThatABlockIsLost(t *testing.T) {
	w := newWorld(t, nil)
	w.alone = true
	w.restart()
	w.append("a", new(batch).floats(bytesOf("__name__", "x"), sampleAt(0, 1), sampleAt(time.Hour, 1)))
	require.NoError(t, w.tenants["a"].compactHead(context.Background()))
	w.append("a", new(batch).floats(bytesOf("__name__", "x"), series.Sample{T: at(2*time.Hour + time.Minute), V: 1}))
	require.NoError(t, w.Close())
	blocks := blockDirs(filepath.Join(w.cfg.Dir, "a"))
	require.Len(t, blocks, 1)
	w.harm(blocks[0]+"/index", func(b []byte) { clear(b) })
	w.start()
	require.NotEmpty(t, w.warnings(0, time.Hour))
	require.Empty(t, w.warnings(2*time.Hour+time.Second, 3*time.Hour))
	require.NoError(t, os.Remove(filepath.Join(w.cfg.Dir, "a", dataLossFile)))
	require.Empty(t, w.warnings(0, time.Hour))
}
