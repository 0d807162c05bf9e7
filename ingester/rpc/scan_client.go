package rpc

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/util/annotations"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/querystats"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/proto/storepb"
)

// A scan starts with a Lookup call, whose first frame (message) summarizes the selected series. A small selection is
// inline: its series follow in the same response. A large selection is fetched later, with one Read call per range of
// series IDs; see largeSelection. A frame stores its series and chunks in columns, as defined in proto/store.proto.

// Scan implements source.Source.
func (c *ReadClient) Scan(ctx context.Context, req source.Request) (source.Selection, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := c.rpc.Lookup(ctx, toRequest(req))
	if err != nil {
		return nil, c.rpcError(ctx, err)
	}
	first, err := stream.Recv()
	if err != nil {
		return nil, c.rpcError(ctx, err)
	}
	summary := first.GetSummary()
	if summary == nil {
		return nil, c.invalidResponse(errors.New("the first frame has no summary"))
	}

	list := fromSummary(summary)
	if !summary.GetInline() {
		return c.newLargeSelection(ctx, req, list, summary)
	}

	req.Retain = true // Several parts of a query may read the batches.
	r := c.newFrameReader(ctx, req, stream)
	list.OnClose = r.release
	for {
		b, err := r.next()
		if err != nil {
			r.release()
			return nil, err
		}
		if b == nil {
			return &list, nil
		}
		list.Batches = append(list.Batches, *b)
	}
}

// largeSelection holds only a summary. Each stream selects the series again, so that the ingester keeps nothing for a
// query that is not reading. A stream may see later writes, but none that would contradict the summary.
type largeSelection struct {
	source.List
	client *ReadClient
	req    source.Request
	opened [][]byte // The IDs of the local blocks that the lookup opened.

	mu      sync.Mutex // Guards closers.
	closers []func()
}

func (c *ReadClient) newLargeSelection(
	ctx context.Context, req source.Request, list source.List, summary *storepb.Summary,
) (source.Selection, error) {
	req.Probe = nil // The summary already says which of these time ranges have samples.
	if !list.Info.Truncated {
		req.Limit = 0 // New series must not displace those of a result that is reported as complete.
	}
	sel := &largeSelection{List: list, client: c, req: req, opened: summary.GetOpened()}
	if summary.GetDigests() == nil || req.Output == nil {
		return sel, nil
	}
	digests, err := fromDigests(summary.GetDigests())
	if err != nil {
		return nil, c.invalidResponse(err)
	}
	memory := budget.FromContext(ctx)
	size := int64(len(digests)) * digestBytes
	if err := memory.Reserve(size); err != nil {
		return nil, err
	}
	sel.closers = append(sel.closers, sync.OnceFunc(func() { memory.Release(size) }))
	return divisibleSelection{sel, digests}, nil
}

// digestBytes approximates the memory of a digest, and of its group's entry in a share.
const digestBytes = 40

// divisibleSelection implements source.Divisible.
type divisibleSelection struct {
	*largeSelection
	digests []source.Digest
}

func (s divisibleSelection) Digests() []source.Digest { return s.digests }

func (s divisibleSelection) StreamsOf(ctx context.Context, ids source.IDRange, share source.Share) []source.Stream {
	in := s.readRequest(ids)
	in.Share = &storepb.Share{Sole: toGroups(share.Sole, ids), Joint: toGroups(share.Joint, ids)}
	if len(in.Share.Sole)+len(in.Share.Joint) == 0 {
		return nil
	}
	if len(s.Replicas) < 2 { // A second HA replica would be new, and must stay separate for describes to leave it out.
		in.Scan.Output.Deduplicate = false
	}
	return s.read(ctx, in)
}

func (s *largeSelection) Streams(ctx context.Context, ids source.IDRange) []source.Stream {
	return s.read(ctx, s.readRequest(ids))
}

func (s *largeSelection) readRequest(ids source.IDRange) *storepb.ReadRequest {
	return &storepb.ReadRequest{Scan: toRequest(s.req), From: toID(ids.From), To: toID(ids.To)}
}

