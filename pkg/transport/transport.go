// Package wire secures what goes between processes: TLS for gRPC between members, TLS and
// passwords for HTTP, keys for gossip. Kinds of errors survive gRPC by it.
package wire

import (
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/experimental"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/mem"
)

const (
	// MaxMessage bounds a message in either direction. gRPC's 4 MiB are less than one batch of
	// series or of chunks may have.
	MaxMessage = 64 << 20

	// A sender has at most a window under way, so throughput is window by round trip: a stream of
	// 2 MiB carries 4 GB/s at 0.5 ms. Windows that are set turn off gRPC's own estimate, which
	// would begin with 64 KiB on each new connection. Only the stream's window costs memory when
	// a reader is slow; the connection's is granted again as bytes come in.
	streamWindow     = 2 << 20
	connectionWindow = 8 << 20

	// pingAfter is how long a connection may be silent before it is asked whether it lives: a machine
	// that lost its power says no goodbye. gRPC's clients ask no oftener than every 10 s.
	pingAfter = 10 * time.Second
	// pingTimeout leaves a member that is busy or short of CPU the time for an answer. Linux' limit
	// for unacknowledged data is set to it too.
	pingTimeout = 3 * time.Second
	// pingAllowed must stay below pingAfter: a server hangs up on clients that ping oftener.
	pingAllowed = 5 * time.Second
)

// ServerOptions are the options of a member's gRPC server.
func ServerOptions(t TLS) ([]grpc.ServerOption, error) {
	creds, err := t.ServerCredentials()
	if err != nil {
		return nil, err
	}
	return []grpc.ServerOption{
		grpc.Creds(creds),
		experimental.BufferPool(mem.DefaultBufferPool()), // gRPC's defaults are older than ours: see buffers
		grpc.MaxRecvMsgSize(MaxMessage),
		grpc.MaxSendMsgSize(MaxMessage),
		grpc.InitialWindowSize(streamWindow),
		grpc.InitialConnWindowSize(connectionWindow),
		grpc.KeepaliveParams(keepalive.ServerParameters{Time: 2 * pingAfter, Timeout: pingTimeout}),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: pingAllowed, PermitWithoutStream: true}),
	}, nil
}

// DialOptions are the options of a connection to a member that was given ServerOptions.
func DialOptions(t TLS) ([]grpc.DialOption, error) {
	creds, err := t.ClientCredentials()
	if err != nil {
		return nil, err
	}
	return []grpc.DialOption{
		grpc.WithTransportCredentials(creds),
		experimental.WithBufferPool(mem.DefaultBufferPool()),
		// Members know each other's addresses. HTTPS_PROXY is there for the bucket, and would
		// take traffic between members out of the cluster.
		grpc.WithNoProxy(),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(MaxMessage), grpc.MaxCallSendMsgSize(MaxMessage)),
		grpc.WithInitialWindowSize(streamWindow),
		grpc.WithInitialConnWindowSize(connectionWindow),
		// Without streams too, so that a dead member is known before the next write needs it.
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: pingAfter, Timeout: pingTimeout, PermitWithoutStream: true}),
		// Members restart, and are back in seconds; gRPC's pauses of up to two minutes are for
		// servers that are overrun by clients.
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: 100 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: 5 * time.Second},
			MinConnectTimeout: 2 * time.Second,
		}),
	}, nil
}
