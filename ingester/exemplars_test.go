package ingester

import (
	"encoding/hex"
	"fmt"
	"math"
	"math/rand/v2"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb/encoding"
	"github.com/prometheus/prometheus/tsdb/wlog"
	"github.com/prometheus/prometheus/util/compression"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/ingester/exemplars"
	"github.com/varvedb/varve/pkg/disk/disktest"
	"github.com/varvedb/varve/pkg/series"
)

// Invalid exemplars are dropped and counted, and the samples are still stored.
func TestInvalidExemplarsAreDropped(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	x := metric("x")
	trace := func(id string) series.LabelBytes { return lbls("trace_id", id) }
	res := ti.append("a", new(batch).
		floats(x, sampleAt(0, 1), sampleAt(time.Second, 2), sampleAt(2*time.Second, 3)).
		exemplars(x,
			series.Exemplar{Labels: trace("one"), T: at(time.Second), V: 1},
			series.Exemplar{Labels: trace("one"), T: at(time.Second), V: 1},
			series.Exemplar{Labels: trace("none")}, // Invalid without a timestamp.
			series.Exemplar{Labels: trace(strings.Repeat("x", 200)), T: at(time.Second), V: 1},
			series.Exemplar{Labels: trace("future"), T: at(50 * time.Hour), V: 1},
			series.Exemplar{Labels: trace(""), T: at(2 * time.Second), V: 2}).
		exemplars(metric("no_samples"), series.Exemplar{Labels: trace("two"), T: at(0), V: 1}))
	require.Equal(t, 3, res.Samples)
	require.Zero(t, res.Rejected.Total())
	// The accepted exemplars are "one", its duplicate, and the one with an empty trace ID.
	require.Equal(t, 3, res.Exemplars, "a duplicate is stored once, and counted like a resend")
	require.Equal(t, map[series.Reason]int{
		series.ReasonExemplarInvalid:  1,
		series.ReasonExemplarTooLong:  1,
		series.ReasonTooFarInFuture:   1,
		series.ReasonExemplarNoSeries: 1,
	}, countByReason(&res.Dropped))

	got, err := ti.Exemplars(t.Context(), "a", at(0), at(time.Hour), []*labels.Matcher{byName("x")})
	require.NoError(t, err)
	require.Len(t, got, 1)
	require.Len(t, got[0].Exemplars, 2)
	require.Equal(t, `{trace_id="one"}`, got[0].Exemplars[0].Labels.String())

	got, err = ti.Exemplars(t.Context(), "unknown", at(0), at(time.Hour), []*labels.Matcher{byName("x")})
	require.NoError(t, err)
	require.Empty(t, got)
}

// exemplars returns the trace IDs of the exemplars of tenant a's metric.
func (ti *testIngester) exemplars(name string) (ids []string) {
	found, err := ti.Exemplars(ti.t.Context(), "a", math.MinInt64, math.MaxInt64, []*labels.Matcher{byName(name)})
	require.NoError(ti.t, err)
	for _, s := range found {
		for _, e := range s.Exemplars {
			ids = append(ids, e.Labels.Get("trace_id"))
		}
	}
	return ids
}

// The latest exemplars survive crashes, even with a torn log, and the earlier ones leave the disk.
func TestExemplarsSurviveRestart(t *testing.T) {
	t.Parallel()
	const capacity = 10
	ti := newTestIngester(t, func(c *Config) { c.MaxExemplars = capacity })
	x := metric("x")
	var sent []string
	for round := range 3 {
		for range 3*capacity + 4 {
			id := fmt.Sprint(len(sent))
			offset := time.Duration(len(sent)) * time.Second
			b := new(batch).floats(x, sampleAt(offset, 1)).exemplars(x, traceExemplar(id, offset))
			require.Equal(t, 1, ti.append("a", b).Exemplars)
			sent = append(sent, id)
		}
		want := sent[len(sent)-capacity:]
		require.Equal(t, want, ti.exemplars("x"))
		ti.kill()
		segments, err := filepath.Glob(filepath.Join(ti.cfg.Dir, "a", exemplars.Dir, "*"))
		require.NoError(t, err)
		require.Len(t, segments, 1)
		// A rewrite of the log leaves one record. Each request adds another, up to capacity of them before the next
		// rewrite.
		require.LessOrEqual(t, len(recordOffsets(t, segments[0])), capacity+1)
		if round == 1 { // Tear the log: append the start of a header that announces a record of 99 bytes.
			content, err := os.ReadFile(segments[0])
			require.NoError(t, err)
			require.NoError(t, os.WriteFile(segments[0], append(content, 1, 0, 99), 0o666))
		}
		ti.start()
		require.Equal(t, want, ti.exemplars("x"))
	}
}

