package walrepair

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"log/slog"
	"maps"
	"math"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/tsdb/record"
	"github.com/prometheus/prometheus/tsdb/wlog"
	"github.com/prometheus/prometheus/util/compression"

	"github.com/varvedb/varve/pkg/leaks"
	"github.com/varvedb/varve/pkg/series"
)

func TestMain(m *testing.M) { leaks.Main(m) }

const (
	start   = int64(1_790_000_000_000) // ms
	step    = int64(15_000)
	nSeries = 40
	nRounds = 500
)

// samples maps a label set and timestamp to a value.
type samples map[string]map[int64]float64

func (s samples) count() int {
	n := 0
	for _, m := range s {
		n += len(m)
	}
	return n
}

// missing returns the samples in want that are absent from s. It fails the test if s contains unexpected samples.
func (s samples) missing(t *testing.T, want samples) samples {
	t.Helper()
	out := samples{}
	for name, m := range want {
		for ts, v := range m {
			if got, ok := s[name][ts]; !ok || got != v {
				if out[name] == nil {
					out[name] = map[int64]float64{}
				}
				out[name][ts] = v
			}
		}
	}
	for name, m := range s {
		for ts, v := range m {
			if w, ok := want[name][ts]; !ok || w != v {
				t.Fatalf("unexpected sample %s %v at %d (want %v, %v)", name, v, ts, w, ok)
			}
		}
	}
	return out
}

func options(compr compression.Type) *tsdb.Options {
	o := tsdb.DefaultOptions()
	o.WALSegmentSize = 2 * pageSize
	o.WALCompression = compr
	o.OutOfOrderTimeWindow = 24 * 3600 * 1000
	o.NoLockfile = true
	o.StripeSize = 16                     // The default takes longer to allocate than the WAL to replay.
	o.MinBlockDuration = 24 * 3600 * 1000 // Prevent head compaction.
	o.MaxBlockDuration = 24 * 3600 * 1000
	return o
}

// writeTSDB writes nRounds rounds of in-order and out-of-order samples for nSeries series. It returns the samples and a
// copy of the directory taken before Close, to simulate a crash.
func writeTSDB(t *testing.T, compr compression.Type) (string, samples) {
	t.Helper()
	live := t.TempDir()
	db, err := tsdb.Open(live, nil, nil, options(compr), nil)
	if err != nil {
		t.Fatal(err)
	}
	db.DisableCompactions()
	rng := rand.New(rand.NewPCG(1, 2))
	want := samples{}
	refs, all := make([]storage.SeriesRef, nSeries), make([]labels.Labels, nSeries)
	for s := range all { // Building labels is expensive.
		all[s] = labels.FromStrings("__name__", "DCGM_FI_DEV_POWER_USAGE", "gpu", fmt.Sprint(s), "node", "n1")
	}
	add := func(t0 int64, s int, app storage.Appender) {
		l, v := all[s], rng.Float64()
		ref, err := app.Append(refs[s], l, t0, v)
		if err != nil {
			t.Fatal(err)
		}
		refs[s] = ref
		name := l.String()
		if want[name] == nil {
			want[name] = map[int64]float64{}
		}
		want[name][t0] = v
	}
	for r := range int64(nRounds) {
		app := db.Appender(t.Context())
		for s := range nSeries {
			if s%2 == 1 && r < 100 {
				continue // Half of the series start later.
			}
			add(start+r*step, s, app)
		}
		if err := app.Commit(); err != nil {
			t.Fatal(err)
		}
		if r < 101 {
			continue
		}
		app = db.Appender(t.Context())
		for s := range nSeries {
			add(start-3600_000+r*1000, s, app)
		}
		if err := app.Commit(); err != nil {
			t.Fatal(err)
		}
	}
	dir := copyDir(t, live)
	if err := db.Close(); err != nil {
		t.Fatal(err)
	}
	return dir, want
}

func copyDir(t *testing.T, dir string) string {
	t.Helper()
	to := t.TempDir()
	if err := os.CopyFS(to, os.DirFS(dir)); err != nil {
		t.Fatal(err)
	}
	return to
}

// readTSDB returns all samples in dir. It fails the test if the TSDB runs its own WAL repair.
func readTSDB(t *testing.T, dir string) samples {
	t.Helper()
	var logged bytes.Buffer
	reg := prometheus.NewRegistry()
	db, err := tsdb.Open(dir, slog.New(slog.NewTextHandler(&logged, nil)), reg, options(compression.Snappy), nil)
	if err != nil {
		t.Fatalf("open TSDB after repair: %v", err)
	}
	defer db.Close()
	if strings.Contains(logged.String(), "attempting repair") {
		t.Fatalf("TSDB repaired the log itself:\n%s", logged.String())
	}
	return readDB(t, db)
}

func readDB(t *testing.T, db *tsdb.DB) samples {
	t.Helper()
	q, err := db.Querier(math.MinInt64, math.MaxInt64)
	if err != nil {
		t.Fatal(err)
	}
	defer q.Close()
	out := samples{}
	set := q.Select(t.Context(), false, nil, labels.MustNewMatcher(labels.MatchRegexp, "__name__", ".+"))
	var it chunkenc.Iterator
	for set.Next() {
		name := set.At().Labels().String()
		out[name] = map[int64]float64{}
		it = set.At().Iterator(it)
		for it.Next() == chunkenc.ValFloat {
			ts, v := it.At()
			out[name][ts] = v
		}
		if it.Err() != nil {
			t.Fatal(it.Err())
		}
	}
	if set.Err() != nil {
		t.Fatal(set.Err())
	}
	return out
}

