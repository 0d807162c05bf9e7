package head

import (
	"cmp"
	"context"
	"fmt"
	"iter"
	"math"
	"slices"

	"github.com/varvedb/varve/pkg/disk"
)

// CutOptions describes a cut. Times are in Unix ms.
type CutOptions struct {
	// Before is the time before which samples are cut: a multiple of Options.ChunkRange, or math.MaxInt64.
	Before int64
	// BlockWidth returns the width of the aligned range whose samples share a block with a sample at the given time.
	BlockWidth func(t int64) int64
	// KeepSince decides which series stay in the head even though all of their samples have been cut: those that have had
	// a sample since that time, and are not stale.
	KeepSince int64
	// MaxBlockBytes bounds the memory that writing or uploading one block takes, apart from buffers of a fixed size. The
	// series of a range that needs more are divided among several blocks. It is at most maxBlockBytes, the default.
	MaxBlockBytes int64
}

// maxBlockBytes keeps the symbols of a block, and its table of postings, below TSDB's limit of 4 GiB.
const maxBlockBytes = 2 << 30

// keepChunksOpen is the closeBefore of a checkpoint that closes no open chunk.
const keepChunksOpen = math.MinInt64

// Cut moves all samples that were committed before the call and are older than opts.Before into TSDB blocks. It then
// removes the series that have no samples left. It reads only immutable files, so appends, reads and checkpoints
// continue meanwhile. If it fails, nothing is lost, and it can be repeated. A crash may leave samples both in a block
// and in the head, so that they end up in two blocks.
func (h *Head) Cut(ctx context.Context, opts CutOptions) error {
	if err := h.cutMu.Acquire(ctx, 1); err != nil {
		return err
	}
	defer h.cutMu.Release(1)
	if err := h.LoadBlocks(); err != nil { // Write no more blocks if the last block cannot be opened.
		return err
	}
	if err := h.verify(ctx); err != nil { // The cut may delete a file whose damage nobody has met.
		return err
	}
	files, err := h.prepareCut(ctx, opts.Before)
	if err != nil {
		return err
	}
	defer func() {
		for _, f := range files {
			f.refs.release()
		}
	}()

	maxBytes := min(cmp.Or(opts.MaxBlockBytes, maxBlockBytes), maxBlockBytes)
	for _, times := range planBlocks(files, opts) {
		if err := disk.ReadMapped(func() error { return h.writeBlocks(ctx, files, times, maxBytes) }); err != nil {
			return fmt.Errorf("write block from %d to %d: %w", times.Min, times.Max, err)
		}
		if err := h.LoadBlocks(); err != nil {
			return err
		}
		// Record the progress after each block, so that a cut which fails later does not write this block again.
		h.checkpointMu.Lock()
		// Blocks are written in time order, so times.Max covers the earlier blocks too.
		h.covered = &coverage{lastFile: files[len(files)-1].number, maxTime: times.Max}
		h.checkpointMu.Unlock()
	}

	h.checkpointMu.Lock()
	defer h.checkpointMu.Unlock()
	// This checkpoint drops the covered chunks. Until then, their series do not look empty.
	if h.covered != nil {
		if err := h.checkpoint(ctx, keepChunksOpen); err != nil {
			return err
		}
	}
	removed, err := h.removeEmptySeries(h.AllSeries(), opts.KeepSince)
	if err != nil || !removed {
		return err
	}
	// Removals are not in the WAL, so checkpoint again. A restart would otherwise load the removed series along with
	// those created since, which may not fit in memory together.
	return h.checkpoint(ctx, keepChunksOpen)
}

// prepareCut moves all samples before the given time to chunk files. It returns all files, each with a reference.
func (h *Head) prepareCut(ctx context.Context, before int64) ([]*chunkFile, error) {
	h.checkpointMu.Lock()
	defer h.checkpointMu.Unlock()
	if err := h.repairIfSuspect(ctx); err != nil {
		return nil, err
	}
	if err := h.checkpoint(ctx, before); err != nil {
		return nil, err
	}
	for _, f := range h.files {
		f.refs.retain()
	}
	return h.files, nil
}

// planBlocks returns the time ranges of the blocks to write, in order. A span is the time range of a file's chunks
// within one Options.ChunkRange. Each block consists of whole spans, so no chunk is split. Ranges without samples are
// skipped, because one sample from a wrong clock can leave thousands of empty ranges.
//
// With a block width of 120, the spans [0, 29], [10, 20], [90, 119] and [600, 610] give the blocks [0, 119] and
// [600, 610].
func planBlocks(files []*chunkFile, opts CutOptions) (blocks []Range) {
	var spans []Range
	for _, f := range files {
		spans = append(spans, f.spans...)
	}
	slices.SortFunc(spans, func(a, b Range) int { return cmp.Compare(a.Min, b.Min) })

	var width int64 // The width of the aligned range of the last block.
	for _, span := range spans {
		last := len(blocks) - 1
		// Overlapping spans lie in the same aligned range, unless the widths have been reconfigured.
		overlapsLast := last >= 0 && span.Overlaps(blocks[last])
		if span.Min >= opts.Before && !overlapsLast {
			break
		}
		inRangeOfLast := last >= 0 && AlignDown(span.Min, width) <= blocks[last].Min
		if overlapsLast || inRangeOfLast {
			blocks[last] = blocks[last].union(span)
			continue
		}
		width = opts.BlockWidth(span.Min)
		blocks = append(blocks, span)
	}
	return blocks
}

