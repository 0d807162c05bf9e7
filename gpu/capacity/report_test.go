package capacity

import (
	"context"
	"encoding/csv"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/report"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/failure"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

func TestParseRequest(t *testing.T) {
	now := time.Date(2026, 11, 4, 10, 20, 0, 0, time.UTC) // A Wednesday.
	// want is either the start, end and period, or a part of the error.
	for params, want := range map[string]string{
		"":                           "2026-10-05T00:00:00Z 2026-11-04T11:00:00Z day",
		"start=-1y":                  "2025-11-04T10:00:00Z 2026-11-04T11:00:00Z month",
		"range=last-month":           "2026-10-01T00:00:00Z 2026-11-01T00:00:00Z day",
		"range=2026-09":              "2026-09-01T00:00:00Z 2026-10-01T00:00:00Z day",
		"range=7d":                   "2026-10-28T10:00:00Z 2026-11-04T11:00:00Z day",
		"range=1d12h&end=2026-11-03": "2026-11-01T12:00:00Z 2026-11-03T00:00:00Z day",
		"range=this-year":            "2026-01-01T00:00:00Z 2026-11-04T11:00:00Z month",
		"start=2026-11-01&end=2030-01-01&timezone=Asia/Kathmandu&period=week": "2026-11-01T00:00:00+05:45 " +
			"2026-11-04T17:00:00+05:45 week",
		"range=last-week&timezone=America/New_York": "2026-10-26T00:00:00-04:00 2026-11-02T00:00:00-05:00 day",
		"start=2026-09-06&end=2026-09-07&timezone=America/Santiago": "2026-09-06T01:00:00-03:00 " +
			"2026-09-07T00:00:00-03:00 day",

		"range=2026-Q5":      "range must be",
		"range=2027-Q1":      "the time range is in the future",
		"end=2030-01-01":     "the time range is in the future",
		"range=yesterday":    "range must be",
		"timezone=Mars":      "timezone must be",
		"start=monday":       "start: invalid time",
		"start=2027-01-01":   "start must be in the past",
		"start=1990-01-01":   "by at most",
		"range=0s":           "start must be in the past",
		"sort=name":          "sort must be",
		"limit=-1":           "limit must be",
		"format=csv&limit=5": "always complete",
		"period=hour":        "period must be",
		"price=H100":         "a price must be",
		"energy_price=NaN":   "a price must be",

		"price=2&price=50":                  "the price 50 would never apply, because 2 precedes it",
		"price=1&price=a1%3D2&price=A1%3D3": "the price A1=3 would never apply, because a1=2 precedes it",
		"range=last-week&start=-1d":         "cannot be combined",
	} {
		values, err := url.ParseQuery(params)
		require.NoError(t, err)
		if req, err := parseRequest(values, billing.Book{Scope: tally.Scope{Now: now}}); err != nil {
			require.ErrorContains(t, err, want, params)
		} else {
			r := req.report.Book
			require.Equal(t, want, r.Start.Format(time.RFC3339)+" "+r.End.Format(time.RFC3339)+" "+req.report.Period, params)
		}
	}
}

// hostile is a team name that attempts CSV formula injection, HTML injection and a terminal escape sequence.
const hostile = "=<img src=x onerror=alert(1)>\x1b[2J"

// newLedger stores an hourly ledger of 100 GPUs. A demand of up to 100 is booked as idle time of the team hostile, and
// any excess as queued.
func newLedger(t *testing.T, days int, demand func(day int) float64) (_ *store, end time.Time) {
	s := newStore(t)
	start := time.Date(2026, 1, 5, 0, 0, 0, 0, time.UTC)
	add := func(value func(demand float64) float64, pairs ...string) {
		series := promql.Series{Metric: labels.FromStrings(append([]string{"__name__"}, pairs...)...)}
		for h := range 24 * days {
			at := start.Add(time.Duration(h+1) * time.Hour).UnixMilli()
			series.Floats = append(series.Floats, promql.FPoint{T: at, F: value(demand(h / 24))})
		}
		require.NoError(t, s.append(t.Context(), promql.Matrix{series}))
	}
	add(func(float64) float64 { return 3600 }, ledger.RecordedSeconds)
	add(func(d float64) float64 { return 3600 * min(100, d) }, ledger.TeamSeconds, "state", ledger.Idle, "team", hostile)
	add(func(d float64) float64 { return 3600 * max(0, 100-d) }, ledger.TeamSeconds, "state", ledger.Free)
	add(func(d float64) float64 { return max(0, d-100) }, tally.QueuedMetric, "state", "queued")
	return s, start.AddDate(0, 0, days)
}

func TestForecast(t *testing.T) {
	forecast := func(days int, demand func(int) float64) Forecast {
		s, end := newLedger(t, days, demand)
		f := s.report("", end.Add(time.Minute)).Forecasts[0]
		last := f.History[len(f.History)-1]
		for name, want := range map[string]float64{"allocated": last.Allocated, "queued": last.Queued, "capacity": 100} {
			require.InDelta(t, want, s.vector(f.Queries[name], end, "")[""], 1e-6, name)
		}
		return f
	}
	weekend := func(day int) float64 {
		if day%7 >= 5 { // Day 0 is a Monday.
			return -14
		}
		return 0
	}

	// The weekdays exceed 100 on day 121, which is the middle of the week from day 118.
	f := forecast(70, func(day int) float64 { return 40 + 0.5*float64(day) + weekend(day) })
	require.InDelta(t, 0.5, f.Trend.PerDay, 1e-9)
	require.Equal(t, "2026-05-03", f.Trend.RunsOut)
	require.Less(t, f.Trend.Earliest, f.Trend.RunsOut)
	require.Greater(t, f.Trend.Latest, f.Trend.RunsOut)

	f = forecast(70, func(day int) float64 { return 60 + weekend(day) })
	require.Empty(t, f.Trend.RunsOut)
	require.Contains(t, f.Summary, "does not run out")

	f = forecast(42, func(day int) float64 { return 101 + float64(day) }) // The allocation alone is flat.
	require.InDelta(t, 1, f.Trend.PerDay, 1e-9)
	require.InDelta(t, 3, f.Trend.Error, 1e-9, "the middle of a week is three days from its peak")
	require.Contains(t, f.Summary, "has run out")

	// The largest of seven values from 0 to 69 is about 8 from the largest of all, so 5 is a loose lower bound.
	noise := rand.New(rand.NewPCG(1, 2)).Perm(70)
	require.Greater(t, forecast(70, func(day int) float64 { return float64(noise[day]) }).Trend.Error, 5.0)

	s, end := newLedger(t, 42, func(int) float64 { return 50 })
	f = s.report("", end.AddDate(0, 0, 10)).Forecasts[0]
	require.Equal(t, "No forecast: the history ends on 2026-02-15.", f.Summary)

	f = forecast(27, func(day int) float64 { return float64(day) + 1 })
	require.Nil(t, f.Trend)
	require.Equal(t, "No forecast: it needs 28 days of history, but has 27.", f.Summary)
}

// GPUs that stay silent are named, and a gap in the telemetry of the whole fleet changes nothing.
func TestForecastWithUnknownTime(t *testing.T) {
	s := newStore(t)
	start := time.Date(2026, 1, 5, 0, 0, 0, 0, time.UTC)
	for h := range 24 * 60 {
		gpus := map[string]float64{ledger.Busy: 60, ledger.Free: 40}
		if h >= 24*50 {
			gpus = map[string]float64{ledger.Busy: 60, ledger.Free: 24, ledger.Unknown: 16}
		}
		if h/24 == 58 && h%24 < 12 { // The whole fleet is silent for half a day.
			gpus = map[string]float64{ledger.Unknown: 100}
		}
		s.add(start.Add(time.Duration(h+1)*time.Hour), 3600, ledger.RecordedSeconds)
		for state, n := range gpus {
			s.add(start.Add(time.Duration(h+1)*time.Hour), 3600*n, ledger.TeamSeconds, "state", state)
		}
	}
	// history leaves out day 58, on which only 42 GPUs were observed on average. The other recent days have 60 + 24.
	require.Regexp(t, `is 60 GPUs against a capacity of 100\. It changes by \+0\.0 .* includes 16 GPUs in an unknown`,
		s.report("", start.AddDate(0, 0, 60)).Forecasts[0].Summary)
}

func (s *store) add(at time.Time, v float64, pairs ...string) {
	ls := series.FromStrings(append([]string{"__name__"}, pairs...)...).Labels(&s.builder)
	sample := promql.Series{Metric: ls, Floats: []promql.FPoint{{T: at.UnixMilli(), F: v}}}
	require.NoError(s.t, s.append(s.t.Context(), promql.Matrix{sample}))
}

// A report on last week says which GPU to replace and when capacity runs out now, unless it is given an end.
func TestAsOf(t *testing.T) {
	s, now := newLedger(t, 39, func(day int) float64 { return 50 + float64(day) }) // It ends on a Friday.
	for id, daysAgo := range map[string][]int{
		"often": {30, 8, 3, 2}, "twice": {9, 7}, "earlier": {25, 24, 23}, "once": {20},
	} {
		for _, n := range daysAgo {
			hour := int(now.AddDate(0, 0, -n).Sub(monday).Hours())
			s.during(hour-1, hour, 1, failure.MetricFailedParts, "uuid="+id+s.fail(hour-1, hour, "uuid="+id))
		}
	}
	s.add(now, 1, "varve:gpu_fault_timestamp_seconds", "uuid", "often", "reason", "xid")
	offenders := func(r *Report) (rows []string) {
		for _, row := range r.records("offenders") {
			rows = append(rows, fmt.Sprint(row["uuid"], ": ", row["failures"], row["recentFailures"], " ", row["status"]))
		}
		return rows
	}
	current := s.report("range=last-week", now)
	past := s.report("start=2026-02-02&end=2026-02-09", now)
	require.Equal(t, past.Summary, current.Summary)
	// Each row has the failures in last week (4 to 11 days ago), and then those in the six months up to now or to the
	// given end. A single failure does not make an offender.
	require.Equal(t, []string{"often: 1 4 down (xid)", "earlier: 0 3 ", "twice: 2 2 "}, offenders(current))
	require.Equal(t, []string{"earlier: 0 3 ", "often: 1 2 ", "twice: 2 2 "}, offenders(past))
	var findings []string
	for _, f := range current.Findings {
		findings = append(findings, f.Answer+": "+f.Detail)
	}
	require.Equal(t, []string{
		// Last week has the days 28 to 34, with 81 GPUs on average for 168 hours. Day 51 is the first above 100.
		hostile + ": 13,608 GPU-hours were idle or stalled, 100.0% of its allocation.",
		"0 GPU-hours: Failures: 3. GPU-hours lost: 0 unhealthy, 0 missing, 0 blocked and 0 unavailable.",
		"often: It has failed 4 times in six months, and is down (xid).",
		"Around 2026-02-22: Past errors suggest 2026-02-19 to 2026-02-25.",
	}, findings)
	require.Len(t, current.Forecasts[0].History, 39)
	require.Len(t, past.Forecasts[0].History, 35)
}

func TestDaysFollowDaylightSavingTime(t *testing.T) {
	s, end := newLedger(t, 70, func(int) float64 { return 100 })
	var hours []any
	for _, row := range s.report("start=2026-03-07&end=2026-03-10&timezone=America/New_York", end).records("periods") {
		hours = append(hours, row["idle"])
	}
	require.Equal(t, []any{2400.0, 2300.0, 2400.0}, hours) // March 8 has 23 hours.
}

func TestRestrictedCredential(t *testing.T) {
	s, end := newLedger(t, 35, func(int) float64 { return 50 })
	s.add(end, 1e9, ledger.RackSeconds) // It includes the time of other teams.
	ctx := tenant.Restrict(t.Context(), []*labels.Matcher{labels.MustNewMatcher(labels.MatchRegexp, "team", "a|b")})
	r := httptest.NewRequestWithContext(ctx, http.MethodPost, "/", strings.NewReader("format=text&all=true"))
	r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	w := httptest.NewRecorder()
	s.handler(billing.Settings{}, end).ServeHTTP(w, r)
	require.Contains(t, w.Body.String(), `restricted to {team=~"a|b"}`)
	require.NotRegexp(t, "Forecast", w.Body.String())
}

// The sums by team have no user label, so a credential that is restricted to a user cannot see them.
func TestCredentialRestrictedToAUser(t *testing.T) {
	s := newStore(t)
	now := time.Date(2026, 1, 5, 0, 0, 0, 0, time.UTC)
	s.add(now, 7200, ledger.GPUSeconds, "state", ledger.Idle, "team", "a", "user", "bob")
	report := fetchData[Report](t, s.handler(billing.Settings{}, now), "/",
		labels.MustNewMatcher(labels.MatchEqual, "user", "bob"))
	require.Equal(t, 2.0, report.figure("idle"))
	require.Equal(t, map[string]float64{"": 2}, s.vector(report.Summary[0].Query, now, ""))
}

func TestFormats(t *testing.T) {
	s, end := newLedger(t, 35, func(day int) float64 { return 50 + float64(day) })
	h := s.handler(billing.Settings{Prices: billing.Prices{{PerHour: 2}}, Currency: "EUR"}, end)
	get := func(params string, code int) string {
		w := httptest.NewRecorder()
		h.ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/?range=last-week&"+params, nil))
		require.Equal(t, code, w.Code, w.Body)
		return w.Body.String()
	}
	// The demand on the last seven days is 78 to 84 GPUs.
	text := get("format=text&promql=true", http.StatusOK)
	// A mean of 81 idle GPUs for 168 hours makes 13,608 GPU-hours, at 2 EUR each.
	require.Regexp(t, `Cost of waste +27,216\.00 EUR`, text)
	require.Contains(t, text, "2.00 EUR per GPU-hour")
	require.NotRegexp(t, `.{81}`, get("format=text&all=true", http.StatusOK))
	require.Regexp(t, `.{81}`, get("format=text&width=200", http.StatusOK))
	require.Contains(t, get("format=text&width=3", http.StatusBadRequest), "width must be")
	require.Contains(t, text, "sum_over_time(varve:ledger_team_seconds")
	require.NotContains(t, text, "\x1b")

	page := get("format=html", http.StatusOK)
	require.Equal(t, 2, strings.Count(page, "<svg"))
	require.Contains(t, page, ">27,216.00<")
	require.Contains(t, page, "&lt;img src=x")
	// html/template writes ZgotmplZ in place of a value that it considers unsafe.
	require.NotRegexp(t, `<img|<script|https?://|ZgotmplZ|NaN`, page)

	records, err := csv.NewReader(strings.NewReader(get("format=csv&table=teams", http.StatusOK))).ReadAll()
	require.NoError(t, err)
	require.Equal(t, [][]string{
		{
			"team", "cost", "busy", "idle", "stalled", "blocked", "wasteRatio", "wasteCost",
			"utilization", "smActivity", "tensorActivity", "peakMemory", "energy",
		},
		{"'" + hostile, "27216", "0", "13608", "0", "0", "1", "27216", "", "", "", "", "0"},
	}, records)
	require.Contains(t, get("format=csv", http.StatusBadRequest), "needs a table")
	require.Contains(t, get("", http.StatusOK), `"runsOut":"2026-02-2`)

	require.Contains(t, get("format=csv&table=x", http.StatusBadRequest), "table must be one of teams")
	require.Contains(t, get("format=x", http.StatusBadRequest), "format must be")
	require.Contains(t, get("cluster=none&format=html", http.StatusBadRequest), "the ledger has no cluster")
}

func TestEveryTableAsText(t *testing.T) {
	s, end := newLedger(t, 35, func(int) float64 { return 50 })
	h := s.handler(billing.Settings{Prices: billing.Prices{{PerHour: 2.55}}, Currency: "EUR"}, end)
	get := func(params string) []byte {
		w := httptest.NewRecorder()
		h.ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/?range=30d&"+params, nil))
		require.Equal(t, http.StatusOK, w.Code, w.Body)
		return w.Body.Bytes()
	}
	ids := []string{"focus", "runs"}
	for _, table := range s.report("range=30d", end).Tables {
		ids = append(ids, table.ID)
	}
	for _, id := range ids {
		var response struct{ Data Report }
		require.NoError(t, json.Unmarshal(get("table="+id), &response))
		table := response.Data.Tables[0]

		text := string(get("format=text&width=2000&table=" + id))
		_, rows, found := strings.Cut(text, "\n\n"+table.Title+"\n")
		require.True(t, found, text)
		require.Greater(t, strings.Count(rows, "\n"), len(table.Rows), text)
		require.Equal(t, len(table.Rows) == 0, strings.Contains(rows, "has no rows"), text)
		require.NotRegexp(t, "Showing|Forecast|The busy share leaves|\x1b", text)
		require.NotRegexp(t, `.{81}`, string(get("format=text&table="+id)))
	}
	require.Contains(t, string(get("format=text&table=focus")), " 2.55 ")
}

func (s *store) handler(settings billing.Settings, now time.Time) *Handler {
	return NewHandler(billing.Source{
		Settings: func() *billing.Settings { return &settings }, Query: s.query, Bucket: objstore.NewInMemBucket(),
		EvaluationGaps: func(context.Context, string) ([]block.TimeRange, error) { return nil, nil },
		Now:            func() time.Time { return now },
	}, Memory{})
}

func TestReportExplainsWhatItLacks(t *testing.T) {
	s, end := newLedger(t, 1, func(int) float64 { return 50 })
	text := func(params string) string {
		var out strings.Builder
		require.NoError(t, s.report(params, end).WriteText(&out, report.TextOptions{Width: 200}))
		return out.String()
	}
	require.Contains(t, text("range=last-month"), "no entries in this time range")
	require.NotContains(t, text("range=last-month"), "GPU inventory", "zeros would look like a result")
	require.Contains(t, text("range=1d"), "GPU inventory")
	require.NotContains(t, text("range=1d"), "are unknown")

	require.NoError(t, s.append(t.Context(), promql.Matrix{{
		Metric: labels.FromStrings("__name__", ledger.TeamSeconds, "state", ledger.Unknown),
		Floats: []promql.FPoint{{T: end.UnixMilli(), F: 800 * 3600}},
	}}))
	// 800 unknown GPU-hours have joined the 2,400 of newLedger's day.
	require.Contains(t, text("range=1d"), "25% of the GPU-hours are unknown")
}
