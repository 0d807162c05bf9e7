package capacity

import (
	"encoding/csv"
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/table"
	"github.com/varvedb/varve/gpu/failure"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/tenant"
)

var monday = time.Date(2026, 3, 30, 0, 0, 0, 0, time.UTC)

// during adds a sample in the middle of each hour in [from, to), counted from monday. labels are like "a=b c=d".
func (s *store) during(from, to int, v float64, metric, labels string) {
	pairs := append([]string{metric}, strings.Fields(strings.ReplaceAll(labels, "=", " "))...)
	for h := from; h < to; h++ {
		s.add(monday.Add(time.Duration(h)*time.Hour+30*time.Minute), v, pairs...)
	}
}

// book adds the time of some GPUs to the ledger and its sums.
// The ledger is the series of GPU-seconds by state that the GPU model records. Its sums are by workload and by team.
func (s *store) book(from, to int, gpus float64, labels string) {
	for _, metric := range []string{ledger.GPUSeconds, ledger.WorkloadSeconds, ledger.TeamSeconds} {
		if metric != ledger.WorkloadSeconds || strings.Contains(labels, "workload=") {
			s.during(from, to, 3600*gpus, metric, labels)
		}
	}
}

func (s *store) get(path string, code int) string {
	r := httptest.NewRequestWithContext(tenant.NewContext(s.t.Context(), "acme"), http.MethodGet, path, nil)
	w := httptest.NewRecorder()
	s.handler(billing.Settings{Currency: "EUR", Operator: "IT"}, monday.AddDate(0, 0, 7)).ServeHTTP(w, r)
	require.Equal(s.t, code, w.Code, w.Body)
	return w.Body.String()
}

// export returns the rows of a table in CSV.
func (s *store) export(params string) (rows []map[string]string) {
	records, err := csv.NewReader(strings.NewReader(s.get("/?format=csv&"+params, http.StatusOK))).ReadAll()
	require.NoError(s.t, err)
	for _, record := range records[1:] {
		row := map[string]string{}
		for i, name := range records[0] {
			row[name] = record[i]
		}
		rows = append(rows, row)
	}
	return rows
}

// sums adds up a column by the values of another.
func sums(t *testing.T, rows []map[string]string, column, by string) map[string]float64 {
	sums := map[string]float64{}
	for _, row := range rows {
		v, err := strconv.ParseFloat(row[column], 64)
		require.NoError(t, err)
		sums[row[by]] += v
	}
	return sums
}

// newCosts stores three days in which one team hangs, and the other waits much longer for a failed GPU.
func newCosts(t *testing.T) *store {
	s := newStore(t)
	const ann, bob = "team=a user=ann workload=train model=H100 ", "team=b user=bob workload=hang model=A100 "
	s.book(0, 72, 8, ann+"state=busy")
	id := s.fail(10, 20, "node=n1 gpu=3 uuid=u1 model=H100 reason=xid")
	s.during(10, 20, 3600, failure.MetricDowntime, id)
	s.book(10, 20, 7, ann+"state=blocked failed_node=n1"+id)
	s.book(10, 20, 1, ann+"state=unhealthy node=n1 gpu=3 uuid=u1"+id)
	s.during(10, 11, 1, failure.MetricFailedParts, "node=n1 gpu=3 uuid=u1 model=H100 reason=xid"+id)
	s.book(0, 2, 1, "team=a user=al workload=shell model=A100 state=idle")
	s.book(0, 4, 4, bob+"state=stalled")
	s.book(0, 5, 1, "model=A100 state=busy")
	s.book(0, 72, 1, "model=A100 state=free")
	return s
}

const prices = "price=H100=3&price=A100=1"

