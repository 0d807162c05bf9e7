package ruler

import (
	"fmt"
	"slices"
	"time"
)

// An evaluation overruns if it takes longer than its group's interval. Its alerts are then late, and steps are missed.

// minOverrunWarning is the duration from which an overrun also is a warning, which the UI and the doctor show. A group
// with an interval of seconds may overrun it without delaying anybody.
const minOverrunWarning = time.Minute

// reportOverrun returns the status of a group in which no rule is "ok" if its last evaluation has overrun, or its
// current one is doing so. It goes by the time of the request, because an evaluation may not end for a long while. run
// may be nil. g is shared, and stays as it is.
func (s *tenantStatus) reportOverrun(run *runner, g *groupStatus) *groupStatus {
	if run == nil {
		return g
	}
	interval := time.Duration(g.Interval * float64(time.Second))
	took := time.Duration(g.EvaluationTime * float64(time.Second))
	what := "the last evaluation took"
	if since := run.evaluatingSince.Load(); since != nil && time.Since(*since) > interval {
		took = time.Since(*since)
		what = "the evaluation has been running for"
	}
	if took <= interval {
		return g
	}

	problem := fmt.Sprintf("%s %s, which is longer than the interval of %s, so alerts are late and steps are missed",
		what, took.Round(time.Millisecond), interval)
	if took > minOverrunWarning {
		s.Warnings = append(s.Warnings, fmt.Sprintf("%s: %q: %s", g.File, g.Name, problem))
	}
	late := *g
	late.Rules = slices.Clone(g.Rules)
	for i, rule := range late.Rules {
		if rule.Health == "ok" {
			failing := *rule
			failing.Health = "err"
			failing.LastError = problem
			late.Rules[i] = &failing
		}
	}
	return &late
}
