package dedup_test

import (
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/dedup"
)

// In this file, replica a fails and b takes over. Times are in seconds after the failure.

// steps returns a value that is initial, and then changes at each (time, value) pair.
func steps(initial float64, changes ...float64) func(float64) float64 {
	return func(at float64) float64 {
		v := initial
		for i := 0; i < len(changes) && changes[i] <= at; i += 2 {
			v = changes[i+1]
		}
		return v
	}
}

// ramp returns a temperature that rises from 60 to 94 in the two minutes before a fails, and then follows after.
func ramp(after func(float64) float64) func(float64) float64 {
	return func(at float64) float64 {
		if at > 0 {
			return after(at)
		}
		return max(60, math.Round(94+at*34/120))
	}
}

// failover describes what the two replicas scrape, every 15s. a's last scrape is at 0.
type failover struct {
	name  string
	value func(at float64) float64
	lag   float64                  // by how much b's readings are older than their timestamps
	bRead func(at float64) float64 // replaces value for b, if set
	bDown float64                  // for how long b is down before a fails
	bEnd  float64                  // when b ends, if not after 20 minutes
	aBack float64                  // when a resumes, if it does
}

// forEachPlacement calls f with a's last scrape at various times of an hour, and with b's scrapes at various offsets.
func (c failover) forEachPlacement(t *testing.T, f func(t *testing.T, a, b []sample)) {
	t.Run(c.name, func(t *testing.T) {
		read := c.bRead
		if read == nil {
			read = func(at float64) float64 { return c.value(at - c.lag) }
		}
		end := c.bEnd
		if end == 0 {
			end = 1200
		}
		for _, failure := range []float64{1800, 3180, 3285, 3300, 3420, 3570, 3585, 3599} {
			for _, offset := range []float64{1, 7, 14} {
				t.Run(fmt.Sprintf("at %v with offset %v", failure, offset), func(t *testing.T) {
					a := generate(-1500, 1, 15, c.value)
					if c.aBack > 0 {
						a = append(a, generate(c.aBack, 1200, 15, c.value)...)
					}
					b := without(generate(offset-900, end, 15, read), -c.bDown, 0)
					f(t, shifted(a, failure), shifted(b, failure))
				})
			}
		}
	})
}

// failureTime returns the time of the last sample before the first gap.
func failureTime(a []sample) int64 {
	for i := 1; i < len(a); i++ {
		if a[i].t-a[i-1].t > 15_000 {
			return a[i-1].t
		}
	}
	return a[len(a)-1].t
}

func shifted(all []sample, seconds float64) []sample {
	for i := range all {
		all[i].t += int64(seconds * 1000)
	}
	return all
}

// requireRangeIndependence checks that queries agree with want if they end shortly before at (Unix ms), and have only
// the samples in their ReadRange.
func requireRangeIndependence(t *testing.T, want []sample, at int64, a, b []sample) {
	now := completeSeries().Now
	for maxt := at - 6*60_000; maxt <= at; maxt += 30_000 {
		from, to := dedup.ReadRange(0, maxt, now)
		in := newReplicas(t, within(from, to, a), within(from, to, b))
		got := read(t, dedup.Iterate(nil, dedup.Series{Replicas: in, MinTime: 0, MaxTime: maxt, Now: now}))
		requireSamples(t, within(0, maxt, want), got, "up to %d", maxt)
	}
}

