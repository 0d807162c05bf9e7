package catalog

import (
	"slices"
	"sort"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/invariants"
)

// PeriodOptions is what the state of a period depends on, besides its blocks.
type PeriodOptions struct {
	// ReplicaLabels are the sorted labels by which HA replicas are to be deduplicated.
	ReplicaLabels []string
	// IsCorrupt reports whether a block is known to have a missing or corrupt file. It may be nil.
	IsCorrupt func(*block.Manifest) bool
}

// Periods is what a tenant's blocks mean: a Period for each time range that has any. It is immutable, so callers must
// not modify the slices that it returns.
type Periods struct {
	listing       Listing
	replicaLabels []string
	corrupt       map[Ref]bool

	blocks []*block.Manifest // The live ones and the reinstated ones, sorted by block.Sort.
	all    []*Period
	raw    []*block.Manifest // See Raw.
}

// Periods decides the state of each period that l covers. It does no I/O, and reads no clock.
func (l Listing) Periods(opts PeriodOptions) *Periods {
	ps := &Periods{listing: l, replicaLabels: opts.ReplicaLabels, corrupt: map[Ref]bool{}}
	for _, m := range l.All() {
		if opts.IsCorrupt != nil && opts.IsCorrupt(m) {
			ps.corrupt[RefOf(m)] = true
		}
	}
	blocks := slices.Concat(l.Raw, l.Downsampled, ps.reinstated())
	block.Sort(blocks)
	return ps.with(blocks, opts.ReplicaLabels)
}

func (ps *Periods) isCorrupt(m *block.Manifest) bool { return m.Err() != nil || ps.corrupt[RefOf(m)] }
func (ps *Periods) isIntact(m *block.Manifest) bool  { return !ps.isCorrupt(m) }

// reinstated returns the retired blocks that a corrupt block has replaced. They count as live again.
func (ps *Periods) reinstated() []*block.Manifest {
	corrupt := where(slices.Concat(ps.listing.Raw, ps.listing.Downsampled), ps.isCorrupt)
	return where(ps.listing.Retired, func(retired *block.Manifest) bool {
		hasReplaced := func(m *block.Manifest) bool {
			// Without its manifest, the sources of m are unknown. Any retired aggregates of the same day can stand in for
			// it, because aggregates are used only for the sources that they list.
			unknownAggregates := m.Err() != nil && !m.IsRaw() && m.TimeRange() == retired.TimeRange()
			return m.Resolution == retired.Resolution && (m.Supersedes(retired) || unknownAggregates)
		}
		return retired.Err() == nil && !retired.Disposable && slices.ContainsFunc(corrupt, hasReplaced)
	})
}

// with returns the periods of other sorted blocks from the same listing.
func (ps *Periods) with(blocks []*block.Manifest, replicaLabels []string) *Periods {
	next := &Periods{listing: ps.listing, replicaLabels: replicaLabels, corrupt: ps.corrupt, blocks: blocks}
	// A period depends on the one that follows it (see Period.Next), so decide the newest first.
	var following *Period
	for _, group := range slices.Backward(groupNested(blocks)) {
		following = next.newPeriod(group[0].TimeRange(), group, following)
		next.all = append(next.all, following)
	}
	slices.Reverse(next.all)

	// copiedRanges looks up periods, so it needs next.all to be complete.
	for _, p := range next.all {
		p.Ranges = next.copiedRanges(p)
	}
	// The blocks that a partial listing has beyond its end serve only as Period.Next.
	next.all = slices.DeleteFunc(next.all, func(p *Period) bool { return !ps.listing.Covers(p.TimeRange) })
	for _, p := range next.all {
		next.raw = append(next.raw, p.Raw()...)
	}
	return next
}

