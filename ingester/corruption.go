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
	tenant *tenantDB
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
		c.block.tenant.suspectBlocks.Store(c.block.Meta().ULID, true)
	}
	return chunk, iterable, err
}

// monitor wraps b in a monitoredBlock if it is a persisted block. The head is not wrapped because that would hide an
// optional interface of its chunk reader, which copies chunks that are still being appended to.
func (t *tenantDB) monitor(b tsdb.BlockReader) tsdb.BlockReader {
	if _, onDisk := b.(*tsdb.Block); !onDisk {
		return b
	}
	return monitoredBlock{b, t}
}

// verifySuspectBlocks verifies the suspect blocks, and marks those that fail as corrupt.
func (t *tenantDB) verifySuspectBlocks() {
	for _, b := range t.db.Blocks() {
		id := b.Meta().ULID
		if _, suspect := t.suspectBlocks.Load(id); !suspect {
			continue
		}
		if err := bucket.VerifyTSDBBlock(context.Background(), b); err == nil {
			t.suspectBlocks.Delete(id)
		} else if bucket.Classify(err) != bucket.Corrupt {
			t.log.Warn("failed to verify suspect block", "block", id, "err", err)
		} else if _, known := t.corruptBlocks.LoadOrStore(id, true); !known {
			t.ing.metrics.corruptBlocks.Inc()
			t.log.Error("local block is corrupt, queries will fail until it is served from the bucket",
				"block", id, "err", err)
		}
	}
}

// corruptButVisible reports whether a local block is corrupt, but was uploaded (at the given Unix ms) long enough ago
// for all queriers to read it from the bucket instead.
func (t *tenantDB) corruptButVisible(id ulid.ULID, uploaded int64) bool {
	_, corrupt := t.corruptBlocks.Load(id)
	return corrupt && t.ing.now().UnixMilli()-uploaded >= t.ing.cfg.VisibleAfter.Milliseconds()
}

// rescuedBlock describes a corrupt block whose readable data has been rewritten.
type rescuedBlock struct {
	replacements []ulid.ULID // TSDB loads these on its next reload.
	cause        error
}

// uploadRescued uploads the readable part of a corrupt block that was never uploaded. This ingester loses the rest.
func (t *tenantDB) uploadRescued(ctx context.Context, b *tsdb.Block, corruption error) error {
	id := b.Meta().ULID
	r, done := t.rescuedBlocks.Load(id)
	if !done {
		t.ing.metrics.corruptBlocks.Inc()
		ids, err := t.rescue(ctx, b, corruption)
		if err != nil {
			return err
		}
		r = rescuedBlock{ids, corruption}
		t.rescuedBlocks.Store(id, r)
	}
	for _, id := range r.(rescuedBlock).replacements {
		if err := t.uploadBlockDir(ctx, filepath.Join(t.dir, id.String())); err != nil {
			return err
		}
	}
	return nil
}

// rescue reports data loss and writes the readable part of a corrupt block to a new block, whose ID it returns.
func (t *tenantDB) rescue(ctx context.Context, b *tsdb.Block, corruption error) (ids []ulid.ULID, err error) {
	meta := b.Meta()
	t.log.Error("block was corrupted before upload, rescuing readable data", "block", meta.ULID, "err", corruption)
	if err := t.ing.opts.OnDataLoss(series.LostRange{From: meta.MinTime, To: meta.MaxTime - 1}); err != nil {
		return nil, err
	}
	writer, err := t.newBlockWriter(ctx)
	if err != nil {
		return nil, err
	}
	defer func() {
		if p := recover(); p != nil { // TSDB can panic on a corrupt index.
			err = fmt.Errorf("read index: %v", p)
		}
		if bucket.Classify(err) == bucket.Corrupt {
			t.log.Error("corrupt block has no readable data, this ingester lost it", "block", meta.ULID, "err", err)
			err = nil
		}
	}()
	return writer.Write(t.dir, readableBlock{b}, meta.MinTime, meta.MaxTime, &meta) // meta carries the compaction hints.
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
func (t *tenantDB) blocksToDelete(blocks []*tsdb.Block) map[ulid.ULID]struct{} {
	drop := t.deletableBlocks(blocks)
	for _, b := range blocks {
		id := b.Meta().ULID
		if r, ok := t.rescuedBlocks.Load(id); ok && t.quarantine(id.String(), r.(rescuedBlock).cause) == nil {
			drop[id] = struct{}{}
		}
	}
	return drop
}
