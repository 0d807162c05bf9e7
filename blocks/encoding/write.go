package encoding

import (
	"cmp"
	"encoding/binary"
	"errors"
	"io"
	"math"
	"slices"

	"github.com/parquet-go/parquet-go/encoding/thrift"
	"github.com/parquet-go/parquet-go/format"

	"github.com/varvedb/varve/pkg/invariants"
)

// Writer writes a data file of one Kind, one metric at a time.
// The file is Parquet with an additional index, the directory. A section holds the rows of one metric, and a run those
// of one series. The runs of a section are indexed in parts, which are stored as blobs after the row groups.
type Writer struct {
	// MaxRowGroupRows limits a row group's size, except that a series of numbers is never split. Larger groups need
	// more memory to write but fewer requests to read.
	MaxRowGroupRows int64
	// EffortBytes is how many more compressed bytes of numeric pages get zstd's best level. A megabyte takes about
	// 0.2 CPU seconds.
	EffortBytes int

	out             countingWriter
	metrics, series *keyWriter
	numbers         []*numericWriter // In the order of Kind.Columns.
	chunks          *bytesWriter     // Only in files with ChunkScale.
	columns         []*chunkWriter   // All of the above, in file order.

	directory directory
	blobs     blobWriter
	runs      []Run // Runs of the open section that are in no part yet; nil if no section is open.
	rows      int64 // Rows in the file.

	meta             format.FileMetaData     // Describes the completed row groups.
	pages            [][]format.PageLocation // Of each completed column chunk.
	minTime, maxTime int64                   // Of the current row group.
}

// countingWriter tracks the file offset and keeps the first error.
type countingWriter struct {
	w   io.Writer
	n   int64
	err error
}

func (c *countingWriter) write(p []byte) {
	c.n += int64(len(p))
	if c.err == nil {
		_, c.err = c.w.Write(p)
	}
}

// Write implements io.Writer. It leaves any error in c.err.
func (c *countingWriter) Write(p []byte) (int, error) {
	c.write(p)
	return len(p), nil
}

// writeFooter ends a file with its metadata, the length of that, and the magic bytes.
func (c *countingWriter) writeFooter(metadata []byte, magic string) {
	footer := binary.LittleEndian.AppendUint32(metadata, uint32(len(metadata)))
	c.write(append(footer, magic...))
}

// endParquet writes the footer of a Parquet file, and returns the first error of the whole file.
func (c *countingWriter) endParquet(meta *format.FileMetaData) error {
	footer, err := thrift.Marshal(new(thrift.CompactProtocol), meta)
	c.writeFooter(footer, magic)
	return cmp.Or(err, c.err)
}

const magic = "PAR1"

// NewWriter returns a Writer for a file of the given kind.
func NewWriter(out io.Writer, kind Kind) *Writer {
	w := &Writer{
		MaxRowGroupRows: 1 << 20, out: countingWriter{w: out},
		metrics: newKeyWriter(metricElement), series: newKeyWriter(seriesElement),
		minTime: math.MaxInt64, maxTime: math.MinInt64,
	}
	w.columns = []*chunkWriter{w.metrics.chunkWriter, w.series.chunkWriter}
	columns := kind.Columns()
	if kind.Scale == ChunkScale {
		columns = []Column{Time}
		w.chunks = &bytesWriter{chunkWriter: &chunkWriter{element: chunkElement}}
		w.columns = append(w.columns, w.chunks.chunkWriter)
	}
	for _, c := range columns {
		w.numbers = append(w.numbers, newNumericWriter(c, kind.Scale, &w.EffortBytes))
		if invariants.Enabled && !slices.Contains(columnOrder, c) {
			invariants.Failf("column %s is missing from columnOrder", columnTypes[c].name)
		}
	}
	for _, c := range columnOrder {
		if i := slices.Index(columns, c); i >= 0 {
			w.columns = append(w.columns, w.numbers[i].chunkWriter)
		}
	}
	w.out.write([]byte(magic))
	return w
}

