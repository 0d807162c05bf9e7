package head_test

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strconv"
	"testing"

	"github.com/prometheus/prometheus/tsdb"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/pkg/series"
)

// history applies steps to a head and to a model. It runs in one goroutine, so its seed determines it.
// The model, in model_test.go, tracks which samples the head must have. Faults are defined in faults_test.go, and
// images, which are copies of the head's files, in disk_test.go.
type history struct {
	model
	rng  *rand.Rand
	dir  string
	head *head.Head // Nil while it is stopped.

	now       int64
	sent      []point // The points that resend chooses from.
	views     []openView
	meanwhile func(op string) // Runs before each file operation, like another goroutine.

	commits        int
	overlapping    bool     // Requests may put off their sync.
	unsynced       []logged // What the running head has committed, and the next sync will acknowledge.
	inSync         bool     // meanwhile runs inside a sync of the WAL, which this goroutine cannot also wait for.
	cutInterrupted bool     // Samples may have been left in two places.

	faults        []fault // The faults that have yet to strike, in order.
	failures      int     // The number of injected errors since the last repair.
	fullSteps     int     // For how many steps the disk stays full.
	crashed       image   // What the next process will find. The current one can do nothing once it is set.
	hostCrashed   bool
	inventory     head.Inventory // As of the last completed step.
	chunksDamaged bool

	disk       durability
	ops        []string
	audited    image          // If set, the files after the last operation.
	lastRecord extent         // Where the last record was written to a log.
	logClosers []func() error // A fault may have kept the head from closing its logs.
}

// logged is a committed sample, and where it is in the WAL.
type logged struct {
	sample *expected
	at     extent
}

type openView struct {
	*head.View
	want samples
}

func newHistory(t *testing.T, seed uint64) *history {
	h := &history{rng: rand.New(rand.NewPCG(seed, 0)), dir: t.TempDir()}
	h.model = model{t: t, want: map[point]*expected{}}
	h.disk = durability{t: t, root: h.dir, synced: image{}, entries: map[string]bool{}}
	// A history starts either at negative timestamps, just before 0, or at a realistic time.
	h.now = pick[int64](h.rng, -5*chunkRange, 1_800_000_003_000)
	return h
}

// runRandom runs a history with one fault of any kind, and then the given number of crashes and failures.
func (h *history) runRandom(furtherFaults int) {
	h.overlapping = oneIn(h.rng, 2)
	h.open()
	h.randomSteps(h.rng.IntN(18))
	if oneIn(h.rng, 3) {
		h.damage()
	} else {
		h.faults = append(h.faults, randomFault(h.rng, crash, crash, powerCut, powerCut, failure, fullDisk))
	}
	for range furtherFaults {
		h.faults = append(h.faults, randomFault(h.rng, crash, failure, fullDisk))
	}
	h.open()
	for steps := 0; len(h.faults) > 0; steps++ {
		require.Less(h.t, steps, 1000, "%v never strikes", h.faults[0])
		h.randomSteps(1)
	}
	h.randomSteps(2 + h.rng.IntN(8))
	h.finish()
}

// finish checks that the head works again, and keeps its samples through another restart.
func (h *history) finish() {
	h.fullSteps = 0
	h.repair()
	h.step(h.scrape)
	h.check()
	h.step(pick(h.rng, h.kill, h.restart))
	h.stop()
}

func (h *history) randomSteps(n int) {
	for range n {
		h.step(pick(h.rng,
			h.scrape, h.scrape, h.scrape, h.scrape, h.scrape, h.backfill, h.backfill, h.resend, h.resend,
			h.unusualRequest, h.checkpoint, h.checkpoint, h.cutOld, pick(h.rng, h.cutOld, h.cutAll), h.deleteBlock,
			h.openView, h.check, pick(h.rng, h.kill, h.restart)))
		if h.fullSteps == 0 && oneIn(h.rng, 3) {
			h.step(h.repair)
		}
	}
}

