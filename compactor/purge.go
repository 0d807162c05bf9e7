package compactor

import (
	"context"
	"fmt"
	"slices"

	"github.com/oklog/ulid/v2"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/series"
)

// splitTombstones returns the tombstones that constrain jobs (see tenantView.tombstones), and those that jobs may
// apply. No job may remove samples on behalf of an operation that can still be undone.
func splitTombstones(l catalog.Listing) (constraining, committed []*block.Tombstone) {
	held, _ := l.Version.SplitHeld(l.Raw)
	pending := block.Replacements(held...)
	for _, tomb := range l.Tombstones {
		if slices.Contains(pending, tomb.Replacement) {
			tomb = new(*tomb)
			tomb.State = block.TombstonePending
		}
		if purgeable(tomb) {
			committed = append(committed, tomb)
		}
		if !isReplacement(tomb) || !purgeable(tomb) {
			constraining = append(constraining, tomb)
		}
	}
	return constraining, committed
}

// isReplacement reports whether a tombstone needs no purge, because merging in the new results applies it.
func isReplacement(t *block.Tombstone) bool { return t.Replacement != nil }

func purgeable(t *block.Tombstone) bool { return t.State == block.TombstoneCommitted }

// mergeAwaitsPurge reports whether a merge would change which samples one of the tombstones masks.
func mergeAwaitsPurge(j mergeJob, tombstones []*block.Tombstone, replicaLabels []string) bool {
	return slices.ContainsFunc(tombstones, func(tomb *block.Tombstone) bool {
		masked := 0
		for _, m := range j.inputs {
			if tomb.Masks(m) {
				masked++
			}
		}
		// An import is exempt from earlier tombstones. Merging it with masked blocks would exempt their samples too.
		exempt := slices.ContainsFunc(j.inputs, func(m *block.Manifest) bool { return m.HasSource(tomb.ID) })
		// If a label of the selector has since become a replica label, the tombstone must be applied before
		// deduplication removes that label. A merge of several inputs does so itself.
		losesLabel := slices.ContainsFunc(replicaLabels, tomb.UsesLabel)
		if purgeable(tomb) {
			return masked > 0 && losesLabel && len(j.inputs) == 1
		}
		return masked > 0 && (exempt || losesLabel)
	})
}

// beforePurge returns the candidate that was derived from the daily block raw before tombstones were applied to that,
// or nil. Deriving it again changes only the shards that those tombstones match.
func (t *tenantView) beforePurge(raw *block.Manifest, candidates []*block.Manifest) *block.Manifest {
	for _, m := range candidates {
		isNewData := func(id ulid.ULID) bool {
			return !m.HasSource(id) && !slices.ContainsFunc(m.Tombstones(), func(t *block.Tombstone) bool { return t.ID == id })
		}
		// A deduplicated block cannot tell which of its series a tombstone on a replica label has changed.
		isUntraceable := func(t *block.Tombstone) bool { return slices.ContainsFunc(m.ReplicaLabels, t.UsesLabel) }
		if m.TimeRange() == raw.TimeRange() && !m.IsPartOfMonth() && m.Deduplicated(t.replicaLabels) &&
			m.FullyRetained() && raw.FullyRetained() && raw.Supersedes(m) && !m.Supersedes(raw) &&
			!slices.ContainsFunc(raw.Sources, isNewData) && !slices.ContainsFunc(m.Tombstones(), isUntraceable) {
			return m
		}
	}
	return nil
}

// deduplicatedBeforePurge is beforePurge for the deduplicated copy of raw, which the purge has retired.
func (c *Compactor) deduplicatedBeforePurge(t *tenantView, raw *block.Manifest) *block.Manifest {
	unusable := func(m *block.Manifest) bool { return m.Resolution > 0 || c.isCorrupt(m) }
	return t.beforePurge(raw, slices.DeleteFunc(slices.Clone(t.state.Retired), unusable))
}

// planPurges returns jobs that remove the data of committed tombstones from the blocks that no other job will replace.
func (c *Compactor) planPurges(ctx context.Context, t *tenantView) (jobs []rewriteJob, err error) {
	masked, _, err := c.findMasked(ctx, t)
	for _, m := range slices.Concat(t.raw.Live, retainedDownsampled(t.downsampled)) {
		// Merging applies tombstones. But if a clock was ahead, the block's day may not even begin for years.
		day := c.cfg.blockRanges.Day(m.From)
		awaitsMerge := m.To < day.To && !t.isHeldBack(m) && day.From <= t.now.UnixMilli()
		if !masked[m] || awaitsMerge {
			continue
		}
		// A downsampled block is rebuilt from its raw block once that is purged, unless raw data has expired.
		overlaps := func(r rewriteJob) bool { return r.TimeRange().Overlaps(m.TimeRange()) }
		if m.Resolution == 0 || (t.rawExpired(m) && !t.awaitsRebuild(m) && !slices.ContainsFunc(jobs, overlaps)) {
			jobs = append(jobs, rewriteJob{Manifest: m, original: m})
		}
	}
	return jobs, err
}

