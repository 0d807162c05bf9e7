package importer

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path"
	"path/filepath"
	"sync"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/tombstones"

	"github.com/varvedb/varve/admin/importer/thanos"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/series"
)

// blockCache shares open TSDB blocks between the days that need them. Local blocks are read in place and remote ones
// are downloaded.
type blockCache struct {
	im *importer

	mu     sync.Mutex // Guards blocks and each entry's refs.
	blocks map[ulid.ULID]*cacheEntry
}

type cacheEntry struct {
	refs int // Days that still need the block.

	mu     sync.Mutex // Held while opening the block.
	opened *openBlock // Nil until first use.
}

type openBlock struct {
	site  site
	view  *blockView
	block *tsdb.Block // Nil if its TSDB tombstones delete all of its samples.
	dir   string      // Temporary copy, if any.
}

// reset sets the reference counts for days and closes unreferenced blocks. It must not run concurrently with an import.
func (c *blockCache) reset(days []dayPlan) error {
	for _, entry := range c.blocks {
		entry.refs = 0
	}
	return c.addRefs(1, days...)
}

// addRefs adds n references to each block of the days and closes unreferenced blocks.
func (c *blockCache) addRefs(n int, days ...dayPlan) (err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, d := range days {
		for _, b := range d.blocks {
			if c.blocks[b.ULID] == nil {
				c.blocks[b.ULID] = &cacheEntry{}
			}
			c.blocks[b.ULID].refs += n
		}
	}
	for id, entry := range c.blocks {
		if entry.refs == 0 {
			err = errors.Join(err, entry.opened.close())
			delete(c.blocks, id)
		}
	}
	return err
}

// errBlockUnavailable means that a planned TSDB block can no longer be used.
var errBlockUnavailable = errors.New("source block is no longer available")

// get opens and verifies b on first use. It returns errBlockUnavailable if b was deleted, and a series.Corrupt error if
// verification fails twice.
//
// b must belong to an unfinished day that was passed to reset, which has created its entry.
func (c *blockCache) get(ctx context.Context, b *sourceBlock) (*openBlock, error) {
	c.mu.Lock()
	entry := c.blocks[b.ULID]
	c.mu.Unlock()

	entry.mu.Lock()
	defer entry.mu.Unlock()
	for attempt := 1; entry.opened == nil; attempt++ {
		opened, err := c.open(ctx, b)
		if err == nil {
			entry.opened = opened
			break
		}
		// Classify takes every unknown error for corruption, so only a second failure counts as proof.
		exists, existsErr := c.im.Source.Exists(ctx, path.Join(b.ULID.String(), bucket.MetaFile))
		switch {
		case existsErr == nil && !exists:
			return nil, errBlockUnavailable
		case bucket.Classify(err) == bucket.Transient:
			return nil, fmt.Errorf("read block %s: %w", b.ULID, err)
		case attempt == 2:
			return nil, series.Errorf(series.Corrupt, "%w", err)
		}
	}
	return entry.opened, nil
}

func (c *blockCache) open(ctx context.Context, b *sourceBlock) (o *openBlock, err error) {
	o = &openBlock{}
	defer func() {
		if err != nil {
			err = errors.Join(err, o.close())
		}
	}()
	return o, readBlocks(func() error { return c.load(ctx, b, o) })
}

// readBlocks calls read, which reads TSDB blocks, within disk.ReadMapped. A fault becomes a series.Corrupt error.
func readBlocks(read func() error) (err error) {
	fault := disk.ReadMapped(func() error {
		err = read()
		return nil
	})
	if fault != nil {
		return series.Errorf(series.Corrupt, "read block: %w", fault)
	}
	return err
}

