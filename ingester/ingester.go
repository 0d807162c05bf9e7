// Package ingester stores recent samples in one head per tenant, serves queries from them, and uploads the resulting
// TSDB blocks to the bucket as Parquet blocks. It reaches the cluster through the callbacks in Options.
//
// An Ingester has a tenantDB for each tenant (tenant.go), which has a tenantHead while it is open (head.go). A request
// from package rpc is checked as a whole in write.go, and sample by sample in append.go. A new series goes on to
// limiter.go, which asks package admit and then creates it in package head. Later, scheduler.go cuts the samples into
// local blocks, and package shipper uploads the blocks. Package local reads the head and the blocks.
//
// In this package, a checkpoint is always a head checkpoint, which moves samples from memory to a chunk file. The
// inventory is always the disk inventory: the list of the files that the ingester must have; see package datadir.
//
// The package maintains these invariants:
//
//   - A sample is in the WAL before it is acknowledged.
//   - A series has one value per timestamp. Resending it succeeds. Sending a different value is a conflict, as long as
//     the first value is within the local retention.
//   - An intact local block is deleted only after its upload has been verified and is visible to all queriers.
//   - Data loss is reported before the corrupt files are repaired or quarantined, so that a crash cannot hide it.
//   - Files that have disappeared or gone back in time are data loss too; see package datadir.
//   - Reading a tenant whose data is unavailable returns an error, never an empty result.
//   - Each tenant has its own background loops. It waits for other tenants only to get one of a few slots for work that
//     takes much memory: opening a head, evicting series or uploading a block.
//   - A series is created only after queriers have learned to query this ingester for its slot.
//   - All samples before the watermark, a time published to queriers, are in the bucket. The watermark is lowered
//     before an older sample is stored.
package ingester

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"math/rand/v2"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/ingester/clock"
	"github.com/varvedb/varve/ingester/datadir"
	"github.com/varvedb/varve/ingester/local"
	"github.com/varvedb/varve/ingester/memory"
	"github.com/varvedb/varve/ingester/placement"
	"github.com/varvedb/varve/ingester/shipper"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// Options holds the dependencies of an Ingester. The fields from SlotKeys to PeerSlots connect it to a cluster.
type Options struct {
	Catalog    *catalog.Catalog // The bucket to which blocks are uploaded, and its log of commits.
	Logger     *slog.Logger
	Registerer prometheus.Registerer
	// Now is the clock. It defaults to time.Now.
	Now func() time.Time
	// Uptime is a monotonic clock. It defaults to the time that Now has advanced, which is monotonic for time.Now.
	Uptime func() time.Duration
	// ReplicaLabels returns a tenant's HA replica labels. If it is nil, no tenant has any.
	ReplicaLabels func(tenant string) []string
	// Retention returns a tenant's retention rules, which limit the age of late samples. It may be nil.
	Retention retention.Func
	// OnDataLoss is called when acknowledged samples that may not be in the bucket are found to be lost, before any
	// files are repaired. If it fails, the disk is left untouched, the tenant stays unavailable, and both steps are
	// retried. If it is nil, losses are only logged.
	OnDataLoss func(series.LostRange) error
	// Shutdown is called if someone deletes files that the ingester is using, after the loss has been reported. The
	// process must then call Close and exit. It may be nil, and must not block.
	Shutdown func()
	// HostCrashed indicates that the host rebooted while a previous process was using the directory. Whatever was
	// not synced may be missing or damaged.
	HostCrashed bool

	// SlotKeys selects the labels that determine a series' slot. If it is nil, slots are not tracked.
	SlotKeys *slots.Keys
	// OnSlotAdded is called when the ingester holds more slots. It must not block.
	OnSlotAdded func()
	// BeforeAppend is called before anything of a request is stored. An error fails the request.
	BeforeAppend func(context.Context) error
	// LowerWatermark is called before storing a sample older than the watermark, with its timestamp in Unix ms. It
	// must return nil only once no querier assumes that samples of that age are all in the bucket. Until the watermark
	// is first set, it is called for every request, because the previous process's watermark is not known yet.
	LowerWatermark func(ctx context.Context, oldest int64) error
	// OwnedSlots returns the slots that this ingester currently owns. Setting it makes the series limit
	// cluster-wide. It requires SlotKeys.
	OwnedSlots func() slots.Set
	// ReplicationFactor is the number of owners of each slot. It scales metrics, and uploads record it.
	ReplicationFactor int
	// PeerSlots returns the slots for which other ingesters hold samples. A series in one of them may exist in the
	// cluster even if it is new to this ingester. It defaults to all slots, and must not block.
	PeerSlots func() slots.Set

	// Queries accounts for the memory of the process's queries. The ingester shrinks and drains the pool in favor of
	// writes. It defaults to a pool of Config.MemoryLimit, or an unlimited one.
	Queries *budget.Pool

	// Test hooks.
	collectGarbage func()                          // Defaults to runtime.GC.
	freeDisk       func(dir string) (int64, error) // Defaults to disk.Free.
	readHeap       func() budget.HeapStats         // Defaults to budget.ReadHeapStats.
	diskInterval   time.Duration                   // Between checks of the disk, and saves of the disk inventory.

	intercept func(op, path string, do func() error) error // See head.Options.Intercept.
}

