package storewire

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

	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/proto/storepb"
)

// chunkSet is a stream of frames as series with their chunks, sorted by labels, and a storage.ChunkSeriesSet. It
// decodes one frame at a time; those that wait are bounded by the stream's window. It is not safe for concurrent use.
type chunkSet struct {
	c       *Client
	ctx     context.Context
	stop    func() // ends the stream, and frees what the ingester holds for it
	stream  grpc.ServerStreamingClient[storepb.SelectFrame]
	builder *labelBuilder
	budget  *Budget

	frame    frame
	at       *chunkSeries
	open     *chunkSeries // the one after at, which may go on
	warnings annotations.Annotations
	ended    bool
	err      error
}

// Next moves to the next series, and waits for it.
func (s *chunkSet) Next() bool {
	s.at = nil
	for s.err == nil {
		switch {
		case s.frame.more():
			if s.step() {
				return true
			}
		case s.ended:
			s.at, s.open = s.open, nil
			return s.at != nil
		default:
			s.receive()
		}
	}
	return false
}

// At implements storage.ChunkSeriesSet. What it returns stays valid.
func (s *chunkSet) At() storage.ChunkSeries { return s.at }

// Err returns why Next returned false, nil at the end. It carries a series.Kind.
func (s *chunkSet) Err() error { return s.err }

// Warnings returns what has come so far: all of them after Next has returned false.
func (s *chunkSet) Warnings() annotations.Annotations { return s.warnings }

// step reads one series of the frame, by which the one before is complete.
func (s *chunkSet) step() bool {
	f := &s.frame
	if f.goesOn() {
		if s.open == nil {
			return s.fail(s.c.broken(errors.New("a series goes on that has not begun")))
		}
		if err := f.chunks(s.open); err != nil {
			return s.fail(s.c.broken(err))
		}
		return false
	}
	next, err := f.next(s)
	if err != nil {
		return s.fail(s.c.broken(err))
	}
	s.at, s.open = s.open, next
	return s.at != nil
}

func (s *chunkSet) receive() {
	in, err := s.stream.Recv()
	switch {
	case errors.Is(err, io.EOF):
		s.ended = true
		s.stop()
		return
	case err != nil:
		s.fail(s.c.fault(s.ctx, err))
		return
	}
	if err := s.budget.take(len(in.GetLabels()) + len(in.GetData())); err != nil {
		s.fail(err)
		return
	}
	s.warnings.Merge(s.c.warnings(in.GetWarnings()))
	if err := s.frame.reset(in); err != nil {
		s.fail(s.c.broken(err))
	}
}

func (s *chunkSet) fail(err error) bool {
	s.err, s.at, s.open = err, nil, nil
	s.stop()
	return false
}

// frame is a position in a SelectFrame.
type frame struct {
	in            *storepb.SelectFrame
	series, chunk int   // what comes next
	named         int   // series with labels before
	label, data   int   // bytes before
	start         int64 // of the chunk before

	before series.LabelBytes // of the series before, of an earlier frame maybe

	// The memory of all series and chunks of the frame is one: it is freed with the chunks' bytes anyway.
	all   []chunkSeries
	metas []chunks.Meta
}

// reset begins with another frame, whose columns it checks: from then on no index is out of range.
func (f *frame) reset(in *storepb.SelectFrame) error {
	n := len(in.GetSizes())
	if len(in.GetEncodings()) != n || len(in.GetStarts()) != n || len(in.GetSpans()) != n {
		return fmt.Errorf("%d sizes, %d encodings, %d starts and %d spans of chunks",
			n, len(in.GetEncodings()), len(in.GetStarts()), len(in.GetSpans()))
	}
	named := len(in.GetChunkCounts())
	if in.GetGoesOn() {
		named--
	}
	chunkSum, dataSum, labelSum := sum(in.GetChunkCounts()), sum(in.GetSizes()), sum(in.GetLabelSizes())
	if chunkSum != uint64(n) || dataSum != uint64(len(in.GetData())) || labelSum != uint64(len(in.GetLabels())) || named != len(in.GetLabelSizes()) {
		return fmt.Errorf("counts of a frame do not add up: %d of %d chunks, %d of %d bytes of chunks, %d of %d bytes of labels, %d of %d series with labels",
			chunkSum, n, dataSum, len(in.GetData()), labelSum, len(in.GetLabels()), len(in.GetLabelSizes()), named)
	}
	*f = frame{in: in, before: f.before}
	return nil
}

