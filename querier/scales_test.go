package querier_test

import (
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// dayShape describes a day of a counter, which rises to about top in steps with the given decimal places.
type dayShape struct {
	top    float64
	places int
}

// shapedCounter returns a counter with a sample every ten minutes. It rests over each midnight, so that the same value
// is stored at the scales of both days.
func shapedCounter(rng *rand.Rand, name string, days []dayShape) irregularSeries {
	const perDay, resting = 144, 10
	s := irregularSeries{labels: labelSet("__name__", name)}
	v := 0.
	for d, shape := range days {
		from := v
		unit := math.Pow10(shape.places)
		for i := range int64(perDay) {
			switch progress := (float64(i-resting) + rng.Float64()) / (perDay - 2*resting); {
			case i == perDay-resting && shape.top >= v:
				v = shape.top
			case i >= resting && i < perDay-resting:
				v = math.Round((from+(shape.top-from)*progress)*unit) / unit
			}
			s.times = append(s.times, midnight+int64(d)*day+i*10*minute+second)
			s.values = append(s.values, v)
		}
	}
	return s
}

// randomShapes returns n days of growth. At the scale of the first day, the later ones need 15 to 20 digits, which
// spans the limits of both float64 and int64.
func randomShapes(rng *rand.Rand, n int) []dayShape {
	days := []dayShape{{top: float64(1 + rng.IntN(1000)), places: 1 + rng.IntN(10)}}
	// A value of 10^exponent has about exponent+places digits at that scale. Each day adds up to one more.
	exponent := 14 + 4*rng.Float64() - float64(days[0].places)
	for len(days) < n {
		exponent += rng.Float64()
		shape := dayShape{places: pick(rng, 0, 0, rng.IntN(10))}
		unit := math.Pow10(pick(rng, 0, shape.places))
		shape.top = math.Ceil(math.Pow(10, exponent)*unit) / unit
		days = append(days, shape)
	}
	return days
}

// Each day is stored as integers at its own scale (number of decimal places). Reading the days together must not change
// any value, even in its last bit.
func TestChangingScalesMatchReference(t *testing.T) {
	t.Parallel()
	const numDays, end = 4, midnight + 5*day // The last day is in the ingester.
	rng := rand.New(rand.NewPCG(testSeed(t), 5))
	data := []irregularSeries{
		// With the first day's nine decimals, the second day exceeds 2^53, and the third overflows an int64.
		shapedCounter(rng, "c", []dayShape{{1000, 9}, {6466720051, 0}, {9.4e9, 0}, {9.5e9, 0}, {9.6e9, 0}}),
		// These are also read under their other name, in another unit.
		shapedCounter(rng, "DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION",
			[]dayShape{{9, 1}, {99, 0}, {999, 3}, {1000.004, 3}, {2e3, 3}}),
		shapedCounter(rng, "DCGM_FI_DEV_GPU_UTIL_RATIO", []dayShape{{0.1, 2}, {0.2, 6}, {0.3, 2}, {0.575, 3}, {1, 3}}),
	}
	for i := range size(4, 40) {
		data = append(data, shapedCounter(rng, fmt.Sprint("c", i), randomShapes(rng, numDays+1)))
	}
	s := newServer(t, nil)
	db := queriertest.OpenDB(t, chunkenc.EncXOR2)
	queriertest.Fill(t, db, func(app storage.AppenderV2) { appendIrregular(t, app, data, 0, end) })
	for from := midnight; from < end-day; from += day {
		s.writeBlock(from, from+day, s.Upload(func(app storage.AppenderV2) { appendIrregular(t, app, data, from, from+day) }))
	}
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) { appendIrregular(t, app, data, end-day, end) })

	ctx := tenant.NewContext(t.Context(), testTenant)
	e := evaluation{start: midnight - base + day, end: end - base, step: 12 * time.Hour}
	eval := func(text string) flatResult {
		return evalFlat(ctx, t, s.Querier.Engine(), s.Querier.Queryable(), corpusQuery{text: text}, e)
	}
	aliases := map[string]string{
		"DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION": "DCGM_FI_DEV_GPU_ENERGY_JOULES_TOTAL",
		"DCGM_FI_DEV_GPU_UTIL_RATIO":           "DCGM_FI_DEV_GPU_UTIL",
	}
	rounded := []string{"increase", "sum_over_time", "avg_over_time"}
	exact := []string{"resets", "changes", "min_over_time", "max_over_time", "first_over_time", "last_over_time"}
	for _, layout := range []string{"raw", "downsampled", "monthly"} {
		switch layout {
		case "downsampled":
			s.downsampleAll()
		case "monthly":
			s.compactMonth()
		}
		// Without rules, nothing expires. This restarts the querier on day 10, so that it sees the new blocks.
		s.setRetention(10)
		before := scanCount(t, s.Registry, "downsampled")
		for _, series := range data {
			name := series.labels.Get("__name__")
			for _, function := range slices.Concat(exact, rounded) {
				text := fmt.Sprintf("%s(%s[3d])", function, name)
				want, got := evalFlat(ctx, t, referenceEngine(), db, corpusQuery{text: text}, e), eval(text)
				assert.Empty(t, diffFlat(want, got), "%s: %s", layout, text)
				if slices.Contains(exact, function) {
					assert.Equal(t, want.values, got.values, "%s: %s", layout, text)
				}
				// The reference has no aliases, but these two counts do not depend on the unit.
				if alias := aliases[name]; alias != "" && (function == "resets" || function == "changes") {
					text = fmt.Sprintf("%s(%s[3d])", function, alias)
					assert.Equal(t, want.values, eval(text).values, "%s: %s", layout, text)
				}
			}
		}
		require.Equal(t, layout != "raw", scanCount(t, s.Registry, "downsampled") > before, layout)
	}
}
