package history

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"math"
	"path"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/days"
	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/series"
)

// listing is what a tenant has in the bucket at one time. It does not change.
type listing struct {
	at        time.Time
	written   []*days.Manifest // all there are, by time
	whole     []*days.Manifest // those that can be read
	days      []*days.Manifest // those that queries read: see days.Choose
	lost      int              // of these, those that cannot be read
	allSummed []*days.Manifest // levels
	summed    []*days.Manifest // those that can be read
	faulty    []*days.Manifest // the others
	alone     []*days.Manifest // those that have series whose samples have expired

	blocks  map[ulid.ULID]*bucket.Meta // TSDB blocks
	lacking []days.Span                // of those blocks that are in no columns yet

	deletions []*days.Deletion
	finished  sync.Map // by replica labels, joined: what days.Finish returned
}

func (l *listing) empty() bool {
	return len(l.written)+len(l.allSummed)+len(l.lacking)+len(l.deletions) == 0
}

// finish returns what can be evaluated as columns, with HA twins merged by these labels.
func (l *listing) finish(replicaLabels []string) days.Finished {
	key := strings.Join(replicaLabels, "\xff")
	if known, ok := l.finished.Load(key); ok {
		return known.(days.Finished)
	}
	finished := days.Finish(l.whole, l.days, l.summed, replicaLabels)
	finished.Spare = days.Spares(l.summed, l.faulty, replicaLabels)
	l.finished.Store(key, finished)
	return finished
}

// newListing makes a list, without what rules no longer keep. Days that are faulty, by their names, replace no others,
// which may still be there.
func newListing(
	at time.Time, written, summed []*days.Manifest, blocks map[ulid.ULID]*bucket.Meta, faulty map[string]time.Time,
	rules retention.Rules,
) *listing {
	isFaulty := func(m *days.Manifest) bool {
		_, ok := faulty[m.Name()]
		return ok || m.Window < 0
	}
	choice := days.Choose(written, nil, isFaulty)
	sound := slices.DeleteFunc(slices.Clone(summed), isFaulty)
	view := func(all []*days.Manifest) []*days.Manifest { return rules.View(all, sound, at) }
	next := &listing{
		at: at, written: written, whole: view(choice.Sound), days: view(choice.Read()), lost: len(choice.Lost),
		blocks: blocks, allSummed: summed, summed: view(sound),
		faulty: view(slices.DeleteFunc(slices.Clone(summed), func(m *days.Manifest) bool { return !isFaulty(m) })),
	}
	next.alone = days.Alone(next.days, next.summed)
	for id, m := range blocks {
		switch {
		case m.Thanos.Downsample.Resolution > 0: // it has no samples
		case m.ULID != id: // it cannot be read: it may have anything older than itself
			next.lacking = append(next.lacking, days.Span{From: math.MinInt64, To: int64(id.Time())})
		case !days.Have(choice.Needed, m.BlockMeta):
			next.lacking = append(next.lacking, days.Span{From: m.MinTime, To: max(m.MaxTime, m.MinTime+1)})
		}
	}
	return next
}

// lister knows what each tenant that is asked for has in the bucket.
type lister struct {
	cfg    Config
	bucket objstore.BucketReader
	log    *slog.Logger
	now    func() time.Time
	// retention returns the rules of a tenant.
	retention func(tenant string) retention.Rules
	failures  prometheus.Counter // of readings
	damage    prometheus.Counter // found by queries

	life  context.Context // of readings, ended by stop
	stop  context.CancelFunc
	tasks sync.WaitGroup // readings
	slots chan struct{}  // of readings, whoever's they are; it has one for each that goes on

	mu      sync.Mutex // guards tenants, and the start of tasks against close
	tenants map[string]*tenantList
}

// mostReadings is how many lists are read at one time.
const mostReadings = 16

func newLister(cfg Config, opts Options, m *counters) *lister {
	l := &lister{
		cfg: cfg, bucket: opts.Bucket, log: opts.Logger, now: opts.Now, retention: opts.Retention.Of,
		failures: m.listFailures, damage: m.damage,
		slots: make(chan struct{}, mostReadings), tenants: map[string]*tenantList{},
	}
	l.life, l.stop = context.WithCancel(context.Background())
	return l
}

