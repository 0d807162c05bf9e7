package ingester

import (
	"context"
	"encoding/json"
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

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/config"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/tsdb/fileutil"
	"github.com/prometheus/prometheus/util/compression"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/ingester/walrepair"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/series"
)

// damagedDir keeps blocks and head chunks that could not be opened, below the
// tenant's folder. (What walrepair replaces is in a folder of its own.)
const damagedDir = "set-aside"

// tenantDB is one tenant's part of the ingester: its TSDB, its metadata, and what of
// it is in the bucket already. A dormant tenant has metadata only here.
type tenantDB struct {
	owner *Ingester
	name  string
	dir   string
	log   *slog.Logger

	metadata *metadataLog
	shipped  *shipped
	shipping sync.Mutex // held while something is uploaded

	// emptying is held by who takes samples out of the head, or copies all that it has. Writes go on.
	emptying sync.Mutex
	// gate is held for reading while samples are appended, and for writing while an
	// idle head is cut to its last sample.
	gate sync.RWMutex

	// appending is held for reading by each request, and for writing before a block of the
	// head is written: see careful.
	appending sync.RWMutex
	// rebuilding is held for writing while TSDB gives exemplars other symbols.
	rebuilding sync.RWMutex
	readers    holdOff
	suspects   sync.Map // of ulid.ULID: local blocks that could not be read
	damaged    sync.Map // of ulid.ULID: those of them that are damaged
	rescued    sync.Map // of rescued, by ulid.ULID
	traces     traces

	lastWrite atomic.Int64 // Unix ms
	broken    atomic.Pointer[error]
	unlogged  atomic.Bool // its logs were deleted while it was open
	salvaged  atomic.Bool // after that, all of its head was put into blocks
	evictions evictions
	silent    silent
	writing   atomic.Bool               // a block of the head is being written
	cutting   atomic.Bool               // somebody cuts what is due: see cutDue
	ahead     atomic.Int64              // ms that the newest sample is too new by: see followClock
	lateCut   atomic.Int64              // Unix ms: when cutLate did its work, while ahead is not 0
	exemplars atomic.Bool               // the ring of exemplars has its full size
	head      atomic.Pointer[tsdb.Head] // once it is replayed; for seriesLimit
	replay    atomic.Pointer[tsdb.WALReplayStatus]

	// creating is held by a request from before it makes a series until that series'
	// record is in the WAL, and by those that look series up by their labels: a
	// sample of a series whose record is not written yet would be lost by a replay.
	creating creating

	// mu guards the life of db. It is never held while a TSDB is opened or closed:
	// state says that somebody does, and changed is signalled when state or refs move.
	mu      sync.Mutex
	changed *sync.Cond
	state   tenantState
	fault   error // why state is failed
	refs    int
	sighted bool // it was open once: held has its slots
	missed  bool // held counts it among what could not be read

	cutShort bool // its logs may lack their end, and that is not told yet; of the one who opens it

	// Set while state is open; read by those who hold a reference.
	db    *tsdb.DB
	copy  *seriesCopy
	reg   *prometheus.Registry
	epoch uint64
	// bySlot is of the head that is open or being opened; nil: the limit is for this ingester alone.
	bySlot *slotCounts

	// symbols holds each string that is in the labels of new series once (builds with
	// the tag dedupelabels; else it is nil).
	symbols atomic.Pointer[labels.SymbolTable]

	stripes int // of the head that is open or being opened

	discarding sync.Mutex // held while what is in discardedDir is deleted
}

// tenantState is where a tenant is in its life:
//
//	dormant --> opening --> open --(idle)--> parting --> dormant
//	               |         |
//	               v         v (its WAL failed)
//	             failed --> reopening --> open or failed
//	any --> closed, for good
type tenantState int

