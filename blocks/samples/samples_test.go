package samples_test

import (
	"maps"
	"math"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/samples"
)

// rows returns the timestamp, value bits and start timestamp of each sample.
func rows(f *samples.Floats) [][3]int64 {
	all := [][3]int64{}
	for i, t := range f.Times {
		all = append(all, [3]int64{t, f.Values[i], f.StartAt(i)})
	}
	return all
}

// randomChunk returns an XOR2 chunk that uses every kind of timestamp, value and start timestamp, and its samples.
func randomChunk(t testing.TB, rng *rand.Rand) (chunkenc.Chunk, *samples.Floats) {
	c, want := chunkenc.NewXOR2Chunk(), &samples.Floats{}
	app, err := c.Appender()
	require.NoError(t, err)
	ts, step, v, start := rng.Int64N(1<<42)-1<<40, int64(15_000), 0., rng.Int64N(2)*12345
	calm, restarts := 1+rng.IntN(100), rng.IntN(8) == 0
	for range rng.IntN(200) {
		if rng.IntN(calm) == 0 {
			step = 1 + rng.Int64N(1<<rng.IntN(36))
		} else if rng.IntN(calm) == 0 {
			step = max(1, step+rng.Int64N(9)-4)
		}
		if ts += step; restarts && rng.IntN(20) == 0 {
			start = ts - 1
		}
		if rng.IntN(calm) < 3 {
			v = []float64{
				float64(rng.IntN(100)), float64(rng.IntN(100)), rng.Float64(), math.Float64frombits(rng.Uint64()),
				math.Inf(-1), math.NaN(), math.Float64frombits(value.StaleNaN),
			}[rng.IntN(7)]
		}
		app.Append(start, ts, v)
		want.Add(ts, v, start)
	}
	return c, want
}

func TestAppendXOR2(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 1))
	for range 5000 {
		c, all := randomChunk(t, rng)
		mint, maxt, limit := int64(math.MinInt64), int64(math.MaxInt64), samples.All
		if n := all.Len(); n > 0 && rng.IntN(2) == 0 {
			mint, maxt = all.Times[rng.IntN(n)]+rng.Int64N(2), all.Times[rng.IntN(n)]-rng.Int64N(2)
		}
		if rng.IntN(4) == 0 {
			limit = 1 + rng.IntN(10)
		}
		want := slices.DeleteFunc(rows(all), func(r [3]int64) bool { return r[0] < mint || r[0] > maxt })
		got := &samples.Floats{Times: []int64{1}, Values: []int64{2}}
		require.NoError(t, samples.Append(got, c, mint, maxt, limit))
		require.GreaterOrEqual(t, got.Len()-1, min(limit, len(want)))
		require.Equal(t, slices.Concat([][3]int64{{1, 2, 0}}, want[:got.Len()-1]), rows(got))
	}
}

func TestTruncatedXOR2(t *testing.T) {
	rng := rand.New(rand.NewPCG(2, 2))
	for range 100 {
		c, all := randomChunk(t, rng)
		if all.Len() > 0 && all.StartAt(0) != all.StartAt(all.Len()-1) {
			continue // decoded by Prometheus, which does not always notice
		}
		for b, n := c.Bytes(), 0; n < len(b)-1; n++ { // the last byte may be unused
			c.Reset(b[:n:n])
			require.Error(t, samples.Append(&samples.Floats{}, c, math.MinInt64, math.MaxInt64, samples.All))
		}
	}
}

// FuzzXOR2 checks that any chunk is either rejected or decoded as Prometheus decodes it.
func FuzzXOR2(f *testing.F) {
	rng := rand.New(rand.NewPCG(3, 3))
	for range 200 {
		c, _ := randomChunk(f, rng)
		b := c.Bytes()
		b[rng.IntN(len(b))] ^= 1 << rng.IntN(8)
		f.Add(b)
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		c := chunkenc.NewXOR2Chunk()
		c.Reset(b)
		var got, want samples.Floats
		if samples.Append(&got, c, math.MinInt64, math.MaxInt64, samples.All) != nil {
			return
		}
		require.NoError(t, samples.AppendByIterator(&want, c, math.MinInt64, math.MaxInt64, samples.All))
		require.Equal(t, rows(&want), rows(&got))
	})
}

