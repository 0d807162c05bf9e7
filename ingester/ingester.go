// Package ingester holds recent samples: a Prometheus TSDB for each tenant, with its
// WAL, head and recent blocks on local disk. It cuts blocks, puts what is in them into
// the bucket as columns, and answers queries for what it holds. It knows no HTTP and no peers.
package ingester

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"
	"github.com/prometheus/prometheus/tsdb/fileutil"
	"github.com/thanos-io/objstore"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
	"github.com/varvedb/varve/pkg/tenant"
)

// Options are what an Ingester needs of its surroundings.
type Options struct {
	Bucket     objstore.Bucket
	Logger     *slog.Logger
	Registerer prometheus.Registerer
	// Now is the clock. Nil means time.Now.
	Now func() time.Time
	// FreeDisk returns the bytes free on the file system of a folder. Nil asks the
	// operating system.
	FreeDisk func(dir string) (int64, error)
	// DiskInterval is how often the disk is checked for free space and deleted folders. 0 means each second.
	DiskInterval time.Duration
	// Heap returns what this process' heap holds. Nil asks the runtime.
	Heap func() heap
	// ReplicaLabels returns the labels that tell a tenant's HA twins apart. Nil: there are none.
	ReplicaLabels func(tenant string) []string
	// Slots names the labels that decide a series' slot, for Held. Nil: there is no cluster.
	SlotKeys *slots.Keys
	// HeldGrew, if it is set, is called when Held has a slot more. It must not block.
	OnSlotAdded func()
	// Damaged, if it is set, is called when samples turn out to be lost that were acknowledged and may not be in the bucket, while
	// the disk still shows it. If it returns an error the disk stays as it is, the tenant cannot be opened, and both are tried again.
	// Nil: nobody else has copies, so answers about their time carry a warning.
	OnDataLoss func() error
	// PowerLost tells that the machine was started anew while an earlier process was at work here. The end of its logs may
	// never have come to the disk, and what is there shows no damage. In a cluster others have copies: see Damaged.
	HostCrashed bool
	// LowerFloor, if it is set, is called before a sample is stored that is older (Unix ms) than Ingester.Floor. It returns nil once nobody relies on
	// there being none. The first SetFloor says what an earlier process of this ingester has promised; until then it is called for each request.
	LowerWatermark func(ctx context.Context, oldest int64) error
	// Owned, if it is set, returns the slots that this ingester owns now. Config.MaxSeries is then
	// about the tenant's series in the whole cluster. It takes Slots.
	OwnedSlots func() slots.Set
	// Elsewhere returns the slots of which other ingesters hold samples now: series of these may be known although they are new here. Nil means all
	// slots. It must not block.
	PeerSlots func() slots.Set
}

// Ingester holds the recent samples of all tenants.
type Ingester struct {
	cfg       Config
	bucket    objstore.Bucket
	log       *slog.Logger
	now       func() time.Time
	freeDisk  func(dir string) (int64, error)
	heap      func() heap
	metrics   *metrics
	writes    sync.Pool // of *write
	held      held
	announced atomic.Pointer[announcement] // nil: of all slots
	floor     floor
	owned     func() slots.Set // nil: limits are for this ingester alone
	elsewhere func() slots.Set
	damaged   func() error
	powerLost bool
	tenure    tenure

	replicaLabels func(tenant string) []string
	diskInterval  time.Duration

	ready    atomic.Bool
	stopping atomic.Bool
	leaving  atomic.Bool           // no more writes are taken, for good
	appends  sync.RWMutex          // held for reading by each Append, and for writing to wait until there are none
	uploads  atomic.Int64          // blocks that this process has put into the bucket
	noDisk   atomic.Pointer[error] // why the disk takes no writes, by checkDisk
	free     atomic.Int64          // bytes on the disk, by checkDisk
	memory   sync.Mutex            // held by checkMemory
	room     sync.Mutex            // held by MakeRoom
	memFull  atomic.Bool
	fullFrom atomic.Int64  // Unix ms: since when memFull
	wanted   chan struct{} // room in memory, now
	found    atomic.Int64  // tenants on disk, at start
	replayed atomic.Int64  // of them, those that are done

	mu      sync.RWMutex // guards tenants and stripes
	tenants map[string]*tenantDB
	stripes int // of all heads that are open

	life context.Context // ends with Close, or when Start is told to give up
	stop context.CancelFunc
	done sync.WaitGroup

	locking sync.Mutex        // guards the two below
	lock    fileutil.Releaser // of the folder; nil: this process does not have it
	locked  os.FileInfo       // the file of lock
}