// coverage says which chunks are in blocks too, so that the next checkpoint can drop them: those up to maxTime in the
// chunk files up to lastFile. Later files may have samples of the same age, which arrived during the cut.
type coverage struct {
	lastFile uint32
	maxTime  int64
}

// apply returns copies of the files without their covered spans, and the files that have no span left. c may be nil.
func (c *coverage) apply(files []*chunkFile) (kept, dropped []*chunkFile) {
	if c == nil {
		return slices.Clone(files), nil
	}
	for _, f := range files {
		rest := *f
		for f.number <= c.lastFile && len(rest.spans) > 0 && rest.spans[0].Max <= c.maxTime {
			rest.spans = rest.spans[1:]
		}
		if len(rest.spans) == 0 {
			dropped = append(dropped, f)
		} else {
			kept = append(kept, &rest)
		}
	}
	return kept, dropped
}

// removalBatchSize is the number of series that are removed while appends wait.
const removalBatchSize = 10_000

// removeEmptySeries removes the candidates that have no samples in the head; see CutOptions.KeepSince. The caller must
// hold checkpointMu, so samples that arrive meanwhile stay in memory.
func (h *Head) removeEmptySeries(candidates iter.Seq[*Series], keepSince int64) (found bool, _ error) {
	var empty []*Series
	for s := range candidates {
		hasSamples, err := h.reviewAfterCut(s)
		if err != nil {
			return false, err
		}
		last, stale := s.Last()
		hasEnded := stale || last < keepSince
		if !hasSamples && hasEnded {
			empty = append(empty, s)
		}
	}
	if len(empty) == 0 {
		return false, nil
	}

	r := &removal{metrics: map[*metric]struct{}{}}
	for batch := range slices.Chunk(empty, removalBatchSize) {
		h.removeSeries(batch, r)
	}
	h.index.finishRemoval(r)

	h.mu.Lock()
	defer h.mu.Unlock()
	h.changed = true
	return true, nil
}

// removeSeries removes those of the given series that are still empty.
func (h *Head) removeSeries(empty []*Series, r *removal) {
	h.pauseAppends()
	// pauseAppends has locked the barrier.
	defer h.barrier.Unlock()
	bySet := map[*labelSet][]*Series{}
	for _, s := range empty {
		s.mu.Lock()
		if !s.inMemory() {
			s.removed = true
			h.setStale(s, false)
			bySet[s.set] = append(bySet[s.set], s)
		}
		s.mu.Unlock()
	}
	for set, members := range bySet {
		h.index.remove(set, members, r)
	}
}

// reviewAfterCut reports whether a series has samples in the head. If its newest sample has been cut but others have
// not, it lowers s.pace.Last, the time up to which a sample is late (out of order), to the newest timestamp that
// remains. After a sample from a clock that was a year ahead, all other samples would otherwise be late for a year. The
// caller must hold checkpointMu.
func (h *Head) reviewAfterCut(s *Series) (hasSamples bool, _ error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	newest, err := h.newestInHead(s)
	if err != nil || newest == math.MinInt64 {
		return false, err
	}
	if newest < s.pace.Last {
		s.pace.Restart(newest)
		s.forgetSums(newest)
		// A block now has samples after pace.Last, so appends must search for duplicates again.
		s.forgetFreeRanges()
		h.setStale(s, false)
	}
	return true, nil
}

// newestInHead returns the newest timestamp of a series in memory and the chunk files, or math.MinInt64. The caller
// must hold checkpointMu and s.mu.
func (h *Head) newestInHead(s *Series) (int64, error) {
	if s.hasOpen() {
		// An open chunk always has the sample at pace.Last, and nothing in the head is newer.
		return s.pace.Last, nil
	}
	newest := int64(math.MinInt64)
	if l := s.late(); l != nil {
		newest = l.newest()
	}
	for c := range s.buf.closed().all {
		newest = max(newest, c.times.Max)
	}
	for _, f := range slices.Backward(h.files) {
		newer := Range{newest + 1, s.pace.Last}
		if !f.overlaps(newer) {
			continue
		}
		list, err := h.readChunks(f, s)
		if err != nil {
			return 0, err
		}
		for c := range list.all {
			if f.offers(c, newer) {
				newest = max(newest, c.times.Max)
			}
		}
	}
	return newest, nil
}