const (
	dormant   tenantState = iota // no samples here, all are in the bucket
	opening                      // from dormant: readers miss nothing
	open                         // reads and writes
	reopening                    // being closed, to be opened anew: neither reads nor writes
	parting                      // to dormant: readers miss nothing, writers wait
	failed                       // could not be opened: there are samples that nobody can read
	closed                       // the ingester stops
)

func newTenant(owner *Ingester, name string) (*tenantDB, error) {
	dir := filepath.Join(owner.cfg.Dir, name)
	if err := os.MkdirAll(dir, 0o777); err != nil {
		return nil, series.Errorf(series.Unavailable, "make folder of tenant %s: %w", name, err)
	}
	t := &tenantDB{owner: owner, name: name, dir: dir, log: owner.log.With("tenant", name), creating: make(creating, 1)}
	t.changed = sync.NewCond(&t.mu)
	for _, left := range []string{discardedDir, copiesDir, columnsDir} {
		if err := os.RemoveAll(filepath.Join(dir, left)); err != nil {
			return nil, series.Errorf(series.Unavailable, "open tenant %s: delete what was left over: %w", name, err)
		}
	}
	for _, name := range []string{metadataFile, shippedFile} {
		if info, err := os.Stat(filepath.Join(dir, name)); err == nil && !info.Mode().IsRegular() {
			if err := t.setAside(name, fmt.Errorf("it is %s, not a file", info.Mode())); err != nil {
				return nil, series.Errorf(series.Unavailable, "open tenant %s: %w", name, err)
			}
		}
	}
	var err error
	if t.metadata, err = openMetadata(dir, owner.cfg.MaxMetadataFamilies, t.log); err != nil {
		return nil, series.Errorf(series.Unavailable, "open tenant %s: %w", name, err)
	}
	if t.shipped, err = openShipped(dir); err != nil {
		t.metadata.close()
		return nil, series.Errorf(series.Unavailable, "open tenant %s: %w", name, err)
	}
	return t, nil
}

// hasData tells whether the folder holds more than metadata.
func (t *tenantDB) hasData() bool {
	for _, sub := range []string{"wal", "wbl", headChunksDir} {
		if _, err := os.Stat(filepath.Join(t.dir, sub)); err == nil {
			return true
		}
	}
	return len(blockDirs(t.dir)) > 0
}

// retain takes a reference that keeps db open until release. A dormant tenant is
// opened if create is set; else retain reports false for it. A tenant with samples
// that cannot be read now is an error, never an empty answer.
func (t *tenantDB) retain(create bool) (bool, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for create && (t.state == opening || t.state == parting) {
		t.changed.Wait()
	}
	if create && t.state == dormant {
		t.openLocked(opening)
	}
	switch t.state {
	case open:
		t.refs++
		return true, nil
	case dormant, opening, parting:
		return false, nil
	case failed:
		return false, t.fault
	case closed:
		return false, series.Errorf(series.Unavailable, "tenant %s: the ingester is stopping", t.name)
	default:
		return false, series.Errorf(series.Unavailable, "tenant %s is being opened anew", t.name)
	}
}

// sick tells whether the tenant needs to be opened anew.
func (t *tenantDB) sick() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.state == failed || t.state == open && t.broken.Load() != nil
}

// peek is retain for those who only want to see what is open right now.
func (t *tenantDB) peek() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.state != open {
		return false
	}
	t.refs++
	return true
}

func (t *tenantDB) release() {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.refs--; t.refs == 0 {
		t.changed.Broadcast()
	}
}

// openLocked opens the TSDB, letting go of mu meanwhile; via is the state of that time.
func (t *tenantDB) openLocked(via tenantState) {
	t.state = via
	t.mu.Unlock()
	db, reg, err := t.open()
	t.mu.Lock()
	if err != nil {
		t.state, t.fault = failed, err
	} else {
		t.state, t.fault = open, nil
		t.db, t.reg, t.epoch = db, reg, rand.Uint64()|1
		t.symbols.Store(labels.NewSymbolTable())
		t.lastWrite.Store(t.owner.now().UnixMilli())
		t.broken.Store(nil)
		t.ahead.Store(0)
	}
	t.sight(err == nil)
	t.changed.Broadcast()
}

