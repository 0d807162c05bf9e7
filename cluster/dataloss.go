package cluster

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"time"

	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// localLoss records that the local ingester is missing samples that it acknowledged, for example because its disk was
// replaced or corrupted. The ingester keeps serving, but does not count toward the read quorum of the affected slots
// until its peers have uploaded their replicas of those samples; see recovery.go.
type localLoss struct {
	slots      slots.Set
	detectedAt time.Time // Zero if the loss is open-ended; see closeOpenEnded.
	watermark  int64     // Samples before this time (Unix ms) had been uploaded and are safe; 0 if unknown.
}

// closeOpenEnded ends an open-ended loss at now, and returns any other loss unchanged. A loss is open-ended if this
// process has yielded its node name to another process. The disk then misses every sample sent to that process, until
// an ingester starts on it again. Those samples went to the slots in the registry entry e, or to any slot if e is nil.
func (l *localLoss) closeOpenEnded(now time.Time, e *registry.Entry) *localLoss {
	if l == nil || !l.detectedAt.IsZero() {
		return l
	}
	missed := slots.All()
	if e != nil {
		missed = e.HeldOrLost()
	}
	return &localLoss{slots: l.slots.Union(missed), detectedAt: now}
}

// merge returns a loss that covers both l and other, either of which may be nil.
func (l *localLoss) merge(other *localLoss) *localLoss {
	if l == nil {
		return other
	}
	if other == nil {
		return l
	}
	merged := &localLoss{
		slots:      l.slots.Union(other.slots),
		detectedAt: l.detectedAt,
		watermark:  min(l.watermark, other.watermark),
	}
	if other.detectedAt.After(l.detectedAt) {
		merged.detectedAt = other.detectedAt
	}
	return merged
}

func (l *localLoss) copyTo(e *registry.Entry) {
	e.Lost = l.slots
	e.LostAt = l.detectedAt
	e.LostWatermark = l.watermark
}

// lossRecord is the on-disk form of a localLoss.
type lossRecord struct {
	Slots     *slots.Set `json:"lost"`
	At        time.Time  `json:"lost_at"`
	Watermark int64      `json:"lost_watermark,omitempty"`
}

// writeRegisteredFile writes l to file (see registration.registeredFile). If l is nil, it writes an empty file.
func (l *localLoss) writeRegisteredFile(file string) error {
	if l == nil {
		return disk.WriteFile(file, nil)
	}
	content, err := json.Marshal(lossRecord{Slots: &l.slots, At: l.detectedAt.UTC(), Watermark: l.watermark})
	if err != nil {
		return err
	}
	return disk.WriteFile(file, content)
}

// readLoss reads a file written by writeRegisteredFile. It returns nil if the file is empty.
func readLoss(file string) (*localLoss, error) {
	content, err := os.ReadFile(file)
	if err != nil || len(content) == 0 {
		return nil, err
	}
	var rec lossRecord
	if err := json.Unmarshal(content, &rec); err != nil {
		return nil, fmt.Errorf("%s: %w", file, err)
	}
	if rec.Slots == nil {
		return nil, fmt.Errorf(`%s: data loss record has no "lost" field`, file)
	}
	return &localLoss{slots: *rec.Slots, detectedAt: rec.At, watermark: rec.Watermark}, nil
}

// emptyDiskLoss returns what an ingester with the registry entry e has lost if its disk is empty, or nil if nothing.
func emptyDiskLoss(e *registry.Entry, now time.Time) *localLoss {
	if e == nil {
		return nil
	}
	lost := e.AtRisk()
	if lost.Empty() {
		return nil
	}
	return &localLoss{slots: lost, detectedAt: now, watermark: e.EffectiveWatermark()}
}

// detectEmptyDisk records data loss if the registry shows that this ingester, whose disk is new, used to hold data.
func (r *registration) detectEmptyDisk(ctx context.Context) error {
	e, err := registry.Read(ctx, r.bucket, r.cfg.NodeName)
	if err != nil {
		return err
	}
	if lost := emptyDiskLoss(e, r.cfg.Now()); lost != nil {
		r.log.Error("data loss detected", "reason", "registered ingester has an empty disk",
			"slots", lost.slots.Len(), "last_registered", e.Written)
		r.lossMu.Lock()
		defer r.lossMu.Unlock()
		r.loss.Store(combineLosses(e, lost, r.loss.Load()))
		loop.Notify(r.wakeViewLoop)
	}
	return nil
}

// HasLostSamples reports whether the local ingester has data loss from which the cluster has not recovered yet.
func (c *Cluster) HasLostSamples() bool { return c.registration.loss.Load() != nil }

// reportCorruption is called by the ingester before it repairs corrupt data. It fails if the loss cannot be persisted,
// because the repair removes the evidence.
func (r *registration) reportCorruption() error {
	return r.recordLoss("missing or corrupt data on disk")
}

// recordLoss records data loss in all registered slots, or in every slot if those are not known. The loss is saved to
// disk only if the ingester is registered, because it cannot have accepted replicated writes otherwise.
func (r *registration) recordLoss(reason string) error {
	r.lossMu.Lock()
	defer r.lossMu.Unlock()
	lost := &localLoss{slots: slots.All(), detectedAt: r.cfg.Now()}
	if written := r.entrySlots.Load(); written != nil {
		lost.slots = *written
	}
	lost = lost.merge(r.loss.Load()) // An earlier loss may cover other slots.
	r.loss.Store(lost)
	r.invalidate() // Makes the next syncEntry write the loss to the registry.
	loop.Notify(r.wakeViewLoop)
	r.log.Error("data loss detected", "reason", reason, "slots", lost.slots.Len())

	if !r.registered() {
		return nil
	}
	// nameHolder is set if this process has yielded its node name.
	if r.nameHolder.Load() != nil {
		lost = &localLoss{slots: lost.slots} // The loss continues after this process exits; see closeOpenEnded.
	}
	if err := lost.writeRegisteredFile(r.registeredFile()); err != nil {
		return series.Errorf(series.Unavailable, "persist data loss in %d slots: %w", lost.slots.Len(), err)
	}
	return nil
}

