package capacity

import (
	"context"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/runs"
	"github.com/varvedb/varve/gpu/failure"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/gpu/run"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/tenant"
)

// april is the hour in which April begins, counted from monday.
const april = 48

func serve(t *testing.T, h *Handler, method, path string) string {
	w := httptest.NewRecorder()
	h.ServeHTTP(w, httptest.NewRequestWithContext(tenant.NewContext(t.Context(), "acme"), method, path, nil))
	require.Equal(t, http.StatusOK, w.Code, w.Body)
	return w.Body.String()
}

// newTwoMonths stores a ledger in which geo holds 7 GPUs for March 31, in the given state. In April, geo idles for 744
// GPU-hours, and chem for 620.
func newTwoMonths(t *testing.T, stateInMarch string) *store {
	s := newStore(t)
	s.book(april-24, april, 7, "team=geo workload=g model=A100 state="+stateInMarch)
	s.during(april-24, april, 7*3600, ledger.TotalSeconds, "")
	s.book(april, april+744/4, 4, "team=geo workload=g model=A100 state=idle")
	s.book(april, april+620/4, 4, "team=chem workload=c model=A100 state=idle")
	return s
}

// closeMarch returns a handler for which March is closed at a price of 2.
func closeMarch(t *testing.T) *Handler {
	settings := billing.Settings{Currency: "EUR", Operator: "IT", Prices: billing.Prices{{PerHour: 2}}}
	h := newTwoMonths(t, ledger.Idle).handler(settings, monday.AddDate(0, 0, 40))
	h.source.Reload = func() error { return nil }
	serve(t, h, http.MethodPost, ClosePath+"?month=2026-03")
	return h
}

func (r *Report) finding(id string) Finding {
	if i := slices.IndexFunc(r.Findings, func(f Finding) bool { return f.ID == id }); i >= 0 {
		return r.Findings[i]
	}
	return Finding{}
}

func TestCorrectionChangesOnlyWhatIsOwed(t *testing.T) {
	h := closeMarch(t)
	h.source.Query = newTwoMonths(t, ledger.Blocked).query // A verdict has waived geo's 168 hours in March.
	for _, c := range []struct {
		name, params string
		teams        []string // The team, its cost, its idle and blocked hours, and the cost of its waste.
		owed         float64
	}{
		{"open month", "range=2026-04", []string{"geo | 1,152 | 744 | 0 | 1,488", "chem | 1,240 | 620 | 0 | 1,240"}, 2392},
		{
			"its first day", "start=2026-04-01&end=2026-04-02",
			[]string{"chem | 192 | 96 | 0 | 192", "geo | -144 | 96 | 0 | 192"}, 48,
		},
		{"closed month", "range=2026-03", []string{"geo | 336 | 0 | 168 | 0"}, 336},
		{
			"both months", "start=2026-03-01",
			[]string{"geo | 1,488 | 744 | 168 | 1,488", "chem | 1,240 | 620 | 0 | 1,240"}, 2728,
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			report := fetchData[Report](t, h, "/?"+c.params)
			require.Equal(t, c.teams, report.lines("teams", "team cost idle blocked wasteCost"))
			require.Equal(t, c.owed, report.figure("teamCost"))
			for _, id := range []string{"teams", "users", "workloads", "clusters", "periods"} {
				for _, state := range []string{ledger.Idle, ledger.Blocked} {
					sum := 0.0
					for _, row := range report.records(id) {
						sum += row.Number(state)
					}
					require.Equal(t, report.figure(state), sum, "%s in %s", state, id)
				}
			}
		})
	}
	t.Run("headline", func(t *testing.T) {
		report := fetchData[Report](t, h, "/?range=2026-04")
		require.Equal(t, "geo", report.finding("waste").Answer)
		require.Contains(t, report.finding("waste").Detail, "744 GPU-hours")
		require.Equal(t, []string{"geo | -336", "chem | 0"}, report.lines("teams", "team corrected"))
	})
	t.Run("the bill stands in for a ledger that is gone", func(t *testing.T) {
		serve(t, h, http.MethodPost, ClosePath+"?month=2026-04&force=true")
		h.source.Query = newStore(t).query
		report := fetchData[Report](t, h, "/?range=2026-03")
		require.Equal(t, []string{"geo | 336 | 0 | 168"}, report.lines("teams", "team cost idle blocked"))
	})
}

