package compactor

import (
	"math"
	"slices"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/days"
	"github.com/varvedb/varve/blocks/days/daystest"
	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	ranges "github.com/varvedb/varve/pkg/rangecache"
)

// add uploads some hours of series, each given by its metric and its team.
func (s *store) add(from, hours int, series ...[2]string) {
	s.t.Helper()
	daystest.Ship(s.t, s.bucket, tenant, blocktest.Write(s.t, func(app storage.AppenderV2) {
		for _, of := range series {
			ls := labels.FromStrings("__name__", of[0], "team", of[1])
			for k := from * 60; k < (from+hours)*60; k++ {
				at := day.Add(time.Duration(k) * time.Minute).UnixMilli()
				_, err := app.Append(0, ls, 0, at, float64(k%100), nil, nil, storage.AppendV2Options{})
				require.NoError(s.t, err)
			}
		}
	}))
}

// has returns the series that manifests have of a level, as metric/team.
func (s *store) has(all []*days.Manifest) []string {
	s.t.Helper()
	objects, err := ranges.New(ranges.Config{}, s.bucket, nil, nil)
	require.NoError(s.t, err)
	defer objects.Close()
	r := days.NewReader(objects, 1<<20, nil)
	sources, found, err := r.Find(s.t.Context(), tenant, nil, days.Wholes(all), math.MinInt64, math.MaxInt64-1, false)
	require.NoError(s.t, err)
	var names []string
	for _, f := range found {
		teams, err := sources[f.Source].Table.Column(s.t.Context(), "team")
		require.NoError(s.t, err)
		names = append(names, sources[f.Source].Metric+"/"+teams.Values[teams.Of[f.Row]])
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// current levels are those of the day, by the width of their windows.
func (s *store) currentLevels() map[time.Duration][]string {
	s.t.Helper()
	got := map[time.Duration][]string{}
	for _, m := range keptLevels(s.levels(), nil) {
		width := time.Duration(m.Window) * time.Millisecond
		require.NotContains(s.t, got, width)
		got[width] = s.has([]*days.Manifest{m})
	}
	return got
}

// What rules do not keep is deleted seven days after it has expired, and nothing else. The coarse windows of samples
// that are gone stay when late samples of the day come.
func TestRetention(t *testing.T) {
	rules, err := retention.Parse([]string{
		`{__name__="debug"} raw 7d, 1h 1y`, `{team="guests"} raw 30d`, `{} raw 1y, 5m 2y, 1h forever`,
	})
	require.NoError(t, err)
	s := &store{t: t, bucket: inMemory()}
	s.add(0, 24, [2]string{"debug", "home"}, [2]string{"util", "home"}, [2]string{"util", "guests"})
	c := s.compactor(noon)
	c.retention = rules
	end := day.Add(24 * time.Hour)
	at := func(days int) { s.work(c, end.Add(time.Duration(days)*24*time.Hour+time.Hour)) }
	minutes, hours := 5*time.Minute, time.Hour
	all := []string{"debug/home", "util/guests", "util/home"}

	at(3)
	require.Equal(t, all, s.has(s.needed()))
	require.Equal(t, map[time.Duration][]string{minutes: all, hours: all}, s.currentLevels())
	at(8)
	require.Equal(t, all, s.has(s.needed()), "the rules are new: nothing is deleted for seven days")
	at(11)
	require.Equal(t, all, s.has(s.needed()))
	require.Equal(t, map[time.Duration][]string{
		minutes: {"util/home"}, hours: all,
	}, s.currentLevels(), "a level that no rule keeps goes, but hours stay with the samples")
	at(15)
	require.Equal(t, []string{"util/guests", "util/home"}, s.has(s.needed()))

	s.add(2, 2, [2]string{"debug", "late"}, [2]string{"util", "late"})
	at(16)
	require.Len(t, s.needed(), 1)
	require.Equal(t, []string{"util/guests", "util/home", "util/late"}, s.has(s.needed()))
	require.Equal(t, map[time.Duration][]string{
		minutes: {"util/home", "util/late"}, hours: {"debug/home", "debug/late", "util/guests", "util/home", "util/late"},
	}, s.currentLevels())

	at(38)
	require.Equal(t, []string{"util/home", "util/late"}, s.has(s.needed()))
	at(365 + 8)
	require.Empty(t, s.has(s.needed()))
	at(2*365 + 8)
	require.Equal(t, map[time.Duration][]string{minutes: nil, hours: {"util/home", "util/late"}}, s.currentLevels())
	at(2*365 + 9)
	require.LessOrEqual(t, s.objects(), 3, "what was replaced is gone")
}
