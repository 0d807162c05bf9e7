package querier_test

import (
	"cmp"
	"encoding/json"
	"fmt"
	"math"
	"math/rand/v2"
	"net/url"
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
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

const midnight = base + 2*hour

// writeLevels makes the levels of all days that there are.
func (s *server) writeLevels() {
	s.T.Helper()
	replica := querier.DefaultConfig().ReplicaLabels
	all, err := s.Store.Compacted(s.T.Context(), fleet, replica)
	if err != nil {
		s.T.Fatal(err)
	}
	reader := scan.NewReader(&s.Objects, 1<<20, nil)
	for _, m := range all.Raw {
		for _, l := range downsample.Resolutions {
			made := s.T.TempDir()
			level, err := build.Downsample(s.T.Context(), made, build.Block{Manifest: m, Reader: reader, Tenant: fleet}, l,
				downsample.DefaultValidRanges())
			if err == nil {
				err = catalog.Upload(s.T.Context(), s.Bucket, fleet, made, level)
			}
			if err != nil {
				s.T.Fatal(err)
			}
		}
	}
	if err := s.Store.Sync(s.T.Context(), fleet); err != nil {
		s.T.Fatal(err)
	}
}

// mergeMonth puts the days of the coarsest level into one set of files. It returns their manifest.
func (s *server) mergeMonth() *block.Manifest {
	s.T.Helper()
	ctx, dir, reader := s.T.Context(), s.T.TempDir(), scan.NewReader(&s.Objects, 1<<20, nil)
	all, err := s.Store.Compacted(ctx, fleet, querier.DefaultConfig().ReplicaLabels)
	require.NoError(s.T, err)
	var of []build.Block
	for _, m := range all.Downsampled[len(all.Downsampled)-1] {
		of = append(of, build.Block{Manifest: m, Reader: reader, Tenant: fleet})
	}
	month, err := build.WriteMonth(ctx, dir, of)
	require.NoError(s.T, err)
	require.NoError(s.T, catalog.Upload(ctx, s.Bucket, fleet, dir, month))
	for _, d := range of {
		require.NoError(s.T, s.Bucket.Delete(ctx, d.Name()))
	}
	require.NoError(s.T, s.Store.Sync(ctx, fleet))
	return month
}

var wildMetrics = []string{
	"DCGM_FI_DEV_GPU_UTIL", "DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION", "wild_total", "odd", "wild_seconds",
}

// wildHistogram returns a native histogram of so many observations. Its buckets become fewer and wider as it grows.
func wildHistogram(n float64) *histogram.FloatHistogram {
	h := &histogram.FloatHistogram{
		Schema: 1, Count: 4 * n, Sum: 7.5 * n, ZeroCount: n, ZeroThreshold: 0.001,
		PositiveSpans: []histogram.Span{{Offset: 1, Length: 2}}, PositiveBuckets: []float64{n, 2 * n},
	}
	if n > 300 {
		h.Schema, h.PositiveSpans[0].Length, h.PositiveBuckets = 0, 1, []float64{3 * n}
	}
	return h
}

// wild are the samples of some series over days: some regular, some not, with gaps, resets, ends and new beginnings,
// also exactly at the edges of windows. impossible ones are those of a GPU that no GPU can have.
type wild struct {
	labels     labels.Labels
	times      []int64
	values     []float64
	impossible map[int]float64
}

func wildSeries(random *rand.Rand, from, to int64) (all []wild) {
	for i := range 30 {
		name := wildMetrics[i%5]
		s := wild{
			labels:     labels.FromStrings("__name__", name, "cluster", string(rune('a'+i%3)), "gpu", strconv.Itoa(i/5)),
			impossible: map[int]float64{},
		}
		pace := []int64{15_000, 30_000, 20_000, 60_000}[random.IntN(4)]
		at, v := from+random.Int64N(2)*random.Int64N(pace), 0.
		for ; at < to; at += pace {
			rare := 400
			if edge := downsample.IntervalEnd(at, hour); edge-at < pace && random.IntN(2) == 0 {
				at, rare = edge, 8 // much happens exactly at the ends of hours and days
			}
			switch random.IntN(rare) {
			case 0: // a gap, which may end at the edge of a window
				at += random.Int64N(3 * hour)
				if random.IntN(2) == 0 {
					at = downsample.IntervalEnd(at, 300_000) + random.Int64N(2)*random.Int64N(2)
				}
			case 1: // the series ends
				s.times, s.values = append(s.times, at), append(s.values, math.Float64frombits(value.StaleNaN))
				at += random.Int64N(40 * 60_000)
				continue
			case 2:
				v = 0
			}
			if edge := downsample.IntervalEnd(at, 300_000); edge-at < pace && random.IntN(10) == 0 {
				at = edge
			}
			switch i % 5 {
			case 0:
				v = float64(random.IntN(101))
			case 1:
				v += float64(random.IntN(10_000_000))
			case 2:
				v += float64(random.IntN(3)) / 8
				if i == 7 && random.IntN(50) == 0 {
					s.times, s.values = append(s.times, at), append(s.values, math.NaN())
					continue
				}
			case 4:
				v += float64(random.IntN(3))
			case 3:
				v = random.NormFloat64()
				if random.IntN(50) == 0 {
					v = math.NaN()
				}
			}
			s.times, s.values = append(s.times, at), append(s.values, v)
			if i%5 == 0 && random.IntN(rare*rare/16+20) == 0 {
				s.impossible[len(s.values)-1] = 808_334_905
			}
		}
		all = append(all, s)
	}
	return all
}

func appendWild(t testing.TB, app storage.AppenderV2, all []wild, from, to int64, impossible bool) {
	t.Helper()
	for _, s := range all {
		ref := storage.SeriesRef(0)
		for i, at := range s.times {
			if at < from || at >= to {
				continue
			}
			v := s.values[i]
			if wrong, ok := s.impossible[i]; ok {
				if v = wrong; !impossible {
					continue
				}
			}
			var h *histogram.FloatHistogram
			if s.labels.Get("__name__") == "wild_seconds" && !math.IsNaN(v) && (i%2000 > 0 || at%2 == 0) { // some floats
				h = wildHistogram(v)
			}
			var err error
			if ref, err = app.Append(ref, s.labels, 0, at, v, nil, h, storage.AppendV2Options{}); err != nil {
				t.Fatal(err)
			}
		}
	}
}

// Whatever is asked of whole windows has the same answer as from the samples. VARVE_SEED repeats a run.
func TestWindowsAgreeWithOneEngineOverOneTSDB(t *testing.T) {
	seed := seedOf(t)
	t.Logf("VARVE_SEED=%d", seed)
	const daysOf, end = 3, midnight + 3*24*hour + 3*hour
	random := rand.New(rand.NewPCG(seed, 1))
	data := wildSeries(random, midnight, end)
	ctx := tenant.NewContext(t.Context(), fleet)
	db, sent := queriertest.OpenDB(t, chunkenc.EncXOR2), queriertest.OpenDB(t, chunkenc.EncXOR2) // without impossible readings, and with them
	queriertest.Fill(t, sent, func(app storage.AppenderV2) { appendWild(t, app, data, 0, end, true) })
	queriertest.Fill(t, db, func(app storage.AppenderV2) { appendWild(t, app, data, 0, end, false) })
	s := serve(t, nil)
	for day := range int64(daysOf) {
		from := midnight + day*24*hour
		dir := s.Upload(func(app storage.AppenderV2) { appendWild(t, app, data, from, from+24*hour, true) })
		s.writeDay(from, from+24*hour, dir)
	}
	s.writeLevels()
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) { appendWild(t, app, data, midnight+daysOf*24*hour, end, true) })

	// With other rules some days are read from one level, and the next ones from another.
	for i, rule := range []string{"{} raw 1y, 5m 1y, 1h 1y", "{} raw 1y, 1h 1y", "{} raw 8d, 5m 9d, 1h 1y"} {
		if i == 1 {
			s.mergeMonth()
		}
		s.keep(10, rule)
		asked, exact := 0, 0
		for _, step := range []time.Duration{5 * time.Minute, 15 * time.Minute, time.Hour, 6 * time.Hour, 24 * time.Hour, 0} {
			for _, text := range wildQueries(random, cmp.Or(step, 24*time.Hour)) {
				e := evaluation{start: midnight - base + random.Int64N(75)*hour, end: end - base, step: step}
				if step > 0 {
					e.start = downsample.IntervalEnd(midnight+random.Int64N(12*hour), step.Milliseconds()) - base
				} else {
					text = `sort_by_label(` + text + `, "gpu")`
				}
				before := leavesFrom(t, s.Registry, "downsampled")
				got := values(ctx, t, s.Querier.Engine(), s.Querier.Queryable(), corpusQuery{text: text}, e)
				notes, samples := fmt.Sprint(got.notes), db
				if asked++; i == 2 && got.err == "" &&
					(strings.Contains(notes, "no longer available") || strings.Contains(notes, "expired")) {
					continue // the answer says that it is not exact
				}
				if leavesFrom(t, s.Registry, "downsampled") > before {
					exact++
				} else {
					samples = sent
				}
				want := values(ctx, t, bareEngine(), samples, corpusQuery{text: text}, e)
				got.notes = slices.DeleteFunc(got.notes, func(n string) bool { return strings.Contains(n, "out-of-range") })
				if diff := unlike(want, got); diff != "" {
					t.Errorf("seed %d, %s: %s from %d, step %s: %s", seed, rule, text, e.start, step, diff)
				}
			}
		}
		if exact < asked/4 {
			t.Errorf("%s: of %d questions, only %d were answered exactly from windows", rule, asked, exact)
		}
	}
}

