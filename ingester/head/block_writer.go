package head

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"iter"
	"maps"
	"os"
	"path/filepath"
	"slices"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/tsdb/fileutil"
	"github.com/prometheus/prometheus/tsdb/tombstones"

	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/disk"
)

// writeBlocks writes the chunks that the files have in a time range to a TSDB block. If that would exceed maxBytes, it
// divides the series among several; see CutOptions.MaxBlockBytes.
func (h *Head) writeBlocks(ctx context.Context, files []*chunkFile, times Range, maxBytes int64) error {
	in := &blockInput{head: h, times: times, merger: chunkMerger{times: times}}
	for _, f := range files {
		if f.overlaps(times) {
			in.files = append(in.files, f)
		}
	}
	if err := in.findSeries(ctx); err != nil {
		return err
	}
	return h.fs.do("write block", h.fs.root, func() error {
		// No block appears until all are complete, or each attempt on a full disk would add the first ones again.
		var dirs []string
		for x := range in.divide(maxBytes) {
			if n := h.Stats().Blocks; n+len(dirs) >= h.opts.MaxBlocks {
				return fmt.Errorf("cannot write another block until some of the %d have been deleted", n)
			}
			id := ulid.MustNew(ulid.Now(), rand.Reader)
			dir := filepath.Join(h.fs.root, id.String())
			defer os.RemoveAll(dir + creationSuffix)
			if err := in.writeBlock(ctx, dir+creationSuffix, id, x); err != nil {
				return err
			}
			dirs = append(dirs, dir)
		}
		for _, dir := range dirs {
			if err := fileutil.Rename(dir+creationSuffix, dir); err != nil { // It syncs the parent directory.
				return err
			}
		}
		return nil
	})
}

// blockInput reads the series that chunk files have in a time range.
type blockInput struct {
	head  *Head
	files []*chunkFile
	times Range

	ids       map[uint64]uint64 // The set of series IDs: bit id%64 of the word id/64.
	numSeries int
	sets      []*labelSet // Those of the series, sorted.

	merger chunkMerger
}

func (in *blockInput) has(id uint64) bool { return in.ids[id/64]&(1<<(id%64)) != 0 }

// findSeries sets ids, numSeries and sets. It reads the files instead of the index, because a block of late samples may
// have only a few of the head's series.
func (in *blockInput) findSeries(ctx context.Context) error {
	in.ids = map[uint64]uint64{}
	sets := map[*labelSet]struct{}{}
	for _, f := range in.files {
		for _, p := range f.pages {
			if err := ctx.Err(); err != nil {
				return err
			}
			data, ok := f.readPage(p)
			if !ok {
				return in.head.corruptPage(f, p)
			}
			for id, list := range data.all {
				if in.has(id) {
					continue
				}
				for c := range list.all {
					if !f.offers(c, in.times) {
						continue
					}
					in.ids[id/64] |= 1 << (id % 64)
					in.numSeries++
					// The series exists: f.offers accepts only chunks that have not been cut, and removeEmptySeries keeps
					// the series that have any.
					sets[in.head.index.series.get(id).set] = struct{}{}
					break
				}
			}
		}
	}
	// Sets lie in memory by ID, so starting from that order saves most of the cache misses of comparing their labels.
	in.sets = slices.SortedFunc(maps.Keys(sets), func(a, b *labelSet) int { return cmp.Compare(a.id, b.id) })
	slices.SortFunc(in.sets, func(a, b *labelSet) int { return a.Key().Compare(b.Key()) })
	return nil
}

// divide yields the series of each block. A block ends with the series that makes it reach maxBytes.
func (in *blockInput) divide(maxBytes int64) iter.Seq[*blockIndex] {
	return func(yield func(*blockIndex) bool) {
		var x *blockIndex
		var members []*Series
		remaining := in.numSeries
		for _, set := range in.sets {
			in.head.index.mu.RLock()
			members = append(members[:0], set.series...)
			in.head.index.mu.RUnlock()
			for _, s := range members {
				if !in.has(s.id) {
					continue
				}
				if x == nil {
					room := min(int64(remaining), maxBytes/blockSeriesBytes)
					x = &blockIndex{series: make([]blockSeries, 0, room), labels: map[labels.Label]*blockLabel{}}
				}
				x.add(s)
				remaining--
				if x.bytes < maxBytes && remaining > 0 {
					continue
				}
				if !yield(x) {
					return
				}
				x = nil
			}
		}
		if remaining > 0 { // The cut would go on to drop their chunks.
			panic("head: a series with chunks is missing from its label set")
		}
	}
}

