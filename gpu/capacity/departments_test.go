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

	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/org"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/tenant"
)

// company is a server in Berlin whose organization file can be edited. Its days begin at the hours -2, 22 and 46 from
// monday: March 30, March 31 and April 1.
type company struct {
	*store
	server      *Handler
	restriction []*labels.Matcher
}

func newCompany(t *testing.T, perHour float64, file string) *company {
	s := newStore(t)
	settings := billing.Settings{Timezone: "Europe/Berlin", Currency: "EUR", Prices: billing.Prices{{PerHour: perHour}}}
	c := &company{store: s, server: s.handler(settings, monday.AddDate(0, 3, 0))}
	c.server.source.Reload = func() error { return nil }
	c.server.source.Query = s.restrictedQuery
	c.organize(file)
	return c
}

// organize replaces the organization file, or removes it.
func (c *company) organize(file string) {
	var chart *org.Chart
	if file != "" {
		berlin, err := time.LoadLocation("Europe/Berlin")
		require.NoError(c.t, err)
		chart, err = org.Parse([]byte(file), berlin)
		require.NoError(c.t, err)
	}
	c.server.source.Settings().Organization = chart
}

// use books one GPU, and adds it to the control total.
func (c *company) use(from, to int, team, state string) {
	series := fmt.Sprintf("team=%s namespace=%[1]s user=%[1]s-user workload=w state=%s from=%d", team, state, from)
	c.book(from, to, 1, series)
	c.during(from, to, 3600, ledger.TotalSeconds, series)
}

func (c *company) post(path string, code int) string {
	ctx := tenant.Restrict(tenant.NewContext(c.t.Context(), "acme"), c.restriction)
	w := httptest.NewRecorder()
	c.server.ServeHTTP(w, httptest.NewRequestWithContext(ctx, http.MethodPost, path, nil))
	require.Equal(c.t, code, w.Code, w.Body)
	return w.Body.String()
}

// rows returns some columns of a table in CSV, in sorted rows.
func (c *company) rows(params, columns string) (rows []string) {
	records, err := csv.NewReader(strings.NewReader(c.post("/?format=csv&"+params, http.StatusOK))).ReadAll()
	require.NoError(c.t, err)
	for _, record := range records[1:] {
		var cells []string
		for id := range strings.FieldsSeq(columns) {
			require.Contains(c.t, records[0], id)
			cells = append(cells, record[slices.Index(records[0], id)])
		}
		rows = append(rows, strings.Join(cells, "|"))
	}
	slices.Sort(rows)
	return rows
}

const (
	ofMarch, ofApril = "range=2026-03&table=", "range=2026-04&table="

	withMove = `
teams:
  - {from: 2026-01-01, team: ants, department: research, cost_center: 0047}
  - {from: 2026-03-31, team: ants, department: products}
  - {from: 2026-01-01, team: bees, department: research, cost_center: hive, budget: 9, per: month}
  - {from: 2026-01-01, team: beas, department: research}
  - {from: 2026-01-01, team: cats, tenant: other, department: secret}
departments:
  - {from: 2026-01-01, department: reserch, budget: 1, per: year}`
	rewritten = `
teams:
  - {from: 2020-01-01, team: ants, department: sales}
  - {from: 2020-01-01, team: cats, department: x}`
)

func newCompanyWithMove(t *testing.T) *company {
	c := newCompany(t, 2, withMove)
	c.use(19, 27, "ants", "busy") // Three hours before the move, and five after it.
	c.use(0, 1, "ants", "blocked")
	c.use(0, 10, "bees", "idle")
	c.use(0, 1, "cats", "busy")
	return c
}

func TestDepartments(t *testing.T) {
	c := newCompanyWithMove(t)
	check := func(t *testing.T) {
		require.Equal(t, []string{"products|10|5|0", "research|26|3|10", "|2|1|0"},
			c.rows(ofMarch+"departments", "department cost busy idle"))
		require.Equal(t, []string{"products|0047|ants|10", "research|0047|ants|6", "research|hive|bees|20", "||cats|2"},
			c.rows(ofMarch+"chargeback", "department cost_center team cost"))
		for _, table := range []string{"teams", "months"} {
			require.Equal(t, []string{"ants|16|research, products|0047", "bees|20|research|hive", "cats|2||"},
				c.rows(ofMarch+table, "team cost department cost_center"), table)
		}
		require.Equal(t,
			[]string{"ants|10|products|0047", "ants|2||", "ants|6|research|0047", "bees|20|research|hive", "cats|2||"},
			c.rows(ofMarch+"focus", "x_Team BilledCost x_Department x_CostCenter"), "the operator pays for blocked time")
		require.Equal(t, []string{"products|4", "research|2"},
			c.rows("start=2026-03-30T21:00:00Z&end=2026-03-31T00:00:00Z&table=departments", "department cost"))
		require.Contains(t, c.post("/?range=2026-03", http.StatusOK), "when the month was closed: cats.")
	}
	t.Run("open", check)
	report := c.post("/?range=2026-03&format=text&width=300", http.StatusOK)
	require.Contains(t, report, "no GPU time in this time range: beas.")
	require.Contains(t, report, "puts no team in them: reserch.")
	require.NotContains(t, report, "secret")

	require.Contains(t, c.post(ClosePath+"?month=2026-03", http.StatusOK), ": cats.")
	c.organize(rewritten)
	t.Run("closed, with a file that was edited backward", check)
	c.organize("")
	t.Run("closed, without a file", check)

	c.organize(rewritten)
	c.post(ReopenPath+"?month=2026-03", http.StatusOK)
	require.Equal(t, []string{"sales|16", "x|2", "|20"}, c.rows(ofMarch+"departments", "department cost"))
}