func segments(t *testing.T, dir string) []string {
	t.Helper()
	files, err := filepath.Glob(filepath.Join(dir, "[0-9]*"))
	if err != nil {
		t.Fatal(err)
	}
	slices.Sort(files)
	// Ignore trailing segments that have not been written to.
	for len(files) > 0 && size(t, files[len(files)-1]) == 0 {
		files = files[:len(files)-1]
	}
	return files
}

func size(t *testing.T, path string) int64 {
	t.Helper()
	fi, err := os.Stat(path)
	if err != nil {
		t.Fatal(err)
	}
	return fi.Size()
}

func editFile(t *testing.T, path string, f func([]byte) []byte) {
	t.Helper()
	b, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(path, f(b), 0o666); err != nil {
		t.Fatal(err)
	}
}

func flip(off int) func([]byte) []byte {
	return func(b []byte) []byte {
		b[off] ^= 0x10
		return b
	}
}

// frameAt returns the offset and length of the frame (a record fragment with its 7-byte header) containing off.
func frameAt(t *testing.T, path string, off int) (int, int) {
	t.Helper()
	b, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	for i := off / pageSize * pageSize; i < len(b) && b[i] != 0; {
		n := 7 + int(binary.BigEndian.Uint16(b[i+1:]))
		if off < i+n {
			return i, n
		}
		i += n
	}
	t.Fatalf("no frame at %d in %s", off, path)
	return 0, 0
}

// mustRepair repairs dir and checks that a second repair finds nothing left to do.
func mustRepair(t *testing.T, dir string) Report {
	t.Helper()
	rep, err := Repair(t.Context(), dir, slog.New(slog.DiscardHandler), nil)
	if err != nil {
		t.Fatalf("repair: %v", err)
	}
	second, err := Repair(t.Context(), dir, slog.New(slog.DiscardHandler), nil)
	if err != nil || len(second.Faults) != 0 {
		t.Fatalf("second repair found %+v, %v; want no faults", second.Faults, err)
	}
	return rep
}

func countCorruptions(rep Report) (n int) {
	for _, fault := range rep.Faults {
		if fault.Kind == Corruption {
			n++
		}
	}
	return n
}

