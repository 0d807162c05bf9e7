package encoding

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"iter"
	"slices"
	"sync"

	"github.com/parquet-go/parquet-go"
	"github.com/parquet-go/parquet-go/encoding/rle"
	"github.com/parquet-go/parquet-go/format"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
)

// SeriesTable describes a block's label sets, which exclude metric names. Its rows are sorted by ID. It holds only
// metadata: IDs and label sets are read by row group, and single labels from the index. It is safe for concurrent use.
type SeriesTable struct {
	footer      footer
	groupStarts []uint32 // First row of each row group, then the row count.
	lastIDs     []ID     // Of each row group.
	names       []string // Sorted label names.
	index       map[string]labelBlobs
	textBytes   int64
}

// OpenTable reads the metadata of the series table in r. It does not retain r.
func OpenTable(r io.ReaderAt, size int64) (t *SeriesTable, err error) {
	defer func() { err = wrapReadError("series table", recover(), err) }()
	file, err := open(r, size)
	if err != nil {
		return nil, err
	}
	t = &SeriesTable{footer: newFooter(file), groupStarts: []uint32{0}, index: map[string]labelBlobs{}}
	if columns := file.Schema().Columns(); len(columns) != valueColumn+1 || columns[idColumn][0] != "series" {
		return nil, fmt.Errorf("unexpected columns %v", columns)
	}

	// The directory, which WriteTable stores in the Parquet metadata, has the last ID of each row group, and then the
	// name of each label with the two blobs of its index; see labelindex.go.
	in, err := readDirectory(file, labelsKey)
	if err != nil {
		return nil, err
	}
	for _, group := range t.footer.groups {
		t.groupStarts = append(t.groupStarts, uint32(t.Len())+uint32(group.rows))
		t.lastIDs = append(t.lastIDs, ID{Locality: in.Be64(), Hash: in.Be64()})
	}
	for _, group := range file.Metadata().RowGroups {
		t.textBytes += group.Columns[valueColumn].MetaData.TotalUncompressedSize
	}
	for in.more() {
		name := string(in.UvarintBytes())
		t.names = append(t.names, name)
		t.index[name] = labelBlobs{values: in.blob(), runs: in.blob()}
	}
	return t, in.Err()
}

// Len returns the number of rows.
func (t *SeriesTable) Len() int { return int(t.groupStarts[len(t.groupStarts)-1]) }

// TextBytes returns an upper bound of the total length of the distinct values of all labels.
func (t *SeriesTable) TextBytes() int64 { return t.textBytes }

// LastIDs returns the last ID of each row group. The caller must not modify the result.
func (t *SeriesTable) LastIDs() []ID { return t.lastIDs }

// Group returns the row group that holds a row.
func (t *SeriesTable) Group(row uint32) int {
	next, _ := slices.BinarySearch(t.groupStarts, row+1)
	return next - 1
}

// GroupRows returns the rows [first, end) of a row group.
func (t *SeriesTable) GroupRows(group int) (first, end uint32) {
	return t.groupStarts[group], t.groupStarts[group+1]
}

// IDs holds the IDs of consecutive rows.
type IDs []ID

// MemorySize returns the memory held by ids, in bytes.
func (ids IDs) MemorySize() int64 { return 16 * int64(len(ids)) }

// ReadIDs reads the IDs of a row group from r, into buf if that has room.
func (t *SeriesTable) ReadIDs(r io.ReaderAt, group int, buf IDs) (ids IDs, err error) {
	defer func() { err = wrapReadError(fmt.Sprint("IDs of row group ", group), recover(), err) }()
	c := tableChunks.Get().(*tableChunk)
	defer tableChunks.Put(c)
	if err := c.read(&t.footer, r, group, idColumn); err != nil {
		return nil, err
	}
	if len(c.page) != 16*c.rows {
		return nil, fmt.Errorf("got %d bytes for %d IDs", len(c.page), c.rows)
	}
	ids = slices.Grow(buf[:0], c.rows)[:c.rows]
	for i := range ids {
		ids[i] = decodeID(c.page[16*i:])
	}
	return ids, nil
}

var tableChunks = sync.Pool{New: func() any { return new(tableChunk) }}

// tableChunk holds one column chunk of a series table, in the layout that WriteTable produces. Unlike parquet-go's
// reader, it does not box each value. Its methods panic on malformed pages.
type tableChunk struct {
	rows, values          int // values counts the levels of a label column.
	raw, page, dictionary []byte
	// For a label column:
	offsets       []int     // Start of each dictionary entry, and then the end of the last.
	encodedLevels [2][]byte // Repetition and definition levels.
	width         int       // Bytes per index.
	indexes       []byte
}

