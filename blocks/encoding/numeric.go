package encoding

import (
	"encoding/binary"
	"math"

	"github.com/parquet-go/parquet-go"
	"github.com/parquet-go/parquet-go/format"
)

const (
	// valuePageRows is the least that must be decompressed to read one series. Halving it makes GPU utilization files
	// 9% larger; doubling it makes them 6% smaller but at least doubles the time to read one series.
	valuePageRows = 1 << 14
	// Timestamps get larger pages. The series of a target share them, and zstd finds repetitions only within a page.
	// Such pages are also quick to decompress and to skip through.
	timePageRows = 1 << 16

	// maxDictionarySize limits a column chunk's dictionary, which must be loaded to read any page that uses it.
	maxDictionarySize = 1 << 13
	// dictionaryEntryBytes is the typical compressed size of a dictionary entry.
	dictionaryEntryBytes = 2

	// These weigh scan speed against size: a layout must save one stored byte for this many that it adds before
	// compression. Values decompress at about a nanosecond per byte; timestamps have long matches and are much faster.
	valueRawBytesPerByte = 12
	timeRawBytesPerByte  = 64

	// trialInterval is the number of pages after which the encodings are compared again, even if the data looks alike.
	trialInterval = 16
)

// pageLayout is one way to encode a page of numbers. Which is smallest after compression depends on the data.
type pageLayout int

const (
	plainLayout      pageLayout = iota // Doubles, for which Parquet has no delta encoding.
	packedLayout                       // Deltas in the fewest bits: noisy counters.
	ascendingLayout                    // See appendAscending: timestamps and slow counters.
	alignedLayout                      // See appendAligned: most gauges.
	dictionaryLayout                   // Few distinct values, such as clock frequencies.
)

// The candidate layouts. dictionaryLayout comes last, because trying it adds to the dictionary.
var (
	doubleLayouts    = []pageLayout{plainLayout, dictionaryLayout}
	timestampLayouts = []pageLayout{packedLayout, ascendingLayout, alignedLayout}
	integerLayouts   = []pageLayout{packedLayout, ascendingLayout, alignedLayout, dictionaryLayout}
)

func (l pageLayout) encoding() format.Encoding {
	switch l {
	case plainLayout:
		return format.Plain
	case dictionaryLayout:
		return format.RLEDictionary
	}
	return format.DeltaBinaryPacked
}

// numericWriter splits a numeric column into pages and chooses their layout by trial.
type numericWriter struct {
	*chunkWriter
	layouts         []pageLayout
	pageRows        int
	rawBytesPerByte int
	effort          *int    // Compressed bytes that may still get zstd's best level. All columns share it.
	values          []int64 // Rows of the next page. Doubles are held as their bits.

	layout      pageLayout // Winner of the last trial.
	trialBytes  int        // Its compressed size.
	untilTrial  int        // Pages left before the next trial.
	best, trial encodedPage

	entries []int64          // The column chunk's dictionary.
	lookup  map[int64]uint16 // Inverse of entries.
	indexes []uint16
}

func newNumericWriter(c Column, scale int, effort *int) *numericWriter {
	w := &numericWriter{
		chunkWriter: &chunkWriter{element: columnElement(c, scale)},
		layouts:     integerLayouts, pageRows: valuePageRows, rawBytesPerByte: valueRawBytesPerByte,
		effort: effort, lookup: map[int64]uint16{},
	}
	switch {
	case columnTypes[c].valueType == timestampType:
		w.layouts = timestampLayouts
		w.pageRows = timePageRows
		w.rawBytesPerByte = timeRawBytesPerByte
	case c.IsScaled() && scale == FloatScale:
		w.layouts = doubleLayouts
	}
	return w
}

func (w *numericWriter) write(values []int64) {
	for len(values) > 0 {
		n := min(len(values), w.pageRows-len(w.values))
		w.values = append(w.values, values[:n]...)
		values = values[n:]
		if len(w.values) == w.pageRows {
			w.flushPage()
		}
	}
}

// endMetric ends the page, so that the next metric gets its own layout and compression statistics. A page with little
// in it stays open, because that gains less than another page costs.
func (w *numericWriter) endMetric() {
	const minRows, minChanges = 4096, 512
	holdsTimestamps := w.pageRows == timePageRows
	if holdsTimestamps {
		return // Metrics share their timestamps, which compress best in one page.
	}
	changes := 0
	for i := 1; i < len(w.values); i++ {
		if w.values[i] != w.values[i-1] {
			changes++
		}
	}
	if len(w.values) >= minRows || changes >= minChanges {
		w.flushPage()
	}
	w.untilTrial = 0
}

// endChunk completes the column chunk's pages and dictionary.
func (w *numericWriter) endChunk() {
	w.flushPage()
	if len(w.entries) > 0 {
		w.setDictionary(appendBytes(nil, w.entries, 8), len(w.entries))
		w.truncateDictionary(0)
	}
}