func TestSwitchKeepsWhatLagDoesNotExplain(t *testing.T) {
	for _, c := range []failover{
		{name: "XID 79 that both saw once, then 48", value: steps(0, -14.5, 79, 0.5, 48)},
		{name: "XID 79 that both saw, a failed scrape, then 48", value: steps(0, -40, 79, 0.5, 48),
			bRead: steps(0, -40, 79, -15, stale, 0.5, 48)},
		{name: "XID 79 that both saw, then 0, 48 and 0", value: steps(0, -50, 79, -20, 0, 0.5, 48, 60, 0)},
		{name: "XID 79 that both saw, then 48 and 79", value: steps(0, -14.5, 79, 0.5, 48, 20, 79)},
		{name: "XID 79 that both saw, then 48 and 119", value: steps(0, -14.5, 79, 0.5, 48, 20, 119)},
		{name: "XID 79 while b is down, then 48", value: steps(0, -20, 79, 0.5, 48), bDown: 60},
		{name: "XID 79 while b is down, then 48 and 0", value: steps(0, -20, 79, 0.5, 48, 90, 0), bDown: 60},
		{name: "dip that both saw once", value: steps(35, -14.5, 0, 0.5, 35)},
		{name: "dip that both saw, and a second one", value: steps(35, -30, 0, 0.5, 35, 100, 0, 130, 35)},
		{name: "ramp while b is down", value: ramp(constant(60)), bDown: 180},
		{name: "ramp, then one degree less", value: ramp(steps(61, 30, 60)), bDown: 180},
		{name: "ramp, then a slower one", value: ramp(func(at float64) float64 { return 80 + at/15 }), bDown: 180},
		{name: "ramp, and b ends after three minutes", value: ramp(constant(80)), bDown: 180, bEnd: 180},
		{name: "ramp, and b restarts once a is back", value: ramp(constant(60)), bDown: 180, aBack: 120, bEnd: 180},
		{name: "ECC error before a reboot, and b restarts once a is back", value: steps(0, -20, 1, 0.5, 0),
			bDown: 60, aBack: 120, bEnd: 180},
		{name: "two ECC errors before a reboot", value: steps(0, -20, 1, -5, 2, 0.5, 0), bDown: 60},
		{name: "two ECC errors, a reboot, and a third", value: steps(0, -20, 1, -5, 2, 0.5, 0, 60, 1), bDown: 60},
		{name: "ECC error that both saw, a reboot, and two more", value: steps(0, -14.5, 1, 0.5, 0, 20, 2)},
	} {
		c.forEachPlacement(t, func(t *testing.T, a, b []sample) {
			got := deduplicate(t, newReplicas(t, a, b)...)
			last := failureTime(a)
			values := func(all []sample) (distinct []float64) {
				for _, s := range within(0, last, all) {
					distinct = append(distinct, s.v)
				}
				return slices.Compact(distinct)
			}
			require.Equal(t, values(a), values(got), format(got))
			requireRangeIndependence(t, got, last, a, b)
		})
	}
}

func TestSwitchKeepsHistogramsBeforeReset(t *testing.T) {
	// a has the counts 40, 80 and 120. b starts after a restart of the target, whose count then stays at 80.
	a := latencies(0, 600, 15)[:3]
	histograms := generate(37, 600, 15, constant(0))
	for i := range histograms {
		histograms[i].h = a[1].h
	}
	for name, b := range map[string][]sample{"histograms": histograms, "floats": generate(37, 600, 15, constant(80))} {
		t.Run("b has "+name, func(t *testing.T) {
			got := deduplicateVia(t, "ab", a, b)
			require.Equal(t, 120.0, counterValue(got[2]), format(got))
		})
	}
}

// b lags, so a's last samples must be dropped: at every moment after the switch, and whatever happens to b.
func TestLagCausesNoFalseResetAtAnyTime(t *testing.T) {
	fast := func(at float64) float64 { return 10_000 + at }
	restarting := func(at float64) float64 { return math.Mod(fast(at), 10_005) }
	slow := steps(1000, -20, 1001)
	for _, c := range []failover{
		{name: "slow scrape", value: fast, lag: 10},
		{name: "clock skew", value: fast, lag: 240},
		{name: "clock skew, and b was down", value: fast, lag: 120, bDown: 300},
		{name: "slow counter", value: slow, lag: 60},
		{name: "slow counter and the largest skew", value: slow, lag: 300, bDown: 60},
		{name: "counter from zero", value: steps(0, -20, 1, -5, 2), lag: 120, bDown: 60},
		{name: "reset before b catches up", value: restarting, lag: 70},
		{name: "b ends before it catches up", value: fast, lag: 120, bEnd: 60},
		{name: "slow counter, and b ends before it catches up", value: slow, lag: 240, bEnd: 180},
		{name: "b restarts once a is back", value: fast, lag: 240, aBack: 120, bEnd: 180},
		{name: "slow counter, and b restarts once a is back", value: slow, lag: 240, aBack: 120, bEnd: 180},
		{name: "b reads a cache for three minutes", value: fast, bRead: func(at float64) float64 {
			return fast(180*math.Floor((at+5)/180) - 5)
		}},
	} {
		c.forEachPlacement(t, func(t *testing.T, a, b []sample) {
			last := failureTime(a)
			for now := last; now < last+15*60_000; now += 20_000 {
				arrived := within(0, now, b)
				got := read(t, dedup.Iterate(nil, seriesAt(now, newReplicas(t, within(0, now, a), arrived)...)))
				_, want := counterStats(arrived)
				_, resets := counterStats(got)
				require.LessOrEqual(t, resets, want, "%d ms after the switch: %s", now-last, format(got))
			}
			requireRangeIndependence(t, deduplicate(t, newReplicas(t, a, b)...), last, a, b)
		})
	}
}

