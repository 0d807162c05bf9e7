package storewire

import (
	"context"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"sync"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/metadata"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/tsdb/index"
	"github.com/prometheus/prometheus/util/annotations"
	"google.golang.org/grpc"

	"github.com/varvedb/varve/pkg/series"
	wire "github.com/varvedb/varve/pkg/transport"
	"github.com/varvedb/varve/proto/storepb"
)

// Register offers an ingester on s.
func Register(s grpc.ServiceRegistrar, ingester Reader) {
	storepb.RegisterStoreServer(s, NewServer(ingester))
}

// Reader is an ingester, which the server stands before, and which the client is for others. The
// contracts are those of querier.Recent.
type Reader interface {
	ChunkQuerier(ctx context.Context, tenant string, mint, maxt int64, skip series.BlockSet) (storage.ChunkQuerier, series.BlockSet, error)
	ExemplarQuerier(ctx context.Context, tenant string) (storage.ExemplarQuerier, error)
	Metadata(ctx context.Context, tenant, family string) (map[string][]metadata.Metadata, error)
	HeadStats(ctx context.Context, tenant, label string, limit int) (*tsdb.Stats, int64, error)
}

// Server answers queriers. It is safe for concurrent use.
type Server struct {
	storepb.UnimplementedStoreServer
	ingester Reader
	frames   sync.Pool // of *storepb.SelectFrame
}

// NewServer returns a server before an ingester.
func NewServer(ingester Reader) *Server { return &Server{ingester: ingester} }

// frameBytes is from when on a frame is sent. Flow control sees to it that a client which does
// not read has but a few of them on the way.
const frameBytes = 256 << 10

// Select implements storepb.StoreServer.
func (s *Server) Select(in *storepb.SelectRequest, stream grpc.ServerStreamingServer[storepb.SelectFrame]) error {
	matchers, err := wanted(in.GetHints().GetLimit(), in.GetMatchers())
	if err != nil {
		return wire.ToStatus(series.Errorf(series.Invalid, "select for tenant %s: %w", in.GetTenant(), err))
	}
	ctx := stream.Context()
	q, _, err := s.ingester.ChunkQuerier(ctx, in.GetTenant(), in.GetMint(), in.GetMaxt(), nil)
	if err != nil {
		return wire.ToStatus(err)
	}
	defer q.Close()
	w := s.frameWriter(stream, q.Select(ctx, true, hintsOf(in.GetHints()), matchers...))
	defer s.recycle(w)
	return w.all(ctx, in.GetLabelsOnly())
}

// all sends all series.
func (w *frameWriter) all(ctx context.Context, labelsOnly bool) error {
	var it chunks.Iterator
	for w.set.Next() {
		if err := ctx.Err(); err != nil {
			return wire.ToStatus(err) // nobody waits for it, and not all stores look
		}
		at := w.set.At()
		if err := w.begin(at.Labels()); err != nil {
			return err
		}
		if labelsOnly {
			continue
		}
		it = at.Iterator(it)
		for it.Next() {
			if err := w.chunk(it.At()); err != nil {
				return err
			}
		}
		if err := it.Err(); err != nil {
			return wire.ToStatus(fmt.Errorf("read chunks of series %s: %w", at.Labels(), err))
		}
	}
	if err := w.set.Err(); err != nil {
		return wire.ToStatus(err)
	}
	return w.end()
}

// wanted returns the matchers of a request that makes sense.
func wanted(limit int64, matchers []*storepb.Matcher) ([]*labels.Matcher, error) {
	if limit < 0 {
		return nil, fmt.Errorf("limit %d is negative", limit)
	}
	return matchersOf(matchers)
}

// frameWriter fills one frame after the other. Its errors are the stream's own.
type frameWriter struct {
	set    storage.ChunkSeriesSet
	stream grpc.ServerStreamingServer[storepb.SelectFrame]
	frame  *storepb.SelectFrame
	start  int64 // of the last chunk in the frame
	sent   bool  // a frame was sent
	warned annotations.Annotations
}

func (s *Server) frameWriter(
	stream grpc.ServerStreamingServer[storepb.SelectFrame], set storage.ChunkSeriesSet,
) *frameWriter {
	f, _ := s.frames.Get().(*storepb.SelectFrame)
	if f == nil {
		f = &storepb.SelectFrame{}
	}
	return &frameWriter{set: set, stream: stream, frame: f}
}

func (s *Server) recycle(w *frameWriter) {
	f := w.frame
	if cap(f.Data) > 4*frameBytes || cap(f.Labels) > 4*frameBytes {
		return // an outsized frame's memory is not kept
	}
	clean(f)
	s.frames.Put(f)
}

// clean makes an empty frame of f that has its memory.
func clean(f *storepb.SelectFrame) {
	f.Labels, f.LabelSizes, f.ChunkCounts, f.GoesOn = f.Labels[:0], f.LabelSizes[:0], f.ChunkCounts[:0], false
	f.Encodings, f.Starts, f.Spans, f.Sizes, f.Data = f.Encodings[:0], f.Starts[:0], f.Spans[:0], f.Sizes[:0], f.Data[:0]
	f.Warnings = nil
}

