package rpc

import (
	"context"
	"fmt"
	"maps"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/metadata"
	"google.golang.org/grpc"

	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/transport"
	"github.com/varvedb/varve/proto/storepb"
)

// ReadClient implements source.Recent for a remote ingester. It is safe for concurrent use.
type ReadClient struct {
	peer string
	rpc  storepb.StoreClient
}

// NewReadClient returns a client that uses conn. peer identifies the server in errors, for example "ingester a".
func NewReadClient(peer string, conn grpc.ClientConnInterface) *ReadClient {
	return &ReadClient{peer: peer, rpc: storepb.NewStoreClient(conn)}
}

// rpcError converts a gRPC error. It wraps context errors so that errors.Is works as it does for local calls.
func (c *ReadClient) rpcError(ctx context.Context, err error) error {
	if cause := ctx.Err(); cause != nil {
		return series.Errorf(series.Unavailable, "%s: %w", c.peer, cause)
	}
	return transport.FromStatus(c.peer, err)
}

func (c *ReadClient) invalidResponse(err error) error {
	return series.Errorf(series.Internal, "invalid response from %s: %w", c.peer, err)
}

// Exemplars implements source.Recent.
func (c *ReadClient) Exemplars(
	ctx context.Context, tenant string, start, end int64, selectors ...[]*labels.Matcher,
) ([]exemplar.QueryResult, error) {
	in := &storepb.ExemplarsRequest{Tenant: tenant, Mint: start, Maxt: end, Selectors: toSelectors(selectors)}
	out, err := c.rpc.Exemplars(ctx, in)
	if err != nil {
		return nil, c.rpcError(ctx, err)
	}

	b := labels.NewScratchBuilder(8)
	parse := func(encoded []byte) (labels.Labels, error) {
		// Exemplar labels may be empty.
		if err := series.LabelBytes(encoded).Validate(); err != nil && len(encoded) > 0 {
			return labels.EmptyLabels(), c.invalidResponse(fmt.Errorf("invalid exemplar labels: %w", err))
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

// Metadata implements source.Recent.
func (c *ReadClient) Metadata(ctx context.Context, tenant, family string) (map[string][]metadata.Metadata, error) {
	out, err := c.rpc.Metadata(ctx, &storepb.MetadataRequest{Tenant: tenant, MetricFamilyName: family})
	if err != nil {
		return nil, c.rpcError(ctx, err)
	}
	families := map[string][]metadata.Metadata{}
	for _, m := range out.GetMetadata() {
		name := m.GetMetricFamilyName()
		families[name] = append(families[name], metadata.Metadata{
			Type: model.MetricType(m.GetType()), Unit: m.GetUnit(), Help: m.GetHelp(),
		})
	}
	return families, nil
}

// HeadStats implements source.Recent.
func (c *ReadClient) HeadStats(
	ctx context.Context, tenant string, selectors ...[]*labels.Matcher,
) (*source.HeadStats, error) {
	out, err := c.rpc.HeadStats(ctx, &storepb.HeadStatsRequest{Tenant: tenant, Selectors: toSelectors(selectors)})
	if err != nil {
		return nil, c.rpcError(ctx, err)
	}
	return fromHeadStats(out.GetStats()), nil
}

func fromHeadStats(in *storepb.HeadStats) *source.HeadStats {
	if in == nil {
		return nil
	}
	s := source.NewHeadStats()
	s.Series = in.GetSeries()
	s.Chunks = in.GetChunks()
	s.MinTime = in.GetMinTime()
	s.MaxTime = in.GetMaxTime()
	s.Truncated = in.GetTruncated()
	s.Estimated = in.GetEstimated()
	maps.Copy(s.Metrics, in.GetSeriesByMetric())
	maps.Copy(s.Active, in.GetActiveByMetric())
	maps.Copy(s.Pairs, in.GetSeriesByPair())
	maps.Copy(s.Bytes, in.GetBytesByLabel())
	for name, d := range in.GetValuesByLabel() {
		s.Values[name] = source.Distinct{Count: d.GetCount(), Hashes: d.GetHashes()}
	}
	return s
}
