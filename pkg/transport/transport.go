// Package transport configures communication between processes: gRPC options, TLS for gRPC and HTTP, and the cluster
// secret. It preserves error kinds and the accounting of requests across gRPC, and never falls back to plaintext on an
// invalid configuration.
package transport

import (
	"context"
	"net"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/experimental"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/mem"
)

const (
	// MaxMessage is the maximum message size in bytes. A batch of series or chunks can exceed gRPC's 4 MiB default.
	MaxMessage = 64 << 20

	// HTTP/2 flow control limits throughput to window/RTT: 4 GB/s for 2 MiB at 0.5 ms. Setting the windows disables
	// gRPC's auto-tuning, which starts each connection at only 64 KiB. A slow reader buffers at most streamWindow per
	// stream. connectionWindow does not limit buffering, because gRPC replenishes it as soon as data arrives.
	streamWindow     = 2 << 20
	connectionWindow = 8 << 20

	// pingInterval is the idle time before a keepalive ping, which detects crashed hosts. gRPC's client minimum is 10s.
	pingInterval = 10 * time.Second
	// pingTimeout allows for a busy peer. gRPC also uses it as TCP_USER_TIMEOUT.
	pingTimeout = 3 * time.Second
	// minPingInterval must be less than pingInterval, because servers disconnect clients that ping more often.
	minPingInterval = 5 * time.Second
	// dialTimeout detects an unreachable host. It can be short, because the kernel responds even for a busy process.
	dialTimeout = 2 * time.Second
	// handshakeTimeout limits how long an unauthenticated client can keep a connection open. Clients wait as long,
	// because a handshake needs several turns from both processes, and all calls fail until the next one succeeds.
	handshakeTimeout = 10 * time.Second
)

// ServerOptions returns the options for a member's gRPC server.
func ServerOptions(t TLS) ([]grpc.ServerOption, error) {
	creds, err := t.credentials()
	if err != nil {
		return nil, err
	}
	return []grpc.ServerOption{
		grpc.Creds(creds),
		grpc.ChainUnaryInterceptor(serveUnaryAsCaller),
		grpc.ChainStreamInterceptor(serveStreamAsCaller),
		grpc.ConnectionTimeout(handshakeTimeout),
		experimental.BufferPool(mem.DefaultBufferPool()), // the pool from buffers.go, rather than gRPC's original one
		grpc.MaxRecvMsgSize(MaxMessage),
		grpc.MaxSendMsgSize(MaxMessage),
		grpc.InitialWindowSize(streamWindow),
		grpc.InitialConnWindowSize(connectionWindow),
		grpc.KeepaliveParams(keepalive.ServerParameters{Time: 2 * pingInterval, Timeout: pingTimeout}),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{
			MinTime: minPingInterval, PermitWithoutStream: true,
		}),
	}, nil
}

// DialOptions returns the options for connecting to a server that uses ServerOptions.
func DialOptions(t TLS) ([]grpc.DialOption, error) {
	creds, err := t.credentials()
	if err != nil {
		return nil, err
	}
	return []grpc.DialOption{
		grpc.WithTransportCredentials(creds),
		grpc.WithPerRPCCredentials(callerHeaders{}),
		experimental.WithBufferPool(mem.DefaultBufferPool()),
		// HTTPS_PROXY is meant for object storage and would route member traffic out of the cluster.
		grpc.WithNoProxy(),
		grpc.WithContextDialer(dial),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(MaxMessage), grpc.MaxCallSendMsgSize(MaxMessage)),
		grpc.WithInitialWindowSize(streamWindow),
		grpc.WithInitialConnWindowSize(connectionWindow),
		// Ping idle connections to detect a dead member before the next write.
		grpc.WithKeepaliveParams(keepalive.ClientParameters{
			Time: pingInterval, Timeout: pingTimeout, PermitWithoutStream: true,
		}),
		// Members restart within seconds, so gRPC's default backoff of up to two minutes is too long.
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff: backoff.Config{
				BaseDelay: 100 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: 5 * time.Second,
			},
			MinConnectTimeout: handshakeTimeout,
		}),
	}, nil
}

func dial(ctx context.Context, address string) (net.Conn, error) {
	return (&net.Dialer{Timeout: dialTimeout}).DialContext(ctx, "tcp", address)
}
