package scan

import (
	"cmp"
	"errors"
	"math"
	"slices"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/encoding"
)

// chunk presents one series of one block as a read-only chunkenc.Chunk that is decoded on iteration.
type chunk struct {
	sel    *selection
	ranges []RowRange
}

// Bytes returns a unique identifier for the chunk, not its encoded samples.
func (c *chunk) Bytes() []byte {
	id := c.ranges[0].ID.Bytes()
	s := c.sel.sources[c.ranges[0].Source]
	return append(append(id[:], s.Metric...), s.manifest.Name()...)
}

// Encoding returns an encoding that clients are never sent. Varve re-encodes such chunks through Iterator, so the
// placeholder from Bytes cannot be mistaken for sample data.
func (c *chunk) Encoding() chunkenc.Encoding {
	isHistogram := func(rr RowRange) bool { return c.sel.sources[rr.Source].Scale == encoding.ChunkScale }
	if slices.ContainsFunc(c.ranges, isHistogram) {
		return chunkenc.EncFloatHistogramST
	}
	return chunkenc.EncXOR2
}

func (*chunk) Appender() (chunkenc.Appender, error) { return nil, errors.New("chunk is read-only") }
func (*chunk) Compact()                             {}
func (*chunk) Reset([]byte)                         {}

func (c *chunk) NumSamples() (n int) {
	for _, rr := range c.ranges {
		n += int(rr.N)
	}
	return n
}

func (c *chunk) Iterator(it chunkenc.Iterator) chunkenc.Iterator {
	floats, ok := it.(*FloatIterator)
	if !ok {
		floats = &FloatIterator{}
	}
	histograms, err := c.sel.read(c.ranges, floats)
	if err != nil {
		return errIterator{chunkenc.NewNopIterator(), err}
	}
	if len(histograms) == 0 {
		return floats
	}
	iters := []chunkenc.Iterator{floats}
	// Clip histograms at maxt like floats. Otherwise Next would return samples that Seek does not.
	gaps := append(c.sel.maskedRanges(c.ranges), block.TimeRange{From: c.sel.maxt + 1, To: math.MaxInt64})
	for _, h := range histograms {
		iters = append(iters, MaskIterator(h.Iterator(nil), gaps))
	}
	return storage.ChainSampleIteratorFromIterators(nil, iters)
}

type errIterator struct {
	chunkenc.Iterator
	err error
}

func (it errIterator) Err() error { return it.err }

// FloatIterator is a chunkenc.Iterator over a buffer of float samples.
type FloatIterator struct {
	Points []promql.FPoint
	Starts []int64 // Start timestamps; missing entries are 0.
	next   int     // Index after the current sample.
}

// Reset empties the buffer.
func (s *FloatIterator) Reset() { s.Points, s.Starts, s.next = s.Points[:0], s.Starts[:0], 0 }

// Add merges sorted points and their optional start timestamps into the buffer, preserving time order.
func (s *FloatIterator) Add(points []promql.FPoint, starts []int64) {
	oldLen := len(s.Points)
	s.Points = append(s.Points, points...)
	if len(starts) > 0 || len(s.Starts) > 0 {
		s.Starts = append(s.Starts, make([]int64, len(s.Points)-len(s.Starts))...)
		copy(s.Starts[oldLen:], starts)
	}
	if oldLen == 0 || len(points) == 0 || s.Points[oldLen-1].T < s.Points[oldLen].T {
		return
	}
	if len(s.Starts) == 0 {
		slices.SortStableFunc(s.Points, byTime)
		return
	}
	type sample struct {
		promql.FPoint
		start int64
	}
	samples := make([]sample, len(s.Points))
	for i, p := range s.Points {
		samples[i] = sample{p, s.Starts[i]}
	}
	slices.SortStableFunc(samples, func(a, b sample) int { return byTime(a.FPoint, b.FPoint) })
	for i, p := range samples {
		s.Points[i], s.Starts[i] = p.FPoint, p.start
	}
}

func byTime(a, b promql.FPoint) int { return cmp.Compare(a.T, b.T) }

// Next implements chunkenc.Iterator.
func (s *FloatIterator) Next() chunkenc.ValueType {
	if s.next >= len(s.Points) {
		s.next = len(s.Points) + 1
		return chunkenc.ValNone
	}
	s.next++
	return chunkenc.ValFloat
}

// Seek implements chunkenc.Iterator.
func (s *FloatIterator) Seek(t int64) chunkenc.ValueType {
	if s.next > len(s.Points) {
		return chunkenc.ValNone
	}
	from := max(0, s.next-1)
	i, _ := slices.BinarySearchFunc(s.Points[from:], promql.FPoint{T: t}, byTime)
	s.next = from + i
	return s.Next()
}

// At implements chunkenc.Iterator.
func (s *FloatIterator) At() (int64, float64) { p := s.Points[s.next-1]; return p.T, p.F }

// AtT implements chunkenc.Iterator.
func (s *FloatIterator) AtT() int64 { return s.Points[s.next-1].T }

// Err implements chunkenc.Iterator.
func (s *FloatIterator) Err() error { return nil }

// AtST implements chunkenc.Iterator.
func (s *FloatIterator) AtST() int64 { return s.StartAt(s.next - 1) }

// StartAt returns the start timestamp of sample i, or 0 if it has none.
func (s *FloatIterator) StartAt(i int) int64 {
	if i >= len(s.Starts) {
		return 0
	}
	return s.Starts[i]
}

// AtHistogram implements chunkenc.Iterator. It always panics.
func (s *FloatIterator) AtHistogram(*histogram.Histogram) (int64, *histogram.Histogram) {
	panic("BUG: AtHistogram called on a float iterator")
}

// AtFloatHistogram implements chunkenc.Iterator. It always panics.
func (s *FloatIterator) AtFloatHistogram(*histogram.FloatHistogram) (int64, *histogram.FloatHistogram) {
	panic("BUG: AtFloatHistogram called on a float iterator")
}
