package catalog

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"path"
	"slices"
	"strings"

	"github.com/thanos-io/objstore"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/series"
)

// Tenants returns the tenants that have data in the bucket.
func Tenants(ctx context.Context, bkt objstore.BucketReader) (tenants []string, err error) {
	dirs, err := bucket.List(ctx, bkt, block.RootPrefix+"/")
	for _, dir := range dirs {
		tenants = append(tenants, path.Base(dir))
	}
	return tenants, err
}

// maxConcurrentReads limits parallel bucket requests. A year of data has about 750 raw manifests.
const maxConcurrentReads = 64

// Listing holds what a tenant has in the bucket. Blocks are sorted by start time, and have the tombstones attached.
type Listing struct {
	Raw, Downsampled []*block.Manifest  // Monthly blocks are split into days.
	Tombstones       []*block.Tombstone // The active ones, followed by those of replacements.
	// RawDamage and DownsampledDamage are series.Corrupt errors or nil. The lists are complete nevertheless: a missing or
	// corrupt manifest is read from its backup, or else appears as a placeholder with a non-nil Err. RawDamage covers the
	// tombstones too.
	RawDamage, DownsampledDamage error
}

// Load lists a tenant's blocks and tombstones. It does not download the manifests in known again. After an error, the
// result is incomplete, and good only as known for the next call.
func Load(ctx context.Context, bkt objstore.BucketReader, tenant string, known Listing) (Listing, error) {
	return load(ctx, bkt, tenant, known, allTime, block.RawDir, block.DownsampledDir)
}

// List is like Load for the raw blocks alone. It also returns Listing.RawDamage as its error.
func List(
	ctx context.Context, bkt objstore.BucketReader, tenant string, known []*block.Manifest,
) ([]*block.Manifest, error) {
	l, err := load(ctx, bkt, tenant, Listing{Raw: known}, allTime, block.RawDir)
	return l.Raw, cmp.Or(err, l.RawDamage)
}

// ListReplacements returns the replacements of the days that overlap tr.
func ListReplacements(
	ctx context.Context, bkt objstore.BucketReader, tenant string, tr block.TimeRange,
) ([]*block.Replacement, error) {
	l, err := load(ctx, bkt, tenant, Listing{}, tr, block.RawDir)
	return block.Replacements(l.Raw...), err
}

var allTime = block.TimeRange{From: math.MinInt64, To: math.MaxInt64}

// load is like Load for the manifests in dirs whose day or month overlaps tr.
func load(
	ctx context.Context, bkt objstore.BucketReader, tenant string, l Listing, tr block.TimeRange, dirs ...string,
) (_ Listing, err error) {
	for _, dir := range dirs {
		blocks, damage := &l.Raw, &l.RawDamage
		if dir == block.DownsampledDir {
			blocks, damage = &l.Downsampled, &l.DownsampledDamage
		}
		for range 5 { // Retry if a compactor replaces a block during the listing.
			*blocks, err = listOnce(ctx, bkt, path.Join(block.TenantPrefix(tenant), dir), *blocks, tr)
			if !errors.Is(err, errListChanged) {
				break
			}
		}
		if err != nil && series.KindOf(err) != series.Corrupt {
			return l, err
		}
		*damage = err
	}
	// List tombstones after manifests, so that a reader that sees a block published after a delete request also sees
	// that request's tombstone. Otherwise it could return deleted samples from the block.
	l.Tombstones, err = ListTombstones(ctx, bkt, tenant)
	if err != nil && series.KindOf(err) != series.Corrupt {
		return l, err
	}
	l.RawDamage = errors.Join(l.RawDamage, err)
	for _, r := range block.Replacements(l.Raw...) {
		l.Tombstones = append(l.Tombstones, r.Tombstone())
	}
	l.Raw = block.AttachTombstones(l.Raw, l.Tombstones)
	l.Downsampled = block.AttachTombstones(l.Downsampled, l.Tombstones)
	return l, nil
}

// CheckVersion returns an error if a newer release has written any of the blocks. The tenant must then not be modified.
func (l *Listing) CheckVersion() error {
	if err := errors.Join(l.RawDamage, l.DownsampledDamage); errors.Is(err, block.ErrUnsupportedVersion) {
		return err
	}
	return nil
}

// errListChanged means that the listing must be repeated: a listed manifest was deleted, and its replacement may be
// missing from the list.
var errListChanged = errors.New("manifest deleted during listing")

func listOnce(
	ctx context.Context, bkt objstore.BucketReader, dir string, known []*block.Manifest, tr block.TimeRange,
) ([]*block.Manifest, error) {
	byName := make(map[string]*block.Manifest, len(known))
	for _, m := range known {
		byName[m.Name()] = m.WholeBlock()
	}
	listed, err := listManifests(ctx, bkt, dir, tr)
	if err != nil {
		return known, err
	}
	names := slices.Sorted(maps.Keys(listed))
	manifests, corrupt := make([]*block.Manifest, len(names)), make([]error, len(names))
	var group errgroup.Group // No shared context: one failure must not cancel the other reads.
	group.SetLimit(maxConcurrentReads)
	for i, name := range names {
		if m := byName[name]; m != nil && m.Err() == nil && m.Damage == nil && listed[name] {
			manifests[i] = m
			continue
		}
		group.Go(func() error {
			m, _, err := readManifest(ctx, bkt, name)
			switch {
			case err == nil:
				manifests[i], corrupt[i] = m, m.Damage
				return nil
			case bkt.IsObjNotFoundErr(err) && !listed[name]:
				return nil // Deleted after the backups were listed. The later listing of manifests reflects that.
			case bkt.IsObjNotFoundErr(err):
				return fmt.Errorf("%w: %w", errListChanged, err)
			case series.KindOf(err) == series.Corrupt:
				manifests[i], corrupt[i] = block.CorruptManifest(name, err), err
				return nil
			default:
				return err
			}
		})
	}
	err = group.Wait()
	var blocks []*block.Manifest
	for _, m := range manifests {
		if m != nil {
			blocks = append(blocks, m.SplitDays()...)
		}
	}
	block.Sort(blocks)
	return blocks, cmp.Or(err, errors.Join(corrupt...))
}

// listManifests returns the names of the manifests in dir whose day or month overlaps tr. A name maps to false if only
// its backup was found.
func listManifests(
	ctx context.Context, bkt objstore.BucketReader, dir string, tr block.TimeRange,
) (map[string]bool, error) {
	listed := map[string]bool{}
	for _, prefix := range []string{backupPrefix(dir), dir} {
		objects, err := bucket.List(ctx, bkt, prefix+"/")
		if err != nil {
			return nil, err
		}
		for _, object := range objects {
			name := path.Join(dir, path.Base(object))
			if prefix != dir {
				name = strings.TrimSuffix(name, ".gz")
			}
			if period, ok := block.ParsePeriod(name); ok && period.Overlaps(tr) {
				listed[name] = prefix == dir
			}
		}
	}
	return listed, nil
}
