package capacity

import (
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu/capacity/report"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/gpu/run"
	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/httpapi"
	"github.com/varvedb/varve/pkg/tenant"
)

// wandering is a company whose teams move among departments at random, from March 24 to April 8.
type wandering struct {
	*company
	// own has the GPU-hours that each team has had in the department research.
	own map[string]float64
}

// newWandering gives the teams the same time in research for each seed. Elsewhere, they hold that many times as many
// GPUs, of a model and for a user that only those days have.
func newWandering(t *testing.T, seed uint64, elsewhere float64) wandering {
	const firstDay, days = -6, 16
	berlin, err := time.LoadLocation("Europe/Berlin")
	require.NoError(t, err)
	startOf := func(day int) time.Time { return time.Date(2026, 3, 30+day, 0, 0, 0, 0, berlin) }
	hourOf := func(day int) int { return int(startOf(day).Sub(monday).Hours()) }

	w := wandering{company: newCompany(t, 2, ""), own: map[string]float64{}}
	random := rand.New(rand.NewPCG(seed, 6))
	file := "departments: [{from: 2026-01-01, department: research, budget: 900, per: quarter}]\nteams:\n"
	for _, team := range []string{"ants", "bees", "cats"} {
		department := ""
		for day := firstDay; day < firstDay+days; day++ {
			if department == "" || random.IntN(4) == 0 {
				department = []string{"research", "research", "secret-d", "none"}[random.IntN(4)]
				file += fmt.Sprintf("  - {from: %s, team: %s, department: %s, budget: 99, per: month}\n",
					startOf(day).Format(time.DateOnly), team, department)
			}
			gpus, labels := float64(1+random.IntN(4)), "model=H100 user=ada"
			from, to := hourOf(day), hourOf(day+1)
			if department == "research" {
				w.own[team] += gpus * float64(to-from)
			} else {
				gpus, labels = gpus*elsewhere, "model=secret-m user=secret-u"
			}
			w.work(from, to, gpus, fmt.Sprintf("team=%s workload=%[1]s-job %s", team, labels))
		}
	}
	w.work(0, 24, elsewhere, "team=secret-t workload=secret-w model=H100")
	w.during(hourOf(firstDay), hourOf(firstDay+days), 3600, ledger.RecordedSeconds, "")
	w.organize(file)
	w.server.source.Now = func() time.Time { return startOf(firstDay + days) }
	return w
}

// work records everything that a report reads about a job, which has run since before the first day.
func (w wandering) work(from, to int, gpus float64, job string) {
	w.book(from, to, gpus, job+" state=idle")
	w.during(from, to, 3600*gpus, ledger.TotalSeconds, job)
	for _, metric := range []string{
		ledger.TeamJoules, ledger.TeamMemoryBytes, ledger.WorkloadMemoryBytes, tokensMetric, tokenSecondsMetric,
		run.MetricBilledSeconds, run.TeamNodeSeconds,
	} {
		w.during(from, to, 3600*gpus, metric, job)
	}
	w.during(from, to, 3600*gpus, run.MetricSeconds, job+" phase=idle")
	w.during(from, to, 3600*gpus, run.TeamSeconds, job+" phase=idle")
	w.during(from, to, gpus, run.MetricGPUs, job)
	w.during(from, to, float64(afterHours(-400).Unix()), run.MetricStart, job)
	for hour := from; hour < to; hour++ {
		now := float64(afterHours(hour).Add(30 * time.Minute).Unix())
		w.during(hour, hour+1, now, run.MetricEnd, job)
		w.during(hour, hour+1, now, run.MetricInfo, job+" state=running")
	}
}

// asHead sends a request with a credential for the department research.
func (w wandering) asHead(path string) (code int, body string) {
	ctx := auth.NewContext(tenant.NewContext(w.t.Context(), "acme"), &auth.Principal{Name: "head", Department: "research"})
	response := httptest.NewRecorder()
	w.server.ServeHTTP(response, httptest.NewRequestWithContext(ctx, http.MethodGet, path, nil))
	return response.Code, response.Body.String()
}

