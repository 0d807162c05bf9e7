// Package catalogtest reads and changes the catalog of a test bucket. Each call acts as a new process.
package catalogtest

import (
	"cmp"
	"context"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
)

// Load returns a tenant's listing.
func Load(ctx context.Context, bkt objstore.Bucket, tenant string) (catalog.Listing, error) {
	return catalog.New(bkt).Load(ctx, tenant, catalog.Listing{})
}

// Raw returns a tenant's live raw blocks. It also returns Listing.RawDamage as its error.
func Raw(ctx context.Context, bkt objstore.Bucket, tenant string) ([]*block.Manifest, error) {
	l, err := Load(ctx, bkt, tenant)
	return l.Raw, cmp.Or(err, l.RawDamage)
}

// Upload adds the block whose files are in dir.
func Upload(ctx context.Context, bkt objstore.Bucket, tenant, dir string, m *block.Manifest) error {
	_, err := catalog.New(bkt).Upload(ctx, tenant, dir, m, catalog.Because(catalog.KindUpload, "test"))
	return err
}

// Update commits an edit.
func Update(ctx context.Context, bkt objstore.Bucket, tenant string, edit catalog.Edit) error {
	_, err := catalog.New(bkt).Update(ctx, tenant, edit)
	return err
}

// Remove takes blocks out of the catalog, whether they are live or retired. Their objects stay.
func Remove(ctx context.Context, bkt objstore.Bucket, tenant string, blocks ...*block.Manifest) error {
	for _, c := range []catalog.Commit{{Retire: catalog.Refs(blocks...)}, {Drop: catalog.Refs(blocks...)}} {
		if err := Update(ctx, bkt, tenant, func(*catalog.Version) (*catalog.Commit, error) { return &c, nil }); err != nil {
			return err
		}
	}
	return nil
}
