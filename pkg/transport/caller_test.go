package transport

import (
	"context"
	"net"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/budget"
)

// accounting is what a server learns about its caller.
type accounting struct {
	principal auth.Principal
	routine   bool
}

// witness reports the accounting of each call. If it has a next server, it passes the call on instead, as a querier
// does that reads from ingesters to evaluate a piece.
type witness struct {
	healthpb.UnimplementedHealthServer
	seen chan<- accounting
	next healthpb.HealthClient
}

func (w witness) Check(ctx context.Context, req *healthpb.HealthCheckRequest) (*healthpb.HealthCheckResponse, error) {
	if w.next != nil {
		return w.next.Check(ctx, req)
	}
	w.seen <- accounting{principal: *auth.FromContext(ctx), routine: budget.IsRoutine(ctx)}
	return &healthpb.HealthCheckResponse{}, nil
}

func (w witness) Watch(req *healthpb.HealthCheckRequest, stream healthpb.Health_WatchServer) error {
	response, err := w.Check(stream.Context(), req)
	if err != nil {
		return err
	}
	return stream.Send(response)
}

func (w witness) start(t *testing.T, serve []grpc.ServerOption, dial []grpc.DialOption) healthpb.HealthClient {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	server := grpc.NewServer(serve...)
	healthpb.RegisterHealthServer(server, w)
	done := make(chan error, 1)
	go func() { done <- server.Serve(l) }()
	conn, err := grpc.NewClient(l.Addr().String(), dial...)
	require.NoError(t, err)
	t.Cleanup(func() {
		require.NoError(t, conn.Close())
		server.Stop()
		require.NoError(t, <-done)
	})
	return healthpb.NewHealthClient(conn)
}

func TestCallsCarryAccounting(t *testing.T) {
	serve, err := ServerOptions(TLS{})
	require.NoError(t, err)
	dial, err := DialOptions(TLS{})
	require.NoError(t, err)
	seen := make(chan accounting, 1)
	direct := witness{seen: seen}.start(t, serve, dial)
	relayed := witness{next: direct}.start(t, serve, dial)

	model := accounting{principal: auth.Principal{Name: ":gpu-model"}, routine: true}
	user := accounting{principal: auth.Principal{Name: "sso:Zoë\n"}}
	admin := auth.Principal{Name: "root", Tenants: []string{auth.AnyTenant}, Scopes: auth.AllScopes()}
	for _, c := range []struct {
		name       string
		client     healthpb.HealthClient
		sent, want accounting
	}{
		{name: "routine", client: direct, sent: model, want: model},
		{name: "anonymous, on the same connection", client: direct},
		{name: "name that is not printable ASCII", client: direct, sent: user, want: user},
		{
			name: "permissions stay behind", client: direct,
			sent: accounting{principal: admin}, want: accounting{principal: auth.Principal{Name: "root"}},
		},
		{name: "through another member", client: relayed, sent: model, want: model},
	} {
		t.Run(c.name, func(t *testing.T) {
			ctx := auth.NewContext(t.Context(), &c.sent.principal)
			if c.sent.routine {
				ctx = budget.Routine(ctx)
			}
			_, err := c.client.Check(ctx, &healthpb.HealthCheckRequest{})
			require.NoError(t, err)
			require.Equal(t, c.want, <-seen, "unary call")

			stream, err := c.client.Watch(ctx, &healthpb.HealthCheckRequest{})
			require.NoError(t, err)
			_, err = stream.Recv()
			require.NoError(t, err)
			require.Equal(t, c.want, <-seen, "streaming call")
		})
	}
}
