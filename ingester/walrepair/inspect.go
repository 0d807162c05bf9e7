package walrepair

import (
	"encoding/binary"
	"errors"
	"fmt"
	"log/slog"
	"math"

	"github.com/golang/snappy"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/record"
	"github.com/prometheus/prometheus/tsdb/tombstones"
)

// recordInfo summarizes a WAL record.
type recordInfo struct {
	maxRef     uint64
	series     int
	samples    int
	minT, maxT int64 // sample time range
	unknown    bool  // unknown record type, skipped by the TSDB
}

func (f *recordInfo) ref(ref uint64) { f.maxRef = max(f.maxRef, ref) }

func (f *recordInfo) sample(ref uint64, t int64) {
	f.ref(ref)
	if f.samples == 0 {
		f.minT, f.maxT = t, t
	}
	f.samples++
	f.minT, f.maxT = min(f.minT, t), max(f.maxT, t)
}

// inspect parses rec like record.Decoder without materializing its contents. It returns an error if the decoder would
// fail, panic or allocate excessive memory, any of which would abort WAL replay.
func inspect(rec []byte) (recordInfo, error) {
	var f recordInfo
	c := cursor{b: rec[1:]}
	typ := record.Type(rec[0])
	switch typ {
	case record.Series:
		f.walkSeries(&c)
	case record.Samples:
		f.walkSamples(&c, func(c *cursor) { c.next(8) })
	case record.Exemplars:
		f.walkExemplars(&c)
	case record.SamplesV2:
		f.walkSamplesV2(&c, func(c *cursor) { c.next(8) })
	case record.Tombstones:
		f.walkTombstones(&c)
	case record.MmapMarkers:
		for c.more() {
			f.ref(c.be64())
			c.next(8)
		}
	case record.Metadata:
		f.walkMetadata(&c)
	case record.HistogramSamples, record.CustomBucketsHistogramSamples:
		f.walkSamples(&c, walkHistogram)
	case record.FloatHistogramSamples, record.CustomBucketsFloatHistogramSamples:
		f.walkSamples(&c, walkFloatHistogram)
	case record.HistogramSamplesV2:
		f.walkSamplesV2(&c, walkHistogram)
	case record.FloatHistogramSamplesV2:
		f.walkSamplesV2(&c, walkFloatHistogram)
	case record.MinValidTime:
		c.next(8)
		if len(c.b) > 0 {
			c.fail()
		}
	default:
		if isCompressed(rec) {
			return f, errors.New("compressed record without compression flag")
		}
		f.unknown = true
		return f, nil
	}
	if c.reduce && c.err == nil {
		c.err = decodeHistograms(typ, rec)
	}
	if c.err != nil {
		return f, fmt.Errorf("decode %s record of %d bytes: %w", typ, len(rec), c.err)
	}
	return f, nil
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
	f, err := inspect(raw)
	return err == nil && !f.unknown
}

func (f *recordInfo) walkSeries(c *cursor) {
	for c.more() {
		f.ref(c.be64())
		f.series++
		c.labels()
	}
}

// walkSamples parses the V1 encoding: a base reference and timestamp, then two deltas and a value per sample.
func (f *recordInfo) walkSamples(c *cursor, value func(*cursor)) {
	if !c.more() {
		return
	}
	ref, t := c.be64(), int64(c.be64())
	for c.more() {
		dref, dt := c.varint(), c.varint()
		value(c)
		f.sample(ref+uint64(dref), t+dt)
	}
}

func (f *recordInfo) walkExemplars(c *cursor) {
	if !c.more() {
		return
	}
	ref := c.be64()
	c.next(8)
	for c.more() {
		f.ref(ref + uint64(c.varint()))
		c.varint()
		c.next(8)
		c.labels()
	}
}

// walkSamplesV2 parses the V2 encoding, which includes start timestamps. References are relative to the previous sample
// and timestamps to the first.
func (f *recordInfo) walkSamplesV2(c *cursor, value func(*cursor)) {
	if !c.more() {
		return
	}
	ref, first := uint64(c.varint()), c.varint()
	c.varint()
	value(c)
	if c.err == nil {
		f.sample(ref, first)
	}
	for c.more() {
		ref += uint64(c.varint())
		t := first + c.varint()
		if marker := c.byte(); marker > 1 { // explicit start timestamp
			c.varint()
		}
		value(c)
		f.sample(ref, t)
	}
}

func (f *recordInfo) walkTombstones(c *cursor) {
	for c.more() {
		f.ref(c.be64())
		c.varint()
		c.varint()
	}
}

func (f *recordInfo) walkMetadata(c *cursor) {
	for c.more() {
		f.ref(c.uvarint())
		c.byte()
		for range c.count(2) {
			c.str()
			c.str()
		}
	}
}

func walkHistogram(c *cursor) {
	schema := c.histogramHeader()
	c.uvarint()
	c.uvarint()
	c.next(8)
	c.spans()
	c.spans()
	for range 2 {
		for range c.count(1) {
			c.varint()
		}
	}
	if histogram.IsCustomBucketsSchema(schema) {
		c.next(8 * c.count(8))
	}
}

