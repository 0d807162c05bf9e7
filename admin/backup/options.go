// Package backup copies a bucket, restores days from such a copy, and rebuilds a damaged catalog. Servers can keep
// running during all three. See docs/design/catalog.md.
package backup

import (
	"context"
	"fmt"
	"os"
	"path"
	"path/filepath"
	"slices"
	"sync"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/series"
)

// Kinds of the commits that this package makes.
const (
	KindBackup  catalog.Kind = "backup"
	KindRebuild catalog.Kind = "rebuild"
)

// Options apply to all functions. The zero value is valid.
type Options struct {
	// DryRun makes Restore and Rebuild only report their changes.
	DryRun bool
	// Checksums verifies the hashes of the files that are already at the destination, and not just their sizes.
	Checksums bool
	// Concurrency is the number of files that are copied or checked at a time. Copies pass through os.TempDir.
	Concurrency int
	// Progress, if set, is told how many bytes of a tenant have been dealt with.
	Progress func(tenant string, done, total int64)
}

// Change describes one thing that was done to a tenant, or that an operator should know.
type Change struct {
	Tenant string `json:"tenant" column:"TENANT"`
	Day    string `json:"day,omitempty" column:"DAY"`
	Action string `json:"action" column:"ACTION"`
	Bytes  int64  `json:"bytes" column:"BYTES"`
	Detail string `json:"detail" column:"DETAIL"`
}

func (o Options) progress(tenant string, done, total int64) {
	if o.Progress != nil {
		o.Progress(tenant, done, total)
	}
}

func (o Options) concurrency() int { return max(1, o.Concurrency) }

func objectName(tenant string, f block.File) string {
	return path.Join(block.TenantPrefix(tenant), f.Name)
}

func isCorrupt(err error) bool { return err != nil && series.KindOf(err) == series.Corrupt }

// checkFile returns a series.Corrupt error if a file is missing, has the wrong size or, with o.Checksums, the wrong
// hash.
func (o Options) checkFile(ctx context.Context, bkt objstore.Bucket, tenant string, f block.File) error {
	name := objectName(tenant, f)
	attrs, err := bkt.Attributes(ctx, name)
	switch {
	case bkt.IsObjNotFoundErr(err):
		return series.Errorf(series.Corrupt, "%s is missing", name)
	case err != nil:
		return fmt.Errorf("stat %s: %w", name, err)
	case attrs.Size != f.Bytes:
		return series.Errorf(series.Corrupt, "%s has %d bytes instead of %d", name, attrs.Size, f.Bytes)
	case o.Checksums && catalog.FetchFile(ctx, bkt, name, f.Bytes, catalog.VerifyOnly) != nil:
		// Read it again, in case it was corrupted in transit.
		return catalog.FetchFile(ctx, bkt, name, f.Bytes, catalog.VerifyOnly)
	}
	return nil
}

// checkBlock returns the first error in a block's manifest or files.
func (o Options) checkBlock(ctx context.Context, bkt objstore.Bucket, tenant string, m *block.Manifest) error {
	if err := m.Err(); err != nil {
		return err
	}
	for _, f := range m.Files() {
		if err := o.checkFile(ctx, bkt, tenant, f); err != nil {
			return err
		}
	}
	return nil
}

// faults holds what is wrong with each block that has been checked, or nil, by manifest name.
type faults map[string]error

// check adds the blocks that have yet to be checked.
func (f faults) check(ctx context.Context, bkt objstore.Bucket, tenant string, list blocks, o Options) error {
	var mu sync.Mutex
	// list has a monthly block once for each of its days. whole returns each stored block once.
	unchecked := list.whole().where(func(m *block.Manifest) bool {
		_, checked := f[m.Name()]
		return !checked
	})
	return loop.Each(ctx, o.concurrency(), unchecked, func(ctx context.Context, _ int, m *block.Manifest) error {
		err := o.checkBlock(ctx, bkt, tenant, m)
		if err != nil && !isCorrupt(err) {
			return err
		}
		mu.Lock()
		defer mu.Unlock()
		f[m.Name()] = err
		return nil
	})
}

// A block that has not been checked counts as intact, so call check first.

func (f faults) intact(m *block.Manifest) bool  { return f[m.Name()] == nil }
func (f faults) damaged(m *block.Manifest) bool { return f[m.Name()] != nil }

// copyFile verifies the hash of a file before it uploads it, so that a name never gets the wrong content.
func copyFile(ctx context.Context, src, dst objstore.Bucket, tenant string, from, to block.File) error {
	dir, err := os.MkdirTemp("", "varve-copy-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	if err := catalog.FetchFile(ctx, src, objectName(tenant, from), from.Bytes, dir); err != nil {
		return err
	}
	// FetchFile and UploadFile both name the local file after the object, and the two objects' names may differ.
	if err := os.Rename(filepath.Join(dir, path.Base(from.Name)), filepath.Join(dir, path.Base(to.Name))); err != nil {
		return err
	}
	return catalog.UploadFile(ctx, dst, tenant, dir, to)
}

// load returns a tenant's newest listing, unless a restarted process could not read or must not change it.
// known is the result of an earlier call. On the first call it is the zero value, and load also makes the costly check
// of readChecked.
func load(ctx context.Context, cat *catalog.Catalog, tenant string, known catalog.Listing) (catalog.Listing, error) {
	if known.Version == nil {
		if _, err := readChecked(ctx, cat, tenant); err != nil {
			return known, err
		}
	}
	l, err := cat.Load(ctx, tenant, known)
	if err != nil {
		return l, err
	}
	return l, l.CheckVersion()
}

// readChecked is like Catalog.Reread, but also notices a rollback of the log that this process has not witnessed. Each
// manifest records the last commit that its publisher saw, so a manifest that names a missing commit proves one.
func readChecked(ctx context.Context, cat *catalog.Catalog, tenant string) (*catalog.Version, error) {
	objects, err := listObjects(ctx, cat.Bucket, tenant)
	if err != nil {
		return nil, err
	}
	v, err := cat.Reread(ctx, tenant)
	if err != nil {
		return nil, err
	}
	for _, name := range unknownManifests(v, objects) {
		m, err := catalog.ReadManifest(ctx, cat.Bucket, name)
		if isCorrupt(err) {
			continue
		}
		if err != nil {
			return nil, err
		}
		if err := cat.CheckUnknown(ctx, tenant, v, m); err != nil {
			return nil, err
		}
	}
	return v, nil
}

// unknownManifests returns the manifests among objects that are neither live, retired nor garbage in v.
func unknownManifests(v *catalog.Version, objects []string) []string {
	known := map[string]bool{}
	for _, ref := range v.Blocks {
		known[ref.Manifest] = true
	}
	for _, ref := range v.Retired {
		known[ref.Manifest] = true
	}
	return slices.DeleteFunc(slices.Clone(objects), func(name string) bool {
		return !block.IsManifest(name) || known[name] || slices.Contains(v.Garbage, name)
	})
}

// listObjects returns the sorted names of a tenant's files and manifests. A manifest is listed even if only its backup
// copy exists.
func listObjects(ctx context.Context, bkt objstore.Bucket, tenant string) (objects []string, _ error) {
	names, err := bucket.List(ctx, bkt, block.TenantPrefix(tenant)+"/", objstore.WithRecursiveIter())
	for _, name := range names {
		if manifest, ok := catalog.BackupOf(tenant, name); ok {
			name = manifest
		}
		if _, isFile := block.UploadID(name); isFile || block.IsManifest(name) {
			objects = append(objects, name)
		}
	}
	slices.Sort(objects)
	return slices.Compact(objects), err
}
