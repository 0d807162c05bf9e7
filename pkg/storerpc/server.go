package storerpc

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/metadata"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/tsdb/index"
	"github.com/prometheus/prometheus/util/annotations"
	"google.golang.org/grpc"

	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/pkg/transport"
	"github.com/varvedb/varve/pkg/versions"
	"github.com/varvedb/varve/proto/storepb"
)

// Register registers a store service backed by ingester. Reads of series and labels are admitted by pool, which may be
// nil.
func Register(s grpc.ServiceRegistrar, ingester Reader, pool *budget.Pool) {
	storepb.RegisterStoreServer(s, &storeServer{ingester: ingester, pool: pool})
}

// Reader is an ingester's read API. See ingester.Ingester for the method contracts.
type Reader interface {
	ChunkQuerier(
		ctx context.Context, tenant string, mint, maxt int64, skip series.BlockSet,
	) (storage.ChunkQuerier, series.BlockSet, error)
	ExemplarQuerier(ctx context.Context, tenant string) (storage.ExemplarQuerier, error)
	Metadata(ctx context.Context, tenant, family string) (map[string][]metadata.Metadata, error)
	HeadStats(ctx context.Context, tenant, label string, limit int) (*tsdb.Stats, int64, error)
	AddVersions(ctx context.Context, tenant string, dst versions.Hours) error
}

// storeServer implements storepb.StoreServer. It is safe for concurrent use.
type storeServer struct {
	storepb.UnimplementedStoreServer
	ingester Reader
	pool     *budget.Pool
	frames   sync.Pool // of *storepb.SelectFrame
}

// serve admits a read and runs it. If the read is preempted, serve returns without waiting for it, because only the end
// of the RPC interrupts a Send to a stalled client. Both read and serve return gRPC statuses.
func (s *storeServer) serve(ctx context.Context, tenantID string, read func(context.Context) error) error {
	ctx, memory, err := s.pool.AdmitRead(tenant.NewContext(ctx, tenantID))
	if err != nil {
		return transport.ToStatus(err)
	}
	done := make(chan error, 1)
	go func() {
		defer memory.Close()
		done <- read(ctx)
	}()
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		if err := budget.Preempted(ctx); err != nil {
			return transport.ToStatus(err)
		}
		return <-done
	}
}

// frameBytes is the target size of a frame, one message of a response stream. If a client stalls, gRPC flow control
// blocks the server after a few frames.
const frameBytes = 256 << 10

func (s *storeServer) Select(in *storepb.SelectRequest, stream grpc.ServerStreamingServer[storepb.SelectFrame]) error {
	matchers, err := parseRequest(in.GetHints().GetLimit(), in.GetMatchers())
	if err != nil {
		return invalidRequest("select", in.GetTenant(), err)
	}
	skip, err := fromBlocks(in.GetSkipBlocks())
	if err != nil {
		return invalidRequest("select", in.GetTenant(), err)
	}
	return s.serve(stream.Context(), in.GetTenant(), func(ctx context.Context) error {
		q, _, err := s.ingester.ChunkQuerier(ctx, in.GetTenant(), in.GetMint(), in.GetMaxt(), skip)
		if err != nil {
			return transport.ToStatus(err)
		}
		defer q.Close()
		frame := s.getFrame()
		defer s.putFrame(frame)
		w := &frameWriter{set: q.Select(ctx, true, fromHints(in.GetHints()), matchers...), stream: stream, frame: frame}
		return w.writeAll(ctx, in.GetLabelsOnly())
	})
}

func invalidRequest(op, tenantID string, err error) error {
	return transport.ToStatus(series.Errorf(series.Invalid, "%s for tenant %s: %w", op, tenantID, err))
}

func (w *frameWriter) writeAll(ctx context.Context, labelsOnly bool) error {
	var it chunks.Iterator
	for w.set.Next() {
		if err := ctx.Err(); err != nil {
			return transport.ToStatus(err) // not every series set checks the context
		}
		cur := w.set.At()
		if err := w.addSeries(cur); err != nil {
			return err
		}
		if labelsOnly {
			continue
		}
		it = cur.Iterator(it)
		for it.Next() {
			if err := w.addChunk(it.At()); err != nil {
				return err
			}
		}
		if err := it.Err(); err != nil {
			return transport.ToStatus(fmt.Errorf("read chunks of series %s: %w", cur.Labels(), err))
		}
	}
	if err := w.set.Err(); err != nil {
		return transport.ToStatus(err)
	}
	return w.finish()
}

