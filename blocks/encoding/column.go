package encoding

import (
	"bytes"
	"encoding/binary"
	"hash/crc32"
	"io"
	"math/bits"
	"slices"
	"sync"

	"github.com/klauspost/compress/zstd"
	"github.com/parquet-go/parquet-go/encoding/thrift"
	"github.com/parquet-go/parquet-go/format"
)

// Pools of zstd encoders. The best level saves 2-6%, for ten times the CPU time.
var (
	defaultCompressors = newCompressors(zstd.SpeedDefault)
	bestCompressors    = newCompressors(zstd.SpeedBestCompression)
)

func newCompressors(level zstd.EncoderLevel) *sync.Pool {
	return &sync.Pool{New: func() any {
		e, _ := zstd.NewWriter(nil, // The options are valid.
			zstd.WithEncoderLevel(level), zstd.WithEncoderConcurrency(1), zstd.WithWindowSize(1<<20),
			zstd.WithEncoderCRC(false),              // Pages have checksums.
			zstd.WithAllLitEntropyCompression(true)) // Noisy values have no repetitions, but skewed byte frequencies.
		return e
	}}
}

func compress(dst, src []byte) []byte { return compressWith(defaultCompressors, dst, src) }

func compressWith(pool *sync.Pool, dst, src []byte) []byte {
	out := bytes.NewBuffer(dst)
	compressTo(pool, out, len(src), func(w io.Writer) { _, _ = w.Write(src) })
	return out.Bytes()
}

// compressTo compresses the size bytes that content writes. Writing to out must not fail.
//
// It avoids EncodeAll, which gives the encoder a channel. A channel belongs to the synctest bubble in which it was
// made, and the pool would carry it into the next test.
func compressTo(pool *sync.Pool, out io.Writer, size int, content func(io.Writer)) {
	e := pool.Get().(*zstd.Encoder)
	defer pool.Put(e)
	e.ResetContentSize(out, int64(size))
	content(e)
	_ = e.Close()
}

// decompressor serves GOMAXPROCS callers at a time. Every decoder has a channel, so unlike those in the pool of
// parquet.Zstd, this one is made outside of any synctest bubble.
var decompressor, _ = zstd.NewReader(nil, zstd.WithDecoderConcurrency(0)) // The options are valid.

// decompress overwrites dst.
func decompress(dst, src []byte) ([]byte, error) { return decompressor.DecodeAll(src, dst[:0]) }

// encodedPage holds the contents of a page before and after compression.
type encodedPage struct{ raw, compressed []byte }

func (p *encodedPage) compress() { p.compressed = compress(p.compressed[:0], p.raw) }

// recompress tries the best level on a compressed page, unless the page is too small to gain from it.
func (p *encodedPage) recompress() {
	const minSize = 512
	if len(p.compressed) < minSize {
		return
	}
	if b := compressWith(bestCompressors, nil, p.raw); len(b) < len(p.compressed) {
		p.compressed = b
	}
}

// chunkWriter buffers the pages of one column in the current row group. It replaces parquet-go's writer, which uses
// one encoding for a whole column and boxes every value.
type chunkWriter struct {
	element    format.SchemaElement
	meta       format.ColumnMetaData
	dictionary []byte                // The dictionary page, if any.
	data       []byte                // The data pages.
	pages      []format.PageLocation // Offsets are relative to data.
	err        error                 // The first failure to encode a page header. writeTo passes it on.
}

func (c *chunkWriter) addPage(p *encodedPage, encoding format.Encoding, rows int) {
	start := len(c.data)
	c.data = c.appendPage(c.data, p, encoding, format.PageHeader{
		Type: format.DataPage,
		DataPageHeader: thrift.New(format.DataPageHeader{ // Required columns store no levels.
			NumValues: int32(rows), Encoding: encoding,
			DefinitionLevelEncoding: format.RLE, RepetitionLevelEncoding: format.RLE,
		}),
	})
	c.pages = append(c.pages, format.PageLocation{
		Offset: int64(start), CompressedPageSize: int32(len(c.data) - start), FirstRowIndex: c.meta.NumValues,
	})
	c.meta.NumValues += int64(rows)
}

// setDictionary sets the dictionary to n PLAIN-encoded entries.
func (c *chunkWriter) setDictionary(entries []byte, n int) {
	p := encodedPage{raw: entries}
	p.compress()
	c.dictionary = c.appendPage(nil, &p, format.Plain, format.PageHeader{
		Type:                 format.DictionaryPage,
		DictionaryPageHeader: thrift.New(format.DictionaryPageHeader{NumValues: int32(n), Encoding: format.Plain}),
	})
}

