package downsample

import (
	"cmp"
	"fmt"
	"math"
	"math/rand/v2"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"
)

// Rounding never changes how a value compares with a three-digit threshold, even for the adjacent floats.
// Other values move to the midpoint of two thresholds, such as 100.01 to 100.5, so the error is at most 0.5%.
func TestRoundingKeepsSideOfThreshold(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	for range 20_000 {
		digits := 100 + rng.Int64N(900)
		sign := 1 - 2*rng.Int64N(2)
		threshold, err := strconv.ParseFloat(fmt.Sprintf("%de%d", sign*digits, rng.IntN(600)-300), 64)
		require.NoError(t, err)
		require.True(t, SurvivesRounding(threshold), threshold)
		for _, v := range []float64{
			threshold, math.Nextafter(threshold, 0), math.Nextafter(threshold, 2*threshold),
			threshold * (1 + rng.NormFloat64()/100),
		} {
			got := fromBits(roundFloat(int64(math.Float64bits(v))))
			if cmp.Compare(got, threshold) != cmp.Compare(v, threshold) || math.Abs(got/v-1) > 0.005001 {
				t.Fatalf("threshold %v: rounded %v to %v", threshold, v, got)
			}
		}

		limit := sign * digits * int64(math.Pow10(rng.IntN(15)))
		for _, v := range []int64{limit, limit - 1, limit + 1, limit + rng.Int64N(sign*limit)/50} {
			got := roundDecimal(v)
			if cmp.Compare(got, limit) != cmp.Compare(v, limit) || math.Abs(float64(got)/float64(v)-1) > 0.005001 {
				t.Fatalf("threshold %d: rounded %d to %d", limit, v, got)
			}
		}
	}

	for _, v := range []float64{0, math.Inf(-1), math.NaN(), math.SmallestNonzeroFloat64} {
		bits := int64(math.Float64bits(v))
		require.Equal(t, bits, roundFloat(bits), v)
	}
	require.False(t, SurvivesRounding(699.5))
}

// Values are kept exactly up to maxExactValues distinct ones per day, and are rounded beyond that.
func TestDistributionRounding(t *testing.T) {
	for _, tc := range []struct {
		name     string
		distinct int64
		wantRows int
	}{
		{"exact", maxExactValues, maxExactValues},
		{"rounded", 5000, 5}, // The values span 1.00e6 to 1.05e6, which is five steps of the third digit.
	} {
		t.Run(tc.name, func(t *testing.T) {
			var s Samples
			for i := range tc.distinct {
				s.add(1+i*15_000, 1_000_001+i*10)
			}
			b := Builder{Resolution: Coarsest(), To: Coarsest().DistributionWidth}
			b.Build(&s)
			var count int64
			for _, c := range b.Distribution.Counts {
				count += c
			}
			require.Len(t, b.Distribution.Values, tc.wantRows)
			require.Equal(t, tc.distinct, count)
			require.Equal(t, tc.distinct > maxExactValues, b.Distribution.Rounded)
		})
	}
}

// As in a PromQL subquery, a sample lasts until the next sample or stale marker, but at most for the lookback delta.
//
// Minutes are the full minutes that see a sample: one at 10s that lasts until 190s has those at 60s, 120s and 180s. A
// midnight row comes first, unless the day starts with a sample in (0s, 60s]. Its carry counts the steps before the
// first sample or marker, at most 5. The other row's carry counts the steps that reach into the next day.
func TestDistributionMinutes(t *testing.T) {
	const day = 86_400
	for _, c := range []struct {
		name    string
		seconds []int64  // Sample times since midnight. A negative number is a stale marker at that time.
		want    []string // Count, minutes and carry of each row.
	}{
		{"single job", []int64{10, 70, 130, -190}, []string{"3 3 0"}},
		{"between two steps", []int64{10, 25, -40}, []string{"2 0 0"}},
		{"missed scrape", []int64{10, 130, -190}, []string{"2 3 0"}},
		{"no stale marker", []int64{10, 25}, []string{"2 5 0"}},
		// The midnight row counts the sample and the step at 0s. The other row gets the steps from 60s to 240s.
		{"at midnight", []int64{0}, []string{"1 1 0", "0 4 0"}},
		{"late start", []int64{130, -190}, []string{"0 0 3", "1 1 0"}},
		{"only a marker", []int64{-10}, []string{"0 0 1"}},
		{"into the next day", []int64{day - 130}, []string{"0 0 5", "1 2 3"}},
		{"ends with a marker", []int64{day - 130, -(day - 10)}, []string{"0 0 5", "1 2 0"}},
	} {
		t.Run(c.name, func(t *testing.T) {
			var s Samples
			for _, sec := range c.seconds {
				if sec < 0 {
					s.add(-sec*1000, StaleMarker)
				} else {
					s.add(sec*1000, 7)
				}
			}
			b := Builder{Resolution: Coarsest(), To: day * 1000}
			b.Build(&s)
			var got []string
			for i, count := range b.Distribution.Counts {
				got = append(got, fmt.Sprint(count, b.Distribution.Minutes[i], b.Distribution.Carry[i]))
			}
			require.Equal(t, c.want, got)
		})
	}
}
