package capacity

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/org"
	"github.com/varvedb/varve/gpu/capacity/spending"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/promparser"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/tenant"
)

// budgetSite is a server with an hourly ledger in 2026, prices and an organization file.
type budgetSite struct {
	*store
	location *time.Location
	settings billing.Settings
	bucket   objstore.Bucket
	now      time.Time
	gaps     []block.TimeRange
	selector string // The restriction of the credential.

	mu      sync.Mutex
	queries []string
}

func newBudgetSite(t *testing.T, zone, prices, organization string) *budgetSite {
	location, err := time.LoadLocation(zone)
	require.NoError(t, err)
	s := &budgetSite{store: newStore(t), location: location, bucket: objstore.NewInMemBucket()}
	s.settings = billing.Settings{Timezone: zone, Currency: "EUR"}
	s.settings.Prices, err = billing.ParsePriceFile([]byte(prices), location)
	require.NoError(t, err)
	s.settings.Organization, err = org.Parse([]byte(organization), location)
	require.NoError(t, err)
	return s
}

// at returns a local time in 2026, given as "03-16" or "03-16 12:00".
func (s *budgetSite) at(text string) time.Time {
	t, err := time.ParseInLocation("2006-01-02 15:04", ("2026-" + text + " 00:00")[:16], s.location)
	require.NoError(s.t, err)
	return t
}

// hourly adds a sample for each hour in [from, to) that has any GPUs. pairs are like "a=b c=d".
func (s *budgetSite) hourly(from, to string, gpus func(time.Time) float64, metric, pairs string) {
	names := append([]string{"__name__", metric}, strings.Fields(strings.ReplaceAll(pairs, "=", " "))...)
	series := promql.Series{Metric: labels.FromStrings(names...)}
	for t, end := s.at(from), s.at(to); t.Before(end); t = t.Add(time.Hour) {
		if n := gpus(t); n > 0 {
			series.Floats = append(series.Floats, promql.FPoint{T: t.Add(time.Minute).UnixMilli(), F: 3600 * n})
		}
	}
	require.NoError(s.t, s.append(s.t.Context(), promql.Matrix{series}))
}

func always(gpus float64) func(time.Time) float64 { return func(time.Time) float64 { return gpus } }

func onWeekdays(gpus float64) func(time.Time) float64 {
	return func(t time.Time) float64 {
		if t.Weekday() == time.Saturday || t.Weekday() == time.Sunday {
			return 0
		}
		return gpus
	}
}

// hold books GPUs to a team, and to the control total.
func (s *budgetSite) hold(from, to string, gpus func(time.Time) float64, pairs string) {
	s.hourly(from, to, gpus, ledger.TeamSeconds, pairs)
	s.hourly(from, to, gpus, ledger.TotalSeconds, pairs)
}

// run says that the model has recorded the hours in [from, to), and makes to the present.
func (s *budgetSite) run(from, to string) {
	s.hourly(from, to, always(1), ledger.RecordedSeconds, "")
	s.now = s.at(to)
}

func (s *budgetSite) loggedQuery(ctx context.Context, q rules.Query) (promql.Matrix, error) {
	s.mu.Lock()
	s.queries = append(s.queries, q.Expr)
	s.mu.Unlock()
	return s.restrictedQuery(ctx, q)
}

func (s *budgetSite) request(path string, code int) string {
	ctx := tenant.NewContext(s.t.Context(), "acme")
	if s.selector != "" {
		matchers, err := promparser.Parser{}.ParseMetricSelector(s.selector)
		require.NoError(s.t, err)
		ctx = tenant.Restrict(ctx, matchers)
	}
	w := httptest.NewRecorder()
	NewHandler(billing.Source{
		Settings: func() *billing.Settings { return &s.settings }, Reload: func() error { return nil },
		EvaluationGaps: func(context.Context, string) ([]block.TimeRange, error) { return s.gaps, nil },
		Query:          s.loggedQuery, Bucket: s.bucket, Now: func() time.Time { return s.now },
	}, Memory{}).ServeHTTP(w, httptest.NewRequestWithContext(ctx, http.MethodPost, path, nil))
	require.Equal(s.t, code, w.Code, w.Body)
	return w.Body.String()
}

