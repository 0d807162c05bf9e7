package sitetest

import (
	"fmt"
	"math"
	"slices"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu/run"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/simulator/site"
)

// modeledRun is what the model has recorded about a workload.
type modeledRun struct {
	identities          int // The number of runs that it takes the workload for.
	team, state         string
	upperBound          string // Why its goodput is only an upper bound, if so.
	phases              map[string]float64
	held                float64
	interruptions, wait float64
}

// modeledRuns returns the runs of a site by their workload.
func modeledRuns(t *testing.T, s *store, cfg site.Config) map[string]*modeledRun {
	runs := map[string]*modeledRun{}
	each := func(format, metric string, note func(r *modeledRun, label func(string) string, v float64)) {
		expr := fmt.Sprintf(format, fmt.Sprintf("%s[%.0fs]", metric, cfg.To.Sub(cfg.From).Seconds()))
		m, err := s.query(t.Context(), rules.Query{Expr: expr, Steps: rules.At(cfg.To.UnixMilli())})
		require.NoError(t, err)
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
	each("min_over_time(%s) < 0", run.MetricSeconds, func(_ *modeledRun, label func(string) string, v float64) {
		t.Errorf("%s has a sample of %v seconds %s", label("workload"), v, label("phase"))
	})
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

// runScore compares runs with the truth.
type runScore struct {
	*score
	bounds, figures, withinTwoPoints int
	sumOfErrors, largestError        float64 // Of the figures, in points.
}

func (s *runScore) compare(want site.Run, got *modeledRun, scheduler site.Scheduler) {
	trueShare := func(millis int64) float64 { return float64(millis) / float64(want.Held) }
	goodputError := got.phases[run.Productive]/got.held - trueShare(want.Productive)
	check := func(kind string, isRight bool, excuse string) {
		if !isRight {
			s.note(kind, excuse, fmt.Sprintf("goodput %+.1f points\nwant %s\ngot  %+v",
				100*goodputError, describeRun(want), *got))
		}
	}
	check("identity", got.identities == 1 && got.team == want.Team, "")
	check("state", got.state == stateAsScheduled(want.State, scheduler), "")
	// Schedulers state whole seconds.
	check("wait", math.Abs(got.wait-float64(want.Wait)/1000) <= float64(len(want.Passes)), excuseWait(want))
	hidden, why := hiddenInterruptions(want)
	uncounted := want.Interruptions - int(got.interruptions)
	if uncounted < 0 || uncounted > hidden {
		why = ""
	}
	check("interruptions", uncounted == 0, why)

	// Each start and each interruption is rounded to steps.
	margin := max(0.02, trueShare(2*step*int64(len(want.Passes)+want.Interruptions)))
	rounding := ""
	if math.Abs(goodputError) <= margin+trueShare(want.Checkpoints*step/4) {
		rounding = "checkpoints are rounded to steps"
	}
	if got.upperBound != "" {
		s.bounds++
		check("bound below the truth", goodputError >= -margin, rounding)
		check("only a bound", false, excuseBound(want))
		return
	}
	check("goodput", math.Abs(goodputError) <= margin, rounding)
	check("slowed", math.Abs(got.phases[run.Slowed]/got.held-trueShare(want.Slowed)) <= margin, "")
	points := 100 * math.Abs(goodputError)
	s.figures++
	s.sumOfErrors += points
	s.largestError = max(s.largestError, points)
	if points <= 2 {
		s.withinTwoPoints++
	}
}

// excuseBound returns why no metric shows how much of a run's work was kept, or "".
func excuseBound(r site.Run) string {
	startsOver := func(p site.Pass) bool { return p.Resumed == 0 }
	wasNearlyDone := func(p site.Pass) bool { return p.Resumed+p.Iterated > r.Productive-timeError }
	last := r.Passes[len(r.Passes)-1]
	hidden, _ := hiddenInterruptions(r)
	switch {
	case !r.HasGlobalStep:
		return "no global step"
	case r.State != site.Completed:
		return "not completed"
	case r.HasLazyMetrics && slices.ContainsFunc(r.Passes[1:], startsOver):
		return "started over without metrics of checkpoints"
	case slices.ContainsFunc(r.Passes[:len(r.Passes)-1], wasNearlyDone):
		return "ended before a step saw it catch up"
	case last.Saved > 0 && last.Iterated-last.Saved < timeError:
		return "ended before a step saw its last checkpoint"
	case hidden > 0:
		return "an interruption may not show"
	}
	return ""
}

func isBrief(p site.Pass) bool { return p.To-p.From < timeError }

func excuseWait(r site.Run) string {
	if slices.ContainsFunc(r.Passes, func(p site.Pass) bool { return p.Begin == site.Scheduled && isBrief(p) }) {
		return "attempt of under three steps"
	}
	return ""
}

// hiddenInterruptions returns how many of a run's interruptions may show in no step's metrics, and one of the reasons.
func hiddenInterruptions(r site.Run) (n int, reason string) {
	for i, next := range r.Passes[1:] {
		previous := r.Passes[i]
		switch {
		case next.Begin == site.RolledBack && !r.HasGlobalStep:
			reason = "rollback without a global step"
		case isBrief(previous) || isBrief(next):
			reason = "pass of under three steps"
		case next.Begin != site.Scheduled && previous.Iterated-previous.Saved < timeError:
			reason = "too little was lost for the count to fall"
		case next.Begin != site.Scheduled && next.Iterated < timeError:
			reason = "interrupted again before a count showed"
		default:
			continue
		}
		n++
	}
	return n, reason
}

func describeRun(r site.Run) string {
	text := fmt.Sprintf("%s, %s, global step %t, lazy %t, iteration %d ms; seconds: %d held, %d productive, %d slowed, "+
		"%d waited", r.Workload, r.State, r.HasGlobalStep, r.HasLazyMetrics, r.Iteration,
		r.Held/1000, r.Productive/1000, r.Slowed/1000, r.Wait/1000)
	for _, p := range r.Passes {
		text += fmt.Sprintf("\n     %s %s: resumed %d, iterated %d, saved %d",
			p.Begin, describeSpan(p.Span), p.Resumed/1000, p.Iterated/1000, p.Saved/1000)
	}
	return text
}

// TestGoodput compares each run of a simulated site with the truth.
func TestGoodput(t *testing.T) {
	t.Parallel()
	eachMonth(t, 2, func(t *testing.T, cfg site.Config) {
		cfg.Training = true
		bringsOwnJob := func(op site.Operation) bool { return op == site.IdleCluster || op == site.LinkFault }
		cfg.Operations = slices.DeleteFunc(cfg.Operations, bringsOwnJob)
		truth, recorded := simulate(t, cfg, live, "varve:run_")
		modeled := modeledRuns(t, recorded, cfg)
		runs := truth.Runs()
		assert.Equal(t, len(runs), len(modeled), "runs")

		s := runScore{score: newScore()}
		interruptions := 0
		for _, want := range runs {
			require.NotNil(t, modeled[want.Workload], describeRun(want))
			s.compare(want, modeled[want.Workload], cfg.Scheduler)
			interruptions += want.Interruptions
		}
		require.NotZero(t, interruptions)
		s.wrong.fail(t)
		assert.Less(t, s.sumOfErrors/float64(s.figures), 1.0, "mean error in points")
		t.Logf("score of %s: %d runs, %d interruptions; wrong: %s; tolerated: %s; %d bounds, %d figures, %d within two "+
			"points; mean error %.2f points, largest %.1f", t.Name(), len(runs), interruptions, s.wrong, s.tolerated,
			s.bounds, s.figures, s.withinTwoPoints, s.sumOfErrors/float64(s.figures), s.largestError)
	})
}
