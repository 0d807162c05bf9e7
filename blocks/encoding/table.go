package columns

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

// rowsAtOnce is how many values of a column are handed to the Parquet writer at one time.
const rowsAtOnce = 4096

// rowsOfGroup bounds the rows of a row group, which a writer holds in memory, compressed.
const rowsOfGroup = 1 << 20

// WriteTable writes the table of label sets of a day: the IDs, which are sorted, and a column for each label name. An
// absent label is an empty string, as in Prometheus. names are all label names but __name__; labelsOf returns the
// labels of a row, in which others are ignored.
func WriteTable(w io.Writer, ids []ID, names []string, labelsOf func(row int) (labels.Labels, error)) error {
	names = slices.Compact(slices.Sorted(slices.Values(names)))
	group, root := parquet.Group{}, parquet.Group{"series": parquet.UUID()}
	for _, name := range names {
		group[name] = parquet.Encoded(parquet.String(), &parquet.RLEDictionary)
	}
	if len(names) > 0 {
		root["labels"] = group
	}
	out := parquet.NewGenericWriter[any](w, parquet.NewSchema("series", root), parquet.Compression(&parquet.Zstd))
	values := make([][]parquet.Value, len(names)+1) // by column, which Parquet sorts by name: the ID comes last
	for from := 0; from < len(ids); from += rowsAtOnce {
		to := min(from+rowsAtOnce, len(ids))
		for row := from; row < to; row++ {
			ls, err := labelsOf(row)
			if err != nil {
				return fmt.Errorf("read the labels of series %d of %d: %w", row, len(ids), err)
			}
			for i, name := range names {
				values[i] = append(values[i], parquet.ByteArrayValue([]byte(ls.Get(name))).Level(0, 0, i))
			}
			id := ids[row].Bytes()
			values[len(names)] = append(values[len(names)], parquet.FixedLenByteArrayValue(id[:]).Level(0, 0, len(names)))
		}
		if err := writeRows(out, values); err != nil {
			return err
		}
		if to%rowsOfGroup == 0 {
			if err := out.Flush(); err != nil {
				return err
			}
		}
	}
	return out.Close()
}

// writeRows appends rows, given by column, and empties the columns.
func writeRows(out *parquet.GenericWriter[any], values [][]parquet.Value) error {
	for i, column := range out.ColumnWriters() {
		if _, err := column.WriteRowValues(values[i]); err != nil {
			return err
		}
		values[i] = values[i][:0]
	}
	return nil
}

// Table is the table of label sets of a day.
type Table struct {
	// IDs are those of its rows, sorted.
	IDs     []ID
	file    *parquet.File
	names   []string       // of the labels, sorted
	columns map[string]int // by label
}

// Labels is the column of one label: the value of a row is Values[Of[row]]. A value may stand there twice.
type Labels struct {
	Values []string
	Of     []uint32
}

// OpenTable opens the table in r, which has size bytes, and reads its IDs.
func OpenTable(r io.ReaderAt, size int64) (t *Table, err error) {
	defer func() { err = malformed("table of label sets", recover(), err) }()
	t = &Table{columns: map[string]int{}}
	if t.file, err = open(r, size); err != nil {
		return nil, err
	}
	ids := -1
	for i, path := range t.file.Schema().Columns() {
		switch {
		case len(path) == 1 && path[0] == "series":
			ids = i
		case len(path) == 2 && path[0] == "labels":
			t.names, t.columns[path[1]] = append(t.names, path[1]), i
		}
	}
	slices.Sort(t.names)
	if ids < 0 {
		return nil, errors.New("it has no column series")
	}
	t.IDs = make([]ID, 0, t.file.NumRows())
	err = eachPage(t.file, r, ids, func(p parquet.Page) error {
		data := p.Data()
		bytes, width := data.FixedLenByteArray()
		if width != 16 {
			return fmt.Errorf("an ID has %d bytes", width)
		}
		for ; len(bytes) >= width; bytes = bytes[width:] {
			t.IDs = append(t.IDs, idOf(bytes))
		}
		return nil
	})
	if err == nil && int64(len(t.IDs)) != t.file.NumRows() {
		err = fmt.Errorf("it has %d rows and %d IDs", t.file.NumRows(), len(t.IDs))
	}
	return t, err
}

// Names returns the labels that any series has, sorted. They must not be changed.
func (t *Table) Names() []string { return t.names }

// Has tells whether any series has the label.
func (t *Table) Has(label string) bool {
	_, ok := t.columns[label]
	return ok
}

// Labels reads the column of a label from r. Where no series has the label it returns nil.
func (t *Table) Labels(r io.ReaderAt, name string) (ls *Labels, err error) {
	defer func() { err = malformed("column of label "+name, recover(), err) }()
	column, ok := t.columns[name]
	if !ok {
		return nil, nil
	}
	ls = &Labels{Of: make([]uint32, 0, len(t.IDs))}
	var last parquet.Dictionary // each row group has one
	first := uint32(0)          // where its values begin
	err = eachPage(t.file, r, column, func(p parquet.Page) error {
		dictionary := p.Dictionary()
		if dictionary == nil {
			return errors.New("it has a page without a dictionary")
		}
		if dictionary != last {
			last, first = dictionary, uint32(len(ls.Values))
			for i := range dictionary.Len() {
				ls.Values = append(ls.Values, string(dictionary.Index(int32(i)).ByteArray()))
			}
		}
		data := p.Data()
		for _, i := range data.Int32() {
			if int(i) < 0 || int(i) >= dictionary.Len() {
				return fmt.Errorf("value %d of %d", i, dictionary.Len())
			}
			ls.Of = append(ls.Of, first+uint32(i))
		}
		return nil
	})
	if err == nil && len(ls.Of) != len(t.IDs) {
		err = fmt.Errorf("it has %d values for %d rows", len(ls.Of), len(t.IDs))
	}
	return ls, err
}

// open opens a Parquet file without its page indexes, which are read where they are needed. Its first bytes would cost
// a request and tell nothing.
func open(r io.ReaderAt, size int64) (*parquet.File, error) {
	return parquet.OpenFile(r, size, parquet.SkipPageIndex(true), parquet.SkipBloomFilters(true),
		parquet.SkipMagicBytes(true), parquet.ReadBufferSize(64<<10))
}

// MetadataSum returns a checksum of the metadata at the end of a file, by which all else is found. Pages have checksums
// of their own, which every reader compares.
func MetadataSum(r io.ReaderAt, size int64) (uint32, error) {
	const end = 8 // the length of what is before, and a magic number
	last := make([]byte, end)
	if n, err := r.ReadAt(last, size-end); n < end {
		return 0, fmt.Errorf("read the last %d of %d bytes: %w", end, size, err)
	}
	length := int64(binary.LittleEndian.Uint32(last)) + end
	if length > size {
		return 0, fmt.Errorf("its metadata have %d bytes, and all of it %d", length, size)
	}
	metadata := make([]byte, length)
	if n, err := r.ReadAt(metadata, size-length); int64(n) < length {
		return 0, fmt.Errorf("read the last %d of %d bytes: %w", length, size, err)
	}
	return crc32.Checksum(metadata, crc32.MakeTable(crc32.Castagnoli)), nil
}

// eachPage reads a column of all row groups.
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

// malformed is err, or what the Parquet reader panicked with, as an error about this part of a file. It has no kind:
// bucket.Judge tells whether the file is damaged.
func malformed(what string, panicked any, err error) error {
	if panicked != nil {
		err = fmt.Errorf("%v", panicked)
	}
	if err == nil {
		return nil
	}
	return fmt.Errorf("read %s: %w", what, err)
}
