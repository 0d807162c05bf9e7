package capacity

import (
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/org"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/gpu/run"
)

const (
	quotaColumns = "team quota use peak timeAbove above unused unusedRatio meanWait"
	moveColumns  = "from to gpus reason"
	sinceMonday  = "/?start=2026-03-30"
)

// quotaHandler serves the store with an organization file, some hours after monday.
func (s *store) quotaHandler(file string, hours int) *Handler {
	chart, err := org.Parse([]byte(file), time.UTC)
	require.NoError(s.t, err)
	settings := billing.Settings{Organization: chart, Currency: "EUR", Prices: billing.Prices{{PerHour: 2}}}
	h := s.handler(settings, afterHours(hours))
	h.source.Query = s.restrictedQuery
	return h
}

// wait adds a job that has started after waiting for some hours.
func (s *store) wait(team string, hours float64) {
	s.during(0, 1, 3600*hours, run.TeamWaitSeconds, "team="+team)
	s.during(0, 1, 1, run.TeamWaits, "team="+team)
}

// newQuotas stores the 96 hours from March 30 to April 2. The ledger has recorded 80: none of the hours 78 to 91, and
// half of each of the last four.
func newQuotas(t *testing.T) *Handler {
	s := newStore(t)
	s.during(0, 78, 3600, ledger.RecordedSeconds, "")
	s.during(92, 96, 1800, ledger.RecordedSeconds, "")
	hold := func(gpus float64, labels string) {
		s.book(0, 78, gpus, labels)
		s.book(92, 96, gpus/2, labels)
	}
	hold(10, "cluster=east team=bio namespace=lab user=ann state=busy")
	s.book(0, 8, 10, "cluster=west team=bio namespace=annex state=idle")
	hold(4, "cluster=east team=geo namespace=geo state=busy")
	hold(1, "cluster=east team=geo namespace=geo state=blocked")
	hold(3, "cluster=east team=geo namespace=geo state=unhealthy")
	hold(2, "cluster=east team=art namespace=art state=busy")
	hold(7, "cluster=east state=busy")
	s.wait("bio", 0.5)

	s.during(0, 96, 999, allocation.QuotaGPUs, "cluster=east queue=bio")
	s.during(0, 96, 6, allocation.QuotaGPUs, "cluster=east queue=geo")
	s.during(0, 96, 4, allocation.QuotaGPUs, "cluster=west queue=geo")
	s.during(0, 96, 3, allocation.QuotaGPUs, "cluster=east queue=law-cq")
	s.during(0, 96, 50, allocation.QuotaGPUs, "cluster=east queue=shared")
	return s.quotaHandler(`
teams:
  - {from: 2026-01-01, team: bio, quota: 8}
  - {from: 2026-04-01, team: bio, quota: 15}
  - {from: 2026-01-01, team: law, queue: law-cq}
  - {from: 2026-01-01, team: art, queue: shared}
  - {from: 2026-01-01, team: zoo, queue: shared}
`, 96)
}

