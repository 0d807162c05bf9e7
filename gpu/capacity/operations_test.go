package capacity

import (
	"flag"
	"fmt"
	"math"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/simulator/site"
)

var months = flag.Int("months", 2, "number of seeds for which TestRoutineOperations simulates a month")

// score says how a report differs from the truth.
type score struct {
	failures                   int // The true ones.
	missed, repeated, invented int
	billError                  float64 // The largest of any team, as a share of what it owes.
	needsForce                 bool    // Closing the month is refused.
}

// maxBillError allows for the steps to which the ledger rounds the start and the end of each job.
const maxBillError = 0.005

func (s score) String() string {
	var faults []string
	for _, count := range []struct {
		name string
		n    int
	}{{"missed", s.missed}, {"repeated", s.repeated}, {"invented", s.invented}} {
		if count.n > 0 {
			faults = append(faults, fmt.Sprint(count.n, " ", count.name))
		}
	}
	if s.billError > maxBillError {
		faults = append(faults, fmt.Sprintf("a bill is off by %.1f%%", 100*s.billError))
	}
	if s.needsForce {
		faults = append(faults, "closing needs force")
	}
	if faults == nil {
		return fmt.Sprintf("%d failures; right", s.failures)
	}
	return fmt.Sprintf("%d failures; WRONG: %s", s.failures, strings.Join(faults, ", "))
}

// scoreFailures compares the listed failures with the true ones. A row belongs to a failure of its node that it
// overlaps. Failures that last less than two steps may be missed.
func scoreFailures(truth, listed []site.Failure, step time.Duration) score {
	result := score{failures: len(truth)}
	isSame := func(a site.Failure) func(site.Failure) bool {
		return func(b site.Failure) bool { return a.Node == b.Node && a.Overlaps(b.Span) }
	}
	unmatched := slices.Clone(listed) // A row that spans two failures counts only for the first.
	for _, f := range truth {
		before := len(unmatched)
		unmatched = slices.DeleteFunc(unmatched, isSame(f))
		rows := before - len(unmatched)
		if rows == 0 && f.To-f.From >= 2*step.Milliseconds() {
			result.missed++
		}
		if rows > 1 {
			result.repeated++
		}
	}
	result.invented = len(unmatched)
	return result
}

func TestScoreFailures(t *testing.T) {
	failure := func(node string, fromMinute, toMinute int64) site.Failure {
		return site.Failure{Node: node, Span: site.Span{From: fromMinute * 60_000, To: toMinute * 60_000}}
	}
	first, second, brief := failure("a", 10, 20), failure("a", 30, 40), failure("b", 10, 11)
	for _, c := range []struct {
		name   string
		listed []site.Failure
		want   string
	}{
		{"all", []site.Failure{first, second, brief}, "right"},
		{"a step late, and without the brief one", []site.Failure{failure("a", 11, 21), second}, "right"},
		{"merged", []site.Failure{failure("a", 10, 40)}, "WRONG: 1 missed"},
		{"split", []site.Failure{failure("a", 10, 12), failure("a", 15, 20), second}, "WRONG: 1 repeated"},
		{"on another node", []site.Failure{first, failure("c", 30, 40)}, "WRONG: 1 missed, 1 invented"},
	} {
		got := scoreFailures([]site.Failure{first, second, brief}, c.listed, time.Minute)
		require.Equal(t, "3 failures; "+c.want, got.String(), c.name)
	}
}

// listedFailures returns the rows of a report's table of failures. Those that have not ended last until end.
func listedFailures(t *testing.T, report *Report, end time.Time) (listed []site.Failure) {
	for _, row := range report.records("failures") {
		from, err := time.Parse(time.RFC3339, row.text("from"))
		require.NoError(t, err)
		to := end
		if row.text("to") != "" {
			to, err = time.Parse(time.RFC3339, row.text("to"))
			require.NoError(t, err)
		}
		during := site.Span{From: from.UnixMilli(), To: to.UnixMilli()}
		listed = append(listed, site.Failure{Node: row.text("node"), Span: during})
	}
	return listed
}

