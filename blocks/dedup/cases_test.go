package dedup_test

import (
	"math"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/dedup"
)

// In this file, a and b are the samples of two HA replicas (Prometheus servers that scrape the same target). If both
// are equally good, the one passed first to newReplicas is selected. The helpers take times in seconds:
// generate(from, to, interval, value), without(samples, from, to) and secs(time, value, time, value, ...). Only
// deduplicateAt and seriesAt take the current time in milliseconds. format prints "seconds:value", with S for a stale
// marker.

// HA replicas that scrape at nearly the same time can disagree slightly on a counter, which must not look like a reset.
func TestNearlySimultaneousScrapesCauseNoFalseReset(t *testing.T) {
	for _, c := range []struct {
		name   string
		offset float64
	}{
		{"under a second apart", 0.9},
		{"under a third of an interval apart", 5.9},
		{"half an interval apart", 10.8},
	} {
		t.Run(c.name, func(t *testing.T) {
			// a ends with 1031 at 100s, and b then reads 1030.
			a := generate(0, 101, 20, func(at float64) float64 { return 1001 + 6*math.Floor(at/20) })
			b := generate(40+c.offset, 200, 20, func(at float64) float64 { return 1000 + 6*math.Floor(at/20) })
			got := deduplicateVia(t, "ab", a, b)
			increase, resets := counterStats(got)
			require.Zero(t, resets, format(got))
			require.Equal(t, 53.0, increase, format(got)) // from 1001 to 1054
		})
	}
}

// a fails at 300s and b at 600s, and each successor reads 1 less at nearly the same time. Its sample replaces the last
// one of the failed replica, so the step is an interval of 20s plus the offset between them.
func TestFailoverCausesNoFalseReset(t *testing.T) {
	counter := func(initial float64) func(float64) float64 {
		return func(at float64) float64 { return initial + 6*math.Floor(at/20) }
	}
	a := generate(0, 300, 20, counter(1001))
	b := generate(100.8, 600, 20, counter(1000))
	c := generate(400.9, 1000, 20, counter(999))
	got := deduplicateVia(t, "abc", a, b, c)
	_, resets := counterStats(got)
	require.Zero(t, resets, format(got))
	require.Equal(t, 20.8, maxGap(got), format(got))
}

// maxGap returns the longest step between samples, in seconds.
func maxGap(all []sample) float64 {
	var gap int64
	for i := 1; i < len(all); i++ {
		gap = max(gap, all[i].t-all[i-1].t)
	}
	return float64(gap) / 1000
}

// One replica sees the counter reset at 75s, but the other not until 112s. The output must contain it once, wherever
// the switch falls.
func TestStaggeredResetCountedOnce(t *testing.T) {
	early := slices.Concat(generate(0, 75, 15, constant(46900)),
		secs(75, 40, 90, 60, 105, 80, 120, 100, 135, 120, 150, 140, 165, 160))
	late := slices.Concat(generate(7, 60, 15, constant(46900)),
		secs(67, 47000, 82, 47000, 97, 47000, 112, 90, 127, 110, 142, 130, 157, 160))
	for _, c := range []struct {
		name               string
		failing, successor []sample
	}{
		{"early replica fails", early, late},
		{"late replica fails", late, early},
	} {
		t.Run(c.name, func(t *testing.T) {
			for failure := 75.0; failure <= 135; failure += 15 {
				got := deduplicateVia(t, "ab", without(c.failing, failure, 200), without(c.successor, 0, 30))
				increase, resets := counterStats(got)
				require.Equal(t, 1, resets, format(got))
				// The counter grows by 160 after the reset. Only the late replica sees it grow by 100 before.
				require.Contains(t, []float64{160, 260}, increase, format(got))
			}
		})
	}
}

func TestNoOldValueAfterReset(t *testing.T) {
	a := secs(0, 46900, 15, 40, 30, 60)
	b := secs(7, 47000, 22, 47000, 37, 47000, 52, 90, 67, 110)
	require.Equal(t, "7:47000 22:47000 37:47000 52:90 67:110 ", format(deduplicate(t, newReplicas(t, a, b)...)))
	// b's samples from before the reset must not follow a's from after it. b now outlasts a by less than an interval,
	// so a wins the tie, and repeatsLastScrape drops b's sample at 37s.
	require.Equal(t, "0:46900 15:40 30:60 ", format(deduplicate(t, newReplicas(t, a, b[:3])...)))
}

