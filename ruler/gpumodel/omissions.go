package gpumodel

import (
	"context"
	"slices"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/ruler/host"
)

// Gaps returns the time ranges in which a tenant's model and ledger have yet to be recomputed.
func (m *Model) Gaps(ctx context.Context, tenant string) (ranges []block.TimeRange, _ error) {
	gaps, err := m.recomputer.Gaps(ctx, tenant, m.Rules)
	for _, g := range gaps {
		if g.Version == "" { // Only the gaps of a tenant's own groups have one.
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
