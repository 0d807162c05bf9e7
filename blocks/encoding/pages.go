package encoding

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"io"
	"slices"
	"sort"

	"github.com/parquet-go/bitpack"
	"github.com/parquet-go/parquet-go"
	"github.com/parquet-go/parquet-go/encoding/thrift"
	"github.com/parquet-go/parquet-go/format"
)

// columnReader reads a numeric column. It holds one decompressed page and decodes only as far as requested. It replaces
// parquet-go's reader, which materializes whole pages and spends more time allocating and copying than decoding.
type columnReader struct {
	file   *File
	r      io.ReaderAt
	name   string
	column int

	group       int                   // Row group of the current page.
	pages       []format.PageLocation // Pages of that row group; nil until loaded.
	buf         []byte                // Read buffer.
	bufOffset   int64                 // File offset of buf.
	lastPageEnd int64                 // File offset just past the last page read.
	page        []byte                // Decompressed current page.
	first, end  int64                 // The page holds rows [first, end).

	decoder pageDecoder
	row     int64 // File row of decoder.values[0].
}

func (cr *columnReader) reset(f *File, r io.ReaderAt, name string, column int) {
	*cr = columnReader{file: f, r: r, name: name, column: column, buf: cr.buf[:0], page: cr.page[:0]}
}

// append appends the values of rows [first, first+n) to dst. Floats are returned as bits.
func (cr *columnReader) append(dst []int64, first, n int64) (_ []int64, err error) {
	defer func() {
		if err = wrapReadError(cr.name, recover(), err); err != nil {
			if cr.pages != nil {
				cr.file.offsetIndexes[cr.group][cr.column].Store(nil)
			}
			cr.end, cr.pages = 0, nil // Force a reload.
		}
	}()
	dst = slices.Grow(dst, int(n))
	for n > 0 {
		if first < cr.first || first >= cr.end {
			if err := cr.load(first); err != nil {
				return dst, err
			}
		}
		if first < cr.row {
			if err := cr.rewind(); err != nil {
				return dst, err
			}
		}
		switch end := cr.row + int64(len(cr.decoder.values)); {
		case first < end:
			vals := cr.decoder.values[first-cr.row:]
			vals = vals[:min(n, int64(len(vals)))]
			dst = append(dst, vals...)
			first, n = first+int64(len(vals)), n-int64(len(vals))
		case first == end && min(n, cr.decoder.remaining) >= deltaBlockSize: // Decode a full block directly into dst.
			dst = dst[:len(dst)+deltaBlockSize]
			if err := cr.decoder.decode((*[deltaBlockSize]int64)(dst[len(dst)-deltaBlockSize:])); err != nil {
				return dst, err
			}
			first, n = first+deltaBlockSize, n-deltaBlockSize
			cr.row, cr.decoder.values = first, nil
		default:
			if err := cr.decoder.next(); err != nil {
				return dst, err
			}
			cr.row = end
		}
	}
	return dst, nil
}

func (cr *columnReader) load(row int64) error {
	cr.first, cr.end = 0, 0
	groups := cr.file.groupStarts
	if row < 0 || row >= cr.file.numRows() {
		return fmt.Errorf("row %d out of range: file has %d rows", row, cr.file.numRows())
	}
	if cr.pages == nil || row < groups[cr.group] || row >= groups[cr.group+1] {
		cr.group = sort.Search(len(groups), func(i int) bool { return groups[i] > row }) - 1
		var err error
		if cr.pages, err = cr.file.pageLocations(cr.r, cr.group, cr.column); err != nil {
			return err
		}
	}
	groupStart := groups[cr.group]
	i := sort.Search(len(cr.pages), func(i int) bool { return groupStart+cr.pages[i].FirstRowIndex > row }) - 1
	if i < 0 {
		return fmt.Errorf("no page contains row %d", row)
	}
	first, last := groupStart+cr.pages[i].FirstRowIndex, groups[cr.group+1]
	if i+1 < len(cr.pages) {
		last = groupStart + cr.pages[i+1].FirstRowIndex
	}
	if err := cr.read(cr.pages[i].Offset, int(cr.pages[i].CompressedPageSize)); err != nil {
		return fmt.Errorf("page %d of %d: %w", i, len(cr.pages), err)
	}
	cr.first, cr.end = first, last
	return cr.rewind()
}

