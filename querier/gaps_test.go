package querier_test

import (
	"context"
	"fmt"
	"math"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/tsdbutil"

	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// bareEngine is Prometheus' engine with our settings, but none of our code.
func bareEngine() *promql.Engine {
	cfg := querier.DefaultConfig()
	return promql.NewEngine(promql.EngineOpts{
		MaxSamples: cfg.MaxSamples, Timeout: cfg.Timeout, LookbackDelta: cfg.LookbackDelta,
		NoStepSubqueryIntervalFn: func(int64) int64 { return time.Minute.Milliseconds() },
		EnableAtModifier:         true, EnableNegativeOffset: true, EnablePerStepStats: true,
		Parser: corpusParser(),
	})
}

// fillPausing appends series that live for a while, pause, go on, and end, some with a stale marker.
func fillPausing(t testing.TB, app storage.AppenderV2, rnd *rand.Rand, span int64) {
	t.Helper()
	const scrape = 30_000
	stale := math.Float64frombits(value.StaleNaN)
	for i := range 24 {
		kind := i % 4
		ls := labels.FromStrings("__name__", []string{"floats", "ints", "hists", "mixed"}[kind], "i", fmt.Sprint(i))
		var ref storage.SeriesRef
		for at := rnd.Int64N(span / 2); at < span; at += rnd.Int64N(span / 3) {
			reset := at
			for end := at + rnd.Int64N(span/5); at < end && at < span; at += scrape {
				v := float64((at - reset) / 1000)
				var err error
				switch n := (at - reset) / scrape; {
				case kind == 1 || kind == 3 && n%7 > 3:
					ref, err = app.Append(ref, ls, 0, base+at, 0, tsdbutil.GenerateTestHistogram(n), nil, storage.AppendV2Options{})
				case kind == 2:
					ref, err = app.Append(ref, ls, 0, base+at, 0, nil, tsdbutil.GenerateTestFloatHistogram(n), storage.AppendV2Options{})
				default:
					ref, err = app.Append(ref, ls, 0, base+at, v, nil, nil, storage.AppendV2Options{})
				}
				if err != nil {
					t.Fatal(err)
				}
			}
			if rnd.IntN(2) == 0 {
				if _, err := app.Append(ref, ls, 0, base+at, stale, nil, nil, storage.AppendV2Options{}); err != nil {
					t.Fatal(err)
				}
				at += scrape
			}
		}
	}
}

// What the engine is told of pauses and ends must not be seen in any answer, nor in the count of samples.
func TestSeriesThatPauseAndEndAgreeWithThePlainEngine(t *testing.T) {
	t.Parallel()
	const span = 12 * hour
	rnd := rand.New(rand.NewPCG(15, 10))
	s := serve(t, nil)
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) { fillPausing(t, app, rnd, span) })
	reference := bareEngine()
	ctx := tenant.NewContext(t.Context(), fleet)
	pick := func(all ...string) string { return all[rnd.IntN(len(all))] }
	results := 0
	for range 1500 {
		selector := pick("floats", "ints", "hists", "mixed", `{__name__=~".+"}`)
		window := fmt.Sprintf("%s[%s]%s", selector, pick("45s", "1m", "5m", "17m", "1h", "3h"), pick("", "", "", " offset 25m", " offset -25m", fmt.Sprintf(" @ %d", base/1000+rnd.Int64N(span/1000)), " @ end()"))
		text := fmt.Sprintf(pick(
			"rate(%s)", "irate(%s)", "increase(%s)", "delta(%s)", "count_over_time(%s)", "last_over_time(%s)", "first_over_time(%s)", "sum_over_time(%s)",
			"max_over_time(%s)", "absent_over_time(%s)", "changes(%s)", "resets(%s)", "deriv(%s)", "ts_of_last_over_time(%s)", "timestamp(last_over_time(%s))",
			"histogram_count(sum_over_time(%s))", "histogram_sum(rate(%s))", "histogram_count(last_over_time(%s))", "max_over_time(rate(%s)[2h:7m])", "count_over_time(last_over_time(%s)[1h:])",
		), window)
		if rnd.IntN(8) == 0 {
			text = pick("%s", "timestamp(%s)", "count_over_time(%s[50m:40s])", "sum(%s offset 10m)", "rate(%s[10m] anchored)", "increase(%s[10m] smoothed)")
			text = fmt.Sprintf(text, pick("floats", "ints"))
		}
		start := rnd.Int64N(span)
		e := evaluation{start: start, end: start + rnd.Int64N(span), step: []time.Duration{0, 10 * time.Second, time.Minute, 6 * time.Minute, time.Hour}[rnd.IntN(5)]}
		c := corpusQuery{text: text}
		want, wantStats := runCounted(ctx, t, reference, s.Ingester.DB, c, e)
		got, gotStats := runCounted(ctx, t, s.Querier.Engine(), s.Ingester.DB, c, e)
		if diff := compare(want, got); diff != "" {
			t.Fatalf("%s from %d to %d each %s: %s", text, e.start, e.end, e.step, diff)
		}
		if wantStats != gotStats {
			t.Fatalf("%s from %d to %d each %s: got samples %s, want %s", text, e.start, e.end, e.step, gotStats, wantStats)
		}
		if len(got.series) > 0 {
			results++
		}
	}
	if results < 700 {
		t.Errorf("only %d queries have results", results)
	}
}

// BenchmarkEndedSeries asks for 30 days in which 3,000 pods came and went, each of them there for three hours.
func BenchmarkEndedSeries(b *testing.B) {
	const days, pods, life, scrape = 30, 3000, 3 * hour, 30_000
	s := serve(b, nil)
	queriertest.Fill(b, s.Ingester.DB, func(app storage.AppenderV2) {
		for i := range int64(pods) {
			ls := labels.FromStrings("__name__", "requests_total", "pod", fmt.Sprintf("pod-%04d", i))
			var ref storage.SeriesRef
			from := base + i*(days*24*hour-life)/pods
			for at := from; at < from+life; at += scrape {
				ref, _ = app.Append(ref, ls, 0, at, float64(at-from), nil, nil, storage.AppendV2Options{})
			}
		}
	})
	ctx := tenant.NewContext(context.Background(), fleet)
	for _, q := range []struct {
		text string
		step time.Duration
	}{{"sum(rate(requests_total[1h]))", time.Hour}, {"sum(rate(requests_total[1h]))", 15 * time.Minute}, {"sum(rate(requests_total[5m]))", time.Hour}} {
		for name, engine := range map[string]promql.QueryEngine{"plain engine": bareEngine(), "Varve": s.Querier.Engine()} {
			b.Run(fmt.Sprintf("%s each %s/%s", q.text, q.step, name), func(b *testing.B) {
				b.ReportAllocs()
				for b.Loop() {
					query, err := engine.NewRangeQuery(ctx, s.Ingester.DB, nil, q.text, time.UnixMilli(base), time.UnixMilli(base+days*24*hour), q.step)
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
