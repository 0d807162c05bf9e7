package cluster

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"github.com/thanos-io/objstore"
	"golang.org/x/sync/semaphore"

	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/cluster/state"
	"github.com/varvedb/varve/ingester"
	"github.com/varvedb/varve/pkg/invariants"
	"github.com/varvedb/varve/pkg/slots"
)

// registration maintains the local ingester's entry in the registry, which tells queriers what data the ingester may
// have, and the related files on disk. Only this process writes the entry, but peers may remove it. Updates are ordered
// so that the entry remains correct after a crash at any point:
//
//   - Queriers get time to see a slot in the entry before its first series is accepted, and new series are
//     rejected before the slot is removed. See announce.go, which also defines the held, required and announced slots.
//   - The upload watermark is lowered in the entry before older samples are accepted, and raised in the entry only
//     after the ingester enforces the higher value; see watermark.go.
//   - A new ingester's entry stops saying that it is empty before the first write is accepted; see empty.go.
//   - Data loss stays recorded on disk or in the entry until recovery completes.
//
// Lock order: writeLock, then lossMu.
type registration struct {
	*lifecycle
	cfg          *Config
	log          *slog.Logger
	bucket       objstore.Bucket
	ingester     *ingester.Ingester
	current      *atomic.Pointer[views]
	wakeViewLoop chan struct{} // Wakes viewLoop, which gossips the data loss flag.
	bootMarker   BootMarker
	diskID       func() string

	writeLock          *semaphore.Weighted       // A cancelable mutex, since registry writes can take a minute.
	writer             registry.Writer           // Guarded by writeLock, as are the next two fields.
	entryWrittenAt     time.Time                 // When entrySlots was last set.
	sawPreviousEntry   bool                      // See notePreviousEntry.
	entrySlots         atomic.Pointer[slots.Set] // Slots in the entry; nil forces a rewrite.
	publishedWatermark atomic.Int64              // Repeated in later entries. Modified under writeLock.

	completedUploads  atomic.Pointer[map[string]int64] // See registry.Entry.RecoveryUploads.
	entryHasCompactor atomic.Bool                      // As last written, possibly by the previous process.

	mayBeEmpty   atomic.Bool // The entry may say registry.Entry.Empty, so no write may be accepted.
	writeArrived atomic.Bool // A write has arrived while mayBeEmpty was set.

	lossMu sync.Mutex                // Held while adding to loss or saving it to disk.
	loss   atomic.Pointer[localLoss] // Nil unless there is unrecovered data loss.
}

func newRegistration(c *Cluster) *registration {
	return &registration{
		lifecycle: &c.lifecycle, cfg: c.cfg, log: c.log, bucket: c.bucket, ingester: c.ingester, current: &c.current,
		wakeViewLoop: c.wakeViewLoop, bootMarker: NewBootMarker(c.cfg.Dir), writeLock: semaphore.NewWeighted(1),
		diskID: c.opts.DiskID,
	}
}

// invalidate forces the next syncEntry to rewrite the entry.
func (r *registration) invalidate() { r.entrySlots.Store(nil) }

// syncEntry rewrites the entry if it is out of date.
func (r *registration) syncEntry(ctx context.Context) error {
	if !r.isActive() || r.deregistered.Load() {
		return nil
	}
	if !r.needsWrite() && !r.hasStaleSlots() {
		return nil
	}
	err := r.writeEntry(ctx)
	if err != nil && ctx.Err() == nil {
		r.log.Warn("failed to update registry entry, will retry", "err", err)
	}
	return err
}

// needsWrite reports whether the entry is invalidated, outdated or lacks slots. It is false until the ingester is
// active, because the held slots are not known before then.
func (r *registration) needsWrite() bool {
	if !r.isActive() {
		return false
	}
	if r.entrySlots.Load() == nil || r.hasCompactor() != r.entryHasCompactor.Load() || r.mustEndEmpty() {
		return true
	}
	unannounced := r.requiredSlots().Without(r.ingester.Slots().Announced())
	return !unannounced.Empty()
}

// hasCompactor returns the value for registry.Entry.HasCompactor. It must not be cleared before the member has read the
// registry, where it may be the only record of a compactor that is restarting.
func (r *registration) hasCompactor() bool {
	s := r.current.Load()
	return s.HasCompactor || (s.RegistryReadAt.IsZero() && r.entryHasCompactor.Load())
}

// hasStaleSlots reports whether the entry lists slots that are no longer required. Stale slots reduce availability,
// because queriers must assume that the ingester has samples in them if it becomes unreachable.
func (r *registration) hasStaleSlots() bool {
	if !r.writeLock.TryAcquire(1) {
		return false // A write is in progress.
	}
	defer r.writeLock.Release(1)
	written := r.entrySlots.Load()
	// Removing slots is not urgent, so it causes at most one write per HandoverPeriod.
	if written == nil || r.cfg.Now().Sub(r.entryWrittenAt) < state.HandoverPeriod {
		return false
	}
	stale := written.Without(r.requiredSlots())
	return !stale.Empty()
}

