package catalog

import (
	"cmp"
	"slices"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/downsample"
)

// Live returns the blocks that hold each source once, sorted by start time. It omits a block if others that cover its
// time range contain all of its sources, the TSDB blocks it was built from: a deduplicated copy, a repeated upload or a
// spare. Of two equal blocks, it keeps the first. Corrupt manifests are always kept, as their sources are unknown.
func Live(blocks []*block.Manifest) (live []*block.Manifest) {
	blocks = slices.Clone(blocks)
	slices.SortStableFunc(blocks, func(a, b *block.Manifest) int { return len(a.ReplicaLabels) - len(b.ReplicaLabels) })
	block.Sort(blocks)
	var covering []*block.Manifest // Live blocks that extend past the start of m.
	for _, m := range blocks {
		covering = slices.DeleteFunc(covering, func(o *block.Manifest) bool { return o.To <= m.From })
		if m.Err() != nil || !containSources(covering, m.From, m.To, m.Sources) {
			covering, live = append(covering, m), append(live, m)
		}
	}
	return live
}

// LiveSet separates the blocks that queries should read from superseded and corrupt ones. Lists are sorted by time.
type LiveSet struct {
	Intact []*block.Manifest // Blocks with no known corruption.
	Live   []*block.Manifest // Intact blocks that are not superseded.
	// Unreadable lists the corrupt blocks whose samples are not all available from Live.
	Unreadable []*block.Manifest
}

// NewLiveSet classifies blocks, which must be sorted by start time. isCorrupt reports whether a block has a missing or
// corrupt file. Such a block supersedes nothing, so its inputs become live again if they still exist.
func NewLiveSet(blocks []*block.Manifest, isCorrupt func(*block.Manifest) bool) (s LiveSet) {
	var corrupt []*block.Manifest
	for _, m := range blocks {
		if m.Err() != nil || isCorrupt(m) {
			corrupt = append(corrupt, m)
		} else {
			s.Intact = append(s.Intact, m)
		}
	}
	s.Live = Live(s.Intact)
	for _, m := range corrupt {
		live := block.Overlapping(s.Live, m.From, m.To)
		unavailable := func(id ulid.ULID) bool {
			// Any overlapping block with this source has all of its samples for m's range, because within a day a TSDB
			// block is never split across several blocks.
			return !slices.ContainsFunc(live, func(o *block.Manifest) bool { return o.HasSource(id) })
		}
		if m.Err() != nil || slices.ContainsFunc(m.Sources, unavailable) {
			s.Unreadable = append(s.Unreadable, m)
		}
	}
	return s
}

// Queryable returns the live and unreadable blocks. The latter are included so that queries fail instead of silently
// omitting data.
func (s *LiveSet) Queryable() []*block.Manifest {
	blocks := slices.Concat(s.Live, s.Unreadable)
	block.Sort(blocks)
	return blocks
}

// containSources reports whether every source appears in some block that covers [from, to).
func containSources(blocks []*block.Manifest, from, to int64, sources []ulid.ULID) bool {
	return len(blocks) > 0 && !slices.ContainsFunc(sources, func(id ulid.ULID) bool {
		hasSource := func(m *block.Manifest) bool { return m.From <= from && m.To >= to && m.HasSource(id) }
		return !slices.ContainsFunc(blocks, hasSource)
	})
}

// containsTSDBBlock reports whether live, sorted by start time, contains all samples of b.
func containsTSDBBlock(live []*block.Manifest, b tsdb.BlockMeta) bool {
	if len(b.Compaction.Sources) == 0 {
		return false
	}
	for t, to := b.MinTime, block.TSDBRange(b).To; t < to; {
		candidates, next := block.Overlapping(live, t, t+1), to
		if !containSources(candidates, t, t+1, b.Compaction.Sources) {
			return false
		}
		for _, m := range candidates {
			next = min(next, m.To)
		}
		t = next
	}
	return true
}

// FullyCompacted selects from blocks those that a query can read without merging: each is deduplicated by replicaLabels
// and supersedes every block in live that it overlaps. Inputs and result are sorted by time; the result has no
// overlaps.
func FullyCompacted(blocks, live []*block.Manifest, replicaLabels []string) (compacted []*block.Manifest) {
	for _, m := range blocks {
		overlapsPrevious := len(compacted) > 0 && compacted[len(compacted)-1].To > m.From
		if overlapsPrevious || !m.Deduplicated(replicaLabels) {
			continue
		}
		for len(live) > 0 && live[0].To <= m.From {
			live = live[1:]
		}
		if m.SupersedesAll(live) {
			compacted = append(compacted, m)
		}
	}
	return compacted
}

// Compacted holds a tenant's fully compacted blocks at each resolution, sorted by start time.
type Compacted struct {
	Raw         []*block.Manifest
	Downsampled [][]*block.Manifest // Indexed like downsample.Resolutions.

	// Live lists all raw blocks that queries read, whether fully compacted or not.
	Live []*block.Manifest
	// Fallback holds the result of Fallbacks. Queries use it for days that Downsampled lacks and whose raw data
	// expired.
	Fallback [][]*block.Manifest
}

