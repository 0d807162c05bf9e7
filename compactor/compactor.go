package compactor

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"os"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/series"
)

// Options holds the dependencies of a Compactor.
type Options struct {
	Bucket *bucket.Client
	// Owns reports whether this compactor is responsible for a job key. If compactors disagree, work is duplicated but
	// remains correct. If nil, the compactor owns all jobs.
	Owns func(key string) bool
	// ReplicaLabels returns the labels used to deduplicate a tenant's HA replicas. Pushdown requires queriers to use
	// the same labels. If nil, nothing is deduplicated.
	ReplicaLabels func(tenant string) []string
	// Retention holds the retention rules of all tenants.
	Retention  retention.Rules
	Logger     *slog.Logger
	Registerer prometheus.Registerer
	// Now defaults to time.Now.
	Now func() time.Time
}

// Compactor maintains the blocks in a bucket. It is not safe for concurrent use.
type Compactor struct {
	cfg     Config
	bucket  *bucket.Client
	owns    func(string) bool
	log     *slog.Logger
	now     func() time.Time
	metrics *metrics

	replicaLabels func(tenant string) []string
	retention     retention.Rules

	tenants  map[string]*tenantState
	backoffs map[string]*backoff // by job key or manifest name
	// verifiedAt and corrupt are keyed by manifest name.
	verifiedAt map[string]time.Time
	corrupt    map[string]bool
}

// tenantState caches per-tenant information between passes.
type tenantState struct {
	raw         []*block.Manifest
	downsampled []*block.Manifest
	candidates  map[string]deletionCandidate // by object name
	unaffected  map[string]bool              // (block, tombstone) pairs known not to match
}

type backoff struct {
	failures int
	until    time.Time
}

