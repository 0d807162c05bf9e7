package querier_test

import (
	"fmt"
	"math"
	"slices"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// uploadDays uploads a sample every 20 minutes on the given days, for a gauge whose precision depends on the day, a
// native histogram, and a metric that is named after the team.
func (s *server) uploadDays(team, replica string, days ...int64) string {
	return s.Upload(func(app storage.AppenderV2) {
		series := func(name string) labels.Labels {
			return labels.FromStrings("__name__", name, "team", team, "prometheus_replica", replica)
		}
		for _, d := range days {
			for i := range int64(72) {
				at, v := midnight+d*day+i*20*minute, float64(i)/math.Pow10(int(d%2))
				if i == 50 {
					v = math.Float64frombits(value.StaleNaN)
				}
				mustAppend(s.T, app, series("gauge"), at, v)
				mustAppend(s.T, app, series("only_"+team), at, 1)
				_, err := app.Append(0, series("latency"), 0, at, 0, nil, testHistogram(float64(i)), storage.AppendV2Options{})
				require.NoError(s.T, err)
			}
		}
	})
}

// describeDay returns the responses to queries and lookups for the day that starts d days after midnight.
func (s *server) describeDay(d int64) (bodies []string) {
	from, to := midnight+d*day, midnight+(d+1)*day-1
	for _, query := range []string{"gauge[1d]", "latency[1d]", "sum(sum_over_time(gauge[1d]))"} {
		bodies = append(bodies, s.Query(query, to).Body, s.Query(query, to, "dedup", "false").Body)
	}
	for _, path := range []string{"labels", "label/team/values", "label/__name__/values"} {
		bodies = append(bodies, s.Get("/api/v1/"+path, queriertest.RangeParams(from, to)).Body)
	}
	for _, path := range []string{"series", "label/team/values"} {
		bodies = append(bodies, s.Get("/api/v1/"+path, queriertest.RangeParams(from, to, "match[]", "gauge")).Body)
	}
	return bodies
}

func (s *server) describeDays() (days [][]string) {
	for d := range int64(4) {
		days = append(days, s.describeDay(d))
	}
	return append(days, []string{
		s.queryAt(4*day, "gauge[4d]").Body, s.queryAt(4*day, "latency[4d]").Body,
		s.QueryRange("max_over_time(gauge[7h])", midnight, midnight+4*day, "1000").Body,
	})
}

// rawManifests returns the names of the raw manifests in the bucket.
func (s *server) rawManifests() (names []string) {
	blocks, err := catalog.List(s.T.Context(), s.Bucket, testTenant, nil)
	require.NoError(s.T, err)
	for _, m := range blocks {
		names = append(names, m.Name())
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// The days of a monthly raw block behave like daily blocks.
func TestMonthlyRawBlock(t *testing.T) {
	s, now := newServer(t, nil), time.Now()
	s.uploadDays("home", "a", 0, 1, 2, 3)
	uploaded, err := tsdb.OpenBlock(nil, s.uploadDays("guests", "a", 0, 3), nil, nil)
	require.NoError(t, err)
	defer uploaded.Close()
	compactUnchanged := func(rules ...string) {
		t.Helper()
		s.setRetention(3, rules...)
		want := s.describeDays()
		s.compactFully(&now, rules...)
		s.setRetention(3, rules...)
		require.Equal(t, want, s.describeDays())
		require.Len(t, s.rawManifests(), 1)
	}
	compactUnchanged()
	require.NotContains(t, fmt.Sprint(s.describeDay(1)), "guests")

	meta := uploaded.Meta()
	meta.MinTime = midnight + 3*day // An ingester's block lies within one day.
	missing, err := catalog.MissingTSDBBlocks(t.Context(), s.Bucket, testTenant, []tsdb.BlockMeta{meta})
	require.NoError(t, err)
	require.Empty(t, missing)

	s.uploadDays("late", "a", 1)
	compactUnchanged()
	require.Contains(t, fmt.Sprint(s.describeDay(1)), "late")

	(&lifecycle{server: s}).delete(midnight+day, midnight+2*day-1, "team", "home")
	s.compactFully(&now)
	s.compactFully(&now)
	require.Len(t, s.rawManifests(), 1)
	require.NotContains(t, fmt.Sprint(s.describeDay(1)), "home")
	require.Contains(t, fmt.Sprint(s.describeDay(2)), "home")

	// Only the first day is old enough to be deleted, and its samples must leave the files.
	before, period := s.describeDays(), now.Sub(time.UnixMilli(midnight+day))+(11-7)*24*time.Hour-time.Hour
	s.compactFully(&now, fmt.Sprintf("{} raw %dh", int(period.Hours())))
	s.setRetention(3)
	require.NotContains(t, fmt.Sprint(s.describeDay(0)), "home")
	require.Equal(t, before[2:4], s.describeDays()[2:4])
	blocks, err := catalog.List(t.Context(), s.Bucket, testTenant, nil)
	require.NoError(t, err)
	newest := slices.MinFunc(blocks, func(a, b *block.Manifest) int { return b.Revision - a.Revision })
	require.EqualValues(t, 4*3*72, newest.WholeBlock().Samples, "one team on two days and two on the last")
}

// Days on which a series came from different HA replicas cannot share a series table.
func TestMonthlyRawBlockKeepsReplicas(t *testing.T) {
	s, now := newServer(t, nil), time.Now()
	s.uploadDays("home", "a", 0)
	s.uploadDays("home", "b", 2)
	want := s.describeDays()
	s.compactFully(&now)
	require.Equal(t, want, s.describeDays())
	require.Len(t, s.rawManifests(), 2)
}