// lockFile is held while a process uses the folder: a second one would repair, that
// is rewrite, the logs that the first appends to. No tenant can have this name.
const lockFile = "lock~"

// New makes an ingester; it does nothing before Start.
func New(cfg Config, opts Options) (*Ingester, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	i := &Ingester{
		cfg:       cfg,
		bucket:    opts.Bucket,
		log:       opts.Logger,
		now:       opts.Now,
		freeDisk:  opts.FreeDisk,
		heap:      opts.Heap,
		wanted:    make(chan struct{}, 1),
		tenants:   map[string]*tenantDB{},
		held:      held{keys: opts.SlotKeys, grew: opts.OnSlotAdded},
		floor:     floor{lower: opts.LowerWatermark},
		owned:     opts.OwnedSlots,
		elsewhere: opts.PeerSlots,
		damaged:   opts.OnDataLoss,
		powerLost: opts.HostCrashed,

		replicaLabels: opts.ReplicaLabels,
		diskInterval:  cmp.Or(opts.DiskInterval, time.Second),
	}
	if i.replicaLabels == nil {
		i.replicaLabels = func(string) []string { return nil }
	}
	if i.elsewhere == nil {
		i.elsewhere = slots.All
	}
	if i.now == nil {
		i.now = time.Now
	}
	if i.freeDisk == nil {
		i.freeDisk = disk.Free
	}
	if i.heap == nil {
		i.heap = heapNow
	}
	i.held.bits.Store(new(slotBits))
	i.floor.begin()
	i.life, i.stop = context.WithCancel(context.Background())
	i.writes.New = func() any { return &write{} }
	i.metrics = newMetrics(opts.Registerer, i)
	return i, nil
}

// Lock takes the folder for this process until Close. It is an error if another one has it.
func (i *Ingester) Lock() error {
	if err := os.MkdirAll(i.cfg.Dir, 0o777); err != nil {
		return fmt.Errorf("make ingester's folder: %w", err)
	}
	i.locking.Lock()
	defer i.locking.Unlock()
	if i.lock != nil {
		return nil
	}
	return i.lockAnew()
}

// lockAnew locks the folder as it is now. The caller holds locking.
func (i *Ingester) lockAnew() error {
	lock, _, err := fileutil.Flock(filepath.Join(i.cfg.Dir, lockFile))
	if err != nil {
		return fmt.Errorf("lock %s: %w; another process may have it, and --storage.path is for one only", i.cfg.Dir, err)
	}
	info, err := os.Stat(filepath.Join(i.cfg.Dir, lockFile))
	if err != nil {
		return errors.Join(err, lock.Release())
	}
	if i.lock != nil {
		_ = i.lock.Release() // its file is gone, and nobody waits for it
	}
	i.lock, i.locked = lock, info
	return nil
}

// keepLock locks the folder again if its lock was deleted, maybe with all of it. It is an error if another process has taken it meanwhile.
func (i *Ingester) keepLock() error {
	i.locking.Lock()
	defer i.locking.Unlock()
	info, err := os.Stat(filepath.Join(i.cfg.Dir, lockFile))
	if i.lock == nil || err == nil && os.SameFile(info, i.locked) || err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err := i.lockAnew(); err != nil {
		return series.Errorf(series.Unavailable, "the lock was deleted: %w", err)
	}
	return nil
}

