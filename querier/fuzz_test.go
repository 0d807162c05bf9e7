package querier_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	"github.com/varvedb/varve/pkg/transport/transporttest"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
	"github.com/varvedb/varve/querier/split"
)

// FuzzPiece checks that no piece from another querier makes this one panic.
// A piece is a part of a large query: a range of its steps, or some nodes of its plan on one shard of the series.
func FuzzPiece(f *testing.F) {
	s := queriertest.NewServer(f, func(c *querier.Config, o *querier.Options) {
		c.MaxMemory = 16 << 20
		c.Timeout = time.Second
		// A querier accepts pieces only if Queriers is set.
		o.Queriers = func() []split.Querier { return nil }
	})
	s.Upload(queriertest.Gauge("x", base, base+hour, "job", "a"))
	serve := func(ctx context.Context, p *split.Piece) error {
		// With a random tenant or hash, nearly every piece would be refused or find no data.
		p.Tenant = queriertest.Tenant
		p.ConfigHash = s.Querier.ConfigHash()
		return s.API().ServePiece(ctx, p, func(context.Context, *split.Result) error { return nil })
	}
	for _, p := range []*split.Piece{
		{Query: []byte("rate(x[5m])"), Start: base, End: base + hour, Step: 60_000, LookbackDelta: 300_000},
		{Query: []byte("sum by (job) (x)"), Start: base + hour, End: base + hour, Nodes: []uint32{0}, ShardCount: 2},
	} {
		require.NoError(f, serve(f.Context(), p))
		f.Add(transporttest.Encode(p))
	}
	f.Fuzz(func(t *testing.T, encoded []byte) {
		p := &split.Piece{}
		if err := proto.Unmarshal(encoded, p); err != nil {
			return
		}
		if err := serve(t.Context(), p); err != nil {
			require.NotRegexp(t, "panic|runtime error", err.Error())
		}
	})
}
