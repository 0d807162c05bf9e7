package catalog

import (
	"slices"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/tsdb"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/series"
)

// Live returns the blocks that hold each source once, sorted by start time. It omits a block if others that cover its
// time range contain all of its sources, the TSDB blocks it was built from: a deduplicated copy, a repeated upload or a
// retired block that stands in for a corrupt one (see Periods.reinstated). Of two equal blocks, it keeps the first.
// Corrupt manifests are always kept, as their sources are unknown.
//
// This is narrower than Listing.Live and Version.Blocks, where every block is live until a commit retires it.
func Live(blocks []*block.Manifest) (live []*block.Manifest) {
	// Both sorts are stable, so a block with HA replicas precedes its deduplicated copy, and is the one that stays.
	blocks = slices.Clone(blocks)
	slices.SortStableFunc(blocks, func(a, b *block.Manifest) int {
		return len(a.RemovedReplicaLabels) - len(b.RemovedReplicaLabels)
	})
	block.Sort(blocks)

	// Ranges are nested or disjoint, and block.Sort puts longer blocks and those with more sources first. A block that
	// supersedes m thus precedes it, and one pass is enough.
	var covering []*block.Manifest // Live blocks that extend past the start of m.
	for _, m := range blocks {
		covering = slices.DeleteFunc(covering, func(o *block.Manifest) bool { return o.To <= m.From })
		if m.Err() != nil || !containSources(covering, m.From, m.To, m.Sources) {
			covering = append(covering, m)
			live = append(live, m)
		}
	}
	return live
}

// containSources reports whether every source appears in some block that covers [from, to).
func containSources(blocks []*block.Manifest, from, to int64, sources []ulid.ULID) bool {
	if len(blocks) == 0 {
		return false
	}
	for _, id := range sources {
		hasSource := func(m *block.Manifest) bool { return m.From <= from && m.To >= to && m.HasSource(id) }
		if !slices.ContainsFunc(blocks, hasSource) {
			return false
		}
	}
	return true
}

// containsTSDBBlock reports whether live, sorted by start time, contains all samples of b.
func containsTSDBBlock(live []*block.Manifest, b tsdb.BlockMeta) bool {
	sources := block.UploadSources(b)
	if len(sources) == 0 {
		return false
	}
	// A TSDB block may be spread over several blocks. Check its start, and then each time at which one of them ends.
	end := block.TSDBRange(b).To
	for t := b.MinTime; t < end; {
		candidates := block.Overlapping(live, t, t+1)
		if !containSources(candidates, t, t+1, sources) {
			return false
		}
		next := end
		for _, m := range candidates {
			next = min(next, m.To)
		}
		t = next
	}
	return true
}

// Uploaded returns the TSDB blocks whose samples the raw blocks hold as they were received, so that a query may skip
// the ingesters' copies (source.Request.Uploaded). A deduplicated block does not count, as it lacks the HA replicas.
func Uploaded(raw []*block.Manifest) series.BlockSet {
	uploaded := series.BlockSet{}
	for _, m := range raw {
		if m.HasRemovedReplicas() {
			continue
		}
		for _, id := range m.Sources {
			uploaded[id] = struct{}{}
		}
	}
	return uploaded
}

// WithoutServed returns the raw blocks that add something to the TSDB blocks that ingesters serve.
func WithoutServed(raw []*block.Manifest, served series.BlockSet) []*block.Manifest {
	isUnserved := func(id ulid.ULID) bool { return !served.Has(id) }
	return where(raw, func(m *block.Manifest) bool {
		// A block without sources, such as one with a corrupt manifest, is not known to be served.
		return len(m.Sources) == 0 || slices.ContainsFunc(m.Sources, isUnserved)
	})
}

// IsImported reports whether the daily blocks of a day have all of the given block.ImportSources, whenever those were
// imported. blocks must be sorted by start time.
func IsImported(blocks []*block.Manifest, day block.TimeRange, sources []ulid.ULID) bool {
	var imported []ulid.ULID
	for _, m := range block.Overlapping(blocks, day.From, day.To) {
		if m.TimeRange() == day {
			imported = append(imported, m.Sources...)
		}
	}
	return len(without(block.ImportKeys(sources), block.ImportKeys(imported))) == 0
}
