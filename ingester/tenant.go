package ingester

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/ingester/clock"
	"github.com/varvedb/varve/ingester/datadir"
	"github.com/varvedb/varve/ingester/exemplars"
	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/ingester/local"
	"github.com/varvedb/varve/ingester/memory"
	"github.com/varvedb/varve/ingester/placement"
	"github.com/varvedb/varve/ingester/shipper"
	"github.com/varvedb/varve/pkg/invariants"
	"github.com/varvedb/varve/pkg/series"
)

// tenantEnv is what all tenants share. It is immutable. A tenant passes on to its parts only what they need.
type tenantEnv struct {
	cfg       *Config
	now       func() time.Time
	retention retention.Func
	intercept func(op, path string, do func() error) error
	metrics   *metrics

	dataDir    *datadir.Dir
	steady     *clock.Steady
	memory     *memory.Monitor
	slots      *placement.Slots
	watermark  *placement.Watermark
	shipping   *shipper.Options
	indexCache *local.Cache

	cutTurns  *turns
	appenders sync.Pool // Of *batchAppender.
}

// tenantDB is a tenant's lifecycle: it opens and closes the tenantHead, and counts the references that keep it open.
// Its other parts outlive the head, and are safe for concurrent use.
type tenantDB struct {
	*tenantEnv
	name string
	dir  *datadir.Tenant
	log  *slog.Logger

	shipper      *shipper.Shipper
	metadata     atomic.Pointer[metadataLog] // Nil until loadFiles has succeeded.
	tooOld       tooOldLog
	seriesLoaded atomic.Pointer[atomic.Uint64] // Set while the head is being loaded.

	served     atomic.Bool        // Set by Ingester.serve.
	ctx        context.Context    // For the tenant's loops and background work.
	cancel     context.CancelFunc // Called when the tenant is dropped.
	evictMu    sync.Mutex         // Serializes evictIfNeeded.
	evictCh    chan struct{}      // Requests a call to evictIfNeeded.
	deletionCh chan struct{}      // Requests a call to checkDeletion.

	// mu guards the fields below. It is released while the head is being opened or closed; state records that such a
	// transition is in progress, and only the goroutine that began it may end it.
	mu      sync.Mutex
	changed *sync.Cond // Signaled when state changes or refs drops to zero.
	state   tenantState
	openErr error // The cause of stateFailed.
	// INVARIANT: head is set in stateOpen and while refs is not 0.
	head *tenantHead
	refs int

	// These belong to the goroutine that opens the tenant.
	everOpened   bool // This process has opened the head, so its slots are held.
	slotsUnknown bool // The tenant has only ever failed to open, so all slots are held for it.
	hostCrashed  bool // The host crashed, and the possible data loss has not been reported yet.
}

// tenantState is the lifecycle state of a tenant:
//
//	closed --> opening --> open --(idle)--> closing --> closed
//	              |
//	              v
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
	stateFailed                       // The head could not be opened or closed, so local samples are unreadable.
	stateStopped                      // The ingester has shut down, or has dropped the tenant. This state is final.
)

// newTenant returns a tenant in stateClosed, whose files have not been loaded. At startup, its directory may have
// samples despite that state. No read misses them, because the tenant is not served until it is open.
func newTenant(ctx context.Context, env *tenantEnv, name string) *tenantDB {
	dir := env.dataDir.Tenant(name)
	t := &tenantDB{
		tenantEnv: env, name: name, dir: dir, log: dir.Log, shipper: shipper.New(dir, env.shipping),
		evictCh: make(chan struct{}, 1), deletionCh: make(chan struct{}, 1),
	}
	t.changed = sync.NewCond(&t.mu)
	t.ctx, t.cancel = context.WithCancel(ctx)
	return t
}

// loadFiles prepares the tenant's directory and loads the parts that outlive the head, unless it has done so before.
// Only the goroutine that adds or opens the tenant may call it.
func (t *tenantDB) loadFiles() error {
	if t.metadata.Load() != nil {
		return nil
	}
	if err := t.dir.Prepare(metadataFile, datadir.UploadStateFile); err != nil {
		return err
	}
	if err := t.shipper.Load(); err != nil {
		return err
	}
	metadata, err := openMetadata(t.dir.Path, t.cfg.maxMetadataFamilies, t.log)
	if err != nil {
		return err
	}
	t.tooOld.load(t.dir)
	t.metadata.Store(metadata)
	return nil
}

