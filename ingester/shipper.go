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

// uploadStateFile records which local blocks have been uploaded, and when. If it is lost, they are uploaded again.
const uploadStateFile = "shipped.json"

// uploadState tracks which local blocks have been uploaded.
type uploadState struct {
	path string

	mu       sync.Mutex          // Guards the maps.
	uploaded map[ulid.ULID]int64 // When the upload finished, in Unix ms.
	verified map[ulid.ULID]int64 // When this process last saw the block in the bucket, in Unix ms.
}

type uploadStateJSON struct {
	Version  int                 `json:"version"`
	Uploaded map[ulid.ULID]int64 `json:"shipped"`
}

func openUploadState(dir string) (*uploadState, error) {
	s := &uploadState{
		path:     filepath.Join(dir, uploadStateFile),
		uploaded: map[ulid.ULID]int64{},
		verified: map[ulid.ULID]int64{},
	}
	data, err := os.ReadFile(s.path)
	if errors.Is(err, os.ErrNotExist) {
		return s, nil
	}
	if err != nil {
		return nil, fmt.Errorf("read list of uploaded blocks: %w", err)
	}
	var doc uploadStateJSON
	if json.Unmarshal(data, &doc) == nil && doc.Uploaded != nil {
		s.uploaded = doc.Uploaded
	}
	return s, nil
}

// uploadTime returns when the block was uploaded, in Unix ms, and whether it was.
func (s *uploadState) uploadTime(id ulid.ULID) (ms int64, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	ms, ok = s.uploaded[id]
	return ms, ok
}

// sinceVerified returns the time since the block was last seen in the bucket, in ms.
func (s *uploadState) sinceVerified(id ulid.ULID, now int64) int64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return now - s.verified[id]
}

// setVerified records when the block was seen in the bucket. 0 means that it is missing.
func (s *uploadState) setVerified(id ulid.ULID, ms int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.verified[id] = ms
}

// remove marks a block as not uploaded, in memory only.
func (s *uploadState) remove(id ulid.ULID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.uploaded, id)
	delete(s.verified, id)
}

// add records an upload, forgets the blocks that are not in local (the set still on disk), and writes uploadStateFile.
func (s *uploadState) add(id ulid.ULID, ms int64, local series.BlockSet) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.uploaded[id], s.verified[id] = ms, ms
	for old := range s.uploaded {
		if !local.Has(old) {
			delete(s.uploaded, old)
			delete(s.verified, old)
		}
	}
	data, err := json.Marshal(uploadStateJSON{Version: 1, Uploaded: s.uploaded})
	if err != nil {
		return err
	}
	return disk.WriteFile(s.path, data)
}

// uploadPending uploads the local blocks that are not in the bucket, oldest first. A failed block does not stop the
// others, and is retried on the next call. Of a corrupt block, only the readable part is uploaded. If verifyAll is set,
// all earlier uploads are verified first, not just those that are due.
func (t *tenantDB) uploadPending(ctx context.Context, verifyAll bool) error {
	t.uploadMu.Lock() // Maintenance, Flush and UploadSnapshot can run concurrently.
	defer t.uploadMu.Unlock()
	errs := []error{t.verifyUploads(ctx, verifyAll)}
	// List them first: an uploaded block that is deleted in the meantime would look as if it had never been uploaded.
	for _, b := range t.pendingUploads() {
		id := b.Meta().ULID
		if err := ctx.Err(); err != nil {
			return errors.Join(append(errs, err)...)
		}
		started := time.Now()
		err := t.upload(ctx, b)
		if corruption := confirmCorruption(ctx, b, err); corruption != nil {
			if err = t.uploadRescued(ctx, b, corruption); err == nil {
				continue
			}
		}
		if err != nil {
			t.ing.metrics.uploadFailures.Inc()
			errs = append(errs, fmt.Errorf("upload block %s of tenant %s: %w", id, t.name, err))
			continue
		}
		if err := t.uploads.add(id, t.ing.now().UnixMilli(), t.blockSet()); err != nil {
			errs = append(errs, fmt.Errorf("record upload of block %s: %w", id, err))
			continue
		}
		t.ing.metrics.uploads.Inc()
		t.ing.numUploads.Add(1)
		t.log.Info("uploaded block", "block", id, "mint", formatTime(b.MinTime()), "maxt", formatTime(b.MaxTime()),
			"series", b.Meta().Stats.NumSeries, "samples", b.Meta().Stats.NumSamples,
			"duration", time.Since(started).Round(time.Millisecond))
	}
	return errors.Join(errs...)
}

// confirmCorruption returns the corruption that made the upload of b fail with uploadErr, or nil if b is intact.
func confirmCorruption(ctx context.Context, b *tsdb.Block, uploadErr error) (err error) {
	if bucket.Classify(uploadErr) == bucket.Transient {
		return nil
	}
	for range 2 { // Classify treats unknown errors as corruption, so confirm with a second read.
		if err = bucket.VerifyTSDBBlock(ctx, b); bucket.Classify(err) != bucket.Corrupt {
			return nil
		}
	}
	return err
}

