package encoding

import (
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/parquet-go/bitpack"
	"github.com/parquet-go/parquet-go/format"
	tsdbenc "github.com/prometheus/prometheus/tsdb/encoding"
)

// Beside its values, a part of a projection has running states: a header, and further columns for each instant. All
// are integers. This file only stores them, and package states says what they mean.

// statesSuffix is appended to the name of a metric to make the directory's key for its StateIndex. No metric name
// contains the byte, because it is not valid in UTF-8.
const statesSuffix = "\xff"

// The states have the pages of the values, and one more for LastInstant. A window that starts just before midnight
// needs nothing else of its first day.
const (
	lastStatePage = projectionPages
	statePages    = projectionPages + 1
)

// StatePage returns the page that holds the states of an instant.
func StatePage(instant int) int {
	if instant == LastInstant {
		return lastStatePage
	}
	return InstantPage(instant)
}

// statePageInstants returns the instants of a page of states.
func statePageInstants(page int) []int {
	if page == lastStatePage {
		return []int{LastInstant}
	}
	return slices.DeleteFunc(pageInstants(page), func(instant int) bool { return instant == LastInstant })
}

// StateSource supplies the running states of a part to a ProjectionWriter.
type StateSource interface {
	// Info returns a few numbers to store in the index.
	Info() []int64
	// Header returns the columns of the header.
	Header() [][]int64
	// NumColumns returns the number of columns that each instant has.
	NumColumns() int
	// AppendColumn appends a column of an instant to dst.
	AppendColumn(dst []int64, column, instant int) []int64
}

// writeStates adds the blobs of a part's states, and appends the part to the metric's state index.
func (w *ProjectionWriter) writeStates(src StateSource) {
	var pages [statePages][]byte // The references to each page's blobs.
	encoders := make([]*numericWriter, src.NumColumns())
	for column := range encoders {
		encoders[column] = newNumericWriter(Value, 0, nil) // Each remembers the layout that suits its column.
	}
	var values []int64
	for _, page := range append(pageOrder(), lastStatePage) {
		for column, encoder := range encoders {
			var lengths []int64
			values = values[:0]
			for _, instant := range statePageInstants(page) {
				before := len(values)
				values = src.AppendColumn(values, column, instant)
				lengths = append(lengths, int64(len(values)-before))
			}
			pages[page] = w.blobs.add(encodeIntegers(encoder, values, lengths)).appendTo(pages[page])
		}
	}

	info := src.Info()
	header := src.Header()
	w.stateIndex = appendUvarints(w.stateIndex, int64(len(info)), int64(len(header)), int64(len(encoders)))
	w.stateIndex = appendUvarints(w.stateIndex, info...)
	for _, column := range header {
		w.decimals.untilTrial = 0
		encoded := encodeIntegers(w.decimals, column, []int64{int64(len(column))})
		w.stateIndex = w.blobs.add(encoded).appendTo(w.stateIndex)
	}
	w.stateIndex = append(w.stateIndex, slices.Concat(pages[:]...)...)
}

// encodeIntegers encodes consecutive runs of values with the given lengths. See IntegerPage.
func encodeIntegers(encoder *numericWriter, values, lengths []int64) []byte {
	if len(values) == 0 {
		return nil
	}
	b := appendUvarints(nil, int64(len(lengths)))
	b = appendUvarints(b, lengths...)
	if !slices.ContainsFunc(values, func(v int64) bool { return v != 0 }) {
		return b
	}
	encoder.values = values
	encoder.truncateDictionary(0) // Each page carries its own dictionary.
	encoder.encodeBest()
	encoder.values = nil
	b = appendUvarints(b, int64(encoder.layout.encoding()), 8*int64(len(encoder.entries)))
	b = appendBytes(b, encoder.entries, 8)
	return append(b, encoder.best.raw...)
}

// StateIndex lists the states of a metric's parts. It corresponds to the ProjectionIndex, or is empty if the
// projection was written before there were states.
type StateIndex []StatePart

// StatePart locates the running states of a part.
type StatePart struct {
	Info   []int64 // See StateSource.
	header []blob
	pages  [statePages][]blob // By column.
}

// ReadStateIndex reads the state index of a metric from r.
func (p *Projection) ReadStateIndex(r io.ReaderAt, metric string) (index StateIndex, err error) {
	defer func() { err = wrapReadError("states of "+metric, recover(), err) }()
	b, err := p.indexes[metric+statesSuffix].read(r)
	if err != nil {
		return nil, err
	}
	in := &directoryReader{Decbuf: tsdbenc.Decbuf{B: b}, fileSize: p.size}
	blobs := func(n int64) (list []blob) {
		for ; n > 0 && in.Err() == nil; n-- {
			list = append(list, in.blob())
		}
		return list
	}
	for in.more() {
		var part StatePart
		numbers, headerColumns, columns := in.number(), in.number(), in.number()
		for ; numbers > 0 && in.Err() == nil; numbers-- {
			part.Info = append(part.Info, in.number())
		}
		part.header = blobs(headerColumns)
		for page := range part.pages {
			part.pages[page] = blobs(columns)
		}
		index = append(index, part)
	}
	return index, in.Err()
}

