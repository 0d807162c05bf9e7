package ingester

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/util/compression"

	"github.com/varvedb/varve/blocks/local"
	"github.com/varvedb/varve/pkg/bucket"
)

// open repairs the tenant's directory and opens the TSDB in it.
func (t *tenantDB) open() (*tsdb.DB, *prometheus.Registry, error) {
	started := time.Now()
	t.head.Store(nil)
	if err := t.ing.failed(); err != nil {
		return nil, nil, err
	}
	numSeries, err := t.repair()
	if err != nil {
		return nil, nil, fmt.Errorf("repair: %w", err)
	}
	opts, stats := t.tsdbOptions(numSeries), tsdb.NewDBStats()
	t.replay.Store(stats.Head.WALReplayStatus)
	defer t.replay.Store(nil)
	var reg *prometheus.Registry
	openDB := func() (*tsdb.DB, error) {
		t.resetSlotCounts()
		t.seriesMemory.Store(0)
		t.origins.reset()
		reg = prometheus.NewRegistry()
		labeled := prometheus.WrapRegistererWith(prometheus.Labels{"tenant": t.name}, reg)
		return tsdb.Open(t.dir, slog.New(&tsdbLogHook{t.log.Handler(), t}), labeled, opts, stats)
	}
	db, err := openDB()
	if err != nil && t.hasFile(headChunksDir+"/*") && bucket.Classify(err) != bucket.Transient &&
		t.quarantine(headChunksDir, err) == nil {
		db, err = openDB() // WAL replay rebuilds the head chunks.
	}
	if err != nil {
		t.releaseStripes()
		return nil, nil, err
	}
	db.DisableCompactions() // The ingester schedules them itself; see triggerCompaction.
	t.ooo.init(db.Head())
	if err = t.openSeriesBackup(db); err == nil {
		t.head.Store(db.Head())
		t.eviction.init(db, t.ing.now())
		t.idleCache.count.Store(nil)
		err = t.addBlockSlots(db.Blocks(), t.ing.held.add)
	}
	if err == nil {
		// Exemplars must not outlive their samples, which may have been deleted since.
		dir := filepath.Join(t.dir, exemplarsDir)
		t.db = db
		t.exemplars, err = openExemplarStore(dir, t.ing.cfg.MaxExemplars, t.oldestLocal(), t.log)
		t.db = nil
	}
	if err != nil {
		_ = errors.Join(t.backup.close(), db.Close())
		t.releaseStripes()
		return nil, nil, err
	}
	t.log.Info("opened tenant", "series", db.Head().NumSeries(), "blocks", len(db.Blocks()),
		"duration", time.Since(started).Round(time.Millisecond))
	return db, reg, nil
}

// openProgress describes the progress of opening the tenant. It returns "" if the tenant is not being opened.
// The text is public, so it must not name the tenant.
func (t *tenantDB) openProgress() string {
	state := t.currentState()
	switch replay := t.replay.Load(); {
	case state != stateOpening && state != stateReopening:
		return ""
	case replay == nil:
		return "checking WAL and blocks"
	default:
		s := replay.GetWALReplayStatus()
		return fmt.Sprintf("replaying WAL segment %d (%d to %d)", s.Current, s.Min, s.Max)
	}
}

// tsdbLogHook stops writes after a failed write to the WBL, the log of out-of-order samples. TSDB (as of Prometheus
// 3.16) only logs that error, so the samples would be acknowledged and then lost on restart.
type tsdbLogHook struct {
	slog.Handler
	tenant *tenantDB
}

func (h *tsdbLogHook) Handle(ctx context.Context, r slog.Record) error {
	switch {
	case r.Level == slog.LevelError && strings.HasPrefix(r.Message, "Failed to log out of order samples"):
		h.tenant.failWrites(errors.New("failed to write out-of-order samples to the WBL"))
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
	return &tsdbLogHook{h.Handler.WithAttrs(attrs), h.tenant}
}

func (h *tsdbLogHook) WithGroup(name string) slog.Handler {
	return &tsdbLogHook{h.Handler.WithGroup(name), h.tenant}
}

// tsdbOptions returns the options for a TSDB whose logs contain numSeries series. It reserves the head's stripes.
func (t *tenantDB) tsdbOptions(numSeries int64) *tsdb.Options {
	cfg := t.ing.cfg
	opts := tsdb.DefaultOptions()
	opts.MinBlockDuration = cfg.BlockDuration.Milliseconds()
	opts.MaxBlockDuration = opts.MinBlockDuration // Blocks are merged in the bucket, by the compactor.
	opts.EnableOverlappingCompaction = false
	opts.RetentionDuration = 0
	opts.NoLockfile = true        // The ingester locks the parent directory.
	opts.EnableFastStartup = true // Makes TSDB save its last series reference; see restoreSeriesState.
	opts.BlocksToDelete = t.blocksToDelete
	opts.WALCompression = compression.Snappy
	// Disabling isolation saves a transaction ring per series, but lets queries see a partially committed request. TSDB
	// also uses isolation to wait for appenders before compacting the head, so barrierCompactor does that instead.
	opts.IsolationDisabled = true
	opts.NewCompactorFunc = t.newCompactor
	local.Configure(opts)
	opts.BlockReloadInterval = min(cfg.MaintenanceInterval, time.Minute)
	opts.StripeSize = t.reserveStripes(numSeries)
	opts.OutOfOrderTimeWindow = tsdbOOOWindow
	opts.SeriesLifecycleCallback = seriesLifecycle{t}
	opts.FloatChunkEncoding = chunkenc.EncXOR2
	opts.EnableSTStorage = true
	opts.EnableHistogramSTEncoding = true
	return opts
}
