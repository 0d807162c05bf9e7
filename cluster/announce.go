package cluster

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"github.com/varvedb/varve/cluster/state"
	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/slots"
)

// Quorum reads are only correct if queriers know every ingester that may have data for a slot,
// even when gossip is delayed. An ingester therefore first announces the slot by listing it in its registry entry, and
// accepts the slot's first series only after queriers have had time to read the entry (the propagation delay). In a
// stable cluster, all owned slots are already announced, so writes continue during a bucket outage. The sets are:
//
//   - Held: the slots in which the ingester has samples that are not yet visible in the bucket.
//   - Required: the held slots plus those for which it may receive writes. The entry must list them all.
//   - Announced: the slots known to be in the entry. New series are rejected in all others.

// announcedFile stores the announced slots, so that the ingester can restart during a bucket outage. They are always a
// subset of the slots in the registry entry.
func (r *registration) announcedFile() string { return filepath.Join(r.cfg.Dir, "announced-slots") }

// prepareSlots returns the slots for the next version of the entry and stops accepting new series for all other slots.
// Until the ingester is active, its held slots are unknown, so it lists every slot. The caller must hold writeLock.
func (r *registration) prepareSlots(active bool) (slots.Set, error) {
	if !active {
		return slots.All(), nil
	}
	announced := r.ingester.Slots().Announced()
	listed := r.requiredSlots()
	if since := r.activeSince.Load(); since != nil && r.cfg.Now().Sub(*since) < state.HandoverPeriod {
		listed = listed.Union(announced) // Drop nothing yet, since peers may still disagree about slot ownership.
	}
	if dropped := announced.Without(listed); dropped.Empty() {
		return listed, nil
	}
	// Stop accepting series for the dropped slots before the entry omits them. Otherwise queriers could miss new
	// series.
	if err := r.announce(announced.Intersection(listed)); err != nil {
		return listed, err
	}
	// Read the required slots again, since a dropped slot may have received a series just before the call to announce.
	return listed.Union(r.requiredSlots()), nil
}

// announce limits new series to the slots in s, which must already be in the registry entry, and saves s to disk.
// Removed slots take effect immediately, and added ones after the propagation delay.
func (r *registration) announce(s slots.Set) error {
	saved := s
	if r.mayBeEmpty.Load() {
		saved = slots.Set{} // The next process must not accept series without the bucket; see empty.go.
	}
	if stored, err := readAnnounced(r.announcedFile()); err != nil || stored != saved {
		text, _ := saved.MarshalText()
		if err := disk.WriteFile(r.announcedFile(), text); err != nil {
			return fmt.Errorf("save the list of registered slots to disk: %w", err)
		}
	}
	r.ingester.Slots().Announce(s, r.cfg.Now().Add(r.cfg.propagationDelay()))
	return nil
}

// awaitPropagation blocks until queriers have had time to read the announced slots.
func (r *registration) awaitPropagation(ctx context.Context) error {
	return loop.Sleep(ctx, r.ingester.Slots().AnnouncementDelay())
}

// restoreAnnounced loads the announced slots from disk at startup.
func (r *registration) restoreAnnounced() {
	stored, err := readAnnounced(r.announcedFile())
	if err != nil {
		r.log.Warn("failed to load registered slots, rejecting new series until they are registered again", "err", err)
	}
	from := r.cfg.Now()
	if info, err := os.Stat(r.announcedFile()); err == nil { // Wait for what remains of the propagation delay.
		const mtimeLag = 10 * time.Millisecond // File times lag by up to one kernel tick.
		elapsed := max(0, time.Since(info.ModTime())-mtimeLag)
		from = from.Add(r.cfg.propagationDelay() - elapsed)
	}
	r.ingester.Slots().Restore(stored, from)
}

// readAnnounced returns the empty set if file does not exist.
func readAnnounced(file string) (slots.Set, error) {
	content, err := os.ReadFile(file)
	if errors.Is(err, fs.ErrNotExist) {
		return slots.Set{}, nil
	}
	if err != nil {
		return slots.Set{}, fmt.Errorf("%s: %w", file, err)
	}
	var s slots.Set
	if err := s.UnmarshalText(content); err != nil {
		return slots.Set{}, fmt.Errorf("%s: %w", file, err)
	}
	return s, nil
}