// Ingester stores the recent samples of all tenants. It is safe for concurrent use.
type Ingester struct {
	*tenantEnv
	opts    Options
	catalog *catalog.Catalog
	log     *slog.Logger

	listed        atomic.Bool  // Start has added all tenants on disk, so any other tenant has no local samples.
	ready         atomic.Bool  // Start has returned.
	stopping      atomic.Bool  // Set with mu held, so that no tenant starts its loops afterward.
	leaving       atomic.Bool  // Set by StopWrites.
	appendMu      sync.RWMutex // Read-locked by each Append, so that StopWrites can wait for them.
	tenantsFound  atomic.Int64 // Tenant directories found at startup.
	tenantsOpened atomic.Int64 // How many of those tenants Start has tried to open.

	mu      sync.RWMutex // Guards tenants.
	tenants map[string]*tenantDB

	ctx    context.Context // Canceled by Close, or if Start is canceled.
	cancel context.CancelFunc
	wg     sync.WaitGroup
}

// setDefaults fills in the optional functions and the pool of queries.
func (opts *Options) setDefaults(memoryLimit int64) {
	if opts.ReplicaLabels == nil {
		opts.ReplicaLabels = func(string) []string { return nil }
	}
	if opts.BeforeAppend == nil {
		opts.BeforeAppend = func(context.Context) error { return nil }
	}
	if opts.PeerSlots == nil {
		opts.PeerSlots = slots.All
	}
	if opts.OnDataLoss == nil {
		opts.OnDataLoss = func(series.LostRange) error { return nil }
	}
	if opts.Shutdown == nil {
		opts.Shutdown = func() {}
	}
	if opts.Now == nil {
		opts.Now = time.Now
	}
	if opts.Uptime == nil {
		start := opts.Now()
		opts.Uptime = func() time.Duration { return opts.Now().Sub(start) }
	}
	if opts.freeDisk == nil {
		opts.freeDisk = disk.Free
	}
	if opts.readHeap == nil {
		opts.readHeap = budget.ReadHeapStats
	}
	if opts.collectGarbage == nil {
		opts.collectGarbage = runtime.GC
	}
	if opts.Queries == nil {
		opts.Queries = budget.NewPool(cmp.Or(memoryLimit, math.MaxInt64))
	}
}

