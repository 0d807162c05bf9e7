// Package shipper uploads the local blocks of a tenant, deletes them once they are no longer needed, and deals with
// those that are corrupt.
package shipper

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"github.com/prometheus/prometheus/tsdb"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/ingester/clock"
	"github.com/varvedb/varve/ingester/datadir"
	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/ingester/placement"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// Options holds what the shippers of all tenants share. The durations are those of the ingester's Config.
type Options struct {
	BlockDuration, LocalRetention, VisibleAfter time.Duration

	ReplicationFactor int

	SegmentSize   int64 // Of a block's chunk files, in bytes.
	Catalog       *catalog.Catalog
	ReplicaLabels func(tenant string) []string
	FreeBytes     func() int64 // On the disk.
	Slots         *placement.Slots
	Watermark     *placement.Watermark
	Pool          *Pool
	Now           func() time.Time
	// TakeTurn waits until the process has the memory to upload a block whose index has the given bytes.
	TakeTurn func(ctx context.Context, size int64) (release func(), _ error)
}

// Pool counts the uploads of all tenants.
type Pool struct {
	numUploads atomic.Int64

	uploads, uploadFailures, missingBlocks, corruptBlocks prometheus.Counter
}

// NewPool returns a pool whose metrics are registered with reg, unless that is nil.
func NewPool(reg prometheus.Registerer) *Pool {
	counter := func(name, help string) prometheus.Counter {
		return promauto.With(reg).NewCounter(prometheus.CounterOpts{Name: name, Help: help})
	}
	return &Pool{
		uploads: counter("varve_ingester_shipper_uploads_total",
			"Total number of TSDB blocks uploaded to the bucket."),
		uploadFailures: counter("varve_ingester_shipper_upload_failures_total",
			"Total number of failed block uploads. Failed uploads are retried."),
		missingBlocks: counter("varve_ingester_shipper_missing_blocks_total",
			"Total number of uploaded blocks later found missing or incomplete in the bucket, and uploaded again."),
		corruptBlocks: counter("varve_ingester_block_corruptions_total",
			"Total number of local TSDB blocks found to be corrupt during a query or upload."),
	}
}

// Uploads returns the number of blocks that have been uploaded.
func (p *Pool) Uploads() int64 { return p.numUploads.Load() }

// Shipper uploads a tenant's local blocks, checks that they stay in the bucket, and decides when they can be deleted.
// It also deals with corrupt blocks (corruption.go). It is safe for concurrent use.
//
// A local block is pending until it has been uploaded. Options.VisibleAfter later it is visible, which means that every
// querier has discovered it. A visible block becomes expendable when Options.LocalRetention has passed. If verification
// finds that a block is missing from the bucket, it is pending again.
//
// INVARIANT: An intact block is deleted only if its upload was verified recently, and is visible to all queriers.
// deleteExpendable checks both. Verifications are not saved, so after a restart each block needs a new verification.
type Shipper struct {
	opts *Options
	dir  *datadir.Tenant
	log  *slog.Logger

	uploadMu sync.Mutex // Serializes uploads, and guards datadir.UploadDir and datadir.UploadStateFile.

	mu     sync.Mutex // Guards blocks.
	blocks map[ulid.ULID]blockState
}

// blockState is what a shipper knows about a local block. The exported fields survive a restart. Times are in Unix ms.
type blockState struct {
	Uploaded int64         `json:"uploaded"`       // When the upload finished, or 0.
	Refs     []catalog.Ref `json:"refs,omitempty"` // The results of the last upload.
	// From and To are the time range of the uploaded block, whose meta.json has no checksum. Both are 0 if unknown.
	From int64 `json:"min_time,omitempty"`
	To   int64 `json:"max_time,omitempty"`
	// Withdrawn is set if the local copy was corrupt or missing before the upload was visible; see corruption.go.
	Withdrawn bool `json:"withdrawn,omitempty"`

	progress   build.Progress // Guarded by uploadMu.
	verified   int64          // When this process last saw the block in the bucket, or 0.
	suspect    bool           // A read has failed with a sign of corruption.
	corruption error          // Why the suspect block has failed verification, or nil.
	rescued    bool           // Its readable part has been copied to a new block.
}

// New returns the shipper of a tenant's blocks. Load must succeed before it is given any.
func New(dir *datadir.Tenant, opts *Options) *Shipper {
	return &Shipper{opts: opts, dir: dir, log: dir.Log, blocks: map[ulid.ULID]blockState{}}
}