// New returns a Compactor. Call Run to start it.
func New(cfg Config, opts Options) (*Compactor, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	if opts.Owns == nil {
		opts.Owns = func(string) bool { return true }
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
	return &Compactor{
		cfg: cfg, bucket: opts.Bucket, owns: opts.Owns, replicaLabels: opts.ReplicaLabels, retention: opts.Retention,
		log: opts.Logger, now: opts.Now, metrics: newMetrics(opts.Registerer),
		tenants: map[string]*tenantState{}, backoffs: map[string]*backoff{},
		verifiedAt: map[string]time.Time{}, corrupt: map[string]bool{},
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
		timer := time.NewTimer(c.cfg.Interval + time.Duration(rand.Int64N(int64(c.cfg.Interval)/10+1)))
		select {
		case <-ctx.Done():
		case <-timer.C:
		}
		timer.Stop()
	}
	return nil
}

// maxJobsPerTenant limits each pass so that one tenant cannot starve the others.
const maxJobsPerTenant = 10

// RunOnce makes one pass over all tenants and reports whether more work may be ready.
func (c *Compactor) RunOnce(ctx context.Context) (more bool) {
	tenants, err := catalog.Tenants(ctx, c.bucket)
	if err != nil {
		c.recordFailure(ctx, "", err)
		return false
	}
	states, succeeded, jobs := map[string]*tenantState{}, true, 0
	for _, tenant := range tenants {
		state := c.tenants[tenant]
		if state == nil {
			state = &tenantState{}
		}
		states[tenant] = state
		ran, pending := true, 0
		for i := 0; ran && i < maxJobsPerTenant; i++ { // replan after each job
			if ran, pending, err = c.compactTenant(ctx, tenant, state); err != nil {
				c.recordFailure(ctx, tenant, err)
				succeeded = false
			}
		}
		if ctx.Err() != nil {
			return false
		}
		more, jobs = more || ran, jobs+pending
	}
	c.tenants = states // drops deleted tenants
	c.pruneState()
	c.metrics.pending.Set(float64(jobs))
	if succeeded {
		c.metrics.lastSuccess.Set(float64(c.now().Unix()))
	}
	return more
}

// pruneState drops the state of deleted blocks and long-expired backoffs.
func (c *Compactor) pruneState() {
	exists := map[string]bool{}
	for _, state := range c.tenants {
		for _, m := range slices.Concat(state.raw, state.downsampled) {
			exists[m.Name()] = true
		}
	}
	maps.DeleteFunc(c.verifiedAt, func(manifest string, _ time.Time) bool { return !exists[manifest] })
	maps.DeleteFunc(c.corrupt, func(manifest string, _ bool) bool { return !exists[manifest] })
	maps.DeleteFunc(c.backoffs, func(_ string, b *backoff) bool { return c.now().Sub(b.until) > recheckInterval })
}

// recordFailure logs and counts err unless the compactor is shutting down.
func (c *Compactor) recordFailure(ctx context.Context, tenant string, err error) {
	if ctx.Err() != nil {
		return
	}
	c.metrics.failures.Inc()
	c.log.Error("compaction failed", "tenant", tenant, "err", err)
}

// job is a unit of work. Its key determines which compactor owns it.
type job struct {
	key string
	run func() error
}

// compactTenant cleans up, plans the tenant's jobs and runs them until one succeeds. pending counts the planned jobs,
// including those owned by other compactors.
func (c *Compactor) compactTenant(ctx context.Context, tenant string, state *tenantState) (ran bool, pending int, err error) {
	raw, err := c.syncRaw(ctx, tenant, state)
	if err != nil && series.KindOf(err) != series.Corrupt {
		return false, 0, err
	}
	downsampled, listErr := c.syncDownsampled(ctx, tenant, state)
	if listErr != nil {
		return false, 0, listErr
	}
	errs := []error{err}
	unreadable := unrecoverable(state.downsampled, downsampled, raw.Intact)
	c.recheckUnreadable(ctx, tenant, slices.Concat(raw.Unreadable, unreadable))
	replicaLabels := slices.Sorted(slices.Values(c.replicaLabels(tenant)))
	if c.owns(tenant) {
		errs = append(errs, c.cleanup(ctx, tenant, state, raw, downsampled, replicaLabels))
	}
	var jobs []job
	for _, j := range planMerges(raw, replicaLabels, c.cfg, c.now()) {
		run := func() error { return c.merge(ctx, tenant, j, raw.Live, replicaLabels) }
		// Defer backfill until an operator restores or deletes an unreadable downsampled block in its range.
		if !anyOverlaps(unreadable, j.From, j.To) {
			jobs = append(jobs, job{j.key(), run})
		}
	}
	// Downsampling must apply tombstones, so pending jobs prevent their removal below.
	for _, s := range planDownsampling(raw, downsampled, unreadable, replicaLabels, c.cfg.BlockRanges) {
		jobs = append(jobs, job{s.key(), func() error { return c.runDownsample(ctx, tenant, s, downsampled) }})
	}
	rewrites, err := c.planRewrites(ctx, tenant, state, raw, downsampled, replicaLabels, len(jobs) == 0)
	jobs, errs = append(jobs, rewrites...), append(errs, err)
	for _, j := range jobs {
		done, err := c.tryJob(ctx, tenant, j.key, j.run)
		if errs = append(errs, err); done {
			return true, len(jobs), errors.Join(errs...)
		}
	}
	return false, len(jobs), errors.Join(errs...)
}

// planRewrites returns the purge, retention and monthly compaction jobs. idle is true if no merge or downsampling job
// is pending.
func (c *Compactor) planRewrites(
	ctx context.Context, tenant string, state *tenantState, raw catalog.LiveSet, downsampled []*block.Manifest, replicaLabels []string,
	idle bool,
) (jobs []job, err error) {
	purges, err := c.planPurges(ctx, tenant, state, raw, downsampled, replicaLabels, idle)
	for _, r := range purges {
		if !r.InMonth() {
			jobs = append(jobs, job{r.key(), func() error { return c.rewrite(ctx, tenant, r, nil) }})
		}
	}
	expired, retentionErr := c.planRetention(ctx, tenant, raw, downsampled, replicaLabels)
	for _, r := range expired {
		if !r.InMonth() {
			jobs = append(jobs, job{r.key(), func() error { return c.rewrite(ctx, tenant, r, downsampled) }})
		}
	}
	usable := queryableDownsampled(downsampled, raw.Live, replicaLabels)
	for _, deduplicated := range []bool{true, false} { // keep non-deduplicated days in a separate series table
		include := func(m *block.Manifest) bool { return m.Deduplicated(replicaLabels) == deduplicated }
		for _, m := range planMonths(raw.Live, usable, include, slices.Concat(purges, expired), c.now()) {
			jobs = append(jobs, job{m.key(), func() error { return c.writeMonth(ctx, tenant, m) }})
		}
	}
	return jobs, errors.Join(err, retentionErr)
}

// tryJob runs a job unless another compactor owns it or it is backing off.
func (c *Compactor) tryJob(ctx context.Context, tenant, key string, run func() error) (done bool, err error) {
	key = tenant + "/" + key
	if ctx.Err() != nil || !c.owns(key) || c.inBackoff(key) {
		return false, nil
	}
	start := time.Now()
	defer func() { c.metrics.seconds.Add(time.Since(start).Seconds()) }()
	if err := run(); err != nil {
		c.extendBackoff(ctx, key)
		return false, err
	}
	delete(c.backoffs, key)
	return true, nil
}

func (c *Compactor) inBackoff(key string) bool {
	b := c.backoffs[key]
	return b != nil && c.now().Before(b.until)
}

// extendBackoff delays a failed job exponentially, from one minute up to one hour.
func (c *Compactor) extendBackoff(ctx context.Context, key string) {
	if ctx.Err() != nil {
		return
	}
	b := c.backoffs[key]
	if b == nil {
		b = &backoff{}
		c.backoffs[key] = b
	}
	b.until = c.now().Add(min(time.Minute<<min(b.failures, 6), time.Hour))
	b.failures++
}
