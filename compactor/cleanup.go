package compactor

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/pkg/bucket"
)

// verifyBlocks reads the blocks that overlap [from, to) and checks their hashes, skipping recently verified ones. It
// must succeed before the data they supersede is deleted.
func (c *Compactor) verifyBlocks(ctx context.Context, tenant string, blocks []*block.Manifest, from, to int64) error {
	for _, m := range blocks {
		if m.From >= to || m.To <= from || c.opts.Now().Sub(c.verifiedAt[m.Name()]) < verificationTTL {
			continue
		}
		if err := c.verify(ctx, tenant, m); err != nil {
			return fmt.Errorf("verify block: %w", err)
		}
		c.verifiedAt[m.Name()] = c.opts.Now()
		delete(c.corrupt, m.Name())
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
		c.backoffs[m.Name()] = backoff{until: c.opts.Now().Add(recheckInterval)}
		delete(c.verifiedAt, m.Name())
		if err := c.verifyBlocks(ctx, tenant, []*block.Manifest{m}, m.From, m.To); err != nil {
			c.opts.Logger.Error("block is unreadable and no other block has its data, restore or delete it",
				"tenant", tenant, "block", m.Name(), "err", err)
		}
	}
}

// retainedRaw returns the raw (not downsampled) blocks to keep. A block with the series of both HA replicas is returned
// in expired instead if it is older than haRetention and has a deduplicated version.
func (t *tenantView) retainedRaw(haRetention time.Duration, now time.Time) (kept, expired []*block.Manifest) {
	compacted := catalog.FullyCompacted(t.raw.Intact, t.raw.Live, t.replicaLabels)
	for _, m := range t.raw.Live {
		hasDeduplicated := slices.ContainsFunc(compacted, func(c *block.Manifest) bool {
			return c.TimeRange() == m.TimeRange() && c != m
		})
		if hasDeduplicated && len(m.ReplicaLabels) == 0 && now.Sub(time.UnixMilli(m.To)) > haRetention {
			expired = append(expired, m)
		} else {
			kept = append(kept, m)
		}
	}
	for _, m := range compacted {
		if !slices.Contains(kept, m) && !slices.Contains(expired, m) {
			kept = append(kept, m)
		}
	}
	return kept, expired
}

// awaitingDeduplication returns the deduplicated blocks that a purge has superseded but that are yet to be replaced.
// They must be kept, because a replacement that reuses their files may be published at any moment.
func (t *tenantView) awaitingDeduplication(kept []*block.Manifest) (bases []*block.Manifest) {
	for _, m := range kept {
		isDeduplicatedVersion := func(o *block.Manifest) bool {
			return o.TimeRange() == m.TimeRange() && o.Deduplicated(t.replicaLabels)
		}
		if base := t.beforePurge(m, t.raw.Intact); base != nil && !slices.ContainsFunc(kept, isDeduplicatedVersion) {
			bases = append(bases, base)
		}
	}
	return bases
}

// deletionCandidate tracks an object that no retained block references.
type deletionCandidate struct {
	since    time.Time // When the object was first seen unreferenced.
	modified time.Time // By the bucket's clock. Changes if the object is uploaded again.
}

// cleanupPlan lists the changes that cleanup makes to the bucket, by object name.
type cleanupPlan struct {
	repair []string        // Manifests that are corrupt or missing, or whose backup is missing.
	delete map[string]bool // A manifest stands for its backup as well.
}

// cleanup repairs manifests and deletes superseded blocks and abandoned uploads.
func (c *Compactor) cleanup(ctx context.Context, t *tenantView) error {
	plan, planErr := c.planCleanup(ctx, t)
	if len(plan.repair)+len(plan.delete) == 0 {
		return planErr
	}
	return c.withLock(ctx, t.name, plan.delete, func(ctx context.Context) error {
		// Plan again, because the previous holder of the lock may have deleted blocks that the first plan relies on.
		plan, planErr := c.planCleanup(ctx, t)
		return errors.Join(planErr, c.applyCleanup(ctx, plan))
	})
}