// Load reads the upload state. A corrupt one cannot be recovered, so all local blocks are then uploaded again.
func (s *Shipper) Load() error {
	data, err := os.ReadFile(filepath.Join(s.dir.Path, datadir.UploadStateFile))
	if errors.Is(err, os.ErrNotExist) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("read list of uploaded blocks: %w", err)
	}
	var blocks map[ulid.ULID]blockState
	if err := json.Unmarshal(data, &blocks); err != nil {
		s.log.Warn("list of uploaded blocks is corrupt, uploading them again", "file", datadir.UploadStateFile, "err", err)
		return nil
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	maps.Copy(s.blocks, blocks)
	return nil
}

func (s *Shipper) state(id ulid.ULID) blockState {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.blocks[id]
}

func (s *Shipper) update(id ulid.ULID, change func(*blockState)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	state := s.blocks[id]
	change(&state)
	s.blocks[id] = state
}

// RewindTimers resets the times that are after now (Unix ms), because the clock was set back.
func (s *Shipper) RewindTimers(now int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for id, state := range s.blocks {
		if clock.IsFuture(state.Uploaded, now) {
			state.Uploaded = now
		}
		if clock.IsFuture(state.verified, now) {
			state.verified = 0
		}
		s.blocks[id] = state
	}
}

// recordUpload records an upload, forgets the blocks that are no longer in db, and writes datadir.UploadStateFile.
func (s *Shipper) recordUpload(db *head.Head, meta tsdb.BlockMeta) error {
	now := s.opts.Now().UnixMilli()
	s.update(meta.ULID, func(b *blockState) {
		b.Uploaded = now
		b.verified = now
		b.From, b.To = meta.MinTime, meta.MaxTime
	})

	local := db.Blocks()
	kept := s.withdrawn()
	s.mu.Lock()
	for _, b := range local {
		kept[b.Meta().ULID] = s.blocks[b.Meta().ULID]
	}
	s.blocks = kept
	s.mu.Unlock()
	return s.save()
}

// save writes datadir.UploadStateFile. The caller must hold uploadMu, or be opening the tenant.
func (s *Shipper) save() error {
	s.mu.Lock()
	data, err := json.Marshal(s.blocks)
	s.mu.Unlock()
	if err != nil {
		return err
	}
	return disk.WriteFile(filepath.Join(s.dir.Path, datadir.UploadStateFile), data)
}

// UploadPending deletes the local blocks that are no longer needed, and uploads those that are not in the bucket,
// oldest first. A failed block does not stop the others, and is retried on the next call. Of a corrupt block, only the
// readable part is uploaded. If verifyAll is set, all earlier uploads are verified first, not just those that are due.
// beforeDelete is called for each block that is about to be deleted.
func (s *Shipper) UploadPending(
	ctx context.Context, db *head.Head, verifyAll bool, beforeDelete func(ulid.ULID),
) error {
	s.uploadMu.Lock() // Maintenance and Flush can run concurrently.
	defer s.uploadMu.Unlock()

	s.findCorruptBlocks(ctx, db)
	// Deleting a block requires a recent verification, and frees disk space for the uploads.
	verifyErr := s.verifyUploads(ctx, db, verifyAll)
	deleteErr := s.deleteExpendable(db, beforeDelete)
	errs := []error{verifyErr, deleteErr}

	pending := s.PendingUploads(db) // A queue, which the replacements of corrupt blocks join.
	for len(pending) > 0 {
		if err := ctx.Err(); err != nil {
			return errors.Join(append(errs, err)...)
		}
		b := pending[0]
		pending = pending[1:]
		var err error
		corruption := s.state(b.Meta().ULID).corruption
		if corruption == nil {
			err = s.uploadAndRecord(ctx, db, b)
			corruption = s.confirmCorruption(ctx, b, err)
		}
		if corruption != nil {
			var replacements []*tsdb.Block
			replacements, err = s.replaceCorrupt(ctx, db, b, corruption)
			pending = append(pending, replacements...)
		}
		if err != nil {
			s.opts.Pool.uploadFailures.Inc()
			errs = append(errs, fmt.Errorf("upload block %s of tenant %s: %w", b.Meta().ULID, s.dir.Name, err))
		}
	}
	return errors.Join(errs...)
}

