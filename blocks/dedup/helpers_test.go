package dedup_test

import (
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/dedup"
	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/samples"
)

var stale = math.Float64frombits(value.StaleNaN)

// sample implements chunks.Sample. It is a float unless h is set.
type sample struct {
	t, st int64
	v     float64
	h     *histogram.Histogram
}

func (s sample) T() int64                      { return s.t }
func (s sample) ST() int64                     { return s.st }
func (s sample) F() float64                    { return s.v }
func (s sample) H() *histogram.Histogram       { return s.h }
func (s sample) FH() *histogram.FloatHistogram { return nil }
func (s sample) Copy() chunks.Sample           { return s }
func (s sample) Type() chunkenc.ValueType {
	if s.h != nil {
		return chunkenc.ValHistogram
	}
	return chunkenc.ValFloat
}

func (s sample) stale() bool {
	if s.h != nil {
		return value.IsStaleNaN(s.h.Sum)
	}
	return value.IsStaleNaN(s.v)
}

// secs builds samples from (seconds, value) pairs.
func secs(pairs ...float64) []sample {
	var all []sample
	for i := 0; i < len(pairs); i += 2 {
		all = append(all, sample{t: int64(math.Round(pairs[i] * 1000)), v: pairs[i+1]})
	}
	return all
}

// generate returns one sample per interval in [from, to), all in seconds.
func generate(from, to, interval float64, v func(t float64) float64) []sample {
	var all []sample
	for i := 0; from+float64(i)*interval < to; i++ {
		t := from + float64(i)*interval
		all = append(all, sample{t: int64(math.Round(t * 1000)), v: v(t)})
	}
	return all
}

// without drops the samples in [from, to), in seconds.
func without(all []sample, from, to float64) []sample {
	var kept []sample
	for _, s := range all {
		if t := float64(s.t) / 1000; t < from || t >= to {
			kept = append(kept, s)
		}
	}
	return kept
}

// cutChunks cuts chunks as the TSDB does: every 120 samples and at 2h boundaries.
func cutChunks(t testing.TB, all []sample) chunkenc.Iterable {
	const window = 2 * 60 * 60 * 1000
	var c []chunks.Meta
	for len(all) > 0 {
		n := 1
		for n < len(all) && n < 120 && all[n].t/window == all[0].t/window && (all[n].h == nil) == (all[0].h == nil) {
			n++
		}
		c = append(c, encodeChunks(t, all[:n])...)
		all = all[n:]
	}
	return joinChunks(c)
}

func joinChunks(metas []chunks.Meta) chunkenc.Iterable {
	var all []replicas.Chunk
	for _, m := range metas {
		all = append(all, replicas.FromMeta(m))
	}
	return replicas.Merge(all, math.MinInt64, math.MaxInt64)
}

// encodeChunks encodes samples of one type. A histogram reset starts a new chunk.
func encodeChunks(t testing.TB, all []sample) []chunks.Meta {
	if all[0].h == nil {
		in := make([]chunks.Sample, len(all))
		for i := range all {
			in[i] = all[i]
		}
		m, err := chunks.ChunkFromSamples(in)
		require.NoError(t, err)
		return []chunks.Meta{m}
	}
	var cut []chunks.Meta
	c := chunkenc.Chunk(chunkenc.NewHistogramChunk())
	app, err := c.Appender()
	require.NoError(t, err)
	for _, s := range all {
		next, recoded, into, err := app.AppendHistogram(nil, s.st, s.t, s.h.Copy(), false)
		require.NoError(t, err)
		startsChunk := next != nil && !recoded
		if startsChunk || len(cut) == 0 {
			cut = append(cut, chunks.Meta{MinTime: s.t})
		}
		if next != nil {
			c = next
		}
		app = into
		cut[len(cut)-1].Chunk = c
		cut[len(cut)-1].MaxTime = s.t
	}
	return cut
}

// newReplicas returns HA replicas with IDs a, b, c and so on.
func newReplicas(t testing.TB, in ...[]sample) []dedup.Replica {
	var all []dedup.Replica
	for i, s := range in {
		all = append(all, dedup.Replica{ID: string(rune('a' + i)), Samples: cutChunks(t, s)})
	}
	return all
}

func read(t testing.TB, it chunkenc.Iterator) []sample {
	var all []sample
	for typ := it.Next(); typ != chunkenc.ValNone; typ = it.Next() {
		all = append(all, sampleAt(it, typ))
	}
	require.NoError(t, it.Err())
	return all
}

func sampleAt(it chunkenc.Iterator, typ chunkenc.ValueType) sample {
	s := sample{t: it.AtT(), st: it.AtST()}
	if typ == chunkenc.ValFloat {
		s.t, s.v = it.At()
	} else {
		s.t, s.h = it.AtHistogram(nil)
	}
	return s
}

// completeSeries returns a series that is queried so far in the future that all of its samples have arrived.
func completeSeries(in ...dedup.Replica) dedup.Series { return seriesAt(math.MaxInt64/2, in...) }

// seriesAt returns a series queried at now (Unix ms).
func seriesAt(now int64, in ...dedup.Replica) dedup.Series {
	return dedup.Series{Replicas: in, MinTime: math.MinInt64 / 2, MaxTime: math.MaxInt64 / 2, Now: now}
}

// deduplicate returns the deduplicated samples and checks that replica order does not affect them.
func deduplicate(t testing.TB, in ...dedup.Replica) []sample {
	return deduplicateAt(t, completeSeries().Now, in...)
}