func TestCosts(t *testing.T) {
	s := newCosts(t)
	now := monday.AddDate(0, 0, 7)
	report := s.report(prices, now)
	for id, want := range map[string]float64{
		"totalCost":        2063, // The sum of the next three.
		"teamCost":         1746, // 576 hours at 3, and the waste.
		"unattributedCost": 5,
		"operatorCost":     312, // The failure, and 72 free hours at 1.
		"wasteCost":        18,  // 2 idle and 16 stalled hours at 1.
		"failureCost":      240, // The lost hours at 3.
		"lost":             80,
		"stalled":          16,
		"blocked":          70,
	} {
		require.Equal(t, want, report.figure(id), id)
	}
	require.Equal(t, "b", report.Findings[0].Answer, "blocked time is no waste")
	require.Equal(t, "240.00 EUR", report.Findings[1].Answer)
	require.Equal(t, []table.Record{{
		"from": "2026-03-30T10:00:00Z", "to": "2026-03-30T20:00:00Z", "cluster": "", "node": "n1", "gpu": "3",
		"status": "", "reasons": "xid", "sources": "", "namespace": "",
		"downtime": 10.0, "team": "a", "workload": "train", "jobs": "train",
		"failureCost": 240.0, "lost": 80.0, "unhealthy": 10.0, "missing": 0.0, "blocked": 70.0, "unavailable": 0.0,
		"id": "20260330-100000-316b6f61", "incident": "20260330-100000-316b6f61", "part": "",
	}}, report.records("failures"))

	for _, table := range []string{"teams", "users", "workloads"} {
		costs := sums(t, s.export(prices+"&table="+table), "cost", "team")
		delete(costs, "")
		// Team a has 576 busy hours at 3 and 2 idle ones at 1. The operator pays for the failure.
		require.Equal(t, map[string]float64{"a": 1730, "b": 16}, costs, table)
	}
	// The default order is by waste.
	require.Equal(t, "hang", s.export(prices + "&table=workloads")[0]["workload"])
	require.Equal(t, "train", s.export(prices + "&table=workloads&sort=cost")[0]["workload"])

	team := s.report(prices+"&team=a", now)
	require.Equal(t, 1730.0, team.figure("teamCost"))
	require.Equal(t, 240.0, team.figure("operatorCost"))
	require.Len(t, team.records("workloads"), 2)
}

func TestFailureAloneNamesNoTeam(t *testing.T) {
	s := newStore(t)
	// Seven GPUs look idle for ten minutes before they count as blocked. That is under a quarter of the 14 blocked
	// GPU-hours, so Report.mostWaste names no team, and the finding on failures comes first.
	s.book(0, 1, 7.0/6, "team=a workload=train state=idle")
	s.book(0, 2, 7, "team=a workload=train state=blocked failed_node=n1"+s.fail(0, 2, "node=n1"))
	require.Equal(t, "failures", s.report("", monday.AddDate(0, 0, 7)).Findings[0].ID)
}

func TestFailuresOfEquallyNamedNodes(t *testing.T) {
	s := newStore(t)
	for cluster, blockedGPUs := range map[string]float64{"east": 7, "west": 3} {
		id := s.fail(3, 4, "node=n1 reason=xid cluster="+cluster)
		s.book(3, 4, blockedGPUs, "workload=w state=blocked failed_node=n1 cluster="+cluster+id)
	}
	require.Equal(t, map[string]float64{"east": 7, "west": 3}, sums(t, s.export("table=failures"), "blocked", "cluster"))
}

func TestMissingPrice(t *testing.T) {
	s := newCosts(t)
	require.Contains(t, s.get("/?format=text", http.StatusOK), "no price is set")
	require.Contains(t, s.get("/?format=text&price=A100=1", http.StatusOK), `"H100" has no price`)
	costs := map[string]string{}
	for _, row := range s.export("table=teams&price=A100=1") {
		costs[row["team"]] = row["cost"]
	}
	require.Equal(t, map[string]string{"a": "", "b": "16", "": "5"}, costs)
	require.Contains(t, s.get("/?table=focus&price=A100=1", http.StatusBadRequest), "needs a price")
	require.Contains(t, s.get("/?table=focus&price=1&currency=credits", http.StatusBadRequest), "currency code")
}

// FOCUS is the FinOps Open Cost and Usage Specification, a standard format for billing data.
func TestFOCUS(t *testing.T) {
	rows := newCosts(t).export(prices + "&table=focus&timezone=Europe/Berlin&start=2026-03-30T00:00:00Z")
	// 317 is the operator's 312 and the unattributed 5; see TestCosts.
	require.Equal(t, map[string]float64{"a": 1730, "b": 16, "": 317}, sums(t, rows, "BilledCost", "SubAccountId"))
	for _, name := range strings.Fields(`BilledCost BillingAccountId BillingAccountName BillingCurrency BillingPeriodEnd
		BillingPeriodStart ChargeCategory ChargeDescription ChargePeriodEnd ChargePeriodStart ContractedCost EffectiveCost
		InvoiceIssuerName ListCost PricingQuantity PricingUnit ProviderName PublisherName ServiceCategory ServiceName
		SkuId SkuMeter SkuPriceDetails SkuPriceId`) {
		require.NotEmpty(t, rows[0][name], name)
	}
	require.Contains(t, rows[0], "ChargeClass")
	require.NotContains(t, newCosts(t).get("/?table=focus&"+prices, http.StatusOK), `,"",`, "absent values are null")
	// Charge periods are days and billing periods are months, in Berlin, where midnight is 22:00 UTC after March 29.
	var periods []string
	for _, row := range rows {
		periods = append(periods, row["ChargePeriodStart"]+" "+row["ChargePeriodEnd"]+" "+row["BillingPeriodStart"]+" "+
			row["BillingPeriodEnd"])
	}
	require.Equal(t, []string{
		"2026-03-30T00:00:00Z 2026-03-30T22:00:00Z 2026-02-28T23:00:00Z 2026-03-31T22:00:00Z",
		"2026-03-30T22:00:00Z 2026-03-31T22:00:00Z 2026-02-28T23:00:00Z 2026-03-31T22:00:00Z",
		"2026-03-31T22:00:00Z 2026-04-01T22:00:00Z 2026-03-31T22:00:00Z 2026-04-30T22:00:00Z",
		"2026-04-01T22:00:00Z 2026-04-02T22:00:00Z 2026-03-31T22:00:00Z 2026-04-30T22:00:00Z",
	}, slices.Compact(periods))
}

