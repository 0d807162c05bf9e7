package compactor

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/loop"
)

// Ingesters may still have the samples of a deletion, and would upload them after its end.
type Ingesters interface {
	// CheckDeleted returns nil only if no ingester has any of the samples that a deletion masks.
	CheckDeleted(ctx context.Context, tenant string, deletion block.StoredTombstone) error
	// DropTenant has all ingesters drop a tenant that is being erased. It returns nil only once they have.
	DropTenant(ctx context.Context, tenant string) error
}

// Options holds the dependencies of a Compactor.
type Options struct {
	Bucket *bucket.Client
	// Catalog defaults to one of its own for Bucket.
	Catalog *catalog.Catalog
	// Owns reports whether this compactor is responsible for a job key. If compactors disagree, work is duplicated but
	// remains correct. If nil, the compactor owns all jobs.
	Owns func(key string) bool
	// OnStandby reports whether other members currently do all the work, so that Owns is false for every key. The
	// compactor then reads nothing, and holds no manifests. If nil, it is never on standby.
	OnStandby func() bool
	// ReplicaLabels returns the labels used to deduplicate a tenant's HA replicas. Direct scans require queriers to use
	// the same labels. If nil, nothing is deduplicated.
	ReplicaLabels func(tenant string) []string
	// Ingesters is nil if there are none.
	Ingesters Ingesters
	// Reload, if set, makes all queriers read the catalog of a tenant that is being erased, and clear their caches.
	Reload func(ctx context.Context, tenant string) error
	// Retention may return other rules at any time. A change restarts the undo window.
	Retention  retention.Func
	Logger     *slog.Logger
	Registerer prometheus.Registerer
	// Now defaults to time.Now. It decides what to hide, but never when that becomes irreversible.
	Now func() time.Time
	// Uptime is a monotonic clock, which ends undo windows and deletion delays. It defaults to the time since New.
	Uptime func() time.Duration
}

// Compactor maintains the blocks in a bucket. It is not safe for concurrent use.
type Compactor struct {
	cfg     Config
	opts    Options
	metrics *metrics
	// Only these two functions look into the Parquet files of raw days. A simulation replaces them with cheaper ones.
	writeShard        func(*workspace, context.Context, *build.Plan, int, []*block.Manifest) (*block.Manifest, error)
	hasMatchingSeries func(context.Context, *scan.Reader, string, *block.Manifest, block.Tombstone) (bool, error)

	tenants  map[string]*tenantState
	backoffs map[string]backoff // By job key or manifest name.
	// verifiedAt and corrupt are keyed by manifest name.
	verifiedAt map[string]time.Duration // In uptime.
	corrupt    map[string]bool
	markMu     sync.Mutex // Serializes markCorrupt, the only access to these two while shards are being written.
}

// tenantState caches per-tenant information between passes.
type tenantState struct {
	catalog.Listing // The most recent listing, including corrupt blocks.
	stopwatch       stopwatch
	unreferenced    map[string]sighting // By object name.
	nextScan        time.Duration       // The uptime at which findOrphans is due.
	masksData       map[string]bool     // Whether a block has data that a tombstone masks, by block and tombstone.
	reclaimable     map[string]int64    // Bytes that a retention filter would free, by block and filter.
	stagingDirs     map[string]bool     // Staging directories of the most recently planned jobs.

	lateSamples map[string]bool   // Whether a merge would add samples to an expired series, by its blocks.
	heldDays    []block.TimeRange // Days that are not compacted because of such samples.
	unevaluable int               // Blocks on which a retention rule cannot be evaluated.
	overdue     overdueWork
}

// tenantView is a tenant's blocks at the time that its jobs are planned.
type tenantView struct {
	name          string
	state         *tenantState
	version       *catalog.Version
	ages          map[int64]time.Duration // See stopwatch.
	now           time.Time
	replicaLabels []string          // Sorted.
	undoable      []*block.Manifest // Results of rule backfills that can be undone. periods and days omit them.
	periods       *catalog.Periods
	days          []*catalog.Period                // Oldest first.
	deletable     map[*block.Manifest]block.Filter // Caches Compactor.deletable.

	// tombstones holds the tombstones of deletions and of the undoable rule backfills. Only final tombstones are also
	// attached to the blocks; see splitTombstones.
	tombstones []*block.Tombstone
}

type backoff struct {
	failures int
	until    time.Duration // In uptime.
}