func TestRepair(t *testing.T) {
	t.Parallel()
	const samplesPerRecord = nSeries
	tests := []struct {
		name    string
		corrupt func(t *testing.T, dir string)
		// Expected results.
		kinds   []Kind
		maxLost int    // Number of samples.
		logName string // Directory of the first fault, which is in the given segment (-1 for any).
		segment int
	}{
		{
			name:    "intact WAL",
			corrupt: func(*testing.T, string) {},
		},
		{
			name: "truncated last record",
			corrupt: func(t *testing.T, dir string) {
				s := segments(t, filepath.Join(dir, "wal"))
				editFile(t, s[len(s)-1], func(b []byte) []byte { return b[:len(b)-100] })
			},
			// Out-of-order samples are in both the WAL and the WBL, so there may be no loss.
			kinds: []Kind{TornTail}, maxLost: samplesPerRecord, logName: "wal", segment: -1,
		},
		{
			name: "truncated last frame header",
			corrupt: func(t *testing.T, dir string) {
				s := segments(t, filepath.Join(dir, "wal"))
				last := s[len(s)-1]
				frameOff, _ := frameAt(t, last, int(size(t, last))-1)
				editFile(t, last, func(b []byte) []byte { return b[:frameOff+3] })
			},
			kinds: []Kind{TornTail}, maxLost: samplesPerRecord, logName: "wal", segment: -1,
		},
		{
			name: "trailing zero padding",
			corrupt: func(t *testing.T, dir string) {
				s := segments(t, filepath.Join(dir, "wal"))
				editFile(t, s[len(s)-1], func(b []byte) []byte { return append(b, make([]byte, 3*pageSize)...) })
			},
		},
		{
			name: "last record ends in zeros",
			corrupt: func(t *testing.T, dir string) {
				s := segments(t, filepath.Join(dir, "wal"))
				editFile(t, s[len(s)-1], func(b []byte) []byte {
					clear(b[len(b)-50:])
					return append(b, make([]byte, pageSize)...)
				})
			},
			kinds: []Kind{TornTail}, maxLost: samplesPerRecord, logName: "wal", segment: -1,
		},
		{
			name: "bit flip in payload",
			corrupt: func(t *testing.T, dir string) {
				s := segments(t, filepath.Join(dir, "wal"))
				frameOff, n := frameAt(t, s[2], pageSize/2)
				editFile(t, s[2], flip(frameOff+n/2))
			},
			kinds: []Kind{Corruption}, maxLost: samplesPerRecord, logName: "wal", segment: 2,
		},
		{
			name: "bit flip in length",
			corrupt: func(t *testing.T, dir string) {
				s := segments(t, filepath.Join(dir, "wal"))
				frameOff, _ := frameAt(t, s[2], pageSize/2)
				editFile(t, s[2], flip(frameOff+1))
			},
			kinds: []Kind{Corruption}, maxLost: samplesPerRecord, logName: "wal", segment: 2,
		},
		{
			name: "garbage page",
			corrupt: func(t *testing.T, dir string) {
				s := segments(t, filepath.Join(dir, "wal"))
				editFile(t, s[2], func(b []byte) []byte {
					for i := range pageSize {
						b[pageSize+i] = byte(i*7 + i>>8)
					}
					return b
				})
			},
			kinds: []Kind{Corruption}, maxLost: 90 * samplesPerRecord, logName: "wal", segment: 2,
		},
		{
			name: "truncated middle segment",
			corrupt: func(t *testing.T, dir string) {
				s := segments(t, filepath.Join(dir, "wal"))
				editFile(t, s[1], func(b []byte) []byte { return b[:pageSize+1000] })
			},
			kinds: []Kind{Corruption}, maxLost: 90 * samplesPerRecord, logName: "wal", segment: 1,
		},
		{
			name: "missing middle segment",
			corrupt: func(t *testing.T, dir string) {
				if err := os.Remove(segments(t, filepath.Join(dir, "wal"))[2]); err != nil {
					t.Fatal(err)
				}
			},
			kinds: []Kind{MissingSegment}, maxLost: 180 * samplesPerRecord, logName: "wal", segment: 2,
		},
		{
			name: "missing first segment with series records",
			corrupt: func(t *testing.T, dir string) {
				if err := os.Remove(segments(t, filepath.Join(dir, "wal"))[0]); err != nil {
					t.Fatal(err)
				}
			},
			kinds: []Kind{MissingSegment}, maxLost: nSeries * nRounds * 2, logName: "wal", segment: 0,
		},
		{
			name: "bit flip in WBL",
			corrupt: func(t *testing.T, dir string) {
				s := segments(t, filepath.Join(dir, "wbl"))
				frameOff, n := frameAt(t, s[1], pageSize/2)
				editFile(t, s[1], flip(frameOff+n/2))
			},
			kinds: []Kind{Corruption}, maxLost: samplesPerRecord, logName: "wbl", segment: 1,
		},
		{
			name: "truncated last WBL record",
			corrupt: func(t *testing.T, dir string) {
				s := segments(t, filepath.Join(dir, "wbl"))
				editFile(t, s[len(s)-1], func(b []byte) []byte { return b[:len(b)-10] })
			},
			kinds: []Kind{TornTail}, maxLost: samplesPerRecord, logName: "wbl", segment: -1,
		},
		{
			name: "missing WBL segment",
			corrupt: func(t *testing.T, dir string) {
				if err := os.Remove(segments(t, filepath.Join(dir, "wbl"))[1]); err != nil {
					t.Fatal(err)
				}
			},
			kinds: []Kind{MissingSegment}, maxLost: 180 * samplesPerRecord, logName: "wbl", segment: 1,
		},
		{
			name: "corrupt WAL and WBL with torn tail",
			corrupt: func(t *testing.T, dir string) {
				s := segments(t, filepath.Join(dir, "wal"))
				frameOff, n := frameAt(t, s[1], pageSize/2)
				editFile(t, s[1], flip(frameOff+n/2))
				editFile(t, s[len(s)-1], func(b []byte) []byte { return b[:len(b)-1] })
				s = segments(t, filepath.Join(dir, "wbl"))
				editFile(t, s[0], flip(100))
			},
			kinds:   []Kind{Corruption, TornTail, Corruption},
			maxLost: 3 * samplesPerRecord, logName: "wal", segment: 1,
		},
	}
	for _, compr := range []compression.Type{compression.None, compression.Snappy, compression.Zstd} {
		if testing.Short() && compr != compression.Snappy {
			continue
		}
		base, want := writeTSDB(t, compr)
		if n := len(segments(t, filepath.Join(base, "wal"))); n < 4 {
			t.Fatalf("test wrote %d segments, needs at least 4", n)
		}
		for _, tt := range tests {
			t.Run(compr+"/"+tt.name, func(t *testing.T) {
				dir := copyDir(t, base)
				tt.corrupt(t, dir)
				before := readTree(t, dir)
				rep := mustRepair(t, dir)
				var kinds []Kind
				for _, fault := range rep.Faults {
					kinds = append(kinds, fault.Kind)
				}
				if !slices.Equal(kinds, tt.kinds) {
					t.Fatalf("faults = %+v; want kinds %v", rep.Faults, tt.kinds)
				}
				if len(tt.kinds) == 0 {
					if after := readTree(t, dir); !maps.Equal(before, after) {
						t.Fatal("repair modified an intact WAL")
					}
				} else {
					checkFault(t, dir, rep.Faults[0], tt.logName, tt.segment)
				}
				got := readTSDB(t, dir)
				if lost := got.missing(t, want).count(); lost > tt.maxLost {
					t.Fatalf("lost %d samples, want at most %d; faults %+v", lost, tt.maxLost, rep.Faults)
				}
			})
		}
	}
}

