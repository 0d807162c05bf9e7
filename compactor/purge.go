package compactor

import (
	"context"
	"fmt"
	"slices"

	"github.com/oklog/ulid/v2"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/rangecache"
	"github.com/varvedb/varve/pkg/series"
)

// planPurges returns jobs that remove tombstoned data from daily and monthly blocks. Shorter blocks need none, because
// merging applies tombstones. It also deletes old tombstones that no longer mask anything, but only if noPendingJobs is
// set, meaning that no merge or downsampling job is planned: those jobs still need the tombstones.
func (c *Compactor) planPurges(ctx context.Context, t *tenantView, noPendingJobs bool) (jobs []rewriteJob, err error) {
	tombstones, err := catalog.ListTombstones(ctx, c.bucket, t.name)
	if err != nil && series.KindOf(err) != series.Corrupt || len(tombstones) == 0 {
		t.state.knownDisjoint = nil
		return nil, err
	}
	objects, err := rangecache.New(rangecache.Config{}, c.bucket, nil, nil)
	if err != nil {
		return nil, err
	}
	defer objects.Close()
	reader := scan.NewReader(objects, tableCacheBytes, nil)
	inUse := map[ulid.ULID]bool{}
	canRewrite := func(m *block.Manifest) bool {
		return m.Resolution > 0 && m.SupersedesAll(t.raw.Live) || slices.Contains(t.raw.Live, m)
	}
	for _, m := range slices.Concat(t.raw.Live, t.raw.Unreadable, retainedDownsampled(t.downsampled, t.replicaLabels)) {
		if m.Resolution > 0 && !t.rawExpired(m) {
			continue // This downsampled block will be rebuilt from its raw block once that is purged.
		}
		ids, err := t.matchingTombstones(ctx, reader, m)
		if err != nil {
			return nil, fmt.Errorf("match tombstones against block %s: %w", m.Name(), err)
		}
		for _, id := range ids {
			inUse[id] = true
		}
		// Purge any remaining raw data before the downsampled blocks of the same range.
		mustWaitFor := func(r rewriteJob) bool { return m.Resolution > 0 && r.From < m.To && r.To > m.From }
		day := c.cfg.blockRanges.Day(m.From)
		if len(ids) > 0 && m.To >= day.To && !slices.ContainsFunc(jobs, mustWaitFor) && canRewrite(m) {
			jobs = append(jobs, rewriteJob{Manifest: m, original: m})
		}
	}
	for _, tomb := range tombstones {
		if anyOverlaps(t.unrecoverable, tomb.From, tomb.To) {
			continue // The tombstone must still apply if an operator restores the block.
		}
		old := c.now().UnixMilli()-int64(tomb.ID.Time()) > c.cfg.MinTombstoneAge.Milliseconds()
		if noPendingJobs && old && !inUse[tomb.ID] && c.owns(t.name) {
			if err := catalog.DeleteTombstone(ctx, c.bucket, t.name, tomb); err != nil {
				return jobs, err
			}
			c.log.Info("deleted tombstone, its data is fully purged", "tenant", t.name, "series", tomb.Series.String())
		}
	}
	return jobs, nil
}

// matchingTombstones returns the IDs of the tombstones that mask data in m. It caches negative results.
func (t *tenantView) matchingTombstones(ctx context.Context, r *scan.Reader, m *block.Manifest) ([]ulid.ULID, error) {
	if t.state.knownDisjoint == nil {
		t.state.knownDisjoint = map[string]bool{}
	}
	var ids []ulid.ULID
	for _, tomb := range m.MaskingTombstones(nil) {
		key := fmt.Sprint(m.Name(), "/", m.From, "/", tomb.ID)
		if t.state.knownDisjoint[key] {
			continue
		}
		matches, err := r.MatchesTombstone(ctx, t.name, m, tomb)
		if err != nil {
			return nil, err
		}
		if matches {
			ids = append(ids, tomb.ID)
		} else {
			t.state.knownDisjoint[key] = true
		}
	}
	return ids, nil
}
