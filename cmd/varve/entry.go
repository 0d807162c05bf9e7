package main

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

	"golang.org/x/sync/semaphore"

	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/ingester"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/slots"
)

// ownEntry is what the registry has of this ingester (see registry.Entry), and what its disk keeps beside that. Only this process writes it, though others may remove it. What they
// conclude from it is true at any moment, also if this process is killed, since each change has its order:
//
//   - A slot is in the entry, and queriers have had time to read that, before the ingester takes its first series of it. It takes none any more before the slot leaves the entry.
//   - The floor is lowered in the entry before the ingester takes anything older, and raised there once the ingester keeps to the higher one.
//   - The edition is counted up on the disk, then in the entry: a disk that is behind its entry is an older copy.
//   - A loss stands on the disk or in the entry until it is made good, so the next start finds it.
//
// Who needs both writing and losing takes writing first.
type ownEntry struct {
	*stage   // of this process
	flags    *flags
	log      *slog.Logger
	bucket   *bucket.Opened
	ingester *ingester.Ingester
	current  *atomic.Pointer[views]
	kick     chan struct{} // the others are to hear of a loss, or of its end
	mark     bootMark

	writing   *semaphore.Weighted       // of one: held to write the entry, which may take a minute while the bucket hangs
	writer    registry.Writer           // guarded by writing, as are the three below
	writtenAt time.Time                 // when written was written
	edition   uint64                    // of the disk; 0: it is not known yet
	editionAt time.Time                 // when it was counted up
	written   atomic.Pointer[slots.Set] // what the entry has; nil: that is not known, and it is to be written anew
	floor     atomic.Int64              // as it is written down next. Changed under writing

	answered atomic.Pointer[map[string]int64] // see registry.Entry; nil: none

	losing sync.Mutex                // held while more is lost, and while that is written to the disk
	lost   atomic.Pointer[lostSlots] // what this ingester had and has lost; nil: nothing
}

func newOwnEntry(c *cluster) *ownEntry {
	return &ownEntry{
		stage: &c.stage, flags: c.v.flags, log: c.log, bucket: c.v.bucket, ingester: c.v.ingester,
		current: &c.current, kick: c.kick, mark: newBootMark(c.v.flags), writing: semaphore.NewWeighted(1),
	}
}

// renew has the entry written again, as others may have removed it.
func (o *ownEntry) renew() { o.written.Store(nil) }

// writeRegistry writes down what this ingester may hold, where that is more than is there, or since a while less. What
// cannot be written now is tried again with the next tick.
func (o *ownEntry) writeRegistry(ctx context.Context) error {
	if !o.answers() || o.leaving.Load() || !o.unwritten() && !o.outdated() {
		return nil
	}
	err := o.writeDown(ctx)
	if err != nil && ctx.Err() == nil {
		o.log.Warn("what this ingester holds cannot be written down", "err", err)
	}
	return err
}

// unwritten tells whether the registry has to be told of slots: never before this ingester is
// active, as it does not know them itself until then, and the entry there says more.
func (o *ownEntry) unwritten() bool {
	if !o.answers() {
		return false
	}
	if o.written.Load() == nil {
		return true
	}
	more := o.holding().Without(o.ingester.Announced())
	return !more.Empty()
}

// outdated tells whether the registry still has slots that this ingester does not hold any more. When it is gone others go by that: of
// two who once had the same slot, as when the cluster was small, queries could not do without both.
func (o *ownEntry) outdated() bool {
	if !o.writing.TryAcquire(1) {
		return false // the entry is being written
	}
	defer o.writing.Release(1)
	written := o.written.Load()
	if written == nil || o.flags.now().Sub(o.writtenAt) < lately {
		return false
	}
	less := written.Without(o.holding())
	return !less.Empty()
}

// holding returns the slots of which this ingester has samples, or may get some any moment.
func (o *ownEntry) holding() slots.Set {
	now := o.current.Load()
	return o.ingester.Held().Union(ownedLately(now.owned, now.before)[o.flags.Node.Name]).Union(now.soon)
}

// writeDown tells the registry what this ingester may hold: before it is active that may be
// anything.
func (o *ownEntry) writeDown(ctx context.Context) error {
	if err := o.writing.Acquire(ctx, 1); err != nil {
		return err
	}
	defer o.writing.Release(1)
	return o.write(ctx, o.floor.Load())
}

// write is writeDown with a new floor, which is true by now if it is higher. The caller holds writing.
func (o *ownEntry) write(ctx context.Context, floor int64) error {
	if o.leaving.Load() {
		return nil // the entry is being removed, or is gone
	}
	if err := o.superseded(); err != nil {
		return err // the entry is the other one's
	}
	f := o.flags
	precise := o.answers()
	may, err := o.announcing(precise)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	if o.edition == 0 {
		known, err := registry.Read(ctx, o.bucket, f.Node.Name)
		if err == nil {
			err = o.countEdition(known)
		}
		if err != nil {
			return err
		}
	}
	e := registry.Entry{Edition: o.edition, Cluster: f.bucketOwner(), Name: f.Node.Name, Zone: f.Node.Zone, Host: f.Node.Host, Held: may, Written: f.now(), Joining: !precise, Floor: floor, Answered: o.hasAnswered()}
	lost := o.lost.Load()
	if lost != nil {
		e.Lost, e.LostAt, e.LostFloor, e.Joining = lost.slots, lost.at, lost.floor, false
	}
	if err := o.writer.Write(ctx, o.bucket, e, f.now()); err != nil {
		return err
	}
	o.losing.Lock()
	defer o.losing.Unlock()
	if o.lost.Load() != lost {
		return errors.New("more was lost meanwhile")
	}
	if err := lost.save(o.registeredFile()); err != nil {
		return fmt.Errorf("write down on the disk that this ingester is registered, and what it has lost: %w", err)
	}
	if err := o.announce(may); err != nil {
		return err
	}
	o.floor.Store(floor)
	o.ingester.SetFloor(floor)
	if precise {
		o.written.Store(&may)
		o.writtenAt = f.now()
	}
	return nil
}

// hasAnswered returns the losses that this ingester has answered.
func (o *ownEntry) hasAnswered() map[string]int64 {
	if a := o.answered.Load(); a != nil {
		return *a
	}
	return nil
}

// registeredFile is there once the registry knows this ingester, and says what it has lost before.
func (o *ownEntry) registeredFile() string {
	return filepath.Join(o.flags.Storage.Path, "registered")
}

func (o *ownEntry) registered() bool {
	_, err := os.Stat(o.registeredFile())
	return err == nil
}

// signOff removes this ingester from the registry. When it returns nil there is no way back.
func (o *ownEntry) signOff(ctx context.Context) error {
	if err := o.writing.Acquire(ctx, 1); err != nil {
		return err
	}
	o.leaving.Store(true)          // from here on nobody writes the entry anew
	err := o.announce(slots.Set{}) // should it stay after all, the entry may be gone
	o.writing.Release(1)
	if err != nil {
		return err
	}
	err = insist(ctx, o.log, "remove this ingester from the registry", func(ctx context.Context) error {
		return registry.Remove(ctx, o.bucket, o.flags.Node.Name)
	})
	if err != nil {
		return err
	}
	if err := os.Remove(o.registeredFile()); err != nil && !errors.Is(err, os.ErrNotExist) {
		o.log.Warn("this ingester has left, and its disk says that it has not: do not start it there again", "err", err)
	}
	return nil
}
