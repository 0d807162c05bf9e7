package querier_test

import (
	"math"
	"net/url"
	"path"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/days"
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
	s.at(48*hour+minute, "sum(sum_over_time((x < bool (2))[1d:1m]))").has(t, "603", "windows of 1d")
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
