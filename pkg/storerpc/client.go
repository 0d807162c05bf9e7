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

	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/querystats"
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

// ChunkQuerier implements Reader, but reports no blocks, and skips blocks only in Select. It sends no request itself.
// The series and chunks that Select returns remain valid after Next.
func (c *Client) ChunkQuerier(
	_ context.Context, tenant string, mint, maxt int64, skip series.BlockSet,
) (storage.ChunkQuerier, series.BlockSet, error) {
	lifetime, stop := context.WithCancel(context.Background())
	return &querier{
		client: c, tenant: tenant, mint: mint, maxt: maxt, skip: skip, lifetime: lifetime, stop: stop,
	}, nil, nil
}

// querier is a remote storage.ChunkQuerier.
type querier struct {
	client     *Client
	tenant     string
	mint, maxt int64
	skip       series.BlockSet

	lifetime context.Context // canceled by Close
	stop     context.CancelFunc
}

// Close cancels unfinished streams.
func (r *querier) Close() error {
	r.stop()
	return nil
}

// DisableTrimming returns hints that request whole chunks, and the range to which the caller must filter their samples.
// Filtering is cheaper than having the TSDB re-encode the chunks that cross the ends of the range.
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

func (r *querier) LabelNames(
	ctx context.Context, hints *storage.LabelHints, matchers ...*labels.Matcher,
) ([]string, annotations.Annotations, error) {
	return r.labels(ctx, r.client.rpc.LabelNames, "", hints, matchers)
}

func (r *querier) LabelValues(
	ctx context.Context, name string, hints *storage.LabelHints, matchers ...*labels.Matcher,
) ([]string, annotations.Annotations, error) {
	return r.labels(ctx, r.client.rpc.LabelValues, name, hints, matchers)
}

// labelsCall abstracts over the LabelNames and LabelValues RPCs.
type labelsCall = func(
	context.Context, *storepb.LabelsRequest, ...grpc.CallOption,
) (storepb.Store_LabelNamesClient, error)

func (r *querier) labels(
	ctx context.Context, call labelsCall, name string, hints *storage.LabelHints, ms []*labels.Matcher,
) (values []string, warnings annotations.Annotations, err error) {
	in := &storepb.LabelsRequest{Tenant: r.tenant, Mint: r.mint, Maxt: r.maxt, Name: name, Matchers: toMatchers(ms)}
	if hints != nil {
		in.Limit = int64(hints.Limit)
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := call(ctx, in)
	for err == nil {
		var f *storepb.LabelsFrame
		if f, err = stream.Recv(); err != nil {
			break
		}
		if err := budget.FromContext(ctx).Reserve(int64(len(f.GetData()))); err != nil {
			return nil, nil, err
		}
		if values, err = appendStrings(values, f); err != nil {
			return nil, nil, r.client.invalidResponse(err)
		}
		warnings.Merge(r.client.warnings(f.GetWarnings()))
	}
	if !errors.Is(err, io.EOF) {
		return nil, nil, r.client.rpcError(ctx, err)
	}
	return values, warnings, nil
}

func appendStrings(values []string, f *storepb.LabelsFrame) ([]string, error) {
	text, off := string(f.GetData()), 0 // one allocation for all values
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

func (c *Client) warnings(messages []string) (annos annotations.Annotations) {
	for _, msg := range messages {
		annos.Add(fmt.Errorf("%s: %s", c.peer, msg))
	}
	return annos
}

// Select implements storage.ChunkQuerier. It sends the request immediately so that ingesters work in parallel, and
// reads the response lazily.
func (r *querier) Select(
	ctx context.Context, _ bool, hints *storage.SelectHints, matchers ...*labels.Matcher,
) storage.ChunkSeriesSet {
	ctx, cancel := context.WithCancel(ctx)
	unwatch := context.AfterFunc(r.lifetime, cancel)
	s := &chunkSet{
		client: r.client, ctx: ctx, stop: func() { unwatch(); cancel() },
		budget: frameBudget(ctx), stats: querystats.FromContext(ctx),
		builder: &labelBuilder{},
	}
	var err error
	s.stream, err = r.client.rpc.Select(ctx, &storepb.SelectRequest{
		Tenant: r.tenant, Mint: r.mint, Maxt: r.maxt, Matchers: toMatchers(matchers), Hints: toHints(hints),
		LabelsOnly: hints != nil && hints.Func == "series", SkipBlocks: toBlocks(r.skip),
	})
	if err != nil {
		s.fail(r.client.rpcError(ctx, err))
	}
	return s
}

func toBlocks(set series.BlockSet) (ids [][]byte) {
	for id := range set {
		ids = append(ids, id[:])
	}
	return ids
}

func toMatchers(matchers []*labels.Matcher) (out []*storepb.LabelMatcher) {
	for _, m := range matchers {
		out = append(out, &storepb.LabelMatcher{Type: uint32(m.Type), Name: []byte(m.Name), Value: []byte(m.Value)})
	}
	return out
}

func toHints(h *storage.SelectHints) *storepb.ReadHints {
	if h == nil {
		return nil
	}
	return &storepb.ReadHints{
		Start: h.Start, End: h.End, Limit: int64(h.Limit), Step: h.Step, Func: h.Func,
		Grouping: h.Grouping, By: h.By, Range: h.Range, DisableTrimming: h.DisableTrimming,
		ShardCount: h.ShardCount, ShardIndex: h.ShardIndex,
		ProjectionLabels: h.ProjectionLabels, ProjectionInclude: h.ProjectionInclude,
	}
}

// ExemplarQuerier implements Reader.
func (c *Client) ExemplarQuerier(ctx context.Context, tenant string) (storage.ExemplarQuerier, error) {
	return exemplarQuerier{c, ctx, tenant}, nil
}

type exemplarQuerier struct {
	client *Client
	ctx    context.Context
	tenant string
}

func (r exemplarQuerier) Select(start, end int64, sets ...[]*labels.Matcher) ([]exemplar.QueryResult, error) {
	in := &storepb.ExemplarsRequest{Tenant: r.tenant, Mint: start, Maxt: end}
	for _, matchers := range sets {
		in.Selectors = append(in.Selectors, &storepb.LabelMatchers{Matchers: toMatchers(matchers)})
	}
	out, err := r.client.rpc.Exemplars(r.ctx, in)
	if err != nil {
		return nil, r.client.rpcError(r.ctx, err)
	}
	b := labels.NewScratchBuilder(8)
	parse := func(encoded []byte) (labels.Labels, error) {
		// Exemplar labels may be empty.
		if err := series.LabelBytes(encoded).Validate(); err != nil && len(encoded) > 0 {
			return labels.EmptyLabels(), r.client.invalidResponse(fmt.Errorf("invalid exemplar labels: %w", err))
		}
		return series.LabelBytes(encoded).Labels(&b), nil
	}
	var results []exemplar.QueryResult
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
			res.Exemplars = append(res.Exemplars, exemplar.Exemplar{
				Labels: ls, Value: x.GetValue(), Ts: x.GetTimestamp(), HasTs: x.GetHasTimestamp(),
			})
		}
		results = append(results, res)
	}
	return results, nil
}