func TestAbbreviatedModels(t *testing.T) {
	s := newStore(t)
	s.book(0, 2, 1, "team=a model=NVIDIA-L40S state=busy")
	// An abbreviation matches whole words in any case. L4 does not match L40S, so the default price of 2 applies.
	for prices, want := range map[string]float64{"price=L4=0.5&price=2": 4, "price=l40s=4": 8} {
		require.Equal(t, want, s.report(prices, monday.AddDate(0, 0, 7)).figure("teamCost"), prices)
	}
	require.Contains(t, s.get("/?price=L4=0.5&price=2", http.StatusOK), "of L4 matches no GPU")
}

func TestMisspelledNames(t *testing.T) {
	s := newStore(t)
	for _, team := range strings.Fields("a b c d e robotics vision") {
		s.book(0, 2, 1, "cluster=east state=busy team="+team)
	}
	for params, want := range map[string]string{"team=Robotics": "robotics", "team=vison": "vision", "cluster=e": "east"} {
		require.Contains(t, s.get("/?"+params, http.StatusBadRequest), `similar are [\"`+want)
	}
	// The team has no time in the last day, but its name is known from earlier ones.
	s.get("/?team=robotics&range=1d", http.StatusOK)
}

func TestForecastOfEachModel(t *testing.T) {
	const days = 30
	s := newStore(t)
	s.during(0, 24*days, 3600, ledger.RecordedSeconds, "")
	s.book(0, 24*days, 1000, "model=A100 state=free")
	for day := range days {
		s.book(24*day, 24*day+24, float64(day), "model=H100 state=busy")
		s.book(24*day, 24*day+24, 40-float64(day), "model=H100 state=free")
	}
	runsOut := map[string]string{}
	for _, f := range s.report("", monday.AddDate(0, 0, days)).Forecasts {
		runsOut[f.Model] = f.Trend.RunsOut
	}
	// The demand for H100s equals the number of the day, so it exceeds the 40 in the middle of the week from day 38.
	require.Equal(t, map[string]string{"": "2026-05-07", "A100": "", "H100": "2026-05-07"}, runsOut)
}

func TestExportsAreComplete(t *testing.T) {
	// 74 stands for any number above textRows that is read in full. Above maxUnranked, the text format ranks the
	// workloads first, and reads only the top ones.
	for _, n := range []int{74, maxUnranked + 1} {
		s := newStore(t)
		for i := range n {
			s.during(0, 1, 3600*float64(i+1), ledger.WorkloadSeconds, fmt.Sprintf("state=idle workload=job%d", i+1))
		}
		require.Len(t, s.export("table=workloads"), n)
		require.Contains(t, s.get("/?format=html", http.StatusOK), ">job1<")
		text := s.get("/?format=text&all=true", http.StatusOK)
		require.Contains(t, text, fmt.Sprintf("first 20 of %d rows", n))
		require.Contains(t, text, fmt.Sprintf("job%d ", n-19))
		require.NotContains(t, text, fmt.Sprintf("job%d ", n-20))
	}
}

func TestCaveatSaysWhetherWaitingHelps(t *testing.T) {
	s := newStore(t)
	s.book(23, 24, 1, "state=busy node=n1 uuid=u1 team=a")
	now := monday.AddDate(0, 0, 1)
	// The store has no LedgerRecordedSeconds, so all hours count as missing. The caveat blames pending work only if
	// that exceeds maxLag, 10 minutes.
	for pending, want := range map[time.Duration]string{
		2 * time.Minute: "no GPU samples of that time", 10 * time.Hour: "yet to compute up to 10.0 of them",
	} {
		h := s.handler(billing.Settings{}, now)
		h.source.EvaluationGaps = lastOf(now, pending)
		report := fetchData[Report](t, h, "/")
		require.Contains(t, strings.Join(report.Caveats(), " "), want)
	}
}
