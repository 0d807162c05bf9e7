package ingester

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunks"

	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/series"
)

// reportDamage implements head.Options.OnDamage.
func (t *tenantEnv) reportDamage(d head.Damage) error {
	log := t.log.With("path", d.Path)
	if d.Bytes > 0 {
		log = log.With("unreadable_bytes", d.Bytes)
	}
	if !d.Lost.Empty() {
		entry, _ := t.ing.inventory.get(t.name)
		d.Lost = entry.bound(d.Lost, t.ing.now().UnixMilli())
	}
	if d.Lost.Empty() {
		log.Warn("file of the head is missing, incomplete or corrupt, but no acknowledged samples are lost")
		t.ing.metrics.observeDamage(d)
		return nil
	}

	lost := series.LostRange{From: d.Lost.Min, To: d.Lost.Max}
	log.Error("file of the head is missing, incomplete or corrupt, acknowledged samples may be lost", "range", lost)
	if err := t.ing.opts.OnDataLoss(lost); err != nil {
		return fmt.Errorf("report damage to %s: %w", d.Path, err)
	}
	t.ing.metrics.observeDamage(d)
	return nil
}

func (t *tenantEnv) reportLostHead() error {
	return t.reportDamage(head.Damage{Path: filepath.Join(t.dir, head.Dir), Lost: head.AllTime()})
}

// quarantineHead reports the loss of a head that cannot be loaded, and moves it out of the way.
func (t *tenantEnv) quarantineHead(cause error) error {
	// Report first: after a crash in between, the next start must still find the evidence.
	if err := t.reportLostHead(); err != nil {
		return err
	}
	return t.quarantine(head.Dir, cause)
}

// blockMeta reads a local block's meta.json.
func (t *tenantEnv) blockMeta(block string) (*bucket.Meta, error) {
	return bucket.ReadMetaFile(filepath.Join(t.dir, block))
}

// quarantineIfCorrupt quarantines a local block if it is too corrupt to open. Unless the bucket has the block, it first
// reports data loss.
func (t *tenantDB) quarantineIfCorrupt(name string) error {
	id := ulid.MustParse(name) // See blockDirs.
	cause := t.checkBlock(name, id)
	if cause == nil {
		return nil
	}
	if bucket.Classify(cause) == bucket.Transient {
		return fmt.Errorf("open block %s: %w", name, cause)
	}

	meta := t.describeCorruptBlock(name, id, cause)
	if t.inBucket(meta) {
		if err := t.shipper.withdrawUnlessVisible(meta); err != nil {
			return err
		}
		return t.quarantine(name, cause)
	}
	t.ing.held.addUnknown() // The block could hold any series, so HeldSlots returns all slots from now on.
	if err := t.ing.opts.OnDataLoss(series.LostRange{From: meta.MinTime, To: meta.MaxTime}); err != nil {
		return fmt.Errorf("report loss of block %s: %w", name, err)
	}
	return t.quarantine(name, cause)
}

var errWrongMeta = errors.New("meta.json does not describe the block")

// checkBlock returns an error if a block cannot be opened, or if its meta.json, which has no checksum, is wrong.
// Queries would overlook the samples outside the time range in that file.
func (t *tenantDB) checkBlock(name string, id ulid.ULID) error {
	block, err := tsdb.OpenBlock(t.log, filepath.Join(t.dir, name), nil, nil)
	if err != nil {
		return err
	}
	defer block.Close() // It was only read.
	meta := block.Meta()
	if meta.ULID != id {
		return errWrongMeta
	}
	if state := t.shipper.state(id); state.hasTimes() {
		if meta.MinTime != state.MinTime || meta.MaxTime != state.MaxTime {
			return errWrongMeta
		}
		return nil
	}

	var metas []chunks.Meta
	isOutside := func(m chunks.Meta) bool { return m.MinTime < meta.MinTime || m.MaxTime >= meta.MaxTime }
	err = bucket.EachSeries(t.ing.ctx, block, &metas, func(storage.SeriesRef, labels.Labels) error {
		if slices.ContainsFunc(metas, isOutside) {
			return errWrongMeta
		}
		return nil
	})
	if errors.Is(err, errWrongMeta) {
		return err
	}
	t.shipper.onBlockError(id, err) // The other series can be rescued.
	return nil
}

// describeCorruptBlock returns the ID and the time range of a block that checkBlock has rejected. If nothing tells the
// range, it is all the time up to the block's creation, because a sample backfill can be of any age.
func (t *tenantDB) describeCorruptBlock(name string, id ulid.ULID, cause error) tsdb.BlockMeta {
	meta := tsdb.BlockMeta{ULID: id, Compaction: tsdb.BlockMetaCompaction{Sources: []ulid.ULID{id}}}
	state := t.shipper.state(id)
	stored, err := t.blockMeta(name)
	switch {
	case state.hasTimes():
		meta.MinTime, meta.MaxTime = state.MinTime, state.MaxTime
	case err == nil && !errors.Is(cause, errWrongMeta):
		meta.MinTime, meta.MaxTime = stored.MinTime, stored.MaxTime
	default:
		meta.MaxTime = int64(id.Time())
	}
	return meta
}

// inBucket reports whether the bucket has a local block. If the bucket does not answer, it goes by the local record of
// the upload.
func (t *tenantDB) inBucket(meta tsdb.BlockMeta) bool {
	ctx, cancel := context.WithTimeout(bucket.FailFast(t.ing.ctx), 10*time.Second)
	defer cancel()
	missing, err := t.ing.catalog.MissingTSDBBlocks(ctx, t.name, []tsdb.BlockMeta{meta})
	if err != nil {
		return t.shipper.state(meta.ULID).Uploaded != 0
	}
	return len(missing) == 0
}