func (s *budgetSite) read(params string) *Report {
	var response struct{ Data *Report }
	require.NoError(s.t, json.Unmarshal([]byte(s.request("/?"+params, http.StatusOK)), &response))
	return response.Data
}

// rows returns some columns of each row of a table, separated by "|". Numbers have two decimals.
func (s *budgetSite) rows(table, params, columns string) (rows []string) {
	for _, row := range s.read("table=" + table + "&" + params).records(table) {
		var cells []string
		for id := range strings.FieldsSeq(columns) {
			cell := row.Text(id)
			if v, ok := row[id].(float64); ok {
				cell = strings.TrimSuffix(fmt.Sprintf("%.2f", v), ".00")
			}
			cells = append(cells, cell)
		}
		rows = append(rows, strings.Join(cells, "|"))
	}
	return rows
}

// overview reads the accounts as the ruler does.
func (s *budgetSite) overview() *spending.Overview {
	source := billing.Source{
		Settings: func() *billing.Settings { return &s.settings }, Now: func() time.Time { return s.now },
		EvaluationGaps: func(context.Context, string) ([]block.TimeRange, error) { return s.gaps, nil },
	}
	book, err := source.Open(tenant.NewContext(s.t.Context(), "acme"))
	require.NoError(s.t, err)
	book.End = s.now
	o, err := spending.Read(s.t.Context(), s.bucket, s.query, book)
	require.NoError(s.t, err)
	return o
}

// newBudgetQuarter runs from January 1 to Monday, March 16. January is closed, and has changed since.
func newBudgetQuarter(t *testing.T, zone string) *budgetSite {
	s := newBudgetSite(t, zone, `
- {from: 2026-01-01, price: 2}
- {from: 2026-02-15, price: 3}
- {from: 2026-03-23, price: 4}`, `
teams:
  - {from: 2026-01-01, team: a, department: research, budget: 55000, per: quarter}
  - {from: 2026-03-01, team: a, department: products}
  - {from: 2026-01-01, team: b, department: research, budget_gpu_hours: 1000, per: month}
  - {from: 2026-01-01, team: dormant, budget: 10, per: year}
departments:
  - {from: 2026-01-01, department: research, budget: 45000, per: quarter}`)
	s.run("01-01", "03-16")
	s.hold("01-01", "03-16", always(8), "team=a namespace=train cluster=east state=busy")
	s.hold("01-01", "03-16", always(2), "team=a namespace=secret cluster=west state=idle")
	s.hold("01-01", "03-16", onWeekdays(4), "team=b namespace=speech cluster=east state=busy")
	s.hold("01-01", "03-16", always(1), "team=b namespace=speech cluster=east state=blocked")
	s.hold("01-01", "03-16", always(1), "cluster=east state=free")
	s.request(ClosePath+"?month=2026-01", http.StatusOK)
	s.hold("01-02 10:00", "01-02 11:00", always(10), "team=a namespace=train cluster=east state=stalled")
	return s
}