// parseRequest validates the limit and decodes the matchers.
func parseRequest(limit int64, matchers []*storepb.LabelMatcher) ([]*labels.Matcher, error) {
	if limit < 0 {
		return nil, fmt.Errorf("limit %d is negative", limit)
	}
	return fromMatchers(matchers)
}

// frameWriter encodes a series set into frames. Errors from stream.Send are gRPC statuses, and are returned as is.
type frameWriter struct {
	set         storage.ChunkSeriesSet
	stream      grpc.ServerStreamingServer[storepb.SelectFrame]
	frame       *storepb.SelectFrame
	prevMinTime int64 // MinTime of the frame's last chunk
	sent        bool  // at least one frame has been sent
	warned      annotations.Annotations
}

func (s *storeServer) getFrame() *storepb.SelectFrame {
	if f, ok := s.frames.Get().(*storepb.SelectFrame); ok {
		return f
	}
	return &storepb.SelectFrame{}
}

func (s *storeServer) putFrame(f *storepb.SelectFrame) {
	if cap(f.Data) > 4*frameBytes || cap(f.Labels) > 4*frameBytes {
		return // do not pool oversized frames
	}
	resetFrame(f)
	s.frames.Put(f)
}

// resetFrame empties f but keeps its buffers.
func resetFrame(f *storepb.SelectFrame) {
	*f = storepb.SelectFrame{
		Labels: f.Labels[:0], LabelSizes: f.LabelSizes[:0], ChunkCounts: f.ChunkCounts[:0], Encodings: f.Encodings[:0],
		MinTimes: f.MinTimes[:0], Durations: f.Durations[:0], Sizes: f.Sizes[:0], Data: f.Data[:0],
	}
}

func (w *frameWriter) addSeries(s storage.ChunkSeries) error {
	if w.full(0) {
		if err := w.flush(); err != nil {
			return err
		}
	}
	f := w.frame
	before := len(f.Labels)
	f.Labels = AppendLabels(f.Labels, s)
	f.LabelSizes = append(f.LabelSizes, uint32(len(f.Labels)-before))
	f.ChunkCounts = append(f.ChunkCounts, 0)
	return nil
}

// AppendLabels appends the labels of s to dst as series.LabelBytes. It avoids building them if s has them encoded.
func AppendLabels(dst []byte, s storage.ChunkSeries) []byte {
	if encoded, ok := s.(interface{ AppendLabelBytes([]byte) []byte }); ok {
		return encoded.AppendLabelBytes(dst)
	}
	return series.AppendLabels(dst, s.Labels())
}

// addChunk appends a chunk to the current series.
func (w *frameWriter) addChunk(m chunks.Meta) error {
	f, data := w.frame, m.Chunk.Bytes()
	if w.full(len(data)) {
		if err := w.flush(); err != nil {
			return err
		}
		f.Continuation = true // flush emptied f, which now starts with the rest of the current series
		f.ChunkCounts = append(f.ChunkCounts, 0)
	}
	f.ChunkCounts[len(f.ChunkCounts)-1]++
	f.Encodings = append(f.Encodings, uint32(m.Chunk.Encoding()))
	f.MinTimes = append(f.MinTimes, m.MinTime-w.prevMinTime)
	f.Durations = append(f.Durations, m.MaxTime-m.MinTime)
	f.Sizes = append(f.Sizes, uint32(len(data)))
	f.Data = append(f.Data, data...)
	w.prevMinTime = m.MinTime
	return nil
}

// full reports whether to flush before adding n bytes. It assumes 12 bytes of overhead per chunk and per series.
func (w *frameWriter) full(n int) bool {
	f := w.frame
	size := len(f.Labels) + len(f.Data) + 12*(len(f.Sizes)+len(f.ChunkCounts))
	return size >= frameBytes || size > 0 && size+n > frameBytes
}

// flush sends the frame and reuses its buffers. This is safe because Send marshals synchronously and the server has no
// tracing or stats handler that retains messages.
func (w *frameWriter) flush() error {
	if !w.sent {
		w.addWarnings()
	}
	if err := w.stream.Send(w.frame); err != nil {
		return err
	}
	resetFrame(w.frame)
	w.sent, w.prevMinTime = true, 0
	return nil
}

