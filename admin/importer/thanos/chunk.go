// Package thanos reads the chunks of Thanos' downsampled blocks, and estimates Varve's aggregates from them.
//
// Thanos divides time into windows of 5m or 1h. For each window of a series it keeps the count, sum, minimum and
// maximum of the samples, and the increase that they would have as a counter. The format is defined by the package
// pkg/compact/downsample of Thanos.
package thanos

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"

	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
)

// ErrHistograms is returned for a series of native histograms.
var ErrHistograms = errors.New("downsampled native histograms are not supported")

// aggregateEncoding is the encoding of a chunk that has one inner chunk for each of the aggregates below.
const aggregateEncoding = chunkenc.Encoding(0xff)

// The aggregates, in the order in which they are stored.
const (
	countAggregate = iota
	sumAggregate
	minAggregate
	maxAggregate
	counterAggregate
	numAggregates
)

// Pool decodes the chunks of a block with the given resolution in milliseconds, for Estimate. Pass it to
// tsdb.OpenBlock.
type Pool struct{ Resolution int64 }

// Get implements chunkenc.Pool.
func (p Pool) Get(encoding chunkenc.Encoding, data []byte) (chunkenc.Chunk, error) {
	if encoding == aggregateEncoding {
		return &chunk{Chunk: chunkenc.NewXORChunk(), width: p.Resolution, aggregates: data}, nil
	}
	samples, err := chunkenc.FromData(encoding, data)
	return &chunk{Chunk: samples, width: p.Resolution}, err
}

// Put implements chunkenc.Pool.
func (Pool) Put(chunkenc.Chunk) error { return nil }

// chunk is a chunk of a downsampled block.
type chunk struct {
	chunkenc.Chunk // Empty, unless an old version of Thanos has left raw samples in the block.
	width          int64
	aggregates     []byte
}

// window is what Thanos knows about the samples in [start, start+width). Times are in Unix milliseconds.
type window struct {
	start, width         int64
	count, sum, min, max float64
	// increase is how much a counter has grown up to the last sample: since first if that is known, and otherwise since
	// the last sample of the previous window.
	increase float64
	slack    float64 // The rounding error of increase.
	// Only at the ends of a chunk are the first and the last sample known. Otherwise they are nil.
	first, last *promql.FPoint
	isAssumed   bool  // first and increase are from forgetPrevious.
	grid        *span // Nil unless placeOnGrid has succeeded.
}

// span holds the times of a window's first and last sample.
type span struct{ first, last int64 }

// windows returns the windows of c in order.
func (c *chunk) windows() ([]window, error) {
	if c.aggregates == nil {
		return c.windowsOfSamples()
	}
	columns, err := decodeAggregates(c.aggregates)
	if err != nil {
		return nil, err
	}
	counts, counter := columns[countAggregate], columns[counterAggregate]
	if len(counts) == 0 {
		return nil, nil
	}
	for _, column := range columns[:counterAggregate] {
		if len(column) != len(counts) {
			return nil, fmt.Errorf("a chunk has aggregates of %d and of %d windows", len(counts), len(column))
		}
	}

	windows := make([]window, len(counts))
	for i, count := range counts {
		if !(count.F >= 1 && count.F <= float64(c.width)) || count.T < 0 {
			return nil, fmt.Errorf("the window at %d has %g samples", count.T, count.F)
		}
		windows[i] = window{
			start: count.T - count.T%c.width, width: c.width, count: count.F,
			sum: columns[sumAggregate][i].F, min: columns[minAggregate][i].F, max: columns[maxAggregate][i].F,
		}
	}
	addIncreases(windows, counter)
	placeOnGrid(windows)
	return windows, nil
}