func (s *largeSelection) read(ctx context.Context, in *storepb.ReadRequest) []source.Stream {
	ctx, cancel := context.WithCancel(ctx)
	stream, err := s.client.rpc.Read(ctx, in) // Ask now, so that the ingesters work in parallel.
	r := s.client.newFrameReader(ctx, s.req, stream)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.closers = append(s.closers, cancel, r.release)
	if err != nil {
		return []source.Stream{func() (*source.Batch, error) { return nil, s.client.rpcError(ctx, err) }}
	}
	// The response to Read starts with a summary of the new selection.
	r.onSummary = func(now *storepb.Summary) error {
		if s.hasGrown(fromSummary(now)) {
			r.keep = s.describes
		}
		if isDigestRead := in.Share != nil; isDigestRead && now.GetEpoch() != s.Info.Epoch {
			return series.Errorf(series.Unavailable, "%s may have lost samples since it sent its digests", s.client.peer)
		}
		return s.checkBlocks(now.GetOpened())
	}
	return []source.Stream{r.next}
}

// hasGrown reports whether the summary may fail to describe some series of a later selection.
func (s *largeSelection) hasGrown(now source.List) bool {
	adds := func(later, known []string) bool { return len(source.Union(later, known)) > len(known) }
	return adds(now.Info.Metrics, s.Info.Metrics) || adds(now.Info.Labels, s.Info.Labels) || adds(now.Replicas, s.Replicas)
}

// describes reports whether the summary covers a series. The query was planned for the summary's metrics, labels and HA
// replicas. Any other series was created after the query had started, and can be left out.
func (s *largeSelection) describes(name source.Name, haReplica string) bool {
	_, hasMetric := slices.BinarySearch(s.Info.Metrics, name.Metric)
	// A summary lists at most two HA replicas (see source.AddHAReplica), so a list of two rules out no replica.
	hasReplica := len(s.Replicas) > 1 || slices.Contains(s.Replicas, haReplica)
	isNew := func(l labels.Label) bool { return !s.HasLabel(l.Name) && !slices.Contains(s.req.ReplicaLabels, l.Name) }
	if !hasMetric || !hasReplica {
		return false
	}
	return !slices.ContainsFunc(name.Set.Append(nil), isNew)
}

// checkBlocks fails if the ingester has deleted a block since the lookup. The query has already chosen what to read
// from the bucket, and may have left that block's samples to the ingester.
func (s *largeSelection) checkBlocks(opened [][]byte) error {
	for _, id := range s.opened {
		if !slices.ContainsFunc(opened, func(other []byte) bool { return bytes.Equal(id, other) }) {
			return series.Errorf(series.Unavailable, "%s: a local block was deleted during the query", s.client.peer)
		}
	}
	return nil
}

func (s *largeSelection) Close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, f := range s.closers {
		f()
	}
}

// frameReader decodes a stream of frames. gRPC flow control bounds the frames that it has yet to receive.
type frameReader struct {
	client     *ReadClient
	ctx        context.Context
	req        source.Request
	stream     grpc.ServerStreamingClient[storepb.ScanFrame]
	identifier *source.Identifier
	budget     *budget.Budget
	reserved   atomic.Int64                                  // Bytes to return to budget.
	onSummary  func(*storepb.Summary) error                  // May be nil.
	keep       func(name source.Name, haReplica string) bool // Nil keeps all series.

	batches []source.Batch // What remains of the last frame.

	// The previous series, to check the order.
	lastMetric string
	lastID     encoding.ID
}

func (c *ReadClient) newFrameReader(
	ctx context.Context, req source.Request, stream grpc.ServerStreamingClient[storepb.ScanFrame],
) *frameReader {
	return &frameReader{
		client:     c,
		ctx:        ctx,
		req:        req,
		stream:     stream,
		identifier: source.NewIdentifier(req.Identity, ""),
		budget:     budget.FromContext(ctx),
	}
}

// next implements source.Stream.
func (r *frameReader) next() (*source.Batch, error) {
	for len(r.batches) == 0 {
		frame, err := r.stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil, nil
		}
		if err != nil {
			return nil, r.client.rpcError(r.ctx, err)
		}
		if err := r.receive(frame); err != nil {
			return nil, err
		}
	}
	b := &r.batches[0]
	r.batches = r.batches[1:]
	return b, nil
}

