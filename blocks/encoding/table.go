package encoding

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"slices"

	"github.com/parquet-go/parquet-go"
	"github.com/prometheus/prometheus/model/labels"
)

// writeBatchRows is the number of rows passed to the Parquet writer per call.
const writeBatchRows = 4096

// defaultRowGroupRows bounds the writer's memory, because it buffers a whole compressed row group.
const defaultRowGroupRows = 1 << 20

// WriteTable writes a block's series table, with one row per ID and one column per label name. ids must be sorted, and
// names must not include __name__. Labels not in names are ignored; absent labels are stored as empty strings.
func WriteTable(w io.Writer, ids []ID, names []string, rowLabels func(row int) (labels.Labels, error)) error {
	names = slices.Compact(slices.Sorted(slices.Values(names)))
	group, root := parquet.Group{}, parquet.Group{"series": parquet.UUID()}
	for _, name := range names {
		group[name] = parquet.Encoded(parquet.String(), &parquet.RLEDictionary)
	}
	if len(names) > 0 {
		root["labels"] = group
	}
	out := parquet.NewGenericWriter[any](w, parquet.NewSchema("series", root), parquet.Compression(&parquet.Zstd))
	values := make([][]parquet.Value, len(names)+1) // Columns are sorted by name, so the ID is last.
	for from := 0; from < len(ids); from += writeBatchRows {
		to := min(from+writeBatchRows, len(ids))
		for row := from; row < to; row++ {
			ls, err := rowLabels(row)
			if err != nil {
				return fmt.Errorf("read labels of series %d of %d: %w", row, len(ids), err)
			}
			for i, name := range names {
				values[i] = append(values[i], parquet.ByteArrayValue([]byte(ls.Get(name))).Level(0, 0, i))
			}
			id, idColumn := ids[row].Bytes(), len(names)
			values[idColumn] = append(values[idColumn], parquet.FixedLenByteArrayValue(id[:]).Level(0, 0, idColumn))
		}
		if err := writeRows(out, values); err != nil {
			return err
		}
		if to%defaultRowGroupRows == 0 {
			if err := out.Flush(); err != nil {
				return err
			}
		}
	}
	return out.Close()
}

// writeRows writes the buffered columns and truncates them.
func writeRows(out *parquet.GenericWriter[any], values [][]parquet.Value) error {
	for i, column := range out.ColumnWriters() {
		if _, err := column.WriteRowValues(values[i]); err != nil {
			return err
		}
		values[i] = values[i][:0]
	}
	return nil
}

// SeriesTable holds the label sets of a block, without metric names.
type SeriesTable struct {
	// IDs holds the ID of each row, in ascending order.
	IDs     []ID
	file    *parquet.File
	names   []string       // Sorted label names.
	columns map[string]int // Column index by label name.
}

// LabelColumn is a dictionary-encoded label: the value of a row is Values[Indexes[row]]. Values may contain duplicates.
type LabelColumn struct {
	Values  []string
	Indexes []uint32
}

// OpenTable opens the series table in r and loads its IDs.
func OpenTable(r io.ReaderAt, size int64) (t *SeriesTable, err error) {
	defer func() { err = wrapReadError("series table", recover(), err) }()
	t = &SeriesTable{columns: map[string]int{}}
	if t.file, err = open(r, size); err != nil {
		return nil, err
	}
	idColumn := -1
	for i, path := range t.file.Schema().Columns() {
		switch {
		case len(path) == 1 && path[0] == "series":
			idColumn = i
		case len(path) == 2 && path[0] == "labels":
			t.names, t.columns[path[1]] = append(t.names, path[1]), i
		}
	}
	slices.Sort(t.names)
	if idColumn < 0 {
		return nil, errors.New("missing series column")
	}
	t.IDs = make([]ID, 0, t.file.NumRows())
	err = eachPage(t.file, r, idColumn, func(p parquet.Page) error {
		data := p.Data()
		bytes, width := data.FixedLenByteArray()
		if width != 16 {
			return fmt.Errorf("invalid series ID length %d", width)
		}
		for ; len(bytes) >= width; bytes = bytes[width:] {
			t.IDs = append(t.IDs, decodeID(bytes))
		}
		return nil
	})
	if err == nil && int64(len(t.IDs)) != t.file.NumRows() {
		err = fmt.Errorf("table has %d rows but %d IDs", t.file.NumRows(), len(t.IDs))
	}
	return t, err
}

// Names returns the sorted label names. The caller must not modify the result.
func (t *SeriesTable) Names() []string { return t.names }

// Has reports whether any series has the label.
func (t *SeriesTable) Has(label string) bool {
	_, ok := t.columns[label]
	return ok
}

// ReadLabel reads a label's column from r. It returns nil if no series has the label.
func (t *SeriesTable) ReadLabel(r io.ReaderAt, name string) (col *LabelColumn, err error) {
	defer func() { err = wrapReadError("label column "+name, recover(), err) }()
	column, ok := t.columns[name]
	if !ok {
		return nil, nil
	}
	col = &LabelColumn{Indexes: make([]uint32, 0, len(t.IDs))}
	var last parquet.Dictionary // Each row group has its own dictionary.
	first := uint32(0)          // Offset of that dictionary in col.Values.
	err = eachPage(t.file, r, column, func(p parquet.Page) error {
		dictionary := p.Dictionary()
		if dictionary == nil {
			return errors.New("page has no dictionary")
		}
		if dictionary != last {
			last, first = dictionary, uint32(len(col.Values))
			for i := range dictionary.Len() {
				col.Values = append(col.Values, string(dictionary.Index(int32(i)).ByteArray()))
			}
		}
		data := p.Data()
		for _, i := range data.Int32() {
			if int(i) < 0 || int(i) >= dictionary.Len() {
				return fmt.Errorf("index %d out of range: dictionary has %d values", i, dictionary.Len())
			}
			col.Indexes = append(col.Indexes, first+uint32(i))
		}
		return nil
	})
	if err == nil && len(col.Indexes) != len(t.IDs) {
		err = fmt.Errorf("got %d values for %d rows", len(col.Indexes), len(t.IDs))
	}
	return col, err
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

func eachPage(f *parquet.File, r io.ReaderAt, column int, read func(parquet.Page) error) error {
	for _, group := range f.RowGroups() {
		pages := group.ColumnChunks()[column].(*parquet.FileColumnChunk).PagesFrom(r)
		for {
			page, err := pages.ReadPage()
			if err == nil {
				err = read(page)
				parquet.Release(page)
			}
			if errors.Is(err, io.EOF) {
				break
			}
			if err != nil {
				pages.Close()
				return err
			}
		}
		if err := pages.Close(); err != nil {
			return err
		}
	}
	return nil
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