// wildQueries asks each function that windows know of each metric, for a graph with a step.
func wildQueries(random *rand.Rand, step time.Duration) (all []string) {
	ranges := []time.Duration{
		step, step + 15*time.Second, step + 30*time.Second, 3 * step, step / 2, 5 * time.Minute, time.Hour, 65 * time.Minute,
	}
	for _, function := range []string{
		"", "absent", "absent_over_time", "avg_over_time", "changes", "count_over_time", "delta", "first_over_time",
		"increase", "last_over_time", "max_over_time", "min_over_time", "present_over_time", "rate", "resets",
		"sum_over_time",
	} {
		for _, text := range wildMetrics {
			if strings.HasPrefix(function, "absent") {
				text += `{gpu="1"}`
			}
			if function != "" && function != "absent" {
				text += "[" + inSeconds(ranges[random.IntN(len(ranges))]) + "]"
			}
			around := []string{
				"%s(%s)", "%s(%s offset 1h)", "sum by (cluster) (%s(%s))", "max by (cluster) (%s(%s) > 3.01)",
				"last_over_time(%s(%s)[3h:1h])",
			}
			all = append(all, fmt.Sprintf(around[random.IntN(len(around))], function, text))
			if of, _ := strings.CutSuffix(function, "_over_time"); slices.Contains([]string{"count", "max", "min", "sum"}, of) {
				by := []string{"cluster", "gpu", "none"}[random.IntN(3)] // these sweep through files
				all = append(all, fmt.Sprintf("%s by (%s) (%s(%s offset %dh))",
					strings.Replace(of, "count", "sum", 1), by, function, text, random.IntN(2)))
			}
		}
	}
	return all
}