// New returns a Compactor. Call Run to start it.
func New(cfg Config, opts Options) (*Compactor, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	if opts.Owns == nil {
		opts.Owns = func(string) bool { return true }
	}
	if opts.OnStandby == nil {
		opts.OnStandby = func() bool { return false }
	}
	if opts.ReplicaLabels == nil {
		opts.ReplicaLabels = func(string) []string { return nil }
	}
	if opts.Logger == nil {
		opts.Logger = slog.New(slog.DiscardHandler)
	}
	if opts.Now == nil {
		opts.Now = time.Now
	}
	if opts.Uptime == nil {
		start := time.Now()
		opts.Uptime = func() time.Duration { return time.Since(start) }
	}
	if opts.Catalog == nil {
		opts.Catalog = catalog.New(opts.Bucket)
	}
	return &Compactor{
		cfg: cfg, opts: opts, metrics: newMetrics(opts.Registerer),
		writeShard: (*workspace).write, hasMatchingSeries: hasMatchingSeries,
		tenants: map[string]*tenantState{}, backoffs: map[string]backoff{},
		verifiedAt: map[string]time.Duration{}, corrupt: map[string]bool{},
	}, nil
}

// Run compacts until ctx is canceled. Failed jobs are logged and retried with backoff.
func (c *Compactor) Run(ctx context.Context) error {
	if err := os.RemoveAll(c.cfg.Dir); err != nil {
		return fmt.Errorf("clear compactor directory: %w", err)
	}
	for ctx.Err() == nil {
		if more := c.RunOnce(ctx); more {
			continue
		}
		jitter := rand.N(c.cfg.Interval/10 + 1)
		_ = loop.Sleep(ctx, c.cfg.Interval+jitter)
	}
	return nil
}

// maxJobsPerTenant limits each pass so that one tenant cannot starve the others.
const maxJobsPerTenant = 10

// RunOnce makes one pass over all tenants and reports whether more work may be ready.
func (c *Compactor) RunOnce(ctx context.Context) (more bool) {
	if c.opts.OnStandby() {
		// Forgetting is as safe as a restart: it can only delay a deletion. The members that do the work report on it,
		// so this one reports none, and is not stalled.
		clear(c.backoffs)
		c.finishPass(map[string]*tenantState{}, 0, true)
		return false
	}

	tenants, err := c.opts.Catalog.Tenants(ctx)
	if err != nil {
		c.recordFailure(ctx, "", err)
		return false
	}
	// Jobs that cannot be committed would only fill the bucket with orphans.
	if err := c.opts.Bucket.CheckCommits(ctx); err != nil {
		c.recordFailure(ctx, "", err)
		return false
	}

	states := map[string]*tenantState{}
	succeeded := !c.awaitsRetry()
	jobs := 0
	for _, tenant := range tenants {
		state := cmp.Or(c.tenants[tenant], &tenantState{})
		states[tenant] = state
		ran := true
		pending := 0
		for i := 0; ran && i < maxJobsPerTenant; i++ { // Replan after each job.
			ran, pending, err = c.compactTenant(ctx, tenant, state)
			if err != nil {
				c.recordFailure(ctx, tenant, err)
				succeeded = false
			}
		}
		if ctx.Err() != nil {
			return false
		}
		if state.Version != nil {
			c.reportOverdue(c.newView(tenant, state))
		}
		more = more || ran
		jobs += pending
	}

	c.finishPass(states, jobs, succeeded)
	return more
}

// finishPass keeps the state of only the given tenants, and updates the metrics.
func (c *Compactor) finishPass(states map[string]*tenantState, pendingJobs int, succeeded bool) {
	c.tenants = states
	c.pruneState()
	c.metrics.pendingJobs.Set(float64(pendingJobs))
	c.metrics.observeTenants(states)
	if succeeded {
		c.metrics.lastSuccess.Set(float64(c.opts.Now().Unix()))
	}
}

// pruneState drops the state of deleted blocks and long-expired backoffs.
func (c *Compactor) pruneState() {
	exists := map[string]bool{}
	for _, state := range c.tenants {
		for _, m := range state.All() {
			exists[m.Name()] = true
		}
	}
	maps.DeleteFunc(c.verifiedAt, func(manifest string, _ time.Duration) bool { return !exists[manifest] })
	maps.DeleteFunc(c.corrupt, func(manifest string, _ bool) bool { return !exists[manifest] })
	maps.DeleteFunc(c.backoffs, func(_ string, b backoff) bool { return c.opts.Uptime()-b.until > recheckInterval })
}

