package columns

import (
	"encoding/base64"
	"encoding/binary"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/parquet-go/parquet-go"
	"github.com/parquet-go/parquet-go/format"
)

// File is a file of samples. It has read its metadata only, and may be used by several at one time.
type File struct {
	Kind
	places columnPlaces
	file   *parquet.File
	groups []int64                                   // the first row of each row group, and the end
	pages  [][]atomic.Pointer[[]format.PageLocation] // by row group and column: see pagesOf
}

// Open opens the file in r, which has size bytes.
func Open(r io.ReaderAt, size int64) (f *File, err error) {
	defer func() { err = malformed("file of samples", recover(), err) }()
	f = &File{Kind: Kind{Scale: Floats}, groups: []int64{0}}
	if f.file, err = open(r, size); err != nil {
		return nil, err
	}
	f.places = placesOf(f.file.Schema())
	f.Starts, f.Rows = f.places.of[Start] >= 0, rowsOf(&f.places)
	f.Rising = f.Rows == Windows && f.places.of[Lost] < 0
	for _, g := range f.file.RowGroups() {
		f.groups = append(f.groups, f.groups[len(f.groups)-1]+g.NumRows())
		f.pages = append(f.pages, make([]atomic.Pointer[[]format.PageLocation], len(f.file.Schema().Columns())))
	}
	if f.places.chunk >= 0 {
		f.Scale = Chunks
		return f, nil
	}
	for _, c := range f.Columns() {
		if f.places.of[c] < 0 {
			return nil, fmt.Errorf("it has no column %s, but %v", columnTypes[c].name, f.file.Schema().Columns())
		}
	}
	value := f.places.of[Value]
	if f.Rows == Windows {
		value = f.places.of[Sum]
	}
	if logical := f.file.Schema().Fields()[value].Type().LogicalType(); logical != nil {
		decimal, ok := logical.Value.(*format.DecimalType)
		if !ok || decimal.Scale < 0 || decimal.Scale > MaxScale {
			return nil, fmt.Errorf("its values are %v", logical)
		}
		f.Scale = int(decimal.Scale)
	}
	return f, nil
}

// Metrics returns the metrics of which the file has samples.
func (f *File) Metrics() (names []string) {
	for _, pair := range f.file.Metadata().KeyValueMetadata {
		if name, ok := strings.CutPrefix(pair.Key, partKey); ok {
			names = append(names, name)
		}
	}
	return names
}

// Memory returns how many bytes the file takes in memory, roughly.
func (f *File) Memory() int64 {
	sum := int64(4<<10) * int64(len(f.groups))
	for _, pair := range f.file.Metadata().KeyValueMetadata {
		sum += int64(len(pair.Value))
	}
	return sum
}

// Part returns what the file has of a metric, nil if that is nothing.
func (f *File) Part(metric string) (*Part, error) {
	document, ok := f.file.Lookup(partKey + metric)
	if !ok {
		return nil, nil
	}
	p, err := unpack(document, f.groups[len(f.groups)-1])
	if err != nil {
		return nil, fmt.Errorf("read the list of series of %s: %w", metric, err)
	}
	p.Metric = metric
	return p, nil
}

// unpack reads what pack writes, for a file of so many rows.
func unpack(document string, rows int64) (*Part, error) {
	document, small := strings.CutPrefix(document, compressed)
	b, err := base64.RawStdEncoding.DecodeString(document)
	if err == nil && small {
		b, err = parquet.Zstd.Decode(nil, b)
	}
	if err != nil {
		return nil, err
	}
	short := false
	octet := func() (n int64) {
		if short = short || len(b) == 0; !short {
			n, b = int64(b[0]), b[1:]
		}
		return n
	}
	next := func() uint64 {
		n, size := binary.Uvarint(b)
		if size <= 0 {
			short = true
			return 0
		}
		b = b[size:]
		return n
	}
	p := &Part{First: int64(next()), sum: checksum(next())}
	n := next()
	if n > uint64(len(b)) || short {
		return nil, fmt.Errorf("%d bytes are left for %d series", len(b), n)
	}
	from, size := binary.Varint(b)
	b, short = b[max(0, size):], short || size <= 0
	width := int64(next())
	p.Series = make([]Run, n)
	row, end := uint32(0), p.First
	for i := range p.Series {
		row += uint32(next())
		p.Series[i] = Run{Row: row, N: uint32(next())}
		p.Series[i].From, p.Series[i].To = from+octet()*width/255, from+(octet()*width+254)/255
		end += int64(p.Series[i].N)
	}
	if short || len(b) > 0 || p.First < 0 || end < p.First || end > rows {
		return nil, fmt.Errorf("rows %d to %d of %d, and %d bytes are left", p.First, end, rows, len(b))
	}
	return p, nil
}