func (s *Shipper) uploadAndRecord(ctx context.Context, db *head.Head, b *tsdb.Block) error {
	meta := b.Meta()
	started := time.Now()
	if err := s.upload(ctx, b); err != nil {
		return err
	}
	if err := s.recordUpload(db, meta); err != nil {
		return fmt.Errorf("record upload: %w", err)
	}
	s.opts.Pool.uploads.Inc()
	s.opts.Pool.numUploads.Add(1)
	s.log.Info("uploaded block", "block", meta.ULID,
		"mint", series.FormatTime(meta.MinTime), "maxt", series.FormatTime(meta.MaxTime),
		"series", meta.Stats.NumSeries, "samples", meta.Stats.NumSamples,
		"duration", time.Since(started).Round(time.Millisecond))
	return nil
}

// upload converts b to Parquet and uploads it. The caller must hold uploadMu.
func (s *Shipper) upload(ctx context.Context, b *tsdb.Block) (err error) {
	index, err := os.Stat(filepath.Join(b.Dir(), bucket.IndexFile)) // Samples are streamed, so they take no memory.
	if err != nil {
		return err
	}
	release, err := s.opts.TakeTurn(ctx, index.Size())
	if err != nil {
		return err
	}
	defer release()

	dir := filepath.Join(s.dir.Path, datadir.UploadDir)
	if err := os.MkdirAll(dir, 0o777); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()

	id := b.Meta().ULID
	state := s.state(id)
	if state.progress == nil {
		state.progress = build.Progress{}
	}
	// Each file is written to disk before it is uploaded, so files get smaller as the disk fills up.
	fileSize := min(max(s.opts.FreeBytes()/16, 8<<20), 128<<20)
	converter := build.Shipper{
		Progress:          state.progress,
		Replaces:          state.Refs, // Set if an earlier upload has been damaged in the bucket.
		Ranges:            block.Ranges(s.opts.BlockDuration.Milliseconds()),
		KeepReplicaLabels: s.opts.ReplicaLabels(s.dir.Name),
		TargetFileSize:    fileSize,
		ReplicationFactor: s.opts.ReplicationFactor,
		Admit:             s.dir.CheckNotErased,
	}
	written, err := converter.Upload(ctx, s.opts.Catalog, s.dir.Name, dir, b)
	s.update(id, func(b *blockState) {
		b.progress = state.progress // Also after a failure, so that the next attempt resumes.
		if err == nil {
			b.Refs = catalog.Refs(written...)
		}
	})
	return err
}

// Once a block is recorded as uploaded, queriers may skip this ingester and the local copy may be deleted. Objects can
// disappear from the bucket, however, so uploads are verified periodically.
const (
	// verifyInterval is how often every uploaded block is verified.
	verifyInterval = time.Hour
	// maxVerifyAgeForDelete is how recently a block must have been verified to be deleted.
	maxVerifyAgeForDelete = 5 * time.Minute
)

// verifyUploads checks that the uploaded blocks are still in the bucket: all of them if force is set, and otherwise
// those that are due. A missing block is marked as not uploaded, so that it is uploaded again.
func (s *Shipper) verifyUploads(ctx context.Context, db *head.Head, force bool) error {
	now := s.opts.Now().UnixMilli()
	var due []*tsdb.Block
	var metas []tsdb.BlockMeta
	for _, b := range db.Blocks() {
		state := s.state(b.Meta().ULID)
		if state.Uploaded == 0 {
			continue
		}
		age := now - state.verified
		// Verify at half the maximum age, so that the result is still recent when deleteExpendable looks at it.
		beforeDelete := age >= maxVerifyAgeForDelete.Milliseconds()/2 && s.expendable(b, now)
		if force || age >= verifyInterval.Milliseconds() || beforeDelete {
			due = append(due, b)
			metas = append(metas, b.Meta())
		}
	}

	missing, err := s.opts.Catalog.MissingTSDBBlocks(ctx, s.dir.Name, metas)
	if err != nil {
		return fmt.Errorf("verify %d uploaded blocks of tenant %s: %w", len(due), s.dir.Name, err)
	}
	var errs []error
	for _, b := range due {
		id := b.Meta().ULID
		if missing.Has(id) {
			errs = append(errs, s.markMissing(ctx, b))
			continue
		}
		s.update(id, func(b *blockState) { b.verified = now })
	}
	return errors.Join(errs...)
}

