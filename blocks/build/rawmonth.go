package build

import (
	"context"
	"errors"

	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/encoding"
)

// ErrReplicaChanged means that raw days cannot share a block, because a series has different HA replica labels on
// different days. A series table has only one label set for it.
var ErrReplicaChanged = errors.New("the HA replica of a series changed during the month")

// WriteRawMonth combines raw daily blocks into a monthly block, whose days have exactly the same samples and metadata.
// It does not apply tombstones. The blocks must be sorted, lie in one month, share a Reader and need no deduplication.
func WriteRawMonth(ctx context.Context, out Output, blocks []Block) (*block.Manifest, error) {
	month := block.MonthRange(blocks[0].From)
	m := &block.Manifest{Version: block.Version, From: month.From, To: month.To}
	in := Input{From: m.From, To: m.To}
	var manifests []*block.Manifest
	for _, b := range blocks {
		m.Days = append(m.Days, &block.Manifest{
			From: b.From, To: b.To, Sources: b.Sources, ReplicaLabels: b.ReplicaLabels,
			Expired: b.Expired, PartiallyExpired: b.PartiallyExpired, Samples: b.Samples,
		})
		m.Revision, manifests = max(m.Revision, b.Revision+1), append(manifests, b.WithoutTombstones())
		in.KeepReplicaLabels = union(in.KeepReplicaLabels, b.SingleReplicaLabels)
	}
	for _, b := range block.JoinAll(manifests) {
		in.Blocks = append(in.Blocks, Block{b, blocks[0].Reader, blocks[0].Tenant})
	}
	probe := newWriter(out, m, in)
	err := probe.open(ctx)
	changed := false
	if err == nil {
		_, _, changed, err = probe.labelSets(ctx)
	}
	if err = errors.Join(err, probe.close()); err != nil {
		return nil, err
	}
	if changed {
		return nil, ErrReplicaChanged
	}
	return m, rewrite(ctx, out, m, in)
}

// copyChunks copies the raw native histograms of a series. They are not encoded again, so that no chunk spans two days.
func (w *rewriter) copyChunks(sections *sectionWriter, r inputRange) error {
	f, err := sections.file(encoding.Kind{Scale: encoding.ChunkScale}, r.ID)
	if err != nil {
		return err
	}
	end := w.in.Blocks[r.input].To - 1
	return r.cursor.EachChunk(*r.RowRange, func(from int64, c chunkenc.Chunk) error {
		w.manifest.Samples += int64(c.NumSamples())
		return f.encoder.WriteChunk(r.ID, w.tableRows[r.ID], from, end, append([]byte{byte(c.Encoding())}, c.Bytes()...))
	})
}
