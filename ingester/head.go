package ingester

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"path/filepath"
	"strings"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/tsdb/index"
	"github.com/prometheus/prometheus/util/compression"
	"golang.org/x/sync/semaphore"

	"github.com/varvedb/varve/blocks/local"
	"github.com/varvedb/varve/blocks/versions"
	"github.com/varvedb/varve/pkg/series"
)

// tenantHead is a tenant's open TSDB and all state that is only valid for it. Reopening the tenant replaces it as a
// whole. Using it requires a reference; see tenantDB.retain. Its fields do not change once it is open.
//
// Lock order: headCompactor.mu, the locks of appendGate, createMu, and then any one of the others.
type tenantHead struct {
	*tenantEnv
	tenant *tenantDB

	db      *tsdb.DB
	reg     *prometheus.Registry
	epoch   uint64 // Random nonzero ID of this head, to detect outdated series references.
	stripes int
	replay  *replay

	// Each of these parts is safe for concurrent use.
	gate       appendGate
	readerGate readerGate
	compactor  headCompactor
	limiter    *limiter
	shipper    *shipper
	ooo        oooHead
	eviction   evictionState
	progress   progress
	origins    origins
	versions   versions.Log
	exemplars  *exemplarStore
	backup     *seriesBackup

	// createMu is held until commit by requests that may create series, or that append out of order.
	// Otherwise a request could find a series that another one has just created, and log a sample ahead of the series
	// record in the WAL. Replay would drop that sample. It also guards the next two fields.
	createMu      *semaphore.Weighted
	lookups       lookupCache
	markedBacklog int64 // The time in backlogFile, or 0.
	// loggedRef is a series reference up to which all series records are in the WAL. It changes only under createMu.
	loggedRef atomic.Uint64
	commits   commitOrder
	// deletedSeries counts the series that have left the head.
	deletedSeries atomic.Uint64

	symbols   atomic.Pointer[labels.SymbolTable] // Interns the labels of new series.
	lastWrite atomic.Int64                       // Unix ms.
	walErr    atomic.Pointer[error]              // If set, writes fail until the tenant is reopened.
	// suspect is set if TSDB has logged an error or a compaction has failed. The WAL may then be corrupt, and only a
	// start without a chunk snapshot repairs it.
	suspect atomic.Bool
}

// openHead opens the TSDB in t's directory, and loads its head. Call restore next.
func openHead(t *tenantDB, r *replay) (_ *tenantHead, err error) {
	h := &tenantHead{
		tenantEnv: t.tenantEnv,
		tenant:    t,
		shipper:   t.shipper,
		reg:       prometheus.NewRegistry(),
		epoch:     rand.Uint64() | 1,
		stripes:   t.ing.reserveStripes(r.series),
		replay:    r,
		createMu:  semaphore.NewWeighted(1),
	}
	h.compactor = headCompactor{tenantEnv: t.tenantEnv, head: h}
	h.limiter = newLimiter(t.tenantEnv, &h.eviction)
	h.symbols.Store(labels.NewSymbolTable())
	reg := prometheus.WrapRegistererWith(prometheus.Labels{"tenant": t.name}, h.reg)
	if h.db, err = tsdb.Open(t.dir, slog.New(&tsdbLogHook{t.log.Handler(), h}), reg, h.tsdbOptions(), nil); err != nil {
		t.ing.releaseStripes(h.stripes)
		return nil, err
	}
	h.db.DisableCompactions() // See headCompactor.
	return h, nil
}

// restore derives the rest of the head's state from the replayed TSDB.
func (h *tenantHead) restore() (err error) {
	h.lastWrite.Store(h.ing.now().UnixMilli())
	if err := h.removeChunkSnapshots(); err != nil {
		return err
	}
	h.progress.newest.Store(h.db.Head().MaxTime())
	h.progress.advancedAt.Store(h.lastWrite.Load())
	h.replay.newest = h.db.Head().MaxTime()
	h.releaseReplayedLabels()
	h.ooo.init(h.db.Head())
	if err := h.initLoggedRef(); err != nil {
		return err
	}
	h.eviction.init(h.db, h.ing.now())
	if err := h.openSeriesBackup(); err != nil {
		return err
	}
	// Exemplars must not outlive their samples, which may have been deleted since.
	dir := filepath.Join(h.dir, exemplarsDir)
	if h.exemplars, err = openExemplarStore(dir, h.ing.cfg.MaxExemplars, h.oldestLocal(), h.log); err != nil {
		return err
	}
	h.limiter.head.Store(h.db.Head())
	return h.shipper.addBlockSlots(h.db.Blocks(), h.ing.held.add)
}

func (h *tenantHead) initLoggedRef() error {
	ix, err := h.db.Head().Index()
	if err != nil {
		return err
	}
	defer ix.Close()
	name, value := index.AllPostingsKey()
	refs, err := ix.Postings(h.ing.ctx, name, value)
	for err == nil && refs.Next() {
		h.loggedRef.Store(uint64(refs.At()))
	}
	return err
}

// release gives up a reference.
func (h *tenantHead) release() { h.tenant.release() }

// close closes the TSDB and the logs. There must be no references left. If shutdown is set, it leaves a chunk snapshot
// for the next process if it can.
func (h *tenantHead) close(shutdown bool) error {
	defer h.ing.releaseStripes(h.stripes)
	err := h.checkFiles()
	if err == nil {
		err = h.closeTSDB(shutdown && h.canUseChunkSnapshot())
	}
	if err := errors.Join(err, h.backup.close(), h.exemplars.close()); err != nil {
		return fmt.Errorf("close tenant %s: %w", h.name, err)
	}
	return nil
}

