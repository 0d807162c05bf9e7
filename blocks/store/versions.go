package store

import (
	"context"
	"fmt"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/versions"
)

// AddVersions adds the versions of the tenant's blocks, tombstones and retention to dst, which must cover whole days.
// These are numbers that change with the samples of an hour (see package versions), not versions of the catalog.
//
// Once raw samples have expired, any sample of a day can decide whether the day is read from aggregates, so all hours
// of such a day get one combined version. Add the ingesters' versions to dst first, so that it reflects them too.
func (s *Store) AddVersions(ctx context.Context, tenant string, dst versions.Hours) error {
	list, err := s.get(ctx, tenant)
	if err != nil {
		return err
	}
	list.versions.AddTo(dst)
	for _, m := range list.downsampledOnly {
		dst.Link(m.From, m.MaxTime())
	}
	return nil
}

// ListVersion returns a hash of the tenant's blocks, tombstones and retention, which is the same in all processes that
// agree on them, and the time since they were listed.
func (s *Store) ListVersion(ctx context.Context, tenant string) (hash uint64, age time.Duration, err error) {
	list, err := s.get(ctx, tenant)
	if err != nil {
		return 0, 0, err
	}
	return list.hash, s.opts.Now().Sub(list.syncedAt), nil
}

// hashItems adds up the hashes of the items, so that their order does not matter.
func hashItems(items map[versions.Item]bool) (hash uint64) {
	for item := range items {
		// The days of a monthly block share an ID, so mix in the time. An odd factor loses no bits of the hash.
		hash += xxhash.Sum64String(item.ID) * uint64(item.MinTime|1)
	}
	return hash
}

// items describes everything in the block list that can affect the result of a query.
func (s *blockList) items() map[versions.Item]bool {
	items := map[versions.Item]bool{}
	addBlocks := func(manifests []*block.Manifest, state int) {
		for _, m := range manifests {
			// The name includes a hash of the manifest, but not the filters that retention has added since.
			id := fmt.Sprintln(state, m.Name(), m.Expired)
			items[versions.Item{ID: id, MinTime: m.From, MaxTime: m.MaxTime()}] = true
		}
	}
	const (
		intact = iota
		corrupt
	)
	addBlocks(s.visible.Intact(), intact)
	addBlocks(s.visible.Corrupt(), corrupt)

	for _, t := range s.Tombstones {
		items[versions.Item{ID: t.ID.String(), MinTime: t.From, MaxTime: t.MaxTime()}] = true
	}
	for _, day := range s.Version.Awaited { // The days that a restore has yet to copy.
		items[versions.Item{ID: "awaited", MinTime: day.From, MaxTime: day.MaxTime()}] = true
	}
	return items
}
