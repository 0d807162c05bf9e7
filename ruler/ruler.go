package ruler

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/varvedb/varve/blocks/late"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/ruler/alertmanager"
	"github.com/varvedb/varve/ruler/gpumodel"
	"github.com/varvedb/varve/ruler/groups"
	"github.com/varvedb/varve/ruler/host"
	"github.com/varvedb/varve/ruler/live"
	"github.com/varvedb/varve/ruler/quarantine"
	"github.com/varvedb/varve/ruler/recompute"
)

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
		for host.Sleep(ctx, r.Host.PollInterval) {
			r.poll(ctx)
		}
	})
	wg.Go(func() {
		for r.opts.Ready() != nil {
			if !host.Sleep(ctx, reconcileInterval) {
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
		host.Sleep(ctx, reconcileInterval)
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
		list = append(list, r.launcher.Define(groups.ID(tenant, g.File, g.Name), tenant, g))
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
	for host.Sleep(ctx, r.Host.PollInterval) {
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