// load fills o, which the caller must close even after an error.
func (c *blockCache) load(ctx context.Context, b *sourceBlock, o *openBlock) (err error) {
	dir := filepath.Join(c.im.Source.LocalDir, b.ULID.String())
	if c.im.Source.LocalDir == "" {
		c.im.showProgress(fmt.Sprintf("downloading block %s (%s)", b.ULID, cliutil.Bytes(b.bytes)))
		if o.dir, err = c.download(ctx, b); err != nil {
			return err
		}
		dir = o.dir
	}
	var pool chunkenc.Pool
	if b.resolution() > 0 {
		pool = thanos.Pool{Resolution: b.resolution()}
	}
	if o.block, err = tsdb.OpenBlock(nil, dir, pool, nil); err != nil {
		return err
	}
	c.im.showProgress(fmt.Sprintf("verifying block %s (%s)", b.ULID, cliutil.Bytes(b.bytes)))
	if err = bucket.VerifyTSDBBlock(ctx, o.block); err != nil {
		return err
	}
	if b.resolution() > 0 { // Thanos never deletes from a downsampled block by tombstones.
		return c.im.addView(ctx, b, o)
	}
	if err = c.applyTombstones(ctx, o); err != nil || o.block == nil {
		return err
	}
	return c.im.addView(ctx, b, o)
}

// addView sets o.view, which has the selected series of b with its external labels. Unless KeepOutOfRange is set, the
// view also moves impossible GPU readings to separate series; see package outofrange.
func (im *importer) addView(ctx context.Context, b *sourceBlock, o *openBlock) error {
	o.site = b.site(im.ReplicaLabels)
	defaults := labels.FromMap(im.Labels).WithoutEmpty()
	o.view = &blockView{BlockReader: o.block, external: b.externalLabels(), defaults: defaults}
	if len(im.Selectors) > 0 {
		if err := o.view.selectSeries(ctx, im.Selectors); err != nil {
			return err
		}
	}
	if im.KeepOutOfRange || b.resolution() > 0 { // For aggregates, see thanos.Request.Valid.
		return nil
	}
	if err := o.view.divertOutOfRange(ctx); err != nil {
		return err
	}
	im.diverted.Add(o.view.readings)
	return nil
}

func (c *blockCache) download(ctx context.Context, b *sourceBlock) (dir string, err error) {
	if dir, err = os.MkdirTemp(c.im.workDir, "block-*"); err != nil {
		return "", err
	}
	if err := b.download(ctx, c.im.Source, dir); err != nil || b.tombstones == nil {
		return dir, err
	}
	return dir, os.WriteFile(filepath.Join(dir, tombstones.TombstonesFilename), b.tombstones, 0o666)
}

// applyTombstones replaces o.block with a copy that omits the samples covered by its TSDB tombstones, or with nil if no
// samples remain.
func (c *blockCache) applyTombstones(ctx context.Context, o *openBlock) error {
	if o.block.Meta().Stats.NumTombstones == 0 {
		return nil
	}
	// The compactor only rewrites this block and plans nothing, but its constructor requires at least one range.
	compactor, err := tsdb.NewLeveledCompactor(ctx, nil, slog.New(slog.DiscardHandler), []int64{1}, nil, nil)
	if err != nil {
		return err
	}
	dir, err := os.MkdirTemp(c.im.workDir, "cleaned-*")
	if err != nil {
		return err
	}
	ids, deleted, err := o.block.CleanTombstones(dir, compactor)
	if err != nil || !deleted {
		return errors.Join(err, os.RemoveAll(dir))
	}
	err = o.close()
	// Even after an error, o must own the new directory and forget the closed block, because it is closed again.
	o.dir = dir
	o.block = nil
	if err != nil || len(ids) == 0 {
		return err
	}
	o.block, err = tsdb.OpenBlock(nil, filepath.Join(dir, ids[0].String()), nil, nil)
	return err
}

func (o *openBlock) close() (err error) {
	if o == nil {
		return nil
	}
	if o.block != nil {
		err = o.block.Close()
	}
	if o.dir != "" {
		err = errors.Join(err, os.RemoveAll(o.dir))
	}
	return err
}
