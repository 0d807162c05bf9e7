package head_test

import (
	"cmp"
	"encoding/binary"
	"errors"
	"flag"
	"fmt"
	"math"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/pkg/series"
)

// A history (history_test.go) drives a head and compares it with a model (model_test.go). h.expose allows the loss of
// some samples, provided that the head reports it. The operation "log" is a write to the WAL. After one has failed,
// commits fail until the next checkpoint, which these tests call the repair.

var numHistories = flag.Uint64("histories", 0, "number of random histories per test, from VARVE_SEED on")

func forEachSeed(t *testing.T, test func(h *history)) {
	first, err := strconv.ParseUint(cmp.Or(os.Getenv("VARVE_SEED"), "1"), 10, 64)
	require.NoError(t, err)
	count := uint64(500)
	if testing.Short() {
		count = 10
	}
	for i := range cmp.Or(*numHistories, count) {
		t.Run(fmt.Sprint("VARVE_SEED=", first+i), func(t *testing.T) { test(newHistory(t, first+i)) })
	}
}

func TestOneFault(t *testing.T) {
	forEachSeed(t, func(h *history) { h.runRandom(0) })
}

// TestFaultsDuringRecovery follows a fault with crashes and failures, while the head is still dealing with it.
func TestFaultsDuringRecovery(t *testing.T) {
	forEachSeed(t, func(h *history) { h.runRandom(2) })
}

// TestEveryOperation injects every fault at every operation of one history.
func TestEveryOperation(t *testing.T) {
	run := func(h *history) {
		h.open()
		for _, step := range []func(){
			h.scrape, h.scrape, h.backfill, h.checkpoint, h.scrape, h.kill,
			h.cutAll, h.scrape, h.deleteBlock, h.restart,
		} {
			h.step(step)
		}
	}
	clean := newHistory(t, 1)
	// Setting audited makes perform check that no file changes outside an intercepted operation.
	clean.audited = readImage(t, clean.dir)
	run(clean)
	ops := slices.Clone(clean.ops)
	clean.finish()
	for _, known := range operations {
		require.Contains(t, ops, known.name)
	}

	const shortStride = 149 // A prime, so that the few cases of a short run differ in their kind and moment.
	cases := 0
	for i, op := range ops {
		for _, kind := range []faultKind{crash, powerCut, failure, fullDisk} {
			for _, when := range []moment{before, halfway, after} {
				if when == halfway && !slices.Contains(divisible, op) {
					continue
				}
				cases++
				if testing.Short() && cases%shortStride != 0 {
					continue
				}
				t.Run(fmt.Sprintf("%d/%s %s %s", i, kind, when, op), func(t *testing.T) {
					h := newHistory(t, 1)
					h.faults = []fault{{kind: kind, when: when, skip: i}}
					run(h)
					require.Empty(t, h.faults)
					require.Equal(t, ops[:i+1], h.ops[:i+1], "the history is not deterministic")
					h.finish()
				})
			}
		}
	}
}

// TestSeriesCreatedDuringRepair creates a series while commits still fail, but too late for the repair to include
// it. Its first commit goes to the WAL of the next checkpoint, which never finishes.
// The restart can resolve that sample only because Appender.log writes series definitions even when a commit fails.
func TestSeriesCreatedDuringRepair(t *testing.T) {
	h := newHistory(t, 1)
	h.faults = []fault{{kind: failure, when: before, op: "log"}}
	h.open()
	h.scrape()
	h.meanwhile = func(op string) {
		if op == "create" {
			h.request(point{named("__name__", "new"), 1})
		}
	}
	require.NoError(t, h.head.Checkpoint(t.Context(), math.MinInt64))
	h.faults = []fault{{kind: crash, when: before, op: "rename"}}
	require.ErrorIs(t, h.head.Checkpoint(t.Context(), math.MinInt64), errInjected)
	h.meanwhile = nil
	h.restart()
	h.finish()
}

// TestRetryAfterRepair commits a duplicate whose original is neither in the checkpoint nor in the WAL.
// The first write fails after the checkpoint has been written, but leaves the sample in memory. It survives the restart
// only because Appender.Append logs duplicates too.
func TestRetryAfterRepair(t *testing.T) {
	p := point{named("__name__", "new"), 1}
	h := newHistory(t, 1)
	h.faults = []fault{{kind: failure, when: before, op: "log"}}
	h.open()
	h.scrape()
	h.meanwhile = func(op string) {
		if op == "rename" {
			require.ErrorIs(t, write(h.head, p), errInjected)
		}
	}
	require.NoError(t, h.head.Checkpoint(t.Context(), math.MinInt64))
	h.meanwhile = nil
	require.NoError(t, write(h.head, p))
	h.want[p] = &expected{content: contentOf(p.sample(0)), commit: 1}
	h.restart()
	h.finish()
}

