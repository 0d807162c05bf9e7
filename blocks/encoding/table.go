package encoding

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"io"
	"iter"
	"slices"

	"github.com/parquet-go/parquet-go"
	"github.com/parquet-go/parquet-go/encoding/rle"
	"github.com/parquet-go/parquet-go/format"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
)

// SeriesTable holds the IDs and label names of a block's label sets, which exclude metric names. Label values are read
// on demand.
type SeriesTable struct {
	// IDs holds the ID of each row, in ascending order.
	IDs   []ID
	file  *parquet.File
	names []string // Sorted label names.
	// A shape is the sorted list of a row's label names. Most tables have few distinct shapes.
	shapes    [][]string
	rowShapes []uint32 // Index into shapes, by row.
}

// OpenTable opens the series table in r.
func OpenTable(r io.ReaderAt, size int64) (t *SeriesTable, err error) {
	defer func() { err = wrapReadError("series table", recover(), err) }()
	t = &SeriesTable{}
	if t.file, err = open(r, size); err != nil {
		return nil, err
	}
	if columns := t.file.Schema().Columns(); len(columns) != valueColumn+1 || columns[idColumn][0] != "series" {
		return nil, fmt.Errorf("unexpected columns %v", columns)
	}
	c := tableChunk{file: t.file, r: r}
	for group := range t.file.Metadata().RowGroups {
		if err := t.readGroup(&c, group); err != nil {
			return nil, fmt.Errorf("row group %d: %w", group, err)
		}
	}
	slices.Sort(t.names)
	t.names = slices.Clone(slices.Compact(t.names))
	return t, nil
}

// readGroup appends the IDs and label names of a row group.
func (t *SeriesTable) readGroup(c *tableChunk, group int) error {
	if err := c.read(group, idColumn); err != nil {
		return err
	}
	if len(c.page) != 16*c.rows {
		return fmt.Errorf("got %d bytes for %d IDs", len(c.page), c.rows)
	}
	t.IDs, t.rowShapes = slices.Grow(t.IDs, c.rows), slices.Grow(t.rowShapes, c.rows)
	for id := range slices.Chunk(c.page, 16) {
		t.IDs = append(t.IDs, decodeID(id))
	}

	if err := c.read(group, nameColumn); err != nil {
		return err
	}
	repetitions, definitions, err := c.levels()
	if err != nil {
		return err
	}
	names, known := c.appendEntries(nil), map[string]uint32{} // Shapes by their encoded indexes.
	t.names = append(t.names, names...)
	for first := 0; len(repetitions) > 0; {
		levels := cmp.Or(1+bytes.IndexByte(repetitions[1:], 0), len(repetitions))
		n := levels * int(definitions[0]) // A row without labels has one level too.
		key := c.indexes[first*c.width : (first+n)*c.width]
		shape, ok := known[string(key)]
		if !ok {
			shape, t.shapes = uint32(len(t.shapes)), append(t.shapes, make([]string, n))
			known[string(key)] = shape
			for i := range n {
				t.shapes[shape][i] = names[c.index(first+i)]
			}
		}
		t.rowShapes = append(t.rowShapes, shape)
		repetitions = repetitions[levels:]
		definitions = definitions[levels:]
		first += n
	}
	if len(t.rowShapes) != len(t.IDs) {
		return fmt.Errorf("got %d label sets for %d IDs", len(t.rowShapes), len(t.IDs))
	}
	return nil
}

// eachValueChunk calls f with the label values of each row group and the shapes of its rows.
func (t *SeriesTable) eachValueChunk(r io.ReaderAt, f func(c *tableChunk, rowShapes []uint32)) error {
	c, rowShapes := tableChunk{file: t.file, r: r}, t.rowShapes
	for group := range t.file.Metadata().RowGroups {
		if err := c.read(group, valueColumn); err != nil {
			return fmt.Errorf("row group %d: %w", group, err)
		}
		f(&c, rowShapes[:c.rows])
		rowShapes = rowShapes[c.rows:]
	}
	return nil
}

// tableChunk holds one column chunk of a series table, in the layout that WriteTable produces. Unlike parquet-go's
// reader, it can pick one label of each row without decoding the others. Its methods panic on malformed pages.
type tableChunk struct {
	file *parquet.File
	r    io.ReaderAt

	rows, values          int // values counts the levels of a label column.
	raw, page, dictionary []byte
	// For a label column:
	offsets       []int     // Start of each dictionary entry, and then the end of the last.
	encodedLevels [2][]byte // Repetition and definition levels.
	width         int       // Bytes per index.
	indexes       []byte
}

