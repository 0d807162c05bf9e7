package shipper

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"os"
	"path/filepath"
	"slices"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/tsdb/index"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/series"
)

// This file handles corruption that is discovered while a local block is open. Any reader that meets corruption marks
// the block as suspect. Queries that can read a suspect block from the bucket do so at once, and maintenance then
// verifies the block. A corrupt block that was uploaded is deleted. If a corrupt block was not uploaded, its readable
// part is copied to a new block.
//
// A querier may take Options.VisibleAfter to see an upload. A block that is removed before that time has passed is
// withdrawn: for the rest of the time, requests for its time range fail unless they say that they read the block from
// the bucket. A start does the same with the blocks that it cannot open or find; see RecoverBlocks.

// OnBlockError marks a block as suspect if reading it has failed with a sign of corruption.
func (s *Shipper) OnBlockError(id ulid.ULID, err error) {
	if bucket.Classify(err) == bucket.Corrupt {
		s.update(id, func(b *blockState) { b.suspect = true })
	}
}

// isSeenBy reports whether the sender of a request reads a block from the bucket if this ingester does not serve it.
func (s *Shipper) isSeenBy(req source.Request, id ulid.ULID) bool {
	state := s.state(id)
	// Of a block that was uploaded in several pieces, the querier may have seen only some pieces.
	inOnePiece := state.Uploaded != 0 && len(state.Refs) <= 1
	return (inOnePiece && req.Uploaded.Has(id)) || s.VisibleInBucket(id)
}

// LeavesToBucket reports whether a request should not read a block here, because it is suspect and in the bucket.
func (s *Shipper) LeavesToBucket(req source.Request, id ulid.ULID) bool {
	return s.state(id).suspect && s.isSeenBy(req, id)
}

// withdrawUnlessVisible must succeed before the local copy of an uploaded block is removed.
func (s *Shipper) withdrawUnlessVisible(meta tsdb.BlockMeta) error {
	if s.VisibleInBucket(meta.ULID) {
		return nil
	}
	s.update(meta.ULID, func(b *blockState) {
		b.Withdrawn = true
		b.Uploaded = cmp.Or(b.Uploaded, s.opts.Now().UnixMilli()) // The record of the upload may have been lost.
		b.From, b.To = meta.MinTime, meta.MaxTime
	})
	if err := s.save(); err != nil {
		return fmt.Errorf("withdraw block %s: %w", meta.ULID, err)
	}
	return nil
}

// withdrawn returns the withdrawn blocks that some querier may have yet to see in the bucket.
func (s *Shipper) withdrawn() map[ulid.ULID]blockState {
	found := map[ulid.ULID]blockState{}
	s.mu.Lock()
	for id, state := range s.blocks {
		if state.Withdrawn {
			found[id] = state
		}
	}
	s.mu.Unlock()
	maps.DeleteFunc(found, func(id ulid.ULID, _ blockState) bool { return s.VisibleInBucket(id) })
	return found
}

// OldestWithdrawn returns the start of the oldest block that withdrawn returns, in Unix ms, or math.MaxInt64.
func (s *Shipper) OldestWithdrawn() (oldest int64, ok bool) {
	oldest = math.MaxInt64
	for _, state := range s.withdrawn() {
		oldest = min(oldest, state.From)
	}
	return oldest, oldest != math.MaxInt64
}

// CheckWithdrawn returns a series.Unavailable error if the sender of a request would miss a withdrawn block.
func (s *Shipper) CheckWithdrawn(req source.Request) error {
	for id, state := range s.withdrawn() {
		overlaps := state.From <= req.End && req.Start < state.To
		if overlaps && !s.isSeenBy(req, id) {
			return series.Errorf(series.Unavailable,
				"local block %s is corrupt or gone, and the querier has yet to see its copy in the bucket; retry later", id)
		}
	}
	return nil
}

// findCorruptBlocks verifies the suspect blocks, and those parts of all other blocks that no reader verifies.
func (s *Shipper) findCorruptBlocks(ctx context.Context, db *head.Head) {
	for _, b := range db.Blocks() {
		id := b.Meta().ULID
		if s.state(id).corruption != nil {
			continue
		}
		s.OnBlockError(id, verifyIndexTables(b))
		if s.state(id).suspect {
			s.verify(ctx, b)
		}
	}
}

// confirmCorruption returns the corruption that made the upload of b fail with uploadErr, or nil if b is intact.
func (s *Shipper) confirmCorruption(ctx context.Context, b *tsdb.Block, uploadErr error) error {
	if bucket.Classify(uploadErr) != bucket.Transient {
		s.verify(ctx, b)
	}
	return s.state(b.Meta().ULID).corruption
}

// verify reads a whole block, and records whether it is corrupt.
func (s *Shipper) verify(ctx context.Context, b *tsdb.Block) {
	id := b.Meta().ULID
	read := func() error { return verifyBlock(ctx, b) }
	err := disk.ReadMapped(read)
	if bucket.Classify(err) == bucket.Corrupt { // Classify treats unknown errors as corruption, so confirm it.
		err = disk.ReadMapped(read)
	}
	switch {
	case err == nil:
		s.update(id, func(b *blockState) { b.suspect = false })
	case bucket.Classify(err) != bucket.Corrupt:
		s.log.Warn("failed to verify suspect block", "block", id, "err", err)
	default:
		s.update(id, func(b *blockState) {
			b.suspect = true
			b.corruption = err
			b.verified = 0 // Look for it in the bucket again before it is deleted.
		})
		s.opts.Pool.corruptBlocks.Inc()
		s.log.Error("local block is corrupt", "block", id, "uploaded", s.state(id).Uploaded != 0, "err", err)
	}
}

