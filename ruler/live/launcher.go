// Package live evaluates one rule group on its schedule, and hands it from ruler to ruler.
//
// A [Runner] waits for each step, has its [Driver] evaluate it, passes the alerts to package alertmanager, and saves a
// [Checkpoint]. It only queues the steps that it misses: package recompute computes them. The GPU model runs through a
// Driver of its own, in package gpumodel.
package live

import (
	"context"
	"math"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/ruler/alertmanager"
	"github.com/varvedb/varve/ruler/host"
	"github.com/varvedb/varve/ruler/quarantine"
)

// Launcher makes the runners of a process, and holds the limits and the metrics that span them.
type Launcher struct {
	host         *host.Host
	guard        *quarantine.Guard
	alertmanager *alertmanager.Client
	// templates limits the rules of a tenant that run expensive templates at once. Tenants do not wait for each other.
	templates *fair.Gate
	quotas    map[fair.Client]*rules.Quota // On the alerts and results of each principal of a tenant.

	ready   chan struct{} // Closed by SetReady.
	readyAt time.Time     // Valid once ready is closed.

	evaluations, missed, seconds *prometheus.CounterVec
}

// NewLauncher returns a Launcher.
func NewLauncher(h *host.Host, guard *quarantine.Guard, client *alertmanager.Client) *Launcher {
	return &Launcher{
		host: h, guard: guard, alertmanager: client, ready: make(chan struct{}),
		templates: fair.NewGate(math.MaxInt32, func(string) int { return 2 }), quotas: map[fair.Client]*rules.Quota{},

		evaluations: h.NewCounter("varve_ruler_evaluations_total", "Evaluations of rule groups.", "tenant"),
		seconds:     h.NewCounter("varve_ruler_evaluation_seconds_total", "Time spent evaluating rule groups.", "tenant"),
		missed: h.NewCounter("varve_ruler_missed_evaluations_total",
			"Evaluations of rule groups that were skipped because the previous one took too long.", "tenant"),
	}
}

// SetReady must be called once, when the process can query and write. Until then, runners only renew their alerts.
func (l *Launcher) SetReady() {
	l.readyAt = l.host.Now()
	close(l.ready)
}

// NewRunner returns a runner that lasts at most as long as ctx. The caller must call Run. Calls of NewRunner must not
// overlap.
func (l *Launcher) NewRunner(ctx context.Context, d Definition) *Runner {
	log := l.host.Logger.With("tenant", d.Tenant, "file", d.Group.File, "group", d.Group.Name)
	r := &Runner{host: l.host, launcher: l, id: d.ID, tenant: d.Tenant, log: log}
	r.crashes = l.guard.Open(d.ID, d.Tenant, log)
	env := rules.Env{
		Query:         l.host.QueryInTurn,
		Live:          true,
		Hold:          2 * l.host.Interval,
		ExternalURL:   l.host.ExternalURL,
		ReplicaLabels: l.host.ReplicaLabels(d.Tenant),
		Append:        func(ctx context.Context, _ *rules.Rule, m promql.Matrix) error { return r.store(ctx, m) },
	}
	ctx = tenant.NewContext(ctx, d.Tenant)
	if d.isModel() {
		ctx = budget.Routine(host.AsModel(ctx))
		r.driver = d.NewDriver(&env, log)
	} else {
		env.Throttle = l.templates.Acquire
		r.driver = ruleDriver{id: d.ID, now: l.host.Now}
	}
	r.outbox = l.alertmanager.NewOutbox(d.Tenant, r.driver.Page)
	env.OnResolve = r.outbox.Resolve
	env.Quota = l.quota(fair.Reader(ctx))
	r.evaluator = rules.NewEvaluator(d.Group, env)
	r.ctx, r.stop = context.WithCancel(ctx)
	d.ctx, d.cancel = context.WithCancel(r.ctx)
	r.wanted.Store(&d)
	return r
}

func (l *Launcher) quota(key fair.Client) *rules.Quota {
	if l.quotas[key] == nil {
		maxAlerts := func() int { return l.host.Limits.For(key.Tenant).MaxAlerts }
		l.quotas[key] = rules.NewQuota("max_alerts", maxAlerts, l.host.MaxResultBytes())
	}
	return l.quotas[key]
}
