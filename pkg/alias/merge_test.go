package alias_test

import (
	"fmt"
	"math"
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
	minute = int64(60_000)
	hour   = 60 * minute
	later  = int64(math.MaxInt64 / 4) // all has come by then
)

var stale = math.Float64frombits(value.StaleNaN)

// point is a sample.
type point struct {
	t int64
	v float64
}

func (p point) T() int64                      { return p.t }
func (p point) ST() int64                     { return p.t - 1 }
func (p point) F() float64                    { return p.v }
func (p point) H() *histogram.Histogram       { return nil }
func (p point) FH() *histogram.FloatHistogram { return nil }
func (p point) Type() chunkenc.ValueType      { return chunkenc.ValFloat }
func (p point) Copy() chunks.Sample           { return p }

// samples can be iterated over.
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

// within returns the samples in [from, to].
func (s samples) within(from, to int64) (in samples) {
	for _, p := range s {
		if p.t >= from && p.t <= to {
			in = append(in, p)
		}
	}
	return in
}

// every returns a sample each 15 s in [from, to), whose values are their times in seconds times factor.
func every(from, to int64, factor float64) (all samples) {
	for t := from; t < to; t += 15_000 {
		all = append(all, point{t, float64(t/1000) * factor})
	}
	return all
}

// merge returns what is shown from a time on: asked and others by their factors, in turns.
func merge(from, now int64, all ...alias.Source) (shown samples) {
	it := alias.Merge(nil, all, now)
	for kind := it.Seek(from); kind != chunkenc.ValNone; kind = it.Next() {
		t, v := it.At()
		if it.AtT() != t || it.AtST() != t-1 {
			panic("it has another time, or began at another time")
		}
		shown = append(shown, point{t, v})
	}
	return shown
}

func named(s samples, factor float64) alias.Source {
	return alias.Source{Alias: alias.Alias{Factor: factor}, Samples: s}
}

func TestOneNameFollowsTheOther(t *testing.T) {
	all := every(0, hour, 1)
	old, renamed := every(0, hour/2, 1000), every(hour/2, hour, 1)
	require.Equal(t, all, merge(0, later, named(renamed, 1), named(old, 1e-3)))
	require.Equal(t, every(0, hour, 1000), merge(0, later, named(old, 1), named(renamed, 1e3)))

	// The scrape that finds the new name ends the old one, and a Prometheus that drops the target does so later.
	for _, at := range []int64{hour / 2, hour/2 + 20_000} {
		ended := append(old[:len(old):len(old)], point{at, stale})
		require.Equal(t, all, merge(0, later, named(renamed, 1), named(ended, 1e-3)))
		require.Equal(t, every(0, hour, 1000), merge(0, later, named(ended, 1), named(renamed, 1e3)))
	}
}

// An exporter may have both names for some time, and may miss scrapes.
func TestTheNameThatWasAskedForCounts(t *testing.T) {
	asked := append(every(20*minute, 30*minute, 1), every(33*minute, 40*minute, 1)...)
	other := every(7_000, hour, 2)
	got := merge(0, later, named(asked, 1), named(other, 1))
	require.Equal(t, append(append(other.within(0, 20*minute-1), asked...), other.within(40*minute-15_000, hour)...), got)

	// After a longer pause, or a marker, it has ended.
	asked = append(append(every(0, 10*minute, 1), every(20*minute, 30*minute, 1)...), point{30 * minute, stale})
	got = merge(0, later, named(asked, 1), named(other, 1))
	want := append(every(0, 10*minute, 1), other.within(10*minute-15_000, 20*minute)...)
	want = append(append(want, asked.within(20*minute, 30*minute-1)...), other.within(30*minute-15_000, hour)...)
	require.Equal(t, want, got)
}

// A series ends when it has ended under all names.
func TestMarkersThatCount(t *testing.T) {
	down := point{10 * minute, stale}
	asked, other := append(every(0, 10*minute, 1), down), append(every(0, 10*minute, 2), down)
	got := merge(0, later, named(asked, 1), named(other, 1))
	require.Len(t, got, len(asked))
	require.True(t, value.IsStaleNaN(got[len(got)-1].v))
}

