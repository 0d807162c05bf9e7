package columns

import (
	"encoding/base64"
	"encoding/binary"
	"io"
	"math"

	"github.com/cespare/xxhash/v2"
	"github.com/parquet-go/parquet-go"
)

// Writer writes the samples of metrics into one file, all of one kind.
type Writer struct {
	// GroupRows bounds the rows of a row group, which the writer holds in memory, compressed. A reader needs one
	// request for each row group.
	GroupRows int64

	kind   Kind
	short  bool // the lists of series are a large part of the file, and are compressed
	places columnPlaces
	to     counting
	out    *parquet.GenericWriter[any]
	rows   int64 // of the file
	group  int64 // rows of the row group
	parts  []Part
	values [][]parquet.Value // buffered rows, by column
	// The bytes of the metric's name and of IDs, to which buffered values point.
	metric []byte
	ids    []byte
	series parquet.Value // of the run
	chunks int           // bytes of the buffered chunks
}

// Part is what a file has of one metric.
type Part struct {
	Metric string
	First  int64 // its first row in the file
	Series []Run // by ID
	sum    checksum
}

// checksum is one of times and values in their order.
type checksum uint64

func (c *checksum) add(times, values []int64) {
	sum := uint64(*c)
	for i, t := range times {
		sum = (sum^uint64(t))*0x9e3779b97f4a7c15 + uint64(values[i])
		sum ^= sum >> 32
	}
	*c = checksum(sum)
}

// addColumns adds rows of numbers, given by column: the first two are times and values.
func (c *checksum) addColumns(numbers [][]int64) {
	c.add(numbers[0], numbers[1])
	for _, more := range numbers[2:] {
		c.add(more, more)
	}
}

func (c *checksum) addChunk(chunk []byte) {
	c.add([]int64{int64(len(chunk))}, []int64{int64(xxhash.Sum64(chunk))})
}

// Run is the samples of one series, in the order of time. Runs lie one after the other.
type Run struct {
	Row uint32 // of the series in the table of label sets
	N   uint32 // rows
	// From and To (Unix ms) enclose its samples. Read back, they are up to a hundredth of the part's time further apart.
	From, To int64
}

type counting struct {
	io.Writer
	n int64
}

func (c *counting) Write(p []byte) (int, error) {
	n, err := c.Writer.Write(p)
	c.n += int64(n)
	return n, err
}

// pageBytes is the size of a page of decoded numbers: what has to be read to get at one series. With half of it, files
// of utilisation are 9 % larger. With twice as much they are 6 % smaller, and one series takes at least twice as long.
const pageBytes = 128 << 10

// partKey is, before the name of a metric, where a file's metadata say which rows are whose.
const partKey = "varve.part/"

// compressed stands before such a list if zstd has compressed it.
const compressed = "zstd:"

// NewWriter begins a file.
func NewWriter(w io.Writer, kind Kind) *Writer {
	return newWriter(w, kind, kind.schema(&parquet.DeltaBinaryPacked))
}

// NewShortWriter begins a file whose series have few rows each, as those of levels.
func NewShortWriter(w io.Writer, kind Kind) *Writer {
	out := newWriter(w, kind, kind.schema(&aligned{}))
	out.short = true
	return out
}

func newWriter(w io.Writer, kind Kind, schema *parquet.Schema) *Writer {
	out := &Writer{
		GroupRows: rowsOfGroup, kind: kind, places: placesOf(schema), to: counting{Writer: w},
		values: make([][]parquet.Value, len(schema.Columns())),
	}
	out.out = parquet.NewGenericWriter[any](&out.to, schema, parquet.Compression(&parquet.Zstd),
		parquet.PageBufferSize(pageBytes),
		parquet.SkipPageBounds("chunk"), parquet.SkipPageStatistics("chunk")) // these would be copies of whole chunks
	return out
}

// leastOfGroup is from how many rows on a row group ends where a metric does: who reads a metric should fetch little of
// others.
const leastOfGroup = 1 << 16

// Begin begins the part of a metric. Each metric has one part.
func (w *Writer) Begin(metric string) error {
	if err := w.End(); err != nil {
		return err
	}
	w.parts = append(w.parts, Part{Metric: metric, First: w.rows})
	w.metric = []byte(metric)
	return nil
}

// End ends the part of a metric, so that Size counts it, unless it is small. Begin and Close do that, too.
func (w *Writer) End() error {
	if w.group+int64(len(w.values[0])) < leastOfGroup {
		return nil
	}
	return w.endGroup()
}