// open makes the folder sound and opens the TSDB in it.
func (t *tenantDB) open() (*tsdb.DB, *prometheus.Registry, error) {
	started := time.Now()
	t.head.Store(nil)
	if err := t.metadata.keep(); err != nil {
		return nil, nil, series.Errorf(series.Unavailable, "open tenant %s: %w", t.name, err)
	}
	replayed, err := t.repair()
	if err != nil {
		return nil, nil, series.Errorf(series.Unavailable, "repair tenant %s: %w", t.name, err)
	}
	reg := prometheus.NewRegistry()
	log := slog.New(&walWatch{t.log.Handler(), t})
	opts := t.options(replayed)
	t.countBySlot()
	stats := tsdb.NewDBStats()
	t.replay.Store(stats.Head.WALReplayStatus)
	defer t.replay.Store(nil)
	db, err := tsdb.Open(t.dir, log, reg, opts, stats)
	if err != nil && t.hasHeadChunks() && bucket.Classify(err) != bucket.Transient && t.setAside(headChunksDir, err) == nil {
		// All that the head's chunk files hold is in the logs as well.
		reg = prometheus.NewRegistry()
		t.countBySlot()
		db, err = tsdb.Open(t.dir, log, reg, opts, stats)
	}
	if err != nil {
		t.returnStripes()
		return nil, nil, series.Errorf(series.Unavailable, "open tenant %s: %w", t.name, err)
	}
	db.DisableCompactions() // see cut.go
	t.noteLateLog()
	if err = t.openSeriesCopy(db); err == nil {
		t.head.Store(db.Head())
		t.evictions.found(db, t.owner.now())
		t.silent.found.Store(nil)
		err = t.holdsBlocks(db.Blocks(), t.owner.held.add)
	}
	if err != nil {
		_ = errors.Join(t.copy.close(), db.Close())
		t.returnStripes()
		return nil, nil, series.Errorf(series.Unavailable, "open tenant %s: %w", t.name, err)
	}
	t.log.Info("tenant opened", "series", db.Head().NumSeries(), "blocks", len(db.Blocks()), "took", time.Since(started).Round(time.Millisecond))
	return db, reg, nil
}

// opened tells how far the tenant is on its way to open, in words; empty when it is not
// on the way.
func (t *tenantDB) opened() string {
	t.mu.Lock()
	state := t.state
	t.mu.Unlock()
	switch replay := t.replay.Load(); {
	case state != opening && state != reopening:
		return ""
	case replay == nil:
		return fmt.Sprintf("%s: checking logs and blocks", t.name)
	default:
		s := replay.GetWALReplayStatus()
		return fmt.Sprintf("%s: replaying log segment %d of %d to %d", t.name, s.Current, s.Min, s.Max)
	}
}

// walWatch listens to what TSDB logs, where it is told nowhere else. That late samples could
// not be written to their log: they would be acknowledged and gone after a restart. And that
// it rebuilds its symbols: it overwrites the labels of exemplars meanwhile, which others may
// be reading (Prometheus 3.14, with dedupelabels).
type walWatch struct {
	slog.Handler
	t *tenantDB
}

func (w *walWatch) Handle(ctx context.Context, r slog.Record) error {
	switch {
	case r.Level == slog.LevelError && strings.HasPrefix(r.Message, "Failed to log out of order samples"):
		w.t.fail(errors.New("the log of late samples could not be written"))
	case r.Message == "Compactions disabled":
		return nil // it means those that TSDB does by itself
	case r.Message == "RebuildSymbolTable starting":
		w.t.rebuilding.Lock()
	case r.Message == "RebuildSymbolTable finished":
		w.t.symbols.Store(labels.NewSymbolTable()) // ours would keep the strings of series that are gone
		w.t.rebuilding.Unlock()
	}
	if !w.Handler.Enabled(ctx, r.Level) {
		return nil
	}
	return w.Handler.Handle(ctx, r)
}