// Approximate memory of a decoded series and chunk, apart from their bytes in the frame.
const (
	decodedSeriesBytes = 144
	decodedChunkBytes  = 96
)

// receive decodes a frame into r.batches, and reserves memory for it. Unless the request retains its batches, the
// memory is released when the last one is done. Operators account for the labels that they keep beyond that.
func (r *frameReader) receive(frame *storepb.ScanFrame) error {
	if frame.GetSummary() != nil && r.onSummary != nil {
		return r.onSummary(frame.GetSummary())
	}

	size := int64(len(frame.GetLabels()) + len(frame.GetData()))
	querystats.FromContext(r.ctx).IngesterBytes.Add(size)
	size += int64(len(frame.GetChunkCounts())*decodedSeriesBytes + len(frame.GetSizes())*decodedChunkBytes)
	if err := r.budget.Reserve(size); err != nil {
		return err
	}
	r.reserved.Add(size)

	if err := checkFrame(frame); err != nil {
		return r.client.invalidResponse(err)
	}
	chunks, err := decodeChunks(frame)
	if err != nil {
		return r.client.invalidResponse(err)
	}
	table := &source.NameTable{Loader: chunks}
	refs, err := r.decodeSeries(frame, table)
	if err != nil {
		return r.client.invalidResponse(err)
	}

	r.batches = table.Batches(refs, r.req.Identity)
	if !r.req.Retain && len(r.batches) > 0 {
		r.batches[len(r.batches)-1].Done = func() {
			// Drop the chunks. A caller that keeps the table for its labels would otherwise keep the chunks alive.
			table.Loader = nil
			r.reserved.Add(-size)
			r.budget.Release(size)
		}
	}
	return nil
}

func (r *frameReader) release() { r.budget.Release(r.reserved.Swap(0)) }

// checkFrame validates the lengths of the columns, so that decoding cannot index out of range.
func checkFrame(f *storepb.ScanFrame) error {
	numChunks := len(f.GetSizes())
	numSeries := len(f.GetChunkCounts())
	chunkColumnsMatch := len(f.GetEncodings()) == numChunks &&
		len(f.GetMinTimes()) == numChunks &&
		len(f.GetDurations()) == numChunks
	seriesColumnsMatch := len(f.GetLabelSizes()) == numSeries && len(f.GetIds()) == 2*numSeries // An ID has two words.
	if !chunkColumnsMatch || !seriesColumnsMatch {
		return fmt.Errorf("column lengths differ in a frame of %d series and %d chunks", numSeries, numChunks)
	}

	chunkSum := sum(f.GetChunkCounts())
	dataSum := sum(f.GetSizes())
	labelSum := sum(f.GetLabelSizes())
	if chunkSum != uint64(numChunks) || dataSum != uint64(len(f.GetData())) || labelSum != uint64(len(f.GetLabels())) {
		return fmt.Errorf("inconsistent frame (declared/actual): %d/%d chunks, %d/%d chunk bytes, %d/%d label bytes",
			chunkSum, numChunks, dataSum, len(f.GetData()), labelSum, len(f.GetLabels()))
	}
	return nil
}

func sum(counts []uint32) (total uint64) {
	for _, c := range counts {
		total += uint64(c)
	}
	return total
}

// frameNames implements source.Names.
type frameNames []struct {
	name      source.Name
	haReplica string
}

func (n frameNames) Name(row uint32) source.Name        { return n[row].name }
func (n frameNames) Get(row uint32, name string) string { return n[row].name.Get(name) }
func (n frameNames) HAReplica(row uint32) string        { return n[row].haReplica }

