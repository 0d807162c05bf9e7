package encoding

import (
	"encoding/base64"
	"encoding/binary"
	"io"
	"math"

	"github.com/cespare/xxhash/v2"
	"github.com/parquet-go/parquet-go"
)

// Writer writes a data file of one Kind, one metric at a time.
type Writer struct {
	// MaxRowGroupRows limits a row group's size. Larger groups need more memory to write but fewer requests to read.
	MaxRowGroupRows int64

	kind          Kind
	compressIndex bool
	indexes       columnIndexes
	dst           countingWriter
	out           *parquet.GenericWriter[any]
	rows          int64 // Rows in the file.
	groupRows     int64 // Rows flushed to the current row group.
	sections      []Section
	values        [][]parquet.Value // Buffered rows, by column.
	// Backing storage for the metric name and IDs that buffered values reference.
	metric     []byte
	ids        []byte
	series     parquet.Value // ID of the series being written.
	chunkBytes int           // Total size of the buffered chunks.
}

// Section describes the contiguous rows of one metric in a file.
type Section struct {
	First    int64  // First row in the file.
	Series   []Run  // Sorted by ID.
	metric   string // Only set while writing.
	checksum checksum
}

func (sec *Section) numRows() (n int64) {
	for _, run := range sec.Series {
		n += int64(run.N)
	}
	return n
}

// checksum is an order-dependent hash of a section's rows.
type checksum uint64

func (c *checksum) add(times, values []int64) {
	sum := uint64(*c)
	for i, t := range times {
		sum = (sum^uint64(t))*0x9e3779b97f4a7c15 + uint64(values[i])
		sum ^= sum >> 32
	}
	*c = checksum(sum)
}

// addColumns hashes rows given in column-major order. There must be at least two columns.
func (c *checksum) addColumns(data [][]int64) {
	c.add(data[0], data[1])
	for _, column := range data[2:] {
		c.add(column, column)
	}
}

func (c *checksum) addChunk(chunk []byte) {
	c.add([]int64{int64(len(chunk))}, []int64{int64(xxhash.Sum64(chunk))})
}

// Run describes the consecutive, time-ordered rows of one series. Each run in a section starts where the last one ends.
type Run struct {
	Row uint32 // Row in the series table.
	N   uint32 // Number of rows.
	// From and To are inclusive bounds on the timestamps, in Unix milliseconds. Each is stored in one byte, so it is
	// rounded outward by up to 1/255 of the section's time range.
	From, To int64
}

type countingWriter struct {
	io.Writer
	n int64
}

func (c *countingWriter) Write(p []byte) (int, error) {
	n, err := c.Writer.Write(p)
	c.n += int64(n)
	return n, err
}

// pageBytes is the decoded size of a page, the least that must be read for one series. Halving it makes GPU utilization
// files 9% larger; doubling it makes them 6% smaller but at least doubles the time to read one series.
const pageBytes = 128 << 10

// sectionKeyPrefix, followed by a metric name, is the Parquet metadata key of the section index: the encoded Section.
const sectionKeyPrefix = "varve.section/"

// zstdPrefix marks a compressed section index.
const zstdPrefix = "zstd:"

// NewWriter returns a Writer for a file of a raw block.
func NewWriter(w io.Writer, kind Kind) *Writer {
	return newWriter(w, kind, kind.schema(&parquet.DeltaBinaryPacked))
}

// NewDownsampledWriter returns a Writer tuned for few rows per series. It byte-aligns deltas and compresses the section
// indexes, which make up much of such a file.
func NewDownsampledWriter(w io.Writer, kind Kind) *Writer {
	out := newWriter(w, kind, kind.schema(&alignedDelta{}))
	out.compressIndex = true
	return out
}

func newWriter(w io.Writer, kind Kind, schema *parquet.Schema) *Writer {
	out := &Writer{
		MaxRowGroupRows: defaultRowGroupRows, kind: kind, indexes: indexColumns(schema), dst: countingWriter{Writer: w},
		values: make([][]parquet.Value, len(schema.Columns())),
	}
	out.out = parquet.NewGenericWriter[any](&out.dst, schema, parquet.Compression(&parquet.Zstd),
		parquet.PageBufferSize(pageBytes),
		parquet.SkipPageBounds("chunk"), parquet.SkipPageStatistics("chunk")) // Statistics would copy entire chunks.
	return out
}

// Once a row group has minRowGroupRows rows, the next metric starts a new one, so that reading one metric fetches
// little data from others.
const minRowGroupRows = 1 << 16

// Begin starts the section of a metric. It must be called at most once per metric.
func (w *Writer) Begin(metric string) error {
	if err := w.End(); err != nil {
		return err
	}
	w.sections = append(w.sections, Section{metric: metric, First: w.rows})
	w.metric = []byte(metric)
	return nil
}

// End finishes the current section and, unless the row group is still small, flushes it so that Size includes it.
// Calling End before Begin or Close is optional.
func (w *Writer) End() error {
	if w.groupRows+int64(len(w.values[0])) < minRowGroupRows {
		return nil
	}
	return w.endGroup()
}

