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
	"github.com/varvedb/varve/pkg/series"
)

// Tenants returns the tenants that have data in the bucket.
func Tenants(ctx context.Context, bkt objstore.BucketReader) (tenants []string, err error) {
	err = bkt.Iter(ctx, block.RootPrefix+"/", func(name string) error {
		tenants = append(tenants, path.Base(name))
		return nil
	})
	if err != nil {
		return nil, fmt.Errorf("list %s: %w", block.RootPrefix, err)
	}
	return tenants, nil
}

// maxConcurrentReads limits parallel bucket requests. A year of data has about 750 raw manifests.
const maxConcurrentReads = 64

// List returns a tenant's raw blocks, sorted by start time and with tombstones attached. Manifests in known are not
// downloaded again.
//
// On error, List also returns the manifests that it could read. A series.Corrupt error means that the list is
// nevertheless complete: a missing or corrupt manifest is read from its backup, or else appears as a placeholder with a
// non-nil Err.
func List(
	ctx context.Context, bkt objstore.BucketReader, tenant string, known []*block.Manifest,
) ([]*block.Manifest, error) {
	return listRange(ctx, bkt, tenant, block.RawDir, known, allTime)
}

// ListDownsampled is like List for downsampled blocks. It splits monthly blocks into days.
func ListDownsampled(
	ctx context.Context, bkt objstore.BucketReader, tenant string, known []*block.Manifest,
) ([]*block.Manifest, error) {
	return listRange(ctx, bkt, tenant, block.DownsampledDir, known, allTime)
}

var allTime = block.TimeRange{From: math.MinInt64, To: math.MaxInt64}

// listRange is like List for the manifests in dir whose day or month overlaps tr.
func listRange(
	ctx context.Context, bkt objstore.BucketReader, tenant, dir string, known []*block.Manifest, tr block.TimeRange,
) (blocks []*block.Manifest, err error) {
	for range 5 { // Retry if a compactor replaces a block during the listing.
		blocks, err = listOnce(ctx, bkt, path.Join(block.TenantPrefix(tenant), dir), known, tr)
		if !errors.Is(err, errListChanged) {
			break
		}
		known = blocks
	}
	if err != nil && series.KindOf(err) != series.Corrupt {
		return blocks, err
	}
	// List tombstones after manifests, so that a reader that sees a block published after a delete request also sees
	// that request's tombstone. Otherwise it could return deleted samples from the block.
	tombstones, tombstoneErr := ListTombstones(ctx, bkt, tenant)
	if tombstoneErr != nil && series.KindOf(tombstoneErr) != series.Corrupt {
		return blocks, tombstoneErr
	}
	return block.AttachTombstones(blocks, tombstones), errors.Join(err, tombstoneErr)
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
		err := bkt.Iter(ctx, prefix+"/", func(object string) error {
			name := path.Join(dir, path.Base(object))
			if prefix != dir {
				name = strings.TrimSuffix(name, ".gz")
			}
			if period, ok := block.ParsePeriod(name); ok && period.Overlaps(tr) {
				listed[name] = prefix == dir
			}
			return nil
		})
		if err != nil {
			return nil, fmt.Errorf("list %s: %w", prefix, err)
		}
	}
	return listed, nil
}
