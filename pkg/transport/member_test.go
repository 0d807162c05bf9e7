package transport

import (
	"context"
	"net"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
)

func TestMemberIdentityCheck(t *testing.T) {
	serverOpts, err := ServerOptions(TLS{})
	require.NoError(t, err)
	dialOpts, err := DialOptions(TLS{})
	require.NoError(t, err)
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	// The name is not ASCII, which gRPC metadata allows only under a -bin key. 7 is the process ID.
	server := grpc.NewServer(append(serverOpts, AsMember("ingester dé", 7))...)
	healthpb.RegisterHealthServer(server, health.NewServer())
	done := make(chan error, 1)
	go func() { done <- server.Serve(l) }()
	defer func() {
		server.Stop()
		require.NoError(t, <-done)
	}()

	probe := func(options ...grpc.DialOption) (unary, stream error) {
		conn, err := grpc.NewClient(l.Addr().String(), append(options, dialOpts...)...)
		require.NoError(t, err)
		defer conn.Close()
		ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
		defer cancel()
		_, unary = healthpb.NewHealthClient(conn).Check(ctx, &healthpb.HealthCheckRequest{})
		watch, err := healthpb.NewHealthClient(conn).Watch(ctx, &healthpb.HealthCheckRequest{})
		require.NoError(t, err)
		_, stream = watch.Recv()
		return unary, stream
	}
	unary, stream := probe(ForMember("ingester dé", 7))
	require.NoError(t, unary)
	require.NoError(t, stream)
	unary, stream = probe()
	require.NoError(t, unary, "unaddressed call must be accepted")
	require.NoError(t, stream)
	for wantErr, option := range map[string]grpc.DialOption{
		"address now belongs to ingester dé, not a": ForMember("a", 7),
		"ingester dé has restarted":                 ForMember("ingester dé", 8),
	} {
		unary, stream = probe(option)
		for _, err := range []error{unary, stream} {
			require.Equal(t, codes.Unavailable, status.Code(err))
			require.ErrorContains(t, err, wantErr)
		}
	}
}
