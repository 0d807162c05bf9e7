package dedup_test

import (
	"fmt"
	"math"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"testing"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/dedup"
)

// seeds returns the number of scenarios per metric type. DEDUP_SEEDS overrides it.
func seeds() uint64 {
	if n, err := strconv.ParseUint(os.Getenv("DEDUP_SEEDS"), 10, 64); err == nil {
		return n
	}
	if testing.Short() {
		return 6
	}
	return 60
}

// deviation is the absolute difference between the deduplicated output and the samples of a scraper that never fails.
type deviation struct {
	count    float64 // in the number of samples
	resets   float64 // in the number of counter resets
	increase float64 // in the counter's increase; 1 is the most it can grow in a scrape or exporter refresh interval
	gap      float64 // largest distance from an input sample to an output sample, in intervals
}

func (d *deviation) updateMax(other deviation) {
	d.count = max(d.count, other.count)
	d.resets = max(d.resets, other.resets)
	d.increase = max(d.increase, other.increase)
	d.gap = max(d.gap, other.gap)
}

func withoutStaleMarkers(all []sample) []sample {
	return slices.DeleteFunc(slices.Clone(all), sample.stale)
}

func (s *scenario) compare(out []sample) deviation {
	got := withoutStaleMarkers(out)
	want := s.observable()
	var d deviation
	d.count = math.Abs(float64(len(got) - len(want)))
	if s.kind != gauge {
		increase, resets := counterStats(got)
		trueIncrease, trueResets := counterStats(want)
		d.resets = math.Abs(float64(resets - trueResets))
		d.increase = math.Abs(increase-trueIncrease) / (s.maxRate * float64(max(s.interval, s.refreshInterval)) / 1000)
	}
	// An input sample that is far from every output sample means that a replica could have filled a gap.
	for _, in := range s.replicas {
		for _, x := range withoutStaleMarkers(in) {
			if x.t > s.to-2*s.interval {
				continue // the newest samples may be withheld
			}
			d.gap = max(d.gap, float64(distance(got, x.t))/float64(s.interval))
		}
	}
	return d
}

func TestOutputMatchesIdealScraper(t *testing.T) {
	for _, k := range []kind{counter, gauge, nativeHistogram} {
		t.Run(k.String(), func(t *testing.T) {
			var worst deviation
			outages, samples := 0, 0
			for seed := range seeds() {
				s := newScenario(seed, k, 0)
				in := newReplicas(t, s.replicas...)
				got := deduplicateAt(t, s.to, in...)
				d := s.compare(got)
				name := fmt.Sprintf("seed %d, %v, %d replicas, interval %d s, %d outages, resets %v: %+v",
					seed, k, len(in), s.interval/1000, s.outages, s.resets, d)
				requireIncreasing(t, got, name)
				requireValidHints(t, got, name)
				// The tolerance is one sample, or one interval's increase, for each disruption, plus one for the scrape
				// offset.
				require.LessOrEqual(t, d.count, float64(s.outages+len(s.down)+1), name)
				require.Zero(t, d.resets, name)
				require.LessOrEqual(t, d.increase, float64(s.outages+len(s.resets)+1), name)
				// This bound is empirical. Steps of up to 1.5 intervals do not count as gaps, and switchPoint may drop
				// further samples to avoid a false reset.
				require.LessOrEqual(t, d.gap, 2.1, name)
				d.count /= float64(s.outages + len(s.down) + 1)
				d.increase /= float64(s.outages + len(s.resets) + 1)
				worst.updateMax(d)
				outages += s.outages
				samples += len(got)
			}
			t.Logf("%d samples, %d outages; worst: %.2f samples and %.2f intervals per outage, %v false resets, gap %.2f",
				samples, outages, worst.count, worst.increase, worst.resets, worst.gap)
		})
	}
}

func requireIncreasing(t *testing.T, all []sample, name string) {
	for i := 1; i < len(all); i++ {
		require.Less(t, all[i-1].t, all[i].t, name)
	}
}

// requireValidHints checks each counter reset hint against the preceding sample.
func requireValidHints(t *testing.T, all []sample, name string) {
	var prev *histogram.FloatHistogram
	for _, s := range all {
		if s.h == nil || s.stale() {
			prev = nil
			continue
		}
		hint := s.h.CounterResetHint
		h := s.h.ToFloat(nil)
		h.CounterResetHint = histogram.UnknownCounterReset
		if prev != nil && hint != histogram.UnknownCounterReset {
			require.Equal(t, h.DetectReset(prev), hint == histogram.CounterReset, "%s, at %d", name, s.t)
		}
		prev = h
	}
}

func TestSeekMatchesNext(t *testing.T) {
	for seed := range seeds() {
		for _, k := range []kind{counter, gauge, nativeHistogram} {
			s := newScenario(seed, k, 0)
			in := newReplicas(t, s.replicas...)
			want := read(t, dedup.Iterate(nil, completeSeries(in...)))
			rng := rand.New(rand.NewPCG(seed, 7))
			var it chunkenc.Iterator
			for range 10 {
				it = dedup.Iterate(it, completeSeries(in...))
				at := s.from - 1000
				for {
					at += int64(rng.ExpFloat64() * 3600_000 * rng.Float64())
					i, _ := slices.BinarySearchFunc(want, at, func(x sample, t int64) int { return int(x.t - t) })
					typ := it.Seek(at)
					name := fmt.Sprintf("seed %d, %v, seek %d", seed, k, at)
					require.NoError(t, it.Err(), name)
					if i == len(want) {
						require.Equal(t, chunkenc.ValNone, typ, name)
						break
					}
					require.NotEqual(t, chunkenc.ValNone, typ, name)
					got := sampleAt(it, typ)
					requireSamples(t, want[i:i+1], []sample{got}, name)
					at = got.t + 1
				}
			}
		}
	}
}

