package distributor

import (
	"fmt"
	"hash/maphash"
	"slices"
	"testing"
	"unsafe"

	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"

	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/series"
)

func seededHash() func([]byte) uint64 {
	seed := maphash.MakeSeed()
	return func(b []byte) uint64 { return maphash.Bytes(seed, b) }
}

// predictedEntry returns the entry that followed prev last time if its labels are raw, and otherwise nil.
func predictedEntry(prev *cacheEntry, raw []byte) *cacheEntry {
	if e := predict(prev); e != nil && e.matches(raw) && !e.evicted() {
		e.touch()
		return e
	}
	return nil
}

// lookupAll looks up or inserts keys as a request does, and returns the number of hits.
func (c *labelCache) lookupAll(keys []series.LabelBytes) (hits int) {
	var last *cacheEntry
	for _, k := range keys {
		e := predictedEntry(last, k)
		hit := true
		if e == nil {
			h := c.hash(k)
			e = c.find(h, k)
			if e == nil {
				e = c.insert(h, k, nil)
				hit = false
			}
			link(last, e)
		}
		if hit {
			hits++
		}
		last = e
	}
	return hits
}

func makeKeys(prefix string, from, to int) []series.LabelBytes {
	var out []series.LabelBytes
	for i := from; i < to; i++ {
		out = append(out, rawLabels("__name__", prefix, "i", fmt.Sprint(i)))
	}
	return out
}

func newTestCache(maxBytes int64, hash func([]byte) uint64) *labelCache {
	account := new(fair.Quota).Open(fair.Client{})
	return newLabelCache(cacheBudget{Account: account, max: maxBytes}, hash)
}

// Senders cycle through their series. If a full cache evicted its oldest entry for each new one, it would have no hits
// at all once the series no longer fit.
func TestFullCacheMissesOnlyTheExcess(t *testing.T) {
	// A series takes about 190 bytes (entryOverhead, fragmentOverhead and its label), so about 900 fit.
	c := newTestCache(170_000, seededHash())
	keys := makeKeys("m", 0, 1000)
	c.lookupAll(keys)
	cached, _ := c.size()
	require.Less(t, cached, len(keys))
	require.Greater(t, cached, len(keys)/2)
	for range 3 {
		c.sweep()
		require.Equal(t, cached, c.lookupAll(keys))
	}
}

func TestSweepMakesRoomForNewSeries(t *testing.T) {
	c := newTestCache(170_000, seededHash())
	steady := makeKeys("steady", 0, 100)
	c.lookupAll(steady)
	// A series is evicted by the second sweep after its last use. The cache thus holds at most three rounds and the
	// steady series, 400 of the 900 or so that fit.
	for round := range 40 { // Churn through several times the capacity.
		churned := makeKeys("churn", 100*(round+1), 100*(round+2))
		c.lookupAll(churned)
		c.sweep()
		require.Equal(t, len(steady), c.lookupAll(steady))
		require.Equal(t, len(churned), c.lookupAll(churned))
	}
}

func TestCacheEntryFitsCacheLine(t *testing.T) {
	if n := unsafe.Sizeof(cacheEntry{}); n != 64 {
		t.Errorf("got entry size %d, want 64", n)
	}
	if n := unsafe.Sizeof(fragment{}); n != 64 {
		t.Errorf("got fragment size %d, want 64", n)
	}
}

func TestCacheByteLimit(t *testing.T) {
	const limit = 1 << 20
	c := newTestCache(limit, seededHash())
	c.lookupAll(makeKeys("k", 0, 20_000))
	n, size := c.size()
	if size > limit || n == 0 {
		t.Errorf("got %d entries of %d bytes, want a non-empty cache of at most %d bytes", n, size, limit)
	}
	if total := c.actualBytes(); total != size {
		t.Errorf("got size %d, want %d", size, total)
	}
	huge := rawLabels("__name__", string(make([]byte, maxCachedLabelBytes)))
	if e := c.insert(1, huge, nil); !e.evicted() || c.find(1, huge) != nil {
		t.Error("oversized label set was cached")
	}
}

