package local

import (
	"cmp"
	"fmt"
	"math"
	"slices"

	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/blocks/dedup"
	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/samples"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/ingester/head"
)

// parts holds the parts of a series.
type parts struct {
	inHead   *head.Series  // May be nil.
	pace     *dedup.Tail   // Of inHead.
	inBlocks []source.Part // In the order of the blocks.
}

func (s *selection) partsOf(ref source.Ref) parts {
	all := s.Parts[ref.First:][:ref.N]
	// The head has a series only once, and its runs come first.
	first := all[0]
	home := &s.homes[first.Run]
	if home.block != nil {
		return parts{inBlocks: all}
	}
	return parts{inHead: s.lists[first.Run].inHead[s.indexOf(first)], pace: &home.paces[first.At], inBlocks: all[1:]}
}

func (s *selection) indexOf(p source.Part) uint32 {
	run := &s.runs[p.Run]
	return run.Order.IndexAt(run.Selected[p.At])
}

func (s *selection) inBlock(p source.Part) (*blockReader, *cachedSeries) {
	return s.homes[p.Run].block, s.lists[p.Run].inBlock[s.indexOf(p)]
}

// AppendChunks implements source.Loader.
func (s *selection) AppendChunks(
	dst []replicas.Chunk, ref source.Ref, mint, maxt int64,
) (_ []replicas.Chunk, err error) {
	mint, maxt = max(mint, s.req.Start), min(maxt, s.req.End)
	start := len(dst)
	parts := s.partsOf(ref)
	for _, p := range parts.inBlocks {
		b, series := s.inBlock(p)
		if dst, err = s.appendBlockChunks(dst, b, clip(series.chunks, mint, maxt)); err != nil {
			return nil, err
		}
	}
	if parts.inHead != nil {
		if dst, err = s.view.AppendChunks(dst, parts.inHead, mint, maxt); err != nil {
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

// Extent implements source.Decoder.
func (s *selection) Extent(ref source.Ref) (mint, maxt int64) {
	mint, maxt = math.MaxInt64, math.MinInt64
	parts := s.partsOf(ref)
	if parts.inHead != nil {
		mint, maxt = s.view.Times().Min, parts.pace.Last
	}
	for _, p := range parts.inBlocks {
		times := s.homes[p.Run].block.times
		mint, maxt = min(mint, times.Min), max(maxt, times.Max)
	}
	return mint, maxt
}

// Decode implements source.Decoder.
func (s *selection) Decode(dst *samples.Floats, ref source.Ref, mint, maxt int64, limit int) error {
	_, last := s.Extent(ref) // It spares searching later files for a series that has ended.
	mint, maxt = max(mint, s.req.Start), min(maxt, s.req.End, last)
	q := samples.NewSequence(dst, mint, maxt, limit)
	parts := s.partsOf(ref)
	for _, p := range parts.inBlocks {
		if times := s.homes[p.Run].block.times; q.Wants(times.Min, times.Max) {
			b, series := s.inBlock(p)
			if err := s.decodeBlockChunks(&q, b, series.chunks); err != nil {
				return err
			}
		}
	}
	if parts.inHead == nil || !q.Wants(s.view.Times().Min, parts.pace.Last) {
		return nil
	}
	return s.view.Decode(&q, parts.inHead, mint, maxt)
}

// decodeBlockChunks passes q the chunks that it wants.
func (s *selection) decodeBlockChunks(q *samples.Sequence, b *blockReader, metas []chunkMeta) error {
	var decodeErr error // It says nothing about the block, whose checksums have matched.
	err := s.db.readBlock(b, func() error {
		for i := 0; i < len(metas) && decodeErr == nil; i++ {
			c := metas[i]
			if !q.Wants(c.mint, c.maxt) {
				continue
			}
			chunk, _, err := b.chunks.ChunkOrIterable(c.meta())
			if err != nil {
				return fmt.Errorf("chunk %d: %w", c.ref, err)
			}
			decodeErr = samples.ErrIrregular
			if chunk.Encoding() == chunkenc.EncXOR2 {
				decodeErr = q.AddXOR2(chunk.Bytes(), c.mint, c.maxt)
			}
			_ = head.ChunkPool.Put(chunk) // It fails only for an encoding that it did not hand out.
		}
		return nil
	})
	return cmp.Or(err, decodeErr)
}

// Pace implements source.Decoder. It describes the first part of a series that does not end before mint, and holds
// until the next part may begin.
func (s *selection) Pace(ref source.Ref, mint int64) (_ *dedup.Tail, maxt int64) {
	parts := s.partsOf(ref)
	maxt = s.req.End
	var first *source.Part
	for i, p := range parts.inBlocks {
		switch times := s.homes[p.Run].block.times; {
		case times.Max < mint:
		case first == nil:
			first = &parts.inBlocks[i]
		default:
			maxt = min(maxt, times.Min-1)
		}
	}
	// The head's oldest sample and the series' newest sample bound the series' samples in the head.
	isInHead := parts.inHead != nil && parts.pace.Last >= mint
	if isInHead && first != nil {
		maxt = min(maxt, s.view.Times().Min-1)
	}
	switch {
	case mint < s.req.Start || mint > maxt:
		return nil, 0
	case first != nil:
		return s.blockPace(s.inBlock(*first)), maxt
	case isInHead:
		return parts.pace, maxt
	default:
		return dedup.NoSamples, maxt
	}
}

// Checksum implements source.Checksummer. Only the head keeps checksums.
func (s *selection) Checksum(ref source.Ref) (checksum uint64, known bool) {
	parts := s.partsOf(ref)
	if len(parts.inBlocks) > 0 {
		return 0, false
	}
	return parts.inHead.Checksum(head.Range{Min: s.req.Start, Max: s.req.End})
}

// blockPace reads the chunks that a block has of a series, unless an earlier query has measured them. It returns nil
// after an error, and leaves that to the reading of the samples.
func (s *selection) blockPace(b *blockReader, series *cachedSeries) *dedup.Tail {
	if series.paceState.Load() == paceKnown {
		return &series.pace
	}
	chunks, err := s.appendBlockChunks(nil, b, series.chunks)
	if err != nil {
		return nil
	}
	pace, err := dedup.MeasurePace(replicas.Merge(chunks, math.MinInt64, math.MaxInt64))
	if err != nil {
		return nil
	}
	if !series.paceState.CompareAndSwap(paceUnknown, paceClaimed) { // Another query has measured it too.
		return new(pace)
	}
	series.pace = pace
	series.paceState.Store(paceKnown)
	return &series.pace
}
