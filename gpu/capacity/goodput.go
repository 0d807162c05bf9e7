package capacity

import (
	"context"
	"fmt"
	"strings"

	"github.com/varvedb/varve/gpu/capacity/runs"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/run"
	"github.com/varvedb/varve/pkg/rules"
)

const goodputTable = "goodput"

// runTotals holds the sums of the runs of each team over the report's range.
type runTotals struct {
	seconds, nodeSeconds, interruptions, waitSeconds, waits tally.Amounts

	notes []string
}

func inPhase(phases ...string) string { return fmt.Sprintf("phase=~%q", strings.Join(phases, "|")) }

// readRunTotals starts the queries. dst is complete only after rd.Wait.
func (r *Request) readRunTotals(ctx context.Context, query rules.QueryFunc, rd *tally.Reader, dst *runTotals) {
	by := []string{"team"}
	rd.StartInstant(&dst.seconds, r.Total(run.TeamSeconds, []string{"team", "phase"}, inPhase(run.Phases()...)), r.End)
	rd.StartInstant(&dst.nodeSeconds, r.Total(run.TeamNodeSeconds, by), r.End)
	rd.StartInstant(&dst.interruptions, r.Total(run.TeamInterruptions, by), r.End)
	rd.StartInstant(&dst.waitSeconds, r.Total(run.TeamWaitSeconds, by), r.End)
	rd.StartInstant(&dst.waits, r.Total(run.TeamWaits, by), r.End)
	if r.shows(goodputTable) {
		rd.Go(func() (err error) {
			dst.notes, err = runs.DescribeMissing(ctx, query, r.Scope)
			return err
		})
	}
}

// phaseHours returns the measure of the jobs' time in some phases.
func (b builder) phaseHours(id string, by []string, phases ...string) measure {
	query := b.Total(run.TeamSeconds, by, inPhase(phases...)) + " / 3600"
	groups := b.runTotals.seconds.Where("phase", phases...).Groups(by...)
	return sumOf(Column{ID: id, Title: titleOf(id), Unit: unitHours, Query: query}, groups, 3600)
}

// runTotal returns the measure of one of runTotals' sums.
func (b builder) runTotal(metric string, sums tally.Amounts, by []string) measure {
	return sumOf(Column{Query: b.Total(metric, by)}, sums.Groups(by...), 1)
}

func scaled(m measure, factor float64, unit string) measure {
	column := Column{ID: m.ID, Title: m.Title, Unit: unit, Query: fmt.Sprintf("%s * %g", m.Query, factor)}
	return measure{column, func(key string) float64 { return m.value(key) * factor }}
}

func (b builder) meanWait(by []string) measure {
	seconds := ratio("meanWait", "Mean wait",
		b.runTotal(run.TeamWaitSeconds, b.runTotals.waitSeconds, by), b.runTotal(run.TeamWaits, b.runTotals.waits, by))
	return scaled(seconds, 1.0/3600, unitDuration)
}

// runMeasures describe the runs of the whole fleet, or of each team.
func (b builder) runMeasures(by ...string) []measure {
	t := b.runTotals
	goodput := ratio("goodput", "Goodput, at most",
		b.phaseHours(run.Productive, by, run.Productive), b.phaseHours("held", by, run.Phases()...))
	interruptions := ratio("interruptionRate", "Interruptions",
		b.runTotal(run.TeamInterruptions, t.interruptions, by), b.runTotal(run.TeamNodeSeconds, t.nodeSeconds, by))
	return []measure{goodput, b.meanWait(by), scaled(interruptions, 1000*86400, "per 1,000 node-days")}
}

func (b builder) goodput() *Table {
	by := []string{"team"}
	held := b.phaseHours("held", by, run.Phases()...)
	measures := append(b.runMeasures(by...), held)
	for _, phase := range run.Phases() {
		measures = append(measures, b.phaseHours(phase, by, phase))
	}
	t := table(goodputTable, "Goodput by team", by, keys(b.runTotals.seconds.Groups(by...)), measures, held)
	t.Note = "Goodput is the productive share of the time of jobs; services have none. It is an upper bound for jobs " +
		"without a global step, whose redone work is unknown. Time counts when a job's steps show what it was for, which " +
		"can be an hour later. Unlike the ledger's, stalled and blocked time counts from the last step."
	return t
}