// begin adds a series.
func (w *frameWriter) begin(ls labels.Labels) error {
	if w.full(0) {
		if err := w.flush(); err != nil {
			return err
		}
	}
	f := w.frame
	before := len(f.Labels)
	f.Labels = series.AppendLabels(f.Labels, ls)
	f.LabelSizes = append(f.LabelSizes, uint32(len(f.Labels)-before))
	f.ChunkCounts = append(f.ChunkCounts, 0)
	return nil
}

// chunk adds a chunk to the last series.
func (w *frameWriter) chunk(m chunks.Meta) error {
	f, data := w.frame, m.Chunk.Bytes()
	if w.full(len(data)) {
		if err := w.flush(); err != nil {
			return err
		}
		f.GoesOn = true
		f.ChunkCounts = append(f.ChunkCounts, 0)
	}
	f.ChunkCounts[len(f.ChunkCounts)-1]++
	f.Encodings = append(f.Encodings, uint32(m.Chunk.Encoding()))
	f.Starts = append(f.Starts, m.MinTime-w.start)
	f.Spans = append(f.Spans, m.MaxTime-m.MinTime)
	f.Sizes = append(f.Sizes, uint32(len(data)))
	f.Data = append(f.Data, data...)
	w.start = m.MinTime
	return nil
}

// full tells whether the frame is to be sent before n bytes are added. The numbers of a chunk and of
// a series take a dozen bytes at most as a rule.
func (w *frameWriter) full(n int) bool {
	f := w.frame
	size := len(f.Labels) + len(f.Data) + 12*(len(f.Sizes)+len(f.ChunkCounts))
	return size >= frameBytes || size > 0 && size+n > frameBytes
}

// flush sends the frame, whose memory the next one has: Send encodes before it returns, and we
// have nothing on the server (tracing, statistics) that would look at the message later.
func (w *frameWriter) flush() error {
	if !w.sent {
		w.warn()
	}
	if err := w.stream.Send(w.frame); err != nil {
		return err
	}
	clean(w.frame)
	w.sent, w.start = true, 0
	return nil
}

// warn adds the warnings that were not sent yet.
func (w *frameWriter) warn() {
	for text, err := range w.set.Warnings() {
		if _, ok := w.warned[text]; !ok {
			w.warned.Add(err)
			w.frame.Warnings = append(w.frame.Warnings, strings.ToValidUTF8(err.Error(), "\uFFFD"))
		}
	}
	slices.Sort(w.frame.Warnings)
}

func (w *frameWriter) end() error {
	w.warn()
	if len(w.frame.ChunkCounts) == 0 && len(w.frame.Warnings) == 0 {
		return nil
	}
	return w.flush()
}

func texts(warnings annotations.Annotations) (all []string) {
	for _, err := range warnings.AsErrors() {
		all = append(all, strings.ToValidUTF8(err.Error(), "\uFFFD"))
	}
	return all
}

// LabelNames implements storepb.StoreServer.
func (s *Server) LabelNames(in *storepb.LabelsRequest, stream grpc.ServerStreamingServer[storepb.LabelsFrame]) error {
	return s.labels(in, stream, storage.LabelQuerier.LabelNames)
}

// LabelValues implements storepb.StoreServer.
func (s *Server) LabelValues(in *storepb.LabelsRequest, stream grpc.ServerStreamingServer[storepb.LabelsFrame]) error {
	return s.labels(in, stream, func(
		q storage.LabelQuerier, ctx context.Context, hints *storage.LabelHints, matchers ...*labels.Matcher,
	) ([]string, annotations.Annotations, error) {
		return q.LabelValues(ctx, in.GetName(), hints, matchers...)
	})
}

// askLabels is storage.LabelQuerier.LabelNames, or LabelValues of one label.
type askLabels = func(
	storage.LabelQuerier, context.Context, *storage.LabelHints, ...*labels.Matcher,
) ([]string, annotations.Annotations, error)

func (s *Server) labels(
	in *storepb.LabelsRequest, stream grpc.ServerStreamingServer[storepb.LabelsFrame], ask askLabels,
) error {
	matchers, err := wanted(in.GetLimit(), in.GetMatchers())
	if err != nil {
		return wire.ToStatus(series.Errorf(series.Invalid, "labels of tenant %s: %w", in.GetTenant(), err))
	}
	q, _, err := s.ingester.ChunkQuerier(stream.Context(), in.GetTenant(), in.GetMint(), in.GetMaxt(), nil)
	if err != nil {
		return wire.ToStatus(err)
	}
	defer q.Close()
	values, warnings, err := ask(q, stream.Context(), &storage.LabelHints{Limit: int(in.GetLimit())}, matchers...)
	if err != nil {
		return wire.ToStatus(err)
	}
	return sendLabels(stream, values, texts(warnings))
}

// sendLabels sends copies of values, which may be those of a mapped block.
func sendLabels(stream grpc.ServerStreamingServer[storepb.LabelsFrame], values, warnings []string) error {
	f := &storepb.LabelsFrame{}
	for _, v := range values {
		if len(f.Text) >= frameBytes {
			if err := stream.Send(f); err != nil {
				return err
			}
			f = &storepb.LabelsFrame{}
		}
		f.Text = append(f.Text, v...)
		f.Sizes = append(f.Sizes, uint32(len(v)))
	}
	f.Warnings = warnings
	return stream.Send(f)
}