// Write appends one series to the current section. Series must be written in ID order. data has one slice for each of
// Kind.Columns. Timestamps are Unix milliseconds, with 0 for a missing start timestamp; values are decimals in the
// file's scale, or float64 bits.
func (w *Writer) Write(id ID, row uint32, data ...[]int64) error {
	times := data[0]
	if len(times) == 0 {
		return nil
	}
	sec := w.beginRun(id, Run{row, uint32(len(times)), times[0], times[len(times)-1]})
	columns := w.kind.Columns()
	sec.checksum.addColumns(data[:len(columns)])
	for i := range times { // Required columns need no definition levels.
		for k, c := range columns {
			value := parquet.Int64Value(data[k][i])
			if w.kind.Scale == FloatScale && columnTypes[c].valueType == scaledType {
				value = parquet.DoubleValue(math.Float64frombits(uint64(data[k][i])))
			}
			idx := w.indexes.numeric[c]
			w.values[idx] = append(w.values[idx], value)
		}
		if err := w.endRow(); err != nil {
			return err
		}
	}
	return nil
}

// WriteChunk appends a chunk that covers [from, to], in Unix milliseconds, to a file with ChunkScale. The chunks of a
// series must be written consecutively.
func (w *Writer) WriteChunk(id ID, row uint32, from, to int64, chunk []byte) error {
	sec := &w.sections[len(w.sections)-1]
	if n := len(sec.Series); n > 0 && sec.Series[n-1].Row == row {
		sec.Series[n-1].N++
		sec.Series[n-1].To = to
		w.rows++
	} else {
		sec = w.beginRun(id, Run{row, 1, from, to})
	}
	sec.checksum.addChunk(chunk)
	w.chunkBytes += len(chunk)
	idx := w.indexes
	w.values[idx.numeric[Time]] = append(w.values[idx.numeric[Time]], parquet.Int64Value(from))
	w.values[idx.chunk] = append(w.values[idx.chunk], parquet.ByteArrayValue(chunk))
	return w.endRow()
}

func (w *Writer) beginRun(id ID, run Run) *Section {
	sec := &w.sections[len(w.sections)-1]
	sec.Series = append(sec.Series, run)
	w.rows += int64(run.N)
	if len(w.ids)+16 > cap(w.ids) { // Allocate instead of reusing w.ids, which buffered values still reference.
		w.ids = make([]byte, 0, 16*writeBatchRows)
	}
	bytes := id.Bytes()
	w.ids = append(w.ids, bytes[:]...)
	w.series = parquet.FixedLenByteArrayValue(w.ids[len(w.ids)-16:])
	return sec
}

// endRow fills in the metric and series columns and flushes the buffer if it is full.
func (w *Writer) endRow() error {
	idx := w.indexes
	w.values[idx.metric] = append(w.values[idx.metric], parquet.ByteArrayValue(w.metric))
	w.values[idx.series] = append(w.values[idx.series], w.series)
	if len(w.values[0]) < writeBatchRows && w.chunkBytes < pageBytes {
		return nil
	}
	return w.flush()
}

func (w *Writer) flush() error {
	w.groupRows, w.chunkBytes = w.groupRows+int64(len(w.values[0])), 0
	if err := writeRows(w.out, w.values); err != nil || w.groupRows < w.MaxRowGroupRows {
		return err
	}
	return w.endGroup()
}

func (w *Writer) endGroup() error {
	if err := writeRows(w.out, w.values); err != nil {
		return err
	}
	w.groupRows = 0
	return w.out.Flush()
}

// Size returns the number of bytes written, excluding the current row group.
func (w *Writer) Size() int64 { return w.dst.n }

// Close flushes buffered rows and writes the file metadata.
func (w *Writer) Close() error {
	if err := w.flush(); err != nil {
		return err
	}
	for _, sec := range w.sections {
		index, prefix, err := sec.encode(), "", error(nil)
		if w.compressIndex {
			prefix = zstdPrefix
			if index, err = parquet.Zstd.Encode(nil, index); err != nil {
				return err
			}
		}
		// Metadata values must be text.
		w.out.SetKeyValueMetadata(sectionKeyPrefix+sec.metric, prefix+base64.RawStdEncoding.EncodeToString(index))
	}
	return w.out.Close()
}

// encode serializes the section index as specified in docs/reference/storage-format.md.
func (sec *Section) encode() []byte {
	b := make([]byte, 0, 48+5*len(sec.Series))
	b = binary.AppendUvarint(b, uint64(sec.First))
	b = binary.AppendUvarint(b, uint64(sec.checksum))
	b = binary.AppendUvarint(b, uint64(len(sec.Series)))
	from, to := int64(math.MaxInt64), int64(math.MinInt64)
	for _, r := range sec.Series {
		from, to = min(from, r.From), max(to, r.To)
	}
	width := max(1, to-from)
	b = binary.AppendUvarint(binary.AppendVarint(b, from), uint64(width))
	last := uint32(0)
	for _, r := range sec.Series {
		b = binary.AppendUvarint(binary.AppendUvarint(b, uint64(r.Row-last)), uint64(r.N))
		b = append(b, byte((r.From-from)*255/width), byte(((r.To-from)*255+width-1)/width))
		last = r.Row
	}
	return b
}
