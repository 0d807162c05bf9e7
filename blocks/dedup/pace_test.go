package dedup_test

import (
	"math/rand/v2"
	"testing"

	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/dedup"
)

// paced is a dedup.Pacer that notes whether it has been read.
type paced struct {
	samples chunkenc.Iterable
	pace    dedup.Pace
	read    bool
}

func (p *paced) Pace(_, _ int64) (dedup.Pace, bool) { return p.pace, true }

func (p *paced) Iterator(chunkenc.Iterator) chunkenc.Iterator {
	p.read = true
	return p.samples.Iterator(nil)
}

// A pace summarizes how steadily a replica was scraped. It allows a shortcut, in which only the first replica is read.
// The result must be the same as without it.
func TestPaceChangesNoResult(t *testing.T) {
	skipped, needed := 0, 0
	for seed := range 4 * seeds() {
		s := newScenario(seed, counter, 0)
		rng := rand.New(rand.NewPCG(seed, 9))
		if seed%2 == 0 {
			// The baseline comes from a scraper that never fails.
			s.replicas[0] = s.baseline
		}
		if seed%4 == 0 { // The first replica is healthy, but slower.
			s.replicas[0] = dropFunc(s.replicas[0], func(i int) bool { return i%2 == 0 })
		}
		for range 10 {
			now := s.to - rng.Int64N(s.to-s.from)
			mint := now - rng.Int64N(now-s.from+1)/2
			maxt := mint + rng.Int64N(now-mint+1)
			from, to := dedup.ReadRange(mint, maxt, now)
			in := newReplicas(t, s.between(from, min(to, now))...)
			series := dedup.Series{Replicas: in, MinTime: mint, MaxTime: maxt, Now: now}

			// The reference takes no shortcut. The ID " " sorts first, and with an empty first replica,
			// planner.selectFirst never decides a window.
			slow := series
			slow.Replicas = append([]dedup.Replica{{ID: " ", Samples: joinChunks(nil)}}, in...)
			want := read(t, dedup.Iterate(nil, slow))
			requireSamples(t, want, read(t, dedup.Iterate(nil, series)), "seed %d, [%d, %d] at %d", seed, mint, maxt, now)
			requireSameInBulk(t, want, series)

			for i, r := range in {
				pace, err := dedup.MeasurePace(r.Samples)
				require.NoError(t, err)
				in[i].Samples = &paced{samples: r.Samples, pace: pace}
			}
			requireSamples(t, want, read(t, dedup.Iterate(nil, series)), "seed %d, [%d, %d] at %d", seed, mint, maxt, now)
			if in[1].Samples.(*paced).read {
				needed++
			} else {
				skipped++
			}
		}
	}
	// The scenarios must cover both cases: the pace spares reading the second replica, or it does not.
	// The ratio is only a floor, and does not follow from the scenarios.
	require.Greater(t, skipped, needed/20)
	require.Positive(t, needed)
}

// The shortcut (planner.knownFirstIn) applies unless another replica may be faster, begin earlier or last longer than
// the first. These replicas begin and end within a few steps of each other, of a full hour and of the present, so that
// each of those conditions is tested on both sides of its threshold.
func TestPaceOfNearlySteadyReplicas(t *testing.T) {
	const hour = 3_600_000
	shortcuts := 0
	for seed := range uint64(10_000) {
		rng := rand.New(rand.NewPCG(seed, 10))
		interval := 100_000 + rng.Int64N(100_000)
		near := func(t int64) int64 { return t - interval + rng.Int64N(2*interval) }
		begin := hour + rng.Int64N(3)*hour/2
		end := begin + (1+rng.Int64N(8))*hour/4
		now := end + interval + []int64{0, rng.Int64N(interval), rng.Int64N(2 * hour)}[rng.IntN(3)]
		maxt := now - rng.Int64N(hour/2)
		mint := maxt - rng.Int64N(hour/2)

		plain := dedup.Series{MinTime: mint, MaxTime: maxt, Now: now}
		withPace := plain
		for _, id := range []string{"a", "b", "c"}[:2+rng.IntN(2)] {
			step := interval
			if rng.IntN(8) == 0 {
				step = interval * (70 + rng.Int64N(60)) / 100
			}
			// The steps of a steady replica differ by at most a tenth, so up to a ninth falls on both sides of that.
			jitter := 1 + rng.Int64N(step/9)
			var scraped []sample
			pace := dedup.EmptyPace()
			last := near(end + interval/2)
			for at := near(begin + interval/2); at <= min(last, now); at += step + rng.Int64N(jitter) {
				s := sample{t: at, v: float64(at)}
				if rng.IntN(300) == 0 {
					s.v = stale
				}
				scraped = append(scraped, s)
				pace.Add(at, s.stale())
			}
			chunks := cutChunks(t, scraped)
			plain.Replicas = append(plain.Replicas, dedup.Replica{ID: id, Samples: chunks})
			withPace.Replicas = append(withPace.Replicas, dedup.Replica{ID: id, Samples: &paced{samples: chunks, pace: pace}})
		}
		want := read(t, dedup.Iterate(nil, plain))
		requireSamples(t, want, read(t, dedup.Iterate(nil, withPace)), "seed %d", seed)
		if len(want) > 0 && !withPace.Replicas[1].Samples.(*paced).read {
			shortcuts++
		}
	}
	// The comparison proves nothing unless a fair number of the cases take the shortcut.
	require.Greater(t, shortcuts, 500)
}
