package main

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
	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// An ingester that comes back with an empty disk, or with a damaged one, answers, but is no copy of what it had: what two others have of a
// slot is in no majority with it any more. Queries count it as silent about these slots until what the others have is
// in the bucket: see losses.go.

// lostSlots are the slots of which samples were lost, and when that was noticed: newer ones were not.
type lostSlots struct {
	slots slots.Set
	at    time.Time // zero, on the disk only: until it is read
	floor int64     // Unix ms: all of it that is older was in the bucket; 0: that is not known
}

// until returns l as it is now that this ingester is back. If it gave way to another process under its name, that one took samples in its place which
// are not here: of the slots in e, the entry of that name in the registry. nil: it may have been any.
func (l *lostSlots) until(now time.Time, e *registry.Entry) *lostSlots {
	if l == nil || !l.at.IsZero() {
		return l
	}
	taken := slots.All()
	if e != nil {
		taken = e.Held.Union(e.Lost)
	}
	return &lostSlots{slots: l.slots.Union(taken), at: now}
}

// and returns what was lost in both; nil: nothing. The later time holds for all of it, and the lower floor.
func (l *lostSlots) and(o *lostSlots) *lostSlots {
	if l == nil || o == nil {
		return cmp.Or(l, o)
	}
	both := &lostSlots{l.slots.Union(o.slots), l.at, min(l.floor, o.floor)}
	if o.at.After(l.at) {
		both.at = o.at
	}
	return both
}

// lostFile is what is kept of it on the disk, in the file that says that this ingester is registered.
type lostFile struct {
	Slots *slots.Set `json:"lost"`
	At    time.Time  `json:"lostAt"`
	Floor int64      `json:"lostFloor,omitempty"`
}

// save writes the file, an empty one if nothing was lost.
func (l *lostSlots) save(file string) error {
	var content []byte
	if l != nil {
		var err error
		if content, err = json.Marshal(lostFile{&l.slots, l.at.UTC(), l.floor}); err != nil {
			return err
		}
	}
	return disk.WriteFile(file, content)
}

// readLost reads what save wrote; nil: nothing was lost.
func readLost(file string) (*lostSlots, error) {
	content, err := os.ReadFile(file)
	if err != nil || len(content) == 0 {
		return nil, err
	}
	var f lostFile
	if err = json.Unmarshal(content, &f); err == nil && f.Slots == nil {
		err = errors.New("it does not say which slots")
	}
	if err != nil {
		return nil, fmt.Errorf("%s: %w", file, err)
	}
	return &lostSlots{*f.Slots, f.At, f.Floor}, nil
}

// lossOf returns what an ingester has lost whose disk is empty, by what the registry remembers of it; nil: nothing.
func lossOf(e *registry.Entry, now time.Time) *lostSlots {
	if e == nil || e.Joining {
		return nil
	}
	lost := e.Held.Union(e.Lost)
	if lost.Empty() {
		return nil
	}
	return &lostSlots{lost, now, e.InBucketBefore()}
}

// noticeLoss finds out whether this ingester, which finds nothing on its disk, had something there.
func (o *ownEntry) noticeLoss(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	e, err := registry.Read(ctx, o.bucket, o.flags.Node.Name)
	if err != nil {
		return err
	}
	if lost := lossOf(e, o.flags.now()); lost != nil {
		o.log.Error("the registry knows this ingester, and its disk is empty: what it had is lost here. Queries count it as silent about that until what others have of it is in the bucket",
			"slots", lost.slots.Len(), "written", e.Written)
		o.losing.Lock()
		defer o.losing.Unlock()
		o.lost.Store(recalled(e, lost, o.lost.Load()))
		poke(o.kick)
	}
	return nil
}

// damaged is called by the ingester when samples are lost on a disk that is there. The disk remembers at once: when it is read next,
// nothing will be wrong with it. So it is an error if that cannot be written down. One that is not registered has taken nothing of which others have copies.
func (o *ownEntry) damaged() error { return o.lose("samples are lost on this ingester's disk") }

// lose notes that this ingester is no whole copy any more of what it had, and says why.
func (o *ownEntry) lose(why string) error {
	o.losing.Lock()
	defer o.losing.Unlock()
	lost := &lostSlots{slots: slots.All(), at: o.flags.now()}
	if written := o.written.Load(); written != nil {
		lost.slots = *written
	}
	lost = lost.and(o.lost.Load()) // it may have owned other slots then
	o.lost.Store(lost)
	o.written.Store(nil) // it has to say so, too
	poke(o.kick)
	o.log.Error(why+". Queries count it as silent about what it had until what others have of it is in the bucket", "slots", lost.slots.Len())
	if o.registered() {
		if o.successor.Load() != nil {
			lost = &lostSlots{slots: lost.slots} // it goes on until this one is started again
		}
		if err := lost.save(o.registeredFile()); err != nil {
			return series.Errorf(series.Unavailable, "write down on the disk that samples of %d slots are lost: %w", lost.slots.Len(), err)
		}
	}
	return nil
}

