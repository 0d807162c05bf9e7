package distributor

import (
	"cmp"
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"
	"golang.org/x/sync/singleflight"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/series"
)

// An active tombstone of a deletion or of a replacing rule backfill masks everything that matches it in the ingesters,
// no matter when it was written. Such samples are rejected, because they would be acknowledged and yet never returned.
//
// Each tenant's masks are cached, and are listed (read from the catalog in the bucket) on three occasions: at startup
// by LoadTombstones, on request by ReloadTombstones, and periodically during writes by refreshTombstones. If a listing
// fails, writes continue with the masks that are already known.

const (
	// tombstoneRefreshInterval is how often the tombstones of a tenant with writes are listed. Only a distributor that
	// has missed a call to ReloadTombstones depends on it to learn of a new one.
	tombstoneRefreshInterval = time.Minute
	// tombstoneLoadTimeout limits one listing.
	tombstoneLoadTimeout = 30 * time.Second
	// maxTombstoneWait is how long a tenant's first write waits for the listing. Ingestion must continue while the
	// bucket is unavailable.
	maxTombstoneWait = 2 * time.Second
	// maxStartupWait is how long a bucket outage can delay readiness.
	maxStartupWait     = 5 * time.Second
	maxConcurrentLoads = 16
)

// mask holds the series and time range that an active operation, such as a deletion or a rule backfill, hides.
type mask struct {
	*block.Tombstone
	Cause string // Names the operation and a remedy, for the error that the sender receives.
}

// tombstoneCache holds a tenant's masks.
type tombstoneCache struct {
	active    atomic.Pointer[[]mask]
	checkedAt atomic.Int64 // When the last listing succeeded or failed, in Unix milliseconds.
	attempted atomic.Bool  // A listing has succeeded or failed.
	refresh   singleflight.Group
	loading   *semaphore.Weighted // Keeps an older listing from replacing a newer one.
}

// SetCatalog makes the distributor reject the samples that the tombstones in cat mask, and lets it report late ones.
// It must be called before the first write.
func (d *Distributor) SetCatalog(cat *catalog.Catalog) {
	d.catalog = cat
	d.late.byTenant = map[string]*lateTenant{}
	d.started = d.now().UnixMilli()
	if err := d.recoverLate(context.Background()); err != nil {
		d.logger.Error("failed to read claims of late samples, so rules may not be corrected for them", "err", err)
	}
}

// LoadTombstones reads the tombstones of all tenants, so that no write has to wait for them if the bucket fails
// afterward. Call it once, when the other members can reach this one with ReloadTombstones.
func (d *Distributor) LoadTombstones(ctx context.Context) {
	defer d.loadAwaited.Store(true)
	timer := time.AfterFunc(maxStartupWait, func() { d.loadAwaited.Store(true) })
	defer timer.Stop()
	ctx, cancel := context.WithTimeout(ctx, tombstoneLoadTimeout)
	defer cancel()

	if err := d.readAllCatalogs(ctx); err != nil {
		d.logger.Warn("failed to list tombstones, will retry at each tenant's first write", "err", err)
		return
	}
	d.loadedAll.Store(true)
}

// readAllCatalogs reads the catalog of every tenant that it can list, so that Catalog.LastSeen returns it afterward.
func (d *Distributor) readAllCatalogs(ctx context.Context) error {
	tenants, listErr := d.catalog.Tenants(ctx)
	readErrs := make([]error, len(tenants))
	loop.All(maxConcurrentLoads, tenants, func(i int, tenant string) { _, readErrs[i] = d.catalog.Read(ctx, tenant) })
	if listErr != nil {
		return listErr
	}
	return cmp.Or(readErrs...)
}

// Ready returns an error until LoadTombstones has returned, or has taken maxStartupWait.
func (d *Distributor) Ready() error {
	if !d.loadAwaited.Load() {
		return series.Errorf(series.Unavailable, "listing the deletions of all tenants")
	}
	return nil
}

// ReloadTombstones makes all later writes of the tenant observe the tombstones that are in the bucket now.
func (d *Distributor) ReloadTombstones(ctx context.Context, tenant string) error {
	t := d.tenants.find(tenant)
	if t == nil {
		_, err := d.catalog.Read(ctx, tenant) // The tenant's next write may find the bucket unavailable.
		return err
	}
	return d.loadTombstones(ctx, t)
}

func (d *Distributor) loadTombstones(ctx context.Context, t *tenantState) error {
	c := t.tombstones
	if err := c.loading.Acquire(ctx, 1); err != nil {
		return err
	}
	defer c.loading.Release(1)
	defer c.attempted.Store(true)
	defer func() { c.checkedAt.Store(d.now().UnixMilli()) }()

	v, err := d.catalog.Read(ctx, t.name)
	if err != nil {
		return err
	}
	c.active.Store(new(masksOf(v)))
	if v.Deleted() {
		// Rejections name series, which the next tenant of this name must not see.
		t.recent.clear()
		t.otlpRejections.clear()
	}
	return nil
}