// markMissing marks a block as not uploaded. To make queriers read it from this ingester again, it also lowers the
// watermark and holds the slots of the block.
func (s *Shipper) markMissing(ctx context.Context, b *tsdb.Block) error {
	id := b.Meta().ULID
	uploaded := s.state(id).Uploaded
	// Clear Uploaded first. As long as it is set, TryRaiseWatermark can raise the watermark past the block again.
	s.update(id, func(b *blockState) {
		b.Uploaded = 0
		b.verified = 0
	})
	if err := s.opts.Watermark.LowerTo(ctx, b.MinTime()); err != nil {
		// Let the next verification try again. The block stays unverified, which prevents its deletion.
		s.update(id, func(b *blockState) { b.Uploaded = uploaded })
		return fmt.Errorf("block %s is missing from the bucket: %w", id, err)
	}
	s.opts.Pool.missingBlocks.Inc()
	s.log.Error("uploaded block is missing or incomplete in the bucket, uploading it again", "block", id)
	// No later verification would make up for a cancellation here.
	return s.HoldSlots(context.WithoutCancel(ctx), []*tsdb.Block{b})
}

// deleteExpendable deletes the expendable blocks that were recently verified to be in the bucket.
func (s *Shipper) deleteExpendable(db *head.Head, beforeDelete func(ulid.ULID)) error {
	now := s.opts.Now().UnixMilli()
	for _, b := range db.Blocks() {
		id := b.Meta().ULID
		verified := now-s.state(id).verified < maxVerifyAgeForDelete.Milliseconds()
		if !verified || !s.expendable(b, now) {
			continue
		}
		if err := s.withdrawUnlessVisible(b.Meta()); err != nil {
			return err
		}
		beforeDelete(id)
		if err := db.DeleteBlock(b); err != nil {
			return fmt.Errorf("delete block %s of tenant %s: %w", id, s.dir.Name, err)
		}
		s.log.Info("deleted local block", "block", id)
	}
	return nil
}

// expendable reports whether a block is uploaded, and its local copy is either corrupt, or expired and no longer needed
// by any querier.
func (s *Shipper) expendable(b *tsdb.Block, now int64) bool {
	id := b.Meta().ULID
	state := s.state(id)
	retainedSince := b.MaxTime()
	if clock.IsFuture(b.MinTime(), now) { // Its samples are from a clock that was ahead.
		retainedSince = state.Uploaded
	}
	expired := now-retainedSince >= s.opts.LocalRetention.Milliseconds()
	corrupt := state.corruption != nil
	return (corrupt && state.Uploaded != 0) || (expired && s.VisibleInBucket(id))
}

// Uploaded reports whether a block is known to be in the bucket.
func (s *Shipper) Uploaded(id ulid.ULID) bool { return s.state(id).Uploaded != 0 }

// VisibleInBucket reports whether a block was uploaded long enough ago for every querier to have discovered it.
func (s *Shipper) VisibleInBucket(id ulid.ULID) bool {
	uploaded := s.state(id).Uploaded
	return uploaded != 0 && uploaded <= s.opts.Now().Add(-s.opts.VisibleAfter).UnixMilli()
}

// PendingUploads returns the local blocks that have not been uploaded, oldest first.
func (s *Shipper) PendingUploads(db *head.Head) (pending []*tsdb.Block) {
	for _, b := range db.Blocks() {
		if !s.Uploaded(b.Meta().ULID) {
			pending = append(pending, b)
		}
	}
	return pending
}

// HoldSlots holds the slots in those blocks that are not yet visible in the bucket.
func (s *Shipper) HoldSlots(ctx context.Context, blocks []*tsdb.Block) error {
	if !s.opts.Slots.Tracked() {
		return nil
	}
	unknown := len(s.withdrawn()) > 0 // A block that cannot be read may have any slot.
	for _, b := range blocks {
		id := b.Meta().ULID
		if s.VisibleInBucket(id) {
			continue
		}
		err := s.opts.Slots.HoldBlock(ctx, s.dir.Name, b)
		if bucket.Classify(err) == bucket.Corrupt {
			s.OnBlockError(id, err)
			unknown = true
		} else if err != nil {
			return fmt.Errorf("read slots of block %s: %w", id, err)
		}
	}
	if unknown {
		for slot := range slots.All().Slots() {
			s.opts.Slots.Hold(slot)
		}
	}
	return nil
}
