package storewire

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
	wire "github.com/varvedb/varve/pkg/transport"
	"github.com/varvedb/varve/proto/storepb"
)

// Client reads from an ingester in another process, by the ingester's own methods. It is safe for concurrent use.
type Client struct {
	who string
	rpc storepb.StoreClient
}

// NewClient returns the process that answers on conn. who names it in errors: "ingester a".
func NewClient(who string, conn grpc.ClientConnInterface) *Client {
	return &Client{who: who, rpc: storepb.NewStoreClient(conn)}
}

// fault is an error of a call with ctx. That the caller has given up can be seen as in one process.
func (c *Client) fault(ctx context.Context, err error) error {
	if cause := ctx.Err(); cause != nil {
		return series.Errorf(series.Unavailable, "%s: %w", c.who, cause)
	}
	return wire.FromStatus(c.who, err)
}

// broken is an answer that cannot be.
func (c *Client) broken(err error) error {
	return series.Errorf(series.Internal, "answer of %s: %w", c.who, err)
}

// ChunkQuerier is the ingester's own. Nothing is asked before one of its methods is called. Series and chunks stay
// valid after a set has moved on.
func (c *Client) ChunkQuerier(
	_ context.Context, tenant string, mint, maxt int64, _ series.BlockSet,
) (storage.ChunkQuerier, series.BlockSet, error) {
	return c.reader(tenant, mint, maxt), nil, nil
}

func (c *Client) reader(tenant string, mint, maxt int64) *reader {
	life, stop := context.WithCancel(context.Background())
	return &reader{c: c, tenant: tenant, mint: mint, maxt: maxt, life: life, stop: stop}
}

// reader reads a range of a tenant's. It is the ingester's storage.ChunkQuerier.
type reader struct {
	c          *Client
	tenant     string
	mint, maxt int64

	life context.Context // ends with Close
	stop context.CancelFunc
}

// Close ends streams that were not read to their end.
func (r *reader) Close() error {
	r.stop()
	return nil
}

// Uncut returns hints by which chunks of a selection in [mint, maxt] come whole, and which of their samples are to be
// shown then: to cut chunks costs decoding and encoding where they lie, and to leave samples out costs less.
func Uncut(mint, maxt int64, hints *storage.SelectHints) (uncut *storage.SelectHints, from, to int64) {
	h := storage.SelectHints{Start: mint, End: maxt}
	if hints != nil { // as TSDB has it
		h = *hints
	}
	from, to = h.Start, h.End
	if h.DisableTrimming {
		from, to = math.MinInt64, math.MaxInt64
	}
	h.DisableTrimming = true
	return &h, from, to
}

// LabelNames implements storage.LabelQuerier.
func (r *reader) LabelNames(
	ctx context.Context, hints *storage.LabelHints, matchers ...*labels.Matcher,
) ([]string, annotations.Annotations, error) {
	return r.labels(ctx, r.c.rpc.LabelNames, "", hints, matchers)
}

// LabelValues implements storage.LabelQuerier.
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
	budget := budgetOf(ctx)
	stream, err := call(ctx, in)
	for err == nil {
		var f *storepb.LabelsFrame
		if f, err = stream.Recv(); err != nil {
			break
		}
		if err := budget.take(len(f.GetText())); err != nil {
			return nil, nil, err
		}
		if values, err = appendStrings(values, f); err != nil {
			return nil, nil, r.c.broken(err)
		}
		warnings.Merge(r.c.warnings(f.GetWarnings()))
	}
	if !errors.Is(err, io.EOF) {
		return nil, nil, r.c.fault(ctx, err)
	}
	return values, warnings, nil
}

func appendStrings(values []string, f *storepb.LabelsFrame) ([]string, error) {
	text, at := string(f.GetText()), 0 // one string for all
	for _, n := range f.GetSizes() {
		if uint64(n) > uint64(len(text)-at) {
			return nil, fmt.Errorf("the sizes of %d strings add up to more than %d bytes", len(f.GetSizes()), len(text))
		}
		values = append(values, text[at:at+int(n)])
		at += int(n)
	}
	if at != len(text) {
		return nil, fmt.Errorf("the sizes of %d strings add up to %d of %d bytes", len(f.GetSizes()), at, len(text))
	}
	return values, nil
}

