package ruler

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"math"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"github.com/prometheus/prometheus/promql"
	"golang.org/x/sync/semaphore"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// Ruler runs the rule groups that this process owns, and serves the HTTP API for rules. It is safe for concurrent use.
type Ruler struct {
	cfg     Config
	opts    Options
	source  *source
	model   *gpu.Model // Nil if it is disabled.
	sender  *sender
	gate    *fair.Gate
	metrics metrics
	// modelGate takes the place of gate for the GPU models, which must not wait for the slow queries of other groups.
	modelGate *fair.Gate
	// backtests and backfills take memory outside the budget of queries. They have separate gates, so that one tenant
	// cannot stop the others' backtests.
	backtests, backfills, modelBackfills, fills *fair.Gate
	// lagging paces the corrections for lagging senders; see correctThrottled.
	lagging *fair.Gate
	// uploads limits the groups that are parsed at once, and keeps those of a tenant from passing its limits together.
	uploads *fair.Gate
	// templates limits the rules of a tenant that run expensive templates at once. Tenants do not wait for each other.
	templates *fair.Gate
	// trials serializes the evaluations of groups that are suspected of a crash.
	trials  *semaphore.Weighted
	ready   chan struct{} // See waitReady.
	readyAt time.Time     // Valid once ready is closed.
	// listedStored is set once the tenants in the bucket have been listed. Only poll uses it.
	listedStored bool
	deleted      sync.Map // The names of the suspended tenants.

	mu             sync.Mutex
	runners        map[string]*runner    // By groupID.
	desired        map[string]definition // By groupID, whoever owns them.
	tenants        map[string]bool       // Those that have had samples.
	quotas         map[quotaKey]*rules.Quota
	unsavedCrashes map[string]crashRecord // By groupID, until the group's runner starts.
}

type metrics struct {
	evaluations, failures, missed, seconds *prometheus.CounterVec
	groups, gaps, jobs                     prometheus.Gauge
	quarantined                            *prometheus.GaugeVec
	backgroundFailures                     *prometheus.CounterVec
}

// New returns a Ruler. If cfg.Evaluates is set, the caller must call Run.
func New(cfg Config, opts Options) (_ *Ruler, err error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	if opts.Catalog == nil {
		opts.Catalog = catalog.New(opts.Bucket)
	}
	if opts.Rank == nil {
		opts.Rank = func(string) (int, int) { return 0, 1 }
	}
	tenantLimit := func(tenant string) int { return opts.Limits.For(tenant).MaxConcurrentQueries }
	r := &Ruler{
		cfg: cfg, opts: opts, runners: map[string]*runner{}, tenants: map[string]bool{}, ready: make(chan struct{}),
		source: &source{
			defaults: cfg.Defaults, bucket: opts.Bucket, syncing: semaphore.NewWeighted(1), objects: map[string]*entry{},
		},
		gate:           fair.NewGate(cfg.MaxConcurrent, tenantLimit),
		modelGate:      fair.NewGate(cfg.MaxConcurrent, nil),
		backtests:      fair.NewGate(2, func(string) int { return 1 }),
		backfills:      fair.NewGate(1, func(string) int { return 1 }),
		modelBackfills: fair.NewGate(1, func(string) int { return 1 }),
		fills:          fair.NewGate(2, nil),
		lagging:        fair.NewGate(1, nil),
		uploads:        fair.NewGate(2, func(string) int { return 1 }),
		templates:      fair.NewGate(math.MaxInt32, func(string) int { return 2 }),
		trials:         semaphore.NewWeighted(1),
		quotas:         map[quotaKey]*rules.Quota{},
		metrics:        newMetrics(opts.Registerer),
	}
	if cfg.GPU != nil {
		if r.model, err = gpu.New(*cfg.GPU); err != nil {
			return nil, err
		}
	}
	_ = os.RemoveAll(cfg.Dir) // What a backfill has left in a crash only takes space.
	r.sender, err = newSender(cfg, opts)
	return r, err
}

