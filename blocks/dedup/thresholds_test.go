package dedup_test

import (
	"math"
	"slices"
	"testing"

	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/dedup"
)

// Random timestamps almost never fall exactly on a threshold, so these tests put one there, and one a millisecond
// beyond. Ingesters and queriers must agree even on such cases. Times are in seconds.

func TestThresholdsOfSelection(t *testing.T) {
	// A sample's value is the name of its replica.
	a := func(from, to float64) []sample { return generate(from, to, 60, constant('a')) }
	b := func(from, to float64) []sample { return generate(from, to, 60, constant('b')) }
	healthy := b(7, 3600)
	for _, c := range []struct {
		name  string
		a, b  []sample
		route string
	}{
		{"step of 1.5 intervals", slices.Concat(a(0, 1801), a(1890, 3600)), healthy, "a"},
		{"longer step", slices.Concat(a(0, 1801), a(1890.001, 3600)), healthy, "b"},
		{"ends 1.1 intervals early", a(54, 3535), healthy, "a"},
		{"ends earlier", a(53.999, 3535), healthy, "b"},
		{"a quarter slower", generate(0, 3600, 75, constant('a')), healthy, "a"},
		{"slower still", generate(0, 3600, 75.001, constant('a')), healthy, "b"},
		{"starts in the hour's first interval", a(59.999, 3600), healthy, "a"},
		{"starts after it", a(60, 3600), healthy, "b"},
		{"only b starts in it, barely", a(60, 3600), b(59.999, 3600), "b"},
		{"starts within an interval of b", a(659.999, 3600), b(600, 3600), "a"},
		{"starts an interval after b", a(660, 3600), b(600, 3600), "b"},
		{"b lasts less than an interval longer", a(0, 601), b(59.999, 661), "a"},
		{"b lasts an interval longer", a(0, 601), b(0, 661), "ab"},
		{"b lasts longer still", a(0, 601), b(0.001, 661), "b"},
	} {
		t.Run(c.name, func(t *testing.T) {
			in := newReplicas(t, c.a, c.b)
			got := deduplicate(t, in...)
			var route []byte
			for _, s := range got {
				route = append(route, byte(s.v))
			}
			require.Equal(t, c.route, string(slices.Compact(route)))
			requireSamples(t, got, readFirstHourWithPaces(t, in))
		})
	}
}

// readFirstHourWithPaces makes each replica a *paced.
func readFirstHourWithPaces(t *testing.T, in []dedup.Replica) []sample {
	for i, r := range in {
		pace, err := dedup.MeasurePace(r.Samples)
		require.NoError(t, err)
		in[i].Samples = &paced{samples: r.Samples, pace: pace}
	}
	return read(t, dedup.Iterate(nil, dedup.Series{Replicas: in, MaxTime: 3_599_999, Now: completeSeries().Now}))
}

// a is a counter whose value is the time. The question is whether its last sample, at 600, survives the switch to b.
func TestThresholdsOfASwitch(t *testing.T) {
	a := generate(0, 601, 15, func(at float64) float64 { return at })
	b := func(from float64, value func(float64) float64) []sample { return generate(from, 1200, 15, value) }
	for _, c := range []struct {
		name string
		b    []sample
		kept bool
	}{
		{"a third of an interval later", b(605, constant(700)), true},
		{"sooner", b(604.999, constant(700)), false},
		{"equal value", b(607, constant(600)), true},
		{"b catches up", b(607, steps(580, 620, 600)), false},
		{"b stays just below", b(607, steps(580, 620, 599)), true},
		{"b resets to half", b(607, steps(580, 620, 290)), false},
		{"b sinks by less", b(607, steps(580, 620, 291)), true},
		{"b has reset from twice the value", b(547, steps(1200, 600, 580, 620, 600)), false},
		{"b has reset from less", b(547, steps(1199, 600, 580, 620, 600)), true},
		{"b has fallen twice, like a gauge", b(547, steps(3000, 560, 2000, 600, 580, 620, 600)), true},
		{"b goes on to fall twice", b(607, steps(580, 620, 600, 650, 500, 680, 400)), true},
		{"too close, and a dip only to b", b(544, steps(700, 580, 600, 600, 700)), false},
		{"b catches up at the longest lag", b(615, steps(580, 930, 600)), false},
		{"b catches up later", b(615, steps(580, 931, 600)), true},
		// b's 580 is newer than a's 570, so it lags by at most 45s and two intervals, and is due at 675.
		{"b rises too little before it is due", b(615, steps(580, 660, 590, 690, 600)), false},
		{"b rises too little when it is due", b(615, steps(580, 675, 590, 690, 600)), true},
	} {
		t.Run(c.name, func(t *testing.T) {
			got := deduplicateVia(t, "ab", a, c.b)
			require.Equal(t, c.kept, slices.Contains(got, a[len(a)-1]), format(got))
		})
	}
}

