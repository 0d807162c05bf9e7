package encoding

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math"
	"math/bits"
	"slices"

	"github.com/parquet-go/bitpack"
	"github.com/parquet-go/parquet-go/format"
	tsdbenc "github.com/prometheus/prometheus/tsdb/encoding"
)

const (
	// InstantInterval is the time between two instants, and the lookback delta that they assume, in milliseconds.
	InstantInterval = 5 * 60_000
	// LastInstant is the number of the instant that ends a day.
	LastInstant = 288

	// PageInterval is the time between two instants of a page, in milliseconds.
	PageInterval = pageStride * InstantInterval

	// A page holds the instants that are a multiple of pageStride apart, which is two hours. A query with a long step
	// thus reads few pages, in any time zone. Instant 0 has the last page to itself.
	pageStride      = 24
	instantsPerPage = LastInstant / pageStride
	projectionPages = pageStride + 1

	projectionMagic = "VPR1"
)

// InstantPage returns the page that holds an instant.
func InstantPage(instant int) int {
	if instant == 0 {
		return pageStride
	}
	return instant % pageStride
}

// positionInPage returns the index of an instant among those of its page.
func positionInPage(instant int) int { return max(0, instant-1) / pageStride }

// pageInstants returns the instants of a page: 1, 25, ..., 265 for page 1, and 24, 48, ..., 288 for page 0.
func pageInstants(page int) (instants []int) {
	if page == pageStride {
		return []int{0}
	}
	first := page
	if page == 0 {
		first = pageStride
	}
	for i := first; i <= LastInstant; i += pageStride {
		instants = append(instants, i)
	}
	return instants
}

// Projection is an open projection file. It holds only the directory, and is safe for concurrent use.
//
// A projection holds what an instant selector returns at every fifth minute of a day, ordered by time instead of by
// series. Instants are numbered from 1, at 00:05, to LastInstant, at 24:00. Instant 0 holds the samples at exactly
// 00:00, including stale markers, which take precedence over the last instant of the day before. The projection of
// a shorter block counts instants from its own start, and leaves the later ones empty.
//
// The format is specified in docs/reference/storage-format.md, and its use in docs/design/downsampling.md.
type Projection struct {
	size    int64
	indexes map[string]blob // By metric.
}

// OpenProjection reads the directory of the projection in r.
func OpenProjection(r io.ReaderAt, size int64) (p *Projection, err error) {
	defer func() { err = wrapReadError("projection", recover(), err) }()
	metadata, err := readMetadata(r, size)
	if err != nil {
		return nil, err
	}
	directory, err := decompress(nil, metadata[:len(metadata)-trailerSize])
	if err != nil {
		return nil, err
	}
	p = &Projection{size: size, indexes: map[string]blob{}}
	in := &directoryReader{Decbuf: tsdbenc.Decbuf{B: directory}, fileSize: size}
	for in.more() {
		metric := string(in.UvarintBytes())
		p.indexes[metric] = in.blob()
	}
	return p, in.Err()
}

// MemorySize estimates the memory held by p, in bytes.
func (p *Projection) MemorySize() (size int64) {
	for metric, b := range p.indexes {
		size += 96 + 2*int64(len(metric)) + int64(len(b.inline))
	}
	return size
}

// ProjectionIndex lists the parts of a metric, in the order of their series.
type ProjectionIndex []ProjectionPart

// ProjectionPart locates the values of consecutive series of a metric.
type ProjectionPart struct {
	Series int
	rows   blob
	pages  [projectionPages]struct{ presence, values blob }
}

// ReadIndex reads the index of a metric from r. It is empty if the metric has no values.
func (p *Projection) ReadIndex(r io.ReaderAt, metric string) (index ProjectionIndex, err error) {
	defer func() { err = wrapReadError("projection of "+metric, recover(), err) }()
	b, err := p.indexes[metric].read(r)
	if err != nil {
		return nil, err
	}
	in := &directoryReader{Decbuf: tsdbenc.Decbuf{B: b}, fileSize: p.size}
	for in.more() {
		part := ProjectionPart{Series: int(in.number()), rows: in.blob()}
		for i := range part.pages {
			part.pages[i].presence = in.blob()
			part.pages[i].values = in.blob()
		}
		index = append(index, part)
	}
	return index, in.Err()
}

// MemorySize estimates the memory held by x, in bytes.
func (x ProjectionIndex) MemorySize() (size int64) {
	for i := range x {
		size += 64 + int64(len(x[i].rows.inline))
		for _, page := range x[i].pages {
			size += 96 + int64(len(page.presence.inline)+len(page.values.inline))
		}
	}
	return size
}

// HasValues reports whether a page has any values.
func (p *ProjectionPart) HasValues(page int) bool {
	values := p.pages[page].values
	return values.size > 0 || len(values.inline) > 0
}

// ReadRows returns the row of each series in the series table. They are sorted.
func (p *ProjectionPart) ReadRows(r io.ReaderAt) (_ []uint32, err error) {
	defer func() { err = wrapReadError("projected rows", recover(), err) }()
	b, err := p.rows.read(r)
	if err != nil {
		return nil, err
	}
	dst := make([]uint32, 0, p.Series)
	var row, delta uint64
	for i, pos := 0, 0; i < p.Series; i++ {
		delta, pos = uvarint(b, pos)
		row += delta
		dst = append(dst, uint32(row))
	}
	return dst, nil
}

