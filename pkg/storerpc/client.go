package storerpc

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/metadata"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/index"
	"github.com/prometheus/prometheus/util/annotations"
	"google.golang.org/grpc"

	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/transport"
	"github.com/varvedb/varve/proto/storepb"
)

// Client implements Reader for a remote ingester. It is safe for concurrent use.
type Client struct {
	peer string
	rpc  storepb.StoreClient
}

// NewClient returns a client that uses conn. peer identifies the server in errors, for example "ingester a".
func NewClient(peer string, conn grpc.ClientConnInterface) *Client {
	return &Client{peer: peer, rpc: storepb.NewStoreClient(conn)}
}

// rpcError converts a gRPC error. It wraps context errors so that errors.Is works as it does for local calls.
func (c *Client) rpcError(ctx context.Context, err error) error {
	if cause := ctx.Err(); cause != nil {
		return series.Errorf(series.Unavailable, "%s: %w", c.peer, cause)
	}
	return transport.FromStatus(c.peer, err)
}

func (c *Client) invalidResponse(err error) error {
	return series.Errorf(series.Internal, "invalid response from %s: %w", c.peer, err)
}

// ChunkQuerier implements Reader. It sends no request itself. Series and chunks remain valid after their set advances.
func (c *Client) ChunkQuerier(
	_ context.Context, tenant string, mint, maxt int64, _ series.BlockSet,
) (storage.ChunkQuerier, series.BlockSet, error) {
	return c.reader(tenant, mint, maxt), nil, nil
}

func (c *Client) reader(tenant string, mint, maxt int64) *reader {
	lifetime, stop := context.WithCancel(context.Background())
	return &reader{c: c, tenant: tenant, mint: mint, maxt: maxt, lifetime: lifetime, stop: stop}
}

// reader is a remote storage.ChunkQuerier.
type reader struct {
	c          *Client
	tenant     string
	mint, maxt int64

	lifetime context.Context // canceled by Close
	stop     context.CancelFunc
}

// Close cancels unfinished streams.
func (r *reader) Close() error {
	r.stop()
	return nil
}

// DisableTrimming returns hints that request whole chunks, and the range to which the caller must filter their samples.
// Filtering is cheaper than re-encoding chunks at the source.
func DisableTrimming(mint, maxt int64, hints *storage.SelectHints) (untrimmed *storage.SelectHints, from, to int64) {
	h := storage.SelectHints{Start: mint, End: maxt}
	if hints != nil { // hints override the range, as in the TSDB
		h = *hints
	}
	from, to = h.Start, h.End
	if h.DisableTrimming {
		from, to = math.MinInt64, math.MaxInt64
	}
	h.DisableTrimming = true
	return &h, from, to
}

func (r *reader) LabelNames(
	ctx context.Context, hints *storage.LabelHints, matchers ...*labels.Matcher,
) ([]string, annotations.Annotations, error) {
	return r.labels(ctx, r.c.rpc.LabelNames, "", hints, matchers)
}

func (r *reader) LabelValues(
	ctx context.Context, name string, hints *storage.LabelHints, matchers ...*labels.Matcher,
) ([]string, annotations.Annotations, error) {
	return r.labels(ctx, r.c.rpc.LabelValues, name, hints, matchers)
}

type labelsCall = func(context.Context, *storepb.LabelsRequest, ...grpc.CallOption) (grpc.ServerStreamingClient[storepb.LabelsFrame], error)