func TestDeletedNewestWALIsReported(t *testing.T) {
	h := newHistory(t, 1)
	h.open()
	h.scrape()
	h.restart()
	h.scrape()
	h.stop()
	// These are the files of the WAL that the restart began. It holds only the second commit.
	for _, path := range glob(t, h.dir, head.Dir, "00000002.*") {
		require.NoError(t, os.RemoveAll(path))
	}
	h.expose(func(_ point, e *expected) bool { return e.commit == 2 })
	h.open() // It fails if a sample is missing outside the reported ranges.
	h.finish()
}

// A head that starts on a full disk serves reads, and can free space.
func TestOpenOnFullDisk(t *testing.T) {
	h := newHistory(t, 1)
	h.open()
	h.scrape()
	h.cutAll()
	h.scrape()
	h.stop()
	h.fullSteps = 1
	h.open()
	require.ErrorIs(t, h.head.Err(), syscall.ENOSPC)
	h.deleteBlock()
	require.Empty(t, h.head.Blocks())
	h.finish()
}

// Padding each histogram of a request to the layout of its chunk would multiply the size of the request and the WAL.
func TestAppendLeavesHistogramsUnchanged(t *testing.T) {
	gauge := func(buckets uint32) *histogram.FloatHistogram {
		return &histogram.FloatHistogram{
			CounterResetHint: histogram.GaugeType,
			PositiveSpans:    []histogram.Span{{Length: buckets}},
			PositiveBuckets:  make([]float64, buckets),
		}
	}
	h, err := head.Open(t.Context(), t.TempDir(), testOptions())
	require.NoError(t, err)
	defer h.Close()
	var app head.Appender
	app.Begin(t.Context(), h)
	for i, buckets := range []uint32{400, 1} {
		sample := head.Sample{T: int64(i), FH: gauge(buckets)}
		_, err := app.Append(app.GetOrCreate(series.FromStrings("__name__", "h")), &sample)
		require.NoError(t, err)
		require.Equal(t, gauge(buckets), sample.FH)
	}
	require.NoError(t, app.Commit())
}

type (
	faultKind string
	moment    string
)

const (
	crash    faultKind = "crash"
	powerCut faultKind = "power cut"
	failure  faultKind = "failure"
	fullDisk faultKind = "full disk" // Operations that need space go on failing for some steps.

	before  moment = "before"
	halfway moment = "halfway through"
	after   moment = "after"
)

var errInjected = errors.New("injected fault")

// fault strikes an operation with the given name, or any if that is empty, once skip of those have passed.
type fault struct {
	kind faultKind
	when moment
	op   string
	skip int
}

// operations lists file operations of the head, and roughly how often it calls each in a row. randomFault uses that to
// reach each of those calls, and rare operations too.
var operations = []struct {
	name  string
	calls int
}{
	{"list", 6}, {"open", 6}, {"read", 10}, {"map", 2}, {"create", 6}, {"write", 12},
	{"sync", 8}, {"sync directory", 10}, {"rename", 4}, {"remove", 14}, {"write atomically", 4}, {"create log", 4},
	{"log", 6}, {"close log", 4}, {"write block", 1}, {"open block", 2},
}

var needSpace = []string{"create", "write", "write atomically", "create log", "log", "close log", "write block"}

func randomFault(rng *rand.Rand, kinds ...faultKind) fault {
	f := fault{kind: pick(rng, kinds...), when: pick(rng, before, halfway, after), skip: rng.IntN(70)}
	if oneIn(rng, 2) {
		op := pick(rng, operations...)
		f.op = op.name
		f.skip = rng.IntN(op.calls)
	}
	return f
}

// intercept is Options.Intercept.
// A crash only saves an image of the files in h.crashed, and fails all further operations. history.stop restores it.
func (h *history) intercept(op, path string, do func() error) error {
	if meanwhile := h.meanwhile; meanwhile != nil {
		h.meanwhile = nil // Its own file operations must not call it again.
		h.inSync = strings.Contains(path, ".wal/") || strings.HasSuffix(path, ".committed")
		meanwhile(op)
		h.inSync = false
		h.meanwhile = meanwhile
	}
	if op == "close log" {
		h.logClosers = append(h.logClosers, do)
	}
	if h.crashed != nil {
		return errInjected
	}
	if h.fullSteps > 0 && slices.Contains(needSpace, op) {
		h.failures++
		return errors.Join(errInjected, syscall.ENOSPC)
	}
	if op == "sync" || op == "sync directory" {
		do = func() error { return nil } // h.disk simulates durability, so a real sync would only take time.
	}
	h.ops = append(h.ops, op)
	f, due := h.dueFault(op)
	if !due {
		return h.perform(op, path, do)
	}

	h.t.Logf("%s %s %s %s", f.kind, f.when, op, filepath.Base(path))
	h.failures++
	if f.when == halfway && slices.Contains(divisible, op) {
		doHalf(h.t, h.rng, h.dir, op, path, do)
	}
	if f.when == after {
		_ = h.perform(op, path, do)
	}
	switch f.kind {
	case crash:
		h.crashed = readImage(h.t, h.dir)
	case powerCut:
		h.crashed = h.disk.cutPower(h.rng)
		h.hostCrashed = true
		// No acknowledged sample may be lost. Only a head that finds a summary destroyed may even suspect a loss.
		h.lossy = h.lossy || h.crashed.hasBrokenSummary()
	case fullDisk:
		h.fullSteps = 2 + h.rng.IntN(5)
	case failure:
	}
	return errInjected
}