// copiedRanges returns Period.Ranges: the base ranges within a day that have disposable copies, each once.
func (ps *Periods) copiedRanges(day *Period) (ranges []*Period) {
	for _, m := range block.Overlapping(ps.listing.Disposable, day.From, day.To) {
		// The copies are sorted by time, so those of one range, such as its raw block and its projection, are adjacent.
		isListed := len(ranges) > 0 && ranges[len(ranges)-1].To > m.From
		isShorter := m.To-m.From < day.To-day.From
		if isShorter && !isListed && day.AcceptsDisposableParts() {
			ranges = append(ranges, ps.At(m.TimeRange()))
		}
	}
	return ranges
}

// groupNested divides sorted blocks into periods. The ranges of blocks are nested or disjoint, and the longest sorts
// first, so the first block of a group spans it.
func groupNested(blocks []*block.Manifest) (groups [][]*block.Manifest) {
	for len(blocks) > 0 {
		n := 1
		for n < len(blocks) && blocks[n].From < blocks[0].To {
			if invariants.Enabled && blocks[n].To > blocks[0].To {
				invariants.Failf("block ranges %v and %v overlap but are not nested",
					blocks[0].TimeRange(), blocks[n].TimeRange())
			}
			n++
		}
		groups = append(groups, blocks[:n])
		blocks = blocks[n:]
	}
	return groups
}

// For returns the periods under other replica labels, and as if the ignored blocks did not exist.
func (ps *Periods) For(replicaLabels []string, ignored []*block.Manifest) *Periods {
	return ps.with(without(ps.blocks, ignored), replicaLabels)
}

// Visible returns the periods without the series that retention hides: those that its operations are about to delete,
// and those that expired selects, unless it is nil. Each list of blocks in the result corresponds to that in ps.
func (ps *Periods) Visible(expired func(*Period, *block.Manifest) block.Filter) *Periods {
	targets := Targets(ps.listing.Version.Active(KindRetention))
	views := slices.Clone(ps.blocks)
	for i, m := range ps.blocks {
		p := ps.Of(m)
		if expired != nil {
			views[i] = views[i].Without(expired(p, m))
		}
		filter, isTarget := targets[RefOf(m)]
		if !isTarget {
			continue
		}
		// Hide the series of a raw block only if it has all of the period's sources. Otherwise samples have arrived
		// since the operation began. The aggregates lack those, so queries must merge them with the raw samples.
		if !m.IsRaw() || m.SupersedesAll(p.Raw()) {
			views[i] = views[i].Without(filter)
		}
	}
	return ps.with(views, ps.replicaLabels)
}

// All returns the periods, which are sorted and disjoint.
func (ps *Periods) All() []*Period { return ps.all }

// Overlapping returns the periods that overlap tr.
func (ps *Periods) Overlapping(tr block.TimeRange) []*Period {
	first := sort.Search(len(ps.all), func(i int) bool { return ps.all[i].To > tr.From })
	end := sort.Search(len(ps.all), func(i int) bool { return ps.all[i].From >= tr.To })
	return slices.Clip(ps.all[first:max(first, end)])
}

// At returns the state of any day or base range, even if it consists of several periods or has no blocks.
func (ps *Periods) At(tr block.TimeRange) *Period {
	periods := ps.Overlapping(tr)
	if len(periods) == 1 && periods[0].TimeRange == tr {
		return periods[0]
	}
	var blocks []*block.Manifest
	for _, p := range periods {
		blocks = append(blocks, p.blocks...)
	}
	var following *Period
	if found := ps.Overlapping(block.Inclusive(tr.To, tr.To)); len(found) > 0 {
		following = found[0]
	}
	// A base range of a day has the day's raw blocks that reach into it, but none of its aggregates.
	belongs := func(m *block.Manifest) bool { return m.IsRaw() && m.MayHaveSamples(tr) }
	return ps.newPeriod(tr, where(block.Overlapping(blocks, tr.From, tr.To), belongs), following)
}

// Of returns the period that a block belongs to.
func (ps *Periods) Of(m *block.Manifest) *Period {
	if periods := ps.Overlapping(m.TimeRange()); len(periods) == 1 {
		return periods[0]
	}
	return ps.At(m.TimeRange())
}

