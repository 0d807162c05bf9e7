package compactor

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/cliutil"
)

// A block leaves the bucket in three stages, each with a commit of its own:
//
//  1. It is retired, by the job that replaces it or by retireBlocks. Running queries may still read it.
//  2. Once it is expendable, condemnObjects drops it from the catalog and lists its objects as garbage.
//  3. deleteGarbage deletes those objects.

// verifyBlocks reads the blocks that overlap [from, to) and checks their hashes, skipping recently verified ones. It
// must succeed before the data they supersede is deleted.
func (c *Compactor) verifyBlocks(ctx context.Context, tenant string, blocks []*block.Manifest, from, to int64) error {
	for _, m := range blocks {
		if m.From >= to || m.To <= from {
			continue
		}
		at, verified := c.verifiedAt[m.Name()]
		if verified && c.opts.Uptime()-at < verificationTTL {
			continue
		}
		if err := c.verify(ctx, tenant, m); err != nil {
			return fmt.Errorf("verify block: %w", err)
		}
		c.verifiedAt[m.Name()] = c.opts.Uptime()
		delete(c.corrupt, m.Name())
		delete(c.backoffs, m.Name())
	}
	return nil
}

// verificationTTL is how long a verified block is assumed to be intact.
const verificationTTL = 24 * time.Hour

// recheckInterval is how often an unreadable block is verified again.
const recheckInterval = 24 * time.Hour

// recheckUnreadable verifies the unreadable blocks that are due, in case an operator has restored their files.
func (c *Compactor) recheckUnreadable(ctx context.Context, tenant string, unreadable []*block.Manifest) {
	for _, m := range unreadable {
		if !c.corrupt[m.Name()] || c.inBackoff(m.Name()) {
			continue
		}
		c.backoffs[m.Name()] = backoff{until: c.opts.Uptime() + recheckInterval}
		delete(c.verifiedAt, m.Name())
		if err := c.verifyBlocks(ctx, tenant, []*block.Manifest{m}, m.From, m.To); err != nil {
			c.opts.Logger.Error("block is unreadable and no other block has its data, restore it or rebuild the catalog",
				"tenant", tenant, "block", m.Name(), "err", err)
		}
	}
}

// expiredReplicas returns the period's block with the series of each HA replica if it is due to go, and otherwise nil.
// It is due after HAReplicaRetention, provided that a current deduplicated block lacks nothing but its duplicates.
func (c *Compactor) expiredReplicas(p *catalog.Period, now time.Time) *block.Manifest {
	if now.Sub(time.UnixMilli(p.To)) <= c.cfg.HAReplicaRetention {
		return nil
	}
	return p.DispensableReplicas()
}

func sorted(lists ...[]*block.Manifest) []*block.Manifest {
	blocks := slices.Concat(lists...)
	block.Sort(blocks)
	return blocks
}

// retireBlocks retires repeated uploads, outdated copies, and the HA replicas whose undo window has ended.
func (c *Compactor) retireBlocks(_ context.Context, t *tenantView) (*catalog.Commit, error) {
	if refs := catalog.Refs(t.periods.Redundant()...); len(refs) > 0 {
		return &catalog.Commit{Kind: catalog.KindCleanup, Reason: "other blocks have the same samples", Retire: refs}, nil
	}

	// A deduplication operation targets blocks that still have each HA replica, and is final once its undo window has
	// ended. A target must also still be demanded, that is, due to go under the current flags and clock.
	final := catalog.Targets(t.version.Select(catalog.KindDeduplication, block.TombstoneFinal))
	demanded := c.demanded(t, catalog.KindDeduplication)
	var refs []catalog.Ref
	for _, ref := range t.version.Blocks {
		_, isFinal := final[ref]
		_, isDemanded := demanded[ref]
		if isFinal && isDemanded {
			refs = append(refs, ref)
		}
	}
	if len(refs) == 0 {
		return nil, nil
	}
	return &catalog.Commit{Kind: catalog.KindCleanup, Reason: "only the deduplicated copies stay", Retire: refs}, nil
}

