package shipper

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

// blockMeta reads a local block's meta.json.
func (s *Shipper) blockMeta(block string) (*bucket.Meta, error) {
	return bucket.ReadMetaFile(filepath.Join(s.dir.Path, block))
}

// RecoverBlocks deals with the local blocks that are missing, or too corrupt to open. It leaves each to the bucket or
// reports it as lost, and only then quarantines the corrupt ones.
func (s *Shipper) RecoverBlocks(ctx context.Context) error {
	var unreadable []tsdb.BlockMeta
	present, err := s.dir.Blocks()
	if err != nil {
		return err
	}
	entry, _ := s.dir.Inventory()
	for id := range entry.Blocks {
		if !slices.Contains(present, id.String()) {
			unreadable = append(unreadable, s.describeUnreadable(id))
		}
	}

	causes := map[string]error{}
	for _, name := range present {
		id := ulid.MustParse(name) // Blocks has checked it.
		cause := s.checkBlock(name, id)
		if cause == nil {
			continue
		}
		if bucket.Classify(cause) == bucket.Transient {
			return fmt.Errorf("open block %s: %w", name, cause)
		}
		causes[name] = cause
		if !s.isStray(id) {
			unreadable = append(unreadable, s.describeUnreadable(id))
		}
	}

	lost := s.notInBucket(ctx, unreadable)
	for _, meta := range unreadable {
		var err error
		if lost.Has(meta.ULID) {
			err = s.reportLostBlock(meta)
		} else {
			err = s.withdrawUnlessVisible(meta)
		}
		if err != nil {
			return err
		}
	}

	for name, cause := range causes {
		if err := s.dir.Quarantine(name, cause); err != nil {
			return err
		}
	}
	return nil
}

func (s *Shipper) reportLostBlock(meta tsdb.BlockMeta) error {
	lost := series.LostRange{MinTime: meta.MinTime, MaxTime: block.TSDBMaxTime(meta)}
	s.log.Error("local block is missing or corrupt, acknowledged samples may be lost", "block", meta.ULID, "range", lost)
	s.opts.Slots.HoldUnknown() // The block could hold any series, so all slots are held from now on.
	if err := s.dir.ReportLoss(lost); err != nil {
		return fmt.Errorf("report loss of block %s: %w", meta.ULID, err)
	}
	return nil
}

// recordedTimes returns the time range that the ingester has noted for a block. It reports false if there is none.
func (s *Shipper) recordedTimes(id ulid.ULID) (block.TimeRange, bool) {
	if state := s.state(id); state.From < state.To {
		return block.TimeRange{From: state.From, To: state.To}, true
	}
	entry, _ := s.dir.Inventory()
	times, listed := entry.Blocks[id]
	return block.Inclusive(times.MinTime, times.MaxTime), listed
}

// isStray reports whether a directory is only named like a block. The disk inventory lists each block from before its
// samples leave the head until they are in the bucket. The disk inventory may be an old copy, however, so a meta.json
// counts too.
func (s *Shipper) isStray(id ulid.ULID) bool {
	_, hasInventory := s.dir.Inventory()
	_, recorded := s.recordedTimes(id)
	return hasInventory && !recorded && s.dir.Lacks(filepath.Join(id.String(), bucket.MetaFile))
}

// checkBlock returns an error if a block cannot be opened, or if its meta.json, which has no checksum, is wrong.
// Queries would overlook the samples outside the time range in that file.
func (s *Shipper) checkBlock(name string, id ulid.ULID) error {
	if err := s.removeCorruptTombstones(name); err != nil {
		return err
	}
	b, err := head.OpenBlock(s.log, filepath.Join(s.dir.Path, name))
	if err != nil {
		return err
	}
	defer b.Close() // It was only read.
	times, recorded := s.recordedTimes(id)
	hasOtherTimes := recorded && times != block.TimeRange{From: b.MinTime(), To: b.MaxTime()}
	if b.Meta().ULID != id || hasOtherTimes {
		return errors.New("meta.json does not describe the block")
	}
	return nil
}

// removeCorruptTombstones removes a block's file of TSDB tombstones if the file is corrupt and the block had no
// tombstones. No block that Varve writes has any. TSDB can open a block without that file, but not with a corrupt file.
func (s *Shipper) removeCorruptTombstones(name string) error {
	dir := filepath.Join(s.dir.Path, name)
	if _, _, err := tombstones.ReadTombstones(dir); bucket.Classify(err) != bucket.Corrupt {
		return nil
	}
	if meta, err := s.blockMeta(name); err != nil || meta.Stats.NumTombstones > 0 {
		return err
	}
	s.log.Warn("removing corrupt tombstones file, which the block does not need", "block", name)
	return os.RemoveAll(filepath.Join(dir, tombstones.TombstonesFilename))
}

// describeUnreadable returns the ID and the time range of a missing or corrupt block. If nothing tells the range, the
// range is all the time up to the block's creation, because a sample backfill can be of any age.
func (s *Shipper) describeUnreadable(id ulid.ULID) tsdb.BlockMeta {
	meta := tsdb.BlockMeta{ULID: id, Compaction: tsdb.BlockMetaCompaction{Sources: []ulid.ULID{id}}}
	times, recorded := s.recordedTimes(id)
	stored, err := s.blockMeta(id.String())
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
func (s *Shipper) notInBucket(ctx context.Context, metas []tsdb.BlockMeta) series.BlockSet {
	ctx, cancel := context.WithTimeout(bucket.FailFast(ctx), 10*time.Second)
	defer cancel()
	if missing, err := s.opts.Catalog.MissingTSDBBlocks(ctx, s.dir.Name, metas); err == nil {
		return missing
	}
	missing := series.BlockSet{}
	for _, meta := range metas {
		if s.state(meta.ULID).Uploaded == 0 {
			missing[meta.ULID] = struct{}{}
		}
	}
	return missing
}
