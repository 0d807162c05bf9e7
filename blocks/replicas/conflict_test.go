package replicas

import (
	"errors"
	"slices"
	"testing"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/tsdbutil"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/samples"
)

func chunkOf(t *testing.T, points ...point) Chunk {
	return FromMeta(encodeChunks(t, points, len(points))[0])
}

// The minority's chunk starts first, so it would win a tie. Only the samples at timestamp 5 may vote.
func TestVoteIgnoresTheOrderOfChunks(t *testing.T) {
	minority := []point{{0, 0}, {5, 9}}
	for _, c := range []struct {
		name     string
		replicas [][]point
		want     float64
	}{
		{"identical majority", [][]point{minority, {{5, 2}}, {{5, 2}}}, 2},
		{"different chunks", [][]point{minority, {{4, 0}, {5, 2}}, {{5, 2}}}, 2},
		{"minority's value at another time", [][]point{minority, {{1, 0}, {6, 9}}, {{5, 2}}, {{5, 2}}}, 2},
		{"tie", [][]point{{{5, 2}}, minority}, 9},
	} {
		t.Run(c.name, func(t *testing.T) {
			var all []Chunk
			for _, points := range c.replicas {
				all = append(all, chunkOf(t, points...))
			}
			merged := Merge(all, 0, 10)
			got := readPoints(t, merged.Iterator(nil))
			require.Contains(t, got, point{5, c.want})
			require.Equal(t, got, readFloats(t, merged, samples.All))
		})
	}
}

type tieTimes []int64

func (times *tieTimes) ObserveTie(t int64) { *times = append(*times, t) }

// Each replica has the samples at 1 and 9, and its own value at 5.
func TestTieIsObserved(t *testing.T) {
	for name, c := range map[string]struct {
		values []float64
		want   tieTimes
	}{
		"all agree":                  {values: []float64{1, 1, 1}},
		"one against one":            {values: []float64{1, 2}, want: tieTimes{5}},
		"two against two":            {values: []float64{1, 2, 1, 2}, want: tieTimes{5}},
		"three values":               {values: []float64{1, 2, 3}, want: tieTimes{5}},
		"a majority opened first":    {values: []float64{1, 1, 2}},
		"a majority opened last":     {values: []float64{1, 2, 2}},
		"only the losers are tied":   {values: []float64{1, 2, 3, 3}},
		"a loser before two leaders": {values: []float64{1, 2, 2, 3, 3}, want: tieTimes{5}},
	} {
		t.Run(name, func(t *testing.T) {
			var all []Chunk
			for i, v := range c.values {
				// The first sample differs in its time, which keeps the chunks apart and in this order.
				all = append(all, chunkOf(t, point{int64(i) - 10, 0}, point{1, 0}, point{5, v}, point{9, 0}))
			}
			merged := Merge(all, 0, 10)
			var got tieTimes
			merged.Ties = &got
			readFloats(t, merged, samples.All)
			require.Equal(t, c.want, got)
		})
	}
}

func TestUnconfirmedSeriesFailsOnlyAtAConflict(t *testing.T) {
	a := chunkOf(t, point{1, 1}, point{2, 2}, point{3, 3})
	b := chunkOf(t, point{1, 1}, point{3, 9})
	merged := Merge([]Chunk{a, b}, 0, 10)
	merged.Unconfirmed = true
	it := merged.Iterator(nil)
	require.Equal(t, chunkenc.ValFloat, it.Next())
	require.Equal(t, chunkenc.ValFloat, it.Next())
	require.Equal(t, chunkenc.ValNone, it.Next())
	require.ErrorIs(t, it.Err(), ErrUnconfirmed)
	require.ErrorIs(t, merged.AppendFloats(&samples.Floats{}, 0, 10, samples.All), ErrUnconfirmed)
}

// At timestamp 2, the first chunk says that there is no reset. That is not trusted where another chunk overlaps it.
func TestResetHintIsClearedWhereAnOverlapBegins(t *testing.T) {
	encode := func(times ...int64) Chunk {
		chunk := chunkenc.NewHistogramChunk()
		app, err := chunk.Appender()
		require.NoError(t, err)
		for _, at := range times {
			_, _, app, err = app.AppendHistogram(nil, 0, at, tsdbutil.GenerateTestHistogram(at), true)
			require.NoError(t, err)
		}
		return Chunk{Samples: chunk, MinTime: times[0], MaxTime: slices.Max(times), Weight: 1}
	}
	it := Merge([]Chunk{encode(1, 2), encode(2, 3)}, 0, 10).Iterator(nil)
	require.Equal(t, chunkenc.ValHistogram, it.Seek(2))
	_, h := it.AtHistogram(nil)
	require.Equal(t, histogram.UnknownCounterReset, h.CounterResetHint)
}

