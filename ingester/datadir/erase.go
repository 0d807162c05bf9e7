package datadir

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/tsdb/fileutil"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/disk"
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
)

// Generation returns the catalog.Version.TenantGeneration of the tenant's directory, if one has been recorded.
func (t *Tenant) Generation() (g ulid.ULID, recorded bool, _ error) {
	recorded, err := disk.ReadJSON(filepath.Join(t.Path, tenantGenerationFile), &g)
	if err != nil {
		return g, false, series.Errorf(series.Unavailable,
			"%w; unless the samples beside that file may be those of a deleted tenant, delete the file", err)
	}
	return g, recorded, nil
}

// SetGeneration records the generation of the tenant's directory.
func (t *Tenant) SetGeneration(g ulid.ULID) error {
	data, _ := json.Marshal(g) // It cannot fail.
	return disk.WriteFile(filepath.Join(t.Path, tenantGenerationFile), data)
}

// IsErased reports whether the tenant that the directory belongs to has been deleted for good.
// A directory without a recorded generation is taken to belong to the current tenant of that name.
func (t *Tenant) IsErased(v *catalog.Version) (bool, error) {
	if v.Erasing() || v.TenantGeneration().IsZero() { // The directory's generation makes no difference.
		return v.Erasing(), nil
	}
	g, recorded, err := t.Generation()
	return recorded && g != v.TenantGeneration(), err
}

// CheckNotErased fails unless the directory is known to belong to the current tenant; see IsErased.
func (t *Tenant) CheckNotErased(v *catalog.Version) error {
	isErased, err := t.IsErased(v)
	if isErased {
		return ErasedError(t.Name)
	}
	return err
}

// ErasedError is the retryable error for a tenant that is being erased.
func ErasedError(tenant string) error {
	return series.Errorf(series.Unavailable, "tenant %s has been deleted, and is being erased", tenant)
}

// Erase removes the directory of a closed tenant that v has deleted. A deletion completes without this ingester only if
// an operator has removed the ingester with /cluster/forget. The directory is then only set aside, because it may also
// have samples of the next tenant.
func (t *Tenant) Erase(v *catalog.Version) error {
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
