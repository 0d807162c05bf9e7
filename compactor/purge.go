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

// planPurges returns rewrites for the daily and monthly blocks that contain tombstoned data. Shorter blocks need none,
// because merging applies tombstones. If idle is set, it also deletes old tombstones that no longer mask anything.
func (c *Compactor) planPurges(
	ctx context.Context, tenant string, state *tenantState, raw catalog.LiveSet, downsampled []*block.Manifest, replicaLabels []string,
	idle bool,
) (jobs []rewriteJob, err error) {
	tombstones, err := catalog.ListTombstones(ctx, c.bucket, tenant)
	if err != nil && series.KindOf(err) != series.Corrupt || len(tombstones) == 0 {
		state.unaffected = nil
		return nil, err
	}
	objects, err := rangecache.New(rangecache.Config{}, c.bucket, nil, nil)
	if err != nil {
		return nil, err
	}
	defer objects.Close()
	reader := scan.NewReader(objects, tableCacheBytes, nil)
	inUse := map[ulid.ULID]bool{}
	compacted := catalog.Compacted{Live: raw.Live}
	canRewrite := func(m *block.Manifest) bool {
		return m.Resolution > 0 && m.SupersedesAll(raw.Live) || slices.Contains(raw.Live, m)
	}
	for _, m := range slices.Concat(raw.Live, raw.Unreadable, retainedDownsampled(downsampled, replicaLabels)) {
		if _, expired := compacted.Expired(block.TimeRange{From: m.From, To: m.To}, nil); m.Resolution > 0 && !expired {
			continue // will be rebuilt from the purged raw block
		}
		ids, err := state.matchingTombstones(ctx, tenant, reader, m)
		if err != nil {
			return nil, fmt.Errorf("match tombstones against block %s: %w", m.Name(), err)
		}
		for _, id := range ids {
			inUse[id] = true
		}
		// Purge any remaining raw data before the downsampled blocks of the same range.
		mustWaitFor := func(r rewriteJob) bool { return m.Resolution > 0 && r.From < m.To && r.To > m.From }
		day := c.cfg.BlockRanges.Day(m.From)
		if len(ids) > 0 && m.To >= day.To && !slices.ContainsFunc(jobs, mustWaitFor) && canRewrite(m) {
			jobs = append(jobs, rewriteJob{m, m})
		}
	}
	unreadable := unrecoverable(state.downsampled, downsampled, raw.Intact) // keep tombstones in case these are restored
	for _, tomb := range tombstones {
		if anyOverlaps(unreadable, tomb.From, tomb.To) {
			continue
		}
		old := c.now().UnixMilli()-int64(tomb.ID.Time()) > c.cfg.MinTombstoneAge.Milliseconds()
		if idle && old && !inUse[tomb.ID] && c.owns(tenant) {
			if err := catalog.DeleteTombstone(ctx, c.bucket, tenant, tomb); err != nil {
				return jobs, err
			}
			c.log.Info("deleted fully applied tombstone", "tenant", tenant, "series", tomb.Series.String())
		}
	}
	return jobs, nil
}

// matchingTombstones returns the IDs of the tombstones that mask data in m. It caches negative results.
func (s *tenantState) matchingTombstones(
	ctx context.Context, tenant string, r *scan.Reader, m *block.Manifest,
) (ids []ulid.ULID, err error) {
	for _, tomb := range m.MaskingTombstones(nil) {
		key := fmt.Sprint(m.Name(), "/", m.From, "/", tomb.ID)
		if s.unaffected[key] {
			continue
		}
		matches, err := r.MatchesTombstone(ctx, tenant, m, tomb)
		if err != nil {
			return nil, err
		}
		if matches {
			ids = append(ids, tomb.ID)
			continue
		}
		if s.unaffected == nil {
			s.unaffected = map[string]bool{}
		}
		s.unaffected[key] = true
	}
	return ids, nil
}
