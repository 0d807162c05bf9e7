package encoding

import (
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/parquet-go/parquet-go"
)

// EachChunk calls fn for each native histogram chunk in rows [first, first+n). fn may retain the chunk. r must read the
// same bytes that the file was opened with.
func (f *File) EachChunk(r io.ReaderAt, first, n int64, fn func(chunk []byte) error) (err error) {
	defer func() { err = wrapReadError("chunks", recover(), err) }()
	if f.indexes.chunk < 0 {
		return errors.New("file has no chunk column")
	}
	if first < 0 || n < 0 || first+n > f.numRows() {
		return fmt.Errorf("rows [%d, %d) out of range: file has %d rows", first, first+n, f.numRows())
	}
	for group := 0; n > 0; group++ {
		start, end := f.groupStarts[group], f.groupStarts[group+1]
		if first >= end {
			continue
		}
		rows := min(n, end-first)
		if err := f.eachChunkInGroup(r, group, first-start, rows, fn); err != nil {
			return err
		}
		first, n = first+rows, n-rows
	}
	return nil
}

func (f *File) eachChunkInGroup(r io.ReaderAt, group int, first, n int64, fn func([]byte) error) error {
	column := f.file.RowGroups()[group].ColumnChunks()[f.indexes.chunk].(*parquet.FileColumnChunk)
	pages := column.PagesFrom(r)
	defer pages.Close() // Only releases memory.
	if first > 0 {
		if _, err := column.OffsetIndexFrom(r); err != nil { // Without the index, seeking reads all earlier pages.
			return err
		}
		if err := pages.SeekToRow(first); err != nil {
			return err
		}
	}
	values := make([]parquet.Value, 64)
	for n > 0 {
		page, err := pages.ReadPage()
		if errors.Is(err, io.EOF) {
			return io.ErrUnexpectedEOF
		}
		if err != nil {
			return err
		}
		reader := page.Values()
		for err = nil; n > 0 && err == nil; {
			var count int
			count, err = reader.ReadValues(values[:min(n, int64(len(values)))])
			for _, v := range values[:count] {
				if err := fn(slices.Clone(v.ByteArray())); err != nil {
					parquet.Release(page)
					return err
				}
			}
			n -= int64(count)
		}
		parquet.Release(page)
		if err != nil && !errors.Is(err, io.EOF) {
			return err
		}
	}
	return nil
}
