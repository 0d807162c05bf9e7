package encoding

import (
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"math"
	"slices"
	"sort"
	"sync"

	"github.com/parquet-go/bitpack"
	"github.com/parquet-go/parquet-go/encoding/thrift"
	"github.com/parquet-go/parquet-go/format"
)

// columnReader reads a numeric column. It holds one decompressed page and decodes only as far as requested. It replaces
// parquet-go's reader, which materializes whole pages and spends more time allocating and copying than decoding.
//
// A file consists of row groups, which consist of pages, which are decoded in batches of up to deltaBlockSize rows.
// Rows are numbered from the start of the file, except that PageLocation.FirstRowIndex is relative to its row group.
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
	furthest    int64                 // Highest file offset of a page that has bypassed the cache.
	page        []byte                // Decompressed current page.
	encoding    format.Encoding       // Of the current page.
	first, end  int64                 // The page holds rows [first, end).

	dictionary []byte // PLAIN-encoded dictionary of the row group; empty until a page needs it.

	pageBuf, dictionaryBuf []byte // The memory of page and dictionary, unless those are cached.

	decoder pageDecoder
	row     int64 // File row of decoder.values[0].

	// See appendRows.
	next   int64   // Row after the last one decoded.
	reach  int64   // How far reads have been seen to go back, doubled; 0 if they never have.
	recent []int64 // Values of the rows before next.
}

func (cr *columnReader) reset(f *File, r io.ReaderAt, name string, column int) {
	*cr = columnReader{
		file: f, r: r, name: name, column: column, buf: cr.buf[:0], recent: cr.recent[:0],
		pageBuf: cr.pageBuf, dictionaryBuf: cr.dictionaryBuf,
	}
}

// maxReach limits how many rows a read may go back and still be served from recently decoded values.
const maxReach = 1 << 15

// appendRows appends the values of rows [first, first+n) to dst. Floats are returned as bits.
//
// Going back means decoding a page again from its start, yet some readers visit nearby series out of order: ignoring a
// renamed label or a replica label changes ID.Hash, which reorders the series with the same ID.Locality. Once that
// happens, the reader retains as many decoded rows as it has been asked to go back, so that each row is still decoded
// about once.
func (cr *columnReader) appendRows(dst []int64, first, n int64) (_ []int64, err error) {
	// Under churn, a series has only a few aggregates, so most reads continue within the batch that was decoded last.
	batchEnd := min(cr.end, cr.row+int64(len(cr.decoder.values)))
	if cr.reach == 0 && first >= max(cr.next, cr.row) && first+n <= batchEnd {
		cr.next = first + n
		return append(dst, cr.decoder.values[first-cr.row:][:n]...), nil
	}

	start := cr.next - int64(len(cr.recent)) // cr.recent holds rows [start, cr.next).
	distance := cr.next - first              // How far this read goes back; negative if it skips ahead.
	if first < start && distance <= maxReach {
		cr.reach = max(cr.reach, 2*distance)
	}
	// Retain nothing if no read has gone back yet, or if this one is too large, too far back or invalid.
	if cr.reach == 0 || n > maxReach || distance > maxReach || first < 0 {
		cr.next = first + n
		cr.recent = cr.recent[:0]
		return cr.append(dst, first, n)
	}

	switch {
	case first < start || -distance > cr.reach:
		// The retained rows are of no use. Start over a little before this read, because the next one may go back.
		start = max(0, first-cr.reach/2)
		cr.recent = cr.recent[:0]
		cr.next = start
	case int64(len(cr.recent)) > 2*cr.reach && distance <= cr.reach:
		// Keep only the last cr.reach rows. Waiting for twice as many amortizes the copy.
		kept := copy(cr.recent, cr.recent[int64(len(cr.recent))-cr.reach:])
		cr.recent = cr.recent[:kept]
		start = cr.next - cr.reach
	}
	if first+n > cr.next {
		if cr.recent, err = cr.append(cr.recent, cr.next, first+n-cr.next); err != nil {
			cr.recent = cr.recent[:0]
			return dst, err
		}
		cr.next = first + n
	}
	return append(dst, cr.recent[first-start:][:n]...), nil
}

