package compactor

import (
	"context"
	"encoding/json"
	"fmt"
	"hash/fnv"
	"io"
	"math/rand/v2"
	"os"
	"path"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/tsdbutil"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build/buildtest"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/blocks/rangecache"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/scan/scantest"
	"github.com/varvedb/varve/blocks/store"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

// chaosBucket injects faults into one compactor pass: failed requests, dropped responses, spurious not-found errors, a
// crash, and concurrent activity.
type chaosBucket struct {
	objstore.Bucket
	seed      uint64
	failReads bool

	mu         sync.Mutex // Guards the fields below.
	calls      map[string]uint64
	writes     int
	crashAfter int            // Number of uploads and deletions after which all requests fail.
	onWrite    map[int]func() // Called before the nth upload or deletion.
}

// roll returns a pseudo-random number in [0, sides). It depends only on the seed, the name and the number of earlier
// calls for that name, so it is independent of goroutine scheduling.
func (b *chaosBucket) roll(name string, sides uint64) uint64 {
	name = path.Base(name) // Directory names may be random.
	b.mu.Lock()
	defer b.mu.Unlock()
	b.calls[name]++
	h := fnv.New64a()
	fmt.Fprint(h, b.seed, name, b.calls[name])
	return rand.New(rand.NewPCG(h.Sum64(), 0)).Uint64N(sides)
}

func (b *chaosBucket) readFault(name string) error {
	b.mu.Lock()
	crashed := b.writes > b.crashAfter
	b.mu.Unlock()
	switch {
	case crashed:
		return errInjected
	case b.failReads && b.roll(name, 50) == 0:
		_, err := b.Bucket.Attributes(context.Background(), "nonexistent") // Yields a genuine not-found error.
		return err
	case b.failReads && b.roll(name, 50) == 0:
		return errInjected
	}
	return nil
}

// mutate runs the write op, possibly injecting an error before or after it.
func (b *chaosBucket) mutate(name string, op func() error) error {
	b.mu.Lock()
	b.writes++
	hook := b.onWrite[b.writes]
	crashed := b.writes > b.crashAfter
	b.mu.Unlock()
	if hook != nil {
		hook()
	}
	if crashed {
		return errInjected
	}
	switch b.roll(name, 40) {
	case 0:
		return errInjected
	case 1:
		if err := op(); err != nil {
			return err
		}
		return errInjected // The operation took effect, but its response was lost.
	}
	return op()
}

func (b *chaosBucket) Upload(
	ctx context.Context, name string, r io.Reader, options ...objstore.ObjectUploadOption,
) error {
	return b.mutate(name, func() error { return b.Bucket.Upload(ctx, name, r, options...) })
}

func (b *chaosBucket) Delete(ctx context.Context, name string) error {
	return b.mutate(name, func() error { return b.Bucket.Delete(ctx, name) })
}

func (b *chaosBucket) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	if err := b.readFault(name); err != nil {
		return nil, err
	}
	return b.Bucket.Get(ctx, name)
}

func (b *chaosBucket) Attributes(ctx context.Context, name string) (objstore.ObjectAttributes, error) {
	if err := b.readFault(name); err != nil {
		return objstore.ObjectAttributes{}, err
	}
	return b.Bucket.Attributes(ctx, name)
}

// simStart is fixed for reproducibility and is later than any modification time in the bucket.
var simStart = time.Date(2100, 1, 1, 0, 0, 0, 0, time.UTC)

// simulation runs compactors against a faulty bucket and checks query results against a model.
type simulation struct {
	*testEnv
	rng       *rand.Rand
	ids       *rand.ChaCha8
	now       time.Time
	reader    *store.Store
	corrupted bool     // A block file has been deleted.
	events    []string // Logged on failure.
}

func newSimulation(t *testing.T, seed uint64) *simulation {
	sim := &simulation{
		testEnv: &testEnv{t: t, bucket: newMemBucket(), want: map[string]string{}},
		rng:     rand.New(rand.NewPCG(seed, 1)), ids: rand.NewChaCha8([32]byte{byte(seed)}),
		now: simStart.Add(72 * time.Hour),
	}
	cache, err := rangecache.New(rangecache.Config{}, sim.bucket, nil, nil)
	require.NoError(t, err)
	sim.reader, err = store.Open(store.DefaultConfig(), store.Options{
		Catalog: catalog.New(sim.bucket), Objects: cache, Now: func() time.Time { return sim.now },
	})
	require.NoError(t, err)
	t.Cleanup(func() {
		require.NoError(t, sim.reader.Close())
		require.NoError(t, cache.Close())
	})
	return sim
}

