package ingester

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/tsdb"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/series"
)

// shippedFile remembers which local blocks are in the bucket, and since when. It may
// be lost: blocks are then uploaded again, which is harmless.
const shippedFile = "shipped.json"

// shipped is the set of local blocks that are in the bucket, with the time at which
// their upload ended in Unix ms.
type shipped struct {
	path string

	mu   sync.Mutex // guards at and seen
	at   map[ulid.ULID]int64
	seen map[ulid.ULID]int64 // when this process found a block of at in the bucket last, Unix ms
}

type shippedDocument struct {
	Version int                 `json:"version"`
	Shipped map[ulid.ULID]int64 `json:"shipped"`
}

func openShipped(dir string) (*shipped, error) {
	s := &shipped{path: filepath.Join(dir, shippedFile), at: map[ulid.ULID]int64{}, seen: map[ulid.ULID]int64{}}
	document, err := os.ReadFile(s.path)
	if errors.Is(err, os.ErrNotExist) {
		return s, nil
	}
	if err != nil {
		return nil, fmt.Errorf("read list of uploaded blocks: %w", err)
	}
	var doc shippedDocument
	if json.Unmarshal(document, &doc) == nil && doc.Shipped != nil {
		s.at = doc.Shipped
	}
	return s, nil
}

// since returns when the block was uploaded.
func (s *shipped) since(id ulid.ULID) (ms int64, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	ms, ok = s.at[id]
	return ms, ok
}

// age returns how long ago, in ms, the block was found in the bucket.
func (s *shipped) age(id ulid.ULID, now int64) int64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return now - s.seen[id]
}

// saw notes when the block was found in the bucket; 0: it was not.
func (s *shipped) saw(id ulid.ULID, ms int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.seen[id] = ms
}

// forget drops what is noted of a block.
func (s *shipped) forget(id ulid.ULID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.at, id)
	delete(s.seen, id)
}

// update notes one upload, forgets blocks that are not in local, and writes the file.
func (s *shipped) update(id ulid.ULID, ms int64, local series.BlockSet) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.at[id], s.seen[id] = ms, ms
	for old := range s.at {
		if !local.Has(old) {
			delete(s.at, old)
			delete(s.seen, old)
		}
	}
	document, err := json.Marshal(shippedDocument{Version: 1, Shipped: s.at})
	if err != nil {
		return err
	}
	return disk.WriteFile(s.path, document)
}

// ship uploads what is in local blocks and not in the bucket yet, or no longer, oldest first. A block
// that fails does not stop the others; it is tried again in the next round. Of one that is damaged the rest is
// uploaded. all is as in confirm.
func (t *tenantDB) ship(ctx context.Context, all bool) error {
	t.shipping.Lock() // Maintain, Copy and Flush may all want to: each block goes once
	defer t.shipping.Unlock()
	errs := []error{t.confirm(ctx, all)}
	for _, b := range t.db.Blocks() {
		id := b.Meta().ULID
		if _, done := t.shipped.since(id); done {
			continue
		}
		if err := ctx.Err(); err != nil {
			return errors.Join(append(errs, err)...)
		}
		started := time.Now()
		err := t.upload(ctx, b)
		if damage := damageOf(ctx, b, err); damage != nil {
			if err = t.shipRest(ctx, b, damage); err == nil {
				continue
			}
		}
		if err != nil {
			t.owner.metrics.uploadFailures.Inc()
			errs = append(errs, fmt.Errorf("upload block %s of tenant %s: %w", id, t.name, err))
			continue
		}
		if err := t.shipped.update(id, t.owner.now().UnixMilli(), t.blockSet()); err != nil {
			errs = append(errs, fmt.Errorf("note upload of block %s: %w", id, err))
			continue
		}
		t.owner.metrics.uploads.Inc()
		t.owner.uploads.Add(1)
		t.log.Info("block uploaded", "block", id, "from", formatTime(b.MinTime()), "to", formatTime(b.MaxTime()), "series", b.Meta().Stats.NumSeries, "samples", b.Meta().Stats.NumSamples, "took", time.Since(started).Round(time.Millisecond))
	}
	return errors.Join(errs...)
}

// damageOf returns what is wrong with a block that could not be uploaded, nil if it is whole: then something else is to
// blame.
func damageOf(ctx context.Context, b *tsdb.Block, failure error) error {
	if bucket.Classify(failure) == bucket.Transient {
		return nil
	}
	for range 2 { // see Judge
		damage := bucket.VerifyTSDBBlock(ctx, b)
		if bucket.Classify(damage) != bucket.Corrupt {
			return nil
		}
		failure = damage
	}
	return failure
}

// columnsDir has what is about to be uploaded, below the tenant's folder.
const columnsDir = "columns"

// upload puts what is in a block into the bucket, as columns. A slow bucket has the time that it needs and no more, so
// that one that hangs does not hold up the others for ever. The caller holds t.shipping: there is one folder for it.
func (t *tenantDB) upload(ctx context.Context, b *tsdb.Block) (err error) {
	ctx, cancel := context.WithTimeout(ctx, min(bucket.TransferTimeout(b.Size()), catalog.MaxUploadDuration))
	defer cancel()
	dir := filepath.Join(t.dir, columnsDir)
	if err := os.MkdirAll(dir, 0o777); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	shipping := build.Shipper{
		Ranges: block.Ranges(t.owner.cfg.BlockDuration.Milliseconds()), KeepReplicaLabels: t.owner.replicaLabels(t.name),
		TargetFileSize: min(max(t.owner.free.Load()/16, 8<<20), 128<<20),
	}
	_, err = shipping.Ship(ctx, t.owner.bucket, t.name, dir, b)
	return err
}

