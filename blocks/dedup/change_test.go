package dedup_test

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/dedup"
	"github.com/varvedb/varve/blocks/dedup/deduptest"
)

const pairStart = 1000 * deduptest.Hour

// scraped returns the samples of a counter that each replica has delivered, which are those up to its time in until.
func scraped(s *deduptest.Series, until [2]int64) (in [][]sample) {
	for replica, all := range s.Replicas {
		var delivered []sample
		for _, x := range all {
			if x.T <= until[replica] {
				delivered = append(delivered, sample{t: x.T, v: x.Value(float64(x.Read))})
			}
		}
		in = append(in, delivered)
	}
	return in
}

// flawsOf deduplicates the series of a pair at now, and returns the flaws before the time to.
func flawsOf(t *testing.T, p *deduptest.Pair, now, to int64, delivered [2]int64) (flaws []deduptest.Flaw) {
	slots := make([][][]deduptest.Sample, p.Slots)
	for _, s := range p.Series {
		got := read(t, dedup.Iterate(nil, seriesAt(now, newReplicas(t, scraped(s, delivered)...)...)))
		requireIncreasing(t, got, "output")
		_, resets := counterStats(got)
		require.Zero(t, resets, format(got))
		var out []deduptest.Sample
		for _, x := range got {
			out = append(out, deduptest.Sample{T: x.t, Stale: x.stale()})
		}
		slots[s.Slot] = append(slots[s.Slot], out)
	}
	for _, series := range slots {
		flaws = append(flaws, deduptest.Flaws(series, p.From, to)...)
	}
	return flaws
}

// When a label changes, the old series ends exactly where the new one begins, so that joins work and sums are constant.
// docs/design/deduplication.md publishes the logged counts.
func TestSeriesBeginAndEndTogether(t *testing.T) {
	const hours, slots = 4, 2
	for _, faulty := range []bool{false, true} {
		t.Run(fmt.Sprint("faulty=", faulty), func(t *testing.T) {
			changes, gaps, counts := 0, 0, map[string]int{}
			for seed := range max(250, seeds()) {
				p := deduptest.NewPair(seed, pairStart, hours, slots, faulty)
				changes += p.Changes
				gaps += len(p.Gaps)
				now := p.To + deduptest.Hour/4
				for _, f := range flawsOf(t, p, now, p.To, [2]int64{now, now}) {
					excuse := p.Excuse(f)
					counts[fmt.Sprintf("%d series %s", f.Series, excuse)]++
					if excuse == deduptest.None {
						t.Errorf("seed %d, interval %d, skew %d: %+v, gaps %v", seed, p.Interval, p.Skew, f, p.Gaps)
					}
				}
			}
			t.Logf("%d hours, %d changes, %d gaps; flaws: %v", hours*max(250, seeds()), changes, gaps, counts)
		})
	}
}

// A series that one replica alone has seen cannot tell whether the other was down, and its neighbors cannot tell that
// it exists. It must cause no flaw beyond its own life. docs/design/deduplication.md publishes the logged counts.
func TestBriefLivesHarmOnlyTheirOwnTime(t *testing.T) {
	changes, counts := 0, map[string]int{}
	for seed := range max(250, seeds()) {
		p := deduptest.NewPairWithBriefLives(seed, pairStart, 4, 2, false)
		changes += p.Changes
		now := p.To + deduptest.Hour/4
		for _, f := range flawsOf(t, p, now, p.To, [2]int64{now, now}) {
			cause := string(p.Excuse(f))
			for _, s := range p.Series {
				seen := slices.Concat(s.Replicas[:]...)
				reach := p.Interval + p.Skew
				if len(seen) == 2 && seen[0].T-reach <= f.From && f.To <= seen[1].T+reach {
					cause = fmt.Sprint("seen once, by the second replica: ", len(s.Replicas[1]) > 0)
				}
			}
			counts[fmt.Sprintf("%d series, %s", f.Series, cause)]++
			if cause == string(deduptest.None) {
				t.Errorf("seed %d, interval %d, skew %d: %+v", seed, p.Interval, p.Skew, f)
			}
		}
	}
	t.Logf("%d changes; flaws: %v", changes, counts)
}

