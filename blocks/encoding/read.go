package encoding

import (
	"errors"
	"fmt"
	"io"
	"sync/atomic"

	"github.com/parquet-go/parquet-go/format"
)

// The rows of a data file nest: a section holds one metric, a part holds consecutive series of a section, and a run
// holds one series. The directory lists the sections; see section.go. Row numbers count from the start of the file,
// across Parquet's row groups.

// File is an open data file. It holds only metadata and is safe for concurrent use.
type File struct {
	Kind
	indexes       columnIndexes
	numColumns    int
	footer        footer
	directory     directory
	sections      map[string]*directoryEntry                // By metric name.
	groupStarts   []int64                                   // First row of each row group, then the row count.
	offsetIndexes [][]atomic.Pointer[[]format.PageLocation] // Cached offset indexes by row group and column.
	cache         *PageCache                                // May be nil.
	cacheID       uint64
	readOnce      bool // See ReadOnce.
}

// Open reads the metadata of the data file in r. It does not retain r.
func Open(r io.ReaderAt, size int64) (f *File, err error) {
	defer func() { err = wrapReadError("data file", recover(), err) }()
	file, err := open(r, size)
	if err != nil {
		return nil, err
	}
	f = &File{Kind: Kind{Scale: FloatScale}, footer: newFooter(file), groupStarts: []int64{0}}

	// The Kind is not stored. It follows from which columns exist, and an absent one has the index -1.
	f.indexes = indexColumns(file.Schema())
	f.HasStarts = f.indexes.numeric[Start] >= 0
	f.RowType = detectRowType(&f.indexes)
	f.Monotonic = f.RowType == AggregateRows && f.indexes.numeric[ResetCorrection] < 0
	f.numColumns = len(file.Schema().Columns())
	for _, g := range f.footer.groups {
		f.groupStarts = append(f.groupStarts, f.numRows()+g.rows)
		f.offsetIndexes = append(f.offsetIndexes, make([]atomic.Pointer[[]format.PageLocation], f.numColumns))
	}

	if f.directory, err = decodeDirectory(file, f.numRows()); err != nil {
		return nil, fmt.Errorf("decode section directory: %w", err)
	}
	f.sections = make(map[string]*directoryEntry, len(f.directory.entries))
	for i, e := range f.directory.entries {
		f.sections[e.metric] = &f.directory.entries[i]
	}

	// A file of native histograms has opaque chunks in place of numeric columns.
	if f.indexes.chunk >= 0 {
		f.Scale = ChunkScale
		return f, nil
	}
	for _, c := range f.Columns() {
		if f.indexes.numeric[c] < 0 {
			return nil, fmt.Errorf("missing column %s in schema %v", columnTypes[c].name, file.Schema().Columns())
		}
	}

	// The scale is part of the type of the value columns. Doubles have no logical type.
	value := f.indexes.numeric[Value]
	if f.RowType == AggregateRows {
		value = f.indexes.numeric[Sum]
	}
	if logical := file.Schema().Fields()[value].Type().LogicalType(); logical != nil {
		decimal, ok := logical.Value.(*format.DecimalType)
		if !ok || decimal.Scale < 0 || decimal.Scale > MaxScale {
			return nil, fmt.Errorf("unsupported value type %v", logical)
		}
		f.Scale = int(decimal.Scale)
	}
	return f, nil
}

func (f *File) numRows() int64 { return f.groupStarts[len(f.groupStarts)-1] }

// openFileBytes approximates the size of a File or a SeriesTable that has no contents.
const openFileBytes = 1 << 10

// MemorySize estimates the memory held by f, in bytes, once reads have cached all of its offset indexes.
func (f *File) MemorySize() int64 {
	sum := openFileBytes + f.footer.memorySize()
	for _, g := range f.footer.groups {
		for _, c := range g.columns {
			// A pointer and a slice take 32 bytes. A page's location takes 24, and about 12 when it is encoded.
			sum += 32 + 2*c.offsetIndexSize
		}
	}
	for _, e := range f.directory.entries {
		sum += 128 + 3*int64(len(e.metric)) // The encoded directory is also retained.
		for _, p := range e.parts {
			sum += 160 + 2*int64(len(p.runs.inline))
		}
	}
	return sum
}

// Section returns the parts of a metric's section, or false if the file does not contain the metric. The caller must
// not modify them.
func (f *File) Section(metric string) ([]Part, bool) {
	if e := f.sections[metric]; e != nil {
		return e.parts, true
	}
	return nil, false
}

// FooterSize returns the combined size in bytes of the offset indexes and metadata at the end of the file.
func (f *File) FooterSize() int64 {
	from := f.footer.fileSize
	for _, group := range f.footer.groups {
		for _, c := range group.columns {
			from = min(from, c.offsetIndexStart)
		}
	}
	return f.footer.fileSize - from
}

// Size estimates the compressed size in bytes of rows [first, first+n), assuming equal-sized rows within a section.
func (f *File) Size(first, n int64) (bytes int64) {
	f.directory.eachOverlap(first, first+n, func(e *directoryEntry, rows int64) {
		bytes += int64(float64(e.bytes) * float64(rows) / float64(e.rows))
	})
	return bytes
}

// SectionSize estimates the compressed size in bytes of a metric, which the file must contain.
func (f *File) SectionSize(metric string) int64 { return f.sections[metric].bytes }

// Verify reads all rows from r and checks them against the checksum of the rows that were written.
func (f *File) Verify(r io.ReaderAt) (err error) {
	var sum checksum
	cursor := f.Cursor(r)
	for _, e := range f.directory.entries {
		for _, part := range e.parts {
			if sum, err = cursor.checksum(sum, &part); err != nil {
				return err
			}
		}
	}
	if sum != f.directory.checksum {
		return errors.New("row checksum mismatch")
	}
	return nil
}

// checksum adds the rows of a part to sum.
func (c *Cursor) checksum(sum checksum, part *Part) (checksum, error) {
	runs, err := c.file.ReadRuns(c.r, part, nil)
	if err != nil {
		return 0, err
	}
	if c.file.Scale == ChunkScale {
		err = c.file.EachChunk(c.r, part.First, part.Rows, func(chunk []byte) error {
			sum.addChunk(chunk)
			return nil
		})
		return sum, err
	}

	columns := c.file.Columns()
	first := part.First
	values := make([][]int64, len(columns))
	for _, run := range runs {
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
	c.file = f
	c.r = r
	for col, cr := range c.readers {
		if cr != nil {
			c.reset(cr, Column(col))
		}
	}
}

func (c *Cursor) reset(cr *columnReader, col Column) {
	cr.reset(c.file, c.r, "column "+columnTypes[col].name, c.file.indexes.numeric[col])
}

// Read appends the values of col in rows [first, first+n) to dst, in the representation that Writer.Write accepts.
func (c *Cursor) Read(col Column, dst []int64, first, n int64) ([]int64, error) {
	if c.readers[col] == nil {
		c.readers[col] = &columnReader{}
		c.reset(c.readers[col], col)
	}
	return c.readers[col].appendRows(dst, first, n)
}

// MemorySize returns the size of the cursor's buffers in bytes.
func (c *Cursor) MemorySize() (bytes int64) {
	for _, r := range c.readers {
		if r != nil {
			bytes += int64(cap(r.buf) + cap(r.page) + cap(r.dictionary))
		}
	}
	return bytes
}
