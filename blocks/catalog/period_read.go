package catalog

import (
	"slices"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/block"
)

// This file has what queries and exports ask of a period: which blocks have the series that they select.
//
// A block can lack series for two reasons: retention has removed them, which its filters record
// (block.Manifest.Missing), or it is partial, and lacks their aggregates.

// Read describes what a query wants of a period.
type Read struct {
	Selectors [][]*labels.Matcher
	// MaxResolution is the width of the coarsest aggregates that may be read, in milliseconds.
	MaxResolution int64
	// Projected is the selected metric, if a projection of it will do in place of aggregates.
	Projected string
	// Dirty is set if ingesters or tombstones have changes to the selected series that no block reflects yet.
	Dirty bool
}

// Choices holds the blocks that can each answer a Read alone. Whichever is read, the result has the same series. If
// none is of use, the query must merge Period.Raw with the ingesters' samples.
type Choices struct {
	Raw         *block.Manifest   // May be nil.
	Downsampled []*block.Manifest // Finest first.
	// DownsampledOnly is set if the raw samples of some series have expired, so that only Downsampled has them.
	DownsampledOnly bool
	// Outdated is set if Downsampled may lack late samples or deletions. It implies DownsampledOnly.
	Outdated bool
}

// Choices returns the blocks that can answer a read.
func (p *Period) Choices(r Read) (c Choices) {
	var usable []Aggregates
	for _, a := range p.Aggregates {
		if a.Block != nil && a.Width <= r.MaxResolution && p.hasMetrics(a.Block, r) {
			usable = append(usable, a)
		}
	}

	// Retention leaves a series complete, downsampled only, or gone. Each choice must have all series of fullest.
	fullest, isDownsampled := p.fullestBlock(r, usable)
	c.DownsampledOnly = isDownsampled
	if fullest == nil {
		return c
	}

	var outdated []*block.Manifest
	for _, a := range usable {
		lacksSeries := !r.covers(a.Block, fullest)
		// Without raw samples, covers is not enough. A partial block never stands in for them, and a block with the
		// same filters as fullest may still lack its backfilled series; see mayHaveMore.
		lacksExpiredSeries := c.DownsampledOnly && (a.Block.Partial() || r.mayHaveMore(fullest, a.Block))
		if lacksSeries || lacksExpiredSeries {
			continue
		}
		if p.answers(a.Part) && !r.Dirty {
			c.Downsampled = append(c.Downsampled, a.Block)
		} else {
			outdated = append(outdated, a.Block)
		}
	}

	// While raw samples exist, merging them is exact. Afterward, outdated aggregates are better than nothing.
	if c.DownsampledOnly && len(c.Downsampled) == 0 {
		c.Downsampled = outdated
		c.Outdated = true
	}
	if !c.DownsampledOnly && p.answers(p.Deduplicated) && !r.Dirty {
		c.Raw = p.Deduplicated.Block
	}
	return c
}

// fullestBlock returns the block in which retention has left the most selected series, or nil. It prefers a raw block
// to the usable aggregates, which are sorted finest first.
func (p *Period) fullestBlock(r Read, usable []Aggregates) (fullest *block.Manifest, isDownsampled bool) {
	fullest = p.rawRetention()
	for i, a := range usable {
		if a.Block.Partial() {
			continue
		}
		if fullest != nil {
			if !r.mayHaveMore(a.Block, fullest) {
				continue
			}
			// A finer block replaces fullest only if it provably lacks none of its series. The coarsest needs no proof,
			// because a retention rule keeps nothing for longer (see Rule.pastRetention in package retention).
			isCoarsest := i == len(usable)-1
			if !isCoarsest && !r.covers(a.Block, fullest) {
				continue
			}
		}
		fullest = a.Block
		isDownsampled = true
	}
	return fullest, isDownsampled
}

// answers reports whether a part has all samples of the period, even those of unreadable blocks.
func (p *Period) answers(part Part) bool {
	return part.State == Current && part.Block.SupersedesAll(p.Unreadable)
}

// hasMetrics reports whether a downsampled block may have selected series, and lacks the aggregates of none.
func (p *Period) hasMetrics(m *block.Manifest, r Read) bool {
	if !slices.ContainsFunc(r.Selectors, m.RetainsAny) {
		return false
	}
	if m.Disposable && r.Projected == "" { // It has no aggregates.
		return false
	}
	omits := func(matchers []*labels.Matcher) bool { return m.Omits(p.Raw(), matchers) }
	return m.Projects(r.Projected) || !slices.ContainsFunc(r.Selectors, omits)
}

// rawRetention returns a manifest whose filters tell which series have expired from any raw block, or nil if there is
// no such block.
func (p *Period) rawRetention() *block.Manifest {
	raw := p.Raw()
	affected := where(raw, hasExpiredSeries)
	switch {
	case len(raw) == 0:
		return nil
	case len(affected) == 0:
		return raw[0]
	case len(affected) == 1:
		return affected[0]
	}
	// Until a backfill is merged, its block may have lost other series than the day's.
	all := &block.Manifest{}
	for _, m := range affected {
		all.Expired = block.UnionFilters(all.Expired, m.Hidden(nil))
		all.PartiallyExpired = block.UnionFilters(all.PartiallyExpired, m.Missing(nil))
	}
	return all
}