// Enabled lets everything come here, whatever is logged in the end.
func (w *walWatch) Enabled(context.Context, slog.Level) bool { return true }

func (w *walWatch) WithAttrs(attrs []slog.Attr) slog.Handler {
	return &walWatch{w.Handler.WithAttrs(attrs), w.t}
}

func (w *walWatch) WithGroup(name string) slog.Handler {
	return &walWatch{w.Handler.WithGroup(name), w.t}
}

// repair mends what a hard stop may have left, which TSDB would refuse to open or
// would cut off with all that follows: damage in the WAL, and blocks that cannot be
// read. What is set aside stays below the tenant's folder.
// It returns how many series the logs hold, at most.
func (t *tenantDB) repair() (int64, error) {
	// TSDB takes samples in order until they are so late.
	window := max(t.owner.cfg.OutOfOrderTimeWindow, t.owner.cfg.BlockDuration/2).Milliseconds()
	report, err := walrepair.Repair(t.owner.life, t.dir, t.log, func(report walrepair.Report) error {
		if !slices.ContainsFunc(report.Faults, acknowledged) {
			return nil
		}
		return t.tellLoss(lossIn(report, window, t.owner.now().UnixMilli()))
	})
	t.owner.metrics.countRepair(report) // also if it failed halfway: what was mended is not found again
	if err != nil {
		return 0, err
	}
	if t.cutShort {
		from := max(report.Newest-window, t.inBlocksBefore())
		if err := t.tellLoss(loss{from, t.owner.now().UnixMilli()}); err != nil {
			return 0, err
		}
		t.cutShort = false
	}
	if t.missLogs() {
		if err := t.tellLoss(loss{t.inBlocksBefore(), t.owner.now().UnixMilli()}); err != nil {
			return 0, err
		}
	}
	if err := t.noteLastNumber(); err != nil {
		return 0, err
	}
	for _, name := range blockDirs(t.dir) {
		if err := t.checkBlock(name); err != nil {
			return 0, err
		}
	}
	return report.Series, nil
}

// acknowledged tells whether a damage cost records that may have been acknowledged: a torn tail is what a hard stop
// leaves of one that was not.
func acknowledged(d walrepair.Fault) bool { return d.Kind != walrepair.TornTail && !d.Restored }

// tellLoss tells that records are lost in the logs, before anything hides that. A tenant that this process had open before is opened anew because
// writing its log has failed: what is damaged then was not acknowledged.
func (t *tenantDB) tellLoss(l loss) error {
	if t.sighted { // only who opens it changes that
		return nil
	}
	return t.lose(l)
}

// lose tells that samples are lost for good here.
func (t *tenantDB) lose(l loss) error {
	if t.owner.damaged != nil {
		return t.owner.damaged()
	}
	return t.noteLoss(l)
}

// has tells whether there is something in the tenant's folder of which the name is like pattern.
func (t *tenantDB) has(pattern string) bool {
	found, err := fs.Glob(os.DirFS(t.dir), pattern) // a tenant may be called "*"
	return err == nil && len(found) > 0
}

// noLateLogFile is there while the tenant has no log of late samples, since none are taken: when they are one day, it is not missing.
const noLateLogFile = "no-late-log"

// noteLateLog keeps noLateLogFile true, after the TSDB was opened. What fails is tried again with the next start.
func (t *tenantDB) noteLateLog() {
	var err error
	switch none := !t.has("wbl/*"); {
	case none && !t.has(noLateLogFile):
		err = disk.WriteFile(filepath.Join(t.dir, noLateLogFile), nil)
	case !none && t.has(noLateLogFile):
		err = os.Remove(filepath.Join(t.dir, noLateLogFile))
	}
	if err != nil {
		t.log.Warn("it cannot be noted whether there is a log of late samples", "err", err)
	}
}

