package wire

import (
	"context"
	"strconv"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// An address may belong to another member than a moment ago: the machine, or the pod, that had it is gone. Or the member was restarted, and may not have what
// it had. So each call says whom it is for. Header compression makes it a byte or two from the second call on.

// memberKey and processKey name the headers; values of "-bin" may have any bytes.
const (
	memberKey  = "varve-member-bin"
	processKey = "varve-process"
)

// ForMember are the options of a connection to the member called name, as long as it is that process (0: any): all its calls are for that one only.
func ForMember(name string, process uint64) []grpc.DialOption {
	headers := []string{memberKey, name}
	if process != 0 {
		headers = append(headers, processKey, number(process))
	}
	return []grpc.DialOption{
		grpc.WithChainUnaryInterceptor(func(ctx context.Context, method string, in, out any, conn *grpc.ClientConn, call grpc.UnaryInvoker, opts ...grpc.CallOption) error {
			return call(metadata.AppendToOutgoingContext(ctx, headers...), method, in, out, conn, opts...)
		}),
		grpc.WithChainStreamInterceptor(func(ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, call grpc.Streamer, opts ...grpc.CallOption) (grpc.ClientStream, error) {
			return call(metadata.AppendToOutgoingContext(ctx, headers...), desc, conn, method, opts...)
		}),
	}
}

func number(process uint64) string { return strconv.FormatUint(process, 36) }

// AsMember are the options of the server of the member called name: calls that are for another one, or for another process of that name, are answered
// Unavailable. Those that do not say whom they are for are answered.
func AsMember(name string, process uint64) []grpc.ServerOption {
	self := number(process)
	check := func(ctx context.Context) error {
		for _, wanted := range metadata.ValueFromIncomingContext(ctx, memberKey) {
			if wanted != name {
				return status.Errorf(codes.Unavailable, "%s has this address now, not %s", name, wanted)
			}
		}
		for _, wanted := range metadata.ValueFromIncomingContext(ctx, processKey) {
			if wanted != self {
				return status.Errorf(codes.Unavailable, "%s was restarted a moment ago", name)
			}
		}
		return nil
	}
	return []grpc.ServerOption{
		grpc.ChainUnaryInterceptor(func(ctx context.Context, in any, _ *grpc.UnaryServerInfo, answer grpc.UnaryHandler) (any, error) {
			if err := check(ctx); err != nil {
				return nil, err
			}
			return answer(ctx, in)
		}),
		grpc.ChainStreamInterceptor(func(server any, stream grpc.ServerStream, _ *grpc.StreamServerInfo, answer grpc.StreamHandler) error {
			if err := check(stream.Context()); err != nil {
				return err
			}
			return answer(server, stream)
		}),
	}
}
