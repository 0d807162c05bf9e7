package gpumodel

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/ruler/host"
	"github.com/varvedb/varve/ruler/recompute"
)

// Survey asks the rulers for a tenant's descriptions of exporters, and for the problems that they know of.
type Survey func(ctx context.Context, tenant string) (sources string, _ []gpu.Problem)

// Diagnose runs the doctor. The problems begin with those that the rulers know of, and those of the notes.
func (m *Model) Diagnose(ctx context.Context, tenant string, at time.Time, survey Survey) (*gpu.Diagnosis, error) {
	slot := m.diagnoses.Request(fair.Reader(ctx))
	defer slot.Release()
	if err := slot.Wait(ctx); err != nil {
		return nil, err
	}
	builtIn, err := m.builtIn()
	if err != nil {
		return nil, err
	}
	sources, known := survey(ctx, tenant)
	patient := m.patient(tenant, sources)
	patient.OtherTenants = m.opts.OtherTenants(ctx, tenant)
	patient.LostMetrics = m.lostMetrics(ctx, tenant)
	diagnosis, err := builtIn.Diagnose(ctx, m.host.Query, at, patient)
	if err != nil {
		return nil, err
	}
	diagnosis.Problems = slices.Insert(diagnosis.Problems, 0, append(known, m.notedProblems(ctx, tenant)...)...)
	return diagnosis, nil
}

// patient describes a tenant's settings to the doctor.
func (m *Model) patient(tenant, sources string) gpu.Patient {
	p := gpu.Patient{Sources: sources, ReplicaLabels: m.host.ReplicaLabels(tenant)}
	if m.opts.ResourceLabels != nil {
		p.ResourceLabels = m.opts.ResourceLabels(tenant)
	}
	return p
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
		// A note about a sender has no group.
		if n.Group == "" || n.Group == ID(tenant) {
			problems = append(problems, problemOf(n))
		}
	}
	return problems
}

// problemOf converts a note about a sender or the GPU model.
func problemOf(n recompute.Note) gpu.Problem {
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
		p.Fix = backfillAdvice(n)
	case n.Reason.Kind == recompute.PendingDeletion:
		p.Fix = "Undo the deletion with varve bucket undo. Or wait until it is final, which varve bucket erase " +
			"brings forward, and run a backfill. That drops the time of any GPUs whose samples were deleted."
	case n.Reason.Kind == recompute.Expired:
		p.Summary = fmt.Sprintf("The GPU model came too late for the samples from %s to %s, because %s. "+
			"The ledger may lack that time.", cliutil.Time(n.MinTime), cliutil.Time(n.MaxTime), n.Reason)
		p.Fix = "Within --undo.window, a longer raw period in --retention brings the samples back. " +
			"Later, delete those days, erase them, and import them again. " + backfillAdvice(n)
	}
	return p
}

func backfillAdvice(n recompute.Note) string {
	return fmt.Sprintf("A backfill computes those days again, from the stored samples and with today's settings. "+
		"It needs a server with --web.enable-admin-api:\n"+
		"varve rules backfill --gpu --replace --start=%s --end=%s", cliutil.Day(n.MinTime),
		cliutil.Day(block.UTCDays.Day(n.MaxTime).To))
}
