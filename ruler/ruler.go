package ruler

import (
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
	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/lru"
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
	gate    *fair.Gate // Limits the queries of rules.
	metrics metrics
	// doctorModel returns the model of Config.Doctor, which it parses on the first call.
	doctorModel func() (*gpu.Model, error)
	// modelGate takes the place of gate for the GPU models, which must not wait for the slow queries of other groups.
	modelGate *fair.Gate
	needs     *lru.Cache[string, rules.Needs] // By expression; see pruner.
	verdicts  *lru.Cache[storedVerdict, Verdict]
	// backtests and backfills take memory outside the budget of queries. They have separate gates, so that one tenant
	// cannot stop the others' backtests.
	backtests, backfills, modelBackfills, fills *fair.Gate
	// diagnoses limits the runs of the doctor, each of which holds a whole fleet outside the budget of queries.
	diagnoses *fair.Gate
	// senderChecks limits the calls of SenderProblems. The Status page makes one while it runs the doctor.
	senderChecks *fair.Gate
	// lookups limits the requests of a tenant in lookUp and lookUpVerdicts. Tenants do not wait for each other.
	lookups *fair.Gate
	// lagging paces the corrections for lagging senders; see correctThrottled.
	lagging *fair.Gate
	// uploads limits the groups that are parsed at once. It admits one per tenant, so that concurrent uploads cannot
	// together exceed the tenant's limits.
	uploads *fair.Gate
	// silencing does the same for the creation of silences. Tenants do not wait for each other.
	silencing *fair.Gate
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
	runners        map[string]*runner // By groupID.
	tenants        map[string]bool    // The tenants that have had samples.
	quotas         map[fair.Client]*rules.Quota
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
	if opts.Owns == nil {
		opts.Owns = func(string) bool { return true }
	}
	tenantLimit := func(tenant string) int { return opts.Limits.For(tenant).MaxConcurrentQueries }
	onePerTenant := func(string) int { return 1 }
	r := &Ruler{
		cfg:     cfg,
		opts:    opts,
		runners: map[string]*runner{},
		tenants: map[string]bool{},
		ready:   make(chan struct{}),
		source: &source{
			defaults: cfg.Defaults, bucket: opts.Bucket, maxBytes: cfg.GroupMemory,
			syncing: semaphore.NewWeighted(1), objects: map[string]*entry{},
		},
		gate:           fair.NewGate(cfg.MaxConcurrent, tenantLimit),
		needs:          lru.New[string, rules.Needs](needsCacheBytes),
		verdicts:       lru.New[storedVerdict, Verdict](verdictCacheBytes),
		modelGate:      fair.NewGate(cfg.MaxConcurrent, nil),
		backtests:      fair.NewGate(2, onePerTenant),
		backfills:      fair.NewGate(1, onePerTenant),
		modelBackfills: fair.NewGate(1, onePerTenant),
		fills:          fair.NewGate(2, nil),
		diagnoses:      fair.NewGate(2, onePerTenant),
		senderChecks:   fair.NewGate(2, onePerTenant),
		lookups:        fair.NewGate(math.MaxInt32, onePerTenant),
		lagging:        fair.NewGate(1, nil),
		uploads:        fair.NewGate(2, onePerTenant),
		silencing:      fair.NewGate(math.MaxInt32, onePerTenant),
		templates:      fair.NewGate(math.MaxInt32, func(string) int { return 2 }),
		trials:         semaphore.NewWeighted(1),
		quotas:         map[fair.Client]*rules.Quota{},
		metrics:        newMetrics(opts.Registerer),
	}
	r.doctorModel = sync.OnceValues(func() (*gpu.Model, error) { return gpu.New(cfg.Doctor) })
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

// fail logs and counts the failure of a background operation. It does nothing if err is nil or ctx has ended.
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
	stopSender := r.sender.start()
	defer stopSender() // After wg.Wait, when no runner can send any more.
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
	builtVersion := -1
	builtTenants := 0
	for ctx.Err() == nil {
		// resume reloads a tenant's groups before it ends the suspension. Reading in the opposite order ensures that a
		// resumed tenant does not run the groups that its deletion has erased.
		suspended := r.suspendedTenants()
		names, version := r.source.tenants()
		tenants := r.knownTenants()
		if version != builtVersion || len(tenants) != builtTenants {
			desired = r.definitions(append(names, tenants...))
			builtVersion = version
			builtTenants = len(tenants)
		}
		r.reconcile(ctx, &wg, desired, suspended)
		sleep(ctx, reconcileInterval)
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
	r.fail(ctx, "sync", "failed to reload stored rule groups", r.source.syncAll(ctx))
	r.resume(ctx)
	if r.model == nil {
		return
	}
	names, err := r.opts.Tenants(ctx)
	r.addTenants(names)
	if err != nil { // The other replicas have the same tenants.
		r.opts.Logger.Debug("failed to list the tenants of some ingesters", "err", err)
	}
	if !r.listedStored { // A tenant with no samples left in ingesters needs the model to report its missing GPUs.
		ctx, cancel := withBucketTimeout(ctx)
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
	// version identifies the rules that a crash would quarantine. It is noVersion if there are none.
	version string
	// exemptRules, if set, run while the group is quarantined.
	exemptRules *rules.Group
	kind        kind

	// The runner sets these. ctx covers the work on this definition, and ends when it is replaced or deleted.
	ctx    context.Context
	cancel context.CancelFunc
}

// definitionsOf returns the groups of a tenant, and the errors of loading them.
func (r *Ruler) definitionsOf(tenant string) (list []definition, errs []error) {
	groups, errs := r.source.groups(tenant)
	// Overrides extend the built-in GPU model and run as part of its group.
	own, overrides := splitOverrides(groups)
	for _, g := range own {
		d := definition{tenant: tenant, group: g, fingerprint: g.Fingerprint(), kind: ruleKind{}}
		if len(g.Rules) > 0 {
			d.version = d.fingerprint
		}
		list = append(list, d)
	}
	return append(list, r.defineModel(tenant, overrides)...), errs
}

func (r *Ruler) definitions(tenants []string) map[string]definition {
	desired := map[string]definition{}
	slices.Sort(tenants)
	for _, name := range slices.Compact(tenants) {
		list, _ := r.definitionsOf(name)
		for _, d := range list {
			desired[groupID(name, d.group.File, d.group.Name)] = d
		}
	}
	return desired
}

// reconcile starts, updates and stops runners.
// suspended holds the tenants that have been deleted.
func (r *Ruler) reconcile(
	ctx context.Context, wg *sync.WaitGroup, desired map[string]definition, suspended map[string]bool,
) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for id, run := range r.runners {
		d, exists := desired[id]
		switch {
		case run.done.Load():
			delete(r.runners, id)
		case !r.opts.Owns(id):
			run.stop() // The group has moved, so its series and alerts go on.
		case suspended[run.tenant]:
			run.stop() // Its checkpoint stays for an undo.
		case !exists:
			// Unlike stop, this tells the runner that the group has been deleted.
			run.update(nil)
		default:
			run.update(&d)
		}
	}
	for id, d := range desired {
		if r.runners[id] == nil && !suspended[d.tenant] && r.opts.Owns(id) {
			r.runners[id] = r.startRunner(ctx, wg, id, d)
		}
	}
	r.metrics.groups.Set(float64(len(r.runners)))
}

// quota returns the limits on the alerts and results of a tenant's principal. The caller must hold r.mu.
func (r *Ruler) quota(key fair.Client) *rules.Quota {
	if r.quotas[key] == nil {
		maxAlerts := func() int { return r.opts.Limits.For(key.Tenant).MaxAlerts }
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
	// The query of a deleted tenant must fail. With an empty result, all of its GPUs would seem to be missing.
	if deleted := r.opts.Catalog.LastSeen(name).CheckOpen(name); deleted != nil {
		return nil, series.Errorf(series.Unavailable, "%v", deleted)
	}
	return m, err
}

// causeOr returns the reason why ctx has ended, which says more than the errors that follow from it, or else err.
func causeOr(ctx context.Context, err error) error {
	if cause := context.Cause(ctx); cause != nil {
		return cause
	}
	return err
}

// sleep returns false if ctx is done first.
func sleep(ctx context.Context, d time.Duration) bool { return loop.Sleep(ctx, d) == nil }
