package rpc

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"google.golang.org/grpc"

	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/transport"
	"github.com/varvedb/varve/proto/storepb"
)

const (
	// frameBytes is the target size of a frame, one message of a response stream. If a client stalls, gRPC flow control
	// blocks the server after a few frames.
	frameBytes = 256 << 10
	// maxInlineSeries is the most series that a lookup returns at once, which saves most queries a second call. Larger
	// selections are read only when an operator is ready for them, so that they wait neither here nor in the querier.
	maxInlineSeries = 2048
	// maxDigests limits a summary to a few megabytes. The largest fleets have a tenth as many nodes.
	maxDigests = 1 << 18
)

type frameStream = grpc.ServerStreamingServer[storepb.ScanFrame]

// Lookup sends the summary of a selection, and also its series if they are few.
func (s *readServer) Lookup(in *storepb.ScanRequest, stream frameStream) error {
	req, err := fromRequest(in)
	if err != nil {
		return invalidRequest("scan", in.GetTenant(), err)
	}
	return s.scan(stream, req, func(w *frameWriter, sel source.Selection) error {
		summary := toSummary(sel)
		summary.Digests = offerDigests(req, sel)
		summary.Inline = summary.Series <= maxInlineSeries && summary.Digests == nil
		if err := stream.Send(&storepb.ScanFrame{Summary: summary}); err != nil || !summary.Inline {
			return err
		}
		return w.writeAll(sel)
	})
}

// offerDigests returns the digests of a selection, or nil if it is better read without them.
func offerDigests(req source.Request, sel source.Selection) *storepb.Digests {
	list, ok := sel.(*source.List)
	if !ok || req.Output == nil || list.Info.Series <= source.FewSeries {
		return nil
	}
	digests := source.Digests(req, list)
	// If no checksum is known, as after a restart, nothing can match, so a small selection should be sent at once.
	mayMatch := slices.ContainsFunc(digests, func(d source.Digest) bool { return d.Known })
	isBetterInline := !mayMatch && list.Info.Series <= maxInlineSeries
	if isBetterInline || len(digests) > maxDigests {
		return nil
	}
	return toDigests(digests)
}

// Read selects the series again, and sends the summary and the series in a range of IDs.
func (s *readServer) Read(in *storepb.ReadRequest, stream frameStream) error {
	req, err := fromRequest(in.GetScan())
	if err != nil {
		return invalidRequest("scan", req.Tenant, err)
	}
	req.Within = source.IDRange{From: fromID(in.GetFrom()), To: fromID(in.GetTo())}
	share := in.GetShare()
	if share != nil && req.Output == nil {
		return invalidRequest("scan", req.Tenant, errors.New("a share requires an output"))
	}
	if share != nil {
		req.SkipShardKeys = ^(shardKeysOf(share.Sole) | shardKeysOf(share.Joint))
	}
	return s.scan(stream, req, func(w *frameWriter, sel source.Selection) error {
		if err := stream.Send(&storepb.ScanFrame{Summary: toSummary(sel)}); err != nil {
			return err
		}
		if share != nil {
			return w.writeShare(sel, share)
		}
		return w.writeAll(sel)
	})
}

func shardKeysOf(groups []uint64) (keys uint64) {
	for _, g := range groups {
		keys |= 1 << source.Group(g).ShardKey()
	}
	return keys
}

// scan selects the series of a request, and passes them to respond.
func (s *readServer) scan(
	stream frameStream, req source.Request, respond func(*frameWriter, source.Selection) error,
) error {
	return s.serve(stream.Context(), req.Tenant, func(ctx context.Context) error {
		sel, err := s.ingester.Scan(ctx, req)
		if err != nil {
			return transport.ToStatus(err)
		}
		defer sel.Close()
		if sel.Summary().Series > source.FewSeries {
			_ = grpc.SetSendCompressor(ctx, transport.Compressor) // If it fails, frames are sent uncompressed.
		}
		frame := s.getFrame()
		defer s.putFrame(frame)
		return respond(&frameWriter{ctx: ctx, req: req, stream: stream, frame: frame}, sel)
	})
}