// While senders lag, only changes that one of them has yet to deliver can be flawed.
func TestSeriesBeginAndEndTogetherWhileSendersLag(t *testing.T) {
	for seed := range max(250, seeds()) {
		p := deduptest.NewPair(seed, pairStart, 2, 2, seed%2 == 0)
		rng := rand.New(rand.NewPCG(seed, 13))
		for _, now := range []int64{p.To - rng.Int64N(deduptest.Hour), p.To - deduptest.Hour + rng.Int64N(600_000)} {
			delivered := [2]int64{now - rng.Int64N(60_000), now - rng.Int64N(60_000)}
			inFlight := min(delivered[0], delivered[1]) - p.Interval - p.Skew
			for _, f := range flawsOf(t, p, now, inFlight, delivered) {
				// A replica that lags looks like one with a gap at the end of the hour.
				lagging := *p
				lagging.Gaps = append(slices.Clone(p.Gaps), deduptest.Gap{From: delivered[0], To: now})
				if lagging.Excuse(f) == deduptest.None {
					t.Errorf("seed %d, interval %d, now %d, delivered %v: %+v", seed, p.Interval, now, delivered, f)
				}
			}
		}
	}
}

// Neither the query's range nor the shortcuts may move a birth or an end. In particular, an hour must not depend on the
// one before it, which the read range leaves out.
func TestChangesAreIndependentOfRange(t *testing.T) {
	for seed := range 10 * seeds() {
		p := deduptest.NewPair(seed, pairStart, 2, 4, seed%4 > 0)
		rng := rand.New(rand.NewPCG(seed, 14))
		now := p.To - rng.Int64N(deduptest.Hour)
		for _, s := range p.Series {
			in := scraped(s, [2]int64{now, now})
			full := deduplicateAt(t, now, newReplicas(t, in...)...)
			if len(full) == 0 {
				continue
			}
			edge := full[rng.IntN(2)*(len(full)-1)].t
			mint, maxt := edge-rng.Int64N(3*p.Interval), edge+rng.Int64N(3*p.Interval)-p.Interval
			if rng.IntN(2) == 0 {
				mint = (edge + p.Interval) / deduptest.Hour * deduptest.Hour
			}
			first, last := dedup.ReadRange(mint, maxt, now)
			part := seriesAt(now, newReplicas(t, within(first, last, in[0]), within(first, last, in[1]))...)
			part.MinTime, part.MaxTime = mint, maxt
			requireSamples(t, within(mint, maxt, full), read(t, dedup.Iterate(nil, part)), "seed %d", seed)
			for i, r := range part.Replicas {
				pace, err := dedup.MeasurePace(r.Samples)
				require.NoError(t, err)
				part.Replicas[i].Samples = &paced{samples: r.Samples, pace: pace}
			}
			requireSamples(t, within(mint, maxt, full), read(t, dedup.Iterate(nil, part)), "seed %d, with paces", seed)
		}
	}
}

// erratic returns samples around the start of an hour, with stale markers, gaps and values in any order.
func erratic(rng *rand.Rand, interval int64) (all []sample) {
	staleRate, gapRate := rng.Float64()/2, rng.Float64()/2
	for t := pairStart - rng.Int64N(12*interval); t < pairStart+12*interval; t += interval + rng.Int64N(interval/8) {
		switch {
		case rng.Float64() < gapRate:
		case rng.Float64() < staleRate:
			all = append(all, sample{t: t, v: stale})
		default:
			all = append(all, sample{t: t, v: float64(t + rng.Int64N(2*interval))})
		}
	}
	return all
}

// Whatever the replicas have, the output is in order, comes from them, and does not depend on the query's range. A
// single replica is returned as it is, because queries then skip deduplication.
func TestErraticReplicas(t *testing.T) {
	for seed := range 500 * seeds() {
		rng := rand.New(rand.NewPCG(seed, 15))
		interval := []int64{15_000, 60_000, 240_000}[rng.IntN(3)]
		var in [][]sample
		for range 1 + rng.IntN(3) {
			in = append(in, erratic(rng, interval))
		}
		now := pairStart + 14*interval + rng.Int64N(2)*2*deduptest.Hour
		full := read(t, dedup.Iterate(nil, seriesAt(now, newReplicas(t, in...)...)))
		requireIncreasing(t, full, fmt.Sprint("seed ", seed))
		all := slices.Concat(in...)
		for _, x := range full {
			require.True(t, slices.ContainsFunc(all, func(y sample) bool { return y.t == x.t }), "seed %d", seed)
		}
		if len(in) == 1 {
			requireSamples(t, in[0], full, "seed %d", seed)
		}

		mint := pairStart + (rng.Int64N(16)-12)*interval
		maxt := mint + rng.Int64N(8*interval)
		first, last := dedup.ReadRange(mint, maxt, now)
		for i := range in {
			in[i] = within(first, last, in[i])
		}
		part := dedup.Series{Replicas: newReplicas(t, in...), MinTime: mint, MaxTime: maxt, Now: now}
		requireSamples(t, within(mint, maxt, full), read(t, dedup.Iterate(nil, part)), "seed %d", seed)
		requireSameInBulk(t, within(mint, maxt, full), part)
	}
}
