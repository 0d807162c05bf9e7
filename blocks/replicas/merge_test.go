package replicas

import (
	"math"
	"slices"
	"testing"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/tsdb/tsdbutil"
	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"

	"github.com/varvedb/varve/blocks/samples"
)

type point struct {
	t int64
	v float64
}

// encodeChunks encodes sorted points into chunks of at most n samples.
func encodeChunks(t require.TestingT, points []point, n int) (metas []chunks.Meta) {
	for part := range slices.Chunk(points, n) {
		c := chunkenc.NewXORChunk()
		app, err := c.Appender()
		require.NoError(t, err)
		for _, p := range part {
			app.Append(0, p.t, p.v)
		}
		metas = append(metas, chunks.Meta{MinTime: part[0].t, MaxTime: part[len(part)-1].t, Chunk: c})
	}
	return metas
}

// mergeSets merges the chunks of several replicas.
func mergeSets(sets [][]chunks.Meta, mint, maxt int64) *Series {
	var all []Chunk
	for _, m := range slices.Concat(sets...) {
		all = append(all, FromMeta(m))
	}
	return Merge(all, mint, maxt)
}

func readPoints(t require.TestingT, it chunkenc.Iterator) (points []point) {
	for typ := it.Next(); typ != chunkenc.ValNone; typ = it.Next() {
		at, v := it.At()
		require.Equal(t, at, it.AtT())
		points = append(points, point{at, v})
	}
	require.NoError(t, it.Err())
	require.Equal(t, chunkenc.ValNone, it.Next(), "iterator must stay exhausted")
	return points
}

func readFloats(t require.TestingT, r *Series, limit int) []point {
	var it samples.Iterator
	require.NoError(t, r.AppendFloats(&it.Floats, math.MinInt64, math.MaxInt64, limit))
	return readPoints(t, &it)
}

// readChunks compacts the chunks of r, decodes them and checks that they do not overlap.
func readChunks(t require.TestingT, r *Series) (points []point) {
	metas, err := Compact(slices.Clone(r.chunks))
	require.NoError(t, err)
	for i, m := range metas {
		if i > 0 {
			require.Greater(t, m.MinTime, metas[i-1].MaxTime)
		}
		require.Equal(t, 1, m.Weight)
		decoded := readPoints(t, m.Samples.Iterator(nil))
		require.Equal(t, []int64{m.MinTime, m.MaxTime}, []int64{decoded[0].t, decoded[len(decoded)-1].t})
		points = append(points, decoded...)
	}
	return points
}

