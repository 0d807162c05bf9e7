package compactor

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/days"
	"github.com/varvedb/varve/blocks/retention"
)

// month lets a compactor work until all that is replaced is gone. It returns the only manifest of hours that is left.
func (s *store) month(c *Compactor, now time.Time) *days.Manifest {
	s.t.Helper()
	for i := range 3 {
		s.work(c, now.Add(time.Duration(i)*3*time.Hour))
	}
	var month *days.Manifest
	for _, m := range s.levels() {
		if m.Window == hour {
			require.True(s.t, m.InMonth() && (month == nil || month == m.Stored()), m.Name())
			month = m.Stored()
		}
	}
	return month
}

// A month takes the place of its days. Late samples, deletions and retention rules still work day by day.
func TestMonth(t *testing.T) {
	s := &store{t: t, bucket: inMemory()}
	of := days.MonthOf(day.AddDate(0, 0, -40).UnixMilli())
	first := (of.From - day.UnixMilli()) / hour
	s.add(int(first), 72, [2]string{"util", "home"}, [2]string{"util", "guests"}, [2]string{"debug", "home"})
	now := time.Now()
	c := s.compactor(now)
	after := func(days int) time.Time { return now.AddDate(0, 0, days) }
	m := s.month(c, after(1))
	require.Equal(t, of, days.Span{From: m.From, To: m.To})
	require.Len(t, m.Days, 3)
	require.EqualValues(t, 9*1440, m.Samples)
	require.Equal(t, m.Name(), s.month(s.compactor(now), after(2)).Name(), "nothing is done twice")

	s.add(int(first)+24, 1, [2]string{"util", "late"})
	require.EqualValues(t, 9*1440+60, s.month(c, after(3)).Samples)
	s.erase("guests", first+23, first+26, after(3))
	m = s.month(c, after(4))
	require.EqualValues(t, 9*1440+60-180, m.Samples, "while there are samples, a deletion is exact")

	require.NoError(t, s.bucket.Delete(t.Context(), m.Objects(tenant)[1]))
	s.work(c, after(5))
	m = s.month(c, after(6))
	require.NoError(t, days.Fetch(t.Context(), s.bucket, tenant, "", m), "a damaged month is made anew")

	var err error
	c.retention, err = retention.Parse([]string{`{__name__="util"} raw 1d, 1h 200d`})
	require.NoError(t, err)
	s.work(c, after(7))
	s.work(c, after(15))
	require.Equal(t, []string{"debug/home"}, s.has(s.needed()))
	s.add(int(first)+24, 1, [2]string{"debug", "late"})
	require.EqualValues(t, 9*1440+120-180, s.month(c, after(16)).Samples, "windows of expired samples stay")
	s.erase("guests", first, first+72, after(16))
	m = s.month(c, after(17))
	require.EqualValues(t, 6*1440+120, m.Samples)
	require.Equal(t, 2, m.Series, "the labels are gone, too")

	end := time.UnixMilli(of.To)
	require.Equal(t, m.Name(), s.month(c, end.AddDate(0, 0, 206)).Name(), "all days of a month go together")
	require.Equal(t, []string{"debug/home", "debug/late"}, s.has(s.month(c, end.AddDate(0, 0, 208)).EachDay()))
	require.Zero(t, s.deletions())
}

// aged is a bucket with two days of a month that is over, and a compactor that has carried out a rule.
type aged struct {
	*store
	c     *Compactor
	first int64 // hour of the month's begin
	now   time.Time
}

func newAged(t *testing.T, rule string) *aged {
	s := &aged{store: &store{t: t, bucket: inMemory()}, now: time.Now()}
	s.c, s.first = s.compactor(s.now), (days.MonthOf(day.AddDate(0, 0, -40).UnixMilli()).From-day.UnixMilli())/hour
	s.add(int(s.first), 48, [2]string{"util", "home"}, [2]string{"util", "guests"}, [2]string{"util", "secret"})
	s.rule(rule)
	return s
}

