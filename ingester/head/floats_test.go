package head

import (
	"math"
	"math/rand/v2"
	"testing"
	"unsafe"

	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/tsdb/tsdbutil"
	"github.com/stretchr/testify/require"
)

func TestSeriesFitsItsSizeClass(t *testing.T) {
	require.LessOrEqual(t, int(unsafe.Sizeof(Series{})), 112)
	require.LessOrEqual(t, int(unsafe.Sizeof(seriesExtra{})), 64)
}

// nearPowerOfTwo returns a number of either sign that is at or next to a limit of the encoding.
func nearPowerOfTwo(r *rand.Rand, maxBits int) int64 {
	return (int64(1)<<r.IntN(maxBits) + r.Int64N(3) - 1) * (2*r.Int64N(2) - 1)
}

// randomSamples returns a series in which each kind of change happens always, sometimes or never.
func randomSamples(r *rand.Rand) []Sample {
	sometimes := func(rarity int) func() bool {
		oneIn := []int{1, 3 * rarity, 40 * rarity, math.MaxInt32, math.MaxInt32}[r.IntN(5)]
		return func() bool { return r.IntN(oneIn) == 0 }
	}
	newStep, newValue, newStart := sometimes(1), sometimes(1), sometimes(2)
	stale, histogram := sometimes(4), sometimes(8)

	step := int64(30_000)
	next := Sample{T: nearPowerOfTwo(r, 61), V: float64(r.IntN(3))}
	if r.IntN(4) == 0 {
		next.ST = next.T - 5
	}
	samples := make([]Sample, r.IntN(300))
	for i := range samples {
		if newStep() {
			step = []int64{30_000, max(1, step+nearPowerOfTwo(r, 22)), 1 + r.Int64N(1<<r.IntN(34))}[r.IntN(3)]
		}
		if newStart() {
			next.ST = []int64{0, next.T, next.ST + step + nearPowerOfTwo(r, 63), int64(r.Uint64())}[r.IntN(4)]
		}
		if newValue() {
			flipped := math.Float64bits(next.V) ^ r.Uint64()>>r.IntN(64)<<r.IntN(64)
			next.V = []float64{math.Float64frombits(flipped), float64(r.IntN(100)), next.V + 0.01}[r.IntN(3)]
		}
		next.T += step
		samples[i] = next
		if stale() && r.IntN(2) == 0 {
			samples[i].V = math.Float64frombits(value.StaleNaN)
		} else if histogram() && r.IntN(8) == 0 {
			samples[i].H = tsdbutil.GenerateTestHistogram(int64(i))
		}
	}
	return samples
}

// The chunks must not depend on whether checkpoints have saved the encoder and taken the closed chunks meanwhile.
func TestSeriesEncodesLikeTSDB(t *testing.T) {
	seeds := uint64(100_000)
	if testing.Short() {
		seeds = 5000
	}
	steadyChunks := 0
	for seed := range seeds {
		r := rand.New(rand.NewPCG(seed, 0))
		samples := randomSamples(r)
		chunkRange := 900_000 * int64(1) << r.IntN(16)

		var got chunkList
		s := newSeries(1, nil, nil)
		takeClosed := func() {
			for c := range s.buf.closed().all {
				if c.encoding == encSteady {
					steadyChunks++
				}
				got = got.append(chunk{times: c.times, encoding: c.decoder().Encoding(), data: c.decoder().Bytes()})
			}
			s.buf.dropClosed(len(s.buf.closed()))
		}
		for i := range samples {
			s.appendInOrder(&samples[i], chunkRange)
			if r.IntN(50) == 0 {
				takeClosed()
			}
			if r.IntN(50) == 0 && s.hasOpenFloats() {
				takeClosed()
				restored := &Series{pace: s.pace}
				restored.setFloatState(s.appendFloatState(nil))
				s = restored
			}
		}
		s.closeOpen()
		takeClosed()
		require.Equal(t, encodeSamples(nil, samples, chunkRange), got, "seed %d", seed)
		require.Nil(t, s.buf.header, "a series without chunks has no buffer")
	}
	require.Greater(t, steadyChunks, int(seeds)/10)
}

func TestSteadySeriesAllocatesNothing(t *testing.T) {
	s := newSeries(1, nil, nil)
	sample := Sample{V: 42}
	require.Zero(t, testing.AllocsPerRun(1, func() {
		for range maxChunkSamples / 2 {
			sample.T += 1000
			s.appendInOrder(&sample, 900_000)
		}
	}))
	require.Nil(t, s.buf.header)
	require.Nil(t, s.extra)
}

func TestBufferNeverChangesClosedChunks(t *testing.T) {
	r := rand.New(rand.NewPCG(1, 0))
	var b buffer
	var closed, open string
	for range 5000 {
		data := make([]byte, r.IntN(40))
		for i := range data {
			data[i] = byte(r.Uint32())
		}
		shared, sharedCopy := b.closed(), closed
		switch r.IntN(6) {
		case 0:
			b.dropOpen()
			open = ""
		case 1:
			n := r.IntN(len(closed) + 1)
			b.dropClosed(n)
			closed = closed[n:]
		case 2, 3:
			b.appendClosed(data)
			closed += string(data)
		default:
			b.appendOpen(data)
			open += string(data)
		}
		require.Equal(t, closed, string(b.closed()))
		require.Equal(t, open, string(b.open()))
		require.Equal(t, sharedCopy, string(shared))
	}
}
