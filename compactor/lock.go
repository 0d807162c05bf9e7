package compactor

import (
	"context"
	"errors"
	"path"
	"slices"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/bucket"
)

// Two compactors can both believe that they own a tenant, for example during a network partition. If their views or
// replica labels differ, each may regard as redundant the block that the other one keeps. Cleanup therefore modifies
// the bucket only while it holds the tenant's lock.
//
// Each contender uploads its own lock object and then lists the others. Listings are consistent, so of two contenders
// at least one sees the other and withdraws. The lock of a crashed compactor expires like an abandoned upload, by the
// observer's clock.

// maxLockDuration is half the time for which a lock must have been observed before it expires.
const maxLockDuration = catalog.MaxUploadDuration

// unlockTimeout limits the attempt to release a lock during shutdown.
const unlockTimeout = 10 * time.Second

// withLock runs f unless another compactor holds the tenant's lock. It ignores the lock objects in expired.
func (c *Compactor) withLock(
	ctx context.Context, tenant string, expired map[string]bool, f func(context.Context) error,
) (err error) {
	dir := path.Join(block.TenantPrefix(tenant), "locks")
	own := path.Join(dir, c.id)
	ctx, cancel := context.WithTimeout(ctx, maxLockDuration)
	defer cancel()
	defer func() {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), unlockTimeout)
		defer cancel()
		err = errors.Join(err, bucket.Delete(ctx, c.opts.Bucket, own))
	}()
	if err := bucket.WriteObject(ctx, c.opts.Bucket, own, []byte(c.opts.Now().UTC().Format(time.RFC3339))); err != nil {
		return err
	}
	locks, err := bucket.List(ctx, c.opts.Bucket, dir+"/")
	if err != nil {
		return err
	}
	if i := slices.IndexFunc(locks, func(name string) bool { return name != own && !expired[name] }); i >= 0 {
		c.opts.Logger.Info("postponing cleanup, another compactor holds the lock", "tenant", tenant, "lock", locks[i])
		return nil
	}
	return f(ctx)
}
