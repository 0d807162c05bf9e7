package dedup_test

import (
	"errors"
	"math"
	"slices"
	"testing"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/dedup"
)

// In this file, a and b are the samples of two HA replicas (Prometheus servers that scrape the same target). If both
// are equally good, the one passed first to newReplicas is selected. The helpers take times in seconds:
// generate(from, to, interval, value), without(samples, from, to) and secs(time, value, time, value, ...). Sample
// timestamps, Seek and seriesAt use milliseconds.

func linear(at float64) float64 { return at }

func constant(v float64) func(float64) float64 { return func(float64) float64 { return v } }

// drain exhausts it and returns the number of samples.
func drain(it chunkenc.Iterator) (n int) {
	for it.Next() != chunkenc.ValNone {
		n++
	}
	return n
}

func TestEmptyInput(t *testing.T) {
	require.Empty(t, deduplicate(t))
	require.Empty(t, deduplicate(t, newReplicas(t, nil)...))
	require.Empty(t, deduplicate(t, newReplicas(t, nil, nil)...))
	require.Equal(t, "0:S ", format(deduplicate(t, newReplicas(t, nil, secs(0, stale))...)))
}

func TestHealthyReplicaUnchanged(t *testing.T) {
	a, b := generate(3, 20000, 15, linear), generate(0, 20000, 15, linear)
	requireSamples(t, a, deduplicate(t, newReplicas(t, a, b)...))
	requireSamples(t, a, deduplicate(t, newReplicas(t, a, b, b)...))
}

func TestUnselectedReplicaNotDecoded(t *testing.T) {
	const hours = 24
	in := newReplicas(t, generate(0, hours*3600, 15, linear), generate(7, hours*3600, 15, linear))
	read := &countingIterable{in: in[1].Samples}
	in[1].Samples = read
	require.Equal(t, hours*240, drain(dedup.Iterate(nil, completeSeries(in...))))
	require.LessOrEqual(t, read.samples, hours*5+1, "expected one seek and four probe samples per hour")
}

// countingIterable counts decoded samples.
type countingIterable struct {
	in      chunkenc.Iterable
	samples int
}

func (c *countingIterable) Iterator(chunkenc.Iterator) chunkenc.Iterator {
	return &countingIterator{Iterator: c.in.Iterator(nil), c: c}
}

type countingIterator struct {
	chunkenc.Iterator
	c *countingIterable
}

func (i *countingIterator) Next() chunkenc.ValueType {
	i.c.samples++
	return i.Iterator.Next()
}

func (i *countingIterator) Seek(t int64) chunkenc.ValueType {
	i.c.samples++ // in this test, a seek lands at the start of a chunk and so decodes only one sample
	return i.Iterator.Seek(t)
}

func TestScrapeIntervals(t *testing.T) {
	for _, interval := range []float64{1, 5, 15, 30, 60, 300, 3600} {
		a := generate(0, 200*interval, interval, linear)
		b := generate(interval/3, 200*interval, interval, linear)
		a = without(a, 50*interval, 60*interval)
		got := deduplicate(t, newReplicas(t, a, b)...)
		require.LessOrEqual(t, maxGap(got), interval*1.001, "interval %g", interval)
		// b is selected for the hours in which a has its gap. The replicas are out of phase, so the switch to b and the
		// one back can each add or drop a sample.
		require.InDelta(t, 200, len(got), 2, "interval %g", interval)
	}
}

func TestShorterIntervalPreferred(t *testing.T) {
	slow, fast := generate(2, 10000, 30, linear), generate(0, 10000, 5, linear)
	requireSamples(t, fast, deduplicate(t, newReplicas(t, slow, fast)...))
	requireSamples(t, fast, deduplicate(t, newReplicas(t, fast, slow)...))
	// The slower replica is used only during an outage.
	got := deduplicate(t, newReplicas(t, slow, without(fast, 1000, 1200))...)
	require.LessOrEqual(t, maxGap(got), 30.0)
	// This gap is shorter than the slower replica's interval, and causes no switch.
	got = deduplicate(t, newReplicas(t, slow, without(fast, 1000, 1010))...)
	requireSamples(t, without(fast, 1000, 1010), got)
}