// recordFailure logs and counts err unless the compactor is shutting down.
func (c *Compactor) recordFailure(ctx context.Context, tenant string, err error) {
	if ctx.Err() != nil {
		return
	}
	c.metrics.failures.Inc()
	c.opts.Logger.Error("compaction failed", "tenant", tenant, "err", err)
}

// job writes one block.
type job interface {
	// key identifies the job within a tenant and determines which compactors own its shards.
	key() string
	// describe names the operation in errors.
	describe() string
	// plan describes the block, with inputs that it opens in w. It does no I/O, and is called again for each shard.
	plan(c *Compactor, t *tenantView, w *workspace) output
}

// compactTenant cleans up, plans the tenant's jobs and runs them until one makes progress. pending counts the planned
// jobs, including those owned by other compactors.
func (c *Compactor) compactTenant(
	ctx context.Context, tenant string, state *tenantState,
) (ran bool, pending int, err error) {
	ctx = bucket.WithPass(ctx) // The listings below share one check of whether the cached ones are still valid.
	t, err := c.syncTenant(ctx, tenant, state)
	if t == nil || t.version.Number == 0 { // Number is 0 if the catalog has no commits.
		return false, 0, err
	}
	errs := []error{err}
	for _, p := range t.periods.All() {
		c.recheckUnreadable(ctx, tenant, slices.Concat(p.Unreadable, p.Unrecoverable))
	}
	// Only the tenant's owner maintains its catalog. All compactors plan its jobs, whose shards have their own owners.
	if c.opts.Owns(tenant) {
		t, err = c.maintain(ctx, t)
		errs = append(errs, err)
		if t == nil {
			return false, 0, errors.Join(errs...)
		}
	}
	if t.version.Erasing() {
		return false, 0, errors.Join(errs...)
	}

	jobs, err := c.planJobs(ctx, t)
	errs = append(errs, err)
	tasks := make([]*task, len(jobs))
	state.stagingDirs = map[string]bool{}
	for i, j := range jobs {
		tasks[i] = c.newTask(t, j)
		state.stagingDirs[tasks[i].stagingDir] = true
	}

	for _, task := range tasks {
		done, err := c.tryTask(ctx, task)
		errs = append(errs, err)
		if done {
			return true, len(jobs), errors.Join(errs...)
		}
	}
	return false, len(jobs), errors.Join(errs...)
}

// maintain runs all steps and returns the resulting view, or nil if a commit has failed or the catalog is damaged.
func (c *Compactor) maintain(ctx context.Context, t *tenantView) (*tenantView, error) {
	var errs []error
	// Once a deletion of the whole tenant is final ("erasing"), the erasure steps run instead of the usual ones.
	for _, step := range slices.Concat(ifErasing(false, c.steps()), ifErasing(true, c.erasureSteps())) {
		var err error
		t, err = c.runStep(ctx, t, step)
		if t == nil {
			return nil, err
		}
		errs = append(errs, err)
	}
	return t, errors.Join(errs...)
}

// runStep is like maintain for one step. It repeats the step if another commit, such as an upload, gets in before the
// step's own. After a few such conflicts it gives up, so that jobs can run.
func (c *Compactor) runStep(ctx context.Context, t *tenantView, step step) (*tenantView, error) {
	const maxAttempts = 5
	for range maxAttempts { // Steps cache their slow work, so later attempts are quick.
		commit, stepErr := step(ctx, t)
		if errors.Is(stepErr, catalog.ErrDamaged) {
			return nil, stepErr
		}
		if commit == nil {
			return t, stepErr
		}
		err := c.commit(ctx, t, commit)
		conflict := errors.Is(err, catalog.ErrConflict)
		if err != nil && !conflict {
			return nil, err
		}
		t, err = c.syncTenant(ctx, t.name, t.state)
		if t == nil {
			return nil, err
		}
		if !conflict {
			return t, stepErr
		}
	}
	return t, fmt.Errorf("clean up: %w", catalog.ErrConflict)
}

