package ingester

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunks"

	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/series"
)

// This file handles corruption that is discovered while a local block is open. A query that hits it fails and marks the
// block as suspect, and maintenance then verifies it. A corrupt block that was already uploaded is deleted, so that
// queries read it from the bucket. If the corruption prevents the upload, the readable part is copied to a new block.

// onBlockError marks a block as suspect if reading it has failed with a sign of corruption.
func (s *shipper) onBlockError(id ulid.ULID, err error) {
	if bucket.Classify(err) == bucket.Corrupt {
		s.update(id, func(b *blockState) { b.suspect = true })
	}
}

// verifySuspectBlocks verifies the suspect blocks, and marks those that fail as corrupt.
func (s *shipper) verifySuspectBlocks(db *head.Head) {
	for _, b := range db.Blocks() {
		id := b.Meta().ULID
		if state := s.state(id); !state.suspect || state.corrupt {
			continue
		}
		err := bucket.VerifyTSDBBlock(context.Background(), b)
		switch {
		case err == nil:
			s.update(id, func(b *blockState) { b.suspect = false })
		case bucket.Classify(err) != bucket.Corrupt:
			s.log.Warn("failed to verify suspect block", "block", id, "err", err)
		default:
			s.update(id, func(b *blockState) { b.corrupt = true })
			s.ing.metrics.corruptBlocks.Inc()
			s.log.Error("local block is corrupt, queries will fail until it is served from the bucket",
				"block", id, "err", err)
		}
	}
}

// replaceCorrupt replaces a corrupt block that was never uploaded by its readable part, and quarantines it. This
// ingester loses the rest. It returns the blocks that it has added.
func (s *shipper) replaceCorrupt(
	ctx context.Context, db *head.Head, corrupt *tsdb.Block, cause error,
) ([]*tsdb.Block, error) {
	id := corrupt.Meta().ULID
	before := db.Blocks()

	// An earlier call may have failed halfway, so the steps that it completed are skipped.
	if !s.state(id).rescued {
		s.ing.metrics.corruptBlocks.Inc()
		if err := s.rescue(ctx, corrupt, cause); err != nil {
			return nil, err
		}
		s.update(id, func(b *blockState) { b.rescued = true })
	}
	if err := db.LoadBlocks(); err != nil {
		return nil, err
	}
	// quarantine moves the directory aside, so it is missing if an earlier call got this far.
	if _, err := os.Stat(corrupt.Dir()); !errors.Is(err, os.ErrNotExist) {
		if err := s.quarantine(id.String(), cause); err != nil {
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
func (s *shipper) rescue(ctx context.Context, b *tsdb.Block, corruption error) (err error) {
	meta := b.Meta()
	s.log.Error("block was corrupted before upload, rescuing readable data", "block", meta.ULID, "err", corruption)
	// Report first. After the repair, nothing would show a restarted process that samples are missing.
	if err := s.ing.opts.OnDataLoss(series.LostRange{From: meta.MinTime, To: meta.MaxTime - 1}); err != nil {
		return err
	}

	widths := []int64{s.ing.cfg.BlockDuration.Milliseconds()}
	writer, err := tsdb.NewLeveledCompactorWithOptions(ctx, nil, s.log, widths, nil,
		tsdb.LeveledCompactorOptions{MaxBlockChunkSegmentSize: s.ing.cfg.chunkSegmentSize()})
	if err != nil {
		return err
	}
	defer func() {
		if p := recover(); p != nil { // TSDB can panic on a corrupt index.
			err = fmt.Errorf("read index: %v", p)
		}
		if bucket.Classify(err) == bucket.Corrupt {
			s.log.Error("corrupt block has no readable data, this ingester lost it", "block", meta.ULID, "err", err)
			err = nil
		}
	}()
	_, err = writer.Write(s.dir, readableBlock{b}, meta.MinTime, meta.MaxTime, &meta)
	return err
}

// readableBlock is a view of a block that omits corrupt series and chunks.
type readableBlock struct{ *tsdb.Block }

func (b readableBlock) Index() (tsdb.IndexReader, error) {
	chunkReader, err := b.Chunks()
	if err != nil {
		return nil, err
	}
	index, err := b.Block.Index()
	if err != nil {
		return nil, errors.Join(err, chunkReader.Close())
	}
	return readableIndex{IndexReader: index, chunks: chunkReader}, nil
}

type readableIndex struct {
	tsdb.IndexReader
	chunks tsdb.ChunkReader
}

func (i readableIndex) Series(ref storage.SeriesRef, builder *labels.ScratchBuilder, metas *[]chunks.Meta) error {
	err := i.IndexReader.Series(ref, builder, metas)
	if bucket.Classify(err) == bucket.Corrupt {
		return storage.ErrNotFound // Makes TSDB skip the series.
	}
	*metas = slices.DeleteFunc(*metas, func(m chunks.Meta) bool {
		_, _, err := i.chunks.ChunkOrIterable(m)
		return bucket.Classify(err) == bucket.Corrupt
	})
	return err
}

func (i readableIndex) Close() error { return errors.Join(i.IndexReader.Close(), i.chunks.Close()) }
