package ruler

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/varvedb/varve/blocks/late"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/proto/clusterpb"
	"github.com/varvedb/varve/ruler/alertmanager"
	"github.com/varvedb/varve/ruler/gpumodel"
	"github.com/varvedb/varve/ruler/groups"
	"github.com/varvedb/varve/ruler/host"
	"github.com/varvedb/varve/ruler/live"
	"github.com/varvedb/varve/ruler/quarantine"
	"github.com/varvedb/varve/ruler/recompute"
)

// Config configures a Ruler and its parts.
type Config struct {
	host.Config
	// GroupMemory limits the bytes that the stored groups of all tenants take in this process. Zero means no limit.
	GroupMemory  int64
	GPU          gpumodel.Config
	Alertmanager alertmanager.Config
	Backfill     recompute.Config
}

// Validate returns an error for an invalid setting.
func (c Config) Validate() error {
	switch {
	case c.Interval < rules.MinInterval:
		return fmt.Errorf("--rules.evaluation-interval: must be at least %s, got %s", rules.MinInterval, c.Interval)
	case c.Offset < 0:
		return fmt.Errorf("--rules.query-offset: must not be negative, got %s", c.Offset)
	case c.MaxConcurrent < 1 || c.PollInterval <= 0:
		return errors.New("--rules.max-concurrent and --rules.poll-interval must be positive")
	case c.GPU.Enabled && c.GPU.Expiry <= 0:
		return fmt.Errorf("--gpu.expiry: must be positive, got %s", c.GPU.Expiry)
	}
	return c.Alertmanager.Validate()
}

// Options holds the dependencies of a Ruler and its parts.
type Options struct {
	host.Options
	// Ready returns an error while the process cannot query or write.
	Ready func() error
	// Tenants returns the tenants that have samples in ingesters. The result may be valid in spite of an error.
	Tenants func(context.Context) ([]string, error)
	// Owns reports whether this ruler evaluates the group with the given key. Peers calls Status on the other rulers,
	// and its result is valid in spite of an error. Both are nil outside a cluster.
	Owns  func(key string) bool
	Peers func(ctx context.Context, tenant string) ([]*clusterpb.RuleStatesResponse, error)

	GPU          gpumodel.Options
	Alertmanager alertmanager.Options
	Backfill     recompute.Options
}

// Ruler runs the rule groups that this process owns. It is safe for concurrent use.
type Ruler struct {
	// The parts that also serve requests, in a process without the ruler role too.
	Host         *host.Host
	Groups       *groups.Store
	Model        *gpumodel.Model
	Recomputer   *recompute.Recomputer
	Alertmanager *alertmanager.Client
	Guard        *quarantine.Guard

	opts       Options
	launcher   *live.Launcher
	groupCount prometheus.Gauge
	// listedStored is set once the tenants in the bucket have been listed. Only poll uses it.
	listedStored bool
	deleted      sync.Map // The names of the suspended tenants.

	mu      sync.Mutex
	runners map[string]*live.Runner // By groups.ID.
	tenants map[string]bool         // The tenants that have had samples.
}

// New returns a Ruler. If cfg.Evaluates is set, the caller must call Run.
func New(cfg Config, opts Options) (_ *Ruler, err error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	if opts.Owns == nil {
		opts.Owns = func(string) bool { return true }
	}
	h := host.New(cfg.Config, opts.Options)
	r := &Ruler{Host: h, opts: opts, runners: map[string]*live.Runner{}, tenants: map[string]bool{}}
	r.groupCount = h.NewGauge("varve_ruler_groups",
		"Rule groups that this ruler evaluates, including one GPU model per tenant.")
	r.Guard = quarantine.NewGuard(h)
	r.Groups = groups.NewStore(groups.Options{
		Defaults: cfg.Defaults, Bucket: h.Bucket, Limits: h.Limits, MaxBytes: cfg.GroupMemory,
	})
	r.Recomputer = recompute.New(h, r.Guard, gpumodel.ID, cfg.Backfill, opts.Backfill)
	cfg.GPU.InCluster = opts.Peers != nil
	if r.Model, err = gpumodel.New(h, r.Groups, r.Guard, r.Recomputer, cfg.GPU, opts.GPU); err != nil {
		return nil, err
	}
	if r.Alertmanager, err = alertmanager.NewClient(h, cfg.Alertmanager, opts.Alertmanager); err != nil {
		return nil, err
	}
	r.launcher = live.NewLauncher(h, r.Guard, r.Alertmanager)
	return r, nil
}

// reconcileInterval is how often changes of groups and of their owners are applied.
const reconcileInterval = 250 * time.Millisecond

// Run evaluates rules until ctx is canceled.
func (r *Ruler) Run(ctx context.Context) {
	stopSender := r.Alertmanager.Start()
	defer stopSender() // After wg.Wait, when no runner can send any more.
	var wg sync.WaitGroup
	defer wg.Wait()
	r.poll(ctx)
	wg.Go(func() {
		for loop.Sleep(ctx, r.Host.PollInterval) == nil {
			r.poll(ctx)
		}
	})
	wg.Go(func() {
		for r.opts.Ready() != nil {
			if loop.Sleep(ctx, reconcileInterval) != nil {
				return
			}
		}
		r.launcher.SetReady()
		r.runWorkers(ctx)
	})

	// Definitions are costly to build, so they are reused until a group changes. Tenants are never removed, so their
	// number tells whether there are new ones.
	var desired map[string]live.Definition
	builtVersion := -1
	builtTenants := 0
	for ctx.Err() == nil {
		// resume reloads a tenant's groups before it ends the suspension. Reading in the opposite order ensures that a
		// resumed tenant does not run the groups that its deletion has erased.
		suspended := r.suspendedTenants()
		names, version := r.Groups.Tenants()
		tenants := r.knownTenants()
		if version != builtVersion || len(tenants) != builtTenants {
			desired = r.definitions(append(names, tenants...))
			builtVersion = version
			builtTenants = len(tenants)
		}
		r.reconcile(ctx, &wg, desired, suspended)
		_ = loop.Sleep(ctx, reconcileInterval)
	}
}

