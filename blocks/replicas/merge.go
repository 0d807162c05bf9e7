// Package replicas merges the replicas of a series: its copies on different ingesters. The result is the union of their
// samples, with one sample per timestamp. Identical chunks are collapsed without decoding, and of conflicting values,
// the first that was acknowledged stays; see vote. Package dedup handles HA replicas, which come from different
// Prometheus servers.
package replicas

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"

	"github.com/varvedb/varve/pkg/invariants"
)

// Chunk holds samples of a series in [MinTime, MaxTime] (Unix ms).
type Chunk struct {
	// Samples is usually a chunkenc.Chunk. Only those are recognized as identical.
	Samples          chunkenc.Iterable
	MinTime, MaxTime int64
	// Weight is the number of replicas that have the samples.
	Weight int
	// Stored is zero for the samples of an ingester, which has checked them against its own, but not against the bucket.
	// If it is set, Samples must not be a chunkenc.Chunk, because identical ones are collapsed.
	Stored Stored
}

// Stored describes samples in the bucket.
type Stored struct {
	Since  int64 // When they were written to a block, in Unix ms. It is positive.
	Quorum int   // The weight that shows a value to have been acknowledged.
}

// arrival orders samples by when they were stored. An ingester's come last.
func (s Stored) arrival() int64 { return cmp.Or(s.Since, math.MaxInt64) }

// FromMeta converts a loaded TSDB chunk of one replica.
func FromMeta(m chunks.Meta) Chunk {
	return Chunk{Samples: m.Chunk, MinTime: m.MinTime, MaxTime: m.MaxTime, Weight: 1}
}

// encoded returns the chunk's encoding and data, or EncNone if it is not a chunkenc.Chunk.
func (c *Chunk) encoded() (chunkenc.Encoding, []byte) {
	if encoded, ok := c.Samples.(chunkenc.Chunk); ok {
		return encoded.Encoding(), encoded.Bytes()
	}
	return chunkenc.EncNone, nil
}

// Series holds the merged samples of several replicas. It implements chunkenc.Iterable and samples.Reader.
type Series struct {
	// Unconfirmed is set if the chunks come from only some of the replicas. Conflicts then fail with ErrUnconfirmed.
	Unconfirmed bool
	// Ties, if set, learns of each tie that reading the series comes across.
	Ties TieObserver

	chunks     []Chunk // INVARIANT: sorted by MinTime, and no two encoded chunks are identical
	mint, maxt int64   // inclusive sample range
}

// TieObserver learns of ties. In a tie, the vote cannot tell which value was acknowledged first. The series then has
// one of them, which may be a value that a quorum of ingesters has rejected.
type TieObserver interface {
	// ObserveTie is called with the timestamp of a tie, in Unix ms, whenever that sample is read.
	ObserveTie(t int64)
}

// ErrUnconfirmed means that the replicas that were read are not enough, because they disagree on a sample or because
// one of them has failed. The caller must read all replicas.
var ErrUnconfirmed = errors.New("all replicas must be read")

// Merge merges chunks into a series limited to [mint, maxt] (Unix ms). It modifies and retains the slice.
func Merge(all []Chunk, mint, maxt int64) *Series {
	s := &Series{}
	s.Reset(all, mint, maxt)
	return s
}

// Reset makes r the result of Merge.
func (r *Series) Reset(all []Chunk, mint, maxt int64) {
	if !slices.IsSortedFunc(all, compareChunks) {
		slices.SortStableFunc(all, compareChunks)
	}
	*r = Series{chunks: collapseIdentical(all), mint: mint, maxt: maxt}
	if invariants.Enabled {
		r.checkChunks()
	}
}

func (r *Series) checkChunks() {
	for i := 1; i < len(r.chunks); i++ {
		previous, c := r.chunks[i-1], r.chunks[i]
		if c.MinTime < previous.MinTime {
			invariants.Failf("chunk at %d follows one at %d", c.MinTime, previous.MinTime)
		}
		encoding, _ := c.encoded()
		if encoding != chunkenc.EncNone && compareChunks(previous, c) == 0 {
			invariants.Failf("chunk at %d is listed twice", c.MinTime)
		}
	}
}

// compareChunks orders by time, and then by content, so that the order of the replicas does not decide a tie.
func compareChunks(a, b Chunk) int {
	if c := cmp.Or(cmp.Compare(a.MinTime, b.MinTime), cmp.Compare(a.MaxTime, b.MaxTime)); c != 0 {
		return c
	}
	aEncoding, aData := a.encoded()
	bEncoding, bData := b.encoded()
	return cmp.Or(bytes.Compare(aData, bData), cmp.Compare(aEncoding, bEncoding))
}