// The results cache keeps a result once its ReadRange has an end, until a sample in that range changes.
func TestResultIsFinalOnceReadRangeIsClosed(t *testing.T) {
	for _, c := range []failover{
		{name: "b goes on", value: steps(0, -20, 1, -5, 2, 0.5, 0), bDown: 60},
		{name: "b ends", value: ramp(constant(80)), bDown: 180, bEnd: 180},
		{name: "b ends, and a is back", value: ramp(constant(60)), bDown: 180, aBack: 120, bEnd: 180},
	} {
		c.forEachPlacement(t, func(t *testing.T, a, b []sample) {
			final := deduplicate(t, newReplicas(t, a, b)...)
			last := failureTime(a)
			for maxt := last - 5*60_000; maxt <= last; maxt += 30_000 {
				now := maxt
				for _, to := dedup.ReadRange(0, maxt, now); to >= now; _, to = dedup.ReadRange(0, maxt, now) {
					now += 60_000
				}
				got := read(t, dedup.Iterate(nil, dedup.Series{Replicas: newReplicas(t, a, b), MaxTime: maxt, Now: now}))
				requireSamples(t, within(0, maxt, final), got, "up to %d at %d", maxt, now)
			}
		})
	}
}

// randomSwitch is a failover at a random time of an hour, with random scrape intervals and offsets.
type randomSwitch struct {
	rng      *rand.Rand
	interval float64
	failure  float64 // of a, in seconds since the epoch
	bDown    float64 // for how long b is down before that
	bEnd     float64 // after the failure
}

func newRandomSwitch(seed uint64) randomSwitch {
	rng := rand.New(rand.NewPCG(seed, 12))
	s := randomSwitch{rng: rng, interval: oneOf(rng, 5, 15, 15, 30, 60, 120), failure: 3600 + 3600*rng.Float64()}
	s.bDown = oneOf(rng, 0, 300*rng.Float64())
	s.bEnd = oneOf(rng, 600, 600, 600, 400*rng.Float64())
	return s
}

func oneOf(rng *rand.Rand, choices ...float64) float64 { return choices[rng.IntN(len(choices))] }

// scrape returns both replicas' samples of value, whose argument is the time since the failure. b's readings are lag
// seconds older than their timestamps, and each reading is taken up to maxDelay late.
func (s randomSwitch) scrape(value func(float64) float64, lag, maxDelay float64) (a, b []sample) {
	reader := func(lag float64) func(float64) float64 {
		return func(at float64) float64 { return value(at - lag + maxDelay*s.rng.Float64()) }
	}
	a = generate(-900+s.interval*s.rng.Float64(), 0, s.interval, reader(0))
	b = without(generate(-600+s.interval*s.rng.Float64(), s.bEnd, s.interval, reader(lag)), -s.bDown, 0)
	return shifted(a, s.failure), shifted(b, s.failure)
}

