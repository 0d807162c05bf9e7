package rpc

import (
	"context"
	"fmt"

	"github.com/varvedb/varve/blocks/versions"
	"github.com/varvedb/varve/pkg/transport"
	"github.com/varvedb/varve/proto/storepb"
)

// AddVersions implements source.Recent.
// Each hour of samples has a version, by which queriers validate cached results. The versions of several sources are
// summed; see package versions.
func (c *ReadClient) AddVersions(ctx context.Context, tenant string, dst versions.Hours) error {
	n := len(dst.Values)
	out, err := c.rpc.Versions(ctx, &storepb.VersionsRequest{Tenant: tenant, FirstHour: dst.First, Hours: uint32(n)})
	if err != nil {
		return c.rpcError(ctx, err)
	}
	if len(out.GetVersions()) != n {
		return c.invalidResponse(fmt.Errorf("got %d versions, want %d", len(out.GetVersions()), n))
	}
	for i, v := range out.GetVersions() {
		dst.Values[i] += v
	}
	return nil
}

func (s *readServer) Versions(ctx context.Context, in *storepb.VersionsRequest) (*storepb.VersionsResponse, error) {
	if in.GetHours() > versions.MaxHours {
		return nil, invalidRequest("get versions", in.GetTenant(),
			fmt.Errorf("%d hours exceed the limit of %d", in.GetHours(), versions.MaxHours))
	}
	hours := versions.Hours{First: in.GetFirstHour(), Values: make([]uint64, in.GetHours())}
	if err := s.ingester.AddVersions(ctx, in.GetTenant(), hours); err != nil {
		return nil, transport.ToStatus(err)
	}
	return &storepb.VersionsResponse{Versions: hours.Values}, nil
}
