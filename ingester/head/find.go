package head

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"sort"
	"unsafe"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"

	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/series"
)

// finding says what a series has at a timestamp.
type finding struct {
	stored   *Sample // Nil if there is no sample.
	inMemory bool    // The sample is neither in a chunk file nor in a block yet.
	// freeUntil is a later time before which there is no sample either, except in lateSamples.scattered. It is valid only
	// if stored is nil.
	freeUntil int64
}

// finder searches for the sample of a series at a timestamp. The zero value is ready to use.
type finder struct {
	t       int64 // The timestamp of the current search.
	finding       // Its result so far.

	steps int // The calls to consider, by which tests measure the work.

	// Buffers.
	it      chunkenc.Iterator
	symbols *labels.SymbolTable // For labels from blocks, whose own tables would retain them. Nil until needed.
	builder labels.ScratchBuilder
	encoded []byte
	steady  [maxSteadyBytes]byte
	metas   []chunks.Meta
}

// compare is like find for the timestamp of a sample, but returns a *ConflictError if the stored value differs.
func (f *finder) compare(ctx context.Context, h *Head, s *Series, sample *Sample) (finding, error) {
	found, err := f.find(ctx, h, s, sample.T)
	if err != nil {
		return finding{}, err
	}
	if found.stored != nil && !found.stored.sameValue(sample) {
		return finding{}, &ConflictError{Stored: *found.stored}
	}
	return found, nil
}

// find searches memory, the chunk files and the blocks. The caller must hold the barrier and s.mu.
// Head.barrier keeps h.files and h.blocks from changing, so they are read without h.mu.
func (f *finder) find(ctx context.Context, h *Head, s *Series, t int64) (finding, error) {
	if ctx.Err() != nil { // A request can have millions of samples that each need a search.
		return finding{}, series.Errorf(series.Unavailable, "search for duplicates: %w", context.Cause(ctx))
	}
	f.t = t
	f.finding = finding{freeUntil: math.MaxInt64}
	// pace.Last is the series' newest timestamp in the head.
	if t <= s.pace.Last { // Only blocks can have a later sample.
		if err := f.searchMemory(h, s); err != nil {
			return finding{}, err
		}
		f.inMemory = f.stored != nil
		if err := f.searchFiles(h, s); err != nil {
			return finding{}, err
		}
	}
	for _, b := range h.blocks {
		if !f.consider(b.times()) {
			continue
		}
		if err := disk.ReadMapped(func() error { return f.searchBlock(h, b, s.Name()) }); err != nil {
			h.opts.OnBlockError(b.Meta().ULID, err)
			return finding{}, fmt.Errorf("read block %s: %w", b, err)
		}
	}
	return f.finding, nil
}

// consider reports whether the sample may be in a chunk, file or block with the given times. If the chunk, file or
// block starts after the sample, consider lowers freeUntil as if the series had a sample at that start, which saves a
// read.
func (f *finder) consider(times Range) bool {
	f.steps++
	if times.Min > f.t {
		f.freeUntil = min(f.freeUntil, times.Min)
	}
	return f.stored == nil && times.contains(f.t)
}

func (f *finder) searchMemory(h *Head, s *Series) error {
	if l := s.late(); l != nil {
		f.searchLate(l)
	}
	if s.hasOpen() && f.consider(s.openTimes()) {
		if err := f.searchChunk(s.openChunk(&f.steady).decoder()); err != nil {
			return err
		}
	}
	closed := s.buf.closed()
	if len(closed) < minIndexedBytes {
		return f.searchList(closed)
	}

	key := closedKey{series: s, filed: s.filed}
	index, found := h.searchCache.get(key).(*chunkIndex)
	if !found {
		index = new(chunkIndex)
		h.searchCache.put(key, index, indexBytes(closed))
	}
	index.extend(closed)
	for seg := range index.around(f.t) {
		if err := f.searchList(index.list[seg.from:seg.to]); err != nil {
			return err
		}
	}
	return nil
}

// searchLate does not lower freeUntil to the next of the scattered samples, because it could find that sample only by a
// scan.
func (f *finder) searchLate(l *lateSamples) {
	if sample, found := l.scattered[f.t]; found {
		f.stored = new(sample)
		return
	}
	if i := l.search(f.t); i < len(l.sorted) {
		if next := &l.sorted[i]; f.consider(Range{next.T, next.T}) {
			f.stored = new(*next)
		}
	}
}

func (f *finder) searchList(list chunkList) error {
	for c := range list.all {
		if !f.consider(c.times) {
			continue
		}
		if err := f.searchChunk(c.decoder()); err != nil || f.stored != nil {
			return err
		}
	}
	return nil
}