// scoreSite runs the GPU model on the metrics of a site, whose history must be in March 2026.
func scoreSite(t *testing.T, cfg site.Config) score {
	truth, err := site.New(cfg)
	require.NoError(t, err)
	s := newStore(t)
	truth.Scrape(s)
	s.commit()
	s.record(cfg.From, cfg.To, time.Minute)

	now := time.Date(2026, 4, 7, 0, 0, 0, 0, time.UTC)
	report := s.report("range=2026-03&price=1", now)
	result := scoreFailures(truth.Failures(), listedFailures(t, report, cfg.To), time.Minute)
	if result.missed+result.repeated+result.invented > 0 {
		for _, f := range truth.Failures() {
			t.Logf("true: %s | %s | %s", f.Node, time.UnixMilli(f.From).UTC().Format(time.DateTime), f.Cause)
		}
		for _, line := range report.lines("failures", "node id to reasons") {
			t.Log("listed:", line)
		}
	}

	billed := map[string]float64{} // At a price of 1, these are GPU-hours.
	for _, row := range report.records("teams") {
		billed[row.text("team")] = row.number("cost")
	}
	for team, owed := range truth.GPUHours() {
		result.billError = max(result.billError, math.Abs(billed[team]-owed)/owed)
	}

	prices, err := billing.ParsePrices([]string{"1"})
	require.NoError(t, err)
	h := s.handler(Settings{Currency: "EUR", Prices: prices}, now)
	h.opts.Reload = func() error { return nil }
	w := httptest.NewRecorder()
	ctx := tenant.NewContext(t.Context(), "a")
	h.ServeHTTP(w, httptest.NewRequestWithContext(ctx, http.MethodPost, ClosePath+"?month=2026-03", nil))
	if w.Code != http.StatusOK {
		require.Contains(t, w.Body.String(), "force")
		result.needsForce = true
	}
	return result
}

// TestRoutineOperations compares the failures and the bills of simulated sites with the truth.
func TestRoutineOperations(t *testing.T) {
	t.Parallel()
	from := time.Date(2026, 3, 1, 0, 0, 0, 0, time.UTC)
	run := func(name string, cfg site.Config) {
		name = fmt.Sprintf("%s, %s", cfg.Scheduler, name)
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			got := scoreSite(t, cfg)
			t.Logf("%s: %s (largest error of a bill: %.2f%%)", name, got, 100*got.billError)
			if cfg.WithoutSchedulerMetrics { // The exporter cannot tell a crash from a reboot.
				require.Less(t, got.missed, got.failures)
				require.Zero(t, got.repeated)
				require.False(t, got.needsForce)
				return
			}
			require.NotContains(t, got.String(), "WRONG")
		})
	}
	for _, scheduler := range []site.Scheduler{site.Kubernetes, site.Slurm} {
		cfg := site.Config{Seed: 1, Scheduler: scheduler, Nodes: 6, From: from, To: from.AddDate(0, 0, 3)}
		quiet := cfg
		if testing.Short() { // Without operations, all days are alike.
			quiet.To = from.AddDate(0, 0, 1)
		}
		run("no operations", quiet)
		cfg.Operations = site.Operations(scheduler)
		run("all operations", cfg)
		if testing.Short() {
			continue
		}

		for _, op := range site.Operations(scheduler) {
			cfg.Operations = []site.Operation{op}
			run(string(op), cfg)
		}
		cfg.Operations = site.Operations(scheduler)
		cfg.To = from.AddDate(0, 1, 0)
		blind := cfg
		blind.WithoutSchedulerMetrics = true
		run("without the scheduler's metrics", blind)
		if scheduler == site.Slurm {
			unlabeled := cfg
			unlabeled.WithoutProlog = true
			run("without the prolog", unlabeled)
		}
		for seed := 1; seed <= *months; seed++ {
			cfg.Seed = uint64(seed)
			run(fmt.Sprint("a month of seed ", seed), cfg)
		}
	}
}