func TestBillsOfOneDepartment(t *testing.T) {
	c := newCompanyWithMove(t)
	c.book(0, 1, 1, "state=busy")
	c.during(0, 1, 3600, ledger.TotalSeconds, "state=busy")
	c.during(0, 1, 3.6e6, ledger.TeamJoules, "team=ants")
	check := func(t *testing.T) {
		for department, want := range map[string][]string{
			"research": {"ants|6", "bees|20"}, "products": {"ants|10"}, "none": {"cats|2"},
		} {
			of := "department=" + department + "&" + ofMarch
			for _, table := range []string{"chargeback", "teams", "months"} {
				require.Equal(t, want, c.rows(of+table, "team cost"), of+table)
			}
			require.Equal(t, want, c.rows(of+"focus", "x_Team BilledCost"), of)
		}
		require.Equal(t, []string{"research|26"}, c.rows(ofMarch+"departments&department=research", "department cost"))
		require.Equal(t, []string{"|2"}, c.rows(ofMarch+"departments&department=none", "department cost"))
		rows := map[string]string{"products": "ants|5|0|0|products", "research": "ants|3|1|1|research"}
		for department, want := range rows {
			require.Equal(t, []string{want},
				c.rows(ofMarch+"teams&team=ants&department="+department, "team busy blocked energy department"))
		}

		page := fetchData[Report](t, c.server, "/?"+ofMarch+"chargeback&department=research&limit=1&offset=1")
		require.Equal(t, []string{"ants | 6"}, page.lines("chargeback", "team cost"))
		require.Equal(t, 2, page.Tables[0].TotalRows)
		require.Empty(t, page.Summary)
		require.Empty(t, page.Findings)
		require.Empty(t, page.Forecasts)
	}
	t.Run("open", check)
	t.Run("budgets of the teams without a department", func(t *testing.T) {
		require.Equal(t, []string{"|cats"}, c.rows(ofMarch+"budgets&department=none", "department team"))
	})
	t.Run("refusals", func(t *testing.T) {
		for params, want := range map[string]string{
			"department=research&table=failures": "does not apply to the table failures",
			"department=secret&table=chargeback": "has no department",
		} {
			require.Contains(t, c.post("/?range=2026-03&"+params, http.StatusBadRequest), want)
		}
	})
	t.Run("a restricted credential cannot tell which departments exist", func(t *testing.T) {
		bees := company{store: c.store, server: c.server, restriction: []*labels.Matcher{ofTeam("bees")}}
		require.Equal(t, []string{"bees|20"}, bees.rows(ofMarch+"chargeback&department=research", "team cost"))
		for _, department := range []string{"products", "unknown"} {
			require.Empty(t, bees.rows(ofMarch+"chargeback&department="+department, "team cost"))
		}
	})

	c.post(ClosePath+"?month=2026-03&force=true", http.StatusOK)
	c.organize(rewritten)
	t.Run("closed, with a file that was edited backward", check)
	t.Run("corrections", func(t *testing.T) {
		c.use(21, 24, "ants", "idle")
		c.use(2, 3, "cats", "idle")
		c.use(3, 4, "cats", "blocked")
		for department, want := range map[string]string{"research": "ants|2", "products": "ants|4", "none": "cats|2"} {
			of := "department=" + department + "&" + ofApril
			require.Equal(t, []string{want}, c.rows(of+"corrections", "team cost"), of)
			require.Equal(t, []string{want}, c.rows(of+"teams", "team corrected"), of)
		}
	})
}

// Each half of the bill of 0.67 would by itself be rounded to 0.33.
func TestDepartmentKeepsItsOddCent(t *testing.T) {
	c := newCompany(t, 0.334, withMove)
	c.use(0, 1, "ants", "busy")
	c.use(30, 31, "ants", "busy")
	require.Equal(t, []string{"products|0.34", "research|0.33"}, c.rows(ofMarch+"chargeback", "department cost"))
	for department, want := range map[string]string{"products": "0.34", "research": "0.33"} {
		for table, column := range map[string]string{
			"departments": "cost", "chargeback": "cost", "teams": "cost", "months": "cost", "focus": "BilledCost",
		} {
			require.Equal(t, []string{want}, c.rows(ofMarch+table+"&department="+department, column), table)
		}
	}
}