// collapseIdentical collapses identical chunks and sums their weights for voting.
func collapseIdentical(sorted []Chunk) []Chunk {
	kept := sorted[:0]
	for _, c := range sorted {
		if n := len(kept); n > 0 && compareChunks(kept[n-1], c) == 0 {
			// Chunks without bytes compare equal if their time ranges do, although their samples may differ.
			if encoding, _ := c.encoded(); encoding != chunkenc.EncNone {
				kept[n-1].Weight += c.Weight
				continue
			}
		}
		kept = append(kept, c)
	}
	return kept
}

// Iterator implements chunkenc.Iterable.
func (r *Series) Iterator(it chunkenc.Iterator) chunkenc.Iterator {
	m, ok := it.(*mergeIterator)
	if !ok {
		m = &mergeIterator{}
	}
	m.reset(r)
	return m
}

// mergeIterator merges possibly overlapping chunks.
type mergeIterator struct {
	series *Series
	next   int // index of the first unopened chunk
	// open holds the chunks being read, usually just one.
	open   []cursor
	winner int  // index in open of the current sample
	mixed  bool // the current and the previous sample may come from overlapping chunks
	typ    chunkenc.ValueType
	t      int64
	done   bool
	err    error

	free []chunkenc.Iterator
}

// cursor is a position in an open chunk.
type cursor struct {
	it     chunkenc.Iterator
	typ    chunkenc.ValueType
	t      int64
	end    int64 // the chunk's MaxTime
	weight int   // number of replicas with this chunk
	stored Stored
}

func (m *mergeIterator) reset(r *Series) {
	for i := range m.open {
		m.free = append(m.free, m.open[i].it)
	}
	*m = mergeIterator{series: r, open: m.open[:0], free: m.free}
}

func (m *mergeIterator) Next() chunkenc.ValueType {
	if m.done {
		return chunkenc.ValNone
	}
	if m.typ == chunkenc.ValNone {
		return m.advance(m.series.mint)
	}
	if len(m.open) > 1 {
		return m.advance(m.t + 1)
	}
	cur := &m.open[0] // Fast path: stay in the only open chunk until it ends or the next one overlaps.
	if !m.step(cur, m.t+1) || cur.t > m.series.maxt || m.nextChunkStartsBy(cur.t) {
		return m.advance(m.t + 1)
	}
	m.typ, m.t = cur.typ, cur.t
	m.mixed = false
	return m.typ
}

// nextChunkStartsBy reports whether an unopened chunk starts at or before t.
func (m *mergeIterator) nextChunkStartsBy(t int64) bool {
	return m.next < len(m.series.chunks) && m.series.chunks[m.next].MinTime <= t
}

func (m *mergeIterator) Seek(t int64) chunkenc.ValueType {
	switch {
	case m.done:
		return chunkenc.ValNone
	case m.typ != chunkenc.ValNone && m.t >= t:
		return m.typ
	}
	return m.advance(max(t, m.series.mint))
}

// advance moves to the first sample at or after t.
func (m *mergeIterator) advance(t int64) chunkenc.ValueType {
	// Check for overlap both before and after moving, because skip may close the chunk of the previous sample.
	m.mixed = len(m.open) > 1
	m.skip(t)

	// Open every chunk that may precede or tie with the earliest sample so far.
	first := m.earliest()
	for m.err == nil && m.next < len(m.series.chunks) {
		if first >= 0 && !m.nextChunkStartsBy(m.open[first].t) {
			break
		}
		m.openChunk(&m.series.chunks[m.next], t)
		m.next++
		first = m.earliest()
	}
	if m.err != nil || first < 0 || m.open[first].t > m.series.maxt {
		m.typ = chunkenc.ValNone
		m.done = true
		return m.typ
	}

	m.mixed = m.mixed || len(m.open) > 1
	var result outcome
	m.winner, result = m.vote(first)
	if result != unanimous && m.series.Unconfirmed {
		m.err = fmt.Errorf("%w: they have different values at %d", ErrUnconfirmed, m.open[first].t)
		m.typ = chunkenc.ValNone
		m.done = true
		return m.typ
	}
	m.typ, m.t = m.open[m.winner].typ, m.open[m.winner].t
	if result == tied && m.series.Ties != nil {
		m.series.Ties.ObserveTie(m.t)
	}
	return m.typ
}