func newMetrics(reg prometheus.Registerer) metrics {
	counter := func(name, help, label string) *prometheus.CounterVec {
		return promauto.With(reg).NewCounterVec(prometheus.CounterOpts{Name: name, Help: help}, []string{label})
	}
	gauge := func(name, help string) prometheus.Gauge {
		return promauto.With(reg).NewGauge(prometheus.GaugeOpts{Name: name, Help: help})
	}
	return metrics{
		evaluations: counter("varve_ruler_evaluations_total", "Evaluations of rule groups.", "tenant"),
		failures:    counter("varve_ruler_rule_failures_total", "Evaluations of rules that failed.", "tenant"),
		seconds:     counter("varve_ruler_evaluation_seconds_total", "Time spent evaluating rule groups.", "tenant"),
		missed: counter("varve_ruler_missed_evaluations_total",
			"Evaluations of rule groups that were skipped because the previous one took too long.", "tenant"),
		backgroundFailures: counter("varve_ruler_operation_failures_total",
			"Failures of the operations sync, checkpoint, quarantine and recompute. All are retried.", "operation"),
		quarantined: promauto.With(reg).NewGaugeVec(prometheus.GaugeOpts{
			Name: "varve_ruler_quarantined_groups", Help: "Rule groups that are not evaluated because they crashed a ruler.",
		}, []string{"tenant"}),
		groups: gauge("varve_ruler_groups", "Rule groups that this ruler evaluates, including one GPU model per tenant."),
		gaps:   gauge("varve_ruler_gaps", "Time ranges whose recording rules have yet to be recomputed."),
		jobs:   gauge("varve_ruler_gap_jobs", "Fills and corrections that are in progress."),
	}
}

// fail logs and counts the failure of a background operation, unless ctx has ended it.
func (r *Ruler) fail(ctx context.Context, operation, message string, err error, args ...any) {
	if err != nil && ctx.Err() == nil {
		r.metrics.backgroundFailures.WithLabelValues(operation).Inc()
		r.opts.Logger.Warn(message, append(args, "err", err)...)
	}
}

// LoadDir replaces the groups of the rules directory with those in content, a result of ReadDir. A file that has errors
// keeps its previous groups. The other files take effect.
func (r *Ruler) LoadDir(content []byte) error { return r.source.loadDir(content) }

// reconcileInterval is how often changes of groups and of their owners are applied.
const reconcileInterval = 250 * time.Millisecond

// Run evaluates rules until ctx is canceled.
func (r *Ruler) Run(ctx context.Context) {
	defer r.sender.start()()
	var wg sync.WaitGroup
	defer wg.Wait()
	r.poll(ctx)
	wg.Go(func() {
		for sleep(ctx, r.cfg.PollInterval) {
			r.poll(ctx)
		}
	})
	wg.Go(func() {
		for r.opts.Ready() != nil {
			if !sleep(ctx, reconcileInterval) {
				return
			}
		}
		r.readyAt = r.opts.Now()
		close(r.ready)
		r.runWorkers(ctx)
	})
	// Definitions are costly to build, so they are reused until a group changes. Tenants are never removed, so their
	// number tells whether there are new ones.
	var desired map[string]definition
	for known := [2]int{-1}; ctx.Err() == nil; sleep(ctx, reconcileInterval) {
		suspended := r.suspendedTenants() // First, so that the groups of a resumed tenant are current.
		names, version := r.source.tenants()
		tenants := r.knownTenants()
		if current := [2]int{version, len(tenants)}; current != known {
			known, desired = current, r.definitions(append(names, tenants...))
		}
		r.reconcile(ctx, &wg, desired, suspended)
	}
}

// waitReady waits until the process has been ready once. It returns false if ctx is done first.
func (r *Ruler) waitReady(ctx context.Context) bool {
	select {
	case <-r.ready:
		return true
	case <-ctx.Done():
		return false
	}
}

