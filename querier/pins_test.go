package querier_test

import (
	"context"
	"net/http"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/blocks/store"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// interruptedIngester calls f before its nth scan, where n is the value stored in remaining.
type interruptedIngester struct {
	source.Recent
	remaining atomic.Int64
	f         func()
}

func (ing *interruptedIngester) Scan(ctx context.Context, req source.Request) (source.Selection, error) {
	if ing.remaining.Add(-1) == 0 {
		ing.f()
	}
	return ing.Recent.Scan(ctx, req)
}

// catalogServer has the series x{team="a"} and x{team="b"}, with one hour in the bucket and the next in the ingester.
type catalogServer struct {
	*server
	catalog  *catalog.Catalog
	ingester *interruptedIngester
	elapsed  atomic.Int64 // The store's clock, in minutes.
}

func newCatalogServer(t *testing.T) *catalogServer {
	s := &catalogServer{server: newServer(t, nil)}
	s.Upload(func(app storage.AppenderV2) { appendTeams(t, app, base, base+hour, "a", "b") })
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
		appendTeams(t, app, base+hour, base+2*hour, "a", "b")
	})
	s.restart(t.TempDir())
	return s
}

func (s *catalogServer) restart(dir string) {
	s.catalog = catalog.New(s.Bucket)
	s.ingester = &interruptedIngester{Recent: s.Ingester}
	s.catalog.Dir = dir
	opened, err := store.Open(queriertest.StoreConfig(), store.Options{
		Catalog: s.catalog, Objects: &s.Objects, Now: func() time.Time { return time.UnixMilli(s.elapsed.Load() * minute) },
	})
	require.NoError(s.T, err)
	require.NoError(s.T, s.Store.Close()) // The server closes only the last one.
	s.Store = opened
	s.Listen(func(c *querier.Config, o *querier.Options) {
		c.IngesterRetention = 6 * time.Hour
		o.Ingesters = s.ingester
		o.Registerer = nil
		o.Now = func() time.Time { return time.UnixMilli(base + 2*hour) }
	})
}

func (s *catalogServer) delete(selector string) {
	matchers, err := s.Querier.Options().Parser.ParseMetricSelector(selector)
	assert.NoError(s.T, err)
	tombstone, err := block.NewTombstone(base, base+2*hour, time.Now(), matchers)
	assert.NoError(s.T, err)
	_, err = s.catalog.Update(s.T.Context(), testTenant, catalog.Delete(tombstone))
	assert.NoError(s.T, err)
}

// bothSelectors reads each team's 120 samples twice. It is 480 for both teams and 240 for one, and would be 360 if only
// one selector saw a deletion.
const bothSelectors = `sum(count_over_time(x[3h])) + sum(sum_over_time(x{team!=""}[4h]))`

// A commit during a query affects none of its selectors, in neither the bucket nor the ingesters.
func TestQueryReadsOneVersion(t *testing.T) {
	for scan := range int64(2) {
		s := newCatalogServer(t)
		s.ingester.f = func() { s.delete(`{team="a"}`) }
		s.ingester.remaining.Store(scan + 1)
		require.Equal(t, "480", s.Value(bothSelectors, base+2*hour))
		require.Equal(t, "240", s.Value(bothSelectors, base+2*hour))
	}
}

// A selector that needs other days than the first one loads them as they were when the query began.
func TestLaterSelectorLoadsDaysOfSameVersion(t *testing.T) {
	const present = `sum(count_over_time(x[3h]))`
	const old = base - 10*day
	for name, past := range map[string]string{
		"offset":      `sum(count_over_time(x[3h] offset 10d))`,
		"@ modifier":  `sum(count_over_time(x[3h] @ ` + queriertest.Seconds(old+2*hour) + `))`,
		"subquery":    `sum(max_over_time(count_over_time(x[3h])[1h:1h] offset 10d))`,
		"Prometheus'": `sum(info(count_over_time(x[3h] offset 10d)))`,
	} {
		t.Run(name, func(t *testing.T) {
			s := newCatalogServer(t)
			s.Upload(func(app storage.AppenderV2) { appendTeams(t, app, old, old+hour, "a") })
			s.ingester.f = func() {
				s.Upload(func(app storage.AppenderV2) { appendTeams(t, app, old, old+hour, "b") })
			}
			s.ingester.remaining.Store(1)
			require.Equal(t, "300", s.Value(present+" + "+past, base+2*hour))
			require.Equal(t, "360", s.Value(present+" + "+past, base+2*hour))
		})
	}
}

// A request without times covers the days that no request has loaded.
func TestLabelRequestsWithoutTimes(t *testing.T) {
	s := newCatalogServer(t)
	const old = base - 400*day
	s.Upload(func(app storage.AppenderV2) { appendTeams(t, app, old, old+hour, "retired") })
	recent := queriertest.RangeParams(base, base+2*hour)
	require.Equal(t, []string{"a", "b"}, s.Get("/api/v1/label/team/values", recent).Strings(t))
	require.Equal(t, []string{"a", "b", "retired"}, s.Get("/api/v1/label/team/values", nil).Strings(t))
	require.Contains(t, s.Get("/api/v1/series", url.Values{"match[]": {"x"}}).Body, "retired")
}