func TestBudgetsOfAQuarter(t *testing.T) {
	// Team a has 240 GPU-hours a day: 45 days at 2 and 29 at 3, and 10 late hours at 2. Ahead are 7 days at 3, and 9
	// at 4. A fifth is idle. In Berlin, March 29 lacks an hour, which would have cost 40.
	for zone, wantOfA := range map[string]string{
		"Asia/Kolkata":  "products|a|2026-Q1|EUR|at risk|2026-03-30|42500|12500|56180|1180|2736|yes",
		"Europe/Berlin": "products|a|2026-Q1|EUR|at risk|2026-03-30|42500|12500|56140|1140|2728|yes",
	} {
		t.Run(zone, func(t *testing.T) {
			s := newBudgetQuarter(t, zone)
			const columns = "department team period unit status runsOut spent remaining projected gap waste closesGap"
			rows := s.rows("budgets", "", columns)
			// Team b has 96 GPU-hours on each weekday: 32 days at 2, 20 at 3, of which 10 are in March, and ahead 5 at 3
			// and 7 at 4. Research has those, and team a's 45 days at 2, 14 at 3 and late hours.
			assert.Equal(t, "research||2026-Q1|EUR|at risk|2026-03-20|43604|1396|47732|2732|0|no", rows[0])
			assert.Contains(t, rows[1], "products||2026-03|EUR|no budget||10800||")
			assert.Equal(t, []string{
				"research|b|2026-03|GPU-hours|at risk|2026-03-16|960|40|2112|1112|0|no",
				wantOfA,
				"|dormant|2026|EUR|on track||0|10|0|0|0|",
			}, rows[2:])
			assert.Equal(t, rows, s.rows("budgets", "timezone=America/New_York", columns), "periods are the server's")

			assert.Equal(t, []string{"42500"}, s.rows("teams", "start=2026-01-01&team=a", "cost"))
			assert.Equal(t, []string{"a|42500"}, s.rows("budgets", "team=a", "team spent"))
			assert.Equal(t, []string{"|43604", "b|960"}, s.rows("budgets", "department=research", "team spent"))

			// February has 20 weekdays, and the 11th is the 16th.
			assert.Equal(t, []string{"2026-02|exceeded|2026-02-16|1920|1920|0|"},
				s.rows("budgets", "team=b&end=2026-03-01", "period status runsOut spent projected error closesGap"))
			// The correction is billed in February.
			assert.Equal(t, []string{"14880"}, s.rows("budgets", "team=a&range=2026-01", "spent"))
		})
	}
}

func TestBudgetsInEachFormat(t *testing.T) {
	s := newBudgetQuarter(t, "UTC")
	text := s.request("/?format=text&width=300", http.StatusOK)
	assert.Contains(t, text, "Budgets: 3 at risk, 1 on track\n  The team b has spent 960.00 of 1,000.00 GPU-hours for "+
		"2026-03, and runs out on 2026-03-16. It is projected to overspend by 1,112.00 GPU-hours. Ending its waste would "+
		"save 0.00 GPU-hours, which is not enough.")
	assert.Contains(t, s.request("/?format=html", http.StatusOK), ">56,180.00<")
	assert.NotContains(t, s.request("/?format=text&cluster=east", http.StatusOK), "Budgets")

	s.queries = nil
	text = s.request("/?table=budgets&format=text", http.StatusOK)
	assert.Regexp(t, `Teams, 2026-Q1, in EUR\n.*\na +at risk +2026-03-30 +55,000.00 +42,500.00 +56,180.00\n`, text)
	assert.Regexp(t, `Departments, 2026-Q1, in EUR\n.*\nresearch +at risk `, text)
	for _, expr := range s.queries {
		assert.Regexp(t, "varve:ledger_(team|team_changed|total|recorded)_seconds", expr)
	}
	assert.Equal(t, "department,team,period,unit,status,runsOut,budget,spent,remaining,projected,error,gap,waste,"+
		"closesGap,reason\nresearch,b,2026-03,GPU-hours,at risk,2026-03-16,1000,960,40,2112,0,1112,0,no,\n",
		s.request("/?table=budgets&format=csv&team=b", http.StatusOK))

	for params, want := range map[string]string{
		"table=budgets&cluster=east":    "budgets cover all clusters",
		"table=budgets&currency=USD":    "budgets are in EUR",
		"table=budgets&team=x":          "the ledger has no team",
		"table=budgets&department=x":    "has no department",
		"table=racks&department=x":      "department does not apply to the table racks",
		"table=growth&department=none":  "other than none",
		"table=growth":                  "needs a team or a department",
		"table=growth&department=sales": "has no department",
	} {
		assert.Contains(t, s.request("/?"+params, http.StatusBadRequest), want)
	}

	s.settings.Organization = nil
	assert.NotContains(t, s.request("/?format=text", http.StatusOK), "Budgets")
}