// poll reloads the stored groups, and looks for tenants that may need the GPU model.
func (r *Ruler) poll(ctx context.Context) {
	r.fail(ctx, "sync", "failed to reload stored rule groups", cmp.Or(r.source.sync(ctx, ""), r.source.storedErr()))
	r.resume(ctx)
	if r.model == nil {
		return
	}
	names, err := r.opts.Tenants(ctx)
	r.addTenants(names)
	if err != nil { // The other replicas have the same tenants.
		r.opts.Logger.Debug("failed to list the tenants of some ingesters", "err", err)
	}
	if !r.listedStored { // A fleet whose samples have all left the ingesters is still missing.
		ctx, cancel := context.WithTimeout(ctx, bucketTimeout)
		defer cancel()
		names, err = r.opts.Catalog.Tenants(ctx)
		r.addTenants(names)
		r.listedStored = err == nil
		r.fail(ctx, "sync", "failed to list tenants", err)
	}
}

func (r *Ruler) addTenants(names []string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, name := range names {
		if tenant.Validate(name) == nil {
			r.tenants[name] = true
		}
	}
}

func (r *Ruler) knownTenants() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Collect(maps.Keys(r.tenants))
}

// definition is a group that some ruler should evaluate.
type definition struct {
	tenant      string
	group       *rules.Group
	fingerprint string
	// version identifies the rules that a crash would quarantine. It is empty if there are none.
	version string
	// fallback is set for the GPU model, and runs while that is quarantined. It lacks only the tenant's alerts,
	// because the built-in alerts depend on the recording rules.
	fallback *rules.Group

	// The runner sets these. ctx covers the work on this definition, and ends when it is replaced or deleted.
	ctx    context.Context
	cancel context.CancelFunc
}

// define gives the model a version only if the tenant has added alerts to it, because built-in rules must keep running.
func (r *Ruler) define(tenant string, g *rules.Group) definition {
	d := definition{tenant: tenant, group: g, fingerprint: g.Fingerprint()}
	if slices.ContainsFunc(g.Rules, func(rule *rules.Rule) bool { return !isModel(g) || rule.Alerting && !rule.BuiltIn }) {
		d.version = d.fingerprint
	}
	if isModel(g) {
		var overrides []*rules.Group
		for _, o := range r.source.overrides(tenant) {
			overrides = append(overrides, o.Recording())
		}
		d.fallback = r.model.Group(overrides)
	}
	return d
}

func (r *Ruler) definitions(tenants []string) map[string]definition {
	desired := map[string]definition{}
	slices.Sort(tenants)
	for _, name := range slices.Compact(tenants) {
		groups, _ := r.groups(name)
		for _, g := range groups {
			// Stored groups may override the model's rules, so it would send the wrong alerts without them.
			if !isModel(g) || r.source.listed.Load() {
				desired[groupID(name, g.File, g.Name)] = r.define(name, g)
			}
		}
	}
	return desired
}

// groups returns the groups of a tenant, and the errors of loading them. The GPU model is last.
func (r *Ruler) groups(tenant string) (groups []*rules.Group, errs []error) {
	groups, errs = r.source.groups(tenant)
	return r.withModel(groups), errs
}

// withModel replaces the groups that extend the GPU model with the model itself, which it adds last.
func (r *Ruler) withModel(groups []*rules.Group) (merged []*rules.Group) {
	var overrides []*rules.Group
	for _, g := range groups {
		if gpu.Extends(g) {
			overrides = append(overrides, g)
		} else {
			merged = append(merged, g)
		}
	}
	if r.model == nil {
		return merged
	}
	return append(merged, r.model.Group(overrides))
}

func isModel(g *rules.Group) bool { return g.File == gpu.File && g.Name == gpu.GroupName }

