package querier_test

import (
	"encoding/json"
	"fmt"
	"math"
	"math/rand/v2"
	"net/url"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/blocks/days"
	"github.com/varvedb/varve/blocks/levels"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier"
)

const midnight = base + 2*hour

// writeLevels makes the levels of all days that there are.
func (s *server) writeLevels() {
	s.t.Helper()
	replica := querier.DefaultConfig().ReplicaLabels
	all, err := s.history.Days(s.t.Context(), fleet, replica)
	if err != nil {
		s.t.Fatal(err)
	}
	reader := days.NewReader(&s.columns, 1<<20, nil)
	for _, m := range all.Samples {
		for _, l := range levels.All {
			made := s.t.TempDir()
			level, err := days.WriteLevel(s.t.Context(), made, days.Day{Manifest: m, Reader: reader, Tenant: fleet}, l, levels.DefaultTable())
			if err == nil {
				err = days.Upload(s.t.Context(), s.bucket, fleet, made, level)
			}
			if err != nil {
				s.t.Fatal(err)
			}
		}
	}
	if err := s.history.Refresh(s.t.Context(), fleet); err != nil {
		s.t.Fatal(err)
	}
}

// wild are the samples of some series over days: some regular, some not, with gaps, resets, ends and new beginnings, also
// exactly at the edges of windows. impossible ones are those of a GPU that no GPU can have.
type wild struct {
	labels     labels.Labels
	times      []int64
	values     []float64
	impossible map[int]float64
}

