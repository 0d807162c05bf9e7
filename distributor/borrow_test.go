package distributor

import (
	"context"
	"fmt"
	"runtime"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// The labels of these tests are so large that the size of the heap tells how many copies of them exist.
const (
	largeSets      = 2000
	largeValueSize = 8000
	bytesPerCopy   = largeSets * largeValueSize
)

// setStore is an Appender and a LabelStore that keeps only label sets. It requires each sample's value to be its
// series' label "Node", which sorts before the metric name.
type setStore struct {
	nopAppender
	sets    map[source.SetKey]source.SetKey
	lagging bool // StoredLabels finds nothing yet.
}

func (s *setStore) Append(ctx context.Context, tenant string, b *series.Batch, res *series.AppendResult) error {
	for i := range b.Entries {
		ls := b.Labels(i)
		if value := b.SamplesOf(&b.Entries[i])[0].V; fmt.Sprint(value) != string(ls.Get("Node")) {
			return fmt.Errorf("got the sample of node %v for node %s", value, ls.Get("Node"))
		}
		_, key := source.Split(ls)
		if _, ok := s.sets[key]; !ok {
			set := source.NewLabelSet(key)
			s.sets[set.Key()] = set.Key()
		}
	}
	return s.nopAppender.Append(ctx, tenant, b, res)
}

func (s *setStore) StoredLabels(_ string, key source.SetKey) (source.SetKey, bool) {
	stored, ok := s.sets[key]
	return stored, ok && !s.lagging
}

func liveHeap() float64 {
	runtime.GC() // Twice, because pooled requests survive one cycle.
	runtime.GC()
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	return float64(stats.HeapAlloc)
}

func writeLargeSets(t *testing.T, d *Distributor, p remotewrite.Protocol) {
	t.Helper()
	enc := remotewrite.NewEncoder(p)
	large := strings.Repeat("x", largeValueSize)
	for node := range largeSets {
		enc.Reset()
		addSample(enc, float64(node), "Node", fmt.Sprint(node), "__name__", "power", "path", large)
		addSample(enc, float64(node), "Node", fmt.Sprint(node), "__name__", "temperature", "path", large)
		var res series.AppendResult
		require.NoError(t, d.push(t.Context(), "a", p, enc.AppendBody(nil), &res))
		require.Equal(t, 2, res.Samples)
	}
}

func TestLabelsAreHeldOnce(t *testing.T) {
	for _, p := range []remotewrite.Protocol{remotewrite.Protocol1, remotewrite.Protocol2} {
		t.Run(fmt.Sprint("remote write ", p), func(t *testing.T) {
			store := &setStore{sets: map[source.SetKey]source.SetKey{}}
			d := newTestDistributor(t, store, nil)
			d.SetLabelStore(store)
			empty := liveHeap()
			requireCopies := func(when string, inHeap, inBudget int) {
				t.Helper()
				require.InDelta(t, inHeap, (liveHeap()-empty)/bytesPerCopy, .25, "in the heap, %s", when)
				require.InDelta(t, inBudget, float64(d.cacheBytes.Used())/bytesPerCopy, .1, "in the budget, %s", when)
			}

			writeLargeSets(t, d, p)
			requireCopies("after the first write", 1, 0)

			clear(store.sets)
			writeLargeSets(t, d, p)
			d.SyncLabels("a")
			requireCopies("after the store has recreated its series", 1, 0)
			require.EqualValues(t, 2*largeSets, d.tenants.cachedSeries())

			clear(store.sets)
			d.SyncLabels("a")
			requireCopies("after the store has dropped its series", 0, 0)
			require.Zero(t, d.cacheBytes.Used())

			store.lagging = true
			writeLargeSets(t, d, p)
			d.SyncLabels("a")
			requireCopies("while the store lags", 2, 1)

			store.lagging = false
			d.sweep()
			requireCopies("after the next sweep", 1, 0)
		})
	}
}