// pageLocations returns the offset index of a column chunk. It is cached until a read fails.
func (f *File) pageLocations(r io.ReaderAt, group, column int) ([]format.PageLocation, error) {
	if cached := f.offsetIndexes[group][column].Load(); cached != nil {
		return *cached, nil
	}
	chunk := &f.file.Metadata().RowGroups[group].Columns[column]
	b := make([]byte, chunk.OffsetIndexLength)
	if n, err := r.ReadAt(b, chunk.OffsetIndexOffset); n < len(b) {
		return nil, fmt.Errorf("read %d bytes at offset %d: %w", len(b), chunk.OffsetIndexOffset, err)
	}
	var index format.OffsetIndex
	if err := thrift.Unmarshal(new(thrift.CompactProtocol), b, &index); err != nil {
		return nil, fmt.Errorf("decode offset index: %w", err)
	}
	if err := checkPages(index.PageLocations, &chunk.MetaData, f.file.Size()); err != nil {
		return nil, err
	}
	pages := []format.PageLocation(index.PageLocations)
	f.offsetIndexes[group][column].Store(&pages)
	return pages, nil
}

// checkPages verifies that the pages exactly tile the column chunk. The offset index has no checksum, and a wrong
// offset would return another series' samples. A wrong row index is detected later, from the page's value count.
func checkPages(pages []format.PageLocation, chunk *format.ColumnMetaData, size int64) error {
	pos, end := chunk.DataPageOffset, chunk.DataPageOffset+chunk.TotalCompressedSize
	for i, p := range pages {
		if p.Offset != pos || p.CompressedPageSize < 0 {
			return fmt.Errorf("page %d starts at offset %d, want %d", i, p.Offset, pos)
		}
		pos += int64(p.CompressedPageSize)
	}
	if pos != end || end > size {
		return fmt.Errorf("pages end at offset %d, want %d (file size %d)", pos, end, size)
	}
	return nil
}

// read loads a page and verifies its checksum. The page header has no checksum, but a wrong size in it is caught by
// comparison with the offset index.
func (cr *columnReader) read(offset int64, size int) error {
	raw, err := cr.bytes(offset, size)
	if err != nil {
		return err
	}
	var header format.PageHeader
	in := new(thrift.CompactProtocol).NewReaderFromBytes(raw)
	if err := thrift.NewDecoder(in).Decode(&header); err != nil {
		return fmt.Errorf("decode page header: %w", err)
	}
	data := raw[in.BytesRead():]
	if n, crc := int(header.CompressedPageSize), crc32.ChecksumIEEE(data); n != len(data) || crc != uint32(header.CRC) {
		return fmt.Errorf("corrupt page: got %d bytes with checksum %08x, want %d bytes with checksum %08x",
			len(data), crc, n, uint32(header.CRC))
	}
	if cr.page, err = parquet.Zstd.Decode(cr.page, data); err != nil {
		return fmt.Errorf("decompress page: %w", err)
	}
	cr.page = slices.Grow(cr.page, bitpack.PaddingInt64)
	return nil
}

// readAheadBytes is the read size when pages are accessed sequentially.
const readAheadBytes = 64 << 10

// bytes returns a byte range of the file. The result is valid until the next call.
func (cr *columnReader) bytes(offset int64, size int) ([]byte, error) {
	if pos := offset - cr.bufOffset; pos < 0 || pos+int64(size) > int64(len(cr.buf)) {
		want := size
		if offset == cr.lastPageEnd {
			chunk := &cr.file.file.Metadata().RowGroups[cr.group].Columns[cr.column].MetaData
			want = max(size, int(min(readAheadBytes, chunk.DataPageOffset+chunk.TotalCompressedSize-offset)))
		}
		cr.buf = slices.Grow(cr.buf[:0], want)[:want]
		if n, err := cr.r.ReadAt(cr.buf, offset); n < want {
			cr.buf = cr.buf[:0]
			return nil, fmt.Errorf("read %d bytes at offset %d: %w", want, offset, err)
		}
		cr.bufOffset = offset
	}
	cr.lastPageEnd = offset + int64(size)
	return cr.buf[offset-cr.bufOffset:][:size], nil
}

