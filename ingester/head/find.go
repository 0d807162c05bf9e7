package head

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"

	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/series"
)

// finding says what a series has at a timestamp.
type finding struct {
	stored   *Sample // Nil if there is no sample.
	inMemory bool    // The sample is neither in a chunk file nor in a block yet.
	// freeUntil is a later time before which there is no sample either. It is valid only if stored is nil.
	freeUntil int64
}

// finder searches for the sample of a series at a timestamp. The zero value is ready to use.
type finder struct {
	t       int64 // The timestamp of the current search.
	finding       // Its result so far.

	// Buffers.
	it      chunkenc.Iterator
	symbols *labels.SymbolTable // For labels from blocks, whose own tables would retain them. Nil until needed.
	builder labels.ScratchBuilder
	encoded []byte
	metas   []chunks.Meta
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
		if err := f.searchMemory(s); err != nil {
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
		if err := f.searchBlock(b, s.Name()); err != nil {
			h.opts.OnBlockError(b.Meta().ULID, err)
			return finding{}, fmt.Errorf("read block %s: %w", b, err)
		}
	}
	return f.finding, nil
}

// consider reports whether the sample may be in a chunk, file or block with the given times. One that starts later
// lowers freeUntil as if it started with a sample of the series, which saves reading it.
func (f *finder) consider(times Range) bool {
	if times.Min > f.t {
		f.freeUntil = min(f.freeUntil, times.Min)
	}
	return f.stored == nil && times.contains(f.t)
}

func (f *finder) searchMemory(s *Series) error {
	if later := s.late.within(Range{f.t, math.MaxInt64}); len(later) > 0 {
		if next := &later[0]; f.consider(Range{next.T, next.T}) {
			f.stored = new(*next)
		}
	}
	for c := range s.chunksInMemory {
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
		list, err := h.readChunks(file, s)
		if err != nil {
			return err
		}
		for c := range list.all {
			if !f.consider(c.times) { // This also skips the chunks that have been cut.
				continue
			}
			if err := f.searchChunk(c.decoder()); err != nil || f.stored != nil {
				return err
			}
		}
	}
	return nil
}

// searchBlock finds the series by binary search. Selecting it by its labels would verify the checksum of each label's
// postings, which takes milliseconds in a large block.
func (f *finder) searchBlock(b *localBlock, name source.Name) error {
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
	f.encoded = name.AppendLabelBytes(f.encoded[:0])
	f.builder.SetSymbolTable(f.symbols)
	want := series.LabelBytes(f.encoded).Labels(&f.builder)
	i, found := slices.BinarySearchFunc(refs, want, func(ref storage.SeriesRef, want labels.Labels) int {
		// ix.Series switches the builder to the block's symbol table, so it has to be switched back.
		err = errors.Join(err, ix.Series(ref, &f.builder, nil))
		f.builder.SetSymbolTable(f.symbols)
		return labels.Compare(f.builder.Labels(), want)
	})
	if err != nil || !found {
		return err
	}

	if err := ix.Series(refs[i], &f.builder, &f.metas); err != nil {
		return err
	}
	reader, err := b.Chunks()
	if err != nil {
		return err
	}
	defer reader.Close()
	for _, m := range f.metas {
		if !f.consider(Range{m.MinTime, m.MaxTime}) {
			continue
		}
		c, _, err := reader.ChunkOrIterable(m)
		if err != nil {
			return err
		}
		if err := f.searchChunk(c); err != nil {
			return err
		}
	}
	return nil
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
