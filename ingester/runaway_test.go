package ingester

import (
	"encoding/hex"
	"fmt"
	"math/rand/v2"
	"runtime"
	"runtime/debug"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore/providers/filesystem"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/series"
)

// peakLiveHeap returns the largest live heap during f. It is only meaningful in a test that is not parallel.
func peakLiveHeap(f func()) (peak int64) {
	defer debug.SetGCPercent(debug.SetGCPercent(5)) // Only a GC cycle measures the live heap.
	liveHeap()
	done := make(chan struct{})
	var sampler sync.WaitGroup
	defer sampler.Wait()
	defer close(done)
	sampler.Go(func() {
		for {
			peak = max(peak, budget.ReadHeapStats().Live)
			select {
			case <-done:
				return
			case <-time.After(time.Millisecond):
			}
		}
	})
	f()
	return
}

// The series stay in the head throughout, as they do while their sender is running.
func TestAdmittedSeriesAreUploadedWithinTheLimit(t *testing.T) {
	for _, c := range []struct {
		name               string
		labels, valueBytes int
		inMetricName       bool
		short              bool
	}{
		{name: "values of 8,000 bytes", labels: 1, valueBytes: 8000, short: true},
		{name: "values of 800 bytes", labels: 1, valueBytes: 800},
		{name: "values of 16 bytes", labels: 1, valueBytes: 16},
		{name: "many labels", labels: 50, valueBytes: 16},
		{name: "metric names", valueBytes: 800, inMetricName: true},
	} {
		t.Run(c.name, func(t *testing.T) {
			if testing.Short() && !c.short {
				t.Skip("takes several seconds")
			}
			room := int64(scale(192, 512)) << 20
			others := liveHeap() // What earlier tests have left.
			ti := newTestIngester(t, func(c *Config) { c.MemoryLimit = others + room })
			require.NoError(t, ti.Close())
			var err error
			ti.bkt, err = filesystem.NewBucket(t.TempDir())
			require.NoError(t, err)
			start := func() {
				ti.startWith(Options{Catalog: catalog.New(ti.bkt), readHeap: budget.ReadHeapStats, collectGarbage: runtime.GC})
				ti.stopBackground() // The test decides when to cut and upload.
				ti.stopping.Store(false)
			}
			start()

			random := rand.NewChaCha8([32]byte{})
			newValue := func() string {
				b := make([]byte, c.valueBytes/2)
				_, _ = random.Read(b)
				return hex.EncodeToString(b)
			}
			newSeries := func() series.LabelBytes {
				if c.inMetricName {
					return metric("m"+newValue(), "node", "n1")
				}
				pairs := []string{"node", "n1"} // All series of a node are in one shard.
				for i := range c.labels {
					pairs = append(pairs, fmt.Sprintf("request%02d", i), newValue())
				}
				return metric("m", pairs...)
			}
			admitted := 0
			for full := false; !full; {
				b := new(batch)
				for range 200 {
					b.floats(newSeries(), sampleAt(0, 1))
				}
				n := ti.append("a", b).Samples
				admitted += n
				full = n < len(b.Entries)
			}
			t.Logf("%d series take %d MiB", admitted, (liveHeap()-others)>>20)

			withinLimit := func(step string, f func()) {
				peak := peakLiveHeap(f) - others
				t.Logf("%s: %d MiB", step, peak>>20)
				require.Less(t, peak, room, step)
			}
			require.NoError(t, ti.Close())
			ti.Ingester = nil
			withinLimit("replay", start)
			h := ti.head("a")
			withinLimit("cut", func() { require.NoError(t, h.scheduler.cut(t.Context(), allSamples, at(0))) })
			require.EqualValues(t, admitted, h.db.NumSeries())
			withinLimit("upload", func() { ti.runMaintenance(t.Context()) })
			require.EqualValues(t, admitted, ti.samplesInBucket())
		})
	}
}
