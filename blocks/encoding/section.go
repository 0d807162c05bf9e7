package encoding

import (
	"encoding/base64"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"sort"

	"github.com/cespare/xxhash/v2"
	"github.com/parquet-go/parquet-go"
	tsdbenc "github.com/prometheus/prometheus/tsdb/encoding"
)

// Section describes the contiguous rows of one metric in a file.
type Section struct {
	First  int64 // First row in the file.
	Series []Run // Sorted by ID.
}

func (sec *Section) numRows() (n int64) {
	for _, run := range sec.Series {
		n += int64(run.N)
	}
	return n
}

// Run describes the consecutive, time-ordered rows of one series. Each run in a section starts where the last one ends.
type Run struct {
	Row uint32 // Row in the series table.
	N   uint32 // Number of rows.
	// From and To are inclusive bounds on the timestamps, in Unix milliseconds. Each is stored in one byte, so it is
	// rounded outward by up to 1/255 of the section's time range.
	From, To int64
}

// directoryKey is the Parquet metadata key of the encoded directory.
const directoryKey = "varve.sections"

// directory locates the sections of a file. Its encoding is specified in docs/reference/storage-format.md.
type directory struct {
	checksum checksum
	entries  []directoryEntry // In file order.
}

// directoryEntry describes a section. Its runs stay encoded until they are needed.
type directoryEntry struct {
	metric      string
	first, rows int64
	bytes       int64 // The section's share of the column chunks.
	series      int
	runs        []byte
}

// The runs of a section with more than maxUncompressedRuns series are compressed on their own, which keeps an open
// file small. Smaller sections compress better together with the rest of the directory.
const maxUncompressedRuns = 64

func (d *directory) encode() string {
	b := binary.AppendUvarint(nil, uint64(d.checksum))
	for _, e := range d.entries {
		b = append(binary.AppendUvarint(b, uint64(len(e.metric))), e.metric...)
		for _, n := range []int64{e.bytes, e.rows, int64(e.series), int64(len(e.runs))} {
			b = binary.AppendUvarint(b, uint64(n))
		}
		b = append(b, e.runs...)
	}
	return base64.RawStdEncoding.EncodeToString(compress(nil, b)) // Metadata values must be text.
}

// decodeDirectory parses a directory and validates it against the file's row count.
func decodeDirectory(encoded string, rows int64) (d directory, err error) {
	b, err := base64.RawStdEncoding.DecodeString(encoded)
	if err == nil {
		b, err = parquet.Zstd.Decode(nil, b)
	}
	if err != nil {
		return d, err
	}
	in, first := tsdbenc.Decbuf{B: b}, int64(0)
	d.checksum = checksum(in.Uvarint64())
	for len(in.B) > 0 && in.Err() == nil {
		e := directoryEntry{metric: string(in.UvarintBytes()), first: first}
		e.bytes = int64(in.Uvarint64())
		e.rows = int64(in.Uvarint64())
		e.series = int(in.Uvarint64())
		e.runs = in.UvarintBytes()
		if e.rows < 0 || e.rows > rows-first {
			return d, fmt.Errorf("section %s extends beyond the file's %d rows", e.metric, rows)
		}
		d.entries, first = append(d.entries, e), first+e.rows
	}
	if in.Err() != nil || first != rows {
		return d, fmt.Errorf("sections cover %d of %d rows", first, rows)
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

// setRuns encodes the runs one field at a time, which compresses better than one run at a time.
func (e *directoryEntry) setRuns(runs []Run) {
	from, to := int64(math.MaxInt64), int64(math.MinInt64)
	for _, r := range runs {
		from, to = min(from, r.From), max(to, r.To)
	}
	width, last := max(1, to-from), uint32(0)
	b := binary.AppendUvarint(binary.AppendUvarint(nil, uint64(from)), uint64(width))
	for _, r := range runs {
		b, last = binary.AppendUvarint(b, uint64(r.Row-last)), r.Row
	}
	for _, r := range runs {
		b = binary.AppendUvarint(b, uint64(r.N))
	}
	for _, r := range runs {
		b = append(b, byte((r.From-from)*255/width), byte(((r.To-from)*255+width-1)/width))
	}
	if e.series, e.runs = len(runs), b; e.series > maxUncompressedRuns {
		e.runs = compress([]byte{}, b)
	}
}

func (e *directoryEntry) section() (_ *Section, err error) {
	in := tsdbenc.Decbuf{B: e.runs}
	if e.series > maxUncompressedRuns {
		if in.B, err = parquet.Zstd.Decode(nil, e.runs); err != nil {
			return nil, err
		}
	}
	if e.series < 0 || e.series > len(in.B) {
		return nil, fmt.Errorf("truncated index: %d bytes for %d series", len(in.B), e.series)
	}
	sec := &Section{First: e.first, Series: make([]Run, e.series)}
	from := int64(in.Uvarint64())
	width := int64(in.Uvarint64())
	row := uint32(0)
	for i := range sec.Series {
		row += uint32(in.Uvarint64())
		sec.Series[i].Row = row
	}
	for i := range sec.Series {
		sec.Series[i].N = uint32(in.Uvarint64())
	}
	if in.Err() != nil || len(in.B) != 2*e.series || sec.numRows() != e.rows {
		return nil, errors.New("index does not match the section's rows")
	}
	for i := range sec.Series {
		start, end := int64(in.B[2*i]), int64(in.B[2*i+1])
		sec.Series[i].From, sec.Series[i].To = from+start*width/255, from+(end*width+254)/255
	}
	return sec, nil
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
