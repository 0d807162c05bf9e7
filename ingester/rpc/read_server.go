package rpc

import (
	"context"
	"sync"

	"google.golang.org/grpc"

	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/pkg/transport"
	"github.com/varvedb/varve/proto/storepb"
)

// RegisterReader registers a store service backed by ingester. Reads of series and labels are admitted by pool, which
// may be nil.
func RegisterReader(s grpc.ServiceRegistrar, ingester source.Recent, pool *budget.Pool) {
	storepb.RegisterStoreServer(s, &readServer{ingester: ingester, pool: pool})
}

// readServer implements storepb.StoreServer. It is safe for concurrent use.
type readServer struct {
	storepb.UnimplementedStoreServer
	ingester source.Recent
	pool     *budget.Pool
	frames   sync.Pool // of *storepb.ScanFrame
}

// serve admits a read and runs it. If the read is preempted, serve returns without waiting for it, because only the end
// of the RPC interrupts a Send to a stalled client. Both read and serve return gRPC statuses.
// To preempt a read is to cancel it in order to reclaim its memory; see package budget.
func (s *readServer) serve(ctx context.Context, tenantID string, read func(context.Context) error) error {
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

func invalidRequest(op, tenantID string, err error) error {
	return transport.ToStatus(series.Errorf(series.Invalid, "%s for tenant %s: %w", op, tenantID, err))
}

func (s *readServer) Exemplars(ctx context.Context, in *storepb.ExemplarsRequest) (*storepb.ExemplarsResponse, error) {
	sets, err := fromSelectors(in.GetSelectors())
	if err != nil {
		return nil, invalidRequest("query exemplars", in.GetTenant(), err)
	}
	results, err := s.ingester.Exemplars(ctx, in.GetTenant(), in.GetMint(), in.GetMaxt(), sets...)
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

func (s *readServer) Metadata(ctx context.Context, in *storepb.MetadataRequest) (*storepb.MetadataResponse, error) {
	families, err := s.ingester.Metadata(ctx, in.GetTenant(), in.GetMetricFamilyName())
	if err != nil {
		return nil, transport.ToStatus(err)
	}
	out := &storepb.MetadataResponse{}
	for name, list := range families {
		for _, m := range list {
			out.Metadata = append(out.Metadata, &storepb.MetricMetadata{
				MetricFamilyName: name, Type: string(m.Type), Unit: m.Unit, Help: m.Help,
			})
		}
	}
	return out, nil
}

func (s *readServer) HeadStats(ctx context.Context, in *storepb.HeadStatsRequest) (*storepb.HeadStatsResponse, error) {
	selectors, err := fromSelectors(in.GetSelectors())
	if err != nil {
		return nil, invalidRequest("count series", in.GetTenant(), err)
	}
	stats, err := s.ingester.HeadStats(ctx, in.GetTenant(), selectors...)
	if err != nil {
		return nil, transport.ToStatus(err)
	}
	return &storepb.HeadStatsResponse{Stats: toHeadStats(stats)}, nil
}

func toHeadStats(s *source.HeadStats) *storepb.HeadStats {
	if s == nil {
		return nil
	}
	values := map[string]*storepb.Distinct{}
	for name, d := range s.Values {
		values[name] = &storepb.Distinct{Count: d.Count, Hashes: d.Hashes}
	}
	return &storepb.HeadStats{
		Series:         s.Series,
		Chunks:         s.Chunks,
		MinTime:        s.MinTime,
		MaxTime:        s.MaxTime,
		SeriesByMetric: s.Metrics,
		ActiveByMetric: s.Active,
		SeriesByPair:   s.Pairs,
		BytesByLabel:   s.Bytes,
		ValuesByLabel:  values,
		Truncated:      s.Truncated,
		Estimated:      s.Estimated,
	}
}