func (s *aged) rule(texts ...string) {
	var err error
	s.c.retention, err = retention.Parse(texts)
	require.NoError(s.t, err)
	s.wait()
}

// wait lets so much time pass that all which waits for some days is done.
func (s *aged) wait() {
	for _, days := range []int{2, 8, 1} {
		s.now = s.now.AddDate(0, 0, days)
		s.work(s.c, s.now)
	}
}

// seriesDays returns how many days of a series the month has.
func (s *aged) seriesDays() float64 { return float64(s.month(s.c, s.now).Samples) / 1440 }

// A new rule relies on no level that the rule before has emptied.
func TestRulesChange(t *testing.T) {
	s := newAged(t, "{} raw 1y")
	s.rule("{} raw 30d, 5m 2y")
	require.Len(t, s.has(s.needed()), 3, "there are no windows of 5 minutes to take their place")
	s.rule("{} raw 30d, 1h forever")
	require.Empty(t, s.has(s.needed()))
	require.Equal(t, 6., s.seriesDays())
}

// What was deleted does not come back with late samples, when the deletion is forgotten.
func TestDeletedWindowsStayAway(t *testing.T) {
	s := newAged(t, "{} raw 1d, 1h forever")
	for i, team := range []string{"guests", "secret"} {
		s.erase(team, s.first, s.first+48, s.now)
		s.wait()
		require.Zero(t, s.deletions())
		s.add(int(s.first), 24, [2]string{"other", "late"})
		s.wait()
		require.EqualValues(t, 5-2*i, s.seriesDays())
	}
}

// While the only copy of a month lacks a file, nothing takes its place, and deletions wait for it.
func TestAMonthIsRestored(t *testing.T) {
	s := newAged(t, "{} raw 1d, 1h forever")
	object := s.month(s.c, s.now).Objects(tenant)[1]
	saved, err := s.bucket.Get(t.Context(), object)
	require.NoError(t, err)
	require.NoError(t, s.bucket.Delete(t.Context(), object))
	s.wait()
	s.add(int(s.first), 24, [2]string{"other", "late"})
	s.erase("secret", s.first, s.first+48, s.now)
	s.wait()
	require.NoError(t, s.bucket.Upload(t.Context(), object, saved))
	s.wait()
	require.Equal(t, 5., s.seriesDays())
}

func TestReplicaLabelsChangeAfterSamplesHaveExpired(t *testing.T) {
	s := newAged(t, "{} raw 1d, 1h forever")
	s.c.replicaLabels = func(string) []string { return []string{"team"} }
	s.wait()
	require.Equal(t, 6., s.seriesDays())
	s.erase("secret", s.first, s.first+48, s.now)
	s.wait()
	require.Equal(t, 4., s.seriesDays(), "deletions are still carried out")
	require.Zero(t, s.deletions())
	s.rule(`{team="guests"} raw 1d`)
	require.Equal(t, 2., s.seriesDays(), "and so are rules")
}

// History that comes after the samples of its days have expired gets windows. Series that have some keep theirs.
func TestHistoryOfDaysThatHaveExpired(t *testing.T) {
	s := newAged(t, "{} raw 1d, 1h forever")
	s.add(int(s.first), 48, [2]string{"util", "imported"})
	s.add(int(s.first), 1, [2]string{"util", "home"})
	s.wait()
	require.Equal(t, 8., s.seriesDays())
	require.Empty(t, s.has(s.needed()))
}

// Somebody has given up a level whose samples have expired. What takes its place does not claim to have them.
func TestALevelIsGone(t *testing.T) {
	s := newAged(t, "{} raw 1d, 1h forever")
	require.NoError(t, s.bucket.Delete(t.Context(), s.month(s.c, s.now).Name()))
	s.wait()
	require.False(t, s.month(s.c, s.now).Days[0].Shows(nil))
}
