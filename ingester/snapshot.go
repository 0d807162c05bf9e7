package ingester

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/prometheus/prometheus/tsdb"

	"github.com/varvedb/varve/pkg/series"
)

// copiesDir has blocks with a copy of the head, below the tenant's folder, while they are uploaded.
const copiesDir = "copies"

// Copy puts a copy of all samples that are here into the bucket, as far as that lacks them, while reads and writes go
// on. It returns nil only if then all samples acknowledged before the call are in the bucket, but for what was set
// aside as damaged. Heads stay as they are: what they have comes to the bucket once more when they are cut, and a
// compactor makes one of both.
func (i *Ingester) UploadSnapshot(ctx context.Context) error {
	if err := i.Ready(); err != nil {
		return err
	}
	var errs []error
	for _, t := range i.all() {
		if err := t.copyOut(ctx); err != nil {
			errs = append(errs, fmt.Errorf("copy what tenant %s has into the bucket: %w", t.name, err))
		}
	}
	return errors.Join(errs...)
}

// copyOut is Copy for one tenant. One that is dormant has nothing that is not in the bucket.
func (t *tenantDB) copyOut(ctx context.Context) (err error) {
	held, err := t.retain(false)
	if !held {
		return err
	}
	defer t.release()
	if err := t.failure(); err != nil {
		return err
	}
	dir := filepath.Join(t.dir, copiesDir)
	if err := errors.Join(os.RemoveAll(dir), os.MkdirAll(dir, 0o777)); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	t.settled() // what they append is in the parts
	for _, part := range t.partsOfHead() {
		part.room = t.owner.roomForCopies
		if err := t.copyOutPart(ctx, dir, part); err != nil {
			return err
		}
	}
	return t.ship(ctx, true) // last: what has left the head meanwhile is among the blocks
}

// copyOutPart puts a copy of a part of the head into the bucket. On the disk there is one at a time.
func (t *tenantDB) copyOutPart(ctx context.Context, dir string, part headCopy) error {
	err := func() error {
		t.emptying.Lock()
		defer t.emptying.Unlock()
		return t.copyPart(ctx, dir, part)
	}()
	if err != nil {
		return err
	}
	t.shipping.Lock()
	defer t.shipping.Unlock()
	for _, name := range blockDirs(dir) {
		copied := filepath.Join(dir, name)
		if err := errors.Join(t.uploadCopy(ctx, copied), os.RemoveAll(copied)); err != nil {
			return err
		}
	}
	return nil
}

// roomForCopies is an error if copies would soon take the room on the disk that writes need.
func (i *Ingester) roomForCopies() error {
	if free := i.free.Load(); free < 2*i.cfg.MinFreeDisk {
		return series.Errorf(series.Unavailable, "copy a head: %d bytes are free below %s, at least %d have to stay free",
			free, i.cfg.Dir, 2*i.cfg.MinFreeDisk)
	}
	return nil
}

// uploadCopy uploads a block that TSDB does not know, or not yet. The caller holds t.shipping.
func (t *tenantDB) uploadCopy(ctx context.Context, dir string) (err error) {
	b, err := tsdb.OpenBlock(t.log, dir, nil, nil)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, b.Close()) }()
	started := time.Now()
	if err := t.upload(ctx, b); err != nil {
		return err
	}
	took := time.Since(started).Round(time.Millisecond)
	t.log.Info("copy uploaded", "block", b.Meta().ULID, "series", b.Meta().Stats.NumSeries, "took", took)
	return nil
}
