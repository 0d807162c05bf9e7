package transport

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/budget"
)

// Every call carries the properties of its context that decide how its work is accounted for. A member thus treats the
// work alike, whether the request began in its own process or in another. For example, an ingester charges a ruler's
// reads to the GPU model and knows that they are routine, as a single process does.
//
// The properties travel in headers, which a member that does not know them ignores. Whatever affects a result or a
// permission, such as the tenant, must therefore be a field of the message instead.
const (
	principalKey = "varve-principal-bin" // The name of the auth.Principal. Absent if it has none.
	routineKey   = "varve-routine"       // Present if the context is budget.Routine.
)

// callerHeaders implements credentials.PerRPCCredentials, which is how gRPC adds headers to every call.
type callerHeaders struct{}

func (callerHeaders) GetRequestMetadata(ctx context.Context, _ ...string) (map[string]string, error) {
	headers := map[string]string{}
	if name := auth.FromContext(ctx).Name; name != "" {
		headers[principalKey] = name
	}
	if budget.IsRoutine(ctx) {
		headers[routineKey] = "1"
	}
	return headers, nil
}

func (callerHeaders) RequireTransportSecurity() bool { return false }

// asCaller applies the callerHeaders of an incoming call to its context. The principal gets no permissions.
func asCaller(ctx context.Context) context.Context {
	if names := metadata.ValueFromIncomingContext(ctx, principalKey); len(names) > 0 {
		ctx = auth.NewContext(ctx, &auth.Principal{Name: names[0]})
	}
	if len(metadata.ValueFromIncomingContext(ctx, routineKey)) > 0 {
		ctx = budget.Routine(ctx)
	}
	return ctx
}

func serveUnaryAsCaller(ctx context.Context, req any, _ *grpc.UnaryServerInfo, serve grpc.UnaryHandler) (any, error) {
	return serve(asCaller(ctx), req)
}

func serveStreamAsCaller(service any, s grpc.ServerStream, _ *grpc.StreamServerInfo, serve grpc.StreamHandler) error {
	return serve(service, callerStream{ServerStream: s, ctx: asCaller(s.Context())})
}

// callerStream replaces the context of a stream.
type callerStream struct {
	grpc.ServerStream
	ctx context.Context
}

func (s callerStream) Context() context.Context { return s.ctx }