// The result is the sorted union of all replicas, regardless of gaps and chunk boundaries.
func TestMerge(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		n := rapid.IntRange(1, 60).Draw(t, "samples")
		const lastTime = 60 * 15 // The most samples times the longest step.
		mint, maxt := int64(0), int64(lastTime)
		if rapid.Bool().Draw(t, "subrange") {
			mint, maxt = rapid.Int64Range(0, 300).Draw(t, "mint"), rapid.Int64Range(300, 700).Draw(t, "maxt")
		}
		var all []point
		at := int64(0)
		for i := range n {
			at += rapid.Int64Range(1, 15).Draw(t, "step")
			all = append(all, point{at, float64(i)})
		}
		var sets [][]chunks.Meta
		want := map[int64]float64{}
		for range rapid.IntRange(1, 4).Draw(t, "replicas") {
			var inOrder, ooo []point
			for _, p := range all {
				switch rapid.IntRange(0, 9).Draw(t, "outcome") {
				case 0: // this replica missed the sample
				case 1:
					ooo = append(ooo, p)
				default:
					inOrder = append(inOrder, p)
				}
			}
			for _, p := range slices.Concat(inOrder, ooo) {
				want[p.t] = p.v
			}
			// Out-of-order samples are stored in separate, overlapping chunks.
			metas := append(encodeChunks(t, inOrder, rapid.IntRange(1, 20).Draw(t, "cut")), encodeChunks(t, ooo, 5)...)
			sets = append(sets, metas)
		}
		var expected []point
		for _, p := range all {
			if v, ok := want[p.t]; ok && p.t >= mint && p.t <= maxt {
				expected = append(expected, point{p.t, v})
			}
		}
		r := mergeSets(sets, mint, maxt)
		it := r.Iterator(nil)
		require.Equal(t, expected, readPoints(t, it))
		require.Equal(t, expected, readPoints(t, r.Iterator(it)), "reused iterator")
		require.Equal(t, expected, readFloats(t, r, samples.All))
		limit := rapid.IntRange(1, 10).Draw(t, "limit")
		first := readFloats(t, r, limit)
		require.GreaterOrEqual(t, len(first), min(limit, len(expected)))
		require.Equal(t, expected[:len(first)], first)
		if mint == 0 && maxt == lastTime { // Compact ignores the range
			require.Equal(t, expected, readChunks(t, r))
		}

		it = r.Iterator(it)
		from := rapid.Int64Range(-10, 800).Draw(t, "seek")
		i := slices.IndexFunc(expected, func(p point) bool { return p.t >= from })
		if i < 0 {
			require.Equal(t, chunkenc.ValNone, it.Seek(from))
			require.Equal(t, chunkenc.ValNone, it.Next())
			return
		}
		require.Equal(t, chunkenc.ValFloat, it.Seek(from))
		require.Equal(t, chunkenc.ValFloat, it.Seek(from-5), "backward Seek must be a no-op")
		require.Equal(t, expected[i].t, it.AtT())
		require.Equal(t, expected[i+1:], append([]point{}, readPoints(t, it)...))
	})
}

func TestMergeIdenticalChunks(t *testing.T) {
	a := encodeChunks(t, []point{{1, 1}, {2, 2}, {3, 3}, {4, 4}}, 2)
	b := encodeChunks(t, []point{{1, 1}, {2, 2}, {3, 3}, {4, 4}}, 2)
	r := mergeSets([][]chunks.Meta{a, b, encodeChunks(t, []point{{3, 3}}, 2)}, 0, 10)
	var weights []int
	for _, c := range r.chunks {
		weights = append(weights, c.Weight)
	}
	// Identical chunks are kept once, with the number of their replicas as the weight.
	// Sorted by time, the chunks are [1, 2] of a and b, [3, 3] of the third replica, and [3, 4] of a and b.
	require.Equal(t, []int{2, 1, 2}, weights)
	require.Equal(t, []point{{1, 1}, {2, 2}, {3, 3}, {4, 4}}, readPoints(t, r.Iterator(nil)))
}

// An unacknowledged write may leave a different value on one replica. Each case lists the samples of three replicas,
// one of which disagrees with the others at timestamp 2.
func TestMergeMajorityWins(t *testing.T) {
	stale := math.Float64frombits(0x7ff0000000000002)
	for _, c := range []struct {
		name     string
		replicas [][]point
	}{
		{"majority has identical chunks", [][]point{{{1, 1}, {2, 9}}, {{1, 1}, {2, 2}}, {{1, 1}, {2, 2}}}},
		{"majority has different chunks", [][]point{{{1, 1}, {2, 2}}, {{1, 1}, {2, 9}}, {{1, 1}, {2, 2}, {3, 3}}}},
		{"minority has a stale marker", [][]point{{{1, 1}, {2, 2}}, {{1, 1}, {2, 2}, {3, 3}}, {{1, 1}, {2, stale}}}},
		{"minority starts at the conflict", [][]point{{{2, 9}}, {{1, 1}, {2, 2}}, {{1, 1}, {2, 2}}}},
	} {
		t.Run(c.name, func(t *testing.T) {
			var metas [][]chunks.Meta
			for _, points := range c.replicas {
				metas = append(metas, encodeChunks(t, points, 10))
			}
			got := readPoints(t, mergeSets(metas, 0, 10).Iterator(nil))
			require.Equal(t, []point{{1, 1}, {2, 2}}, got[:2])
			require.Equal(t, got, readFloats(t, mergeSets(metas, 0, 10), samples.All))
		})
	}
}