// Days returns the state of each day that has blocks, oldest first.
func (ps *Periods) Days(ranges block.Ranges) (days []*Period) {
	for _, p := range ps.all {
		day := ranges.Day(p.From)
		switch {
		case p.To > day.To: // In tests with shortened days, an imported block still spans a real day.
			days = append(days, p)
		case len(days) == 0 || days[len(days)-1].TimeRange != day:
			days = append(days, ps.At(day))
		}
	}
	return days
}

// Raw returns Period.Raw of all periods, sorted by start time.
func (ps *Periods) Raw() []*block.Manifest { return ps.raw }

// Received returns Period.Received of all periods, sorted by start time.
func (ps *Periods) Received() []*block.Manifest { return where(ps.raw, ps.isIntact) }

// Intact returns all blocks without known corruption, even superseded ones, sorted by start time.
func (ps *Periods) Intact() []*block.Manifest { return where(ps.blocks, ps.isIntact) }

// Corrupt returns the blocks that Intact omits.
func (ps *Periods) Corrupt() []*block.Manifest { return where(ps.blocks, ps.isCorrupt) }

// Downsampled returns the Intact blocks that are downsampled.
func (ps *Periods) Downsampled() []*block.Manifest {
	return where(ps.Intact(), func(m *block.Manifest) bool { return !m.IsRaw() })
}

// Redundant returns the live blocks whose samples other live blocks have, and the disposable ones that are of no use.
func (ps *Periods) Redundant() []*block.Manifest {
	used := ps.Received() // These include the blocks that stand in for corrupt ones.
	for _, p := range ps.all {
		used = append(used, where(p.Current(), isDisposable)...)
		for _, r := range p.Ranges {
			used = append(used, where(r.Current(), isDisposable)...)
		}
	}
	return without(slices.Concat(ps.redundantWith(nil), ps.listing.Disposable), used)
}

// ReplacedBy returns the live blocks that a new block makes redundant.
func (ps *Periods) ReplacedBy(m *block.Manifest) []*block.Manifest {
	if m.Disposable {
		return nil
	}
	days := m.SplitDays()
	return where(ps.redundantWith(days), func(old *block.Manifest) bool {
		replaces := func(day *block.Manifest) bool { return day.Resolution == old.Resolution && day.Supersedes(old) }
		return slices.ContainsFunc(days, replaces)
	})
}

// redundantWith returns the live blocks that no period would need if the added blocks were live too.
func (ps *Periods) redundantWith(added []*block.Manifest) []*block.Manifest {
	live := slices.Concat(ps.listing.Raw, ps.listing.Downsampled)
	blocks := slices.Concat(added, live) // Of two equal blocks, the first stays.
	block.Sort(blocks)

	// Corrupt files do not count here, because a retired block is kept until its replacements have been verified.
	// The zero Periods knows of no corrupt files and no disposable blocks.
	assumingIntact := new(Periods).with(blocks, ps.replicaLabels)
	var needed []*block.Manifest
	for _, p := range assumingIntact.all {
		needed = append(needed, p.Raw()...)
		needed = append(needed, p.Deduplicated.Block)
		for _, a := range p.Aggregates {
			needed = append(needed, a.Versions...)
			if a.State == Corrupt {
				needed = append(needed, a.Block)
			}
		}
	}
	// A block without a manifest only seems to be superseded, because its sources are unknown.
	for _, p := range ps.all {
		needed = append(needed, where(p.Unrecoverable, func(m *block.Manifest) bool { return m.Err() != nil })...)
	}
	return without(live, needed)
}

// where returns the blocks that satisfy keep, in a new slice.
func where(blocks []*block.Manifest, keep func(*block.Manifest) bool) (kept []*block.Manifest) {
	for _, m := range blocks {
		if keep(m) {
			kept = append(kept, m)
		}
	}
	return kept
}

// first returns the first block that satisfies ok, or nil.
func first(blocks []*block.Manifest, ok func(*block.Manifest) bool) *block.Manifest {
	if i := slices.IndexFunc(blocks, ok); i >= 0 {
		return blocks[i]
	}
	return nil
}