func TestBillingCorrectionsKeepTheirDepartments(t *testing.T) {
	c := newCompanyWithMove(t)
	c.use(50, 54, "ants", "busy")
	c.post(ClosePath+"?month=2026-03", http.StatusOK)
	c.organize(rewritten)
	c.use(21, 24, "ants", "idle")
	c.use(2, 3, "beas", "busy") // The statement has no line for this team.

	check := func(t *testing.T) {
		require.Equal(t, []string{"products|4|4|0", "research|4|4|0", "sales|8|0|4"},
			c.rows(ofApril+"departments", "department cost corrected busy"))
		require.Equal(t, []string{"2026-03-30|ants|research", "2026-03-30|beas|research", "2026-03-31|ants|products"},
			c.rows(ofApril+"corrections", "day team department"))
		require.Equal(t, []string{"products|10", "research|26", "|2"}, c.rows(ofMarch+"departments", "department cost"))
	}
	t.Run("pending", check)
	// A report on April then no longer loads the statement of March.
	c.post(ClosePath+"?month=2026-04", http.StatusOK)
	c.post(ClosePath+"?month=2026-05", http.StatusOK)
	c.organize("")
	t.Run("closed", check)
}

func TestMonthClosedWithoutAnOrganizationFollowsTheFile(t *testing.T) {
	c := newCompanyWithMove(t)
	c.organize("")
	c.post(ClosePath+"?month=2026-03", http.StatusOK)
	for _, params := range []string{"range=2026-03", ofMarch + "focus"} {
		require.NotRegexp(t, "(?i)department|organization", c.post("/?"+params, http.StatusOK))
	}
	require.Contains(t, c.post("/?"+ofMarch+"departments", http.StatusBadRequest), "--capacity.organization-file")

	c.organize(withMove)
	require.Equal(t, []string{"products|10", "research|26", "|2"}, c.rows(ofMarch+"departments", "department cost"))
}

func TestDepartmentsAddUpToTheCent(t *testing.T) {
	c := newCompany(t, 0.334, withMove)
	c.use(0, 1, "ants", "busy")
	c.use(1, 2, "ants", "idle")
	c.use(30, 31, "ants", "busy")
	c.use(31, 32, "ants", "idle")
	c.use(0, 1, "bees", "busy")
	c.use(0, 1, "beas", "busy")
	require.Equal(t, []string{"ants|1.34", "beas|0.33", "bees|0.33"}, c.rows(ofMarch+"teams", "team cost"))
	// By itself, the 1.336 of research would become 1.34. Row by row, FOCUS would give it both odd cents of ants.
	require.Equal(t, []string{"products|0.67", "research|1.33"}, c.rows(ofMarch+"departments", "department cost"))
	require.Equal(t,
		[]string{"products|0.33", "products|0.34", "research|0.33", "research|0.33", "research|0.33", "research|0.34"},
		c.rows(ofMarch+"focus", "x_Department BilledCost"))
}

func TestTotalsAddUpMonthlyBills(t *testing.T) {
	c := newCompany(t, 0.334, withMove)
	for _, hour := range []int{50, 800} { // In April and May.
		c.use(hour, hour+1, "bees", "busy")
		c.use(hour, hour+1, "beas", "busy")
		c.book(hour, hour+1, 1, "state=busy")
	}
	for _, params := range []string{"range=2026-Q2", "range=this-year", "start=2026-04-01&end=2026-06-01"} {
		require.Equal(t, []string{"beas|0.66", "bees|0.66", "|0.66"}, c.rows(params+"&table=teams", "team cost"))
		require.Equal(t, []string{"research|1.32"}, c.rows(params+"&table=departments", "department cost"))
		require.Equal(t, []string{"beas|0.66", "bees|0.66"}, c.rows(params+"&table=chargeback", "team cost"))
		require.Regexp(t, `Charged to teams +1.32 EUR\nUsed without a team +0.66 EUR`,
			c.post("/?format=text&"+params, http.StatusOK))
	}
	require.Regexp(t, `Charged to teams +0.66 EUR`, c.post("/?format=text&range=2026-04", http.StatusOK))
	require.Contains(t, c.post("/?"+ofApril+"teams", http.StatusOK), `["bees",0.334,`, "one bill is not rounded in JSON")
	require.Contains(t, c.post(ClosePath+"?month=2026-04&force=true", http.StatusOK), "Teams are charged 0.66 EUR")
}