// Start opens every tenant found on disk, replaying WALs, then begins to take writes
// and to maintain. It returns when all are open, or with the first error.
func (i *Ingester) Start(ctx context.Context) error {
	if err := i.Lock(); err != nil {
		return err
	}
	i.checkDisk()
	unwatch := context.AfterFunc(ctx, i.stop)
	defer unwatch()
	if err := i.openAll(); err != nil {
		return errors.Join(err, i.closeAll())
	}
	i.tenure.began(i.held.known())
	i.held.renewed = i.now()
	i.done.Go(func() { i.maintain(i.life) })
	i.done.Go(func() { i.makeRoomAgain(i.life) })
	i.done.Go(func() { i.watchMachine(i.life) })
	i.ready.Store(true)
	return nil
}

// openAll opens the tenants that have samples on disk, two at a time: replay uses
// several cores itself.
func (i *Ingester) openAll() error {
	entries, err := os.ReadDir(i.cfg.Dir)
	if err != nil {
		return fmt.Errorf("list tenants: %w", err)
	}
	var names []string
	for _, e := range entries {
		switch {
		case e.Name() == lockFile:
		case !e.IsDir() || tenant.Validate(e.Name()) != nil:
			i.log.Warn("left alone what is no tenant's folder", "path", e.Name())
		default:
			names = append(names, e.Name())
		}
	}
	i.found.Store(int64(len(names)))
	group, ctx := errgroup.WithContext(i.life)
	group.SetLimit(2)
	for _, name := range names {
		group.Go(func() error {
			defer i.replayed.Add(1)
			if err := ctx.Err(); err != nil {
				return err
			}
			return i.openTenant(name)
		})
	}
	return group.Wait()
}

// openTenant opens a tenant that is on disk. One that cannot be opened does not stop
// the others: its reads and writes fail, and it is tried again in every round.
func (i *Ingester) openTenant(name string) error {
	t, err := newTenant(i, name)
	if err != nil {
		return err
	}
	i.mu.Lock()
	i.tenants[name] = t
	i.mu.Unlock()
	if !t.hasData() {
		return nil
	}
	t.cutShort = i.powerLost
	held, err := t.retain(true)
	if held {
		t.release()
		return nil
	}
	t.log.Error("tenant cannot be opened; it is tried again", "err", err)
	return nil
}

// Ready returns nil when the ingester takes reads and writes, else why it does not.
func (i *Ingester) Ready() error {
	switch {
	case i.stopping.Load():
		return series.Errorf(series.Unavailable, "ingester is stopping")
	case !i.ready.Load():
		return series.Errorf(series.Unavailable, "ingester is starting: %s", i.progress())
	}
	return nil
}

// progress tells how far the start is.
func (i *Ingester) progress() string {
	steps := []string{fmt.Sprintf("%d of %d tenants are open", i.replayed.Load(), i.found.Load())}
	i.mu.RLock()
	defer i.mu.RUnlock()
	for _, t := range i.tenants {
		if s := t.opened(); s != "" {
			steps = append(steps, s)
		}
	}
	slices.Sort(steps[1:])
	return strings.Join(steps, "; ")
}

// acquire returns the tenant with its TSDB open, to be released. Without create it
// returns nil for tenants that have nothing here.
func (i *Ingester) acquire(name string, create bool) (*tenantDB, error) {
	t, err := i.tenant(name, create)
	if t == nil || err != nil {
		return nil, err
	}
	if create {
		// Before a reference is taken: refused writes must not keep a tenant busy
		// that waits for a quiet moment to be opened anew.
		if err := t.failure(); err != nil {
			return nil, err
		}
	}
	held, err := t.retain(create)
	if !held {
		return nil, err
	}
	return t, nil
}

// tenant returns the tenant, open or dormant, nil if it is unknown.
func (i *Ingester) tenant(name string, create bool) (*tenantDB, error) {
	i.mu.RLock()
	t := i.tenants[name]
	i.mu.RUnlock()
	if t != nil || !create {
		return t, nil
	}
	if err := tenant.Validate(name); err != nil {
		return nil, err
	}
	i.mu.Lock()
	defer i.mu.Unlock()
	if t := i.tenants[name]; t != nil {
		return t, nil
	}
	if len(i.tenants) >= i.cfg.MaxTenants {
		return nil, series.Errorf(series.Invalid, "tenant %s is new and there are %d tenants already, which is the limit", name, len(i.tenants))
	}
	t, err := newTenant(i, name)
	if err != nil {
		return nil, err
	}
	i.tenants[name] = t
	return t, nil
}

