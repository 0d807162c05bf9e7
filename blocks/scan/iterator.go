package scan

import (
	"errors"
	"math"
	"slices"

	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/stored"
	"github.com/varvedb/varve/pkg/samples"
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
	if c.HasHistograms() {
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

// HasHistograms implements samples.Reader.
func (c *chunk) HasHistograms() bool { return slices.ContainsFunc(c.ranges, c.isHistogram) }

func (c *chunk) isHistogram(rr RowRange) bool {
	return c.sel.sources[rr.Source].Scale == encoding.ChunkScale
}

// AppendFloats implements samples.Reader.
func (c *chunk) AppendFloats(dst *samples.Floats, mint, maxt int64, limit int) error {
	if c.HasHistograms() {
		return samples.AppendByIterator(dst, c, mint, maxt, limit)
	}
	return c.floats(dst, mint, maxt)
}

// floats appends the float samples in [mint, maxt]. They may come from several files, one for each scale.
func (c *chunk) floats(dst *samples.Floats, mint, maxt int64) error {
	from := dst.Len()
	for _, rr := range c.ranges {
		if c.isHistogram(rr) {
			continue
		}
		mid := dst.Len()
		if err := c.sel.read(rr, max(mint, c.sel.mint), min(maxt, c.sel.maxt), dst); err != nil {
			return err
		}
		dst.Merge(from, mid)
	}
	return nil
}

func (c *chunk) Iterator(it chunkenc.Iterator) chunkenc.Iterator {
	floats, ok := it.(*samples.Iterator)
	if !ok {
		floats = &samples.Iterator{}
	}
	floats.Truncate(0)
	floats.Rewind()
	if err := c.floats(&floats.Floats, math.MinInt64, math.MaxInt64); err != nil {
		return stored.ErrIterator(err)
	}
	if !c.HasHistograms() {
		return floats
	}
	iters := []chunkenc.Iterator{floats}
	// Clip histograms at maxt like floats. Otherwise Next would return samples that Seek does not.
	gaps := append(c.sel.maskedRanges(c.ranges), block.TimeRange{From: c.sel.maxt + 1, To: math.MaxInt64})
	for _, rr := range c.ranges {
		if !c.isHistogram(rr) {
			continue
		}
		histograms, err := c.sel.sources[rr.Source].histograms(c.sel.ctx, rr)
		if err != nil {
			return stored.ErrIterator(err)
		}
		iters = append(iters, MaskIterator(histograms.Iterator(nil), gaps))
	}
	return storage.ChainSampleIteratorFromIterators(nil, iters)
}
