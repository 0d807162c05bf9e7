package catalog

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/series"
)

// KindTenantDeletion closes a tenant, and its tombstone masks everything. See docs/design/deletion.md.
const KindTenantDeletion Kind = "tenant-deletion"

// EndOfTime is where the tombstone of a tenant ends, in Unix milliseconds.
const EndOfTime = 1 << 61

const allSeries = `{__name__=~".+"}`

// DeleteTenant begins the deletion of a tenant, unless one is active, and describes it.
func (c *Catalog) DeleteTenant(ctx context.Context, tenant string) (Entry, error) {
	op := Operation{
		Kind:   KindTenantDeletion,
		Reason: "all series and rules",
		Tombstones: []block.StoredTombstone{
			{ID: block.NewTombstoneID(c.Now()), From: -EndOfTime, To: EndOfTime, Series: []string{allSeries}},
		},
	}
	v, err := c.Update(ctx, tenant, func(v *Version) (*Commit, error) {
		if v.Deleted() {
			return nil, nil
		}
		return Begin(op), nil
	})
	if err != nil {
		return Entry{}, err
	}
	return v.TenantDeletion().Entry(), nil
}

// TenantDeletion returns the active deletion of the tenant, or the zero value.
func (v *Version) TenantDeletion() Operation {
	active := v.Active(KindTenantDeletion)
	if len(active) == 0 {
		return Operation{}
	}
	return active[0]
}

// Deleted reports whether a deletion of the tenant is active.
func (v *Version) Deleted() bool { return v.TenantDeletion().State.Active() }

// Erasing reports whether a deletion of the tenant is active, and can no longer be undone.
func (v *Version) Erasing() bool { return v.TenantDeletion().State == block.TombstoneFinal }

// TenantGeneration tells apart the tenants that have had the same name, even across a Catalog.Reset. It is the ID of
// the last completed deletion's tombstone, or zero.
func (v *Version) TenantGeneration() (id ulid.ULID) {
	for _, op := range v.Select(KindTenantDeletion, block.TombstoneCompleted) {
		for _, t := range op.Tombstones {
			id = t.ID
		}
	}
	return id
}

// Gone reports whether only the commits remain of a deleted tenant.
func (v *Version) Gone() bool {
	return !v.TenantGeneration().IsZero() && len(v.Blocks) == 0 && !v.Deleted()
}

// ErrDeleted marks the errors of CheckOpen.
var ErrDeleted = errors.New("has been deleted")

// CheckOpen returns a series.Invalid error while the tenant is deleted.
func (v *Version) CheckOpen(tenant string) error {
	op := v.TenantDeletion()
	switch op.State {
	case block.TombstonePending:
		undo := cliutil.Command("varve", "bucket", "undo", "--tenant="+tenant, strconv.FormatInt(op.ID, 10))
		return series.Errorf(series.Invalid, `tenant %s %w; "%s" brings it back`, tenant, ErrDeleted, undo)
	case block.TombstoneFinal:
		return series.Errorf(series.Invalid,
			"tenant %s %w; its name can be used again once %s has completed", tenant, ErrDeleted, op)
	}
	return nil
}

type asTenantKey struct{}

// AsTenant returns a context for a request by a tenant's own admin, as opposed to an operator. With it, Update fails
// while the tenant is deleted, and the log omits the earlier tenants that had the same name.
func AsTenant(ctx context.Context) context.Context {
	return context.WithValue(ctx, asTenantKey{}, true)
}

func actsAsTenant(ctx context.Context) bool { return ctx.Value(asTenantKey{}) != nil }

// firstVisibleCommit returns a number before which all commits are hidden from the caller; see AsTenant.
func (v *Version) firstVisibleCommit(ctx context.Context) int64 {
	predecessors := v.Select(KindTenantDeletion, block.TombstoneCompleted)
	if !actsAsTenant(ctx) || len(predecessors) == 0 {
		return 1
	}
	// The ID is the commit that began the deletion. readHistory drops the commits from there to its completion.
	return predecessors[len(predecessors)-1].ID + 1
}

// endsTenant reports whether the commit completes the deletion of a tenant, so that later ones belong to the next.
func (c *Commit) endsTenant() bool {
	return slices.ContainsFunc(c.Operations, func(op Operation) bool {
		return op.Kind == KindTenantDeletion && op.State == block.TombstoneCompleted
	})
}

// admit refuses commits that add blocks to a deleted tenant. While the deletion can be undone, it allows those that
// only move existing data, such as an upload of samples that an ingester had already accepted.
func (v *Version) admit(tenant string, c *Commit) error {
	movesData := c.Kind == KindUpload || c.Kind == KindCompaction || c.Kind == KindRestore
	if len(c.Add) == 0 || (movesData && !v.Erasing()) {
		return nil
	}
	return v.CheckOpen(tenant)
}

// recheck is the outcome of a read of a deleted tenant's catalog.
type recheck struct {
	at  time.Time
	err error
}

// Recheck is like LastSeen, but reads the catalog of a deleted tenant up to once a second. Senders do not retry what
// has been rejected, so the end of a deletion must be noticed at once. If the deletion cannot be confirmed, it also
// returns a series.Unavailable error.
func (c *Catalog) Recheck(ctx context.Context, tenant string) (*Version, error) {
	if v := c.LastSeen(tenant); !v.Deleted() {
		return v, nil
	}
	_, err, _ := c.rechecks.Do(tenant, func() (any, error) { return nil, c.readUnlessRecent(ctx, tenant) })
	v := c.LastSeen(tenant)
	if err != nil && v.Deleted() {
		return v, series.Errorf(series.Unavailable, "check whether tenant %s is still deleted: %v", tenant, err)
	}
	return v, nil
}

// readUnlessRecent reads a tenant's catalog, or repeats the outcome of a recheck that ended less than a second ago.
func (c *Catalog) readUnlessRecent(ctx context.Context, tenant string) error {
	if stored, ok := c.rechecked.Load(tenant); ok {
		last := stored.(recheck)
		if time.Since(last.at) < time.Second {
			return last.err
		}
	}

	// Other requests share the outcome, so this one must not cancel the read.
	ctx, cancel := context.WithTimeout(bucket.FailFast(context.WithoutCancel(ctx)), 5*time.Second)
	defer cancel()
	_, err := c.Read(ctx, tenant)
	c.rechecked.Store(tenant, recheck{at: time.Now(), err: err})
	return err
}

// RulerObjects returns what a tenant has outside its prefix: its rule groups, the state that rulers save of them, the
// records of groups that crashed a ruler, its queue of steps to compute (see package late), its statements, its
// operators' corrections, and its record of reads.
func (c *Catalog) RulerObjects(ctx context.Context, tenant string) (objects []string, _ error) {
	for _, dir := range []string{"rules", "ruler", "quarantine", "late", "statements", "corrections", "reads"} {
		prefix := fmt.Sprintf("__varve__/%s/%s/", dir, tenant)
		names, err := bucket.List(bucket.WithoutCache(ctx), c.Bucket, prefix, objstore.WithRecursiveIter())
		if err != nil {
			return nil, err
		}
		objects = slices.Concat(objects, names)
	}
	return objects, nil
}
