package walrepair

import (
	"errors"
	"fmt"
	"log/slog"
	"math"

	"github.com/golang/snappy"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/tsdb/encoding"
	"github.com/prometheus/prometheus/tsdb/record"
	"github.com/prometheus/prometheus/tsdb/tombstones"
)

// recordInfo summarizes a WAL record.
type recordInfo struct {
	maxRef     uint64
	series     int
	samples    int
	minT, maxT int64 // Sample time range.
	unknown    bool  // Unknown record type, skipped by the TSDB.

	onSample func(chunks.HeadSeriesRef) // May be nil; see eachSampleRef.
}

func (info *recordInfo) observeRef(ref uint64) { info.maxRef = max(info.maxRef, ref) }

func (info *recordInfo) observeSampleRef(ref uint64) {
	info.observeRef(ref)
	if info.onSample != nil {
		info.onSample(chunks.HeadSeriesRef(ref))
	}
}

func (info *recordInfo) observeSample(ref uint64, t int64) {
	info.observeSampleRef(ref)
	if info.samples == 0 {
		info.minT, info.maxT = t, t
	}
	info.samples++
	info.minT, info.maxT = min(info.minT, t), max(info.maxT, t)
}

// inspect parses rec like record.Decoder without materializing its contents. It returns an error if the decoder would
// fail, panic or allocate excessive memory, any of which would abort WAL replay.
func inspect(rec []byte, onSample func(chunks.HeadSeriesRef)) (recordInfo, error) {
	info := recordInfo{onSample: onSample}
	c := cursor{Decbuf: encoding.Decbuf{B: rec[1:]}}
	typ := record.Type(rec[0])
	switch typ {
	case record.Series:
		info.walkSeries(&c)
	case record.Samples:
		info.walkSamples(&c, walkFloat)
	case record.Exemplars:
		info.walkExemplars(&c)
	case record.SamplesV2:
		info.walkSamplesV2(&c, walkFloat)
	case record.Tombstones:
		info.walkTombstones(&c)
	case record.MmapMarkers:
		for c.more() {
			info.observeSampleRef(c.Be64())
			c.Skip(8) // Chunk reference.
		}
	case record.Metadata:
		info.walkMetadata(&c)
	case record.HistogramSamples, record.CustomBucketsHistogramSamples:
		info.walkSamples(&c, walkHistogram)
	case record.FloatHistogramSamples, record.CustomBucketsFloatHistogramSamples:
		info.walkSamples(&c, walkFloatHistogram)
	case record.HistogramSamplesV2:
		info.walkSamplesV2(&c, walkHistogram)
	case record.FloatHistogramSamplesV2:
		info.walkSamplesV2(&c, walkFloatHistogram)
	case record.MinValidTime:
		c.Skip(8)
		if c.more() {
			c.E = encoding.ErrInvalidSize
		}
	default:
		if isCompressed(rec) {
			return info, errors.New("corrupt frame header: record is Snappy-compressed but not flagged as compressed")
		}
		info.unknown = true
		return info, nil
	}
	if c.needsFullDecode && c.E == nil {
		c.E = decodeHistograms(typ, rec)
	}
	if c.E != nil {
		return info, fmt.Errorf("decode %s record of %d bytes: %w", typ, len(rec), c.E)
	}
	return info, nil
}

// isCompressed reports whether rec is a Snappy-compressed record of a known type. This detects corrupt compression
// flags, which the frame checksum does not cover.
func isCompressed(rec []byte) bool {
	if n, err := snappy.DecodedLen(rec); err != nil || n == 0 || n > maxSnappyRatio*len(rec) {
		return false
	}
	raw, err := snappy.Decode(nil, rec)
	if err != nil {
		return false
	}
	info, err := inspect(raw, nil)
	return err == nil && !info.unknown
}

func (info *recordInfo) walkSeries(c *cursor) {
	for c.more() {
		info.observeRef(c.Be64())
		info.series++
		c.labels()
	}
}

// walkSamples parses the V1 encoding: a base reference and timestamp, then two deltas and a value per sample.
func (info *recordInfo) walkSamples(c *cursor, value func(*cursor)) {
	if !c.more() {
		return
	}
	ref, t := c.Be64(), int64(c.Be64())
	for c.more() {
		dref, dt := c.Varint64(), c.Varint64()
		value(c)
		info.observeSample(ref+uint64(dref), t+dt)
	}
}

func (info *recordInfo) walkExemplars(c *cursor) {
	if !c.more() {
		return
	}
	ref := c.Be64()
	c.Skip(8)
	for c.more() {
		info.observeRef(ref + uint64(c.Varint64()))
		c.Varint64()
		c.Skip(8)
		c.labels()
	}
}