// recallLost is noticeLoss for one that is registered. It does without the registry if the bucket is away.
func (o *ownEntry) recallLost(ctx context.Context) error {
	e, err := o.remembered(ctx)
	if err != nil {
		return err
	}
	o.losing.Lock()
	defer o.losing.Unlock()
	kept, err := readLost(o.registeredFile())
	if err != nil {
		return err
	}
	o.lost.Store(recalled(e, kept.until(o.flags.now(), e), o.lost.Load()))
	poke(o.kick)
	return nil
}

// recalled returns what an ingester has lost, by its entry in the registry (nil: there is none, or it cannot be read), by what its disk kept
// of it, and by what it has found since it began. Each may lack what could not be written there.
func recalled(e *registry.Entry, kept, found *lostSlots) *lostSlots {
	lost := kept.and(found)
	if e == nil {
		return lost
	}
	if lost != nil && lost.slots == slots.All() {
		lost = &lostSlots{e.Held.Union(e.Lost), lost.at, lost.floor} // it did not know what it had
	}
	if !e.Lost.Empty() {
		lost = lost.and(&lostSlots{e.Lost, e.LostAt, e.LostFloor})
	}
	return lost
}

// remembered returns what the registry knows of this ingester, and tells it of this start; nil: nothing, or it cannot be read.
func (o *ownEntry) remembered(ctx context.Context) (*registry.Entry, error) {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	if err := o.writing.Acquire(ctx, 1); err != nil {
		return nil, err
	}
	defer o.writing.Release(1)
	e, err := registry.Read(ctx, o.bucket, o.flags.Node.Name)
	o.recallFloor(e)
	if err != nil {
		o.log.Warn("what this ingester has lost before is known by its disk only", "err", err)
		return nil, nil
	}
	if err := o.countEdition(e); err != nil {
		return nil, err
	}
	if e == nil {
		return nil, o.announce(slots.Set{})
	}
	o.answered.Store(&e.Answered)
	if e.Edition < o.edition && o.superseded() == nil {
		e.Edition, e.Cluster = o.edition, o.flags.bucketOwner() // before it takes samples that a copy of its disk lacks
		if err := o.writer.Write(ctx, o.bucket, *e, o.flags.now()); err != nil {
			o.log.Warn("the registry is told later that this ingester was started again", "err", err)
		} else if err := o.announce(e.Held); err != nil {
			return nil, err
		}
	}
	return e, nil
}

// editionFile has the edition of the disk: see registry.Entry.
func (o *ownEntry) editionFile() string { return filepath.Join(o.flags.Storage.Path, "edition") }

// countEdition finds the edition of this start, by the disk and by e, what the registry knows of this ingester (nil: nothing). The disk has it first, so only a
// disk that is an older copy has a lower one than the registry: what came after that is lost.
func (o *ownEntry) countEdition(e *registry.Entry) error {
	if o.edition != 0 {
		return nil
	}
	last, err := readEdition(o.editionFile())
	if err != nil {
		return err
	}
	if e != nil && last < e.Edition {
		if o.registered() { // else the disk is new, which noticeLoss has seen
			had := e.Held.Union(e.Lost)
			o.written.Store(&had)
			err = o.lose(fmt.Sprintf("this ingester's disk is an older copy: its edition is %d, and that of the registry %d", last, e.Edition))
		}
		last = e.Edition
	}
	o.edition = last
	o.editionAt = o.flags.now()
	if err == nil { // else the next start has to find it again
		err = o.newEdition()
	}
	if err != nil {
		o.log.Warn("this start cannot be counted on the disk", "err", err)
	}
	return nil
}

// newEdition counts the disk's edition up. The registry is to hear of it next, which takes the caller to hold writing.
func (o *ownEntry) newEdition() error {
	o.editionAt = o.flags.now()
	next := o.edition + 1
	if err := disk.WriteFile(o.editionFile(), strconv.AppendUint(nil, next, 10)); err != nil {
		return fmt.Errorf("count the edition of the disk: %w", err)
	}
	o.edition = next
	return nil
}

// editionAge is for how long a copy of the disk, made while this process runs, may pass for the disk itself.
const editionAge = time.Hour

// renewEdition counts the disk's edition up when its time is over.
func (o *ownEntry) renewEdition(ctx context.Context) error {
	if err := o.writing.Acquire(ctx, 1); err != nil {
		return err
	}
	defer o.writing.Release(1)
	if !o.answers() || o.leaving.Load() || o.edition == 0 || o.flags.now().Sub(o.editionAt) < editionAge {
		return nil
	}
	if err := o.newEdition(); err != nil {
		return err
	}
	return o.write(ctx, o.floor.Load())
}

// readEdition reads what newEdition wrote; 0: nothing.
func readEdition(file string) (uint64, error) {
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

// forgetLoss ends that queries count this ingester as silent about what it has lost.
func (o *ownEntry) forgetLoss(ctx context.Context) error {
	lost := o.lost.Swap(nil)
	if err := o.writeDown(ctx); err != nil {
		o.lost.CompareAndSwap(nil, lost)
		return err
	}
	poke(o.kick)
	return nil
}
