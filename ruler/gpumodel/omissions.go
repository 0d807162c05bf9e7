package ruler

import (
	"context"
	"fmt"
	"slices"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/pkg/bucket"
)

// ModelOmissions returns the time ranges in which a tenant's ledger was due to be recomputed, but has been left as it
// is. Late samples of those ranges are not billed.
func (r *Ruler) ModelOmissions(ctx context.Context, tenant string) (omissions []tally.Omission, _ error) {
	ctx, cancel := context.WithTimeout(bucket.FailFast(ctx), statusTimeout)
	defer cancel()
	notes, err := r.readRetainedNotes(ctx, tenant)
	if err != nil {
		return nil, err
	}
	waiting, err := r.waitingForDeletions(ctx, tenant)
	for _, n := range slices.Concat(waiting, notes) {
		if n.Group == modelID(tenant) && !n.OfExtension {
			omissions = append(omissions, tally.Omission{TimeRange: block.Inclusive(n.MinTime, n.MaxTime), Reason: n.Reason})
		}
	}
	return omissions, err
}

// waitingForDeletions returns a note for each deletion that holds back a gap of the GPU model until it is final or
// undone. These notes are not stored, so they end with the wait.
func (r *Ruler) waitingForDeletions(ctx context.Context, tenant string) (notes []note, _ error) {
	w := r.newWorker(tenant)
	if err := w.read(ctx); err != nil || w.schedule.model == nil {
		return nil, err
	}
	subject := r.newModelBackfill(tenant, correcting, w.schedule.model, nil).subject.(*modelSubject)
	for _, g := range w.schedule.gaps {
		if g.kind() == ruleGap {
			continue
		}
		tr := block.Inclusive(g.MinTime, g.MaxTime)
		damages, err := subject.damages(ctx, tr)
		if err != nil {
			return nil, err
		}
		for _, d := range damages {
			if d.op.State == block.TombstonePending && d.op.Overlaps(tr) {
				reason := fmt.Sprintf("%s (%s in varve bucket log)", reasonDeletion, d.op)
				notes = append(notes, note{Group: g.Group, MinTime: g.MinTime, MaxTime: g.MaxTime, Reason: reason})
			}
		}
	}
	return notes, nil
}