func TestChunkBoundaryIndependence(t *testing.T) {
	for seed := range seeds() / 3 {
		for _, k := range []kind{counter, gauge} {
			s := newScenario(seed, k, 0)
			rng := rand.New(rand.NewPCG(seed, 9))
			in := newReplicas(t, s.replicas...)
			want := read(t, dedup.Iterate(nil, completeSeries(in...)))
			for i, samples := range s.replicas {
				var c []chunks.Meta
				for len(samples) > 0 {
					n := min(1+rng.IntN(200), len(samples))
					c = append(c, encodeChunks(t, samples[:n])...)
					samples = samples[n:]
				}
				in[i].Samples = joinChunks(c)
			}
			requireSamples(t, want, read(t, dedup.Iterate(nil, completeSeries(in...))), "seed %d, %v", seed, k)
		}
	}
}

func TestQueryRangeIndependence(t *testing.T) {
	for seed := range seeds() {
		for _, k := range []kind{counter, gauge, nativeHistogram} {
			s := newScenario(seed, k, 0)
			rng := rand.New(rand.NewPCG(seed, 8))
			now := s.to - rng.Int64N(2)*rng.Int64N(s.to-s.from) // the end or a random earlier time, equally often
			full := deduplicateAt(t, now, newReplicas(t, s.between(s.from, now)...)...)
			for range 10 {
				mint := s.from + rng.Int64N(now-s.from)
				maxt := mint + rng.Int64N(now-mint+1)
				from, to := dedup.ReadRange(mint, maxt, now)
				in := newReplicas(t, s.between(from, min(to, now))...)
				series := dedup.Series{Replicas: in, MinTime: mint, MaxTime: maxt, Now: now}
				got := read(t, dedup.Iterate(nil, series))
				requireSameInBulk(t, got, series)
				requireSamples(t, within(mint, maxt, full), within(math.MinInt64, math.MaxInt64, got),
					"seed %d, %v, [%d, %d] at %d", seed, k, mint, maxt, now)
			}
		}
	}
}

// within returns the samples in [mint, maxt]. It clears reset hints, which depend on chunk boundaries.
func within(mint, maxt int64, all []sample) (out []sample) {
	for _, x := range all {
		if x.t >= mint && x.t <= maxt {
			if x.h != nil {
				x.h = x.h.Copy()
				x.h.CounterResetHint = histogram.UnknownCounterReset
			}
			out = append(out, x)
		}
	}
	return out
}

// If the clocks of HA replicas differ by minutes, a switch between them must not make a counter decrease, although it
// may leave a gap or a jump. A real reset can still be counted twice if the output switches again soon afterward, so
// up to a quarter of the scenarios may have a wrong reset count.
func TestLargeClockSkew(t *testing.T) {
	for _, k := range []kind{counter, nativeHistogram} {
		wrong := uint64(0)
		for seed := range seeds() {
			s := skewedScenario(seed, k)
			got := deduplicate(t, newReplicas(t, s.replicas...)...)
			d := s.compare(got)
			name := fmt.Sprintf("seed %d, %v, skew %d s, interval %d s, resets %v: %+v",
				seed, k, s.skew/1000, s.interval/1000, s.resets, d)
			requireIncreasing(t, got, name)
			if d.resets > 0 {
				wrong++
			}
			// To keep a counter from decreasing, switchPoint drops about as much time as the skew. The 10 intervals
			// beyond that are an empirical bound, as is the quarter below.
			require.LessOrEqual(t, d.gap-math.Abs(float64(s.skew))/float64(s.interval), 10.0, name)
		}
		t.Logf("%v: %d of %d scenarios have a wrong reset count", k, wrong, seeds())
		require.LessOrEqual(t, wrong, seeds()/4)
	}
}

// skewedScenario generates a scenario with 30s to 4m of clock skew.
func skewedScenario(seed uint64, k kind) *scenario {
	skew := int64(30_000 + 15_000*(seed%15))
	if seed%2 == 0 {
		skew = -skew
	}
	return newScenario(seed, k, skew)
}

// The output may lag the input by only a few intervals, even after a failover. It lags because the selected replica is
// kept until its next scrape is overdue. The bound of five intervals is empirical.
func TestGaugeFreshness(t *testing.T) {
	for seed := range seeds() {
		s := newScenario(seed, gauge, 0)
		rng := rand.New(rand.NewPCG(seed, 10))
		for range 20 {
			now := s.from + rng.Int64N(s.to-s.from)
			var arrived [][]sample
			newest := int64(math.MinInt64)
			for _, in := range s.replicas {
				in = slices.DeleteFunc(slices.Clone(in), func(x sample) bool { return x.t > now })
				arrived = append(arrived, in)
				if vs := withoutStaleMarkers(in); len(vs) > 0 {
					newest = max(newest, vs[len(vs)-1].t)
				}
			}
			got := withoutStaleMarkers(deduplicateAt(t, now, newReplicas(t, arrived...)...))
			if newest == math.MinInt64 {
				continue
			}
			require.NotEmpty(t, got)
			require.LessOrEqual(t, newest-got[len(got)-1].t, 5*s.interval, "seed %d, at %d", seed, now)
		}
	}
}