func (h *history) step(do func()) {
	pending := len(h.faults)
	do()
	survivedFault := len(h.faults) < pending && h.crashed == nil
	if survivedFault && oneIn(h.rng, 2) { // The next checkpoint would hide what the failure has done to the files.
		h.kill()
	}
	h.fullSteps = max(0, h.fullSteps-1)
	if h.crashed != nil {
		h.restart()
	}
	h.saveInventory()
}

func (h *history) saveInventory() {
	if h.head != nil && h.crashed == nil {
		h.inventory = h.head.Inventory()
	}
}

// succeeded fails the test if no fault explains an error.
func (h *history) succeeded(err error) bool {
	switch {
	case errors.Is(err, errInjected):
		require.True(h.t, h.failures > 0 || h.crashed != nil, "an error has outlasted the repair: %v", err)
	case err != nil && h.chunksDamaged:
		require.ErrorContains(h.t, err, "is corrupt at offset")
	default:
		require.NoError(h.t, err)
	}
	return err == nil
}

// repair checks that one checkpoint undoes all failures, unless it meets another.
func (h *history) repair() {
	if h.failures == 0 && !h.head.Stats().NeedsRepair {
		return
	}
	failures := h.failures
	ok := h.maintain(func() error { return h.head.Checkpoint(h.t.Context(), math.MinInt64) })
	if h.failures == failures {
		require.True(h.t, ok, "the repair has failed")
		require.NoError(h.t, h.head.Err())
		h.failures = 0
	}
}

// open starts the head unless it is running, and checks it.
func (h *history) open() {
	for h.head == nil {
		opts := testOptions()
		opts.HostCrashed = h.hostCrashed
		opts.Expected = h.inventory
		opts.Intercept = h.intercept
		opts.OnDamage = func(d head.Damage) error {
			if h.crashed != nil {
				return errInjected
			}
			h.report(d)
			return nil
		}
		var err error
		h.head, err = head.Open(h.t.Context(), h.dir, opts)
		if err != nil {
			require.ErrorIs(h.t, err, errInjected, "a damaged page must not keep the head from opening")
		}
		if !h.succeeded(err) || h.crashed != nil {
			h.fullSteps = 0
			h.stop()
		}
	}
	h.hostCrashed = false
	h.saveInventory()
	h.check()
}

func (h *history) stop() {
	if h.head != nil {
		h.checkViews()
		if h.succeeded(h.head.Close()) {
			h.saveInventory()
		}
		h.head = nil
	}
	h.unsynced = nil
	for _, closeLog := range h.logClosers {
		_ = closeLog()
	}
	h.logClosers = nil
	if h.crashed != nil {
		h.crashed.restore(h.t, h.dir)
		h.crashed = nil
	}
}

func (h *history) restart() {
	h.stop()
	h.open()
}

// kill crashes an idle head, which does not count as a fault.
// It only takes an image of the files. step then restarts the head, and stop restores the image to undo the clean
// shutdown.
func (h *history) kill() { h.crashed = readImage(h.t, h.dir) }

// randomName draws from few enough names that series, label sets and metrics return after a cut has removed them.
func (h *history) randomName() seriesName {
	metric := pick(h.rng, "power", "power", "temp", "temp", "clock", "histogram", "float_histogram", "mixed")
	return named("Host", pick(h.rng, "a", "b"), "__name__", metric, "pod", strconv.Itoa(h.rng.IntN(3)))
}

func (h *history) scrape() {
	h.now += 100 * h.rng.Int64N(7)
	var points []point
	for range 1 + h.rng.IntN(16) {
		points = append(points, point{h.randomName(), h.now})
	}
	h.request(points...)
}

func (h *history) backfill() {
	name := h.randomName()
	start := h.now - 100*h.rng.Int64N(25)
	var points []point
	for i := range 1 + h.rng.Int64N(12) {
		points = append(points, point{name, start + 100*i})
	}
	h.request(points...)
}