// flushPage writes the buffered rows.
func (w *numericWriter) flushPage() {
	if len(w.values) == 0 {
		return
	}
	w.encodeBest()
	if *w.effort > 0 {
		*w.effort -= len(w.best.compressed)
		w.best.recompress()
	}
	w.addPage(&w.best, w.layout.encoding(), len(w.values))
	w.values = w.values[:0]
}

// encodeBest encodes the buffered rows into w.best. To save CPU time, it keeps the previous layout while the pages stay
// within a factor of two in size.
func (w *numericWriter) encodeBest() {
	entries := len(w.entries)
	w.untilTrial--
	if w.untilTrial >= 0 && w.encode(&w.best, w.layout) {
		size := len(w.best.compressed)
		if w.trialBytes/2 <= size && size <= 2*w.trialBytes {
			return
		}
	}
	w.truncateDictionary(entries)
	w.runTrial()
}

// runTrial encodes the page in every layout and leaves the best result in w.best.
func (w *numericWriter) runTrial() {
	entries := len(w.entries)
	bestCost := math.MaxInt
	for _, layout := range w.layouts {
		if !w.encode(&w.trial, layout) {
			continue
		}
		dictionaryCost := dictionaryEntryBytes * (len(w.entries) - entries)
		scanCost := len(w.trial.raw) / w.rawBytesPerByte
		cost := len(w.trial.compressed) + dictionaryCost + scanCost
		if cost < bestCost {
			w.best, w.trial = w.trial, w.best
			w.layout = layout
			bestCost = cost
		}
	}

	if w.layout != dictionaryLayout {
		w.truncateDictionary(entries)
	}
	w.trialBytes = len(w.best.compressed)
	w.untilTrial = trialInterval
}

// encode encodes the buffered rows into p, and reports whether the layout can represent them.
func (w *numericWriter) encode(p *encodedPage, layout pageLayout) bool {
	ok := true
	switch layout {
	case plainLayout:
		p.raw = appendBytes(p.raw[:0], w.values, 8)
	case packedLayout:
		p.raw, _ = parquet.DeltaBinaryPacked.EncodeInt64(p.raw[:0], w.values) // It never fails.
	case ascendingLayout:
		p.raw, ok = appendAscending(p.raw[:0], w.values)
	case alignedLayout:
		p.raw = appendAligned(p.raw[:0], w.values)
	case dictionaryLayout:
		if !w.onlyDictionaryPages() {
			return false
		}
		p.raw, ok = w.appendIndexes(p.raw[:0])
	}
	if ok {
		p.compress()
	}
	return ok
}

// onlyDictionaryPages reports whether every page of the column chunk so far uses the dictionary. Only then may the next
// one: Spark silently returns wrong values if a chunk switches to the dictionary from another encoding.
func (w *numericWriter) onlyDictionaryPages() bool {
	for _, e := range w.meta.Encoding {
		if e != format.RLEDictionary {
			return false
		}
	}
	return true
}

// appendIndexes adds the buffered values to the dictionary and encodes their indexes as one bit-packed run of whole
// bytes. It returns false if more than a quarter of the values need a new entry, or if the dictionary overflows. The
// entries added so far then remain, until encodeBest or runTrial truncates the dictionary.
func (w *numericWriter) appendIndexes(dst []byte) ([]byte, bool) {
	limit := min(maxDictionarySize, len(w.entries)+len(w.values)/4)
	index := uint16(0)
	usedBits := uint16(1) // Starting at 1 keeps the width at least one byte.
	w.indexes = w.indexes[:0]
	for i, v := range w.values {
		if i == 0 || v != w.values[i-1] {
			var ok bool
			index, ok = w.lookup[v]
			if !ok {
				if len(w.entries) == limit {
					return dst, false
				}
				index = uint16(len(w.entries))
				w.lookup[v] = index
				w.entries = append(w.entries, v)
			}
		}
		w.indexes = append(w.indexes, index)
		usedBits = usedBits | index
	}
	// A bit-packed run in Parquet consists of groups of eight values.
	for len(w.indexes)%8 != 0 {
		w.indexes = append(w.indexes, index)
	}
	width := byteWidth(uint64(usedBits))
	dst = appendIndexHeader(dst, width, int64(len(w.values)))
	return appendBytes(dst, w.indexes, width), true
}

// appendIndexHeader appends the start of a dictionary-encoded page: the bit width, and the length of its only run in
// groups of eight.
func appendIndexHeader(dst []byte, width int, rows int64) []byte {
	const bitPacked = 1 // The low bit of a run's header.
	groups := (rows + 7) / 8
	dst = append(dst, byte(8*width))
	return binary.AppendUvarint(dst, uint64(groups<<1|bitPacked))
}

func (w *numericWriter) truncateDictionary(n int) {
	for _, v := range w.entries[n:] {
		delete(w.lookup, v)
	}
	w.entries = w.entries[:n]
}