// Places returns where in the file these columns of a part are: pairs of the first byte and the one after the last.
// None means all of them.
func (f *File) Places(p *Part, of ...Column) (places [][2]int64) {
	end := p.First
	for _, run := range p.Series {
		end += int64(run.N)
	}
	wanted := func(column int) bool {
		return column != f.places.metric && column != f.places.series &&
			(len(of) == 0 || slices.ContainsFunc(of, func(c Column) bool { return f.places.of[c] == column }))
	}
	for i, group := range f.file.Metadata().RowGroups {
		if f.groups[i] >= end || f.groups[i+1] <= p.First {
			continue
		}
		for column := range group.Columns {
			if !wanted(column) {
				continue
			}
			data := &group.Columns[column].MetaData
			from := data.DataPageOffset // these columns have no dictionary
			if n := len(places); n > 0 && from-places[n-1][1] <= nearBytes {
				from, places = places[n-1][0], places[:n-1]
			}
			places = append(places, [2]int64{from, data.DataPageOffset + data.TotalCompressedSize})
		}
	}
	return places
}

// nearBytes is up to which gap two places are one: an object store sends that much in the time that a request takes.
const nearBytes = 1 << 20

// Footer returns how many bytes at the end of the file a reader needs to find its pages.
func (f *File) Footer() int64 {
	from := f.file.Size()
	for _, group := range f.file.Metadata().RowGroups {
		for _, c := range group.Columns {
			from = min(from, c.OffsetIndexOffset)
		}
	}
	return f.file.Size() - from
}

// Size returns how many bytes rows [first, first+n) take, roughly: each row of a row group counts the same.
func (f *File) Size(first, n int64) (bytes int64) {
	for i, group := range f.file.Metadata().RowGroups {
		rows := min(first+n, f.groups[i+1]) - max(first, f.groups[i])
		if rows <= 0 {
			continue
		}
		all := int64(0)
		for _, column := range group.Columns {
			all += column.MetaData.TotalCompressedSize
		}
		bytes += int64(float64(all) * float64(rows) / float64(f.groups[i+1]-f.groups[i]))
	}
	return bytes
}

// Verify reads all samples from r and compares their checksums.
func (f *File) Verify(r io.ReaderAt) error {
	if f.Scale == Chunks {
		return f.verifyChunks(r)
	}
	cursor := f.Cursor(r)
	columns := f.Columns()
	numbers := make([][]int64, len(columns))
	for _, metric := range f.Metrics() {
		p, err := f.Part(metric)
		if err != nil {
			return err
		}
		sum, first := checksum(0), p.First
		for _, run := range p.Series {
			for i, c := range columns {
				if numbers[i], err = cursor.Read(c, numbers[i][:0], first, int64(run.N)); err != nil {
					return err
				}
			}
			sum.addColumns(numbers)
			first += int64(run.N)
		}
		if sum != p.sum {
			return fmt.Errorf("the samples of %s have another checksum than when they were written", metric)
		}
	}
	return nil
}

// Cursor reads the columns of a file. It belongs to one goroutine. It is fast where rows are read in their order.
type Cursor struct {
	file    *File
	r       io.ReaderAt
	streams [ColumnCount]*stream // those that were used
}

// Cursor returns a cursor that reads from r, which may be another reader of the same bytes than the file was opened
// with.
func (f *File) Cursor(r io.ReaderAt) *Cursor {
	c := &Cursor{}
	c.Reset(f, r)
	return c
}

// Reset makes a new cursor out of one that nobody needs. It keeps its memory, some hundred kilobytes.
func (c *Cursor) Reset(f *File, r io.ReaderAt) {
	c.file, c.r = f, r
	for of, s := range c.streams {
		if s != nil {
			c.reset(s, Column(of))
		}
	}
}

func (c *Cursor) reset(s *stream, of Column) {
	s.reset(c.file, c.r, "column "+columnTypes[of].name, c.file.places.of[of])
	s.numbers.floats = c.file.Scale == Floats && columnTypes[of].meaning == amount
}

// Read appends the numbers that a column has in rows [first, first+n), as Writer takes them: times in Unix ms, decimals
// of the file's scale, or the bits of floats.
func (c *Cursor) Read(of Column, to []int64, first, n int64) ([]int64, error) {
	if c.streams[of] == nil {
		c.streams[of] = &stream{}
		c.reset(c.streams[of], of)
	}
	return c.streams[of].append(to, first, n)
}
