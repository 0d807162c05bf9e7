package sitetest

import (
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/simulator/site"
)

// edgeError is how far a bill may misplace a start or an end.
const edgeError = step + site.ScrapeInterval

// TestBills checks that each team's bill equals the allocation that a scrape showed, less the failures that the metrics
// show, under random monitoring. The errors of a team's jobs could cancel out, so it checks each job too.
func TestBills(t *testing.T) {
	t.Parallel()
	eachMonth(t, 2, func(t *testing.T, cfg site.Config) {
		cfg.TeamLabel = site.OnNamespace
		cfg.Monitoring = site.DrawMonitoring(cfg.Seed, cfg.Scheduler)
		if testing.Short() { // One short history has to show every difference.
			cfg.Monitoring = site.Monitoring{
				Release: site.Release49, MIG: true, LacksExporters: true, LacksStaleMarkers: true, Outages: true,
			}
		}
		truth, recorded := simulate(t, cfg, live, "varve:ledger_")
		charges := truth.Charges()
		s := newScore()
		s.compareTeams(charges, readAccount(t, recorded, cfg.To).billedHours)
		ofJobs := hoursOfJobs(t, recorded, cfg)
		for _, c := range charges {
			s.compareCharge("job", c, ofJobs[c.Job])
		}
		s.wrong.fail(t)
		t.Logf("score of %s: %+v; %d jobs; wrong: %s", t.Name(), cfg.Monitoring, len(charges), s.wrong)
	})
}

var jobID = regexp.MustCompile(`\d+`)

// hoursOfJobs returns the GPU-hours that the ledger bills for each job.
func hoursOfJobs(t *testing.T, recorded *store, cfg site.Config) map[int]float64 {
	expr := fmt.Sprintf(`sum by (workload) (sum_over_time(%s{state=~"busy|idle|stalled"}[31d]))`, ledger.WorkloadSeconds)
	sums, err := recorded.query(t.Context(), rules.Query{Expr: expr, Steps: rules.At(cfg.To.UnixMilli())})
	require.NoError(t, err)
	hours := map[int]float64{}
	for _, sum := range sums {
		id, err := strconv.Atoi(jobID.FindString(sum.Metric.Get("workload")))
		require.NoError(t, err)
		hours[id] += sum.Floats[0].F / 3600
	}
	return hours
}

// compareTeams lets the exporter's team pay for the time of jobs whose own team no scrape has shown.
func (s *score) compareTeams(charges []site.Charge, billed map[string]float64) {
	sums := map[string]site.Charge{}
	for team := range billed {
		sums[team] = site.Charge{Team: team}
	}
	teamless := site.Charge{Team: site.ExporterTeam}
	for _, c := range charges {
		sum := sums[c.Team]
		sums[c.Team] = site.Charge{
			Team: c.Team, Least: sum.Least + max(0, c.Least-c.Teamless), Most: sum.Most + c.Most, Edges: sum.Edges + c.Edges,
		}
		isBrief := c.Most <= c.Edges*gpuHours(1, step)/2 // It may be in no list of jobs.
		if c.Teamless > 0 || isBrief {
			teamless.Most += max(c.Teamless, min(c.Most, c.Edges*gpuHours(1, step)/2))
			teamless.Edges += c.Edges
		}
	}
	sums[site.ExporterTeam] = teamless
	delete(sums, "") // That is the operator.
	for _, team := range slices.Sorted(maps.Keys(sums)) {
		s.compareCharge("team", sums[team], billed[team])
	}
}

func (s *score) compareCharge(kind string, want site.Charge, billed float64) {
	tolerance := want.Edges * gpuHours(1, edgeError)
	excess, shortfall := billed-want.Most-tolerance, want.Least-tolerance-billed
	if excess > 0 || shortfall > 0 {
		s.note(kind, "", fmt.Sprintf("billed %.2f GPU-hours for %+v", billed, want))
	}
}

func TestCompareTeams(t *testing.T) {
	charges := []site.Charge{
		{Team: "llm", Least: 10, Most: 11, Edges: 8},
		{Team: "speech", Least: 10, Most: 10, Teamless: 2, Edges: 4},
	}
	for _, c := range []struct {
		name   string
		billed map[string]float64
		want   string
	}{
		{"right", map[string]float64{"llm": 11.19, "speech": 7.91, site.ExporterTeam: 2}, "none"},
		{"too much", map[string]float64{"llm": 11.21, "speech": 10}, "1 team"},
		{"too little", map[string]float64{"llm": 9.79, "speech": 10}, "1 team"},
		{"nothing", map[string]float64{"llm": 10}, "1 team"},
		{"a stranger pays", map[string]float64{"llm": 10, "speech": 10, "sre": 0.1}, "1 team"},
		{"the exporter's team pays too much", map[string]float64{"llm": 10, "speech": 8, site.ExporterTeam: 3}, "1 team"},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := newScore()
			s.compareTeams(charges, c.billed)
			require.Equal(t, c.want, s.wrong.String())
		})
	}
}
