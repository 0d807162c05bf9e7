package transport

import (
	"context"
	"strconv"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// These headers name the cluster member and process that a call is meant for. The address is not enough, because
// another member can take it over, and a member that restarted may have lost data. HTTP/2 header compression makes
// them nearly free after the first call. gRPC's -bin suffix allows non-ASCII member names.
const (
	memberKey  = "varve-member-bin"
	processKey = "varve-process"
)

// ForMember returns dial options that address every call to the named cluster member. process is an ID that changes
// whenever the member restarts; 0 matches any.
func ForMember(name string, process uint64) []grpc.DialOption {
	headers := []string{memberKey, name}
	if process != 0 {
		headers = append(headers, processKey, formatProcess(process))
	}
	unary := func(
		ctx context.Context, method string, in, out any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker,
		opts ...grpc.CallOption,
	) error {
		return invoke(metadata.AppendToOutgoingContext(ctx, headers...), method, in, out, conn, opts...)
	}
	stream := func(
		ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, streamer grpc.Streamer,
		opts ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		return streamer(metadata.AppendToOutgoingContext(ctx, headers...), desc, conn, method, opts...)
	}
	return []grpc.DialOption{grpc.WithChainUnaryInterceptor(unary), grpc.WithChainStreamInterceptor(stream)}
}

func formatProcess(process uint64) string { return strconv.FormatUint(process, 36) }

// AsMember returns server options that reject calls addressed to another member or process with codes.Unavailable.
// Unaddressed calls are accepted.
func AsMember(name string, process uint64) []grpc.ServerOption {
	self := formatProcess(process)
	check := func(ctx context.Context) error {
		for _, recipient := range metadata.ValueFromIncomingContext(ctx, memberKey) {
			if recipient != name {
				return status.Errorf(codes.Unavailable, "address now belongs to %s, not %s", name, recipient)
			}
		}
		for _, recipient := range metadata.ValueFromIncomingContext(ctx, processKey) {
			if recipient != self {
				return status.Errorf(codes.Unavailable, "%s has restarted since the caller discovered it", name)
			}
		}
		return nil
	}
	unary := func(ctx context.Context, in any, _ *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
		if err := check(ctx); err != nil {
			return nil, err
		}
		return handler(ctx, in)
	}
	stream := func(server any, ss grpc.ServerStream, _ *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
		if err := check(ss.Context()); err != nil {
			return err
		}
		return handler(server, ss)
	}
	return []grpc.ServerOption{grpc.ChainUnaryInterceptor(unary), grpc.ChainStreamInterceptor(stream)}
}
