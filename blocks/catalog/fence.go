package catalog

import (
	"context"
	"path"
	"slices"

	"github.com/thanos-io/objstore"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/bucket"
)

// A fence makes distributors, which read no manifests, reject the samples that a block.Replacement would mask. It has
// the form of a tombstone, but masks nothing itself, so it can be published first.
const fencePrefix = "__varve__/fences"

// PublishFence uploads the fence of a replacement, and returns the name of its object.
func PublishFence(ctx context.Context, bkt objstore.Bucket, tenant string, r *block.Replacement) (string, error) {
	name, data, err := r.Tombstone().Encode(tenant)
	if err != nil {
		return "", err
	}
	name = path.Join(fencePrefix, tenant, path.Base(name))
	return name, bucket.WriteObject(ctx, bkt, name, data)
}

// ListFences returns a tenant's fences. Corrupt ones have a non-nil Err. It does not download those in known again.
func ListFences(
	ctx context.Context, bkt objstore.BucketReader, tenant string, known []*block.Tombstone,
) ([]*block.Tombstone, error) {
	names, err := bucket.List(ctx, bkt, path.Join(fencePrefix, tenant)+"/")
	if err != nil {
		return nil, err
	}
	fences := make([]*block.Tombstone, len(names))
	var group errgroup.Group
	group.SetLimit(maxConcurrentReads)
	for i, name := range names {
		id, ok := tombstoneID(name)
		if k := slices.IndexFunc(known, func(t *block.Tombstone) bool { return t.ID == id }); k >= 0 && known[k].Err == nil {
			fences[i] = known[k]
		} else if ok {
			group.Go(func() error {
				data, err := bucket.ReadObject(ctx, bkt, name, maxManifestBytes)
				if err == nil {
					fences[i] = block.DecodeTombstone(id, name, data)
				} else if bkt.IsObjNotFoundErr(err) { // Its backfill has failed.
					return nil
				}
				return err
			})
		}
	}
	err = group.Wait()
	return slices.DeleteFunc(fences, func(t *block.Tombstone) bool { return t == nil }), err
}
