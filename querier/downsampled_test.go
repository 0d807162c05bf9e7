package querier_test

import (
	"cmp"
	"encoding/json"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// downsampleAll downsamples every fully compacted block to every resolution.
func (s *server) downsampleAll() {
	s.T.Helper()
	replica := querier.DefaultConfig().ReplicaLabels
	_, err := catalog.New(s.Bucket).Update(s.T.Context(), testTenant, func(*catalog.Version) (*catalog.Commit, error) {
		sorted := slices.Sorted(slices.Values(replica))
		settings := &catalog.Settings{ReplicaLabels: sorted, FinalReplicaLabels: sorted}
		return &catalog.Commit{Kind: catalog.KindSettings, Settings: settings}, nil // As a compactor does first.
	})
	require.NoError(s.T, err)
	blocks := s.compacted(replica, 0)
	reader := scan.NewReader(&s.Objects, 1<<20, nil)
	for _, m := range blocks {
		for _, res := range downsample.Resolutions {
			outDir := s.T.TempDir()
			src := build.Block{Manifest: m, Reader: reader, Tenant: testTenant}
			downsampled, err := build.PlanDownsample(src, res).Write(s.T.Context(), build.Output{Dir: outDir})
			require.NoError(s.T, err)
			require.NoError(s.T, catalogtest.Upload(s.T.Context(), s.Bucket, testTenant, outDir, downsampled))
		}
	}
	if err := s.Store.Sync(s.T.Context(), testTenant); err != nil {
		s.T.Fatal(err)
	}
}

// compactMonth replaces the daily blocks of the coarsest resolution with one monthly block, which it returns.
func (s *server) compactMonth() *block.Manifest {
	s.T.Helper()
	ctx := s.T.Context()
	dir := s.T.TempDir()
	reader := scan.NewReader(&s.Objects, 1<<20, nil)
	blocks := s.compacted(querier.DefaultConfig().ReplicaLabels, time.Hour)
	var inputs []build.Block
	for _, m := range blocks {
		inputs = append(inputs, build.Block{Manifest: m, Reader: reader, Tenant: testTenant})
	}
	month, err := build.PlanMonth(inputs).Write(ctx, build.Output{Dir: dir})
	require.NoError(s.T, err)
	require.NoError(s.T, catalogtest.Upload(ctx, s.Bucket, testTenant, dir, month))
	for _, d := range inputs {
		require.NoError(s.T, catalogtest.Remove(ctx, s.Bucket, testTenant, d.Manifest))
	}
	require.NoError(s.T, s.Store.Sync(ctx, testTenant))
	return month
}

var irregularMetrics = []string{
	"DCGM_FI_DEV_GPU_UTIL", "DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION", "irregular_total", "odd", "irregular_seconds",
}

// testHistogram returns a native histogram whose counts are proportional to n. Its schema is reduced for n > 300.
func testHistogram(n float64) *histogram.FloatHistogram {
	h := &histogram.FloatHistogram{
		Schema: 1, Count: 4 * n, Sum: 7.5 * n, ZeroCount: n, ZeroThreshold: 0.001,
		PositiveSpans: []histogram.Span{{Offset: 1, Length: 2}}, PositiveBuckets: []float64{n, 2 * n},
	}
	if n > 300 {
		h.Schema = 0
		h.PositiveSpans[0].Length = 1
		h.PositiveBuckets = []float64{3 * n}
	}
	return h
}

// irregularSeries is a random series with gaps, counter resets and stale markers, often exactly on the boundaries
// of downsampling intervals.
type irregularSeries struct {
	labels labels.Labels
	times  []int64
	values []float64
}

// irregularOdds says how rare the events of an irregularSeries are: each happens at one in so many samples.
type irregularOdds struct {
	disruption int // For each of a gap, a stale marker and a counter reset.
	peak       int
}

func generateIrregular(rng *rand.Rand, from, to int64) (all []irregularSeries) {
	const (
		seriesPerMetric = 6
		seriesWithNaNs  = 7 // The second series of irregular_total.
		fiveMinutes     = 300_000
	)
	withinHour := irregularOdds{disruption: 400, peak: 10_020}
	onTheHour := irregularOdds{disruption: 8, peak: 24}

	for i := range seriesPerMetric * len(irregularMetrics) {
		name := irregularMetrics[i%len(irregularMetrics)]
		gpu := i / len(irregularMetrics)
		s := irregularSeries{
			labels: labelSet("__name__", name, "cluster", string(rune('a'+i%3)), "gpu", strconv.Itoa(gpu)),
		}
		interval := []int64{15_000, 30_000, 20_000, 60_000}[rng.IntN(4)]
		at := from + rng.Int64N(2)*rng.Int64N(interval)
		v := 0.
		for ; at < to; at += interval {
			odds := withinHour
			if boundary := downsample.IntervalEnd(at, hour); boundary-at < interval && rng.IntN(2) == 0 {
				at = boundary // make events likelier on hour and day boundaries
				odds = onTheHour
			}
			switch rng.IntN(odds.disruption) {
			case 0: // a gap, possibly ending on an interval boundary
				at += rng.Int64N(3 * hour)
				if rng.IntN(2) == 0 {
					at = downsample.IntervalEnd(at, fiveMinutes) + rng.Int64N(2)*rng.Int64N(2)
				}
			case 1: // the series ends
				s.times = append(s.times, at)
				s.values = append(s.values, math.Float64frombits(value.StaleNaN))
				at += rng.Int64N(40 * 60_000)
				continue
			case 2: // a counter reset
				v = 0
			}
			if boundary := downsample.IntervalEnd(at, fiveMinutes); boundary-at < interval && rng.IntN(10) == 0 {
				at = boundary
			}
			switch name {
			case util:
				v = float64(rng.IntN(101))
			case energy:
				v += float64(rng.IntN(10_000_000))
			case "irregular_total":
				v += float64(rng.IntN(3)) / 8
				// Only one of the counters has NaNs.
				if i == seriesWithNaNs && rng.IntN(50) == 0 {
					s.times = append(s.times, at)
					s.values = append(s.values, math.NaN())
					continue
				}
			case "irregular_seconds":
				v += float64(rng.IntN(3))
			case "odd":
				v = rng.NormFloat64()
				if rng.IntN(50) == 0 {
					v = math.NaN()
				}
			}
			s.times = append(s.times, at)
			s.values = append(s.values, v)
			if name == util && rng.IntN(odds.peak) == 0 {
				s.values[len(s.values)-1] = 808_334_905 // a rare peak
			}
		}
		all = append(all, s)
	}
	return all
}

func appendIrregular(t testing.TB, app storage.AppenderV2, all []irregularSeries, from, to int64) {
	t.Helper()
	for _, s := range all {
		ref := storage.SeriesRef(0)
		for i, at := range s.times {
			if at < from || at >= to {
				continue
			}
			v := s.values[i]
			var h *histogram.FloatHistogram
			isHistogram := s.labels.Get("__name__") == "irregular_seconds" && !math.IsNaN(v)
			if isHistogram && (i%2000 > 0 || at%2 == 0) { // mix in a few floats
				h = testHistogram(v)
			}
			var err error
			if ref, err = app.Append(ref, s.labels, 0, at, v, nil, h, storage.AppendV2Options{}); err != nil {
				t.Fatal(err)
			}
		}
	}
}

// Queries aligned to downsampling intervals return the same results as from raw samples. Set VARVE_SEED to reproduce a
// run.
func TestDownsampledMatchesReference(t *testing.T) {
	seed := testSeed(t)
	t.Logf("VARVE_SEED=%d", seed)
	const numDays, end = 3, midnight + 3*24*hour + 3*hour
	rng := rand.New(rand.NewPCG(seed, 1))
	data := generateIrregular(rng, midnight, end)
	ctx := tenant.NewContext(t.Context(), testTenant)
	db := queriertest.OpenDB(t, chunkenc.EncXOR2)
	queriertest.Fill(t, db, func(app storage.AppenderV2) { appendIrregular(t, app, data, 0, end) })
	s := newServer(t, nil)
	for day := range int64(numDays) {
		from := midnight + day*24*hour
		dir := s.Upload(func(app storage.AppenderV2) { appendIrregular(t, app, data, from, from+24*hour) })
		s.writeBlock(from, from+24*hour, dir)
	}
	s.downsampleAll()
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
		appendIrregular(t, app, data, midnight+numDays*24*hour, end)
	})

	for _, round := range []struct {
		rule         string
		compactMonth bool
		mayBeInexact bool
	}{
		{rule: "{} raw 1y"},
		{rule: "{} raw 1y", compactMonth: true},
		// This rule makes a single query read different resolutions for different days.
		{rule: "{} raw 8d, downsampled 1y", mayBeInexact: true},
	} {
		rule := round.rule
		if round.compactMonth {
			s.compactMonth()
		}
		// The clock stands ten days after midnight. Retention counts from the end of a day, so "raw 8d" expires the
		// first two days, but not the third.
		s.setRetention(10, rule)
		total, exact := 0, 0
		for _, step := range []time.Duration{
			5 * time.Minute, 15 * time.Minute, time.Hour, 6 * time.Hour, 24 * time.Hour, 0,
		} {
			for _, text := range subset(rng, aggregateQueries(rng, cmp.Or(step, 24*time.Hour)), 10) {
				// Times are relative to base. A step of 0 is an instant query, in one of the 75 hours that have data.
				e := evaluation{start: midnight - base + rng.Int64N(75)*hour, end: end - base, step: step}
				if step > 0 {
					e.start = downsample.IntervalEnd(midnight+rng.Int64N(12*hour), step.Milliseconds()) - base
				} else {
					text = `sort_by_label(` + text + `, "gpu")`
				}
				before := scanCount(t, s.Registry, "downsampled")
				got := evalFlat(ctx, t, s.Querier.Engine(), s.Querier.Queryable(), corpusQuery{text: text}, e)
				annos := fmt.Sprint(got.annotations)
				total++
				isInexact := strings.Contains(annos, "no longer available") || strings.Contains(annos, "expired")
				if round.mayBeInexact && got.err == "" && isInexact {
					continue
				}
				if scanCount(t, s.Registry, "downsampled") > before {
					exact++
				}
				want := evalFlat(ctx, t, referenceEngine(), db, corpusQuery{text: text}, e)
				if strings.Contains(text, "[3h:1h]") && step >= 6*time.Hour { // Omitted steps cause no annotations.
					want.annotations = commonStrings(want.annotations, got.annotations)
				}
				if diff := diffFlat(want, got); diff != "" {
					t.Errorf("seed %d, %s: %s from %d, step %s: %s", seed, rule, text, e.start, step, diff)
				}
			}
		}
		// Many of the random ranges are unaligned, and need raw samples. The 25% is not derived: it only guards against
		// passing without reading aggregates.
		if exact < total/4 {
			t.Errorf("%s: got %d of %d queries exact from downsampled blocks, want at least 25%%", rule, exact, total)
		}
	}
}

