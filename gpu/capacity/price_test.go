package capacity

import (
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/ledger"
)

func TestPriceFile(t *testing.T) {
	prices, err := billing.ParsePriceFile([]byte(`
- {from: 2026-01-01, price: 1}
- {from: 2026-04-01, model: H100, price: 3}
- {from: 2026-01-01, model: H100, price: 2}
- {from: 2026-03-31, cluster: west, price: 10}
- {from: 2026-01-01, tenant: lab, price: 0.5}
`), time.UTC)
	require.NoError(t, err)
	s := newStore(t) // From March 30 to April 1.
	// Each team uses one GPU for all 72 hours. Prices are per GPU-hour, and the sums below have one for each day.
	s.book(0, 72, 1, "team=a user=u workload=w state=busy cluster=east model=H100")
	s.book(0, 72, 1, "team=b user=u workload=w state=busy cluster=west model=H100")
	s.book(0, 72, 1, "team=c user=u workload=w state=busy cluster=east model=H100-NVL")
	// The most specific price wins: by tenant, then cluster, then model. H100 is a word of H100-NVL.
	for name, want := range map[string]map[string]float64{
		"acme": {"a": 24 * (2 + 2 + 3), "b": 24 * (2 + 10 + 10), "c": 24 * (2 + 2 + 3)},
		"lab":  {"a": 36, "b": 36, "c": 36},
	} {
		// The report has another time zone than the prices, which must still change at midnight UTC.
		own := prices.OfTenant(name)
		for i := range own {
			own[i].Tenant = "" // fetchData asks for acme.
		}
		h := s.handler(billing.Settings{Prices: own}, monday.AddDate(0, 0, 7))
		report := fetchData[Report](t, h, "/?timezone=Asia/Tokyo")
		for _, id := range []string{"teams", "months", "users", "workloads"} {
			costs := map[string]float64{}
			for _, row := range report.records(id) {
				costs[row.Text("team")] += row.Number("cost")
			}
			require.Equal(t, want, costs, "%s of %s", id, name)
		}
		// This is the query of the column "cost" in the table of teams.
		require.Equal(t, want, s.vector(report.Tables[0].Columns[1].Query, report.End, "team"))
	}
}

func TestModelHasOneRuleInFilesAndFlags(t *testing.T) {
	s := newStore(t)
	models := map[string]string{"a": "NVIDIA-H100-80GB-HBM3", "b": "NVIDIA-H100-PCIe", "c": "NVIDIA-GH100"}
	for team, model := range models {
		s.book(0, 1, 1, "state=busy team="+team+" model="+model)
	}
	inFile, err := billing.ParsePriceFile([]byte(`
- {from: 2026-01-01, price: 1}
- {from: 2026-02-01, model: H100, price: 2.5}
- {from: 2026-01-01, model: h100 pcie, price: 2}`), time.UTC)
	require.NoError(t, err)
	inFlags, err := billing.ParsePrices([]string{"1", "H100=2.5", "h100 pcie=2"})
	require.NoError(t, err)
	for _, prices := range []billing.Prices{inFile, inFlags} {
		report := fetchData[Report](t, s.handler(billing.Settings{Prices: prices}, afterHours(2)), "/?table=teams")
		require.Equal(t, []string{"a | 2.5", "b | 2", "c | 1"}, report.lines("teams", "team cost"))
	}
}

func TestPricesThatTieAreNamed(t *testing.T) {
	c := newCompany(t, 1, "")
	c.book(0, 1, 1, "team=a state=busy model=NVIDIA-H100-PCIe")
	c.during(0, 1, 3600, ledger.TotalSeconds, "")
	setPrices := func(texts ...string) {
		prices, err := billing.ParsePrices(texts)
		require.NoError(t, err)
		c.server.source.Settings().Prices = prices
		c.server = c.handler(*c.server.source.Settings(), monday.AddDate(0, 3, 0))
		c.server.source.Reload = func() error { return nil }
	}
	const tie = `prices of \"H100\" and \"PCIe\" both fit`
	setPrices("H100=2", "PCIe=3")
	require.Contains(t, c.post("/?"+ofMarch+"teams", http.StatusOK), tie)
	require.Contains(t, c.post(ClosePath+"?month=2026-03&force=true", http.StatusBadRequest), tie)
	setPrices("H100=2", "PCIe=3", "H100 PCIe=4")
	require.Contains(t, c.post(ClosePath+"?month=2026-03", http.StatusOK), "charged 4.00 EUR")

	_, err := billing.ParsePriceFile([]byte(`
- {from: 2026-01-01, model: H100, price: 2}
- {from: 2026-01-01, model: h100, price: 3}`), time.UTC)
	require.ErrorContains(t, err, "lines 2 and 3 have the same")
}