func TestHistograms(t *testing.T) {
	c := chunkenc.NewHistogramChunk()
	app, err := c.Appender()
	require.NoError(t, err)
	_, _, _, err = app.AppendHistogram(nil, 0, 10, &histogram.Histogram{}, false)
	require.NoError(t, err)
	for _, src := range []chunkenc.Iterable{c, &storage.SeriesEntry{SampleIteratorFn: c.Iterator}} {
		require.True(t, samples.HasHistograms(src))
		require.ErrorIs(t, samples.Append(&samples.Floats{}, src, 0, 10, samples.All), samples.ErrHistograms)
		require.NoError(t, samples.Append(&samples.Floats{}, src, 0, 9, samples.All))
	}
	m, err := chunks.ChunkFromSamples(chunks.GenerateSamples(0, 3))
	require.NoError(t, err)
	require.False(t, samples.HasHistograms(m.Chunk))
	require.False(t, samples.HasHistograms(&storage.SeriesEntry{SampleIteratorFn: m.Chunk.Iterator}))
}

func TestMerge(t *testing.T) {
	rng := rand.New(rand.NewPCG(4, 4))
	for range 5000 {
		f := &samples.Floats{Times: []int64{99}, Values: []int64{0}}
		byTime, agree, mid := map[int64][3]int64{}, true, 0
		for range 2 {
			mid = f.Len()
			first, sparse, hasStarts := rng.Int64N(10), rng.Int64N(3), rng.Int64N(2)
			for ts, n := first, rng.IntN(10); n > 0; ts, n = ts+1+rng.Int64N(1+sparse), n-1 {
				f.Add(ts, float64(rng.IntN(10)/9), hasStarts*rng.Int64N(3))
				row := rows(f)[f.Len()-1]
				if old, ok := byTime[ts]; ok {
					agree = agree && old[1] == row[1]
				} else {
					byTime[ts] = row
				}
			}
		}
		want := [][3]int64{{99, 0, 0}}
		for _, ts := range slices.Sorted(maps.Keys(byTime)) {
			want = append(want, byTime[ts])
		}
		require.Equal(t, agree, f.Merge(1, mid))
		require.Equal(t, want, rows(f))
	}
}

func TestMergeWithOmittedValues(t *testing.T) {
	stale := int64(value.StaleNaN)
	for _, c := range []struct {
		second [2]int64
		agree  bool
	}{{[2]int64{1, 0}, true}, {[2]int64{0, 2}, false}, {[2]int64{1, stale}, false}} {
		f := &samples.Floats{Times: []int64{10, 20, 10, 20}, Values: []int64{1, 2, c.second[0], c.second[1]}}
		f.NeededValues, f.Incomplete = samples.Spans{Origin: 10, Period: 100, Length: 1}, true
		require.Equal(t, c.agree, f.Merge(0, 2), c.second)
	}
}

func TestIterator(t *testing.T) {
	var it samples.Iterator
	require.Equal(t, chunkenc.ValNone, it.Seek(0))
	for ts := range int64(3) {
		it.Add(10*ts, float64(ts), ts%2)
	}
	it.Rewind()
	for _, seek := range []int64{1, 0, 10} {
		require.Equal(t, chunkenc.ValFloat, it.Seek(seek))
		ts, v := it.At()
		require.Equal(t, []any{int64(10), 1., int64(1)}, []any{ts, v, it.AtST()})
	}
	require.Equal(t, chunkenc.ValFloat, it.Next())
	require.Equal(t, chunkenc.ValNone, it.Next())
	require.Equal(t, chunkenc.ValNone, it.Seek(0))
}

func BenchmarkXOR2(b *testing.B) {
	rng := rand.New(rand.NewPCG(5, 5))
	for _, bc := range []struct {
		name   string
		jitter int64
		value  func(i int) float64
	}{
		{"flat", 1, func(int) float64 { return 2619 }},
		{"temperature", 1, func(int) float64 { return float64(60 + rng.IntN(3)) }},
		{"power", 1, func(int) float64 { return float64(600_000+rng.IntN(70_000)) / 1000 }},
		{"energy", 1, func(i int) float64 { return 1e9 + float64(i*620_000+rng.IntN(1000)) }},
		{"jitter", 3, func(int) float64 { return float64(60 + rng.IntN(3)) }},
	} {
		all := make([]chunkenc.Chunk, 1000) // too many for the branch predictor to learn
		for i := range all {
			all[i] = chunkenc.NewXOR2Chunk()
			app, err := all[i].Appender()
			require.NoError(b, err)
			for k := range 120 {
				app.Append(0, int64(k)*30_000+rng.Int64N(bc.jitter), bc.value(k))
			}
		}
		for name, read := range map[string]func(*samples.Floats, chunkenc.Iterable, int64, int64, int) error{
			"bulk": samples.Append, "iterator": samples.AppendByIterator,
		} {
			b.Run(bc.name+"/"+name, func(b *testing.B) {
				var dst samples.Floats
				for i := 0; b.Loop(); i++ {
					dst.Truncate(0)
					if err := read(&dst, all[i%len(all)], 0, math.MaxInt64, samples.All); err != nil {
						b.Fatal(err)
					}
				}
				b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(120*b.N), "ns/sample")
			})
		}
	}
}