func (c *Client) warnings(texts []string) (all annotations.Annotations) {
	for _, t := range texts {
		all.Add(fmt.Errorf("%s: %s", c.who, t))
	}
	return all
}

// Select implements storage.ChunkQuerier. It sends the request at once, so that several ingesters work side by side;
// what comes is read when it is asked for.
func (r *reader) Select(
	ctx context.Context, _ bool, hints *storage.SelectHints, matchers ...*labels.Matcher,
) storage.ChunkSeriesSet {
	return r.sel(ctx, hints, matchers)
}

func (r *reader) sel(ctx context.Context, hints *storage.SelectHints, matchers []*labels.Matcher) *chunkSet {
	ctx, cancel := context.WithCancel(ctx)
	unwatch := context.AfterFunc(r.life, cancel)
	s := &chunkSet{
		c: r.c, ctx: ctx, stop: func() { unwatch(); cancel() },
		budget: budgetOf(ctx), builder: &labelBuilder{builder: labels.NewScratchBuilder(16)},
	}
	var err error
	s.stream, err = r.c.rpc.Select(ctx, &storepb.SelectRequest{
		Tenant: r.tenant, Mint: r.mint, Maxt: r.maxt, Matchers: toMatchers(matchers), Hints: toHints(hints),
		LabelsOnly: hints != nil && hints.Func == "series",
	})
	if err != nil {
		s.fail(r.c.fault(ctx, err))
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

// ExemplarQuerier is the ingester's own.
func (c *Client) ExemplarQuerier(ctx context.Context, tenant string) (storage.ExemplarQuerier, error) {
	return exemplarReader{c, ctx, tenant}, nil
}

type exemplarReader struct {
	c      *Client
	ctx    context.Context
	tenant string
}

// Select implements storage.ExemplarQuerier.
func (r exemplarReader) Select(start, end int64, sets ...[]*labels.Matcher) ([]exemplar.QueryResult, error) {
	in := &storepb.ExemplarsRequest{Tenant: r.tenant, Mint: start, Maxt: end}
	for _, matchers := range sets {
		in.Any = append(in.Any, &storepb.Matchers{Matchers: toMatchers(matchers)})
	}
	out, err := r.c.rpc.Exemplars(r.ctx, in)
	if err != nil {
		return nil, r.c.fault(r.ctx, err)
	}
	b := labels.NewScratchBuilder(8)
	parse := func(run []byte) (labels.Labels, error) {
		if err := series.LabelBytes(run).Check(); err != nil && len(run) > 0 { // an exemplar needs none
			return labels.EmptyLabels(), r.c.broken(fmt.Errorf("labels of exemplars: %w", err))
		}
		return series.LabelBytes(run).Labels(&b), nil
	}
	var all []exemplar.QueryResult
	for _, s := range out.GetSeries() {
		one := exemplar.QueryResult{}
		if one.SeriesLabels, err = parse(s.GetLabels()); err != nil {
			return nil, err
		}
		for _, x := range s.GetExemplars() {
			ls, err := parse(x.GetLabels())
			if err != nil {
				return nil, err
			}
			one.Exemplars = append(one.Exemplars, exemplar.Exemplar{Labels: ls, Value: x.GetValue(), Ts: x.GetTime(), HasTs: x.GetHasTime()})
		}
		all = append(all, one)
	}
	return all, nil
}

// Metadata is the ingester's own.
func (c *Client) Metadata(ctx context.Context, tenant, family string) (map[string][]metadata.Metadata, error) {
	out, err := c.rpc.Metadata(ctx, &storepb.MetadataRequest{Tenant: tenant, Family: family})
	if err != nil {
		return nil, c.fault(ctx, err)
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

// HeadStats is the ingester's own.
func (c *Client) HeadStats(ctx context.Context, tenant, label string, limit int) (*tsdb.Stats, int64, error) {
	out, err := c.rpc.HeadStats(ctx, &storepb.HeadStatsRequest{Tenant: tenant, Label: label, Limit: int64(limit)})
	if err != nil {
		return nil, 0, c.fault(ctx, err)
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
