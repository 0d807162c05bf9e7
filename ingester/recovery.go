package ingester

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/tombstones"

	"github.com/varvedb/varve/blocks/block"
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

	lost := series.LostRange{MinTime: d.Lost.Min, MaxTime: d.Lost.Max}
	log.Error("file of the head is missing, incomplete or corrupt, acknowledged samples may be lost", "range", lost)
	if err := t.reportLoss(lost); err != nil {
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

// recoverBlocks deals with the local blocks that are missing, or too corrupt to open. It leaves each to the bucket or
// reports it as lost, and only then quarantines the corrupt ones.
func (t *tenantDB) recoverBlocks() error {
	var unreadable []tsdb.BlockMeta
	present := blockDirs(t.dir)
	entry, _ := t.ing.inventory.get(t.name)
	for id := range entry.Blocks {
		if !slices.Contains(present, id.String()) {
			unreadable = append(unreadable, t.describeUnreadable(id))
		}
	}

	causes := map[string]error{}
	for _, name := range present {
		id := ulid.MustParse(name) // See blockDirs.
		cause := t.checkBlock(name, id)
		if cause == nil {
			continue
		}
		if bucket.Classify(cause) == bucket.Transient {
			return fmt.Errorf("open block %s: %w", name, cause)
		}
		causes[name] = cause
		if !t.isStray(id) {
			unreadable = append(unreadable, t.describeUnreadable(id))
		}
	}

	lost := t.notInBucket(unreadable)
	for _, meta := range unreadable {
		var err error
		if lost.Has(meta.ULID) {
			err = t.reportLostBlock(meta)
		} else {
			err = t.shipper.withdrawUnlessVisible(meta)
		}
		if err != nil {
			return err
		}
	}

	for name, cause := range causes {
		if err := t.quarantine(name, cause); err != nil {
			return err
		}
	}
	return nil
}

func (t *tenantDB) reportLostBlock(meta tsdb.BlockMeta) error {
	lost := series.LostRange{MinTime: meta.MinTime, MaxTime: block.TSDBMaxTime(meta)}
	t.log.Error("local block is missing or corrupt, acknowledged samples may be lost", "block", meta.ULID, "range", lost)
	t.ing.slots.HoldUnknown() // The block could hold any series, so all slots are held from now on.
	if err := t.reportLoss(lost); err != nil {
		return fmt.Errorf("report loss of block %s: %w", meta.ULID, err)
	}
	return nil
}

// recordedTimes returns the time range that the ingester has noted for a block. It reports false if there is none.
func (t *tenantDB) recordedTimes(id ulid.ULID) (block.TimeRange, bool) {
	if state := t.shipper.state(id); state.From < state.To {
		return block.TimeRange{From: state.From, To: state.To}, true
	}
	entry, _ := t.ing.inventory.get(t.name)
	times, listed := entry.Blocks[id]
	return block.Inclusive(times.MinTime, times.MaxTime), listed
}

// isStray reports whether a directory is only named like a block. The inventory lists each block from before its
// samples leave the head until they are in the bucket. It may be an old copy, however, so a meta.json counts too.
func (t *tenantDB) isStray(id ulid.ULID) bool {
	_, hasInventory := t.ing.inventory.get(t.name)
	_, recorded := t.recordedTimes(id)
	return hasInventory && !recorded && t.lacks(filepath.Join(id.String(), bucket.MetaFile))
}

// checkBlock returns an error if a block cannot be opened, or if its meta.json, which has no checksum, is wrong.
// Queries would overlook the samples outside the time range in that file.
func (t *tenantDB) checkBlock(name string, id ulid.ULID) error {
	if err := t.removeCorruptTombstones(name); err != nil {
		return err
	}
	b, err := tsdb.OpenBlock(t.log, filepath.Join(t.dir, name), nil, nil)
	if err != nil {
		return err
	}
	defer b.Close() // It was only read.
	times, recorded := t.recordedTimes(id)
	hasOtherTimes := recorded && times != block.TimeRange{From: b.MinTime(), To: b.MaxTime()}
	if b.Meta().ULID != id || hasOtherTimes {
		return errors.New("meta.json does not describe the block")
	}
	return nil
}

// removeCorruptTombstones removes a block's file of TSDB tombstones if it is corrupt and had none, as in every block
// that Varve writes. TSDB can open a block without that file, but not with a corrupt one.
func (t *tenantDB) removeCorruptTombstones(name string) error {
	dir := filepath.Join(t.dir, name)
	if _, _, err := tombstones.ReadTombstones(dir); bucket.Classify(err) != bucket.Corrupt {
		return nil
	}
	if meta, err := t.blockMeta(name); err != nil || meta.Stats.NumTombstones > 0 {
		return err
	}
	t.log.Warn("removing corrupt tombstones file, which the block does not need", "block", name)
	return os.RemoveAll(filepath.Join(dir, tombstones.TombstonesFilename))
}

// describeUnreadable returns the ID and the time range of a missing or corrupt block. If nothing tells the range, it is
// all the time up to the block's creation, because a sample backfill can be of any age.
func (t *tenantDB) describeUnreadable(id ulid.ULID) tsdb.BlockMeta {
	meta := tsdb.BlockMeta{ULID: id, Compaction: tsdb.BlockMetaCompaction{Sources: []ulid.ULID{id}}}
	times, recorded := t.recordedTimes(id)
	stored, err := t.blockMeta(id.String())
	switch {
	case recorded:
		meta.MinTime, meta.MaxTime = times.From, times.To
	case err == nil:
		meta.MinTime, meta.MaxTime = stored.MinTime, stored.MaxTime
	default:
		meta.MaxTime = int64(id.Time()) + 1 // It is exclusive.
	}
	return meta
}

// notInBucket returns those of the given local blocks that the bucket lacks. If the bucket does not answer, it goes by
// the local records of the uploads.
func (t *tenantDB) notInBucket(metas []tsdb.BlockMeta) series.BlockSet {
	ctx, cancel := context.WithTimeout(bucket.FailFast(t.ing.ctx), 10*time.Second)
	defer cancel()
	if missing, err := t.ing.catalog.MissingTSDBBlocks(ctx, t.name, metas); err == nil {
		return missing
	}
	missing := series.BlockSet{}
	for _, meta := range metas {
		if t.shipper.state(meta.ULID).Uploaded == 0 {
			missing[meta.ULID] = struct{}{}
		}
	}
	return missing
}
