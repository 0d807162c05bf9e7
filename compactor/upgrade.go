package compactor

import (
	"slices"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/retention"
)

// planUpgrades returns jobs that rebuild usable but suboptimal blocks of earlier versions of Varve, newest first.
func (c *Compactor) planUpgrades(t *tenantView) (jobs []job) {
	// Wait until the catalog has recorded the configured retention rules.
	rules, recorded := c.opts.Retention.For(t.name).AsRecorded(t.version.Retention())
	if !recorded {
		return nil
	}
	for _, day := range slices.Backward(t.days) {
		if !canUpgrade(day) {
			continue
		}
		if j := t.planUpgrade(day, rules); j != nil {
			jobs = append(jobs, j)
		}
	}
	return jobs
}

// canUpgrade reports whether a day is merged and deduplicated, and has lost no data to corrupt blocks.
func canUpgrade(day *catalog.Period) bool {
	return day.Compacted() != nil && len(day.Unreadable) == 0 && len(day.Unrecoverable) == 0
}

// awaitsUpgrade reports whether parts of a day are yet to be rebuilt from its HA replicas.
func awaitsUpgrade(day *catalog.Period) bool {
	return canUpgrade(day) && slices.ContainsFunc(day.Current(), day.HasUnknownNext)
}

// planUpgrade returns the next job for a compacted day, or nil.
func (t *tenantView) planUpgrade(day *catalog.Period, rules retention.Rules) job {
	// Deduplication reads the start of the next day. Earlier versions did not record what they saw of it, so such a
	// block, and then its aggregates, are built again.
	if day.HasUnknownNext(day.Compacted()) {
		if t.awaitsUndoWindow(mergeAll(day)) {
			return nil
		}
		return mergeAll(day)
	}
	// day.Aggregates has an element for each downsampled resolution.
	for _, a := range slices.Backward(day.Aggregates) {
		if !day.IsDownsampled(a) {
			return nil // An ordinary job comes first.
		}
		// A rule such as "raw 1y" used to drop the 5m resolution at once.
		// A refill derives the dropped series from the raw samples again.
		if day.CanRefill(a, rules.Expired(day, a.Block, t.now)) {
			return downsampleJob{period: day, aggregates: a, refill: true}
		}
		if day.HasUnknownNext(a.Block) {
			return downsampleJob{period: day, aggregates: a}
		}
	}
	return nil
}
