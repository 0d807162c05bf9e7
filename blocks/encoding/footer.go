package encoding

import (
	"cmp"
	"unsafe"

	"github.com/parquet-go/parquet-go"
)

// footer holds what reads need of a file's Parquet metadata. Unlike a parquet.File, it does not retain the reader that
// the file was opened with, so it can be cached.
type footer struct {
	fileSize int64
	groups   []rowGroup
}

type rowGroup struct {
	rows    int64
	columns []columnChunk
}

// columnChunk locates one column of a row group. The dictionary page, if any, takes the bytes [start, dataStart), and
// the data pages take [dataStart, end).
type columnChunk struct {
	start, dataStart, end int64
	values                int64
	offsetIndexStart      int64
	offsetIndexSize       int64
}

func newFooter(file *parquet.File) footer {
	groups := make([]rowGroup, len(file.Metadata().RowGroups))
	for i, g := range file.Metadata().RowGroups {
		groups[i] = rowGroup{rows: g.NumRows, columns: make([]columnChunk, len(g.Columns))}
		for j, c := range g.Columns {
			start := cmp.Or(c.MetaData.DictionaryPageOffset, c.MetaData.DataPageOffset)
			groups[i].columns[j] = columnChunk{
				start:            start,
				dataStart:        c.MetaData.DataPageOffset,
				end:              start + c.MetaData.TotalCompressedSize,
				values:           c.MetaData.NumValues,
				offsetIndexStart: c.OffsetIndexOffset,
				offsetIndexSize:  int64(c.OffsetIndexLength),
			}
		}
	}
	return footer{fileSize: file.Size(), groups: groups}
}

func (f *footer) chunk(group, column int) *columnChunk { return &f.groups[group].columns[column] }

func (f *footer) memorySize() (size int64) {
	for _, g := range f.groups {
		size += int64(unsafe.Sizeof(g)) + int64(len(g.columns))*int64(unsafe.Sizeof(columnChunk{}))
	}
	return size
}