func TestBudgetsReadOnlyChargedTimeOfOpenMonths(t *testing.T) {
	s := newBudgetSite(t, "UTC", flatPrice, oneBudget)
	s.run("03-01", "03-16")
	s.hold("03-01", "03-16", always(1), teamA)
	assert.Equal(t, []string{"720"}, s.rows("budgets", "team=a", "spent"))
	for _, expr := range s.queries {
		assert.Regexp(t, `state=~"busy\|idle\|stalled"|recorded_seconds`, expr)
		assert.NotContains(t, expr, "ownership")
	}
}

func TestBudgetsOfRestrictedCredentials(t *testing.T) {
	s := newBudgetQuarter(t, "UTC")
	const a, b, dormant = "a|42500|56180", "b|960|2112", "dormant|0|0"
	for selector, want := range map[string][]string{
		`{team="a"}`:                    {a},
		`{team=~"b|dormant"}`:           {b, dormant},
		`{team=~".+"}`:                  {b, a, dormant},
		`{namespace="speech"}`:          {b},
		`{namespace="train"}`:           nil,
		`{namespace=~"train|secret"}`:   {a},
		`{team="a", namespace="train"}`: nil,
		`{cluster="east"}`:              {b},
		`{user="ann"}`:                  nil,
		`{department="research"}`:       nil,
		`{__name__="up"}`:               nil,
	} {
		s.selector = selector
		assert.Equal(t, want, s.rows("budgets", "", "team spent projected"), selector)
		assert.NotRegexp(t, "43604|45000", s.request("/", http.StatusOK), selector)
		assert.Contains(t, s.request("/?table=growth&department=research", http.StatusBadRequest), "restricted")
	}
}

const (
	flatPrice = "- {from: 2026-01-01, model: H100, price: 2}"
	oneBudget = "teams: [{from: 2026-01-01, team: a, department: d, budget: 1000, per: month}]"
	teamA     = "team=a model=H100 state=busy"
)

func TestUnknownProjections(t *testing.T) {
	for _, c := range []struct {
		name  string
		setUp func(*budgetSite)
		want  string
	}{
		{"new team", func(s *budgetSite) {
			s.run("01-01", "03-16")
			s.hold("03-10", "03-16", always(1), teamA)
		}, "unknown|288|||the ledger lacks a whole week of recent use"},
		{"team with one week", func(s *budgetSite) {
			s.run("01-01", "03-16")
			s.hold("03-09", "03-16", always(1), teamA)
		}, "at risk|336|1104||too little history to measure the error"},
		{"gap of a day", func(s *budgetSite) {
			for _, days := range [][2]string{{"01-01", "03-10"}, {"03-11", "03-16"}} {
				s.run(days[0], days[1])
				s.hold(days[0], days[1], always(1), teamA)
			}
		}, "at risk|672|1440|0|"},
		{"ledger has stopped", func(s *budgetSite) {
			s.run("01-01", "03-15 12:00")
			s.hold("01-01", "03-15", always(1), teamA)
			s.now = s.at("03-16")
		}, "unknown|672|||the ledger lacks part of the last 24 hours"},
		{"provisional hours", func(s *budgetSite) {
			s.run("01-01", "03-16")
			s.hold("01-01", "03-16", always(2), teamA)
			s.gaps = []block.TimeRange{{From: s.at("03-02").UnixMilli(), To: s.at("03-03").UnixMilli()}}
		}, "exceeded|1440|2976|0|"},
		{"day that has yet to be computed", func(s *budgetSite) {
			for _, days := range [][2]string{{"01-01", "03-10"}, {"03-11", "03-16"}} {
				s.run(days[0], days[1])
				s.hold(days[0], days[1], always(1), teamA)
			}
			s.gaps = []block.TimeRange{{From: s.at("03-10").UnixMilli(), To: s.at("03-11").UnixMilli()}}
		}, "unknown|672|||some hours have yet to be computed"},
		{"GPU without a price", func(s *budgetSite) {
			s.run("01-01", "03-16")
			s.hold("01-01", "03-16", always(2), teamA)
			s.hold("03-14", "03-15", always(1), "team=a model=A100 state=busy")
		}, "unknown||||a GPU has no price"},
		{"last month's GPU without a price", func(s *budgetSite) {
			s.run("01-01", "03-02")
			s.hold("01-01", "03-01", always(1), "team=a model=A100 state=busy")
		}, "unknown|0|||a GPU has no price"},
		{"in the middle of an hour", func(s *budgetSite) {
			s.run("01-01", "03-16 13:00")
			s.hold("01-01", "03-16 13:00", always(1), teamA)
			s.now = s.at("03-16 12:30") // The hour's sample has all of its time.
		}, "at risk|746|1489|0|"},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := newBudgetSite(t, "UTC", flatPrice, oneBudget)
			c.setUp(s)
			assert.Equal(t, []string{c.want}, s.rows("budgets", "team=a", "status spent projected error reason"))
		})
	}
}

