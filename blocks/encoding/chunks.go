package columns

import (
	"errors"
	"fmt"
	"io"

	"github.com/parquet-go/parquet-go"
)

// EachChunk calls f with the chunks of rows [first, first+n) of a file of chunks, as WriteChunk was given them. f may
// keep them. r is a reader of the bytes that the file was opened with.
func (f *File) EachChunk(r io.ReaderAt, first, n int64, each func(chunk []byte) error) (err error) {
	defer func() { err = malformed("chunks", recover(), err) }()
	if f.places.chunk < 0 {
		return errors.New("the file has no chunks")
	}
	if first < 0 || n < 0 || first+n > f.groups[len(f.groups)-1] {
		return fmt.Errorf("rows %d to %d of %d", first, first+n, f.groups[len(f.groups)-1])
	}
	for group := 0; n > 0; group++ {
		begin, end := f.groups[group], f.groups[group+1]
		if first >= end {
			continue
		}
		rows := min(n, end-first)
		if err := f.chunksOf(r, group, first-begin, rows, each); err != nil {
			return err
		}
		first, n = first+rows, n-rows
	}
	return nil
}

// chunksOf does so for rows of one row group.
func (f *File) chunksOf(r io.ReaderAt, group int, first, n int64, each func([]byte) error) error {
	column := f.file.RowGroups()[group].ColumnChunks()[f.places.chunk].(*parquet.FileColumnChunk)
	pages := column.PagesFrom(r)
	defer pages.Close() // which frees memory only
	if first > 0 {
		if _, err := column.OffsetIndexFrom(r); err != nil { // without it, all pages before would be read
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
			var some int
			some, err = reader.ReadValues(values[:min(n, int64(len(values)))])
			for _, v := range values[:some] {
				if err := each(append([]byte(nil), v.ByteArray()...)); err != nil {
					parquet.Release(page)
					return err
				}
			}
			n -= int64(some)
		}
		parquet.Release(page)
		if err != nil && !errors.Is(err, io.EOF) {
			return err
		}
	}
	return nil
}

// verifyChunks is Verify for a file of chunks.
func (f *File) verifyChunks(r io.ReaderAt) error {
	for _, metric := range f.Metrics() {
		p, err := f.Part(metric)
		if err != nil {
			return err
		}
		n := int64(0)
		for _, run := range p.Series {
			n += int64(run.N)
		}
		sum := checksum(0)
		err = f.EachChunk(r, p.First, n, func(chunk []byte) error {
			sum.addChunk(chunk)
			return nil
		})
		if err == nil && sum != p.sum {
			err = fmt.Errorf("the samples of %s have another checksum than when they were written", metric)
		}
		if err != nil {
			return err
		}
	}
	return nil
}