// missLogs says so where a log is missing as a whole, which TSDB would begin anew without a
// word: it makes both, and the folder of head chunks, when it is opened first.
func (t *tenantDB) missLogs() (missing bool) {
	if !t.has(headChunksDir) {
		return false
	}
	for _, log := range []string{"wal", "wbl"} {
		if !t.has(log+"/[0-9c]*") && (log == "wal" || t.owner.cfg.OutOfOrderTimeWindow > 0 && !t.has(noLateLogFile)) {
			t.owner.metrics.walDamage.WithLabelValues(string(walrepair.MissingSegment)).Inc()
			t.log.Error("a log is missing as a whole: what was only there is lost", "log", filepath.Join(t.dir, log))
			missing = true
		}
	}
	return missing
}

// seriesStateFile is where TSDB writes down the last number that it gave to a series.
const seriesStateFile = "wal/series_state.json"

// noteLastNumber writes seriesStateFile where it is missing or cannot be read. TSDB would go on after the last number that its log has, and the head's
// chunk files still have late samples, long in blocks, of series that are in no log any more: with the next start these would be those of others.
func (t *tenantDB) noteLastNumber() error {
	path := filepath.Join(t.dir, seriesStateFile)
	var state tsdb.SeriesLifecycleState
	text, err := os.ReadFile(path)
	if err == nil {
		err = json.Unmarshal(text, &state)
	}
	if err == nil || !t.has(headChunksDir+"/*") {
		return nil
	}
	files, err := chunks.NewChunkDiskMapper(nil, filepath.Join(t.dir, headChunksDir), chunkenc.NewPool(), chunks.DefaultWriteBufferSize, 0)
	if err == nil {
		err = files.IterateAllChunks(func(ref chunks.HeadSeriesRef, _ chunks.ChunkDiskMapperRef, _, _ int64, _ uint16, _ chunkenc.Encoding, _ bool) error {
			state.LastSeriesID = max(state.LastSeriesID, uint64(ref))
			return nil
		})
		err = errors.Join(err, files.Close())
	}
	if err != nil { // TSDB makes what it needs of them again from its logs
		return t.setAside(headChunksDir, fmt.Errorf("find the last number of a series: %w", err))
	}
	state.CleanShutdown = true // else TSDB looks for a lower one
	if text, err = json.Marshal(state); err != nil {
		return err
	}
	if err := os.MkdirAll(filepath.Dir(path), 0o777); err != nil {
		return fmt.Errorf("make a folder for the log: %w", err)
	}
	return disk.WriteFile(path, text)
}

// checkBlock opens a local block and sets it aside if it is damaged.
func (t *tenantDB) checkBlock(name string) error {
	block, err := tsdb.OpenBlock(t.log, filepath.Join(t.dir, name), nil, nil)
	switch {
	case err == nil:
		return block.Close()
	case bucket.Classify(err) == bucket.Transient:
		return fmt.Errorf("open block %s: %w", name, err)
	}
	if id, parsed := ulid.Parse(name); parsed != nil || !t.visible(id) || !t.inBucket(id) {
		t.owner.held.missed() // for as long as this process lives: nobody knows what was in it
		from, to, known := t.timeOf(name)
		if !known {
			to = int64(id.Time()) // when it was written
			from = to - (2*t.owner.cfg.BlockDuration + t.owner.cfg.OutOfOrderTimeWindow).Milliseconds()
		}
		if err := t.lose(loss{from, to}); err != nil {
			return fmt.Errorf("tell that block %s is lost before it is set aside: %w", name, err)
		}
	}
	return t.setAside(name, err)
}

