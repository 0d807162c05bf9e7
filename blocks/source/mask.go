package source

import (
	"slices"

	"github.com/prometheus/prometheus/tsdb/chunkenc"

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
	return &maskedIterator{m.all.Iterator(nil), m.deleted}
}

type maskedIterator struct {
	chunkenc.Iterator
	deleted []block.TimeRange
}

func (it *maskedIterator) Next() chunkenc.ValueType        { return it.skip(it.Iterator.Next()) }
func (it *maskedIterator) Seek(t int64) chunkenc.ValueType { return it.skip(it.Iterator.Seek(t)) }

func (it *maskedIterator) skip(kind chunkenc.ValueType) chunkenc.ValueType {
	hasCurrent := func(tr block.TimeRange) bool { return tr.From <= it.AtT() && it.AtT() < tr.To }
	for kind != chunkenc.ValNone && slices.ContainsFunc(it.deleted, hasCurrent) {
		kind = it.Iterator.Next()
	}
	return kind
}
