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
	if len(deleted) == 0 {
		return
	}
	for i := range chunks {
		chunks[i].Samples = &masked{all: chunks[i].Samples, deleted: deleted}
	}
}

// masked implements samples.Reader.
type masked struct {
	all     chunkenc.Iterable
	deleted []block.TimeRange
}

func (m *masked) HasHistograms() bool { return samples.HasHistograms(m.all) }

func (m *masked) AppendFloats(dst *samples.Floats, mint, maxt int64, limit int) error {
	if m.HasHistograms() { // The histograms may all be deleted, which only the iterator can tell.
		return samples.AppendByIterator(dst, m, mint, maxt, limit)
	}
	// Read everything, because deleted samples would count toward the limit. A Reader may append more than limit samples.
	from := dst.Len()
	if err := samples.Append(dst, m.all, mint, maxt, samples.All); err != nil {
		return err
	}
	for _, tr := range m.deleted {
		dst.Delete(dst.Between(from, dst.Len(), tr.From, tr.MaxTime()))
	}
	return nil
}

func (m *masked) Iterator(chunkenc.Iterator) chunkenc.Iterator {
	it := &tsdb.DeletedIterator{Iter: m.all.Iterator(nil)}
	for _, tr := range m.deleted {
		it.Intervals = it.Intervals.Add(tombstones.Interval{Mint: tr.From, Maxt: tr.MaxTime()})
	}
	return it
}
