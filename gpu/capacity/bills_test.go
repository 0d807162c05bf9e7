package capacity

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/ledger"
)

func ofTeam(name string) *labels.Matcher {
	return labels.MustNewMatcher(labels.MatchEqual, "team", name)
}

func (c *company) readiness(month string, restriction ...*labels.Matcher) billing.Readiness {
	return *fetchData[billing.Readiness](c.t, c.server, ClosingPath+"?month="+month, restriction...)
}

// recompute changes the ledger by some GPUs after a statement, and records the cause as a ruler does.
func (c *company) recompute(from, to int, gpus float64, owner, cause string, statement int) {
	series := fmt.Sprintf("%s part=%s%d", owner, cause, from)
	c.book(from, to, gpus, series)
	c.during(from, to, 3600*gpus, ledger.TotalSeconds, series)
	c.during(from, to, 3600*gpus, billing.MetricChanges, fmt.Sprintf("%s cause=%s statement=%d", series, cause, statement))
}

func TestReadinessPredictsClosing(t *testing.T) {
	removePrices := func(c *company) { c.server.source.Settings().Prices = nil }
	loseTotal := func(c *company) { c.book(3, 4, 1, "team=secret state=busy") }
	for _, tc := range []struct {
		name, month, status, reason string
		arrange                     func(*company)
	}{
		{"all is well", "2026-03", "ready", "", func(*company) {}},
		{"not over", "2026-06", "blocked", "wait until 2026-07-01T01:00:00+02:00", func(*company) {}},
		{"no entries", "2026-01", "blocked", "has no entries", func(*company) {}},
		{"no price", "2026-03", "blocked", "has no price", removePrices},
		{"incomplete ledger", "2026-03", "needs-force", "ledger is incomplete", loseTotal},
		{"force would not help", "2026-03", "blocked", "has no price", func(c *company) { loseTotal(c); removePrices(c) }},
		{"out of turn", "2026-05", "blocked", "the next to close is 2026-04", func(c *company) {
			c.post(ClosePath+"?month=2026-03", http.StatusOK)
		}},
		{"invalid file", "2026-03", "blocked", "the file is invalid", func(c *company) {
			c.server.source.Reload = func() error { return errors.New("the file is invalid") }
		}},
	} {
		t.Run(tc.name, func(t *testing.T) {
			c := newCompanyWithMove(t)
			tc.arrange(c)
			got := c.readiness(tc.month)
			require.Equal(t, tc.status, got.Status)
			require.Contains(t, got.Reason, tc.reason)
			require.Equal(t, got, c.readiness(tc.month), "asking changes nothing")
			require.Equal(t, billing.Readiness{Tenant: "acme", Status: "open", Next: got.Next},
				c.readiness(tc.month, ofTeam("bees")))

			path := ClosePath + "?month=" + tc.month
			if got.Status != "ready" {
				c.post(path, http.StatusBadRequest)
				path += "&force=true"
			}
			if got.Status == "blocked" {
				require.Contains(t, c.post(path, http.StatusBadRequest), tc.reason)
				return
			}
			var statement struct{ Data struct{ Notes []string } }
			require.NoError(t, json.Unmarshal([]byte(c.post(path, http.StatusOK)), &statement))
			require.Equal(t, statement.Data.Notes, got.Notes)
			require.Contains(t, strings.Join(got.Notes, " "), "was not checked")
			closed := billing.Readiness{Tenant: "acme", Status: "closed", Next: "2026-04"}
			require.Equal(t, closed, c.readiness(tc.month))
			require.Equal(t, closed, c.readiness(tc.month, ofTeam("bees")))
			c.post(ReopenPath+"?force=true&month="+tc.month, http.StatusOK)
			require.Equal(t, got, c.readiness(tc.month))
		})
	}
}

func TestProvisionalMonthIsWaitedFor(t *testing.T) {
	c := newCompanyWithMove(t)
	c.server.source.EvaluationGaps = func(context.Context, string) ([]block.TimeRange, error) {
		return []block.TimeRange{{From: monday.UnixMilli(), To: monday.Add(time.Hour).UnixMilli()}}, nil
	}
	got := c.readiness("2026-03")
	require.Equal(t, "blocked", got.Status)
	require.Contains(t, got.Reason, "is being computed")
}

