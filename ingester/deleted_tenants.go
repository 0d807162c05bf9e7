package ingester

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/tsdb/fileutil"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/series"
)

// Once the deletion of a tenant can no longer be undone, the tenant is being erased, and each ingester must drop it:
// close it and remove its directory. After the deletion has completed, a new tenant may use the same name.
//
// The tenant generation tells such tenants apart. It is the ID of the last completed deletion of the name, or zero.
// Each directory records its generation, so that an ingester that missed a deletion does not upload the old tenant's
// samples to the new one.

const (
	// tenantGenerationFile records the generation that a tenant's directory belongs to.
	tenantGenerationFile = "generation.json"
	// erasedDir holds a tenant's directory while it is being removed. The name is not a valid tenant ID.
	erasedDir = "erased~"
	// startupCheckTimeout is short, because an ingester must start while the bucket is down. Uploads check again.
	startupCheckTimeout = 3 * time.Second
)

// Generation returns the catalog.Version.TenantGeneration of the tenant's directory, if one has been recorded.
func (t *tenantDir) Generation() (g ulid.ULID, ok bool) {
	data, err := os.ReadFile(filepath.Join(t.Path, tenantGenerationFile))
	if err != nil {
		return g, false
	}
	err = json.Unmarshal(data, &g)
	return g, err == nil
}

// SetGeneration records the generation of the tenant's directory.
func (t *tenantDir) SetGeneration(g ulid.ULID) error {
	data, _ := json.Marshal(g) // It cannot fail.
	return disk.WriteFile(filepath.Join(t.Path, tenantGenerationFile), data)
}

// CheckNotErased fails if the tenant that the directory belongs to has been deleted for good.
// A directory without a recorded generation is taken to belong to the current tenant of that name.
func (t *tenantDir) CheckNotErased(v *catalog.Version) error {
	g, recorded := t.Generation()
	deletedSince := recorded && !v.TenantGeneration().IsZero() && g != v.TenantGeneration()
	if v.Erasing() || deletedSince {
		return errErased(t.Name)
	}
	return nil
}

// errErased is the retryable error for a tenant that is being erased.
func errErased(tenant string) error {
	return series.Errorf(series.Unavailable, "tenant %s has been deleted, and is being erased", tenant)
}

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
	if !isFuture(deletion.To, i.now().UnixMilli()) {
		return errRemaining
	}

	// A deletion that was made while a clock was two years ahead ends in two years. Until then, there are always samples
	// from before its end. But none of its own series arrive, because distributors reject them.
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
	return errErased(name)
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
		if _, ok := t.dir.Generation(); ok && t.dir.CheckNotErased(v) == nil {
			return nil
		}
	}

	v, err := i.catalog.Read(bucket.WithoutCache(ctx), t.name)
	if err != nil {
		return err
	}
	if t.dir.CheckNotErased(v) != nil {
		return i.drop(t, v)
	}
	if _, ok := t.dir.Generation(); ok {
		return nil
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

// Erase removes the directory of a closed tenant that v has deleted. A deletion completes without this ingester only if
// an operator has removed the ingester with /cluster/forget. The directory is then only set aside, because it may also
// have samples of the next tenant.
func (t *tenantDir) Erase(v *catalog.Version) error {
	t.DropFromInventory()
	t.root.eraseMu.Lock()
	defer t.root.eraseMu.Unlock()
	// Rename first, so that a crash cannot leave half a tenant behind. Tenants removes what is left in erasedDir.
	erased := filepath.Join(t.root.opts.Path, erasedDir)
	dest := erased
	if !v.Erasing() {
		dest = fmt.Sprintf("%s~deleted-%s", t.Path, v.TenantGeneration())
		t.Log.Warn("tenant was deleted while this ingester was away, remove its old directory", "dir", dest)
	}
	if err := fileutil.Rename(t.Path, dest); err != nil && !os.IsNotExist(err) {
		return err
	}
	return os.RemoveAll(erased)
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
