package head

import (
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"math"
	"strconv"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/pkg/series"
)

// Sample is a native histogram if H or FH is set, and otherwise the float V. Timestamps are in Unix ms. ST is the start
// timestamp, or 0 if it is unknown.
type Sample struct {
	ST, T int64
	V     float64
	H     *histogram.Histogram
	FH    *histogram.FloatHistogram
}

// sampleAt returns the current sample of an iterator, which has the given type.
func sampleAt(it chunkenc.Iterator, typ chunkenc.ValueType) Sample {
	s := Sample{ST: it.AtST()}
	switch typ {
	case chunkenc.ValHistogram:
		s.T, s.H = it.AtHistogram(nil)
	case chunkenc.ValFloatHistogram:
		s.T, s.FH = it.AtFloatHistogram(nil)
	default:
		s.T, s.V = it.At()
	}
	return s
}

// IsStale reports whether s is a stale marker.
func (s *Sample) IsStale() bool { return series.IsStale(s.V, s.H, s.FH) }

// String formats the value for error messages.
func (s *Sample) String() string {
	switch {
	case s.H != nil:
		return fmt.Sprintf("histogram(count %d, sum %v)", s.H.Count, s.H.Sum)
	case s.FH != nil:
		return fmt.Sprintf("histogram(count %v, sum %v)", s.FH.Count, s.FH.Sum)
	default:
		return strconv.FormatFloat(s.V, 'g', -1, 64)
	}
}

func (s *Sample) valueType() chunkenc.ValueType {
	switch {
	case s.H != nil:
		return chunkenc.ValHistogram
	case s.FH != nil:
		return chunkenc.ValFloatHistogram
	default:
		return chunkenc.ValFloat
	}
}

// digest identifies the value of a sample in constant space. It is equal if one sample is a resend of the other.
type digest struct {
	typ       chunkenc.ValueType
	bits      uint64 // Of the float, or of the sum. So NaN equals itself, and 0 differs from -0.
	histogram [sha256.Size]byte
}

func (s *Sample) digest() digest {
	switch {
	case s.IsStale(): // A stale marker can be a float or a histogram.
		return digest{typ: chunkenc.ValFloat, bits: value.StaleNaN}
	case s.H != nil:
		h := s.H
		b := appendLayout(nil, h.Schema, h.ZeroThreshold, h.CustomValues)
		b = appendWords(b, h.Count, h.ZeroCount)
		b = appendBuckets(b, h.PositiveBucketIterator(), func(count uint64) uint64 { return count })
		b = appendBuckets(b, h.NegativeBucketIterator(), func(count uint64) uint64 { return count })
		return digest{typ: chunkenc.ValHistogram, bits: math.Float64bits(h.Sum), histogram: sha256.Sum256(b)}
	case s.FH != nil:
		h := s.FH
		b := appendLayout(nil, h.Schema, h.ZeroThreshold, h.CustomValues)
		b = appendWords(b, math.Float64bits(h.Count), math.Float64bits(h.ZeroCount))
		b = appendBuckets(b, h.PositiveBucketIterator(), math.Float64bits)
		b = appendBuckets(b, h.NegativeBucketIterator(), math.Float64bits)
		return digest{typ: chunkenc.ValFloatHistogram, bits: math.Float64bits(h.Sum), histogram: sha256.Sum256(b)}
	default:
		return digest{typ: chunkenc.ValFloat, bits: math.Float64bits(s.V)}
	}
}

// appendLayout appends what defines the bounds of a histogram's buckets.
func appendLayout(dst []byte, schema int32, zeroThreshold float64, customBounds []float64) []byte {
	// Adding 0 turns -0 into 0, as a chunk may do.
	dst = appendWords(dst, uint64(schema), math.Float64bits(zeroThreshold+0), uint64(len(customBounds)))
	for _, bound := range customBounds {
		dst = appendWords(dst, math.Float64bits(bound+0))
	}
	return dst
}

// appendBuckets appends the counts and indexes of the buckets, and then a count of 0. It omits empty buckets, because a
// chunk adds those of neighboring samples.
func appendBuckets[C histogram.BucketCount](dst []byte, it histogram.BucketIterator[C], bits func(C) uint64) []byte {
	for it.Next() {
		if bucket := it.At(); bucket.Count != 0 {
			dst = appendWords(dst, bits(bucket.Count), uint64(bucket.Index))
		}
	}
	return appendWords(dst, 0)
}

func appendWords(dst []byte, words ...uint64) []byte {
	for _, word := range words {
		dst = binary.LittleEndian.AppendUint64(dst, word)
	}
	return dst
}

// summary returns a copy of s with only what String shows.
func (s *Sample) summary() *Sample {
	c := *s
	if s.H != nil {
		c.H = &histogram.Histogram{Count: s.H.Count, Sum: s.H.Sum}
	}
	if s.FH != nil {
		c.FH = &histogram.FloatHistogram{Count: s.FH.Count, Sum: s.FH.Sum}
	}
	return &c
}

// clone returns a copy that shares no memory with s.
func (s *Sample) clone() Sample {
	c := *s
	if s.H != nil {
		c.H = s.H.Copy()
	}
	if s.FH != nil {
		c.FH = s.FH.Copy()
	}
	return c
}

// Size approximates the memory of s in bytes.
func (s *Sample) Size() int {
	const (
		sampleBytes    = 40
		histogramBytes = 168
	)
	switch {
	case s.H != nil:
		spans := len(s.H.PositiveSpans) + len(s.H.NegativeSpans)
		buckets := len(s.H.PositiveBuckets) + len(s.H.NegativeBuckets)
		return sampleBytes + histogramBytes + 8*(spans+buckets+len(s.H.CustomValues))
	case s.FH != nil:
		return sampleBytes + s.FH.Size()
	default:
		return sampleBytes
	}
}