func TestRestrictedCredentialReloadsNoFile(t *testing.T) {
	c := newCompanyWithMove(t)
	reloads := 0
	c.server.source.Reload = func() error { reloads++; return nil }
	c.readiness("2026-03", ofTeam("bees"))
	require.Zero(t, reloads)
	c.readiness("2026-03")
	require.Equal(t, 1, reloads)
}

func TestReadinessNeedsAMonth(t *testing.T) {
	c := newCompanyWithMove(t)
	for month, want := range map[string]string{
		"": "month must be", "2026-Q1": "month must be", "last-month": "month must be", "2026-07": "in the future",
	} {
		require.Contains(t, c.post(ClosingPath+"?month="+month, http.StatusBadRequest), want, month)
	}
	require.Contains(t, c.post("/?range=last-month&table=teams", http.StatusOK), `"month":"2026-05"`)
	require.NotContains(t, c.post("/?range=2026-Q1&table=teams", http.StatusOK), `"month":`)
}

func TestCorrectionTotalsAreFoundFromEitherMonth(t *testing.T) {
	c := newCompanyWithMove(t)
	c.use(50, 54, "ants", "busy")
	c.post(ClosePath+"?month=2026-03", http.StatusOK)
	c.post(ClosePath+"?month=2026-04", http.StatusOK)
	for _, hours := range [][2]int{{19, 27}, {50, 52}} { // Two days of March, and one of April.
		c.recompute(hours[0], hours[1], -1, "team=ants state=busy", "verdict", 2)
		c.recompute(hours[0], hours[1], 1, "team=ants state=blocked", "verdict", 2)
	}
	c.recompute(2, 3, 1, "team=bees state=busy", "late", 2)
	c.recompute(3, 5, 1, "state=busy", "late", 2)

	totals := func(params string) []string {
		return c.rows(params+"&table=correction-totals", "cause changed month cost carried change")
	}
	check := func(t *testing.T) {
		const late, whole = "late|2026-03|2026-05|2|4|1", "verdict|2026-03, 2026-04|2026-05|-20|20|-10"
		require.Equal(t, []string{late, "verdict|2026-03|2026-05|-16|16|-8"}, totals("range=2026-03"))
		require.Equal(t, totals("range=2026-03"), totals("range=2026-03&timezone=America/New_York"))
		require.Equal(t, []string{"verdict|2026-04|2026-05|-4|4|-2"}, totals("range=2026-04"))
		require.Equal(t, []string{late, whole}, totals("range=2026-05"))
		require.Equal(t, []string{late, whole}, totals("range=this-year"), "a range with both months counts it once")
		require.Empty(t, totals("range=2026-06"))
		require.Empty(t, totals("range=2026-03&price=1"))
		require.Equal(t, []string{"ants|16", "bees|20", "cats|2"}, c.rows(ofMarch+"months", "team cost"))

		restricted := company{store: c.store, server: c.server, restriction: []*labels.Matcher{ofTeam("bees")}}
		require.Equal(t, []string{"late|2"}, restricted.rows(ofMarch+"correction-totals", "cause cost"))

		may := fetchData[Report](t, c.server, "/?range=2026-05")
		require.Equal(t, []string{"verdict", "late"}, may.lines("correction-totals", "cause"))
		require.Equal(t, []string{"10", "-10", "6", "-6"}, may.lines("corrections", "cost")[:4], "refunds rank by size")
		require.Contains(t, may.lines("corrections", "team payer cost"), "- | operator | 4")
	}
	t.Run("pending", check)
	c.post(ClosePath+"?month=2026-05", http.StatusOK)
	t.Run("in a statement", check)
}

func TestReportOnATeamOmitsHiddenFigures(t *testing.T) {
	c := newCompanyWithMove(t)
	for _, format := range []string{"text", "text&all=true", "html"} {
		path := "/?range=2026-03&format=" + format
		require.Contains(t, c.post(path, http.StatusOK), "Used without a team")
		report := c.post(path+"&team=bees", http.StatusOK)
		require.Contains(t, report, "Charged to teams")
		require.NotContains(t, report, "Used without a team")
	}
}

// The UI shows the note below cards, which have no rows. Users know of teams and departments, but of no accounts.
func TestNoteOnBudgetsFitsAnyLayout(t *testing.T) {
	note := fetchData[Report](t, newCompanyWithMove(t).server, "/?"+ofMarch+"budgets").Tables[0].Note
	require.Contains(t, note, "The projection expects")
	require.NotRegexp(t, `(?i)\b(row|account)`, note)
}