func (h *history) resend() {
	recent := h.sent[max(0, len(h.sent)-pick(h.rng, 10, 1000)):]
	var points []point
	for range min(len(recent), 10) {
		points = append(points, pick(h.rng, recent...))
	}
	h.request(points...)
}

func (h *history) unusualRequest() {
	var points []point
	switch h.rng.IntN(10) {
	case 0: // The samples exceed a page of the WAL.
		for i := range int64(3600) {
			// 24 series have 150 samples each, 3 ms apart and newest first.
			points = append(points, point{named("__name__", fmt.Sprint("bulk", i/150)), h.now - i%150*3})
		}
	case 1: // The labels exceed a page of the WAL, and a frame of the checkpoint.
		var long []byte
		for len(long) < 70<<10 {
			long = strconv.AppendUint(long, h.rng.Uint64(), 36)
		}
		points = append(points, point{named("__name__", "power", "pod", string(long)), h.now})
	case 2, 3: // The sender's clock is ahead.
		points = append(points, point{h.randomName(), h.now + 3*chunkRange})
	default: // The samples fill several pages of a chunk file.
		for i := range int64(200) {
			points = append(points, point{named("__name__", "temp", "pod", fmt.Sprint(i%20)), h.now - i})
		}
	}
	h.request(points...)
}

func (h *history) request(points ...point) {
	if h.crashed != nil {
		return
	}
	h.sent = append(h.sent, points[:min(len(points), 20)]...)
	var app head.Appender
	app.Begin(h.t.Context(), h.head)
	var accepted []*expected
	for _, p := range points {
		// The seed decides the value. For a known point, its old seed gives a resend, and a new one most likely a conflict.
		seed := h.rng.Uint64()
		if e := h.want[p]; e != nil && !oneIn(h.rng, 3) {
			seed = e.seed
		}
		outcome, err := app.Append(app.GetOrCreate(series.LabelBytes(p.name)), new(p.sample(seed)))
		if conflict, ok := errors.AsType[*head.ConflictError](err); ok {
			h.conflicted(p, seed, conflict.Stored)
		} else if h.succeeded(err) {
			accepted = append(accepted, h.appended(p, seed, outcome))
		}
	}
	if !h.succeeded(app.Commit()) {
		require.True(h.t, h.head.Stats().NeedsRepair)
		return
	}
	for _, e := range accepted {
		h.unsynced = append(h.unsynced, logged{e, h.lastRecord})
	}
	// Some requests have yet to sync when later steps run, as if they were other goroutines.
	if stalls := h.overlapping && oneIn(h.rng, 3); !stalls && !h.inSync {
		h.sync()
	}
}

// sync acknowledges the committed samples. From then on, no crash or power cut may lose them.
func (h *history) sync() {
	if !h.succeeded(h.head.Sync()) {
		require.True(h.t, h.head.Stats().NeedsRepair)
		return
	}
	h.commits++
	for _, l := range h.unsynced {
		if l.sample.commit == 0 {
			l.sample.commit = h.commits
			l.sample.record = l.at
		}
	}
	h.unsynced = nil
}

// maintain runs a checkpoint or a cut, often with other calls in the middle of it, and reports whether it succeeded.
func (h *history) maintain(do func() error) bool {
	if !oneIn(h.rng, 3) {
		h.meanwhile = h.interfere
	}
	err := do()
	h.meanwhile = nil
	return h.succeeded(err)
}

// interfere is a history.meanwhile. It starts a checkpoint only while a cut writes or opens a block, when the cut does
// not hold the lock for checkpoints. Otherwise this single goroutine could deadlock.
func (h *history) interfere(op string) {
	betweenCheckpoints := op == "write block" || op == "open block"
	if betweenCheckpoints && oneIn(h.rng, 4) {
		h.backfill()
		h.checkpoint()
	}
	if oneIn(h.rng, 12) {
		pick(h.rng, h.scrape, h.backfill, h.resend, h.openView)()
	}
}

func (h *history) checkpoint() {
	closeBefore := pick(h.rng, math.MinInt64, head.AlignDown(h.now, chunkRange), math.MaxInt64)
	h.maintain(func() error { return h.head.Checkpoint(h.t.Context(), closeBefore) })
}

