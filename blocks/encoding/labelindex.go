package encoding

import (
	"encoding/binary"
	"fmt"
	"io"
	"iter"
	"math/bits"
	"slices"

	"github.com/klauspost/compress/zstd"

	"github.com/varvedb/varve/pkg/mapped"
)

// A series table stores each row's labels in a Parquet map column, which suits reading all labels of a few rows. For
// reading one label of all rows, the table's index holds a second, run-length encoded copy. As rows are sorted by node
// and GPU, most labels have few runs however many pods have come and gone.

// labelBlobs locates the index of a label. Its values are separate, because they alone often rule out a table.
type labelBlobs struct{ values, runs blob }

// labelIndexWriter builds the index of one label.
type labelIndexWriter struct {
	space *mapped.Space
	// Values are numbered in the order in which they first appear. Their text is not kept, but read again from that row.
	indexes   *mapped.Map[mapped.Text, uint32]
	firstRows []uint32
	runs      []byte
	current   string // The value of rows [from, to), which are not in runs yet.
	from, to  int
}

// add sets the value of a row. Rows that are skipped lack the label.
func (w *labelIndexWriter) add(row int, value string) {
	w.extend(row, "")
	w.extend(row+1, value)
}

// extend gives a value to the rows from w.to up to end.
func (w *labelIndexWriter) extend(end int, value string) {
	if end > w.to && value != w.current {
		w.endRun()
		w.current = value
	}
	w.to = end
}

// endRun encodes the pending rows as their count and their value's distance from the end of the known values. A
// distance of 0 introduces a new value. For example, the rows a, a, b, a become (2, 0), (1, 0), (1, 2).
func (w *labelIndexWriter) endRun() {
	if w.from == w.to {
		return
	}
	known := uint32(w.indexes.Len())
	key := mapped.TextKey(w.current)
	index, ok := w.indexes.Get(key)
	if !ok {
		index = known
		w.indexes.Set(key, index)
		w.firstRows = mapped.Append(w.space, w.firstRows, uint32(w.from))
	}
	var buf [2 * binary.MaxVarintLen32]byte
	run := appendUvarints(buf[:0], int64(w.to-w.from), int64(known-index)) // Values tend to recur soon or never.
	w.runs = mapped.Append(w.space, w.runs, run...)
	w.from = w.to
}

// LabelValues holds the distinct values of a label in no particular order, including "" if a row lacks the label.
type LabelValues []string

// MemorySize estimates the memory held by v, in bytes.
func (v LabelValues) MemorySize() int64 { return stringsSize(v) }

// ReadValues reads the values of a label from r. The table must have the label.
func (t *SeriesTable) ReadValues(r io.ReaderAt, name string) (values LabelValues, err error) {
	// Corrupt data can make the decoding index out of range. The panic becomes an error.
	defer func() { err = wrapReadError("values of label "+name, recover(), err) }()
	b, err := t.index[name].values.read(r)
	if err != nil {
		return nil, err
	}
	all := string(b)
	for pos := 0; pos < len(b); {
		size, start := uvarint(b, pos)
		pos = start + int(size)
		values = append(values, all[start:pos])
	}
	return values, nil
}

// LabelColumn holds one label of all rows.
type LabelColumn struct {
	Values LabelValues

	rows       int
	indexes    []uint32 // Index into Values, by run.
	starts     []uint64 // A bitmap of the rows that start a run.
	runsBefore []uint32 // Number of bits set before each word of starts.
}

// ReadLabel reads one label of all rows from r. It returns nil if no series has the label.
func (t *SeriesTable) ReadLabel(r io.ReaderAt, name string) (c *LabelColumn, err error) {
	if !t.Has(name) {
		return nil, nil
	}
	values, err := t.ReadValues(r, name)
	if err != nil {
		return nil, err
	}
	if c, err = t.readRuns(r, name, len(values)); err != nil {
		return nil, err
	}
	c.Values = values
	return c, nil
}

// ValuesSize returns about the total length of the values of a label, which the table must have.
func (t *SeriesTable) ValuesSize(r io.ReaderAt, name string) (int64, error) {
	size, err := t.index[name].values.contentSize(r)
	return size, wrapReadError("values of label "+name, nil, err)
}

