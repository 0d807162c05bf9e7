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
)

// Local blocks that turn out to be damaged while they are read: the query fails, the block is
// looked through, and if the bucket has it too, it is dropped here and read from there. If the bucket has it not, what
// can be read of it becomes a new block.

// watched is a block whose readers tell the tenant of chunks that cannot be read.
type watched struct {
	tsdb.BlockReader
	t *tenantDB
}

// Chunks implements tsdb.BlockReader.
func (b watched) Chunks() (tsdb.ChunkReader, error) {
	r, err := b.BlockReader.Chunks()
	if err != nil {
		return nil, err
	}
	return watchedChunks{r, b}, nil
}

type watchedChunks struct {
	tsdb.ChunkReader
	of watched
}

// ChunkOrIterable implements tsdb.ChunkReader.
func (c watchedChunks) ChunkOrIterable(meta chunks.Meta) (chunkenc.Chunk, chunkenc.Iterable, error) {
	chunk, iterable, err := c.ChunkReader.ChunkOrIterable(meta)
	if bucket.Classify(err) == bucket.Corrupt {
		c.of.t.suspects.Store(c.of.Meta().ULID, true)
	}
	return chunk, iterable, err
}

func (t *tenantDB) blockQuerier(b tsdb.BlockReader, mint, maxt int64) (storage.Querier, error) {
	return tsdb.NewBlockQuerier(t.watch(b), mint, maxt)
}

func (t *tenantDB) blockChunkQuerier(b tsdb.BlockReader, mint, maxt int64) (storage.ChunkQuerier, error) {
	return tsdb.NewBlockChunkQuerier(t.watch(b), mint, maxt)
}

// watch returns b watched, if it is a block on disk. The head is none, and its chunk readers can do more: copy a chunk that grows.
func (t *tenantDB) watch(b tsdb.BlockReader) tsdb.BlockReader {
	if _, onDisk := b.(*tsdb.Block); !onDisk {
		return b
	}
	return watched{b, t}
}

// checkSuspects looks through the blocks that could not be read. What is damaged and has been
// in the bucket for so long that queriers know of it may go.
func (t *tenantDB) checkSuspects() {
	for _, b := range t.db.Blocks() {
		id := b.Meta().ULID
		if _, suspect := t.suspects.Load(id); !suspect {
			continue
		}
		if err := bucket.VerifyTSDBBlock(context.Background(), b); err == nil {
			t.suspects.Delete(id)
		} else if bucket.Classify(err) != bucket.Corrupt {
			t.log.Warn("a local block in which a query found damage cannot be read again now", "block", id, "err", err)
		} else if _, known := t.damaged.LoadOrStore(id, true); !known {
			t.owner.metrics.damagedBlocks.Inc()
			t.log.Error("a local block is damaged: it is dropped here as soon as it can be read from the bucket, until then queries fail that need it", "block", id, "err", err)
		}
	}
}

// replaceable tells whether a local block is damaged and all queriers can read it elsewhere.
func (t *tenantDB) replaceable(id ulid.ULID, uploaded int64) bool {
	_, damaged := t.damaged.Load(id)
	return damaged && t.owner.now().UnixMilli()-uploaded >= t.owner.cfg.VisibleAfter.Milliseconds()
}

// rescued is a damaged block that is not needed any more.
type rescued struct {
	rest   []ulid.ULID // blocks with what could be read of it: TSDB finds them when it looks for blocks next
	damage error
}

// shipRest puts what can be read of a local block into the bucket, which has nothing of it. The rest is lost here.
func (t *tenantDB) shipRest(ctx context.Context, b *tsdb.Block, damage error) error {
	id := b.Meta().ULID
	r, done := t.rescued.Load(id)
	if !done {
		t.owner.metrics.damagedBlocks.Inc()
		rest, err := t.rescue(ctx, b, damage)
		if err != nil {
			return err
		}
		r = rescued{rest, damage}
		t.rescued.Store(id, r)
	}
	for _, id := range r.(rescued).rest {
		if err := t.uploadCopy(ctx, filepath.Join(t.dir, id.String())); err != nil {
			return err
		}
	}
	return nil
}

// rescue makes a new block of what can be read of a damaged one.
func (t *tenantDB) rescue(ctx context.Context, b *tsdb.Block, damage error) (rest []ulid.ULID, err error) {
	meta := b.Meta()
	t.log.Error("a local block is damaged, and in no bucket: what can be read of it becomes a new one",
		"block", meta.ULID, "err", damage)
	if err := t.lose(loss{meta.MinTime, meta.MaxTime - 1}); err != nil {
		return nil, err
	}
	writer, err := t.newWriter(ctx)
	if err != nil {
		return nil, err
	}
	defer func() {
		if p := recover(); p != nil { // as in bucket.Verify
			err = fmt.Errorf("read index: %v", p)
		}
		if bucket.Classify(err) == bucket.Corrupt {
			t.log.Error("nothing can be read of a damaged block", "block", meta.ULID, "err", err)
			err = nil
		}
	}()
	return writer.Write(t.dir, legible{b}, meta.MinTime, meta.MaxTime, &meta) // with what meta says of its origin
}

// legible is a block without the series and chunks that cannot be read.
type legible struct{ *tsdb.Block }

// Index implements tsdb.BlockReader.
func (b legible) Index() (tsdb.IndexReader, error) {
	chunkReader, err := b.Chunks()
	if err != nil {
		return nil, err
	}
	index, err := b.Block.Index()
	if err != nil {
		return nil, errors.Join(err, chunkReader.Close())
	}
	return legibleIndex{sieve{index, func(metas *[]chunks.Meta, err error) error {
		if bucket.Classify(err) == bucket.Corrupt {
			return storage.ErrNotFound // TSDB goes on with the next series
		}
		*metas = slices.DeleteFunc(*metas, func(m chunks.Meta) bool {
			_, _, err := chunkReader.ChunkOrIterable(m)
			return bucket.Classify(err) == bucket.Corrupt
		})
		return err
	}}, chunkReader}, nil
}

type legibleIndex struct {
	sieve
	chunks tsdb.ChunkReader
}

// Close implements tsdb.IndexReader.
func (i legibleIndex) Close() error { return errors.Join(i.sieve.Close(), i.chunks.Close()) }

// blocksToDrop tells TSDB which local blocks may go. It closes them, and deletes them if they are still there: damaged
// ones are set aside before.
func (t *tenantDB) blocksToDrop(blocks []*tsdb.Block) map[ulid.ULID]struct{} {
	drop := t.blocksToDelete(blocks)
	for _, b := range blocks {
		id := b.Meta().ULID
		if r, ok := t.rescued.Load(id); ok && t.setAside(id.String(), r.(rescued).damage) == nil {
			drop[id] = struct{}{}
		}
	}
	return drop
}
