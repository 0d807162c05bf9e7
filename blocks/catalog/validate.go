package catalog

import (
	"fmt"
	"path"
	"slices"
	"strings"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/bucket"
)

// A checksum shows that a commit is intact, not that Varve wrote it: a backup, for example, can come from anywhere.
// Queriers read the objects that a commit names, and compactors delete them, so all names are validated on decoding.

// validate returns an error if the commit names an object that does not belong to the tenant's blocks.
func (c *Commit) validate(tenant string) error {
	if c.Base != nil {
		if err := c.Base.validate(tenant); err != nil {
			return err
		}
	}
	refs := slices.Concat(c.Add, c.Retire, c.Drop)
	return validateNames(tenant, refs, slices.Concat(c.Condemn, c.Deleted), c.Operations)
}

// validate is like Commit.validate.
func (v *Version) validate(tenant string) error {
	refs := slices.Clone(v.Blocks)
	for _, r := range v.Retired {
		refs = append(refs, r.Ref)
	}
	return validateNames(tenant, refs, slices.Clone(v.Garbage), v.Operations)
}

// validateNames may append to refs and objects.
func validateNames(tenant string, refs []Ref, objects []string, ops []Operation) error {
	for _, op := range ops {
		if op.Kind.isDeletion() && len(op.Tombstones) != 1 {
			return fmt.Errorf("%s has %d tombstones, want 1", op, len(op.Tombstones))
		}
		objects = append(objects, op.Objects...)
		for _, t := range op.Targets {
			refs = append(refs, t.Ref)
		}
	}
	for _, ref := range refs {
		if !block.IsManifest(ref.Manifest) || !isDeletable(tenant, ref.Manifest) {
			return fmt.Errorf("%.200q is not a manifest of tenant %s", ref.Manifest, tenant)
		}
	}
	for _, name := range objects {
		if !isDeletable(tenant, name) {
			return fmt.Errorf("%.200q is not an object of the blocks of tenant %s", name, tenant)
		}
	}
	return nil
}

// isDeletable reports whether an object can become garbage: it must be under the tenant's prefix, and no commit.
func isDeletable(tenant, name string) bool {
	if !bucket.ValidName(name) || !strings.HasPrefix(name, block.TenantPrefix(tenant)+"/") {
		return false
	}
	// Deleting a commit would damage the log, but the temporary file of an interrupted write may go.
	inLog := strings.HasPrefix(name, LogPrefix(tenant)+"/")
	return !inLog || strings.HasPrefix(path.Base(name), bucket.TempPrefix)
}