// inSeconds returns a duration as PromQL has it.
func inSeconds(d time.Duration) string { return strconv.Itoa(int(d.Seconds())) + "s" }

// Days of which there are levels only still tell how long a GPU was idle, and quantiles.
func TestValuesOfWholeDays(t *testing.T) {
	const end = midnight + 3*24*hour
	add := func(app storage.AppenderV2, from, to int64) {
		random := rand.New(rand.NewPCG(uint64(from), 4))
		for gpu := range 4 {
			ref := storage.SeriesRef(0)
			for at := from; at < to; at += 15_000 {
				if gpu == 3 && at%(6*hour) < hour { // it is away for an hour
					if at%(6*hour) == 0 {
						check(t, app, labels.FromStrings("__name__", "load", "gpu", "3"), at, math.Float64frombits(value.StaleNaN))
					}
					continue
				}
				v := float64(random.IntN(101))
				if gpu == 2 {
					v = 600 + math.Round(random.NormFloat64()*50_000)/1000
				}
				ls := labels.FromStrings("__name__", "load", "gpu", strconv.Itoa(gpu))
				ref, _ = app.Append(ref, ls, 0, at, v, nil, nil, storage.AppendV2Options{})
			}
		}
	}
	s := serve(t, nil)
	db := queriertest.OpenDB(t, chunkenc.EncXOR2)
	for from := int64(midnight); from < end; from += 24 * hour {
		queriertest.Fill(t, db, func(app storage.AppenderV2) { add(app, from, from+24*hour) })
		s.writeDay(from, from+24*hour, s.Upload(func(app storage.AppenderV2) { add(app, from, from+24*hour) }))
	}
	s.writeLevels()
	written, err := catalog.List(t.Context(), s.Bucket, fleet, nil)
	if err != nil {
		t.Fatal(err)
	}
	for _, m := range written {
		if err := s.Bucket.Delete(t.Context(), m.Name()); err != nil {
			t.Fatal(err)
		}
	}
	if err := s.Store.Sync(t.Context(), fleet); err != nil {
		t.Fatal(err)
	}
	ctx := tenant.NewContext(t.Context(), fleet)
	for text, within := range map[string]float64{
		"sum_over_time((load < bool 20)[3d:15s])":                0.002,
		"sum by (gpu) (sum_over_time((load > bool 80)[1d:15s]))": 0.002,
		"count_over_time((load >= 600)[2d:15s])":                 0.015, // values are rounded
		"avg_over_time((load <= bool 50)[1d:15s])":               0.002,
		"quantile_over_time(0.95, load[1d])":                     0.0013,
		"quantile_over_time(0.5, load[3d])":                      0.0013,
		"quantile_over_time(0.5, load[1d]) > 200":                0.0013,
	} {
		for _, e := range []evaluation{
			{name: "instant", start: end - base},
			{name: "range", start: midnight - base + 24*hour, end: end - base, step: 24 * time.Hour},
		} {
			want := values(ctx, t, bareEngine(), db, corpusQuery{text: text}, e)
			got := values(ctx, t, s.Querier.Engine(), s.Querier.Queryable(), corpusQuery{text: text}, e)
			if got.err != "" || !slices.Equal(got.keys, want.keys) {
				t.Errorf("%s, %s: got %v, error %q, want %v", text, e.name, got.keys, got.err, want.keys)
				continue
			}
			for i, v := range got.values {
				if math.Abs(v-want.values[i]) > within*math.Abs(want.values[i])+1e-9 {
					t.Errorf("%s, %s: got %v for %s, want %v", text, e.name, v, got.keys[i], want.values[i])
				}
			}
			if !strings.Contains(fmt.Sprint(got.notes), "daily value distributions") {
				t.Errorf("%s, %s: no note says that the answer is not exact: %v", text, e.name, got.notes)
			}
		}
	}
	q, e := corpusQuery{text: `sum_over_time((load{gpu="0"} < bool 200)[2d:1m])`}, evaluation{start: end - base - 5*hour}
	got := values(ctx, t, s.Querier.Engine(), s.Querier.Queryable(), q, e) // a range that ends within a day
	if len(got.values) != 1 || math.Abs(got.values[0]-2*24*60) > 5 ||
		!strings.Contains(fmt.Sprint(got.notes), "intervals of 1d") {
		t.Errorf("%s: got %v, %v", q.text, got.values, got.notes)
	}
}

