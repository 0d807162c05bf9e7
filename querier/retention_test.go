package querier_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/blocks/store"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// setRetention restarts the querier with the given retention rules. Its clock stands still at daysLater days after the
// midnight constant, which determines what has expired.
func (s *server) setRetention(daysLater int64, ruleTexts ...string) {
	s.T.Helper()
	rules, err := retention.Parse(ruleTexts)
	if err != nil {
		s.T.Fatal(err)
	}
	now := func() time.Time { return time.UnixMilli(midnight + daysLater*24*hour) }
	bucketStore, err := store.Open(queriertest.StoreConfig(), store.Options{
		Catalog: catalog.New(s.Bucket), Objects: &s.Objects, Retention: retention.Fixed(rules), Now: now,
	})
	if err != nil {
		s.T.Fatal(err)
	}
	s.T.Cleanup(func() { bucketStore.Close() })
	s.Registry = prometheus.NewRegistry()
	s.Listen(func(c *querier.Config, o *querier.Options) {
		o.Bucket = bucketStore
		o.Now = now
		c.ReplicaLabels = append(c.ReplicaLabels, s.replicaLabels...)
	})
}

// Expired samples are hidden immediately, even though their blocks still exist. Affected queries are annotated, and
// queries that a coarser resolution answers exactly are unchanged.
func TestRetentionHidesExpiredSamples(t *testing.T) {
	s := newServer(t, nil)
	s.writeBlock(midnight, midnight+24*hour, s.Upload(func(app storage.AppenderV2) {
		for _, name := range []string{"x", "y"} {
			for _, team := range []string{"home", "guests"} {
				ls := labels.FromStrings("__name__", name, "team", team)
				for at := midnight; at < midnight+24*hour; at += minute {
					mustAppend(t, app, ls, at, float64(at%7))
				}
			}
		}
	}))
	s.downsampleAll()
	get := func(t *testing.T, query, step string) (series int, annotated bool, body string) {
		resp := s.clientFor(t).QueryRange(query, midnight+hour, midnight+20*hour, step)
		if resp.Code != 200 {
			t.Fatalf("%s: %s", query, resp.Body)
		}
		annotated = strings.Contains(resp.Body, "have expired") || strings.Contains(resp.Body, "no longer available")
		return strings.Count(resp.Body, `"metric"`), annotated, string(resp.Data)
	}
	// Metric x keeps raw samples for 7 days and aggregates for a year. Metric y keeps everything for 7 days
	// if team is "guests", and otherwise for a year. In the table, days is the time since the start of the data.
	// Retention counts from the end of the data's day, so 7d expires when days is 8.
	rules := []string{`{__name__="x"} raw 7d, downsampled 1y`, `{team="guests"} raw 7d`, `{} raw 1y`}
	const hourly = "sum by (team) (sum_over_time(x[1h]))"
	_, _, before := get(t, hourly, "3600")
	var current string
	for _, c := range []struct {
		name       string
		query      string
		step       string
		days       int64
		rules      []string
		wantSeries int
		annotated  bool
	}{
		{"raw samples on their last day", "x", "60", 7, rules, 2, false},
		{"selector widened to aggregates", "x", "60", 8, rules, 2, true},
		{"no rules", "x", "60", 8, nil, 2, false},
		{"sum widened to aggregates", "sum by (team) (x)", "60", 8, rules, 2, true},
		{"function that needs raw samples", "deriv(x[10m])", "60", 8, rules, 0, true},
		{"exact from aggregates", hourly, "3600", 8, rules, 2, false},
		{"guests on their last day", "y", "60", 7, rules, 2, false},
		{"selector omits guests", "y", "60", 8, rules, 1, true},
		{"sum omits guests", "sum by (team) (y)", "60", 8, rules, 1, true},
		{"aggregates omit guests", "sum by (team) (sum_over_time(y[1h]))", "3600", 8, rules, 1, true},
		{"function omits guests", "deriv(y[10m])", "60", 8, rules, 1, true},
		{"selector of the other team", `y{team="home"}`, "60", 8, rules, 1, false},
		{"sum of the other team", `sum by (team) (y{team="home"})`, "60", 8, rules, 1, false},
		{"both teams expired", "y", "60", 400, rules, 0, true},
		{"aggregates expired", hourly, "3600", 400, rules, 0, true},
	} {
		if next := fmt.Sprint(c.days, c.rules); next != current {
			s.setRetention(c.days, c.rules...)
			current = next
		}
		t.Run(c.name, func(t *testing.T) {
			series, annotated, body := get(t, c.query, c.step)
			if series != c.wantSeries || annotated != c.annotated {
				t.Errorf("%s after %d days: got %d series and annotated=%v, want %d and %v",
					c.query, c.days, series, annotated, c.wantSeries, c.annotated)
			}
			if c.query == hourly && c.wantSeries > 0 && body != before {
				t.Errorf("%s: got %s, want %s", c.query, body, before)
			}
		})
	}
	s.setRetention(8, rules...)
	form := queriertest.RangeParams(midnight, midnight+24*hour-1, "match[]", "y")
	if got := s.Get("/api/v1/label/team/values", form).Strings(t); !slices.Equal(got, []string{"home"}) {
		t.Errorf("got teams %v, want only home", got)
	}
	if got := s.Get("/api/v1/series", form); strings.Contains(got.Body, "guests") {
		t.Errorf("got series %s, want none with team=guests", got.Body)
	}
}
