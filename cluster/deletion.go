package cluster

import (
	"context"
	"errors"
	"fmt"

	"github.com/varvedb/varve/cluster/gossip"
)

// ReloadTombstones makes all other distributors and queriers reload the tenant's tombstones, and waits for them. The
// error names the members that have not confirmed.
func (c *Cluster) ReloadTombstones(ctx context.Context, tenant string) error {
	if !c.isActive() {
		return errors.New("this member is still joining the cluster")
	}
	_, err := c.callMembers(ctx, callRequest{Tenant: tenant}, func(m gossip.Member) bool {
		return m.Process != c.processID && (m.Roles.Writes() || m.Roles.Queries())
	})
	return err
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
	_, err := c.callMembers(ctx, callRequest{Tenant: tenant, NoSamplesBefore: &before}, func(m gossip.Member) bool {
		defer delete(registered, m.Name)
		return m.Roles.Has(gossip.Ingester) && (m.Alive || registered[m.Name])
	})
	for name := range registered {
		err = errors.Join(err, fmt.Errorf("%s: unreachable", name))
	}
	return err
}