// all returns the tenants in the order of their names.
func (i *Ingester) all() []*tenantDB {
	i.mu.RLock()
	defer i.mu.RUnlock()
	all := make([]*tenantDB, 0, len(i.tenants))
	for _, t := range i.tenants {
		all = append(all, t)
	}
	slices.SortFunc(all, func(a, b *tenantDB) int { return strings.Compare(a.name, b.name) })
	return all
}

// eachOpen calls f with every tenant that is open.
func (i *Ingester) eachOpen(f func(t *tenantDB)) {
	for _, t := range i.all() {
		if t.peek() {
			f(t)
			t.release()
		}
	}
}

// maintain calls Maintain again and again, for as long as ctx lives.
func (i *Ingester) maintain(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-time.After(i.pause()):
		}
		i.Maintain(ctx)
	}
}

// pause is the time between two rounds, jittered by a tenth, so that ingesters of one
// cluster drift apart.
func (i *Ingester) pause() time.Duration {
	return i.cfg.MaintenanceInterval + time.Duration(rand.Int64N(int64(i.cfg.MaintenanceInterval)/10+1))
}

// Maintain is one round of what the ingester does by itself now and then: heal tenants
// whose WAL failed, upload blocks, put idle tenants to sleep, find out what is held. Faults are logged, counted and
// tried again in the next round.
func (i *Ingester) Maintain(ctx context.Context) {
	for _, t := range i.all() {
		if ctx.Err() != nil {
			return
		}
		if err := i.maintainTenant(ctx, t); err != nil && ctx.Err() == nil {
			t.log.Error("maintenance", "err", err)
		}
	}
	if err := i.renewHeld(); err != nil && ctx.Err() == nil {
		i.log.Warn("slots that moved to other ingesters may count as held for an hour more", "err", err)
	}
}

func (i *Ingester) maintainTenant(ctx context.Context, t *tenantDB) error {
	if err := t.salvage(ctx); err != nil {
		return err
	}
	if t.sick() && i.noDisk.Load() == nil {
		if err := t.reopen(); err != nil {
			return err
		}
	}
	if !t.peek() {
		return nil
	}
	idle := i.cfg.IdleTimeout > 0 && i.now().UnixMilli()-t.lastWrite.Load() >= i.cfg.IdleTimeout.Milliseconds()
	err := func() error {
		defer t.release()
		if idle && t.db.Head().NumSeries() > 0 {
			if err := t.cut(ctx); err != nil {
				return err
			}
		}
		t.cutDue() // where it failed, and nobody writes any more
		if err := t.cutLate(ctx, i.now()); err != nil {
			return err
		}
		t.checkSuspects()
		t.renewSeriesCopy()
		return t.ship(ctx, false)
	}()
	if err != nil || !idle {
		return err
	}
	return t.goDormant(ctx)
}

// Flush cuts every tenant's head into blocks and uploads all that is not in the
// bucket. It returns nil only if then all samples acknowledged before the call are
// in the bucket, but for what was set aside as damaged; else an error that names the tenants
// of which there may be more here.
func (i *Ingester) Flush(ctx context.Context) error {
	if err := i.Ready(); err != nil {
		return err
	}
	var errs []error
	for _, t := range i.all() {
		errs = append(errs, t.flush(ctx))
	}
	return errors.Join(errs...)
}

// flush is Flush for one tenant. One that is dormant has nothing that is not in the bucket; one that cannot be
// opened, or is being opened anew, may have.
func (t *tenantDB) flush(ctx context.Context) error {
	held, err := t.retain(false)
	if !held {
		return err
	}
	defer t.release()
	if err := t.cut(ctx); err != nil {
		return err
	}
	return t.ship(ctx, true)
}

// Uploads returns how many blocks this process has put into the bucket.
func (i *Ingester) Uploads() int64 { return i.uploads.Load() }

// SetAside returns the folders of what could not be read and was set aside, by this process or an earlier one. It
// goes into no bucket.
func (i *Ingester) Quarantined() ([]string, error) {
	found, err := fs.Glob(os.DirFS(i.cfg.Dir), "*/"+damagedDir)
	for n, name := range found {
		found[n] = filepath.Join(i.cfg.Dir, name)
	}
	return found, err
}