// Fallbacks returns the best available downsampled block for each resolution and day, even if it lacks samples that
// were backfilled later. It prefers deduplicated blocks. As a last resort it returns a corrupt block, so that queries
// for that day fail. Both inputs must be sorted by start time. The result is indexed like downsample.Resolutions.
func Fallbacks(intact, corrupt []*block.Manifest, replicaLabels []string) (byResolution [][]*block.Manifest) {
	hasHAReplicas := func(m *block.Manifest) bool { return m.HasHAReplicas(replicaLabels) }
	deduplicated := slices.DeleteFunc(slices.Clone(intact), hasHAReplicas)
	for _, res := range downsample.Resolutions {
		candidates := slices.DeleteFunc(slices.Concat(deduplicated, intact, corrupt), func(m *block.Manifest) bool {
			return m.Resolution != res.Width
		})
		slices.SortStableFunc(candidates, func(a, b *block.Manifest) int { return cmp.Compare(a.From, b.From) })
		sameDay := func(a, b *block.Manifest) bool { return a.From == b.From }
		byResolution = append(byResolution, slices.CompactFunc(candidates, sameDay))
	}
	return byResolution
}

// DownsampledOnly returns the downsampled blocks that may contain series that have expired from the live raw blocks,
// sorted by start time. It omits a block if one of a coarser resolution has all of its series for that day.
func DownsampledOnly(live, downsampled []*block.Manifest) (out []*block.Manifest) {
	compacted, coarser := Compacted{Live: live}, map[int64]*block.Manifest{}
	for _, blocks := range slices.Backward(Fallbacks(downsampled, nil, nil)) {
		for _, m := range blocks {
			raw, expired := compacted.Expired(m.TimeRange(), nil)
			covers := func(o *block.Manifest) bool { return o != nil && o.Covers(m, nil) && !m.Exceeds(o, nil) }
			if expired && !m.Partial() && !covers(raw) && !covers(coarser[m.From]) {
				out, coarser[m.From] = append(out, m), m
			}
		}
	}
	block.Sort(out)
	return out
}

// Expired reports whether raw samples of matching series in tr have expired, or no raw block overlaps tr. In the first
// case it also returns the affected block.
func (c *Compacted) Expired(tr block.TimeRange, matchers []*labels.Matcher) (*block.Manifest, bool) {
	overlapping := block.Overlapping(c.Live, tr.From, tr.To)
	for _, m := range overlapping {
		if len(m.Missing(matchers)) > 0 {
			return m, true
		}
	}
	return nil, len(overlapping) == 0
}

// ExpiredSeries returns a predicate for the series of a day that may have aggregates but no raw samples, or nil if no
// series that satisfies matchers can be one. Such a series cannot take new samples, because its aggregates would be
// replaced by those of the new samples alone. The predicate goes by the selectors that have expired, so it also holds
// for series that never existed. raw and downsampled are live blocks, sorted by start time.
func ExpiredSeries(
	day block.TimeRange, raw, downsampled []*block.Manifest, matchers []*labels.Matcher,
) func(labels.Labels) bool {
	raw = block.Overlapping(raw, day.From, day.To)
	var missing []block.Filter
	for _, m := range raw {
		missing = block.UnionFilters(missing, m.Missing(matchers))
	}
	if len(raw) == 0 { // The raw block was deleted by hand.
		missing = []block.Filter{{{Hidden: true}}}
	}
	var hidden [][]block.Filter // by downsampled block
	for _, m := range block.Overlapping(downsampled, day.From, day.To) {
		if !m.Partial() && m.MayContain(matchers) { // A partial block never stands in for raw samples.
			hidden = append(hidden, m.Hidden(matchers))
		}
	}
	if len(missing) == 0 || len(hidden) == 0 {
		return nil
	}
	return func(ls labels.Labels) bool {
		hides := func(f block.Filter) bool { return f.Hides(ls) }
		retains := func(filters []block.Filter) bool { return !slices.ContainsFunc(filters, hides) }
		return !retains(missing) && slices.ContainsFunc(hidden, retains)
	}
}

// NewCompacted selects the fully compacted blocks among the intact raw and downsampled ones. live holds the raw blocks
// that queries read. NewCompacted leaves Fallback unset.
func NewCompacted(raw, live, downsampled []*block.Manifest, replicaLabels []string) Compacted {
	c := Compacted{Raw: FullyCompacted(raw, live, replicaLabels), Live: live}
	for _, res := range downsample.Resolutions {
		otherResolution := func(m *block.Manifest) bool { return m.Resolution != res.Width }
		candidates := slices.DeleteFunc(slices.Clone(downsampled), otherResolution)
		c.Downsampled = append(c.Downsampled, FullyCompacted(candidates, live, replicaLabels))
	}
	return c
}
