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

// A tombstone masks samples: queries skip them, but they stay in the files. Once its undo window has ended, the
// tombstone is final, and a purge rewrites the blocks without those samples. The deletion is complete when neither
// a block nor an ingester has any of them.

// splitTombstones returns the tombstones that constrain jobs (see tenantView.tombstones), and those that jobs may
// apply. No job may remove samples on behalf of an operation that can still be undone.
func splitTombstones(l catalog.Listing) (constraining, final []*block.Tombstone) {
	// The results of a rule backfill hide earlier ones by a block.Replacement. A listing presents that as a final
	// tombstone, even while the backfill can be undone.
	undoable, _ := l.Version.SplitUndoable(l.Raw)
	isPending := map[*block.Replacement]bool{}
	for _, r := range block.Replacements(undoable...) {
		isPending[r] = true
	}
	final = make([]*block.Tombstone, 0, len(l.Tombstones))
	for _, tomb := range l.Tombstones {
		if isPending[tomb.Replacement] {
			tomb = new(*tomb) // Copy, to leave the listing's tombstone unchanged.
			tomb.State = block.TombstonePending
		}
		if purgeable(tomb) {
			final = append(final, tomb)
		}
		appliedByMerge := isReplacement(tomb) && purgeable(tomb)
		if !appliedByMerge {
			constraining = append(constraining, tomb)
		}
	}
	return constraining, final
}

// isReplacement reports whether a tombstone needs no purge, because merging in the new results applies it.
func isReplacement(t *block.Tombstone) bool { return t.Replacement != nil }

func purgeable(t *block.Tombstone) bool { return t.State == block.TombstoneFinal }

// mergeAwaitsPurge reports whether a merge would change which samples one of the tombstones masks.
func mergeAwaitsPurge(j mergeJob, tombstones []*block.Tombstone, replicaLabels []string) bool {
	return slices.ContainsFunc(tombstones, func(tomb *block.Tombstone) bool {
		if !slices.ContainsFunc(j.inputs, tomb.Masks) {
			return false
		}
		// An import is exempt from earlier tombstones. Merging it with masked blocks would exempt their samples too.
		exempt := slices.ContainsFunc(j.inputs, func(m *block.Manifest) bool { return m.IsExemptFrom(tomb.ID) })
		// If a label of the selector has since become a replica label, the tombstone must be applied before
		// deduplication removes that label.
		losesLabel := slices.ContainsFunc(replicaLabels, tomb.UsesLabel)
		if purgeable(tomb) {
			// A merge of several inputs applies a final tombstone itself. A single input may be deduplicated right away
			// (see mergeJob.plan), so it needs a purge first.
			mayOnlyDeduplicate := len(j.inputs) == 1
			return losesLabel && mayOnlyDeduplicate
		}
		return exempt || losesLabel
	})
}

// deduplicatedBeforePurge returns the period's deduplicated block that a purge has retired, if some of its shards may
// be reused; see catalog.Period.BeforePurge.
func (c *Compactor) deduplicatedBeforePurge(t *tenantView, p *catalog.Period) *block.Manifest {
	unusable := func(m *block.Manifest) bool { return !m.IsRaw() || c.isCorrupt(m) }
	return p.BeforePurge(slices.DeleteFunc(slices.Clone(t.state.Retired), unusable))
}

// planPurges returns jobs that remove the data of final tombstones, except where blocksToPurge leaves that to another
// job. It must follow holdBackLateSamples, which decides which days will not be merged.
func (c *Compactor) planPurges(ctx context.Context, t *tenantView) (jobs []rewriteJob, err error) {
	masked, _, err := c.findMasked(ctx, t)
	for _, day := range t.days {
		for _, m := range t.blocksToPurge(day, masked) {
			jobs = append(jobs, rewriteJob{Manifest: m, original: m})
		}
	}
	return jobs, err
}