func TestErrorOfProjection(t *testing.T) {
	s := newBudgetSite(t, "UTC", flatPrice, oneBudget)
	s.run("03-02", "03-31")
	s.hold("03-02", "03-30", always(1), teamA)
	s.hold("03-30", "03-31", always(12), teamA)
	// One day is left. Of the 22 days that follow the first week, the method missed the last, by 11 GPUs or 528.
	assert.Equal(t, []string{"1920|1968|24"}, s.rows("budgets", "team=a", "spent projected error"))
	assert.Contains(t, s.read("table=budgets").Notes[0], "no entries for 24 hours since 2026-03-01")
}

func TestErrorIsScaledUpFromAShortHistory(t *testing.T) {
	s := newBudgetSite(t, "UTC", flatPrice, "teams: [{from: 2026-01-01, team: a, budget: 1000, per: year}]")
	s.run("03-02", "03-16")
	s.hold("03-02", "03-15", always(1), teamA)
	s.hold("03-15", "03-16", always(8), teamA)
	// Two weeks allow seven tests of one day. The last missed by 7 GPUs or 336, and 291 days are left.
	assert.Equal(t, []string{"13968"}, s.rows("budgets", "team=a", "error"))
	assert.Equal(t, []string{""}, s.rows("budgets", "team=a&end=2026-03-15", "error"))
}

func TestProjectionFollowsAPlannedMove(t *testing.T) {
	s := newBudgetSite(t, "UTC", flatPrice,
		"teams: [{from: 2026-01-01, team: a, department: d}, {from: 2026-03-20, team: a, department: e}]")
	s.run("01-01", "03-16")
	s.hold("01-01", "03-16", always(1), teamA)
	assert.Equal(t, []string{"d||720|912", "d|a|720|1488"}, s.rows("budgets", "", "department team spent projected"))
}

func TestClosedMonthKeepsItsDepartment(t *testing.T) {
	const file = "teams: [{from: 2026-01-01, team: a, department: %s}]\n" +
		"departments: [{from: 2026-01-01, department: old, budget: 1000, per: year}]"
	s := newBudgetSite(t, "UTC", flatPrice, fmt.Sprintf(file, "old"))
	s.run("01-01", "03-16")
	s.hold("01-01", "03-16", always(1), teamA)
	s.request(ClosePath+"?month=2026-01", http.StatusOK)
	var err error
	s.settings.Organization, err = org.Parse(fmt.Appendf(nil, file, "new"), s.location)
	require.NoError(t, err)
	assert.Equal(t, []string{"old|1488|1488|2026-01-21", "new|720|1488|"},
		s.rows("budgets", "", "department spent projected runsOut")[:2])
	for _, params := range []string{"range=2026-01", "range=2026-01&department=old"} {
		assert.Equal(t, []string{"old||1488", "old|a|1488"}, s.rows("budgets", params, "department team spent"), params)
	}
}