// commit makes a commit on top of exactly the version that it was planned from, or returns catalog.ErrConflict.
// The exception is a commit that only records an observation: deleted objects, ages or orphans. Observations can take
// hours to make, and also hold for later versions of the same epoch, that is, until an operator resets the catalog.
func (c *Compactor) commit(ctx context.Context, t *tenantView, commit *catalog.Commit) error {
	isObservation := len(commit.Deleted) > 0 || len(commit.Ages) > 0 || commit.Kind == catalog.KindOrphans
	v, err := c.opts.Catalog.Update(ctx, t.name, func(v *catalog.Version) (*catalog.Commit, error) {
		if v.Epoch != t.version.Epoch || (v.ID != t.version.ID && !isObservation) {
			return nil, catalog.ErrConflict
		}
		return commit, nil
	})
	if err != nil {
		return err
	}
	if commit.Kind != catalog.KindCleanup {
		c.opts.Logger.Info("updated catalog",
			"tenant", t.name, "commit", v.Number, "kind", commit.Kind, "reason", commit.Reason)
	}
	return nil
}

// syncTenant reads the tenant's catalog. If some raw manifests are corrupt, it returns both a usable view and an error.
// Corrupt downsampled blocks are only logged, because they are rebuilt if their raw data still exists.
func (c *Compactor) syncTenant(ctx context.Context, tenant string, state *tenantState) (*tenantView, error) {
	var err error
	if state.Listing, err = c.opts.Catalog.Load(ctx, tenant, state.Listing); err != nil {
		return nil, err
	}
	if err := state.CheckVersion(); err != nil {
		return nil, fmt.Errorf("skip tenant: %w", err)
	}
	if state.DownsampledDamage != nil {
		c.opts.Logger.Error("damaged downsampled manifest", "tenant", tenant, "err", state.DownsampledDamage)
	}
	return c.newView(tenant, state), state.RawDamage
}

func (c *Compactor) newView(tenant string, state *tenantState) *tenantView {
	v := state.Version
	t := &tenantView{
		name: tenant, state: state, version: v, ages: state.stopwatch.ages(v, c.opts.Uptime()), now: c.opts.Now(),
		replicaLabels: c.replicaLabels(tenant),
	}
	// Prefer the labels that the tenant's owner has committed in recordSettings. Compactors with different flags would
	// otherwise undo each other's work.
	if v.Settings != nil {
		t.replicaLabels = v.Settings.ReplicaLabels
	}

	// A job applies the tombstones attached to its inputs, so attach only those that can no longer be undone. Likewise,
	// no job may merge the results of an undoable rule backfill, which an undo withdraws as whole blocks.
	var final []*block.Tombstone
	t.tombstones, final = splitTombstones(state.Listing)
	state.Listing = state.WithTombstones(final)
	l := state.Listing
	t.undoable, l.Raw = v.SplitUndoable(l.Raw)
	t.periods = l.Periods(catalog.PeriodOptions{ReplicaLabels: t.replicaLabels, IsCorrupt: c.isCorrupt})
	t.days = t.periods.Days(c.cfg.blockRanges)
	return t
}

func (c *Compactor) isCorrupt(m *block.Manifest) bool { return m.Err() != nil || c.corrupt[m.Name()] }

func (c *Compactor) replicaLabels(tenant string) []string {
	return slices.Sorted(slices.Values(c.opts.ReplicaLabels(tenant)))
}

// tryTask runs a task unless it is backing off, and reports whether that made progress. A failed task backs off
// exponentially, from one minute up to one hour.
func (c *Compactor) tryTask(ctx context.Context, t *task) (progress bool, err error) {
	key := t.ownerKey()
	if ctx.Err() != nil || c.inBackoff(key) {
		return false, nil
	}
	start := time.Now()
	progress, err = t.run(ctx)
	c.metrics.jobSeconds.Add(time.Since(start).Seconds())
	if errors.Is(err, catalog.ErrConflict) {
		// This counts as progress, so that the tenant is planned again at once, without a backoff.
		c.opts.Logger.Info("discarding block, its inputs have changed", "tenant", t.tenant.name, "job", t.job.describe())
		return true, nil
	}
	if err == nil {
		delete(c.backoffs, key)
		return progress, nil
	}
	if ctx.Err() == nil {
		failures := c.backoffs[key].failures
		delay := loop.Backoff(time.Minute, time.Hour, failures)
		c.backoffs[key] = backoff{failures: failures + 1, until: c.opts.Uptime() + delay}
	}
	return false, fmt.Errorf("%s: %w", t.job.describe(), err)
}

// awaitsRetry reports whether a failed task is backing off. A pass that skips one does not count as successful.
func (c *Compactor) awaitsRetry() bool {
	for key, b := range c.backoffs {
		if b.failures > 0 && c.inBackoff(key) { // Entries without failures only pace recheckUnreadable.
			return true
		}
	}
	return false
}

func (c *Compactor) inBackoff(key string) bool { return c.opts.Uptime() < c.backoffs[key].until }