func TestIntervalChange(t *testing.T) {
	// The scrape interval is 5s until 1000, 30s until 3000, and then 5s again. The bound of 35s is the longest step in
	// any of the cases, and is derived below.
	change := func(offset float64) []sample {
		all := append(generate(offset, 1000, 5, linear), generate(1000+4*offset, 3000, 30, linear)...)
		return append(all, generate(3000+offset, 4000, 5, linear)...)
	}
	a, b := change(0), change(2)
	got := deduplicate(t, newReplicas(t, a, b)...)
	require.InDelta(t, len(a), len(got), 1)
	require.LessOrEqual(t, maxGap(got), 35.0)

	// A run keeps the interval estimated at its start, and ends at a step of over 1.5 intervals (runAfter). b thus
	// fills the first gap. The second lies in a run that began at 30s, so it goes unnoticed: the output steps 35s, from
	// 3095 to 3130, and lacks six samples. The tolerance of 7 has one to spare.
	for _, gap := range [][2]float64{{1200, 1500}, {3100, 3130}} {
		got = deduplicate(t, newReplicas(t, without(a, gap[0], gap[1]), b)...)
		require.InDelta(t, len(a), len(got), 7)
		require.LessOrEqual(t, maxGap(got), 35.0)
	}

	// One replica is reconfigured before the other.
	lagging := append(generate(2, 1300, 5, linear), generate(1308, 3000, 30, linear)...)
	// a[:260] has 200 samples at 5s and 60 at 30s, so it ends at 2770, before lagging does.
	got = deduplicate(t, newReplicas(t, a[:260], lagging)...)
	require.LessOrEqual(t, maxGap(got), 35.0)
}

// A gauge must lose no samples because its replicas disagree. a ends at 495, and b follows at 502 with a lower value.
func TestGaugeDecreaseAtSwitch(t *testing.T) {
	noise := func(at float64) float64 { return 600 + 30*math.Sin(at*at) }
	sawtooth := func(at float64) float64 { return math.Mod(at, 100) }
	for _, c := range []struct {
		name string
		a, b func(float64) float64
	}{
		{"below all earlier values", noise, func(at float64) float64 { return noise(at) - 300 }},
		{"constant within each replica", constant(1), constant(0)},
		// a ends with 65, 80 and 95, and b continues with 72. A counter would lose two samples.
		{"among the earlier values", sawtooth, func(at float64) float64 { return sawtooth(at - 30) }},
	} {
		t.Run(c.name, func(t *testing.T) {
			a := generate(0, 500, 15, c.a)
			b := generate(37, 1000, 15, c.b)
			requireSamples(t, slices.Concat(a, without(b, 0, 500)), deduplicateVia(t, "ab", a, b))
		})
	}
}

// An idle GPU reads 35 degrees with an occasional blip. It does not decrease repeatedly, so it passes for a counter.
// a ends on a blip at 3000, and b has one at 3202. The switch may cost a's blip, but no other sample.
// A peak is dropped because b goes on to reach it, or ends too early to tell.
func TestNearConstantGauge(t *testing.T) {
	for _, c := range []struct {
		name      string
		blip      float64
		ends      []float64 // of b's samples
		keepsBlip bool
	}{
		{name: "peak looks like clock skew", blip: 36, ends: []float64{3060, 3180, 3240, 3299, 3310, 4000}},
		{name: "one dip", blip: 0, ends: []float64{3060, 3180}, keepsBlip: true},
		{name: "two dips look like the same reset", blip: 0, ends: []float64{3240, 3299, 3310, 4000}},
	} {
		t.Run(c.name, func(t *testing.T) {
			quiet := func(at float64) float64 {
				if at == 3000 || at == 3202 {
					return c.blip
				}
				return 35
			}
			a := generate(0, 3001, 15, quiet)
			kept := a
			if !c.keepsBlip {
				kept = a[:len(a)-1]
			}
			for _, end := range c.ends {
				b := generate(37, end, 15, quiet)
				want := slices.Concat(kept, without(b, 0, 3000))
				requireSamples(t, want, deduplicateVia(t, "ab", a, b), "b ends at %v", end)
			}
		})
	}
}

func TestResetDuringTotalOutage(t *testing.T) {
	v := func(at float64) float64 {
		if at < 600 {
			return 50000 + at
		}
		return at - 600
	}
	a := without(generate(0, 1200, 15, v), 500, 700)
	b := without(generate(7, 1200, 15, v), 480, 680)
	for _, in := range [][]dedup.Replica{newReplicas(t, a, b), newReplicas(t, b, a)} {
		got := deduplicate(t, in...)
		increase, resets := counterStats(got)
		require.Equal(t, 1, resets)
		// The output has a until 495, and b from 682 to 1192. That is an increase of 495 before the reset and 592 after
		// it. The tolerance is only slack.
		require.InDelta(t, 1100, increase, 120)
	}
}

