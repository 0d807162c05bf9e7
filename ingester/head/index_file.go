package head

import (
	"encoding/binary"
	"hash/crc32"

	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/tsdb/encoding"
	"github.com/prometheus/prometheus/tsdb/index"
)

// indexFile writes the sections of an index, each of which ends with a checksum. It keeps the first error.
type indexFile struct {
	f   *index.FileWriter // It enforces the format's limit of 64 GiB.
	err error
	buf encoding.Encbuf // The part of the section that has yet to be written.
	crc uint32          // That of the part before buf.
}

func (w *indexFile) write(b []byte) {
	if w.err == nil {
		w.err = w.f.Write(b)
	}
}

// align pads the file to a multiple of size, and returns its length.
func (w *indexFile) align(size int) uint64 {
	if w.err == nil {
		w.err = w.f.AddPadding(size)
	}
	return w.f.Pos()
}

func (w *indexFile) flush() {
	w.crc = crc32.Update(w.crc, castagnoli, w.buf.Get())
	w.write(w.buf.Get())
	w.buf.Reset()
}

func (w *indexFile) endSection() {
	w.flush()
	w.write(binary.BigEndian.AppendUint32(w.buf.Get(), w.crc))
	w.crc = 0
}

// writeList writes a section of n entries, which put appends to w.buf. It never holds the whole section, so it encodes
// each entry twice: the section starts with its size, which maxBlockBytes keeps within 32 bits.
func (w *indexFile) writeList(n int, put func(i int)) {
	size := 4 // For n.
	for i := range n {
		put(i)
		size += w.buf.Len()
		w.buf.Reset()
	}
	w.write(binary.BigEndian.AppendUint32(w.buf.Get(), uint32(size)))
	w.buf.PutBE32int(n)
	for i := range n {
		put(i)
		if w.buf.Len() >= 64<<10 {
			w.flush()
		}
	}
	w.endSection()
}

// writeSeries returns the reference of the series.
func (w *indexFile) writeSeries(set *blockSet, metric *blockLabel, metas []chunks.Meta) uint32 {
	const alignment = 16 // A reference is the offset of its entry, divided by this.
	ref := uint32(w.align(alignment) / alignment)
	w.buf.PutUvarint32(set.numLabels + 1)
	w.buf.PutBytes(set.symbols[:set.nameAt])
	w.buf.PutUvarint32(metric.nameSymbol)
	w.buf.PutUvarint32(metric.valueSymbol)
	w.buf.PutBytes(set.symbols[set.nameAt:])

	w.buf.PutUvarint(len(metas))
	w.buf.PutVarint64(metas[0].MinTime)
	w.buf.PutUvarint64(uint64(metas[0].MaxTime - metas[0].MinTime))
	w.buf.PutUvarint64(uint64(metas[0].Ref))
	for i, m := range metas[1:] {
		previous := metas[i]
		w.buf.PutUvarint64(uint64(m.MinTime - previous.MaxTime))
		w.buf.PutUvarint64(uint64(m.MaxTime - m.MinTime))
		w.buf.PutVarint64(int64(m.Ref) - int64(previous.Ref))
	}
	w.write(binary.AppendUvarint(nil, uint64(w.buf.Len())))
	w.endSection()
	return ref
}

// writePostings returns the offset of the list.
func (w *indexFile) writePostings(refs []uint32) uint64 {
	offset := w.align(4)
	w.writeList(len(refs), func(i int) { w.buf.B = binary.BigEndian.AppendUint32(w.buf.B, refs[i]) })
	return offset
}

func (w *indexFile) writePostingsTable(sorted []*blockLabel) {
	w.writeList(len(sorted), func(i int) {
		w.buf.PutUvarint(2) // The number of strings.
		w.buf.PutUvarintStr(sorted[i].Name)
		w.buf.PutUvarintStr(sorted[i].Value)
		w.buf.PutUvarint64(sorted[i].postingsAt)
	})
}
