package gputest

import (
	"fmt"
	"maps"
	"path"
	"slices"
	"strings"

	"github.com/stretchr/testify/assert"

	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/gpu/run"
)

// runs lists the runs, as in "run 7 0-60 completed, waited 5m: 10 starting, 50 productive".
func (o Outcome) runs() (lines []string) {
	end := Minute(o.last)
	for _, s := range o.At(end, "topk by (workload, run) (1, max_over_time("+run.MetricInfo+"[1y]))") {
		get := s.Metric.Get
		read := func(function, metric, by string) map[string]float64 {
			return o.By(end, fmt.Sprintf("%s(%s{workload=%q, run=%q}[1y])", function, metric, get("workload"), get("run")), by)
		}
		from := MinuteOf(read("last_over_time", run.MetricStart, "cluster")[""])
		to := MinuteOf(read("last_over_time", run.MetricEnd, "cluster")[""])
		name := path.Join(get("user"), get("workload"))
		line := fmt.Sprintf("run %s %s %s", name, o.formatSpan(max(0, from), to), get("state"))
		for _, seconds := range read("max_over_time", run.MetricAttemptWait, "cluster") {
			line += fmt.Sprintf(", waited %vm", seconds/60)
		}
		if _, isLowerBound := read("max_over_time", run.MetricAttemptWait, "lower_bound")["true"]; isLowerBound {
			line += " or more"
		}
		interruptions := read("sum_over_time", run.MetricInterruptions, "failure")
		for _, id := range slices.Sorted(maps.Keys(interruptions)) {
			line += fmt.Sprintf(", interrupted %v", interruptions[id])
			if id != "" {
				line += fmt.Sprint(" by #", slices.Index(o.failureIDs(), id)+1)
			}
		}
		var parts []string
		seconds := read("sum_over_time", run.MetricSeconds, "phase")
		for _, phase := range append(run.Phases(), run.Serving) {
			if seconds[phase] != 0 {
				parts = append(parts, fmt.Sprint(seconds[phase]/60, " ", phase))
			}
		}
		lines = append(lines, line+":\n  "+strings.Join(parts, ", "))
	}
	return slices.Sorted(slices.Values(lines))
}

// checkRuns asserts what holds for the runs of every case.
func (o Outcome) checkRuns(pos string) {
	assert.Empty(o.T, o.Spans("sum by (workload) ("+run.MetricSeconds+") != sum by (workload) ("+ledger.GPUSeconds+")"),
		"%s: a run's phases must add up", pos)
	assert.Empty(o.T, o.At(Minute(o.last), "sum by (workload, phase) (sum_over_time("+run.MetricSeconds+"[1y])) < 0"),
		"%s: only booked time may move", pos)
}
