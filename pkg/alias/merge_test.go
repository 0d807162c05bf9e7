package alias_test

import (
	"fmt"
	"math"
	"slices"
	"testing"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"

	"github.com/varvedb/varve/pkg/alias"
)

const (
	minute    = int64(60_000)
	hour      = 60 * minute
	farFuture = int64(math.MaxInt64 / 4)
)

var stale = math.Float64frombits(value.StaleNaN)

type point struct {
	t int64
	v float64
}

func (p point) T() int64                      { return p.t }
func (p point) ST() int64                     { return p.t - 1 } // arbitrary; merge checks that it is passed through
func (p point) F() float64                    { return p.v }
func (p point) H() *histogram.Histogram       { return nil }
func (p point) FH() *histogram.FloatHistogram { return nil }
func (p point) Type() chunkenc.ValueType      { return chunkenc.ValFloat }
func (p point) Copy() chunks.Sample           { return p }

type samples []point

func (s samples) Iterator(chunkenc.Iterator) chunkenc.Iterator {
	all := make([]chunks.Sample, len(s))
	for i, p := range s {
		all[i] = p
	}
	return storage.NewListSeriesIterator(fakeSamples(all))
}

type fakeSamples []chunks.Sample

func (s fakeSamples) Get(i int) chunks.Sample { return s[i] }
func (s fakeSamples) Len() int                { return len(s) }

// within returns the samples in [mint, maxt].
func (s samples) within(mint, maxt int64) (in samples) {
	for _, p := range s {
		if p.t >= mint && p.t <= maxt {
			in = append(in, p)
		}
	}
	return in
}

// every returns one sample per 15 s in [from, to). Each value is the timestamp in seconds times factor.
func every(from, to int64, factor float64) (all samples) {
	for t := from; t < to; t += 15_000 {
		all = append(all, point{t, float64(t/1000) * factor})
	}
	return all
}

// merge returns the merged samples at or after from.
// With farFuture as now, no source is waiting for a sample, so each ends at its last one.
func merge(from, now int64, sources ...alias.Source) (out samples) {
	it := alias.Merge(nil, sources, now)
	for kind := it.Seek(from); kind != chunkenc.ValNone; kind = it.Next() {
		t, v := it.At()
		if it.AtT() != t || it.AtST() != t-1 {
			panic("AtT or AtST is inconsistent with At")
		}
		out = append(out, point{t, v})
	}
	return out
}

// source returns a source whose values Merge multiplies by factor, to convert them to the queried unit.
func source(s samples, factor float64) alias.Source {
	return alias.Source{Alias: alias.Alias{Factor: factor}, Samples: s}
}

func TestMergeFromEarliestTime(t *testing.T) {
	all := every(0, hour, 1)
	require.Equal(t, all, merge(math.MinInt64, farFuture, source(all, 1), source(nil, 1)))
}

func TestMergeAcrossRename(t *testing.T) {
	all := every(0, hour, 1)
	old, renamed := every(0, hour/2, 1000), every(hour/2, hour, 1)
	require.Equal(t, all, merge(0, farFuture, source(renamed, 1), source(old, 1e-3)))
	require.Equal(t, every(0, hour, 1000), merge(0, farFuture, source(old, 1), source(renamed, 1e3)))

	// The old series gets a stale marker in the first scrape of the new name, or later if the target is dropped.
	for _, at := range []int64{hour / 2, hour/2 + 20_000} {
		withStaleMarker := append(slices.Clip(old), point{at, stale})
		require.Equal(t, all, merge(0, farFuture, source(renamed, 1), source(withStaleMarker, 1e-3)))
		require.Equal(t, every(0, hour, 1000), merge(0, farFuture, source(withStaleMarker, 1), source(renamed, 1e3)))
	}
}

// If an exporter exposes both names for a while, the queried name (the first source) wins, even across a few missed
// scrapes.
func TestMergePrefersQueriedName(t *testing.T) {
	queried := append(every(20*minute, 30*minute, 1), every(33*minute, 40*minute, 1)...)
	// The 3-minute gap is below the 5 minutes at which Merge switches sources. The offset of 7 s keeps the timestamps
	// of the two apart. The alias takes over right after the last queried sample, at 40m - 15s.
	other := every(7_000, hour, 2)
	got := merge(0, farFuture, source(queried, 1), source(other, 1))
	require.Equal(t, slices.Concat(other.within(0, 20*minute-1), queried, other.within(40*minute-15_000, hour)), got)

	// After a longer gap or a stale marker, the alias takes over.
	queried = slices.Concat(every(0, 10*minute, 1), every(20*minute, 30*minute, 1), samples{{30 * minute, stale}})
	got = merge(0, farFuture, source(queried, 1), source(other, 1))
	want := slices.Concat(
		every(0, 10*minute, 1),
		other.within(10*minute-15_000, 20*minute),
		queried.within(20*minute, 30*minute-1),
		other.within(30*minute-15_000, hour),
	)
	require.Equal(t, want, got)
}

