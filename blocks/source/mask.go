package source

import (
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/tombstones"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/samples"
)

// Mask makes chunks omit their samples in the deleted time ranges.
func Mask(chunks []replicas.Chunk, deleted []block.TimeRange) {
	for i := 0; i < len(chunks) && len(deleted) > 0; i++ {
		chunks[i].Samples = &masked{chunks[i].Samples, deleted}
	}
}

// masked implements samples.Reader.
type masked struct {
	all     chunkenc.Iterable
	deleted []block.TimeRange
}

func (m *masked) HasHistograms() bool { return samples.HasHistograms(m.all) }

func (m *masked) AppendFloats(dst *samples.Floats, mint, maxt int64, limit int) error {
	if m.HasHistograms() { // They may all be deleted.
		return samples.AppendByIterator(dst, m, mint, maxt, limit)
	}
	from := dst.Len()
	if err := samples.Append(dst, m.all, mint, maxt, samples.All); err != nil {
		return err
	}
	for _, tr := range m.deleted {
		dst.Delete(dst.Between(from, dst.Len(), tr.From, tr.To-1))
	}
	return nil
}

func (m *masked) Iterator(chunkenc.Iterator) chunkenc.Iterator {
	it := &tsdb.DeletedIterator{Iter: m.all.Iterator(nil)}
	for _, tr := range m.deleted {
		it.Intervals = it.Intervals.Add(tombstones.Interval{Mint: tr.From, Maxt: tr.To - 1})
	}
	return it
}