// aggregateQueries applies each function that aggregates support to each metric, with ranges suited to step.
func aggregateQueries(rng *rand.Rand, step time.Duration) (queries []string) {
	ranges := []time.Duration{
		step, step + 15*time.Second, step + 30*time.Second, 3 * step, step / 2,
		5 * time.Minute, time.Hour, 65 * time.Minute,
	}
	for _, function := range []string{
		"", "absent", "absent_over_time", "avg_over_time", "changes", "count_over_time", "delta", "first_over_time",
		"increase", "last_over_time", "max_over_time", "min_over_time", "present_over_time", "rate", "resets",
		"sum_over_time", "ts_of_first_over_time", "ts_of_last_over_time",
	} {
		for _, text := range irregularMetrics {
			if strings.HasPrefix(function, "absent") {
				text += `{gpu="1"}`
			}
			if function != "" && function != "absent" {
				text += "[" + promDuration(ranges[rng.IntN(len(ranges))]) + "]"
			}
			wrappers := []string{
				"%s(%s)", "%s(%s offset 1h)", "sum by (cluster) (%s(%s))", "max by (cluster) (%s(%s) > 3.01)",
				"last_over_time(%s(%s)[3h:1h])",
			}
			queries = append(queries, fmt.Sprintf(wrappers[rng.IntN(len(wrappers))], function, text))
			// Also combine each function with the aggregation that merges its results, such as a sum of counts.
			op := strings.TrimSuffix(function, "_over_time")
			if slices.Contains([]string{"count", "max", "min", "sum"}, op) {
				by := []string{"cluster", "gpu", "none"}[rng.IntN(3)]
				queries = append(queries, fmt.Sprintf("%s by (%s) (%s(%s offset %dh))",
					strings.Replace(op, "count", "sum", 1), by, function, text, rng.IntN(2)))
			}
		}
	}
	return queries
}

