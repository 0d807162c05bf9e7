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
	c := chunkenc.NewXOR2Chunk()
	want := &samples.Floats{}
	app, err := c.Appender()
	require.NoError(t, err)
	ts := rng.Int64N(1<<42) - 1<<40
	step := int64(15_000)
	v := 0.
	start := rng.Int64N(2) * 12345
	calm := 1 + rng.IntN(100) // the higher, the more rarely the step and the value change
	restarts := rng.IntN(8) == 0
	for range rng.IntN(200) {
		if rng.IntN(calm) == 0 {
			step = 1 + rng.Int64N(1<<rng.IntN(36))
		} else if rng.IntN(calm) == 0 {
			step = max(1, step+rng.Int64N(9)-4)
		}
		ts += step
		if restarts && rng.IntN(20) == 0 {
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
		mint := int64(math.MinInt64)
		maxt := int64(math.MaxInt64)
		limit := samples.All
		if n := all.Len(); n > 0 && rng.IntN(2) == 0 {
			mint = all.Times[rng.IntN(n)] + rng.Int64N(2)
			maxt = all.Times[rng.IntN(n)] - rng.Int64N(2)
		}
		if rng.IntN(4) == 0 {
			limit = 1 + rng.IntN(10)
		}
		want := slices.DeleteFunc(rows(all), func(r [3]int64) bool { return r[0] < mint || r[0] > maxt })
		// The buffer already has a sample, which must stay.
		got := &samples.Floats{Times: []int64{1}, Values: []int64{2}}
		require.NoError(t, samples.Append(got, c, mint, maxt, limit))
		// Append may return more samples than the limit.
		require.GreaterOrEqual(t, got.Len()-1, min(limit, len(want)))
		require.Equal(t, slices.Concat([][3]int64{{1, 2, 0}}, want[:got.Len()-1]), rows(got))
	}
}

func TestTruncatedXOR2(t *testing.T) {
	rng := rand.New(rand.NewPCG(2, 2))
	for range 100 {
		c, all := randomChunk(t, rng)
		if all.Len() > 0 && all.StartAt(0) != all.StartAt(all.Len()-1) {
			continue // changing start timestamps are decoded by Prometheus, which does not always notice truncation
		}
		b := c.Bytes()
		for n := range len(b) - 1 { // the last byte may be unused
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
		// The buffer gets an unrelated sample, which must stay, and then the two lists to merge.
		f := &samples.Floats{Times: []int64{99}, Values: []int64{0}}
		byTime := map[int64][3]int64{}
		agree := true
		mid := 0
		for range 2 {
			mid = f.Len()
			first := rng.Int64N(10)
			sparse := rng.Int64N(3)
			hasStarts := rng.Int64N(2)
			ts := first
			for range rng.IntN(10) {
				f.Add(ts, float64(rng.IntN(10)/9), hasStarts*rng.Int64N(3)) // one value in ten is 1, and the others are 0
				row := rows(f)[f.Len()-1]
				if old, ok := byTime[ts]; ok {
					agree = agree && old[1] == row[1]
				} else {
					byTime[ts] = row
				}
				ts += 1 + rng.Int64N(1+sparse)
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

// The first list has the values 1 and 2, at times 10 and 20. Only the value at 10 is needed.
// A reader may return 0 in place of an unneeded value, but never in place of a stale marker.
func TestMergeWithOmittedValues(t *testing.T) {
	stale := int64(value.StaleNaN)
	for _, c := range []struct {
		name   string
		second [2]int64
		agree  bool
	}{
		{"unneeded value differs", [2]int64{1, 0}, true},
		{"needed value differs", [2]int64{0, 2}, false},
		{"unneeded value is a stale marker", [2]int64{1, stale}, false},
	} {
		t.Run(c.name, func(t *testing.T) {
			f := &samples.Floats{Times: []int64{10, 20, 10, 20}, Values: []int64{1, 2, c.second[0], c.second[1]}}
			f.NeededValues = samples.Spans{Origin: 10, Period: 100, Length: 1}
			f.Incomplete = true
			require.Equal(t, c.agree, f.Merge(0, 2), c.second)
		})
	}
}

func TestIterator(t *testing.T) {
	var it samples.Iterator
	require.Equal(t, chunkenc.ValNone, it.Seek(0))
	for ts := range int64(3) {
		it.Add(10*ts, float64(ts), ts%2)
	}
	it.Rewind()
	// Seek never moves backward, so each of these ends at the sample at 10.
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