// close ends all readings and waits for them.
func (l *lister) close() {
	l.mu.Lock()
	l.stop()
	l.mu.Unlock()
	l.tasks.Wait()
}

// tenantList is a tenant's list and its making.
type tenantList struct {
	name    string
	current atomic.Pointer[listing]
	lastUse atomic.Int64 // Unix ms
	// turn is held while the list is read anew. It guards failed and failure, and what was read: after a failure, the next
	// reading goes on from there.
	turn    chan struct{}
	failed  time.Time
	failure error
	written []*days.Manifest
	summed  []*days.Manifest
	blocks  map[ulid.ULID]*bucket.Meta

	mu     sync.Mutex           // guards faulty, and writes of current
	faulty map[string]time.Time // days in which queries found damage of late, and when they did
}

// empty tells whether nothing is known of the tenant that would be missed: it may
// be no more than a name that somebody made up.
func (t *tenantList) empty() bool {
	current := t.current.Load()
	return current == nil || current.empty()
}

// retryAfter is how long a failure to list answers for the next attempts: a query
// must not wait for a bucket that hung for the one before it.
const retryAfter = 5 * time.Second

// get returns the tenant's list, read anew if it is missing or overdue. While the
// bucket cannot be listed an older list serves, up to its bound.
func (l *lister) get(ctx context.Context, tenant string) (*listing, error) {
	t := l.tenant(tenant)
	current := t.current.Load()
	if current != nil && l.now().Sub(current.at) <= l.overdue(current) {
		return current, nil
	}
	err := l.refresh(ctx, t, false)
	current = t.current.Load()
	switch {
	case err == nil:
		return current, nil
	case current != nil && l.now().Sub(current.at) <= l.cfg.MaxListAge:
		return current, nil
	case current != nil:
		return nil, series.Errorf(series.Unavailable,
			"the list of days of tenant %s is of %s, older than %s, and cannot be read anew: %w",
			tenant, current.at.UTC().Format(time.RFC3339), l.cfg.MaxListAge, err)
	default:
		return nil, series.Errorf(series.Unavailable, "list the days of tenant %s: %w", tenant, err)
	}
}

// overdue is the age beyond which a list is read anew before it answers. Empty lists
// are not kept up to date, so that they answer for less long.
func (l *lister) overdue(list *listing) time.Duration {
	if list.empty() {
		return l.cfg.RefreshInterval
	}
	return 2 * l.cfg.RefreshInterval
}