// MemorySize estimates the memory held by x, in bytes.
func (x StateIndex) MemorySize() (size int64) {
	for i := range x {
		for _, b := range slices.Concat(x[i].header, slices.Concat(x[i].pages[:]...)) {
			size += 96 + int64(len(b.inline))
		}
	}
	return size
}

// ByteRanges returns what it takes to read some columns of the header, and of the given instants.
func (p *StatePart) ByteRanges(headerColumns, instants, columns []int) (ranges []ByteRange) {
	add := func(blobs []blob, wanted []int) {
		for column, b := range blobs {
			if slices.Contains(wanted, column) {
				ranges = append(ranges, b.byteRange())
			}
		}
	}
	add(p.header, headerColumns)
	var isAdded [statePages]bool
	for _, instant := range instants {
		if page := StatePage(instant); !isAdded[page] {
			isAdded[page] = true
			add(p.pages[page], columns)
		}
	}
	return ranges
}

// IntegerPage holds one decompressed column of a StatePart: of its header, or of the instants of a page. The zero
// value is ready for use, and reading reuses its memory.
type IntegerPage struct {
	raw, data []byte // The blob before and after decompression.
	starts    []int  // The index of the first value of each instant, and then the number of values.
	encoded   []byte // The rest of data. It is empty if all values are 0.
	decoder   pageDecoder
	next      int // The index of the first value that the decoder has yet to return.
}

// ReadHeader returns a column of a part's header in dst, which it overwrites. It replaces the contents of p.
func (p *IntegerPage) ReadHeader(r io.ReaderAt, part *StatePart, column int, dst []int64) (_ []int64, err error) {
	defer func() { err = wrapReadError(fmt.Sprint("header column ", column), recover(), err) }()
	if err := p.read(r, part.header[column]); err != nil {
		return nil, err
	}
	return p.decodeRun(0, dst)
}

// Read replaces p with a column of a page.
func (p *IntegerPage) Read(r io.ReaderAt, part *StatePart, page, column int) (err error) {
	defer func() { err = wrapReadError(fmt.Sprint("column ", column, " of state page ", page), recover(), err) }()
	return p.read(r, part.pages[page][column])
}

// maxRunLength is more than any writer's part holds. It keeps a malformed page from exhausting the memory.
const maxRunLength = 1 << 25

func (p *IntegerPage) read(r io.ReaderAt, b blob) (err error) {
	if p.data, err = b.readInto(r, p.data, &p.raw); err != nil {
		return err
	}
	// bitpack.Unpack may read past the end of its input.
	p.data = slices.Grow(p.data, bitpack.PaddingInt64)
	p.starts = append(p.starts[:0], 0)
	if len(p.data) == 0 {
		return nil
	}
	in := tsdbenc.Decbuf{B: p.data}
	for runs := in.Uvarint(); runs > 0 && in.Err() == nil; runs-- {
		length := in.Uvarint64()
		if length > maxRunLength {
			return fmt.Errorf("invalid length %d", length)
		}
		p.starts = append(p.starts, p.starts[len(p.starts)-1]+int(length))
	}
	p.encoded = in.B
	if in.Err() != nil || len(p.encoded) == 0 {
		return in.Err()
	}
	return p.rewind()
}

func (p *IntegerPage) rewind() error {
	in := tsdbenc.Decbuf{B: p.encoded}
	layout := format.Encoding(in.Uvarint())
	dictionary := in.UvarintBytes()
	p.next = 0
	return errors.Join(in.Err(), p.decoder.reset(layout, in.B, dictionary, int64(p.starts[len(p.starts)-1])))
}

// MemorySize returns the memory that the current page needs, in bytes.
func (p *IntegerPage) MemorySize() int64 { return 2 * int64(len(p.data)) }

// Decode returns the values of one of the page's instants in dst, which it overwrites. It is fastest if the instants
// increase.
func (p *IntegerPage) Decode(instant int, dst []int64) (_ []int64, err error) {
	defer func() { err = wrapReadError("state page", recover(), err) }()
	if instant == LastInstant {
		return p.decodeRun(0, dst)
	}
	return p.decodeRun(positionInPage(instant), dst)
}

func (p *IntegerPage) decodeRun(run int, dst []int64) ([]int64, error) {
	if run+1 >= len(p.starts) {
		return dst[:0], nil
	}
	first := p.starts[run]
	n := p.starts[run+1] - first
	dst = slices.Grow(dst[:0], n)[:n]
	if len(p.encoded) == 0 {
		clear(dst)
		return dst, nil
	}
	if first < p.next {
		if err := p.rewind(); err != nil {
			return nil, err
		}
	}
	if err := p.decoder.readAfter(int64(first-p.next), dst); err != nil {
		return nil, err
	}
	p.next = first + n
	return dst, nil
}
