package cluster

import (
	"context"
	"fmt"
	"log/slog"

	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/series"
)

// If a write quorum of the ingesters of a slot loses its data, recovery cannot bring back every sample. Each member
// derives the affected time range from the losses that ingesters record in the registry.
// Before resolveLoss clears any of those losses, the range gets a registry entry of its own, which stays until an
// operator dismisses it.

// LostRanges returns the time ranges in which acknowledged samples may be permanently missing.
func (c *Cluster) LostRanges() []series.LostRange { return c.current.Load().LostRanges }

func (c *Cluster) recordLostRange(ctx context.Context, r series.LostRange) error {
	now := c.cfg.Now()
	name := fmt.Sprintf("lost range %d-%d", r.MinTime, r.MaxTime)
	if r.Tenant != "" {
		name += " of " + r.Tenant
	}
	e := registry.Entry{Name: name, LostRange: &r, Written: now}
	defer loop.Notify(c.wakeRegistryReader)
	return new(registry.Writer).Write(ctx, c.bucket, e, now)
}

// dismissLostRanges removes all lost ranges from the registry.
func (c *Cluster) dismissLostRanges(ctx context.Context) error {
	// Members could derive a dismissed range again from the losses that remain.
	if c.current.Load().HasDataLoss() {
		return series.Errorf(series.Unavailable, "cannot dismiss lost ranges until data loss recovery has completed")
	}
	entries, err := registry.NewReader(c.bucket).List(ctx)
	if err != nil {
		return err
	}
	defer loop.Notify(c.wakeRegistryReader)
	for _, e := range entries {
		if e.LostRange == nil {
			continue
		}
		if err := registry.Remove(ctx, c.bucket, e.Name); err != nil {
			return err
		}
		c.log.Warn("dismissed lost range at operator request", "range", e.LostRange.String())
	}
	return nil
}

func logLostRange(log *slog.Logger, r series.LostRange) {
	if r.Tenant != "" {
		log = log.With("tenant", r.Tenant)
	}
	log.Error("acknowledged samples may be permanently lost", "range", r.String())
}