// append is like appendRows, but always decodes.
func (cr *columnReader) append(dst []int64, first, n int64) (_ []int64, err error) {
	defer func() { err = cr.fail(recover(), err) }()
	dst = slices.Grow(dst, int(n))
	for n > 0 {
		if first < cr.first || first >= cr.end {
			if err := cr.load(first); err != nil {
				return dst, err
			}
			cr.row = math.MaxInt64 // Nothing of the page is decoded yet.
		}
		if first < cr.row {
			if err := cr.rewind(); err != nil {
				return dst, err
			}
		}

		end := cr.row + int64(len(cr.decoder.values)) // The current batch holds rows [cr.row, end).
		switch {
		case first < end:
			vals := cr.decoder.values[first-cr.row:]
			vals = vals[:min(n, int64(len(vals)))]
			dst = append(dst, vals...)
			first += int64(len(vals))
			n -= int64(len(vals))
		case first == end && min(n, cr.decoder.remaining) >= deltaBlockSize: // Decode a full block directly into dst.
			dst = dst[:len(dst)+deltaBlockSize]
			if err := cr.decoder.decode((*[deltaBlockSize]int64)(dst[len(dst)-deltaBlockSize:])); err != nil {
				return dst, err
			}
			first += deltaBlockSize
			n -= deltaBlockSize
			cr.row = first
			cr.decoder.values = nil
		case first >= end+deltaBlockSize:
			batches := (first - end) / deltaBlockSize
			if err := cr.decoder.skip(batches); err != nil {
				return dst, err
			}
			cr.row = end + batches*deltaBlockSize
			cr.decoder.values = nil
		default:
			if err := cr.decoder.next(); err != nil {
				return dst, err
			}
			cr.row = end
		}
	}
	return dst, nil
}

// fail is like wrapReadError. After an error, the next read loads the page and its offset index again, because either
// may have been corrupted in transit.
func (cr *columnReader) fail(panicked any, err error) error {
	err = wrapReadError(cr.name, panicked, err)
	if err == nil {
		return nil
	}
	if cr.pages != nil {
		cr.file.offsetIndexes[cr.group][cr.column].Store(nil)
	}
	cr.end = 0
	cr.pages = nil
	return err
}