// Each sample keeps its start timestamp when the output switches replicas near a restart of the target, here at 300.
func TestStartTimestampsAcrossRestart(t *testing.T) {
	withST := func(all []sample, st float64) []sample {
		for i := range all {
			all[i].st = int64(st * 1000)
		}
		return all
	}
	t.Run("counter exceeds its old value within one scrape", func(t *testing.T) {
		slow := func(at float64) float64 { return at / 100 }
		a := withST(generate(0, 280, 15, slow), -1000)
		b := append(withST(generate(37, 300, 15, slow), -1000), withST(generate(307, 600, 15, linear), 300)...)
		requireSamples(t, slices.Concat(a, without(b, 0, 270)), deduplicateVia(t, "ab", a, b))
	})

	// When a ends at 390, b still gets the old value from a caching proxy. a's samples from after the restart must be
	// dropped, or else the start timestamp would go back.
	t.Run("successor sees the restart late", func(t *testing.T) {
		old := constant(1e6)
		a := append(withST(generate(0, 300, 15, old), -1000), withST(generate(300, 400, 15, linear), 300)...)
		b := append(withST(generate(37, 450, 15, old), -1000), withST(generate(457, 600, 15, linear), 300)...)
		want := slices.Concat(without(a, 300, 400), without(b, 0, 390))
		requireSamples(t, want, deduplicateVia(t, "ab", a, b))
	})
}

// Each HA replica may make up its own start timestamp for the same counter, which must not cause a reset.
// b's values lag by 20s, so the switch steps 32s, from a's value 255 at 255 to b's value 267 at 287.
func TestSyntheticStartTimestamps(t *testing.T) {
	withST := func(all []sample, st int64) []sample {
		for i := range all {
			all[i].st = st
		}
		return all
	}
	for _, st := range [][2]int64{{1, 200_000}, {200_000, 1}} {
		a := withST(generate(30, 300, 15, linear), st[0])
		b := withST(generate(62, 600, 15, func(at float64) float64 { return at - 20 }), st[1])
		got := deduplicateVia(t, "ab", a, b)
		_, resets := counterStats(got)
		require.Zero(t, resets, format(got))
		requireSamples(t, slices.Concat(without(a, 256, 300), without(b, 0, 287)), got)
	}
}

func TestResetHintClearedAtSwitch(t *testing.T) {
	a, b := latencies(0, 600, 15), latencies(7, 600, 15)
	got := deduplicate(t, newReplicas(t, a[:20], b[10:])...) // got[20] is the first sample from b
	// 20 samples of a, up to 285, and 21 of b, from 292 to 592.
	require.Len(t, got, 41)
	require.Equal(t, histogram.NotCounterReset, got[19].h.CounterResetHint)
	require.Equal(t, histogram.UnknownCounterReset, got[20].h.CounterResetHint)
	require.Equal(t, histogram.NotCounterReset, got[21].h.CounterResetHint)
}

func TestMixedSampleTypes(t *testing.T) {
	histograms := latencies(0, 600, 15)
	// The floats follow the histograms' count, which starts at 40 and grows by 40 per scrape.
	floats := generate(7, 600, 15, func(at float64) float64 { return 40 + 40*at/15 })
	for _, c := range []struct {
		name       string
		a, b, want []sample
	}{
		{"histograms to floats", histograms[:20], floats[10:], slices.Concat(histograms[:20], floats[19:])},
		{"floats to histograms", floats[:20], histograms[10:], slices.Concat(floats[:20], histograms[20:])},
	} {
		t.Run(c.name, func(t *testing.T) {
			got := deduplicateVia(t, "ab", c.a, c.b)
			require.Len(t, got, len(c.want))
			for i, want := range c.want {
				require.Equal(t, want.t, got[i].t)
				require.Equal(t, want.Type(), got[i].Type(), "at %d", want.t)
				require.Equal(t, counterValue(want), counterValue(got[i]), "at %d", want.t)
			}
		})
	}
}

func TestErrorsPropagated(t *testing.T) {
	broken := errors.New("broken")
	a := newReplicas(t, generate(0, 1000, 15, linear))[0]
	b := newReplicas(t, nil, generate(7, 1000, 15, linear))[1]
	bad := func(w dedup.Replica, after int) dedup.Replica {
		w.Samples = failingIterable{in: w.Samples, after: after, err: broken}
		return w
	}
	for _, c := range []struct {
		name     string
		replicas []dedup.Replica
	}{
		{"selected replica fails midway", []dedup.Replica{bad(a, 20), b}},
		{"selected replica fails at once", []dedup.Replica{bad(a, 0), b}},
		{"other replica fails while it is probed", []dedup.Replica{a, bad(b, 2)}},
	} {
		t.Run(c.name, func(t *testing.T) {
			it := dedup.Iterate(nil, completeSeries(c.replicas...))
			drain(it)
			require.ErrorIs(t, it.Err(), broken)
			require.Equal(t, chunkenc.ValNone, it.Next())
			require.Equal(t, chunkenc.ValNone, it.Seek(0))
			it = dedup.Iterate(it, completeSeries(a, b)) // reuse clears the error
			require.Len(t, read(t, it), 67)              // all of a: 1000s at one sample per 15s
		})
	}
}