// checkFault verifies a fault's location, surrounding timestamps and quarantined segment.
func checkFault(t *testing.T, dir string, fault Fault, logName string, segment int) {
	t.Helper()
	if filepath.Base(fault.dir) != logName || segment >= 0 && fault.segment != segment {
		t.Errorf("fault is in %s segment %d, want %s segment %d", fault.dir, fault.segment, logName, segment)
	}
	if fault.cause == "" {
		t.Error("fault has no cause")
	}
	if fault.Kind == MissingSegment {
		return
	}
	if fault.Bytes <= 0 {
		t.Errorf("fault covers %d bytes, want more than 0", fault.Bytes)
	}
	if fault.segment > 0 && fault.LastBefore < start-3600_000 {
		t.Errorf("LastBefore = %d, want the timestamp of a written sample", fault.LastBefore)
	}
	if after := fault.FirstAfter; fault.Kind == TornTail != (after == 0) {
		t.Errorf("%s: unexpected FirstAfter %d", fault.Kind, after)
	}
	if filepath.Dir(fault.quarantinePath) != filepath.Join(dir, "corrupt-segments") {
		t.Errorf("QuarantinePath = %q, want a file in corrupt-segments", fault.quarantinePath)
	}
	if _, err := os.Stat(fault.quarantinePath); err != nil {
		t.Errorf("stat quarantined segment: %v", err)
	}
}

func readTree(t *testing.T, dir string) map[string]string {
	t.Helper()
	out := map[string]string{}
	err := filepath.WalkDir(dir, func(path string, e os.DirEntry, err error) error {
		if err != nil || e.IsDir() {
			return err
		}
		b, err := os.ReadFile(path)
		out[path] = string(b)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return out
}

// withCheckpoint returns a copy of base with the first half of the WAL checkpointed.
func withCheckpoint(t *testing.T, base string) string {
	t.Helper()
	dir := copyDir(t, base)
	w, err := wlog.NewSize(nil, nil, filepath.Join(dir, "wal"), 2*pageSize, compression.Snappy)
	if err != nil {
		t.Fatal(err)
	}
	first, last, err := wlog.Segments(w.Dir())
	if err != nil {
		t.Fatal(err)
	}
	keep := func(chunks.HeadSeriesRef) bool { return true }
	mid := (first + last) / 2
	logger := slog.New(slog.DiscardHandler)
	if _, err := wlog.Checkpoint(logger, w, first, mid, keep, start-7200_000, false, true); err != nil {
		t.Fatal(err)
	}
	if err := w.Truncate(mid + 1); err != nil {
		t.Fatal(err)
	}
	if err := w.Close(); err != nil {
		t.Fatal(err)
	}
	return dir
}

func TestRepairCheckpoint(t *testing.T) {
	t.Parallel()
	base, want := writeTSDB(t, compression.Snappy)
	base = withCheckpoint(t, base)
	if lost := readTSDB(t, copyDir(t, base)).missing(t, want).count(); lost != 0 {
		t.Fatalf("test setup lost %d samples", lost)
	}
	checkpoint := func(dir string) string {
		cp, _, err := wlog.LastCheckpoint(filepath.Join(dir, "wal"))
		if err != nil {
			t.Fatal(err)
		}
		return cp
	}
	tests := []struct {
		name    string
		corrupt func(t *testing.T, dir string)
		kind    Kind
		maxLost int
	}{
		{"bit flip in sample record", func(t *testing.T, dir string) {
			path := segments(t, checkpoint(dir))[0]
			frameOff, n := frameAt(t, path, pageSize+pageSize/2)
			editFile(t, path, flip(frameOff+n/2))
		}, Corruption, nSeries},
		{"truncated checkpoint", func(t *testing.T, dir string) {
			path := segments(t, checkpoint(dir))[0]
			editFile(t, path, func(b []byte) []byte { b = bytes.TrimRight(b, "\x00"); return b[:len(b)-30] })
		}, Corruption, nSeries},
		{"missing checkpoint segment", func(t *testing.T, dir string) {
			if err := os.Remove(segments(t, checkpoint(dir))[0]); err != nil {
				t.Fatal(err)
			}
		}, MissingSegment, nSeries * nRounds * 2},
		{"missing segment after checkpoint", func(t *testing.T, dir string) {
			if err := os.Remove(segments(t, filepath.Join(dir, "wal"))[0]); err != nil {
				t.Fatal(err)
			}
		}, MissingSegment, 200 * nSeries},
		{"no segment follows the checkpoint", func(t *testing.T, dir string) {
			files, _ := filepath.Glob(filepath.Join(dir, "wal", "[0-9]*"))
			for _, f := range files {
				if err := os.Remove(f); err != nil {
					t.Fatal(err)
				}
			}
		}, MissingSegment, nSeries * nRounds * 2},
		{"missing checkpoint", func(t *testing.T, dir string) {
			if err := os.RemoveAll(checkpoint(dir)); err != nil {
				t.Fatal(err)
			}
		}, MissingSegment, nSeries * nRounds * 2},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			dir := copyDir(t, base)
			tt.corrupt(t, dir)
			rep := mustRepair(t, dir)
			if len(rep.Faults) != 1 || rep.Faults[0].Kind != tt.kind {
				t.Fatalf("faults = %+v; want one %s", rep.Faults, tt.kind)
			}
			got := readTSDB(t, dir)
			if lost := got.missing(t, want).count(); lost > tt.maxLost {
				t.Fatalf("lost %d samples, want at most %d", lost, tt.maxLost)
			}
			// Writes after the repair must survive a restart.
			extra := appendOne(t, dir, "after")
			if second := readTSDB(t, dir); second[extra] == nil {
				t.Fatalf("series %s written after repair is missing after restart", extra)
			}
		})
	}
}