func (s *readServer) getFrame() *storepb.ScanFrame {
	if f, ok := s.frames.Get().(*storepb.ScanFrame); ok {
		return f
	}
	return &storepb.ScanFrame{}
}

func (s *readServer) putFrame(f *storepb.ScanFrame) {
	if cap(f.Data) > 4*frameBytes || cap(f.Labels) > 4*frameBytes {
		return // Do not pool oversized frames.
	}
	resetFrame(f)
	s.frames.Put(f)
}

// resetFrame empties f but keeps its buffers.
func resetFrame(f *storepb.ScanFrame) {
	*f = storepb.ScanFrame{
		Labels:      f.Labels[:0],
		LabelSizes:  f.LabelSizes[:0],
		Ids:         f.Ids[:0],
		ChunkCounts: f.ChunkCounts[:0],
		Encodings:   f.Encodings[:0],
		MinTimes:    f.MinTimes[:0],
		Durations:   f.Durations[:0],
		Sizes:       f.Sizes[:0],
		Data:        f.Data[:0],
	}
}

// frameWriter encodes series into frames. Its methods return gRPC statuses.
type frameWriter struct {
	ctx    context.Context
	req    source.Request
	stream frameStream

	frame       *storepb.ScanFrame
	prevMinTime int64            // The MinTime of the frame's last chunk, for delta encoding.
	chunks      []replicas.Chunk // The chunks of the current series.
}

func (w *frameWriter) writeAll(sel source.Selection) error { return w.writeEach(sel, w.writeStored) }

// writeShare writes an ingester's part of a digest read. A group that the share does not list is read from another
// ingester, or was created after the query had started.
func (w *frameWriter) writeShare(sel source.Selection, share *storepb.Share) error {
	isSole := groupSet(share.Sole)
	isJoint := groupSet(share.Joint)
	grouper := source.NewGrouper(w.req)
	builder := &outputBuilder{req: &w.req}
	return w.writeEach(sel, func(copies []source.Copy) error {
		switch group := grouper.Of(copies[0].Table, copies[0].Ref); {
		case isSole[group]:
			return w.writeOutput(builder, copies)
		case isJoint[group]:
			return w.writeStored(copies)
		}
		return nil
	})
}

func groupSet(groups []uint64) map[source.Group]bool {
	set := make(map[source.Group]bool, len(groups))
	for _, g := range groups {
		set[source.Group(g)] = true
	}
	return set
}

// writeEach calls write with the stored series of each ID, and sends the last frame.
func (w *frameWriter) writeEach(sel source.Selection, write func([]source.Copy) error) error {
	join := source.NewJoin(sel.Streams(w.ctx, w.req.Within))
	for join.Next() {
		if err := write(join.Copies); err != nil {
			return err
		}
	}
	if err := join.Err(); err != nil {
		return transport.ToStatus(err)
	}
	return w.flush()
}

func (w *frameWriter) writeStored(copies []source.Copy) (err error) {
	for _, c := range copies {
		if !w.req.LabelsOnly {
			if w.chunks, err = loadChunks(w.chunks[:0], c, w.req.Start, w.req.End); err != nil {
				return readError(c, err)
			}
		}
		if err := w.write(c); err != nil {
			return err
		}
	}
	return nil
}

func (w *frameWriter) writeOutput(b *outputBuilder, copies []source.Copy) (err error) {
	w.chunks, err = b.build(w.chunks[:0], copies)
	switch {
	case errors.Is(err, errNoOutput):
		return w.writeStored(copies)
	case err != nil:
		return readError(copies[0], err)
	case len(w.chunks) == 0:
		return nil
	}
	return w.write(copies[0])
}

func readError(c source.Copy, err error) error {
	metric := c.Table.Get(c.Row, model.MetricNameLabel)
	return transport.ToStatus(fmt.Errorf("read chunks of metric %s: %w", metric, err))
}

