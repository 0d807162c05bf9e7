package spending

import (
	"encoding/json"
	"fmt"
	"maps"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/benchmarks/realdata"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/simulator/fleet"
)

// These tests print the errors in benchmarks/results/operations.md. The method was chosen on other seeds, teams and
// months than they score.

const monthDays = 30

// A method estimates a month's total from the days before it, and from its first days.
type method struct {
	name  string
	total func(h history, elapsed int) float64
}

func sum(amounts []float64) (total float64) {
	for _, amount := range amounts {
		total += amount
	}
	return total
}

func lastMonth(h history, elapsed int) float64 {
	return sum(h[len(h)-elapsed-monthDays : len(h)-elapsed])
}

var methods = []method{
	{"projection", func(h history, elapsed int) float64 {
		total, week := sum(h[len(h)-elapsed:]), h.nextWeek()
		for day := range monthDays - elapsed {
			total += week[day%daysPerWeek]
		}
		return total
	}},
	{"the rest as last month", func(h history, elapsed int) float64 {
		return sum(h[len(h)-elapsed:]) + lastMonth(h, elapsed)*float64(monthDays-elapsed)/monthDays
	}},
	{"all as last month", lastMonth},
}

// score returns a method's absolute errors as a share of an account's outcomes, averaged over the accounts. Each day
// that has a whole month before and after it starts a month.
func score(m method, accounts []history, elapsed int) float64 {
	var shares []float64
	for _, h := range accounts {
		var errors, outcomes float64
		for start := monthDays; start+monthDays <= len(h); start++ {
			outcome := sum(h[start : start+monthDays])
			errors += math.Abs(m.total(h[:start+elapsed], elapsed) - outcome)
			outcomes += outcome
		}
		if outcomes > 0 {
			shares = append(shares, errors/outcomes)
		}
	}
	return tally.Mean(shares)
}

// coverage returns the share of the projections whose miss is within the error that they state, and within twice that.
// It leaves out the errors that are scaled up from a short history.
func coverage(accounts []history) (once, twice float64) {
	var inOnce, inTwice, all float64
	for _, h := range accounts {
		for start := monthDays; start+monthDays <= len(h); start++ {
			for elapsed := range monthDays {
				known := h[max(0, start+elapsed-historyDays) : start+elapsed]
				testable := len(known) - daysPerWeek - minTests + 1
				if isShort := testable < min(monthDays-elapsed, maxTestedDays); isShort {
					continue
				}
				stated := known.pastError(float64(monthDays - elapsed))
				miss := math.Abs(methods[0].total(known, elapsed) - sum(h[start:start+monthDays]))
				all++
				if miss <= stated+halfCent {
					inOnce++
				}
				if miss <= 2*stated+halfCent {
					inTwice++
				}
			}
		}
	}
	return inOnce / all, inTwice / all
}

// backtest logs the errors of all methods, and returns their means over all days of the month.
func backtest(t *testing.T, accounts []history) (overall []float64) {
	t.Helper()
	for _, m := range methods {
		var byDay []float64
		for elapsed := range monthDays {
			byDay = append(byDay, 100*score(m, accounts, elapsed))
		}
		overall = append(overall, tally.Mean(byDay))
		t.Logf("%-24s after 0, 7, 14 and 21 days: %.1f%% %.1f%% %.1f%% %.1f%%; on all days: %.1f%%",
			m.name, byDay[0], byDay[7], byDay[14], byDay[21], tally.Mean(byDay))
	}
	once, twice := coverage(accounts)
	t.Logf("%d accounts; misses within the stated error: %.0f%%; within twice that: %.0f%%",
		len(accounts), 100*once, 100*twice)
	return overall
}

