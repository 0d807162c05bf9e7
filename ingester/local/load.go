package local

import (
	"fmt"
	"iter"
	"math"
	"slices"

	"github.com/varvedb/varve/blocks/dedup"
	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/ingester/head"
)

// piecesOf yields the pieces of a series in the order of their blocks.
// A piece holds the chunks that one block has for the series. The pieces form a linked list that ends at index 0.
func (s *selection) piecesOf(ref source.Ref) iter.Seq[*piece] {
	return func(yield func(*piece) bool) {
		if s.chains == nil { // No block is open.
			return
		}
		for i := s.chains[ref.Row].first; i != 0; i = s.pieces[i].next {
			if !yield(&s.pieces[i]) {
				return
			}
		}
	}
}

// headSeriesOf returns nil if the series was not selected from the head.
// It relies on find, which gives the head's series the first rows.
func (s *selection) headSeriesOf(ref source.Ref) *headSeries {
	if int(ref.Row) >= len(s.inHead) {
		return nil
	}
	return &s.inHead[ref.Row]
}

// AppendChunks implements source.Loader.
func (s *selection) AppendChunks(
	dst []replicas.Chunk, ref source.Ref, mint, maxt int64,
) (_ []replicas.Chunk, err error) {
	mint, maxt = max(mint, s.req.Start), min(maxt, s.req.End)
	start := len(dst)
	for p := range s.piecesOf(ref) {
		metas := clip(p.series.chunks, mint, maxt)
		if dst, err = s.appendBlockChunks(dst, p.block, metas); err != nil {
			return nil, err
		}
	}
	if inHead := s.headSeriesOf(ref); inHead != nil {
		if dst, err = s.view.AppendChunks(dst, inHead.Series, mint, maxt); err != nil {
			return nil, err
		}
	}

	// If any chunks overlap or are out of order, replace all of them with one chunk that merges their samples.
	// Each chunk votes on its samples when replicas are merged, so overlapping chunks would give this ingester several
	// votes.
	for i := start + 1; i < len(dst); i++ {
		if dst[i].MinTime <= dst[i-1].MaxTime { // Late samples, or a block that is still in the head too.
			merged := replicas.Merge(slices.Clone(dst[start:]), s.req.Start, s.req.End)
			union := replicas.Chunk{Samples: merged, MinTime: s.req.Start, MaxTime: s.req.End, Weight: 1}
			return append(dst[:start], union), nil
		}
	}
	return dst, nil
}

// appendBlockChunks appends copies of chunks, because the caller decodes them outside disk.ReadMapped.
func (s *selection) appendBlockChunks(
	dst []replicas.Chunk, b *blockReader, metas []chunkMeta,
) ([]replicas.Chunk, error) {
	err := s.db.readBlock(b, func() error {
		for _, c := range metas {
			chunk, _, err := b.chunks.ChunkOrIterable(c.meta())
			if err != nil {
				return fmt.Errorf("chunk %d: %w", c.ref, err)
			}
			chunk.Reset(slices.Clone(chunk.Bytes()))
			dst = append(dst, replicas.Chunk{Samples: chunk, MinTime: c.mint, MaxTime: c.maxt, Weight: 1})
		}
		return nil
	})
	return dst, err
}

// Pace implements source.Pacer, which tells the deduplication of HA pairs how regularly the last samples of a series
// are spaced. The pace is unknown if the time range exceeds the request, or is spread over several blocks, or over a
// block and the head.
func (s *selection) Pace(ref source.Ref, mint, maxt int64) (_ dedup.Tail, known bool) {
	if mint < s.req.Start || maxt > s.req.End {
		return dedup.Tail{}, false
	}
	var inBlock *piece
	for p := range s.piecesOf(ref) {
		if len(clip(p.series.chunks, mint, maxt)) == 0 {
			continue
		}
		if inBlock != nil {
			return dedup.Tail{}, false
		}
		inBlock = p
	}
	inHead := s.headSeriesOf(ref)
	// The head's oldest sample and the series' newest sample bound the series' samples in the head. A pace may extend
	// beyond [mint, maxt]: dedup.Pacer only requires that it is measured on samples that include the samples in the range.
	headOverlaps := inHead != nil && s.view.Times().Min <= maxt && inHead.pace.Last >= mint
	switch {
	case headOverlaps:
		return inHead.pace, inBlock == nil
	case inBlock != nil:
		return s.blockPace(inBlock)
	default:
		return dedup.Tail{Pace: dedup.EmptyPace()}, true
	}
}

// Checksum implements source.Checksummer. Only the head keeps checksums.
func (s *selection) Checksum(ref source.Ref) (checksum uint64, known bool) {
	if isInBlock := s.chains != nil && s.chains[ref.Row].first != 0; isInBlock {
		return 0, false
	}
	return s.headSeriesOf(ref).Checksum(head.Range{Min: s.req.Start, Max: s.req.End})
}

// blockPace reads the chunks of a piece, unless an earlier query has measured them. AppendChunks reports any error.
func (s *selection) blockPace(p *piece) (_ dedup.Tail, known bool) {
	if pace := p.series.pace.Load(); pace != nil {
		return *pace, true
	}
	chunks, err := s.appendBlockChunks(nil, p.block, p.series.chunks)
	if err != nil {
		return dedup.Tail{}, false
	}
	pace, err := dedup.MeasurePace(replicas.Merge(chunks, math.MinInt64, math.MaxInt64))
	if err != nil {
		return dedup.Tail{}, false
	}
	p.series.pace.Store(&pace)
	return pace, true
}