// promDuration formats d as a PromQL duration in whole seconds.
func promDuration(d time.Duration) string { return strconv.Itoa(int(d.Seconds())) + "s" }

// Value distributions, which count how often a series had each value on a day, answer threshold and quantile queries
// after the raw blocks are gone.
func TestValueDistributions(t *testing.T) {
	const end = midnight + 3*24*hour
	add := func(app storage.AppenderV2, from, to int64) {
		rng := rand.New(rand.NewPCG(uint64(from), 4))
		for gpu := range 4 {
			ref := storage.SeriesRef(0)
			for at := from; at < to; at += 15_000 {
				if gpu == 3 && at%(6*hour) < hour { // absent for one hour in six
					if at%(6*hour) == 0 {
						stale := math.Float64frombits(value.StaleNaN)
						mustAppend(t, app, labelSet("__name__", "load", "gpu", "3"), at, stale)
					}
					continue
				}
				v := float64(rng.IntN(101))
				if gpu == 2 {
					v = 600 + math.Round(rng.NormFloat64()*50_000)/1000
				}
				ls := labelSet("__name__", "load", "gpu", strconv.Itoa(gpu))
				ref, _ = app.Append(ref, ls, 0, at, v, nil, nil, storage.AppendV2Options{})
			}
		}
	}
	s := newServer(t, nil)
	db := queriertest.OpenDB(t, chunkenc.EncXOR2)
	for from := int64(midnight); from < end; from += 24 * hour {
		queriertest.Fill(t, db, func(app storage.AppenderV2) { add(app, from, from+24*hour) })
		s.writeBlock(from, from+24*hour, s.Upload(func(app storage.AppenderV2) { add(app, from, from+24*hour) }))
	}
	s.downsampleAll()
	written, err := catalogtest.Raw(t.Context(), s.Bucket, testTenant)
	if err != nil {
		t.Fatal(err)
	}
	for _, m := range written {
		if err := catalogtest.Remove(t.Context(), s.Bucket, testTenant, m); err != nil {
			t.Fatal(err)
		}
	}
	if err := s.Store.Sync(t.Context(), testTenant); err != nil {
		t.Fatal(err)
	}
	ctx := tenant.NewContext(t.Context(), testTenant)
	// The tolerances are relative. Only GPU 2 has enough distinct values to be rounded (see roundDecimal in package
	// downsample), which moves a quantile near 600 by up to 0.5, or 0.00083. Rounding does not affect these thresholds,
	// but steps shorter than a minute are estimated. The tolerances for that are empirical.
	for text, tolerance := range map[string]float64{
		"sum_over_time((load < bool 20)[3d:15s])":                0.005,
		"sum by (gpu) (sum_over_time((load > bool 80)[1d:15s]))": 0.005,
		"count_over_time((load >= 600)[2d:15s])":                 0.002,
		"avg_over_time((load <= bool 50)[1d:15s])":               0.002,
		"quantile_over_time(0.95, load[1d])":                     0.0013,
		"quantile_over_time(0.5, load[3d])":                      0.0013,
		"quantile_over_time(0.5, load[1d]) > 200":                0.0013,
	} {
		for _, e := range []evaluation{
			{name: "instant", start: end - base},
			{name: "range", start: midnight - base + 24*hour, end: end - base, step: 24 * time.Hour},
		} {
			want := evalFlat(ctx, t, referenceEngine(), db, corpusQuery{text: text}, e)
			got := evalFlat(ctx, t, s.Querier.Engine(), s.Querier.Queryable(), corpusQuery{text: text}, e)
			if got.err != "" || !slices.Equal(got.keys, want.keys) {
				t.Errorf("%s, %s: got %v, error %q, want %v", text, e.name, got.keys, got.err, want.keys)
				continue
			}
			for i, v := range got.values {
				if math.Abs(v-want.values[i]) > tolerance*math.Abs(want.values[i])+1e-9 {
					t.Errorf("%s, %s: got %v for %s, want %v", text, e.name, v, got.keys[i], want.values[i])
				}
			}
			if !strings.Contains(fmt.Sprint(got.annotations), "daily value distributions") {
				t.Errorf("%s, %s: got annotations %v, want one about value distributions",
					text, e.name, got.annotations)
			}
		}
	}
	// All values of GPU 0 are below 200, so the result is the number of minutes in two days.
	q := corpusQuery{text: `sum_over_time((load{gpu="0"} < bool 200)[2d:1m])`}
	e := evaluation{start: end - base - 5*hour} // not aligned to a day
	got := evalFlat(ctx, t, s.Querier.Engine(), s.Querier.Queryable(), q, e)
	if len(got.values) != 1 || math.Abs(got.values[0]-2*24*60) > 1 ||
		!strings.Contains(fmt.Sprint(got.annotations), "widened to intervals of 1d") {
		t.Errorf("%s: got %v, %v", q.text, got.values, got.annotations)
	}
}