func (c *tableChunk) read(f *footer, r io.ReaderAt, group, column int) (err error) {
	chunk := f.chunk(group, column)
	start := chunk.start
	size := chunk.end - start
	if size > f.fileSize {
		return fmt.Errorf("column chunk of %d bytes exceeds the file size", size)
	}
	c.rows = int(f.groups[group].rows)
	c.values = int(chunk.values)
	c.raw = slices.Grow(c.raw[:0], int(size))[:size]
	if n, err := r.ReadAt(c.raw, start); n < len(c.raw) {
		return fmt.Errorf("read %d bytes at offset %d: %w", size, start, err)
	}
	dictionary := c.raw[:chunk.dataStart-start]
	page := c.raw[chunk.dataStart-start:]
	if c.page, err = decodePage(c.page, page, &format.PageHeader{}); err != nil {
		return err
	}
	if column == idColumn {
		return nil // IDs have neither a dictionary nor levels.
	}

	if c.dictionary, err = decodePage(c.dictionary, dictionary, &format.PageHeader{}); err != nil {
		return err
	}
	// The dictionary is PLAIN-encoded: each entry follows its 4-byte length.
	c.offsets = append(c.offsets[:0], 0)
	for pos := 0; pos < len(c.dictionary); {
		pos += 4 + int(binary.LittleEndian.Uint32(c.dictionary[pos:]))
		c.offsets = append(c.offsets, pos)
	}

	// The page holds both lists of levels, each after its length, then the bit width and the indexes.
	c.page = append(c.page, 0, 0, 0) // index reads four bytes.
	rest := c.page
	for i := range c.encodedLevels {
		end := 4 + binary.LittleEndian.Uint32(rest)
		c.encodedLevels[i] = rest[4:end]
		rest = rest[end:]
	}
	// WriteTable emits a single bit-packed run with a width of whole bytes, so the indexes are a plain array.
	_, n := binary.Uvarint(rest[1:]) // The header of the only run.
	c.width = int(rest[0] / 8)
	c.indexes = rest[1+n:]
	return nil
}

