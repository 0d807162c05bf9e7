package capacity

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/gpu/run"
	"github.com/varvedb/varve/pkg/rules"
)

const goodputTable = "goodput"

// runTotals holds the sums of the runs of each team over the report's range.
type runTotals struct {
	seconds, nodeSeconds, interruptions, waitSeconds, waits amounts

	notes []string
}

func inPhase(phases ...string) string { return fmt.Sprintf("phase=~%q", strings.Join(phases, "|")) }

// readRunTotals starts the queries. dst is complete only after rd.wait.
func (r *Request) readRunTotals(rd *reader, dst *runTotals) {
	by := []string{"team"}
	rd.startInstant(&dst.seconds, r.total(run.TeamSeconds, []string{"team", "phase"}, inPhase(run.Phases()...)), r.End)
	rd.startInstant(&dst.nodeSeconds, r.total(run.TeamNodeSeconds, by), r.End)
	rd.startInstant(&dst.interruptions, r.total(run.TeamInterruptions, by), r.End)
	rd.startInstant(&dst.waitSeconds, r.total(run.TeamWaitSeconds, by), r.End)
	rd.startInstant(&dst.waits, r.total(run.TeamWaits, by), r.End)
	if r.Table == "" || r.Table == goodputTable {
		rd.group.Go(func() (err error) {
			dst.notes, err = r.describeMissingRuns(rd.ctx, rd.query)
			return err
		})
	}
}

// phaseHours returns the measure of the jobs' time in some phases.
func (b builder) phaseHours(id string, by []string, phases ...string) measure {
	query := b.total(run.TeamSeconds, by, inPhase(phases...)) + " / 3600"
	groups := b.runTotals.seconds.where("phase", phases...).groups(by...)
	return sumOf(Column{ID: id, Title: titleOf(id), Unit: unitHours, Query: query}, groups, 3600)
}

// runMeasures describe the runs of the whole fleet, or of each team.
func (b builder) runMeasures(by ...string) []measure {
	total := func(metric string, sums amounts) measure {
		return sumOf(Column{Query: b.total(metric, by)}, sums.groups(by...), 1)
	}
	scaled := func(m measure, factor float64, unit string) measure {
		column := Column{ID: m.ID, Title: m.Title, Unit: unit, Query: fmt.Sprintf("%s * %g", m.Query, factor)}
		return measure{column, func(key string) float64 { return m.value(key) * factor }}
	}
	t := b.runTotals
	goodput := ratio("goodput", "Goodput, at most",
		b.phaseHours(run.Productive, by, run.Productive), b.phaseHours("held", by, run.Phases()...))
	wait := ratio("meanWait", "Mean wait", total(run.TeamWaitSeconds, t.waitSeconds), total(run.TeamWaits, t.waits))
	interruptions := ratio("interruptionRate", "Interruptions",
		total(run.TeamInterruptions, t.interruptions), total(run.TeamNodeSeconds, t.nodeSeconds))
	return []measure{
		goodput, scaled(wait, 1.0/3600, unitDuration), scaled(interruptions, 1000*86400, "per 1,000 node-days"),
	}
}

func (b builder) goodput() *Table {
	by := []string{"team"}
	held := b.phaseHours("held", by, run.Phases()...)
	measures := append(b.runMeasures(by...), held)
	for _, phase := range run.Phases() {
		measures = append(measures, b.phaseHours(phase, by, phase))
	}
	t := table(goodputTable, "Goodput by team", by, keys(b.runTotals.seconds.groups(by...)), measures, held)
	t.Note = "Goodput is the productive share of the time of jobs; services have none. It is an upper bound for jobs " +
		"without checkpoint metrics, whose redone work is unknown. Work is deducted when it is lost, so the productive " +
		"time of a short range can be negative. Unlike the ledger's, stalled and blocked time counts from the last step."
	return t
}

// describeMissingRuns returns a note if the ledger has workloads in hours that have no runs.
func (r *Request) describeMissingRuns(ctx context.Context, query rules.QueryFunc) ([]string, error) {
	allocated := r.sumOver(ledger.TeamSeconds, time.Hour, nil, inState(allocatedStates...))
	missing := timeline{}
	rd := newReader(ctx, query)
	rd.startTimeline(missing, allocated+" unless "+r.sumOver(run.TeamSeconds, time.Hour, nil), r.span().everyHour())
	if _, err := rd.wait(); err != nil || len(missing) == 0 {
		return nil, err
	}

	// GPUs whose workloads are unknown have no runs either, and a backfill would add none. The series of workloads tell
	// the cases apart. There are many, so only the busiest hour is read.
	hours := slices.Sorted(maps.Keys(missing))
	busiest := slices.MaxFunc(hours, func(a, b int64) int { return cmp.Compare(missing[a].sum(), missing[b].sum()) })
	var named amounts
	rd = newReader(ctx, query)
	rd.startInstant(&named, r.sumOver(ledger.WorkloadSeconds, time.Hour, nil), time.Unix(busiest+3600, 0))
	if _, err := rd.wait(); err != nil || len(named) == 0 {
		return nil, err
	}

	reason := "an earlier build of Varve recorded them"
	if r.Restriction != "" {
		reason += ", or this credential cannot see their runs"
	}
	utc := func(seconds int64) string { return time.Unix(seconds, 0).UTC().Format(time.RFC3339) }
	return []string{fmt.Sprintf("Runs and goodput leave out %d of the hours, because %s. A backfill adds them, but also "+
		"bills those whole days by today's rules. It needs their raw samples, and a server with --web.enable-admin-api. "+
		"Run on one line: varve rules backfill --gpu --replace --start=%s --end=%s --tenant=%s",
		len(hours), reason, utc(hours[0]), utc(hours[len(hours)-1]+3600), r.Tenant)}, nil
}