// counter returns an integer counter that grows by perSecond on average, and its number of resets. In half of the
// cases, it resets near the switch.
func (s randomSwitch) counter(initial, perSecond float64) (value func(float64) float64, resets int) {
	const origin = 1100 // seconds before the failure
	reset := origin + int(oneOf(s.rng, origin, 600*s.rng.Float64()-300))
	values := make([]float64, 2*origin)
	values[0] = initial
	for second := 1; second < len(values); second++ {
		if second != reset {
			values[second] = values[second-1] + math.Floor(perSecond+s.rng.Float64())
		} else if values[second-1] > 0 {
			resets++
		}
	}
	return func(at float64) float64 { return values[int(origin+at)] }, resets
}

// Keeping peaks must not cost false resets, whether the query comes within minutes of the switch or much later.
func TestFalseResetsAtRandomSwitches(t *testing.T) {
	const switches = 500
	for _, c := range []struct {
		name               string
		initial, perSecond float64
		// limit is the number of results with a false reset if handover.lastKept restores nothing. switchPoint
		// does not hide every decrease that minutes of skew cause; see TestLargeClockSkew.
		limit int
	}{
		{name: "fast counter", initial: 1e6, perSecond: 10.5, limit: 29},
		{name: "slow counter", initial: 1000, perSecond: 0.02, limit: 25},
		{name: "counter near zero", perSecond: 0.003, limit: 42},
	} {
		t.Run(c.name, func(t *testing.T) {
			wrong := 0
			for seed := range uint64(switches) {
				s := newRandomSwitch(seed)
				lag := oneOf(s.rng, 0, 10*s.rng.Float64(), 300*s.rng.Float64(), -300*s.rng.Float64())
				value, want := s.counter(c.initial, c.perSecond)
				a, b := s.scrape(value, lag, oneOf(s.rng, 0, 2, s.interval))
				soon := int64(1000 * (s.failure + 400*s.rng.Float64()))
				for _, now := range []int64{soon, completeSeries().Now} {
					in := newReplicas(t, a, within(0, now, b))
					if _, resets := counterStats(read(t, dedup.Iterate(nil, seriesAt(now, in...)))); resets > want {
						wrong++
					}
				}
			}
			require.LessOrEqual(t, wrong, c.limit)
		})
	}
}

// Each series peaks and falls within a scrape interval of the switch.
func TestPeaksAtRandomSwitches(t *testing.T) {
	for _, c := range []struct {
		name  string
		value func(rng *rand.Rand) func(float64) float64 // falls at 0
	}{
		{"XID 79, then 48", func(rng *rand.Rand) func(float64) float64 {
			return steps(0, -90*rng.Float64(), 79, 0, 48)
		}},
		{"ramp", func(rng *rand.Rand) func(float64) float64 { return ramp(constant(60 + float64(rng.IntN(20)))) }},
		{"ECC errors before a reboot", func(rng *rand.Rand) func(float64) float64 {
			return steps(0, -30-30*rng.Float64(), 1, -30*rng.Float64(), 2, 0, 0)
		}},
	} {
		t.Run(c.name, func(t *testing.T) {
			var lost, total struct{ bothSaw, onlyASaw, bEnded int }
			for seed := range 50 * seeds() {
				s := newRandomSwitch(seed)
				value := c.value(s.rng)
				fall := s.interval * (2*s.rng.Float64() - 1)
				a, b := s.scrape(func(at float64) float64 { return value(at - fall) }, 0, 0)
				got := read(t, dedup.Iterate(nil, completeSeries(newReplicas(t, a, b)...)))
				isLost := 0
				if highest(got) < highest(a) {
					isLost = 1
				}
				// If the hour is young, b may have no gap in it, and then a is not selected.
				aIsSelected := math.Mod(s.failure, hour) > 600+2*s.interval
				switch {
				case highest(b) >= highest(a):
					lost.bothSaw += isLost
					total.bothSaw++
				case aIsSelected && s.bEnd < 600:
					lost.bEnded += isLost
					total.bEnded++
				case aIsSelected:
					lost.onlyASaw += isLost
					total.onlyASaw++
				}
			}
			t.Logf("lost %+v of %+v", lost, total)
			require.Zero(t, lost.bothSaw)
			require.Zero(t, lost.onlyASaw)
		})
	}
}

func highest(all []sample) (v float64) {
	for _, s := range all {
		v = max(v, s.v)
	}
	return v
}