// The next sample may be on its way: until then another name does not take the place of the one that was asked for.
func TestTheNewestSamples(t *testing.T) {
	asked, other := every(0, 10*minute, 1), every(0, 10*minute+15_001, 2)
	require.Equal(t, asked, merge(0, 10*minute+15_000, named(asked, 1), named(other, 1)))
	require.Len(t, merge(0, 15*minute, named(asked, 1), named(other, 1)), len(asked)+2)
}

// counts is a native histogram.
type counts struct {
	point
	hint histogram.CounterResetHint
}

func (c counts) Type() chunkenc.ValueType { return chunkenc.ValHistogram }
func (c counts) Copy() chunks.Sample      { return c }
func (c counts) H() *histogram.Histogram {
	return &histogram.Histogram{Sum: c.v, CounterResetHint: c.hint}
}
func (c counts) FH() *histogram.FloatHistogram { return c.H().ToFloat(nil) }

type histograms []chunks.Sample

func (h histograms) Iterator(chunkenc.Iterator) chunkenc.Iterator {
	return storage.NewListSeriesIterator(fakeSamples(h))
}

// No factor is applied to them. What a chunk knows of resets holds within one name.
func TestHistograms(t *testing.T) {
	const unknown, no, gauge = histogram.UnknownCounterReset, histogram.NotCounterReset, histogram.GaugeType
	old := histograms{counts{point{0, 1}, no}, counts{point{1, 2}, no}, counts{point{2, stale}, no}}
	renamed := histograms{counts{point{2, 3}, no}, counts{point{3, 4}, no}, counts{point{4, 4}, gauge}}
	it := alias.Merge(nil, []alias.Source{
		{Alias: alias.Alias{Factor: 1}, Samples: renamed}, {Alias: alias.Alias{Factor: 7}, Samples: old},
	}, later)
	for i, want := range []histogram.CounterResetHint{unknown, no, unknown, no, gauge} {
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

// history draws what there is of a GPU under one name: stretches with pauses, and some markers.
func history(t *rapid.T, label string) (all samples) {
	at := rapid.Int64Range(0, 20*minute).Draw(t, label)
	for range rapid.IntRange(0, 5).Draw(t, label) {
		step := rapid.SampledFrom([]int64{15_000, minute, 4 * minute}).Draw(t, label)
		for range rapid.IntRange(1, 40).Draw(t, label) {
			all = append(all, point{at, rapid.SampledFrom([]float64{0, .25, 1, 30, 100, stale, math.NaN()}).Draw(t, label)})
			at += step
		}
		at += rapid.SampledFrom([]int64{0, 3 * minute, 5 * minute, hour}).Draw(t, label)
	}
	return all
}

// What is shown of a time does not depend on where a query begins or ends.
func TestAnswersDoNotDependOnTheRange(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		all := []alias.Source{named(history(t, "asked"), 1), named(history(t, "old"), 100), named(history(t, "older"), 3)}
		now := rapid.Int64Range(0, 6*hour).Draw(t, "now")
		for i := range all {
			all[i].Samples = all[i].Samples.(samples).within(0, now)
		}
		whole := merge(0, now, all...)
		length := rapid.Int64Range(0, hour).Draw(t, "length")
		for mint := int64(0); mint < 3*hour; mint += 5*minute + 7_500 {
			maxt := mint + length
			from, to := alias.ReadRange(mint, maxt)
			var some []alias.Source
			for _, n := range all {
				n.Samples = n.Samples.(samples).within(from, to)
				some = append(some, n)
			}
			want, got := fmt.Sprint(whole.within(mint, maxt)), fmt.Sprint(merge(mint, now, some...).within(mint, maxt))
			if got != want {
				t.Fatalf("between %d and %d ms: got %s, want %s", mint, maxt, got, want)
			}
		}
		last := int64(-1)
		for _, p := range whole {
			if p.t <= last {
				t.Fatalf("%d comes after %d", p.t, last)
			}
			last = p.t
		}
	})
}