// StreamLabel is like ReadLabel for a label that the table has, but passes its Values to f instead of holding them.
func (t *SeriesTable) StreamLabel(r io.ReaderAt, name string, f func(value string)) (*LabelColumn, error) {
	decoder := newStreamDecoder()
	defer decoder.Close()
	return t.streamLabel(r, name, decoder, func(value []byte) { f(string(value)) })
}

func newStreamDecoder() *zstd.Decoder {
	decoder, _ := zstd.NewReader(nil, zstd.WithDecoderConcurrency(1)) // The option is valid.
	return decoder
}

func (t *SeriesTable) streamLabel(r io.ReaderAt, name string, d *zstd.Decoder, f func([]byte)) (*LabelColumn, error) {
	numValues, err := t.index[name].values.eachString(r, d, f)
	if err != nil {
		return nil, wrapReadError("values of label "+name, nil, err)
	}
	return t.readRuns(r, name, numValues)
}

// verifyLabels checks the index of each label, without holding its values in memory.
func (t *SeriesTable) verifyLabels(r io.ReaderAt) error {
	decoder := newStreamDecoder()
	defer decoder.Close()
	for _, name := range t.names {
		if _, err := t.streamLabel(r, name, decoder, func([]byte) {}); err != nil {
			return err
		}
	}
	return nil
}

// readRuns returns a label without its Values.
func (t *SeriesTable) readRuns(r io.ReaderAt, name string, numValues int) (c *LabelColumn, err error) {
	words := (t.Len() + 63) / 64
	c = &LabelColumn{starts: make([]uint64, words), runsBefore: make([]uint32, words+1)}
	defer func() { err = wrapReadError("label "+name, recover(), err) }()
	b, err := t.index[name].runs.read(r)
	if err != nil {
		return nil, err
	}

	c.indexes = slices.Grow(c.indexes, len(b)/2) // A run takes at least two bytes.
	var length, distance, known uint64           // See labelIndexWriter.endRun.
	for pos := 0; pos < len(b); c.rows += int(length) {
		length, pos = uvarint(b, pos)
		distance, pos = uvarint(b, pos)
		// A distance greater than known wraps around, so this rejects it too.
		if length == 0 || known-distance >= uint64(numValues) {
			return nil, fmt.Errorf("invalid run at row %d", c.rows)
		}
		c.starts[c.rows/64] |= 1 << (c.rows % 64)
		c.indexes = append(c.indexes, uint32(known-distance))
		if distance == 0 {
			known++
		}
	}
	if c.rows != t.Len() {
		return nil, fmt.Errorf("index covers %d of %d rows", c.rows, t.Len())
	}

	for i, word := range c.starts {
		c.runsBefore[i+1] = c.runsBefore[i] + uint32(bits.OnesCount64(word))
	}
	return c, nil
}

// MemorySize estimates the memory held by c, in bytes.
func (c *LabelColumn) MemorySize() int64 {
	// Each word of starts takes 8 bytes, and 4 more in runsBefore.
	return int64(4*cap(c.indexes)+12*len(c.starts)) + c.Values.MemorySize()
}

// Value returns the value of a row, which is empty if the row lacks the label.
func (c *LabelColumn) Value(row uint32) string { return c.Values[c.Index(row)] }

// Index returns the index in c.Values of a row's value.
func (c *LabelColumn) Index(row uint32) uint32 {
	// The row is in the last run that starts at or before it. The shift drops the bits of later rows.
	started := bits.OnesCount64(c.starts[row/64] << (63 - row%64))
	return c.indexes[int(c.runsBefore[row/64])+started-1]
}

// LabelRun says that rows [From, To) have the value with the given index in LabelColumn.Values.
type LabelRun struct{ From, To, Index int }

// Runs yields the runs in the order of the rows.
func (c *LabelColumn) Runs() iter.Seq[LabelRun] {
	return func(yield func(LabelRun) bool) {
		// Each set bit starts a run, and so ends the previous one. The last run ends at c.rows.
		from, run := 0, 0
		for i, word := range c.starts {
			for ; word != 0; word &= word - 1 {
				to := 64*i + bits.TrailingZeros64(word)
				if run > 0 && !yield(LabelRun{From: from, To: to, Index: int(c.indexes[run-1])}) {
					return
				}
				from = to
				run++
			}
		}
		if run > 0 {
			yield(LabelRun{From: from, To: c.rows, Index: int(c.indexes[run-1])})
		}
	}
}