// writeBlock writes and syncs a block with the series of x.
func (in *blockInput) writeBlock(ctx context.Context, dir string, id ulid.ULID, x *blockIndex) error {
	meta := tsdb.BlockMeta{
		Version:    1,
		ULID:       id,
		MinTime:    in.times.Min,
		MaxTime:    in.times.Max + 1, // Despite its name, it is exclusive.
		Compaction: tsdb.BlockMetaCompaction{Level: 1, Sources: []ulid.ULID{id}},
	}
	if err := os.Mkdir(dir, 0o777); err != nil {
		return err
	}
	var sorter chunkSorter
	defer sorter.close()
	x.sort()
	if err := in.mergeAll(ctx, x, &sorter, dir); err != nil {
		return err
	}

	out, err := chunks.NewWriter(filepath.Join(dir, "chunks"), chunks.WithSegmentSize(in.head.opts.SegmentSize))
	if err != nil {
		return err
	}
	var metas []chunks.Meta
	err = x.write(ctx, filepath.Join(dir, bucket.IndexFile), func(rank int) ([]chunks.Meta, error) {
		list, err := sorter.get(rank)
		if err != nil {
			return nil, err
		}
		metas = metas[:0]
		in.merger.decoders.reset()
		for c := range list.all {
			metas = append(metas, chunks.Meta{Chunk: in.merger.decoders.get(c), MinTime: c.times.Min, MaxTime: c.times.Max})
		}
		countSeries(&meta.Stats, metas)
		return metas, out.WriteChunks(metas...) // It sets their references.
	})
	if err := errors.Join(err, out.Close()); err != nil {
		return err
	}

	if _, err := tombstones.WriteFile(in.head.opts.Logger, dir, tombstones.NewMemTombstones()); err != nil {
		return err
	}
	encoded, err := json.MarshalIndent(meta, "", "\t")
	if err != nil {
		return err
	}
	return disk.WriteFile(filepath.Join(dir, bucket.MetaFile), encoded) // It syncs dir too.
}

func countSeries(stats *tsdb.BlockStats, metas []chunks.Meta) {
	stats.NumSeries++
	for _, m := range metas {
		n := uint64(m.Chunk.NumSamples())
		stats.NumChunks++
		stats.NumSamples += n
		if m.Chunk.Encoding() == chunkenc.EncXOR2 {
			stats.NumFloatSamples += n
		} else {
			stats.NumHistogramSamples += n
		}
	}
}

// mergeAll passes the merged chunks of all series to sorter, which it opens. It reads the chunk files in order.
func (in *blockInput) mergeAll(ctx context.Context, x *blockIndex, sorter *chunkSorter, dir string) error {
	if err := sorter.open(dir, len(x.series)); err != nil {
		return err
	}
	cursors := make([]fileCursor, len(in.files))
	for key, rank := range x.inFileOrder {
		in.merger.stored = in.merger.stored[:0]
		for i, f := range in.files {
			list, err := cursors[i].seek(in.head, f, key)
			if err != nil {
				return err
			}
			for c := range list.all {
				if f.offers(c, in.times) {
					in.merger.stored = append(in.merger.stored, c)
				}
			}
		}
		if err := cmp.Or(in.merger.merge(), ctx.Err()); err != nil {
			return err
		}
		if err := sorter.add(rank, in.merger.output); err != nil {
			return err
		}
	}
	return nil
}

// fileCursor reads series of a chunk file in their order.
type fileCursor struct {
	next int // The first page that has not been reached.
	// The series in the page before it.
	ids   []uint64
	lists []chunkList
}

// seek is like Head.readChunks for a series that follows that of the last call. It verifies and parses each page once,
// and not once for each of the page's series.
func (c *fileCursor) seek(h *Head, f *chunkFile, key seriesKey) (chunkList, error) {
	from := c.next
	for c.next < len(f.pages) && !key.isBefore(f.pages[c.next]) {
		c.next++
	}
	if c.next > from {
		data, ok := f.readPage(f.pages[c.next-1])
		if !ok {
			return nil, h.corruptPage(f, f.pages[c.next-1])
		}
		c.ids, c.lists = c.ids[:0], c.lists[:0]
		for id, list := range data.all {
			c.ids, c.lists = append(c.ids, id), append(c.lists, list)
		}
	}
	if i := slices.Index(c.ids, key.series); i >= 0 {
		return c.lists[i], nil
	}
	return nil, nil
}