func TestDepartmentSeesNoTimeOfAnother(t *testing.T) {
	t.Parallel()
	var paths []string
	periods := []string{"range=2026-03", "range=2026-04", "start=2026-03-27&timezone=UTC", "range=30d&price=3"}
	for _, period := range periods {
		paths = append(paths, RunsPath+"?"+period, "/?"+period, "/?format=text&"+period, "/?team=ants&"+period,
			"/?team=secrett&"+period, "/?cluster=x&"+period, "/?department=none&"+period)
		for _, id := range append(report.AllParts(), "growth", "focus", "runs", "purchase") {
			paths = append(paths, "/?"+period+"&table="+id)
		}
	}
	for seed := range uint64(6) {
		few, many := newWandering(t, seed, 1), newWandering(t, seed, 7)
		check := func() {
			for _, path := range paths {
				code, body := few.asHead(path)
				_, other := many.asHead(path)
				require.Less(t, code, http.StatusInternalServerError, body)
				require.Equal(t, body, other, "seed %d: %s", seed, path)
				require.NotContains(t, body, "secret-", "seed %d: %s", seed, path)
			}
			for id, column := range map[string]string{"teams": "idle", "workloads": "idle", "runs": "gpuHours"} {
				_, body := few.asHead("/?start=2026-03-10&table=" + id)
				response, err := httpapi.Read[Report](strings.NewReader(body))
				require.NoError(t, err)
				hours := map[string]float64{}
				for _, row := range response.Data.records(id) {
					hours[row.Text("team")] += row.Number(column)
					require.Less(t, row.Number("durationSeconds"), 16*24*3600.0, "the job began outside the department")
				}
				require.Equal(t, few.own, hours, "seed %d: %s", seed, id)
			}
		}
		check()
		// A closed month keeps its departments, although the file now has every team in research all along.
		for _, w := range []wandering{few, many} {
			w.server.source.Now = func() time.Time { return afterHours(24 * 33) }
			w.post(ClosePath+"?month=2026-03&force=true", http.StatusOK)
			w.post(ClosePath+"?month=2026-04&force=true", http.StatusOK)
			w.organize(`teams: [{from: 2026-03-01, team: ants, department: research},
  {from: 2026-03-01, team: bees, department: research}, {from: 2026-03-01, team: cats, department: research}]`)
		}
		check()
	}
}

func TestDepartmentSeesOnlyBudgetsOfItsOwnDays(t *testing.T) {
	s := newBudgetSite(t, "UTC", "- {from: 2026-01-01, price: 1}", `
teams:
  - {from: 2026-01-01, team: stays, department: research, budget: 900, per: month}
  - {from: 2026-01-01, team: joins, department: products, budget: 900, per: month}
  - {from: 2026-03-05, team: joins, department: research}
  - {from: 2026-01-01, team: other, department: sales, budget: 900, per: month}
  - {from: 2026-01-01, team: leaves, department: research, budget: 900, per: month}
  - {from: 2026-03-20, team: leaves, department: sales, budget: 5000, per: month}
departments:
  - {from: 2026-01-01, department: research, budget: 9000, per: month}`)
	for _, team := range []string{"stays", "joins", "other"} {
		s.hold("01-01", "03-10", always(1), "state=busy team="+team)
	}
	s.run("01-01", "03-10")
	w := wandering{company: &company{store: s.store, server: s.handler(s.settings, s.now)}}
	_, body := w.asHead("/?table=budgets&format=csv&notes=true")
	require.Regexp(t, `^\["The budget and the projection of the team joins are hidden[^"]*",`+
		`"[^"]* team leaves are hidden[^"]*"\]\ndepartment.*\n`+
		`research,,2026-03,EUR,unknown,,9000,336,8664,,,,,,it reads days .*\n`+
		`research,stays,2026-03,EUR,on track,,900,216,684,744,.*\n$`, body)

	for _, params := range []string{"table=failures", "table=budgets&department=sales", "table=purchase"} {
		code, _ := w.asHead("/?" + params)
		require.Equal(t, http.StatusForbidden, code, params)
	}
	code, body := w.asHead("/?parts=quotas&parts=forecasts")
	require.Equal(t, http.StatusBadRequest, code)
	require.Contains(t, body, "these parts cannot be limited to a department: quotas, forecasts")
}

func TestTokenOfAnUnknownDepartmentIsRefused(t *testing.T) {
	w := wandering{company: newCompany(t, 2, "teams: [{from: 2026-01-01, team: ants, department: secret}]")}
	for _, path := range []string{"/?table=focus&format=csv", RunsPath} {
		code, body := w.asHead(path)
		require.Equal(t, http.StatusBadRequest, code)
		require.Contains(t, body, "which the organization file lacks")
		require.NotContains(t, body, "secret")
	}
}
