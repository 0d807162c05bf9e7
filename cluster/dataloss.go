package cluster

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"time"

	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/cluster/state"
	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// localLoss describes data loss on the local ingester. The ingester keeps serving, but does not count toward the read
// quorum of the affected slots until recovery completes (see recovery.go).
type localLoss struct {
	slots     slots.Set
	at        time.Time // When the loss was detected. Zero on disk for an open-ended loss; see closeAt.
	watermark int64     // Samples before this time (Unix ms) had been uploaded; 0 if unknown.
}

// closeAt ends the open-ended loss that a process records when it yields its name. The successor may have accepted
// samples until now, for the slots in its entry e, or for any slot if e is nil. Other losses are returned unchanged.
func (l *localLoss) closeAt(now time.Time, e *registry.Entry) *localLoss {
	if l == nil || !l.at.IsZero() {
		return l
	}
	missed := slots.All()
	if e != nil {
		missed = e.HeldOrLost()
	}
	return &localLoss{slots: l.slots.Union(missed), at: now}
}

// merge returns a loss that covers both arguments, either of which may be nil.
func (l *localLoss) merge(other *localLoss) *localLoss {
	if l == nil || other == nil {
		return cmp.Or(l, other)
	}
	merged := &localLoss{l.slots.Union(other.slots), l.at, min(l.watermark, other.watermark)}
	if other.at.After(l.at) {
		merged.at = other.at
	}
	return merged
}

// lossRecord is the on-disk form of a localLoss.
type lossRecord struct {
	Slots     *slots.Set `json:"lost"`
	At        time.Time  `json:"lost_at"`
	Watermark int64      `json:"lost_watermark,omitempty"`
}

// save writes l to file, or an empty file if l is nil.
func (l *localLoss) save(file string) error {
	var content []byte
	if l != nil {
		var err error
		if content, err = json.Marshal(lossRecord{&l.slots, l.at.UTC(), l.watermark}); err != nil {
			return err
		}
	}
	return disk.WriteFile(file, content)
}

// readLoss is the inverse of save.
func readLoss(file string) (*localLoss, error) {
	content, err := os.ReadFile(file)
	if err != nil || len(content) == 0 {
		return nil, err
	}
	var rec lossRecord
	if err = json.Unmarshal(content, &rec); err == nil && rec.Slots == nil {
		err = errors.New("missing lost slots")
	}
	if err != nil {
		return nil, fmt.Errorf("%s: %w", file, err)
	}
	return &localLoss{*rec.Slots, rec.At, rec.Watermark}, nil
}

// emptyDiskLoss returns the loss implied by starting with an empty disk despite having the entry e, or nil.
func emptyDiskLoss(e *registry.Entry, now time.Time) *localLoss {
	if e == nil || e.Joining {
		return nil
	}
	lost := e.HeldOrLost()
	if lost.Empty() {
		return nil
	}
	return &localLoss{lost, now, e.InBucketBefore()}
}

// detectEmptyDisk records data loss if the registry shows that this ingester, whose disk is new, used to hold data.
func (r *registration) detectEmptyDisk(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	e, err := registry.Read(ctx, r.bucket, r.cfg.NodeName)
	if err != nil {
		return err
	}
	if lost := emptyDiskLoss(e, r.cfg.Now()); lost != nil {
		r.log.Error("data loss detected", "reason", "registered ingester has an empty disk",
			"slots", lost.slots.Len(), "written", e.Written)
		r.lossMu.Lock()
		defer r.lossMu.Unlock()
		r.lost.Store(combineLosses(e, lost, r.lost.Load()))
		notify(r.refresh)
	}
	return nil
}

// reportCorruption is called by the ingester before it repairs corrupt data. It fails if the loss cannot be persisted,
// because the repair removes the evidence.
func (r *registration) reportCorruption() error { return r.recordLoss("corrupt data on disk") }

// recordLoss marks all registered slots as lost. An unregistered ingester has accepted no replicated writes, so its
// loss is not persisted.
func (r *registration) recordLoss(reason string) error {
	r.lossMu.Lock()
	defer r.lossMu.Unlock()
	lost := &localLoss{slots: slots.All(), at: r.cfg.Now()}
	if written := r.written.Load(); written != nil {
		lost.slots = *written
	}
	lost = lost.merge(r.lost.Load()) // An earlier loss may cover other slots.
	r.lost.Store(lost)
	r.written.Store(nil) // Forces a registry write.
	notify(r.refresh)
	r.log.Error("data loss detected", "reason", reason, "slots", lost.slots.Len())
	if r.registered() {
		if r.successor.Load() != nil {
			lost = &localLoss{slots: lost.slots} // Open-ended; see closeAt.
		}
		if err := lost.save(r.registeredFile()); err != nil {
			return series.Errorf(series.Unavailable, "persist data loss in %d slots: %w", lost.slots.Len(), err)
		}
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
		return err
	}
	r.lost.Store(combineLosses(e, stored.closeAt(r.cfg.Now(), e), r.lost.Load()))
	notify(r.refresh)
	return nil
}