// inBucket looks whether the bucket has a block that cannot be opened here. If that cannot be found out soon it
// counts as missing.
func (t *tenantDB) inBucket(id ulid.ULID) bool {
	ctx, cancel := context.WithTimeout(t.owner.life, 10*time.Second)
	defer cancel()
	var b tsdb.BlockMeta
	b.ULID, b.Compaction.Sources = id, []ulid.ULID{id}
	b.MinTime, b.MaxTime, _ = t.timeOf(id.String()) // columns are looked for by it
	missing, err := catalog.MissingTSDBBlocks(ctx, t.owner.bucket, t.name, []tsdb.BlockMeta{b})
	return err == nil && len(missing) == 0
}

// headChunksDir is where TSDB keeps full chunks of the head, to map them into memory.
const headChunksDir = "chunks_head"

func (t *tenantDB) hasHeadChunks() bool {
	entries, err := os.ReadDir(filepath.Join(t.dir, headChunksDir))
	return err == nil && len(entries) > 0
}

// setAside moves a part of the tenant's folder that cannot be read out of the way.
func (t *tenantDB) setAside(name string, why error) error {
	aside := filepath.Join(t.dir, damagedDir, name)
	t.log.Error("what cannot be opened is set aside", "name", name, "aside", aside, "err", why)
	t.owner.metrics.setAside.Inc()
	if err := os.MkdirAll(filepath.Dir(aside), 0o777); err != nil {
		return fmt.Errorf("make folder for what is damaged: %w", err)
	}
	if err := os.RemoveAll(aside); err != nil {
		return fmt.Errorf("make room for what is damaged: %w", err)
	}
	if err := fileutil.Rename(filepath.Join(t.dir, name), aside); err != nil {
		return fmt.Errorf("set %s aside: %w", name, err)
	}
	return nil
}

// blockDirs lists the folders below dir that are named like blocks.
func blockDirs(dir string) []string {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return nil
	}
	var names []string
	for _, e := range entries {
		if _, err := ulid.ParseStrict(e.Name()); err == nil && e.IsDir() {
			names = append(names, e.Name())
		}
	}
	return names
}

// takeStripes decides on the stripes of a head with so many series.
func (t *tenantDB) takeStripes(series int64) int {
	o := t.owner
	o.mu.Lock()
	defer o.mu.Unlock()
	if t.stripes = o.cfg.HeadStripes; t.stripes == 0 {
		t.stripes = stripesFor(series, o.stripes)
	}
	o.stripes += t.stripes
	return t.stripes
}

func (t *tenantDB) returnStripes() {
	t.owner.mu.Lock()
	defer t.owner.mu.Unlock()
	t.owner.stripes -= t.stripes
	t.stripes = 0
}

// options are those of a TSDB whose logs hold so many series.
func (t *tenantDB) options(series int64) *tsdb.Options {
	cfg := t.owner.cfg
	opts := tsdb.DefaultOptions()
	opts.MinBlockDuration = cfg.BlockDuration.Milliseconds()
	opts.MaxBlockDuration = opts.MinBlockDuration // blocks are merged in the bucket, not here
	opts.EnableOverlappingCompaction = false
	opts.RetentionDuration = 0
	opts.NoLockfile = true        // the ingester has locked the whole folder
	opts.EnableFastStartup = true // all it does here is to keep seriesStateFile
	opts.BlocksToDelete = t.blocksToDrop
	opts.WALCompression = compression.Snappy
	// A query may see a part of a request that is being committed; in exchange a series
	// keeps no ring of the transactions that wrote to it. What else TSDB uses it for, the
	// compactor does.
	opts.IsolationDisabled = true
	opts.NewCompactorFunc = t.newCompactor
	opts.BlockQuerierFunc, opts.BlockChunkQuerierFunc = t.blockQuerier, t.blockChunkQuerier
	opts.BlockReloadInterval = min(cfg.MaintenanceInterval, time.Minute)
	opts.StripeSize = t.takeStripes(series)
	opts.OutOfOrderTimeWindow = cfg.lateWindow()
	opts.EnableExemplarStorage = cfg.MaxExemplars > 0
	opts.MaxExemplars = t.exemplarRing()
	opts.SeriesLifecycleCallback = seriesLimit{t}
	opts.FloatChunkEncoding = chunkenc.EncXOR2
	opts.EnableSTStorage = true
	opts.EnableHistogramSTEncoding = true
	return opts
}