func TestHeadlineSaysWhatItRanksBy(t *testing.T) {
	s := newStore(t)
	s.book(0, 93, 8, "team=geo workload=g model=T4 state=idle")
	s.book(0, 37, 10, "team=chem workload=c model=H100 state=stalled")
	h := s.handler(billing.Settings{Currency: "EUR"}, afterHours(100))
	for _, c := range []struct{ name, params, basis, team string }{
		{"prices", "price=T4=0.5&price=H100=4", "cost", "chem"},
		{"no prices", "", "GPU-hours", "geo"},
		{"a missing price", "price=H100=4", "GPU-hours", "geo"},
		{"free of charge", "price=0", "GPU-hours", "geo"},
	} {
		t.Run(c.name, func(t *testing.T) {
			report := fetchData[Report](t, h, "/?"+c.params)
			require.Equal(t, "Team with the most waste, by "+c.basis, report.finding("waste").Title)
			require.Equal(t, c.team, report.finding("waste").Answer)
			for _, id := range []string{"teams", "users", "workloads"} {
				require.Equal(t, c.team, report.records(id)[0]["team"], id)
			}
		})
	}
}

// restrictedQuerier adds matchers to each selector, as the querier does for a restricted credential.
type restrictedQuerier struct {
	storage.Querier
	matchers []*labels.Matcher
}

func (q restrictedQuerier) Select(
	ctx context.Context, sorted bool, hints *storage.SelectHints, matchers ...*labels.Matcher,
) storage.SeriesSet {
	return q.Querier.Select(ctx, sorted, hints, slices.Concat(matchers, q.matchers)...)
}

func (s *store) restrictedQuery(ctx context.Context, q rules.Query) (promql.Matrix, error) {
	return q.Exec(ctx, s.engine, storage.QueryableFunc(func(mint, maxt int64) (storage.Querier, error) {
		querier, err := s.Querier(mint, maxt)
		return restrictedQuerier{querier, tenant.RestrictionFromContext(ctx).Matchers}, err
	}))
}

func TestHiddenFiguresAreAbsent(t *testing.T) {
	const (
		place = "cluster=east model=H100 node=n1 uuid=u1 "
		bio   = place + "team=bio namespace=lab user=ann workload=w "
	)
	s := newStore(t)
	s.book(0, 10, 7, bio+"state=busy")
	s.book(0, 1, 1, bio+"state=idle")
	s.book(0, 10, 8, place+"team=geo namespace=geo workload=g state=idle")
	s.book(0, 10, 2, place+"state=free")
	s.book(0, 10, 1, place+"state=busy")
	s.during(0, 10, 3600, ledger.StrandedSeconds, "cluster=east model=H100")
	for hour := range 3 {
		id := s.fail(hour, hour+1, place+"reason=xid")
		s.during(hour, hour+1, 1, failure.MetricFailedParts, place+"reason=xid"+id)
		s.book(hour, hour+1, 1, bio+"state=unhealthy"+id)
		s.book(hour, hour+1, 1, place+"state=unavailable"+id)
	}
	h := s.handler(billing.Settings{Currency: "EUR", Prices: billing.Prices{{PerHour: 2}}}, afterHours(10))
	h.source.Query = s.restrictedQuery

	const ownerless = "- | - | - | - | - | - | - | -"
	for _, c := range []struct{ name, restriction, params, figures, findings string }{
		{"everything", "", "", "20 | 3 | 20 | 0.50 | 3 | 3 | 20 | 1", "waste failures replace"},
		{"team", `{team="bio"}`, "", ownerless, "failures"},
		{"two teams", `{team=~"bio|geo"}`, "", ownerless, "failures"},
		{"namespace", `{namespace="lab"}`, "", ownerless, "failures"},
		{"user", `{user="ann"}`, "", ownerless, "failures"},
		{"chosen team", "", "team=bio", ownerless, "failures"},
		{"cluster", `{cluster="east"}`, "", "20 | 3 | 20 | 0.50 | 3 | 3 | 20 | 1", "failures"},
		{"node", `{node="n1"}`, "", "20 | 3 | 20 | - | 3 | 3 | 20 | 1", "failures"},
		{"metrics", `{__name__=~".+_seconds"}`, "", "20 | 3 | 20 | 0.50 | - | - | 20 | 1", "failures"},
	} {
		t.Run(c.name, func(t *testing.T) {
			var matchers block.Selector
			if c.restriction != "" {
				require.NoError(t, matchers.UnmarshalText([]byte(c.restriction)))
			}
			report := fetchData[Report](t, h, "/?"+c.params, matchers...)
			var figures, findings []string
			for _, id := range strings.Fields("free unavailable unattributedCost fragmentation") {
				i := slices.IndexFunc(report.Summary, func(f Figure) bool { return f.ID == id })
				figures = append(figures, formatCell(report.Summary[i].Value))
			}
			figures = append(figures, report.lines("offenders", "failures recentFailures")[0],
				report.lines("periods", "free")[0], report.lines("failures", "unavailable")[0])
			require.Equal(t, c.figures, strings.Join(figures, " | "))
			for _, f := range report.Findings {
				findings = append(findings, f.ID)
			}
			require.Equal(t, c.findings, strings.Join(findings, " "))
			require.NotContains(t, report.finding("failures").Detail, "0 unavailable")
			require.Equal(t, 3.0, report.figure("unhealthy"), "a team's own time stays")
		})
	}
}

