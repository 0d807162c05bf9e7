package columns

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

// stream reads a column of numbers. It holds one page as it was before compression, and decodes what is asked for.
// Whole pages of decoded numbers, as parquet-go makes them, cost more to allocate, clear and copy than to decode.
type stream struct {
	file   *File
	r      io.ReaderAt
	name   string
	column int

	group       int                   // the row group of the page
	pages       []format.PageLocation // of the group; nil: none is read
	raw         []byte                // a part of the file
	from        int64                 // its first byte
	next        int64                 // the byte after the page that was read last
	page        []byte                // the page without compression
	first, last int64                 // rows of the page, the last one excluded

	numbers numbers
	at      int64 // row of numbers.now[0]
}

// reset begins to read another file. The stream keeps its memory.
func (s *stream) reset(f *File, r io.ReaderAt, name string, column int) {
	*s = stream{file: f, r: r, name: name, column: column, raw: s.raw[:0], page: s.page[:0]}
}

// append appends the numbers of rows [first, first+n). Floats are given as their bits.
func (s *stream) append(to []int64, first, n int64) (_ []int64, err error) {
	defer func() {
		if err = malformed(s.name, recover(), err); err != nil {
			if s.pages != nil {
				s.file.pages[s.group][s.column].Store(nil)
			}
			s.last, s.pages = 0, nil // all is read anew
		}
	}()
	to = slices.Grow(to, int(n))
	for n > 0 {
		if first < s.first || first >= s.last {
			if err := s.load(first); err != nil {
				return to, err
			}
		}
		if first < s.at {
			if err := s.begin(); err != nil {
				return to, err
			}
		}
		switch end := s.at + int64(len(s.numbers.now)); {
		case first < end:
			some := s.numbers.now[first-s.at:]
			some = some[:min(n, int64(len(some)))]
			to = append(to, some...)
			first, n = first+int64(len(some)), n-int64(len(some))
		case first == end && min(n, s.numbers.left) >= numbersOfBlock: // a whole block is decoded where it is to be
			to = to[:len(to)+numbersOfBlock]
			if err := s.numbers.decode((*[numbersOfBlock]int64)(to[len(to)-numbersOfBlock:])); err != nil {
				return to, err
			}
			first, n = first+numbersOfBlock, n-numbersOfBlock
			s.at, s.numbers.now = first, nil
		default:
			if err := s.numbers.next(); err != nil {
				return to, err
			}
			s.at = end
		}
	}
	return to, nil
}

// load reads the page that has a row.
func (s *stream) load(row int64) error {
	s.first, s.last = 0, 0
	groups := s.file.groups
	if row < 0 || row >= groups[len(groups)-1] {
		return fmt.Errorf("row %d of %d", row, groups[len(groups)-1])
	}
	if s.pages == nil || row < groups[s.group] || row >= groups[s.group+1] {
		s.group = sort.Search(len(groups), func(i int) bool { return groups[i] > row }) - 1
		var err error
		if s.pages, err = s.file.pagesOf(s.r, s.group, s.column); err != nil {
			return err
		}
	}
	begin := groups[s.group]
	i := sort.Search(len(s.pages), func(i int) bool { return begin+s.pages[i].FirstRowIndex > row }) - 1
	if i < 0 {
		return fmt.Errorf("no page has row %d", row)
	}
	first, last := begin+s.pages[i].FirstRowIndex, groups[s.group+1]
	if i+1 < len(s.pages) {
		last = begin + s.pages[i+1].FirstRowIndex
	}
	if err := s.read(s.pages[i].Offset, int(s.pages[i].CompressedPageSize)); err != nil {
		return fmt.Errorf("page %d of %d: %w", i, len(s.pages), err)
	}
	s.first, s.last = first, last
	return s.begin()
}

// pagesOf returns the places of the pages that a row group has of a column. They stay in memory until one is wrong.
func (f *File) pagesOf(r io.ReaderAt, group, column int) ([]format.PageLocation, error) {
	if known := f.pages[group][column].Load(); known != nil {
		return *known, nil
	}
	of := &f.file.Metadata().RowGroups[group].Columns[column]
	b := make([]byte, of.OffsetIndexLength)
	if n, err := r.ReadAt(b, of.OffsetIndexOffset); n < len(b) {
		return nil, fmt.Errorf("read %d bytes from byte %d: %w", len(b), of.OffsetIndexOffset, err)
	}
	var index format.OffsetIndex
	if err := thrift.Unmarshal(new(thrift.CompactProtocol), b, &index); err != nil {
		return nil, fmt.Errorf("read the places of its pages: %w", err)
	}
	if err := checkPages(index.PageLocations, &of.MetaData, f.file.Size()); err != nil {
		return nil, err
	}
	pages := []format.PageLocation(index.PageLocations)
	f.pages[group][column].Store(&pages)
	return pages, nil
}

// checkPages checks that pages follow each other as the file's metadata say. Their places have no checksum, and a wrong
// one would give the samples of other series. A wrong row is noticed when the page has other numbers of rows.
func checkPages(pages []format.PageLocation, chunk *format.ColumnMetaData, size int64) error {
	at, end := chunk.DataPageOffset, chunk.DataPageOffset+chunk.TotalCompressedSize
	for i, p := range pages {
		if p.Offset != at || p.CompressedPageSize < 0 {
			return fmt.Errorf("page %d begins at byte %d, not %d", i, p.Offset, at)
		}
		at += int64(p.CompressedPageSize)
	}
	if at != end || end > size {
		return fmt.Errorf("pages end at byte %d, not %d, of %d", at, end, size)
	}
	return nil
}

