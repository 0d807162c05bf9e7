package ingester

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"math"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/fileutil"

	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/versions"
)

// Entries in a tenant's directory.
const (
	// headChunksDir holds the head's memory-mapped chunks. TSDB manages it.
	headChunksDir = "chunks_head"
	// quarantineDir holds blocks and other files that could not be read. Package walrepair keeps corrupt WAL segments
	// in a directory of its own.
	quarantineDir = "quarantine"
	// trashDir holds entries that are being deleted. They are moved there first because a partially deleted WAL would
	// look corrupt.
	trashDir = "trash"
	// uploadDir holds Parquet files while they are written and uploaded.
	uploadDir = "upload"
	// snapshotDir holds snapshots of the head, as TSDB blocks, while they are uploaded.
	snapshotDir = "snapshot"
)

// tenantDB holds one tenant's TSDB, metric metadata and upload state. A closed tenant has no TSDB.
type tenantDB struct {
	ing  *Ingester
	name string
	dir  string
	log  *slog.Logger

	metadata *metadataLog
	uploads  *uploadState
	uploadMu sync.Mutex // Serializes uploads and guards uploadDir.
	trashMu  sync.Mutex // Guards trashDir.

	// compactMu serializes the operations that remove samples from the head or snapshot it. It does not block writes.
	compactMu sync.Mutex
	// writeGate is read-locked by each append, and locked while the entire head is compacted. Appends fail instead of
	// waiting for it.
	writeGate sync.RWMutex
	// appendBarrier is read-locked by each append, so that waitForAppends can wait for those in flight.
	appendBarrier sync.RWMutex
	fence         atomic.Pointer[fence] // Set while the head is compacted; see fenceHeadStart.
	// createMu is held until commit by requests that look up or create series by labels, or append out of order.
	// Otherwise a request could find a series that another one has just created, and log a sample ahead of the series
	// record in the WAL. Replay would drop that sample.
	createMu   ctxMutex
	readerGate readerGate

	suspectBlocks sync.Map // Set of ULIDs of blocks in which a query hit a read error.
	corruptBlocks sync.Map // Set of ULIDs of suspect blocks that failed verification.
	rescuedBlocks sync.Map // Maps ULID to rescuedBlock.

	ooo       oooHead
	tooOld    tooOldLog
	eviction  evictionState
	idleCache idleCountCache
	versions  versions.Log

	lastWrite    atomic.Int64          // Unix ms.
	walErr       atomic.Pointer[error] // If set, writes fail until the tenant is reopened.
	writingBlock atomic.Bool           // A block is being written from the head.
	compacting   atomic.Bool           // The goroutine started by triggerCompaction is running.

	origins        origins
	lastLimit      atomic.Int64 // The series limit at the last write, or 0 before the first.
	limitLoweredAt atomic.Int64 // When a write first saw a lower series limit, in Unix ms.

	head   atomic.Pointer[tsdb.Head]            // Nil until WAL replay has finished.
	replay atomic.Pointer[tsdb.WALReplayStatus] // Set while the TSDB is being opened.
	// symbols interns the labels of new series. It is nil without the dedupelabels build tag.
	symbols atomic.Pointer[labels.SymbolTable]

	// mu guards the lifecycle of db. It is released while the TSDB is being opened or closed; state records that a
	// transition is in progress.
	mu           sync.Mutex
	changed      *sync.Cond // Signaled when state changes or refs drops to zero.
	state        tenantState
	openErr      error // The cause of stateFailed.
	refs         int
	everOpened   bool // This process has opened the TSDB, so heldSlots includes its slots.
	slotsUnknown bool // The tenant has only ever failed to open, so it is counted in heldSlots.unknown.

	// Written while the TSDB is being opened or closed. Other goroutines must hold a reference to read them.
	db                *tsdb.DB
	backup            *seriesBackup
	exemplars         *exemplarStore
	reg               *prometheus.Registry
	epoch             uint64       // Random nonzero ID of this open, to detect outdated series references.
	seriesBySlot      *slotCounts  // Nil outside a cluster.
	seriesMemory      atomic.Int64 // Approximate bytes of the series in the head, including their labels.
	stripes           int
	walMaybeTruncated bool // The host crashed, and the possible data loss has not been reported yet.
}

// tenantState is the lifecycle state of a tenant:
//
//	closed --> opening --> open --(idle)--> closing --> closed
//	              |         |
//	              v         v (WAL write failed)
//	            failed --> reopening --> open or failed
//
//	any --> stopped
type tenantState int

const (
	stateClosed    tenantState = iota // No local samples; everything is in the bucket.
	stateOpening                      // Reads return nothing, which is correct because the tenant was closed.
	stateOpen                         // Serving reads and writes.
	stateReopening                    // Reads and writes fail.
	stateClosing                      // Everything is in the bucket, so reads return nothing. Writes wait.
	stateFailed                       // The TSDB could not be opened, so local samples are unreadable.
	stateStopped                      // The ingester has shut down. This state is final.
)

