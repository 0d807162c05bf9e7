package capacity_test

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/gpu/capacity"
	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/org"
	"github.com/varvedb/varve/gpu/capacity/report"
	"github.com/varvedb/varve/gpu/capacity/spending"
	"github.com/varvedb/varve/gpu/gputest"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/tenant"
)

// recordedSite has a ledger from September to December 2026, at 1 EUR for a GPU-hour, and records hours like a ruler.
type recordedSite struct {
	t        *testing.T
	db       gputest.DB
	handler  *capacity.Handler
	recorder *spending.Recorder
	settings billing.Settings
	now      time.Time
	gaps     []block.TimeRange
}

// inNovember returns an hour of 2026. November has 720 hours, and starts on a Sunday.
func inNovember(day, hour int) time.Time {
	return time.Date(2026, time.November, day, hour, 0, 0, 0, time.UTC)
}

// newRecordedSite takes the GPUs that each team holds in the hour from a time.
func newRecordedSite(t *testing.T, organization string, gpus map[string]func(time.Time) float64) *recordedSite {
	s := &recordedSite{t: t, db: gputest.DB{}}
	s.settings = billing.Settings{Timezone: "UTC", Currency: "EUR", Prices: billing.Prices{{PerHour: 1}}}
	s.organize(organization)
	total := promql.Series{Metric: labels.FromStrings("__name__", ledger.TotalSeconds)}
	recorded := promql.Series{Metric: labels.FromStrings("__name__", ledger.RecordedSeconds)}
	for end := inNovember(-60, 1); end.Before(inNovember(40, 0)); end = end.Add(time.Hour) {
		total.Floats = append(total.Floats, promql.FPoint{T: end.UnixMilli()})
		recorded.Floats = append(recorded.Floats, promql.FPoint{T: end.UnixMilli(), F: 3600})
	}
	for team, held := range gpus {
		busy := promql.Series{Metric: labels.FromStrings("__name__", ledger.TeamSeconds, "team", team, "state", "busy")}
		for i, p := range total.Floats {
			if seconds := 3600 * held(time.UnixMilli(p.T).UTC().Add(-time.Hour)); seconds > 0 {
				busy.Floats = append(busy.Floats, promql.FPoint{T: p.T, F: seconds})
				total.Floats[i].F += seconds
			}
		}
		s.db.Insert(busy)
	}
	s.db.Insert(total, recorded)
	source := billing.Source{
		Settings: func() *billing.Settings { return &s.settings }, Reload: func() error { return nil },
		Query: s.db.Query, Bucket: objstore.NewInMemBucket(), Now: func() time.Time { return s.now },
		EvaluationGaps: func(context.Context, string) ([]block.TimeRange, error) { return s.gaps, nil },
	}
	s.handler, s.recorder = capacity.NewHandler(source, capacity.Memory{}), spending.NewRecorder(source)
	return s
}

func (s *recordedSite) organize(content string) {
	chart, err := org.Parse([]byte(content), time.UTC)
	require.NoError(s.t, err)
	s.settings.Organization = chart
}

func (s *recordedSite) context() context.Context { return tenant.NewContext(s.t.Context(), "fleet") }

func (s *recordedSite) record(hour time.Time) {
	s.now = hour.Add(2 * time.Minute)
	accounts, err := s.recorder.AccountSamples(s.context(), hour)
	require.NoError(s.t, err)
	bills, err := s.recorder.BillSamples(s.context(), hour)
	require.NoError(s.t, err)
	s.db.Insert(append(accounts, bills...)...)
}

func (s *recordedSite) request(method, target string) *httptest.ResponseRecorder {
	w := httptest.NewRecorder()
	s.handler.ServeHTTP(w, httptest.NewRequestWithContext(s.context(), method, target, nil))
	return w
}

// alertsAt records an hour, and returns the team or department and the value of each series that an alert then has.
func (s *recordedSite) alertsAt(hour time.Time, alert string) string {
	s.record(hour)
	m, err := gpu.New(gpu.DefaultConfig())
	require.NoError(s.t, err)
	all := m.Spec(nil, nil).Group.Rules
	rule := all[slices.IndexFunc(all, func(r *rules.Rule) bool { return r.Name == alert })]
	result, err := s.db.Query(s.context(), rules.Query{Expr: rule.Text(), Steps: rules.At(s.now.UnixMilli())})
	require.NoError(s.t, err)
	var alerts []string
	for _, x := range result {
		alerts = append(alerts, fmt.Sprintf("%s/%s=%.2f", x.Metric.Get("department"), x.Metric.Get("team"), x.Floats[0].F))
	}
	return strings.Join(slices.Sorted(slices.Values(alerts)), " ")
}

func steady(gpus float64) func(time.Time) float64 { return func(time.Time) float64 { return gpus } }