func walkFloatHistogram(c *cursor) {
	schema := c.histogramHeader()
	c.next(24)
	c.spans()
	c.spans()
	c.next(8 * c.count(8))
	c.next(8 * c.count(8))
	if histogram.IsCustomBucketsSchema(schema) {
		c.next(8 * c.count(8))
	}
}

// cursor decodes the fields of a record. After an error, all reads return zero.
type cursor struct {
	b      []byte
	err    error
	reduce bool // a histogram needs its resolution reduced, which may fail
}

var errShort = errors.New("record length does not match its contents")

func (c *cursor) more() bool { return len(c.b) > 0 && c.err == nil }

func (c *cursor) fail() {
	c.b = nil
	if c.err == nil {
		c.err = errShort
	}
}

func (c *cursor) next(n int) []byte {
	if n < 0 || n > len(c.b) {
		c.fail()
		return nil
	}
	b := c.b[:n]
	c.b = c.b[n:]
	return b
}

func (c *cursor) byte() byte {
	if b := c.next(1); len(b) == 1 {
		return b[0]
	}
	return 0
}

func (c *cursor) be64() uint64 {
	if b := c.next(8); len(b) == 8 {
		return binary.BigEndian.Uint64(b)
	}
	return 0
}

func (c *cursor) uvarint() uint64 {
	x, n := binary.Uvarint(c.b)
	if n <= 0 {
		c.fail()
		return 0
	}
	c.b = c.b[n:]
	return x
}

func (c *cursor) varint() int64 {
	x, n := binary.Varint(c.b)
	if n <= 0 {
		c.fail()
		return 0
	}
	c.b = c.b[n:]
	return x
}

// count reads the length of a list whose items occupy at least size bytes each. It rejects lengths that cannot fit in
// the record, because record.Decoder allocates without checking.
func (c *cursor) count(size int) int {
	n := c.uvarint()
	if n > uint64(len(c.b)/size) {
		c.fail()
		return 0
	}
	return int(n)
}

func (c *cursor) str() {
	if n := c.uvarint(); n <= uint64(len(c.b)) {
		c.next(int(n))
	} else {
		c.fail()
	}
}

func (c *cursor) labels() {
	for range c.count(2) {
		c.str()
		c.str()
	}
}

func (c *cursor) histogramHeader() int32 {
	c.byte()
	schema := int32(c.varint())
	c.next(8)
	c.reduce = c.reduce || schema > histogram.ExponentialSchemaMax && schema <= histogram.ExponentialSchemaMaxReserved
	return schema
}

func (c *cursor) spans() {
	for range c.count(2) {
		c.varint()
		c.uvarint()
	}
}

// decodeHistograms validates rec with record.Decoder. It is needed for histograms whose schema exceeds the supported
// maximum.
func decodeHistograms(typ record.Type, rec []byte) error {
	dec := newDecoder()
	var err error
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

// seriesRefs returns the series references defined by the valid record rec.
func seriesRefs(rec []byte) []uint64 {
	if record.Type(rec[0]) != record.Series {
		return nil
	}
	dec := newDecoder()
	list, _ := dec.Series(rec, nil) // validated by inspect
	refs := make([]uint64, len(list))
	for i := range list {
		refs[i] = uint64(list[i].Ref)
	}
	return refs
}

// sampleRefs returns the series reference of each sample or out-of-order m-map marker in the valid record rec.
func sampleRefs(rec []byte) []uint64 {
	var refs []uint64
	dec := newDecoder()
	switch record.Type(rec[0]) {
	case record.Samples, record.SamplesV2:
		list, _ := dec.Samples(rec, nil)
		for i := range list {
			refs = append(refs, uint64(list[i].Ref))
		}
	case record.MmapMarkers:
		list, _ := dec.MmapMarkers(rec, nil)
		for i := range list {
			refs = append(refs, uint64(list[i].Ref))
		}
	case record.HistogramSamples, record.CustomBucketsHistogramSamples, record.HistogramSamplesV2:
		list, _ := dec.HistogramSamples(rec, nil)
		for i := range list {
			refs = append(refs, uint64(list[i].Ref))
		}
	case record.FloatHistogramSamples, record.CustomBucketsFloatHistogramSamples, record.FloatHistogramSamplesV2:
		list, _ := dec.FloatHistogramSamples(rec, nil)
		for i := range list {
			refs = append(refs, uint64(list[i].Ref))
		}
	}
	return refs
}

// sentinel returns a record that prevents the TSDB from reusing references up to ref. It is a tombstone over all time,
// which makes replay treat ref as allocated. Without it, a new series could receive the reference of a lost one and
// inherit its samples on the next replay.
func sentinel(ref uint64) []byte {
	var enc record.Encoder
	return enc.Tombstones([]tombstones.Stone{{
		Ref:       storage.SeriesRef(ref),
		Intervals: tombstones.Intervals{{Mint: math.MinInt64, Maxt: math.MaxInt64}},
	}}, nil)
}