// appendOne opens the TSDB, appends one sample to a new series and returns its label string.
func appendOne(t *testing.T, dir, name string) string {
	t.Helper()
	db, err := tsdb.Open(dir, nil, nil, options(compression.Snappy), nil)
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	l := labels.FromStrings("__name__", name)
	app := db.Appender(t.Context())
	if _, err := app.Append(0, l, start+nRounds*step, 1); err != nil {
		t.Fatal(err)
	}
	if err := app.Commit(); err != nil {
		t.Fatal(err)
	}
	return l.String()
}

// If the newest series record is lost but its samples survive, a new series must not inherit them.
func TestLostSeriesRefsNotReused(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	db, err := tsdb.Open(dir, nil, nil, options(compression.None), nil)
	if err != nil {
		t.Fatal(err)
	}
	commit := func(name string, n int, ref storage.SeriesRef) storage.SeriesRef {
		for i := range n {
			app := db.Appender(t.Context())
			ref, err = app.Append(ref, labels.FromStrings("__name__", name), start+int64(i)*step, 7)
			if err != nil {
				t.Fatal(err)
			}
			if err := app.Commit(); err != nil {
				t.Fatal(err)
			}
		}
		return ref
	}
	commit("old", 3, 0)
	commit("newest", 300, 0)
	db.ForceHeadMMap()
	if err := db.Close(); err != nil {
		t.Fatal(err)
	}
	path := filepath.Join(dir, "wal", "00000000")
	editFile(t, path, func(b []byte) []byte {
		i := bytes.Index(b, []byte("newest"))
		if i < 0 {
			t.Fatal("series record not found")
		}
		b[i] ^= 1
		return b
	})
	rep := mustRepair(t, dir)
	if countCorruptions(rep) != 1 || rep.orphanedSeries != 1 || rep.OrphanedSamples != 300 {
		t.Fatalf("report = %+v; want one corruption that orphans 300 samples of one series", rep)
	}
	name := appendOne(t, dir, "later")
	got := readTSDB(t, dir)
	if len(got[name]) != 1 {
		t.Fatalf("series %s has %d samples, want 1", name, len(got[name]))
	}
	if n := len(got[labels.FromStrings("__name__", "old").String()]); n != 3 {
		t.Fatalf("series old has %d samples, want 3", n)
	}
}

// Checkpointing must work after a repair. If corruption remained, the WAL would never be truncated and fill the disk.
func TestWALTruncationAfterRepair(t *testing.T) {
	t.Parallel()
	dir, want := writeTSDB(t, compression.Snappy)
	s := segments(t, filepath.Join(dir, "wal"))
	frameOff, n := frameAt(t, s[1], pageSize/2)
	editFile(t, s[1], flip(frameOff+n/2))
	if err := os.Remove(s[2]); err != nil {
		t.Fatal(err)
	}
	mustRepair(t, dir)
	// Simulate a checkpoint interrupted by a full disk.
	partial := filepath.Join(dir, "wal", "checkpoint.00000002.tmp")
	if err := os.Mkdir(partial, 0o777); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(filepath.Join(partial, "00000000"), []byte{1, 0}, 0o666); err != nil {
		t.Fatal(err)
	}
	reg := prometheus.NewRegistry()
	db, err := tsdb.Open(dir, nil, reg, options(compression.Snappy), nil)
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	mint, maxt := db.Head().MinTime(), start+nRounds*step/2
	if err := db.CompactHead(tsdb.NewRangeHead(db.Head(), mint, maxt)); err != nil {
		t.Fatalf("compact head: %v", err)
	}
	for name, want := range map[string]float64{
		"prometheus_tsdb_checkpoint_creations_total":        1,
		"prometheus_tsdb_checkpoint_creations_failed_total": 0,
		"prometheus_tsdb_wal_corruptions_total":             0,
	} {
		if got := counter(t, reg, name); got != want {
			t.Errorf("%s = %v, want %v", name, got, want)
		}
	}
	if len(segments(t, filepath.Join(dir, "wal"))) >= len(s) {
		t.Error("no segment was removed")
	}
	if lost := readDB(t, db).missing(t, want).count(); lost > 200*nSeries {
		t.Errorf("lost %d samples, want at most those of one segment", lost)
	}
}

func counter(t *testing.T, reg *prometheus.Registry, name string) float64 {
	t.Helper()
	families, err := reg.Gather()
	if err != nil {
		t.Fatal(err)
	}
	for _, f := range families {
		if f.GetName() == name {
			return f.GetMetric()[0].GetCounter().GetValue()
		}
	}
	t.Fatalf("no metric %s", name)
	return 0
}