// Values for the write argument of retain and Ingester.acquire.
const (
	forRead  = false
	forWrite = true // Opens a closed tenant.
)

// retain returns the head, with a reference that keeps it open until release is called. It returns nil for a closed
// tenant, unless write is set, in which case it opens the tenant. If the tenant has samples that cannot be read, retain
// returns an error, so that callers never mistake it for an empty tenant.
func (t *tenantDB) retain(write bool) (*tenantHead, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for write && (t.state == stateOpening || t.state == stateClosing) {
		t.changed.Wait()
	}
	if write && t.state == stateClosed {
		t.openLocked(stateOpening)
	}
	switch t.state {
	case stateOpen:
		t.refs++
		return t.head, nil
	case stateClosed, stateOpening, stateClosing:
		return nil, nil
	case stateFailed:
		return nil, t.openErr
	case stateStopped:
		return nil, series.Errorf(series.Unavailable, "tenant %s: ingester is stopping", t.name)
	default:
		return nil, series.Errorf(series.Unavailable, "tenant %s is being reopened", t.name)
	}
}

func (t *tenantDB) failedToOpen() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.state == stateFailed
}

// retainIfOpen is like retain, but returns nil instead of an error, and also the state that the tenant was in.
func (t *tenantDB) retainIfOpen() (*tenantHead, tenantState) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.state != stateOpen {
		return nil, t.state
	}
	t.refs++
	return t.head, t.state
}

// retainForWork keeps the head open for a head checkpoint or cut, unless it is not open or its files may be gone.
func (t *tenantDB) retainForWork() (release func(), ok bool) {
	if t.dataDir.FatalErr() != nil {
		return nil, false
	}
	h, _ := t.retainIfOpen()
	return t.release, h != nil
}

func (t *tenantDB) release() {
	t.mu.Lock()
	defer t.mu.Unlock()
	if invariants.Enabled && t.head == nil {
		invariants.Failf("the head of tenant %s was closed while it was in use", t.name)
	}
	t.refs--
	if t.refs == 0 {
		t.changed.Broadcast()
	}
}

// openLocked opens the head. The caller must hold mu, which is released meanwhile, with the state set to interim.
func (t *tenantDB) openLocked(interim tenantState) {
	t.state = interim
	t.mu.Unlock()
	h, err := t.open()
	t.mu.Lock()
	t.head = h
	t.recordOpenResult(err == nil)
	t.endTransition(stateOpen, "open", err)
}

// endTransition moves to the given state, or to stateFailed if the named operation failed. The caller must hold mu.
func (t *tenantDB) endTransition(state tenantState, operation string, err error) {
	t.state = state
	t.openErr = nil
	if err != nil {
		t.state = stateFailed
		t.openErr = series.Errorf(series.Unavailable, "%s tenant %s: %w", operation, t.name, err)
	}
	if invariants.Enabled && t.state == stateOpen && t.head == nil {
		invariants.Failf("tenant %s is open without a head", t.name)
	}
	t.changed.Broadcast()
}

// open repairs the tenant's directory and opens the head in it.
func (t *tenantDB) open() (*tenantHead, error) {
	started := time.Now()
	if err := t.dataDir.FatalErr(); err != nil {
		return nil, err
	}
	if err := t.loadFiles(); err != nil {
		return nil, err
	}
	if err := t.dir.SyncName(); err != nil {
		return nil, err
	}
	if err := t.shipper.RecoverBlocks(t.ctx); err != nil {
		return nil, err
	}
	entry, listed := t.dir.Inventory()
	headDeleted := !listed && t.dir.Lacks(head.Dir) && !t.dir.Lacks(datadir.OldHeadMarker)
	if headDeleted {
		if err := t.dir.ReportLostHead(); err != nil {
			return nil, err
		}
	}

	h, err := t.openHead(entry.Head)
	if errors.Is(err, head.ErrUnrecoverable) {
		// Report first: after a crash in between, the next start must still find the evidence.
		if err := t.dir.ReportLostHead(); err != nil {
			return nil, err
		}
		if err := t.dir.Quarantine(head.Dir, err); err != nil {
			return nil, err
		}
		h, err = t.openHead(head.Inventory{})
	}
	if err != nil {
		return nil, err
	}
	t.hostCrashed = false
	t.log.Info("opened tenant", "series", h.db.NumSeries(), "blocks", len(h.db.Blocks()),
		"duration", time.Since(started).Round(time.Millisecond))
	return h, nil
}