// combineLosses merges the losses in the registry entry, on disk and detected since startup. Any of them may be nil or,
// after a failed write, incomplete.
func combineLosses(e *registry.Entry, stored, detected *localLoss) *localLoss {
	lost := stored.merge(detected)
	if e == nil {
		return lost
	}
	if lost != nil && lost.slots == slots.All() {
		lost = &localLoss{e.HeldOrLost(), lost.at, lost.watermark} // Narrow to the registered slots.
	}
	if !e.Lost.Empty() {
		lost = lost.merge(&localLoss{e.Lost, e.LostAt, e.LostWatermark})
	}
	return lost
}

// resumeEntry restores state from the existing entry and registers the new disk generation. It returns a nil entry if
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
	if err := r.initGeneration(e); err != nil {
		return nil, err
	}
	if e == nil {
		return nil, r.announce(slots.Set{})
	}
	r.uploads.Store(&e.RecoveryUploads)
	if e.DiskGeneration < r.generation && r.conflictErr() == nil {
		e.DiskGeneration, e.Cluster = r.generation, r.cfg.clusterID() // Must be registered before accepting samples.
		if err := r.writer.Write(ctx, r.bucket, *e, r.cfg.Now()); err != nil {
			r.log.Warn("failed to register restart, will retry", "err", err)
		} else if err := r.announce(e.Held); err != nil {
			return nil, err
		}
	}
	return e, nil
}

// generationFile stores the disk generation; see registry.Entry.DiskGeneration.
func (r *registration) generationFile() string { return filepath.Join(r.cfg.Dir, "disk-generation") }

// initGeneration loads and increments the disk generation, once per process. It records data loss if the disk is behind
// the registry entry e, which may be nil.
func (r *registration) initGeneration(e *registry.Entry) error {
	if r.generation != 0 {
		return nil
	}
	last, err := readGeneration(r.generationFile())
	if err != nil {
		return err
	}
	if e != nil && last < e.DiskGeneration {
		if r.registered() { // A new disk is handled by detectEmptyDisk.
			held := e.HeldOrLost()
			r.written.Store(&held)
			const reason = "disk restored from an older copy: generation %d, registry has %d"
			err = r.recordLoss(fmt.Sprintf(reason, last, e.DiskGeneration))
		}
		last = e.DiskGeneration
	}
	r.generation = last
	r.generationAt = r.cfg.Now()
	if err == nil { // If the loss was not persisted, the next start must detect it again.
		err = r.incrementGeneration()
	}
	if err != nil {
		r.log.Warn("failed to increment disk generation", "err", err)
	}
	return nil
}

// incrementGeneration updates the disk only. The caller must hold writeLock and write the entry next.
func (r *registration) incrementGeneration() error {
	r.generationAt = r.cfg.Now()
	next := r.generation + 1
	if err := disk.WriteFile(r.generationFile(), strconv.AppendUint(nil, next, 10)); err != nil {
		return fmt.Errorf("write disk generation: %w", err)
	}
	r.generation = next
	return nil
}

// heartbeat increments and registers the disk generation once per state.HeartbeatInterval.
func (r *registration) heartbeat(ctx context.Context) error {
	if err := r.writeLock.Acquire(ctx, 1); err != nil {
		return err
	}
	defer r.writeLock.Release(1)
	due := r.generation != 0 && r.cfg.Now().Sub(r.generationAt) >= state.HeartbeatInterval
	if !due || !r.isActive() || r.deregistered.Load() {
		return nil
	}
	if err := r.incrementGeneration(); err != nil {
		return err
	}
	return r.writeLocked(ctx, r.watermark.Load())
}

// readGeneration returns 0 if file does not exist.
func readGeneration(file string) (uint64, error) {
	content, err := os.ReadFile(file)
	if errors.Is(err, os.ErrNotExist) {
		return 0, nil
	}
	if err != nil {
		return 0, err
	}
	n, err := strconv.ParseUint(string(content), 10, 64)
	if err != nil {
		return 0, fmt.Errorf("%s: %w", file, err)
	}
	return n, nil
}

// clearLoss makes the ingester count toward read quorums again.
func (r *registration) clearLoss(ctx context.Context) error {
	lost := r.lost.Swap(nil)
	if err := r.writeEntry(ctx); err != nil {
		r.lost.CompareAndSwap(nil, lost)
		return err
	}
	notify(r.refresh)
	return nil
}
