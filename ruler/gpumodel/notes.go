package gpumodel

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/ruler/host"
	"github.com/varvedb/varve/ruler/recompute"
)

// Gaps returns the time ranges in which a tenant's model and ledger have yet to be recomputed.
func (m *Model) Gaps(ctx context.Context, tenant string) (ranges []block.TimeRange, _ error) {
	gaps, err := m.recomputer.Gaps(ctx, tenant, m.Rules)
	for _, g := range gaps {
		if g.Group == ID(tenant) {
			ranges = append(ranges, block.Inclusive(g.MinTime, g.MaxTime))
		}
	}
	return ranges, err
}

// Omissions returns the time ranges in which a tenant's ledger was due to be recomputed, but has been left as it
// is. Late samples of those ranges are not billed.
func (m *Model) Omissions(ctx context.Context, tenant string) (omissions []tally.Omission, _ error) {
	ctx, cancel := context.WithTimeout(bucket.FailFast(ctx), host.StatusTimeout)
	defer cancel()
	notes, err := m.recomputer.Notes.ReadRetained(ctx, tenant)
	if err != nil {
		return nil, err
	}
	waiting, err := m.recomputer.WaitingForDeletions(ctx, tenant, m.Rules)
	for _, n := range slices.Concat(waiting, notes) {
		if n.Group == ID(tenant) && !n.OfExtension {
			tr := block.Inclusive(n.MinTime, n.MaxTime)
			omissions = append(omissions, tally.Omission{TimeRange: tr, Reason: n.Reason.String()})
		}
	}
	return omissions, err
}

// notedProblems reports the steps that were not computed, and the lagging senders.
func (m *Model) notedProblems(ctx context.Context, tenant string) []gpu.Problem {
	ctx, cancel := context.WithTimeout(ctx, host.StatusTimeout)
	defer cancel()
	notes, notesErr := m.recomputer.Notes.Read(ctx, tenant)
	waiting, err := m.recomputer.WaitingForDeletions(ctx, tenant, m.Rules)
	if err := errors.Join(notesErr, err); err != nil {
		return []gpu.Problem{{Summary: fmt.Sprint("failed to list gaps: ", err), Fix: "Check the bucket."}}
	}
	return Problems(tenant, append(waiting, notes...))
}

// Problems converts the notes about senders and the GPU model.
func Problems(tenant string, notes []recompute.Note) (problems []gpu.Problem) {
	for _, n := range notes {
		if n.Sender != "" || n.Group == ID(tenant) {
			problems = append(problems, problemOf(tenant, n))
		}
	}
	return problems
}

// problemOf converts a note about a sender or the GPU model.
func problemOf(tenant string, n recompute.Note) gpu.Problem {
	if n.Group == "" {
		return gpu.Problem{
			Summary: n.Reason.String(),
			Fix:     "Check the sender's clock and its remote write queue. If the lag is normal, raise --rules.query-offset.",
		}
	}
	p := gpu.Problem{
		Summary: fmt.Sprintf("The GPU model may lack late samples, missed steps or verdicts from %s to %s, because %s.",
			cliutil.Time(n.MinTime), cliutil.Time(n.MaxTime), n.Reason),
		Fix: "As long as that is so, a backfill cannot correct them either.",
	}
	switch {
	case n.Reason.BackfillHelps():
		p.Fix = backfillAdvice(tenant, n)
	case n.Reason.Kind == recompute.PendingDeletion:
		p.Fix = "Undo the deletion with varve bucket undo. Or wait until it is final, which varve bucket erase " +
			"brings forward, and run a backfill. That drops the time of any GPUs whose samples were deleted."
	case n.Reason.Kind == recompute.Expired:
		p.Summary = fmt.Sprintf("The GPU model came too late for the samples from %s to %s, because %s. "+
			"The ledger may lack that time.", cliutil.Time(n.MinTime), cliutil.Time(n.MaxTime), n.Reason)
		p.Fix = "Within --undo.window, a longer raw period in --retention brings the samples back. " +
			"Later, delete those days, erase them, and import them again. " + backfillAdvice(tenant, n)
	}
	return p
}

func backfillAdvice(tenant string, n recompute.Note) string {
	return "A backfill computes those days again, from the stored samples and with today's settings. " +
		"It needs a server with --web.enable-admin-api:\n" +
		cliutil.ModelBackfill(tenant, cliutil.Day(n.MinTime), cliutil.Day(block.UTCDays.Day(n.MaxTime).To))
}