func wildSeries(random *rand.Rand, from, to int64) (all []wild) {
	for i := range 24 {
		name := []string{"DCGM_FI_DEV_GPU_UTIL", "DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION", "wild_total", "odd"}[i%4]
		s := wild{
			labels:     labels.FromStrings("__name__", name, "cluster", string(rune('a'+i%3)), "gpu", strconv.Itoa(i/4)),
			impossible: map[int]float64{},
		}
		pace := []int64{15_000, 30_000, 20_000, 60_000}[random.IntN(4)]
		at, v := from+random.Int64N(2)*random.Int64N(pace), 0.
		for ; at < to; at += pace {
			switch random.IntN(400) {
			case 0: // a gap, which may end at the edge of a window
				at += random.Int64N(3 * hour)
				if random.IntN(2) == 0 {
					at = levels.EndOf(at, 300_000) + random.Int64N(2)*random.Int64N(2)
				}
			case 1: // the series ends
				s.times, s.values = append(s.times, at), append(s.values, math.Float64frombits(value.StaleNaN))
				at += random.Int64N(40 * 60_000)
				continue
			case 2:
				v = 0
			}
			if edge := levels.EndOf(at, 300_000); edge-at < pace && random.IntN(10) == 0 {
				at = edge
			}
			switch i % 4 {
			case 0:
				v = float64(random.IntN(101))
			case 1:
				v += float64(random.IntN(10_000_000))
			case 2:
				v += float64(random.IntN(3)) / 8
				if i == 6 && random.IntN(50) == 0 {
					s.times, s.values = append(s.times, at), append(s.values, math.NaN())
					continue
				}
			case 3:
				v = random.NormFloat64()
				if random.IntN(50) == 0 {
					v = math.NaN()
				}
			}
			s.times, s.values = append(s.times, at), append(s.values, v)
			if i%4 == 0 && random.IntN(3000) == 0 {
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
			var err error
			if ref, err = app.Append(ref, s.labels, 0, at, v, nil, nil, storage.AppendV2Options{}); err != nil {
				t.Fatal(err)
			}
		}
	}
}

// Whatever is asked of whole windows has the same answer as from the samples. VARVE_SEED repeats a run.
func TestWindowsAgreeWithOneEngineOverOneTSDB(t *testing.T) {
	seed := uint64(1)
	if text := os.Getenv("VARVE_SEED"); text != "" {
		seed, _ = strconv.ParseUint(text, 10, 64)
	}
	const daysOf, end = 3, midnight + 3*24*hour + 3*hour
	random := rand.New(rand.NewPCG(seed, 1))
	data := wildSeries(random, midnight, end)
	db := openDB(t, chunkenc.EncXOR2)
	fill(t, db, func(app storage.AppenderV2) { appendWild(t, app, data, 0, end, false) })
	s := serve(t, nil)
	for day := range int64(daysOf) {
		from := midnight + day*24*hour
		dir := s.upload(func(app storage.AppenderV2) { appendWild(t, app, data, from, from+24*hour, true) })
		s.writeDay(from, from+24*hour, dir)
	}
	s.writeLevels()
	fill(t, s.recent.db, func(app storage.AppenderV2) { appendWild(t, app, data, midnight+daysOf*24*hour, end, true) })
	reg := prometheus.NewRegistry()
	s.listen(func(_ *querier.Config, o *querier.Options) { o.Registerer = reg })
	ctx := tenant.NewContext(t.Context(), fleet)

	metrics := []string{"DCGM_FI_DEV_GPU_UTIL", "DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION", "wild_total", "odd"}
	functions := []string{
		"", "avg_over_time", "changes", "count_over_time", "delta", "first_over_time", "increase", "last_over_time",
		"max_over_time", "min_over_time", "present_over_time", "rate", "resets", "sum_over_time",
	}
	asked := 0
	for _, step := range []time.Duration{5 * time.Minute, 15 * time.Minute, time.Hour, 6 * time.Hour, 24 * time.Hour} {
		for _, function := range functions {
			for _, metric := range metrics {
				window := []time.Duration{step, step + 15*time.Second, step + 30*time.Second, 3 * step, step / 2, 5 * time.Minute, time.Hour, 65 * time.Minute}[random.IntN(8)]
				if window%(5*time.Minute) != 0 && metric == metrics[0] { // samples are read, of which none is left out
					window = step
				}
				text := metric
				if function != "" {
					text = fmt.Sprintf("%s(%s[%s])", function, metric, inSeconds(window))
				}
				switch random.IntN(4) {
				case 0:
					text = "sum by (cluster) (" + text + ")"
				case 1:
					text += " offset 1h"
					if function != "" {
						text = fmt.Sprintf("%s(%s[%s] offset 1h)", function, metric, inSeconds(window))
					}
				case 2:
					text = "max by (cluster) (" + text + " > 3)"
				}
				from := levels.EndOf(midnight+random.Int64N(12*hour), step.Milliseconds())
				e := evaluation{name: step.String(), start: from - base, end: end - base, step: step}
				q := corpusQuery{text: text}
				want := values(ctx, t, bareEngine(), db, q, e)
				got := values(ctx, t, s.q.Engine(), s.q.Queryable(), q, e)
				want.notes, got.notes = nil, nil
				if diff := unlike(want, got); diff != "" {
					t.Errorf("seed %d: %s, %s: %s", seed, text, e.name, diff)
				}
				asked++
			}
		}
	}
	if n := leavesFrom(t, reg, "windows"); n < float64(asked)/2 {
		t.Errorf("of %d questions, %v were answered from windows, and %v from samples", asked, n, leavesFrom(t, reg, "columns"))
	}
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
	db := openDB(t, chunkenc.EncXOR2)
	for from := int64(midnight); from < end; from += 24 * hour {
		fill(t, db, func(app storage.AppenderV2) { add(app, from, from+24*hour) })
		s.writeDay(from, from+24*hour, s.upload(func(app storage.AppenderV2) { add(app, from, from+24*hour) }))
	}
	s.writeLevels()
	written, err := days.List(t.Context(), s.bucket, fleet, nil)
	if err != nil {
		t.Fatal(err)
	}
	for _, m := range written {
		if err := s.bucket.Delete(t.Context(), m.Name()); err != nil {
			t.Fatal(err)
		}
	}
	if err := s.history.Refresh(t.Context(), fleet); err != nil {
		t.Fatal(err)
	}
	ctx := tenant.NewContext(t.Context(), fleet)
	for text, within := range map[string]float64{
		"sum_over_time((load < bool 20)[3d:15s])":                0.03,
		"sum by (gpu) (sum_over_time((load > bool 80)[1d:15s]))": 0.05,
		"count_over_time((load >= 600)[2d:15s])":                 0.03,
		"avg_over_time((load <= bool 50)[1d:15s])":               0.02,
		"quantile_over_time(0.95, load[1d])":                     0.007,
		"quantile_over_time(0.5, load[3d])":                      0.007,
	} {
		for _, e := range []evaluation{
			{name: "instant", start: end - base}, {name: "range", start: midnight - base + 24*hour, end: end - base, step: 24 * time.Hour},
		} {
			want := values(ctx, t, bareEngine(), db, corpusQuery{text: text}, e)
			got := values(ctx, t, s.q.Engine(), s.q.Queryable(), corpusQuery{text: text}, e)
			if got.err != "" || !slices.Equal(got.keys, want.keys) {
				t.Errorf("%s, %s: got %v, error %q, want %v", text, e.name, got.keys, got.err, want.keys)
				continue
			}
			for i, v := range got.values {
				if math.Abs(v-want.values[i]) > within*math.Abs(want.values[i])+1e-9 {
					t.Errorf("%s, %s: got %v for %s, want %v", text, e.name, v, got.keys[i], want.values[i])
				}
			}
			if !strings.Contains(fmt.Sprint(got.notes), "whole days") {
				t.Errorf("%s, %s: no note says that the answer is not exact: %v", text, e.name, got.notes)
			}
		}
	}
	q, e := corpusQuery{text: `sum_over_time((load{gpu="0"} < bool 200)[2d:1m])`}, evaluation{start: end - base - 5*hour}
	got := values(ctx, t, s.q.Engine(), s.q.Queryable(), q, e) // a range that ends within a day
	if len(got.values) != 1 || math.Abs(got.values[0]-2*24*60) > 5 || !strings.Contains(fmt.Sprint(got.notes), "windows of 1d") {
		t.Errorf("%s: got %v, %v", q.text, got.values, got.notes)
	}

}

// Where samples have expired, ranges that begin or end within windows are answered all the same, and the answer says so.
func TestOnlyWindowsAreLeft(t *testing.T) {
	const end = midnight + 2*24*hour
	s := serve(t, nil)
	for from := int64(midnight); from < end; from += 24 * hour {
		s.writeDay(from, from+24*hour, s.upload(func(app storage.AppenderV2) {
			for at := from; at < from+24*hour; at += 15_000 {
				check(t, app, labels.FromStrings("__name__", "grown_total"), at, float64(at-midnight)/1000)
				check(t, app, labels.FromStrings("__name__", "hot"), at, float64(70+at/hour%2))
			}
		}))
	}
	s.writeLevels()
	reg := prometheus.NewRegistry()
	s.listen(func(_ *querier.Config, o *querier.Options) { o.Registerer = reg })
	ask := func(query, resolution string) answer {
		return s.get("/api/v1/query_range", url.Values{
			"query": {query}, "start": {seconds(midnight + 3*hour)}, "end": {seconds(end)}, "step": {"420"},
			"max_source_resolution": {resolution},
		})
	}
	if a := ask("rate(grown_total[1h])", "0s"); a.code != 200 || leavesFrom(t, reg, "windows") > 0 {
		t.Errorf("windows were read though the request forbids it: %d %s", a.code, a.Error)
	}
	if a := ask("rate(grown_total[1h])", "soon"); a.code != 400 || !strings.Contains(a.Error, "max_source_resolution") {
		t.Errorf("got %d %s", a.code, a.Error)
	}
	written, err := days.List(t.Context(), s.bucket, fleet, nil)
	if err != nil {
		t.Fatal(err)
	}
	for _, m := range written {
		if err := s.bucket.Delete(t.Context(), m.Name()); err != nil {
			t.Fatal(err)
		}
	}
	if err := s.history.Refresh(t.Context(), fleet); err != nil {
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
				t.Errorf("%s from %s: %v, %s", query, resolution, err, a.body)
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
			if !strings.Contains(a.body, "no samples of") {
				t.Errorf("%s from %s does not say that it is coarse", query, resolution)
			}
		}
	}
}
