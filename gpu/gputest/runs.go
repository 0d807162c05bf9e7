package gputest

import (
	"fmt"
	"maps"
	"math"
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
		from := MinuteOf(read("last_over_time", run.MetricStart, "cluster")[get("cluster")])
		to := MinuteOf(read("last_over_time", run.MetricEnd, "cluster")[get("cluster")])
		name := path.Join(get("user"), get("workload"))
		line := fmt.Sprintf("run %s %s %s", name, o.formatSpan(max(0, from), to), get("state"))
		if condition := get("condition"); condition != "" {
			line += " and " + condition
		}
		for _, seconds := range read("last_over_time", run.MetricUnsavedSeconds, "cluster") {
			line += fmt.Sprintf(", %v unsaved", seconds/60)
		}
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
		for state, open := range o.By(end, fmt.Sprintf("last_over_time(%s{cluster=%q, workload=%q, run=%q}[1y])",
			run.MetricOpenSeconds, get("cluster"), get("workload"), get("run")), "state") {
			if get("service") == "" {
				seconds["open and "+state] = open
			}
		}
		for _, phase := range append(run.Phases(), run.Serving, "open and busy", "open and idle") {
			if seconds[phase] != 0 {
				parts = append(parts, fmt.Sprint(math.Round(seconds[phase]/6)/10, " ", phase))
			}
		}
		line += ":\n  " + strings.Join(parts, ", ")
		if reason := get("upper_bound"); reason != "" {
			line += " (bound: " + reason + ")"
		}
		lines = append(lines, line)
	}
	return slices.Sorted(slices.Values(lines))
}

// checkRuns asserts what holds for the runs of every case.
func (o Outcome) checkRuns(pos string) {
	total := func(function, metric string) map[string]float64 {
		return o.By(Minute(o.last), fmt.Sprintf(`%s(%s{workload!=""}[1y])`, function, metric), "workload")
	}
	booked := total("sum_over_time", run.MetricSeconds)
	latestInfo := fmt.Sprintf(`topk by (origin, namespace, workload, run) (1, label_replace(
		label_join(max_over_time(%s[1y]), "origin", "", "cluster"), "origin", "", %q, ".+"))`,
		run.MetricInfo, run.BeganUnnamed)
	open := o.By(Minute(o.last), fmt.Sprintf(
		"last_over_time(%s[1y]) and on (cluster, workload, run, team, user, service) %s",
		run.MetricOpenSeconds, latestInfo), "workload")
	for workload, held := range total("sum_over_time", ledger.GPUSeconds) {
		assert.Equal(o.T, held, booked[workload]+open[workload], "%s: the time of %s must add up", pos, workload)
	}
	assert.Empty(o.T, o.Spans(run.MetricSeconds+" <= 0"), "%s: booked time must not move", pos)
}