func (c *tableChunk) read(group, column int) (err error) {
	g := &c.file.Metadata().RowGroups[group]
	meta := &g.Columns[column].MetaData
	start, size := cmp.Or(meta.DictionaryPageOffset, meta.DataPageOffset), meta.TotalCompressedSize
	if size > c.file.Size() {
		return fmt.Errorf("column chunk of %d bytes exceeds the file size", size)
	}
	c.rows = int(g.NumRows)
	c.values = int(meta.NumValues)
	c.raw = slices.Grow(c.raw[:0], int(size))[:size]
	if n, err := c.r.ReadAt(c.raw, start); n < len(c.raw) {
		return fmt.Errorf("read %d bytes at offset %d: %w", size, start, err)
	}
	dictionary, page := c.raw[:meta.DataPageOffset-start], c.raw[meta.DataPageOffset-start:]
	if c.page, err = decodePage(c.page, page, &format.PageHeader{}); err != nil || column == idColumn {
		return err
	}
	if c.dictionary, err = decodePage(c.dictionary, dictionary, &format.PageHeader{}); err != nil {
		return err
	}
	c.offsets = append(c.offsets[:0], 0)
	for pos := 0; pos < len(c.dictionary); {
		pos += 4 + int(binary.LittleEndian.Uint32(c.dictionary[pos:]))
		c.offsets = append(c.offsets, pos)
	}
	c.page = append(c.page, 0, 0, 0) // index reads four bytes.
	rest := c.page
	for i := range c.encodedLevels {
		end := 4 + binary.LittleEndian.Uint32(rest)
		c.encodedLevels[i], rest = rest[4:end], rest[end:]
	}
	_, n := binary.Uvarint(rest[1:]) // The header of the only run.
	c.width, c.indexes = int(rest[0]/8), rest[1+n:]
	return nil
}

func (c *tableChunk) levels() (repetitions, definitions []byte, err error) {
	decoder := rle.Encoding{BitWidth: 1}
	if repetitions, err = decoder.DecodeLevels(nil, c.encodedLevels[0]); err == nil {
		definitions, err = decoder.DecodeLevels(nil, c.encodedLevels[1])
	}
	if err != nil {
		return nil, nil, err
	}
	return repetitions[:c.values], definitions[:c.values], nil
}

// index returns the dictionary index of the chunk's ith label.
func (c *tableChunk) index(i int) uint32 {
	return binary.LittleEndian.Uint32(c.indexes[i*c.width:]) & uint32(1<<(8*c.width)-1)
}

// appendEntries appends the dictionary to dst.
func (c *tableChunk) appendEntries(dst []string) []string {
	all := string(c.dictionary)
	for i, end := range c.offsets[1:] {
		dst = append(dst, all[c.offsets[i]+4:end])
	}
	return dst
}

// MemorySize estimates the memory held by t, in bytes.
func (t *SeriesTable) MemorySize() int64 {
	size := 4<<10 + int64(len(t.IDs))*20 + stringsSize(t.names)
	for _, shape := range t.shapes {
		size += 24 + int64(len(shape))*16
	}
	return size
}

func stringsSize(values []string) (size int64) {
	for _, v := range values {
		size += int64(len(v)) + 16
	}
	return size
}

// Names returns the sorted label names. The caller must not modify the result.
func (t *SeriesTable) Names() []string { return t.names }

// NamesIn yields the label names of the rows that a mask selects (nil for all), possibly more than once.
func (t *SeriesTable) NamesIn(rows []bool) iter.Seq[string] {
	return func(yield func(string) bool) {
		seen := make([]bool, len(t.shapes))
		for row := range rows {
			seen[t.rowShapes[row]] = seen[t.rowShapes[row]] || rows[row]
		}
		for shape, names := range t.shapes {
			for _, name := range names {
				if (rows == nil || seen[shape]) && !yield(name) {
					return
				}
			}
		}
	}
}

// Has reports whether any series has the label.
func (t *SeriesTable) Has(label string) bool {
	_, ok := slices.BinarySearch(t.names, label)
	return ok
}

// LabelColumn is a dictionary-encoded label: the value of a row is Values[Indexes[row]], which is empty if the row
// lacks the label. Values may contain duplicates.
type LabelColumn struct {
	Values  []string
	Indexes []uint32
}

// MemorySize estimates the memory held by c, in bytes.
func (c *LabelColumn) MemorySize() int64 { return int64(len(c.Indexes))*4 + stringsSize(c.Values) }