// ProjectionPage holds a decompressed page of a part. The zero value is ready for Read, which reuses its memory.
// Its values are ordered by instant, and then by series. There is one for each bit that is set in presence.
type ProjectionPage struct {
	presence []byte                   // A bitmap of the part's series for each instant.
	width    int                      // Bytes per bitmap, a multiple of 8.
	starts   [instantsPerPage + 1]int // Index of the first value of each instant.

	raw, data []byte // A blob before and after decompression.
	scale     int
	decoder   pageDecoder
	outliers  []outlier // Sorted.
	next      int       // Index of the first value that the decoder has yet to return.
}

// outlier is a value that does not fit the scale of its page.
// The other values are stored as integers, which Float converts by that scale.
type outlier struct {
	index int
	value float64
}

// Read replaces p with a page of a part.
func (p *ProjectionPage) Read(r io.ReaderAt, part *ProjectionPart, page int) (err error) {
	defer func() { err = wrapReadError(fmt.Sprint("projection page ", page), recover(), err) }()
	if p.presence, err = part.pages[page].presence.readInto(r, p.presence, &p.raw); err != nil {
		return err
	}

	p.width = bitmapBytes(part.Series)
	p.starts = [instantsPerPage + 1]int{}
	count := 0
	for i := range instantsPerPage {
		for bitmap := p.bitmap(i); len(bitmap) > 0; bitmap = bitmap[8:] {
			count += bits.OnesCount64(binary.LittleEndian.Uint64(bitmap))
		}
		p.starts[i+1] = count
	}

	p.next = math.MaxInt // Makes the first decode rewind.
	p.data, err = part.pages[page].values.readInto(r, p.data, &p.raw)
	// bitpack.Unpack may read past the end of its input.
	p.data = slices.Grow(p.data, bitpack.PaddingInt64)
	return err
}

func bitmapBytes(series int) int { return (series + 63) / 64 * 8 }

// bitmap returns the bitmap of the page's ith instant, which is empty if there is none.
func (p *ProjectionPage) bitmap(i int) []byte {
	// The page of instant 0 has only one bitmap, although Read asks every page for instantsPerPage of them.
	start := min(i*p.width, len(p.presence))
	end := min((i+1)*p.width, len(p.presence))
	return p.presence[start:end]
}

// MemorySize returns the memory that the current page needs, in bytes. Earlier ones may have left larger buffers.
func (p *ProjectionPage) MemorySize() int64 { return int64(len(p.presence) + 2*len(p.data)) }

// Append appends the series that have a value at an instant of the page, numbered from base, and their values. It is
// fastest if the instants increase.
// series and values must have the same length.
func (p *ProjectionPage) Append(instant int, base uint32, series []uint32, values []float64) (
	_ []uint32, _ []float64, err error,
) {
	defer func() { err = wrapReadError("projection page", recover(), err) }()
	i := positionInPage(instant)
	n := len(series)
	count := p.starts[i+1] - p.starts[i]
	if count == 0 {
		return series, values, nil
	}
	series = slices.Grow(series, count)[:n+count]
	values = slices.Grow(values, count)[:n+count]
	listBits(series[n:], p.bitmap(i), base)
	return series, values, p.decode(values[n:], p.starts[i])
}

// listBits fills dst with the positions of the bits that are set, plus base.
func listBits(dst []uint32, bitmap []byte, base uint32) {
	for n := 0; len(bitmap) > 0; bitmap, base = bitmap[8:], base+64 {
		for word := binary.LittleEndian.Uint64(bitmap); word != 0; word &= word - 1 {
			dst[n] = base + uint32(bits.TrailingZeros64(word))
			n++
		}
	}
}

// rewind starts decoding the values. See ProjectionWriter.encodeValues.
func (p *ProjectionPage) rewind() error {
	in := tsdbenc.Decbuf{B: p.data}
	p.scale = int(in.Varint64())
	layout := format.Encoding(in.Uvarint())
	dictionary := in.UvarintBytes()
	outliers := in.UvarintBytes()

	p.outliers = p.outliers[:0]
	p.next = 0
	var index, delta uint64
	for pos := 0; pos < len(outliers); pos += 8 {
		delta, pos = uvarint(outliers, pos)
		index += delta
		value := math.Float64frombits(binary.LittleEndian.Uint64(outliers[pos:]))
		p.outliers = append(p.outliers, outlier{index: int(index), value: value})
	}
	return errors.Join(in.Err(), p.decoder.reset(layout, in.B, dictionary, int64(p.starts[instantsPerPage])))
}

// decode fills dst with the page's values from index first on.
func (p *ProjectionPage) decode(dst []float64, first int) error {
	if first < p.next {
		if err := p.rewind(); err != nil {
			return err
		}
	}
	d := &p.decoder
	end := first + len(dst)
	for p.next < end {
		if len(d.values) == 0 {
			if err := d.next(); err != nil {
				return err
			}
		}
		n := min(len(d.values), end-p.next)
		// The decoder cannot seek, so the values before first are decoded and discarded.
		if skipped := max(0, first-p.next); skipped < n {
			toFloats(dst[p.next+skipped-first:], d.values[skipped:n], p.scale)
		}
		d.values = d.values[n:]
		p.next += n
	}

	// The decimals have placeholders where the outliers belong.
	i, _ := slices.BinarySearchFunc(p.outliers, first, func(o outlier, index int) int { return o.index - index })
	for ; i < len(p.outliers) && p.outliers[i].index < end; i++ {
		dst[p.outliers[i].index-first] = p.outliers[i].value
	}
	return nil
}

// toFloats is Float for many values.
func toFloats(dst []float64, src []int64, scale int) {
	dst = dst[:len(src)]
	if scale == 0 {
		for i, v := range src {
			dst[i] = float64(v)
		}
		return
	}
	for i, v := range src {
		dst[i] = Float(v, scale)
	}
}
