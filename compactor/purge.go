package compactor

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/oklog/ulid/v2"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/series"
)

// commitTombstones commits the listed tombstones whose grace period has ended. It leaves only committed tombstones
// attached to the blocks, so that no job can remove samples on behalf of a deletion that may yet be canceled.
func (c *Compactor) commitTombstones(ctx context.Context, tenant string, state *tenantState) error {
	for _, tomb := range state.Tombstones {
		if tomb.State == block.TombstonePending && !tomb.Cancelable(c.opts.Now()) {
			if err := catalog.CommitTombstone(ctx, c.opts.Bucket, tenant, tomb); err != nil {
				return err
			}
		}
	}
	committed := slices.DeleteFunc(slices.Clone(state.Tombstones), func(t *block.Tombstone) bool { return !purgeable(t) })
	state.Raw = block.AttachTombstones(state.Raw, committed)
	state.Downsampled = block.AttachTombstones(state.Downsampled, committed)
	return nil
}

// isReplacement reports whether a tombstone needs no purge, because merging in the new results applies it.
func isReplacement(t *block.Tombstone) bool { return t.Replacement != nil }

func purgeable(t *block.Tombstone) bool { return t.State == block.TombstoneCommitted && t.Err == nil }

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

// planPurges returns jobs that remove the data of committed tombstones from daily and monthly blocks. Shorter blocks
// need none, because merging applies tombstones. It also completes the tombstones that no longer mask anything.
func (c *Compactor) planPurges(ctx context.Context, t *tenantView) (jobs []rewriteJob, err error) {
	if !slices.ContainsFunc(t.tombstones, purgeable) {
		t.state.masksData, t.state.leftIngesters = nil, nil
		return nil, nil
	}
	if t.state.masksData == nil {
		t.state.masksData, t.state.leftIngesters = map[string]bool{}, map[ulid.ULID]bool{}
	}
	masked, inUse, err := c.findMasked(ctx, t)
	for _, m := range slices.Concat(t.raw.Live, retainedDownsampled(t.downsampled, t.replicaLabels)) {
		if !masked[m] || m.To < c.cfg.blockRanges.Day(m.From).To {
			continue
		}
		// A downsampled block is rebuilt from its raw block once that is purged, unless raw data has expired.
		overlaps := func(r rewriteJob) bool { return r.TimeRange().Overlaps(m.TimeRange()) }
		if m.Resolution == 0 || t.rawExpired(m) && m.SupersedesAll(t.raw.Live) && !slices.ContainsFunc(jobs, overlaps) {
			jobs = append(jobs, rewriteJob{Manifest: m, original: m})
		}
	}
	if err != nil {
		return jobs, err
	}
	for _, tomb := range t.tombstones {
		if purgeable(tomb) && !inUse[tomb.ID] && c.opts.Owns(t.name) {
			err = errors.Join(err, c.completeTombstone(ctx, t, tomb))
		}
	}
	return jobs, err
}

// findMasked returns the blocks in which committed tombstones mask data, and the IDs of those tombstones. It includes
// superseded and corrupt blocks, which queries may have to read again. After an error, the results are incomplete.
func (c *Compactor) findMasked(
	ctx context.Context, t *tenantView,
) (masked map[*block.Manifest]bool, inUse map[ulid.ULID]bool, err error) {
	reader := c.newReader()
	masked, inUse = map[*block.Manifest]bool{}, map[ulid.ULID]bool{}
	for _, m := range slices.Concat(t.state.Raw, t.state.Downsampled) {
		for _, tomb := range slices.DeleteFunc(m.MaskingTombstones(nil), isReplacement) {
			key := fmt.Sprint(m.Name(), "/", m.From, "/", tomb.ID)
			matches, known := t.state.masksData[key]
			if !known && !c.corrupt[m.Name()] {
				if matches, err = hasMatchingSeries(ctx, reader, t.name, m, *tomb); series.KindOf(err) == series.Corrupt {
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

// completeTombstone completes a tombstone that masks nothing in the listed blocks, unless masked samples may yet reach
// the bucket or be served by an ingester.
func (c *Compactor) completeTombstone(ctx context.Context, t *tenantView, tomb *block.Tombstone) error {
	if c.opts.Now().Sub(time.UnixMilli(int64(tomb.ID.Time()))) <= c.cfg.MinTombstoneAge {
		return nil
	}
	if c.opts.CheckIngesters != nil && !t.state.leftIngesters[tomb.ID] {
		err := c.opts.CheckIngesters(ctx, t.name, tomb.To)
		if err != nil {
			c.opts.Logger.Info("deletion is waiting for ingesters", "tenant", t.name, "id", tomb.ID, "reason", err)
		}
		t.state.leftIngesters[tomb.ID] = err == nil
		return nil // An ingester may have uploaded a block since the listing, so wait for the next one.
	}
	if err := catalog.CompleteTombstone(ctx, c.opts.Bucket, t.name, tomb); err != nil {
		return err
	}
	c.opts.Logger.Info("completed deletion", "tenant", t.name, "id", tomb.ID, "series", tomb.Series)
	return nil
}