// ReadLabel reads one label of all rows from r. It returns nil if no series has the label. It has to decompress all
// labels, but needs much less memory than ReadLabelSets.
func (t *SeriesTable) ReadLabel(r io.ReaderAt, name string) (col *LabelColumn, err error) {
	defer func() { err = wrapReadError("label "+name, recover(), err) }()
	if !t.Has(name) {
		return nil, nil
	}
	positions := make([]int, len(t.shapes))
	for i, shape := range t.shapes {
		positions[i] = slices.Index(shape, name)
	}
	col = &LabelColumn{Values: []string{""}, Indexes: make([]uint32, 0, len(t.IDs))}
	return col, t.eachValueChunk(r, func(c *tableChunk, rowShapes []uint32) {
		copied, first := make([]uint32, len(c.offsets)-1), 0 // Index into col.Values by dictionary index, or 0.
		for _, shape := range rowShapes {
			value := uint32(0)
			if pos := positions[shape]; pos >= 0 {
				i := c.index(first + pos)
				if copied[i] == 0 {
					copied[i] = uint32(len(col.Values))
					col.Values = append(col.Values, string(c.dictionary[c.offsets[i]+4:c.offsets[i+1]]))
				}
				value = copied[i]
			}
			col.Indexes, first = append(col.Indexes, value), first+len(t.shapes[shape])
		}
	})
}

// LabelSets holds all labels of a series table.
type LabelSets struct {
	table   *SeriesTable
	values  []string
	indexes []uint32 // Index into values for each label of each row.
	starts  []int    // Position of each row in indexes.
}

// ReadLabelSets reads all labels from r.
func (t *SeriesTable) ReadLabelSets(r io.ReaderAt) (s *LabelSets, err error) {
	defer func() { err = wrapReadError("labels", recover(), err) }()
	s = &LabelSets{table: t, starts: make([]int, len(t.IDs))}
	total := 0
	for row, shape := range t.rowShapes {
		s.starts[row], total = total, total+len(t.shapes[shape])
	}
	s.indexes = make([]uint32, 0, total)
	return s, t.eachValueChunk(r, func(c *tableChunk, rowShapes []uint32) {
		first, n := uint32(len(s.values)), 0
		s.values = c.appendEntries(s.values)
		for _, shape := range rowShapes {
			n += len(t.shapes[shape])
		}
		for i := range n {
			index := first + c.index(i)
			_, s.indexes = s.values[index], append(s.indexes, index) // Fail now if the index is out of range.
		}
	})
}

// MemorySize estimates the memory held by s, in bytes.
func (s *LabelSets) MemorySize() int64 {
	return int64(len(s.indexes))*4 + int64(len(s.starts))*8 + stringsSize(s.values)
}

// All yields the names and values of a row's labels, sorted by name.
func (s *LabelSets) All(row uint32) iter.Seq2[string, string] {
	return func(yield func(name, value string) bool) {
		indexes := s.indexes[s.starts[row]:]
		for i, name := range s.table.shapes[s.table.rowShapes[row]] {
			if !yield(name, s.values[indexes[i]]) {
				return
			}
		}
	}
}

// Labels returns the label set of a row. It includes __name__ unless metric is empty.
func (s *LabelSets) Labels(b *labels.ScratchBuilder, metric string, row uint32) labels.Labels {
	b.Reset()
	for name, value := range s.All(row) {
		if metric != "" && name > model.MetricNameLabel {
			b.Add(model.MetricNameLabel, metric)
			metric = ""
		}
		b.Add(name, value)
	}
	if metric != "" {
		b.Add(model.MetricNameLabel, metric)
	}
	return b.Labels()
}

// open opens a Parquet file. It defers loading page indexes, and skips the leading magic bytes to save a request.
func open(r io.ReaderAt, size int64) (*parquet.File, error) {
	return parquet.OpenFile(r, size, parquet.SkipPageIndex(true), parquet.SkipBloomFilters(true),
		parquet.SkipMagicBytes(true), parquet.ReadBufferSize(64<<10))
}

// MetadataChecksum returns the CRC-32C of a file's trailing metadata. Parquet itself checksums only pages.
func MetadataChecksum(r io.ReaderAt, size int64) (uint32, error) {
	const trailerSize = 8 // Metadata length and magic bytes.
	trailer := make([]byte, trailerSize)
	if n, err := r.ReadAt(trailer, size-trailerSize); n < trailerSize {
		return 0, fmt.Errorf("read last %d of %d bytes: %w", trailerSize, size, err)
	}
	length := int64(binary.LittleEndian.Uint32(trailer)) + trailerSize
	if length > size {
		return 0, fmt.Errorf("metadata length %d exceeds file size %d", length, size)
	}
	metadata := make([]byte, length)
	if n, err := r.ReadAt(metadata, size-length); int64(n) < length {
		return 0, fmt.Errorf("read last %d of %d bytes: %w", length, size, err)
	}
	return crc32.Checksum(metadata, crc32.MakeTable(crc32.Castagnoli)), nil
}

// wrapReadError adds context to err, or to a panic recovered from the Parquet reader. Callers use bucket.Classify to
// tell corruption from transient failures.
func wrapReadError(subject string, panicked any, err error) error {
	if panicked != nil {
		err = fmt.Errorf("%v", panicked)
	}
	if err == nil {
		return nil
	}
	return fmt.Errorf("read %s: %w", subject, err)
}