// exemplarsFile is there once the tenant has sent an exemplar.
const exemplarsFile = "has-exemplars"

// smallRing is the exemplar ring of tenants that send none, as most do: TSDB allocates
// the whole ring at once.
const smallRing = 1

func (t *tenantDB) exemplarRing() int64 {
	most := int64(t.owner.cfg.MaxExemplars)
	if _, err := os.Stat(filepath.Join(t.dir, exemplarsFile)); err != nil {
		t.exemplars.Store(false) // it may have been deleted since
		return min(most, smallRing)
	}
	t.exemplars.Store(true)
	return most
}

// expectExemplars gives the ring its full size before the first exemplar goes in. The
// file comes first, so that a replay has room for what the WAL holds.
func (t *tenantDB) expectExemplars() error {
	if t.exemplars.Load() {
		return nil
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.exemplars.Load() {
		return nil
	}
	if err := disk.WriteFile(filepath.Join(t.dir, exemplarsFile), nil); err != nil {
		return fmt.Errorf("note that the tenant has exemplars: %w", err)
	}
	err := t.configure(int64(t.owner.cfg.MaxExemplars), t.ahead.Load())
	if err != nil {
		return fmt.Errorf("make room for exemplars: %w", err)
	}
	t.exemplars.Store(true)
	return nil
}

// configure changes what can be changed of an open TSDB. ahead is as in tenantDB. The caller holds mu.
func (t *tenantDB) configure(exemplars, ahead int64) error {
	return t.db.ApplyConfig(&config.Config{StorageConfig: config.StorageConfig{
		TSDBConfig:      &config.TSDBConfig{OutOfOrderTimeWindow: t.owner.cfg.lateWindow() + ahead},
		ExemplarsConfig: &config.ExemplarsConfig{MaxExemplars: exemplars},
	}})
}

// fail stops writes until the tenant is opened anew.
func (t *tenantDB) fail(err error) {
	if t.broken.CompareAndSwap(nil, &err) {
		t.log.Error("writing the WAL failed; the tenant takes no writes until it is opened anew", "err", err)
	}
}

func (t *tenantDB) failure() error {
	if err := t.broken.Load(); err != nil {
		return series.Errorf(series.Unavailable, "tenant %s takes no writes, its WAL could not be written: %w", t.name, *err)
	}
	return nil
}

// close ends the tenant for good, once those who use it are done.
func (t *tenantDB) close() error {
	t.mu.Lock()
	defer t.mu.Unlock()
	for t.refs > 0 || t.state == opening || t.state == reopening || t.state == parting {
		t.changed.Wait()
	}
	err := t.closeLocked(closed)
	t.state = closed
	return errors.Join(err, t.metadata.close())
}

// closeLocked closes the TSDB, letting go of mu meanwhile; via is the state of that
// time. The caller sees to it that refs is 0 and says what the tenant is then.
func (t *tenantDB) closeLocked(via tenantState) error {
	db := t.db
	t.state, t.db, t.reg = via, nil, nil
	// They would keep the memory of the head.
	t.head.Store(nil)
	t.symbols.Store(nil)
	t.traces.drop()
	if db == nil {
		return nil
	}
	t.mu.Unlock()
	err := errors.Join(db.Close(), t.copy.close())
	t.symbols.Store(nil) // it may have been renewed meanwhile
	t.returnStripes()
	if t.unlogged.Swap(false) && t.salvaged.Swap(false) {
		// What they hold since they were deleted is in blocks, and looks like logs that lost their beginning.
		err = errors.Join(err, t.discard(context.Background(), headFiles()))
	}
	t.mu.Lock()
	if err != nil {
		return fmt.Errorf("close tenant %s: %w", t.name, err)
	}
	return nil
}

// patience is how long reopen waits for a moment without readers before it turns new
// ones away.
const patience = 5 * time.Second

// reopen opens a tenant anew whose WAL failed or that could not be opened, replaying
// the WAL, so that memory and WAL agree once more.
func (t *tenantDB) reopen() error {
	for deadline := time.Now().Add(patience); time.Now().Before(deadline) && t.busy(); {
		time.Sleep(10 * time.Millisecond)
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.state != open && t.state != failed {
		return nil
	}
	t.state = reopening
	for t.refs > 0 {
		t.changed.Wait()
	}
	if err := t.closeLocked(reopening); err != nil {
		t.log.Warn("closing a tenant whose WAL failed", "err", err)
	}
	t.openLocked(reopening)
	return t.fault
}

func (t *tenantDB) busy() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.refs > 0
}

// goDormant closes an idle tenant whose samples are all in the bucket, known to every
// querier and past their time here, and removes all of it but the metadata.
func (t *tenantDB) goDormant(ctx context.Context) error {
	t.mu.Lock()
	if t.state != open || t.refs > 0 || t.db.Head().NumSeries() > 0 || len(t.blocksToDelete(t.db.Blocks())) < len(t.db.Blocks()) {
		t.mu.Unlock()
		return nil
	}
	err := t.closeLocked(parting)
	t.mu.Unlock() // the disk may be slow, and the whole cluster's view waits for mu

	t.discarding.Lock()
	defer t.discarding.Unlock()
	if err == nil {
		err = t.takeOut(ctx, append(headFiles(), blockDirs(t.dir)...))
	}
	t.parted(err)
	if err != nil {
		return err
	}
	return t.deleteDiscarded() // the tenant may be opened again meanwhile
}

// parted ends the state parting.
func (t *tenantDB) parted(err error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	defer t.changed.Broadcast()
	if err != nil {
		t.state, t.fault = failed, series.Errorf(series.Unavailable, "%w", err)
		return
	}
	t.state = dormant
	t.log.Info("idle tenant closed; all its samples are in the bucket")
}

// headFiles are what a head has on disk. Where the first one is missing nobody misses the others: see missLogs.
func headFiles() []string { return []string{headChunksDir, "wbl", "wal", noLateLogFile} }

// discardedDir is where parts of a tenant's folder go to be deleted: a log of which a half is left would look like one that is damaged.
const discardedDir = "discarded"

// discard removes parts of the tenant's folder that nobody needs any more.
func (t *tenantDB) discard(ctx context.Context, names []string) error {
	t.discarding.Lock()
	defer t.discarding.Unlock()
	if err := t.takeOut(ctx, names); err != nil {
		return err
	}
	return t.deleteDiscarded()
}

// takeOut moves parts of the tenant's folder to discardedDir. Wherever it is stopped, by ctx or by a crash, each of them is there as a whole or not at
// all, and those that come first are gone first. The caller holds discarding.
func (t *tenantDB) takeOut(ctx context.Context, names []string) error {
	if err := t.owner.keepLock(); err != nil {
		return err // what is there by now is another process'
	}
	aside := filepath.Join(t.dir, discardedDir)
	if err := errors.Join(os.RemoveAll(aside), os.MkdirAll(aside, 0o777)); err != nil {
		return fmt.Errorf("make a folder for what is to be deleted of tenant %s: %w", t.name, err)
	}
	for _, name := range names {
		if err := ctx.Err(); err != nil {
			return err
		}
		if err := fileutil.Rename(filepath.Join(t.dir, name), filepath.Join(aside, name)); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return fmt.Errorf("delete %s of tenant %s: %w", name, t.name, err)
		}
	}
	return nil
}

func (t *tenantDB) deleteDiscarded() error {
	if err := os.RemoveAll(filepath.Join(t.dir, discardedDir)); err != nil {
		return fmt.Errorf("delete what tenant %s does not need any more: %w", t.name, err)
	}
	return nil
}
