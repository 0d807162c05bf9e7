package main

import (
	"encoding/csv"
	"fmt"
	"io"
	"maps"
	"math"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/pkg/tenant"
)

func (s *simulation) client(args ...string) (string, error) {
	var out strings.Builder
	env := cli.Env{Ctx: s.t.Context(), Stdout: &out, Stderr: io.Discard, Now: s.readClock}
	err := run(env, append(args, "--url=http://"+s.server.listener.Addr().String()))
	return out.String(), err
}

// requireBill checks the costs of a month in its FOCUS export, by team and with a "*" for corrections, and that the
// tables of teams and months agree. It asks in another time zone than the server's, which must not matter.
func (s *simulation) requireBill(month string, want map[string]float64) {
	s.t.Helper()
	costs := func(table, team, cost string) map[string]float64 {
		out, err := s.client("capacity", "--range="+month, "--table="+table, "--timezone=America/Los_Angeles")
		require.NoError(s.t, err)
		rows, err := csv.NewReader(strings.NewReader(out)).ReadAll()
		require.NoError(s.t, err)
		sums := map[string]float64{}
		for _, row := range rows[1:] {
			v, err := strconv.ParseFloat(row[slices.Index(rows[0], cost)], 64)
			require.NoError(s.t, err, out)
			name := row[slices.Index(rows[0], team)]
			if name != "" && slices.Contains(row, "Correction") {
				name += "*"
			}
			sums[name] += math.Round(v)
		}
		delete(sums, "")
		return sums
	}
	require.Equal(s.t, want, costs("focus", "SubAccountId", "BilledCost"), month)
	totals := map[string]float64{}
	for name, v := range want {
		totals[strings.TrimSuffix(name, "*")] += v
	}
	teams := costs("teams", "team", "cost")
	// A team whose hours were found after the closing has used them in this month, but owes them in a later one.
	maps.DeleteFunc(teams, func(name string, cost float64) bool {
		_, isBilled := totals[name]
		return cost == 0 && !isBilled
	})
	require.Equal(s.t, totals, teams, month)
	require.Equal(s.t, totals, costs("months", "team", "cost"), month)
}

func TestOrganizationIsReloaded(t *testing.T) {
	t.Parallel()
	const inDepartment = "teams: [{from: 2000-01-01, team: a, department: %s}]"
	start := time.Date(simulationStart.Year(), simulationStart.Month()-2, 1, 0, 0, 0, 0, time.UTC)
	month := start.Format("2006-01")
	path := writeConfig(t, fmt.Sprintf(inDepartment, "first"))
	s := newSimulation(t, 0, append(slices.Clip(gpuModelFlags), "--capacity.organization-file="+path,
		"--capacity.prices-file="+writeConfig(t, "- {from: 2000-01-01, price: 60}"))...)
	const gpu = `DCGM_FI_DEV_GPU_UTIL{UUID="u",gpu="0",Hostname="n",namespace="a",pod="p"}`
	s.importSeries(pastSeries{gpu, start.Add(time.Hour), start.Add(2 * time.Hour)})
	s.settle()
	edit := func(department string) {
		require.NoError(t, os.WriteFile(path, fmt.Appendf(nil, inDepartment, department), 0o600))
	}
	requireDepartment := func(name string) {
		out, err := s.client("capacity", "--range="+month, "--table=departments")
		require.NoError(t, err)
		require.Regexp(t, "(?m)^department,cost,.*\n"+name+",[1-9]", out)
	}
	requireDepartment("first")

	edit("second, secret: 1")
	response := s.post("/-/reload", nil, nil)
	require.Equal(t, http.StatusInternalServerError, response.Code)
	require.Contains(t, response.Body.String(), `line 1: unknown key "secret"`)
	requireDepartment("first")
	_, err := s.client("billing", "close", month, "--force")
	require.ErrorContains(t, err, "--capacity.organization-file is invalid")
	require.NotContains(t, err.Error(), "secret")

	edit("third") // Closing must not wait for the next poll.
	_, err = s.client("billing", "close", month, "--force")
	require.NoError(t, err)
	edit("fourth")
	require.Equal(t, http.StatusOK, s.post("/-/reload", nil, nil).Code)
	requireDepartment("third")
}

