package distributor

import (
	"fmt"
	"hash/maphash"
	"slices"
	"testing"
	"unsafe"

	"pgregory.net/rapid"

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
		if e == nil {
			h := c.hash(k)
			if e = c.find(h, k); e == nil {
				e = c.insert(h, k, nil)
				hits--
			}
			link(last, e)
		}
		hits++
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

func TestCacheKeepsActiveSeriesUnderChurn(t *testing.T) {
	capacities := []int{1000, minShardedEntries}
	if testing.Short() {
		capacities = capacities[:1]
	}
	for _, capacity := range capacities {
		c := newLabelCache(capacity, 1<<40, seededHash())
		steady := makeKeys("steady", 0, capacity/4)
		c.lookupAll(steady)
		for round := range 40 { // Churn through ten times the capacity.
			c.lookupAll(makeKeys("churn", round*capacity/4, (round+1)*capacity/4))
			if hits := c.lookupAll(steady); round > 0 && hits != len(steady) {
				t.Fatalf("round %d: got %d hits for steady series, want %d", round, hits, len(steady))
			}
		}
		if n, _ := c.size(); n > capacity {
			t.Errorf("got %d entries, want at most %d", n, capacity)
		}
	}
}

func TestCacheEntryFitsCacheLine(t *testing.T) {
	if n := unsafe.Sizeof(cacheEntry{}); n != 64 {
		t.Errorf("got entry size %d, want 64", n)
	}
}

func TestCacheByteLimit(t *testing.T) {
	const limit = 1 << 20
	c := newLabelCache(1_000_000, limit, seededHash())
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
	flood, other := d.tenants.get("a", testNow).cache, d.tenants.get("b", testNow).cache
	flood.lookupAll(makeKeys("k", 0, 20_000))
	other.lookupAll(makeKeys("k", 0, 500))
	flood.lookupAll(makeKeys("k", 20_000, 40_000))
	if n, _ := other.size(); n != 500 || d.cacheBytes.Used() > limit {
		t.Errorf("got %d entries and %d bytes in all, want 500 and at most %d", n, d.cacheBytes.Used(), limit)
	}
}

// actualBytes recomputes the size of the cache's entries and fragments.
func (c *labelCache) actualBytes() int64 {
	total := int64(0)
	for i := range c.shards {
		for _, e := range c.shards[i].slots {
			if e != nil {
				total += e.size()
			}
		}
	}
	for _, p := range c.fragments.fragments {
		total += p.size()
	}
	return total
}

func TestCacheEviction(t *testing.T) {
	c := newLabelCache(2, 1<<20, func([]byte) uint64 { return 1 })
	a, b, d := rawLabels("__name__", "a"), rawLabels("__name__", "b"), rawLabels("__name__", "d")
	ea := c.insert(1, a, nil)
	eb := c.insert(1, b, nil)
	link(ea, eb)
	ed := c.insert(1, d, nil) // Evicts a or b.
	evicted, kept := ea, eb
	if eb.evicted() {
		evicted, kept = eb, ea
	}
	if !evicted.evicted() || kept.evicted() {
		t.Errorf("a evicted: %v, b evicted: %v, want exactly one", ea.evicted(), eb.evicted())
	}
	if c.find(1, evicted.appendRaw(nil)) != nil || c.find(1, kept.appendRaw(nil)) != kept || c.find(1, d) != ed {
		t.Error("lookups do not match the entries that should remain")
	}
	if predictedEntry(ea, b) != nil && eb.evicted() {
		t.Error("evicted entry was predicted")
	}
	if evicted.next.Load() != nil {
		t.Error("evicted entry still links to its successor")
	}
}

// Lookups must agree with a map of all inserted entries, however often the hash function collides.
func TestCacheMatchesModel(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		bits := rapid.SampledFrom([]uint64{0, 1, 7, ^uint64(0)}).Draw(t, "bits")
		hash := seededHash()
		capacity := rapid.IntRange(1, 20).Draw(t, "max")
		maxBytes := int64(rapid.IntRange(300, 20_000).Draw(t, "bytes"))
		c := newLabelCache(capacity, maxBytes, func(b []byte) uint64 { return hash(b) & bits })
		model := map[string]*cacheEntry{}
		var last *cacheEntry
		for range rapid.IntRange(1, 200).Draw(t, "steps") {
			// Use few values, so that fragments are shared, and vary the position of the metric name.
			a, b := rapid.IntRange(0, 3).Draw(t, "a"), rapid.IntRange(0, 1).Draw(t, "b")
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
			n, bytes := c.size()
			if n > capacity || bytes > c.budget.max || bytes != c.actualBytes() {
				t.Fatalf("got %d entries and %d bytes (actually %d), want at most %d and %d",
					n, bytes, c.actualBytes(), capacity, c.budget.max)
			}
			for _, e := range c.shards[0].slots {
				if e != nil && c.shards[0].find(e.hash, e.appendRaw(nil)) != e {
					t.Fatalf("%s is not reachable from its home slot", e)
				}
			}
		}
		c.close()
		if n, bytes := c.size(); n != 0 || bytes != 0 || len(c.fragments.fragments) != 0 {
			t.Fatalf("closed cache has %d entries, %d bytes, %d fragments", n, bytes, len(c.fragments.fragments))
		}
	})
}

func TestCacheRefIsAtomic(t *testing.T) {
	c := newLabelCache(10, 1<<20, seededHash())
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
	c := newLabelCache(1<<20, 1<<30, seededHash())
	keys := makeKeys("DCGM_FI_DEV_GPU_UTIL", 0, 100_000)
	c.lookupAll(keys)
	b.ReportAllocs()
	i := 0
	for b.Loop() {
		k := keys[i%len(keys)]
		if c.find(c.hash(k), k) == nil {
			b.Fatal("unexpected cache miss")
		}
		i += 7919
	}
}

// BenchmarkCachePredicted measures the common case: a hit by prediction.
func BenchmarkCachePredicted(b *testing.B) {
	c := newLabelCache(1<<20, 1<<30, seededHash())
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
		if i++; i == len(keys) {
			last, i = nil, 0
		}
	}
}

// BenchmarkCacheInsert measures inserting a new series, including eviction.
func BenchmarkCacheInsert(b *testing.B) {
	c := newLabelCache(1<<16, 1<<30, seededHash())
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