// walkSamplesV2 parses the V2 encoding, which includes start timestamps. References are relative to the previous sample
// and timestamps to the first.
func (info *recordInfo) walkSamplesV2(c *cursor, value func(*cursor)) {
	if !c.more() {
		return
	}
	ref, first := uint64(c.Varint64()), c.Varint64()
	c.Varint64() // Start timestamp.
	value(c)
	if c.E == nil {
		info.observeSample(ref, first)
	}
	for c.more() {
		ref += uint64(c.Varint64())
		t := first + c.Varint64()
		if marker := c.Byte(); marker > 1 { // Explicit start timestamp.
			c.Varint64()
		}
		value(c)
		info.observeSample(ref, t)
	}
}

func (info *recordInfo) walkTombstones(c *cursor) {
	for c.more() {
		info.observeRef(c.Be64())
		c.Varint64()
		c.Varint64()
	}
}

func (info *recordInfo) walkMetadata(c *cursor) {
	for c.more() {
		info.observeRef(c.Uvarint64())
		c.Byte()
		c.labels()
	}
}

func walkFloat(c *cursor) { c.Skip(8) }

func walkHistogram(c *cursor) {
	schema := c.histogramHeader()
	c.Uvarint64() // Zero count.
	c.Uvarint64() // Count.
	c.Skip(8)     // Sum.
	c.spans()
	c.spans()
	for range 2 {
		for range c.count(1) {
			c.Varint64()
		}
	}
	if histogram.IsCustomBucketsSchema(schema) {
		c.Skip(8 * c.count(8))
	}
}

func walkFloatHistogram(c *cursor) {
	schema := c.histogramHeader()
	c.Skip(24) // Zero count, count and sum.
	c.spans()
	c.spans()
	c.Skip(8 * c.count(8))
	c.Skip(8 * c.count(8))
	if histogram.IsCustomBucketsSchema(schema) {
		c.Skip(8 * c.count(8))
	}
}

// cursor decodes the fields of a record. After an error, all reads return zero.
type cursor struct {
	encoding.Decbuf
	needsFullDecode bool // A histogram's schema is too high. The decoder would reduce its resolution, which can fail.
}

func (c *cursor) more() bool { return c.Len() > 0 && c.Err() == nil }

// count reads the length of a list whose items occupy at least size bytes each. It rejects lengths that cannot fit in
// the record, because record.Decoder allocates without checking.
func (c *cursor) count(size int) int {
	n := c.Uvarint64()
	if n > uint64(c.Len()/size) {
		c.E = encoding.ErrInvalidSize
		return 0
	}
	return int(n)
}

// labels skips a list of name-value pairs.
func (c *cursor) labels() {
	for range c.count(2) {
		c.Skip(c.count(1))
		c.Skip(c.count(1))
	}
}

func (c *cursor) histogramHeader() int32 {
	c.Byte() // Counter reset hint.
	schema := int32(c.Varint64())
	c.Skip(8) // Zero threshold.
	tooHigh := schema > histogram.ExponentialSchemaMax && schema <= histogram.ExponentialSchemaMaxReserved
	c.needsFullDecode = c.needsFullDecode || tooHigh
	return schema
}

func (c *cursor) spans() {
	for range c.count(2) {
		c.Varint64()
		c.Uvarint64()
	}
}

// decodeHistograms validates rec by fully decoding it; see cursor.needsFullDecode.
func decodeHistograms(typ record.Type, rec []byte) (err error) {
	dec := newDecoder()
	switch typ {
	case record.HistogramSamples, record.CustomBucketsHistogramSamples, record.HistogramSamplesV2:
		_, err = dec.HistogramSamples(rec, nil)
	default:
		_, err = dec.FloatHistogramSamples(rec, nil)
	}
	return err
}

func newDecoder() record.Decoder {
	return record.NewDecoder(labels.NewSymbolTable(), slog.New(slog.DiscardHandler))
}

// decodeSeries returns the series defined by the valid record rec, if it is a series record.
func decodeSeries(rec []byte) []record.RefSeries {
	if record.Type(rec[0]) != record.Series {
		return nil
	}
	dec := newDecoder()             // A shared decoder would retain all labels in its symbol table.
	list, _ := dec.Series(rec, nil) // Validated by inspect.
	return list
}

// eachSampleRef calls f with the series reference of each sample or out-of-order m-map marker in the valid record rec.
func eachSampleRef(rec []byte, f func(chunks.HeadSeriesRef)) { _, _ = inspect(rec, f) }

// reserveRefsRecord returns a record that prevents the TSDB from reusing series references up to ref. It is a tombstone
// over all time, which makes replay treat ref as allocated. Without it, a new series could receive the reference of a
// lost one and inherit its samples on the next replay.
func reserveRefsRecord(ref uint64) []byte {
	var enc record.Encoder
	return enc.Tombstones([]tombstones.Stone{{
		Ref:       storage.SeriesRef(ref),
		Intervals: tombstones.Intervals{{Mint: math.MinInt64, Maxt: math.MaxInt64}},
	}}, nil)
}