// Closing a month stores its bill as a statement, which fixes its prices. Later changes to the month's ledger (the
// recorded GPU time) are billed as corrections in the next open month. All usage is in month 0, and month 3 is the
// current one.
func TestClosedMonths(t *testing.T) {
	t.Parallel()
	type bill = map[string]float64
	start := time.Date(simulationStart.Year(), simulationStart.Month()-3, 1, 0, 0, 0, 0, time.UTC)
	month := func(n int) string { return start.AddDate(0, n, 0).Format("2006-01") }
	// At first, the only price is for another GPU model.
	prices := writeConfig(t, "- {from: 2000-01-01, model: other, price: 1}")
	s := newSimulation(t, 0, append(slices.Clip(gpuModelFlags), "--capacity.prices-file="+prices)...)
	setPrice := func(perMinute int) {
		require.NoError(t, os.WriteFile(prices, fmt.Appendf(nil, "- {from: 2000-01-01, price: %d}", 60*perMinute), 0o666))
		require.Equal(t, http.StatusOK, s.post("/-/reload", nil, nil).Code)
	}
	// use bills a team for 60 minutes: its pod is named for 55, and the GPU stays busy.
	use := func(team string) {
		name := func(pod string) string {
			return fmt.Sprintf(`DCGM_FI_DEV_GPU_UTIL{UUID=%q,gpu="0",Hostname=%[1]q,namespace=%q,pod=%[2]q}`, team, pod)
		}
		from, to := start.Add(60*time.Minute), start.Add(115*time.Minute)
		s.importSeries(pastSeries{name(team), from, to}, pastSeries{name(""), to, to.Add(time.Hour)})
	}
	billing := func(action string, n int, flags ...string) error {
		_, err := s.client(append([]string{"billing", action, month(n)}, flags...)...)
		return err
	}

	use("a")
	require.ErrorContains(t, billing("close", 0), "is being computed")
	s.settle()
	require.ErrorContains(t, billing("close", 0, "--force"), "has no price")
	require.ErrorContains(t, billing("close", 1), "no entries")
	require.ErrorContains(t, billing("close", 3), "wait until")

	require.NoError(t, os.WriteFile(prices, []byte("- {prize: 2}"), 0o666))
	require.ErrorContains(t, billing("close", 0), "prices-file is invalid")

	setPrice(2)
	deletion := s.deleteMatching(`{team="a", state="busy"}`)
	require.ErrorContains(t, billing("close", 0), "time may be missing on 1 day")
	require.NoError(t, billing("close", 0, "--force"))
	s.mustAdmin("undo", url.Values{"id": {deletion}})
	// Month 0 was closed without the deleted time. The undo brings it back, so the next month bills it as a correction:
	// 60 minutes at a price of 2.
	s.requireBill(month(1), bill{"a*": 120})
	require.NoError(t, billing("reopen", 0))
	require.ErrorContains(t, billing("close", 0), "by node: a (1.0)", "the GPU stays busy without an owner")
	require.NoError(t, billing("close", 0, "--force"))
	require.ErrorContains(t, billing("close", 0), "the next to close is "+month(1))
	setPrice(3)
	s.requireBill(month(0), bill{"a": 120})
	s.requireBill(month(1), bill{})

	// Late samples are billed once, in the open month and at the old price.
	recorded := func() string {
		out, err := s.client("query", "--time="+start.Add(day).Format(time.RFC3339),
			"sum_over_time(varve:ledger_recorded_seconds[1d])")
		require.NoError(t, err)
		return out
	}
	before := recorded()
	use("b")
	s.settle()
	require.Equal(t, before, recorded(), "a correction does not extend the history")
	s.requireBill(month(1), bill{"b*": 120})
	require.NoError(t, billing("close", 1))
	requireUnchanged := func() {
		t.Helper()
		s.requireBill(month(0), bill{"a": 120})
		s.requireBill(month(1), bill{"b*": 120})
		s.requireBill(month(2), bill{})
	}
	requireUnchanged()

	// In a longer range too, the hours around a closed month belong to its neighbors in any time zone.
	for _, zone := range []string{"America/New_York", "Asia/Tokyo"} {
		out, err := s.client("capacity", "--start="+month(-1)+"-01", "--table=months", "--timezone="+zone)
		require.NoError(t, err)
		require.Contains(t, out, month(0)+",closed,a,120,")
		require.Contains(t, out, month(1)+",closed,b,120,")
	}
	out, err := s.client("capacity", "--start="+month(0)+"-01", "--currency=CHF")
	require.NoError(t, err)
	require.Contains(t, out, month(0)+" was closed in USD")
	require.Contains(t, out, "was closed: The ledger had no entries for")

	out, err = s.client("capacity", "--start="+start.Add(time.Hour).Format(time.RFC3339), "--table=teams")
	require.NoError(t, err)
	require.Contains(t, out, "\nb,120,", "a range that cuts a corrected day counts the late samples once")

	// A team's own credential sees the same.
	teamBillOf := func(n int) string {
		ctx := tenant.Restrict(t.Context(), selector(`{team="b"}`))
		r := httptest.NewRequestWithContext(tenant.NewContext(ctx, modelTenant), http.MethodGet,
			"/api/v1/capacity?table=teams&format=csv&range="+month(n), nil)
		routes := s.server.routes()
		i := slices.IndexFunc(routes, func(o route) bool { return o.pattern == r.URL.Path })
		w := httptest.NewRecorder()
		routes[i].handler.ServeHTTP(w, r)
		require.NotContains(t, w.Body.String(), "\na,")
		return w.Body.String()
	}
	require.NotContains(t, teamBillOf(0), "\nb,120,")
	require.Contains(t, teamBillOf(1), "\nb,120,")

	// Reopening makes the correction pending again.
	require.ErrorContains(t, billing("reopen", 0), "the last closed month is "+month(1))
	require.NoError(t, billing("reopen", 1))
	requireUnchanged()
	require.NoError(t, billing("close", 1))

	// Neither a team nor some minutes of the ledger are refunded when they are deleted.
	minutes := url.Values{"match[]": {`{__name__=~".+"}`}, "end": {start.Add(90 * time.Minute).Format(time.RFC3339)}}
	for _, params := range []url.Values{minutes, {"match[]": {`{team="a"}`}}} {
		s.mustAdmin("tsdb/delete_series", params)
		requireUnchanged()
		out, err := s.client("capacity", "--range="+month(2), "--width=1000")
		require.NoError(t, err)
		require.Contains(t, out, "no billing corrections for 1 day")
		require.ErrorContains(t, billing("reopen", 1), "without --force")
		s.mustAdmin("undo", url.Values{"id": {fmt.Sprint(s.logged(catalog.KindDeletion)[0].ID)}})
	}

	// Retention changes no bill either, whether it removes all raw samples or all data of team b.
	for _, rule := range []modelRule{{selector(`{__name__=~".+"}`), day, 1000 * day}, {selector(`{team="b"}`), day, day}} {
		s.rules = []modelRule{rule}
		s.restart()
		s.compactFully()
		requireUnchanged()
	}

	// Each statement is stored twice. Only the loss of both objects needs a backup.
	backup := t.TempDir()
	_, err = s.catalogCommand("backup", backup)
	require.NoError(t, err)
	remove := func(name string) {
		require.NoError(t, os.Remove(filepath.Join(s.dir, "bucket/__varve__/statements", modelTenant, name)))
	}
	// Each successful close or reopen above has stored one statement: 1 to 3 close, reopen and close month 0, and 4 to
	// 6 do the same for month 1. So 3 and 6 are in effect.
	remove("000006.json.gz")
	remove("000003.json.gz")
	requireUnchanged()
	remove("000003.copy.json.gz")
	_, err = s.client("capacity", "--range="+month(0))
	require.ErrorContains(t, err, "000003.json.gz is missing")
	_, err = s.catalogCommand("backup", backup, "--keep=1")
	require.ErrorContains(t, err, "000003.json.gz is missing")
	_, err = s.catalogCommand("restore", backup)
	require.NoError(t, err)
	requireUnchanged()
}