// awaitsRebuild reports whether the day of the downsampled block m has yet to be downsampled to its resolution again.
func (t *tenantView) awaitsRebuild(m *block.Manifest) bool {
	isCurrent := func(o *block.Manifest) bool { return o.SupersedesAll(t.raw.Live) }
	return !t.isHeldBack(m) && !slices.ContainsFunc(downsampledForDay(t.downsampled, m, m.Resolution), isCurrent)
}

// findMasked returns the blocks in which committed tombstones mask data, and the IDs of those tombstones. It includes
// retired and corrupt blocks, which queries may have to read again. After an error, the results are incomplete.
func (c *Compactor) findMasked(
	ctx context.Context, t *tenantView,
) (masked map[*block.Manifest]bool, inUse map[ulid.ULID]bool, err error) {
	if !slices.ContainsFunc(t.tombstones, purgeable) {
		t.state.masksData = nil
		return nil, nil, nil
	}
	if t.state.masksData == nil {
		t.state.masksData = map[string]bool{}
	}
	reader := c.newReader()
	masked, inUse = map[*block.Manifest]bool{}, map[ulid.ULID]bool{}
	for _, m := range t.state.All() {
		for _, tomb := range slices.DeleteFunc(m.MaskingTombstones(nil), isReplacement) {
			key := fmt.Sprint(m.Name(), "/", m.From, "/", tomb.ID)
			matches, known := t.state.masksData[key]
			if !known && !c.isCorrupt(m) {
				if matches, err = c.hasMatchingSeries(ctx, reader, t.name, m, *tomb); series.KindOf(err) == series.Corrupt {
					c.markCorrupt(m)
				}
				if err != nil {
					return nil, nil, fmt.Errorf("match tombstones against block %s: %w", m.Name(), err)
				}
				t.state.masksData[key], known = matches, true
			}
			if matches || !known {
				masked[m], inUse[tomb.ID] = true, true
			}
		}
	}
	return masked, inUse, nil
}

// hasMatchingSeries ignores the tombstone's time range. Even if that holds no raw samples, it may overlap aggregates.
func hasMatchingSeries(
	ctx context.Context, r *scan.Reader, tenant string, m *block.Manifest, tomb block.Tombstone,
) (bool, error) {
	tomb.From, tomb.To = m.From, m.To
	return r.MatchesTombstone(ctx, tenant, m, &tomb)
}

// completeDeletions completes the deletions that mask nothing in any block or ingester. A job that is still running
// cannot bring their samples back, because its inputs have left the catalog.
func (c *Compactor) completeDeletions(ctx context.Context, t *tenantView) (*catalog.Commit, error) {
	_, inUse, err := c.findMasked(ctx, t)
	if err != nil {
		return nil, err
	}
	commit := &catalog.Commit{Kind: catalog.KindErase}
	for _, op := range t.version.Select(catalog.KindDeletion, block.TombstoneCommitted) {
		if tomb := op.Tombstones[0]; !inUse[tomb.ID] && c.hasLeftIngesters(ctx, t, tomb) {
			commit.Operations = append(commit.Operations, op.With(block.TombstoneCompleted))
			commit.Reason += op.String() + ", "
		}
	}
	if len(commit.Operations) == 0 {
		return nil, nil
	}
	commit.Reason += "completed"
	return commit, nil
}

// hasLeftIngesters reports whether no ingester has samples that tomb masks. If one has uploaded some since the view was
// made, a commit on top of that view fails.
func (c *Compactor) hasLeftIngesters(ctx context.Context, t *tenantView, tomb block.StoredTombstone) bool {
	if c.opts.CheckIngesters == nil {
		return true
	}
	err := c.opts.CheckIngesters(ctx, t.name, tomb.To)
	if err != nil {
		c.opts.Logger.Info("deletion is waiting for ingesters", "tenant", t.name, "id", tomb.ID, "reason", err)
	}
	return err == nil
}
