package capacity

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/runs"
	"github.com/varvedb/varve/gpu/failure"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/gpu/run"
)

func TestRowsOfTable(t *testing.T) {
	s := newStore(t)
	s.book(0, 1, 8, "cluster=east team=bio user=ada workload=48230 state=busy")
	s.book(0, 1, 2, "cluster=west team=Chem user=bob workload=48230 state=idle")
	s.book(0, 1, 4, "cluster=east team=vision workload=bio-scan state=busy")
	s.book(0, 1, 1, "cluster=east team=vision workload=bio-scan state=idle")
	s.during(0, 1, 1, run.MetricInfo, "cluster=east team=bio workload=48230 job_name=Protein-finetune")
	s.during(0, 1, 1, run.MetricInfo, "cluster=west team=Chem workload=48230 job_name=docking")
	h := s.handler(billing.Settings{}, afterHours(24))

	for _, c := range []struct {
		name, params, teams string
		total               int
	}{
		{"by waste", "table=workloads", "Chem vision bio", 3},
		{"least waste first", "table=workloads&sort=waste&order=asc", "bio vision Chem", 3},
		{"by cost", "table=workloads&sort=cost&price=2", "bio vision Chem", 3},
		{"by cost without prices", "table=workloads&sort=cost", "bio vision Chem", 3},
		{"cheapest first", "table=workloads&sort=cost&order=asc&price=2", "Chem vision bio", 3},
		{"by another figure", "table=workloads&sort=busy&limit=1", "bio", 3},
		{"by text in any case", "table=teams&sort=team&order=asc", "bio Chem vision", 3},
		{"empty cells last", "table=workloads&sort=user", "Chem bio vision", 3},
		{"empty cells last when ascending", "table=workloads&sort=user&order=asc", "bio Chem vision", 3},
		{"second page", "table=users&limit=1&offset=1", "vision", 3},
		{"beyond the last page", "table=workloads&limit=1&offset=9223372036854775807", "", 3},
		{"a job as it is printed", "table=workloads&search=protein-finetune+(48230)", "bio", 1},
		{"a workload as it is printed", "table=workloads&search=CHEM+/+48230", "Chem", 1},
		{"a user", "table=workloads&search=Ada", "bio", 1},
		{"page of a search", "table=workloads&search=Bio&limit=1&offset=1", "bio", 2},
		{"one column", "table=workloads&search=team%3DBio", "bio", 1},
		{"no pattern", "table=workloads&search=.*", "", 0},
	} {
		t.Run(c.name, func(t *testing.T) {
			report := fetchData[Report](t, h, "/?"+onMonday+c.params)
			table := report.Tables[0]
			require.Equal(t, c.teams, strings.Join(report.lines(table.ID, "team"), " "))
			require.Equal(t, c.total, table.TotalRows)
		})
	}
	t.Run("jobs with equal IDs have their own names", func(t *testing.T) {
		report := fetchData[Report](t, h, "/?"+onMonday+"table=workloads&search=48230")
		require.Equal(t, []string{"west | docking | bob", "east | Protein-finetune | ada"},
			report.lines("workloads", "cluster name user"))
	})
}

func TestTablesNameSlurmJobs(t *testing.T) {
	s := newStore(t)
	const job = "cluster=east team=bio model=H100 workload=48230 "
	s.during(0, 30, 1, run.MetricInfo, job+"job_name=protein-finetune")
	s.during(0, 30, 1, run.MetricInfo, "cluster=west workload=48230 job_name=docking")
	s.book(0, 30, 1, job+"state=busy")
	s.during(0, 30, 1e6, tokensMetric, job)
	s.during(0, 30, 3600, tokenSecondsMetric, job)
	s.during(0, 30, 3600, ledger.WorkloadMeasuredSeconds, job+"reading=utilization")
	s.during(0, 30, 60, ledger.WorkloadActiveSeconds, job+"reading=utilization")
	s.during(0, 30, 1<<30, ledger.WorkloadMemoryBytes, job)
	s.during(0, 30, 3600, ledger.WorkloadOversizedSeconds, job+"held=7g.80gb fits=1g.10gb")

	id := s.fail(2, 8, "cluster=east node=n1 reason=xid")
	s.book(2, 8, 7, job+"state=blocked failed_node=n1"+id)
	s.book(2, 8, 1, "cluster=east node=n1 team=web workload=serve state=unhealthy"+id)
	s.book(2, 8, 1, "cluster=east state=unavailable failed_node=n1"+id)
	s.during(2, 3, 1, failure.MetricWorkloads, "cluster=east team=geo workload=7"+id)
	s.during(0, 3, 1, run.MetricInfo, "cluster=east team=geo workload=7 job_name=crashed")
	s.fail(10, 11, "cluster=east node=n2 reason=fan")
	h := s.handler(billing.Settings{}, afterHours(30))

	for _, table := range []string{"oversized", "tokens", "growth"} {
		t.Run(table, func(t *testing.T) {
			report := fetchData[Report](t, h, "/?team=bio&table="+table)
			require.Equal(t, []string{"48230 | protein-finetune"}, report.lines(table, "workload name"))
		})
	}
	const all = "48230, 7, serve | protein-finetune (48230), crashed (7), serve"
	for _, c := range []struct {
		name, params string
		want         []string
	}{
		{"failures", "", []string{all, "- | -"}},
		{"search", "table=failures&search=Protein-finetune+(48230)", []string{all}},
		{"job that ended before the range", "start=2026-03-30T05:00:00Z&end=2026-03-30T06:00:00Z", []string{all}},
		{"one team", "team=bio", []string{"48230 | protein-finetune (48230)"}},
	} {
		t.Run(c.name, func(t *testing.T) {
			require.Equal(t, c.want, fetchData[Report](t, h, "/?"+c.params).lines("failures", "workload jobs"))
		})
	}
}

