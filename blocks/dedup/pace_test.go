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
	step    int64
	read    bool
}

func (p *paced) ShortestStep() int64 { return p.step }

func (p *paced) Iterator(chunkenc.Iterator) chunkenc.Iterator {
	p.read = true
	return p.samples.Iterator(nil)
}

func TestPaceChangesNoResult(t *testing.T) {
	skipped, needed := 0, 0
	for seed := range 4 * seeds() {
		s, rng := newScenario(seed, counter, 0), rand.New(rand.NewPCG(seed, 9))
		if seed%2 == 0 {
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
			series := dedup.Series{Replicas: in, From: mint, To: maxt, Now: now}
			// With an empty replica in front, no window is decided by the first replica alone.
			slow := series
			slow.Replicas = append([]dedup.Replica{{ID: " ", Samples: joinChunks(nil)}}, in...)
			want := read(t, dedup.Iterate(nil, slow))
			requireSamples(t, want, read(t, dedup.Iterate(nil, series)), "seed %d, [%d, %d] at %d", seed, mint, maxt, now)
			requireSameInBulk(t, want, series)
			for i, r := range in {
				in[i].Samples = &paced{samples: r.Samples, step: dedup.MeasurePace(r.Samples, dedup.LastWindow(from, to, now)).Step}
			}
			requireSamples(t, want, read(t, dedup.Iterate(nil, series)), "seed %d, [%d, %d] at %d", seed, mint, maxt, now)
			if in[1].Samples.(*paced).read {
				needed++
			} else {
				skipped++
			}
		}
	}
	require.Greater(t, skipped, needed/20)
	require.Positive(t, needed)
}