// Repair leaves corrupt head chunk files to the TSDB, which rebuilds their in-order samples from the WAL.
func TestRepairIgnoresHeadChunks(t *testing.T) {
	t.Parallel()
	base, want := writeTSDB(t, compression.Snappy)
	db, err := tsdb.Open(base, nil, nil, options(compression.Snappy), nil)
	if err != nil {
		t.Fatal(err)
	}
	db.ForceHeadMMap()
	if err := db.Close(); err != nil {
		t.Fatal(err)
	}
	files, _ := filepath.Glob(filepath.Join(base, "chunks_head", "0*"))
	if len(files) == 0 {
		t.Fatal("no head chunk files")
	}
	editFile(t, files[0], flip(int(size(t, files[0]))/3))
	rep := mustRepair(t, base)
	if len(rep.Faults) != 0 {
		t.Fatalf("faults = %+v; want none in the logs", rep.Faults)
	}
	db, err = tsdb.Open(base, nil, nil, options(compression.Snappy), nil)
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	// Only in-order samples are recovered by replay. M-mapped out-of-order chunks are read from the chunk file, as
	// directed by their WBL markers.
	inOrder := samples{}
	for name, m := range want {
		inOrder[name] = map[int64]float64{}
		for ts, v := range m {
			if ts >= start {
				inOrder[name][ts] = v
			}
		}
	}
	got := readDB(t, db)
	for name, m := range inOrder {
		for ts, v := range m {
			if w, ok := got[name][ts]; !ok || w != v {
				t.Fatalf("%s at %d = %v, %v; want %v", name, ts, w, ok, v)
			}
		}
	}
}

func TestQuarantineLimit(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	path := filepath.Join(dir, "wal", "00000000")
	if err := os.MkdirAll(filepath.Dir(path), 0o777); err != nil {
		t.Fatal(err)
	}
	for i := range 20 {
		b := rawFrame(t, []byte{byte(record.Samples)})
		// Put a corrupt record (200 is an unknown type) between two empty sample records.
		b = append(b, rawFrame(t, bytes.Repeat([]byte{200}, 20))...)
		b[len(b)-1-i%5] ^= 1
		b = append(b, rawFrame(t, []byte{byte(record.Samples)})...)
		if err := os.WriteFile(path, b, 0o666); err != nil {
			t.Fatal(err)
		}
		mustRepair(t, dir)
	}
	quarantined, err := os.ReadDir(filepath.Join(dir, "corrupt-segments"))
	if err != nil || len(quarantined) != 8 {
		t.Fatalf("%d segments quarantined, %v; want 8", len(quarantined), err)
	}
	if _, err := os.Stat(filepath.Join(dir, "corrupt-segments", "000020-wal-00000000")); err != nil {
		t.Errorf("stat newest quarantined segment: %v", err)
	}
}

// rawFrame encodes rec as a single uncompressed WAL frame: type (1 byte), length (2), CRC-32C (4) and payload.
func rawFrame(t *testing.T, rec []byte) []byte {
	t.Helper()
	b := make([]byte, 7, 7+len(rec))
	b[0] = 1
	binary.BigEndian.PutUint16(b[1:], uint16(len(rec)))
	binary.BigEndian.PutUint32(b[3:], crc32.Checksum(rec, crc32.MakeTable(crc32.Castagnoli)))
	return append(b, rec...)
}

func TestRepairUndecodableRecords(t *testing.T) {
	t.Parallel()
	huge := binary.AppendUvarint([]byte{byte(record.Series), 0, 0, 0, 0, 0, 0, 0, 1}, 1<<62)
	tests := []struct {
		name      string
		rec       []byte
		corrupted bool
	}{
		{"series record with 2^62 labels", huge, true},
		{"truncated sample value", append([]byte{byte(record.Samples)}, make([]byte, 20)...), true},
		{"truncated tombstone interval", append([]byte{byte(record.Tombstones)}, make([]byte, 8)...), true},
		{"unknown record type", []byte{200, 1, 2, 3}, false},
		{"filler record", make([]byte, 10), false},
		{"empty record", nil, false},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			dir := t.TempDir()
			good := (&record.Encoder{}).Samples([]record.RefSample{{Ref: 1, T: start, V: 1}}, nil)
			b := slices.Concat(rawFrame(t, good), rawFrame(t, tt.rec), rawFrame(t, good))
			if err := os.MkdirAll(filepath.Join(dir, "wal"), 0o777); err != nil {
				t.Fatal(err)
			}
			if err := os.WriteFile(filepath.Join(dir, "wal", "00000000"), b, 0o666); err != nil {
				t.Fatal(err)
			}
			rep := mustRepair(t, dir)
			if got := countCorruptions(rep) == 1; got != tt.corrupted {
				t.Fatalf("faults = %+v; want corrupt = %v", rep.Faults, tt.corrupted)
			}
			readTSDB(t, dir)
		})
	}
}

func TestRepairSegmentGapTooLarge(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	if err := os.MkdirAll(filepath.Join(dir, "wal"), 0o777); err != nil {
		t.Fatal(err)
	}
	for _, name := range []string{"00000000", "99999999"} {
		if err := os.WriteFile(filepath.Join(dir, "wal", name), nil, 0o666); err != nil {
			t.Fatal(err)
		}
	}
	_, err := Repair(t.Context(), dir, slog.New(slog.DiscardHandler), nil)
	if series.KindOf(err) != series.Corrupt || !strings.Contains(err.Error(), "99999999") {
		t.Fatalf("repair: %v (%s); want a corrupt error that names the segment", err, series.KindOf(err))
	}
}

func TestRepairMissingDir(t *testing.T) {
	t.Parallel()
	rep := mustRepair(t, filepath.Join(t.TempDir(), "no such tenant"))
	if len(rep.Faults) != 0 {
		t.Fatalf("report = %+v; want an empty one", rep)
	}
}

