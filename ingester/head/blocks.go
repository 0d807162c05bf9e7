package head

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"sync"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/pkg/disk"
)

// TSDB's suffixes for the directory of a block that is being written or deleted.
const (
	creationSuffix = ".tmp-for-creation"
	deletionSuffix = ".tmp-for-deletion"
)

// localBlock is an open TSDB block.
type localBlock struct {
	*tsdb.Block
	refs *refCount // Keeps the block open for the views that have it, even after DeleteBlock.

	mu     sync.Mutex          // Guards sorted.
	sorted []storage.SeriesRef // Nil until a search for duplicates needs it.
}

// ChunkPool is where the readers of blocks get their chunks. A chunk that is no longer needed may be put back.
var ChunkPool = chunkenc.NewPool()

// OpenBlock opens the TSDB block in dir. Its files are mapped, so its readers must be used within disk.ReadMapped.
func OpenBlock(log *slog.Logger, dir string) (b *tsdb.Block, err error) {
	err = disk.ReadMapped(func() error {
		b, err = tsdb.OpenBlock(log, dir, ChunkPool, nil)
		return err
	})
	return b, err
}

// times returns the block's inclusive time range. TSDB's MaxTime is exclusive.
func (b *localBlock) times() Range { return Range{b.MinTime(), b.MaxTime() - 1} }

// sortedSeries returns the block's series, sorted by labels.
func (b *localBlock) sortedSeries(ix tsdb.IndexReader) ([]storage.SeriesRef, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.sorted != nil {
		return b.sorted, nil
	}
	var refs []storage.SeriesRef
	all := tsdb.AllSortedPostings(context.Background(), ix)
	for all.Next() {
		refs = append(refs, all.At())
	}
	if err := all.Err(); err != nil {
		return nil, err
	}
	b.sorted = refs
	return refs, nil
}

// forgetSeries frees the result of sortedSeries, which is large, and only needed while late samples arrive.
func (b *localBlock) forgetSeries() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.sorted = nil
}

// Blocks returns the blocks by their minimum time. Opening a reader of a block fails with tsdb.ErrClosing if the block
// has been deleted since. View.Blocks avoids that.
func (h *Head) Blocks() []*tsdb.Block {
	h.mu.Lock()
	defer h.mu.Unlock()
	blocks := make([]*tsdb.Block, len(h.blocks))
	for i, b := range h.blocks {
		blocks[i] = b.Block
	}
	return blocks
}

// LoadBlocks opens the blocks that have appeared in the directory. Those blocks must only have samples that the head or
// its other blocks have too, or appends may not notice conflicts with them. Once the head is open, new blocks come only
// from Cut, and from the ingester's replaceCorrupt, which loads the rescued samples before it drops the corrupt block.
func (h *Head) LoadBlocks() error {
	h.blocksMu.Lock()
	defer h.blocksMu.Unlock()
	entries, err := h.fs.readDir(h.fs.root)
	if err != nil {
		return err
	}
	// Changing h.blocks takes both blocksMu and mu, so either suffices to read it. The slice is never modified in place.
	loaded := map[string]bool{}
	for _, b := range h.blocks {
		loaded[b.Dir()] = true
	}
	for _, e := range entries {
		dir := filepath.Join(h.fs.root, e.Name())
		_, nameErr := ulid.ParseStrict(e.Name())
		isBlock := nameErr == nil && e.IsDir()
		if !isBlock || loaded[dir] {
			continue
		}
		var opened *tsdb.Block
		err := h.fs.do("open block", dir, func() (err error) {
			opened, err = OpenBlock(h.opts.Logger, dir)
			return err
		})
		if err != nil {
			return fmt.Errorf("open block %s: %w", e.Name(), err)
		}
		added := &localBlock{Block: opened, refs: newRefCount(opened)}
		blocks := append(slices.Clone(h.blocks), added)
		slices.SortStableFunc(blocks, func(a, b *localBlock) int { return cmp.Compare(a.MinTime(), b.MinTime()) })
		h.betweenAppends(func() {
			h.blocks = blocks
			h.newest = max(h.newest, added.times().Max)
		})
	}
	return nil
}

// DeleteBlock unloads a block, and deletes its directory unless the caller has moved the directory away. Views that
// have the block can go on reading it.
func (h *Head) DeleteBlock(block *tsdb.Block) error {
	h.blocksMu.Lock()
	defer h.blocksMu.Unlock()
	i := slices.IndexFunc(h.blocks, func(b *localBlock) bool { return b.Block == block })
	if i < 0 {
		return nil
	}
	// Rename the block first, because it would look corrupt if a crash left it partly deleted.
	trash := block.Dir() + deletionSuffix
	if err := h.fs.rename(block.Dir(), trash); err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}
	if err := h.fs.syncDir(h.fs.root); err != nil {
		return err
	}
	deleted := h.blocks[i]
	h.betweenAppends(func() { h.blocks = slices.Concat(h.blocks[:i], h.blocks[i+1:]) })
	deleted.refs.release()
	return h.fs.remove(trash)
}

// removeUnfinishedBlocks removes the blocks that a crash has left partly written or deleted.
func (h *Head) removeUnfinishedBlocks() error {
	entries, err := h.fs.readDir(h.fs.root)
	if err != nil {
		return err
	}
	for _, e := range entries {
		if suffix := filepath.Ext(e.Name()); suffix != creationSuffix && suffix != deletionSuffix {
			continue
		}
		if err := h.fs.remove(filepath.Join(h.fs.root, e.Name())); err != nil {
			return err
		}
	}
	return nil
}
