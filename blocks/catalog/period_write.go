package catalog

import (
	"slices"

	"github.com/oklog/ulid/v2"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/downsample"
)

// This file tells compaction and retention which parts of a period are due, and which blocks may go. See [Period].

// Merged returns the received block if there is only one and it spans the period, and otherwise nil.
func (p *Period) Merged() *block.Manifest {
	if len(p.Received) != 1 || p.Received[0].TimeRange() != p.TimeRange {
		return nil
	}
	return p.Received[0]
}

// Compacted returns the raw block from which aggregates are derived, or nil while a merge or deduplication is due.
func (p *Period) Compacted() *block.Manifest {
	if p.Deduplicated.State == Current {
		return p.Deduplicated.Block
	}
	if m := p.Merged(); m != nil && p.lacksFormerLabel(m) {
		return m
	}
	return nil
}

// NeedsCompaction reports whether the received blocks have yet to be merged or deduplicated.
func (p *Period) NeedsCompaction() bool { return len(p.Received) > 0 && p.Compacted() == nil }

// lacksFormerLabel reports whether deduplication has removed a label from m that is no longer a replica label. If m is
// a received block, that cannot be corrected, so Compacted takes it as it is.
func (p *Period) lacksFormerLabel(m *block.Manifest) bool {
	return !m.CanDeduplicateBy(p.replicaLabels)
}

// canChangeLabels reports whether all aggregates can be built again with the present replica labels.
func (p *Period) canChangeLabels() bool {
	return p.HasAllRawSamples() && !slices.ContainsFunc(p.Received, p.lacksFormerLabel)
}

// IsDownsampled reports whether the aggregates need no rebuild: they are current, or they were deduplicated by other
// replica labels and the samples to correct that are gone.
func (p *Period) IsDownsampled(a Aggregates) bool {
	return a.State == Current || (a.State == OtherLabels && !p.canChangeLabels())
}

// Lasting returns the versions of the aggregates, except those that are about to be rebuilt with other replica labels.
func (p *Period) Lasting(a Aggregates) []*block.Manifest {
	return where(a.Versions, func(m *block.Manifest) bool {
		return m.IsDeduplicatedBy(p.replicaLabels) || !p.canChangeLabels()
	})
}

// Complete returns the versions that are not partial. Only those outlive raw samples.
func (a Aggregates) Complete() []*block.Manifest { return where(a.Versions, isComplete) }

func isComplete(m *block.Manifest) bool { return !m.Partial() }

// RawSubstitutes returns the downsampled blocks that can take the place of the raw samples, finest first. While late
// samples await downsampling there are none, so all raw samples stay visible, and queries can merge them.
func (p *Period) RawSubstitutes() (blocks []*block.Manifest) {
	for _, a := range p.Aggregates {
		if p.HasAggregates(a) && a.Block.SupersedesAll(p.Unreadable) {
			blocks = append(blocks, a.Block)
		}
	}
	return blocks
}

// NeedsAggregates reports whether a resolution must be complete even if no raw samples are due to expire. Compacted
// must exist.
func (p *Period) NeedsAggregates(a Aggregates) bool {
	raw := p.Compacted()
	mayBeOnlyCopy := len(a.Complete()) > 0 && !raw.FullyRetained()
	if mayBeOnlyCopy || p.MustStayComplete(a) {
		return true
	}
	// Long queries need the coarsest resolution. The others only take the place of raw samples.
	return a.Resolution == downsample.Coarsest() && !raw.IsTooSparse(a.Width)
}

// OmittedBytes estimates the size of the aggregates that a resolution lacks, and that will be written only to let raw
// samples expire. Compacted must exist.
func (p *Period) OmittedBytes(a Aggregates) int64 {
	if p.NeedsAggregates(a) {
		return 0
	}
	return p.Compacted().AggregateBytes(a.Width)
}

// HasAggregates reports whether a resolution has a complete block that needs no rebuild.
func (p *Period) HasAggregates(a Aggregates) bool { return p.IsDownsampled(a) && isComplete(a.Block) }