func masksOf(v *catalog.Version) (masks []mask) {
	for _, op := range v.Operations {
		if !op.State.Active() || op.Kind == catalog.KindTenantDeletion { // checkOpen handles deleted tenants.
			continue
		}
		tombstones, _ := v.Compile(op) // Queries report an invalid selector. It must not stop all writes.
		for _, t := range tombstones {
			cause := fmt.Sprintf(`deletion %s, which is still in progress; cancel it, wait until it has completed, `+
				`or use "varve import"`, t.ID)
			if op.Kind == catalog.KindRuleBackfill {
				cause = fmt.Sprintf(`%s, which has replaced the series; use "varve import"`, op)
			}
			masks = append(masks, mask{Tombstone: t, Cause: cause})
		}
	}
	return masks
}

// refreshTombstones lists the tenant's tombstones in the background if that is due at now, in Unix milliseconds. It
// waits for that only if the tenant is new or has been idle.
func (d *Distributor) refreshTombstones(t *tenantState, now int64) {
	c := t.tombstones
	interval := tombstoneRefreshInterval.Milliseconds()
	checkedAt := c.checkedAt.Load()
	age := max(now-checkedAt, checkedAt-now) // The clock may have been set back.
	if d.catalog == nil || age < interval {
		return
	}

	done := c.refresh.DoChan("", func() (any, error) {
		ctx, cancel := context.WithTimeout(context.Background(), tombstoneLoadTimeout)
		defer cancel()
		if err := d.loadTombstones(ctx, t); err != nil {
			d.logger.Warn("failed to list tombstones, writes into newly deleted ranges may be accepted but stay hidden",
				"tenant", t.name, "err", err)
		}
		return nil, nil
	})

	newOrIdle := age >= 2*interval // Steady writes would have caused a listing by now.
	if !newOrIdle {
		return
	}
	select {
	case <-done:
	case <-time.After(maxTombstoneWait):
		c.checkedAt.CompareAndSwap(checkedAt, now) // Spare the next writes the wait.
	}
}

// seedTombstones fills the empty cache of a tenant from the catalog version that this process has seen last. If
// LoadTombstones has succeeded, that counts as the tenant's first listing.
func (d *Distributor) seedTombstones(t *tenantState) {
	// Read the flag first. Otherwise LoadTombstones could finish in between, and vouch for an older version.
	loaded := d.loadedAll.Load()
	masks := masksOf(d.catalog.LastSeen(t.name))
	seeded := t.tombstones.active.CompareAndSwap(nil, &masks)
	if seeded && loaded {
		t.tombstones.attempted.Store(true)
	}
}

// setTombstones makes the request reject the samples that the tenant's masks cover.
func (d *Distributor) setTombstones(t *tenantState, req *request) {
	if d.catalog != nil && t.tombstones.active.Load() == nil {
		d.seedTombstones(t)
	}
	d.refreshTombstones(t, req.now)

	req.tombstonesPending = d.catalog != nil && !t.tombstones.attempted.Load()
	req.tombstones = nil
	if active := t.tombstones.active.Load(); active != nil {
		req.tombstones = *active
	}
	// No tombstone covers a timestamp at or after minUndeleted.
	req.minUndeleted = minTimestamp
	for _, tomb := range req.tombstones {
		req.minUndeleted = max(req.minUndeleted, tomb.To)
	}
}

// checkOpen rejects the writes of a deleted tenant. It relies on setTombstones to keep the catalog current.
func (d *Distributor) checkOpen(ctx context.Context, t *tenantState) error {
	if d.catalog == nil {
		return nil
	}
	v, err := d.catalog.Recheck(ctx, t.name)
	if err != nil {
		return err
	}
	return v.CheckOpen(t.name)
}

// errTombstonesPending makes a sender retry samples that are older than this process until the tenant's first listing
// has ended, which takes at most tombstoneLoadTimeout. It does not occur if LoadTombstones has succeeded. Newer samples
// need not wait: a deletion's range ends no later than its creation, so only one made since the start can cover them,
// and ReloadTombstones announces those.
var errTombstonesPending = series.Errorf(series.Unavailable, "the tenant's deletions are still being listed")

// checkNotDeleted reports whether no tombstone masks the sample of e at t. Otherwise it records the rejection.
func (req *request) checkNotDeleted(t int64, e *cacheEntry) bool {
	for _, tomb := range req.tombstones {
		if t < tomb.From || t >= tomb.To {
			continue
		}
		req.scratch = e.appendLabels(req.scratch[:0])
		labelValue := func(name string) string { return string(series.LabelBytes(req.scratch).Get(name)) }
		if tomb.Matches(labelValue) {
			req.local.Rejected.Add(series.ReasonDeleted, 1, func() string {
				return fmt.Sprintf("series %s: timestamp %d is covered by %s", e, t, tomb.Cause)
			})
			return false
		}
	}
	return true
}