// simulate returns the daily GPU-hours of each team of a fleet whose demand grows by a share of the fleet each week.
func simulate(t *testing.T, seed uint64, growth float64) (accounts []history) {
	t.Helper()
	const days = 120
	step := 3 * time.Hour
	if testing.Short() {
		step = 24 * time.Hour
	}
	start := time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)
	cfg := fleet.DefaultConfig()
	cfg.Seed, cfg.Nodes = seed, 24
	cfg.Demand = &fleet.Demand{At: start, Level: 0.5, PerWeek: growth}
	f, err := fleet.New(cfg)
	require.NoError(t, err)

	teams := map[string]history{}
	for since := time.Duration(0); since < days*24*time.Hour; since += step {
		for _, gpu := range f.GPUs(start.Add(since).UnixMilli()) {
			for _, owner := range gpu.Owners {
				if teams[owner.Team] == nil {
					teams[owner.Team] = make(history, days)
				}
				if gpu.Health == fleet.Healthy {
					teams[owner.Team][since/(24*time.Hour)] += owner.Share * step.Hours()
				}
			}
		}
	}
	for _, name := range slices.Sorted(maps.Keys(teams)) {
		accounts = append(accounts, teams[name])
	}
	return accounts
}

func TestBacktestOnSimulator(t *testing.T) {
	seeds := []uint64{101, 102, 103, 104, 105}
	if testing.Short() {
		seeds = seeds[:1]
	}
	for name, growth := range map[string]float64{"steady": 0, "growing": 0.02} {
		t.Run(name, func(t *testing.T) {
			var accounts []history
			for _, seed := range seeds {
				accounts = append(accounts, simulate(t, seed, growth)...)
			}
			overall := backtest(t, accounts)
			require.Less(t, overall[0], overall[2])
		})
	}
}

// readPhilly returns the daily GPU-hours of some virtual clusters of the Philly trace, up to their last submission.
// dir is a checkout of github.com/stanford-futuredata/gavel. Its traces keep each job's submission time and GPUs, and
// state the run time as a number of steps on a V100. They have no waiting times, so jobs start at once.
func readPhilly(t *testing.T, dir string, names ...string) (accounts []history) {
	t.Helper()
	content, err := os.ReadFile(filepath.Join(dir, "scheduler/notebooks/figures/motivation/oracle_throughputs.json"))
	require.NoError(t, err)
	var throughputs struct {
		V100 map[string]struct {
			Alone float64 `json:"null"`
		}
	}
	require.NoError(t, json.Unmarshal(content, &throughputs))

	for _, name := range names {
		content, err := os.ReadFile(filepath.Join(dir, fmt.Sprintf("scheduler/traces/msr/seed=0/%s.trace", name)))
		require.NoError(t, err)
		days, today := make(history, 366), 0
		for line := range strings.Lines(string(content)) {
			fields := strings.Split(strings.TrimSpace(line), "\t")
			number := func(i int) float64 {
				v, err := strconv.ParseFloat(fields[i], 64)
				require.NoError(t, err)
				return v
			}
			const steps, submitted, gpus, daySeconds = 4, 5, 6, 86400
			from := number(submitted) / daySeconds
			to := from + number(steps)/throughputs.V100[fields[0]].Alone/daySeconds
			today = int(from)
			for day := today; float64(day) < to; day++ {
				days[day] += 24 * number(gpus) * (min(to, float64(day+1)) - max(from, float64(day)))
			}
		}
		accounts = append(accounts, days[:today])
	}
	return accounts
}

func TestBacktestOnPhilly(t *testing.T) {
	dir := os.Getenv("VARVE_GAVEL_DIR")
	if dir == "" {
		t.Skip("set VARVE_GAVEL_DIR; see benchmarks/results/operations.md")
	}
	overall := backtest(t, readPhilly(t, dir, "103959", "2869ce", "7f04ca", "ed69ec"))
	require.Less(t, overall[0], min(overall[1], overall[2]))
}

func readHelios(t *testing.T, path string) history {
	t.Helper()
	hours, err := realdata.ReadHelios(path)
	require.NoError(t, err)
	days := make(history, len(hours)/24)
	for i, hour := range hours[:24*len(days)] {
		days[i/24] += hour.Allocated
	}
	return days
}

func TestBacktestOnHelios(t *testing.T) {
	path := os.Getenv("VARVE_HELIOS_TRACE")
	if path == "" {
		t.Skip("set VARVE_HELIOS_TRACE; see benchmarks/realdata/README.md")
	}
	const june = 61 // The months that are scored start in July.
	overall := backtest(t, []history{readHelios(t, path)[june:]})
	require.Less(t, overall[0], min(overall[1], overall[2]))
}