// Others rely on what is noted to be in the bucket (Unshipped, NextFloor), and local blocks are deleted for it. But
// objects may disappear there. So the bucket is asked again when the last look is this old: for any block, and for
// one that may be deleted here now.
const (
	trustNote   = time.Hour
	trustDelete = 5 * time.Minute // TSDB asks at least each minute what it may delete
)

// confirm looks whether the bucket still has the blocks that are noted to be there: those of which that is due, or
// all. What is missing is noted no longer. So ship uploads it again, and the time until it may be deleted begins
// anew.
func (t *tenantDB) confirm(ctx context.Context, all bool) error {
	now := t.owner.now().UnixMilli()
	var due []*tsdb.Block
	var metas []tsdb.BlockMeta
	for _, b := range t.db.Blocks() {
		if _, noted := t.shipped.since(b.Meta().ULID); !noted {
			continue
		}
		age := t.shipped.age(b.Meta().ULID, now)
		if all || age >= trustNote.Milliseconds() || age >= trustDelete.Milliseconds()/2 && t.expendable(b, now) {
			due, metas = append(due, b), append(metas, b.Meta())
		}
	}
	ctx, cancel := context.WithTimeout(ctx, time.Minute) // other tenants wait
	defer cancel()
	missing, err := catalog.MissingTSDBBlocks(ctx, t.owner.bucket, t.name, metas)
	if err != nil {
		return fmt.Errorf("look whether the bucket still has %d blocks of tenant %s: %w", len(due), t.name, err)
	}
	var errs []error
	for _, b := range due {
		if id := b.Meta().ULID; !missing.Has(id) {
			t.shipped.saw(id, now)
		} else {
			t.shipped.saw(id, 0)
			errs = append(errs, t.miss(ctx, b))
		}
	}
	return errors.Join(errs...)
}

// miss notes that a block is not in the bucket any more, once nobody relies on that.
func (t *tenantDB) miss(ctx context.Context, b *tsdb.Block) error {
	id := b.Meta().ULID
	if err := t.owner.floor.admit(ctx, b.MinTime()); err != nil {
		return fmt.Errorf("block %s has disappeared from the bucket: %w", id, err)
	}
	t.shipped.forget(id)
	t.owner.metrics.vanished.Inc()
	t.log.Error("a block has disappeared from the bucket, as a whole or in part: it is uploaded again", "block", id)
	return t.holdsBlocks([]*tsdb.Block{b}, t.owner.held.add)
}

// blocksToDelete returns the local blocks that may go, as the bucket has them.
func (t *tenantDB) blocksToDelete(blocks []*tsdb.Block) map[ulid.ULID]struct{} {
	now := t.owner.now().UnixMilli()
	deletable := map[ulid.ULID]struct{}{}
	for _, b := range blocks {
		if t.expendable(b, now) && t.shipped.age(b.Meta().ULID, now) < trustDelete.Milliseconds() {
			deletable[b.Meta().ULID] = struct{}{}
		}
	}
	return deletable
}

// expendable tells whether a local block is not needed any more if it is in the bucket, as is noted.
func (t *tenantDB) expendable(b *tsdb.Block, now int64) bool {
	uploaded, noted := t.shipped.since(b.Meta().ULID)
	return noted && (expired(now, b.MaxTime(), uploaded, t.owner.cfg) || t.replaceable(b.Meta().ULID, uploaded))
}

// expired decides whether a local block that is in the bucket may be deleted: its
// newest sample is old enough, and every querier had time to learn of the upload.
// All times are Unix ms.
func expired(now, newest, uploaded int64, cfg Config) bool {
	return now-newest >= cfg.LocalRetention.Milliseconds() && now-uploaded >= cfg.VisibleAfter.Milliseconds()
}

func (t *tenantDB) blockSet() series.BlockSet {
	set := series.BlockSet{}
	for _, b := range t.db.Blocks() {
		set[b.Meta().ULID] = struct{}{}
	}
	return set
}

// pendingUploads counts the local blocks that are not in the bucket.
func (t *tenantDB) pendingUploads() int {
	n := 0
	for _, b := range t.db.Blocks() {
		if _, done := t.shipped.since(b.Meta().ULID); !done {
			n++
		}
	}
	return n
}

// cut turns the whole head into blocks, in-order and late samples, along the block
// grid. The caller holds a reference.
func (t *tenantDB) cut(ctx context.Context) error {
	t.emptying.Lock()
	defer t.emptying.Unlock()
	t.gate.Lock()
	defer t.gate.Unlock()
	if t.logsAreGone() {
		return t.failure()
	}
	head := t.db.Head()
	// Fixed bounds: cutting moves the head's own, its newest time included.
	mint, maxt := head.MinTime(), head.MaxTime()
	for mint <= maxt {
		if err := ctx.Err(); err != nil {
			return err
		}
		from, to := window(mint, maxt, t.blockWidth(mint))
		if err := t.db.CompactHead(tsdb.NewRangeHead(head, from, to)); err != nil {
			return fmt.Errorf("cut head of tenant %s from %s to %s: %w", t.name, formatTime(from), formatTime(to), err)
		}
		mint = max(to+1, head.MinTime())
	}
	if err := t.db.CompactOOOHead(ctx); err != nil {
		return fmt.Errorf("cut late samples of tenant %s: %w", t.name, err)
	}
	return nil
}

// window is the first part of [mint, maxt] that lies in one block of the given width.
func window(mint, maxt, width int64) (from, to int64) {
	end := mint - mint%width + width
	return mint, min(end-1, maxt)
}