func (cr *columnReader) rewind() error {
	cr.row = cr.first
	return cr.decoder.reset(cr.page, cr.end-cr.first)
}

// DELTA_BINARY_PACKED stores values in blocks (unrelated to TSDB blocks). Each value is the sum of its predecessor, the
// block's minimum delta and a bit-packed remainder. A block is split into miniblocks, each with its own bit width.
const (
	deltaBlockSize = 128
	miniblocks     = 4
	miniblockSize  = deltaBlockSize / miniblocks
)

// pageDecoder decodes a page one block at a time.
type pageDecoder struct {
	floats    bool    // The page holds PLAIN-encoded doubles.
	values    []int64 // Values of the current block.
	rest      []byte  // Undecoded bytes.
	remaining int64   // Number of undecoded values.
	last      int64   // Last decoded value.
	block     [deltaBlockSize]int64
}

// reset starts decoding a page and checks that it has the expected number of rows.
func (d *pageDecoder) reset(page []byte, rows int64) error {
	d.values, d.rest, d.remaining = nil, page, rows
	if d.floats {
		if int64(len(page)) != 8*rows {
			return fmt.Errorf("invalid page size %d for %d floats", len(page), rows)
		}
		return nil
	}
	var header [3]uint64
	for i := range header {
		n := 0
		header[i], n = binary.Uvarint(page)
		page = page[max(n, 0):]
	}
	first, n := binary.Varint(page)
	if want := [3]uint64{deltaBlockSize, miniblocks, uint64(rows)}; header != want || n <= 0 {
		return fmt.Errorf("invalid delta header %d, want %d", header, want)
	}
	d.block[0], d.last = first, first
	d.values, d.rest, d.remaining = d.block[:1], page[n:], rows-1
	return nil
}

func (d *pageDecoder) next() error {
	n := min(d.remaining, deltaBlockSize)
	err := d.decode(&d.block)
	d.values = d.block[:n]
	return err
}

func (d *pageDecoder) decode(dst *[deltaBlockSize]int64) error {
	n := min(d.remaining, deltaBlockSize)
	d.remaining -= n
	if d.floats {
		for i := range dst[:n] {
			dst[i] = int64(binary.LittleEndian.Uint64(d.rest[8*i:]))
		}
		d.rest = d.rest[8*n:]
		return nil
	}
	minDelta, size := binary.Varint(d.rest)
	if size <= 0 || len(d.rest) < size+miniblocks || n == 0 {
		return fmt.Errorf("truncated page: %d values missing", d.remaining+n)
	}
	widths, rest := [miniblocks]byte(d.rest[size:]), d.rest[size+miniblocks:]
	last := d.last
	if widths == [miniblocks]byte{} { // Constant delta, typical of timestamps.
		for i := range dst {
			last += minDelta
			dst[i] = last
		}
		d.last, d.rest = last, rest
		return nil
	}
	for i := 0; i < miniblocks; {
		j := i + 1 // Unpack adjacent miniblocks of equal width in one call.
		for j < miniblocks && widths[j] == widths[i] {
			j++
		}
		width, out := widths[i], dst[i*miniblockSize:j*miniblockSize]
		size := int(width) * len(out) / 8
		if width > 64 || size > len(rest) {
			return fmt.Errorf("cannot unpack %d values of %d bits from %d bytes", len(out), width, len(rest))
		}
		if width == 0 {
			clear(out)
		} else {
			bitpack.Unpack(out, rest[:size], uint(width))
		}
		i, rest = j, rest[size:]
	}
	for i := 0; i < len(dst); i += 4 { // Unrolled to shorten the dependency chain of the prefix sum.
		vals := (*[4]int64)(dst[i:])
		a := minDelta + vals[0]
		b := a + minDelta + vals[1]
		c := b + minDelta + vals[2]
		next := last + c + minDelta + vals[3]
		vals[0], vals[1], vals[2], vals[3] = last+a, last+b, last+c, next
		last = next
	}
	d.last, d.rest = last, rest
	return nil
}