func TestGapFilled(t *testing.T) {
	a := without(generate(0, 1200, 15, linear), 300, 480)
	var flapping []sample // a, but also missing every other scrape between 600s and 900s
	for i, s := range a {
		if s.t < 600_000 || s.t >= 900_000 || i%2 == 0 {
			flapping = append(flapping, s)
		}
	}
	b := generate(127, 1000, 15, linear) // covers a's gaps, but neither its start nor its end
	for _, got := range [][]sample{deduplicateVia(t, "aba", flapping, b), deduplicateVia(t, "bab", b, flapping)} {
		require.LessOrEqual(t, maxGap(got), 15.0, format(got))
		for minute := int64(1); minute < 20; minute++ {
			n := 0
			for _, s := range got {
				if s.t > (minute-1)*60_000 && s.t <= minute*60_000 {
					n++
				}
			}
			require.GreaterOrEqual(t, n, 3, "minute %d", minute)
			require.LessOrEqual(t, n, 5, "minute %d", minute)
		}
	}
}

func TestStaleMarkerSuppressedByValue(t *testing.T) {
	a := secs(0, 1, 15, stale, 30, 3)
	got := deduplicate(t, newReplicas(t, a, secs(0, 1, 15, 2, 30, 3))...)
	require.Equal(t, "0:1 15:2 30:3 ", format(got))
	got = deduplicate(t, newReplicas(t, secs(0, 1, 15, 2, 30, 3), a)...)
	require.Equal(t, "0:1 15:2 30:3 ", format(got))
	got = deduplicate(t, newReplicas(t, a, secs(0, 1, 15.5, 2, 30, 3))...)
	require.Equal(t, "0:1 15.5:2 30:3 ", format(got))
	got = deduplicate(t, newReplicas(t, a, a)...)
	require.Equal(t, "0:1 15:S 30:3 ", format(got))

	// Only the samples up to t=20 have arrived.
	got = deduplicate(t, newReplicas(t, a[:2], secs(0, 1, 15.5, 2))...)
	require.Equal(t, "0:1 15.5:2 ", format(got))
	got = deduplicate(t, newReplicas(t, a[:2], secs(0, 1, 15, stale))...)
	require.Equal(t, "0:1 15:S ", format(got))

	// b has a single sample, and its next one is not yet overdue.
	got = deduplicateAt(t, 18_000, newReplicas(t, a[:2], secs(5, 1))...)
	require.Equal(t, "0:1 5:1 ", format(got), "a's stale marker must be dropped, because the series has not ended on b")
}

func TestStaleMarkerEmittedOnce(t *testing.T) {
	flat := func(float64) float64 { return 7 }
	a := append(generate(0, 300, 15, flat), secs(300, stale)...)
	b := append(generate(7, 300, 15, flat), secs(307, stale)...)
	got := deduplicate(t, newReplicas(t, a, b)...)
	requireSamples(t, a, got)

	// The series reappears.
	a = append(a, generate(600, 900, 15, flat)...)
	b = append(b, generate(592, 900, 15, flat)...)
	requireSamples(t, a, deduplicate(t, newReplicas(t, a, b)...))

	// One replica stopped much earlier without a stale marker.
	requireSamples(t, a, deduplicate(t, newReplicas(t, a, b[:4])...))
	a = generate(0, 100, 15, flat)
	b = append(generate(7, 300, 15, flat), secs(307, stale)...)
	got = deduplicate(t, newReplicas(t, a, b)...)
	require.True(t, got[len(got)-1].stale())
	require.Equal(t, int64(307_000), got[len(got)-1].t)
}

// An HA replica is selected for each hour, so the stale marker is placed at and around the start of one.
func TestStaleMarkerAtHourBoundary(t *testing.T) {
	flat := func(float64) float64 { return 7 }
	for _, end := range []float64{3585, 3600, 3615, 7200} {
		a := slices.Concat(generate(0, end, 15, flat), secs(end, stale), generate(end+15, 9000, 15, flat))
		b := slices.Concat(generate(7, end, 15, flat), secs(end+7, stale), generate(end+22, 9000, 15, flat))
		requireSamples(t, a, deduplicate(t, newReplicas(t, a)...), end)
		requireSamples(t, a, deduplicate(t, newReplicas(t, a, a)...), end)
		requireSamples(t, a, deduplicate(t, newReplicas(t, a, b)...), end)
		for _, s := range deduplicate(t, newReplicas(t, a, generate(7, 9000, 15, flat))...) {
			require.False(t, s.stale(), "stale marker must be dropped because the other HA replica has no gap: %v", s)
		}
	}
}