// changing returns a number of GPUs that changes at a time.
func changing(before float64, at time.Time, after float64) func(time.Time) float64 {
	return func(t time.Time) float64 {
		if t.Before(at) {
			return before
		}
		return after
	}
}

func TestSamplesEqualTheTableOfBudgets(t *testing.T) {
	s := newRecordedSite(t, `
teams:
  - {from: 2026-01-01, team: a, department: d, cost_center: "7", budget_gpu_hours: 5000, per: quarter}
departments:
  - {from: 2026-01-01, department: d, budget: 9000, per: year}`,
		map[string]func(time.Time) float64{"a": steady(2), "new": changing(0, inNovember(9, 0), 1)})
	hour := inNovember(10, 7)
	s.record(hour)

	var response struct{ Data report.Report }
	w := s.request(http.MethodGet, "/api/v1/capacity?table=budgets&end="+hour.Format(time.RFC3339))
	require.NoError(t, json.Unmarshal(w.Body.Bytes(), &response), w.Body)
	budgets := response.Data.Tables[0]
	require.Len(t, budgets.Rows, 3)
	unknown := 0
	for _, row := range budgets.Rows {
		cell := func(id string) any { return row[budgets.Index(id)] }
		for id, figure := range map[string]string{
			"spent": "spend", "budget": "budget", "projected": "projected_spend", "error": "projection_error",
		} {
			expr := fmt.Sprintf(`{__name__=~"varve:(team|department)_%s", team=%q, department=%q, period=%q, unit=%q}`,
				figure, cell("team"), cell("department"), cell("period"), cell("unit"))
			m, err := s.db.Query(t.Context(), rules.Query{Expr: expr, Steps: rules.At(hour.UnixMilli())})
			require.NoError(t, err)
			if cell(id) == nil {
				unknown++
				require.Empty(t, m, expr)
				continue
			}
			require.Len(t, m, 1, expr)
			require.InDelta(t, cell(id), m[0].Floats[0].F, 1e-6, expr)
		}
	}
	require.Equal(t, 3, unknown, "the new team has neither a budget nor a projection")
	spend := s.db.Matrix(rules.Named("varve:team_spend")[0], labels.MustNewMatcher(labels.MatchEqual, "cost_center", "7"))
	require.Equal(t, []promql.FPoint{{T: hour.UnixMilli(), F: 2 * (40*24 + 7)}}, spend[0].Floats)
}

func TestExpectedOverrunDoesNotFlap(t *testing.T) {
	const (
		alert = "BudgetWillBeExceeded"
		teams = `teams: [{from: 2026-01-01, team: a, budget: %d, per: month},
  {from: 2026-01-01, team: hovers, budget: 7190, per: month},
  {from: 2026-01-01, team: within, budget: 7210, per: month},
  {from: 2026-01-01, team: new, budget: 1000, per: month}]`
	)
	s := newRecordedSite(t, fmt.Sprintf(teams, 7000), map[string]func(time.Time) float64{
		"a": steady(10), "within": steady(10), "new": changing(0, inNovember(3, 0), 10),
		"hovers": func(t time.Time) float64 {
			return changing(10, inNovember(5, 0), 9.9)(t) * changing(1, inNovember(12, 0), 0.5)(t)
		},
	})
	require.Empty(t, s.alertsAt(inNovember(3, 23), alert), "it is early")
	require.Equal(t, "/a=7200.00 /hovers=7200.00", s.alertsAt(inNovember(4, 0), alert))

	// The projection sinks through the budget of 7190.
	require.Regexp(t, `^/a=7200.00 /hovers=719\d\.\d\d$`, s.alertsAt(inNovember(6, 0), alert))
	const hovering = `^/a=7200.00 /hovers=71[0-8]\d\.\d\d$`
	require.Regexp(t, hovering, s.alertsAt(inNovember(8, 0), alert))

	s.settings.Prices[0].From = inNovember(2, 0)
	require.Regexp(t, hovering, s.alertsAt(inNovember(8, 9), alert), "the projection is unknown")
	s.settings.Prices[0].From = time.Time{}
	require.NotContains(t, s.alertsAt(inNovember(14, 0), alert), "hovers", "the team has cut back")

	s.organize(fmt.Sprintf(teams, 7300))
	require.NotContains(t, s.alertsAt(inNovember(14, 1), alert), "/a=", "the budget has been raised")
	require.Contains(t, s.alertsAt(inNovember(30, 23), alert), "/new=")
	require.Empty(t, s.alertsAt(inNovember(31, 0), alert), "the period has ended")
}

