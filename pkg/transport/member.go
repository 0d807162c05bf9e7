package transport

import (
	"context"
	"strconv"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/tap"
)

// These headers name the cluster member and process that a call is meant for. The address is not enough, because
// another member can take it over, and a member that restarted may have lost data. HTTP/2 header compression makes
// them nearly free after the first call. gRPC's -bin suffix allows non-ASCII member names.
const (
	memberKey  = "varve-member-bin"
	processKey = "varve-process"
)

// ForMember returns a dial option that addresses every call to the named cluster member. process is an ID that changes
// whenever the member restarts.
func ForMember(name string, process uint64) grpc.DialOption {
	return grpc.WithPerRPCCredentials(recipient{memberKey: name, processKey: formatProcess(process)})
}

// recipient holds headers. It implements credentials.PerRPCCredentials, which is how gRPC adds some to every call.
type recipient map[string]string

func (r recipient) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return r, nil
}
func (recipient) RequireTransportSecurity() bool { return false }

func formatProcess(process uint64) string { return strconv.FormatUint(process, 36) }

// AsMember returns a server option that rejects calls addressed to another member or process with codes.Unavailable.
// Unaddressed calls are accepted.
func AsMember(name string, process uint64) grpc.ServerOption {
	self := formatProcess(process)
	return grpc.InTapHandle(func(ctx context.Context, call *tap.Info) (context.Context, error) {
		if to := call.Header[memberKey]; len(to) > 0 && to[0] != name {
			return nil, status.Errorf(codes.Unavailable, "address now belongs to %s, not %s", name, to[0])
		}
		if to := call.Header[processKey]; len(to) > 0 && to[0] != self {
			return nil, status.Errorf(codes.Unavailable, "%s has restarted since the caller discovered it", name)
		}
		return ctx, nil
	})
}