// New returns an Ingester that is idle until Start is called. It fails if cfg is invalid.
func New(cfg Config, opts Options) (*Ingester, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	opts.setDefaults(cfg.MemoryLimit)

	i := &Ingester{
		opts:    opts,
		catalog: opts.Catalog,
		log:     opts.Logger,
		tenants: map[string]*tenantDB{},
	}
	i.ctx, i.cancel = context.WithCancel(context.Background())
	i.tenantEnv = &tenantEnv{
		cfg:        &cfg,
		now:        opts.Now,
		retention:  opts.Retention,
		intercept:  opts.intercept,
		metrics:    newMetrics(opts.Registerer),
		steady:     clock.New(cfg.Dir, opts.Now, opts.Uptime, opts.Logger),
		watermark:  placement.NewWatermark(opts.LowerWatermark),
		indexCache: local.NewCache(cfg.IndexCacheBytes),
		cutTurns:   newTurns(cfg.MemoryLimit),
		appenders:  sync.Pool{New: func() any { return new(batchAppender) }},
	}
	i.dataDir = datadir.New(datadir.Options{
		Path: cfg.Dir, MinFree: cfg.MinFreeDisk, FreeDisk: opts.freeDisk, Now: opts.Now,
		OnDataLoss: opts.OnDataLoss, Shutdown: opts.Shutdown, Logger: opts.Logger, Registerer: opts.Registerer,
	})
	i.slots = placement.New(placement.Options{
		Keys: opts.SlotKeys, Owned: opts.OwnedSlots, Peers: opts.PeerSlots, OnAdded: opts.OnSlotAdded, Now: opts.Now,
	})
	i.memory = memory.New(memory.Options{
		Limit: cfg.MemoryLimit, Queries: opts.Queries, TenantSizes: i.tenantSizes, OnFull: i.requestEvictions,
		Now: opts.Now, Logger: opts.Logger, ReadHeap: opts.readHeap, CollectGarbage: opts.collectGarbage,
	})
	i.shipping = &shipper.Options{
		BlockDuration: cfg.BlockDuration, LocalRetention: cfg.LocalRetention, VisibleAfter: cfg.VisibleAfter,
		SegmentSize: cfg.chunkSegmentSize(), Catalog: i.catalog, ReplicaLabels: opts.ReplicaLabels, Now: opts.Now,
		FreeBytes: i.dataDir.FreeBytes, Slots: i.slots, Watermark: i.watermark, Pool: shipper.NewPool(opts.Registerer),
		TakeTurn: newTurns(cfg.MemoryLimit).take, ReplicationFactor: opts.ReplicationFactor,
	}

	opts.Queries.AddCache(i.indexCache.Size)
	budget.ExportCache(opts.Registerer, "index", i.indexCache.Size, cfg.IndexCacheBytes)
	if opts.Registerer != nil {
		opts.Registerer.MustRegister(stateCollector{i})
	}
	return i, nil
}

// Queries returns the pool that must admit reads of this ingester.
func (i *Ingester) Queries() *budget.Pool { return i.opts.Queries }

// Dir returns the ingester's directory.
func (i *Ingester) Dir() *datadir.Dir { return i.dataDir }

// Start opens the tenants found on disk and replays their WALs. Each tenant is served as soon as it is open, and Start
// returns once all are. A tenant whose head fails to open does not fail Start; maintenance retries it.
func (i *Ingester) Start(ctx context.Context) error {
	if err := i.dataDir.Lock(); err != nil {
		return err
	}
	i.dataDir.CheckSpace()
	i.steady.Load() // The saved reading reveals downtime, which extends the out-of-order window.
	if err := i.dataDir.LoadInventory(); err != nil {
		return errors.Join(err, i.closeAll())
	}
	i.steady.Tick()

	// Canceling ctx aborts the startup, but has no effect once Start has returned.
	stop := context.AfterFunc(ctx, i.cancel)
	defer stop()
	found, err := i.addTenantsOnDisk()
	if err != nil {
		return errors.Join(err, i.closeAll())
	}
	i.repeat(i.ctx, time.Minute, nil, func(context.Context) { i.steady.Tick() })
	i.repeat(i.ctx, cmp.Or(i.opts.diskInterval, time.Second), nil, i.monitor)
	i.repeat(i.ctx, 100*time.Millisecond, nil, func(context.Context) { i.memory.Check() })
	inventoryInterval := cmp.Or(i.opts.diskInterval, datadir.InventoryInterval)
	i.repeat(i.ctx, inventoryInterval, nil, func(context.Context) { i.refreshInventory() })
	i.listed.Store(true)

	if err := i.openAll(found); err != nil {
		i.stopBackground()
		return errors.Join(err, i.closeAll())
	}

	i.refreshInventory() // The losses found so far have been reported.
	i.memory.FinishStart()
	i.slots.Start()
	i.repeat(i.ctx, i.cfg.MaintenanceInterval, nil, func(ctx context.Context) {
		if err := i.refreshHeldSlots(); err != nil && ctx.Err() == nil {
			i.log.Warn("failed to refresh held slots, will retry in an hour", "err", err)
		}
	})
	i.ready.Store(true)
	return nil
}

