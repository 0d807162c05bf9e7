package dedup_test

import (
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/dedup"
	"github.com/varvedb/varve/blocks/dedup/deduptest"
)

// flickering is a series that is steady for an hour on either side of pairStart, but comes and goes around that time.
type flickering struct {
	kind     string // "counter", "histogram" or "up".
	interval int64
	flips    []int64 // The times at which it appears or disappears, in order.
	isOld    bool    // It exists before the first flip.
}

// scrape returns the samples of a replica that reads the target skew ms after its timestamps, and sometimes fails.
func (f flickering) scrape(rng *rand.Rand, skew, now int64) (all []sample) {
	faultRate := []float64{0, 0, 0.05, 0.2}[rng.IntN(4)]
	existed := false
	for t := pairStart - deduptest.Hour - rng.Int64N(3*f.interval); t <= now; t += f.interval {
		flipped, _ := slices.BinarySearch(f.flips, t+skew)
		exists := f.isOld == (flipped%2 == 0)
		if isNear := max(t-pairStart, pairStart-t) < 8*f.interval; isNear && rng.Float64() < faultRate {
			if rng.IntN(2) == 0 {
				continue
			}
			exists = false
		}
		v := t + skew
		switch {
		case f.kind == "up" && exists:
			all = append(all, sample{t: t, v: 1})
		case f.kind == "up":
			all = append(all, sample{t: t, v: 0})
		case f.kind == "histogram" && exists:
			all = append(all, sample{t: t, h: &histogram.Histogram{Count: uint64(v), ZeroCount: uint64(v)}})
		case f.kind == "histogram" && existed:
			all = append(all, sample{t: t, h: &histogram.Histogram{Sum: stale}})
		case exists:
			all = append(all, sample{t: t, v: float64(v)})
		case existed:
			all = append(all, sample{t: t, v: stale})
		}
		existed = exists
	}
	return all
}

// Births and ends near the start of an hour keep the hints of histograms valid. For any kind of series, neither the
// query's range nor the paces change the result.
func TestChangesAroundAnHour(t *testing.T) {
	const maxSkew = 300_000
	for seed := range 30 * seeds() {
		rng := rand.New(rand.NewPCG(seed, 16))
		f := flickering{
			kind:     []string{"counter", "histogram", "up"}[seed%3],
			interval: []int64{30_000, 60_000, 120_000}[rng.IntN(3)],
			isOld:    rng.IntN(2) == 0,
		}
		near := func() int64 { return pairStart - rng.Int64N(2)*maxSkew + rng.Int64N(9*f.interval) - 6*f.interval }
		for range rng.IntN(4) {
			f.flips = append(f.flips, near())
		}
		slices.Sort(f.flips)
		now := pairStart + rng.Int64N(3*maxSkew) + rng.Int64N(2)*deduptest.Hour
		in := [][]sample{f.scrape(rng, rng.Int64N(f.interval), now), f.scrape(rng, rng.Int64N(f.interval), now)}
		name := fmt.Sprint("seed ", seed)

		whole := seriesAt(now, newReplicas(t, in...)...)
		whole.Up = f.kind == "up"
		full := read(t, dedup.Iterate(nil, whole))
		requireIncreasing(t, full, name)
		requireValidHints(t, full, name)

		part := whole
		part.MaxTime = near()
		part.MinTime = part.MaxTime - rng.Int64N(8*f.interval)
		first, last := dedup.ReadRange(part.MinTime, part.MaxTime, now)
		part.Replicas = newReplicas(t, within(first, last, in[0]), within(first, last, in[1]))
		requireSameAsFull := func() {
			got := within(math.MinInt64, math.MaxInt64, read(t, dedup.Iterate(nil, part))) // Without the hints.
			require.Equal(t, format(within(part.MinTime, part.MaxTime, full)), format(got), name)
		}
		requireSameAsFull()
		for i, r := range part.Replicas {
			pace, err := dedup.MeasurePace(r.Samples)
			require.NoError(t, err)
			part.Replicas[i].Samples = &paced{samples: r.Samples, pace: pace}
		}
		requireSameAsFull()
	}
}
