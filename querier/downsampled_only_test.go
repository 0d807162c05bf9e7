package querier_test

import (
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"net/url"
	"path"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// held is a series that has one value each minute for some time after midnight (ms), and then a stale marker.
type held struct {
	name, team string
	value      float64
	from, to   int64
}

const (
	threeDays = 72 * hour
	onlyHours = "{} raw 1d, 1h 1y"
)

// monthOf returns a server with three days of these series, whose hours are in the files of a month.
func monthOf(t *testing.T, all ...held) (*server, *block.Manifest) {
	s := serve(t, nil)
	for from := int64(0); from < threeDays; from += 24 * hour {
		s.writeDay(midnight+from, midnight+from+24*hour, s.Upload(func(app storage.AppenderV2) {
			for _, of := range all {
				ls := labels.FromStrings("__name__", of.name, "team", of.team)
				for at := max(from, of.from); at < from+24*hour && at <= of.to; at += minute {
					if at == of.to {
						of.value = math.Float64frombits(value.StaleNaN)
					}
					check(t, app, ls, midnight+at+1000, of.value)
				}
			}
		}))
	}
	s.writeLevels()
	return s, s.mergeMonth()
}

// at asks at a time after midnight. more are names and values of parameters.
func (s *server) at(after int64, query string, more ...string) response {
	form := url.Values{"query": {query}, "time": {queriertest.Seconds(midnight + after)}}
	for i := 0; i < len(more); i += 2 {
		form.Set(more[i], more[i+1])
	}
	return response{s.Get("/api/v1/query", form)}
}

type response struct{ queriertest.Response }

// has checks that an answer has a value, and says something.
func (a response) has(t *testing.T, value, says string) {
	t.Helper()
	require.Contains(t, string(a.Data), `,"`+value+`"]`, a.Body)
	require.Contains(t, a.Body, says)
	if says == "" {
		require.NotContains(t, a.Body, "PromQL info")
	}
}

var twoTeams = []held{{"x", "a", 1, 0, threeDays}, {"x", "b", 2, 0, threeDays}}

const allOfX = "sum(sum_over_time(x[3d]))"

// Where only windows are left, all of the API still knows their series.
func TestWindowsStandInForSamples(t *testing.T) {
	s, _ := monthOf(t, twoTeams...)
	s.keep(10, onlyHours)
	s.at(threeDays, allOfX).has(t, "12960", "")
	s.at(threeDays, allOfX, "partial_response", "true").has(t, "12960", "")
	s.at(threeDays, "sum(avg_over_time((x * 2)[1d:1m]))").has(t, "6", "no longer available")
	s.at(threeDays, "sum(max_over_time(x[1d]) or stddev_over_time(x[1d]))").has(t, "3", "expired")
	s.at(threeDays, "topk(scalar(count(x)) - 1, x)").has(t, "2", "")
	require.Less(t, s.at(threeDays, "double_exponential_smoothing(x[1d:1h], 2, 2)").Code, 500)
	s.at(threeDays, `absent_over_time(x[1d]) or vector(7)`).has(t, "7", "")
	for _, match := range [][]string{nil, {"x"}, {`{team=~".+"}`}} {
		form := url.Values{"match[]": match, "start": {queriertest.Seconds(midnight)}, "end": {queriertest.Seconds(midnight + 30*hour)}}
		require.Equal(t, []string{"a", "b"}, s.Get("/api/v1/label/team/values", form).Strings(t))
		require.Equal(t, []string{"x"}, s.Get("/api/v1/label/__name__/values", form).Strings(t))
		require.Equal(t, []string{"__name__", "team"}, s.Get("/api/v1/labels", form).Strings(t))
		if match != nil {
			require.Equal(t, 2, strings.Count(s.Get("/api/v1/series", form).Body, `"team":`))
		}
	}
	s.keep(10, `{team="a"} raw 1d, 1h 1y`, `{team="c"} raw 1d`, `{} raw 1y`)
	s.at(30*hour+minute, "sum(x)").has(t, "3", "no longer available")
	s.at(threeDays, "sum(sum_over_time((x < bool 5)[3d:1m]))").has(t, "8640", "daily value distributions")
	s.keep(10, "{} raw 1d, 1h 9d") // one day of the month has expired
	s.at(threeDays, allOfX).has(t, "8640", "expired")
}

// Each moment within a window has a value, and a job that has ended is not counted beside the next one.
func TestMomentsWithinWindows(t *testing.T) {
	change := 34*hour + 3*minute
	s, _ := monthOf(t, held{"x", "a", 1, 0, change}, held{"x", "b", 2, change, threeDays})
	s.keep(10, onlyHours)
	for at, want := range map[int64]string{
		17 * minute: "1", 24*hour + 17*minute: "1", change - 2*minute: "1", change + minute: "2", change + 50*minute: "2",
	} {
		s.at(at, "sum(x)").has(t, want, "no longer available")
		s.at(at, "sum(avg_over_time(x[1m]))").has(t, want, "no longer available")
	}
	s.at(48*hour+minute, "sum(sum_over_time((x < bool (2))[1d:1m]))").has(t, "603", "intervals of 1d")
}

// A late sample or a deletion must not hide a day of which only windows are left.
func TestWindowsThatWaitForACompactor(t *testing.T) {
	s, _ := monthOf(t, twoTeams...)
	s.Upload(func(app storage.AppenderV2) { check(t, app, labels.FromStrings("__name__", "y"), midnight+30*hour, 1) })
	s.keep(10, onlyHours)
	s.at(threeDays, allOfX).has(t, "12960", "predates a backfill")
	team := []*labels.Matcher{labels.MustNewMatcher(labels.MatchEqual, "team", "b")}
	d, err := block.NewTombstone(midnight+1, midnight+2*hour, team, time.Now().Add(time.Second))
	require.NoError(t, err)
	require.NoError(t, catalog.PublishTombstone(t.Context(), s.Bucket, fleet, d))
	s.keep(10, onlyHours)
	s.at(threeDays, allOfX).has(t, "12720", "deletion")
}

// Damage to the only copy of a day is an error, not a smaller number.
func TestDamagedWindowsWithoutSamples(t *testing.T) {
	for _, manifest := range []bool{false, true} {
		s, month := monthOf(t, twoTeams...)
		written, err := catalog.List(t.Context(), s.Bucket, fleet, nil)
		require.NoError(t, err)
		object := month.Objects(fleet)[0]
		if manifest {
			object = month.Name()
		}
		require.NoError(t, s.Bucket.Upload(t.Context(), object, strings.NewReader("damaged")))
		s.keep(10)
		s.at(threeDays, allOfX).has(t, "12960", "")
		finer, _ := catalog.ListDownsampled(t.Context(), s.Bucket, fleet, nil)
		for _, m := range append(written, finer...) {
			if !m.InMonth() {
				require.NoError(t, s.Bucket.Delete(t.Context(), m.Name()))
			}
			if m.Resolution == 0 { // as a compactor leaves a day whose samples have expired
				require.NoError(t, catalog.Publish(t.Context(), s.Bucket, fleet, m.Without(block.Filter{{Hidden: true}})))
			}
		}
		s.keep(10, onlyHours)
		for range 2 { // the second query knows of the damage
			a := s.at(threeDays, allOfX)
			require.GreaterOrEqual(t, a.Code, 500, a.Body)
			require.Contains(t, a.Error, path.Base(object))
		}
		require.NotEmpty(t, s.at(threeDays, allOfX, "partial_response", "true").Warnings)
	}
}

// Windows under several names: no GPU counts twice, and each has its own unit.
func TestWindowsOfRenamedMetrics(t *testing.T) {
	const percent, ratio = "DCGM_FI_DEV_GPU_UTIL", "DCGM_FI_DEV_GPU_UTIL_RATIO"
	upgrade := 30*hour + 20*minute
	s, _ := monthOf(t,
		held{percent, "upgraded", 50, 0, upgrade}, held{ratio, "upgraded", 0.5, upgrade, threeDays},
		held{percent, "on the hour", 50, 0, 30 * hour}, held{ratio, "on the hour", 0.5, 30 * hour, threeDays},
		held{percent, "both", 50, 0, upgrade}, held{ratio, "both", 0.5, 10*hour + 20*minute, threeDays},
		held{percent, "old", 50, 0, threeDays}, held{ratio, "new", 0.5, 0, threeDays},
	)
	for _, rule := range []string{"{} raw 1y, 1h 1y", onlyHours} {
		s.keep(10, rule)
		s.at(threeDays, "sum(sum_over_time("+percent+"[3d])) / 4320").has(t, "250", "per downsampling interval")
		s.at(threeDays, "sum(count_over_time("+ratio+"[3d])) / 4320").has(t, "5", percent)
		s.at(30*hour, "sum(count_over_time("+percent+"[1d1m]))").has(t, "7205", ratio)
		s.at(31*hour, "sum("+percent+")").has(t, "250", ratio)
		s.at(threeDays, "sum(sum_over_time(("+percent+" == bool 50)[40d:1m])) / 4320").has(t, "5", ratio)
	}
	s.keep(10, `{__name__="`+percent+`"} raw 1d`)
	s.at(30*hour, "count(count_over_time("+ratio+"[1d]))").has(t, "2", "expired")
}

// Many users of Thanos send partial_response=true with each request.
func TestPartialAnswersFromWindows(t *testing.T) {
	s, _ := monthOf(t, twoTeams...)
	s.keep(10)
	s.at(threeDays, allOfX, "partial_response", "true").has(t, "12960", "")
	require.Positive(t, leavesFrom(t, s.Registry, "downsampled"))
	s.keep(10, onlyHours)
	s.Ingester.FailWith(errors.New("it is away"))
	s.at(threeDays, allOfX, "partial_response", "true").has(t, "12960", "it is away")
	require.GreaterOrEqual(t, s.at(threeDays, allOfX).Code, 500)
}

// Somebody learns that a label tells HA twins apart, when only windows are left. Each twin has gaps of its own.
func TestTwinsThatWereNeverMerged(t *testing.T) {
	s := serve(t, nil)
	for from := int64(0); from < threeDays; from += 24 * hour {
		s.writeDay(midnight+from, midnight+from+24*hour, s.Upload(func(app storage.AppenderV2) {
			for i, twin := range []string{"a", "b"} {
				for at := from + 1000; at < from+24*hour; at += minute {
					if gap := 30*hour + int64(i)*5*hour; at > gap+10*minute && at < gap+2*hour {
						continue
					}
					of := func(name string) labels.Labels { return labels.FromStrings("__name__", name, "instance", twin) }
					check(t, app, of("x"), midnight+at, 2)
					check(t, app, of("x_total"), midnight+at, float64(at/minute))
					_, err := app.Append(0, of("h"), 0, midnight+at, 0, nil, wildHistogram(1), storage.AppendV2Options{})
					require.NoError(t, err)
				}
			}
		}))
	}
	s.writeLevels()
	s.mergeMonth()
	s.replicaLabels = []string{"instance"}
	s.keep(10, onlyHours)
	for query, want := range map[string]string{
		allOfX: "8640", "count(x)": "1", "sum(x offset 1d17h)": "2", "sum(x offset 1d12h)": "2",
		"round(sum(increase(x_total[2d])))": "2880", "round(60 * sum(rate(x_total[1h15s])))": "1",
		"sum(count_over_time(h[3d]))": "4320", "sum(quantile_over_time(0.5, x[3d]))": "2",
		"sum(sum_over_time((x < bool 5)[1d:1m]))": "1440",
	} {
		t.Log(query)
		s.at(threeDays, query).has(t, want, "replica with the most samples")
	}
	require.NotContains(t, s.at(threeDays, "x").Body, "instance")
}

// Grafana's days begin at the user's midnight. Such ranges are read from raw samples, or rounded to UTC days with an
// annotation once those have expired.
func TestIdleTimeOfLocalDays(t *testing.T) {
	add := func(app storage.AppenderV2, from, to int64) {
		for gpu := range int64(4) {
			random, idle := rand.New(rand.NewPCG(uint64(from), uint64(gpu))), gpu%2 == 0
			for at := from + gpu*1000; at < to; at += 30_000 {
				v := 85 + float64(random.IntN(16))
				if idle = idle != (random.IntN(400) == 0); idle || random.IntN(100) == 0 { // a busy GPU has short pauses
					v = 0
				}
				check(t, app, labels.FromStrings("__name__", "util", "gpu", fmt.Sprint(gpu)), at, v)
			}
		}
	}
	s, db := serve(t, nil), queriertest.OpenDB(t, chunkenc.EncXOR2)
	for from := int64(midnight); from < midnight+threeDays; from += 24 * hour {
		queriertest.Fill(t, db, func(app storage.AppenderV2) { add(app, from, from+24*hour) })
		s.writeDay(from, from+24*hour, s.Upload(func(app storage.AppenderV2) { add(app, from, from+24*hour) }))
	}
	s.writeLevels()
	s.mergeMonth()
	ctx := tenant.NewContext(t.Context(), fleet)
	for _, rule := range []string{"{} raw 1y", onlyHours} {
		s.keep(10, rule)
		for text, day := range map[string]float64{
			"sum_over_time((util < bool 5)[1d:30s])": 2880, "count_over_time((util == 0)[1d:30s])": 2880,
			"avg_over_time((util >= bool 50)[1d:30s])": 1, "sum_over_time((util != bool 90)[1d:30s])": 2880,
		} {
			for _, zone := range []int64{8 * hour, 15 * hour, 23 * hour} {
				end := midnight - base + 48*hour + zone
				e := evaluation{start: end - 40*24*hour, end: end, step: 24 * time.Hour}
				want := values(ctx, t, bareEngine(), db, corpusQuery{text: text}, e)
				got := values(ctx, t, s.Querier.Engine(), s.Querier.Queryable(), corpusQuery{text: text}, e)
				if rule == onlyHours {
					require.NotEmpty(t, got.values, text)
					require.Contains(t, fmt.Sprint(got.notes), "intervals of 1d")
					continue
				}
				require.Equal(t, want.keys, got.keys, text)
				require.InDeltaSlice(t, want.values, got.values, 1e-9*day, text)
			}
		}
	}
}

// A deletion is remembered for a week. Days that have none of its series are as fast as before meanwhile.
func TestDeletionOfOtherSeries(t *testing.T) {
	s, _ := monthOf(t, twoTeams...)
	for _, team := range []string{"junk", "b"} {
		of := []*labels.Matcher{labels.MustNewMatcher(labels.MatchEqual, "team", team)}
		d, err := block.NewTombstone(0, math.MaxInt64, of, time.Now().Add(time.Second))
		require.NoError(t, err)
		require.NoError(t, catalog.PublishTombstone(t.Context(), s.Bucket, fleet, d))
		s.keep(10)
		s.at(threeDays, allOfX).has(t, map[string]string{"junk": "12960", "b": "4320"}[team], "")
		require.Equal(t, team == "junk", leavesFrom(t, s.Registry, "downsampled") > 0)
	}
}
