package ingester

import (
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/pkg/series"
)

// loneSeriesBytes is the estimate for a series that shares its labels with no other, without those labels.
const loneSeriesBytes = seriesBytes + head.LabelSetBytes

// Between collections, admission knows only the estimate. Too low a one lets a flood overshoot the limit, and too high
// a one wastes the room of priority metrics.
func TestEstimatedMemoryOfSeriesIsCloseToTheHeap(t *testing.T) {
	const numSeries = 20_000
	for name, perSet := range map[string]int{"GPUs": 147, "whole nodes": 3, "runaway label": 1} {
		t.Run(name, func(t *testing.T) {
			ti := newTestIngester(t, nil)
			ti.append("a", new(batch).floats(metric("first"), sampleAt(0, 1)))
			before := liveHeap()

			random := rand.New(rand.NewPCG(1, 2))
			for first := 0; first < numSeries; first += 200 {
				b := new(batch)
				for i := first; i < first+200; i++ {
					isSteady := i%3 > 0
					samples := make([]series.Sample, 30) // A quarter of an hour.
					for k := range samples {
						samples[k] = sampleAt(time.Duration(k)*30*time.Second, 1)
						if !isSteady {
							samples[k].V = float64(random.IntN(1 << 20))
						}
					}
					b.floats(metric(fmt.Sprint("m", i%perSet), "cluster", "eu-1", "id", fmt.Sprintf("%036d", i/perSet),
						"job", "exporter", "node", fmt.Sprint("node-", i/1000)), samples...)
				}
				ti.append("a", b)
			}
			liveHeap() // Buffers in a sync.Pool survive one cycle.
			heap, estimate := liveHeap()-before, ti.head("a").limiter.bytes.Load()
			t.Logf("a series takes %d bytes, and counts as %d", heap/numSeries, estimate/numSeries)
			require.InEpsilon(t, heap, estimate, .25)
		})
	}
}
