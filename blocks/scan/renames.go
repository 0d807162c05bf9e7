package scan

import (
	"context"
	"fmt"
	"math"
	"slices"

	"github.com/cespare/xxhash/v2"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/pkg/budget"
)

// RenameRequest describes the names under which some blocks may store the same series.
type RenameRequest struct {
	Tenant  string
	Blocks  []*block.Manifest
	Metrics []string    // The names of one metric.
	Renames [][2]string // See source.Identity.
}

// HasRenamedSeries reports whether the blocks may store a series under several metric names, or with several spellings
// of a label. If not, each stored series is one series to a query, and none need merging. The result is cached.
func (r *Reader) HasRenamedSeries(ctx context.Context, req RenameRequest) (bool, error) {
	key := cacheKey{kind: "renamed", name: fmt.Sprintf("%q %q", req.Metrics, req.Renames)}
	// Shard counts are powers of two, so each shard of the least divided block covers whole shards of the others.
	shards := uint32(encoding.MaxShards)
	for _, m := range req.Blocks {
		key.object += fmt.Sprint(m.Name(), m.Expired)
		shards = min(shards, uint32(m.NumShards()))
	}
	return getOrLoad(ctx, r, key, func() (bool, int64, error) {
		// A rename does not move a series to another shard: encoding.ID.Locality ignores the metric name, and hashes
		// only the value of Hostname or hostname.
		for i := range shards {
			found, err := r.hasRenamedSeriesIn(ctx, req, encoding.Shard{Index: i, Count: shards})
			if found || err != nil {
				return found, 0, err
			}
		}
		return false, 0, nil
	})
}

func (r *Reader) hasRenamedSeriesIn(ctx context.Context, req RenameRequest, shard encoding.Shard) (bool, error) {
	var views []*block.Manifest
	for _, m := range req.Blocks {
		views = append(views, m.SplitShards(shard)...)
	}
	req.Blocks = views
	// Two series can be equal only if they have the same UUID, dcgm-exporter's label for a GPU. Usually no GPU appears
	// under two names, so comparing that label first spares reading the other label columns.
	found, err := r.hasNameConflict(ctx, req, func(label string) bool { return label == "UUID" })
	if !found || err != nil {
		return false, err
	}
	return r.hasNameConflict(ctx, req, func(string) bool { return true })
}

// hasNameConflict reports whether two series have equal values in the renamed and the compared labels, but differ in
// their metric name or in the spelling of a label, as m{Hostname="a"} and m{hostname="a"} do.
// Spellings are compared with all rows of the series tables, so that the answer also holds for joins between metrics.
func (r *Reader) hasNameConflict(ctx context.Context, req RenameRequest, compared func(string) bool) (bool, error) {
	ctx, end := budget.Scope(ctx)
	defer end(0)
	type name struct{ metric, spelling uint32 }
	// A hash collision can only report a false conflict, which costs an unnecessary merge.
	names := map[uint64]name{} // By rowKey.hash.
	var allKeys []rowKey
	for _, shard := range req.Blocks {
		keys, err := r.rowKeys(ctx, req, shard, compared)
		if err != nil {
			return false, err
		}
		allKeys = append(allKeys, keys...)
		for i, metric := range req.Metrics {
			rows, err := r.rowsOf(ctx, req.Tenant, shard, metric)
			if err != nil {
				return false, err
			}
			for _, row := range rows {
				own := name{metric: uint32(i), spelling: keys[row].spelling}
				if other, ok := names[keys[row].hash]; ok && other != own {
					return true, nil
				}
				names[keys[row].hash] = own
			}
		}
	}
	for _, key := range allKeys {
		if other, ok := names[key.hash]; ok && other.spelling != key.spelling {
			return true, nil
		}
	}
	return false, nil
}

// rowsOf returns the rows in a shard's series table of all series of a metric.
func (r *Reader) rowsOf(ctx context.Context, tenant string, shard *block.Manifest, metric string) ([]uint32, error) {
	var rows []uint32
	collect := func(frag *Fragment) {
		for _, ref := range frag.Series {
			rows = append(rows, ref.Row)
		}
	}
	selector := block.MetricSelector(metric)
	err := r.EachFragment(ctx, tenant, shard.WithoutTombstones(), selector, math.MinInt64, MaxTime, collect)
	return rows, err
}

// rowKey separates what a label set says from how it is spelled.
type rowKey struct {
	hash     uint64 // Of the labels that have not been renamed, and of the values of those that have.
	spelling uint32 // A bit for each name in RenameRequest.Renames that the label set has.
}

// conflictRowBytes approximates what hasNameConflict holds for a row: two keys, a label's hash and an entry of a map.
const conflictRowBytes = 80

// rowKeys returns the key of each row in a shard's series table, from the renamed and the compared labels. It reserves
// conflictRowBytes for each, which the caller must release.
func (r *Reader) rowKeys(
	ctx context.Context, req RenameRequest, shard *block.Manifest, compared func(string) bool,
) ([]rowKey, error) {
	t, err := r.SeriesTable(ctx, req.Tenant, shard)
	if err != nil {
		return nil, err
	}
	if err := budget.FromContext(ctx).Reserve(int64(t.Len()) * conflictRowBytes); err != nil {
		return nil, err
	}
	var renamed []string // The two names of pair i are at 2i and 2i+1.
	for _, pair := range req.Renames {
		renamed = append(renamed, pair[:]...)
	}

	const absent = 0 // The hash of a label that a row lacks.
	keys := make([]rowKey, t.Len())
	for _, label := range t.Names() {
		position := slices.Index(renamed, label)
		// SingleReplicaLabels are stored, but are not part of the identity of a series.
		isIgnored := !compared(label) || slices.Contains(shard.SingleReplicaLabels, label)
		if position < 0 && isIgnored {
			continue
		}
		spelled := label
		var ownBit, otherBit uint32
		if position >= 0 {
			ownBit = 1 << position
			otherBit = 1 << (position ^ 1)
			spelled = req.Renames[position/2][1] // Both spellings must hash alike.
		}
		column, hashes, err := mapValues(ctx, t, label, func(value string) uint64 {
			if value == "" {
				return absent
			}
			return max(xxhash.Sum64String(spelled+"\xff"+value), absent+1)
		})
		if err != nil {
			return nil, err
		}
		for row := range keys {
			i := column.Index(uint32(row))
			if hashes[i] == absent {
				continue
			}
			if keys[row].spelling&otherBit == 0 { // A label that is there under both names counts once.
				// A sum does not depend on the order of the labels, which a rename changes.
				keys[row].hash += hashes[i]
			}
			keys[row].spelling |= ownBit
		}
	}
	return keys, nil
}