func (h *tenantHead) closeTSDB(keepChunkSnapshot bool) error {
	err := h.db.Close()
	switch {
	case err != nil && !strings.HasPrefix(err.Error(), "chunk snapshot:"): // TSDB's last step, if all others succeeded.
		return err
	case !keepChunkSnapshot:
		return h.removeChunkSnapshots()
	case err == nil:
		err = h.sealChunkSnapshot(h.db.Head().NumSeries())
	}
	if err != nil {
		h.log.Warn("failed to write chunk snapshot, the next start will replay the WAL", "err", err)
	}
	return nil
}

// failWrites rejects further writes until the tenant is reopened.
func (h *tenantHead) failWrites(err error) {
	if h.walErr.CompareAndSwap(nil, &err) {
		h.log.Error("failed to write WAL, rejecting writes until the tenant is reopened", "err", err)
	}
}

// writeErr returns an Unavailable error if failWrites has been called since the tenant was opened.
func (h *tenantHead) writeErr() error {
	if err := h.walErr.Load(); err != nil {
		return series.Errorf(series.Unavailable,
			"tenant %s rejects writes until it has been reopened automatically: WAL write failed: %w", h.name, *err)
	}
	return nil
}

// seriesLifecycle implements tsdb.SeriesLifecycleCallback.
type seriesLifecycle struct {
	*limiter
	owner *tenantHead
}

func (s seriesLifecycle) PreCreation(ls labels.Labels) error {
	if s.replaying() {
		s.owner.replay.seriesRead.Add(1)
	}
	return s.limiter.PreCreation(ls)
}

func (s seriesLifecycle) PostCreation(ls labels.Labels) {
	s.count(ls, 1)
	s.seriesCreated.Add(1)
	if s.replaying() {
		s.owner.replay.seriesCreated.Add(1)
	} else {
		s.owner.backup.add(ls)
	}
}

func (s seriesLifecycle) PostDeletion(deleted map[chunks.HeadSeriesRef]labels.Labels) {
	s.owner.deletedSeries.Add(uint64(len(deleted)))
	for ref, ls := range deleted {
		s.count(ls, -1)
		s.owner.origins.remove(storage.SeriesRef(ref))
	}
}

// tsdbLogHook stops writes after a failed write to the WBL, the log of out-of-order samples. TSDB (as of Prometheus
// 3.16) only logs that error, so the samples would be acknowledged and then lost on restart. It also follows the
// replay, and notes errors.
type tsdbLogHook struct {
	slog.Handler
	head *tenantHead
}

func (h *tsdbLogHook) Handle(ctx context.Context, r slog.Record) error {
	switch {
	case r.Level == slog.LevelError && strings.HasPrefix(r.Message, "Failed to log out of order samples"):
		h.head.failWrites(errors.New("failed to write out-of-order samples to the WBL"))
	case r.Level == slog.LevelError:
		h.head.suspect.Store(true)
	case r.Message == "WAL segment loaded" || r.Message == "WBL segment loaded":
		h.head.replay.segmentsRead.Add(1)
		r.Add("progress", h.head.replay.String())
	case r.Message == "Compactions disabled":
		return nil // Misleading, because the ingester runs the compactions.
	}
	if !h.Handler.Enabled(ctx, r.Level) {
		return nil
	}
	return h.Handler.Handle(ctx, r)
}

// Enabled returns true so that Handle sees every record, regardless of the log level.
func (h *tsdbLogHook) Enabled(context.Context, slog.Level) bool { return true }

func (h *tsdbLogHook) WithAttrs(attrs []slog.Attr) slog.Handler {
	return &tsdbLogHook{h.Handler.WithAttrs(attrs), h.head}
}

func (h *tsdbLogHook) WithGroup(name string) slog.Handler {
	return &tsdbLogHook{h.Handler.WithGroup(name), h.head}
}

func (h *tenantHead) tsdbOptions() *tsdb.Options {
	cfg := h.ing.cfg
	opts := tsdb.DefaultOptions()
	opts.MinBlockDuration = cfg.BlockDuration.Milliseconds()
	opts.MaxBlockDuration = opts.MinBlockDuration // Blocks are merged in the bucket, by the compactor.
	opts.EnableOverlappingCompaction = false
	opts.RetentionDuration = 0
	opts.NoLockfile = true        // The ingester locks the parent directory.
	opts.EnableFastStartup = true // Makes TSDB save its last series reference; see restoreSeriesState.
	opts.EnableMemorySnapshotOnShutdown = true
	opts.BlocksToDelete = h.shipper.blocksToDelete
	opts.WALCompression = compression.Snappy
	// Disabling isolation saves a transaction ring per series, but lets queries see a partially committed request. TSDB
	// also uses isolation to wait for appenders before compacting the head, so headCompactor does that instead.
	opts.IsolationDisabled = true
	opts.NewCompactorFunc = h.compactor.install
	local.Configure(opts)
	opts.BlockReloadInterval = min(cfg.MaintenanceInterval, time.Minute)
	opts.StripeSize = h.stripes
	// The buffer also keeps its chunks in memory, even those of evicted series, so a small head gets a small one.
	opts.HeadChunksWriteBufferSize = min(max(32*h.stripes, chunks.MinWriteBufferSize), chunks.DefaultWriteBufferSize)
	opts.OutOfOrderTimeWindow = tsdbOOOWindow
	opts.SeriesLifecycleCallback = seriesLifecycle{h.limiter, h}
	opts.FloatChunkEncoding = chunkenc.EncXOR2
	opts.EnableSTStorage = true
	opts.EnableHistogramSTEncoding = true
	return opts
}