func (h *history) cutAll() { h.cut(math.MaxInt64) }

func (h *history) cutOld() { h.cut(head.AlignDown(h.now-h.rng.Int64N(chunkRange), chunkRange)) }

func (h *history) cut(before int64) {
	opts := cutBefore(before)
	opts.KeepSince = pick(h.rng, math.MinInt64, before, math.MaxInt64)
	sent := len(h.sent)
	if !h.maintain(func() error { return h.head.Cut(h.t.Context(), opts) }) {
		h.cutInterrupted = true
		return
	}
	if len(h.sent) == sent { // Samples that arrive during the cut may stay.
		require.GreaterOrEqual(h.t, h.head.Stats().Times.Min, before, "the cut has left samples behind")
	}
}

func (h *history) deleteBlock() {
	blocks := h.head.Blocks()
	if len(blocks) == 0 {
		return
	}
	h.checkViews()
	slices.SortFunc(blocks, func(a, b *tsdb.Block) int { // Their IDs are random.
		return cmp.Or(cmp.Compare(a.MinTime(), b.MinTime()), cmp.Compare(a.Size(), b.Size()))
	})
	block := pick(h.rng, blocks...)
	held := samples{}
	require.NoError(h.t, held.addBlock(block))
	// An interrupted cut can leave a second copy of the block's samples in the head or in another block; see Head.Cut.
	mustBeGone := h.succeeded(h.head.DeleteBlock(block)) && !h.cutInterrupted
	for p := range held {
		require.NotNil(h.t, h.want[p], "a block has %v", p)
		h.want[p].deleted = true
		if mustBeGone {
			delete(h.want, p)
		}
	}
}

func (h *history) openView() {
	from := h.now - h.rng.Int64N(3*chunkRange)
	times := pick(h.rng, head.AllTime(), head.Range{Min: from, Max: from + h.rng.Int64N(2*chunkRange)})
	h.views = append(h.views, openView{h.head.View(times), h.certain(times)})
}

// checkViews checks that the open views still have what was committed before them, and closes them.
func (h *history) checkViews() {
	for _, v := range h.views {
		got, err := readAndClose(v.View)
		// A view can outlive the second copy of a deleted sample, and then see its replacement too.
		if errors.Is(err, errTwoValues) && h.cutInterrupted {
			continue
		}
		if h.succeeded(err) {
			require.NoError(h.t, got.include(v.want))
		}
	}
	h.views = nil
}

func (h *history) check() {
	got, err := readAndClose(h.head.View(head.AllTime()))
	if !h.succeeded(err) {
		require.True(h.t, h.head.Stats().NeedsRepair)
		if !h.succeeded(h.head.Checkpoint(h.t.Context(), math.MinInt64)) {
			return
		}
		got, err = readAndClose(h.head.View(head.AllTime()))
		require.NoError(h.t, err, "a checkpoint has not repaired the chunk file")
	}
	h.compare(got)
	h.checkChecksums()
}

// checkChecksums requires each known checksum to cover exactly the samples that the head has. A history that starts
// before 0 crosses the end of an hour.
func (h *history) checkChecksums() {
	const hour = 3_600_000
	current := head.AlignDown(h.now, hour)
	for _, start := range []int64{current - hour, current} {
		times := head.Range{Min: start, Max: start + hour - 1}
		v := h.head.View(times)
		for s := range h.head.AllSeries() {
			got, known := s.Checksum(times)
			if !known {
				continue
			}
			chunks, err := v.AppendChunks(nil, s, start, math.MaxInt64)
			if err != nil { // A damaged file fails the read too, so its checksum vouches for nothing.
				continue
			}
			want := head.ChecksumOf(replicas.Merge(chunks, times.Min, times.Max).Iterator(nil))
			require.Equal(h.t, want, got, "checksum of %v", point{nameOfSeries(s), start})
		}
		v.Close()
	}
}