// newTenant prepares a tenant's directory and returns the tenant in stateClosed.
func newTenant(ing *Ingester, name string) (*tenantDB, error) {
	t := &tenantDB{
		ing:      ing,
		name:     name,
		dir:      filepath.Join(ing.cfg.Dir, name),
		log:      ing.log.With("tenant", name),
		createMu: make(ctxMutex, 1),
	}
	t.changed = sync.NewCond(&t.mu)
	if err := t.initDir(); err != nil {
		return nil, series.Errorf(series.Unavailable, "open tenant %s: %w", name, err)
	}
	return t, nil
}

// initDir creates the tenant's directory, removes temporary files, and loads the metadata and the upload state.
func (t *tenantDB) initDir() (err error) {
	if err := os.MkdirAll(t.dir, 0o777); err != nil {
		return err
	}
	for _, name := range []string{trashDir, snapshotDir, uploadDir} {
		if err := os.RemoveAll(filepath.Join(t.dir, name)); err != nil {
			return fmt.Errorf("remove temporary directory: %w", err)
		}
	}
	for _, name := range []string{metadataFile, uploadStateFile} {
		if info, err := os.Stat(filepath.Join(t.dir, name)); err == nil && !info.Mode().IsRegular() {
			if err := t.quarantine(name, fmt.Errorf("not a regular file: mode %s", info.Mode())); err != nil {
				return err
			}
		}
	}
	if t.uploads, err = openUploadState(t.dir); err != nil {
		return err
	}
	t.tooOld.load(t.dir)
	t.metadata, err = openMetadata(t.dir, t.ing.cfg.maxMetadataFamilies, t.log)
	return err
}

// hasData reports whether the tenant's directory contains any TSDB files.
func (t *tenantDB) hasData() bool {
	for _, sub := range []string{"wal", "wbl", headChunksDir} {
		if _, err := os.Stat(filepath.Join(t.dir, sub)); err == nil {
			return true
		}
	}
	return len(blockDirs(t.dir)) > 0
}

// retain takes a reference that keeps db open until release is called, and reports whether it did. A closed tenant is
// opened if create is set. If the tenant has samples that cannot be read, retain returns an error, so that callers
// never mistake it for an empty tenant.
func (t *tenantDB) retain(create bool) (bool, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for create && (t.state == stateOpening || t.state == stateClosing) {
		t.changed.Wait()
	}
	if create && t.state == stateClosed {
		t.openLocked(stateOpening)
	}
	switch t.state {
	case stateOpen:
		t.refs++
		return true, nil
	case stateClosed, stateOpening, stateClosing:
		return false, nil
	case stateFailed:
		return false, t.openErr
	case stateStopped:
		return false, series.Errorf(series.Unavailable, "tenant %s: ingester is stopping", t.name)
	default:
		return false, series.Errorf(series.Unavailable, "tenant %s is being reopened", t.name)
	}
}

// needsReopen reports whether the tenant failed to open or to write its WAL.
func (t *tenantDB) needsReopen() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.state == stateFailed || t.state == stateOpen && t.walErr.Load() != nil
}

// retainIfOpen takes a reference if the tenant is open, and reports whether it did.
func (t *tenantDB) retainIfOpen() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.state != stateOpen {
		return false
	}
	t.refs++
	return true
}

// currentState returns the tenant's state, which may change as soon as the call returns.
func (t *tenantDB) currentState() tenantState {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.state
}

func (t *tenantDB) release() {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.refs--; t.refs == 0 {
		t.changed.Broadcast()
	}
}

// openLocked opens the TSDB. The caller must hold mu, which is released meanwhile, with the state set to interim.
func (t *tenantDB) openLocked(interim tenantState) {
	t.state = interim
	t.mu.Unlock()
	db, reg, err := t.open()
	t.mu.Lock()
	if err != nil {
		t.state, t.openErr = stateFailed, series.Errorf(series.Unavailable, "open tenant %s: %w", t.name, err)
	} else {
		t.state, t.openErr = stateOpen, nil
		t.db, t.reg, t.epoch = db, reg, rand.Uint64()|1
		t.symbols.Store(labels.NewSymbolTable())
		t.lastWrite.Store(t.ing.now().UnixMilli())
		t.walErr.Store(nil)
		t.versions.Record(math.MinInt64, math.MaxInt64) // Repairs and the WAL replay may have dropped samples.
	}
	t.recordOpenResult(err == nil)
	t.changed.Broadcast()
}

// failWrites rejects further writes until the tenant is reopened.
func (t *tenantDB) failWrites(err error) {
	if t.walErr.CompareAndSwap(nil, &err) {
		t.log.Error("failed to write WAL, rejecting writes until the tenant is reopened", "err", err)
	}
}

// writeErr returns an Unavailable error if failWrites has been called since the tenant was opened.
func (t *tenantDB) writeErr() error {
	if err := t.walErr.Load(); err != nil {
		return series.Errorf(series.Unavailable,
			"tenant %s rejects writes until it has been reopened automatically: WAL write failed: %w", t.name, *err)
	}
	return nil
}

// close waits for all references to be released, and then shuts the tenant down permanently.
func (t *tenantDB) close() error {
	t.mu.Lock()
	defer t.mu.Unlock()
	for t.refs > 0 || t.state == stateOpening || t.state == stateReopening || t.state == stateClosing {
		t.changed.Wait()
	}
	err := t.closeLocked(stateStopped)
	t.state = stateStopped
	return errors.Join(err, t.metadata.close())
}