func TestSpentAddsUpRoundedBills(t *testing.T) {
	s := newBudgetSite(t, "UTC", "- {from: 2026-01-01, price: 1.004}", `
teams:
  - {from: 2026-01-01, team: a, department: d, budget: 9, per: quarter}
  - {from: 2026-01-01, team: b, department: d, budget: 9, per: quarter}
departments: [{from: 2026-01-01, department: d, budget: 6, per: quarter}]`)
	s.run("01-01", "04-01")
	for _, day := range []string{"01-05", "02-05", "03-05"} {
		s.hold(day, day+" 01:00", always(1), "team=a state=busy")
		s.hold(day, day+" 01:00", always(1), "team=b state=busy")
	}
	assert.Equal(t, []string{"|6|within budget", "a|3|within budget", "b|3|within budget"},
		s.rows("budgets", "", "team spent status"))
}

func TestBudgetsOfAMonthIgnoreTheRequestsZone(t *testing.T) {
	s := newBudgetSite(t, "Asia/Kolkata", flatPrice, oneBudget)
	s.run("01-01", "03-16")
	s.hold("01-01", "03-16", always(1), teamA)
	for _, zone := range []string{"UTC", "America/Los_Angeles", "Asia/Tokyo"} {
		for _, params := range []string{"range=2026-02", "range=last-month", "end=2026-03-01"} {
			params += "&team=a&timezone=" + zone
			assert.Equal(t, []string{"2026-02|1344"}, s.rows("budgets", params, "period spent"), params)
			assert.Equal(t, "1 exceeded", s.read(params).finding("budgets").Answer, params)
		}
	}
}

func TestBudgetsSayThatTheCurrencyHasChanged(t *testing.T) {
	s := newBudgetQuarter(t, "UTC")
	s.settings.Currency = "CHF"
	assert.Equal(t, []string{"unknown|"}, s.rows("budgets", "team=a", "status spent"))
	assert.Contains(t, strings.Join(s.read("table=budgets&team=a").Notes, " "), "2026-01 was closed in EUR")
	assert.Empty(t, s.read("table=budgets&team=b").Notes, "the budget for March is not affected")
}

func TestBudgetsNameWhatIsMisspelled(t *testing.T) {
	s := newBudgetSite(t, "UTC", flatPrice, `
teams: [{from: 2026-01-01, team: A, department: d, budget: 9, per: month}]
departments: [{from: 2026-01-01, department: D, budget: 9, per: month}]`)
	s.run("01-01", "03-16")
	s.hold("01-01", "03-16", always(1), teamA)
	assert.Regexp(t, `no GPU time in this time range: A\..*no team in them: D\.`, s.read("table=budgets").Notes)
	s.selector = `{team="a"}`
	assert.NotRegexp(t, `\b[AD]\.`, s.read("table=budgets").Notes)
}

func TestUsualDay(t *testing.T) {
	s := newBudgetSite(t, "UTC", flatPrice+"\n- {from: 2026-03-16, model: H100, price: 10}", oneBudget)
	s.run("01-01", "03-17")
	s.hold("01-01", "03-17", onWeekdays(4), teamA)
	s.hold("03-10", "03-17", always(1), "team=new model=H100 state=busy")
	s.hold("01-01", "03-16", always(1), "team=spike model=H100 state=busy")
	s.hold("03-16", "03-17", always(9), "team=spike model=H100 state=busy")
	var got []string
	for _, a := range s.overview().Teams {
		got = append(got, fmt.Sprint(a.Team, " ", a.LastDay, " ", a.UsualDay))
	}
	assert.Equal(t, []string{"a 960 960", "new 240 NaN", "spike 2160 240"}, got)
}

