package querier_test

import (
	"context"
	"fmt"
	"math"
	"math/rand/v2"
	"regexp"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/tsdbutil"

	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// referenceEngine returns Prometheus' engine with Varve's default settings but none of its code.
func referenceEngine() *promql.Engine {
	cfg := querier.DefaultConfig()
	return promql.NewEngine(promql.EngineOpts{
		MaxSamples: 1e8, Timeout: cfg.Timeout, LookbackDelta: cfg.LookbackDelta,
		NoStepSubqueryIntervalFn: func(int64) int64 { return time.Minute.Milliseconds() },
		EnableAtModifier:         true, EnableNegativeOffset: true, EnablePerStepStats: true,
		Parser: corpusParser(),
	})
}

// appendWithGaps appends series that repeatedly stop and resume, sometimes with a stale marker.
func appendWithGaps(t testing.TB, app storage.AppenderV2, rng *rand.Rand, duration int64) {
	t.Helper()
	const scrape = 30_000
	stale := math.Float64frombits(value.StaleNaN)
	for i := range 24 {
		name := []string{"floats", "ints", "hists", "mixed"}[i%4] // "ints" are integer histograms.
		ls := labels.FromStrings("__name__", name, "i", fmt.Sprint(i))
		var ref storage.SeriesRef
		for at := rng.Int64N(duration / 2); at < duration; at += rng.Int64N(duration / 3) {
			reset := at
			for end := at + rng.Int64N(duration/5); at < end && at < duration; at += scrape {
				v := float64((at - reset) / 1000)
				var h *histogram.Histogram
				var fh *histogram.FloatHistogram
				switch n := (at - reset) / scrape; {
				case name == "ints", name == "mixed" && n%7 > 3:
					v = 0
					h = tsdbutil.GenerateTestHistogram(n)
				case name == "hists":
					v = 0
					fh = tsdbutil.GenerateTestFloatHistogram(n)
				}
				var err error
				if ref, err = app.Append(ref, ls, 0, base+at, v, h, fh, storage.AppendV2Options{}); err != nil {
					t.Fatal(err)
				}
			}
			if rng.IntN(2) == 0 {
				if _, err := app.Append(ref, ls, 0, base+at, stale, nil, nil, storage.AppendV2Options{}); err != nil {
					t.Fatal(err)
				}
				at += scrape
			}
		}
	}
}

// roundsDifferently matches the range functions whose last digits may differ from Prometheus'.
var roundsDifferently = regexp.MustCompile(`(sum|avg|stddev|stdvar)_over_time|deriv|predict_linear`)

// Series with gaps, stale markers and changing types evaluate as in Prometheus, over any storage.Queryable.
func TestGapsMatchReference(t *testing.T) {
	t.Parallel()
	const duration = 12 * hour
	rng := rand.New(rand.NewPCG(15, 10))
	s := newServer(t, nil)
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) { appendWithGaps(t, app, rng, duration) })
	reference := referenceEngine()
	ctx := tenant.NewContext(t.Context(), testTenant)
	pick := func(all ...string) string { return all[rng.IntN(len(all))] }
	runs := size(100, 1500)
	nonEmpty := 0
	for range runs {
		selector := pick("floats", "ints", "hists", "mixed", `{__name__=~".+"}`)
		length := pick("45s", "1m", "5m", "17m", "1h", "3h")
		at := fmt.Sprintf(" @ %d", base/1000+rng.Int64N(duration/1000))
		modifier := pick("", "", "", " offset 25m", " offset -25m", at, " @ end()")
		window := fmt.Sprintf("%s[%s]%s", selector, length, modifier)
		text := fmt.Sprintf(pick(
			"rate(%s)", "irate(%s)", "increase(%s)", "delta(%s)", "count_over_time(%s)", "last_over_time(%s)",
			"first_over_time(%s)", "sum_over_time(%s)", "max_over_time(%s)", "absent_over_time(%s)", "changes(%s)",
			"resets(%s)", "deriv(%s)", "ts_of_last_over_time(%s)", "timestamp(last_over_time(%s))",
			"histogram_count(sum_over_time(%s))", "histogram_sum(rate(%s))", "histogram_count(last_over_time(%s))",
			"max_over_time(rate(%s)[2h:7m])", "count_over_time(last_over_time(%s)[1h:])",
		), window)
		if rng.IntN(8) == 0 {
			text = pick("%s", "timestamp(%s)", "count_over_time(%s[50m:40s])", "sum(%s offset 10m)",
				"rate(%s[10m] anchored)", "increase(%s[10m] smoothed)")
			text = fmt.Sprintf(text, pick("floats", "ints"))
		}
		start := rng.Int64N(duration)
		// A step of 0 makes an instant query.
		steps := []time.Duration{0, 10 * time.Second, time.Minute, 6 * time.Minute, time.Hour}
		e := evaluation{start: start, end: start + rng.Int64N(duration), step: steps[rng.IntN(len(steps))]}
		c := corpusQuery{text: text}
		want, _ := evalExact(ctx, t, reference, s.Ingester.DB, c, e)
		got, _ := evalExact(ctx, t, s.Querier.Engine(), s.Ingester.DB, c, e)
		diff := diffExact(want, got)
		if diff != "" && roundsDifferently.MatchString(text) {
			diff = diffFlat(evalFlat(ctx, t, reference, s.Ingester.DB, c, e),
				evalFlat(ctx, t, s.Querier.Engine(), s.Ingester.DB, c, e))
		}
		if diff != "" {
			t.Fatalf("%s from %d to %d step %s: %s", text, e.start, e.end, e.step, diff)
		}
		if len(got.series) > 0 {
			nonEmpty++
		}
	}
	// Empty results match trivially, so make sure that the queries have not mostly fallen into gaps.
	// The fraction is a rough floor, not derived from the fixture.
	if want := runs * 7 / 15; nonEmpty < want {
		t.Errorf("got %d non-empty results, want at least %d", nonEmpty, want)
	}
}

