package querier_test

import (
	"context"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// deletable lets clients delete, at a time.
func (s *server) deletable(now func() time.Time) {
	s.Registry = prometheus.NewRegistry()
	s.Listen(func(_ *querier.Config, o *querier.Options) {
		o.Now = now
		s.APIOptions.Delete = func(ctx context.Context, tenant string, mint, maxt int64, matchers []*labels.Matcher) error {
			d, err := block.NewTombstone(mint, maxt, matchers, now())
			if err == nil {
				err = catalog.PublishTombstone(ctx, s.Bucket, tenant, d)
			}
			if err == nil {
				err = s.Store.Sync(ctx, tenant)
			}
			return err
		}
	})
}

// appendTeams appends a sample a minute of each team.
func appendTeams(t *testing.T, app storage.AppenderV2, from, to int64, teams ...string) {
	t.Helper()
	for _, team := range teams {
		for at := from; at < to; at += minute {
			ls := labels.FromStrings("__name__", "x", "team", team)
			if _, err := app.Append(0, ls, 0, at, 1, nil, nil, storage.AppendV2Options{}); err != nil {
				t.Fatal(err)
			}
		}
	}
}

// A deletion hides what was stored before, in the bucket and at ingesters, however it is asked for. What is stored
// later is there.
func TestDeletedSeries(t *testing.T) {
	s := serve(t, nil)
	now := time.Now()
	end := now.Truncate(24 * time.Hour).UnixMilli() // of two days; after that there are ingesters only
	for _, from := range []int64{end - 48*hour, end - 24*hour} {
		s.writeDay(from, from+24*hour, s.Upload(func(app storage.AppenderV2) {
			appendTeams(t, app, from, from+24*hour, "a", "b")
		}))
	}
	s.writeLevels()
	last := now.UnixMilli()
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) { appendTeams(t, app, end, last, "a", "b") })
	now = time.Now() // after the blocks were cut
	s.deletable(func() time.Time { return now })

	count := func(query string) (counts []string) {
		t.Helper()
		a := s.Get("/api/v1/query", url.Values{"query": {query}, "time": {queriertest.Seconds(last)}})
		for _, part := range strings.Split(a.Body, `"value":[`)[1:] {
			value := strings.Split(part, `"`)[1]
			counts = append(counts, value)
		}
		return counts
	}
	queries := []string{"sum by (team) (count_over_time(x[4d]))", "count_over_time(x[4d])"}
	before := count(queries[0])
	if len(before) != 2 || before[0] != before[1] {
		t.Fatalf("before: %v", before)
	}
	remove := func(form url.Values, want int) queriertest.Response {
		t.Helper()
		a := s.Do(http.MethodPost, "/api/v1/admin/tsdb/delete_series", form)
		if a.Code != want {
			t.Fatalf("%v: %d %s", form, a.Code, a.Body)
		}
		return a
	}
	remove(url.Values{}, 400)
	remove(url.Values{"match[]": {`{team=~".*"}`}}, 400)
	remove(url.Values{"match[]": {`x{team="a"}`}, "start": {queriertest.Seconds(last + hour)}}, 400)
	// Six hours of the first day, and all from the last hour of the second one on.
	remove(url.Values{"match[]": {`x{team="a"}`}, "start": {queriertest.Seconds(end - 40*hour)}, "end": {queriertest.Seconds(end - 34*hour - 1)}}, 204)
	remove(url.Values{"match[]": {`{team="a"}`}, "start": {queriertest.Seconds(end - hour)}}, 204)
	for _, query := range queries {
		got := count(query)
		if want := []string{"2460", before[1]}; !slices.Equal(got, want) {
			t.Errorf("%s: got %v, want %v", query, got, want)
		}
	}
	form := url.Values{"match[]": {"x"}, "start": {queriertest.Seconds(end - hour)}, "end": {queriertest.Seconds(last)}}
	for _, path := range []string{"/api/v1/series", "/api/v1/label/team/values"} {
		if a := s.Get(path, form); a.Code != 200 || strings.Contains(a.Body, `"a"`) || !strings.Contains(a.Body, `"b"`) {
			t.Errorf("%s: %s", path, a.Body)
		}
	}

	// What was cut after that came later.
	s.Upload(func(app storage.AppenderV2) { appendTeams(t, app, end-38*hour, end-37*hour, "a") })
	for _, query := range queries {
		if got := count(query); !slices.Equal(got, []string{"2520", before[1]}) {
			t.Errorf("%s, with an hour that came later: %v", query, got)
		}
	}
	now = now.Add(time.Hour)
	remove(url.Values{"match[]": {`x{team="a"}`}}, 204)
	if got := count(`count_over_time(x{team="a"}[4d])`); len(got) > 0 {
		t.Errorf("after all was deleted: %v", got)
	}
	if a := s.Do(http.MethodPost, "/api/v1/admin/tsdb/clean_tombstones", nil); a.Code != 204 {
		t.Errorf("clean tombstones: %d %s", a.Code, a.Body)
	}
}