// A series resumes 100s after a stale marker, well within its 600s scrape interval. Only a switch between replicas
// drops samples that are this close together, so all of them must be kept.
func TestSeriesResumesWithinInterval(t *testing.T) {
	a := points("0 600 1200 1800 2400 2500:S 2600 2650")
	requireSamples(t, a, deduplicateAt(t, 7_200_000, newReplicas(t, a)...))
	requireSamples(t, a, deduplicateAt(t, 7_200_000, newReplicas(t, a, a)...))
}

// A machine fails along with the Prometheus running on it (dead), so only the other replica writes a stale marker.
// wantDeadFirst and wantOtherFirst are the results when that replica is the preferred one.
func TestStaleMarkerDuringFailover(t *testing.T) {
	for _, c := range []struct{ name, dead, other, wantDeadFirst, wantOtherFirst string }{
		{
			// The runs end within an interval of each other, so the preferred replica wins. If that is other,
			// repeatsLastScrape drops dead's 30, because the series has ended.
			name: "marker at the next scrape", dead: "0 15 30", other: "7 22 37:S",
			wantDeadFirst: "0 15 30 37:S", wantOtherFirst: "7 22 37:S",
		},
		{
			// Switching to other for its marker also brings in 37, which shortens the step; see switchPoint.
			name: "marker one scrape later", dead: "0 15 30", other: "7 22 37 52:S",
			wantDeadFirst: "0 15 30 37 52:S", wantOtherFirst: "7 22 37 52:S",
		},
		{
			name: "dead replica scrapes later", dead: "7 22 37", other: "0 15 30 45:S",
			wantDeadFirst: "7 22 37 45:S", wantOtherFirst: "0 15 30 45:S",
		},
		{
			// Here and below, samples follow later in the hour, so repeatsLastScrape keeps dead's 30.
			name: "other replica sees the recovery", dead: "0 15 30", other: "7 22 37:S 600 615",
			wantDeadFirst: "0 15 30 37:S 600 615", wantOtherFirst: "7 22 30 37:S 600 615",
		},
		{
			name: "dead replica sees the recovery", dead: "0 15 30 600 615", other: "7 22 37:S",
			wantDeadFirst: "0 15 30 37:S 600 615", wantOtherFirst: "7 22 30 37:S 600 615",
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			dead, other := points(c.dead), points(c.other)
			requireSamples(t, points(c.wantDeadFirst), deduplicateAt(t, 700_000, newReplicas(t, dead, other)...), c)
			requireSamples(t, points(c.wantOtherFirst), deduplicateAt(t, 700_000, newReplicas(t, other, dead)...), c)
		})
	}

	// The marker is withheld while the other replica's next sample may still arrive.
	// hasValueAt waits for 1.5 scrape intervals plus deliveryDelay, which for a is until 30 + 22.5 + 15 = 67.5s.
	a, b := points("0 15 30"), points("7 22 37:S")
	require.Equal(t, "0:1 15:1 30:1 ", format(deduplicateAt(t, 50_000, newReplicas(t, a, b)...)))
	require.Equal(t, "7:1 22:1 ", format(deduplicateAt(t, 50_000, newReplicas(t, b, a)...)))
}

func TestNaNPreserved(t *testing.T) {
	a := secs(0, 1, 15, math.NaN(), 30, 3, 45, math.NaN())
	b := secs(7, 1, 22, 2, 37, 3, 52, 4)
	require.Equal(t, "0:1 15:NaN 30:3 45:NaN ", format(deduplicate(t, newReplicas(t, a, b)...)))
	require.Equal(t, "7:1 22:2 37:3 52:4 ", format(deduplicate(t, newReplicas(t, a[:2], b)...)))
}

func TestSparseSamplesKept(t *testing.T) {
	a := secs(0, 1, 120, 1)
	b := append(secs(0, 1, 120, 1, 180, 1), generate(480, 800, 60, func(float64) float64 { return 1 })...)
	for _, in := range [][]dedup.Replica{newReplicas(t, a, b), newReplicas(t, b, a)} {
		got := deduplicate(t, in...)
		require.Contains(t, format(got), " 120:1 180:1 480:1 540:1 ")
		require.LessOrEqual(t, maxGap(got), 300.0)
	}
}