// Exemplars implements storepb.StoreServer.
func (s *Server) Exemplars(ctx context.Context, in *storepb.ExemplarsRequest) (*storepb.ExemplarsResponse, error) {
	var sets [][]*labels.Matcher
	for i, m := range in.GetAny() {
		matchers, err := matchersOf(m.GetMatchers())
		if err != nil {
			return nil, wire.ToStatus(series.Errorf(series.Invalid, "exemplars of tenant %s: set %d: %w", in.GetTenant(), i, err))
		}
		sets = append(sets, matchers)
	}
	q, err := s.ingester.ExemplarQuerier(ctx, in.GetTenant())
	if err != nil {
		return nil, wire.ToStatus(err)
	}
	found, err := q.Select(in.GetMint(), in.GetMaxt(), sets...)
	if err != nil {
		return nil, wire.ToStatus(err)
	}
	out := &storepb.ExemplarsResponse{}
	for _, r := range found {
		one := &storepb.ExemplarSeries{Labels: series.AppendLabels(nil, r.SeriesLabels)}
		for _, x := range r.Exemplars {
			one.Exemplars = append(one.Exemplars, &storepb.Exemplar{Labels: series.AppendLabels(nil, x.Labels), Value: x.Value, Time: x.Ts, HasTime: x.HasTs})
		}
		out.Series = append(out.Series, one)
	}
	return out, nil
}

// Metadata implements storepb.StoreServer.
func (s *Server) Metadata(ctx context.Context, in *storepb.MetadataRequest) (*storepb.MetadataResponse, error) {
	families, err := s.ingester.Metadata(ctx, in.GetTenant(), in.GetFamily())
	if err != nil {
		return nil, wire.ToStatus(err)
	}
	out := &storepb.MetadataResponse{}
	for _, family := range slices.Sorted(maps.Keys(families)) {
		for _, m := range families[family] {
			out.Facts = append(out.Facts, &storepb.Fact{Family: family, Type: string(m.Type), Unit: m.Unit, Help: m.Help})
		}
	}
	return out, nil
}

// HeadStats implements storepb.StoreServer.
func (s *Server) HeadStats(ctx context.Context, in *storepb.HeadStatsRequest) (*storepb.HeadStatsResponse, error) {
	if in.GetLimit() < 0 || in.GetLimit() > math.MaxInt32 {
		return nil, wire.ToStatus(series.Errorf(series.Invalid, "limit %d of head statistics", in.GetLimit()))
	}
	stats, n, err := s.ingester.HeadStats(ctx, in.GetTenant(), in.GetLabel(), int(in.GetLimit()))
	if err != nil {
		return nil, wire.ToStatus(err)
	}
	out := &storepb.HeadStatsResponse{Chunks: n}
	if stats == nil {
		return out, nil
	}
	out.HasHead, out.Series, out.Mint, out.Maxt = true, stats.NumSeries, stats.MinTime, stats.MaxTime
	if p := stats.IndexPostingStats; p != nil {
		out.LabelPairs = int64(p.NumLabelPairs)
		out.Metrics, out.Labels, out.LabelBytes, out.Pairs = toStats(p.CardinalityMetricsStats), toStats(p.CardinalityLabelStats), toStats(p.LabelValueStats), toStats(p.LabelValuePairsStats)
	}
	return out, nil
}

func toStats(stats []index.Stat) (out []*storepb.Stat) {
	for _, s := range stats {
		out = append(out, &storepb.Stat{Name: s.Name, Count: s.Count})
	}
	return out
}

// matchersOf reads matchers that came over the wire.
func matchersOf(in []*storepb.Matcher) ([]*labels.Matcher, error) {
	all := make([]*labels.Matcher, 0, len(in))
	for i, m := range in {
		if m.GetType() > uint32(labels.MatchNotRegexp) {
			return nil, fmt.Errorf("matcher %d is of type %d, which is unknown", i, m.GetType())
		}
		matcher, err := labels.NewMatcher(labels.MatchType(m.GetType()), string(m.GetName()), string(m.GetValue()))
		if err != nil {
			return nil, fmt.Errorf("matcher %d of label %q: %w", i, m.GetName(), err)
		}
		all = append(all, matcher)
	}
	return all, nil
}

func hintsOf(h *storepb.Hints) *storage.SelectHints {
	if h == nil {
		return nil
	}
	return &storage.SelectHints{
		Start: h.GetStart(), End: h.GetEnd(), Limit: int(h.GetLimit()), Step: h.GetStep(), Func: h.GetFunc(),
		Grouping: h.GetGrouping(), By: h.GetBy(), Range: h.GetRange(), DisableTrimming: h.GetDisableTrimming(),
		ShardCount: h.GetShardCount(), ShardIndex: h.GetShardIndex(), ProjectionLabels: h.GetProjectionLabels(), ProjectionInclude: h.GetProjectionInclude(),
	}
}
