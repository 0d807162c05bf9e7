package catalog

import (
	"slices"

	"github.com/varvedb/varve/blocks/block"
)

// Deduplicating a period reads the hour after it. Suppose that Monday has the samples of replica a, and that a misses
// some scrapes early on Tuesday. The result then switches to b at midnight, and if b's readings are older, it must drop
// a's last sample on Monday, or a counter would seem to reset. So if Tuesday's first hour arrives or changes after
// Monday was compacted, Monday's parts (its deduplicated block and its aggregates) are outdated. Once Monday has lost
// its HA replicas, it stays as it is.
//
// A part records the sources that it saw of the following hour in its NextSources.

// Inputs returns the time range whose samples can change the parts.
func (p *Period) Inputs() block.TimeRange {
	if p.hasAllReplicas() && slices.ContainsFunc(p.Received, p.hasReplicaLabel) {
		return block.TimeRange{From: p.From, To: block.HourFrom(p.To).To}
	}
	return p.TimeRange
}

// hasAllReplicas reports whether the samples of each HA replica can still be read, and thus deduplicated again.
func (p *Period) hasAllReplicas() bool {
	return len(p.Unreadable) == 0 && !slices.ContainsFunc(p.Received, (*block.Manifest).HasRemovedReplicas)
}

func (p *Period) hasReplicaLabel(m *block.Manifest) bool {
	return slices.ContainsFunc(p.replicaLabels, func(name string) bool { return block.Contains(m.Labels, name) })
}

// findNext sets p.Next and p.nextSources.
// The latter stays empty if the following hour cannot change the result, so that no part counts as outdated.
func (p *Period) findNext(following *Period) {
	if following == nil || p.Inputs() == p.TimeRange {
		return
	}
	p.Next = where(following.Received, func(m *block.Manifest) bool {
		// Results of rules have no replicas. What they replace shows as a tombstone on the other blocks.
		return !m.OnlyReplacements && len(m.SourcesAt(p.To)) > 0
	})
	if !p.maySwitchReplicas() {
		return
	}
	for _, m := range p.Next {
		p.nextSources = append(p.nextSources, m.SourcesAt(p.To)...)
	}
}

// maySwitchReplicas reports whether a series may have several HA replicas in Received and Next together. A sender that
// has a replica label but no partner does not, so its blocks are current whatever follows them.
func (p *Period) maySwitchReplicas() bool {
	own := p.Merged()
	// own is nil until the period has been merged into one block. Until then, assume that it has several replicas.
	if own == nil || own.HasHAReplicas(p.replicaLabels) {
		return true
	}
	return slices.ContainsFunc(p.Next, func(m *block.Manifest) bool {
		// SingleReplica holds the values of the replica labels, if all series of a block agree on them.
		isSameSender := own.SingleReplica != "" && m.SingleReplica == own.SingleReplica
		return !isSameSender && (p.hasReplicaLabel(m) || m.HasRemovedReplicas())
	})
}

// LastArrival estimates when the Inputs last gained data, in Unix milliseconds; see block.NewestTime.
func (p *Period) LastArrival(limit int64) (last int64) {
	for _, m := range p.Received {
		last = max(last, block.NewestTime(m.Sources, limit))
	}
	for _, m := range p.Next {
		last = max(last, block.NewestTime(m.SourcesAt(p.To), limit))
	}
	return last
}

// missesNext reports whether m was written without some of the samples in Next.
func (p *Period) missesNext(m *block.Manifest) bool {
	if !p.dependsOnNext(m) {
		return false
	}
	unseen := without(p.nextSources, m.NextSources)
	return len(unseen) > 0
}

// dependsOnNext reports whether deriving m again could improve it.
func (p *Period) dependsOnNext(m *block.Manifest) bool {
	if len(p.nextSources) == 0 {
		return false
	}
	// After a loss of raw samples, aggregates can have more than the received blocks, although nothing has expired.
	// HasAllRawSamples rules out only expiry, so if CanRebuild fails too, m is kept: a rebuild would lose data.
	hasLostSamples := !m.IsRaw() && p.HasAllRawSamples() && !p.CanRebuild(m)
	return !hasLostSamples
}