// Begin starts the section of a metric. It must be called at most once per metric.
func (w *Writer) Begin(metric string) error {
	err := w.End()
	w.directory.entries = append(w.directory.entries, directoryEntry{metric: metric, first: w.rows})
	w.runs = []Run{}
	return err
}

// Once a row group has minRowGroupRows rows and minRowGroupBytes bytes, the next metric starts a new one, so that
// reading one metric fetches little data from others. Each row group repeats the series IDs and some metadata.
const (
	minRowGroupRows  = 1 << 16
	minRowGroupBytes = 128 << 10
)

// End finishes the current section and, unless the row group is still small, flushes it so that Size includes it.
// Calling End before Begin or Close is optional.
func (w *Writer) End() error {
	if w.runs == nil {
		return nil
	}
	w.endPart()
	w.runs = nil

	for _, c := range w.numbers {
		c.endMetric()
	}
	size := 0
	for _, c := range w.columns {
		size += len(c.data)
	}
	// series.entries is the dictionary of the series column, which is not yet part of any column's data.
	if w.groupRows() < minRowGroupRows || size+len(w.series.entries) < minRowGroupBytes {
		return nil
	}
	return w.endGroup()
}

// endPart adds the pending runs to the index of the section.
func (w *Writer) endPart() {
	if len(w.runs) == 0 {
		return
	}
	section := w.section()
	before := len(w.blobs.data)
	section.parts = append(section.parts, newPart(w.runs, &w.blobs))
	section.bytes += int64(len(w.blobs.data) - before)
	w.runs = w.runs[:0]
}

func (w *Writer) addRun(r Run) {
	if len(w.runs) == partSeries {
		w.endPart()
	}
	w.runs = append(w.runs, r)
}

func (w *Writer) section() *directoryEntry { return &w.directory.entries[len(w.directory.entries)-1] }

func (w *Writer) groupRows() int64 { return w.rows - w.meta.NumRows }

// Write appends one series to the current section. Series must be written in ID order. data has one slice for each of
// Kind.Columns. Timestamps are Unix milliseconds, with 0 for a missing start timestamp; values are decimals in the
// file's scale, or float64 bits.
// row is the position of the series in the block's series table, not a row of this file.
func (w *Writer) Write(id ID, row uint32, data ...[]int64) error {
	times := data[0]
	if len(times) == 0 {
		return nil
	}
	w.addRun(Run{Row: row, N: uint32(len(times)), MinTime: times[0], MaxTime: times[len(times)-1]})
	w.directory.checksum.addColumns(data[:len(w.numbers)])
	return w.writeRows(id, data)
}

// WriteChunk appends a chunk that covers [mint, maxt], in Unix milliseconds, to a file with ChunkScale. The chunks of a
// series must be written consecutively.
func (w *Writer) WriteChunk(id ID, row uint32, mint, maxt int64, chunk []byte) error {
	if n := len(w.runs); n > 0 && w.runs[n-1].Row == row {
		w.runs[n-1].N++
		w.runs[n-1].MaxTime = maxt
	} else {
		w.addRun(Run{Row: row, N: 1, MinTime: mint, MaxTime: maxt})
	}
	w.directory.checksum.addChunk(chunk)
	w.chunks.write(chunk)
	return w.writeRows(id, [][]int64{{mint}})
}

// maxRowGroupSeries bounds the dictionary of IDs, which takes most of the memory if series have few rows each.
const maxRowGroupSeries = 64 << 10

// writeRows appends rows of one series to the key and numeric columns.
func (w *Writer) writeRows(id ID, data [][]int64) error {
	times := data[0]
	key := id.Bytes()
	w.metrics.write(w.section().metric, len(times))
	w.series.write(string(key[:]), len(times))
	for i, c := range w.numbers {
		c.write(data[i][:len(times)])
	}
	w.minTime, w.maxTime = min(w.minTime, times[0]), max(w.maxTime, times[len(times)-1])
	w.section().rows += int64(len(times))
	w.rows += int64(len(times))
	if w.groupRows() < w.MaxRowGroupRows && len(w.series.lookup) < maxRowGroupSeries {
		return nil
	}
	return w.endGroup()
}