// write adds a series with w.chunks. If the frame fills up, the series continues in the next one, with its labels
// repeated.
func (w *frameWriter) write(c source.Copy) error {
	w.addSeries(c)
	for i, chunk := range w.chunks {
		if i > 0 && w.full() {
			if err := w.flush(); err != nil {
				return err
			}
			w.addSeries(c)
		}
		w.addChunk(chunk)
	}
	if w.full() {
		return w.flush()
	}
	return nil
}

// loadChunks returns the chunks of a series that overlap [mint, maxt], in the memory of dst, which must be empty.
func loadChunks(dst []replicas.Chunk, c source.Copy, mint, maxt int64) ([]replicas.Chunk, error) {
	chunks, err := c.Table.AppendChunks(dst, c.Ref, mint, maxt)
	if err != nil {
		return nil, err
	}
	// The querier resolves conflicting values by vote. Compact merges overlapping chunks, so this ingester votes once.
	return replicas.Compact(chunks)
}

func (w *frameWriter) addSeries(c source.Copy) {
	f := w.frame
	before := len(f.Labels)
	// An ingester's selections are source.Lists, whose tables are always NameTables.
	f.Labels = c.Table.(*source.NameTable).Name(c.Row).AppendLabelBytes(f.Labels)
	f.LabelSizes = append(f.LabelSizes, uint32(len(f.Labels)-before))
	f.Ids = append(f.Ids, c.ID.Locality, c.ID.Hash)
	f.ChunkCounts = append(f.ChunkCounts, 0)
}

// addChunk appends a chunk from replicas.Compact to the current series.
func (w *frameWriter) addChunk(c replicas.Chunk) {
	f := w.frame
	encoded := c.Samples.(chunkenc.Chunk)
	f.ChunkCounts[len(f.ChunkCounts)-1]++
	f.Encodings = append(f.Encodings, uint32(encoded.Encoding()))
	f.MinTimes = append(f.MinTimes, c.MinTime-w.prevMinTime)
	f.Durations = append(f.Durations, c.MaxTime-c.MinTime)
	f.Sizes = append(f.Sizes, uint32(len(encoded.Bytes())))
	f.Data = append(f.Data, encoded.Bytes()...)
	w.prevMinTime = c.MinTime
}

// The approximate bytes that an item adds to a frame, apart from its data.
const (
	chunkOverhead      = 12
	seriesOverhead     = 20
	labelValueOverhead = 4
)

func (w *frameWriter) full() bool {
	f := w.frame
	overhead := chunkOverhead*len(f.Sizes) + seriesOverhead*len(f.ChunkCounts)
	return len(f.Labels)+len(f.Data)+overhead >= frameBytes
}

// flush sends the frame and reuses its buffers. This is safe because Send marshals synchronously and the server has no
// tracing or stats handler that retains messages.
func (w *frameWriter) flush() error {
	if len(w.frame.ChunkCounts) == 0 {
		return nil
	}
	if err := w.stream.Send(w.frame); err != nil {
		return err
	}
	resetFrame(w.frame)
	w.prevMinTime = 0
	return transport.ToStatus(w.ctx.Err())
}

func (s *readServer) Labels(in *storepb.LabelsRequest, stream grpc.ServerStreamingServer[storepb.LabelsFrame]) error {
	req, err := fromRequest(in.GetScan())
	if err != nil {
		return invalidRequest("query labels", in.GetScan().GetTenant(), err)
	}
	return s.serve(stream.Context(), req.Tenant, func(ctx context.Context) error {
		values, _, err := s.ingester.Labels(ctx, req, string(in.GetName())) // An ingester has no warnings.
		if err != nil {
			return transport.ToStatus(err)
		}
		return sendLabelValues(stream, values)
	})
}

// sendLabelValues sends values in frames of about frameBytes.
func sendLabelValues(stream grpc.ServerStreamingServer[storepb.LabelsFrame], values []string) error {
	frame := &storepb.LabelsFrame{}
	size := 0
	for i, value := range values {
		frame.Values = append(frame.Values, []byte(value))
		size += len(value) + labelValueOverhead
		last := i == len(values)-1
		if size >= frameBytes || last {
			if err := stream.Send(frame); err != nil {
				return err
			}
			frame = &storepb.LabelsFrame{}
			size = 0
		}
	}
	return nil
}