// The caller must be able to record data loss before the repair removes the evidence.
func TestBeforeRepairCallback(t *testing.T) {
	t.Parallel()
	base, _ := writeTSDB(t, compression.Snappy)
	s := segments(t, filepath.Join(base, "wal"))
	for _, path := range s[1:3] {
		frameOff, n := frameAt(t, path, pageSize/2)
		editFile(t, path, flip(frameOff+n/2))
	}
	content := func() (all [][]byte) {
		for _, path := range segments(t, filepath.Join(base, "wal")) {
			b, err := os.ReadFile(path)
			if err != nil {
				t.Fatal(err)
			}
			all = append(all, b)
		}
		return all
	}
	corrupted, errDiskFull := content(), errors.New("disk full")
	for range 2 {
		reported := 0
		var out bytes.Buffer
		logger := slog.New(slog.NewTextHandler(&out, nil))
		_, err := Repair(t.Context(), base, logger, func(r Report) error {
			reported = len(r.Faults)
			return errDiskFull
		})
		if !errors.Is(err, errDiskFull) || reported != 2 {
			t.Fatalf("repair: %v, %d faults reported; want the callback's error and 2 faults", err, reported)
		}
		if !strings.Contains(out.String(), "kind=corruption") {
			t.Errorf("corruption not logged: %q", out.String())
		}
		if !slices.EqualFunc(corrupted, content(), bytes.Equal) {
			t.Fatal("WAL was modified")
		}
	}
	mustRepair(t, base)
	_, err := Repair(t.Context(), base, slog.New(slog.DiscardHandler), func(Report) error { return errDiskFull })
	if err != nil {
		t.Fatalf("repair intact WAL: %v", err)
	}
}

func TestRepairCanceled(t *testing.T) {
	t.Parallel()
	base, _ := writeTSDB(t, compression.Snappy)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := Repair(ctx, base, slog.New(slog.DiscardHandler), nil); err == nil {
		t.Fatal("repair with a canceled context succeeded")
	}
}

func TestRepairLogFields(t *testing.T) {
	t.Parallel()
	base, _ := writeTSDB(t, compression.Snappy)
	s := segments(t, filepath.Join(base, "wal"))
	frameOff, n := frameAt(t, s[2], pageSize/2)
	editFile(t, s[2], flip(frameOff+n/2))
	var out bytes.Buffer
	if _, err := Repair(t.Context(), base, slog.New(slog.NewTextHandler(&out, nil)), nil); err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{
		"kind=corruption", "segment=2", fmt.Sprintf("offset=%d", frameOff),
		"last_sample_before=2026-", "first_sample_after=2026-",
	} {
		if !strings.Contains(out.String(), want) {
			t.Errorf("log output does not contain %s:\n%s", want, out.String())
		}
	}
}

// allRecords reads the records in dir with wlog.Reader, except the all-zero ones that Repair writes over corruption.
func allRecords(t testing.TB, dir string) []string {
	t.Helper()
	sr, err := wlog.NewSegmentsReader(dir)
	if err != nil {
		t.Fatal(err)
	}
	defer sr.Close()
	var out []string
	r := wlog.NewReader(sr)
	for r.Next() {
		if rec := r.Record(); len(bytes.TrimLeft(rec, "\x00")) > 0 {
			out = append(out, string(rec))
		}
	}
	if r.Err() != nil {
		t.Fatalf("read repaired WAL: %v", r.Err())
	}
	return out
}

// writeRecords logs n sample records of various sizes in small segments.
func writeRecords(t testing.TB, dir string, n int, compr compression.Type) []string {
	t.Helper()
	w, err := wlog.NewSize(nil, nil, dir, 3*pageSize, compr)
	if err != nil {
		t.Fatal(err)
	}
	rng := rand.New(rand.NewPCG(3, 4))
	var out []string
	var enc record.Encoder
	for i := range n {
		list := make([]record.RefSample, 1+rng.IntN(40))
		if i%17 == 0 {
			list = make([]record.RefSample, 4000) // Larger than a page.
		}
		for j := range list {
			list[j] = record.RefSample{Ref: chunks.HeadSeriesRef(j), T: start + int64(i), V: rng.Float64()}
		}
		rec := enc.Samples(list, nil)
		out = append(out, string(rec))
		if err := w.Log(rec); err != nil {
			t.Fatal(err)
		}
	}
	if err := w.Close(); err != nil {
		t.Fatal(err)
	}
	return out
}

// recordPages returns the (segment, page) pairs that each record occupies.
func recordPages(t testing.TB, dir string) [][][2]int {
	t.Helper()
	var out [][][2]int
	files, _ := filepath.Glob(filepath.Join(dir, "[0-9]*"))
	slices.Sort(files)
	for s, path := range files {
		b, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		var cur [][2]int
		for p := 0; p*pageSize < len(b); p++ {
			page := b[p*pageSize : min((p+1)*pageSize, len(b))]
			for i := 0; i < len(page) && page[i] != 0; {
				cur = append(cur, [2]int{s, p})
				// The low three bits are the frame type. 1 (full) and 4 (last) end a record.
				if typ := page[i] & 7; typ == 1 || typ == 4 {
					out, cur = append(out, cur), nil
				}
				i += 7 + int(binary.BigEndian.Uint16(page[i+1:]))
			}
		}
	}
	return out
}

