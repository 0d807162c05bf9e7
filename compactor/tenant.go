package compactor

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/bucket"
)

// Erasing a tenant takes several passes. Its blocks are first retired: no longer live, but kept for running queries.
// After the deletion delay, their objects are condemned, that is, added to Version.Garbage, from where deleteGarbage
// deletes them. Each step returns a change to the catalog, or nil if it has nothing to do yet.

// erasureSteps replaces steps and all jobs once the deletion of a tenant is final.
func (c *Compactor) erasureSteps() []step {
	return []step{retireTenant, c.deleteGarbage, c.eraseTenant, c.saveAges}
}

// ifErasing wraps the steps so that they do nothing unless Version.Erasing equals erasing. Each attempt checks its own
// view, because in between another compactor may complete the erasure, and a new tenant may take the name.
func ifErasing(erasing bool, steps []step) []step {
	for i, step := range steps {
		steps[i] = func(ctx context.Context, t *tenantView) (*catalog.Commit, error) {
			if t.version.Erasing() != erasing {
				return nil, nil
			}
			return step(ctx, t)
		}
	}
	return steps
}

func retireTenant(_ context.Context, t *tenantView) (*catalog.Commit, error) {
	if len(t.version.Blocks) == 0 {
		return nil, nil
	}
	return &catalog.Commit{Kind: catalog.KindCleanup, Reason: "the tenant is deleted", Retire: t.version.Blocks}, nil
}

// dropFromIngesters has the ingesters drop a tenant, and reports whether all have.
func (c *Compactor) dropFromIngesters(ctx context.Context, tenant string) bool {
	if c.opts.Ingesters == nil {
		return true
	}
	err := c.opts.Ingesters.DropTenant(ctx, tenant)
	if err != nil {
		c.opts.Logger.Info("deletion is waiting for ingesters", "tenant", tenant, "reason", err)
	}
	return err == nil
}

// eraseTenant condemns all objects of blocks and uploads. Once those and the tenant's other data are gone, it completes
// the deletion.
func (c *Compactor) eraseTenant(ctx context.Context, t *tenantView) (*catalog.Commit, error) {
	op := t.version.TenantDeletion()
	hasLeft := c.dropFromIngesters(ctx, t.name)
	// op.Since is a commit number, and t.ages says for how long that commit has been known; see stopwatch.
	if t.ages[op.Since] <= c.cfg.DeletionDelay || len(t.version.Garbage) > 0 {
		return nil, nil // Some process may not have learned of the deletion.
	}

	found, err := c.scanObjects(bucket.WithoutCache(ctx), t.name, nil)
	if err != nil {
		return nil, err
	}
	objects := found.unreferenced // This spares the objects that no upload has written.
	if len(objects) > 0 || len(t.state.Retired) > 0 {
		return &catalog.Commit{
			Kind: catalog.KindCleanup, Reason: "the tenant is deleted",
			Drop: catalog.Refs(t.state.Retired...), Condemn: slices.Sorted(maps.Keys(objects)),
		}, nil
	}
	if err := c.eraseRulesAndCaches(ctx, t); err != nil {
		return nil, err
	}
	if !hasLeft {
		return nil, nil
	}

	// Clear the tombstone's unbounded range. Rulers do not correct the GPU model in the range of a deletion,
	// even a completed one (see their deletedRanges). The ID stays, and becomes Version.TenantGeneration.
	op.State = block.TombstoneCompleted
	op.Tombstones = []block.StoredTombstone{{ID: op.Tombstones[0].ID}}
	reason := op.String() + ", completed"
	return &catalog.Commit{Kind: catalog.KindErase, Reason: reason, Operations: []catalog.Operation{op}}, nil
}

func (c *Compactor) eraseRulesAndCaches(ctx context.Context, t *tenantView) error {
	// The next tenant of this name may use the same object names, so a compactor that was paused must not go on.
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	objects, err := c.opts.Catalog.RulerObjects(ctx, t.name)
	if err != nil {
		return err
	}
	// Check the catalog after listing. If it is unchanged, none of the objects can belong to the next tenant.
	v, err := c.opts.Catalog.Reread(ctx, t.name)
	if err != nil {
		return err
	}
	if v.ID != t.version.ID {
		return nil // The catalog has changed, so the caller's commit will conflict.
	}
	if err := bucket.Delete(ctx, c.opts.Bucket, objects...); err != nil {
		return err
	}

	if c.opts.Reload == nil {
		return nil
	}
	if err := c.opts.Reload(ctx, t.name); err != nil { // A querier that is down may never return.
		c.opts.Logger.Warn("some queriers may keep a deleted tenant in their range cache", "tenant", t.name, "err", err)
	}
	return nil
}
