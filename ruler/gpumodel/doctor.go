package gpumodel

import (
	"context"
	"slices"
	"time"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/series"
)

// Survey asks the rulers for a tenant's descriptions of exporters, and for the problems that they know of.
type Survey func(ctx context.Context, tenant string) (sources string, _ []gpu.Problem)

// Diagnose runs the doctor. The problems begin with those that the rulers know of, and those of the notes.
func (m *Model) Diagnose(ctx context.Context, tenant string, at time.Time, survey Survey) (*gpu.Diagnosis, error) {
	release, err := m.diagnoses.Acquire(ctx)
	if err != nil {
		return nil, err
	}
	defer release()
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
	return gpu.Patient{
		Sources: sources, ReplicaLabels: m.host.ReplicaLabels(tenant), ResourceLabels: m.opts.ResourceLabels(tenant),
	}
}

// sendersTimeout keeps the checks of senders from holding up the Status page, or the next step of the GPU model.
const sendersTimeout = 10 * time.Second

// SenderProblems returns those of the doctor's findings that come from how a tenant's senders label their series. They
// are cheap enough to look for in a fleet of any size. After an error, the result is valid but may be incomplete.
func (m *Model) SenderProblems(ctx context.Context, tenant string, survey Survey) ([]gpu.Problem, error) {
	ctx, cancel := context.WithTimeout(ctx, sendersTimeout)
	defer cancel()
	release, err := m.senderChecks.Acquire(ctx)
	if err != nil {
		return nil, err
	}
	defer release()
	builtIn, err := m.builtIn()
	if err != nil {
		return nil, err
	}
	now := m.host.Now()
	sources, _ := survey(ctx, tenant)
	return builtIn.CheckSenders(ctx, m.host.Query, now, m.patient(tenant, sources))
}

// lossesTimeout limits how long an unreachable distributor can delay the alerts.
const lossesTimeout = time.Second

// lostMetrics returns, by reason, the metrics of a tenant's model that distributors have recently failed to store.
func (m *Model) lostMetrics(ctx context.Context, tenant string) map[series.Reason][]string {
	ctx, cancel := context.WithTimeout(ctx, lossesTimeout)
	defer cancel()
	statuses, err := m.opts.Ingestion(ctx, tenant)
	if err != nil { // Senders move to the other distributors, which then report the same.
		m.host.Logger.Debug("failed to ask some distributors for lost metrics", "tenant", tenant, "err", err)
	}
	byReason := map[series.Reason][]string{}
	for _, status := range statuses {
		for _, lost := range status.Lost {
			reason := series.Reason(lost.Reason)
			byReason[reason] = append(byReason[reason], lost.Name)
		}
	}
	return byReason
}
