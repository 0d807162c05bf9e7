package block

import (
	"slices"

	"github.com/varvedb/varve/blocks/encoding"
)

// A large block is divided into shards, ranges of series IDs that each have their own series table and data files. They
// are written independently but published in one manifest, so only code that opens files needs to know about them.
//
// INVARIANT: the IDs of a sharded block omit no shard label (see encoding.IsShardLabel), so a series' shard follows
// from its stored labels.

// Shard describes one shard of a block, or all of them together.
type Shard struct {
	Series    int   `json:"series,omitzero"`     // Distinct combinations of metric name and label set.
	LabelSets int   `json:"label_sets,omitzero"` // Rows of the series table.
	Samples   int64 `json:"samples,omitzero"`    // Raw samples stored or represented.
	// SeriesMillis is the time from the first to the last sample of a series, summed over the series of a raw block. It
	// tells short-lived series from sparse ones; see Manifest.IsTooSparse.
	SeriesMillis int64 `json:"series_millis,omitzero"`
	// LargeMetrics holds the sample counts of a raw block's largest metrics, by which queries estimate their cost.
	LargeMetrics map[string]int64 `json:"large_metrics,omitempty"`
	// MixedMetrics lists the metrics, sorted, of which deduplication merged a series that had no replica label with
	// HA replicas. It may have had another writer, such as a rule, so the day's samples must stay as they were received.
	MixedMetrics []string `json:"mixed_metrics,omitempty"`
	SeriesTable  File     `json:"series_table,omitzero"`
	// Projection is the file of the shard's [encoding.Projection]. Only a 5m block may have one. For each metric that
	// it lists, it has all of the shard's series, of which there may be none. It can also list metrics whose aggregates
	// the block omits; see Manifest.Partial.
	Projection File `json:"projection,omitzero"`
}

// Projections returns the projection files. They only speed up queries, so a block is intact without them.
func (m *Manifest) Projections() (files []File) {
	// The embedded Shard has the files of an unsharded block, and only the totals of a sharded one.
	for _, s := range append([]Shard{m.Shard}, m.Shards...) {
		if s.Projection.Name != "" {
			files = append(files, s.Projection)
		}
	}
	return files
}

// Projects reports whether the projections of all shards list a metric.
func (m *Manifest) Projects(metric string) bool {
	if len(m.Shards) == 0 {
		return m.Projection.Metrics.Has(metric)
	}
	for _, s := range m.Shards {
		if !s.Projection.Metrics.Has(metric) {
			return false
		}
	}
	return true
}

// NumShards returns the number of shards, which is a power of two.
func (m *Manifest) NumShards() int { return max(1, len(m.Shards)) }

// SplitShards returns a view of each shard that overlaps within, in order. A view looks like an unsharded block that
// has only the files of its shard, and is only for reading. If m is not sharded, SplitShards returns only m.
func (m *Manifest) SplitShards(within encoding.Shard) (views []*Manifest) {
	if len(m.Shards) == 0 {
		return []*Manifest{m}
	}
	rest := m.Data
	for i, s := range m.Shards {
		// Data is sorted by shard, so the files of shard i are the first n of the rest.
		n := slices.IndexFunc(rest, func(f File) bool { return f.Shard > i })
		if n < 0 {
			n = len(rest)
		}
		if within.Overlaps(encoding.Shard{Index: uint32(i), Count: uint32(len(m.Shards))}) {
			view := *m
			view.Shards = nil
			view.Shard = s
			view.Data = rest[:n:n]
			views = append(views, &view)
		}
		rest = rest[n:]
	}
	return views
}
