package capacity

import (
	"flag"
	"fmt"
	"math"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu/run"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/simulator/site"
)

var (
	runDays = flag.Int("run-days", 31, "number of days that TestSimulatedRuns simulates without -short")
	runSeed = flag.Uint64("run-seed", 1, "seed of TestSimulatedRuns")
)

// modeledRun is what the model has recorded about a workload.
type modeledRun struct {
	identities          int // The number of runs that it takes the workload for.
	team, state         string
	upperBound          string
	phases              map[string]float64
	held                float64
	interruptions, wait float64
}

// modeledRuns returns the runs of a period by their workload.
func (s *store) modeledRuns(from, to time.Time) map[string]*modeledRun {
	runs := map[string]*modeledRun{}
	each := func(format, metric string, note func(r *modeledRun, label func(string) string, v float64)) {
		expr := fmt.Sprintf(format, fmt.Sprintf("%s[%.0fs]", metric, to.Sub(from).Seconds()))
		m, err := s.query(s.t.Context(), rules.Query{Expr: expr, Steps: rules.At(to.UnixMilli())})
		require.NoError(s.t, err)
		for _, series := range m {
			workload := series.Metric.Get("workload")
			if runs[workload] == nil {
				runs[workload] = &modeledRun{phases: map[string]float64{}}
			}
			note(runs[workload], series.Metric.Get, series.Floats[0].F)
		}
	}
	const latest, total = "topk by (namespace, workload, run) (1, max_over_time(%s))", "sum_over_time(%s)"
	each(latest, run.MetricInfo, func(r *modeledRun, label func(string) string, _ float64) {
		r.identities++
		r.team = label("team")
		r.state = label("state")
		r.upperBound = label("upper_bound")
	})
	each(total, run.MetricSeconds, func(r *modeledRun, label func(string) string, v float64) {
		r.phases[label("phase")] += v
		r.held += v
	})
	each(total, run.MetricInterruptions, func(r *modeledRun, _ func(string) string, v float64) { r.interruptions += v })
	each(total, run.MetricAttemptWait, func(r *modeledRun, _ func(string) string, v float64) { r.wait += v })
	return runs
}

// stateAsScheduled returns the word that a scheduler has for a state.
func stateAsScheduled(state site.State, scheduler site.Scheduler) string {
	switch {
	case state != site.Canceled:
		return string(state)
	case scheduler == site.Slurm:
		return "cancelled" //nolint:misspell // As in Slurm.
	}
	return run.Ended // A deleted Job leaves no trace.
}

// judgeRun returns the error of a run's goodput, and the names of the figures that are wrong.
func judgeRun(want site.Run, got *modeledRun, scheduler site.Scheduler) (goodputError float64, wrong []string) {
	const step = 60_000
	check := func(name string, isRight bool) {
		if !isRight {
			wrong = append(wrong, name)
		}
	}
	goodputError = got.phases[run.Productive]/got.held - float64(want.Productive)/float64(want.Held)
	bound := max(0.02, float64(2*step*(want.Starts+want.Interruptions))/float64(want.Held))
	isUpperBound := got.upperBound != ""
	check("goodput", goodputError >= -bound && (goodputError <= bound || isUpperBound))
	check("identity", got.identities == 1 && got.team == want.Team)
	check("state", got.state == stateAsScheduled(want.State, scheduler))
	for phase, seconds := range got.phases {
		check(phase, seconds >= 0)
	}
	if want.ShortestStart >= 2*step { // A shorter one may fall between the scrapes.
		check("interruptions", got.interruptions == float64(want.Interruptions))
		// Schedulers state whole seconds.
		check("wait", math.Abs(got.wait-float64(want.Wait)/1000) <= float64(want.Starts))
	}
	return goodputError, wrong
}

// TestSimulatedRuns compares each run of a simulated site with the truth.
func TestSimulatedRuns(t *testing.T) {
	t.Parallel()
	days := *runDays
	if testing.Short() {
		days = 2
	}
	from := time.Date(2026, 3, 1, 0, 0, 0, 0, time.UTC)
	to := from.AddDate(0, 0, days)
	for _, scheduler := range []site.Scheduler{site.Kubernetes, site.Slurm} {
		t.Run(string(scheduler), func(t *testing.T) {
			t.Parallel()
			truth, err := site.New(site.Config{
				Seed: *runSeed, Scheduler: scheduler, Nodes: 6, From: from, To: to,
				Operations: site.Operations(scheduler), Training: true,
			})
			require.NoError(t, err)
			s := newStore(t)
			truth.Scrape(s)
			s.commit()
			s.record(from, to, time.Minute)
			modeled := s.modeledRuns(from, to)

			runs := truth.Runs()
			assert.Len(t, modeled, len(runs))
			var interruptions, misses, withinTwoPoints int
			var sumOfErrors, largestError float64
			for _, want := range runs {
				got := modeled[want.Workload]
				require.NotNil(t, got, "%+v", want)
				goodputError, wrong := judgeRun(want, got, scheduler)
				if wrong != nil {
					misses++
					t.Logf("wrong %v, goodput %+.1f points:\nwant %+v\ngot  %+v", wrong, 100*goodputError, want, *got)
				}
				interruptions += want.Interruptions
				points := 100 * math.Abs(goodputError)
				sumOfErrors += points
				largestError = max(largestError, points)
				if points <= 2 {
					withinTwoPoints++
				}
			}
			require.NotZero(t, interruptions)
			// benchmarks/results/operations.md explains the known misses. These numbers may only fall.
			knownMisses := map[site.Scheduler]int{site.Kubernetes: 7, site.Slurm: 5}
			if testing.Short() {
				knownMisses = nil
			}
			assert.LessOrEqual(t, misses, knownMisses[scheduler])
			t.Logf("%d runs, %d interruptions; %d within two points; mean error %.2f points, largest %.1f",
				len(runs), interruptions, withinTwoPoints, sumOfErrors/float64(len(runs)), largestError)
		})
	}
}
