package cluster

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/ingester"
	"github.com/varvedb/varve/pkg/tenant"
)

// callRequest is a request to another member. With only a tenant, it asks to reload that tenant's tombstones.
type callRequest struct {
	Tenant string `json:"tenant"`
	// NoSamplesBefore asks an ingester to confirm that it has no samples before that time in Unix milliseconds.
	NoSamplesBefore *int64 `json:"no_samples_before,omitempty"`
	// TooOld asks an ingester for the samples that it has rejected as too old.
	TooOld bool `json:"too_old,omitempty"`
	// Rules asks a ruler for the state of the tenant's groups.
	Rules bool `json:"rules,omitempty"`

	// These need no tenant. Tenants asks an ingester for the names of its tenants.
	Tenants bool         `json:"tenants,omitempty"`
	Name    *nameRequest `json:"name,omitempty"`
}

// RuleStates returns what Options.RuleStates returns on each of the other rulers. The error names those that failed.
func (c *Cluster) RuleStates(ctx context.Context, tenant string) ([][]byte, error) {
	if !c.isActive() {
		return nil, errors.New("this member is still joining the cluster")
	}
	return c.callMembers(ctx, callRequest{Tenant: tenant, Rules: true}, func(m gossip.Member) bool {
		return m.Process != c.processID && m.Roles.Has(gossip.Ruler) && m.Alive && m.State != gossip.Starting
	})
}

// Tenants returns the tenants of all reachable ingesters, with duplicates. The error names the ingesters that failed.
func (c *Cluster) Tenants(ctx context.Context) (names []string, err error) {
	responses, err := c.callMembers(ctx, callRequest{Tenants: true}, func(m gossip.Member) bool {
		return m.Roles.Has(gossip.Ingester) && m.Alive
	})
	for _, data := range responses {
		var list []string
		err = errors.Join(err, json.Unmarshal(data, &list))
		names = append(names, list...)
	}
	return names, err
}

// TooOld returns the tenant's samples that the reachable ingesters have rejected as too old. Their number is an
// estimate, because each replica counts them. The error names the ingesters that failed.
func (c *Cluster) TooOld(ctx context.Context, tenant string) (total ingester.TooOld, err error) {
	if !c.isActive() {
		return total, errors.New("this member is still joining the cluster")
	}
	responses, err := c.callMembers(ctx, callRequest{Tenant: tenant, TooOld: true}, func(m gossip.Member) bool {
		return m.Roles.Has(gossip.Ingester) && m.Alive
	})
	for _, data := range responses {
		var rejected ingester.TooOld
		err = errors.Join(err, json.Unmarshal(data, &rejected))
		total.Add(rejected)
	}
	replicas := int64(c.cfg.ReplicationFactor)
	total.Samples = (total.Samples + replicas - 1) / replicas
	return total, err
}

// callMembers sends the request to the selected members concurrently, and returns the responses that are not empty.
func (c *Cluster) callMembers(
	ctx context.Context, req callRequest, selected func(gossip.Member) bool,
) ([][]byte, error) {
	data, err := json.Marshal(req)
	if err != nil {
		return nil, err
	}
	members := c.gossip.Snapshot().Members
	responses, errs := make([][]byte, len(members)), make([]error, len(members))
	var wg sync.WaitGroup
	for i, m := range members {
		if m.State != gossip.Left && selected(m) {
			wg.Go(func() {
				if responses[i], errs[i] = c.gossip.Call(ctx, m, data); errs[i] != nil {
					errs[i] = fmt.Errorf("%s: %w", m.Name, errs[i])
				}
			})
		}
	}
	wg.Wait()
	return slices.DeleteFunc(responses, func(r []byte) bool { return len(r) == 0 }), errors.Join(errs...)
}

func (c *Cluster) handleCall(ctx context.Context, data []byte) ([]byte, error) {
	var req callRequest
	if err := json.Unmarshal(data, &req); err != nil {
		return nil, err
	}
	switch invalidTenant := tenant.Validate(req.Tenant); {
	case req.Name != nil:
		return nil, c.handleNameRequest(*req.Name)
	case c.ingester == nil && (req.Tenants || req.TooOld || req.NoSamplesBefore != nil):
		return nil, errors.New("not an ingester")
	case req.Tenants:
		return json.Marshal(c.ingester.Tenants())
	case invalidTenant != nil:
		return nil, invalidTenant
	case req.NoSamplesBefore != nil:
		return nil, c.ingester.CheckNoSamplesBefore(ctx, req.Tenant, *req.NoSamplesBefore)
	case req.TooOld:
		return json.Marshal(c.ingester.TooOld(req.Tenant))
	case req.Rules && !c.cfg.Roles.Has(gossip.Ruler):
		return nil, errors.New("not a ruler")
	case req.Rules:
		return c.ruleStates(req.Tenant)
	}
	return nil, c.reloadTombstones(ctx, req.Tenant)
}
