package compactor

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/histogram"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/tsdbutil"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/days"
	"github.com/varvedb/varve/blocks/days/daystest"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

// kept returns the levels of a width (ms) that queries read.
func (s *store) kept(width int64) []*days.Manifest {
	return slices.DeleteFunc(keptLevels(s.levels(), nil), func(m *days.Manifest) bool { return m.Window != width })
}

const century = 100 * 365 * 24 * time.Hour

// A rule about other series is carried out on late samples while these wait to be merged.
func TestLateSamplesMeetARuleBeforeTheirMerge(t *testing.T) {
	s := newAged(t, "{} raw 1y, 1h forever")
	s.rule(`{team="guests"} raw 30d`, "{} raw 30d, 1h forever")
	s.add(int(s.first), 24, [2]string{"util", "imported"})
	s.c.cfg.Settle = century
	s.work(s.c, s.now)
	require.Len(t, s.needed(), 3)
	require.False(t, slices.ContainsFunc(s.needed(), (*days.Manifest).Whole), "the rule has met the late samples")
	s.c.cfg.Settle = time.Minute
	s.wait()
	require.Empty(t, s.has(s.needed()))
	require.Contains(t, s.has(s.kept(hour)), "util/imported")
}

// The rules of today decide about late samples, not those that have emptied their day.
func TestHistoryComesAgainAfterAWrongRule(t *testing.T) {
	s := newAged(t, "{} raw 1d")
	s.rule()
	s.add(int(s.first), 48, [2]string{"util", "home"})
	s.wait()
	require.Equal(t, []string{"util/home"}, s.has(s.needed()))
	s.rule("{} raw 1d, 1h forever")
	require.Empty(t, s.has(s.needed()))
	require.Equal(t, 2., s.seriesDays())
}

func TestLateSamplesInTwoHalves(t *testing.T) {
	s := newAged(t, "{} raw 1d, 1h forever")
	for _, from := range []int{12, 0} {
		s.add(int(s.first)+from, 12, [2]string{"util", "imported"})
		s.wait()
	}
	require.EqualValues(t, 7*1440-1, s.month(s.c, s.now).Samples, "both halves have the window that ends at noon")
}

// A late series that looks like a counter, or has native histograms, takes nothing away from the others.
func TestLateSeriesOfAnotherForm(t *testing.T) {
	for _, h := range []*histogram.Histogram{nil, tsdbutil.GenerateTestHistogram(1)} {
		s := newAged(t, "{} raw 1d, 1h forever")
		daystest.Ship(t, s.bucket, tenant, blocktest.Write(t, func(app storage.AppenderV2) {
			for k := range int64(2500) {
				_, err := app.Append(0, labels.FromStrings("__name__", "util", "team", "late"), 0,
					day.UnixMilli()+s.first*hour+k*15000, float64(k), h, nil, storage.AppendV2Options{})
				require.NoError(t, err)
			}
		}))
		s.wait()
		require.Contains(t, []days.Form{days.Counted, days.Rounded}, s.kept(hour)[0].Form("util"))
		require.Contains(t, s.has(append(s.needed(), s.kept(hour)...)), "util/late")
	}
}

// Late samples stay until their windows were read back.
func TestWindowsOfLateSamplesAreDamaged(t *testing.T) {
	s := newAged(t, "{} raw 1d, 1h forever")
	s.add(int(s.first), 24, [2]string{"util", "imported"})
	s.c.mine = func(job string) bool {
		return !strings.Contains(job, "/retention/") && !strings.Contains(job, "/month/")
	}
	s.work(s.c, s.now)
	require.NoError(t, s.bucket.Upload(t.Context(), s.kept(hour)[0].Objects(tenant)[1], strings.NewReader("damaged")))
	s.c.mine = func(string) bool { return true }
	s.wait()
	require.Contains(t, s.has(s.needed()), "util/imported")
}

// A deletion does not take what is imported after it, also where HA twins are there as one series only.
func TestImportAfterADeletionIntoMergedTwins(t *testing.T) {
	s := &aged{store: &store{t: t, bucket: inMemory()}, now: time.Now().AddDate(0, 0, 40)}
	s.add(0, 24, [2]string{"util", "a"}, [2]string{"util", "b"})
	s.c = s.compactor(s.now)
	s.c.replicaLabels, s.c.cfg.KeepDeletions = func(string) []string { return []string{"team"} }, century
	s.wait()
	temp := []*labels.Matcher{labels.MustNewMatcher(labels.MatchEqual, "__name__", "temp")}
	d, err := days.NewDeletion(0, maxTime, temp, time.Now())
	require.NoError(t, err)
	require.NoError(t, d.Publish(t.Context(), s.bucket, tenant))
	time.Sleep(2 * time.Millisecond) // IDs of blocks and deletions tell their order by the millisecond
	s.wait()
	s.add(0, 24, [2]string{"temp", "a"})
	s.wait()
	require.EqualValues(t, 2*1440, s.current("team").Samples)
}

// A wrong replica label takes no windows away, also if late samples come meanwhile.
func TestLateSamplesOfTwinsThatWereNeverMerged(t *testing.T) {
	s := newAged(t, "{} raw 1d, 1h forever")
	s.c.replicaLabels = func(string) []string { return []string{"team"} }
	s.add(int(s.first), 48, [2]string{"other", "home"})
	s.wait()
	s.c.replicaLabels = func(string) []string { return nil }
	s.wait()
	require.Equal(t, 8., s.seriesDays())
}
