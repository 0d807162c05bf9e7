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
)

// verifyBlocks reads the blocks that overlap [from, to) and checks their hashes, skipping recently verified ones. It
// must succeed before the data they supersede is deleted.
func (c *Compactor) verifyBlocks(ctx context.Context, tenant string, blocks []*block.Manifest, from, to int64) error {
	for _, m := range blocks {
		if m.From >= to || m.To <= from || c.now().Sub(c.verifiedAt[m.Name()]) < verificationTTL {
			continue
		}
		if err := c.fetch(ctx, tenant, "", m); err != nil {
			return fmt.Errorf("verify block: %w", err)
		}
		c.verifiedAt[m.Name()] = c.now()
		delete(c.corrupt, m.Name())
	}
	return nil
}

// verificationTTL is how long a verified block is assumed to be intact.
const verificationTTL = 24 * time.Hour

const recheckInterval = 24 * time.Hour

// recheckUnreadable verifies each unreadable block once per recheckInterval, in case an operator has restored it.
func (c *Compactor) recheckUnreadable(ctx context.Context, tenant string, unreadable []*block.Manifest) {
	for _, m := range unreadable {
		if !c.corrupt[m.Name()] || c.inBackoff(m.Name()) {
			continue
		}
		c.backoffs[m.Name()] = &backoff{until: c.now().Add(recheckInterval)}
		delete(c.verifiedAt, m.Name())
		if err := c.verifyBlocks(ctx, tenant, []*block.Manifest{m}, m.From, m.To); err != nil {
			c.log.Error("block is unreadable and no other block covers it",
				"tenant", tenant, "block", m.Name(), "err", err)
		}
	}
}

// retainedRaw returns the raw blocks to keep. It separately returns the non-deduplicated blocks that are older than
// haRetention and have a deduplicated version.
func retainedRaw(
	intact, live []*block.Manifest, replicaLabels []string, haRetention time.Duration, now time.Time,
) (kept, expired []*block.Manifest) {
	compacted := catalog.FullyCompacted(intact, live, replicaLabels)
	for _, m := range live {
		hasDeduplicated := slices.ContainsFunc(compacted, func(c *block.Manifest) bool {
			return c.From == m.From && c.To == m.To && c != m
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

// deletionCandidate tracks an object that no retained block references.
type deletionCandidate struct {
	since    time.Time // first seen unreferenced
	modified time.Time // bucket clock; changes if the object is uploaded again
}

// cleanup deletes superseded blocks and abandoned uploads.
func (c *Compactor) cleanup(
	ctx context.Context, tenant string, state *tenantState, raw catalog.LiveSet, downsampled []*block.Manifest, replicaLabels []string,
) error {
	keptDownsampled := retainedDownsampled(downsampled, replicaLabels)
	kept, expired := retainedRaw(raw.Intact, raw.Live, replicaLabels, c.cfg.HAReplicaRetention, c.now())
	objects := map[string]time.Time{} // modification times
	err := c.bucket.IterWithAttributes(ctx, block.TenantPrefix(tenant)+"/", func(o objstore.IterObjectAttributes) error {
		if !strings.HasSuffix(o.Name, "/") {
			objects[o.Name], _ = o.LastModified()
		}
		return nil
	}, objstore.WithRecursiveIter(), objstore.WithUpdatedAt())
	if err != nil {
		return fmt.Errorf("list objects of tenant %s: %w", tenant, err)
	}
	c.markIncomplete(tenant, slices.Concat(kept, keptDownsampled), objects)
	unreadable := slices.Concat(raw.Unreadable, unrecoverable(state.downsampled, downsampled, raw.Intact))
	referenced := objectNames(tenant, slices.Concat(kept, keptDownsampled, unreadable))
	for _, m := range expired {
		for _, name := range m.Objects(tenant) {
			referenced[name] = referenced[name] || name != m.Name() // delete the manifest first, the files a delay later
		}
	}
	maps.DeleteFunc(objects, func(name string, _ time.Time) bool {
		dir := path.Dir(name)
		hasRules := len(c.retention.ForTenant(tenant)) > 0 // otherwise the rule record is obsolete
		return referenced[name] || block.MayBelongToCorrupt(unreadable, tenant, name) ||
			hasRules && dir == retention.RecordPrefix(tenant) || dir == block.TombstonePrefix(tenant)
	})
	state.candidates = updateCandidates(state.candidates, objects, c.now())
	toDelete := dueForDeletion(state.candidates, objectNames(tenant, slices.Concat(state.raw, state.downsampled)), c.cfg.DeletionDelay, c.now())
	err = errors.Join(c.cancelUnsafeDeletions(ctx, tenant, state.raw, kept, toDelete), c.cancelUnsafeDeletions(ctx, tenant, downsampled, keptDownsampled, toDelete))
	// Manifests sort last. Delete them first, because a manifest without its files looks like a corrupt block.
	names := slices.Sorted(maps.Keys(toDelete))
	slices.Reverse(names)
	return errors.Join(err, c.deleteObjects(ctx, names))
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

// markIncomplete marks blocks as corrupt if any of their files is absent from objects.
func (c *Compactor) markIncomplete(tenant string, kept []*block.Manifest, objects map[string]time.Time) {
	for _, m := range kept {
		for _, name := range m.Objects(tenant) {
			if _, ok := objects[name]; !ok {
				c.log.Error("block file is missing",
					"tenant", tenant, "file", name)
				c.markCorrupt(m)
				break
			}
		}
	}
}

// updateCandidates returns a candidate for each object, carrying over its previous entry unless it was modified.
func updateCandidates(previous map[string]deletionCandidate, objects map[string]time.Time, now time.Time) map[string]deletionCandidate {
	candidates := make(map[string]deletionCandidate, len(objects))
	for name, modified := range objects {
		cand, ok := previous[name]
		if !ok || !cand.modified.Equal(modified) {
			cand = deletionCandidate{now, modified}
		}
		candidates[name] = cand
	}
	return candidates
}

// dueForDeletion returns the candidates that have been unreferenced for longer than delay, which protects running
// queries and stale catalog snapshots. Objects not listed in any manifest may belong to an upload in progress, so they
// must also outlast the longest upload.
func dueForDeletion(candidates map[string]deletionCandidate, inManifest map[string]bool, delay time.Duration, now time.Time) map[string]bool {
	toDelete := map[string]bool{}
	for name, cand := range candidates {
		wait := delay
		if !inManifest[name] {
			wait = max(delay, 2*catalog.MaxUploadDuration)
		}
		if now.Sub(cand.since) > wait {
			toDelete[name] = true
		}
	}
	return toDelete
}

// cancelUnsafeDeletions removes a block's objects from toDelete if its replacements fail verification, or if it was
// marked corrupt but another compactor has since rewritten it.
func (c *Compactor) cancelUnsafeDeletions(ctx context.Context, tenant string, blocks, kept []*block.Manifest, toDelete map[string]bool) error {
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

// deleteObjects deletes objects in order, ignoring those that no longer exist.
func (c *Compactor) deleteObjects(ctx context.Context, names []string) error {
	for _, name := range names {
		if err := c.bucket.Delete(ctx, name); err != nil && !c.bucket.IsObjNotFoundErr(err) {
			return fmt.Errorf("delete %s: %w", name, err)
		}
	}
	return nil
}