// A counter reset hint refers to the previous sample of the same chunk, so it must be unknown wherever the previous
// sample of the output may come from another one.
func TestMergeResetHints(t *testing.T) {
	const u, n, g = histogram.UnknownCounterReset, histogram.NotCounterReset, histogram.GaugeType
	type hints = []histogram.CounterResetHint
	counter := tsdbutil.GenerateTestHistogram
	gauge := tsdbutil.GenerateTestGaugeHistogram
	for _, c := range []struct {
		name     string
		generate func(int64) *histogram.Histogram
		a, b     []int64 // timestamps
		want     hints
	}{
		{"disjoint chunks", counter, []int64{1, 2, 3}, []int64{5, 6, 7}, hints{u, n, n, u, n, n}},
		// The samples from 3 to 6 each follow one of the other chunk.
		{"overlapping chunks", counter, []int64{1, 2, 4, 6, 7}, []int64{3, 5}, hints{u, n, u, u, u, u, n}},
		{"overlapping gauges", gauge, []int64{1, 3}, []int64{2, 4}, hints{g, g, g, g}},
	} {
		t.Run(c.name, func(t *testing.T) {
			encode := func(times []int64) []chunks.Meta {
				chunk := chunkenc.NewHistogramChunk()
				app, err := chunk.Appender()
				require.NoError(t, err)
				for _, at := range times {
					_, _, app, err = app.AppendHistogram(nil, 0, at, c.generate(at), true)
					require.NoError(t, err)
				}
				return []chunks.Meta{{MinTime: times[0], MaxTime: times[len(times)-1], Chunk: chunk}}
			}
			it := mergeSets([][]chunks.Meta{encode(c.a), encode(c.b)}, 0, 10).Iterator(nil)
			var got hints
			for it.Next() == chunkenc.ValHistogram {
				_, h := it.AtHistogram(nil)
				_, fh := it.AtFloatHistogram(nil)
				require.Equal(t, h.CounterResetHint, fh.CounterResetHint)
				got = append(got, h.CounterResetHint)
			}
			require.NoError(t, it.Err())
			require.Equal(t, c.want, got)
		})
	}
}

func BenchmarkMerge(b *testing.B) {
	var points []point
	for i := range int64(1200) {
		points = append(points, point{i * 15_000, float64(i % 7)})
	}
	replica := func() []chunks.Meta { return encodeChunks(b, points, 120) }
	withGap := encodeChunks(b, slices.Delete(slices.Clone(points), 500, 520), 110)
	for _, c := range []struct {
		name string
		sets func() [][]chunks.Meta
	}{
		{"one", func() [][]chunks.Meta { return [][]chunks.Meta{replica()} }},
		{"three equal", func() [][]chunks.Meta { return [][]chunks.Meta{replica(), replica(), replica()} }},
		{"one with a gap", func() [][]chunks.Meta { return [][]chunks.Meta{replica(), replica(), withGap} }},
	} {
		b.Run(c.name, func(b *testing.B) {
			sets := c.sets()
			var it chunkenc.Iterator
			for b.Loop() {
				n := 0
				it = mergeSets(sets, 0, math.MaxInt64).Iterator(it)
				for it.Next() != chunkenc.ValNone {
					_, _ = it.At()
					n++
				}
				if n != len(points) {
					b.Fatal(n)
				}
			}
			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N*len(points)), "ns/sample")
		})
	}
}

func TestCompactKeepsDisjointChunks(t *testing.T) {
	a := encodeChunks(t, []point{{1, 1}, {2, 2}, {3, 3}, {4, 4}}, 2)
	compacted, err := Compact([]Chunk{FromMeta(a[1]), FromMeta(a[0]), FromMeta(a[0])})
	require.NoError(t, err)
	require.Len(t, compacted, 2)
	require.Same(t, a[0].Chunk, compacted[0].Samples)
	require.Same(t, a[1].Chunk, compacted[1].Samples)
}
