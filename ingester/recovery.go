package ingester

import (
	"context"
	"fmt"
	"math"
	"path/filepath"
	"slices"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/tsdb"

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
	if d.Lost.Empty() {
		log.Warn("file of the head is missing, incomplete or corrupt, but no acknowledged samples are lost")
		t.ing.metrics.observeDamage(d)
		return nil
	}

	// Where the head cannot bound the loss, narrow it to the times that it could have held.
	lost := series.LostRange{From: d.Lost.Min, To: d.Lost.Max}
	if lost.From == math.MinInt64 {
		lost.From = t.persistedBefore()
	}
	if lost.To == math.MaxInt64 {
		lost.To = max(lost.From, t.ing.now().UnixMilli())
	}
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

// persistedBefore returns a time before which the head has no samples, in Unix ms: the end of the oldest local block
// minus the out-of-order window and the usual lag. It returns 0 if there are no blocks.
// The out-of-order window counts back from the tenant's newest sample (see windowFor), for which the block's end stands
// in. Taking the oldest block, and Config.usualLag as a margin, errs toward reporting too much as lost.
func (t *tenantEnv) persistedBefore() int64 {
	var ends []int64
	for _, name := range blockDirs(t.dir) {
		if meta, err := t.blockMeta(name); err == nil {
			ends = append(ends, min(meta.MaxTime, t.ing.now().UnixMilli()))
		}
	}
	if len(ends) == 0 {
		return 0
	}
	return max(0, slices.Min(ends)-t.ing.cfg.OutOfOrderTimeWindow.Milliseconds()-t.ing.cfg.usualLag())
}

// blockMeta reads a local block's meta.json.
func (t *tenantEnv) blockMeta(block string) (*bucket.Meta, error) {
	return bucket.ReadMetaFile(filepath.Join(t.dir, block))
}

// quarantineIfCorrupt quarantines a local block if it is too corrupt to open. Unless queriers can read the block from
// the bucket, it first reports data loss.
func (t *tenantDB) quarantineIfCorrupt(name string) error {
	block, openErr := tsdb.OpenBlock(t.log, filepath.Join(t.dir, name), nil, nil)
	if openErr == nil {
		return block.Close()
	}
	if bucket.Classify(openErr) == bucket.Transient {
		return fmt.Errorf("open block %s: %w", name, openErr)
	}

	id, err := ulid.Parse(name)
	// visibleInBucket goes by the local record of the upload, and inBucket confirms it with the catalog.
	servedByBucket := err == nil && t.shipper.visibleInBucket(id) && t.inBucket(id)
	if !servedByBucket {
		t.ing.held.addUnknown() // The block could hold any series, so HeldSlots returns all slots from now on.
		if err := t.ing.opts.OnDataLoss(t.corruptBlockRange(name, id)); err != nil {
			return fmt.Errorf("report loss of block %s: %w", name, err)
		}
	}
	return t.quarantine(name, openErr)
}

// corruptBlockRange returns the time range of a block that cannot be opened. If even its meta.json is unreadable, the
// range is all the time up to the block's creation, because a sample backfill can be of any age.
func (t *tenantEnv) corruptBlockRange(name string, id ulid.ULID) series.LostRange {
	if meta, err := t.blockMeta(name); err == nil {
		return series.LostRange{From: meta.MinTime, To: meta.MaxTime}
	}
	created := int64(id.Time())
	return series.LostRange{From: 0, To: created}
}

// inBucket reports whether the bucket has the data of a local block that cannot be opened. It returns false on error or
// timeout.
func (t *tenantEnv) inBucket(id ulid.ULID) bool {
	ctx, cancel := context.WithTimeout(t.ing.ctx, 10*time.Second)
	defer cancel()
	// The catalog knows an uploaded block by its sources. Without meta.json, the time range stays at the epoch, where
	// nothing is found, so the block counts as missing.
	b := tsdb.BlockMeta{ULID: id, Compaction: tsdb.BlockMetaCompaction{Sources: []ulid.ULID{id}}}
	if meta, err := t.blockMeta(id.String()); err == nil {
		b.MinTime, b.MaxTime = meta.MinTime, meta.MaxTime // The lookup is by time range.
	}
	missing, err := t.ing.catalog.MissingTSDBBlocks(ctx, t.name, []tsdb.BlockMeta{b})
	return err == nil && len(missing) == 0
}
