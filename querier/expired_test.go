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

	"github.com/varvedb/varve/blocks/days"
	"github.com/varvedb/varve/pkg/tenant"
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
func monthOf(t *testing.T, all ...held) (*server, *days.Manifest) {
	s := serve(t, nil)
	for from := int64(0); from < threeDays; from += 24 * hour {
		s.writeDay(midnight+from, midnight+from+24*hour, s.upload(func(app storage.AppenderV2) {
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
func (s *server) at(after int64, query string, more ...string) answer {
	form := url.Values{"query": {query}, "time": {seconds(midnight + after)}}
	for i := 0; i < len(more); i += 2 {
		form.Set(more[i], more[i+1])
	}
	return s.get("/api/v1/query", form)
}

// has checks that an answer has a value, and says something.
func (a answer) has(t *testing.T, value, says string) {
	t.Helper()
	require.Contains(t, string(a.Data), `,"`+value+`"]`, a.body)
	require.Contains(t, a.body, says)
	if says == "" {
		require.NotContains(t, a.body, "PromQL info")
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
	s.at(threeDays, "sum(avg_over_time((x * 2)[1d:1m]))").has(t, "6", "no samples")
	s.at(threeDays, "sum(max_over_time(x[1d]) or stddev_over_time(x[1d]))").has(t, "3", "expired")
	s.at(threeDays, "topk(scalar(count(x)) - 1, x)").has(t, "2", "")
	require.Less(t, s.at(threeDays, "double_exponential_smoothing(x[1d:1h], 2, 2)").code, 500)
	s.at(threeDays, `absent_over_time(x[1d]) or vector(7)`).has(t, "7", "")
	for _, match := range [][]string{nil, {"x"}, {`{team=~".+"}`}} {
		form := url.Values{"match[]": match, "start": {seconds(midnight)}, "end": {seconds(midnight + 30*hour)}}
		require.Equal(t, []string{"a", "b"}, s.get("/api/v1/label/team/values", form).strings(t))
		require.Equal(t, []string{"x"}, s.get("/api/v1/label/__name__/values", form).strings(t))
		require.Equal(t, []string{"__name__", "team"}, s.get("/api/v1/labels", form).strings(t))
		if match != nil {
			require.Equal(t, 2, strings.Count(s.get("/api/v1/series", form).body, `"team":`))
		}
	}
	s.keep(10, `{team="a"} raw 1d, 1h 1y`, `{team="c"} raw 1d`, `{} raw 1y`)
	s.at(30*hour+minute, "sum(x)").has(t, "3", "no samples")
	s.at(threeDays, "sum(sum_over_time((x < bool 5)[3d:1m]))").has(t, "8640", "whole days")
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
		s.at(at, "sum(x)").has(t, want, "no samples")
		s.at(at, "sum(avg_over_time(x[1m]))").has(t, want, "no samples")
	}
	s.at(48*hour+minute, "sum(sum_over_time((x < bool (2))[1d:1m]))").has(t, "603", "windows of 1h")
}

// A late sample or a deletion must not hide a day of which only windows are left.
func TestWindowsThatWaitForACompactor(t *testing.T) {
	s, _ := monthOf(t, twoTeams...)
	s.upload(func(app storage.AppenderV2) { check(t, app, labels.FromStrings("__name__", "y"), midnight+30*hour, 1) })
	s.keep(10, onlyHours)
	s.at(threeDays, allOfX).has(t, "12960", "late samples")
	team := []*labels.Matcher{labels.MustNewMatcher(labels.MatchEqual, "team", "b")}
	d, err := days.NewDeletion(midnight+1, midnight+2*hour, team, time.Now().Add(time.Second))
	require.NoError(t, err)
	require.NoError(t, d.Publish(t.Context(), s.bucket, fleet))
	s.keep(10, onlyHours)
	s.at(threeDays, allOfX).has(t, "12720", "deletion")
}

// Damage to the only copy of a day is an error, not a smaller number.
func TestDamagedWindowsWithoutSamples(t *testing.T) {
	for _, manifest := range []bool{false, true} {
		s, month := monthOf(t, twoTeams...)
		written, err := days.List(t.Context(), s.bucket, fleet, nil)
		require.NoError(t, err)
		object := month.Objects(fleet)[0]
		if manifest {
			object = month.Name()
		}
		require.NoError(t, s.bucket.Upload(t.Context(), object, strings.NewReader("damaged")))
		s.keep(10)
		s.at(threeDays, allOfX).has(t, "12960", "")
		finer, _ := days.ListLevels(t.Context(), s.bucket, fleet, nil)
		for _, m := range append(written, finer...) {
			if !m.InMonth() {
				require.NoError(t, s.bucket.Delete(t.Context(), m.Name()))
			}
			if m.Window == 0 { // as a compactor leaves a day whose samples have expired
				require.NoError(t, m.Without(days.Filter{{Hidden: true}}).Publish(t.Context(), s.bucket, fleet))
			}
		}
		s.keep(10, onlyHours)
		for range 2 { // the second query knows of the damage
			a := s.at(threeDays, allOfX)
			require.GreaterOrEqual(t, a.code, 500, a.body)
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
		held{percent, "old", 50, 0, threeDays}, held{ratio, "percent under the new name", 50, 0, threeDays},
	)
	for _, rule := range []string{"{} raw 1y, 1h 1y", onlyHours} {
		s.keep(10, rule)
		s.at(threeDays, "sum(sum_over_time("+percent+"[3d])) / 4320").has(t, "250", "window by window")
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
	require.Positive(t, leavesFrom(t, s.reg, "windows"))
	s.keep(10, onlyHours)
	s.recent.failWith(errors.New("it is away"))
	s.at(threeDays, allOfX, "partial_response", "true").has(t, "12960", "it is away")
	require.GreaterOrEqual(t, s.at(threeDays, allOfX).code, 500)
}

// Somebody learns that a label tells HA twins apart, when only windows are left. Each twin has gaps of its own.
func TestTwinsThatWereNeverMerged(t *testing.T) {
	s := serve(t, nil)
	for from := int64(0); from < threeDays; from += 24 * hour {
		s.writeDay(midnight+from, midnight+from+24*hour, s.upload(func(app storage.AppenderV2) {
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
		s.at(threeDays, query).has(t, want, "twin with most samples")
	}
	require.NotContains(t, s.at(threeDays, "x").body, "instance")
}

// Grafana's days begin at the user's midnight. A long graph of idle time reads no samples for that.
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
	s, db := serve(t, nil), openDB(t, chunkenc.EncXOR2)
	for from := int64(midnight); from < midnight+threeDays; from += 24 * hour {
		fill(t, db, func(app storage.AppenderV2) { add(app, from, from+24*hour) })
		s.writeDay(from, from+24*hour, s.upload(func(app storage.AppenderV2) { add(app, from, from+24*hour) }))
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
				got := values(ctx, t, s.q.Engine(), s.q.Queryable(), corpusQuery{text: text}, e)
				require.Equal(t, want.keys, got.keys, text)
				require.InDeltaSlice(t, want.values, got.values, 0.01*day, text)
				require.Contains(t, fmt.Sprint(got.notes), "estimated")
			}
		}
	}
}

// A deletion is remembered for a week. Days that have none of its series are as fast as before meanwhile.
func TestDeletionOfOtherSeries(t *testing.T) {
	s, _ := monthOf(t, twoTeams...)
	for _, team := range []string{"junk", "b"} {
		of := []*labels.Matcher{labels.MustNewMatcher(labels.MatchEqual, "team", team)}
		d, err := days.NewDeletion(0, math.MaxInt64, of, time.Now().Add(time.Second))
		require.NoError(t, err)
		require.NoError(t, d.Publish(t.Context(), s.bucket, fleet))
		s.keep(10)
		s.at(threeDays, allOfX).has(t, map[string]string{"junk": "12960", "b": "4320"}[team], "")
		require.Equal(t, team == "junk", leavesFrom(t, s.reg, "windows") > 0)
	}
}