// openProgress describes the progress of opening the tenant. It returns "" if the tenant is not being opened.
// The text is public, so it must not name the tenant.
func (t *tenantDB) openProgress() string {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.state != stateOpening && t.state != stateReopening {
		return ""
	}
	loaded := t.seriesLoaded.Load()
	if loaded == nil {
		return "checking blocks"
	}
	return fmt.Sprintf("loading the head (%d series so far)", loaded.Load())
}

// close waits for all references to be released, and then shuts the tenant down permanently.
func (t *tenantDB) close() error {
	t.mu.Lock()
	defer t.mu.Unlock()
	for t.refs > 0 || t.state == stateOpening || t.state == stateReopening || t.state == stateClosing {
		t.changed.Wait()
	}
	if t.state == stateStopped { // Ingester.Close follows a failed Start.
		return nil
	}
	err := t.closeLocked(stateStopped)
	t.state = stateStopped
	if metadata := t.metadata.Load(); metadata != nil {
		err = errors.Join(err, metadata.close())
	}
	return err
}

// closeLocked closes the head. The caller must hold mu, which is released meanwhile, with the state set to interim. The
// caller must also ensure that refs is 0, and set the final state afterward.
func (t *tenantDB) closeLocked(interim tenantState) error {
	h := t.head
	t.head = nil
	t.state = interim
	if h == nil {
		return nil
	}
	t.mu.Unlock()
	defer t.mu.Lock()
	return h.close()
}

// reopen tries again to open a tenant in stateFailed.
func (t *tenantDB) reopen() error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.state != stateFailed {
		return nil
	}
	t.openLocked(stateReopening)
	return t.openErr
}

// closeIdle closes the tenant and deletes its files, provided that it is unused, its head is empty, and all of its
// blocks have been deleted. Metric metadata is kept.
func (t *tenantDB) closeIdle(ctx context.Context) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.state != stateOpen || t.refs > 0 {
		return nil
	}
	_, hasWithdrawn := t.shipper.OldestWithdrawn()
	if !t.head.isEmpty() || len(t.head.db.Blocks()) > 0 || hasWithdrawn {
		return nil
	}

	err := t.closeAndDiscardLocked(ctx)
	t.endTransition(stateClosed, "close", err)
	if err != nil {
		return err
	}
	t.log.Info("closed idle tenant")
	return nil
}

// closeAndDiscardLocked closes an empty head and deletes its files. It has the same requirements as closeLocked.
func (t *tenantDB) closeAndDiscardLocked(ctx context.Context) error {
	if err := t.closeLocked(stateClosing); err != nil {
		return err
	}
	t.mu.Unlock() // Deleting files may be slow, and holding mu would block readers.
	defer t.mu.Lock()
	// The head is deleted last. After a crash, anything that still lists a deleted head would cause a report of data loss.
	t.dir.DropFromInventory()
	return t.dir.Discard(ctx, []string{datadir.OldHeadMarker, exemplars.Dir, head.Dir})
}

// recordOpenResult updates the held slots after an attempt to open the tenant. After the first successful attempt,
// the tenant's slots are known, even if reopening it fails later.
// Dropping a tenant counts as a success, because none of its samples are left to query.
func (t *tenantDB) recordOpenResult(opened bool) {
	switch {
	case opened && t.slotsUnknown:
		t.slots.ReleaseUnknown()
		t.slotsUnknown = false
	case !opened && !t.everOpened && !t.slotsUnknown:
		t.slots.HoldUnknown()
		t.slotsUnknown = true
	}
	t.everOpened = t.everOpened || opened
}