// decodeSeries fills the labels of table. In the result, Ref.First and Ref.N locate the chunks.
// The frame must have passed checkFrame.
func (r *frameReader) decodeSeries(f *storepb.ScanFrame, table *source.NameTable) ([]source.Ref, error) {
	refs := make([]source.Ref, len(f.LabelSizes))
	names := make(frameNames, len(refs))
	table.Names = names
	rest := f.Labels
	var firstChunk int64
	for i, size := range f.LabelSizes {
		encoded := series.LabelBytes(rest[:size:size])
		rest = rest[size:]
		if err := encoded.Validate(); err != nil {
			return nil, fmt.Errorf("invalid series labels: %w", err)
		}
		name := source.ParseName(encoded)
		id := encoding.ID{Locality: f.Ids[2*i], Hash: f.Ids[2*i+1]}
		if !r.follows(name.Metric, id) {
			return nil, fmt.Errorf("series %s is out of order", encoded)
		}
		names[i].name, names[i].haReplica = name, r.identifier.HAReplica(name.Get)
		refs[i] = source.Ref{ID: id, Row: uint32(i), First: firstChunk, N: f.ChunkCounts[i]}
		firstChunk += int64(f.ChunkCounts[i])
	}
	if r.keep != nil {
		refs = slices.DeleteFunc(refs, func(ref source.Ref) bool {
			return !r.keep(names.Name(ref.Row), names.HAReplica(ref.Row))
		})
	}
	return refs, nil
}

// follows reports whether a series keeps the order of a stream, on which merging depends, and remembers it for the
// next call. An ID may repeat, for example if a series continues in the next frame.
func (r *frameReader) follows(metric string, id encoding.ID) bool {
	if r.req.IgnoreMetric {
		metric = ""
	}
	ok := cmp.Or(strings.Compare(metric, r.lastMetric), id.Compare(r.lastID)) >= 0
	r.lastMetric = metric
	r.lastID = id
	return ok
}

// frameChunks holds the chunks of a frame. It implements source.Loader.
type frameChunks []replicas.Chunk

// decodeChunks requires a frame that has passed checkFrame. The chunks refer to its data.
func decodeChunks(f *storepb.ScanFrame) (frameChunks, error) {
	chunks := make(frameChunks, len(f.Sizes))
	rest := f.Data
	var minTime int64 // MinTimes is delta-encoded.
	for i, size := range f.Sizes {
		enc := chunkenc.Encoding(f.Encodings[i])
		if f.Encodings[i] > math.MaxUint8 || size < headerBytes(enc) {
			return nil, fmt.Errorf("chunk %d: invalid encoding %d or size %d", i, f.Encodings[i], size)
		}
		c, err := chunkenc.FromData(enc, rest[:size:size])
		if err != nil {
			return nil, fmt.Errorf("chunk %d: %w", i, err)
		}
		rest = rest[size:]
		minTime += f.MinTimes[i]
		// An ingester has one vote when replicas disagree on a sample.
		chunks[i] = replicas.Chunk{Samples: c, MinTime: minTime, MaxTime: minTime + f.Durations[i], Weight: 1}
		if chunks[i].MaxTime < minTime {
			return nil, fmt.Errorf("chunk %d: range [%d, %d] is inverted", i, minTime, chunks[i].MaxTime)
		}
	}
	return chunks, nil
}

// headerBytes returns the minimum chunk size. Chunk iterators read the header without checking the length.
func headerBytes(e chunkenc.Encoding) uint32 {
	if e == chunkenc.EncXOR {
		return 2
	}
	return 3
}

func (c frameChunks) AppendChunks(dst []replicas.Chunk, ref source.Ref, _, _ int64) ([]replicas.Chunk, error) {
	return append(dst, c[ref.First:][:ref.N]...), nil
}

// Labels implements source.Source.
func (c *ReadClient) Labels(
	ctx context.Context, req source.Request, name string,
) (values []string, _ annotations.Annotations, err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := c.rpc.Labels(ctx, &storepb.LabelsRequest{Scan: toRequest(req), Name: []byte(name)})
	if err != nil {
		return nil, nil, c.rpcError(ctx, err)
	}
	for {
		frame, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return values, nil, nil
		}
		if err != nil {
			return nil, nil, c.rpcError(ctx, err)
		}
		if err := budget.FromContext(ctx).Reserve(int64(proto.Size(frame))); err != nil {
			return nil, nil, err
		}
		values = append(values, convert(frame.GetValues(), toString)...)
	}
}