// requiredSlots returns the slots for which the ingester has samples or may soon receive some.
func (r *registration) requiredSlots() slots.Set {
	return r.ingester.Slots().Held().Union(r.current.Load().IncomingSlots(r.cfg.NodeName))
}

// writeEntry stores the entry with the current watermark.
func (r *registration) writeEntry(ctx context.Context) error {
	if err := r.writeLock.Acquire(ctx, 1); err != nil {
		return err
	}
	defer r.writeLock.Release(1)
	return r.writeLocked(ctx, r.publishedWatermark.Load())
}

// renewEntry rewrites an entry that has not changed for state.RenewalInterval, to show that the ingester is running.
func (r *registration) renewEntry(ctx context.Context) error {
	if err := r.writeLock.Acquire(ctx, 1); err != nil {
		return err
	}
	defer r.writeLock.Release(1)
	if !r.isActive() || r.cfg.Now().Sub(r.entryWrittenAt) < state.RenewalInterval {
		return nil
	}
	return r.writeLocked(ctx, r.publishedWatermark.Load())
}

// writeLocked stores the entry. The caller must hold writeLock. If the watermark is being raised, the ingester must
// already enforce it.
func (r *registration) writeLocked(ctx context.Context, watermark int64) error {
	if r.deregistered.Load() {
		return nil
	}
	if err := r.conflictErr(); err != nil {
		return err // Another process has this node name, and with it the entry.
	}

	cfg := r.cfg
	active := r.isActive()
	// From here on, the ingester rejects new series outside listed. Until it is active, listed has every slot.
	listed, err := r.prepareSlots(active)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	if !r.sawPreviousEntry {
		existing, err := registry.Read(ctx, r.bucket, cfg.NodeName)
		if err != nil {
			return err
		}
		r.notePreviousEntry(existing)
	}

	e := registry.Entry{
		Name: cfg.NodeName, Zone: cfg.Zone, Host: cfg.Host, Cluster: cfg.clusterID(), Written: cfg.Now(),
		Held: listed, Joining: !active, Watermark: watermark,
		Disk: r.diskID(), RecoveryUploads: r.recoveryUploads(), HasCompactor: r.hasCompactor(),
	}
	if e.Empty, err = r.staysEmpty(ctx); err != nil {
		return err
	}
	lost := r.loss.Load()
	if lost != nil {
		lost.copyTo(&e)
		// Only an ingester that has been active can have lost data.
		e.Joining = false
		e.Empty = false
	}
	if invariants.Enabled && active && watermark > max(0, r.ingester.Watermark().Get()) {
		invariants.Failf("publishing the watermark %d while enforcing %d", watermark, r.ingester.Watermark().Get())
	}
	if err := r.writer.Write(ctx, r.bucket, e, cfg.Now()); err != nil {
		return err
	}
	r.mayBeEmpty.Store(e.Empty)

	// Bring the disk and the ingester in line with the entry. lossMu was not held during the upload, so check that lost
	// is still current: saving it could otherwise overwrite a loss that recordLoss has saved since.
	r.lossMu.Lock()
	defer r.lossMu.Unlock()
	if r.loss.Load() != lost {
		return errors.New("registry entry is out of date: data loss was detected or cleared while writing it")
	}
	// If lost is nil, this writes an empty file.
	if err := lost.writeRegisteredFile(r.registeredFile()); err != nil {
		return fmt.Errorf("write registration file: %w", err)
	}
	if err := r.announce(listed); err != nil {
		return err
	}
	r.entryHasCompactor.Store(e.HasCompactor)
	r.publishedWatermark.Store(watermark)
	r.ingester.Watermark().Set(watermark)
	if active {
		r.entrySlots.Store(&listed)
		r.entryWrittenAt = cfg.Now()
	}
	return nil
}

func (r *registration) recoveryUploads() map[string]int64 {
	if uploads := r.completedUploads.Load(); uploads != nil {
		return *uploads
	}
	return nil
}

// registeredFile exists once the ingester is in the registry. It is empty unless there is data loss; see lossRecord.
func (r *registration) registeredFile() string {
	return filepath.Join(r.cfg.Dir, "registered")
}

func (r *registration) registered() bool {
	_, err := os.Stat(r.registeredFile())
	return err == nil
}

// deregister removes the entry. Once it succeeds, leaving can no longer be aborted.
func (r *registration) deregister(ctx context.Context) error {
	if err := r.writeLock.Acquire(ctx, 1); err != nil {
		return err
	}
	r.deregistered.Store(true)
	// Stop accepting new series in every slot first. A removal that reports an error may still have deleted the entry,
	// and if leaving is then aborted, the ingester must not accept series that queriers would not know about.
	err := r.announce(slots.Set{})
	r.writeLock.Release(1)
	if err != nil {
		return err
	}
	err = retry(ctx, r.log, "remove registry entry", func(ctx context.Context) error {
		return registry.Remove(ctx, r.bucket, r.cfg.NodeName)
	})
	if err != nil {
		return err
	}
	if err := os.Remove(r.registeredFile()); err != nil && !errors.Is(err, os.ErrNotExist) {
		r.log.Warn("data directory is still marked as registered after leaving, wipe it before reuse", "err", err)
	}
	return nil
}
