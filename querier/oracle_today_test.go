package querier_test

import (
	"slices"
	"testing"
	"time"

	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// lastUpload is where the two-hour ranges of newTodayServer end.
const lastUpload = lastMidnight + 10*hour

// newTodayServer returns a server whose complete days are compacted. The last day is open: it begins with two-hour
// ranges that have disposable copies, and the ingester has the rest.
// The copies are a deduplicated block and a projection of each range; see compactor/copies.go.
func newTodayServer(t testing.TB, data []oracleSeries) *server {
	s := newServer(t, nil)
	data = withHAReplicas(data)
	between := func(from, to int64) func(storage.AppenderV2) {
		return func(app storage.AppenderV2) {
			appendOracle(t, app, data, func(p sample) bool { return p.at >= from && p.at < to })
		}
	}
	for from := midnight - day; from < lastMidnight; from += day {
		s.Upload(between(from, from+day))
	}
	for from := lastMidnight; from < lastUpload; from += 2 * hour {
		s.Upload(between(from, from+2*hour))
	}
	// The compactor's clock starts at 22:00 on the last day, too early to compact that day as a whole.
	runCompactorAt(t, time.UnixMilli(oracleEnd))(s.Bucket)
	require.NoError(t, s.Store.Sync(t.Context(), testTenant))
	queriertest.Fill(t, s.Ingester.DB, between(lastUpload, oracleEnd+day))
	return s
}

// periodBoundaries returns the times at which the periods of newTodayServer meet.
func periodBoundaries() []int64 {
	times := []int64{midnight, midnight + day}
	for at := lastMidnight; at <= lastUpload; at += 2 * hour {
		times = append(times, at)
	}
	return times
}

func (s *server) listing() catalog.Listing {
	l, err := catalogtest.Load(s.T.Context(), s.Bucket, testTenant)
	require.NoError(s.T, err)
	return l
}

// requireCopiesRead checks that queries have read the copies at a resolution, which is 0 for raw samples. It exempts
// the last range, whose deduplication depends on samples in the ingester.
func (s *server) requireCopiesRead(resolution int64) {
	var read []int64
	for _, m := range s.listing().Disposable {
		if m.Resolution == resolution && slices.ContainsFunc(m.Objects(testTenant), s.Objects.WasOpened) {
			read = append(read, m.From)
		}
	}
	for from := lastMidnight; from < lastUpload-2*hour; from += 2 * hour {
		require.Contains(s.T, read, from, "no query has read a copy of the range at %s", formatTime(from))
	}
}