func TestGrowth(t *testing.T) {
	s := newBudgetSite(t, "UTC", flatPrice+"\n- {from: 2026-01-01, model: T4, price: 0.25}",
		"teams: [{from: 2026-01-01, team: a, department: d}, {from: 2026-01-01, team: b, department: d}]")
	s.now = s.at("03-16")
	for pairs, gpus := range map[string][2]float64{
		"team=a workload=steady model=H100 state=busy":  {50, 50},
		"team=a workload=shrinks model=H100 state=busy": {9, 1},
		"team=a workload=cheap model=T4 state=busy":     {0, 4},
		"team=a workload=grows model=H100 state=idle":   {1, 3},
		"team=a workload=slightly model=T4 state=busy":  {1, 2},
		"team=a workload=fails model=T4 state=blocked":  {0, 99},
		"team=b workload=new model=H100 state=busy":     {0, 1},
		"team=c workload=other model=H100 state=busy":   {0, 99},
	} {
		s.hourly("02-16", "03-02", always(gpus[0]), ledger.WorkloadSeconds, pairs)
		s.hourly("03-02", "03-16", always(gpus[1]), ledger.WorkloadSeconds, pairs)
	}
	// Two weeks have 336 hours.
	const columns = "workload before after growth growthCost"
	const grows, cheap = "grows|336|1008|672|1344", "cheap|0|1344|1344|336"
	assert.Equal(t, []string{grows, cheap, "slightly|336|672|336|84"}, s.rows("growth", "team=a", columns))
	assert.Equal(t, []string{grows, "new|0|336|336|672", cheap}, s.rows("growth", "department=d", columns))
	assert.Contains(t, strings.Join(s.read("table=growth&team=a").Notes, " "), "lacks part of these four weeks")
	s.run("02-16", "03-16")
	assert.Empty(t, s.read("table=growth&team=a").Notes)
	assert.Contains(t, strings.Join(s.read("table=growth&team=a&currency=USD").Notes, " "), "no price is set")
	assert.Contains(t, s.request("/?table=growth&team=c&department=d", http.StatusBadRequest), "is not in the department")
	s.selector = `{team="b"}`
	assert.Empty(t, s.rows("growth", "team=a", columns))
}

func TestTeamThatHasStoppedIsNotProjected(t *testing.T) {
	s := newBudgetSite(t, "UTC", "- {from: 2026-01-01, price: 1}", `
teams:
  - {from: 2026-01-01, team: stopped, department: d}
  - {from: 2026-01-01, team: steady, department: d}
departments:
  - {from: 2026-01-01, department: d, budget: 800, per: month}`)
	s.hold("01-01", "02-19", always(100), "team=stopped state=busy")
	s.hold("01-01", "03-10", always(1), "team=steady state=busy")
	s.run("01-01", "03-10")
	require.Regexp(t, `\nd,,2026-03,EUR,on track,,800,216,584,744,.*\n.*\nd,stopped,2026-03,EUR,no budget,,,0,,0,`,
		s.request("/?table=budgets&format=csv", http.StatusOK))
}

func TestPeriodIsHeldToItsLastBudget(t *testing.T) {
	s := newBudgetSite(t, "UTC", "- {from: 2026-01-01, price: 1}", `
teams:
  - {from: 2026-01-01, team: raised, budget: 500, per: month}
  - {from: 2026-03-20, team: raised, budget: 900, per: month}
  - {from: 2026-04-01, team: raised, budget: 1, per: month}
  - {from: 2026-01-01, team: cut, budget: 900, per: month}
  - {from: 2026-03-31, team: cut, budget: 500, per: month}
  - {from: 2026-01-01, team: other, budget: 900, per: month}
  - {from: 2026-03-20, team: other, budget_gpu_hours: 1, per: year}`)
	for _, team := range []string{"raised", "cut", "other"} {
		s.hold("01-01", "03-10", always(1), "state=busy team="+team)
	}
	s.run("01-01", "03-10")
	require.Regexp(t, `,cut,2026-03,EUR,at risk,2026-03-21,500,.*\n,other,2026-03,EUR,on track,,900,.*\n`+
		`,raised,2026-03,EUR,on track,,900,`, s.request("/?table=budgets&format=csv", http.StatusOK))
}
