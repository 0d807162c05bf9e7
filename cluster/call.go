package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/common/model"
	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/state"
	"github.com/varvedb/varve/ingester"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/pkg/transport"
	"github.com/varvedb/varve/proto/clusterpb"
)

// This file has both sides of the requests in proto/cluster.proto.

// ReloadTombstones makes all other distributors, queriers and rulers apply the tenant's current tombstones to later
// requests. It waits for them, except for those that have lost their lease and so will read the catalog by themselves.
// The error names the members that have not confirmed.
func (c *Cluster) ReloadTombstones(ctx context.Context, tenant string) error {
	if !c.isActive() {
		return errJoining
	}
	holders, holdersErr := c.leaseHolders(ctx)
	members := c.current.Load().Awaited(c.gossip.Membership(), holders)
	members = slices.DeleteFunc(members, func(m gossip.Member) bool { return m.Process == c.processID })
	_, err := callAll(ctx, c, members, memberClient.ReloadTombstones, &clusterpb.TenantRequest{Tenant: tenant})
	if err != nil {
		loop.Notify(c.wakeRegistryReader) // An ingester may have been forgotten.
		err = fmt.Errorf("%w (a member that is gone is no longer waited for after about %s, unless it is an ingester)",
			err, model.Duration(c.cfg.leaseMemory()))
	}
	return errors.Join(holdersErr, err)
}

// CheckDeleted returns nil only if every ingester confirms that it has none of the samples that a deletion masks.
func (c *Cluster) CheckDeleted(ctx context.Context, tenant string, deletion block.StoredTombstone) error {
	req := &clusterpb.DeletionRequest{Tenant: tenant, From: deletion.From, To: deletion.To, Series: deletion.Series}
	return confirmByIngesters(ctx, c, memberClient.CheckDeleted, req)
}

// DropTenant has every ingester drop a tenant that is being erased. It returns nil only once all have.
func (c *Cluster) DropTenant(ctx context.Context, tenant string) error {
	return confirmByIngesters(ctx, c, memberClient.DropTenant, &clusterpb.TenantRequest{Tenant: tenant})
}

// confirmByIngesters returns nil only if a call succeeds on every ingester in the registry. An ingester that is down
// stays registered and fails the call, because it could return and upload deleted samples.
func confirmByIngesters[Req any](ctx context.Context, c *Cluster, f method[Req, clusterpb.Empty], req *Req) error {
	v := c.current.Load()
	if v.RegistryReadAt.IsZero() {
		return errRegistryUnread
	}
	members := c.members(isLiveIngester)
	for _, e := range v.Entries {
		if !slices.ContainsFunc(members, func(m gossip.Member) bool { return m.Name == e.Name }) {
			members = append(members, gossip.Member{Meta: gossip.Meta{Name: e.Name}}) // The call will fail.
		}
	}
	_, err := callAll(ctx, c, members, f, req)
	if err != nil {
		loop.Notify(c.wakeRegistryReader) // The ingester may have been forgotten, and compactors rarely read the registry.
	}
	return err
}

// RuleStates returns what Options.RuleStates returns on each of the other rulers. The error names those that failed.
func (c *Cluster) RuleStates(ctx context.Context, tenant string) ([]*clusterpb.RuleStatesResponse, error) {
	if !c.isActive() {
		return nil, errJoining
	}
	rulers := c.members(func(m gossip.Member) bool {
		return m.Process != c.processID && m.Roles.Has(gossip.Ruler) && m.Alive && m.State != gossip.Starting
	})
	return callAll(ctx, c, rulers, memberClient.RuleStates, &clusterpb.TenantRequest{Tenant: tenant})
}

// Tenants returns the tenants of all reachable ingesters, with duplicates. The error names the ingesters that failed.
func (c *Cluster) Tenants(ctx context.Context) (names []string, err error) {
	if !c.isActive() {
		return nil, errJoining
	}
	responses, err := callAll(ctx, c, c.members(isLiveIngester), memberClient.Tenants, &clusterpb.Empty{})
	for _, r := range responses {
		names = append(names, r.Names...)
	}
	return slices.DeleteFunc(names, func(name string) bool { return tenant.Validate(name) != nil }), err
}