func TestQuotas(t *testing.T) {
	const (
		// Under a quota of 8, bio holds 20 GPUs for 8 hours and 10 for 40. It then leaves 5 of 15 unused for 32 hours.
		bio = "bio | 15 | 11 | 20 | 48 | 176 | 160 | 0.19 | 0.50"
		geo = "geo | 10 | 5 | 5 | 0 | 0 | 400 | 0.50 | -"
		art = "art | - | 2 | 2 | - | - | - | - | -"
		law = "law | 3 | 0 | 0 | 0 | 0 | 240 | 1 | -"
		zoo = "zoo | - | 0 | 0 | - | - | - | - | -"
	)
	h := newQuotas(t)
	for _, c := range []struct {
		name, restriction, params string
		want                      []string
	}{
		{name: "everything", want: []string{bio, geo, art, law, zoo}},
		{name: "only the table", params: "&table=quotas", want: []string{bio, geo, art, law, zoo}},
		{name: "chosen team", params: "&team=geo", want: []string{geo}},
		{name: "quota from the file", restriction: `{team="bio"}`, want: []string{bio}},
		{name: "quota from Kueue", restriction: `{team="geo"}`, want: []string{geo}},
		{name: "team without use", restriction: `{team="law"}`, want: []string{law}},
		{name: "namespace with a whole team", restriction: `{namespace="geo"}`, want: []string{geo}},
		{name: "namespace with part of a team", restriction: `{namespace="lab"}`},
		{name: "user", restriction: `{user="ann"}`},
		{name: "cluster", params: "&cluster=east", want: []string{
			"bio | - | 10 | 10 | - | - | - | - | -", "geo | 6 | 5 | 5 | 0 | 0 | 80 | 0.17 | -", art, law, zoo,
		}},
		{name: "before the raise", params: "&team=bio&end=2026-04-01", want: []string{
			"bio | 8 | 11.7 | 20 | 48 | 176 | 0 | 0 | 0.50",
		}},
	} {
		t.Run(c.name, func(t *testing.T) {
			var matchers block.Selector
			if c.restriction != "" {
				require.NoError(t, matchers.UnmarshalText([]byte(c.restriction)))
			}
			report := fetchData[Report](t, h, sinceMonday+c.params, matchers...)
			require.Equal(t, c.want, report.lines("quotas", quotaColumns))
		})
	}

	t.Run("the file's dates need not start an hour of the report", func(t *testing.T) {
		report := fetchData[Report](t, h, "/?start=2026-03-29&table=quotas&team=bio&timezone=Asia/Kathmandu")
		require.Equal(t, []string{"11 | 48"}, report.lines("quotas", "use timeAbove"))
	})
}

func TestWithoutQuotas(t *testing.T) {
	s := newCosts(t)
	text := s.get("/?table=quotas&format=text", http.StatusOK)
	require.Regexp(t, `(?s)No team of this report has a quota.*no rows`, text)
	require.NotRegexp(t, `(?i)quota|moves`, s.get("/?format=text&all=true", http.StatusOK))
}

// newMoves stores 200 hours of teams that have quota to spare, or lack it.
func newMoves(t *testing.T) *Handler {
	s := newStore(t)
	s.during(0, 200, 3600, ledger.RecordedSeconds, "")
	for _, team := range []struct {
		name                     string
		quota, usual, peak, wait float64
		peakHours                int
	}{
		{name: "roomy", quota: 20, usual: 10, peak: 19, peakHours: 2},               // Its peak is rare. It can give 10.
		{name: "bursty", quota: 20, usual: 10, peak: 16.5, peakHours: 3},            // It keeps 17, and can give 3.
		{name: "borrower", quota: 8, usual: 8, peak: 16, peakHours: 21},             // It lacks 8.
		{name: "waiter", quota: 40, usual: 20, peak: 36, peakHours: 21, wait: 0.25}, // It gets up to 10, and gives none.
		{name: "seldom", quota: 8, usual: 4, peak: 16, peakHours: 20, wait: 5},
		{name: "content", quota: 8, usual: 8, peak: 8, wait: 0.2},
	} {
		s.during(0, 200, team.quota, allocation.QuotaGPUs, "queue="+team.name)
		s.book(0, team.peakHours, team.peak, "state=busy team="+team.name)
		s.book(team.peakHours, 200, team.usual, "state=busy team="+team.name)
		s.wait(team.name, team.wait)
	}
	// Neither a quota that has just been raised nor one that has ended is given away.
	s.book(0, 200, 2, "state=idle team=raised")
	s.book(0, 200, 2, "state=busy team=ended")
	return s.quotaHandler(`
teams:
  - {from: 2026-01-01, team: raised, quota: 2}
  - {from: 2026-04-04, team: raised, quota: 64}
  - {from: 2026-01-01, team: ended, quota: 64}
  - {from: 2026-04-06, team: ended, quota: none}
`, 200)
}

