package head

import (
	"math"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"
)

// Most lists continue steadily, and the others have a gap, an overlap, another step or another value somewhere.
func TestSteadyChunksJoinAsTSDBEncodesThem(t *testing.T) {
	joined := 0
	const seeds = 5000
	for seed := range uint64(seeds) {
		r := rand.New(rand.NewPCG(seed, 0))
		at := []int64{-90_000, 0, 1_800_000_000_000}[r.IntN(3)]
		step := []int64{1, 30_000, 30_000, 30_000_000}[r.IntN(4)]
		v := float64(r.IntN(3))
		var list []chunk
		var all []Sample
		for range 1 + r.IntN(6) {
			switch r.IntN(30) {
			case 0:
				at -= step
			case 1:
				at += []int64{1, step, 1 << 32}[r.IntN(3)]
			case 2:
				step++
			case 3:
				v++
			}
			n := []uint8{1, 2, 30, maxChunkSamples}[r.IntN(4)]
			steady := steadyChunk{minTime: at, step: uint32(step), samples: n, value: math.Float64bits(v)}
			list = append(list, steady.encode(new([maxSteadyBytes]byte)))
			for range n {
				if len(all) == 0 || at > all[len(all)-1].T {
					all = append(all, Sample{T: at, V: v})
				}
				at += step
			}
		}

		first, total, ok := joinSteady(list)
		if !ok {
			continue
		}
		joined++
		var m chunkMerger
		m.addSteady(first, total)
		var got chunkList
		for c := range m.output.all {
			got = got.append(chunk{times: c.times, encoding: c.decoder().Encoding(), data: c.decoder().Bytes()})
		}
		require.Equal(t, encodeSamples(nil, all, unaligned), got, "seed %d", seed)
	}
	require.Greater(t, joined, seeds/4)
}