// Where samples have expired, ranges that begin or end within windows are answered all the same, and the answer says
// so.
func TestOnlyWindowsAreLeft(t *testing.T) {
	const end = midnight + 2*24*hour
	s := serve(t, nil)
	for from := int64(midnight); from < end; from += 24 * hour {
		s.writeDay(from, from+24*hour, s.Upload(func(app storage.AppenderV2) {
			for at := from; at < from+24*hour; at += 15_000 {
				check(t, app, labels.FromStrings("__name__", "grown_total"), at, float64(at-midnight)/1000)
				check(t, app, labels.FromStrings("__name__", "hot"), at, float64(70+at/hour%2))
			}
		}))
	}
	s.writeLevels()
	reg := prometheus.NewRegistry()
	s.Listen(func(_ *querier.Config, o *querier.Options) { o.Registerer = reg })
	ask := func(query, resolution string) queriertest.Response {
		return s.Get("/api/v1/query_range", url.Values{
			"query": {query}, "start": {queriertest.Seconds(midnight + 3*hour)}, "end": {queriertest.Seconds(end)}, "step": {"420"},
			"max_source_resolution": {resolution},
		})
	}
	if a := ask("rate(grown_total[1h])", "0s"); a.Code != 200 || leavesFrom(t, reg, "downsampled") > 0 {
		t.Errorf("windows were read though the request forbids it: %d %s", a.Code, a.Error)
	}
	if a := ask("rate(grown_total[1h])", "soon"); a.Code != 400 || !strings.Contains(a.Error, "max_source_resolution") {
		t.Errorf("got %d %s", a.Code, a.Error)
	}
	written, err := catalog.List(t.Context(), s.Bucket, fleet, nil)
	if err != nil {
		t.Fatal(err)
	}
	for _, m := range written {
		if err := s.Bucket.Delete(t.Context(), m.Name()); err != nil {
			t.Fatal(err)
		}
	}
	if err := s.Store.Sync(t.Context(), fleet); err != nil {
		t.Fatal(err)
	}
	for query, want := range map[string][2]float64{ // the least value, and the greatest
		"rate(grown_total[20m])":     {0.999, 1.001},
		"increase(grown_total[10m])": {599, 601},
		"count_over_time(hot[30m])":  {119, 121},
		"avg_over_time(hot[2m])":     {70, 71},
		"hot":                        {70, 71},
	} {
		for _, resolution := range []string{"5m", "1h"} {
			a := ask(query, resolution)
			var result struct{ Result []struct{ Values [][2]any } }
			if err := json.Unmarshal(a.Data, &result); err != nil || len(result.Result) != 1 {
				t.Errorf("%s from %s: %v, %s", query, resolution, err, a.Body)
				continue
			}
			all := result.Result[0].Values
			if steps := (45*3600)/420 + 1; len(all) != steps {
				t.Errorf("%s from %s has %d values, want %d", query, resolution, len(all), steps)
			}
			for _, point := range all {
				if v, _ := strconv.ParseFloat(point[1].(string), 64); v < want[0] || v > want[1] {
					t.Errorf("%s from %s is %v at %v", query, resolution, v, point[0])
					break
				}
			}
			if !strings.Contains(a.Body, "no longer available") {
				t.Errorf("%s from %s does not say that it is coarse", query, resolution)
			}
		}
	}
}