// watchMachine keeps noDisk and memFull up to date, and notices logs that are deleted.
func (i *Ingester) watchMachine(ctx context.Context) {
	disk := time.NewTicker(i.diskInterval)
	defer disk.Stop()
	memory := time.NewTicker(100 * time.Millisecond) // new series can take 100 MB a second
	defer memory.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-disk.C:
			i.checkDisk()
			i.eachOpen((*tenantDB).checkLogs)
			i.OwnershipChanged()
			if i.memFull.Load() {
				// Full chunks of known series go to disk, which TSDB does once a minute: at
				// two million samples a second that is hundreds of megabytes.
				i.eachOpen(func(t *tenantDB) { t.db.ForceHeadMMap() })
			}
		case <-memory.C:
			i.checkMemory()
		}
	}
}

func (i *Ingester) checkDisk() {
	free, err := i.freeDisk(i.cfg.Dir)
	i.free.Store(free)
	fault := diskFault(i.cfg, free, err)
	if err == nil {
		fault = cmp.Or(i.keepLock(), fault)
	}
	before := i.noDisk.Load()
	switch {
	case fault == nil:
		if i.noDisk.Store(nil); before != nil {
			i.log.Info("the disk takes writes again", "dir", i.cfg.Dir, "free_bytes", free)
		}
	case before == nil || (*before).Error() != fault.Error():
		i.noDisk.Store(&fault)
		i.log.Error("the disk takes no writes: they are refused, reads go on", "err", fault, "free_bytes", free)
	}
}

// diskFault tells why nothing may be written to a disk with so many bytes free, or that could not be measured:
// its folder may be deleted, and what is written to files that are open goes with them.
func diskFault(cfg Config, free int64, err error) error {
	switch {
	case err != nil:
		return series.Errorf(series.Unavailable, "free disk space below %s cannot be measured: %w", cfg.Dir, err)
	case free < cfg.MinFreeDisk:
		return series.Errorf(series.Unavailable, "disk is full: less than %d bytes are free below %s", cfg.MinFreeDisk, cfg.Dir)
	}
	return nil
}

// Close stops taking writes, waits for those under way and for open queries, and
// closes every tenant. What is not in the bucket yet stays on disk and is uploaded
// after the next start.
func (i *Ingester) Close() error {
	i.stopping.Store(true)
	i.stop()
	i.done.Wait()
	i.eachOpen((*tenantDB).checkLogs)
	for _, t := range i.all() {
		if err := t.salvage(context.Background()); err != nil {
			t.log.Error("logs were deleted, and not all that only memory has could be saved", "err", err)
		}
	}
	return i.closeAll()
}

func (i *Ingester) closeAll() error {
	var errs []error
	for _, t := range i.all() {
		errs = append(errs, t.close())
	}
	i.locking.Lock()
	defer i.locking.Unlock()
	if i.lock != nil {
		errs = append(errs, i.lock.Release())
		i.lock = nil
	}
	return errors.Join(errs...)
}

// Gather returns TSDB's own metrics of every open tenant, each with the label tenant.
func (i *Ingester) Gather() ([]*dto.MetricFamily, error) {
	var gatherers prometheus.Gatherers
	i.eachOpen(func(t *tenantDB) {
		gatherers = append(gatherers, labelled{t.reg, t.name})
	})
	return gatherers.Gather()
}

// labelled adds the label tenant to what a registry gathers.
type labelled struct {
	reg    *prometheus.Registry
	tenant string
}

func (l labelled) Gather() ([]*dto.MetricFamily, error) {
	families, err := l.reg.Gather()
	label := &dto.LabelPair{Name: new("tenant"), Value: &l.tenant}
	for _, f := range families {
		for _, m := range f.Metric {
			m.Label = append(m.Label, label)
			slices.SortFunc(m.Label, func(a, b *dto.LabelPair) int { return strings.Compare(a.GetName(), b.GetName()) })
		}
	}
	return families, err
}