func TestOnlyAnUnusualDayIsCostly(t *testing.T) {
	tuesday := inNovember(10, 0)
	s := newRecordedSite(t, `teams: [{from: 2026-01-01, team: spike, department: d}]`, map[string]func(time.Time) float64{
		"spike": changing(1, tuesday.AddDate(0, 0, -1), 3),
		"new":   changing(0, inNovember(8, 12), 100),
		"weekdays": func(t time.Time) float64 {
			if t.Weekday() == time.Saturday || t.Weekday() == time.Sunday {
				return 0
			}
			return 10
		},
	})
	require.Equal(t, "d/=72.00 d/spike=72.00", s.alertsAt(tuesday, "DailySpendHigh"))
}

func TestEachBillIsAnnouncedOnce(t *testing.T) {
	const canClose, closed = "MonthCanBeClosed", "MonthClosed"
	s := newRecordedSite(t, `teams: [{from: 2026-01-01, team: a, department: d}]`,
		map[string]func(time.Time) float64{"a": steady(1), "b": steady(2)})
	change := func(path string) int { return s.request(http.MethodPost, path+"?month=2026-10").Code }
	const october = "/b=1488.00 d/a=744.00"

	// Whatever makes the closing refuse keeps the alert back.
	require.Empty(t, s.alertsAt(inNovember(1, 0), canClose))
	require.Equal(t, http.StatusBadRequest, change(capacity.ClosePath))
	s.gaps = []block.TimeRange{block.Inclusive(inNovember(0, 20).UnixMilli(), inNovember(0, 21).UnixMilli())}
	require.Empty(t, s.alertsAt(inNovember(1, 1), canClose))
	require.Equal(t, http.StatusServiceUnavailable, change(capacity.ClosePath))
	s.gaps = nil
	s.settings.Prices[0].From = inNovember(-5, 0)
	require.Empty(t, s.alertsAt(inNovember(1, 2), canClose))
	require.Equal(t, http.StatusBadRequest, change(capacity.ClosePath))
	s.settings.Prices[0].From = time.Time{}

	require.Equal(t, october, s.alertsAt(inNovember(1, 3), canClose))
	require.Empty(t, s.alertsAt(inNovember(1, 9), canClose))
	require.Equal(t, http.StatusOK, change(capacity.ClosePath))
	s.organize(`teams: [{from: 2026-01-01, team: a, department: backdated}]`)
	require.Equal(t, october, s.alertsAt(inNovember(1, 10), closed), "the statement has the department")
	s.organize(`teams: [{from: 2026-01-01, team: a, department: d}]`)
	require.Empty(t, s.alertsAt(inNovember(1, 16), closed))

	require.Equal(t, http.StatusOK, change(capacity.ReopenPath))
	require.Empty(t, s.alertsAt(inNovember(1, 17), canClose))
	s.settings.Prices[0].PerHour = 0.5
	require.Equal(t, http.StatusOK, change(capacity.ClosePath))
	require.Equal(t, "/b=744.00 d/a=372.00", s.alertsAt(inNovember(1, 18), closed))
	require.Equal(t, "/b=720.00 d/a=360.00", s.alertsAt(inNovember(31, 1), canClose))
}

func TestSiteThatNeverClosesGetsEachMonthsTotal(t *testing.T) {
	s := newRecordedSite(t, `teams: [{from: 2026-01-01, team: a}]`, map[string]func(time.Time) float64{"a": steady(1)})
	require.Equal(t, "/a=744.00", s.alertsAt(inNovember(1, 1), "MonthCanBeClosed"))
	require.Empty(t, s.alertsAt(inNovember(30, 23), "MonthCanBeClosed"))
	require.Equal(t, "/a=720.00", s.alertsAt(inNovember(31, 1), "MonthCanBeClosed"))
}

func TestBillOfATeamThatHasMoved(t *testing.T) {
	s := newRecordedSite(t, `teams: [{from: 2026-01-01, team: a, department: research},
  {from: 2026-10-11, team: a, department: products}, {from: 2026-01-01, team: b, department: research}]`,
		map[string]func(time.Time) float64{"a": steady(1), "b": steady(2)})
	require.Equal(t, "/a=744.00 research/b=1488.00", s.alertsAt(inNovember(1, 3), "MonthCanBeClosed"))

	query := rules.Query{Expr: "sum by (department) (varve:team_bill)", Steps: rules.At(s.now.UnixMilli())}
	sums, err := s.db.Query(s.context(), query)
	require.NoError(t, err)
	require.Len(t, sums, 2)
	departments := s.request(http.MethodGet, "/?range=2026-10&table=departments&format=csv").Body.String()
	for _, sum := range sums {
		require.Contains(t, departments, fmt.Sprintf("\n%s,%g,", sum.Metric.Get("department"), sum.Floats[0].F))
	}
	require.Contains(t, departments, "\nresearch,1728,")
}