// Planned returns a manifest without files for the substitute that complete aggregates would be.
func (p *Period) Planned(a Aggregates) *block.Manifest {
	m := &block.Manifest{From: p.From, To: p.To, Resolution: a.Width}
	if raw := p.Compacted(); raw != nil {
		m.Expired = raw.Expired
		m.PartiallyExpired = raw.PartiallyExpired
		m.MixedMetrics = raw.MixedMetrics
	}
	return m
}

// DownsamplingInput returns a copy of Compacted, which must exist, as the input for new aggregates. The old aggregates
// may list more tombstones as sources than the raw block. If they have no data of their own, the copy takes over their
// sources, so that the new aggregates supersede them.
func (p *Period) DownsamplingInput(a Aggregates) *block.Manifest {
	raw := *p.Compacted()
	if a.Block == nil || len(p.Unreadable) > 0 { // The additional sources could then be samples.
		return &raw
	}
	hasOwnData := !a.Block.Partial() && a.Block.RetainsAny(nil)
	if !hasOwnData && a.Block.Supersedes(&raw) {
		raw.Sources = a.Block.Sources
	}
	return &raw
}

// MustStayComplete reports whether the aggregates have every sample of the period, so that retention may be relying on
// them. Rebuilding them, as for a change to Next, must then omit nothing either.
func (p *Period) MustStayComplete(a Aggregates) bool {
	return slices.ContainsFunc(a.Complete(), func(m *block.Manifest) bool { return m.SupersedesAll(p.Received) })
}

// DispensableReplicas returns the received block if Deduplicated lacks nothing of it but HA replicas, or else nil.
func (p *Period) DispensableReplicas() *block.Manifest {
	received := p.Merged()
	hasCopy := received != nil && p.Deduplicated.State == Current && p.Deduplicated.Block != received
	// A disposable copy only speeds up queries until its day is compacted, so it cannot replace the original.
	if !hasCopy || p.Deduplicated.Block.Disposable {
		return nil
	}
	// In MixedMetrics, deduplication has merged HA replicas with a series that may have had another writer, such as a
	// rule. The copy may then lack more than duplicates.
	if received.HasRemovedReplicas() || len(p.Deduplicated.Block.MixedMetrics) > 0 {
		return nil
	}
	// Without the replicas, nothing would show anymore that the aggregates predate a change to Next.
	if slices.ContainsFunc(p.Aggregates, func(a Aggregates) bool { return a.State == Outdated }) {
		return nil
	}
	return received
}

// ProjectedFrom returns the raw block that is needed to rewrite the downsampled block m, or nil. A partial block needs
// one, because its projections also cover the metrics that it omits.
func (p *Period) ProjectedFrom(m *block.Manifest) *block.Manifest {
	if !m.Partial() || len(m.Projections()) == 0 || p.Deduplicated.State != Current {
		return nil
	}
	if !slices.Equal(p.Deduplicated.Block.Sources, m.Sources) {
		return nil
	}
	return p.Deduplicated.Block
}

// BeforePurge returns the candidate that would be a current part if no tombstones had been purged from the period
// since, or nil. Deriving that part again changes only the shards that those tombstones match.
func (p *Period) BeforePurge(candidates []*block.Manifest) *block.Manifest {
	raw := p.Merged()
	if raw == nil || slices.ContainsFunc(p.intactRaw, hasExpiredSeries) {
		return nil
	}
	return first(candidates, func(m *block.Manifest) bool {
		hasSameShape := m.TimeRange() == p.TimeRange && !m.IsPartOfMonth() && m.IsDeduplicatedBy(p.replicaLabels)
		if !hasSameShape || !m.FullyRetained() || !raw.Supersedes(m) {
			return false
		}
		var tombstones []ulid.ULID
		for _, t := range m.Tombstones() {
			if slices.ContainsFunc(m.RemovedReplicaLabels, t.UsesLabel) {
				return false // A deduplicated block cannot tell which of its series this tombstone has changed.
			}
			tombstones = append(tombstones, t.ID)
		}
		// A purged tombstone becomes a source. Any other new source may have brought samples.
		added := slices.Concat(without(raw.Sources, m.Sources), without(p.nextSources, m.NextSources))
		return len(added) > 0 && len(without(added, tombstones)) == 0
	})
}
