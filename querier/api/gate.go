package api

import (
	"context"
	"fmt"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/series"
)

// gate limits the number of concurrent requests. Its queue is bounded by wait time, not by length. Each request needs a
// [fair.Slot].
type gate struct {
	*fair.Gate
	name     string
	slots    int
	waiting  prometheus.Gauge
	rejected prometheus.Counter
}

func (a *API) newGate(name string, slots int) *gate {
	return &gate{
		Gate:     fair.NewGate(slots, a.tenantSlots),
		name:     name,
		slots:    slots,
		waiting:  a.metrics.waiting.WithLabelValues(name),
		rejected: a.metrics.rejected.WithLabelValues(name),
	}
}

// tenantSlots returns the tenant's limit at each gate, or 0 if it has none.
func (a *API) tenantSlots(tenant string) int {
	return a.deps.Memory.Limits.For(tenant).MaxConcurrentQueries
}

// acquire waits for a slot of g, until ctx is done or Config.MaxWait elapses. It is released by startSending or finish.
func (a *API) acquire(ctx context.Context, q *request, g *gate) error {
	if slot := q.claim(g); !slot.Granted() {
		// A queued request allocates nothing, so whoever drains query memory need not wait for it.
		if err := q.budget.Suspend(ctx, func() error { return a.wait(ctx, slot, g) }); err != nil {
			return err
		}
	}
	q.start()
	return ctx.Err()
}

// wait waits in the queue of g. Only running out of Config.MaxWait counts as a rejection, not the end of ctx.
func (a *API) wait(ctx context.Context, slot *fair.Slot, g *gate) error {
	g.waiting.Inc()
	defer g.waiting.Dec()
	waitCtx, cancel := context.WithTimeout(ctx, a.cfg.MaxWait)
	defer cancel()
	waitErr := slot.Wait(waitCtx)
	if err := ctx.Err(); err != nil {
		return err
	}
	if waitErr == nil {
		return nil
	}
	g.rejected.Inc()
	return series.Errorf(series.Unavailable, "too many concurrent requests: timed out after %s in queue; %s",
		a.cfg.MaxWait, a.describeLimit(ctx, g))
}

func (a *API) describeLimit(ctx context.Context, g *gate) string {
	text := fmt.Sprintf("the limit is %d %s", g.slots, g.name)
	for name := range fair.Reader(ctx).Tenants() {
		if n := a.tenantSlots(name); n > 0 {
			text += fmt.Sprintf(", and %d for the tenant %s (--limits.max-concurrent-queries)", n, name)
		}
	}
	return text
}