// The cheaper a workload is, the more it wastes. Each cost is shared by ten workloads, so pages end within ties.
func TestPagesOfRankedWorkloads(t *testing.T) {
	const count = maxUnranked + 10
	s := newStore(t)
	s.book(0, 1, 1, "team=a state=idle")
	for i := range count {
		owner := fmt.Sprintf("team=a workload=job%d state=", i)
		s.during(0, 1, float64(3600*(1+i/10)), ledger.WorkloadSeconds, owner+ledger.Busy)
		if i < 10 {
			s.during(0, 1, float64(60*(10-i)), ledger.WorkloadSeconds, owner+ledger.Idle)
		}
	}
	h := s.handler(billing.Settings{}, afterHours(24))
	read := func(t *testing.T, params string) []string {
		report := fetchData[Report](t, h, "/?"+onMonday+"table=workloads&price=2&"+params)
		require.Equal(t, count, report.Tables[0].TotalRows)
		return report.lines("workloads", "workload")
	}
	for _, order := range []string{"sort=cost", "sort=busy", "sort=cost&order=asc"} {
		t.Run(order, func(t *testing.T) {
			require.Equal(t, read(t, order)[7:14], read(t, order+"&limit=7&offset=7"))
		})
	}
	t.Run("a page is full although few workloads waste anything", func(t *testing.T) {
		page := read(t, "limit=7&offset=7")
		require.Len(t, page, 7)
		require.Equal(t, []string{"job7", "job8", "job9"}, page[:3])
	})
}

func TestSearchOfRuns(t *testing.T) {
	s := newStore(t)
	s.hold(0, 1, 1, "cluster=east workload=48230 team=bio user=ada", "state=completed job_name=protein-finetune")
	s.hold(1, 2, 1, "cluster=west workload=7 user=biondi", "state=completed")
	h := s.handler(billing.Settings{}, afterHours(24))
	for search, want := range map[string]string{
		"Protein-Finetune+(48230)": "48230", "bio+/+48230": "48230", "Ada": "48230", "WEST": "7",
		"Bio": "7 48230", "team%3DBio": "48230", "team%3Dunknown": "7", "user%3Dunknown": "",
	} {
		t.Run(search, func(t *testing.T) {
			require.Equal(t, want, workloadsOf(fetchData[runs.Page](t, h, runsOnMonday+"search="+search)))
		})
	}
}

func TestParametersThatDoNotApply(t *testing.T) {
	s := newCosts(t)
	for params, want := range map[string]string{
		"table=purchase&range=7d":          "range does not apply to the table purchase",
		"table=purchase&limit=1":           "limit does not apply",
		"table=budgets&limit=1":            "limit does not apply to the table budgets",
		"table=budgets&sort=cost":          "sort does not apply",
		"table=budgets&period=week":        "period does not apply",
		"table=growth&team=a&limit=1":      "limit does not apply",
		"table=growth&team=a&sort=cost":    "sort does not apply",
		"table=growth&team=a&period=week":  "period does not apply",
		"table=budgets&energy_price=1":     "energy_price does not apply",
		"table=teams&user=ann":             "user does not apply",
		"search=train":                     "search does not apply to a report without a table",
		"offset=1":                         "offset does not apply",
		"sort=busy":                        "sort must be waste or cost",
		"table=failures&sort=speed":        "sort must be the ID of a column of the table failures",
		"table=workloads&sort=speed":       "sort must be the ID of a column of the table workloads",
		"table=teams&order=up":             "order must be",
		"table=teams&offset=-1":            "offset must be",
		"table=teams&format=csv&search=a":  "always complete",
		"table=focus&format=json&offset=1": "always complete",
	} {
		t.Run(params, func(t *testing.T) { require.Contains(t, s.get("/?"+params, http.StatusBadRequest), want) })
	}
	t.Run("the settings of a whole report", func(t *testing.T) {
		require.Contains(t, s.get("/?table=failures&sort=waste&period=week&energy_price=1", http.StatusOK), "failures")
	})
	t.Run("the defaults that varve capacity sends", func(t *testing.T) {
		require.Contains(t, s.get("/?table=budgets&offset=0&sort=&limit=&user=", http.StatusOK), "Budgets")
	})
}

func TestWorkloadsOfEqualNamesStayApart(t *testing.T) {
	s := newStore(t)
	for namespace, gpus := range map[string]float64{"prod": 2, "staging": 1} {
		workload := "team=a model=H100 workload=chat namespace=" + namespace
		s.book(0, 30, gpus, workload+" state=busy")
		s.during(0, 30, 1e6, tokensMetric, workload)
		s.during(0, 30, 3600*gpus, tokenSecondsMetric, workload)
		s.during(0, 30, 3600*gpus, ledger.WorkloadMeasuredSeconds, workload+" reading=utilization")
		s.during(0, 30, 60, ledger.WorkloadActiveSeconds, workload+" reading=utilization")
		s.during(0, 30, 1<<30, ledger.WorkloadMemoryBytes, workload)
		s.during(0, 30, 3600*gpus, ledger.WorkloadOversizedSeconds, workload+" held=7g.80gb fits=1g.10gb")
	}
	h := s.handler(billing.Settings{}, afterHours(30))
	for _, id := range []string{"workloads", "tokens", "oversized", "growth"} {
		require.Equal(t, []string{"prod | chat", "staging | chat"},
			fetchData[Report](t, h, "/?team=a&table="+id).lines(id, "namespace workload"), id)
	}
}