// condemnObjects declares as garbage the objects of expendable blocks, and the orphans whose undo window has ended.
// Orphans are objects that belong to no block, usually after an interrupted upload.
func (c *Compactor) condemnObjects(ctx context.Context, t *tenantView) (*catalog.Commit, error) {
	expendable, err := c.expendable(ctx, t)
	commit := &catalog.Commit{Kind: catalog.KindCleanup, Drop: catalog.Refs(expendable...)}
	objects := objectNames(t.name, expendable)
	for _, op := range t.version.Select(catalog.KindOrphans, block.TombstoneFinal) {
		commit.Operations = append(commit.Operations, op.With(block.TombstoneCompleted))
		for _, name := range op.Objects {
			objects[name] = true
		}
	}
	if len(objects) == 0 {
		return nil, err
	}
	// Blocks share files, and a slow upload may have been committed after all.
	remaining := slices.DeleteFunc(t.state.All(), func(m *block.Manifest) bool { return slices.Contains(expendable, m) })
	commit.Condemn = slices.DeleteFunc(slices.Sorted(maps.Keys(objects)), usedBy(t.name, remaining))
	commit.Reason = "no block needs " + cliutil.Plural(len(commit.Condemn), "object")
	return commit, err
}

// expendable returns the retired blocks that no query can be reading, and whose replacements are intact. The blocks are
// valid even if there is an error.
func (c *Compactor) expendable(ctx context.Context, t *tenantView) (blocks []*block.Manifest, err error) {
	due := map[catalog.Ref]bool{}
	for _, r := range t.version.Retired {
		// Since is the number of the commit that retired the block. Its age is in compactor uptime; see stopwatch.
		due[r.Ref] = t.ages[r.Since] > c.cfg.DeletionDelay
	}

	failed := map[string]bool{} // Replacements that failed verification in this call, by name.
	for _, m := range t.state.Retired {
		if !due[catalog.RefOf(m)] || c.awaitsReuse(t, m) {
			continue
		}
		if m.Disposable { // It never stands in for a corrupt block.
			blocks = append(blocks, m)
			continue
		}
		// Every live block that overlaps m, and is raw or downsampled as m is, counts as a replacement.
		live := t.state.Raw
		if !m.IsRaw() {
			live = t.state.Downsampled
		}
		intact := true
		for _, o := range block.Overlapping(live, m.From, m.To) {
			name := o.Name()
			if !failed[name] && !c.inBackoff(name) {
				verifyErr := c.verifyBlocks(ctx, t.name, []*block.Manifest{o}, o.From, o.To)
				failed[name] = verifyErr != nil
				err = errors.Join(err, verifyErr)
			}
			if failed[name] || c.inBackoff(name) {
				intact = false
			}
		}
		if intact {
			blocks = append(blocks, m)
		}
	}
	return blocks, err
}

// awaitsReuse reports whether m is a deduplicated block that a purge has retired and that has no replacement yet. Its
// files must stay, because the replacement reuses the shards that the purge did not affect.
// A purge is the rewrite that removes deleted samples from a block.
func (c *Compactor) awaitsReuse(t *tenantView, m *block.Manifest) bool {
	p := t.periods.Of(m)
	return p.NeedsCompaction() && c.deduplicatedBeforePurge(t, p) == m
}

// deleteGarbage is the only place that deletes objects of published blocks.
func (c *Compactor) deleteGarbage(ctx context.Context, t *tenantView) (*catalog.Commit, error) {
	if len(t.version.Garbage) == 0 {
		return nil, nil
	}
	// Check that the catalog in the bucket is still readable. If it is not, rebuilding it may need these objects.
	v, err := c.opts.Catalog.Reread(ctx, t.name)
	if err != nil {
		return nil, err
	}
	if err := catalog.DeleteObjects(ctx, c.opts.Bucket, v.Garbage); err != nil {
		return nil, err
	}
	reason := "deleted " + cliutil.Plural(len(v.Garbage), "object")
	return &catalog.Commit{Kind: catalog.KindCleanup, Reason: reason, Deleted: v.Garbage}, nil
}

// usedBy returns a predicate for the objects that any of the blocks may have.
func usedBy(tenant string, blocks []*block.Manifest) func(object string) bool {
	objects := newObjectCounts(tenant, blocks)
	return func(object string) bool {
		return objects.counter(object) != nil || block.MayBelongToCorrupt(blocks, object)
	}
}

func objectNames(tenant string, blocks []*block.Manifest) map[string]bool {
	names := map[string]bool{}
	for _, m := range blocks {
		for _, name := range m.Objects(tenant) {
			names[name] = true
		}
	}
	return names
}
