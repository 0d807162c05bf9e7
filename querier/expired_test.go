package querier_test

import (
	"fmt"
	"math"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// history holds the same series in a server, at every resolution, and in a reference database.
type history struct {
	*server
	db *tsdb.DB
}

// newHistory stores the given number of days from midnight on.
func newHistory(t *testing.T, days int64, data []irregularSeries) history {
	h := history{newServer(t, nil), queriertest.OpenDB(t, chunkenc.EncXOR2)}
	for from := midnight; from < midnight+days*day; from += day {
		add := func(app storage.AppenderV2) { appendIrregular(t, app, data, from, from+day) }
		queriertest.Fill(t, h.db, add)
		h.writeBlock(from, from+day, h.Upload(add))
	}
	h.downsampleAll()
	return h
}

// both evaluates a query with the reference engine and on the server. Times are in ms after midnight.
// A step of 0 means an instant query at start.
func (h history) both(query string, start, end, step int64) (want, got flatResult) {
	ctx := tenant.NewContext(h.T.Context(), testTenant)
	q := corpusQuery{text: query}
	e := evaluation{start: midnight - base + start, end: midnight - base + end}
	e.step = time.Duration(step) * time.Millisecond
	want = evalFlat(ctx, h.T, referenceEngine(), h.db, q, e)
	got = evalFlat(ctx, h.T, h.Querier.Engine(), h.Querier.Queryable(), q, e)
	require.Empty(h.T, want.err+got.err, query)
	return want, got
}

// scraped returns a series with a sample every interval in [from, to), in ms after midnight.
func scraped(ls labels.Labels, from, to, interval int64, f func(at int64) float64) irregularSeries {
	s := irregularSeries{labels: ls}
	for at := from; at < to; at += interval {
		s.times = append(s.times, midnight+at)
		s.values = append(s.values, f(at))
	}
	return s
}

func (s irregularSeries) staleAt(at int64) irregularSeries {
	s.times = append(s.times, midnight+at)
	s.values = append(s.values, math.Float64frombits(value.StaleNaN))
	return s
}

func metric(name string, pairs ...string) labels.Labels {
	return labels.FromStrings(append(pairs, "__name__", name)...)
}

// Minutes above a threshold are the same from distributions as from raw samples, whatever the length of the range.
func TestTimeAboveThreshold(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	h := newHistory(t, 3, []irregularSeries{
		scraped(metric("below"), 0, threeDays, 15*second, func(int64) float64 { return 699.5 + 0.45*rng.Float64() }),
		scraped(metric("noise"), 0, threeDays, 15*second, func(int64) float64 {
			return math.Round(699_800+200*rng.NormFloat64()) / 1000
		}),
		func() irregularSeries {
			high := scraped(metric("mixed"), day+second, day+12*hour, 15*second, func(int64) float64 { return 710 })
			low := scraped(metric("mixed"), day+12*hour+second, threeDays, minute, func(int64) float64 { return 100 })
			return irregularSeries{high.labels, append(high.times, low.times...), append(high.values, low.values...)}
		}(),
		scraped(metric("sparse"), 0, threeDays, 10*minute, func(int64) float64 { return 710 }),
	})
	for _, rule := range []string{"{} raw 1y", downsampledOnly} {
		h.setRetention(10, rule) // The clock is at day 10.
		for _, name := range []string{"below", "noise", "mixed", "sparse"} {
			before := scanCount(t, h.Registry, "downsampled")
			// Distributions round values, but never across a threshold of up to three significant digits, such as 700.
			// The 40 days show that this holds beyond the 35 of plan.MaxSampleDays. That cutoff allows estimates only
			// for quantiles and merged aliases, and must have no effect here.
			want, got := h.both("sum_over_time(("+name+" >= bool 700)[1d:1m])", -40*day, threeDays, day)
			require.Empty(t, diffFlat(want, got), "%s: %s", rule, name)
			require.Greater(t, scanCount(t, h.Registry, "downsampled"), before)
		}
		// Distributions cannot answer these exactly, so even 40 days are read from raw samples while those exist. In
		// order: 699.8 has four significant digits; without bool, the rounded values themselves are summed; and steps
		// of 15s and 7m are not the 1m steps that a distribution counts.
		for _, query := range []string{
			"sum_over_time((noise >= bool 699.8)[40d:1m])", "sum_over_time((noise >= 700)[40d:1m])",
			"sum_over_time((noise >= bool 700)[40d:15s])", "sum_over_time((noise >= bool 700)[40d:7m])",
		} {
			want, got := h.both(query, threeDays, 0, 0)
			if rule == downsampledOnly {
				require.Contains(t, fmt.Sprint(got.annotations), "estimated from daily value distributions", query)
			} else {
				require.Empty(t, diffFlat(want, got), query)
			}
		}

		resp := h.QueryRange("sum_over_time((sparse >= bool 700)[1d:1m])", midnight-40*day, midnight+2*day, "86400",
			"lookback_delta", "15m")
		// A lookback of 15m bridges the ten-minute gaps, so every minute of both days counts.
		require.Equal(t, 2, strings.Count(resp.Body, `"1440"`), resp.Body)
		if rule == downsampledOnly {
			require.Contains(t, resp.Body, "5m lookback delta")
		}
	}
}

// Distributions stay exact through an alias's unit conversion, or raw samples are read.
func TestThresholdsThroughAliases(t *testing.T) {
	const percent, ratio = "DCGM_FI_DEV_GPU_UTIL", "DCGM_FI_DEV_GPU_UTIL_RATIO"
	rng := rand.New(rand.NewPCG(1, 2))
	around := func(v float64) func(int64) float64 {
		return func(int64) float64 { return math.Round(v*(1e5+500*rng.NormFloat64())) / 1e5 }
	}
	h := newHistory(t, 3, []irregularSeries{ // renamed during the second day
		scraped(metric(percent), second, 30*hour, 15*second, around(70)),
		scraped(metric(ratio), 30*hour+second, threeDays, 15*second, around(0.7)),
	})
	for _, comparison := range []string{percent + " >= bool 70.1", ratio + " < bool 0.699", percent + " == bool 70"} {
		get := func(params ...string) queriertest.Response {
			query := "sum_over_time((" + comparison + ")[1d:1m])"
			// The range exceeds the 35 days of plan.MaxSampleDays, but only days that may merge aliases count toward
			// that cutoff. The day with both names is thus read from raw samples while those exist.
			return h.QueryRange(query, midnight-40*day, midnight+threeDays, "86400", params...)
		}
		h.setRetention(10)
		want := get("max_source_resolution", "0s")
		require.JSONEq(t, string(want.Data), string(get().Data), comparison)
		require.Positive(t, scanCount(t, h.Registry, "downsampled"))
		h.setRetention(10, downsampledOnly)
		require.Contains(t, get().Body, "merged per downsampling interval", comparison) // the day with both names
	}
}

// eventfulSeries returns series whose gaps, stale markers and changes of interval cluster around midnight.
func eventfulSeries(rng *rand.Rand, days int64) (all []irregularSeries) {
	for i := range 24 {
		s := irregularSeries{labels: metric("x", "i", fmt.Sprint(i))}
		unit := []float64{1, -1, 1e-12, -0.001}[i%4]
		interval := minute
		for at := rng.Int64N(2) * rng.Int64N(day); at < days*day; at += interval {
			odds := 300
			if toMidnight := day - at%day; toMidnight < 6*minute || at%day < 6*minute {
				odds = 12
				if toMidnight < interval && rng.IntN(3) == 0 {
					at += toMidnight
				}
			}
			v := unit * (700 + math.Round(rng.NormFloat64()*float64(1+i%3*500))/1000)
			switch rng.IntN(odds) {
			case 0:
				interval = []int64{15 * second, 47 * second, minute, 4 * minute, 7 * minute}[rng.IntN(5)]
			case 1:
				at += rng.Int64N([]int64{10 * minute, 10 * minute, 8 * hour}[rng.IntN(3)])
			case 2:
				v = math.Float64frombits(value.StaleNaN)
			case 3:
				v = []float64{math.NaN(), math.Inf(1), 0}[rng.IntN(3)]
			}
			s.times = append(s.times, midnight+at)
			s.values = append(s.values, v)
		}
		all = append(all, s)
	}
	return all
}

// Set VARVE_SEED to reproduce a run.
func TestThresholdsMatchReference(t *testing.T) {
	skipIfShort(t)
	seed := testSeed(t)
	t.Logf("VARVE_SEED=%d", seed)
	rng := rand.New(rand.NewPCG(seed, 3))
	const days = 5
	h := newHistory(t, days, eventfulSeries(rng, days))
	h.compactMonth()
	for _, rule := range []string{"{} raw 1y", "{} raw 7d, downsampled 1y", downsampledOnly} {
		h.setRetention(10, rule)
		for _, op := range []string{"==", "!=", ">", ">=", "<", "<="} {
			for _, form := range []string{
				"sum_over_time((x %[1]s bool %[2]s)[%[3]s:1m])", "avg_over_time((%[2]s %[1]s bool x)[%[3]s:])",
				"count_over_time((x %[1]s %[2]s)[%[3]s:1m])", "count_over_time((%[2]s %[1]s x)[%[3]s:1m] offset 1d)",
			} {
				threshold := []string{"700", "701", "-700", "-699", "7e-10", "-0.7", "0"}[rng.IntN(7)]
				query := fmt.Sprintf(form, op, threshold, []string{"1d", "2d", "40d"}[rng.IntN(3)])
				start := int64(0)
				if rule == "{} raw 1y" && rng.IntN(2) == 0 { // raw samples serve the days that ranges split
					query = fmt.Sprintf(form, op, threshold, "100h")
					start = days*day - rng.Int64N(hour*20)
				}
				// From 0, there is a step per day. From an unaligned start, the step is so long that there is only one.
				want, got := h.both(query, start, days*day+day, day*int64(1+start/day))
				require.Empty(t, diffFlat(want, got), "%s: %s from %d", rule, query, start)
			}
		}
		// A loose bound, to show that distributions were read. The counter accumulates over the rules.
		require.Greater(t, scanCount(t, h.Registry, "downsampled"), 20.)
	}
}

// A graph of many non-UTC days reads distributions for the enclosing UTC days.
func TestLongUnalignedThresholdGraph(t *testing.T) {
	skipIfShort(t)
	const days = 38
	h := newHistory(t, days, []irregularSeries{
		scraped(metric("x"), second, days*day, 5*minute, func(at int64) float64 { return float64(at % day / hour) }),
	})
	h.setRetention(50, downsampledOnly)
	for _, query := range []string{"sum_over_time((x < bool 6)[1d:1m])", "quantile_over_time(0.5, x[1d])"} {
		// Each range runs from 08:00 to 08:00, and is widened to two days. x is the hour of the day, so all days are
		// alike, and both the median and the sum scaled back to one day stay close to the exact result.
		want, got := h.both(query, day+8*hour, (days-1)*day, day)
		require.Equal(t, want.keys, got.keys, query)
		require.InDeltaSlice(t, want.values, got.values, 1, query)
		require.Contains(t, fmt.Sprint(got.annotations), "widened to intervals of 1d", query)
	}
}

// When only aggregates remain, an unaligned range gives Prometheus' result for the enclosing intervals.
func TestRangesWidenedAfterExpiry(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	h := newHistory(t, 1, []irregularSeries{
		scraped(metric("x_total"), second, day, 15*second, func(at int64) float64 {
			return float64(at%(2*hour+20*minute)/second + rng.Int64N(10))
		}),
		// appendIrregular stores this metric as native histograms.
		scraped(metric("irregular_seconds"), second, 9*hour, 15*second, func(at int64) float64 {
			return float64(400 + at/second)
		}),
	})
	for _, c := range []struct {
		resolution  string
		end, length int64 // of the widened range
	}{{"5m", 5*hour + 10*minute, 25 * minute}, {"1h", 6 * hour, 2 * hour}} {
		if c.resolution == "1h" {
			h.leaveOnlyHourly()
		}
		h.setRetention(10, downsampledOnly)
		// The query asks for 04:47 to 05:07, which widens to 04:45 to 05:10, or to 04:00 to 06:00. Sums, counts and
		// increases are scaled back to its 20 minutes.
		scale := float64(20*minute) / float64(c.length)
		for form, factor := range map[string]float64{
			"avg_over_time(x_total[%s])": 1, "max_over_time(x_total[%s])": 1, "last_over_time(x_total[%s])": 1,
			"rate(x_total[%s])": 1, "resets(x_total[%s])": 1, "histogram_count(rate(irregular_seconds[%s]))": 1,
			"sum_over_time(x_total[%s])": scale, "count_over_time(x_total[%s])": scale, "increase(x_total[%s])": scale,
			"count_over_time(irregular_seconds[%s])": scale,
		} {
			want, _ := h.both(fmt.Sprintf(form, promDuration(time.Duration(c.length)*time.Millisecond)), c.end, 0, 0)
			_, got := h.both(fmt.Sprintf(form, "20m"), 5*hour+7*minute, 0, 0)
			require.Len(t, got.values, 1, form)
			require.InDelta(t, factor*want.values[0], got.values[0], 1e-6, "%s: %s", c.resolution, form)
			require.Contains(t, fmt.Sprint(got.annotations), "widened to intervals", form)
		}
		want, _ := h.both("x_total", c.end, 0, 0)
		_, got := h.both("x_total", 5*hour+7*minute, 0, 0)
		require.Equal(t, want.values, got.values, c.resolution)
	}
}

// Widening does not make a series begin earlier or end later.
func TestSeriesKeepTheirLifetimeAfterExpiry(t *testing.T) {
	one := func(int64) float64 { return 1 }
	data := []irregularSeries{
		scraped(metric("irregular_seconds"), 5*hour+12*minute+second, 6*hour+33*minute, 15*second, one),
		scraped(metric("filler"), 0, 2*day, hour, one), // A block cannot be empty.
	}
	for i := range int64(9) {
		from := 5*hour + i*20*minute + 7*second
		s := scraped(metric("pod_info", "pod", fmt.Sprint(i)), from, from+20*minute, 15*second, one)
		if i%2 == 0 {
			s = s.staleAt(from + 20*minute)
		}
		data = append(data, s)
	}
	h := newHistory(t, 2, data)
	for _, resolution := range []string{"5m", "1h"} {
		if resolution == "1h" {
			h.leaveOnlyHourly()
		}
		h.setRetention(10, downsampledOnly)
		for _, query := range []string{
			"pod_info", "max_over_time(pod_info[2m])", "avg_over_time(pod_info[90m] offset 1m)",
			`present_over_time({__name__=~"pod_info|other"}[7m])`, "present_over_time(irregular_seconds[7m])",
			"quantile_over_time(0.5, pod_info[1d])",
		} {
			want, got := h.both(query, 4*hour+13*second, day+9*hour, 61*second)
			require.NotEmpty(t, want.keys, query)
			require.Equal(t, want.keys, got.keys, "%s: %s", resolution, query)
			require.Equal(t, want.values, got.values, "%s: %s", resolution, query)
		}
	}
}

// Queries that need raw samples return exactly those that remain, and warn only if they omit others.
func TestRawFunctionsOmitExpiredSamples(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	random := func(int64) float64 { return float64(rng.IntN(100)) }
	h := newHistory(t, 2, []irregularSeries{
		scraped(metric("x", "team", "a"), 0, 2*day, minute, random),
		scraped(metric("x", "team", "b"), 0, 2*day, minute, random),
		scraped(metric("target_info", "team", "a", "job", "j"), 0, 2*day, minute, random),
	})
	h.setRetention(2, `{team="a"} raw 1d, downsampled 1y`, "{} raw 1y") // Team a's first day has expired.
	const warning = "omits those that have expired"
	for _, form := range []string{
		"deriv(%s[10m])", "irate(%s[5m])", "quantile_over_time(0.5, %s[30m])", "delta(%s[5m] anchored)",
	} {
		want, got := h.both(fmt.Sprintf(form, `x{team="b"}`), hour, 23*hour, 7*minute)
		require.Empty(t, diffFlat(want, got), form)

		_, got = h.both(fmt.Sprintf(form, "x"), hour, 23*hour, 7*minute)
		require.Equal(t, want.keys, got.keys, form)
		require.InDeltaSlice(t, want.values, got.values, 1e-9, form)
		require.Contains(t, fmt.Sprint(h.queryAt(hour, fmt.Sprintf(form, "x")).Warnings), warning, form)

		want, got = h.both(fmt.Sprintf(form, "x"), day+hour, 2*day, 7*minute)
		require.Empty(t, diffFlat(want, got), form)
		require.Empty(t, h.queryAt(day+hour, fmt.Sprintf(form, "x")).Warnings, form)
	}
	require.Contains(t, fmt.Sprint(h.queryAt(hour, "x[5m]").Warnings), warning)
	// The operand comes from aggregates, but the labels to add to it come only from raw samples.
	require.Contains(t, fmt.Sprint(h.queryAt(hour, `info(label_replace(x, "job", "j", "", ""))`).Warnings), warning)
}
