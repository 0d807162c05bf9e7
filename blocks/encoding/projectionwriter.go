package encoding

import (
	"cmp"
	"encoding/binary"
	"io"
	"math"
	"slices"
)

// ProjectionWriter writes a [Projection], one metric at a time. A metric's series are divided into parts, and a part's
// instants into pages. Each page has a bitmap per instant of the series that have a value, those values, and columns
// of running states.
type ProjectionWriter struct {
	out       countingWriter
	blobs     blobWriter
	directory []byte

	// The indexes of the metric's finished parts.
	index, stateIndex []byte

	// The current part.
	rows     []uint32
	instants [LastInstant + 1]instantBuffer

	// Encoders for pages of decimals and of floats.
	decimals, floats *numericWriter
}

type instantBuffer struct {
	series []uint32 // Indexes into ProjectionWriter.rows.
	values []float64
}

// NewProjectionWriter returns a ProjectionWriter.
func NewProjectionWriter(out io.Writer) *ProjectionWriter {
	return &ProjectionWriter{
		out: countingWriter{w: out},
		// They only encode pages and never flush one, so they need no effort counter, and any decimal scale will do.
		decimals: newNumericWriter(Value, 0, nil), floats: newNumericWriter(Value, FloatScale, nil),
	}
}

// AddSeries adds the series in a row of the series table to the current part. Rows must increase within a metric.
func (w *ProjectionWriter) AddSeries(row uint32) { w.rows = append(w.rows, row) }

// AddValue sets the value that the last series has at an instant, at most once.
func (w *ProjectionWriter) AddValue(instant int, v float64) {
	b := &w.instants[instant]
	b.series = append(b.series, uint32(len(w.rows)-1))
	b.values = append(b.values, v)
}

// End stores the parts that have ended since the last End or Discard under a metric name.
func (w *ProjectionWriter) End(metric string) {
	if len(w.index) > 0 {
		w.directory = appendString(w.directory, metric+statesSuffix)
		w.directory = w.blobs.add(w.stateIndex).appendTo(w.directory)
		w.directory = appendString(w.directory, metric)
		w.directory = w.blobs.add(w.index).appendTo(w.directory)
	}
	w.Discard()
}

// Discard is like End, but leaves the metric out.
//
// Parts that have already been written stay in the file, but nothing refers to them.
func (w *ProjectionWriter) Discard() {
	w.resetPart()
	w.index = nil
	w.stateIndex = nil
}

func (w *ProjectionWriter) resetPart() {
	w.rows = w.rows[:0]
	for i := range w.instants {
		b := &w.instants[i]
		b.series = b.series[:0]
		b.values = b.values[:0]
	}
}

// pageOrder returns the pages in the order in which they are stored. Those that long steps need come last, next to each
// other and to the index, so that one request fetches them.
func pageOrder() []int {
	// A page holds instants that are pageStride (24, or two hours) apart: page 1 has 00:05, 02:05 and so on.
	// longestStep returns the longest step, in instants, that divides two hours and visits the page, which is gcd(page,
	// pageStride). An hourly step (12) visits pages 0 and 12.
	longestStep := func(page int) int {
		for step := pageStride; ; step-- {
			if pageStride%step == 0 && page%step == 0 {
				return step
			}
		}
	}
	var pages []int
	for page := range projectionPages {
		pages = append(pages, page)
	}
	slices.SortStableFunc(pages, func(a, b int) int { return cmp.Compare(longestStep(a), longestStep(b)) })
	return pages
}

// EndPart writes the current part, with the running states of its series.
func (w *ProjectionWriter) EndPart(states StateSource) {
	if len(w.rows) == 0 {
		return
	}
	w.writeStates(states) // The values come last, next to the index, because most queries need only those.

	var pages [projectionPages][]byte // The references to each page's blobs.
	var values []float64
	width := bitmapBytes(len(w.rows))
	// Make the encoders try their encodings afresh, because the best one for the last part may not suit this one.
	w.decimals.untilTrial = 0
	w.floats.untilTrial = 0
	for _, page := range pageOrder() {
		instants := pageInstants(page)
		presence := make([]byte, width*len(instants))
		values = values[:0]
		for i, instant := range instants {
			for _, series := range w.instants[instant].series {
				presence[i*width+int(series/8)] |= 1 << (series % 8)
			}
			values = append(values, w.instants[instant].values...)
		}
		pages[page] = w.blobs.add(presence).appendTo(nil)
		pages[page] = w.blobs.add(w.encodeValues(values)).appendTo(pages[page])
	}

	var deltas []byte
	last := uint32(0)
	for _, row := range w.rows {
		deltas = appendUvarints(deltas, int64(row-last))
		last = row
	}

	w.index = appendUvarints(w.index, int64(len(w.rows)))
	w.index = w.blobs.add(deltas).appendTo(w.index)
	w.index = append(w.index, slices.Concat(pages[:]...)...)
	w.blobs.flush(&w.out)
	w.resetPart()
}

// encodeValues encodes values like a page of a data file, preceded by its scale, its dictionary, and the outliers that
// do not fit the scale.
func (w *ProjectionWriter) encodeValues(values []float64) []byte {
	if len(values) == 0 {
		return nil
	}
	const sampleSize = 256
	var sample []float64
	for i := 0; i < len(values); i += 1 + len(values)/sampleSize {
		sample = append(sample, values[i])
	}
	scale := DetectScale(sample)
	page := w.decimals
	var outliers []byte
	if scale == FloatScale {
		page = w.floats
		page.values = page.values[:0]
		for _, v := range values {
			page.values = append(page.values, int64(math.Float64bits(v)))
		}
	} else {
		page.values, outliers = toDecimals(page.values[:0], values, scale)
	}

	page.truncateDictionary(0) // Each page carries its own dictionary.
	page.encodeBest()
	b := binary.AppendVarint(nil, int64(scale))
	b = appendUvarints(b, int64(page.layout.encoding()), 8*int64(len(page.entries)))
	b = appendBytes(b, page.entries, 8)
	b = appendString(b, string(outliers))
	return append(b, page.best.raw...)
}

// toDecimals appends values to dst as integers with scale decimal places. For a value that does not fit, it repeats the
// previous integer, and appends the distance from the last such value and the float's bits to outliers.
func toDecimals(dst []int64, values []float64, scale int) (_ []int64, outliers []byte) {
	previous := int64(0)
	lastOutlier := 0
	for i, v := range values {
		if d, ok := ToDecimal(v, scale); ok {
			previous = d
		} else {
			outliers = appendUvarints(outliers, int64(i-lastOutlier))
			outliers = binary.LittleEndian.AppendUint64(outliers, math.Float64bits(v))
			lastOutlier = i
		}
		dst = append(dst, previous)
	}
	return dst, outliers
}

// Close writes the directory. The file ends like a Parquet file, so that MetadataChecksum applies to it.
func (w *ProjectionWriter) Close() error {
	w.blobs.flush(&w.out)
	footer := compress(nil, w.directory)
	w.out.writeFooter(footer, projectionMagic)
	return w.out.err
}
