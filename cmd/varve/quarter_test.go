package main

import (
	"encoding/csv"
	"encoding/json"
	"fmt"
	"io"
	"math"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/gpu/capacity"
	"github.com/varvedb/varve/gpu/capacity/report"
	"github.com/varvedb/varve/gpu/capacity/table"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	"github.com/varvedb/varve/pkg/httpapi"
)

// ledgerEntry is some minutes of one GPU, booked at a local time in 2099.
type ledgerEntry struct {
	at, team, state string
	minutes         float64
}

// importLedger imports entries, which must be in order, with their control totals.
func (s *simulation) importLedger(location *time.Location, entries ...ledgerEntry) {
	dir := blocktest.Write(s.t, func(app storage.AppenderV2) {
		for _, e := range entries {
			at, err := time.ParseInLocation("2006-01-02 15:04", "2099-"+e.at, location)
			require.NoError(s.t, err)
			for _, ls := range []labels.Labels{
				labels.FromStrings("__name__", ledger.TeamSeconds, "team", e.team, "state", e.state),
				labels.FromStrings("__name__", ledger.TotalSeconds),
			} {
				_, err := app.Append(0, ls, 0, at.UnixMilli(), 60*e.minutes, nil, nil, storage.AppendV2Options{})
				require.NoError(s.t, err)
			}
		}
	})
	args := append([]string{"import", filepath.Dir(dir), "--tenant=" + modelTenant}, s.flags()...)
	require.NoError(s.t, run(cli.Env{Ctx: s.t.Context(), Stdout: io.Discard, Stderr: io.Discard, Now: s.readClock}, args))
	s.settle()
	require.NoError(s.t, s.server.bucketStore.Sync(s.t.Context(), modelTenant))
}

// cents are amounts of money by the name of who owes them.
type cents map[string]int

// add requires a whole number of cents. It skips the amounts that have no name.
func (c cents) add(t *testing.T, name, amount string) {
	t.Helper()
	v, err := strconv.ParseFloat(amount, 64)
	require.NoError(t, err)
	require.InDelta(t, math.Round(100*v), 100*v, 1e-9, name)
	if name != "" {
		c[name] += int(math.Round(100 * v))
	}
}

