// Package catalogtest reads and changes the catalog of a test bucket. Each call acts as a new process.
package catalogtest

import (
	"context"
	"time"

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
	if err != nil {
		return l.Raw, err
	}
	return l.Raw, l.RawDamage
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
	commit := func(c *catalog.Commit) error {
		return Update(ctx, bkt, tenant, func(*catalog.Version) (*catalog.Commit, error) { return c, nil })
	}
	// Drop affects only blocks that an earlier commit has retired, so this takes two.
	refs := catalog.Refs(blocks...)
	if err := commit(&catalog.Commit{Retire: refs}); err != nil {
		return err
	}
	return commit(&catalog.Commit{Drop: refs})
}

// Periods returns the periods of live blocks of any resolution.
func Periods(blocks []*block.Manifest, replicaLabels ...string) *catalog.Periods {
	var l catalog.Listing
	for _, m := range blocks {
		if m.IsRaw() {
			l.Raw = append(l.Raw, m)
		} else {
			l.Downsampled = append(l.Downsampled, m)
		}
	}
	return l.Periods(catalog.PeriodOptions{ReplicaLabels: replicaLabels})
}

// Current returns the up-to-date block of each period that has one at a resolution, which is 0 for raw samples.
func Current(periods *catalog.Periods, resolution time.Duration) (blocks []*block.Manifest) {
	for _, p := range periods.All() {
		for _, m := range p.Current() {
			if m.Resolution == resolution.Milliseconds() {
				blocks = append(blocks, m)
			}
		}
	}
	return blocks
}
