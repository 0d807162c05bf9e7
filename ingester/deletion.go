package ingester

import (
	"context"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/ingester/clock"
	"github.com/varvedb/varve/ingester/datadir"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/series"
)

// CheckDeleted returns nil only if the ingester has none of the samples that a deletion masks. It normally waits until
// everything from before the end of the deletion has left the disk.
func (i *Ingester) CheckDeleted(ctx context.Context, tenant string, deletion block.StoredTombstone) error {
	h, err := i.acquireForRead(tenant)
	if h == nil || err != nil {
		return err
	}
	defer h.release()
	oldest := h.oldestLocal()
	if oldest >= deletion.To {
		return nil
	}
	errRemaining := series.Errorf(series.Unavailable, "ingester still has samples from %s", series.FormatTime(oldest))
	if !clock.IsFuture(deletion.To, i.now().UnixMilli()) {
		return errRemaining
	}

	// A deletion that was made while a clock was two years ahead ends in two years. Until then, there are always samples
	// from before its end. But no samples of the deleted series arrive, because distributors reject them.
	selectors, err := deletion.ParseSeries()
	if err != nil {
		return err
	}
	req := source.Request{Tenant: tenant, Start: deletion.From, End: deletion.TimeRange().MaxTime()}
	for _, selector := range selectors {
		req.Selectors = append(req.Selectors, selector)
	}
	metrics, _, err := i.Labels(ctx, req, model.MetricNameLabel)
	if len(metrics) > 0 {
		return errRemaining
	}
	return err
}

// DropTenant has a tenant dropped if the catalog says that it is being erased. It returns nil once the ingester has
// nothing of the tenant, and will accept nothing.
func (i *Ingester) DropTenant(ctx context.Context, name string) error {
	if err := i.checkReadable(); err != nil {
		return err
	}
	// Once the catalog has seen the deletion, Ingester.tenant refuses to add the tenant again.
	if _, err := i.catalog.Read(bucket.WithoutCache(ctx), name); err != nil {
		return err
	}
	t, err := i.tenant(name, false)
	if t == nil {
		return err
	}
	t.requestDeletionCheck()
	return datadir.ErasedError(name)
}

func (t *tenantDB) requestDeletionCheck() {
	loop.Notify(t.deletionCh)
}

// checkDeletion drops the tenant if it has been deleted for good. Calls must not overlap.
func (i *Ingester) checkDeletion(ctx context.Context, t *tenantDB) {
	if err := i.applyDeletion(ctx, t); err != nil && ctx.Err() == nil {
		t.log.Warn("failed to check or apply the deletion of a tenant, will retry", "err", err)
	}
}

// applyDeletion drops the tenant if it has been deleted for good, and otherwise records its generation.
func (i *Ingester) applyDeletion(ctx context.Context, t *tenantDB) error {
	// For a tenant that stays, the bucket is read only once. Uploads and DropTenant keep the known version current.
	if v := i.catalog.Known(t.name); v != nil {
		if _, ok, _ := t.dir.Generation(); ok && t.dir.CheckNotErased(v) == nil {
			return nil
		}
	}

	v, err := i.catalog.Read(bucket.WithoutCache(ctx), t.name)
	if err != nil {
		return err
	}
	isErased, err := t.dir.IsErased(v)
	if err != nil {
		return err
	}
	if isErased {
		return i.drop(t, v)
	}
	if _, recorded, err := t.dir.Generation(); recorded || err != nil {
		return err
	}
	return t.dir.SetGeneration(v.TenantGeneration())
}

// reportNextGeneration reports as lost what the directory has received since a completed deletion. That happens if an
// ingester returns while the bucket is down.
func (t *tenantDB) reportNextGeneration(v *catalog.Version) error {
	h, _ := t.retainIfOpen()
	if h == nil {
		return nil
	}
	newest := h.newest()
	h.release()

	deletion, _ := v.Find(v.TenantGeneration().String())
	deletedAt := deletion.Time.UnixMilli()
	if v.Erasing() || newest < deletedAt {
		return nil
	}
	return t.dir.ReportLoss(series.LostRange{MinTime: deletedAt, MaxTime: newest})
}

// drop closes a deleted tenant and removes its directory.
func (i *Ingester) drop(t *tenantDB, v *catalog.Version) error {
	if err := i.dataDir.CheckLock(); err != nil {
		return err
	}
	if err := t.reportNextGeneration(v); err != nil {
		return err
	}
	_ = t.close() // Its files no longer matter.
	if err := t.dir.Erase(v); err != nil {
		return err
	}

	// While a tenant has never opened, the ingester cannot tell which hash slots it holds. Dropping it ends that state.
	t.recordOpenResult(true)
	t.cancel()
	i.mu.Lock()
	defer i.mu.Unlock()
	delete(i.tenants, t.name)
	t.log.Info("dropped deleted tenant")
	return nil
}