// upload converts b to Parquet and uploads it. The timeout scales with the block's size, so that a slow bucket can
// finish but a hung one does not block other uploads indefinitely. The caller must hold uploadMu.
func (t *tenantDB) upload(ctx context.Context, b *tsdb.Block) (err error) {
	ctx, cancel := context.WithTimeout(ctx, min(bucket.TransferTimeout(b.Size()), catalog.MaxUploadDuration))
	defer cancel()
	dir := filepath.Join(t.dir, uploadDir)
	if err := os.MkdirAll(dir, 0o777); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	shipper := build.Shipper{
		Ranges:            block.Ranges(t.ing.cfg.BlockDuration.Milliseconds()),
		KeepReplicaLabels: t.ing.opts.ReplicaLabels(t.name),
		TargetFileSize:    min(max(t.ing.freeBytes.Load()/16, 8<<20), 128<<20),
	}
	_, err = shipper.Upload(ctx, t.ing.bucket, t.name, dir, b)
	return err
}

// Once a block is recorded as uploaded, queriers may skip this ingester and the local copy may be deleted. Objects can
// disappear from the bucket, however, so uploads are verified periodically.
const (
	// verifyInterval is how often every uploaded block is verified.
	verifyInterval = time.Hour
	// maxVerifyAgeForDelete is how recently a block must have been verified to be deleted. TSDB looks for deletable
	// blocks at least once a minute.
	maxVerifyAgeForDelete = 5 * time.Minute
)

// verifyUploads checks that the uploaded blocks are still in the bucket: all of them if force is set, and otherwise
// those that are due. A missing block is marked as not uploaded, so that it is uploaded again.
func (t *tenantDB) verifyUploads(ctx context.Context, force bool) error {
	now := t.ing.now().UnixMilli()
	var due []*tsdb.Block
	var metas []tsdb.BlockMeta
	for _, b := range t.db.Blocks() {
		if _, uploaded := t.uploads.uploadTime(b.Meta().ULID); !uploaded {
			continue
		}
		age := t.uploads.sinceVerified(b.Meta().ULID, now)
		beforeDelete := age >= maxVerifyAgeForDelete.Milliseconds()/2 && t.expendable(b, now)
		if force || age >= verifyInterval.Milliseconds() || beforeDelete {
			due, metas = append(due, b), append(metas, b.Meta())
		}
	}
	ctx, cancel := context.WithTimeout(ctx, time.Minute) // Other tenants are waiting.
	defer cancel()
	missing, err := catalog.MissingTSDBBlocks(ctx, t.ing.bucket, t.name, metas)
	if err != nil {
		return fmt.Errorf("verify %d uploaded blocks of tenant %s: %w", len(due), t.name, err)
	}
	var errs []error
	for _, b := range due {
		if id := b.Meta().ULID; !missing.Has(id) {
			t.uploads.setVerified(id, now)
		} else {
			t.uploads.setVerified(id, 0)
			errs = append(errs, t.markMissing(ctx, b))
		}
	}
	return errors.Join(errs...)
}

// markMissing marks a block as not uploaded. To make queriers read it from this ingester again, it also lowers the
// watermark and adds the block's slots to HeldSlots.
func (t *tenantDB) markMissing(ctx context.Context, b *tsdb.Block) error {
	id := b.Meta().ULID
	if err := t.ing.watermark.lowerTo(ctx, b.MinTime()); err != nil {
		return fmt.Errorf("block %s is missing from the bucket: %w", id, err)
	}
	t.uploads.remove(id)
	t.ing.metrics.missingBlocks.Inc()
	t.log.Error("uploaded block is missing or incomplete in the bucket, uploading it again", "block", id)
	return t.addBlockSlots([]*tsdb.Block{b}, t.ing.held.add)
}

// deletableBlocks returns the expendable blocks that were recently verified to be in the bucket.
func (t *tenantDB) deletableBlocks(blocks []*tsdb.Block) map[ulid.ULID]struct{} {
	now := t.ing.now().UnixMilli()
	deletable := map[ulid.ULID]struct{}{}
	for _, b := range blocks {
		if t.expendable(b, now) && t.uploads.sinceVerified(b.Meta().ULID, now) < maxVerifyAgeForDelete.Milliseconds() {
			deletable[b.Meta().ULID] = struct{}{}
		}
	}
	return deletable
}

// expendable reports whether queriers can read a block from the bucket, and the local copy is expired or corrupt.
func (t *tenantDB) expendable(b *tsdb.Block, now int64) bool {
	uploaded, ok := t.uploads.uploadTime(b.Meta().ULID)
	return ok && (expired(now, b.MaxTime(), uploaded, t.ing.cfg) || t.corruptButVisible(b.Meta().ULID, uploaded))
}

// expired reports whether a block's newest sample is past the local retention, and its upload is old enough for all
// queriers to have discovered it. All times are in Unix ms.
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

// pendingUploads returns the local blocks that have not been uploaded, oldest first.
func (t *tenantDB) pendingUploads() (pending []*tsdb.Block) {
	for _, b := range t.db.Blocks() {
		if _, done := t.uploads.uploadTime(b.Meta().ULID); !done {
			pending = append(pending, b)
		}
	}
	return pending
}