// After raw samples expire, ranges that are not aligned to downsampling intervals get an approximate, annotated result.
func TestUnalignedRangesAfterExpiry(t *testing.T) {
	const end = midnight + 2*24*hour
	s := newServer(t, nil)
	for from := int64(midnight); from < end; from += 24 * hour {
		s.writeBlock(from, from+24*hour, s.Upload(func(app storage.AppenderV2) {
			for at := from; at < from+24*hour; at += 15_000 {
				mustAppend(t, app, labelSet("__name__", "grown_total"), at, float64(at-midnight)/1000)
				mustAppend(t, app, labelSet("__name__", "hot"), at, float64(70+at/hour%2))
			}
		}))
	}
	s.downsampleAll()
	reg := prometheus.NewRegistry()
	s.Listen(func(_ *querier.Config, o *querier.Options) { o.Registerer = reg })
	get := func(query, resolution string) queriertest.Response {
		return s.QueryRange(query, midnight+3*hour, end, "420", "max_source_resolution", resolution)
	}
	for _, raw := range []string{"0s", "raw"} {
		if resp := get("rate(grown_total[1h])", raw); resp.Code != 200 || scanCount(t, reg, "downsampled") > 0 {
			t.Errorf("max_source_resolution=%s: got %d %s, want 200 from raw blocks only", raw, resp.Code, resp.Error)
		}
	}
	resp := get("rate(grown_total[1h])", "soon")
	if resp.Code != 400 || !strings.Contains(resp.Error, "max_source_resolution") {
		t.Errorf("got %d %s", resp.Code, resp.Error)
	}
	written, err := catalogtest.Raw(t.Context(), s.Bucket, testTenant)
	if err != nil {
		t.Fatal(err)
	}
	for _, m := range written {
		if err := catalogtest.Remove(t.Context(), s.Bucket, testTenant, m); err != nil {
			t.Fatal(err)
		}
	}
	if err := s.Store.Sync(t.Context(), testTenant); err != nil {
		t.Fatal(err)
	}
	// grown_total grows by 1 per second. hot has a sample every 15s, and alternates hourly between 70 and 71.
	for query, want := range map[string][2]float64{ // minimum and maximum
		"rate(grown_total[20m])":     {0.999, 1.001},
		"increase(grown_total[10m])": {599, 601},
		"count_over_time(hot[30m])":  {119, 121},
		"avg_over_time(hot[2m])":     {70, 71},
		"hot":                        {70, 71},
	} {
		for _, resolution := range []string{"5m", "1h"} {
			resp := get(query, resolution)
			var result struct{ Result []struct{ Values [][2]any } }
			if err := json.Unmarshal(resp.Data, &result); err != nil || len(result.Result) != 1 {
				t.Errorf("%s from %s: %v, %s", query, resolution, err, resp.Body)
				continue
			}
			points := result.Result[0].Values
			// The query covers hours 3 to 48, in steps of seven minutes.
			if steps := (45*3600)/420 + 1; len(points) != steps {
				t.Errorf("%s from %s has %d values, want %d", query, resolution, len(points), steps)
			}
			for _, point := range points {
				if v, _ := strconv.ParseFloat(point[1].(string), 64); v < want[0] || v > want[1] {
					t.Errorf("%s from %s: got %v at %v, want a value in %v", query, resolution, v, point[0], want)
					break
				}
			}
			if !strings.Contains(resp.Body, "no longer available") {
				t.Errorf("%s from %s: missing annotation about widened ranges", query, resolution)
			}
		}
	}
}