// restoreLoss loads unresolved data loss when a registered ingester starts. It tolerates an unavailable bucket.
func (r *registration) restoreLoss(ctx context.Context) error {
	e, err := r.resumeEntry(ctx)
	if err != nil {
		return err
	}
	r.lossMu.Lock()
	defer r.lossMu.Unlock()
	stored, err := readLoss(r.registeredFile())
	if err != nil {
		r.log.Error("record of data loss is unreadable, assuming the worst", "err", err)
		stored = &localLoss{slots: slots.All(), detectedAt: r.cfg.Now()}
	}
	r.loss.Store(combineLosses(e, stored.closeOpenEnded(r.cfg.Now(), e), r.loss.Load()))
	loop.Notify(r.wakeViewLoop)
	return nil
}

// combineLosses merges the data loss recorded in the registry entry e, stored on disk, and detected since startup. All
// three are needed, because a write to the registry or the disk may have failed. Any argument may be nil.
func combineLosses(e *registry.Entry, stored, detected *localLoss) *localLoss {
	lost := stored.merge(detected)
	if e == nil {
		return lost
	}
	slotsUnknown := lost != nil && lost.slots == slots.All() // See recordLoss.
	if slotsUnknown {
		// Only registered slots can have had data.
		lost = &localLoss{slots: e.HeldOrLost(), detectedAt: lost.detectedAt, watermark: lost.watermark}
	}
	if !e.Lost.Empty() {
		lost = lost.merge(&localLoss{slots: e.Lost, detectedAt: e.LostAt, watermark: e.LostWatermark})
	}
	return lost
}

// resumeEntry restores state from the registry entry that the previous process wrote. It returns the entry, or nil if
// there is none or the bucket is unavailable.
func (r *registration) resumeEntry(ctx context.Context) (*registry.Entry, error) {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	if err := r.writeLock.Acquire(ctx, 1); err != nil {
		return nil, err
	}
	defer r.writeLock.Release(1)
	e, err := registry.Read(ctx, r.bucket, r.cfg.NodeName)
	r.restoreWatermark(e)
	if err != nil {
		r.log.Warn("failed to read registry entry, using local state only", "err", err)
		return nil, nil
	}
	r.notePreviousEntry(e)
	if e == nil {
		return nil, r.announce(slots.Set{}) // The entry was removed, so no slot is registered anymore.
	}
	if e.Empty {
		r.mayBeEmpty.Store(true) // Whatever the disk says, since it may not be the one that the entry describes.
	}
	r.completedUploads.Store(&e.RecoveryUploads)
	if r.conflictErr() != nil {
		return e, nil // The entry belongs to the other process.
	}
	// A write by the previous process may still land, with fewer slots. Supersede it before relying on e.Held.
	e.Cluster = r.cfg.clusterID()
	if err := r.writer.Write(ctx, r.bucket, *e, r.cfg.Now()); err != nil {
		r.log.Warn("failed to update registry entry, will retry", "err", err)
		return e, nil
	}
	return e, r.announce(e.Held)
}

// notePreviousEntry takes in the entry that the previous process has left, which may be nil, before this process
// replaces it. Only the first call has an effect. The caller must hold writeLock.
func (r *registration) notePreviousEntry(e *registry.Entry) {
	if r.sawPreviousEntry {
		return
	}
	r.sawPreviousEntry = true
	if e == nil {
		return
	}
	r.entryHasCompactor.Store(e.HasCompactor)

	// Each disk has its own heartbeat, which thus cannot reveal a disk that returns after another has stood in for it.
	// A new disk is handled by detectEmptyDisk.
	wasReplaced := r.registered() && e.Disk != "" && e.Disk != r.diskID()
	if !wasReplaced {
		return
	}
	r.entrySlots.Store(new(e.HeldOrLost())) // Tells recordLoss which slots are affected.
	// The entry goes on naming the other disk until it has the loss, so a failure cannot hide it from the next start.
	if err := r.recordLoss("another disk has served under this node name"); err != nil {
		r.log.Warn("failed to save data loss, check that the data directory is writable", "err", err)
	}
}

// clearLoss removes the data loss from the registry and the disk, so the ingester counts toward read quorums again.
// It fails if lost is not the current loss, because a newer loss has been neither recovered nor given up.
func (r *registration) clearLoss(ctx context.Context, lost *localLoss) error {
	r.lossMu.Lock()
	cleared := r.loss.CompareAndSwap(lost, nil)
	r.lossMu.Unlock()
	if !cleared {
		return series.Errorf(series.Unavailable, "the ingester's data loss has changed in the meantime, try again")
	}
	// writeEntry copies r.loss to the registry and the disk, so r.loss had to be cleared first. On failure, put the
	// loss back, together with any that was detected meanwhile.
	if err := r.writeEntry(ctx); err != nil {
		r.lossMu.Lock()
		defer r.lossMu.Unlock()
		r.loss.Store(lost.merge(r.loss.Load()))
		return err
	}
	loop.Notify(r.wakeViewLoop)
	return nil
}