// Metadata implements Reader.
func (c *Client) Metadata(ctx context.Context, tenant, family string) (map[string][]metadata.Metadata, error) {
	out, err := c.rpc.Metadata(ctx, &storepb.MetadataRequest{Tenant: tenant, MetricFamilyName: family})
	if err != nil {
		return nil, c.rpcError(ctx, err)
	}
	if len(out.GetMetadata()) == 0 {
		return nil, nil
	}
	families := map[string][]metadata.Metadata{}
	for _, m := range out.GetMetadata() {
		meta := metadata.Metadata{Type: model.MetricType(m.GetType()), Unit: m.GetUnit(), Help: m.GetHelp()}
		families[m.GetMetricFamilyName()] = append(families[m.GetMetricFamilyName()], meta)
	}
	return families, nil
}

// HeadStats implements Reader.
func (c *Client) HeadStats(ctx context.Context, tenant, label string, limit int) (*tsdb.Stats, int64, error) {
	out, err := c.rpc.HeadStats(ctx, &storepb.HeadStatsRequest{Tenant: tenant, LabelName: label, Limit: int64(limit)})
	if err != nil {
		return nil, 0, c.rpcError(ctx, err)
	}
	if !out.GetHasHead() {
		return nil, 0, nil
	}
	return &tsdb.Stats{
		NumSeries: out.GetNumSeries(), MinTime: out.GetMint(), MaxTime: out.GetMaxt(),
		IndexPostingStats: &index.PostingsStats{
			NumLabelPairs:           int(out.GetNumLabelPairs()),
			CardinalityMetricsStats: fromStats(out.GetSeriesByMetric()),
			CardinalityLabelStats:   fromStats(out.GetValuesByLabel()),
			LabelValueStats:         fromStats(out.GetBytesByLabel()),
			LabelValuePairsStats:    fromStats(out.GetSeriesByLabelPair()),
		},
	}, out.GetChunkCount(), nil
}

func fromStats(in []*storepb.Stat) (stats []index.Stat) {
	for _, s := range in {
		stats = append(stats, index.Stat{Name: s.GetName(), Count: s.GetCount()})
	}
	return stats
}

type streamingKey struct{}

// Streaming returns a context for a caller that does not retain the series that it selects. What it receives then does
// not count against its budget.
func Streaming(ctx context.Context) context.Context {
	return context.WithValue(ctx, streamingKey{}, true)
}

func frameBudget(ctx context.Context) *budget.Budget {
	if ctx.Value(streamingKey{}) != nil {
		return nil
	}
	return budget.FromContext(ctx)
}