// levels decodes Parquet's description of the map, which has an entry for each label. A repetition level of 0 starts a
// row, and a definition level of 0 stands for a row without labels. For example, the rows {a, b}, {} and {c} have the
// repetitions 0, 1, 0, 0 and the definitions 1, 1, 0, 1.
func (c *tableChunk) levels() (repetitions, definitions []byte, err error) {
	decoder := rle.Encoding{BitWidth: 1}
	repetitions, err = decoder.DecodeLevels(nil, c.encodedLevels[0])
	if err != nil {
		return nil, nil, err
	}
	definitions, err = decoder.DecodeLevels(nil, c.encodedLevels[1])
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
	size := openFileBytes + t.footer.memorySize() + IDs(t.lastIDs).MemorySize() + stringsSize(t.names)
	for _, b := range t.index {
		size += 128 + 2*int64(len(b.values.inline)+len(b.runs.inline))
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

// Has reports whether any series has the label.
func (t *SeriesTable) Has(label string) bool {
	_, ok := t.index[label]
	return ok
}

// LabelSets holds all labels of consecutive rows of a series table.
type LabelSets struct {
	first uint32 // Row in the table.
	// A shape is the sorted list of a row's label names. Most tables have few distinct shapes.
	shapes    [][]string
	rowShapes []uint32 // Index into shapes, by row.
	values    []string
	indexes   []uint32 // Index into values for each label of each row.
	starts    []int    // Position of each row in indexes.
}

// ReadLabelSets reads the labels of row groups [from, to) from r.
func (t *SeriesTable) ReadLabelSets(r io.ReaderAt, from, to int) (s *LabelSets, err error) {
	defer func() { err = wrapReadError("labels", recover(), err) }()
	s = &LabelSets{first: t.groupStarts[from]}
	c := tableChunks.Get().(*tableChunk)
	defer tableChunks.Put(c)
	for group := from; group < to; group++ {
		if err := s.appendGroup(c, &t.footer, r, group); err != nil {
			return nil, fmt.Errorf("row group %d: %w", group, err)
		}
	}
	return s, nil
}

func (s *LabelSets) appendGroup(c *tableChunk, f *footer, r io.ReaderAt, group int) error {
	if err := c.read(f, r, group, nameColumn); err != nil {
		return err
	}
	count, err := s.appendShapes(c)
	if err != nil {
		return err
	}
	if err := c.read(f, r, group, valueColumn); err != nil {
		return err
	}

	first := uint32(len(s.values))
	s.values = c.appendEntries(s.values)
	s.indexes = slices.Grow(s.indexes, count)
	for i := range count {
		index := first + c.index(i)
		if int(index) >= len(s.values) {
			return fmt.Errorf("label value %d out of range: there are %d values", index, len(s.values))
		}
		s.indexes = append(s.indexes, index)
	}
	return nil
}

// appendShapes appends the rows whose label names c holds, and returns their number of labels.
func (s *LabelSets) appendShapes(c *tableChunk) (count int, err error) {
	repetitions, definitions, err := c.levels()
	if err != nil {
		return 0, err
	}
	names := c.appendEntries(nil)
	known := map[string]uint32{} // Shapes by their encoded indexes.
	before := len(s.starts)
	s.rowShapes = slices.Grow(s.rowShapes, c.rows)
	s.starts = slices.Grow(s.starts, c.rows)
	for len(repetitions) > 0 {
		levels := len(repetitions) // The row extends to the start of the next one, if any.
		if i := bytes.IndexByte(repetitions[1:], 0); i >= 0 {
			levels = 1 + i
		}
		n := levels * int(definitions[0]) // A row without labels has one level too.
		key := c.indexes[count*c.width : (count+n)*c.width]
		shape, ok := known[string(key)]
		if !ok {
			shape = uint32(len(s.shapes))
			s.shapes = append(s.shapes, make([]string, n))
			known[string(key)] = shape
			for i := range n {
				s.shapes[shape][i] = names[c.index(count+i)]
			}
		}
		s.rowShapes = append(s.rowShapes, shape)
		// s.indexes has only the earlier row groups so far. appendGroup adds this one's values in the same order.
		s.starts = append(s.starts, len(s.indexes)+count)
		repetitions = repetitions[levels:]
		definitions = definitions[levels:]
		count += n
	}
	if len(s.starts)-before != c.rows {
		return 0, fmt.Errorf("got %d label sets for %d rows", len(s.starts)-before, c.rows)
	}
	return count, nil
}

// MemorySize estimates the memory held by s, in bytes.
func (s *LabelSets) MemorySize() int64 {
	size := int64(len(s.indexes))*4 + int64(len(s.starts))*12 + stringsSize(s.values)
	for _, shape := range s.shapes {
		size += 24 + int64(len(shape))*16
	}
	return size
}

// All yields the names and values of the labels in a row of the table, sorted by name.
func (s *LabelSets) All(row uint32) iter.Seq2[string, string] {
	return func(yield func(name, value string) bool) {
		indexes := s.indexes[s.starts[row-s.first]:]
		for i, name := range s.shapes[s.rowShapes[row-s.first]] {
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

// Verify reads the whole table from r, and checks that it has the given IDs.
func (t *SeriesTable) Verify(r io.ReaderAt, want []ID) error {
	if t.Len() != len(want) {
		return fmt.Errorf("got %d series IDs, but %d were written", t.Len(), len(want))
	}
	for group := range t.lastIDs {
		ids, err := t.ReadIDs(r, group, nil)
		if err != nil {
			return err
		}
		if first, end := t.GroupRows(group); !slices.Equal(ids, want[first:end]) {
			return errors.New("series IDs differ from those written")
		}
		if _, err := t.ReadLabelSets(r, group, group+1); err != nil {
			return err
		}
	}
	return t.verifyLabels(r)
}

// open opens a Parquet file. It defers loading page indexes, and skips the leading magic bytes to save a request.
func open(r io.ReaderAt, size int64) (*parquet.File, error) {
	return parquet.OpenFile(r, size, parquet.SkipPageIndex(true), parquet.SkipBloomFilters(true),
		parquet.SkipMagicBytes(true), parquet.ReadBufferSize(64<<10))
}

// MetadataChecksum returns the CRC-32C of a file's trailing metadata. Parquet itself checksums only pages.
func MetadataChecksum(r io.ReaderAt, size int64) (uint32, error) {
	metadata, err := readMetadata(r, size)
	return crc32.Checksum(metadata, crc32.MakeTable(crc32.Castagnoli)), err
}

// trailerSize is the size of the metadata's length and of the magic bytes, which end a file.
const trailerSize = 8

// readMetadata returns a file's metadata, including the trailer.
func readMetadata(r io.ReaderAt, size int64) ([]byte, error) {
	trailer := make([]byte, trailerSize)
	if n, err := r.ReadAt(trailer, size-trailerSize); n < trailerSize {
		return nil, fmt.Errorf("read last %d of %d bytes: %w", trailerSize, size, err)
	}
	length := int64(binary.LittleEndian.Uint32(trailer)) + trailerSize
	if length > size {
		return nil, fmt.Errorf("metadata length %d exceeds file size %d", length, size)
	}
	metadata := make([]byte, length)
	if n, err := r.ReadAt(metadata, size-length); int64(n) < length {
		return nil, fmt.Errorf("read last %d of %d bytes: %w", length, size, err)
	}
	return metadata, nil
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