func TestEstimateCannotPassForABill(t *testing.T) {
	h := closeMarch(t)
	paths := []string{"/?format=json", "/?format=text", "/?format=html", RunsPath + "?"}
	ids := []string{"focus", "runs"}
	for _, table := range fetchData[Report](t, h, "/").Tables {
		ids = append(ids, table.ID)
	}
	for _, id := range ids {
		for _, format := range []string{"json", "text", "html", "csv"} {
			paths = append(paths, "/?table="+id+"&format="+format)
		}
	}
	for _, path := range paths {
		path += "&range=2026-03"
		require.NotRegexp(t, "(?i)estimate", serve(t, h, http.MethodGet, path), path)
		require.Regexp(t, "(?i)estimate", serve(t, h, http.MethodGet, path+"&price=5"), path)
	}

	trial := func(params string) string { return serve(t, h, http.MethodGet, "/?range=2026-03&price=5&"+params) }
	require.Equal(t, "month,status,team,cost,corrected,charged,estimate\n2026-03,estimate,geo,840,0,168,true\n",
		trial("table=months&format=csv"))
	require.Regexp(t, `,x_Estimate\n.*"Estimate, not a bill: A100 GPU time, idle".*,true\n$`,
		trial("table=focus&format=csv"))
	require.Contains(t, trial("format=html"), "<h1>GPU capacity estimate</h1>")

	require.Contains(t, trial("table=teams"), `"estimate":true`)
	require.Regexp(t, `^\["This is an estimate.*\]\nteam,cost,`, trial("table=teams&format=csv&notes=true"))
}

// Commit 085100e6 recorded neither "global_step" nor "upper_bound". It reported goodput as a bound, and redone work as
// unknown, exactly if a job had no metrics of training checkpoints.
func TestRunsOfAnEarlierBuild(t *testing.T) {
	for _, c := range []struct {
		name, info string
		isBound    bool
		redone     any
	}{
		{"completed", "state=completed counts_steps=true counts_checkpoints=true", false, 0.0},
		{"failed", "state=failed counts_steps=true counts_checkpoints=true", false, 0.0},
		{"outcome unknown", "state=unknown counts_checkpoints=true", false, 0.0},
		{"no checkpoints", "state=completed counts_steps=true", true, nil},
		{"this build", "state=completed counts_steps=true counts_checkpoints=true upper_bound=no_global_step", true, nil},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := newStore(t)
			s.hold(0, 3, 1, "workload=w", c.info)
			s.during(0, 1, time.Hour.Seconds(), run.MetricSeconds, "workload=w phase=starting")
			got := fetchData[runs.Page](t, s.handler(billing.Settings{}, afterHours(24)), runsOnMonday).Runs[0]
			require.Equal(t, 0.75, got.Goodput)
			require.Equal(t, c.isBound, got.GoodputIsUpperBound)
			require.Equal(t, c.redone, got.Phases[run.Redone])
		})
	}
}
