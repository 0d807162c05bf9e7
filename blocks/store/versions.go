package store

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/versions"
)

// Nothing in this file reads a manifest. The results thus do not depend on which days a process has loaded, and a
// query that the results cache answers loads none.

// AddVersions adds the versions of the tenant's blocks, tombstones and retention to dst, which must cover whole days.
// These are numbers that change with the samples of an hour (see package versions), not versions of the catalog.
//
// If raw samples may have expired, any sample of a day can decide whether the day is read from aggregates, so all hours
// of such a day get one combined version. Add the ingesters' versions to dst first, so that it reflects them too.
func (s *Store) AddVersions(ctx context.Context, tenant string, dst versions.Hours) error {
	snap, err := s.Snapshot(ctx, tenant)
	if err != nil {
		return err
	}
	snap.versions.AddTo(dst)
	for _, day := range snap.linkedDays {
		dst.Link(day.From, day.MaxTime())
	}
	return nil
}

// daysThatMayHaveExpired returns the sorted days whose raw samples may have expired: those that have aggregates, and
// those that a retention operation targets.
func daysThatMayHaveExpired(v *catalog.Version) (days []block.TimeRange) {
	for _, ref := range v.Blocks {
		if ref.Resolution > 0 && !block.IsDisposable(ref.Manifest) {
			days = append(days, ref.TimeRange())
		}
	}
	for ref := range catalog.Targets(v.Active(catalog.KindRetention)) {
		days = append(days, ref.TimeRange())
	}
	slices.SortFunc(days, func(a, b block.TimeRange) int {
		return cmp.Or(cmp.Compare(a.From, b.From), cmp.Compare(a.To, b.To))
	})
	return slices.Compact(days)
}

// ListVersion returns a hash of the tenant's blocks, tombstones and retention, which is the same in all processes that
// agree on them, and the time since they were listed.
func (s *Store) ListVersion(ctx context.Context, tenant string) (hash uint64, age time.Duration, err error) {
	snap, err := s.Snapshot(ctx, tenant)
	if err != nil {
		return 0, 0, err
	}
	return snap.hash, s.opts.Now().Sub(snap.syncedAt), nil
}

// hashItems adds up the hashes of the items, so that their order does not matter.
func hashItems(items map[versions.Item]bool) (hash uint64) {
	for item := range items {
		// The days of a monthly block share an ID, so mix in the time. An odd factor loses no bits of the hash.
		hash += (xxhash.Sum64String(item.ID) ^ item.State) * uint64(item.MinTime|1)
	}
	return hash
}

// items describes everything in the snapshot that can affect the result of a query. A block stands for its
// replacements too, because they lie within its time range.
func (s *Snapshot) items() map[versions.Item]bool {
	v := s.Version()
	items := make(map[versions.Item]bool, len(v.Blocks))
	add := func(id string, state uint64, tr block.TimeRange) {
		items[versions.Item{ID: id, State: state, MinTime: tr.From, MaxTime: tr.MaxTime()}] = true
	}

	// Raw samples expire only while their aggregates are current, which depends on the replica labels.
	replicaLabels := hashOf(v.ReplicaLabels())
	for _, ref := range v.Blocks {
		if block.IsDisposable(ref.Manifest) { // A copy gives the same results as its original.
			continue
		}
		affected := ref.TimeRange()
		if s.rules.Stage(ref.From, s.syncedAt) != 0 {
			// A day's expiry also depends on the hour after it, so this block affects the previous day too.
			affected.From--
		}
		stage := s.rules.Stage(ref.To, s.syncedAt)
		if stage != 0 {
			stage ^= replicaLabels
		}
		add(ref.Manifest, stage, affected)
		if s.corrupt[ref.Manifest] {
			add(ref.Manifest, hashOf("corrupt"), affected)
		}
	}

	for _, op := range v.Operations {
		if !op.State.Active() || !op.Kind.FollowsSettings() {
			continue
		}
		for _, target := range op.Targets {
			add(target.Manifest, hashOf(op.Kind, target.Filter), target.TimeRange())
		}
	}
	for _, op := range v.Deletions() {
		if op.State.Active() {
			add(op.Tombstones[0].ID.String(), 0, op.Tombstones[0].TimeRange())
		}
	}
	for _, day := range v.Awaited { // The days that a restore has yet to copy.
		add("awaited", 0, day)
	}
	return items
}

func hashOf(values ...any) uint64 { return xxhash.Sum64String(fmt.Sprintln(values...)) }