// BenchmarkEndedSeries queries 30 days of 3,000 pods that each live for three hours.
func BenchmarkEndedSeries(b *testing.B) {
	const days, pods, lifetime, scrape = 30, 3000, 3 * hour, 30_000
	s := newServer(b, nil)
	queriertest.Fill(b, s.Ingester.DB, func(app storage.AppenderV2) {
		for i := range int64(pods) {
			ls := labels.FromStrings("__name__", "requests_total", "pod", fmt.Sprintf("pod-%04d", i))
			var ref storage.SeriesRef
			from := base + i*(days*24*hour-lifetime)/pods
			for at := from; at < from+lifetime; at += scrape {
				ref, _ = app.Append(ref, ls, 0, at, float64(at-from), nil, nil, storage.AppendV2Options{})
			}
		}
	})
	ctx := tenant.NewContext(context.Background(), testTenant)
	for _, q := range []struct {
		text string
		step time.Duration
	}{
		{"sum(rate(requests_total[1h]))", time.Hour},
		{"sum(rate(requests_total[1h]))", 15 * time.Minute},
		{"sum(rate(requests_total[5m]))", time.Hour},
	} {
		engines := map[string]promql.QueryEngine{"reference": referenceEngine(), "Varve": s.Querier.Engine()}
		for name, engine := range engines {
			b.Run(fmt.Sprintf("%s step %s/%s", q.text, q.step, name), func(b *testing.B) {
				b.ReportAllocs()
				for b.Loop() {
					query, err := engine.NewRangeQuery(ctx, s.Ingester.DB, nil,
						q.text, time.UnixMilli(base), time.UnixMilli(base+days*24*hour), q.step)
					if err != nil {
						b.Fatal(err)
					}
					if result := query.Exec(ctx); result.Err != nil {
						b.Fatal(result.Err)
					}
					query.Close()
				}
			})
		}
	}
}

// An instant selector first looks only at the last minute, and must go on to the rest of its lookback.
func TestLatestSampleAtEveryAge(t *testing.T) {
	t.Parallel()
	s := newServer(t, nil)
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
		for _, age := range []int64{0, 1, minute - 1, minute, minute + 1, 5*minute - 1, 5 * minute} {
			for _, last := range []float64{2, math.Float64frombits(value.StaleNaN)} {
				ls := labelSet("__name__", "x", "age", fmt.Sprint(age), "last", fmt.Sprint(last))
				mustAppend(t, app, ls, base+hour-age-minute, 1)
				mustAppend(t, app, ls, base+hour-age, last)
				mustAppend(t, app, ls, base+hour+1, 3)
			}
		}
	})
	ctx := tenant.NewContext(t.Context(), testTenant)
	for text, e := range map[string]evaluation{
		"x":            {start: hour, end: hour},
		"timestamp(x)": {start: hour, end: hour},
		"x offset 7m":  {start: hour + 7*minute, end: hour + 7*minute},
		"x offset -7m": {start: hour - 7*minute, end: hour - 7*minute},
		"+x":           {start: hour, end: hour + minute, step: time.Hour}, // The range goes on after its only step.
	} {
		want, _ := evalExact(ctx, t, referenceEngine(), s.Ingester.DB, corpusQuery{text: text}, e)
		got, _ := evalExact(ctx, t, s.Querier.Engine(), s.Querier.Queryable(), corpusQuery{text: text}, e)
		if diff := diffExact(want, got); diff != "" || len(got.series) != 6 {
			t.Errorf("%s: got %d series, want 6: %s", text, len(got.series), diff)
		}
	}
}
