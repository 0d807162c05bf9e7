package catalog

import (
	"context"
	"errors"
	"fmt"
	"path"
	"slices"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/series"
)

// A tombstone changes state when an empty marker object is written next to it. Nothing is overwritten or deleted, so a
// crash cannot leave a transition half done.
//
// Canceling and committing exclude each other without relying on clocks or conditional writes. Each side writes its own
// marker and then looks for the other's, so at least one of them notices a race:
//
//	cancel: write "canceled", and report success only if "locked" does not exist.
//	commit: write "locked", and write "committed" only if "canceled" does not exist.
//
// If a cancellation loses the race, it leaves its marker behind, so "committed" takes precedence over "canceled".
const lockedMarker block.TombstoneState = "locked"

func markerName(tenant string, id ulid.ULID, marker block.TombstoneState) string {
	return path.Join(block.TombstonePrefix(tenant), id.String()+"."+string(marker))
}

func hasMarker(ctx context.Context, bkt objstore.Bucket, name string) (bool, error) {
	exists, err := bkt.Exists(ctx, name)
	if err != nil {
		return false, fmt.Errorf("check for %s: %w", name, err)
	}
	return exists, nil
}

// PublishTombstone uploads a new tombstone, which makes it visible to readers.
func PublishTombstone(ctx context.Context, bkt objstore.Bucket, tenant string, t *block.Tombstone) error {
	name, data, err := t.Encode(tenant)
	if err != nil {
		return err
	}
	return bucket.WriteObject(ctx, bkt, name, data)
}

// CancelTombstone cancels a tombstone. If it returns nil, no sample has been or will be removed because of t. It
// returns a series.Invalid error if it is too late.
func CancelTombstone(ctx context.Context, bkt objstore.Bucket, tenant string, t *block.Tombstone, now time.Time) error {
	if t.State == block.TombstoneCanceled {
		// A canceled tombstone can still be committed only if it was already locked.
		return checkUnlocked(ctx, bkt, tenant, t)
	}
	locked, err := hasMarker(ctx, bkt, markerName(tenant, t.ID, lockedMarker))
	if err != nil {
		return err
	}
	if locked || !t.Cancelable(now) {
		return series.Errorf(series.Invalid, "cannot cancel deletion %s: its grace period has ended", t.ID)
	}
	if err := bucket.WriteObject(ctx, bkt, markerName(tenant, t.ID, block.TombstoneCanceled), nil); err != nil {
		return err
	}
	return checkUnlocked(ctx, bkt, tenant, t)
}

func checkUnlocked(ctx context.Context, bkt objstore.Bucket, tenant string, t *block.Tombstone) error {
	locked, err := hasMarker(ctx, bkt, markerName(tenant, t.ID, lockedMarker))
	if locked {
		return series.Errorf(series.Invalid, "cannot confirm the cancellation of deletion %s: its grace period ended "+
			"at the same time; list the deletions to see which took effect", t.ID)
	}
	return err
}

// CommitTombstone ends the grace period of a pending tombstone and updates t.State. The new state is canceled if the
// tombstone has been canceled since it was listed.
func CommitTombstone(ctx context.Context, bkt objstore.Bucket, tenant string, t *block.Tombstone) error {
	if err := bucket.WriteObject(ctx, bkt, markerName(tenant, t.ID, lockedMarker), nil); err != nil {
		return err
	}
	canceled, err := hasMarker(ctx, bkt, markerName(tenant, t.ID, block.TombstoneCanceled))
	if err != nil {
		return err
	}
	if canceled {
		t.State = block.TombstoneCanceled
		return nil
	}
	if err := bucket.WriteObject(ctx, bkt, markerName(tenant, t.ID, block.TombstoneCommitted), nil); err != nil {
		return err
	}
	t.State = block.TombstoneCommitted
	return nil
}

// CompleteTombstone deactivates a committed tombstone. The samples that it masks must no longer exist anywhere.
func CompleteTombstone(ctx context.Context, bkt objstore.Bucket, tenant string, t *block.Tombstone) error {
	return bucket.WriteObject(ctx, bkt, markerName(tenant, t.ID, block.TombstoneCompleted), nil)
}

// ListTombstones returns a tenant's active tombstones in creation order. After a series.Corrupt error, the result is
// nevertheless complete: corrupt tombstones appear in it with a non-nil Err.
func ListTombstones(ctx context.Context, bkt objstore.BucketReader, tenant string) ([]*block.Tombstone, error) {
	return listTombstones(ctx, bkt, tenant, block.TombstoneState.Active)
}

// ListAllTombstones is like ListTombstones but includes the canceled and completed ones.
func ListAllTombstones(ctx context.Context, bkt objstore.BucketReader, tenant string) ([]*block.Tombstone, error) {
	return listTombstones(ctx, bkt, tenant, func(block.TombstoneState) bool { return true })
}

func listTombstones(
	ctx context.Context, bkt objstore.BucketReader, tenant string, include func(block.TombstoneState) bool,
) (tombstones []*block.Tombstone, err error) {
	names, err := bucket.List(ctx, bkt, block.TombstonePrefix(tenant)+"/")
	if err != nil {
		return nil, err
	}
	slices.Sort(names)
	var corrupt []error
	for _, name := range names {
		id, ok := tombstoneID(name)
		if !ok {
			continue
		}
		state := tombstoneState(tenant, id, names)
		if !include(state) {
			continue
		}
		data, err := bucket.ReadObject(ctx, bkt, name, maxManifestBytes)
		if err != nil && series.KindOf(err) != series.Corrupt {
			return nil, err
		}
		t := block.DecodeTombstone(id, name, data)
		if t.State = state; state.Active() {
			corrupt = append(corrupt, t.Err)
		}
		tombstones = append(tombstones, t)
	}
	return tombstones, errors.Join(corrupt...)
}

// tombstoneID returns the ID in the name of an object, unless that is not a tombstone.
func tombstoneID(name string) (_ ulid.ULID, ok bool) {
	base := path.Base(name)
	id, err := ulid.ParseStrict(base[:min(len(base), ulid.EncodedSize)])
	return id, err == nil && path.Ext(base) == ".json"
}

// tombstoneState derives a tombstone's state from the sorted names of the objects in its directory.
func tombstoneState(tenant string, id ulid.ULID, names []string) block.TombstoneState {
	byPrecedence := []block.TombstoneState{block.TombstoneCompleted, block.TombstoneCommitted, block.TombstoneCanceled}
	for _, state := range byPrecedence {
		if _, ok := slices.BinarySearch(names, markerName(tenant, id, state)); ok {
			return state
		}
	}
	return block.TombstonePending
}
