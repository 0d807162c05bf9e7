package storerpc

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/util/annotations"
	"google.golang.org/grpc"

	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/querystats"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/proto/storepb"
)

// chunkSet decodes a Select stream into a sorted storage.ChunkSeriesSet, one frame (gRPC message) at a time. gRPC flow
// control bounds the buffered frames. A chunkSet is not safe for concurrent use.
type chunkSet struct {
	client  *Client
	ctx     context.Context
	stop    func() // cancels the stream, releasing the ingester's resources
	stream  grpc.ServerStreamingClient[storepb.SelectFrame]
	builder *labelBuilder
	budget  *budget.Budget
	stats   *querystats.Stats

	frame    frame
	cur      *chunkSeries
	pending  *chunkSeries // decoded, but held back until the next series starts, since more chunks may follow
	warnings annotations.Annotations
	eof      bool
	err      error
}

func (s *chunkSet) Next() bool {
	s.cur = nil
	for s.err == nil {
		switch {
		case s.frame.hasNext():
			if s.step() {
				return true
			}
		case s.eof:
			s.cur, s.pending = s.pending, nil
			return s.cur != nil
		default:
			s.receive()
		}
	}
	return false
}

// At returns the current series, which remains valid after Next.
func (s *chunkSet) At() storage.ChunkSeries { return s.cur }

// Err returns the stream's error, which carries a series.Kind.
func (s *chunkSet) Err() error { return s.err }

// Warnings is complete only after Next has returned false.
func (s *chunkSet) Warnings() annotations.Annotations { return s.warnings }

// step decodes the frame's next series, or the continuation of the pending one. It reports whether cur is now set.
func (s *chunkSet) step() bool {
	f := &s.frame
	if f.continued() {
		if s.pending == nil {
			return s.fail(s.client.invalidResponse(errors.New("continuation frame without a preceding series")))
		}
		if err := f.readChunks(s.pending); err != nil {
			return s.fail(s.client.invalidResponse(err))
		}
		return false
	}
	next, err := f.next(s)
	if err != nil {
		return s.fail(s.client.invalidResponse(err))
	}
	s.cur, s.pending = s.pending, next
	return s.cur != nil
}

func (s *chunkSet) receive() {
	in, err := s.stream.Recv()
	switch {
	case errors.Is(err, io.EOF):
		s.eof = true
		s.stop()
		return
	case err != nil:
		s.fail(s.client.rpcError(s.ctx, err))
		return
	}
	size := int64(len(in.GetLabels()) + len(in.GetData()))
	s.stats.IngesterBytes.Add(size)
	if err := s.budget.Reserve(size); err != nil {
		s.fail(err)
		return
	}
	s.warnings.Merge(s.client.warnings(in.GetWarnings()))
	if err := s.frame.reset(in); err != nil {
		s.fail(s.client.invalidResponse(err))
	}
}

func (s *chunkSet) fail(err error) bool {
	s.err, s.cur, s.pending = err, nil, nil
	s.stop()
	return false
}

// frame decodes a SelectFrame, one message of the stream, and tracks the position within it. The message is columnar:
// ChunkCounts has one element per series, and Sizes, Encodings, MinTimes and Durations have one per chunk.
type frame struct {
	in                  *storepb.SelectFrame
	seriesIdx, chunkIdx int   // next indices to decode
	labelSetIdx         int   // next index in LabelSizes
	labelOff, dataOff   int   // byte offsets in Labels and Data
	prevMinTime         int64 // MinTime of the previous chunk, to which MinTimes are relative

	prev series.LabelBytes // previous series, possibly from an earlier frame

	// Series and chunks are allocated once per frame, since they share the lifetime of its data.
	slab  []chunkSeries
	metas []chunks.Meta
}

// reset starts a new frame. It validates the column lengths so that decoding cannot index out of range.
func (f *frame) reset(in *storepb.SelectFrame) error {
	n := len(in.GetSizes())
	if len(in.GetEncodings()) != n || len(in.GetMinTimes()) != n || len(in.GetDurations()) != n {
		return fmt.Errorf("chunk column lengths differ: %d sizes, %d encodings, %d min times, %d durations",
			n, len(in.GetEncodings()), len(in.GetMinTimes()), len(in.GetDurations()))
	}
	labelSets := len(in.GetChunkCounts())
	if in.GetContinuation() {
		labelSets-- // the first series continues from the previous frame, which carried its labels
	}
	chunkSum, dataSum, labelSum := sum(in.GetChunkCounts()), sum(in.GetSizes()), sum(in.GetLabelSizes())
	if chunkSum != uint64(n) || dataSum != uint64(len(in.GetData())) ||
		labelSum != uint64(len(in.GetLabels())) || labelSets != len(in.GetLabelSizes()) {
		return fmt.Errorf("inconsistent frame (declared/actual): "+
			"%d/%d chunks, %d/%d chunk bytes, %d/%d label bytes, %d/%d label sets",
			chunkSum, n, dataSum, len(in.GetData()), labelSum, len(in.GetLabels()), labelSets, len(in.GetLabelSizes()))
	}
	*f = frame{in: in, prev: f.prev}
	return nil
}