// load reads the page that holds a row.
func (cr *columnReader) load(row int64) error {
	cr.first, cr.end = 0, 0
	groups := cr.file.groupStarts
	if row < 0 || row >= cr.file.numRows() {
		return fmt.Errorf("row %d out of range: file has %d rows", row, cr.file.numRows())
	}
	if cr.pages == nil || row < groups[cr.group] || row >= groups[cr.group+1] {
		cr.group = sort.Search(len(groups), func(i int) bool { return groups[i] > row }) - 1
		cr.dictionary = nil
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
	first := groupStart + cr.pages[i].FirstRowIndex
	end := groups[cr.group+1]
	if i+1 < len(cr.pages) {
		end = groupStart + cr.pages[i+1].FirstRowIndex
	}
	if err := cr.read(cr.pages[i], end-first); err != nil {
		return fmt.Errorf("page %d of %d: %w", i, len(cr.pages), err)
	}
	cr.first, cr.end = first, end
	return nil
}

// pageLocations returns the offset index of a column chunk. It is cached until a read fails.
func (f *File) pageLocations(r io.ReaderAt, group, column int) ([]format.PageLocation, error) {
	if cached := f.offsetIndexes[group][column].Load(); cached != nil {
		return *cached, nil
	}

	chunk := f.footer.chunk(group, column)
	b := make([]byte, chunk.offsetIndexSize)
	if n, err := r.ReadAt(b, chunk.offsetIndexStart); n < len(b) {
		return nil, fmt.Errorf("read %d bytes at offset %d: %w", len(b), chunk.offsetIndexStart, err)
	}
	var index format.OffsetIndex
	if err := thrift.Unmarshal(new(thrift.CompactProtocol), b, &index); err != nil {
		return nil, fmt.Errorf("decode offset index: %w", err)
	}
	if err := checkPages(index.PageLocations, chunk, f.footer.fileSize); err != nil {
		return nil, err
	}
	pages := []format.PageLocation(index.PageLocations)
	f.offsetIndexes[group][column].Store(&pages)
	return pages, nil
}

// checkPages verifies that the pages exactly tile the column chunk. The offset index has no checksum, and a wrong
// offset would return another series' samples. A wrong row index is detected later, from the page's value count.
func checkPages(pages []format.PageLocation, chunk *columnChunk, size int64) error {
	pos, end := chunk.dataStart, chunk.end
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

// read loads a data page that must have the given number of rows, and the dictionary if the page needs it.
func (cr *columnReader) read(location format.PageLocation, rows int64) error {
	p, err := cr.fetch(location.Offset, &cr.pageBuf, func() ([]byte, error) {
		return cr.bytes(location.Offset, int(location.CompressedPageSize))
	})
	if err != nil {
		return err
	}
	if p.rows != rows {
		return fmt.Errorf("page has %d rows, want %d", p.rows, rows)
	}
	cr.page = p.data
	cr.encoding = p.encoding
	if cr.encoding != format.RLEDictionary || len(cr.dictionary) > 0 {
		return nil
	}

	chunk := cr.chunk()
	start := chunk.start
	size := chunk.dataStart - start
	if size <= 0 || size > cr.file.footer.fileSize {
		return errors.New("missing dictionary page")
	}
	p, err = cr.fetch(start, &cr.dictionaryBuf, func() ([]byte, error) {
		raw := make([]byte, size) // Reading into cr.buf would discard the pages that were read ahead.
		if n, err := cr.r.ReadAt(raw, start); n < len(raw) {
			return nil, fmt.Errorf("read %d bytes at offset %d: %w", size, start, err)
		}
		return raw, nil
	})
	cr.dictionary = p.data
	return err
}

var pageBuffers = sync.Pool{New: func() any { return new([]byte) }}

// fetch returns the page at a file offset from the cache, or else decompresses what read returns into buf.
func (cr *columnReader) fetch(offset int64, buf *[]byte, read func() ([]byte, error)) (page, error) {
	cache := cr.file.cache
	key := pageKey{file: cr.file.cacheID, offset: offset}
	if cache != nil {
		if p, ok := cache.pages.Get(key); ok {
			return p, nil
		}
	}
	if cr.file.readOnce && offset > cr.furthest {
		// The scan is moving forward, so it does not cache this page. See File.ReadOnce.
		cache = nil
		cr.furthest = offset
	}
	raw, err := read()
	if err != nil {
		return page{}, err
	}

	if cache != nil { // The page is copied, so the cursor needs no buffer of its own.
		buf = pageBuffers.Get().(*[]byte)
		defer pageBuffers.Put(buf)
	}
	var header format.PageHeader
	if *buf, err = decodePage(*buf, raw, &header); err != nil {
		return page{}, err
	}
	*buf = slices.Grow(*buf, bitpack.PaddingInt64) // bitpack.Unpack may read past the end of its input.
	p := page{data: *buf, encoding: header.DataPageHeader.V.Encoding, rows: int64(header.DataPageHeader.V.NumValues)}
	if cache != nil {
		p.data = append(make([]byte, 0, len(p.data)+bitpack.PaddingInt64), p.data...)
		cache.pages.Put(key, p, int64(cap(p.data))+pageOverhead)
	}
	return p, nil
}

func (cr *columnReader) chunk() *columnChunk {
	return cr.file.footer.chunk(cr.group, cr.column)
}

// decodePage verifies a page's checksum and decompresses it into dst. The page header has no checksum, but a wrong size
// in it is caught by comparison with the offset index, and a wrong encoding by pageDecoder.reset.
func decodePage(dst, raw []byte, header *format.PageHeader) ([]byte, error) {
	in := new(thrift.CompactProtocol).NewReaderFromBytes(raw)
	if err := thrift.NewDecoder(in).Decode(header); err != nil {
		return nil, fmt.Errorf("decode page header: %w", err)
	}
	data := raw[in.BytesRead():]
	size := int(header.CompressedPageSize)
	crc := crc32.ChecksumIEEE(data)
	if size != len(data) || crc != uint32(header.CRC) {
		return nil, fmt.Errorf("corrupt page: got %d bytes with checksum %08x, want %d bytes with checksum %08x",
			len(data), crc, size, uint32(header.CRC))
	}
	dst, err := decompress(dst, data)
	if err != nil {
		return nil, fmt.Errorf("decompress page: %w", err)
	}
	return dst, nil
}

// readAheadBytes is the read size when pages are accessed sequentially.
const readAheadBytes = 64 << 10

// bytes returns a byte range of the file. The result is valid until the next call.
func (cr *columnReader) bytes(offset int64, size int) ([]byte, error) {
	pos := offset - cr.bufOffset
	buffered := pos >= 0 && pos+int64(size) <= int64(len(cr.buf))
	if !buffered {
		want := size
		if offset == cr.lastPageEnd {
			want = max(size, int(min(readAheadBytes, cr.chunk().end-offset)))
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

// rewind restarts decoding at the first row of the current page.
func (cr *columnReader) rewind() error {
	cr.row = cr.first
	return cr.decoder.reset(cr.encoding, cr.page, cr.dictionary, cr.end-cr.first)
}