func longMetric(name string, seed byte) series.LabelBytes { return paddedMetric(name, seed, 64_000) }

// paddedMetric returns a series with the given size of labels, which do not compress.
func paddedMetric(name string, seed byte, bytes int) series.LabelBytes {
	value := make([]byte, bytes/2)
	_, _ = rand.NewChaCha8([32]byte{seed}).Read(value)
	return metric(name, "long", hex.EncodeToString(value))
}

// allocatedBy returns the bytes that f allocates. It is only meaningful in a test that is not parallel.
func allocatedBy(f func()) int64 {
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	f()
	runtime.ReadMemStats(&after)
	return int64(after.TotalAlloc - before.TotalAlloc)
}

// exemplarLogSize returns the bytes in the exemplar directory of tenant a.
func (ti *testIngester) exemplarLogSize() (size int64) {
	entries, err := os.ReadDir(filepath.Join(ti.cfg.Dir, "a", exemplars.Dir))
	require.NoError(ti.t, err)
	for _, e := range entries {
		info, err := e.Info()
		require.NoError(ti.t, err)
		size += info.Size()
	}
	return size
}

// traceExemplars returns n exemplars whose trace IDs count up from first.
func traceExemplars(first, n int) (exemplars []series.Exemplar) {
	for i := first; i < first+n; i++ {
		exemplars = append(exemplars, traceExemplar(fmt.Sprint(i), time.Duration(i)*time.Millisecond))
	}
	return exemplars
}

// sendExemplars writes a sample of a series of tenant a, and its traceExemplars.
func (ti *testIngester) sendExemplars(ls series.LabelBytes, first, n int) {
	res := ti.append("a", new(batch).floats(ls, sampleAt(0, 1)).exemplars(ls, traceExemplars(first, n)...))
	require.Equal(ti.t, 1, res.Samples)
	require.Equal(ti.t, n, res.Exemplars)
}

// With a copy of the labels for each exemplar, these would take 1.2 GB.
func TestExemplarsOfLongSeriesAreDropped(t *testing.T) {
	const exemplars = 19_000
	ti := newTestIngester(t, nil)
	long := longMetric("x", 1)
	b := new(batch).floats(long, sampleAt(0, 1)).exemplars(long, traceExemplars(0, exemplars)...)
	require.Less(t, allocatedBy(func() {
		res := ti.append("a", b)
		require.Equal(t, 1, res.Samples)
		require.Equal(t, exemplars, res.Dropped.Count(series.ReasonExemplarTooLong))
	}), int64(32<<20))
	ti.kill()
	require.Less(t, allocatedBy(ti.start), int64(32<<20))
}

// Exemplars can outlive their series in the head, so their labels have a bound of their own.
func TestExemplarsAreLimitedBySize(t *testing.T) {
	t.Parallel()
	const capacity, limit, labelBytes = 2000, 4 << 20, 4000
	ti := newTestIngester(t, func(c *Config) { c.MaxExemplars = capacity })
	const requests, perRequest = 40, 100
	for i := range requests {
		ti.sendExemplars(paddedMetric("x", byte(i), labelBytes), i*perRequest, perRequest)
	}
	kept := ti.exemplars("x")
	require.InEpsilon(t, limit/labelBytes, len(kept), 0.1)
	require.Contains(t, kept, fmt.Sprint(requests*perRequest-1))
	require.Less(t, ti.exemplarLogSize(), int64(3*limit))
	ti.restart()
	require.Equal(t, kept, ti.exemplars("x"))
}

