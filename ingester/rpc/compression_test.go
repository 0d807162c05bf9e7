package rpc

import (
	"context"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/stats"

	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/proto/ingesterpb"
	"github.com/varvedb/varve/proto/storepb"
)

// savings is a stats.Handler that counts the bytes that compression has kept off the wire.
type savings struct{ atomic.Int64 }

func (*savings) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context   { return ctx }
func (*savings) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }
func (*savings) HandleConn(context.Context, stats.ConnStats)                       {}

func (s *savings) HandleRPC(_ context.Context, event stats.RPCStats) {
	switch p := event.(type) {
	case *stats.InPayload:
		s.Add(int64(p.Length - p.CompressedLength))
	case *stats.OutPayload:
		s.Add(int64(p.Length - p.CompressedLength))
	}
}

func TestLargeScansAreCompressed(t *testing.T) {
	for name, n := range map[string]int{"few": source.FewSeries, "inline": maxInlineSeries, "large": largeSeries} {
		t.Run(name, func(t *testing.T) {
			var saved savings
			server := &readServer{ingester: newFakeReader(t, n, 20)}
			conn := connect(t, func(s *grpc.Server) { storepb.RegisterStoreServer(s, server) }, grpc.WithStatsHandler(&saved))
			require.Len(t, scanChunks(t, NewReadClient("ingester", conn), everything()), n)
			require.Equal(t, n > source.FewSeries, saved.Load() > 0)
		})
	}
}

type discarder struct{}

func (discarder) Append(context.Context, string, *series.Batch, *series.AppendResult) error {
	return nil
}

func TestWritesAreCompressed(t *testing.T) {
	var saved savings
	register := func(s *grpc.Server) { ingesterpb.RegisterIngesterServer(s, NewWriteServer(discarder{}, 1<<30, nil)) }
	client := NewWriteClient("ingester", connect(t, register, grpc.WithStatsHandler(&saved)))
	var b series.Batch
	for range 100 {
		b.Metadata = append(b.Metadata, series.Metadata{Family: "gpu_temperature"})
	}
	require.NoError(t, client.Append(t.Context(), "a", &b, &series.AppendResult{}))
	require.Positive(t, saved.Load())
}