// covers reports whether retention has provably left m all the selected series that it has left other.
func (r Read) covers(m, other *block.Manifest) bool {
	for _, matchers := range r.Selectors {
		if !m.Covers(other, matchers) {
			return false
		}
	}
	return true
}

// mayHaveMore reports whether m may have selected series that have expired from other. After a change of rules, the
// filters may prove neither that nor the opposite, because a block does not record a filter that removes nothing.
func (r Read) mayHaveMore(m, other *block.Manifest) bool {
	if !r.covers(other, m) {
		return true
	}
	// other covers m. If m also covers other, the same filters have been applied to both. But m may have series that
	// were backfilled afterward and that other still hides, which Exceeds detects.
	exceeds := func(matchers []*labels.Matcher) bool { return m.Exceeds(other, matchers) }
	return r.covers(m, other) && slices.ContainsFunc(r.Selectors, exceeds)
}

// Derived returns the blocks that Choices may return, raw first and then by resolution.
func (p *Period) Derived() (blocks []*block.Manifest) {
	if p.answers(p.Deduplicated) {
		blocks = append(blocks, p.Deduplicated.Block)
	}
	for _, a := range p.Aggregates {
		if a.Block != nil {
			blocks = append(blocks, a.Block)
		}
	}
	return blocks
}

// Current returns the Derived blocks that are up to date.
func (p *Period) Current() (blocks []*block.Manifest) {
	if p.answers(p.Deduplicated) {
		blocks = append(blocks, p.Deduplicated.Block)
	}
	for _, a := range p.Aggregates {
		if p.answers(a.Part) {
			blocks = append(blocks, a.Block)
		}
	}
	return blocks
}

// MayHaveMetric reports whether any of Derived may have samples of a metric in the period.
func (p *Period) MayHaveMetric(metric string) bool {
	has := func(m *block.Manifest) bool { return m.HasMetric(metric) || m.Projects(metric) }
	// A monthly block lists the metrics of all its days, so prefer to ask a daily one that would have to know.
	for _, m := range p.Current() {
		if !m.IsPartOfMonth() && isComplete(m) && len(m.Missing(block.MetricSelector(metric))) == 0 {
			return has(m)
		}
	}
	return slices.ContainsFunc(p.Derived(), has)
}

// CoveringBlock returns the coarsest block if it has every matching series that a tombstone masks in m, or else nil.
// That block is usually monthly, so one lookup can show for 30 days that the tombstone masks nothing.
func (p *Period) CoveringBlock(m *block.Manifest, t *block.Tombstone, matchers []*labels.Matcher) *block.Manifest {
	if !p.answers(p.Coarsest().Part) {
		return nil
	}
	coarsest := p.Coarsest().Block
	hasSameSamples := coarsest.Supersedes(m) && t.Masks(coarsest)
	hasSameSeries := coarsest.Covers(m, matchers) && !m.Exceeds(coarsest, matchers)
	if !hasSameSamples || !hasSameSeries || coarsest.Omits(p.Raw(), matchers) {
		return nil
	}
	return coarsest
}

// DownsampledOnly returns the downsampled blocks that may have series whose raw samples have expired: the intact ones,
// coarsest first, and then the corrupt ones, so that a lookup fails instead of omitting their series. It omits a block
// if an earlier one has all of its series.
func (p *Period) DownsampledOnly() (blocks []*block.Manifest) {
	var intact []*block.Manifest
	for _, a := range slices.Backward(p.Aggregates) {
		if a.State != Absent && a.State != Corrupt && !a.Block.Partial() {
			intact = append(intact, a.Block)
		}
	}

	all := Read{Selectors: [][]*labels.Matcher{nil}}
	raw := p.rawRetention()
	for _, m := range slices.Concat(intact, p.Unrecoverable) {
		hasAllSeries := func(other *block.Manifest) bool { return other != nil && !all.mayHaveMore(m, other) }
		if !hasAllSeries(raw) && !slices.ContainsFunc(blocks, hasAllSeries) {
			blocks = append(blocks, m)
		}
	}
	return blocks
}

// ExpiredSeries returns a predicate for the series of a day that may have aggregates but no raw samples, or nil if no
// series that satisfies matchers can be one. The predicate goes by the selectors that have expired, so it also holds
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
		hideAll := block.Filter{{Hidden: true}}
		missing = []block.Filter{hideAll}
	}

	var hidden [][]block.Filter // The filters of each downsampled block.
	for _, m := range block.Overlapping(downsampled, day.From, day.To) {
		if !m.Partial() && m.RetainsAny(matchers) { // A partial block never stands in for raw samples.
			hidden = append(hidden, m.Hidden(matchers))
		}
	}
	if len(missing) == 0 || len(hidden) == 0 {
		return nil
	}
	return func(ls labels.Labels) bool {
		hides := func(f block.Filter) bool { return f.Hides(ls) }
		retains := func(filters []block.Filter) bool { return !slices.ContainsFunc(filters, hides) }
		mayLackRawSamples := slices.ContainsFunc(missing, hides)
		return mayLackRawSamples && slices.ContainsFunc(hidden, retains)
	}
}