func TestCompactedReplicaVotesOnce(t *testing.T) {
	first := chunkOf(t, point{1, 1}, point{2, 2})
	for name, second := range map[string]Chunk{"identical chunks": first, "one shared sample": chunkOf(t, point{2, 2})} {
		t.Run(name, func(t *testing.T) {
			compacted, err := Compact([]Chunk{first, second})
			require.NoError(t, err)
			require.Len(t, compacted, 1)
			require.Equal(t, 1, compacted[0].Weight)
		})
	}
}

func TestRangeIncludesBothEnds(t *testing.T) {
	all := []point{{1, 1}, {2, 2}, {3, 3}, {4, 4}}
	for name, chunks := range map[string][]Chunk{
		"within a chunk":      {chunkOf(t, all...)},
		"at the chunks' ends": {chunkOf(t, all[:2]...), chunkOf(t, all[2:]...)},
	} {
		t.Run(name, func(t *testing.T) {
			merged := Merge(chunks, 2, 3)
			require.Equal(t, all[1:3], readPoints(t, merged.Iterator(nil)))
			require.Equal(t, all[1:3], readFloats(t, merged, samples.All))
		})
	}
}

func TestUnneededChunksAreSkipped(t *testing.T) {
	merged := Merge([]Chunk{chunkOf(t, point{1, 1}), chunkOf(t, point{5, 5})}, 0, 10)
	dst := samples.Floats{Needed: samples.Spans{Origin: 5, Period: 10, Length: 1}}
	require.NoError(t, merged.AppendFloats(&dst, 0, 10, samples.All))
	require.Equal(t, []int64{5}, dst.Times)
}

var errCorrupt = errors.New("corrupt chunk")

type corruptChunk struct{}

func (corruptChunk) Iterator(chunkenc.Iterator) chunkenc.Iterator {
	return failingIterator{chunkenc.NewNopIterator()}
}

type failingIterator struct{ chunkenc.Iterator }

func (failingIterator) Err() error { return errCorrupt }

func TestCorruptChunkFailsTheRead(t *testing.T) {
	merged := Merge([]Chunk{chunkOf(t, point{1, 1}), {Samples: corruptChunk{}, MinTime: 1, MaxTime: 2}}, 0, 10)
	it := merged.Iterator(nil)
	require.Equal(t, chunkenc.ValNone, it.Next())
	require.ErrorIs(t, it.Err(), errCorrupt)
	require.ErrorIs(t, merged.AppendFloats(&samples.Floats{}, 0, 10, samples.All), errCorrupt)
}

func TestFirstAcknowledgedValueStays(t *testing.T) {
	type vote struct {
		value  float64
		stored Stored
	}
	live := func(v float64) vote { return vote{value: v} }
	merged := func(v float64, since int64) vote { return vote{v, Stored{Since: since}} } // Or of a single ingester.
	upload := func(v float64, since int64) vote { return vote{v, Stored{Since: since, Quorum: 2}} }
	for name, votes := range map[string][]vote{
		"resent to one ingester":            {merged(1, 10), live(2)},
		"resent twice":                      {merged(1, 10), merged(2, 20), merged(2, 30), live(2)},
		"resent to three ingesters":         {upload(1, 10), upload(1, 11), live(2), live(2), live(2)},
		"resent and uploaded":               {upload(1, 10), upload(1, 11), upload(2, 20), upload(2, 21), upload(2, 22)},
		"resent and merged":                 {upload(1, 10), upload(1, 11), merged(2, 20)},
		"a rejected value is uploaded":      {upload(2, 10), live(1), live(1)},
		"a rejected value is the oldest":    {upload(2, 10), upload(1, 11), upload(1, 12)},
		"a rejected value is sent again":    {upload(2, 10), upload(1, 11), upload(1, 12), upload(2, 20), upload(2, 21)},
		"one replica still has the samples": {upload(1, 10), live(1), live(2), live(2)},
	} {
		t.Run(name, func(t *testing.T) {
			for range votes { // In each rotation.
				votes = append(votes[1:], votes[0])
				var all []Chunk
				for _, v := range votes {
					c := chunkOf(t, point{5, v.value})
					if c.Stored = v.stored; v.stored.Since > 0 {
						c.Samples = Merge([]Chunk{c}, 0, 10) // A block has no encoded chunks.
					}
					all = append(all, c)
				}
				require.Equal(t, []point{{5, 1}}, readPoints(t, Merge(all, 0, 10).Iterator(nil)))
			}
		})
	}
}