// addWarnings adds unsent warnings to the frame.
func (w *frameWriter) addWarnings() {
	for text, err := range w.set.Warnings() {
		if _, ok := w.warned[text]; !ok {
			w.warned.Add(err)
			w.frame.Warnings = append(w.frame.Warnings, strings.ToValidUTF8(err.Error(), "\uFFFD"))
		}
	}
	slices.Sort(w.frame.Warnings)
}

func (w *frameWriter) finish() error {
	w.addWarnings()
	if len(w.frame.ChunkCounts) == 0 && len(w.frame.Warnings) == 0 {
		return nil
	}
	return w.flush()
}

func (s *storeServer) LabelNames(in *storepb.LabelsRequest, stream labelsStream) error {
	return s.labels(in, stream, storage.LabelQuerier.LabelNames)
}

func (s *storeServer) LabelValues(in *storepb.LabelsRequest, stream labelsStream) error {
	return s.labels(in, stream, func(
		q storage.LabelQuerier, ctx context.Context, hints *storage.LabelHints, matchers ...*labels.Matcher,
	) ([]string, annotations.Annotations, error) {
		return q.LabelValues(ctx, in.GetName(), hints, matchers...)
	})
}

type labelsStream = grpc.ServerStreamingServer[storepb.LabelsFrame]

// labelsFunc abstracts over LabelNames and LabelValues.
type labelsFunc = func(
	storage.LabelQuerier, context.Context, *storage.LabelHints, ...*labels.Matcher,
) ([]string, annotations.Annotations, error)

func (s *storeServer) labels(in *storepb.LabelsRequest, stream labelsStream, query labelsFunc) error {
	matchers, err := parseRequest(in.GetLimit(), in.GetMatchers())
	if err != nil {
		return invalidRequest("query labels", in.GetTenant(), err)
	}
	return s.serve(stream.Context(), in.GetTenant(), func(ctx context.Context) error {
		q, _, err := s.ingester.ChunkQuerier(ctx, in.GetTenant(), in.GetMint(), in.GetMaxt(), nil)
		if err != nil {
			return transport.ToStatus(err)
		}
		defer q.Close()
		values, warnings, err := query(q, ctx, &storage.LabelHints{Limit: int(in.GetLimit())}, matchers...)
		if err != nil {
			return transport.ToStatus(err)
		}
		return sendLabels(stream, values, warnings)
	})
}

// sendLabels streams values in frames. It copies them, because they may point into a memory-mapped block.
func sendLabels(stream labelsStream, values []string, warnings annotations.Annotations) error {
	f := &storepb.LabelsFrame{}
	for _, v := range values {
		if len(f.Data) >= frameBytes {
			if err := stream.Send(f); err != nil {
				return err
			}
			f = &storepb.LabelsFrame{}
		}
		f.Data = append(f.Data, v...)
		f.Sizes = append(f.Sizes, uint32(len(v)))
	}
	for _, err := range warnings {
		f.Warnings = append(f.Warnings, strings.ToValidUTF8(err.Error(), "\uFFFD"))
	}
	return stream.Send(f)
}

func (s *storeServer) Exemplars(ctx context.Context, in *storepb.ExemplarsRequest) (*storepb.ExemplarsResponse, error) {
	var sets [][]*labels.Matcher
	for i, m := range in.GetSelectors() {
		matchers, err := fromMatchers(m.GetMatchers())
		if err != nil {
			return nil, invalidRequest("query exemplars", in.GetTenant(), fmt.Errorf("selector %d: %w", i, err))
		}
		sets = append(sets, matchers)
	}
	q, err := s.ingester.ExemplarQuerier(ctx, in.GetTenant())
	if err != nil {
		return nil, transport.ToStatus(err)
	}
	results, err := q.Select(in.GetMint(), in.GetMaxt(), sets...)
	if err != nil {
		return nil, transport.ToStatus(err)
	}
	out := &storepb.ExemplarsResponse{}
	for _, r := range results {
		es := &storepb.ExemplarSeries{Labels: series.AppendLabels(nil, r.SeriesLabels)}
		for _, x := range r.Exemplars {
			es.Exemplars = append(es.Exemplars, &storepb.Exemplar{
				Labels: series.AppendLabels(nil, x.Labels), Value: x.Value, Timestamp: x.Ts, HasTimestamp: x.HasTs,
			})
		}
		out.Series = append(out.Series, es)
	}
	return out, nil
}