func (c *Compactor) applyCleanup(ctx context.Context, plan cleanupPlan) error {
	for _, name := range plan.repair {
		if err := catalog.RepairManifest(ctx, c.opts.Bucket, name); err != nil {
			return fmt.Errorf("repair manifest: %w", err)
		}
		c.opts.Logger.Warn("restored a manifest or its backup", "manifest", name)
	}
	// Delete manifests first, because a manifest without its files looks like a corrupt block.
	var files []string
	for _, name := range slices.Sorted(maps.Keys(plan.delete)) {
		if _, isManifest := block.ParsePeriod(name); !isManifest {
			files = append(files, name)
		} else if err := catalog.Unpublish(ctx, c.opts.Bucket, name); err != nil {
			return err
		}
	}
	return bucket.Delete(ctx, c.opts.Bucket, files...)
}

// listObjects returns the modification times of a tenant's objects, by name. A manifest and its backup share an entry,
// and copies counts how many of the two exist.
func (c *Compactor) listObjects(
	ctx context.Context, tenant string,
) (objects map[string]time.Time, copies map[string]int, err error) {
	objects, copies = map[string]time.Time{}, map[string]int{}
	dir := block.TenantPrefix(tenant) + "/"
	err = c.opts.Bucket.IterWithAttributes(ctx, dir, func(o objstore.IterObjectAttributes) error {
		name := o.Name
		if manifest, ok := catalog.BackupOf(tenant, name); ok {
			name = manifest
		}
		if modified, _ := o.LastModified(); !strings.HasSuffix(name, "/") && !modified.Before(objects[name]) {
			objects[name] = modified
		}
		copies[name]++
		return nil
	}, objstore.WithRecursiveIter(), objstore.WithUpdatedAt())
	if err != nil {
		return nil, nil, fmt.Errorf("list objects of tenant %s: %w", tenant, err)
	}
	return objects, copies, nil
}