func TestSeriesRequestReadsOneVersion(t *testing.T) {
	s := newCatalogServer(t)
	s.ingester.f = func() { s.delete("x") }
	s.ingester.remaining.Store(1)
	form := queriertest.RangeParams(base, base+2*hour, "match[]", `{team="a"}`, "match[]", `{team="b"}`)
	require.Regexp(t, `"a".*"b"`, s.Get("/api/v1/series", form).Body)
	require.JSONEq(t, "[]", string(s.Get("/api/v1/series", form).Data))
}

// Once ingesters may have dropped blocks that a query's version lacks, the whole query moves to the current one.
func TestSlowQueryStartsAgain(t *testing.T) {
	s := newCatalogServer(t)
	s.ingester.f = func() {
		s.delete(`{team="a"}`)
		s.elapsed.Add(11) // Exceeds the store's MaxBlockListAge of 10 minutes.
	}
	s.ingester.remaining.Store(2)
	require.Equal(t, "240", s.Value(bothSelectors, base+2*hour))
}

// A catalog that has lost its last commit fails queries as soon as that is noticed. Queries within IngesterRetention
// get a warning instead, and the lost deletion still applies to them.
func TestRolledBackCatalogReachesUser(t *testing.T) {
	s := newCatalogServer(t)
	s.delete(`{team="a"}`)
	require.Equal(t, "240", s.Value(bothSelectors, base+2*hour))
	last := s.catalog.Known(testTenant)
	require.NoError(t, s.Bucket.Delete(t.Context(), catalog.CommitName(testTenant, last.Number)))
	require.ErrorIs(t, s.Store.Sync(t.Context(), testTenant), catalog.ErrDamaged)
	const message = "catalog of tenant " + testTenant + " was rolled back"
	check := func() {
		old := s.Query("count_over_time(x[1d])", base+2*hour)
		require.Equal(t, http.StatusInternalServerError, old.Code)
		require.Contains(t, old.Error, message)
		require.Contains(t, s.Get("/api/v1/labels", nil).Error, message)
		recent := s.Query("count(x)", base+2*hour)
		require.Contains(t, string(recent.Data), `"1"]`)
		require.Len(t, recent.Warnings, 1)
		require.Contains(t, recent.Warnings[0], message)
	}
	check()
	s.restart(s.catalog.Dir)
	check()

	// Resetting the catalog to the last version seen keeps the deletion, so only team b's 120 samples remain.
	_, err := catalog.New(s.Bucket).Reset(t.Context(), testTenant, last.Number-1, *last, "rebuild", "test")
	require.NoError(t, err)
	s.elapsed.Add(1) // The store repeats the error of a failed sync for 5 seconds (retryAfter).
	require.Equal(t, "120", s.Value("count_over_time(x[1d])", base+2*hour))
}

// A query of a day that a restore has yet to copy fails. Partial responses and label requests get a warning instead,
// and queries of other days are unaffected.
func TestUnfinishedRestoreReachesUser(t *testing.T) {
	s := newCatalogServer(t)
	day := []block.TimeRange{block.UTCDays.Day(base - 48*hour)}
	form := queriertest.RangeParams(base-48*hour, base+hour, "query", "x", "step", "1h")
	// The day is awaited only after the second step, so len(v.Awaited) is 0, 1 and 0.
	for _, commit := range []*catalog.Commit{nil, {Await: day}, {Restored: day}} {
		v, err := s.catalog.Update(t.Context(), testTenant, func(*catalog.Version) (*catalog.Commit, error) {
			return commit, nil
		})
		require.NoError(t, err)
		got := s.Get("/api/v1/query_range", form)
		require.Equal(t, len(v.Awaited), strings.Count(got.Error, "has not been restored yet"), got.Body)
		require.Len(t, s.QueryRange("x", base-48*hour, base, "1h", "partial_response", "true").Warnings, len(v.Awaited))
		require.Len(t, s.Get("/api/v1/labels", form).Warnings, len(v.Awaited))
		require.Equal(t, "2", s.Value("count(x)", base+hour))
		require.Empty(t, s.Query("x", base+hour).Warnings)
	}
}

// A query is split into pieces across four queriers. splitter.masksChanged detects that the tombstones have changed
// since the split, so the result must be that of before or after the deletion, and never a mixture.
func TestDeletionAppliesToAllPiecesOrNone(t *testing.T) {
	s := newCatalogServer(t)
	before := s.QueryRange("sum(x)", base, base+hour, "60").Body
	// The local piece reads its version before the deletion, and the others after it.
	deleted := make(chan struct{})
	s.ingester.f = func() { s.delete(`{team="a"}`); close(deleted) }
	s.ingester.remaining.Store(1)
	m := startQueriers(t, s.server, func(i int, _ *querier.Config, o *querier.Options) {
		if i == 0 {
			o.Ingesters = s.ingester
		} else {
			o.Bucket = delayedBucket{s.Store, deleted}
		}
	})[0]
	got := m.QueryRange("sum(x)", base, base+hour, "60").Body
	require.Positive(t, m.pieces("remote"))
	require.Contains(t, []string{before, s.QueryRange("sum(x)", base, base+hour, "60").Body}, got)
}

type delayedBucket struct {
	*store.Store
	until chan struct{}
}

func (b delayedBucket) Snapshot(ctx context.Context, tenant string) (*store.Snapshot, error) {
	<-b.until
	return b.Store.Snapshot(ctx, tenant)
}