// A minute costs 4.25 cents until November 15, and then 5 1/6. Team a moves on November 10. The bills, in cents:
//
//	team  October            November                                  December          quarter
//	a     62 min: 263.5, 264 research: 7 + 11 late min: 76.5, 76       17 min: 87.8, 88  587 (exactly 586.4)
//	                         products: 13 + 20 min: 158.58, 159
//	b     3 min: 12.75, 13   9 + 1 min: 43.4, 43                       5 min: 25.8, 26   82
//	c     6 min: 25.5, 26                                              2 min: 10.3, 10   36
func TestQuarterAgreesToTheCent(t *testing.T) {
	t.Parallel()
	teams := cents{"a": 587, "b": 82, "c": 36}
	departments := cents{"research": 264 + 76 + 82, "products": 159 + 88}
	const total = 7.05 // The exact sum is 7.0425.

	berlin, err := time.LoadLocation("Europe/Berlin")
	require.NoError(t, err)
	const priceFile = `
- {from: 2099-01-01, price: %s}
- {from: 2099-11-01, price: 2.55}
- {from: 2099-11-16, price: 3.10}`
	const organizationFile = `
teams:
  - {from: 2099-01-01, team: a, department: %s, budget: 5, per: quarter}
  - {from: 2099-11-01, team: a, department: research}
  - {from: 2099-11-10, team: a, department: products}
  - {from: 2099-01-01, team: b, department: research, budget: 5, per: quarter}
  - {from: 2099-01-01, team: c, budget: 5, per: quarter}
departments:
  - {from: 2099-01-01, department: research, budget: 9, per: quarter}
  - {from: 2099-01-01, department: products, budget: 9, per: quarter}`
	prices := writeConfig(t, fmt.Sprintf(priceFile, "2.55"))
	organization := writeConfig(t, fmt.Sprintf(organizationFile, "research"))
	s := newStoppedSimulation(t, 0, append(slices.Clip(gpuModelFlags), "--capacity.timezone=Europe/Berlin",
		"--capacity.prices-file="+prices, "--capacity.organization-file="+organization)...)
	hour := time.Date(2099, time.December, 20, 12, 0, 0, 0, berlin)
	s.setTime(hour.Add(-20 * time.Minute))
	s.start()

	s.importLedger(berlin, []ledgerEntry{
		{"09-30 23:30", "a", "busy", 50}, // In the quarter before.
		{"10-01 00:30", "a", "busy", 25},
		{"10-10 12:30", "c", "busy", 6},
		{"10-11 12:30", "a", "blocked", 30}, // The operator pays.
		{"10-25 23:30", "a", "idle", 37},    // The day has 25 hours.
		{"10-31 23:30", "b", "busy", 3},
		{"11-09 23:30", "a", "busy", 7},
		{"11-10 00:30", "a", "stalled", 13},
		{"11-15 23:30", "b", "busy", 9},
		{"11-16 00:30", "b", "busy", 1},
		{"11-20 12:30", "a", "busy", 20},
		{"12-01 00:30", "a", "busy", 17},
		{"12-02 12:30", "b", "idle", 5},
		{"12-03 12:30", "c", "busy", 2},
	}...)
	client := func(args ...string) string {
		out, err := s.client(args...)
		require.NoError(t, err)
		return out
	}
	closed := s.post(capacity.ClosePath, url.Values{"month": {"2099-10"}}, nil)
	require.Contains(t, closed.Body.String(), "Teams are charged 3.03 USD")
	// Neither edit applies to October, or to its late hours.
	require.NoError(t, os.WriteFile(prices, fmt.Appendf(nil, priceFile, "99"), 0o600))
	require.NoError(t, os.WriteFile(organization, fmt.Appendf(nil, organizationFile, "products"), 0o600))
	require.Equal(t, http.StatusOK, s.post("/-/reload", nil, nil).Code)
	s.importLedger(berlin, ledgerEntry{"10-03 12:30", "a", "busy", 11})

	for _, c := range []struct {
		table, name, amount string
		want                cents
	}{
		{"teams", "team", "cost", teams},
		{"months", "team", "cost", teams},
		{"chargeback", "team", "cost", teams},
		{"focus", "SubAccountId", "BilledCost", teams},
		{"budgets", "team", "spent", teams},
		{"departments", "department", "cost", departments},
		{"chargeback", "department", "cost", departments},
		{"focus", "x_Department", "BilledCost", departments},
	} {
		out := client("capacity", "--range=2099-Q4", "--table="+c.table)
		rows, err := csv.NewReader(strings.NewReader(out)).ReadAll()
		require.NoError(t, err)
		got := cents{}
		for _, row := range rows[1:] {
			got.add(t, row[slices.Index(rows[0], c.name)], row[slices.Index(rows[0], c.amount)])
		}
		require.Equal(t, c.want, got, out)
	}

	text := client("capacity", "--range=2099-Q4", "--all", "--width=1000")
	for _, line := range []string{
		`Charged to teams +7\.05 USD`, `a +5\.87 `, `b +0\.82 `, `c +0\.36 `, `research +4\.22 `, `products +2\.47 `,
		`research +- +2099-Q4 .* 9\.00 +4\.22 +4\.78 `, `products +- +2099-Q4 .* 9\.00 +2\.47 +6\.53 `,
		`products +a +2099-Q4 +USD +exceeded +2099-12-01 +5\.00 +5\.87 +-0\.87 `,
	} {
		require.Regexp(t, "(?m)^"+line, text)
	}

	response, err := httpapi.Read[report.Report](s.post("/api/v1/capacity", url.Values{"range": {"2099-Q4"}}, nil).Body)
	require.NoError(t, err)
	report := response.Data
	require.Equal(t, "teamCost", report.Summary[0].ID)
	require.InDelta(t, total, report.Summary[0].Value, 0)
	for id, want := range map[string]cents{"teams": teams, "departments": departments} {
		got := cents{}
		table := report.Tables[slices.IndexFunc(report.Tables, func(t *table.Table) bool { return t.ID == id })]
		for _, row := range table.Rows {
			got.add(t, row[0].(string), fmt.Sprint(row[1]))
		}
		require.Equal(t, want, got, id)
	}

	// The model rests without a GPU. This one has no owner.
	s.sendSeries(gpuSeries("0", s.now.Add(-2*time.Minute), s.now))
	recorded := func(metric, name string) cents {
		var vector []struct {
			Metric map[string]string
			Value  [2]any
		}
		require.NoError(t, json.Unmarshal([]byte(s.result("last_over_time("+metric+"[3h])", s.now)), &vector))
		got := cents{}
		for _, sample := range vector {
			got.add(t, sample.Metric[name], sample.Value[1].(string))
		}
		return got
	}
	// A step starts to record its hour only once the hour before is done, so the clock must not run ahead of that.
	awaitSamples := func(of time.Time) {
		require.Eventually(t, func() bool {
			if s.now.Before(of.Add(55 * time.Minute)) {
				s.setTime(s.now.Add(time.Minute))
			}
			return s.values("count(varve:team_spend)", of) == "3"
		}, 5*time.Minute, 250*time.Millisecond)
	}
	awaitSamples(hour.Add(-time.Hour))
	s.setTime(hour.Add(time.Minute))
	awaitSamples(hour)
	require.Equal(t, teams, recorded("varve:team_spend", "team"))
	require.Equal(t, departments, recorded("varve:department_spend", "department"))
	october := recorded(`varve:team_bill{period="2099-10",statement="1"}`, "team")
	require.Equal(t, cents{"a": 264, "b": 13, "c": 26}, october)
}