func (r *reader) labels(
	ctx context.Context, call labelsCall, name string, hints *storage.LabelHints, matchers []*labels.Matcher,
) (values []string, warnings annotations.Annotations, err error) {
	in := &storepb.LabelsRequest{Tenant: r.tenant, Mint: r.mint, Maxt: r.maxt, Name: name, Matchers: toMatchers(matchers)}
	if hints != nil {
		in.Limit = int64(hints.Limit)
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	budget := budgetFromContext(ctx)
	stream, err := call(ctx, in)
	for err == nil {
		var f *storepb.LabelsFrame
		if f, err = stream.Recv(); err != nil {
			break
		}
		if err := budget.charge(len(f.GetText())); err != nil {
			return nil, nil, err
		}
		if values, err = appendStrings(values, f); err != nil {
			return nil, nil, r.c.invalidResponse(err)
		}
		warnings.Merge(r.c.warnings(f.GetWarnings()))
	}
	if !errors.Is(err, io.EOF) {
		return nil, nil, r.c.rpcError(ctx, err)
	}
	return values, warnings, nil
}

func appendStrings(values []string, f *storepb.LabelsFrame) ([]string, error) {
	text, off := string(f.GetText()), 0 // one allocation for all values
	for _, n := range f.GetSizes() {
		if uint64(n) > uint64(len(text)-off) {
			return nil, fmt.Errorf("sizes of %d strings exceed the %d-byte payload", len(f.GetSizes()), len(text))
		}
		values = append(values, text[off:off+int(n)])
		off += int(n)
	}
	if off != len(text) {
		return nil, fmt.Errorf("sizes of %d strings cover only %d of %d bytes", len(f.GetSizes()), off, len(text))
	}
	return values, nil
}

func (c *Client) warnings(texts []string) (all annotations.Annotations) {
	for _, t := range texts {
		all.Add(fmt.Errorf("%s: %s", c.peer, t))
	}
	return all
}

// Select implements storage.ChunkQuerier. It sends the request immediately so that ingesters work in parallel, and
// reads the response lazily.
func (r *reader) Select(
	ctx context.Context, _ bool, hints *storage.SelectHints, matchers ...*labels.Matcher,
) storage.ChunkSeriesSet {
	return r.selectChunks(ctx, hints, matchers)
}

func (r *reader) selectChunks(ctx context.Context, hints *storage.SelectHints, matchers []*labels.Matcher) *chunkSet {
	ctx, cancel := context.WithCancel(ctx)
	unwatch := context.AfterFunc(r.lifetime, cancel)
	s := &chunkSet{
		c: r.c, ctx: ctx, stop: func() { unwatch(); cancel() },
		budget: budgetFromContext(ctx), builder: &labelBuilder{builder: labels.NewScratchBuilder(16)},
	}
	var err error
	s.stream, err = r.c.rpc.Select(ctx, &storepb.SelectRequest{
		Tenant: r.tenant, Mint: r.mint, Maxt: r.maxt, Matchers: toMatchers(matchers), Hints: toHints(hints),
		LabelsOnly: hints != nil && hints.Func == "series",
	})
	if err != nil {
		s.fail(r.c.rpcError(ctx, err))
	}
	return s
}

func toMatchers(matchers []*labels.Matcher) (all []*storepb.Matcher) {
	for _, m := range matchers {
		all = append(all, &storepb.Matcher{Type: uint32(m.Type), Name: []byte(m.Name), Value: []byte(m.Value)})
	}
	return all
}

func toHints(h *storage.SelectHints) *storepb.Hints {
	if h == nil {
		return nil
	}
	return &storepb.Hints{
		Start: h.Start, End: h.End, Limit: int64(h.Limit), Step: h.Step, Func: h.Func,
		Grouping: h.Grouping, By: h.By, Range: h.Range, DisableTrimming: h.DisableTrimming,
		ShardCount: h.ShardCount, ShardIndex: h.ShardIndex, ProjectionLabels: h.ProjectionLabels, ProjectionInclude: h.ProjectionInclude,
	}
}

// ExemplarQuerier implements Reader.
func (c *Client) ExemplarQuerier(ctx context.Context, tenant string) (storage.ExemplarQuerier, error) {
	return exemplarReader{c, ctx, tenant}, nil
}

type exemplarReader struct {
	c      *Client
	ctx    context.Context
	tenant string
}

func (r exemplarReader) Select(start, end int64, sets ...[]*labels.Matcher) ([]exemplar.QueryResult, error) {
	in := &storepb.ExemplarsRequest{Tenant: r.tenant, Mint: start, Maxt: end}
	for _, matchers := range sets {
		in.Any = append(in.Any, &storepb.Matchers{Matchers: toMatchers(matchers)})
	}
	out, err := r.c.rpc.Exemplars(r.ctx, in)
	if err != nil {
		return nil, r.c.rpcError(r.ctx, err)
	}
	b := labels.NewScratchBuilder(8)
	parse := func(encoded []byte) (labels.Labels, error) {
		if err := series.LabelBytes(encoded).Validate(); err != nil && len(encoded) > 0 { // exemplar labels may be empty
			return labels.EmptyLabels(), r.c.invalidResponse(fmt.Errorf("invalid exemplar labels: %w", err))
		}
		return series.LabelBytes(encoded).Labels(&b), nil
	}
	var all []exemplar.QueryResult
	for _, s := range out.GetSeries() {
		res := exemplar.QueryResult{}
		if res.SeriesLabels, err = parse(s.GetLabels()); err != nil {
			return nil, err
		}
		for _, x := range s.GetExemplars() {
			ls, err := parse(x.GetLabels())
			if err != nil {
				return nil, err
			}
			res.Exemplars = append(res.Exemplars, exemplar.Exemplar{Labels: ls, Value: x.GetValue(), Ts: x.GetTime(), HasTs: x.GetHasTime()})
		}
		all = append(all, res)
	}
	return all, nil
}

// Metadata implements Reader.
func (c *Client) Metadata(ctx context.Context, tenant, family string) (map[string][]metadata.Metadata, error) {
	out, err := c.rpc.Metadata(ctx, &storepb.MetadataRequest{Tenant: tenant, Family: family})
	if err != nil {
		return nil, c.rpcError(ctx, err)
	}
	var all map[string][]metadata.Metadata
	if len(out.GetFacts()) > 0 {
		all = map[string][]metadata.Metadata{}
	}
	for _, f := range out.GetFacts() {
		all[f.GetFamily()] = append(all[f.GetFamily()], metadata.Metadata{Type: model.MetricType(f.GetType()), Unit: f.GetUnit(), Help: f.GetHelp()})
	}
	return all, nil
}

// HeadStats implements Reader.
func (c *Client) HeadStats(ctx context.Context, tenant, label string, limit int) (*tsdb.Stats, int64, error) {
	out, err := c.rpc.HeadStats(ctx, &storepb.HeadStatsRequest{Tenant: tenant, Label: label, Limit: int64(limit)})
	if err != nil {
		return nil, 0, c.rpcError(ctx, err)
	}
	if !out.GetHasHead() {
		return nil, 0, nil
	}
	return &tsdb.Stats{NumSeries: out.GetSeries(), MinTime: out.GetMint(), MaxTime: out.GetMaxt(), IndexPostingStats: &index.PostingsStats{
		NumLabelPairs:           int(out.GetLabelPairs()),
		CardinalityMetricsStats: fromStats(out.GetMetrics()), CardinalityLabelStats: fromStats(out.GetLabels()),
		LabelValueStats: fromStats(out.GetLabelBytes()), LabelValuePairsStats: fromStats(out.GetPairs()),
	}}, out.GetChunks(), nil
}

func fromStats(in []*storepb.Stat) (stats []index.Stat) {
	for _, s := range in {
		stats = append(stats, index.Stat{Name: s.GetName(), Count: s.GetCount()})
	}
	return stats
}