// TooOld returns the tenant's samples that the reachable ingesters have rejected as too old. Their number is an
// estimate, because each replica counts them. The error names the ingesters that failed.
func (c *Cluster) TooOld(ctx context.Context, tenant string) (total ingester.TooOld, err error) {
	if !c.isActive() {
		return total, errJoining
	}
	req := &clusterpb.TenantRequest{Tenant: tenant}
	responses, err := callAll(ctx, c, c.members(isLiveIngester), memberClient.TooOld, req)
	for _, r := range responses {
		total.Add(ingester.Tally{Samples: r.Samples, MinTime: r.MinTime, MaxTime: r.MaxTime})
		total.LastRejected = max(total.LastRejected, r.LastRejected)
	}
	replicas := int64(c.cfg.ReplicationFactor)
	total.Samples = (total.Samples + replicas - 1) / replicas
	return total, err
}

// IngestionStatus returns what Options.IngestionStatus returns on each live distributor. The error names those that
// failed.
func (c *Cluster) IngestionStatus(ctx context.Context, tenant string) ([]*clusterpb.IngestionStatusResponse, error) {
	if !c.isActive() {
		return nil, errJoining
	}
	distributors := c.members(func(m gossip.Member) bool { return m.Roles.Has(gossip.Distributor) && m.Alive })
	return callAll(ctx, c, distributors, memberClient.IngestionStatus, &clusterpb.TenantRequest{Tenant: tenant})
}

var (
	errJoining        = series.Errorf(series.Unavailable, "still joining the cluster")
	errRegistryUnread = series.Errorf(series.Unavailable, "still loading the ingester registry from the bucket")
)

func isLiveIngester(m gossip.Member) bool { return m.Roles.Has(gossip.Ingester) && m.Alive }

// members returns the selected members, except those that have left. It includes unreachable ones, unless selected
// checks Alive.
func (c *Cluster) members(selected func(gossip.Member) bool) []gossip.Member {
	return slices.DeleteFunc(slices.Clone(c.gossip.Membership().Members), func(m gossip.Member) bool {
		return m.State == gossip.Left || !selected(m)
	})
}

type memberClient = clusterpb.MemberClient

// method is a method expression of memberClient.
type method[Req, Resp any] func(memberClient, context.Context, *Req, ...grpc.CallOption) (*Resp, error)

const callTimeout = 10 * time.Second

// callAll calls the members concurrently, and returns the responses of those that succeeded.
func callAll[Req, Resp any](
	ctx context.Context, c *Cluster, members []gossip.Member, f method[Req, Resp], req *Req,
) ([]*Resp, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	responses := make([]*Resp, len(members))
	errs := make([]error, len(members))
	var wg sync.WaitGroup
	for i, m := range members {
		wg.Go(func() { responses[i], errs[i] = call(ctx, c, m, f, req) })
	}
	wg.Wait()
	return slices.DeleteFunc(responses, func(r *Resp) bool { return r == nil }), errors.Join(errs...)
}

// call opens a connection of its own unless a working one is in c.peers. Only the renewals of leases are frequent.
func call[Req, Resp any](
	ctx context.Context, c *Cluster, m gossip.Member, f method[Req, Resp], req *Req,
) (*Resp, error) {
	// A suspect member has only just been declared dead by gossip, so it is still tried.
	if !m.Alive && !state.IsSuspect(&m, c.cfg.Now()) {
		return nil, fmt.Errorf("%s: unreachable", m.Name)
	}
	ep := endpoint{address: m.GRPC, processID: m.Process}
	conn := c.current.Load().conns[ep]
	if conn == nil || conn.GetState() == connectivity.TransientFailure {
		var err error
		if conn, err = c.dial(m.Name, ep); err != nil {
			return nil, fmt.Errorf("%s: %w", m.Name, err)
		}
		defer conn.Close()
	}
	resp, err := f(clusterpb.NewMemberClient(conn), ctx, req)
	return resp, transport.FromStatus(m.Name, err)
}

