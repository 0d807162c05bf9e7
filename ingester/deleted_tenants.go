package ingester

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/tsdb/fileutil"

	"github.com/varvedb/varve/blocks/catalog"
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

// generation returns the catalog.Version.TenantGeneration of the tenant's directory, if one has been recorded.
func (t *tenantEnv) generation() (g ulid.ULID, ok bool) {
	data, err := os.ReadFile(filepath.Join(t.dir, tenantGenerationFile))
	if err != nil {
		return g, false
	}
	err = json.Unmarshal(data, &g)
	return g, err == nil
}

// checkNotErased fails if the tenant that the directory belongs to has been deleted for good.
// A directory without a recorded generation is taken to belong to the current tenant of that name.
func (t *tenantEnv) checkNotErased(v *catalog.Version) error {
	g, recorded := t.generation()
	if v.Erasing() {
		return errErased(t.name)
	}
	deletedSince := recorded && !v.TenantGeneration().IsZero() && g != v.TenantGeneration()
	if deletedSince {
		return errErased(t.name)
	}
	return nil
}

func errErased(tenant string) error {
	return series.Errorf(series.Unavailable, "tenant %s has been deleted, and is being erased", tenant)
}

// checkDropped returns nil if the ingester has nothing of a tenant that is being erased, and will accept nothing.
func (i *Ingester) checkDropped(ctx context.Context, name string) error {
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
func (t *tenantDB) checkDeletion(ctx context.Context) {
	if err := t.ing.applyDeletion(ctx, t); err != nil && ctx.Err() == nil {
		t.log.Warn("failed to check or apply the deletion of a tenant, will retry", "err", err)
	}
}

// applyDeletion drops the tenant if it has been deleted for good, and otherwise records its generation.
func (i *Ingester) applyDeletion(ctx context.Context, t *tenantDB) error {
	// For a tenant that stays, the bucket is read only once. Uploads and checkDropped keep the known version current.
	if v := i.catalog.Known(t.name); v != nil {
		if _, ok := t.generation(); ok && t.checkNotErased(v) == nil {
			return nil
		}
	}

	v, err := i.catalog.Read(bucket.WithoutCache(ctx), t.name)
	if err != nil {
		return err
	}
	if t.checkNotErased(v) != nil {
		return i.drop(t, v)
	}
	if _, ok := t.generation(); ok {
		return nil
	}
	data, _ := json.Marshal(v.TenantGeneration()) // It cannot fail.
	return disk.WriteFile(filepath.Join(t.dir, tenantGenerationFile), data)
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
	return t.reportLoss(series.LostRange{MinTime: deletedAt, MaxTime: newest})
}

// drop closes a deleted tenant and removes its directory. A deletion completes without this ingester only if an
// operator has removed the ingester with /cluster/forget. The directory is then only set aside, because it may also
// have samples of the next tenant.
func (i *Ingester) drop(t *tenantDB, v *catalog.Version) error {
	if err := i.checkLock(); err != nil {
		return err
	}
	if err := t.reportNextGeneration(v); err != nil {
		return err
	}
	_ = t.close() // Its files no longer matter.
	t.dropFromInventory()

	i.eraseMu.Lock()
	defer i.eraseMu.Unlock()
	// Rename first, so that a crash cannot leave half a tenant behind. Start removes what is left in erasedDir.
	erased := filepath.Join(i.cfg.Dir, erasedDir)
	dest := erased
	if !v.Erasing() {
		dest = fmt.Sprintf("%s~deleted-%s", t.dir, v.TenantGeneration())
		t.log.Warn("tenant was deleted while this ingester was away, remove its old directory", "dir", dest)
	}
	if err := fileutil.Rename(t.dir, dest); err != nil && !os.IsNotExist(err) {
		return err
	}
	if err := os.RemoveAll(erased); err != nil {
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