func (sim *simulation) logf(format string, args ...any) {
	sim.events = append(sim.events, sim.now.UTC().Format("01-02 15:04 ")+fmt.Sprintf(format, args...))
}

// writeTSDBBlock creates a TSDB block, adds its samples to the model and returns its directory.
func (sim *simulation) writeTSDBBlock(from time.Time, length time.Duration, backfill bool) string {
	offset := time.Duration(0)
	if backfill {
		// Add new timestamps, so that losing this block would show. At under 17 minutes, they stay in its range.
		offset = time.Duration(1+sim.rng.IntN(1e6)) * time.Millisecond
	}
	dir := blocktest.Write(sim.t, func(app storage.AppenderV2) {
		add := func(ls labels.Labels, k int, isHistogram bool) {
			ts := from.Add(length*time.Duration(k)/3 + offset).UnixMilli()
			// The value depends only on the time, so overlapping blocks agree on it.
			v := float64(ts / 1000)
			text := fmt.Sprint(v)
			var hist *histogram.Histogram
			if isHistogram {
				v = 0
				hist = tsdbutil.GenerateTestHistogram(ts / 1000 % 50)
				text = fmt.Sprint(hist.Count)
			}
			_, err := app.Append(0, ls, 0, ts, v, hist, nil, storage.AppendV2Options{})
			require.NoError(sim.t, err)
			sim.want[sampleKey(ls, ts)] = text
		}
		for k := range 3 {
			add(labels.FromStrings("__name__", "x", "node", fmt.Sprint("n", sim.rng.IntN(3))), k, false)
			add(labels.FromStrings("__name__", "mixed"), k, (from.Hour()+k)%4 == 0)
			if !backfill {
				add(labels.FromStrings("__name__", "ha", "replica", "a"), k, false)
				add(labels.FromStrings("__name__", "ha", "replica", "b"), k, false)
			}
		}
	})
	// Replace the block's random ULID with one from the simulation's clock and seed.
	name := filepath.Join(dir, bucket.MetaFile)
	data, err := os.ReadFile(name)
	require.NoError(sim.t, err)
	var meta tsdb.BlockMeta
	require.NoError(sim.t, json.Unmarshal(data, &meta))
	meta.ULID = ulid.MustNew(ulid.Timestamp(sim.now), sim.ids)
	meta.Compaction.Sources = []ulid.ULID{meta.ULID}
	data, err = json.Marshal(meta)
	require.NoError(sim.t, err)
	require.NoError(sim.t, os.WriteFile(name, data, 0o666))
	sim.logf("created block %s covering %s from %s", meta.ULID, length, from.UTC().Format("01-02 15:04"))
	return dir
}

// sampleKey omits the replica label, so that a sample has the same key before and after deduplication.
func sampleKey(ls labels.Labels, ts int64) string {
	return fmt.Sprint(labels.NewBuilder(ls).Del("replica").Labels(), ts)
}

// upload uploads a block for a random time range in the two days after simStart.
func (sim *simulation) upload(backfill bool) {
	from := simStart.Add(time.Duration(sim.rng.IntN(24)) * 2 * time.Hour)
	length := 2 * time.Hour
	if sim.rng.IntN(20) == 0 { // An ingester with a different block duration.
		from = simStart.Add(21 * time.Hour)
		length = 6 * time.Hour
	}
	buildtest.Upload(sim.t, sim.bucket, tenant, sim.writeTSDBBlock(from, length, backfill), "replica")
}