// In floating point, these sums are a little more or less than half a cent, depending on the order of their terms.
func TestHalfACentIsRoundedUp(t *testing.T) {
	for hours := 1; hours < 30; hours += 4 {
		c := newCompany(t, 1.005, withMove)
		c.use(15, 15+hours, "ants", "busy")
		want := float64((1005*hours+5)/10) / 100
		for table, column := range map[string]string{
			"teams": "cost", "months": "cost", "departments": "cost", "focus": "BilledCost", "workloads": "cost",
		} {
			sum := 0.0
			for _, cell := range c.rows(ofMarch+table, column) {
				cost, err := strconv.ParseFloat(cell, 64)
				require.NoError(t, err)
				sum += cost
			}
			require.InDelta(t, want, sum, 1e-9, "%d hours in %s", hours, table)
		}
		require.Contains(t, c.post("/?format=text&"+ofMarch+"teams", http.StatusOK), fmt.Sprintf(" %.2f ", want))
	}
}

func TestRestrictedCredentialLearnsNothingOfOtherTeams(t *testing.T) {
	for label, value := range map[string]string{"team": "bees", "namespace": "bees", "user": "bees-user"} {
		t.Run(label, func(t *testing.T) {
			c := newCompanyWithMove(t)
			c.use(20, 24, "bees", "busy") // Across the other team's move.
			c.restriction = []*labels.Matcher{labels.MustNewMatcher(labels.MatchEqual, label, value)}
			require.Equal(t, []string{"research|28"}, c.rows(ofMarch+"departments", "department cost"))

			everything := func() string {
				return c.post("/?range=2026-03", http.StatusOK) + c.post("/?"+ofMarch+"focus&timezone=UTC", http.StatusOK)
			}
			amongOthers := everything()
			c.organize(`teams:
  - {from: 2026-01-01, team: bees, department: research, cost_center: hive, budget: 9, per: month}`)
			require.Equal(t, everything(), amongOthers)

			c.organize(withMove)
			c.post(ClosePath+"?month=2026-03", http.StatusOK)
			require.NotRegexp(t, `\b(ants|beas|cats|products|reserch|0047)\b`, everything())
		})
	}
}

func TestSumsLeaveOutWhatAMatcherHides(t *testing.T) {
	c := newCompanyWithMove(t)
	c.restriction = []*labels.Matcher{labels.MustNewMatcher(labels.MatchRegexp, "user", "(ants|cats)-user")}
	check := func(t *testing.T) {
		require.Equal(t, []string{"products|10", "research|6", "|2"}, c.rows(ofMarch+"departments", "department cost"))
		for _, params := range []string{"range=2026-03", ofMarch + "focus"} {
			require.NotRegexp(t, `\b(bees|hive)\b[^-]`, c.post("/?"+params, http.StatusOK))
		}
	}
	t.Run("open", check)
	admin := company{store: c.store, server: c.server}
	admin.post(ClosePath+"?month=2026-03", http.StatusOK)
	t.Run("closed", check)
}

func TestBooleanParametersAreChecked(t *testing.T) {
	c := newCompanyWithMove(t)
	for _, path := range []string{"/?all=yes", "/?promql=yes", ClosePath + "?month=2026-03&force=yes"} {
		require.Contains(t, c.post(path, http.StatusBadRequest), "must be true or false", path)
	}
}

func TestOpenMonthHasOneBillInEveryTimeZone(t *testing.T) {
	c := newCompanyWithMove(t)
	c.use(40, 60, "ants", "idle") // Across the end of March.
	for _, table := range []string{"teams", "months", "departments", "focus"} {
		for _, period := range []string{"2026-03", "2026-Q2", "last-quarter", "this-year"} {
			bill := "/?format=csv&range=" + period + "&table=" + table
			for _, zone := range []string{"Pacific/Auckland", "Asia/Kathmandu", "America/Los_Angeles"} {
				require.Equal(t, c.post(bill, http.StatusOK), c.post(bill+"&timezone="+zone, http.StatusOK), bill, zone)
			}
		}
	}
	require.Equal(t, []string{"2026-03|ants|28", "2026-04|ants|28"},
		c.rows("start=2026-03-20&end=2026-04-10&timezone=Pacific/Auckland&team=ants&table=months", "month team cost"))
	require.Contains(t, c.post("/?range=2026-03&timezone=UTC", http.StatusOK), "does not begin at midnight in UTC")
}

func TestTeamOfTheFileWithoutTimeIsNoTypo(t *testing.T) {
	c := newCompanyWithMove(t)
	require.Empty(t, c.rows(ofMarch+"teams&team=beas", "team"))
	c.restriction = []*labels.Matcher{ofTeam("bees")}
	c.post("/?"+ofMarch+"teams&team=beas", http.StatusBadRequest) // This credential may not learn that it exists.
}