// skip advances the open chunks to t and closes the exhausted ones.
func (m *mergeIterator) skip(t int64) {
	kept := m.open[:0]
	for _, cur := range m.open {
		exhausted := cur.end < t
		// The fast path of Next may have moved the cursor already, to its next sample or to ValNone.
		behind := cur.typ == chunkenc.ValNone || cur.t < t
		if behind && !exhausted {
			exhausted = !m.step(&cur, t)
		}
		if exhausted {
			m.free = append(m.free, cur.it)
			continue
		}
		kept = append(kept, cur)
	}
	m.open = kept
}

// openChunk opens c unless it is outside [t, maxt].
func (m *mergeIterator) openChunk(c *Chunk, t int64) {
	if c.MaxTime < t || c.MinTime > m.series.maxt {
		return
	}
	var it chunkenc.Iterator
	if n := len(m.free); n > 0 {
		it = m.free[n-1]
		m.free = m.free[:n-1]
	}
	cur := cursor{it: c.Samples.Iterator(it), end: c.MaxTime, weight: c.Weight, stored: c.Stored}
	if !m.step(&cur, t) {
		m.free = append(m.free, cur.it)
		return
	}
	m.open = append(m.open, cur)
}

// step advances cur to its next sample at or after t and reports whether there is one.
func (m *mergeIterator) step(cur *cursor, t int64) bool {
	for {
		cur.typ = cur.it.Next()
		if cur.typ == chunkenc.ValNone {
			if err := cur.it.Err(); err != nil {
				m.err = err
			}
			return false
		}
		cur.t = cur.it.AtT()
		if cur.t >= t {
			return true
		}
	}
}

// earliest returns the index of the open chunk with the earliest sample, or -1.
func (m *mergeIterator) earliest() int {
	first := -1
	for i := range m.open {
		if first < 0 || m.open[i].t < m.open[first].t {
			first = i
		}
	}
	return first
}

// sameValue reports whether two samples were sent as the same value. What a replica stores also depends on the other
// samples that it has: a stale marker takes the type of the sample before it, and a histogram gains the empty buckets
// of its neighbors.
func sameValue(a, b *cursor) bool {
	if a.typ != b.typ {
		return a.isStale() && b.isStale()
	}
	switch a.typ {
	case chunkenc.ValFloat:
		_, x := a.it.At()
		_, y := b.it.At()
		return math.Float64bits(x) == math.Float64bits(y)
	case chunkenc.ValHistogram:
		_, x := a.it.AtHistogram(nil)
		_, y := b.it.AtHistogram(nil)
		return x.Equals(y) || x.Copy().Compact(0).Equals(y.Copy().Compact(0))
	case chunkenc.ValFloatHistogram:
		_, x := a.it.AtFloatHistogram(nil)
		_, y := b.it.AtFloatHistogram(nil)
		return x.Equals(y) || x.Copy().Compact(0).Equals(y.Copy().Compact(0))
	}
	return false
}

// isStale reports whether the current sample is a stale marker.
func (c *cursor) isStale() bool {
	if c.typ == chunkenc.ValFloat {
		_, v := c.it.At()
		return value.IsStaleNaN(v)
	}
	_, h := c.it.AtFloatHistogram(nil)
	return value.IsStaleNaN(h.Sum)
}

func (m *mergeIterator) At() (int64, float64) { return m.open[m.winner].it.At() }

// AtHistogram implements chunkenc.Iterator. It clears the counter reset hint if the previous sample may have come from
// another replica.
func (m *mergeIterator) AtHistogram(h *histogram.Histogram) (int64, *histogram.Histogram) {
	t, h := m.open[m.winner].it.AtHistogram(h)
	if m.mixed && h.CounterResetHint != histogram.GaugeType {
		h.CounterResetHint = histogram.UnknownCounterReset
	}
	return t, h
}

func (m *mergeIterator) AtFloatHistogram(h *histogram.FloatHistogram) (int64, *histogram.FloatHistogram) {
	t, h := m.open[m.winner].it.AtFloatHistogram(h)
	if m.mixed && h.CounterResetHint != histogram.GaugeType {
		h.CounterResetHint = histogram.UnknownCounterReset
	}
	return t, h
}

func (m *mergeIterator) AtT() int64 { return m.t }

func (m *mergeIterator) AtST() int64 { return m.open[m.winner].it.AtST() }

func (m *mergeIterator) Err() error { return m.err }