// addTenantsOnDisk adds the tenants that have a directory or should have one, without opening or serving them.
func (i *Ingester) addTenantsOnDisk() ([]*tenantDB, error) {
	names, err := i.dataDir.Tenants()
	if err != nil {
		return nil, err
	}
	i.tenantsFound.Store(int64(len(names)))
	for _, name := range names {
		i.mu.Lock()
		i.tenants[name] = newTenant(i.ctx, i.tenantEnv, name)
		i.mu.Unlock()
	}
	return i.sortedTenants(), nil
}

// startupCheckTimeout is short, because an ingester must start while the bucket is down. Uploads check again.
const startupCheckTimeout = 3 * time.Second

// openAll opens and serves the tenants found on disk. A few open at a time, and the smallest go first, so that no
// tenant waits for larger tenants. It fails only if the startup is canceled.
func (i *Ingester) openAll(found []*tenantDB) error {
	sizes := map[*tenantDB]int64{}
	for _, t := range found {
		sizes[t] = t.dir.HeadFileBytes()
	}
	slices.SortStableFunc(found, func(a, b *tenantDB) int { return cmp.Compare(sizes[a], sizes[b]) })

	openSlots := semaphore.NewWeighted(int64(max(2, runtime.GOMAXPROCS(0))))
	var wg sync.WaitGroup
	for _, t := range found {
		if openSlots.Acquire(i.ctx, 1) != nil {
			break
		}
		wg.Go(func() {
			i.openTenant(t)
			openSlots.Release(1)
			i.tenantsOpened.Add(1)

			// A tenant that was deleted during the downtime must be dropped before it serves any request.
			ctx, cancel := context.WithTimeout(i.ctx, startupCheckTimeout)
			defer cancel()
			i.checkDeletion(ctx, t)

			i.mu.Lock()
			defer i.mu.Unlock()
			i.serve(t)
		})
	}
	wg.Wait()
	return i.ctx.Err()
}

// openTenant opens the head of a tenant found on disk, if it has data or should have. A head that fails to open does
// not affect other tenants: its reads and writes fail until maintenance reopens it.
func (i *Ingester) openTenant(t *tenantDB) {
	isLoaded := t.loadFiles() == nil // Otherwise, opening tries again and keeps the error.
	_, listed := t.dir.Inventory()
	if isLoaded && !listed && !t.dir.HasData() {
		return
	}
	t.hostCrashed = i.opts.HostCrashed
	h, err := t.retain(forWrite) // Opens the head and replays its WAL.
	if err != nil {
		t.log.Error("failed to open tenant, will retry", "err", err)
		return
	}
	h.release()
}

// Ready returns nil if the ingester is running, or an Unavailable error while it is starting or stopping. Some tenants
// may be served before that.
func (i *Ingester) Ready() error {
	switch {
	case i.stopping.Load():
		return series.Errorf(series.Unavailable, "ingester is stopping")
	case !i.ready.Load():
		return i.errStarting()
	}
	return nil
}

// errStarting describes the progress of the startup. The caller must not hold mu.
func (i *Ingester) errStarting() error {
	steps := []string{fmt.Sprintf("%d of %d tenants are open", i.tenantsOpened.Load(), i.tenantsFound.Load())}
	i.mu.RLock()
	defer i.mu.RUnlock()
	for _, t := range i.tenants {
		if s := t.openProgress(); s != "" {
			steps = append(steps, s)
		}
	}
	slices.Sort(steps[1:])
	return series.Errorf(series.Unavailable, "ingester is starting: %s", strings.Join(steps, "; "))
}

