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

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/varvedb/varve/blocks/days"
	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/series"
)

// Options are what a Compactor needs of its surroundings.
type Options struct {
	Bucket *bucket.Opened
	// Mine tells whether this compactor does the work of this name, which all compactors answer alike as a rule. Where
	// two do the same it is done twice, and nothing else is amiss. Nil: it does all.
	Mine func(work string) bool
	// ReplicaLabels returns the labels that tell a tenant's HA twins apart, which become one series. Queriers evaluate
	// only columns that were made by the same labels. Nil: there are none.
	ReplicaLabels func(tenant string) []string
	// Retention says what is to be deleted.
	Retention  retention.Rules
	Logger     *slog.Logger
	Registerer prometheus.Registerer
	// Now is the clock. Nil means time.Now.
	Now func() time.Time
}

// Compactor merges the columns of a bucket.
type Compactor struct {
	cfg     Config
	bucket  *bucket.Opened
	mine    func(string) bool
	log     *slog.Logger
	now     func() time.Time
	metrics *metrics

	replicaLabels func(tenant string) []string
	retention     retention.Rules

	// What follows belongs to Run.
	known  map[string]*tenantSeen // by name
	rested map[string]*rest       // by work that failed
	// compared and faulty are manifests, by name: those whose files were read back, and those that lack some.
	compared map[string]time.Time
	faulty   map[string]bool
}

// tenantSeen is what was seen of a tenant in the last round.
type tenantSeen struct {
	days     []*days.Manifest
	levels   []*days.Manifest
	blocks   map[ulid.ULID]*bucket.Meta // they do not change
	needless map[string]needless        // objects of columns that nobody needs
	spared   map[string]bool            // manifests, with deletions that are about nothing in them
}

// rest is how long something that failed is let alone.
type rest struct {
	failures int
	until    time.Time
}

// New makes a compactor. It does nothing before Run.
func New(cfg Config, opts Options) (*Compactor, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	if opts.Mine == nil {
		opts.Mine = func(string) bool { return true }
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
		cfg: cfg, bucket: opts.Bucket, mine: opts.Mine, replicaLabels: opts.ReplicaLabels, retention: opts.Retention,
		log: opts.Logger, now: opts.Now, metrics: newMetrics(opts.Registerer),
		known: map[string]*tenantSeen{}, rested: map[string]*rest{},
		compared: map[string]time.Time{}, faulty: map[string]bool{},
	}, nil
}

// Run works until ctx ends. What is wrong is logged and counted, and tried again later.
func (c *Compactor) Run(ctx context.Context) error {
	if err := os.RemoveAll(c.cfg.Dir); err != nil {
		return fmt.Errorf("clear the compactor's folder: %w", err)
	}
	for ctx.Err() == nil {
		if more := c.Round(ctx); more {
			continue
		}
		pause := time.NewTimer(c.cfg.Interval + time.Duration(rand.Int64N(int64(c.cfg.Interval)/10+1)))
		select {
		case <-ctx.Done():
		case <-pause.C:
		}
		pause.Stop()
	}
	return nil
}

// turn is how many jobs one tenant may have done before it is another one's turn.
const turn = 10

// Round looks after each tenant once. It tells whether there is more to do.
func (c *Compactor) Round(ctx context.Context) (more bool) {
	tenants, err := bucket.Tenants(ctx, c.bucket) // who has TSDB blocks
	if err == nil {
		var dated []string
		dated, err = days.Tenants(ctx, c.bucket)
		tenants = append(tenants, dated...)
		slices.Sort(tenants)
		tenants = slices.Compact(tenants)
	}
	if err != nil {
		c.failed(ctx, "", err)
		return false
	}
	known, whole, jobs := map[string]*tenantSeen{}, true, 0
	for _, tenant := range tenants {
		seen := c.known[tenant]
		if seen == nil {
			seen = &tenantSeen{}
		}
		known[tenant] = seen
		did, waiting := true, 0
		for i := 0; did && i < turn; i++ { // what was done makes another plan
			if did, waiting, err = c.tenant(ctx, tenant, seen); err != nil {
				c.failed(ctx, tenant, err)
				whole = false
			}
		}
		if ctx.Err() != nil {
			return false
		}
		more, jobs = more || did, jobs+waiting
	}
	c.known = known // without tenants that are gone
	c.forget()
	c.metrics.waiting.Set(float64(jobs))
	if whole {
		c.metrics.lastRound.Set(float64(c.now().Unix()))
	}
	return more
}

// forget drops what is noted of manifests that are gone, and of work that failed long ago.
func (c *Compactor) forget() {
	there := map[string]bool{}
	for _, seen := range c.known {
		for _, m := range slices.Concat(seen.days, seen.levels) {
			there[m.Name()] = true
		}
	}
	maps.DeleteFunc(c.compared, func(manifest string, _ time.Time) bool { return !there[manifest] })
	maps.DeleteFunc(c.faulty, func(manifest string, _ bool) bool { return !there[manifest] })
	maps.DeleteFunc(c.rested, func(_ string, r *rest) bool { return c.now().Sub(r.until) > damagedFor })
}

