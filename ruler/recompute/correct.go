package recompute

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/late"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/ruler/host"
	"github.com/varvedb/varve/ruler/quarantine"
)

// correct computes up to a day of the GPU model again. No other results are ever replaced without a request.
func (w *worker) correct(ctx context.Context, j *job) error {
	var gaps []late.Gap
	for _, g := range j.gaps {
		gaps = append(gaps, g.Gap)
	}
	b := w.ofModel(w.tenant, Correcting, j.rules.Model, gaps)
	var p Part
	run := func(ctx context.Context) error {
		tr, err := w.rangeOf(ctx, j)
		if err != nil {
			return err
		}
		p, err = b.run(ctx, tr)
		return err
	}
	err := w.guard.Recover(host.AsModel(ctx), w.schedule.modelID, quarantine.NoVersion, run)
	switch {
	case err != nil:
		return err
	case p.Skipped.Kind == PendingDeletion:
		return errors.New(p.Skipped.String()) // The gap is retried until the deletion is final or canceled.
	case !p.Skipped.IsZero():
		j.skip(p.To, p.Skipped)
	case p.published:
		j.interval = p.Interval
		j.written = p.TimeRange
		w.host.Logger.Info("recomputed the GPU model", "tenant", w.tenant, "series", p.Scope,
			"from", cliutil.Time(p.From), "to", cliutil.Time(p.To), "samples", p.samples)
	}
	j.next = p.To
	j.staleUntil = p.StaleUntil
	w.reportFailures(j, p.failures)
	return nil
}

// rangeOf returns the steps of a correction. One that ends shortly before the last recorded step goes on to that step,
// from which live evaluation then continues. Otherwise the steps in between would contradict both until the next
// correction, and list a failure twice or one that has been overruled.
func (w *worker) rangeOf(ctx context.Context, j *job) (block.TimeRange, error) {
	tr := j.TimeRange
	later := block.TimeRange{From: tr.To, To: w.host.Now().UnixMilli()}
	if tr.To < j.horizon-j.rules.Model.FollowWindow.Milliseconds() || later.From >= later.To {
		return tr, nil
	}
	markers, err := LastSamples(ctx, w.host.QueryInTurn, rules.Named(j.rules.Model.Marker), later)
	for _, s := range markers {
		for _, p := range s.Floats { // A marker's value is its time in seconds.
			tr.To = max(tr.To, min(int64(math.Round(p.F*1000))+1, later.To))
		}
	}
	return tr, err
}

// laggingPause is the ratio of idle time to work time for lagging senders.
const laggingPause = 9

// correctThrottled is like correct, but takes at most a tenth of the ruler's time for all tenants together.
func (w *worker) correctThrottled(ctx context.Context, j *job) error {
	release, err := w.lagging.Acquire(ctx)
	if err != nil {
		return err
	}
	start := time.Now()
	err = w.correct(ctx, j)
	// Holding the only slot enforces the pause: after 10 s of work, the next correction waits for 90 s.
	time.AfterFunc(laggingPause*time.Since(start), release)
	return err
}

// Damage is a deletion that has removed some of the model's inputs or results.
type Damage struct {
	block.TimeRange                   // The steps that it affects.
	op              catalog.Operation // Only its ID may be shown to those who are not admins.
	// Erased is the range in which it has removed the completion marker, the series that marks a step as recorded, so
	// that recorded steps look unrecorded.
	Erased block.TimeRange
}

// Reason returns a reason of the given kind that names the deletion.
func (d Damage) Reason(kind ReasonKind) Reason {
	return Reason{Kind: kind, Detail: fmt.Sprintf(" (%s in varve bucket log)", d.op)}
}

// Damages returns the deletions so far that affect the model in tr. One in another cluster counts too, because it would
// change the fleet's totals.
func (r *Recomputer) Damages(ctx context.Context, tenant string, m *Model, tr block.TimeRange) ([]Damage, error) {
	return r.damages(ctx, tenant, r.ofModel(tenant, Correcting, m, nil).flows, m.Reach, m.Marker, tr)
}

// damages returns the deletions so far that affect some flows in tr. For reach and marker, see Model.
func (r *Recomputer) damages(
	ctx context.Context, tenant string, flows []flow, reach func(t int64) int64, marker string, tr block.TimeRange,
) ([]Damage, error) {
	v, err := r.host.Catalog.Read(ctx, tenant)
	if err != nil {
		return nil, err
	}
	var found []Damage
	completionMarker := labels.FromStrings(model.MetricNameLabel, marker)
	inputs := block.TimeRange{From: tr.From - reach(tr.From), To: tr.To}
	for _, op := range v.Deletions() {
		if op.State == block.TombstoneCanceled || !op.Overlaps(inputs) {
			continue
		}
		tombstones, err := v.Compile(op) // One at a time, because no limit bounds the memory of completed ones.
		if err != nil {
			return nil, err
		}
		t := tombstones[0] // The catalog validates that a deletion has exactly one.
		if !slices.ContainsFunc(flows, func(f flow) bool { return f.isChangedBy(t) }) {
			continue
		}
		d := Damage{TimeRange: block.TimeRange{From: t.From, To: t.To + reach(tr.To)}, op: op}
		if t.Matches(completionMarker.Get) {
			d.Erased = t.TimeRange()
		}
		found = append(found, d)
	}
	return found, nil
}