// addIncreases sets the increases of a chunk's windows, and its first and last sample. counter has a running total for
// each window, between those two samples. Versions of Thanos before 0.9 omit the first sample. After an infinite
// sample, the totals are NaN or missing.
func addIncreases(windows []window, counter []promql.FPoint) {
	if n := len(counter); n > 0 {
		if w := &windows[len(windows)-1]; w.has(counter[n-1].T) {
			w.last = &counter[n-1]
		}
		counter = counter[:n-1]
	}
	previous := math.NaN()
	if len(counter) > 1 && windows[0].has(counter[1].T) {
		windows[0].first = &counter[0]
		previous = counter[0].F
	}
	for i := range windows {
		w := &windows[i]
		total := math.NaN()
		for ; len(counter) > 0 && counter[0].T < w.start+w.width; counter = counter[1:] {
			total = counter[0].F
		}
		w.increase = total - previous
		w.slack = math.Abs(total) * 1e-12
		if math.IsNaN(w.increase) || math.IsInf(w.increase, 0) {
			w.forgetPrevious()
		}
		previous = total
	}
}

// placeOnGrid sets the sample times of a chunk's windows, if their counts agree with evenly spaced samples from the
// first of the chunk to its last. They do unless scrapes were missed.
func placeOnGrid(windows []window) {
	first, last := windows[0], windows[len(windows)-1]
	var total float64
	for _, w := range windows {
		total += w.count
	}
	if first.isAssumed || last.last == nil || total < 2 {
		return
	}
	pace := float64(last.last.T-first.first.T) / (total - 1)
	const jitter = 100 // In milliseconds.
	spans := make([]span, len(windows))
	var before float64 // The number of samples in earlier windows.
	for i, w := range windows {
		s := span{first: first.first.T + int64(before*pace), last: first.first.T + int64((before+w.count-1)*pace)}
		if s.first < w.start-jitter || s.last > w.start+w.width+jitter {
			return
		}
		spans[i] = s
		before += w.count
	}
	for i := range windows {
		windows[i].grid = &spans[i]
	}
}

func (w *window) has(t int64) bool { return t >= w.start && t < w.start+w.width }

// forgetPrevious makes w independent of the previous window, by assuming that no counter was reset within w.
func (w *window) forgetPrevious() {
	w.first = &promql.FPoint{T: w.start, F: w.min}
	w.increase = w.max - w.min
	w.slack = 0
	w.isAssumed = true
}

// windowsOfSamples returns a window for each raw sample.
func (c *chunk) windowsOfSamples() (windows []window, _ error) {
	samples, err := decodeFloats(c.Chunk)
	for _, s := range samples {
		if !math.IsNaN(s.F) { // Thanos drops those too, including stale markers.
			windows = append(windows, window{
				start: s.T - s.T%c.width, width: c.width, count: 1, sum: s.F, min: s.F, max: s.F,
				first: &s, last: &s, grid: &span{first: s.T, last: s.T},
			})
		}
	}
	return windows, err
}

// decodeAggregates decodes the inner chunks. Each is stored as its length, its encoding and its data, or only as a
// length of 0 if it is absent.
func decodeAggregates(data []byte) (columns [numAggregates][]promql.FPoint, _ error) {
	for i := range columns {
		length, n := binary.Uvarint(data)
		if n <= 0 {
			return columns, errors.New("a chunk of aggregates is truncated")
		}
		data = data[n:]
		if length == 0 {
			continue
		}
		if length >= uint64(len(data)) {
			return columns, errors.New("a chunk of aggregates is truncated")
		}
		inner, err := chunkenc.FromData(chunkenc.Encoding(data[0]), data[1:1+length])
		if err != nil {
			return columns, err
		}
		if columns[i], err = decodeFloats(inner); err != nil {
			return columns, err
		}
		data = data[1+length:]
	}
	return columns, nil
}

func decodeFloats(c chunkenc.Chunk) ([]promql.FPoint, error) {
	points := make([]promql.FPoint, 0, c.NumSamples())
	it := c.Iterator(nil)
	for kind := it.Next(); kind != chunkenc.ValNone; kind = it.Next() {
		if kind != chunkenc.ValFloat {
			return nil, ErrHistograms
		}
		t, v := it.At()
		points = append(points, promql.FPoint{T: t, F: v})
	}
	return points, it.Err()
}