// FuzzRepair corrupts arbitrary bytes. Repair must preserve all records on intact pages, in order, and be idempotent.
func FuzzRepair(f *testing.F) {
	base := f.TempDir()
	var records [3][]string
	var pages [3][][][2]int
	types := []compression.Type{compression.None, compression.Snappy, compression.Zstd}
	for i, compr := range types {
		dir := filepath.Join(base, compr, "wal")
		records[i] = writeRecords(f, dir, 120, compr)
		pages[i] = recordPages(f, dir)
		if len(pages[i]) != len(records[i]) {
			f.Fatalf("found %d records, want %d", len(pages[i]), len(records[i]))
		}
	}
	f.Add(uint8(0), []byte{0, 0, 0, 0, 1})
	f.Add(uint8(1), []byte{1, 10, 200, 7, 255, 2, 60, 3, 0, 9})
	f.Add(uint8(2), bytes.Repeat([]byte{1, 50, 0, 1, 128}, 5))
	f.Fuzz(func(t *testing.T, comprIndex uint8, flips []byte) {
		i := int(comprIndex) % len(types)
		dir := t.TempDir()
		if err := os.CopyFS(dir, os.DirFS(filepath.Join(base, types[i]))); err != nil {
			t.Fatal(err)
		}
		corrupted := flipBytes(t, filepath.Join(dir, "wal"), flips)
		if _, err := Repair(t.Context(), dir, slog.New(slog.DiscardHandler), nil); err != nil {
			t.Fatal(err)
		}
		got := allRecords(t, filepath.Join(dir, "wal"))
		k := 0
		for j, rec := range records[i] {
			if !slices.ContainsFunc(pages[i][j], func(p [2]int) bool { return corrupted[p] }) {
				for k < len(got) && got[k] != rec {
					k++
				}
				if k == len(got) {
					t.Fatalf("record %d on intact pages %v is missing or out of order", j, pages[i][j])
				}
				k++
			}
		}
		second, err := Repair(t.Context(), dir, slog.New(slog.DiscardHandler), nil)
		if err != nil || len(second.Faults) > 0 {
			t.Fatalf("second repair: %+v, %v", second.Faults, err)
		}
	})
}

// flipBytes corrupts the segments in dir and returns the (segment, page) pairs that it changed. Every five bytes of
// flips encode one edit: the segment, the page, a two-byte offset in the page, and an XOR mask.
func flipBytes(t *testing.T, dir string, flips []byte) map[[2]int]bool {
	t.Helper()
	files, _ := filepath.Glob(filepath.Join(dir, "[0-9]*"))
	slices.Sort(files)
	out := map[[2]int]bool{}
	for ; len(flips) >= 5; flips = flips[5:] {
		s := int(flips[0]) % len(files)
		editFile(t, files[s], func(b []byte) []byte {
			if len(b) == 0 {
				return b
			}
			off := (int(flips[1])*pageSize + int(binary.BigEndian.Uint16(flips[2:]))) % len(b)
			b[off] ^= flips[4]
			out[[2]int{s, off / pageSize}] = true
			return b
		})
	}
	return out
}

func TestRepairRandomCorruption(t *testing.T) {
	t.Parallel()
	base := t.TempDir()
	dir := filepath.Join(base, "wal")
	records := writeRecords(t, dir, 120, compression.Snappy)
	pages := recordPages(t, dir)
	seeds := uint64(150)
	if testing.Short() {
		seeds = 15
	}
	for seed := range seeds {
		rng := rand.New(rand.NewPCG(seed, 0))
		flips := make([]byte, 5*(1+rng.IntN(12)))
		for i := range flips {
			flips[i] = byte(rng.Uint32())
		}
		work := copyDir(t, base)
		corrupted := flipBytes(t, filepath.Join(work, "wal"), flips)
		mustRepair(t, work)
		got := allRecords(t, filepath.Join(work, "wal"))
		for j, rec := range records {
			if !slices.ContainsFunc(pages[j], func(p [2]int) bool { return corrupted[p] }) && !slices.Contains(got, rec) {
				t.Fatalf("seed %d: record %d on intact pages is missing", seed, j)
			}
		}
	}
}

// BenchmarkRepairIntact measures the scan of an intact WAL, which runs on every startup.
func BenchmarkRepairIntact(b *testing.B) {
	for _, compr := range []compression.Type{compression.None, compression.Snappy, compression.Zstd} {
		b.Run(compr, func(b *testing.B) {
			dir := b.TempDir()
			w, err := wlog.NewSize(nil, nil, filepath.Join(dir, "wal"), wlog.DefaultSegmentSize, compr)
			if err != nil {
				b.Fatal(err)
			}
			var enc record.Encoder
			list := make([]record.RefSample, 2000)
			for i := range 2000 {
				for j := range list {
					list[j] = record.RefSample{Ref: chunks.HeadSeriesRef(j), T: start + int64(i)*step, V: float64((i/5 + j) % 100)}
				}
				if err := w.Log(enc.Samples(list, nil)); err != nil {
					b.Fatal(err)
				}
			}
			n, err := w.Size()
			if err != nil {
				b.Fatal(err)
			}
			if err := w.Close(); err != nil {
				b.Fatal(err)
			}
			b.SetBytes(n)
			b.ResetTimer()
			for b.Loop() {
				if _, err := Repair(b.Context(), dir, slog.New(slog.NewTextHandler(io.Discard, nil)), nil); err != nil {
					b.Fatal(err)
				}
			}
			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/(2000*2000), "ns/sample")
		})
	}
}
