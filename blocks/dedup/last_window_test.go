package dedup_test

import (
	"math"
	"math/rand/v2"
	"testing"

	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/dedup"
	"github.com/varvedb/varve/blocks/samples"
)

// pacedSince is a replica whose earlier samples are in the bucket, so that its pace is known only from some time on.
type pacedSince struct {
	chunkenc.Iterable
	pace      dedup.Tail
	since     int64
	readWhole bool // It has been asked for more than a few samples.
}

func (p *pacedSince) Pace(mint int64) (*dedup.Tail, int64) {
	if mint < p.since {
		return nil, 0
	}
	return &p.pace, math.MaxInt64
}

func (*pacedSince) HasHistograms() bool { return false }

func (p *pacedSince) AppendFloats(dst *samples.Floats, mint, maxt int64, limit int) error {
	p.readWhole = p.readWhole || limit == samples.All
	return samples.Append(dst, p.Iterable, mint, maxt, limit)
}

// These replicas have gaps and failed scrapes before the last hour. They end within a few steps of each other, early
// or late in that hour, with or without a stale marker. Their clocks are skewed, so that a switch drops samples.
func TestPaceOfLastWindow(t *testing.T) {
	const (
		minute   = 60_000
		hour     = 60 * minute
		lastHour = 2 * hour
	)
	shortcuts := 0
	for seed := range max(5000, seeds()) {
		rng := rand.New(rand.NewPCG(seed, 13))
		interval := 30_000 + rng.Int64N(60_000)
		end := lastHour + rng.Int64N([]int64{10 * minute, hour}[rng.IntN(2)])
		now := end + []int64{interval, 10 * minute, rng.Int64N(2 * hour)}[rng.IntN(3)]
		maxt := end + 5*minute - rng.Int64N(20*minute)

		plain := dedup.Series{MinTime: hour + rng.Int64N(hour/2), MaxTime: maxt, Now: now}
		withPace := plain
		for _, id := range []string{"a", "b", "c"}[:2+rng.IntN(2)] {
			skew := rng.Int64N(6 * minute)
			gapStart := lastHour - rng.Int64N([]int64{5 * minute, hour, 9 * hour}[rng.IntN(3)])
			gapEnd := gapStart + rng.Int64N(4*interval)
			gapIsMarked := rng.IntN(2) == 0
			last := end - interval + rng.Int64N(2*interval)
			var scraped []sample
			for at := hour + rng.Int64N(interval); at <= last; at += interval + rng.Int64N(interval/20) {
				if at < gapStart || at >= gapEnd {
					scraped = append(scraped, sample{t: at, v: float64(hour + at - skew)})
				} else if gapIsMarked {
					scraped = append(scraped, sample{t: at, v: stale})
				}
			}
			if rng.IntN(3) == 0 {
				scraped[len(scraped)-1].v = stale
			}
			chunks := cutChunks(t, scraped)
			pace, err := dedup.MeasurePace(chunks)
			require.NoError(t, err)
			plain.Replicas = append(plain.Replicas, dedup.Replica{ID: id, Samples: chunks})
			withPace.Replicas = append(withPace.Replicas,
				dedup.Replica{ID: id, Samples: &pacedSince{Iterable: chunks, pace: pace, since: lastHour}})
		}
		want := read(t, dedup.Iterate(nil, plain))
		requireSamples(t, want, read(t, dedup.Iterate(nil, withPace)), "seed %d", seed)
		endsEarly := maxt > lastHour && min(now, lastHour+hour)-end > 3*interval
		if endsEarly && !withPace.Replicas[1].Samples.(*pacedSince).readWhole {
			shortcuts++
		}
		requireSameInBulk(t, want, withPace)
	}
	// Without a pace, a first replica that ends early makes the planner read all others.
	require.Greater(t, shortcuts, 100)
}
