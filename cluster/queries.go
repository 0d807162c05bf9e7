package cluster

import (
	"context"
	"errors"
	"slices"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/proto/clusterpb"
)

// This file has both sides of the requests that list and cancel the queries of other queriers.

// LocalQueries gives the other members access to the active queries of a querier. tenants are those of the queries, as
// X-Scope-OrgID lists them, or empty for any.
type LocalQueries interface {
	ListLocal(tenants string) (json []byte, _ error)
	CancelLocal(tenants, id string) (found bool)
}

// NodeName returns the name of this member.
func (c *Cluster) NodeName() string { return c.cfg.NodeName }

// ActiveQueries returns what LocalQueries.ListLocal returns on each of the other queriers. The error names those that
// failed.
func (c *Cluster) ActiveQueries(ctx context.Context, tenants string) ([]*clusterpb.ActiveQueriesResponse, error) {
	return callQueriers(ctx, c, memberClient.ActiveQueries, &clusterpb.ActiveQueriesRequest{Tenants: tenants})
}

// CancelQuery calls LocalQueries.CancelLocal on the other queriers. The error names those that failed.
func (c *Cluster) CancelQuery(ctx context.Context, tenants, id string) (found bool, _ error) {
	req := &clusterpb.CancelQueryRequest{Id: id, Tenants: tenants}
	responses, err := callQueriers(ctx, c, memberClient.CancelQuery, req)
	return slices.ContainsFunc(responses, (*clusterpb.CancelQueryResponse).GetFound), err
}

func callQueriers[Req, Resp any](ctx context.Context, c *Cluster, f method[Req, Resp], req *Req) ([]*Resp, error) {
	if !c.isActive() {
		return nil, errJoining
	}
	others := c.members(func(m gossip.Member) bool {
		return m.Process != c.processID && m.Roles.Has(gossip.Querier) && m.Alive && m.State != gossip.Starting
	})
	return callAll(ctx, c, others, f, req)
}

var errNotQuerier = errors.New("member is not a querier")

func (s memberServer) ActiveQueries(
	_ context.Context, req *clusterpb.ActiveQueriesRequest,
) (*clusterpb.ActiveQueriesResponse, error) {
	if s.c.queries == nil {
		return nil, errNotQuerier
	}
	list, err := s.c.queries.ListLocal(req.Tenants)
	return &clusterpb.ActiveQueriesResponse{Querier: s.c.cfg.NodeName, Json: list}, err
}

func (s memberServer) CancelQuery(
	_ context.Context, req *clusterpb.CancelQueryRequest,
) (*clusterpb.CancelQueryResponse, error) {
	if s.c.queries == nil {
		return nil, errNotQuerier
	}
	return &clusterpb.CancelQueryResponse{Found: s.c.queries.CancelLocal(req.Tenants, req.Id)}, nil
}

// ServeQueries lets other queriers list and cancel the queries of this one. A querier must call it before Start.
func (c *Cluster) ServeQueries(q LocalQueries) { c.queries = q }