func (c *chunkWriter) appendPage(
	dst []byte, p *encodedPage, encoding format.Encoding, header format.PageHeader,
) []byte {
	header.UncompressedPageSize = int32(len(p.raw))
	header.CompressedPageSize = int32(len(p.compressed))
	header.CRC = int32(crc32.ChecksumIEEE(p.compressed))
	encoded, err := thrift.Marshal(new(thrift.CompactProtocol), &header)
	if c.err == nil {
		c.err = err
	}
	if !slices.Contains(c.meta.Encoding, encoding) {
		c.meta.Encoding = append(c.meta.Encoding, encoding)
	}
	c.meta.TotalUncompressedSize += int64(len(encoded) + len(p.raw))
	c.meta.TotalCompressedSize += int64(len(encoded) + len(p.compressed))
	return append(append(dst, encoded...), p.compressed...)
}

// writeTo writes the column chunk, returns its metadata and page locations, and resets c for the next row group.
func (c *chunkWriter) writeTo(out *countingWriter) (format.ColumnMetaData, []format.PageLocation) {
	if out.err == nil {
		out.err = c.err
	}
	meta := c.meta
	pages := c.pages
	meta.Type = c.element.Type.V
	meta.PathInSchema = []string{c.element.Name}
	meta.Codec = format.Zstd
	if len(c.dictionary) > 0 {
		meta.DictionaryPageOffset = out.n
		out.write(c.dictionary)
	}
	meta.DataPageOffset = out.n
	out.write(c.data)
	for i := range pages {
		pages[i].Offset += meta.DataPageOffset
	}
	*c = chunkWriter{element: c.element, data: c.data[:0]}
	return meta, pages
}

// keyWriter writes the metric or series column, which consist of long runs, as a dictionary and one page.
type keyWriter struct {
	*chunkWriter
	lookup   map[string]int // Index in the dictionary.
	entries  []byte         // PLAIN-encoded dictionary.
	runs     []keyRun
	min, max string
}

type keyRun struct{ index, rows int }

func newKeyWriter(element format.SchemaElement) *keyWriter {
	return &keyWriter{chunkWriter: &chunkWriter{element: element}, lookup: map[string]int{}}
}

func (w *keyWriter) write(key string, rows int) {
	index, ok := w.lookup[key]
	if !ok {
		index = len(w.lookup)
		if index == 0 {
			w.min, w.max = key, key
		}
		// PLAIN encoding prefixes a value with its length, unless the type has a fixed one.
		if w.element.Type.V == format.ByteArray {
			w.entries = binary.LittleEndian.AppendUint32(w.entries, uint32(len(key)))
		}
		w.lookup[key] = index
		w.entries = append(w.entries, key...)
		w.min = min(w.min, key)
		w.max = max(w.max, key)
	}
	if n := len(w.runs); n > 0 && w.runs[n-1].index == index {
		w.runs[n-1].rows += rows
	} else {
		w.runs = append(w.runs, keyRun{index: index, rows: rows})
	}
}

// endChunk completes the column chunk's page, dictionary and statistics.
func (w *keyWriter) endChunk() {
	// The page holds the bit width of the indexes, then the length and index of each run. The length is shifted
	// because a low bit of 0 tells a run of one repeated index from a bit-packed one.
	width := max(1, bits.Len(uint(len(w.lookup)-1)))
	p := encodedPage{raw: []byte{byte(width)}}
	rows := 0
	for _, run := range w.runs {
		p.raw = binary.AppendUvarint(p.raw, uint64(run.rows)<<1)
		p.raw = appendBytes(p.raw, []int64{int64(run.index)}, (width+7)/8)
		rows += run.rows
	}
	p.compress()

	w.meta.Statistics = format.Statistics{MinValue: []byte(w.min), MaxValue: []byte(w.max)}
	w.setDictionary(w.entries, len(w.lookup))
	clear(w.lookup)
	w.entries = w.entries[:0]
	w.runs = w.runs[:0]
	w.addPage(&p, format.RLEDictionary, rows)
}

// bytesWriter writes the column of native histogram chunks.
type bytesWriter struct {
	*chunkWriter
	page encodedPage
	rows int // Rows in page.
}

func (w *bytesWriter) write(value []byte) {
	const pageSize = 128 << 10
	w.page.raw = append(binary.LittleEndian.AppendUint32(w.page.raw, uint32(len(value))), value...)
	w.rows++
	if len(w.page.raw) >= pageSize {
		w.flushPage()
	}
}

func (w *bytesWriter) flushPage() {
	if w.rows == 0 {
		return
	}
	w.page.compress()
	w.addPage(&w.page, format.Plain, w.rows)
	w.page.raw = w.page.raw[:0]
	w.rows = 0
}
