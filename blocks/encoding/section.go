package encoding

import (
	"errors"
	"fmt"
	"io"
	"math"
	"slices"
	"sort"

	"github.com/cespare/xxhash/v2"
	"github.com/parquet-go/parquet-go"
)

// A section holds the contiguous rows of one metric in a file. Its index is divided into parts of up to partSeries
// series, so that a query of one node decodes only one of them.
//
// Two kinds of rows meet here. First, Rows and N count rows of the data file, which hold samples. Row, FirstRow and
// LastRow are rows of the block's series table, which has one for each label set, sorted by ID.
const partSeries = 8 << 10

// Part describes consecutive series of a section.
type Part struct {
	First, Rows       int64  // It holds rows [First, First+Rows) of the file.
	Series            int    // Number of runs.
	FirstRow, LastRow uint32 // Of its first and last series in the series table.
	MinTime, MaxTime  int64  // Inclusive bounds on the timestamps, in Unix milliseconds.

	runs blob
}

// Run describes the consecutive, time-ordered rows of one series. Each run in a part starts where the last one ends.
type Run struct {
	Row uint32 // Row in the series table.
	N   uint32 // Number of rows.
	// MinTime and MaxTime are bounds on the timestamps, in Unix milliseconds. Each is stored in one byte, so it is
	// rounded outward by up to 1/255 of the part's time range.
	MinTime, MaxTime int64
}

// directoryKey is the Parquet metadata key of the encoded directory.
const directoryKey = "varve.sections"

// directory locates the sections of a file. Its encoding is specified in docs/reference/storage-format.md.
type directory struct {
	checksum checksum
	entries  []directoryEntry // In file order.
}

// directoryEntry describes a section.
type directoryEntry struct {
	metric      string
	first, rows int64
	bytes       int64 // The section's share of the column chunks and blobs.
	parts       []Part
}

func (d *directory) encode() []byte {
	b := appendUvarints(nil, int64(d.checksum))
	for _, e := range d.entries {
		b = appendUvarints(appendString(b, e.metric), e.bytes, int64(len(e.parts)))
		for _, p := range e.parts {
			b = appendUvarints(b, p.Rows, int64(p.Series), int64(p.FirstRow), int64(p.LastRow-p.FirstRow))
			b = appendUvarints(b, p.MinTime, p.MaxTime-p.MinTime)
			b = p.runs.appendTo(b)
		}
	}
	return b
}

// decodeDirectory parses a directory and validates it against the file's row count.
func decodeDirectory(f *parquet.File, rows int64) (d directory, err error) {
	in, err := readDirectory(f, directoryKey)
	if err != nil {
		return d, err
	}
	d.checksum = checksum(in.number())
	next := int64(0)
	for in.more() {
		e := directoryEntry{metric: string(in.UvarintBytes()), first: next, bytes: in.number()}
		for n := in.number(); n > 0 && in.Err() == nil; n-- {
			p := Part{First: next, Rows: in.number(), Series: int(in.number()), FirstRow: uint32(in.number())}
			p.LastRow = p.FirstRow + uint32(in.number())
			p.MinTime = in.number()
			p.MaxTime = p.MinTime + in.number()
			p.runs = in.blob()
			validRows := p.Rows >= 0 && p.Rows <= rows-next
			validSeries := uint(p.Series) <= partSeries && p.FirstRow <= p.LastRow
			if !validRows || !validSeries {
				return d, fmt.Errorf("section %s extends beyond the file's %d rows", e.metric, rows)
			}
			e.parts = append(e.parts, p)
			next += p.Rows
		}
		e.rows = next - e.first
		d.entries = append(d.entries, e)
	}
	if in.Err() != nil || next != rows {
		return d, fmt.Errorf("sections cover %d of %d rows", next, rows)
	}
	return d, nil
}

// eachOverlap calls f for each section that has rows in [first, end), with the number of those rows.
func (d *directory) eachOverlap(first, end int64, f func(e *directoryEntry, rows int64)) {
	i := sort.Search(len(d.entries), func(i int) bool { return d.entries[i].first+d.entries[i].rows > first })
	for ; i < len(d.entries) && d.entries[i].first < end; i++ {
		e := &d.entries[i]
		if rows := min(end, e.first+e.rows) - max(first, e.first); rows > 0 {
			f(e, rows)
		}
	}
}

