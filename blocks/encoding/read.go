package encoding

import (
	"encoding/base64"
	"encoding/binary"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/parquet-go/parquet-go"
	"github.com/parquet-go/parquet-go/format"
)

// File is an open data file. It holds only metadata and is safe for concurrent use.
type File struct {
	Kind
	indexes       columnIndexes
	file          *parquet.File
	groupStarts   []int64                                   // First row of each row group, then the row count.
	offsetIndexes [][]atomic.Pointer[[]format.PageLocation] // Cached offset indexes by row group and column.
}

// Open reads the metadata of the data file in r.
func Open(r io.ReaderAt, size int64) (f *File, err error) {
	defer func() { err = wrapReadError("data file", recover(), err) }()
	f = &File{Kind: Kind{Scale: FloatScale}, groupStarts: []int64{0}}
	if f.file, err = open(r, size); err != nil {
		return nil, err
	}
	f.indexes = indexColumns(f.file.Schema())
	f.HasStarts, f.RowType = f.indexes.numeric[Start] >= 0, detectRowType(&f.indexes)
	f.Monotonic = f.RowType == AggregateRows && f.indexes.numeric[ResetCorrection] < 0
	numColumns := len(f.file.Schema().Columns())
	for _, g := range f.file.RowGroups() {
		f.groupStarts = append(f.groupStarts, f.numRows()+g.NumRows())
		f.offsetIndexes = append(f.offsetIndexes, make([]atomic.Pointer[[]format.PageLocation], numColumns))
	}
	if f.indexes.chunk >= 0 {
		f.Scale = ChunkScale
		return f, nil
	}
	for _, c := range f.Columns() {
		if f.indexes.numeric[c] < 0 {
			return nil, fmt.Errorf("missing column %s in schema %v", columnTypes[c].name, f.file.Schema().Columns())
		}
	}
	value := f.indexes.numeric[Value]
	if f.RowType == AggregateRows {
		value = f.indexes.numeric[Sum]
	}
	if logical := f.file.Schema().Fields()[value].Type().LogicalType(); logical != nil {
		decimal, ok := logical.Value.(*format.DecimalType)
		if !ok || decimal.Scale < 0 || decimal.Scale > MaxScale {
			return nil, fmt.Errorf("unsupported value type %v", logical)
		}
		f.Scale = int(decimal.Scale)
	}
	return f, nil
}

func (f *File) numRows() int64 { return f.groupStarts[len(f.groupStarts)-1] }

// MemorySize estimates the memory held by f, in bytes.
func (f *File) MemorySize() int64 {
	sum := int64(4<<10) * int64(len(f.groupStarts)) // About 4 KiB of parsed metadata per row group.
	for _, pair := range f.file.Metadata().KeyValueMetadata {
		sum += int64(len(pair.Value))
	}
	return sum
}

// Section returns the location of a metric's rows, or nil if the file does not contain the metric.
func (f *File) Section(metric string) (*Section, error) {
	encoded, ok := f.file.Lookup(sectionKeyPrefix + metric)
	if !ok {
		return nil, nil
	}
	sec, err := decodeSection(encoded, f.numRows())
	if err != nil {
		return nil, fmt.Errorf("decode section index of %s: %w", metric, err)
	}
	return sec, nil
}

// decodeSection parses a section index from the file metadata and validates it against the file's row count.
func decodeSection(encoded string, rows int64) (*Section, error) {
	encoded, isCompressed := strings.CutPrefix(encoded, zstdPrefix)
	b, err := base64.RawStdEncoding.DecodeString(encoded)
	if err == nil && isCompressed {
		b, err = parquet.Zstd.Decode(nil, b)
	}
	if err != nil {
		return nil, err
	}
	truncated := false
	nextByte := func() (n int64) {
		if truncated = truncated || len(b) == 0; !truncated {
			n, b = int64(b[0]), b[1:]
		}
		return n
	}
	next := func() uint64 {
		n, size := binary.Uvarint(b)
		if size <= 0 {
			truncated = true
			return 0
		}
		b = b[size:]
		return n
	}
	sec := &Section{First: int64(next()), checksum: checksum(next())}
	n := next()
	if n > uint64(len(b)) || truncated {
		return nil, fmt.Errorf("truncated index: %d bytes for %d series", len(b), n)
	}
	from, size := binary.Varint(b)
	b, truncated = b[max(0, size):], truncated || size <= 0
	width := int64(next())
	sec.Series = make([]Run, n) // Each time bound is one byte: its offset from "from", in units of width/255.
	row := uint32(0)
	for i := range sec.Series {
		row += uint32(next())
		sec.Series[i] = Run{Row: row, N: uint32(next())}
		sec.Series[i].From, sec.Series[i].To = from+nextByte()*width/255, from+(nextByte()*width+254)/255
	}
	end := sec.First + sec.numRows()
	if truncated || len(b) > 0 || sec.First < 0 || end < sec.First || end > rows {
		return nil, fmt.Errorf("invalid index: rows [%d, %d) of %d, %d trailing bytes", sec.First, end, rows, len(b))
	}
	return sec, nil
}

