package querier_test

import (
	"cmp"
	"context"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/api"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// enableDeletion restarts the querier with the admin API enabled and now as its clock.
func (s *server) enableDeletion(now func() time.Time) {
	require.NoError(s.T, s.Store.Sync(s.T.Context(), testTenant))
	s.Registry = prometheus.NewRegistry()
	cat := catalog.New(s.Bucket)
	cat.Now = now
	cat.UndoWindow = cmp.Or(s.undoWindow, time.Hour)
	s.Listen(func(_ *querier.Config, o *querier.Options) {
		o.Now = now
		s.APIOptions.Admin = &api.AdminOptions{Catalog: cat, Reload: s.Store.Sync}
	})
}

// appendTeams appends one sample per minute for each team.
func appendTeams(t *testing.T, app storage.AppenderV2, from, to int64, teams ...string) {
	t.Helper()
	for _, team := range teams {
		for at := from; at < to; at += minute {
			ls := labelSet("__name__", "x", "team", team)
			mustAppend(t, app, ls, at, 1)
		}
	}
}

// A tombstone masks samples in both the bucket and the ingesters, on every endpoint.
func TestDeletedSeries(t *testing.T) {
	s := newServer(t, nil)
	now := time.Now()
	end := now.Truncate(24 * time.Hour).UnixMilli() // the bucket holds the two days before this
	for _, from := range []int64{end - 48*hour, end - 24*hour} {
		s.writeBlock(from, from+24*hour, s.Upload(func(app storage.AppenderV2) {
			appendTeams(t, app, from, from+24*hour, "a", "b")
		}))
	}
	s.downsampleAll()
	last := now.UnixMilli()
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) { appendTeams(t, app, end, last, "a", "b") })
	s.enableDeletion(func() time.Time { return now })

	count := func(query string) (counts []string) {
		t.Helper()
		resp := s.Query(query, last)
		for _, part := range strings.Split(resp.Body, `"value":[`)[1:] {
			value := strings.Split(part, `"`)[1]
			counts = append(counts, value)
		}
		return counts
	}
	queries := []string{"sum by (team) (count_over_time(x[4d]))", "count_over_time(x[4d])"}
	before := count(queries[0])
	if len(before) != 2 || before[0] != before[1] {
		t.Fatalf("got counts %v before deletion, want two equal ones", before)
	}
	deleteSeries := func(form url.Values, want int) queriertest.Response {
		t.Helper()
		resp := s.Do(http.MethodPost, "/api/v1/admin/tsdb/delete_series", form)
		if resp.Code != want {
			t.Fatalf("%v: %d %s", form, resp.Code, resp.Body)
		}
		return resp
	}
	// These are invalid: no selector, a selector that matches everything, and a start in the future.
	deleteSeries(url.Values{}, 400)
	deleteSeries(url.Values{"match[]": {`{team=~".*"}`}}, 400)
	deleteSeries(url.Values{"match[]": {`x{team="a"}`}, "start": {queriertest.Seconds(last + hour)}}, 400)
	// Delete six hours of the first day, and everything from the last hour of the second day onward.
	deleteSeries(queriertest.RangeParams(end-40*hour, end-34*hour-1, "match[]", `x{team="a"}`), 204)
	deleteSeries(url.Values{"match[]": {`{team="a"}`}, "start": {queriertest.Seconds(end - hour)}}, 204)
	for _, query := range queries {
		got := count(query)
		if want := []string{"2460", before[1]}; !slices.Equal(got, want) { // 41 of 48 hours remain
			t.Errorf("%s: got %v, want %v", query, got, want)
		}
	}
	form := queriertest.RangeParams(end-hour, last+hour, "match[]", "x")
	for _, path := range []string{"/api/v1/series", "/api/v1/label/team/values"} {
		resp := s.Get(path, form)
		if resp.Code != 200 || strings.Contains(resp.Body, `"a"`) || !strings.Contains(resp.Body, `"b"`) {
			t.Errorf("%s: %s", path, resp.Body)
		}
	}

	// Blocks that an ingester uploads later are masked too.
	s.Upload(func(app storage.AppenderV2) { appendTeams(t, app, end-38*hour, end-37*hour, "a") })
	for _, query := range queries {
		if got := count(query); !slices.Equal(got, []string{"2460", before[1]}) {
			t.Errorf("%s after an upload: got %v, want 2460 for team a", query, got)
		}
	}
	now = now.Add(time.Hour)
	deleteSeries(url.Values{"match[]": {`x{team="a"}`}}, 204)
	if got := count(`count_over_time(x{team="a"}[4d])`); len(got) > 0 {
		t.Errorf("got %v after deleting everything, want no series", got)
	}
	if resp := s.Do(http.MethodPost, "/api/v1/admin/tsdb/clean_tombstones", nil); resp.Code != 204 {
		t.Errorf("clean tombstones: %d %s", resp.Code, resp.Body)
	}
}

// Deduplication compares iterators with ==, which panics unless the one that masks deleted samples is comparable.
func TestPartialDeletionOfHAPair(t *testing.T) {
	s := newServer(t, nil)
	end := time.Now().Truncate(24 * time.Hour).UnixMilli()
	from := end - 24*hour
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
		for at := from; at < end; at += minute {
			for _, replica := range []string{"a", "b"} {
				mustAppend(t, app, labelSet("__name__", "x", "prometheus_replica", replica), at, 1)
			}
		}
	})
	s.enableDeletion(time.Now)
	form := queriertest.RangeParams(from+10*hour, from+12*hour-1, "match[]", "x")
	if resp := s.Do(http.MethodPost, "/api/v1/admin/tsdb/delete_series", form); resp.Code != 204 {
		t.Fatalf("delete: %d %s", resp.Code, resp.Body)
	}
	if resp := s.Query("count_over_time(x[2d])", end); !strings.Contains(resp.Body, `"1320"]`) { // 22 hours remain.
		t.Errorf("got %d %s, want 1320 samples", resp.Code, resp.Body)
	}
}

// labelsOnlyIngester fails the test if samples are requested.
type labelsOnlyIngester struct {
	source.Recent
	t *testing.T
}

func (ing labelsOnlyIngester) Scan(ctx context.Context, req source.Request) (source.Selection, error) {
	assert.True(ing.t, req.LabelsOnly, "samples were requested")
	return ing.Recent.Scan(ctx, req)
}

// A deletion must not make every label request read all samples of the tenant.
func TestLabelsOfManySeriesAfterDeletion(t *testing.T) {
	// Above maxMaskedSeries (1,500), a label request does not check which series have been deleted.
	const numSeries = 2000
	s := newServer(t, nil)
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
		for i := range numSeries {
			mustAppend(t, app, labelSet("__name__", "x", "pod", strconv.Itoa(i)), base, 1)
		}
	})
	s.enableDeletion(time.Now)
	resp := s.Do(http.MethodPost, "/api/v1/admin/tsdb/delete_series", url.Values{"match[]": {"y"}})
	require.Equal(t, 204, resp.Code, resp.Body)
	s.Registry = prometheus.NewRegistry()
	s.Listen(func(_ *querier.Config, o *querier.Options) { o.Ingesters = labelsOnlyIngester{o.Ingesters, t} })
	require.Len(t, s.Get("/api/v1/label/pod/values", nil).Strings(t), numSeries)
}