// failingIterable returns err after a fixed number of samples.
type failingIterable struct {
	in    chunkenc.Iterable
	after int
	err   error
}

func (f failingIterable) Iterator(chunkenc.Iterator) chunkenc.Iterator {
	return &failingIterator{Iterator: f.in.Iterator(nil), left: f.after, err: f.err}
}

type failingIterator struct {
	chunkenc.Iterator
	left int
	err  error
}

func (f *failingIterator) Next() chunkenc.ValueType {
	f.left--
	if f.left < 0 {
		return chunkenc.ValNone
	}
	return f.Iterator.Next()
}

func (f *failingIterator) Seek(t int64) chunkenc.ValueType {
	for typ := f.Next(); ; typ = f.Next() {
		if typ == chunkenc.ValNone || f.AtT() >= t {
			return typ
		}
	}
}

func (f *failingIterator) Err() error {
	if f.left < 0 {
		return f.err
	}
	return nil
}

func TestSeekBackward(t *testing.T) {
	it := dedup.Iterate(nil, completeSeries(newReplicas(t, secs(0, 1, 15, 2, 30, 3), secs(7, 1))...))
	require.Equal(t, chunkenc.ValFloat, it.Seek(15_000))
	require.Equal(t, chunkenc.ValFloat, it.Seek(3_000))
	require.Equal(t, int64(15_000), it.AtT())
	require.Equal(t, chunkenc.ValFloat, it.Next())
	require.Equal(t, chunkenc.ValNone, it.Seek(31_000))
	require.Equal(t, chunkenc.ValNone, it.Next())
	require.Equal(t, chunkenc.ValNone, it.Seek(0))

	bounded := completeSeries(newReplicas(t, secs(0, 1, 15, 2, 30, 3), secs(7, 1))...)
	bounded.MinTime, bounded.MaxTime = 10_000, 20_000
	it = dedup.Iterate(it, bounded)
	require.Equal(t, chunkenc.ValFloat, it.Seek(0))
	require.Equal(t, int64(15_000), it.AtT())
	for range 3 {
		require.Equal(t, chunkenc.ValNone, it.Next())
		require.Equal(t, chunkenc.ValNone, it.Seek(0))
	}
}

func TestUnboundedRange(t *testing.T) {
	a := generate(3, 3000, 15, linear)
	all := completeSeries(newReplicas(t, a, generate(7, 3000, 15, linear))...)
	all.MinTime, all.MaxTime = math.MinInt64, math.MaxInt64
	requireSamples(t, a, read(t, dedup.Iterate(nil, all)))
	from, to := dedup.ReadRange(all.MinTime, all.MaxTime, all.Now)
	require.Less(t, from, int64(0))
	require.Greater(t, to, all.Now)
}

func TestIteratorReuseAllocs(t *testing.T) {
	in := seriesAt(20_000_000, newReplicas(t, generate(0, 20000, 15, linear), generate(7, 20000, 15, linear))...)
	it := dedup.Iterate(nil, in)
	require.Zero(t, testing.AllocsPerRun(10, func() {
		it = dedup.Iterate(it, in)
		drain(it)
	}))
}

// Storage returns whole chunks, so one replica may have samples beyond the read range while another does not. Here b
// has some from 2h on. Switching to it must not drop any of a's samples from the queried range.
func TestSamplesBeyondReadRangeIgnored(t *testing.T) {
	const hour, from, to = 3600., 4000, 6800
	// The read range ends at 2h. A switch there would drop a's samples within a third of an interval before it, which
	// for 1800s includes the queried one at 6700.
	for _, interval := range []float64{60, 1800} {
		a := generate(1300, 2*hour, interval, linear)
		b := append(generate(0, hour/2, interval, linear), secs(2*hour, 0, 2*hour+interval, 1)...) // counter reset
		it := dedup.Iterate(nil, dedup.Series{
			Replicas: []dedup.Replica{{ID: "a", Samples: cutChunks(t, a)}, {ID: "b", Samples: cutChunks(t, b)}},
			MinTime:  from * 1000, MaxTime: to * 1000, Now: 100 * hour * 1000,
		})
		for _, want := range without(without(a, 0, from), to+1, 2*hour) {
			require.Equal(t, chunkenc.ValFloat, it.Next(), "interval %v: sample at %d", interval, want.t)
			require.Equal(t, want.t, it.AtT())
		}
		require.Equal(t, chunkenc.ValNone, it.Next())
		require.NoError(t, it.Err())
	}
}