// The merged series goes stale only when all sources have.
func TestMergeStaleMarkers(t *testing.T) {
	down := point{10 * minute, stale}
	queried := append(every(0, 10*minute, 1), down)
	other := append(every(0, 10*minute, 2), down)
	got := merge(0, farFuture, source(queried, 1), source(other, 1))
	require.Len(t, got, len(queried))
	require.True(t, value.IsStaleNaN(got[len(got)-1].v))
}

// An alias must not take over while the next sample of the queried metric may still arrive.
func TestMergeWaitsForPendingSample(t *testing.T) {
	queried := every(0, 10*minute, 1)
	other := every(0, 10*minute+15_001, 2)
	require.Equal(t, queried, merge(0, 10*minute+15_000, source(queried, 1), source(other, 1)))
	// Five minutes later, that sample is overdue, and the alias's last two samples are used.
	require.Len(t, merge(0, 15*minute, source(queried, 1), source(other, 1)), len(queried)+2)
}

// histogramPoint is a native histogram sample.
type histogramPoint struct {
	point
	hint histogram.CounterResetHint
}

func (c histogramPoint) Type() chunkenc.ValueType { return chunkenc.ValHistogram }
func (c histogramPoint) Copy() chunks.Sample      { return c }
func (c histogramPoint) H() *histogram.Histogram {
	return &histogram.Histogram{Sum: c.v, CounterResetHint: c.hint}
}
func (c histogramPoint) FH() *histogram.FloatHistogram { return c.H().ToFloat(nil) }

type histograms []chunks.Sample

func (h histograms) Iterator(chunkenc.Iterator) chunkenc.Iterator {
	return storage.NewListSeriesIterator(fakeSamples(h))
}

// Histograms are not scaled, and counter reset hints are cleared when the source changes.
func TestMergeHistograms(t *testing.T) {
	const unknown, noReset, gauge = histogram.UnknownCounterReset, histogram.NotCounterReset, histogram.GaugeType
	old := histograms{
		histogramPoint{point{0, 1}, noReset}, histogramPoint{point{1, 2}, noReset},
		histogramPoint{point{2, stale}, noReset},
	}
	renamed := histograms{
		histogramPoint{point{2, 3}, noReset}, histogramPoint{point{3, 4}, noReset},
		histogramPoint{point{4, 4}, gauge},
	}
	it := alias.Merge(nil, []alias.Source{
		{Alias: alias.Alias{Factor: 1}, Samples: renamed}, {Alias: alias.Alias{Factor: 7}, Samples: old},
	}, farFuture)
	// Times 0 and 1 come from old, and 2 to 4 from renamed. The first sample from each source loses its hint.
	for i, want := range []histogram.CounterResetHint{unknown, noReset, unknown, noReset, gauge} {
		require.Equal(t, chunkenc.ValHistogram, it.Next())
		at, h := it.AtHistogram(nil)
		require.EqualValues(t, i, at)
		require.Equal(t, want, h.CounterResetHint, i)
		require.Equal(t, []float64{1, 2, 3, 4, 4}[i], h.Sum)
		_, float := it.AtFloatHistogram(nil)
		require.Equal(t, want, float.CounterResetHint, i)
	}
	require.Equal(t, chunkenc.ValNone, it.Next())
}

// drawSamples generates a series with gaps and stale markers.
func drawSamples(t *rapid.T, label string) (all samples) {
	at := rapid.Int64Range(0, 20*minute).Draw(t, label)
	for range rapid.IntRange(0, 5).Draw(t, label) {
		step := rapid.SampledFrom([]int64{15_000, minute, 4 * minute}).Draw(t, label)
		for range rapid.IntRange(1, 40).Draw(t, label) {
			v := rapid.SampledFrom([]float64{0, .25, 1, 30, 100, stale, math.NaN()}).Draw(t, label)
			all = append(all, point{at, v})
			at += step
		}
		at += rapid.SampledFrom([]int64{0, 3 * minute, 5 * minute, hour}).Draw(t, label)
	}
	return all
}

func TestMergeIndependentOfQueryRange(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		all := []alias.Source{
			source(drawSamples(t, "queried"), 1), source(drawSamples(t, "old"), 100), source(drawSamples(t, "older"), 3),
		}
		now := rapid.Int64Range(0, 6*hour).Draw(t, "now")
		for i := range all {
			all[i].Samples = all[i].Samples.(samples).within(0, now)
		}
		full := merge(0, now, all...)
		length := rapid.Int64Range(0, hour).Draw(t, "length")
		for mint := int64(0); mint < 3*hour; mint += 5*minute + 7_500 {
			maxt := mint + length
			from, to := alias.ReadRange(mint, maxt)
			var clipped []alias.Source
			for _, c := range all {
				c.Samples = c.Samples.(samples).within(from, to)
				clipped = append(clipped, c)
			}
			// Compare as text, because NaN is not equal to itself.
			want := fmt.Sprint(full.within(mint, maxt))
			got := fmt.Sprint(merge(mint, now, clipped...).within(mint, maxt))
			if got != want {
				t.Fatalf("between %d and %d ms: got %s, want %s", mint, maxt, got, want)
			}
		}
		last := int64(-1)
		for _, p := range full {
			if p.t <= last {
				t.Fatalf("timestamp %d is out of order after %d", p.t, last)
			}
			last = p.t
		}
	})
}