// planCleanup compares the tenant's view with the objects in the bucket. The plan is valid even if there is an error.
func (c *Compactor) planCleanup(ctx context.Context, t *tenantView) (plan cleanupPlan, err error) {
	keptRaw, expired := t.retainedRaw(c.cfg.HAReplicaRetention, c.opts.Now())
	keptRaw = append(keptRaw, t.awaitingDeduplication(keptRaw)...)
	keptDownsampled := retainedDownsampled(t.downsampled, t.replicaLabels)
	kept := slices.Concat(keptRaw, keptDownsampled)
	objects, copies, err := c.listObjects(ctx, t.name)
	if err != nil {
		return plan, err
	}
	for _, m := range kept {
		if copies[m.Name()] == 0 {
			return cleanupPlan{}, nil // The view is stale: another compactor has deleted the block.
		}
		if (copies[m.Name()] == 1 || m.WholeBlock().Damage != nil) && !slices.Contains(plan.repair, m.Name()) {
			plan.repair = append(plan.repair, m.Name())
		}
	}
	c.markBlocksWithMissingFiles(t.name, kept, objects)

	unreadable := slices.Concat(t.raw.Unreadable, t.unrecoverable)
	referenced := objectNames(t.name, slices.Concat(kept, unreadable))
	// Queriers keep reading an expired block with both HA replicas until its manifest is gone, because the deduplicated
	// version does not supersede it. Delete only the manifest now, so that the files get a deletion delay of their own.
	for _, m := range expired {
		for _, name := range m.Objects(t.name) {
			referenced[name] = referenced[name] || name != m.Name()
		}
	}
	// A staged part keeps its files. The parts of a job that this compactor has planned stay however long it takes.
	for name := range objects {
		if !isStagedPart(t.name, name) {
			continue
		}
		part, err := readPart(ctx, c.opts.Bucket, name)
		if err != nil {
			return cleanupPlan{}, err
		}
		if part != nil {
			referenced[name] = t.state.stagingDirs[path.Dir(name)]
			for _, f := range part.Files() {
				referenced[path.Join(block.TenantPrefix(t.name), f.Name)] = true
			}
		}
	}
	maps.DeleteFunc(objects, func(name string, _ time.Time) bool {
		dir := path.Dir(name)
		return referenced[name] || block.MayBelongToCorrupt(unreadable, name) ||
			dir == retention.RecordPrefix(t.name) || dir == block.TombstonePrefix(t.name)
	})

	plan.delete = c.dueForDeletion(t, objects)
	return plan, errors.Join(
		c.cancelUnsafeDeletions(ctx, t.name, t.state.Raw, keptRaw, plan.delete),
		c.cancelUnsafeDeletions(ctx, t.name, t.downsampled, keptDownsampled, plan.delete),
	)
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

// markBlocksWithMissingFiles marks blocks as corrupt if any of their files is absent from objects.
func (c *Compactor) markBlocksWithMissingFiles(tenant string, kept []*block.Manifest, objects map[string]time.Time) {
	for _, m := range kept {
		for _, name := range m.Objects(tenant) {
			if _, ok := objects[name]; !ok {
				c.opts.Logger.Error("block file is missing, treating block as corrupt", "tenant", tenant, "file", name)
				c.markCorrupt(m)
				break
			}
		}
	}
}

// dueForDeletion records the unreferenced objects as deletion candidates and returns those that have been candidates
// for longer than DeletionDelay, which protects running queries and stale catalog snapshots. Objects not listed in any
// manifest may belong to an upload in progress, so they must also outlast the longest pause in an upload. The wait
// restarts for all objects of an upload when one of them changes, so a job may take any time while it makes progress.
func (c *Compactor) dueForDeletion(t *tenantView, unreferenced map[string]time.Time) map[string]bool {
	inManifest := objectNames(t.name, slices.Concat(t.state.Raw, t.state.Downsampled))
	candidates := map[string]deletionCandidate{}
	toDelete := map[string]bool{}
	now := c.opts.Now()
	lastChange := map[string]time.Time{} // By upload ID.
	for name, modified := range unreferenced {
		cand, ok := t.state.deletionCandidates[name]
		if !ok || !cand.modified.Equal(modified) {
			cand = deletionCandidate{now, modified}
		}
		candidates[name] = cand
		if id := uploadID(t.name, name); cand.since.After(lastChange[id]) {
			lastChange[id] = cand.since
		}
	}
	for name := range candidates {
		wait := c.cfg.DeletionDelay
		if !inManifest[name] {
			wait = max(wait, 2*catalog.MaxUploadDuration)
		}
		if now.Sub(lastChange[uploadID(t.name, name)]) > wait {
			toDelete[name] = true
		}
	}
	t.state.deletionCandidates = candidates
	return toDelete
}

func isStagedPart(tenant, object string) bool {
	return strings.HasPrefix(object, stagingPrefix(tenant)+"/")
}

// uploadID returns what the objects of an upload have in common: the hash of the inputs for the files of a shard, and
// the directory for the staged parts of a job. For other objects, it returns the whole name.
func uploadID(tenant, object string) string {
	if isStagedPart(tenant, object) {
		return path.Dir(object)
	}
	if parts := strings.Split(path.Base(object), "."); len(parts) == 3 && parts[2] == "parquet" {
		return parts[1]
	}
	return object
}

// cancelUnsafeDeletions removes a block's objects from toDelete if the kept blocks that replace it fail verification,
// or if it was marked corrupt but is now intact, because another compactor has rebuilt it under the same name.
func (c *Compactor) cancelUnsafeDeletions(
	ctx context.Context, tenant string, blocks, kept []*block.Manifest, toDelete map[string]bool,
) error {
	var errs []error
	for _, m := range blocks {
		if !toDelete[m.Name()] {
			continue
		}
		err := c.verifyBlocks(ctx, tenant, kept, m.From, m.To)
		restored := c.corrupt[m.Name()] && c.verifyBlocks(ctx, tenant, []*block.Manifest{m}, m.From, m.To) == nil
		if err != nil || restored {
			errs = append(errs, err)
			for _, name := range m.Objects(tenant) {
				delete(toDelete, name)
			}
		}
	}
	return errors.Join(errs...)
}