// refresh reads the tenant's list anew, one reading at a time; who waited for another's
// success is content with it. Without force a failure of moments ago stands. The
// reading goes on when ctx ends: its result is the next caller's.
func (l *lister) refresh(ctx context.Context, t *tenantList, force bool) error {
	before := t.current.Load()
	if err := take(ctx, t.turn); err != nil {
		return err
	}
	if !force {
		if current := t.current.Load(); current != nil && (before == nil || current.at.After(before.at)) {
			<-t.turn
			return nil
		}
		if err := t.failure; err != nil && l.now().Sub(t.failed) < retryAfter {
			<-t.turn
			return err
		}
	}
	if err := take(ctx, l.slots); err != nil {
		<-t.turn
		return err
	}
	done := make(chan error, 1)
	l.start(func() {
		done <- l.attempt(t)
		<-l.slots
		<-t.turn
	})
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// take puts a token into c.
func take(ctx context.Context, c chan struct{}) error {
	select {
	case c <- struct{}{}:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// start runs f in the background, or, when the lister is closed, at once: f ends soon then.
func (l *lister) start(f func()) {
	l.mu.Lock()
	closed := l.life.Err() != nil
	if !closed {
		l.tasks.Go(f)
	}
	l.mu.Unlock()
	if closed {
		f()
	}
}

// attempt reads the list within its time. The caller holds t's turn.
func (l *lister) attempt(t *tenantList) error {
	ctx, cancel := context.WithTimeout(l.life, l.cfg.RefreshTimeout)
	defer cancel()
	err := l.readList(ctx, t)
	switch {
	case l.life.Err() != nil:
		return series.Errorf(series.Unavailable, "list days: the store is closing")
	case err != nil:
		l.failures.Inc()
		t.failed, t.failure = l.now(), err
		return err
	}
	t.failure = nil
	return nil
}

// readList reads the tenant's next list. A list without some of the days would lack samples.
func (l *lister) readList(ctx context.Context, t *tenantList) error {
	at := l.now()
	// Blocks are listed first: what a compactor writes as columns meanwhile is in one of both lists.
	if err := l.readBlocks(ctx, t); err != nil {
		return err
	}
	written, err := days.List(ctx, l.bucket, t.name, t.written)
	t.written = written
	if err != nil && series.KindOf(err) != series.Corrupt {
		return err
	}
	if err != nil { // queries of that day meet it
		l.log.Error("not all days can be read", "tenant", t.name, "err", err)
	}
	t.summed, err = days.ListLevels(ctx, l.bucket, t.name, t.summed)
	if err != nil && series.KindOf(err) != series.Corrupt {
		return err
	}
	if err != nil { // samples are read instead
		l.log.Error("not all levels of days can be read", "tenant", t.name, "err", err)
	}
	deletions, err := days.Deletions(ctx, l.bucket, t.name)
	if err != nil && series.KindOf(err) != series.Corrupt { // which was logged above
		return err
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	maps.DeleteFunc(t.faulty, func(_ string, found time.Time) bool { return at.Sub(found) >= asideFor })
	next := newListing(at, written, t.summed, t.blocks, t.faulty, l.retention(t.name))
	next.deletions = deletions
	t.current.Store(next)
	return nil
}

// readBlocks finds out which TSDB blocks the tenant has in the bucket: see compactor. Most tenants have none.
func (l *lister) readBlocks(ctx context.Context, t *tenantList) error {
	blocks := map[ulid.ULID]*bucket.Meta{}
	err := l.bucket.Iter(ctx, t.name+"/", func(name string) error {
		id, err := ulid.ParseStrict(path.Base(name))
		if err != nil || !strings.HasSuffix(name, "/") {
			return nil
		}
		m := t.blocks[id]
		if m == nil || m.ULID != id { // one that could not be read may have been mended
			m, err = l.readBlock(ctx, t.name, id)
		}
		if m != nil {
			blocks[id] = m
		}
		return err
	})
	if err != nil {
		maps.Copy(blocks, t.blocks)
		err = fmt.Errorf("list the bucket's folder %s: %w", t.name, err)
	}
	t.blocks = blocks
	return err
}

// readBlock returns the meta.json of a block. It is nil if there is none, or if somebody wants the block deleted, and
// empty if it cannot be understood.
func (l *lister) readBlock(ctx context.Context, tenant string, id ulid.ULID) (*bucket.Meta, error) {
	m, err := bucket.ReadMeta(ctx, l.bucket, tenant, id)
	switch {
	case l.bucket.IsObjNotFoundErr(err): // its upload has not ended, or it is being deleted
		return nil, nil
	case series.KindOf(err) == series.Corrupt:
		l.log.Error("a block cannot be read, and answers may lack what it has", "tenant", tenant, "block", id, "err", err)
		m = &bucket.Meta{}
	case err != nil:
		return nil, err
	}
	mark, err := bucket.ReadMark(ctx, l.bucket, tenant, id)
	if l.bucket.IsObjNotFoundErr(err) || series.KindOf(err) == series.Corrupt {
		return m, nil
	}
	if err != nil || !mark.ByCompactor() {
		return nil, err
	}
	return m, nil
}

// asideFor is how long a day stays set aside in which a query found damage, before queries read it again.
const asideFor = 15 * time.Minute

// setAside marks a day of which a query could not read the columns, for a while: see newListing. Where others do not
// have its samples, queries go on to read it.
func (l *lister) setAside(tenant string, m *days.Manifest, fault error) {
	t := l.tenant(tenant)
	t.mu.Lock()
	defer t.mu.Unlock()
	if _, known := t.faulty[m.Name()]; known {
		return
	}
	if t.faulty == nil {
		t.faulty = map[string]time.Time{}
	}
	t.faulty[m.Name()] = l.now()
	l.damage.Inc()
	l.log.Error("columns of a day cannot be read", "tenant", tenant, "day", m.Name(), "err", fault)
	if last := t.current.Load(); last != nil {
		next := newListing(last.at, last.written, last.allSummed, last.blocks, t.faulty, l.retention(tenant))
		next.deletions = last.deletions
		t.current.Store(next)
	}
}