func TestFullCacheAdmitsOtherTenants(t *testing.T) {
	const limit = 1 << 20
	d := newTestDistributor(t, nopAppender{}, func(c *Config) { c.CacheBytes = limit })
	flood := d.tenants.get("a", testNow).cache
	other := d.tenants.get("b", testNow).cache
	flood.lookupAll(makeKeys("k", 0, 20_000))
	other.lookupAll(makeKeys("k", 0, 500))
	flood.lookupAll(makeKeys("k", 20_000, 40_000))
	n, _ := other.size()
	require.Equal(t, 500, n)
	// fair.Quota limits the overdraft to a quarter of the limit.
	require.Less(t, d.cacheBytes.Used(), int64(limit*5/4)) // A tenant below its share may overdraw.
}

// actualBytes recomputes the size of the cache's entries and fragments.
func (c *labelCache) actualBytes() int64 {
	total := int64(0)
	for i := range c.stripes {
		for _, e := range c.stripes[i].entries {
			total += e.size()
		}
	}
	for _, p := range c.fragments.all() {
		total += p.size()
	}
	return total
}

func TestCacheEviction(t *testing.T) {
	// All keys have the hash 1, so evicting one must keep the colliding ones reachable.
	c := newTestCache(1<<20, func([]byte) uint64 { return 1 })
	a := rawLabels("__name__", "a")
	b := rawLabels("__name__", "b")
	d := rawLabels("__name__", "d")
	ea := c.insert(1, a, nil)
	eb := c.insert(1, b, nil)
	link(ea, eb)

	// Only a goes unused between two sweeps.
	c.sweep()
	eb.touch()
	ed := c.insert(1, d, nil)
	c.sweep()
	require.True(t, ea.evicted())
	require.Nil(t, ea.next.Load())
	require.Nil(t, c.find(1, a))
	require.Same(t, eb, c.find(1, b))
	require.Same(t, ed, c.find(1, d))

	// Now d goes unused. b still points to it, but must not predict it.
	link(eb, ed)
	c.sweep()
	eb.touch()
	c.sweep()
	require.Nil(t, predictedEntry(eb, d))
}

// Lookups must agree with a map of all inserted entries, however often the hash function collides.
func TestCacheMatchesModel(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		// The mask keeps only some bits of the hash: none, a few low or high ones, or all.
		bits := rapid.SampledFrom([]uint64{0, 1, 7, 7 << 32, ^uint64(0)}).Draw(t, "bits")
		hash := seededHash()
		maxBytes := int64(rapid.IntRange(300, 20_000).Draw(t, "bytes"))
		c := newTestCache(maxBytes, func(b []byte) uint64 { return hash(b) & bits })
		model := map[string]*cacheEntry{}
		var last *cacheEntry
		for range rapid.IntRange(1, 200).Draw(t, "steps") {
			// Use few values, so that fragments are shared, and vary the position of the metric name.
			a := rapid.IntRange(0, 3).Draw(t, "a")
			b := rapid.IntRange(0, 1).Draw(t, "b")
			pairs := []string{"a", fmt.Sprint(a), "b", fmt.Sprint(b)}
			pos := 2 * rapid.IntRange(0, 2).Draw(t, "name position")
			name := fmt.Sprint("m", rapid.IntRange(0, 3).Draw(t, "name"))
			k := rawLabels(slices.Insert(pairs, pos, "__name__", name)...)
			e := predictedEntry(last, k)
			if e == nil {
				e = c.find(c.hash(k), k)
			}
			if e == nil {
				e = c.insert(c.hash(k), k, nil)
				model[string(k)] = e
			}
			if got := e.appendRaw(nil); string(got) != string(k) || model[string(k)] != e {
				t.Fatalf("looked up %q, got %q", k, got)
			}
			link(last, e)
			last = e
			if rapid.IntRange(0, 9).Draw(t, "sweep") == 0 {
				c.sweep()
			}
			n, bytes := c.size()
			if bytes > c.budget.max || bytes != c.actualBytes() {
				t.Fatalf("got %d entries and %d bytes (actually %d), want at most %d bytes",
					n, bytes, c.actualBytes(), c.budget.max)
			}
			// The high 32 bits of a hash select the stripe, so the masks 0, 1 and 7 put all entries in this one.
			for _, e := range c.stripes[0].entries {
				if c.stripes[0].find(e.hash, e.appendRaw(nil)) != e {
					t.Fatalf("%s is not reachable from its home slot", e)
				}
			}
		}
		c.close()
		if n, bytes := c.size(); n != 0 || bytes != 0 || len(c.fragments.all()) != 0 {
			t.Fatalf("closed cache has %d entries, %d bytes, %d fragments", n, bytes, len(c.fragments.all()))
		}
	})
}

