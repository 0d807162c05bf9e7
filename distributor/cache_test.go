package distributor

import (
	"fmt"
	"runtime"
	"strings"
	"sync"
	"testing"
	"unsafe"

	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"

	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// lookup finds or inserts e as a request does, and reports whether it was cached before.
func (c *labelCache) lookup(p *cachePosition, e *cacheEntry) (hit bool) {
	if c.predict(p, e) {
		return true
	}
	index := c.find(e)
	hit = index != noRecord
	if !hit {
		index, _ = c.insert(e, e.raw, nil)
	}
	c.follow(p, index)
	return hit
}

// lookupAll looks up keys in order, and returns the number of hits.
func (c *labelCache) lookupAll(keys []series.LabelBytes) (hits int) {
	var p cachePosition
	for _, k := range keys {
		if c.lookup(&p, &cacheEntry{raw: k, hash: c.hasher.Sum(k)}) {
			hits++
		}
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

func newTestCache(maxBytes int64) *labelCache {
	account := new(fair.Quota).Open(fair.Client{})
	return newLabelCache(cacheBudget{Account: account, max: maxBytes}, []string{"cluster"})
}

// Senders cycle through their series. If a full cache evicted its oldest entry for each new one, it would have no hits
// at all once the series no longer fit.
func TestFullCacheMissesOnlyTheExcess(t *testing.T) {
	// A series takes 48 bytes (entryOverhead), so about 800 fit.
	c := newTestCache(40_000)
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
	c := newTestCache(40_000)
	steady := makeKeys("steady", 0, 100)
	c.lookupAll(steady)
	// A series is evicted by the second sweep after its last use. The cache thus holds at most three rounds and the
	// steady series, 400 of the 800 or so that fit.
	for round := range 40 { // Churn through several times the capacity.
		churned := makeKeys("churn", 100*(round+1), 100*(round+2))
		c.lookupAll(churned)
		c.sweep()
		require.Equal(t, len(steady), c.lookupAll(steady))
		require.Equal(t, len(churned), c.lookupAll(churned))
	}
}

func TestRecordSize(t *testing.T) {
	require.EqualValues(t, 40, unsafe.Sizeof(record{}))
}

func TestCacheByteLimit(t *testing.T) {
	const limit = 1 << 19
	c := newTestCache(limit)
	huge := []series.LabelBytes{rawLabels("__name__", strings.Repeat("x", maxCachedLabelBytes))}
	c.lookupAll(huge)
	require.Zero(t, c.lookupAll(huge), "an oversized label set is not cached")
	c.lookupAll(makeKeys("k", 0, 20_000))
	n, size := c.size()
	require.LessOrEqual(t, size, int64(limit))
	require.InEpsilon(t, limit/entryOverhead, n, .02)
}

func liveHeap() float64 {
	runtime.GC() // Twice, because pooled requests survive one cycle.
	runtime.GC()
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	return float64(stats.HeapAlloc)
}

// The heap that a series takes does not depend on its labels, matches its charge, and is freed when it ends.
func TestCacheMemory(t *testing.T) {
	forEachProtocol(t, func(t *testing.T, p remotewrite.Protocol) {
		const requests, total = 25, 25 * 2000
		bodies := fleetBodies(p, requests)
		d := newTestDistributor(t, nopAppender{}, nil)
		empty := liveHeap()
		for _, body := range bodies {
			require.NoError(t, d.push(t.Context(), "a", p, body, &series.AppendResult{}))
		}
		require.EqualValues(t, total, d.tenants.cachedSeries())
		perSeries := (liveHeap() - empty) / total
		t.Logf("%.1f bytes per series", perSeries)
		require.Less(t, perSeries, 50.0)
		require.InDelta(t, perSeries, float64(d.cacheBytes.Used())/total, 4)

		d.sweep()
		d.sweep()
		require.Zero(t, d.cacheBytes.Used())
		require.Less(t, (liveHeap()-empty)/total, 2.0)
		runtime.KeepAlive(bodies)
		runtime.KeepAlive(d)
	})
}

func TestTenantsHaveTheirOwnFingerprints(t *testing.T) {
	d := newTestDistributor(t, nopAppender{}, nil)
	k := rawLabels("__name__", "m")
	a, b := d.tenants.get("a", testNow).cache.hasher.Sum(k), d.tenants.get("b", testNow).cache.hasher.Sum(k)
	require.Len(t, map[uint64]bool{a.Lo: true, a.Hi: true, b.Lo: true, b.Hi: true}, 4)
}

func TestFullCacheAdmitsOtherTenants(t *testing.T) {
	const limit = 1 << 19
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

// The cache must agree with a map, also if either half of the fingerprints is the same for all series.
func TestCacheMatchesModel(t *testing.T) {
	type state struct {
		ref  series.Ref
		used bool
	}
	rapid.Check(t, func(t *rapid.T) {
		c := newTestCache(int64(rapid.IntRange(0, 4*pageBytes).Draw(t, "bytes")))
		equalHalf := rapid.SampledFrom([]string{"low", "high", "none"}).Draw(t, "equal half")
		model := map[int]*state{}
		for step := range rapid.IntRange(1, 20).Draw(t, "steps") {
			var p cachePosition
			first := rapid.IntRange(0, 300).Draw(t, "first")
			epoch := rapid.Uint64Range(0, 2).Draw(t, "epoch") // With 0, the appender rejects the series.
			for i := range rapid.IntRange(1, 150).Draw(t, "series") {
				i += first
				key := classKey{metric: fmt.Sprint("m", i%3), cluster: fmt.Sprint("c", i%2)}
				e := &cacheEntry{raw: rawLabels("__name__", key.metric, "cluster", key.cluster, "i", fmt.Sprint(i))}
				e.hash = c.hasher.Sum(e.raw)
				switch equalHalf {
				case "low":
					e.hash.Lo = 1<<64 - 1 // Probing starts at the last slot.
				case "high":
					e.hash.Hi = 0
				}
				old := model[i]
				if hit := c.lookup(&p, e); hit != (old != nil) || e.class.classKey != key {
					t.Fatalf("series %d: got hit = %v and class %v", i, hit, e.class.classKey)
				}

				var ref, want series.Ref
				if epoch != 0 {
					ref = series.Ref{Epoch: epoch, ID: uint64(1000*step + i + 1)}
				}
				if old != nil {
					want = old.ref
				}
				wantUnused := ref
				if c.find(new(*e)) != noRecord {
					model[i], wantUnused = &state{ref: ref, used: true}, want
				}
				if unused := c.setRef(e, ref); e.ref != want || unused != wantUnused {
					t.Fatalf("series %d: got %v and unused %v, want %v and %v", i, e.ref, unused, want, wantUnused)
				}
			}
			if rapid.Bool().Draw(t, "sweep") {
				var evicted []series.Ref
				for i, s := range model {
					if !s.used {
						evicted = append(evicted, s.ref)
						delete(model, i)
					}
					s.used = false
				}
				require.ElementsMatch(t, evicted, c.sweep())
			}
			n, bytes := c.size()
			require.Len(t, model, n)
			require.LessOrEqual(t, bytes, c.records.budget.max)
		}
		c.close()
		n, bytes := c.size()
		require.Zero(t, n)
		require.Zero(t, bytes)
		require.Empty(t, c.records.classes)
	})
}

// While records are freed, reused and given new references, a lookup must never mix two of their states.
func TestCacheReadsAreAtomic(t *testing.T) {
	c := newTestCache(1 << 20)
	var senders sync.WaitGroup
	for sender := range uint64(4) {
		senders.Go(func() {
			var p cachePosition
			for step := range uint64(20_000) {
				i := 1 + step%3 + step/500%4
				metric := fmt.Sprint("m", i)
				e := &cacheEntry{raw: rawLabels("__name__", metric)}
				e.hash = c.hasher.Sum(e.raw)
				c.lookup(&p, e)
				if e.class.metric != metric || e.ref.ID != 100*i*e.ref.Epoch {
					t.Errorf("got %s and reference %+v for %s", e.class.metric, e.ref, metric)
					return
				}
				c.setRef(e, series.Ref{Epoch: sender + 1, ID: 100 * i * (sender + 1)})
				if step%50 == sender {
					c.sweep()
				}
			}
		})
	}
	senders.Wait()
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
