package recompute

import (
	"context"
	"time"

	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/ruler/quarantine"
)

const (
	// maxFillAge is how far back ingesters accept samples by default.
	maxFillAge = 7 * 24 * time.Hour
	// maxFillSteps limits a job, so that gaps and tenants take turns. It is halved for each failure, such as a timeout.
	// The count of failures is capped at maxFailures, so the limit falls from 256 steps to 1, and never to 0.
	maxFillSteps = 1 << maxFailures
	fillTimeout  = 5 * time.Minute
)

// fill records steps that a tenant's own rules have missed or failed at. It only adds samples, by the path and within
// the limits of live evaluation.
func (w *worker) fill(ctx context.Context, j *job) error {
	// schedule.take gives a fill exactly one gap, and the job covers its steps in [j.From, j.To).
	g := j.gaps[0]
	if oldest := w.host.Now().Add(-maxFillAge); j.From < oldest.UnixMilli() {
		// Skip an hour more, or the rest of the gap would be too old again by the time of the next job.
		j.skip(min(j.To, oldest.Add(time.Hour).UnixMilli()), Reason{Detail: "the steps are more than a week old"})
		return nil
	}
	release, err := w.fills.Acquire(ctx)
	if err != nil {
		return err
	}
	defer release()

	// Like live evaluation, a fill can crash the process.
	quarantined, err := w.guard.RunReplay(ctx, quarantine.Fill, g.Group, g.Version, func(ctx context.Context) error {
		return w.replayGap(ctx, j)
	})
	if quarantined != "" {
		j.skip(j.To, Reason{Detail: "the group's gaps are not filled until it changes, because " + quarantined})
	}
	return err
}

// replayGap records the first steps of the job's gap. It advances j.next as it goes, so a failure keeps the progress.
func (w *worker) replayGap(ctx context.Context, j *job) error {
	ctx, cancel := context.WithTimeout(ctx, fillTimeout)
	defer cancel()
	g := j.gaps[0]
	maxSteps := int64(maxFillSteps) >> g.failures
	tr := block.TimeRange{From: j.From, To: min(j.To, j.From+maxSteps*j.group.Interval.Milliseconds())}
	var failed failures
	// Preserve skips the steps at which a rule already has results. Up to the timestamp g.Missed, the group is known to
	// have recorded nothing, so stored series that merely share a rule's name do not count as results.
	replay := rules.Replay{
		Groups:        []*rules.Group{&j.group},
		Query:         w.host.QueryBehindModel,
		MaxBytes:      w.host.MaxResultBytes(),
		MinTime:       tr.From,
		MaxTime:       tr.MaxTime(),
		Preserve:      true,
		Missed:        g.Missed,
		ReplicaLabels: w.host.ReplicaLabels(w.tenant),
		OnError:       failed.add,
		Write:         func(ctx context.Context, _ *rules.Rule, m promql.Matrix) error { return w.host.WriteResults(ctx, m) },
		Progress:      func(t int64) { j.next = t + 1 },
	}
	_, err := replay.Run(ctx)
	w.reportFailures(j, failed)
	j.written = block.TimeRange{From: j.From, To: min(j.next, g.Missed+1)}
	return err
}

// skip leaves the steps before next as they are, and tells the tenant why.
func (j *job) skip(next int64, reason Reason) {
	j.next = next
	tr := block.TimeRange{From: j.From, To: next}
	j.notes = append(j.notes, Note{Group: j.gaps[0].Group, MinTime: tr.From, MaxTime: tr.MaxTime(), Reason: reason})
}

func (w *worker) reportFailures(j *job, f failures) {
	if f.count > 0 {
		w.host.CountFailedRules(w.tenant, f.count)
		n := Note{Group: j.gaps[0].Group, MinTime: f.mint, MaxTime: f.maxt, Reason: Reason{Detail: f.first}}
		n.OfExtension = j.gaps[0].kind() != ruleGap
		j.notes = append(j.notes, n)
	}
}

// failures sums up the evaluations of a replay that have failed.
type failures struct {
	count      int
	mint, maxt int64  // The first and the last step.
	first      string // The message of the first failure.
}

// add is a rules.Replay.OnError.
// It returns nil, so that the replay goes on with the other steps.
func (f *failures) add(r *rules.Rule, steps rules.Steps, err error) error {
	if f.count == 0 {
		f.mint = steps.Start
		f.first = "rule " + r.Name + " failed: " + err.Error()
	}
	f.mint, f.maxt = min(f.mint, steps.Start), max(f.maxt, steps.End)
	f.count += steps.Len()
	return nil
}