// Every reference that is written has ID = 100 * Epoch, so any other pair mixes two writes.
func TestCacheRefIsAtomic(t *testing.T) {
	c := newTestCache(1<<20, seededHash())
	k := rawLabels("__name__", "m")
	e := c.insert(c.hash(k), k, nil)
	done := make(chan struct{})
	go func() {
		defer close(done)
		for i := range uint64(20_000) {
			c.setRef(e, series.Ref{Epoch: i%3 + 1, ID: (i%3 + 1) * 100})
		}
	}()
	for {
		if r := e.ref(); r.Epoch*100 != r.ID && r != (series.Ref{}) {
			t.Fatalf("got torn reference %+v", r)
		}
		select {
		case <-done:
			return
		default:
		}
	}
}

func BenchmarkCacheHashed(b *testing.B) {
	c := newTestCache(1<<30, seededHash())
	keys := makeKeys("DCGM_FI_DEV_GPU_UTIL", 0, 100_000)
	c.lookupAll(keys)
	b.ReportAllocs()
	i := 0
	for b.Loop() {
		k := keys[i%len(keys)]
		if c.find(c.hash(k), k) == nil {
			b.Fatal("unexpected cache miss")
		}
		i += 7919 // A prime stride visits all keys, but not in the order of their allocation.
	}
}

// BenchmarkCachePredicted measures the common case: a hit by prediction.
func BenchmarkCachePredicted(b *testing.B) {
	c := newTestCache(1<<30, seededHash())
	keys := makeKeys("DCGM_FI_DEV_GPU_UTIL", 0, 100_000)
	c.lookupAll(keys)
	c.lookupAll(keys)
	b.ReportAllocs()
	var last *cacheEntry
	i := 0
	for b.Loop() {
		e := predict(last)
		if e == nil || !e.matches(keys[i]) {
			if i != 0 {
				b.Fatal("unexpected cache miss")
			}
			e = c.find(c.hash(keys[i]), keys[i])
		}
		e.touch()
		last = e
		i++
		if i == len(keys) {
			last = nil
			i = 0
		}
	}
}

// BenchmarkCacheInsert measures inserting a new series, and a miss once the cache is full.
func BenchmarkCacheInsert(b *testing.B) {
	c := newTestCache(1<<24, seededHash())
	keys := makeKeys("DCGM_FI_DEV_GPU_UTIL", 0, 200_000)
	b.ReportAllocs()
	i := 0
	for b.Loop() {
		k := keys[i%len(keys)]
		c.insert(c.hash(k), k, nil)
		i++
	}
}

func BenchmarkValidateLabels(b *testing.B) {
	lv := &labelValidator{maxLabels: 256, maxName: 1024, maxValue: 8192}
	labels := rawLabels("Hostname", "gpu-node-0001", "UUID", "GPU-00000001-1f3a-4c5d-9e7b-000000000001",
		"__name__", "DCGM_FI_DEV_GPU_UTIL", "cluster", "eu-1", "device", "nvidia0", "gpu", "0",
		"instance", "10.1.2.3:9400", "job", "dcgm-exporter", "modelName", "NVIDIA H100 80GB HBM3")
	b.ReportAllocs()
	for b.Loop() {
		if _, v, err := lv.validate(labels); v != nil || err != nil {
			b.Fatal(v, err)
		}
	}
}