// read reads a page, and compares its checksum. The page's header has none: all that counts stands in the file's
// metadata, too.
func (s *stream) read(offset int64, size int) error {
	raw, err := s.bytes(offset, size)
	if err != nil {
		return err
	}
	var header format.PageHeader
	in := new(thrift.CompactProtocol).NewReaderFromBytes(raw)
	if err := thrift.NewDecoder(in).Decode(&header); err != nil {
		return fmt.Errorf("read its header: %w", err)
	}
	data := raw[in.BytesRead():]
	if n, sum := int(header.CompressedPageSize), crc32.ChecksumIEEE(data); n != len(data) || sum != uint32(header.CRC) {
		return fmt.Errorf("%d bytes with checksum %08x, not %d with %08x", len(data), sum, n, uint32(header.CRC))
	}
	if s.page, err = parquet.Zstd.Decode(s.page, data); err != nil {
		return fmt.Errorf("decompress it: %w", err)
	}
	s.page = slices.Grow(s.page, bitpack.PaddingInt64)
	return nil
}

// ahead is how many bytes are read at one time by who reads page after page.
const ahead = 64 << 10

// bytes returns a part of the file. It is valid until the next call.
func (s *stream) bytes(offset int64, size int) ([]byte, error) {
	if at := offset - s.from; at < 0 || at+int64(size) > int64(len(s.raw)) {
		want := size
		if offset == s.next {
			of := &s.file.file.Metadata().RowGroups[s.group].Columns[s.column].MetaData
			want = max(size, int(min(ahead, of.DataPageOffset+of.TotalCompressedSize-offset)))
		}
		s.raw = slices.Grow(s.raw[:0], want)[:want]
		if n, err := s.r.ReadAt(s.raw, offset); n < want {
			s.raw = s.raw[:0]
			return nil, fmt.Errorf("read %d bytes from byte %d: %w", want, offset, err)
		}
		s.from = offset
	}
	s.next = offset + int64(size)
	return s.raw[offset-s.from:][:size], nil
}

// begin goes to the first number of the page.
func (s *stream) begin() error {
	s.at = s.first
	return s.numbers.begin(s.page, s.last-s.first)
}

// Numbers of a page come in blocks, as Parquet's encoding DELTA_BINARY_PACKED has them: a number is the one before, and
// the block's least difference, and what is packed. Each part of a block has its own width in bits.
const (
	numbersOfBlock = 128
	partsOfBlock   = 4
	numbersOfPart  = numbersOfBlock / partsOfBlock
)

// numbers decodes the numbers of a page, block by block.
type numbers struct {
	floats bool    // they are not encoded
	now    []int64 // those of the block
	rest   []byte  // of the page
	left   int64   // numbers after the block
	last   int64   // the one before the rest
	block  [numbersOfBlock]int64
}

// begin begins a page, which must have so many numbers.
func (d *numbers) begin(page []byte, rows int64) error {
	d.now, d.rest, d.left = nil, page, rows
	if d.floats {
		if int64(len(page)) != 8*rows {
			return fmt.Errorf("%d bytes have %d floats", len(page), rows)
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
	if want := [3]uint64{numbersOfBlock, partsOfBlock, uint64(rows)}; header != want || n <= 0 {
		return fmt.Errorf("a page begins with %d, not %d", header, want)
	}
	d.block[0], d.last = first, first
	d.now, d.rest, d.left = d.block[:1], page[n:], rows-1
	return nil
}

// next goes to the next block.
func (d *numbers) next() error {
	n := min(d.left, numbersOfBlock)
	err := d.decode(&d.block)
	d.now = d.block[:n]
	return err
}

// decode decodes the next block.
func (d *numbers) decode(to *[numbersOfBlock]int64) error {
	n := min(d.left, numbersOfBlock)
	d.left -= n
	if d.floats {
		for i := range to[:n] {
			to[i] = int64(binary.LittleEndian.Uint64(d.rest[8*i:]))
		}
		d.rest = d.rest[8*n:]
		return nil
	}
	least, size := binary.Varint(d.rest)
	if size <= 0 || len(d.rest) < size+partsOfBlock || n == 0 {
		return fmt.Errorf("a page ends %d numbers too early", d.left+n)
	}
	widths, rest := [partsOfBlock]byte(d.rest[size:]), d.rest[size+partsOfBlock:]
	last := d.last
	if widths == [partsOfBlock]byte{} { // as of times in a regular distance
		for i := range to {
			last += least
			to[i] = last
		}
		d.last, d.rest = last, rest
		return nil
	}
	for i := 0; i < partsOfBlock; {
		same := i + 1 // parts of the same width lie there like one
		for same < partsOfBlock && widths[same] == widths[i] {
			same++
		}
		width, part := widths[i], to[i*numbersOfPart:same*numbersOfPart]
		size := int(width) * len(part) / 8
		if width > 64 || size > len(rest) {
			return fmt.Errorf("%d numbers with %d bits have %d bytes", len(part), width, len(rest))
		}
		if width == 0 {
			clear(part)
		} else {
			bitpack.Unpack(part, rest[:size], uint(width))
		}
		i, rest = same, rest[size:]
	}
	for i := 0; i < len(to); i += 4 { // as one addition has to wait for the one before, there are few of these
		some := (*[4]int64)(to[i:])
		a := least + some[0]
		b := a + least + some[1]
		c := b + least + some[2]
		next := last + c + least + some[3]
		some[0], some[1], some[2], some[3] = last+a, last+b, last+c, next
		last = next
	}
	d.last, d.rest = last, rest
	return nil
}
