package catalog

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"path"
	"strings"

	"github.com/oklog/ulid/v2"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/series"
)

func tombstoneName(tenant string, t *block.Tombstone) string {
	return path.Join(block.TombstonePrefix(tenant), t.ID.String()+".json")
}

// PublishTombstone uploads a tombstone, which makes it visible to readers.
func PublishTombstone(ctx context.Context, bkt objstore.Bucket, tenant string, t *block.Tombstone) error {
	data, err := json.Marshal(t)
	if err != nil {
		return err
	}
	if err := bkt.Upload(ctx, tombstoneName(tenant, t), bytes.NewReader(data)); err != nil {
		return fmt.Errorf("upload %s: %w", tombstoneName(tenant, t), err)
	}
	return nil
}

// DeleteTombstone removes a tombstone if it exists. The samples that it masks must already be purged.
func DeleteTombstone(ctx context.Context, bkt objstore.Bucket, tenant string, t *block.Tombstone) error {
	if err := bkt.Delete(ctx, tombstoneName(tenant, t)); err != nil && !bkt.IsObjNotFoundErr(err) {
		return fmt.Errorf("delete %s: %w", tombstoneName(tenant, t), err)
	}
	return nil
}

// ListTombstones returns a tenant's tombstones in creation order. After a series.Corrupt error, the result still
// contains all readable tombstones.
func ListTombstones(ctx context.Context, bkt objstore.BucketReader, tenant string) ([]*block.Tombstone, error) {
	var tombstones []*block.Tombstone
	var corrupt []error
	err := bkt.Iter(ctx, block.TombstonePrefix(tenant)+"/", func(name string) error {
		id, err := ulid.ParseStrict(strings.TrimSuffix(path.Base(name), ".json"))
		if err != nil {
			return nil // Not a tombstone.
		}
		t, err := readTombstone(ctx, bkt, name)
		switch {
		case bkt.IsObjNotFoundErr(err):
			return nil // Deleted since the listing.
		case series.KindOf(err) == series.Corrupt:
			corrupt = append(corrupt, err)
			return nil
		case err != nil:
			return err
		}
		t.ID = id
		tombstones = append(tombstones, t)
		return nil
	})
	if err != nil {
		return nil, fmt.Errorf("list tombstones of tenant %s: %w", tenant, err)
	}
	return tombstones, errors.Join(corrupt...)
}

func readTombstone(ctx context.Context, bkt objstore.BucketReader, name string) (*block.Tombstone, error) {
	data, err := readObject(ctx, bkt, name)
	if err != nil {
		return nil, err
	}
	t := &block.Tombstone{}
	if err := json.Unmarshal(data, t); err != nil {
		return nil, series.Errorf(series.Corrupt, "tombstone %s is corrupt, so its delete request is ignored: %w", name, err)
	}
	return t, nil
}