// failed logs and counts what went wrong, unless it is that the process ends.
func (c *Compactor) failed(ctx context.Context, tenant string, err error) {
	if ctx.Err() != nil {
		return
	}
	c.metrics.failures.Inc()
	c.log.Error("compaction failed; it will be tried again", "tenant", tenant, "err", err)
}

// work is a job that is due. Its name says which compactor does it.
type work struct {
	name string
	do   func() error
}

// tenant does one job for a tenant, if one is due. waiting is how many there are, whoever does them.
func (c *Compactor) tenant(ctx context.Context, tenant string, seen *tenantSeen) (worked bool, waiting int, err error) {
	// Blocks are listed first: what becomes columns meanwhile is in one of both lists.
	blocks, err := c.blocks(ctx, tenant, seen)
	if err != nil {
		return false, 0, err
	}
	there, err := c.daysOf(ctx, tenant, seen, blocks)
	if err != nil && series.KindOf(err) != series.Corrupt {
		return false, 0, err
	}
	summed, err2 := c.levelsOf(ctx, tenant, seen)
	if err2 != nil {
		return false, 0, err2
	}
	errs := []error{err}
	lost := lostLevels(seen.levels, summed, there.Sound)
	c.reconsider(ctx, tenant, slices.Concat(there.Lost, lost))
	replica := slices.Sorted(slices.Values(c.replicaLabels(tenant)))
	if c.mine(tenant) {
		errs = append(errs,
			c.deleteBlocks(ctx, tenant, blocks, there.Needed), c.clean(ctx, tenant, seen, there, summed, replica))
	}
	var todo []work
	for _, b := range blocks {
		if !days.Have(there.Needed, b.BlockMeta) {
			do := func() error { return c.convert(ctx, tenant, b, there.Needed, replica) }
			todo = append(todo, work{b.ULID.String(), do})
		}
	}
	for _, j := range plan(there, replica, c.cfg, c.now()) {
		do := func() error { return c.merge(ctx, tenant, j, there.Needed, replica) }
		if !anyIn(lost, j.From, j.To) { // else late samples wait until somebody restores the level, or deletes it
			todo = append(todo, work{j.name(), do})
		}
	}
	// Levels come before deletions are forgotten, which they have to know.
	for _, s := range lackLevels(there, summed, lost, replica, c.cfg.Grid) {
		todo = append(todo, work{s.name(), func() error { return c.sumUp(ctx, tenant, s, summed) }})
	}
	more, err := c.rewrites(ctx, tenant, seen, there, summed, replica, len(todo) == 0)
	todo, errs = append(todo, more...), append(errs, err)
	for _, w := range todo {
		done, err := c.do(ctx, tenant, w.name, w.do)
		if errs = append(errs, err); done {
			return true, len(todo), errors.Join(errs...)
		}
	}
	return false, len(todo), errors.Join(errs...)
}

// rewrites returns the work on what is finished: to leave out what is deleted or has expired, and to make months. idle
// tells that there is no other work.
func (c *Compactor) rewrites(
	ctx context.Context, tenant string, seen *tenantSeen, there days.Choice, summed []*days.Manifest, replica []string,
	idle bool,
) (todo []work, err error) {
	erase, err := c.erase(ctx, tenant, seen, there, summed, replica, idle)
	for _, r := range erase {
		if !r.InMonth() {
			todo = append(todo, work{r.name(), func() error { return c.leaveOut(ctx, tenant, r, nil) }})
		}
	}
	expired, err2 := c.expired(ctx, tenant, there, summed, replica)
	for _, r := range expired {
		if !r.InMonth() {
			todo = append(todo, work{r.name(), func() error { return c.leaveOut(ctx, tenant, r, summed) }})
		}
	}
	usable := usableLevels(summed, there.Needed, replica)
	for _, merged := range []bool{true, false} { // days whose HA twins are not merged would spoil the table of the others
		together := func(m *days.Manifest) bool { return m.Merged(replica) == merged }
		for _, m := range planMonths(there.Needed, usable, together, slices.Concat(erase, expired), c.now()) {
			todo = append(todo, work{m.name(), func() error { return c.writeMonth(ctx, tenant, m) }})
		}
	}
	return todo, errors.Join(err, err2)
}

// do does some work, unless it is another compactor's, or has failed of late.
func (c *Compactor) do(ctx context.Context, tenant, name string, work func() error) (done bool, err error) {
	name = tenant + "/" + name
	if ctx.Err() != nil || !c.mine(name) || c.rests(name) {
		return false, nil
	}
	started := time.Now()
	defer func() { c.metrics.seconds.Add(time.Since(started).Seconds()) }()
	if err := work(); err != nil {
		c.letRest(ctx, name)
		return false, err
	}
	delete(c.rested, name)
	return true, nil
}

// rests tells whether some work failed lately.
func (c *Compactor) rests(work string) bool {
	r := c.rested[work]
	return r != nil && c.now().Before(r.until)
}

// letRest lets work that failed alone for a minute, and longer each time, up to an hour.
func (c *Compactor) letRest(ctx context.Context, work string) {
	if ctx.Err() != nil {
		return
	}
	r := c.rested[work]
	if r == nil {
		r = &rest{}
		c.rested[work] = r
	}
	r.until = c.now().Add(min(time.Minute<<min(r.failures, 6), time.Hour))
	r.failures++
}
