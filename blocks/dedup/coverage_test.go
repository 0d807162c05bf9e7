package dedup_test

import (
	"maps"
	"math"
	"math/rand/v2"
	"slices"
	"testing"
)

// intermittent returns the samples of a scraper that is up for random periods of three hours, often very short ones.
// Its timestamps are offset plus a multiple of interval, in ms.
func intermittent(rng *rand.Rand, interval, offset int64, value func(t int64) float64) (all []sample) {
	const start, end = 1000 * 3600_000, 1003 * 3600_000
	for t, up := int64(start), rng.IntN(2) == 0; t < end; up = !up {
		durations := []int64{interval, 2 * interval, rng.Int64N(40 * 60_000), rng.Int64N(2 * 3600_000)}
		until := t + durations[rng.IntN(len(durations))]
		if rng.IntN(4) == 0 {
			until = (t/3600_000+1)*3600_000 + interval*rng.Int64N(3) // change state just after a window starts
		}
		for ; t < min(until, end); t += interval {
			if up {
				all = append(all, sample{t: t + offset, v: value(t + offset)})
			}
		}
	}
	return all
}

// A replica that fails right after its first scrape of an hour must not be selected for the whole hour.
func TestFailureAfterFirstScrapeOfHour(t *testing.T) {
	// Both scrape every 5m: a from 0:00 to 1:00, and b from 1:20. All samples must survive, even if a has only the one
	// at 1:00, which reveals no scrape interval.
	a, b := generate(0, 3601, 300, linear), generate(4800, 7200, 300, linear)
	for _, in := range [][]sample{a, a[len(a)-1:]} {
		requireSamples(t, slices.Concat(in, b), deduplicate(t, newReplicas(t, in, b)...))
	}
}

// Whatever the outages, a sample is dropped only in favor of a nearby one. If the replicas of a counter have the same
// timestamps, none is dropped.
func TestIntermittentReplicas(t *testing.T) {
	// At a switch, a gauge that decreases can look like a counter under clock skew, and then loses up to the package's
	// maxSkew (ms) of samples; see switchPoint.
	const maxSkew = 300_000
	counter := func(t int64) float64 { return float64(t / 1000) }
	gauge := func(t int64) float64 { return 300 + 100*rand.New(rand.NewPCG(uint64(t), 0)).Float64() }
	for _, interval := range []int64{15_000, 60_000, 300_000, 600_000} {
		for _, c := range []struct {
			value               func(int64) float64
			offset, maxDistance int64
		}{
			{value: counter, offset: 0, maxDistance: 0},
			{value: counter, offset: interval / 4, maxDistance: interval},
			{value: counter, offset: interval * 3 / 4, maxDistance: interval},
			{value: gauge, offset: 0, maxDistance: maxSkew - 1},
			{value: gauge, offset: interval / 2, maxDistance: max(interval, maxSkew)},
		} {
			for seed := range 2 * seeds() {
				rng := rand.New(rand.NewPCG(seed, 11))
				a, b := intermittent(rng, interval, 0, c.value), intermittent(rng, interval, c.offset, c.value)
				got := deduplicate(t, newReplicas(t, a, b)...)
				checked := unambiguousHours(interval, a, b)
				for _, s := range slices.Concat(a, b) {
					if d := distance(got, s.t); checked[s.t/3600_000] && d > c.maxDistance {
						t.Fatalf("interval %d, offset %d, seed %d: the sample at %d is %d ms from the nearest output",
							interval, c.offset, seed, s.t, d)
					}
				}
			}
		}
	}
}

// unambiguousHours returns the hours in which a replica starts with two consecutive scrapes, and no replica has two
// similar gaps within three steps. In other hours, outages may be indistinguishable from a long scrape interval,
// because estimateInterval looks at three steps, and takes them as regular if they differ by at most a factor of 1.5.
func unambiguousHours(interval int64, replicas ...[]sample) map[int64]bool {
	hours, periodic := map[int64]bool{}, map[int64]bool{}
	for _, in := range replicas {
		var steps []int64 // in the current hour
		for i := 1; i < len(in); i++ {
			hour := in[i].t / 3600_000
			step := in[i].t - in[i-1].t
			if in[i-1].t/3600_000 != hour {
				steps = nil
				continue
			}
			if steps == nil && step == interval {
				hours[hour] = true
			}
			similar := func(other int64) bool { return other > interval && max(step, other) <= min(step, other)*3/2 }
			lastTwo := steps[max(0, len(steps)-2):]
			if slices.ContainsFunc(lastTwo, similar) {
				periodic[hour] = true
			}
			steps = append(steps, step)
		}
	}
	maps.DeleteFunc(hours, func(hour int64, _ bool) bool { return periodic[hour] })
	return hours
}

// distance returns the time in ms from t to the nearest sample.
func distance(all []sample, t int64) int64 {
	i, _ := slices.BinarySearchFunc(all, t, func(s sample, t int64) int { return int(s.t - t) })
	d := int64(math.MaxInt64)
	for _, s := range all[max(0, i-1):min(len(all), i+1)] {
		d = min(d, max(s.t-t, t-s.t))
	}
	return d
}
