package inventory

import (
	"context"
	"fmt"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/cliutil"
)

// Corruption describes a block that failed verification.
type Corruption struct {
	Tenant string `json:"tenant" column:"TENANT"`
	From   string `json:"from,omitempty" column:"FROM"`
	Object string `json:"object" column:"OBJECT"`
	Error  string `json:"error" column:"ERROR"`
}

func newCorruption(tenant string, m *block.Manifest, err error) Corruption {
	return Corruption{Tenant: tenant, From: cliutil.Time(m.From), Object: m.Name(), Error: err.Error()}
}

// Verifier checks block files against the hashes in their manifests.
type Verifier struct {
	Catalog  *catalog.Catalog
	Progress *cliutil.Progress

	Blocks int   // Blocks read so far.
	Bytes  int64 // Bytes read so far.
}

// Verify reads a tenant's blocks, except the retired and disposable ones, and returns those that are corrupt. A non-nil
// error means that verification could not be completed.
func (v *Verifier) Verify(ctx context.Context, tenant string) (corrupt []Corruption, err error) {
	inv, err := Load(ctx, v.Catalog, tenant, nil)
	if err != nil {
		return nil, err
	}
	states := inv.states()
	for i, m := range inv.Manifests {
		v.Progress.Show(fmt.Sprintf("%s: %d of %d blocks, %s; reading %s", tenant, i, len(inv.Manifests),
			cliutil.Bytes(v.Bytes), cliutil.Day(m.From)))
		if m.Disposable { // Queries do without a damaged one, and it is gone within a day.
			continue
		}
		if m.Damage != nil { // The manifest is missing or corrupt, and was read from its backup.
			corrupt = append(corrupt, newCorruption(tenant, m, m.Damage))
		}
		if states[m.Name()] == stateRetired {
			continue
		}
		corruptErr, err := v.check(ctx, tenant, m)
		if err != nil {
			return corrupt, err
		}
		if corruptErr != nil {
			corrupt = append(corrupt, newCorruption(tenant, m, corruptErr))
		}
		v.Blocks++
		v.Bytes += m.Bytes()
	}
	return corrupt, nil
}

// check reads a block and separates corruption from transient errors. It confirms corruption with a second read, in
// case it happened in transit. If the manifest no longer exists, a compactor has deleted the block since it was listed,
// and the failure is ignored.
func (v *Verifier) check(ctx context.Context, tenant string, m *block.Manifest) (corruptErr, err error) {
	err = catalog.Fetch(ctx, v.Catalog.Bucket, tenant, catalog.VerifyOnly, m)
	if bucket.Classify(err) != bucket.Transient { // Success counts as transient too.
		err = catalog.Fetch(ctx, v.Catalog.Bucket, tenant, catalog.VerifyOnly, m)
	}
	if bucket.Classify(err) == bucket.Transient {
		return nil, err
	}
	// If the manifest was already damaged when it was listed, its absence does not show that the block was deleted.
	if m.Err() != nil || m.Damage != nil {
		return err, nil
	}
	exists, existsErr := v.Catalog.Bucket.Exists(ctx, m.Name())
	if existsErr != nil || !exists {
		return nil, existsErr
	}
	return err, nil
}