// repeat calls f in the background until ctx is done. It pauses before each call, until the interval has passed or
// wake, which may be nil, receives. The interval varies by up to 10%, so that ingesters do not run in lockstep.
func (i *Ingester) repeat(ctx context.Context, interval time.Duration, wake <-chan struct{}, f func(context.Context)) {
	i.wg.Go(func() {
		for loop.Wait(ctx, interval+rand.N(interval/10+1), wake) == nil && ctx.Err() == nil {
			f(ctx)
		}
	})
}

// monitor checks the files, the free disk space and the owned slots, which change without notice, and starts the head
// checkpoints and cuts that are due.
func (i *Ingester) monitor(context.Context) {
	if i.dataDir.FatalErr() != nil {
		return // The loss has been reported.
	}
	i.checkFiles()
	i.dataDir.CheckSpace()
	i.slots.OwnershipChanged()
	// Writes may have stopped, and maintenance may be busy with an upload.
	i.forEachOpen(func(h *tenantHead) { h.scheduler.triggerWork() })
}

// checkFiles fails the ingester if a file that it uses was deleted.
func (i *Ingester) checkFiles() {
	i.forEachOpen(func(h *tenantHead) { _ = h.checkFiles() })
	_ = i.dataDir.CheckLock() // Last, so that losses are reported before the shutdown begins.
}

// refreshInventory brings the disk inventory up to date with all open heads.
func (i *Ingester) refreshInventory() {
	i.forEachOpen(func(h *tenantHead) { h.updateInventory() })
	i.dataDir.TrySaveInventory()
}

// Flush cuts all samples into blocks and uploads the blocks, without interrupting reads or writes. If it returns nil,
// every sample acknowledged before the call is in the bucket, or has been reported as lost. Otherwise the error names
// the tenants that may still have samples that were not uploaded.
func (i *Ingester) Flush(ctx context.Context) error {
	if err := i.Ready(); err != nil {
		return err
	}
	tenants := i.sortedTenants()
	errs := make([]error, len(tenants))
	var group errgroup.Group
	group.SetLimit(maxSmallTurns + 1) // As many as can have a turn at once.
	for n, t := range tenants {
		group.Go(func() error {
			if err := t.flush(ctx); err != nil {
				errs[n] = fmt.Errorf("flush tenant %s: %w", t.name, err)
			}
			return nil
		})
	}
	_ = group.Wait() // The errors are in errs.
	return errors.Join(errs...)
}

// Uploads returns the number of TSDB blocks that this process has uploaded.
func (i *Ingester) Uploads() int64 { return i.shipping.Pool.Uploads() }

// PendingUploads returns the number of local blocks of open tenants that have not been uploaded yet.
func (i *Ingester) PendingUploads() (blocks int) {
	i.forEachOpen(func(h *tenantHead) { blocks += len(h.shipper.PendingUploads(h.db)) })
	return blocks
}

// Close stops accepting writes, waits for those in flight, and closes every tenant. Data that has not
// been uploaded stays on disk, and is uploaded after the next start.
func (i *Ingester) Close() error {
	i.stopBackground()
	// Without the lock, the directory may belong to another process. Without Start, its clock has not been read.
	if i.dataDir.Locked() && i.listed.Load() {
		i.steady.Tick()
	}
	for _, t := range i.sortedTenants() {
		t.tooOld.save(t.dir, i.now().UnixMilli())
	}
	if err := i.closeAll(); err != nil {
		return err
	}
	return i.dataDir.FatalErr()
}

// stopBackground rejects further writes, and waits for all loops to end.
func (i *Ingester) stopBackground() {
	i.mu.Lock()
	i.stopping.Store(true)
	i.mu.Unlock()
	i.cancel()
	i.wg.Wait()
}

func (i *Ingester) closeAll() error {
	var errs []error
	for _, t := range i.sortedTenants() {
		errs = append(errs, t.close())
	}
	errs = append(errs, i.dataDir.Unlock())
	return errors.Join(errs...)
}