func (s *storeServer) Metadata(ctx context.Context, in *storepb.MetadataRequest) (*storepb.MetadataResponse, error) {
	families, err := s.ingester.Metadata(ctx, in.GetTenant(), in.GetMetricFamilyName())
	if err != nil {
		return nil, transport.ToStatus(err)
	}
	out := &storepb.MetadataResponse{}
	for _, family := range slices.Sorted(maps.Keys(families)) {
		for _, m := range families[family] {
			out.Metadata = append(out.Metadata, &storepb.MetricMetadata{
				MetricFamilyName: family, Type: string(m.Type), Unit: m.Unit, Help: m.Help,
			})
		}
	}
	return out, nil
}

// maxHeadStats bounds the limit of a HeadStats request, because the TSDB allocates that many entries up front.
const maxHeadStats = 100_000

func (s *storeServer) HeadStats(ctx context.Context, in *storepb.HeadStatsRequest) (*storepb.HeadStatsResponse, error) {
	if in.GetLimit() < 0 || in.GetLimit() > maxHeadStats {
		return nil, transport.ToStatus(series.Errorf(series.Invalid, "invalid head stats limit %d", in.GetLimit()))
	}
	stats, n, err := s.ingester.HeadStats(ctx, in.GetTenant(), in.GetLabelName(), int(in.GetLimit()))
	if err != nil {
		return nil, transport.ToStatus(err)
	}
	out := &storepb.HeadStatsResponse{ChunkCount: n}
	if stats == nil {
		return out, nil
	}
	out.HasHead, out.NumSeries, out.Mint, out.Maxt = true, stats.NumSeries, stats.MinTime, stats.MaxTime
	if p := stats.IndexPostingStats; p != nil {
		out.NumLabelPairs = int64(p.NumLabelPairs)
		out.SeriesByMetric, out.ValuesByLabel = toStats(p.CardinalityMetricsStats), toStats(p.CardinalityLabelStats)
		out.BytesByLabel, out.SeriesByLabelPair = toStats(p.LabelValueStats), toStats(p.LabelValuePairsStats)
	}
	return out, nil
}

func toStats(stats []index.Stat) (out []*storepb.Stat) {
	for _, s := range stats {
		out = append(out, &storepb.Stat{Name: s.Name, Count: s.Count})
	}
	return out
}

func fromBlocks(in [][]byte) (series.BlockSet, error) {
	set := make(series.BlockSet, len(in))
	for i, b := range in {
		var id ulid.ULID
		if err := id.UnmarshalBinary(b); err != nil {
			return nil, fmt.Errorf("block %d: %w", i, err)
		}
		set[id] = struct{}{}
	}
	return set, nil
}

func fromMatchers(in []*storepb.LabelMatcher) ([]*labels.Matcher, error) {
	out := make([]*labels.Matcher, 0, len(in))
	for i, m := range in {
		if m.GetType() > uint32(labels.MatchNotRegexp) {
			return nil, fmt.Errorf("matcher %d: unknown type %d", i, m.GetType())
		}
		matcher, err := labels.NewMatcher(labels.MatchType(m.GetType()), string(m.GetName()), string(m.GetValue()))
		if err != nil {
			return nil, fmt.Errorf("matcher %d of label %q: %w", i, m.GetName(), err)
		}
		out = append(out, matcher)
	}
	return out, nil
}

func fromHints(h *storepb.ReadHints) *storage.SelectHints {
	if h == nil {
		return nil
	}
	return &storage.SelectHints{
		Start: h.GetStart(), End: h.GetEnd(), Limit: int(h.GetLimit()), Step: h.GetStep(), Func: h.GetFunc(),
		Grouping: h.GetGrouping(), By: h.GetBy(), Range: h.GetRange(), DisableTrimming: h.GetDisableTrimming(),
		ShardCount: h.GetShardCount(), ShardIndex: h.GetShardIndex(),
		ProjectionLabels: h.GetProjectionLabels(), ProjectionInclude: h.GetProjectionInclude(),
	}
}