func TestFailoverContinuity(t *testing.T) {
	values := generate(0, 301, 30, linear)
	successor := generate(73, 600, 30, linear)
	want := slices.Concat(values, without(successor, 0, 300))
	for _, c := range []struct {
		name    string
		failing []sample
	}{
		{"without a stale marker", values},
		{"with a stale marker", slices.Concat(values, secs(330, stale))},
	} {
		t.Run(c.name, func(t *testing.T) {
			requireSamples(t, want, deduplicateVia(t, "ab", c.failing, successor))
			requireSamples(t, want, deduplicateVia(t, "ba", successor, c.failing))
		})
	}
}

func TestIdenticalSamples(t *testing.T) {
	x := generate(0, 3600, 30, func(at float64) float64 { return math.Sin(at) })
	for _, in := range [][][]sample{{x}, {x, x}, {x, x, x}, {x[:60], x, x[50:]}} {
		requireSamples(t, x, deduplicate(t, newReplicas(t, in...)...))
	}
	requireSamples(t, x, deduplicate(t, newReplicas(t, x[:61], x[60:])...))
	requireSamples(t, x, deduplicate(t, newReplicas(t, x[:61], x[55:])...))
}

// points parses timestamps in seconds into samples of value 1. The suffix ":S" denotes a stale marker.
func points(times string) []sample {
	var all []sample
	for _, s := range strings.Fields(times) {
		v := 1.0
		if strings.HasSuffix(s, ":S") {
			v = stale
		}
		at, err := strconv.Atoi(strings.TrimSuffix(s, ":S"))
		if err != nil {
			panic(err)
		}
		all = append(all, secs(float64(at), v)...)
	}
	return all
}

// One replica cannot reach the target for hours and reports up == 0.
func TestUpPrefersSuccessfulScrape(t *testing.T) {
	const start = 72000.0
	one := func(float64) float64 { return 1 }
	down := func(from, to float64) func(float64) float64 {
		return func(at float64) float64 {
			if at >= start+from && at < start+to {
				return 0
			}
			return 1
		}
	}
	dedupUp := func(elapsed float64, in ...[]sample) []sample {
		up := seriesAt(int64((start+elapsed)*1000), newReplicas(t, in...)...)
		up.Up = true
		return read(t, dedup.Iterate(nil, up))
	}
	zeros := func(all []sample) (n int) {
		for _, s := range all {
			if s.v == 0 {
				n++
			}
		}
		return n
	}

	partitioned := generate(start, start+30000, 15, down(600, 20000))
	healthy := generate(start+7, start+30000, 15, one)
	for _, in := range [][][]sample{{partitioned, healthy}, {healthy, partitioned}, {partitioned, partitioned, healthy}} {
		got := dedupUp(30000, in...)
		require.Zero(t, zeros(got), format(slices.DeleteFunc(got, func(x sample) bool { return x.v != 0 })))
		require.InDelta(t, 2000, len(got), 2)
		require.LessOrEqual(t, maxGap(got), 23.0) // A switch may add the offset of 7s or 8s to an interval of 15s.
	}

	// If all replicas report the target as down, every zero is kept.
	a := generate(start, start+3000, 15, down(600, 1200))
	b := generate(start+7, start+3000, 15, down(600, 1200))
	got := dedupUp(3000, a, b)
	require.Equal(t, 40, zeros(got)) // 600s at one scrape per 15s
	require.InDelta(t, 200, len(got), 1)
	a = generate(start, start+3000, 15, down(0, 3000))
	b = generate(start+7, start+3000, 15, down(0, 3000))
	requireSamples(t, a, dedupUp(3000, a, b))

	// The only replica that can reach the target has an outage.
	got = dedupUp(30000, partitioned, without(healthy, start+5000, start+5600))
	require.InDelta(t, 40, zeros(got), 2)

	// A recent zero is withheld until the other replica's scrape is overdue. b's last sample is at 592s, so that is at
	// 629.5s, after 1.5 intervals plus deliveryDelay.
	a = generate(start, start+601, 15, down(600, 700))
	b = generate(start+7, start+600, 15, one)
	require.Zero(t, zeros(dedupUp(601, a, b)))
	require.NotZero(t, zeros(dedupUp(640, a, b)))
}