// closeLocked closes the TSDB. The caller must hold mu, which is released meanwhile, with the state set to interim. The
// caller must also ensure that refs is 0, and set the final state afterward.
func (t *tenantDB) closeLocked(interim tenantState) error {
	db := t.db
	var deleted error
	if db != nil {
		deleted = t.checkFiles()
	}
	t.state, t.db, t.reg = interim, nil, nil
	// Let the head's memory be garbage collected.
	t.head.Store(nil)
	t.symbols.Store(nil)
	t.ooo.lookups = lookupCache{}
	if db == nil || deleted != nil {
		return deleted
	}
	t.mu.Unlock()
	err := errors.Join(db.Close(), t.backup.close(), t.exemplars.log.Close())
	t.releaseStripes()
	t.mu.Lock()
	if err != nil {
		return fmt.Errorf("close tenant %s: %w", t.name, err)
	}
	return nil
}

// reopenDrainTimeout is how long reopen waits for a moment without readers before it starts rejecting new ones.
const reopenDrainTimeout = 5 * time.Second

// reopen closes and opens a tenant that failed to open or to write its WAL. The replay makes the head consistent with
// the WAL again.
func (t *tenantDB) reopen() error {
	for deadline := time.Now().Add(reopenDrainTimeout); time.Now().Before(deadline) && t.busy(); {
		time.Sleep(10 * time.Millisecond)
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.state != stateOpen && t.state != stateFailed {
		return nil
	}
	t.state = stateReopening
	for t.refs > 0 {
		t.changed.Wait()
	}
	if err := t.closeLocked(stateReopening); err != nil {
		t.log.Warn("failed to close tenant before reopening", "err", err)
	}
	t.openLocked(stateReopening)
	return t.openErr
}

func (t *tenantDB) busy() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.refs > 0
}

// closeIdle closes the tenant and deletes its TSDB files, provided that it is unused, its head is empty, and all of its
// blocks are deletable. Metric metadata is kept.
func (t *tenantDB) closeIdle(ctx context.Context) error {
	t.mu.Lock()
	if t.state != stateOpen || t.refs > 0 || t.db.Head().NumSeries() > 0 ||
		len(t.deletableBlocks(t.db.Blocks())) < len(t.db.Blocks()) {
		t.mu.Unlock()
		return nil
	}
	err := t.closeLocked(stateClosing)
	t.mu.Unlock() // Deleting files may be slow, and holding mu would block readers.

	t.trashMu.Lock()
	defer t.trashMu.Unlock()
	if err == nil {
		err = t.moveToTrash(ctx, slices.Concat(headFiles(), []string{exemplarsDir}, blockDirs(t.dir)))
	}
	t.finishClosing(err)
	if err != nil {
		return err
	}
	return t.emptyTrash() // The tenant can already be opened again.
}

// finishClosing moves the tenant from stateClosing to stateClosed, or to stateFailed if err is not nil.
func (t *tenantDB) finishClosing(err error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	defer t.changed.Broadcast()
	if err != nil {
		t.state, t.openErr = stateFailed, series.Errorf(series.Unavailable, "%w", err)
		return
	}
	t.state = stateClosed
	t.log.Info("closed idle tenant")
}

// headFiles returns the head's files in deletion order. headChunksDir comes first, because after a crash midway,
// detectMissingLogs would report a headChunksDir without a WAL as data loss.
func headFiles() []string { return []string{headChunksDir, "wbl", "wal"} }

// discard deletes entries from the tenant's directory by way of trashDir.
func (t *tenantDB) discard(ctx context.Context, names []string) error {
	t.trashMu.Lock()
	defer t.trashMu.Unlock()
	if err := t.moveToTrash(ctx, names); err != nil {
		return err
	}
	return t.emptyTrash()
}

// moveToTrash moves entries of the tenant's directory to trashDir, in order. If cancellation or a crash interrupts it,
// each entry is either intact or gone. The caller must hold trashMu.
func (t *tenantDB) moveToTrash(ctx context.Context, names []string) error {
	if err := t.ing.checkLock(); err != nil {
		return err // The directory may now belong to another process.
	}
	dest := filepath.Join(t.dir, trashDir)
	if err := errors.Join(os.RemoveAll(dest), os.MkdirAll(dest, 0o777)); err != nil {
		return fmt.Errorf("create trash directory of tenant %s: %w", t.name, err)
	}
	for _, name := range names {
		if err := ctx.Err(); err != nil {
			return err
		}
		err := fileutil.Rename(filepath.Join(t.dir, name), filepath.Join(dest, name))
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return fmt.Errorf("delete %s of tenant %s: %w", name, t.name, err)
		}
	}
	return nil
}

func (t *tenantDB) emptyTrash() error {
	if err := os.RemoveAll(filepath.Join(t.dir, trashDir)); err != nil {
		return fmt.Errorf("empty trash directory of tenant %s: %w", t.name, err)
	}
	return nil
}