// poll reloads the stored groups, and looks for tenants that may need the GPU model.
func (r *Ruler) poll(ctx context.Context) {
	r.Host.Fail(ctx, "sync", "failed to reload stored rule groups", r.Groups.SyncAll(ctx))
	r.resume(ctx)
	if !r.Model.Enabled() {
		return
	}
	names, err := r.opts.Tenants(ctx)
	r.addTenants(names)
	if err != nil { // The other replicas have the same tenants.
		r.Host.Logger.Debug("failed to list the tenants of some ingesters", "err", err)
	}
	if !r.listedStored { // A tenant with no samples left in ingesters needs the model to report its missing GPUs.
		ctx, cancel := host.WithBucketTimeout(ctx)
		defer cancel()
		names, err = r.Host.Catalog.Tenants(ctx)
		r.addTenants(names)
		r.listedStored = err == nil
		r.Host.Fail(ctx, "sync", "failed to list tenants", err)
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

// definitionsOf returns the groups of a tenant, and the errors of loading them.
func (r *Ruler) definitionsOf(tenant string) (list []live.Definition, errs []error) {
	files := r.Model.Files(tenant)
	for _, g := range files.Own {
		list = append(list, live.Define(groups.ID(tenant, g.File, g.Name), tenant, g))
	}
	return append(list, r.Model.Define(files)...), files.Errs
}

func (r *Ruler) definitions(tenants []string) map[string]live.Definition {
	desired := map[string]live.Definition{}
	slices.Sort(tenants)
	for _, name := range slices.Compact(tenants) {
		list, _ := r.definitionsOf(name)
		for _, d := range list {
			desired[d.ID] = d
		}
	}
	return desired
}

// reconcile starts, updates and stops runners.
// suspended holds the tenants that have been deleted.
func (r *Ruler) reconcile(
	ctx context.Context, wg *sync.WaitGroup, desired map[string]live.Definition, suspended map[string]bool,
) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for id, run := range r.runners {
		d, exists := desired[id]
		switch {
		case run.Done():
			delete(r.runners, id)
		case !r.opts.Owns(id):
			run.Stop() // The group has moved, so its series and alerts go on.
		case suspended[run.Tenant()]:
			run.Stop() // Its checkpoint stays for an undo.
		case !exists:
			// Unlike Stop, this tells the runner that the group has been deleted.
			run.Update(nil)
		default:
			run.Update(&d)
		}
	}
	for id, d := range desired {
		if r.runners[id] == nil && !suspended[d.Tenant] && r.opts.Owns(id) {
			r.runners[id] = r.launcher.NewRunner(ctx, d)
			wg.Go(r.runners[id].Run)
		}
	}
	r.groupCount.Set(float64(len(r.runners)))
}

// runWorkers starts a worker for each queue that is this ruler's.
func (r *Ruler) runWorkers(ctx context.Context) {
	var wg sync.WaitGroup
	defer wg.Wait()
	var running sync.Map
	for loop.Sleep(ctx, r.Host.PollInterval) == nil {
		queues, err := late.List(ctx, r.Host.Bucket, "" /* All tenants. */)
		r.Host.Fail(ctx, "recompute", "failed to list late samples", err)
		for name := range queues {
			if _, found := running.Load(name); found || !r.ownsQueue(name) {
				continue
			}
			r.addTenants([]string{name})
			running.Store(name, nil)
			wg.Go(func() {
				defer running.Delete(name)
				r.Recomputer.Work(tenant.NewContext(ctx, name), name, r.Model.Rules, func() bool { return r.ownsQueue(name) })
			})
		}
	}
}

// ownsQueue reports whether this ruler processes a tenant's queue. That falls to the ruler that owns the
// tenant's GPU model, even if there are no GPUs. The ruler must have listed all groups, or it would drop their gaps.
func (r *Ruler) ownsQueue(name string) bool {
	return r.opts.Owns(gpumodel.ID(name)) && r.Groups.Listed() && tenant.Validate(name) == nil && !r.suspended(name)
}

// suspended reports whether nothing may run for a tenant because it has been deleted. Only resume ends that.
func (r *Ruler) suspended(tenant string) bool {
	if r.Host.Catalog.LastSeen(tenant).Deleted() { // Queries and writes keep it current.
		r.deleted.Store(tenant, nil)
	}
	_, ok := r.deleted.Load(tenant)
	return ok
}

// resume ends the suspension of the tenants whose deletion has been undone or completed. It first reloads their rule
// groups from the bucket. Otherwise, cached groups that the deletion has erased would run, and write to the tenant
// again.
func (r *Ruler) resume(ctx context.Context) {
	for key := range r.deleted.Range {
		tenant := key.(string)
		v, _ := r.Host.Catalog.Recheck(ctx, tenant) // After an error, the tenant stays suspended.
		if v.Deleted() {
			continue
		}
		if err := r.Groups.Sync(bucket.WithoutCache(ctx), tenant); err == nil {
			r.deleted.Delete(tenant)
		}
	}
}

func (r *Ruler) suspendedTenants() map[string]bool {
	names, _ := r.Groups.Tenants()
	suspended := map[string]bool{}
	for _, name := range append(names, r.knownTenants()...) {
		if _, seen := suspended[name]; !seen {
			suspended[name] = r.suspended(name)
		}
	}
	return suspended
}
