package sitetest

import (
	"flag"
	"fmt"
	"testing"

	"github.com/varvedb/varve/simulator/site"
)

var (
	firstSeed = flag.Uint64("first-seed", 1, "seed of the first simulated month")
	months    = flag.Uint64("months", 1, "number of seeds for which a month is simulated")
	monthDays = flag.Int("days", 31, "number of days of each month that are simulated")
)

var schedulers = []site.Scheduler{site.Kubernetes, site.Slurm}

// eachMonth runs a subtest for each scheduler and seed. With -short, a month has only its first days.
func eachMonth(t *testing.T, shortDays int, test func(*testing.T, site.Config)) {
	days := *monthDays
	if testing.Short() {
		days = shortDays
	}
	for _, scheduler := range schedulers {
		for seed := *firstSeed; seed < *firstSeed+*months; seed++ {
			t.Run(fmt.Sprintf("%s/seed=%d", scheduler, seed), func(t *testing.T) {
				t.Parallel()
				test(t, siteConfig(scheduler, seed, days))
			})
		}
	}
}

// checkAccount compares the failures and the bills of a site with the truth, and logs one line.
func checkAccount(t *testing.T, cfg site.Config, see view) {
	truth, recorded := simulate(t, cfg, see, "varve:ledger_")
	got := readAccount(t, recorded, cfg.To)
	s := newScore()
	s.isBlind = cfg.WithoutSchedulerMetrics
	if len(cfg.Operations) == 1 { // Such a site may lose 20 nodes a day. A month gets no such allowance.
		for _, f := range truth.Failures() {
			s.unnoticedHours += gpuHours(f.DownGPUs+f.BlockedGPUs, f.Unnoticed)
		}
	}
	s.compareFailures(truth.Failures(), got.failures)
	if namesTeams := !s.isBlind || cfg.Scheduler == site.Kubernetes; namesTeams {
		s.compareBills(truth.Bills(), got)
	}
	s.wrong.fail(t)
	t.Logf("score of %s: %d failures; wrong: %s; tolerated: %s; largest errors: start %d s, duration %d s, bill %.2f%%; "+
		"GPU-hours: %.1f lost (truly %.1f), %.1f without an owner", t.Name(), len(truth.Failures()), s.wrong, s.tolerated,
		s.startError/1000, s.durationError/1000, 100*s.billError, s.lostHours, s.trueLostHours, got.unownedHours)
}

// TestMonths mixes all operations.
func TestMonths(t *testing.T) {
	t.Parallel()
	eachMonth(t, 4, func(t *testing.T, cfg site.Config) { checkAccount(t, cfg, live) })
}

// TestVariants reads the history of TestMonths in other ways, and with exporters that are down for hours.
func TestVariants(t *testing.T) {
	if testing.Short() {
		t.Skip("simulates several months")
	}
	t.Parallel()
	eachMonth(t, 0, func(t *testing.T, cfg site.Config) {
		t.Run("backfill", func(t *testing.T) { checkAccount(t, cfg, settled) })
		outages := cfg
		outages.ExporterOutages = true
		t.Run("exporter outages", func(t *testing.T) { checkAccount(t, outages, live) })
		blind := outages
		blind.WithoutSchedulerMetrics = true
		t.Run("without scheduler", func(t *testing.T) { checkAccount(t, blind, live) })
		if cfg.Scheduler == site.Slurm {
			cfg.WithoutProlog = true
			t.Run("without prolog", func(t *testing.T) { checkAccount(t, cfg, live) })
		}
	})
}

// TestEachOperation shows which operation is behind a wrong month.
func TestEachOperation(t *testing.T) {
	if testing.Short() {
		t.Skip("simulates three days for each operation")
	}
	t.Parallel()
	for _, scheduler := range schedulers {
		for _, op := range site.Operations(scheduler) {
			t.Run(fmt.Sprintf("%s/%s", scheduler, op), func(t *testing.T) {
				t.Parallel()
				cfg := siteConfig(scheduler, *firstSeed, 3)
				cfg.Operations = []site.Operation{op}
				checkAccount(t, cfg, live)
			})
		}
	}
}