// memberServer implements clusterpb.MemberServer.
type memberServer struct {
	clusterpb.UnimplementedMemberServer
	c *Cluster
}

// check returns an error unless the member has the role and the tenant's name is valid.
func (s memberServer) check(role gossip.Role, name string) error {
	if !s.c.cfg.Roles.Has(role) {
		return fmt.Errorf("member does not have the role %s", role)
	}
	return tenant.Validate(name)
}

func (s memberServer) DefendName(_ context.Context, req *clusterpb.DefendNameRequest) (*clusterpb.Empty, error) {
	return &clusterpb.Empty{}, s.c.defendName(req.Yielded)
}

func (s memberServer) ReloadTombstones(ctx context.Context, req *clusterpb.TenantRequest) (*clusterpb.Empty, error) {
	if err := tenant.Validate(req.Tenant); err != nil {
		return nil, err
	}
	return &clusterpb.Empty{}, s.c.opts.ReloadTombstones(ctx, req.Tenant)
}

func (s memberServer) GrantLease(_ context.Context, h *clusterpb.LeaseHolder) (*clusterpb.GrantLeaseResponse, error) {
	return &clusterpb.GrantLeaseResponse{Lapsed: s.c.grants.add(h)}, nil
}

func (s memberServer) LeaseHolders(context.Context, *clusterpb.Empty) (*clusterpb.LeaseHoldersResponse, error) {
	return &clusterpb.LeaseHoldersResponse{Holders: s.c.grants.holders()}, nil
}

func (s memberServer) RuleStates(
	_ context.Context, req *clusterpb.TenantRequest,
) (*clusterpb.RuleStatesResponse, error) {
	if err := s.check(gossip.Ruler, req.Tenant); err != nil {
		return nil, err
	}
	return s.c.opts.RuleStates(req.Tenant), nil
}

func (s memberServer) Tenants(context.Context, *clusterpb.Empty) (*clusterpb.TenantsResponse, error) {
	if s.c.ingester == nil {
		return nil, errors.New("member is not an ingester")
	}
	return &clusterpb.TenantsResponse{Names: s.c.ingester.Tenants()}, nil
}

func (s memberServer) TooOld(_ context.Context, req *clusterpb.TenantRequest) (*clusterpb.TooOldResponse, error) {
	if err := s.check(gossip.Ingester, req.Tenant); err != nil {
		return nil, err
	}
	r := s.c.ingester.TooOld(req.Tenant)
	return &clusterpb.TooOldResponse{
		Samples: r.Samples, MinTime: r.MinTime, MaxTime: r.MaxTime, LastRejected: r.LastRejected,
	}, nil
}

func (s memberServer) IngestionStatus(
	_ context.Context, req *clusterpb.TenantRequest,
) (*clusterpb.IngestionStatusResponse, error) {
	if err := s.check(gossip.Distributor, req.Tenant); err != nil {
		return nil, err
	}
	return s.c.opts.IngestionStatus(req.Tenant), nil
}

func (s memberServer) CheckDeleted(ctx context.Context, req *clusterpb.DeletionRequest) (*clusterpb.Empty, error) {
	if err := s.check(gossip.Ingester, req.Tenant); err != nil {
		return nil, err
	}
	deletion := block.StoredTombstone{From: req.From, To: req.To, Series: req.Series}
	return &clusterpb.Empty{}, s.c.ingester.CheckDeleted(ctx, req.Tenant, deletion)
}

func (s memberServer) DropTenant(ctx context.Context, req *clusterpb.TenantRequest) (*clusterpb.Empty, error) {
	if err := s.check(gossip.Ingester, req.Tenant); err != nil {
		return nil, err
	}
	return &clusterpb.Empty{}, s.c.ingester.DropTenant(ctx, req.Tenant)
}