func TestThresholdsOfReadRange(t *testing.T) {
	const minute, hour = 60_000, 3_600_000
	for _, c := range []struct {
		name                      string
		at, now, wantFrom, wantTo int64
	}{
		{"new hour is too young", hour, hour + 5*minute - 1, 0, math.MaxInt64 - 1},
		{"new hour is old enough", hour, hour + 5*minute, hour, math.MaxInt64 - 1},
		{"previous hour is then closed", 0, hour + 5*minute, 0, hour - 1},
		{"switch in the same hour", 55*minute - 1, 9 * hour, 0, 67*minute - 1},
		{"switch in the next hour", 55 * minute, 9 * hour, 0, 2*hour - 1},
	} {
		t.Run(c.name, func(t *testing.T) {
			from, to := dedup.ReadRange(c.at, c.at, c.now)
			require.Equal(t, c.wantFrom, from)
			require.Equal(t, c.wantTo, to)
		})
	}
}

// A shortcut that is not taken changes no result, so TestPaceChangesNoResult cannot notice.
func TestPaceSparesTheSecondReplica(t *testing.T) {
	for _, c := range []struct {
		name     string
		from, to float64
	}{
		{"whole hour", 0, 3600},
		{"series begins", 1200, 3600},
		{"series ends", 0, 2400},
	} {
		t.Run(c.name, func(t *testing.T) {
			a := generate(c.from, c.to, 60, constant(1))
			in := newReplicas(t, a, generate(c.from+7, c.to, 60, constant(1)))
			requireSamples(t, a, readFirstHourWithPaces(t, in))
			require.False(t, in[1].Samples.(*paced).read)
		})
	}
}

func TestPaceForgetsAnHourThatStartedLate(t *testing.T) {
	coversFirstHour := func(firstScrape float64) bool {
		var pace dedup.Pace
		pace.Restart(-1) // Unlike a birth, nothing tells where the samples before the hour lie.
		for _, s := range generate(firstScrape, 4000, 60, constant(1)) {
			pace.Add(s.t, false)
		}
		return pace.Since() <= 0
	}
	require.True(t, coversFirstHour(59.999))
	require.False(t, coversFirstHour(60))
}

func TestPaceKeepsABirthUntilALateSample(t *testing.T) {
	const born = 1_200_000
	pace, err := dedup.MeasurePace(cutChunks(t, generate(born/1000, 9000, 60, constant(1))))
	require.NoError(t, err)
	isSole := func() bool {
		s := dedup.Series{MaxTime: 9_000_000, Now: 9_000_000}
		s.Replicas = []dedup.Replica{{ID: "a", Samples: &paced{pace: pace}}, {ID: "b", Samples: &paced{pace: pace}}}
		_, ok := s.SelectedReplica()
		return ok
	}
	require.True(t, isSole())
	pace.Trim(born - 1)
	require.True(t, isSole(), "a cut before the birth")
	pace.Forget(born - 1)
	require.False(t, isSole(), "a late sample before the birth")
}

func TestPaceKeepsALastSampleAtTheStartOfTheRange(t *testing.T) {
	only := secs(0, 1)
	requireSamples(t, only, readFirstHourWithPaces(t, newReplicas(t, only, nil)))
}

func TestLaggingReplicaIsAwaitedForFiveMinutes(t *testing.T) {
	a := generate(0, 601, 15, func(at float64) float64 { return at })
	in := newReplicas(t, a, generate(607, 900, 15, constant(580)))
	require.NotContains(t, deduplicateAt(t, 906_999, in...), a[len(a)-1])
	require.Contains(t, deduplicateAt(t, 907_000, in...), a[len(a)-1])
}

// b looks as if it lags, but a series that has risen only once may be a gauge.
func TestPlateauSurvivesASwitch(t *testing.T) {
	a := generate(0, 601, 15, steps(0, 500, 100))
	b := generate(607, 1200, 15, steps(50, 620, 100))
	requireSamples(t, slices.Concat(a, b), deduplicateVia(t, "ab", a, b))
}

func TestFloatHistogramsHaveTheSameResetHints(t *testing.T) {
	it := dedup.Iterate(nil, completeSeries(newReplicas(t, latencies(0, 300, 15), latencies(7, 600, 15)[10:])...))
	for range 41 {
		require.Equal(t, chunkenc.ValHistogram, it.Next())
		at, h := it.AtHistogram(nil)
		_, fh := it.AtFloatHistogram(nil)
		require.Equal(t, h.CounterResetHint, fh.CounterResetHint, at)
	}
}
