package cluster

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"sync"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/pkg/tenant"
)

// callRequest asks a member to reload a tenant's tombstones or, if NoSamplesBefore is set, an ingester to confirm that
// it has no samples before that time in Unix milliseconds. If Name is set, the other fields are not used.
type callRequest struct {
	Tenant          string       `json:"tenant"`
	NoSamplesBefore *int64       `json:"no_samples_before,omitempty"`
	Name            *nameRequest `json:"name,omitempty"`
}

// ReloadTombstones makes all other distributors and queriers reload the tenant's tombstones, and waits for them. The
// error names the members that have not confirmed.
func (c *Cluster) ReloadTombstones(ctx context.Context, tenant string) error {
	if !c.isActive() {
		return errors.New("this member is still joining the cluster")
	}
	return c.callMembers(ctx, callRequest{Tenant: tenant}, func(m gossip.Member) bool {
		return m.Process != c.processID && (m.Roles.Has(gossip.Distributor) || m.Roles.Has(gossip.Querier))
	})
}

// CheckNoSamplesBefore returns nil only if every ingester in the registry confirms that it has none of the tenant's
// samples before the given time in Unix milliseconds. An ingester stays registered while it is down.
func (c *Cluster) CheckNoSamplesBefore(ctx context.Context, tenant string, before int64) error {
	v := c.current.Load()
	if v.RegistryReadAt.IsZero() {
		return errors.New("still loading the ingester registry from the bucket")
	}
	registered := map[string]bool{}
	for _, e := range v.Entries {
		registered[e.Name] = true
	}
	err := c.callMembers(ctx, callRequest{Tenant: tenant, NoSamplesBefore: &before}, func(m gossip.Member) bool {
		defer delete(registered, m.Name)
		return m.Roles.Has(gossip.Ingester) && (m.Alive || registered[m.Name])
	})
	for name := range registered {
		err = errors.Join(err, fmt.Errorf("%s: unreachable", name))
	}
	return err
}

// callMembers sends the request to the selected members concurrently.
func (c *Cluster) callMembers(ctx context.Context, req callRequest, selected func(gossip.Member) bool) error {
	data, err := json.Marshal(req)
	if err != nil {
		return err
	}
	members := c.gossip.Snapshot().Members
	errs := make([]error, len(members))
	var wg sync.WaitGroup
	for i, m := range members {
		if m.State != gossip.Left && selected(m) {
			wg.Go(func() {
				if err := c.gossip.Call(ctx, m, data); err != nil {
					errs[i] = fmt.Errorf("%s: %w", m.Name, err)
				}
			})
		}
	}
	wg.Wait()
	return errors.Join(errs...)
}

func (c *Cluster) handleCall(ctx context.Context, data []byte) error {
	var req callRequest
	if err := json.Unmarshal(data, &req); err != nil {
		return err
	}
	if req.Name != nil {
		return c.handleNameRequest(*req.Name)
	}
	if err := tenant.Validate(req.Tenant); err != nil {
		return err
	}
	switch {
	case req.NoSamplesBefore == nil:
		return c.reloadTombstones(ctx, req.Tenant)
	case c.ingester == nil:
		return errors.New("not an ingester")
	default:
		return c.ingester.CheckNoSamplesBefore(ctx, req.Tenant, *req.NoSamplesBefore)
	}
}