// runPass runs one pass of c with random faults. If other is not nil, it may run a pass in the middle.
func (sim *simulation) runPass(c, other *Compactor) {
	skew := time.Duration(sim.rng.IntN(3)-1) * time.Hour
	c.opts.Now = func() time.Time { return sim.now.Add(skew) }
	bkt := &chaosBucket{
		Bucket: sim.bucket.Bucket, seed: sim.rng.Uint64(), failReads: sim.rng.IntN(2) == 0,
		calls: map[string]uint64{}, crashAfter: 1e6, onWrite: map[int]func(){},
	}
	if sim.rng.IntN(3) == 0 {
		bkt.crashAfter = sim.rng.IntN(12)
	}
	if sim.rng.IntN(4) == 0 {
		bkt.onWrite[1+sim.rng.IntN(12)] = func() { sim.upload(true) }
	}
	if other != nil && sim.rng.IntN(4) == 0 {
		bkt.onWrite[1+sim.rng.IntN(12)] = func() { sim.runPass(other, nil) }
	}
	sim.logf("compactor %p: pass started, clock skew %s, crash after %d writes", c, skew, bkt.crashAfter)
	c.setBucket(bkt)
	c.RunOnce(sim.t.Context())
	sim.logf("compactor %p: pass finished after %d writes", c, bkt.writes)
}

// corruptBlock deletes a file of a random block that other blocks fully cover.
func (sim *simulation) corruptBlock() {
	l, err := catalogtest.Load(sim.t.Context(), sim.bucket, tenant)
	require.NoError(sim.t, err)
	intact := slices.DeleteFunc(sorted(l.All()), func(m *block.Manifest) bool {
		return m.Resolution > 0 || catalog.Fetch(sim.t.Context(), sim.bucket, tenant, "", m) != nil
	})
	// A disposable block is a temporary copy that speeds up queries until its day is compacted. It covers no other
	// block.
	received := slices.DeleteFunc(slices.Clone(intact), func(m *block.Manifest) bool { return m.Disposable })
	for _, i := range sim.rng.Perm(len(intact)) {
		victim := intact[i]
		opts := catalog.PeriodOptions{IsCorrupt: func(m *block.Manifest) bool { return m == victim }}
		// A corrupt block is Unreadable only if no others have its data. Losing it would be a real loss.
		if len(catalog.Listing{Raw: received}.Periods(opts).Of(victim).Unreadable) > 0 {
			continue
		}
		object := victim.Objects(tenant)[0]
		// Deleting a file that two blocks share would corrupt both.
		if slices.ContainsFunc(intact, func(m *block.Manifest) bool {
			return m != victim && slices.Contains(m.Objects(tenant), object)
		}) {
			continue
		}
		sim.logf("deleted %s of block %s", object, victim.Name())
		sim.corrupted = true
		require.NoError(sim.t, sim.bucket.Delete(sim.t.Context(), object))
		return
	}
}

// verify checks the bucket store as a whole, and each fully compacted block on its own, against the model.
func (sim *simulation) verify() {
	sim.t.Helper()
	require.NoError(sim.t, sim.reader.Sync(sim.t.Context(), tenant))
	for tries := 0; ; tries++ {
		view, err := sim.reader.View(sim.t.Context(), tenant, minTime, maxTime)
		require.NoError(sim.t, err)
		err = sim.compare(view.Raw(minTime, maxTime), minTime, maxTime, "all")
		if err == nil {
			break
		}
		if !sim.corrupted || tries > 5 { // Each failure makes the store skip one corrupt block, so retry.
			sim.fail("%v", err)
		}
	}
	for _, replica := range [][]string{nil, {"replica"}} {
		view, err := sim.reader.View(sim.t.Context(), tenant, minTime, maxTime)
		require.NoError(sim.t, err)
		for _, m := range catalogtest.Current(view.Periods(replica), 0) {
			if err := sim.compare([]*block.Manifest{m}, m.From, m.To-1, m.Name()); err != nil && !sim.corrupted {
				sim.fail("%v", err)
			}
		}
	}
}

func (sim *simulation) fail(format string, args ...any) {
	sim.t.Helper()
	for _, line := range sim.events {
		sim.t.Log(line)
	}
	sim.t.Fatalf(format, args...)
}