// blocksToPurge returns those of a day's masked blocks that must be rewritten next.
func (t *tenantView) blocksToPurge(day *catalog.Period, masked map[*block.Manifest]bool) (blocks []*block.Manifest) {
	// Merging applies tombstones. But if a clock was ahead, the day may not even begin for years.
	willBeMerged := !t.isHeldByLateSamples(day) && day.From <= t.now.UnixMilli()
	// Received holds the day's raw blocks, including their HA replicas for as long as those are kept.
	for _, m := range day.Received {
		// A block that ends before midnight is not the daily block, so planMerges will replace it. The others are
		// purged here, even if they cover only the day's last hours.
		endsWithinDay := m.To < day.To
		awaitsMerge := willBeMerged && endsWithinDay
		if masked[m] && !awaitsMerge {
			blocks = append(blocks, m)
		}
	}
	// Purging the raw samples outdates the aggregates, which are then rebuilt.
	if len(blocks) > 0 || day.HasAllRawSamples() {
		return blocks
	}
	// That leaves the series that have only aggregates.
	for _, a := range day.Aggregates {
		awaitsRebuild := !day.IsDownsampled(a) && !t.isHeldByLateSamples(day)
		for _, m := range a.Versions {
			if masked[m] && !awaitsRebuild {
				blocks = append(blocks, m)
			}
		}
	}
	return blocks
}

// findMasked returns the blocks in which final tombstones mask data, and the IDs of those tombstones. It includes
// retired and corrupt blocks, which queries may have to read again. After an error, it returns nothing.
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
	masked = map[*block.Manifest]bool{}
	inUse = map[ulid.ULID]bool{}
	for _, m := range t.state.All() {
		// These are all final, because newView attaches no others to the blocks.
		for _, tomb := range slices.DeleteFunc(m.MaskingTombstones(nil), isReplacement) {
			matches, err := c.mayMaskData(ctx, reader, t, m, tomb)
			if err != nil {
				return nil, nil, err
			}
			if matches {
				masked[m] = true
				inUse[tomb.ID] = true
			}
		}
	}
	return masked, inUse, nil
}

// mayMaskData is hasMatchingSeries with a cache. A corrupt block cannot be read, so without a cached result it is
// assumed to match.
func (c *Compactor) mayMaskData(
	ctx context.Context, reader *scan.Reader, t *tenantView, m *block.Manifest, tomb *block.Tombstone,
) (bool, error) {
	// The days of a monthly block share its name, so the key includes the start time.
	key := fmt.Sprint(m.Name(), "/", m.From, "/", tomb.ID)
	if matches, ok := t.state.masksData[key]; ok {
		return matches, nil
	}
	if c.isCorrupt(m) {
		return true, nil
	}

	matches, err := c.hasMatchingSeries(ctx, reader, t.name, m, *tomb)
	if series.KindOf(err) == series.Corrupt {
		c.markCorrupt(m)
	}
	if err != nil {
		return false, fmt.Errorf("match tombstones against block %s: %w", m.Name(), err)
	}
	t.state.masksData[key] = matches
	return matches, nil
}

// hasMatchingSeries reports whether tomb selects any series of m. It ignores the tombstone's time range: even if that
// holds no raw samples, it may overlap aggregates.
func hasMatchingSeries(
	ctx context.Context, r *scan.Reader, tenant string, m *block.Manifest, tomb block.Tombstone,
) (bool, error) {
	tomb.From, tomb.To = m.From, m.To
	return r.MatchesTombstone(ctx, tenant, m, &tomb)
}

// completeDeletions completes the deletions that mask nothing in any block or ingester. A job that is still running
// cannot bring their samples back: its inputs have left the catalog, so task.edit refuses to commit its result.
func (c *Compactor) completeDeletions(ctx context.Context, t *tenantView) (*catalog.Commit, error) {
	_, inUse, err := c.findMasked(ctx, t)
	if err != nil {
		return nil, err
	}
	commit := &catalog.Commit{Kind: catalog.KindErase}
	for _, op := range t.version.Select(catalog.KindDeletion, block.TombstoneFinal) {
		// A deletion has exactly one tombstone.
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
// made, a commit on top of that view fails with catalog.ErrConflict, and runStep repeats the step with the new block.
func (c *Compactor) hasLeftIngesters(ctx context.Context, t *tenantView, tomb block.StoredTombstone) bool {
	if c.opts.Ingesters == nil {
		return true
	}
	err := c.opts.Ingesters.CheckDeleted(ctx, t.name, tomb)
	if err != nil {
		c.opts.Logger.Info("deletion is waiting for ingesters", "tenant", t.name, "id", tomb.ID, "reason", err)
	}
	return err == nil
}