func sum(counts []uint32) (total uint64) {
	for _, c := range counts {
		total += uint64(c)
	}
	return total
}

func (f *frame) hasNext() bool { return f.in != nil && f.seriesIdx < len(f.in.ChunkCounts) }

// continued reports whether the next chunks belong to the previous frame's last series.
func (f *frame) continued() bool { return f.seriesIdx == 0 && f.in.Continuation }

func (f *frame) next(s *chunkSet) (*chunkSeries, error) {
	size := int(f.in.LabelSizes[f.labelSetIdx])
	encoded := series.LabelBytes(f.in.Labels[f.labelOff : f.labelOff+size : f.labelOff+size])
	f.labelSetIdx++
	f.labelOff += size
	if err := encoded.Validate(); err != nil {
		return nil, fmt.Errorf("invalid series labels: %w", err)
	}
	if f.prev.Compare(encoded) >= 0 {
		return nil, fmt.Errorf("series out of order: %s after %s", encoded, f.prev)
	}
	f.prev = encoded
	cs := f.alloc()
	cs.labelBytes, cs.builder = encoded, s.builder
	return cs, f.readChunks(cs)
}

func (f *frame) alloc() *chunkSeries {
	if f.slab == nil {
		f.slab = make([]chunkSeries, len(f.in.LabelSizes))
		f.metas = make([]chunks.Meta, len(f.in.Sizes)-f.chunkIdx)
	}
	cs := &f.slab[0]
	f.slab = f.slab[1:]
	n := int(f.in.ChunkCounts[f.seriesIdx])
	cs.chunks, f.metas = f.metas[:0:n], f.metas[n:]
	return cs
}

// readChunks appends the chunks of the frame's next series to s.
func (f *frame) readChunks(s *chunkSeries) error {
	in := f.in
	for range in.ChunkCounts[f.seriesIdx] {
		i, size := f.chunkIdx, int(in.Sizes[f.chunkIdx])
		enc := in.Encodings[i]
		if enc > 255 || size < headerBytes(chunkenc.Encoding(enc)) {
			return fmt.Errorf("chunk %d of series %s: invalid encoding %d or size %d",
				len(s.chunks), s.labelBytes, enc, size)
		}
		c, err := chunkenc.FromData(chunkenc.Encoding(enc), in.Data[f.dataOff:f.dataOff+size:f.dataOff+size])
		if err != nil {
			return fmt.Errorf("chunk %d of series %s: %w", len(s.chunks), s.labelBytes, err)
		}
		f.prevMinTime += in.MinTimes[i]
		f.dataOff += size
		f.chunkIdx++
		m := chunks.Meta{MinTime: f.prevMinTime, MaxTime: f.prevMinTime + in.Durations[i], Chunk: c}
		if n := len(s.chunks); m.MaxTime < m.MinTime || n > 0 && m.MinTime < s.chunks[n-1].MinTime {
			return fmt.Errorf("chunk %d of series %s: range [%d, %d] is inverted or out of order",
				n, s.labelBytes, m.MinTime, m.MaxTime)
		}
		s.chunks = append(s.chunks, m)
	}
	f.seriesIdx++
	return nil
}

// headerBytes returns the minimum chunk size. Chunk iterators read the header without checking the length.
func headerBytes(e chunkenc.Encoding) int {
	if e == chunkenc.EncXOR {
		return 2
	}
	return 3
}

// labelBuilder lets a stream's label sets share strings. It needs a lock because series may be used concurrently with
// Next.
type labelBuilder struct {
	mu      sync.Mutex
	builder *labels.ScratchBuilder // created on first use, because its symbol table is expensive
}

type chunkSeries struct {
	labelBytes series.LabelBytes
	labels     labels.Labels // decoded lazily
	builder    *labelBuilder
	chunks     []chunks.Meta
}

func (s *chunkSeries) Labels() labels.Labels {
	s.builder.mu.Lock()
	defer s.builder.mu.Unlock()
	if s.labels.IsEmpty() {
		if s.builder.builder == nil {
			s.builder.builder = new(labels.NewScratchBuilder(16))
		}
		s.labels = s.labelBytes.Labels(s.builder.builder)
	}
	return s.labels
}

// LabelBytes returns the encoded labels for cheap comparison. The caller must not modify them.
func (s *chunkSeries) LabelBytes() series.LabelBytes { return s.labelBytes }

func (s *chunkSeries) Iterator(chunks.Iterator) chunks.Iterator {
	return storage.NewListChunkSeriesIterator(s.chunks...)
}