// verifyBlock verifies all checksums in the index and the chunks of a block.
func verifyBlock(ctx context.Context, b *tsdb.Block) error {
	if err := verifyIndexTables(b); bucket.Classify(err) == bucket.Corrupt {
		return err
	}
	if err := bucket.VerifyTSDBBlock(ctx, b); err != nil {
		return err
	}
	ix, err := b.Index()
	if err != nil {
		return err
	}
	defer ix.Close()
	names, err := ix.LabelNames(ctx)
	if err != nil {
		return err
	}
	for _, name := range names {
		if err := ix.PostingsForAllLabelValues(ctx, name).Err(); err != nil {
			return fmt.Errorf("postings of label %s: %w", name, err)
		}
	}
	return nil
}

// verifyIndexTables verifies the symbols of an index, and its table of postings. TSDB does that only when it opens the
// file. A bit that flips later would change a label, or hide series, without an error. The check costs as much as
// opening the block, which reads neither its series nor its postings.
func verifyIndexTables(b *tsdb.Block) error {
	return disk.ReadMapped(func() error {
		ix, err := index.NewFileReader(filepath.Join(b.Dir(), bucket.IndexFile), index.DecodePostingsRaw)
		if err != nil {
			return err
		}
		return ix.Close()
	})
}

// replaceCorrupt replaces a corrupt block that was never uploaded by its readable part, and quarantines it. This
// ingester loses the rest. It returns the blocks that it has added.
func (s *Shipper) replaceCorrupt(
	ctx context.Context, db *head.Head, corrupt *tsdb.Block, cause error,
) ([]*tsdb.Block, error) {
	id := corrupt.Meta().ULID
	before := db.Blocks()

	// An earlier call may have failed halfway, so the steps that it completed are skipped.
	if !s.state(id).rescued {
		if err := s.rescue(ctx, corrupt, cause); err != nil {
			return nil, err
		}
		s.update(id, func(b *blockState) { b.rescued = true })
	}
	if err := db.LoadBlocks(); err != nil {
		return nil, err
	}
	// Quarantine moves the directory aside, so it is missing if an earlier call got this far.
	if _, err := os.Stat(corrupt.Dir()); !errors.Is(err, os.ErrNotExist) {
		if err := s.dir.Quarantine(id.String(), cause); err != nil {
			return nil, err
		}
	}
	if err := db.DeleteBlock(corrupt); err != nil {
		return nil, err
	}

	added := slices.DeleteFunc(db.Blocks(), func(b *tsdb.Block) bool { return slices.Contains(before, b) })
	return added, nil
}

// rescue reports data loss and writes the readable part of a corrupt block to a new block.
func (s *Shipper) rescue(ctx context.Context, b *tsdb.Block, corruption error) error {
	meta := b.Meta()
	s.log.Error("block was corrupted before upload, rescuing readable data", "block", meta.ULID, "err", corruption)
	// Report first. After the repair, nothing would show a restarted process that samples are missing.
	if err := s.dir.ReportLoss(series.LostRange{MinTime: meta.MinTime, MaxTime: block.TSDBMaxTime(meta)}); err != nil {
		return err
	}

	if err := verifyIndexTables(b); bucket.Classify(err) == bucket.Corrupt { // No label can be trusted.
		s.log.Error("corrupt block has no readable data, this ingester lost it", "block", meta.ULID, "err", err)
		return nil
	}

	widths := []int64{s.opts.BlockDuration.Milliseconds()}
	writer, err := tsdb.NewLeveledCompactorWithOptions(ctx, nil, s.log, widths, nil,
		tsdb.LeveledCompactorOptions{MaxBlockChunkSegmentSize: s.opts.SegmentSize})
	if err != nil {
		return err
	}
	err = disk.ReadMapped(func() error {
		_, err := writer.Write(s.dir.Path, readableBlock{b}, meta.MinTime, meta.MaxTime, &meta)
		return err
	})
	if bucket.Classify(err) == bucket.Corrupt {
		s.log.Error("corrupt block has no readable data, this ingester lost it", "block", meta.ULID, "err", err)
		return nil
	}
	return err
}

// readableBlock is a view of a block that omits corrupt series and chunks.
type readableBlock struct{ *tsdb.Block }

func (b readableBlock) Index() (tsdb.IndexReader, error) {
	chunkReader, err := b.Chunks()
	if err != nil {
		return nil, err
	}
	ix, err := b.Block.Index()
	if err != nil {
		return nil, errors.Join(err, chunkReader.Close())
	}
	return readableIndex{IndexReader: ix, chunks: chunkReader}, nil
}

type readableIndex struct {
	tsdb.IndexReader
	chunks tsdb.ChunkReader
}

func (i readableIndex) Series(ref storage.SeriesRef, builder *labels.ScratchBuilder, metas *[]chunks.Meta) error {
	err := disk.ReadMapped(func() error { return i.IndexReader.Series(ref, builder, metas) })
	if bucket.Classify(err) == bucket.Corrupt {
		return storage.ErrNotFound // Makes TSDB skip the series.
	}
	*metas = slices.DeleteFunc(*metas, func(m chunks.Meta) bool {
		err := disk.ReadMapped(func() error {
			_, _, err := i.chunks.ChunkOrIterable(m)
			return err
		})
		return bucket.Classify(err) == bucket.Corrupt
	})
	return err
}

func (i readableIndex) Close() error { return errors.Join(i.IndexReader.Close(), i.chunks.Close()) }
