package querier_test

import (
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"

	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/blocks/store"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// keep gives the server's queries these retention rules, some days after midnight.
func (s *server) keep(days int64, texts ...string) {
	s.T.Helper()
	rules, err := retention.Parse(texts)
	if err != nil {
		s.T.Fatal(err)
	}
	now := func() time.Time { return time.UnixMilli(midnight + days*24*hour) }
	kept, err := store.Open(store.DefaultConfig(), store.Options{
		Bucket: s.Bucket, Objects: &s.Objects, Retention: rules, Now: now,
	})
	if err != nil {
		s.T.Fatal(err)
	}
	s.T.Cleanup(func() { kept.Close() })
	s.Registry = prometheus.NewRegistry()
	s.Listen(func(c *querier.Config, o *querier.Options) {
		o.Bucket, o.Now, c.ReplicaLabels = kept, now, append(c.ReplicaLabels, s.replicaLabels...)
	})
}

// What has expired is hidden at once, although the files are there. Queries that need it say so. Those that coarser
// windows answer are as before.
func TestExpiredSamplesAreHidden(t *testing.T) {
	s := serve(t, nil)
	s.writeDay(midnight, midnight+24*hour, s.Upload(func(app storage.AppenderV2) {
		for _, name := range []string{"x", "y"} {
			for _, team := range []string{"home", "guests"} {
				ls := labels.FromStrings("__name__", name, "team", team)
				for at := midnight; at < midnight+24*hour; at += minute {
					if _, err := app.Append(0, ls, 0, at, float64(at%7), nil, nil, storage.AppendV2Options{}); err != nil {
						t.Fatal(err)
					}
				}
			}
		}
	}))
	s.writeLevels()
	ask := func(query string, from int64, step string) (series int, expired bool, body string) {
		a := s.Get("/api/v1/query_range", url.Values{
			"query": {query}, "start": {queriertest.Seconds(midnight + from)}, "end": {queriertest.Seconds(midnight + 20*hour)}, "step": {step},
		})
		if a.Code != 200 {
			t.Fatalf("%s: %s", query, a.Body)
		}
		noted := strings.Contains(a.Body, "have expired") || strings.Contains(a.Body, "no longer available")
		return strings.Count(a.Body, `"metric"`), noted, string(a.Data)
	}
	rules := []string{`{__name__="x"} raw 7d, 1h 1y`, `{team="guests"} raw 7d`, `{} raw 1y`}
	const hourly = "sum by (team) (sum_over_time(x[1h]))"
	_, _, before := ask(hourly, hour, "3600")
	for _, c := range []struct {
		query string
		from  int64
		step  string
		days  int64
		rules []string
		want  int
		noted bool
	}{
		{"x", hour, "60", 7, rules, 2, false},
		{"x", hour, "60", 8, rules, 2, true}, // the last value of each hour
		{"x", hour, "60", 8, nil, 2, false},
		{"sum by (team) (x)", hour, "60", 8, rules, 2, true},
		{"deriv(x[10m])", hour, "60", 8, rules, 0, true},
		{hourly, hour, "3600", 8, rules, 2, false},
		{"y", hour, "60", 7, rules, 2, false},
		{"y", hour, "60", 8, rules, 1, true},
		{"sum by (team) (y)", hour, "60", 8, rules, 1, true},
		{"sum by (team) (sum_over_time(y[1h]))", hour, "3600", 8, rules, 1, true},
		{"deriv(y[10m])", hour, "60", 8, rules, 1, true},
		{`y{team="home"}`, hour, "60", 8, rules, 1, false},
		{`sum by (team) (y{team="home"})`, hour, "60", 8, rules, 1, false},
		{"y", hour, "60", 400, rules, 0, true},
		{hourly, hour, "3600", 400, rules, 0, true},
	} {
		s.keep(c.days, c.rules...)
		series, noted, body := ask(c.query, c.from, c.step)
		if series != c.want || noted != c.noted {
			t.Errorf("%s after %d days: got %d series, want %d; expired: %v", c.query, c.days, series, c.want, noted)
		}
		if c.query == hourly && c.want > 0 && body != before {
			t.Errorf("%s: got %s, before %s", c.query, body, before)
		}
	}
	s.keep(8, rules...)
	form := url.Values{"match[]": {"y"}, "start": {queriertest.Seconds(midnight)}, "end": {queriertest.Seconds(midnight + 24*hour - 1)}}
	if got := s.Get("/api/v1/label/team/values", form).Strings(t); !slices.Equal(got, []string{"home"}) {
		t.Errorf("teams of y: %v", got)
	}
	if got := s.Get("/api/v1/series", form); strings.Contains(got.Body, "guests") {
		t.Errorf("series of y: %s", got.Body)
	}
}