func sum(counts []uint32) (all uint64) {
	for _, c := range counts {
		all += uint64(c)
	}
	return all
}

func (f *frame) more() bool { return f.in != nil && f.series < len(f.in.ChunkCounts) }

// goesOn tells whether the next series has begun in the frame before.
func (f *frame) goesOn() bool { return f.series == 0 && f.in.GoesOn }

// next returns the next series.
func (f *frame) next(s *chunkSet) (*chunkSeries, error) {
	size := int(f.in.LabelSizes[f.named])
	run := series.LabelBytes(f.in.Labels[f.label : f.label+size : f.label+size])
	f.named++
	f.label += size
	if err := run.Check(); err != nil { // what they are is not known to be what they were
		return nil, fmt.Errorf("labels of a series: %w", err)
	}
	if f.before.Compare(run) >= 0 {
		return nil, fmt.Errorf("series %s comes after %s", run, f.before)
	}
	f.before = run
	one := f.alloc()
	one.bytes, one.builder = run, s.builder
	return one, f.chunks(one)
}

func (f *frame) alloc() *chunkSeries {
	if f.all == nil {
		f.all = make([]chunkSeries, len(f.in.LabelSizes))
		f.metas = make([]chunks.Meta, len(f.in.Sizes)-f.chunk)
	}
	one := &f.all[0]
	f.all = f.all[1:]
	n := int(f.in.ChunkCounts[f.series])
	one.chunks, f.metas = f.metas[:0:n], f.metas[n:]
	return one
}

// chunks adds the chunks of the next series to s.
func (f *frame) chunks(s *chunkSeries) error {
	in := f.in
	for range in.ChunkCounts[f.series] {
		i, size := f.chunk, int(in.Sizes[f.chunk])
		if in.Encodings[i] > 255 || size < headerBytes(chunkenc.Encoding(in.Encodings[i])) {
			return fmt.Errorf("chunk %d of series %s has encoding %d and %d bytes", len(s.chunks), s.bytes, in.Encodings[i], size)
		}
		c, err := chunkenc.FromData(chunkenc.Encoding(in.Encodings[i]), in.Data[f.data:f.data+size:f.data+size])
		if err != nil {
			return fmt.Errorf("chunk %d of series %s: %w", len(s.chunks), s.bytes, err)
		}
		f.start += in.Starts[i]
		f.data += size
		f.chunk++
		m := chunks.Meta{MinTime: f.start, MaxTime: f.start + in.Spans[i], Chunk: c}
		if n := len(s.chunks); m.MaxTime < m.MinTime || n > 0 && m.MinTime < s.chunks[n-1].MinTime {
			return fmt.Errorf("chunk %d of series %s, from %d to %d, ends before it begins or comes before the one before", n, s.bytes, m.MinTime, m.MaxTime)
		}
		s.chunks = append(s.chunks, m)
	}
	f.series++
	return nil
}

// headerBytes is what a chunk has at least: its iterator reads that without looking.
func headerBytes(e chunkenc.Encoding) int {
	if e == chunkenc.EncXOR {
		return 2
	}
	return 3
}

// labelBuilder builds labels of one stream, which share their strings. It is safe for concurrent use: series of a
// stream may be used while the next ones come.
type labelBuilder struct {
	mu      sync.Mutex
	builder labels.ScratchBuilder
}

// chunkSeries is one series with its chunks.
type chunkSeries struct {
	bytes   series.LabelBytes
	labels  labels.Labels // built of bytes when they are asked for
	builder *labelBuilder
	chunks  []chunks.Meta
}

// Labels implements storage.ChunkSeries.
func (s *chunkSeries) Labels() labels.Labels {
	s.builder.mu.Lock()
	defer s.builder.mu.Unlock()
	if s.labels.IsEmpty() {
		s.labels = s.bytes.Labels(&s.builder.builder)
	}
	return s.labels
}

// LabelBytes returns the labels as they came, for those who only compare them. They must not be changed.
func (s *chunkSeries) LabelBytes() series.LabelBytes { return s.bytes }

// Iterator implements storage.ChunkSeries.
func (s *chunkSeries) Iterator(chunks.Iterator) chunks.Iterator {
	return storage.NewListChunkSeriesIterator(s.chunks...)
}