// endGroup writes the current row group. It has statistics only for the columns that rows are sorted by, which let
// other readers skip it.
func (w *Writer) endGroup() error {
	if w.groupRows() == 0 {
		return nil
	}
	w.metrics.endChunk()
	w.series.endChunk()
	for _, c := range w.numbers {
		c.endChunk()
	}
	if w.chunks != nil {
		w.chunks.flushPage()
	}
	// Time is the first numeric column of every Kind.
	w.numbers[0].meta.Statistics = format.Statistics{
		MinValue: binary.LittleEndian.AppendUint64(nil, uint64(w.minTime)),
		MaxValue: binary.LittleEndian.AppendUint64(nil, uint64(w.maxTime)),
	}

	group := format.RowGroup{NumRows: w.groupRows(), FileOffset: w.out.n, Ordinal: int16(len(w.meta.RowGroups))}
	for _, c := range w.columns {
		w.attribute(c)
		meta, pages := c.writeTo(&w.out)
		group.Columns = append(group.Columns, format.ColumnChunk{MetaData: meta})
		w.pages = append(w.pages, pages)
		group.TotalByteSize += meta.TotalUncompressedSize
		group.TotalCompressedSize += meta.TotalCompressedSize
	}
	w.meta.RowGroups = append(w.meta.RowGroups, group)
	w.meta.NumRows = w.rows
	w.minTime, w.maxTime = math.MaxInt64, math.MinInt64
	return w.out.err
}

// attribute adds the size of a column chunk to the byte counts of the sections. Each page is divided among the sections
// in proportion to their rows in it.
func (w *Writer) attribute(c *chunkWriter) {
	divide := func(first, end, bytes int64) {
		w.directory.eachOverlap(first, end, func(e *directoryEntry, rows int64) { e.bytes += bytes * rows / (end - first) })
	}
	// A page records only its first row, counted from the start of the row group, so go backward to know its end. The
	// group starts at w.meta.NumRows, which endGroup has yet to advance.
	end := w.rows
	for _, p := range slices.Backward(c.pages) {
		first := w.meta.NumRows + p.FirstRowIndex
		divide(first, end, int64(p.CompressedPageSize))
		end = first
	}
	divide(w.meta.NumRows, w.rows, int64(len(c.dictionary)))
}

// Size returns the number of bytes written, excluding the current row group.
func (w *Writer) Size() int64 { return w.out.n }

// Close flushes buffered rows and writes the indexes and the file metadata.
func (w *Writer) Close() error {
	if err := errors.Join(w.End(), w.endGroup()); err != nil {
		return err
	}
	w.meta.KeyValueMetadata = []format.KeyValue{{Key: directoryKey, Value: w.blobs.finish(&w.out, w.directory.encode())}}

	for i, pages := range w.pages {
		index, err := thrift.Marshal(new(thrift.CompactProtocol), &format.OffsetIndex{PageLocations: pages})
		if err != nil {
			return err
		}
		chunk := &w.meta.RowGroups[i/len(w.columns)].Columns[i%len(w.columns)]
		chunk.OffsetIndexOffset = w.out.n
		chunk.OffsetIndexLength = int32(len(index))
		w.out.write(index)
	}

	w.meta.Version = 2
	// Readers trust statistics only if the file names its writer, in this form.
	w.meta.CreatedBy = "varve version 1.0.0 (build 1)"
	w.meta.Schema = []format.SchemaElement{{Name: "samples", NumChildren: thrift.New(int32(len(w.columns)))}}
	for _, c := range w.columns {
		element := c.element
		element.RepetitionType = thrift.New(format.Required)
		w.meta.Schema = append(w.meta.Schema, element)
		w.meta.ColumnOrders = append(w.meta.ColumnOrders, format.ColumnOrder{Value: &format.TypeDefinedOrder{}})
	}
	return w.out.endParquet(&w.meta)
}