// compare fails the test unless blocks have exactly the expected samples in [mint, maxt]. It returns read errors.
func (sim *simulation) compare(blocks []*block.Manifest, mint, maxt int64, desc string) error {
	sim.t.Helper()
	src := scan.Blocks{Reader: sim.reader.Reader(), Ranges: scan.FullRanges(blocks)}
	set, err := scantest.Select(sim.t.Context(), src, scantest.Request(tenant, mint, maxt))
	if err != nil {
		return err
	}
	got := map[string]string{}
	for _, s := range set {
		it := s.Iterator(nil)
		prev := int64(0)
		for typ := it.Next(); typ != chunkenc.ValNone; typ = it.Next() {
			require.Greater(sim.t, it.AtT(), prev)
			prev = it.AtT()
			text := ""
			if typ == chunkenc.ValFloat {
				_, v := it.At()
				text = fmt.Sprint(v)
			} else {
				_, h := it.AtFloatHistogram(nil)
				text = fmt.Sprint(h.Count)
			}
			got[sampleKey(s.Labels(), it.AtT())] = text
		}
		if it.Err() != nil {
			return it.Err()
		}
	}
	n := 0
	for key, text := range sim.want {
		var ts int64
		_, err := fmt.Sscan(key[len(key)-13:], &ts) // Keys end in a 13-digit timestamp.
		require.NoError(sim.t, err)
		if ts < mint || ts > maxt {
			continue
		}
		n++
		if got[key] != text {
			sim.fail("%s: sample %s: got %q, want %q", desc, key, got[key], text)
		}
	}
	require.Len(sim.t, got, n)
	return nil
}

func TestNoDataLossUnderFaults(t *testing.T) {
	steps := []time.Duration{time.Minute, 5 * time.Minute, time.Hour, 3 * time.Hour, 30 * time.Hour}
	seeds := uint64(5)
	passes := 30
	if testing.Short() {
		seeds = 2
		passes = 10
	}
	for seed := range seeds {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			sim := newSimulation(t, seed)
			for range 12 {
				sim.upload(false)
			}
			compactors := [2]*Compactor{}
			for range passes {
				for i := range compactors {
					if compactors[i] == nil || sim.rng.IntN(10) == 0 {
						compactors[i] = sim.startCompactor()
					}
				}
				i := sim.rng.IntN(2)
				sim.runPass(compactors[i], compactors[1-i])
				sim.verify()
				sim.now = sim.now.Add(steps[sim.rng.IntN(len(steps))])
				if sim.rng.IntN(30) == 0 {
					sim.now = sim.now.Add(30 * 24 * time.Hour)
				}
				if sim.rng.IntN(5) == 0 {
					sim.upload(true)
				}
				if seed%2 == 1 && sim.rng.IntN(10) == 0 {
					sim.corruptBlock()
				}
				sim.verify()
			}
		})
	}
}

// TestNoDataLossOnOpenDay injects faults while the second day has disposable copies, and then lets that day end.
func TestNoDataLossOnOpenDay(t *testing.T) {
	seeds := uint64(10)
	if testing.Short() {
		seeds = 1
	}
	for seed := range seeds {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			sim := newSimulation(t, seed)
			sim.now = simStart.Add(46 * time.Hour)
			for range 10 {
				sim.upload(false)
			}
			compactors := [2]*Compactor{sim.startCompactor(), sim.startCompactor()}
			for _, c := range compactors {
				// planCopies skips small ranges, but any range with several shards counts as large.
				c.cfg.MinShards = 2
			}
			copies := 0
			for pass := range 10 {
				sim.now = sim.now.Add(time.Hour)
				c := compactors[pass%2]
				sim.runPass(c, compactors[1-pass%2])
				if pass == 4 { // Faults may have prevented all copies so far.
					c.setBucket(sim.bucket.Bucket)
					c.RunOnce(t.Context())
				}
				sim.verify()
				l, err := catalogtest.Load(t.Context(), sim.bucket, tenant)
				require.NoError(t, err)
				copies += len(l.Disposable)
				if sim.rng.IntN(3) == 0 {
					sim.corruptBlock()
				}
				sim.verify()
			}
			require.Positive(t, copies)
		})
	}
}

func (sim *simulation) startCompactor() *Compactor {
	c := sim.newCompactor(sim.now)
	c.opts.ReplicaLabels = func(string) []string { return []string{"replica"} }
	c.cfg.MinShards = 1 << sim.rng.IntN(3)
	sim.logf("compactor %p: restarted", c)
	return c
}
