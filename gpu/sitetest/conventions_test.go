package sitetest

import (
	"maps"
	"math"
	"slices"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/simulator/site"
)

// fleetAccount simulates two clusters with histories of their own, and the same teams. It also returns the GPU-hours
// that each team truly owes.
func fleetAccount(t *testing.T, cfg site.Config, conventions site.Conventions) (_ account, owed map[string]float64) {
	cfg.Conventions = conventions
	scraped := newStore()
	owed = map[string]float64{}
	for cfg.Cluster = 1; cfg.Cluster <= 2; cfg.Cluster++ {
		for team, bill := range scraped.scrape(t, cfg, live).Bills() {
			owed[team] += bill.Hours
		}
		cfg.Seed += 1 << 32
	}
	return readAccount(t, scraped.record(t, cfg, "varve:ledger_"), cfg.To), owed
}

// figures returns what must not depend on conventions, by its name. All but the first are GPU-hours.
func (a account) figures() map[string]float64 {
	figures := map[string]float64{"failures": float64(len(a.failures)), "time without an owner": a.unownedHours}
	for _, f := range a.failures {
		figures["lost time"] += f.lostHours
	}
	for team, hours := range a.billedHours {
		figures["bill of "+team] = hours
	}
	return figures
}

// TestConventions compares the account of a fleet under random conventions with that under the plainest ones.
func TestConventions(t *testing.T) {
	t.Parallel()
	eachMonth(t, 1, func(t *testing.T, cfg site.Config) {
		conventions := site.DrawConventions(cfg.Seed, cfg.Scheduler)
		if testing.Short() { // One small fleet has to show every difference.
			cfg.Nodes = 2
			conventions = site.Conventions{
				ExternalLabel: "site", SharesNames: true, TeamLabel: site.OnBoth,
				ExporterNodes: site.Spelling{IsUpperCase: true}, SchedulerNodes: site.Spelling{HasDomain: true},
			}
		}
		plain, owed := fleetAccount(t, cfg, site.Conventions{ExternalLabel: "cluster"})
		for team, hours := range owed { // TestMonths is stricter, but a single day has less time to even out.
			require.InEpsilon(t, hours, plain.billedHours[team], 0.03, team)
		}
		drawn, _ := fleetAccount(t, cfg, conventions)

		want, got := plain.figures(), drawn.figures()
		either := maps.Clone(want)
		maps.Copy(either, got)
		wrong := findings{}
		for _, name := range slices.Sorted(maps.Keys(either)) {
			const tolerance = 0.01 // Less than one step of one GPU.
			if math.Abs(got[name]-want[name]) > tolerance {
				wrong.add(name, "%.2f instead of %.2f", got[name], want[name])
			}
		}
		wrong.fail(t)
		assert.Equal(t, plain.refusal == "", drawn.refusal == "", "the month closes: %s%s", plain.refusal, drawn.refusal)
		t.Logf("score of %s: %+v; %d failures; wrong: %s", t.Name(), conventions, len(plain.failures), wrong)
	})
}
