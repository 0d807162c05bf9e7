package report

import (
	"fmt"
	"strings"

	"github.com/varvedb/varve/gpu/capacity/runs"
	"github.com/varvedb/varve/gpu/capacity/table"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/run"
)

var goodputTables = []*Definition{{
	ID: "goodput", params: ofDividedList, build: goodput,
	notes: func(r *reader) []string {
		missing, err := runs.DescribeMissing(r.ctx, r.query, r.book.Scope)
		r.check(err)
		return append(rangeNotes(r), missing...)
	},
}}

func inPhase(phases ...string) string { return fmt.Sprintf("phase=~%q", strings.Join(phases, "|")) }

var phasesOf = shared(func(r *reader) tally.Amounts {
	return r.total(run.TeamSeconds, []string{"team", "phase"}, inPhase(run.Phases()...))
})

// phaseHours returns the measure of the jobs' time in some phases.
func phaseHours(r *reader, id string, by []string, phases ...string) measure {
	return hoursOf(id, titleOf(id), phasesOf(r).Where("phase", phases...).Groups(by...)).
		withQuery(r.book.Total(run.TeamSeconds, by, inPhase(phases...)) + " / 3600").visibleIf(r.book.Sees(run.TeamSeconds))
}

// runTotal returns the measure of a sum of runs by team.
func runTotal(r *reader, metric string, by []string) measure {
	return sumOf("", "", "", r.total(metric, by).Groups(by...), 1).
		withQuery(r.book.Total(metric, by)).visibleIf(r.book.Sees(metric))
}

func meanWait(r *reader, by ...string) measure {
	seconds := ratio("", "", runTotal(r, run.TeamWaitSeconds, by), runTotal(r, run.TeamWaits, by))
	return seconds.scaled("meanWait", "Mean wait", unitDuration, 1.0/3600)
}

// runMeasures describe the runs of the whole fleet, or of each team.
func runMeasures(r *reader, by ...string) []measure {
	goodput := ratio("goodput", "Goodput, at most",
		phaseHours(r, run.Productive, by, run.Productive), phaseHours(r, "held", by, run.Phases()...))
	interruptions := ratio("", "", runTotal(r, run.TeamInterruptions, by), runTotal(r, run.TeamNodeSeconds, by)).
		scaled("interruptionRate", "Interruptions", "per 1,000 node-days", 1000*86400)
	return []measure{goodput, meanWait(r, by...), interruptions}
}

func goodput(r *reader) *table.Table {
	by := []string{"team"}
	held := phaseHours(r, "held", by, run.Phases()...)
	measures := append(runMeasures(r, by...), held)
	for _, phase := range run.Phases() {
		measures = append(measures, phaseHours(r, phase, by, phase))
	}
	t := newTable("Goodput by team", by, keys(phasesOf(r).Groups(by...)), measures, held)
	t.Note = "Goodput is the productive share of the time of jobs; services have none. It is an upper bound for jobs " +
		"without a global step, whose redone work is unknown. Time counts when a job's steps show what it was for, which " +
		"can be an hour later. Unlike the ledger's, stalled and blocked time counts from the last step."
	return t
}