// newPart encodes the runs one field at a time, which compresses better than one run at a time.
func newPart(runs []Run, blobs *blobWriter) Part {
	p := Part{
		Series: len(runs), FirstRow: runs[0].Row, LastRow: runs[len(runs)-1].Row,
		MinTime: math.MaxInt64, MaxTime: math.MinInt64,
	}
	var b []byte
	last := p.FirstRow
	for _, r := range runs {
		p.MinTime, p.MaxTime = min(p.MinTime, r.MinTime), max(p.MaxTime, r.MaxTime)
		p.Rows += int64(r.N)
		b = appendUvarints(b, int64(r.Row-last))
		last = r.Row
	}
	for _, r := range runs {
		b = appendUvarints(b, int64(r.N))
	}
	width := max(1, p.MaxTime-p.MinTime)
	for _, r := range runs {
		// In 255ths of the part's time range, rounded outward.
		first := (r.MinTime - p.MinTime) * 255 / width
		last := ((r.MaxTime-p.MinTime)*255 + width - 1) / width
		b = append(b, byte(first), byte(last))
	}
	p.runs = blobs.add(b)
	return p
}

// readBlob is like blob.read, but uses the page cache.
func (f *File) readBlob(r io.ReaderAt, b blob) ([]byte, error) {
	if f.cache == nil || b.size == 0 {
		return b.read(r)
	}
	key := pageKey{file: f.cacheID, offset: b.offset}
	if p, ok := f.cache.pages.Get(key); ok {
		return p.data, nil
	}
	data, err := b.read(r)
	if err != nil {
		return nil, err
	}
	if !f.readOnce {
		f.cache.pages.Put(key, page{data: data}, int64(cap(data))+pageOverhead)
	}
	return data, nil
}

// ReadRuns reads the runs of a part from r, into buf if that has room. They are sorted by ID.
func (f *File) ReadRuns(r io.ReaderAt, p *Part, buf []Run) (runs []Run, err error) {
	// uvarint panics if the index is truncated.
	defer func() { err = wrapReadError("section index", recover(), err) }()
	b, err := f.readBlob(r, p.runs)
	if err != nil {
		return nil, err
	}

	// See newPart for the encoding.
	runs = slices.Grow(buf[:0], p.Series)[:p.Series]
	var n, rows uint64
	pos := 0
	row := uint64(p.FirstRow)
	for i := range runs {
		n, pos = uvarint(b, pos)
		row += uint64(uint32(n))
		runs[i].Row = uint32(row)
	}
	for i := range runs {
		n, pos = uvarint(b, pos)
		rows += n
		runs[i].N = uint32(n)
	}
	b = b[pos:] // Two bytes per run remain, for its time bounds.
	if len(b) != 2*len(runs) || row != uint64(p.LastRow) || rows != uint64(p.Rows) {
		return nil, errors.New("index does not match the section's rows")
	}
	width := uint64(p.MaxTime - p.MinTime)
	for i := range runs {
		runs[i].MinTime = p.MinTime + int64(uint64(b[2*i])*width/255)
		runs[i].MaxTime = p.MinTime + int64((uint64(b[2*i+1])*width+254)/255)
	}
	return runs, nil
}

// checksum is an order-dependent hash of a file's rows.
type checksum uint64

func (c *checksum) add(times, values []int64) {
	sum := uint64(*c)
	for i, t := range times {
		sum = (sum^uint64(t))*0x9e3779b97f4a7c15 + uint64(values[i])
		sum ^= sum >> 32
	}
	*c = checksum(sum)
}

// addColumns hashes rows given in column-major order. There must be at least two columns.
func (c *checksum) addColumns(data [][]int64) {
	c.add(data[0], data[1])
	for _, column := range data[2:] {
		c.add(column, column)
	}
}

func (c *checksum) addChunk(chunk []byte) {
	c.add([]int64{int64(len(chunk))}, []int64{int64(xxhash.Sum64(chunk))})
}