// reconcile starts, updates and stops runners.
func (r *Ruler) reconcile(
	ctx context.Context, wg *sync.WaitGroup, desired map[string]definition, suspended map[string]bool,
) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.desired = desired
	for id, run := range r.runners {
		switch d, ok := desired[id]; {
		case run.done.Load():
			delete(r.runners, id)
		case r.shardOf(id, run.isModel) != run.shard:
			run.stop() // The group has moved, so its series and alerts go on.
		case suspended[run.tenant]:
			run.stop() // Its checkpoint stays for an undo.
		case !ok:
			run.update(nil)
		default:
			run.update(&d)
		}
	}
	for id, d := range desired {
		if shard := r.shardOf(id, isModel(d.group)); r.runners[id] == nil && shard.Count > 0 && !suspended[d.tenant] {
			r.runners[id] = r.startRunner(ctx, wg, id, d, shard)
		}
	}
	r.metrics.groups.Set(float64(len(r.runners)))
}

// shardOf returns the part of a group that this ruler evaluates. Its Count is 0 if there is none.
func (r *Ruler) shardOf(id string, model bool) rules.Shard {
	rank, n := r.opts.Rank(id)
	if n = min(n, gpu.MaxShards); !model {
		n = 1
	}
	if rank < 0 || rank >= n {
		return rules.Shard{}
	}
	return rules.Shard{Index: rank, Count: n}
}

// quotaKey gives the alerts that a tenant adds to the GPU model a quota of their own, because they may replace built-in
// ones.
type quotaKey struct {
	tenant string
	model  bool
}

// quota returns the limits on a tenant's alerts and results. The caller must hold r.mu.
func (r *Ruler) quota(tenant string, model bool) *rules.Quota {
	key := quotaKey{tenant, model}
	if r.quotas[key] == nil {
		maxAlerts := func() int { return r.opts.Limits.For(tenant).MaxAlerts }
		r.quotas[key] = rules.NewQuota("max_alerts", maxAlerts, r.maxResultBytes())
	}
	return r.quotas[key]
}

// maxResultBytes limits the memory that a tenant's recording rules retain, and that of each replay. The minimum fits
// about ten rules with 100,000 series each.
func (r *Ruler) maxResultBytes() int64 {
	const minimum = 512 << 20
	if r.opts.Memory != nil {
		if _, limit := r.opts.Memory(); limit < math.MaxInt64 {
			return max(minimum, limit/8)
		}
	}
	return minimum
}

// throttleTemplates is a rules.Env.Throttle.
func (r *Ruler) throttleTemplates(ctx context.Context) (release func(), _ error) {
	slot := r.templates.Request(fair.Reader(ctx))
	if err := slot.Wait(ctx); err != nil {
		slot.Release()
		return nil, err
	}
	return slot.Release, nil
}

// modelPrincipal is who the work of the GPU model is charged to. No credential's name starts with a colon.
const modelPrincipal = ":gpu-model"

// asModel gives the GPU model its own query slots, and its own part of the tenant's memory.
func asModel(ctx context.Context) context.Context {
	return auth.NewContext(ctx, &auth.Principal{Name: modelPrincipal})
}

// query is a rules.QueryFunc that takes turns with the other tenants' rules.
func (r *Ruler) query(ctx context.Context, q rules.Query) (promql.Matrix, error) {
	client := fair.Reader(ctx)
	gate := r.gate
	if client.Principal == modelPrincipal {
		gate = r.modelGate
	}
	slot := gate.Request(client)
	defer slot.Release()
	if err := slot.Wait(ctx); err != nil {
		return nil, errors.Join(err, ctx.Err())
	}
	m, err := r.opts.Query(ctx, q)
	name, _ := tenant.FromContext(ctx)
	if deleted := r.opts.Catalog.LastSeen(name).CheckOpen(name); deleted != nil { // All GPUs would seem to be missing.
		return nil, series.Errorf(series.Unavailable, "%v", deleted)
	}
	return m, err
}

// sleep returns false if ctx is done first.
func sleep(ctx context.Context, d time.Duration) bool { return loop.Sleep(ctx, d) == nil }