// ByteRanges returns the half-open byte ranges that hold the given columns of a section, coalescing nearby ranges. If
// no columns are given, it covers all except the metric name and series ID columns.
func (f *File) ByteRanges(sec *Section, cols ...Column) (ranges [][2]int64) {
	end := sec.First + sec.numRows()
	wanted := func(column int) bool {
		return column != f.indexes.metric && column != f.indexes.series &&
			(len(cols) == 0 || slices.ContainsFunc(cols, func(c Column) bool { return f.indexes.numeric[c] == column }))
	}
	for i, group := range f.file.Metadata().RowGroups {
		if f.groupStarts[i] >= end || f.groupStarts[i+1] <= sec.First {
			continue
		}
		for column := range group.Columns {
			if !wanted(column) {
				continue
			}
			data := &group.Columns[column].MetaData
			from := data.DataPageOffset // These columns have no dictionary page.
			if n := len(ranges); n > 0 && from-ranges[n-1][1] <= maxCoalesceGap {
				from, ranges = ranges[n-1][0], ranges[:n-1]
			}
			ranges = append(ranges, [2]int64{from, data.DataPageOffset + data.TotalCompressedSize})
		}
	}
	return ranges
}

// maxCoalesceGap is the largest gap that is read instead of starting a new range. Transferring this many bytes from an
// object store takes about as long as making another request.
const maxCoalesceGap = 1 << 20

// FooterSize returns the combined size in bytes of the offset indexes and metadata at the end of the file.
func (f *File) FooterSize() int64 {
	from := f.file.Size()
	for _, group := range f.file.Metadata().RowGroups {
		for _, c := range group.Columns {
			from = min(from, c.OffsetIndexOffset)
		}
	}
	return f.file.Size() - from
}

// Size estimates the compressed size in bytes of rows [first, first+n), assuming equal-sized rows within a row group.
func (f *File) Size(first, n int64) (bytes int64) {
	for i, group := range f.file.Metadata().RowGroups {
		rows := min(first+n, f.groupStarts[i+1]) - max(first, f.groupStarts[i])
		if rows <= 0 {
			continue
		}
		total := int64(0)
		for _, column := range group.Columns {
			total += column.MetaData.TotalCompressedSize
		}
		bytes += int64(float64(total) * float64(rows) / float64(f.groupStarts[i+1]-f.groupStarts[i]))
	}
	return bytes
}

// Verify reads all rows from r and checks them against the section checksums.
func (f *File) Verify(r io.ReaderAt) error {
	cursor := f.Cursor(r)
	for _, pair := range f.file.Metadata().KeyValueMetadata {
		metric, ok := strings.CutPrefix(pair.Key, sectionKeyPrefix)
		if !ok {
			continue
		}
		sec, err := f.Section(metric)
		if err != nil {
			return err
		}
		got, err := cursor.checksum(sec)
		if err != nil {
			return err
		}
		if got != sec.checksum {
			return fmt.Errorf("checksum mismatch for metric %s", metric)
		}
	}
	return nil
}

func (c *Cursor) checksum(sec *Section) (sum checksum, err error) {
	if c.file.Scale == ChunkScale {
		err = c.file.EachChunk(c.r, sec.First, sec.numRows(), func(chunk []byte) error {
			sum.addChunk(chunk)
			return nil
		})
		return sum, err
	}
	columns, first := c.file.Columns(), sec.First
	values := make([][]int64, len(columns))
	for _, run := range sec.Series {
		for i, col := range columns {
			if values[i], err = c.Read(col, values[i][:0], first, int64(run.N)); err != nil {
				return 0, err
			}
		}
		sum.addColumns(values)
		first += int64(run.N)
	}
	return sum, nil
}

// Cursor reads the numeric columns of a file, fastest if rows are read in order. It is not safe for concurrent use.
type Cursor struct {
	file    *File
	r       io.ReaderAt
	readers [ColumnCount]*columnReader // Created on first use.
}

// Cursor returns a cursor over r, which must read the same bytes that the file was opened with.
func (f *File) Cursor(r io.ReaderAt) *Cursor {
	c := &Cursor{}
	c.Reset(f, r)
	return c
}

// Reset points the cursor at another file, reusing its buffers (a few hundred kilobytes).
func (c *Cursor) Reset(f *File, r io.ReaderAt) {
	c.file, c.r = f, r
	for col, cr := range c.readers {
		if cr != nil {
			c.reset(cr, Column(col))
		}
	}
}

func (c *Cursor) reset(cr *columnReader, col Column) {
	cr.reset(c.file, c.r, "column "+columnTypes[col].name, c.file.indexes.numeric[col])
	cr.decoder.floats = c.file.Scale == FloatScale && columnTypes[col].valueType == scaledType
}

// Read appends the values of col in rows [first, first+n) to dst, in the representation that Writer.Write accepts.
func (c *Cursor) Read(col Column, dst []int64, first, n int64) ([]int64, error) {
	if c.readers[col] == nil {
		c.readers[col] = &columnReader{}
		c.reset(c.readers[col], col)
	}
	return c.readers[col].append(dst, first, n)
}
