package ingester

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"

	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/series"
)

// This file handles corruption that is discovered while a local block is open. A query that hits it fails and marks the
// block as suspect, and maintenance then verifies it. A corrupt block that was already uploaded is deleted, so that
// queries read it from the bucket. If the corruption prevents the upload, the readable part is copied to a new block.

// monitoredBlock marks its block as suspect when a chunk is corrupt.
type monitoredBlock struct {
	tsdb.BlockReader
	shipper *shipper
}

func (b monitoredBlock) Chunks() (tsdb.ChunkReader, error) {
	r, err := b.BlockReader.Chunks()
	if err != nil {
		return nil, err
	}
	return monitoredChunkReader{r, b}, nil
}

type monitoredChunkReader struct {
	tsdb.ChunkReader
	block monitoredBlock
}

func (c monitoredChunkReader) ChunkOrIterable(meta chunks.Meta) (chunkenc.Chunk, chunkenc.Iterable, error) {
	chunk, iterable, err := c.ChunkReader.ChunkOrIterable(meta)
	if bucket.Classify(err) == bucket.Corrupt {
		c.block.shipper.update(c.block.Meta().ULID, func(b *blockState) { b.suspect = true })
	}
	return chunk, iterable, err
}

// monitor wraps b in a monitoredBlock if it is a persisted block. The head is not wrapped because that would hide an
// optional interface of its chunk reader, which copies chunks that are still being appended to.
func (h *tenantHead) monitor(b tsdb.BlockReader) tsdb.BlockReader {
	if _, onDisk := b.(*tsdb.Block); !onDisk {
		return b
	}
	return monitoredBlock{b, h.shipper}
}

// verifySuspectBlocks verifies the suspect blocks, and marks those that fail as corrupt.
func (s *shipper) verifySuspectBlocks(db *tsdb.DB) {
	for _, b := range db.Blocks() {
		id := b.Meta().ULID
		if state := s.state(id); !state.suspect || state.corrupt {
			continue
		}
		if err := bucket.VerifyTSDBBlock(context.Background(), b); err == nil {
			s.update(id, func(b *blockState) { b.suspect = false })
		} else if bucket.Classify(err) != bucket.Corrupt {
			s.log.Warn("failed to verify suspect block", "block", id, "err", err)
		} else {
			s.update(id, func(b *blockState) { b.corrupt = true })
			s.ing.metrics.corruptBlocks.Inc()
			s.log.Error("local block is corrupt, queries will fail until it is served from the bucket",
				"block", id, "err", err)
		}
	}
}

// rescuedBlock describes a corrupt block whose readable data has been rewritten.
type rescuedBlock struct {
	replacements []ulid.ULID // TSDB loads these on its next reload.
	cause        error
}

// uploadRescued uploads the readable part of a corrupt block that was never uploaded. This ingester loses the rest.
func (s *shipper) uploadRescued(ctx context.Context, b *tsdb.Block, corruption error) error {
	id := b.Meta().ULID
	r := s.state(id).rescued
	if r == nil {
		s.ing.metrics.corruptBlocks.Inc()
		ids, err := s.rescue(ctx, b, corruption)
		if err != nil {
			return err
		}
		r = &rescuedBlock{ids, corruption}
		s.update(id, func(b *blockState) { b.rescued = r })
	}
	for _, id := range r.replacements {
		if err := s.uploadBlockDir(ctx, filepath.Join(s.dir, id.String())); err != nil {
			return err
		}
	}
	return nil
}

// rescue reports data loss and writes the readable part of a corrupt block to a new block, whose ID it returns.
func (s *shipper) rescue(ctx context.Context, b *tsdb.Block, corruption error) (ids []ulid.ULID, err error) {
	meta := b.Meta()
	s.log.Error("block was corrupted before upload, rescuing readable data", "block", meta.ULID, "err", corruption)
	if err := s.ing.opts.OnDataLoss(series.LostRange{From: meta.MinTime, To: meta.MaxTime - 1}); err != nil {
		return nil, err
	}
	writer, err := s.newBlockWriter(ctx, nil, nil)
	if err != nil {
		return nil, err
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
	return writer.Write(s.dir, readableBlock{b}, meta.MinTime, meta.MaxTime, &meta) // meta carries the compaction hints.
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
	return readableIndex{filteredIndex{index, func(metas *[]chunks.Meta, err error) error {
		if bucket.Classify(err) == bucket.Corrupt {
			return storage.ErrNotFound // Makes TSDB skip the series.
		}
		*metas = slices.DeleteFunc(*metas, func(m chunks.Meta) bool {
			_, _, err := chunkReader.ChunkOrIterable(m)
			return bucket.Classify(err) == bucket.Corrupt
		})
		return err
	}}, chunkReader}, nil
}

type readableIndex struct {
	filteredIndex
	chunks tsdb.ChunkReader
}

func (i readableIndex) Close() error { return errors.Join(i.filteredIndex.Close(), i.chunks.Close()) }

// blocksToDelete implements tsdb.Options.BlocksToDelete. It includes the corrupt originals of rescued blocks, so that
// TSDB unloads them, but first moves their files to quarantine, so that TSDB does not delete them.
func (s *shipper) blocksToDelete(blocks []*tsdb.Block) map[ulid.ULID]struct{} {
	drop := s.deletableBlocks(blocks)
	for _, b := range blocks {
		id := b.Meta().ULID
		if r := s.state(id).rescued; r != nil && s.quarantine(id.String(), r.cause) == nil {
			drop[id] = struct{}{}
		}
	}
	return drop
}
