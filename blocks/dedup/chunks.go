package dedup

import (
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"
)

// Chunks is a sorted sequence of non-overlapping chunks. Its iterator's Seek skips chunks without decoding them.
type Chunks []chunks.Meta

// Iterator implements chunkenc.Iterable.
func (c *Chunks) Iterator(it chunkenc.Iterator) chunkenc.Iterator {
	ci, ok := it.(*chunksIterator)
	if !ok {
		ci = &chunksIterator{}
	}
	ci.rest, ci.typ = *c, chunkenc.ValNone
	ci.open = false
	return ci
}

type chunksIterator struct {
	rest []chunks.Meta // current and remaining chunks
	open bool
	it   chunkenc.Iterator // valid if open; otherwise kept for reuse
	typ  chunkenc.ValueType
}

func (c *chunksIterator) Next() chunkenc.ValueType {
	if c.open {
		if c.typ = c.it.Next(); c.typ != chunkenc.ValNone {
			return c.typ
		}
	}
	return c.nextChunk()
}

// nextChunk advances to the first sample of the next non-empty chunk.
func (c *chunksIterator) nextChunk() chunkenc.ValueType {
	for c.typ == chunkenc.ValNone && c.openNext() {
		c.typ = c.it.Next()
	}
	return c.typ
}

// openNext opens the next chunk. It returns false at the end or after an error.
func (c *chunksIterator) openNext() bool {
	if c.open {
		if c.it.Err() != nil {
			return false
		}
		c.rest = c.rest[1:]
	}
	if c.open = len(c.rest) > 0; c.open {
		c.it = c.rest[0].Chunk.Iterator(c.it)
	}
	return c.open
}

func (c *chunksIterator) Seek(t int64) chunkenc.ValueType {
	if c.typ != chunkenc.ValNone && c.it.AtT() >= t {
		return c.typ
	}
	if len(c.rest) > 0 && c.rest[0].MaxTime < t {
		for len(c.rest) > 0 && c.rest[0].MaxTime < t {
			c.rest = c.rest[1:]
		}
		c.open, c.typ = false, chunkenc.ValNone
	}
	for c.Next() != chunkenc.ValNone {
		if c.it.AtT() >= t {
			break
		}
	}
	return c.typ
}

func (c *chunksIterator) At() (int64, float64) { return c.it.At() }

func (c *chunksIterator) AtHistogram(h *histogram.Histogram) (int64, *histogram.Histogram) {
	return c.it.AtHistogram(h)
}

func (c *chunksIterator) AtFloatHistogram(h *histogram.FloatHistogram) (int64, *histogram.FloatHistogram) {
	return c.it.AtFloatHistogram(h)
}

func (c *chunksIterator) AtT() int64 { return c.it.AtT() }

func (c *chunksIterator) AtST() int64 { return c.it.AtST() }

func (c *chunksIterator) Err() error {
	if c.open {
		return c.it.Err()
	}
	return nil
}