// A log may repeat long labels for every exemplar. A start must not decode such a record, which can have gigabytes.
func TestOversizedExemplarRecordIsSkipped(t *testing.T) {
	ti := newTestIngester(t, nil)
	ti.sendExemplars(metric("x"), 0, 1)
	ti.kill()

	long := longMetric("long", 1)
	var record encoding.Encbuf
	for i := range 600 {
		record.PutUvarintBytes(long)
		record.PutUvarintBytes(lbls("trace_id", "t"))
		record.PutVarint64(at(time.Duration(i) * time.Second))
		record.PutBEFloat64(1)
	}
	log, err := wlog.New(nil, nil, filepath.Join(ti.cfg.Dir, "a", exemplars.Dir), compression.None)
	require.NoError(t, err)
	require.NoError(t, log.Log(record.Get()))
	require.NoError(t, log.Close())

	require.Less(t, allocatedBy(ti.start), int64(record.Len()))
	require.Equal(t, []string{"0"}, ti.exemplars("x"))
	require.Less(t, ti.exemplarLogSize(), int64(1<<20))
}

func TestExemplarLogNeverStopsSamples(t *testing.T) {
	t.Parallel()
	write := func(name, content string) func(string) error {
		return func(dir string) error { return os.WriteFile(filepath.Join(dir, name), []byte(content), 0o666) }
	}
	for _, c := range []struct {
		name   string
		damage func(dir string) error
		// The exemplars after the start, and after another one. 0 was sent before the damage, and 1 after it.
		first, second []string
	}{
		{
			name: "stray numbered file", damage: write("00000077", "junk"),
			first: []string{"0", "1"}, second: []string{"0", "1"},
		},
		{
			name: "stray file with the number of the segment", damage: write("0", "junk"),
			first: []string{"0", "1"}, second: []string{"0", "1"},
		},
		{
			name:   "stray numbered directory",
			damage: func(dir string) error { return os.MkdirAll(filepath.Join(dir, "7", "sub"), 0o777) },
			first:  []string{"0", "1"}, second: []string{"0", "1"},
		},
		{
			name: "overwritten segment", damage: write("00000000", "junk"),
			first: []string{"1"}, second: []string{"1"},
		},
		{
			name: "file in place of the directory",
			damage: func(dir string) error {
				require.NoError(t, os.RemoveAll(dir))
				return os.WriteFile(dir, nil, 0o666)
			},
			first: []string{"1"},
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			ti := newTestIngester(t, nil)
			ti.sendExemplars(metric("x"), 0, 1)
			ti.kill()
			require.NoError(t, c.damage(filepath.Join(ti.cfg.Dir, "a", exemplars.Dir)))
			ti.start()
			require.Len(t, ti.readSeries("a", "x"), 1)
			ti.sendExemplars(metric("x"), 1, 1)
			require.Equal(t, c.first, ti.exemplars("x"))
			ti.restart()
			require.Equal(t, c.second, ti.exemplars("x"))
		})
	}
}

// A tenant with exemplars can be read after a start on a full disk. Its log catches up once there is room.
func TestExemplarsOnFullDisk(t *testing.T) {
	t.Parallel()
	volume := disktest.Volume(t, 8<<20)
	ti := newTestIngester(t, func(c *Config) { c.Dir = filepath.Join(volume, "ingester") })
	ti.sendExemplars(metric("x"), 0, 5000)
	require.NoError(t, ti.Close())
	filler := filepath.Join(volume, "filler")
	require.ErrorIs(t, os.WriteFile(filler, make([]byte, 8<<20), 0o666), syscall.ENOSPC)

	ti.start()
	require.Len(t, ti.readSeries("a", "x"), 1)
	require.Len(t, ti.exemplars("x"), 5000)

	require.NoError(t, os.Remove(filler))
	ti.clock.advance(time.Minute)
	ti.checkpoint() // It repairs the WAL, which could not be created either.
	ti.sendExemplars(metric("x"), 5000, 1)
	ti.restart()
	require.Len(t, ti.exemplars("x"), 5001)
}