func TestQuotaMoves(t *testing.T) {
	h := newMoves(t)
	want := []string{
		"roomy | waiter | 10 | waiter waits at its quota", "bursty | borrower | 3 | borrower runs above its quota",
	}
	report := fetchData[Report](t, h, sinceMonday)
	require.Equal(t, want, report.lines("moves", moveColumns))
	require.Equal(t, want, fetchData[Report](t, h, sinceMonday+"&table=moves").lines("moves", moveColumns))
	require.Equal(t, Finding{
		ID: "quota", Title: "Quota to move", Answer: "10 GPUs from roomy to waiter",
		Detail: "waiter waits at its quota, and roomy rarely uses that part of its own. This is the first of 2 moves.",
	}, report.finding("quota"))

	require.Empty(t, fetchData[Report](t, h, "/?range=4d").records("moves"), "four days say too little")

	var matchers block.Selector
	require.NoError(t, matchers.UnmarshalText([]byte(`{team=~"roomy|waiter"}`)))
	restricted := fetchData[Report](t, h, sinceMonday, matchers...)
	require.Len(t, restricted.records("quotas"), 2)
	require.Empty(t, restricted.records("moves"))
}

func TestNoQuotaIsMovedForWaste(t *testing.T) {
	s := newStore(t)
	s.during(0, 200, 3600, ledger.RecordedSeconds, "")
	for _, team := range []struct {
		name                       string
		quota, busy, idle, stalled float64
	}{
		{name: "roomy", quota: 50, busy: 10, idle: 10}, // It keeps the GPUs that it holds, and can give 30.
		{name: "hoarder", quota: 8, busy: 2, idle: 8, stalled: 8},
		{name: "mixed", quota: 8, busy: 11, idle: 20},
		{name: "waiter", quota: 400, busy: 100, idle: 260}, // It would be the first to give, if it did not wait.
	} {
		s.during(0, 200, team.quota, allocation.QuotaGPUs, "queue="+team.name)
		s.book(0, 200, team.busy, "state=busy team="+team.name)
		s.book(0, 200, team.idle, "state=idle team="+team.name)
		s.book(0, 200, team.stalled, "state=stalled team="+team.name)
		s.wait(team.name, 1)
	}
	h := s.quotaHandler("teams: [{from: 2026-01-01, team: roomy, quota: 50}]", 200)
	require.Equal(t, []string{"roomy | mixed | 3"}, fetchData[Report](t, h, sinceMonday).lines("moves", "from to gpus"))
}

func TestUnlistedTeamsAreNamedOnlyBesideDepartments(t *testing.T) {
	h := newMoves(t)
	for params, want := range map[string]bool{
		"": false, "&table=quotas": false, "&table=moves": false,
		"&all=true": true, "&table=teams": true, "&table=departments": true, "&table=focus": true,
	} {
		text := serve(t, h, http.MethodGet, sinceMonday+"&format=text"+params)
		require.Equal(t, want, strings.Contains(text, "These teams have time without a department"), params)
	}
}

func TestTextIsBrief(t *testing.T) {
	h := newMoves(t)
	text := func(params string) string { return serve(t, h, http.MethodGet, "/?range=10d&format=text"+params) }
	brief := text("")
	require.LessOrEqual(t, strings.Count(brief, "\n"), 35, brief)
	require.NotRegexp(t, `.{81}`, brief)
	require.Regexp(t, `(?s)The ledger has no entries for 40.0 of.*most waste.*Quota to move.*Cost of waste +800.00 EUR`,
		brief, "a warning comes before the findings")

	_, list, found := strings.Cut(brief, "--table=NAME --format=text:\n")
	require.True(t, found)
	ids := strings.Fields(strings.ReplaceAll(list, ",", ""))
	require.Subset(t, ids, []string{"teams", "months", "quotas", "moves", "clusters", "periods", "focus"})
	all := text("&all=true")
	for _, id := range strings.Fields("teams months quotas moves clusters periods") {
		require.NotContains(t, text("&table="+id), "has no rows")
		require.Contains(t, all, "\n"+fetchData[Report](t, h, "/?range=10d&table="+id).Tables[0].Title+"\n")
	}
	for _, params := range []string{"&sort=waste", "&limit=20", "&period=day"} {
		require.Equal(t, all, text(params), params)
	}
	require.Equal(t, 7, strings.Count(text("&promql=true"), "  # "))
}