// searchFiles needs no chunkFile.offers: chunks that have been cut end before the file's times, so they cannot contain
// a timestamp for which the file is searched.
func (f *finder) searchFiles(h *Head, s *Series) error {
	for _, file := range h.files {
		if !f.consider(file.times()) {
			continue
		}
		if i, ok := file.pageFor(s); ok {
			if err := disk.ReadMapped(func() error { return f.searchPage(h, file, file.pages[i], s) }); err != nil {
				return err
			}
		}
	}
	return nil
}

func (f *finder) searchPage(h *Head, file *chunkFile, p page, s *Series) error {
	key := pageKey{file: file, offset: p.offset}
	index, found := h.searchCache.get(key).(*chunkIndex)
	if !found {
		data, ok := file.readPage(p)
		if !ok {
			return h.corruptPage(file, p)
		}
		if len(data) < minIndexedBytes {
			return f.searchList(data.chunksOf(s.id))
		}
		index = new(chunkIndex)
		index.extend(data.chunksOf(p.series))
		h.searchCache.put(key, index, indexBytes(index.list))
	}
	if p.series != s.id { // The page has only its first series.
		return nil
	}

	for seg := range index.around(f.t) {
		if !index.intact(seg) {
			return h.corruptPage(file, p)
		}
		if err := f.searchList(index.list[seg.from:seg.to]); err != nil {
			return err
		}
	}
	return nil
}

// minCachedChunks is the number of chunks in a block from which a series' list of chunks is worth caching. An ordinary
// series has about 100 in a day.
const minCachedChunks = 512

func (f *finder) searchBlock(h *Head, b *localBlock, name source.Name) error {
	f.encoded = name.AppendLabelBytes(f.encoded[:0])
	key := blockKey{block: b, labels: string(f.encoded)}
	metas, found := h.searchCache.get(key).([]chunks.Meta)
	if !found {
		if err := f.readMetas(b); err != nil {
			return err
		}
		metas = f.metas
		if len(metas) >= minCachedChunks {
			h.searchCache.put(key, slices.Clone(metas), len(key.labels)+len(metas)*int(unsafe.Sizeof(metas[0])))
		}
	}

	// In a block, the chunks of a series are sorted and do not overlap.
	i := sort.Search(len(metas), func(i int) bool { return metas[i].MaxTime >= f.t })
	if i == len(metas) || !f.consider(Range{metas[i].MinTime, metas[i].MaxTime}) {
		return nil
	}
	reader, err := b.Chunks()
	if err != nil {
		return err
	}
	defer reader.Close()
	c, _, err := reader.ChunkOrIterable(metas[i])
	if err != nil {
		return err
	}
	return f.searchChunk(c)
}

// readMetas sets f.metas to the chunks that a block has of the series f.encoded. It finds the series by binary search.
// Selecting the series by its labels would verify the checksum of each label's postings, which takes milliseconds in a
// large block.
func (f *finder) readMetas(b *localBlock) error {
	f.metas = f.metas[:0]
	ix, err := b.Index()
	if err != nil {
		return err
	}
	defer ix.Close()
	refs, err := b.sortedSeries(ix)
	if err != nil {
		return err
	}

	if f.symbols == nil {
		f.symbols = labels.NewSymbolTable()
	}
	f.builder.SetSymbolTable(f.symbols)
	want := series.LabelBytes(f.encoded).Labels(&f.builder)
	i, found := slices.BinarySearchFunc(refs, want, func(ref storage.SeriesRef, want labels.Labels) int {
		// ix.Series switches the builder to the block's symbol table, so the builder has to be switched back.
		err = errors.Join(err, ix.Series(ref, &f.builder, nil))
		f.builder.SetSymbolTable(f.symbols)
		return labels.Compare(f.builder.Labels(), want)
	})
	if err != nil || !found {
		return err
	}
	return ix.Series(refs[i], &f.builder, &f.metas)
}

// searchChunk sets stored if c has the sample, and otherwise lowers freeUntil to the chunk's next sample.
func (f *finder) searchChunk(c chunkenc.Chunk) error {
	f.it = c.Iterator(f.it)
	typ := f.it.Seek(f.t)
	switch {
	case typ == chunkenc.ValNone:
		return f.it.Err()
	case f.it.AtT() == f.t:
		f.stored = new(sampleAt(f.it, typ))
	default:
		f.freeUntil = min(f.freeUntil, f.it.AtT())
	}
	return nil
}