// Write appends rows of the metric's next series, in the order of IDs. Their numbers are given by column, in the order
// of the kind: times in Unix ms; values as decimals of the file's scale, or as the bits of floats; and, if the file has
// them, start timestamps, 0 for none. See Kind.Columns.
func (w *Writer) Write(id ID, row uint32, numbers ...[]int64) error {
	times := numbers[0]
	if len(times) == 0 {
		return nil
	}
	part := w.begin(id, Run{row, uint32(len(times)), times[0], times[len(times)-1]})
	columns := w.kind.Columns()
	part.sum.addColumns(numbers[:len(columns)])
	for i := range times { // required columns need no levels
		for k, c := range columns {
			value := parquet.Int64Value(numbers[k][i])
			if w.kind.Scale == Floats && columnTypes[c].meaning == amount {
				value = parquet.DoubleValue(math.Float64frombits(uint64(numbers[k][i])))
			}
			at := w.places.of[c]
			w.values[at] = append(w.values[at], value)
		}
		if err := w.endRow(); err != nil {
			return err
		}
	}
	return nil
}

// WriteChunk appends a chunk of samples to a file of chunks. It has samples from one time to another (Unix ms), and its
// first byte is TSDB's number of its encoding. The chunks of a series come one after the other.
func (w *Writer) WriteChunk(id ID, row uint32, from, to int64, chunk []byte) error {
	part := &w.parts[len(w.parts)-1]
	if n := len(part.Series); n > 0 && part.Series[n-1].Row == row {
		part.Series[n-1].N++
		part.Series[n-1].To = to
		w.rows++
	} else {
		part = w.begin(id, Run{row, 1, from, to})
	}
	part.sum.addChunk(chunk)
	w.chunks += len(chunk)
	at := w.places
	w.values[at.of[Time]] = append(w.values[at.of[Time]], parquet.Int64Value(from))
	w.values[at.chunk] = append(w.values[at.chunk], parquet.ByteArrayValue(chunk))
	return w.endRow()
}

// begin begins the run of a series.
func (w *Writer) begin(id ID, run Run) *Part {
	part := &w.parts[len(w.parts)-1]
	part.Series = append(part.Series, run)
	w.rows += int64(run.N)
	if len(w.ids)+16 > cap(w.ids) { // buffered values keep the old one
		w.ids = make([]byte, 0, 16*rowsAtOnce)
	}
	bytes := id.Bytes()
	w.ids = append(w.ids, bytes[:]...)
	w.series = parquet.FixedLenByteArrayValue(w.ids[len(w.ids)-16:])
	return part
}

// endRow adds what is the same in all rows of a run.
func (w *Writer) endRow() error {
	at := w.places
	w.values[at.metric] = append(w.values[at.metric], parquet.ByteArrayValue(w.metric))
	w.values[at.series] = append(w.values[at.series], w.series)
	if len(w.values[0]) < rowsAtOnce && w.chunks < pageBytes {
		return nil
	}
	return w.flush()
}

func (w *Writer) flush() error {
	w.group, w.chunks = w.group+int64(len(w.values[0])), 0
	if err := writeRows(w.out, w.values); err != nil || w.group < w.GroupRows {
		return err
	}
	return w.endGroup()
}

func (w *Writer) endGroup() error {
	if err := writeRows(w.out, w.values); err != nil {
		return err
	}
	w.group = 0
	return w.out.Flush()
}

// Size returns how many bytes were written so far, without the row group that is open.
func (w *Writer) Size() int64 { return w.to.n }

// Close ends the file.
func (w *Writer) Close() error {
	if err := w.flush(); err != nil {
		return err
	}
	for _, p := range w.parts {
		list, prefix, err := p.pack(), "", error(nil)
		if w.short {
			prefix = compressed
			if list, err = parquet.Zstd.Encode(nil, list); err != nil {
				return err
			}
		}
		w.out.SetKeyValueMetadata(partKey+p.Metric, prefix+base64.RawStdEncoding.EncodeToString(list)) // metadata are text
	}
	return w.out.Close()
}

// pack writes the part's first row, its checksum, the number of its series, the part's first time and how far the last
// one is from it, and for each series how far its row in the table is from the one before, its number of rows, and
// where in the part's time it begins and ends; all as varints, the last two as a byte each.
func (p *Part) pack() []byte {
	b := make([]byte, 0, 48+5*len(p.Series))
	b = binary.AppendUvarint(b, uint64(p.First))
	b = binary.AppendUvarint(b, uint64(p.sum))
	b = binary.AppendUvarint(b, uint64(len(p.Series)))
	from, to := int64(math.MaxInt64), int64(math.MinInt64)
	for _, r := range p.Series {
		from, to = min(from, r.From), max(to, r.To)
	}
	width := max(1, to-from)
	b = binary.AppendUvarint(binary.AppendVarint(b, from), uint64(width))
	last := uint32(0)
	for _, r := range p.Series {
		b = binary.AppendUvarint(binary.AppendUvarint(b, uint64(r.Row-last)), uint64(r.N))
		b = append(b, byte((r.From-from)*255/width), byte(((r.To-from)*255+width-1)/width))
		last = r.Row
	}
	return b
}