func deduplicateAt(t testing.TB, now int64, in ...dedup.Replica) []sample {
	want := read(t, dedup.Iterate(nil, seriesAt(now, in...)))
	requireSameInBulk(t, want, seriesAt(now, in...))
	in = slices.Clone(in)
	for range in {
		in = append(in[1:], in[0])
		requireSamples(t, want, read(t, dedup.Iterate(nil, seriesAt(now, in...))))
	}
	slices.Reverse(in)
	requireSamples(t, want, read(t, dedup.Iterate(nil, seriesAt(now, in...))))
	return want
}

// deduplicateVia deduplicates replicas that share no timestamp, and checks where the output comes from. The route "aba"
// means that it switches from the first replica to the second and back. A switch requires that no replica covers the
// series alone, so tests usually start the successor late.
func deduplicateVia(t testing.TB, route string, in ...[]sample) []sample {
	t.Helper()
	all := newReplicas(t, in...)
	sourceAt := map[int64]string{}
	for i, replica := range in {
		for _, s := range replica {
			require.Empty(t, sourceAt[s.t], "two replicas have a sample at %d", s.t)
			sourceAt[s.t] = all[i].ID
		}
	}

	got := deduplicate(t, all...)
	var sources []string
	for _, s := range got {
		require.NotEmpty(t, sourceAt[s.t], "no replica has a sample at %d", s.t)
		sources = append(sources, sourceAt[s.t])
	}
	require.Equal(t, route, strings.Join(slices.Compact(sources), ""), format(got))
	return got
}

// requireSameInBulk checks that AppendFloats returns want, unless that has native histograms.
func requireSameInBulk(t testing.TB, want []sample, in dedup.Series) {
	var bulk samples.Iterator
	err := in.AppendFloats(&bulk.Floats, math.MinInt64, math.MaxInt64, samples.All)
	if slices.ContainsFunc(want, func(s sample) bool { return s.h != nil }) {
		require.ErrorIs(t, err, samples.ErrHistograms)
		require.True(t, in.HasHistograms())
		return
	}
	require.NoError(t, err)
	requireSamples(t, want, read(t, &bulk))

	// The same holds for a part of the samples, from sources that leave out every value that they may.
	in.Replicas = slices.Clone(in.Replicas)
	for i, r := range in.Replicas {
		in.Replicas[i].Samples = frugal{r.Samples}
	}
	// The zero Spans needs all samples, and the other one the first 200s of every 1000s.
	// Spans begin only at their Origin, so it lies far before all samples.
	for _, needed := range []samples.Spans{{}, {Origin: -1e12, Period: 1_000_000, Length: 200_000}} {
		part := samples.Iterator{Floats: samples.Floats{Needed: needed}}
		require.NoError(t, in.AppendFloats(&part.Floats, math.MinInt64, math.MaxInt64, samples.All))
		unneeded := func(s sample) bool { return !needed.Overlaps(s.t, s.t) }
		requireSamples(t, slices.DeleteFunc(slices.Clone(want), unneeded), read(t, &part))
	}
}

// frugal is a samples.Reader of floats that follows the hint samples.Floats.NeededValues.
// It returns 0 for each value that is not needed, so the result is wrong if deduplication relies on such a value.
type frugal struct{ chunkenc.Iterable }

func (frugal) HasHistograms() bool { return false }

func (f frugal) AppendFloats(dst *samples.Floats, mint, maxt int64, limit int) error {
	start := dst.Len()
	err := samples.Append(dst, f.Iterable, mint, maxt, limit)
	for i := start; i < dst.Len(); i++ {
		if !dst.NeededValues.Overlaps(dst.Times[i], dst.Times[i]) && !value.IsStaleNaN(dst.At(i)) {
			dst.Values[i] = 0
			dst.Incomplete = true
		}
	}
	return err
}

// requireSamples compares samples bit for bit.
func requireSamples(t testing.TB, want, got []sample, msgAndArgs ...any) {
	t.Helper()
	equal := func(a, b sample) bool {
		if a.h != nil && b.h != nil {
			return a.t == b.t && a.h.Equals(b.h) && a.h.CounterResetHint == b.h.CounterResetHint
		}
		return a.t == b.t && a.st == b.st && (a.h == nil) == (b.h == nil) &&
			math.Float64bits(a.v) == math.Float64bits(b.v)
	}
	if !slices.EqualFunc(want, got, equal) {
		require.Equal(t, format(want), format(got), msgAndArgs...)
		require.Fail(t, "samples differ in fields that are not printed", msgAndArgs...)
	}
}

// format prints samples as "seconds:value". A stale marker's value is S, and a histogram's is "count/reset hint".
func format(all []sample) string {
	var out strings.Builder
	for _, s := range all {
		switch at := float64(s.t) / 1000; {
		case s.stale():
			fmt.Fprintf(&out, "%.12g:S ", at)
		case s.h != nil:
			fmt.Fprintf(&out, "%.12g:%d/%d ", at, s.h.Count, s.h.CounterResetHint)
		default:
			fmt.Fprintf(&out, "%.12g:%v ", at, s.v)
		}
	}
	return out.String()
}

// counterStats returns the unextrapolated increase and the number of resets.
func counterStats(all []sample) (increase float64, resets int) {
	prev := -1
	for i, s := range all {
		if s.stale() {
			continue
		}
		if prev >= 0 {
			switch d := counterValue(s) - counterValue(all[prev]); {
			case d < 0:
				resets++
				increase += counterValue(s)
			default:
				increase += d
			}
		}
		prev = i
	}
	return increase, resets
}

func counterValue(s sample) float64 {
	if s.h != nil {
		return float64(s.h.Count)
	}
	return s.v
}