// dueFault counts an operation toward the next fault, and removes and returns that fault if it strikes now.
func (h *history) dueFault(op string) (_ fault, due bool) {
	if len(h.faults) == 0 {
		return fault{}, false
	}
	f := &h.faults[0]
	if f.op == "" || f.op == op {
		f.skip--
	}
	if f.skip >= 0 {
		return fault{}, false
	}
	h.faults = h.faults[1:]
	return *f, true
}

// perform does an operation, and records its effects.
func (h *history) perform(op, path string, do func() error) error {
	if h.audited != nil {
		require.Equal(h.t, h.audited, readImage(h.t, h.dir), "a change before %s %s was not intercepted", op, path)
		defer func() { h.audited = readImage(h.t, h.dir) }()
	}
	if op == "log" {
		segment := filepath.Join(path, firstSegment)
		from := h.fileSize(segment)
		defer func() { h.lastRecord = extent{segment, from, h.fileSize(segment)} }()
	}
	if err := do(); err != nil {
		return err
	}
	h.disk.observe(op, path)
	return nil
}

func (h *history) fileSize(path string) int {
	info, err := os.Stat(path)
	require.NoError(h.t, err)
	return int(info.Size())
}

// damage continues the history until there is a file of a random kind, and damages it. It may leave the head stopped.
func (h *history) damage() {
	kind := pick(h.rng, "wal/*", "wal/*", "chunks", "chunks", "series/*", "committed", "checkpoint", "checkpoint-copy")
	var paths []string
	for len(paths) == 0 {
		h.randomSteps(1)
		paths = glob(h.t, h.dir, head.Dir, "*."+kind)
		paths = slices.DeleteFunc(paths, func(path string) bool { return h.fileSize(path) == 0 })
	}
	h.checkViews()
	names := map[uint64]seriesName{}
	for s := range h.head.AllSeries() {
		names[s.ID()] = nameOfSeries(s)
	}
	how := pick(h.rng, "flip", "zero", "truncate", "delete")
	if staysOpen := kind == "chunks" && oneIn(h.rng, 2); !staysOpen {
		if oneIn(h.rng, 2) {
			h.kill()
		}
		h.stop()
	}
	h.chunksDamaged = kind == "chunks" // Open does not read all pages, so reads can fail in either case.

	path := pick(h.rng, paths...)
	data, err := os.ReadFile(path)
	require.NoError(h.t, err)
	hit := damageFile(h.t, h.rng, how, path, data)
	h.t.Logf("%s %s from %d to %d of %d, open: %t",
		how, strings.TrimPrefix(path, h.dir), hit.from, hit.to, len(data), h.head != nil)
	// Only WALs and chunk files may lose samples. The others hold none, or have a second copy.
	switch kind {
	case "committed": // Without its summary, a log that had no samples when it was killed looks like an emptied one.
		number, err := strconv.Atoi(strings.TrimSuffix(filepath.Base(path), ".committed"))
		require.NoError(h.t, err)
		if h.inventory.OpenWAL == uint32(number) && h.inventory.Records[uint32(number)] == 0 {
			h.expose(func(point, *expected) bool { return false })
		}
	case "wal/*":
		h.expose(func(_ point, e *expected) bool { return e.record.overlaps(hit) })
	case "chunks":
		affected := map[seriesName]bool{}
		for _, id := range seriesInPages(data, hit) {
			affected[names[id]] = true
		}
		h.expose(func(p point, _ *expected) bool { return affected[p.name] })
	}
}

// seriesInPages returns the IDs of the series in those pages of a chunk file that overlap hit.
// A page has a header with its length and checksum, and then an ID delta, a length and chunks for each series.
func seriesInPages(file []byte, hit extent) (ids []uint64) {
	const headerSize = 8
	for from := 0; from < len(file); {
		to := from + headerSize + int(binary.BigEndian.Uint32(file[from:]))
		page := file[from+headerSize : to]
		var id uint64
		for len(page) > 0 && hit.overlaps(extent{hit.path, from, to}) {
			delta, idSize := binary.Uvarint(page)
			id += delta
			length, lengthSize := binary.Uvarint(page[idSize:])
			ids = append(ids, id)
			page = page[idSize+lengthSize+int(length):]
		}
		from = to
	}
	return ids
}
