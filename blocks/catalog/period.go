package catalog

import (
	"slices"

	"github.com/oklog/ulid/v2"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/downsample"
)

// Period is the state of a UTC day, or of a base range (see [block.Ranges]) of a day that has not been compacted. Its
// parts are derived from each other:
//
//	Received --> Deduplicated --> Aggregates (5m with the projection, and 1h)
//
// Each block carries the tombstones and retention filters that still apply to it. See docs/design/catalog.md.
type Period struct {
	block.TimeRange
	// Received are the intact raw blocks that together hold each sample, with its HA replicas for as long as those are
	// kept. They are sorted by start time.
	Received []*block.Manifest
	// Unreadable are the corrupt raw blocks whose samples are not all in Received. Queries that need them must fail.
	Unreadable []*block.Manifest
	// Next are the received blocks of the hour after the period, if that is among its Inputs.
	// Deduplication looks ahead into that hour; see period_next_hour.go.
	Next []*block.Manifest
	// Deduplicated is one raw block that replaces Received for ordinary queries. It is the received block itself if that
	// has no HA replicas. It is either Current or Absent, because any other copy is of no use.
	Deduplicated Part
	// Aggregates is indexed like downsample.Resolutions.
	Aggregates []Aggregates
	// Unrecoverable are the corrupt downsampled blocks that are the only copy of some series. Nothing may replace them,
	// so that an operator can restore them.
	Unrecoverable []*block.Manifest
	// Ranges are the base ranges that have disposable copies, sorted, if the period is a day only because some block
	// spans it. That happens today after a rule backfill. Queries read these ranges in place of the day.
	Ranges []*Period

	replicaLabels []string
	blocks        []*block.Manifest // All blocks that the state was decided from.
	nextSources   []ulid.ULID       // The sources of Next that a current part must have seen.
	intactRaw     []*block.Manifest // Including the superseded ones.
}

// Part is a block that is derived from the received ones.
type Part struct {
	State State
	Block *block.Manifest // Nil if the part is Absent.
}

// State says how a Part relates to the received blocks.
type State string

// States of a Part.
const (
	Absent      State = "absent"
	Current     State = "current"
	Outdated    State = "outdated"     // Its Inputs have gained or lost samples since it was written.
	OtherLabels State = "other-labels" // It would be current, if it had been deduplicated by the present replica labels.
	Corrupt     State = "corrupt"
)

// Aggregates is one resolution of a period.
type Aggregates struct {
	Part // The best block.
	downsample.Resolution
	// Versions are the intact blocks that no other supersedes. There is normally one.
	Versions []*block.Manifest
}

// newPeriod decides the state of a period from its blocks, which are sorted by block.Sort. following is the first
// period that ends after it, or nil.
func (ps *Periods) newPeriod(tr block.TimeRange, blocks []*block.Manifest, following *Period) *Period {
	p := &Period{TimeRange: tr, replicaLabels: ps.replicaLabels, blocks: blocks}
	atResolution := func(resolution int64) (intact, corrupt []*block.Manifest) {
		all := where(blocks, func(m *block.Manifest) bool { return m.Resolution == resolution })
		return where(all, ps.isIntact), where(all, ps.isCorrupt)
	}

	// A corrupt block supersedes nothing, so its inputs or its deduplicated copy take its place if they exist.
	intact, corrupt := atResolution(0)
	p.intactRaw = intact
	p.Received = Live(intact)
	p.Unreadable = where(corrupt, p.lacksSamplesOf)
	p.findNext(following)
	p.Deduplicated = p.bestPart(intact, nil)
	if p.Deduplicated.State != Current {
		p.Deduplicated = Part{State: Absent}
	}

	for _, res := range downsample.Resolutions {
		intact, corrupt := atResolution(res.Width)
		p.Aggregates = append(p.Aggregates, Aggregates{
			Part:       p.bestPart(intact, corrupt),
			Resolution: res,
			Versions:   withoutSuperseded(intact),
		})
		for _, m := range corrupt {
			if !p.CanRebuild(m) {
				p.Unrecoverable = append(p.Unrecoverable, m)
			}
		}
	}

	for _, m := range ps.listing.Disposable {
		if m.TimeRange() == tr && ps.isIntact(m) {
			p.offerCopy(m)
		}
	}
	return p
}

// offerCopy fills an absent part with the disposable block m, if m is current. Otherwise m is ignored: a disposable
// block never makes a part Outdated or Corrupt.
func (p *Period) offerCopy(m *block.Manifest) {
	if !p.CanBeCopied() || p.stateOf(m) != Current {
		return
	}
	if p.lacksSamplesOf(m) { // A restore or a rebuild has taken away blocks that m was copied from.
		return
	}
	part := &p.Deduplicated
	if !m.IsRaw() {
		part = &p.Aggregates[0].Part // m is a projection, and those belong to the finest resolution.
	}
	if part.State == Absent {
		*part = Part{State: Current, Block: m}
	}
}

// HasDisposableParts reports whether any part is disposable.
func (p *Period) HasDisposableParts() bool { return slices.ContainsFunc(p.Current(), isDisposable) }

func isDisposable(m *block.Manifest) bool { return m.Disposable }

// CanBeCopied reports whether the received blocks have all samples as they arrived, which disposable copies assume.
func (p *Period) CanBeCopied() bool {
	return p.HasAllRawSamples() && p.hasAllReplicas()
}

// AcceptsDisposableParts reports whether queries would read disposable copies of the base ranges of a day.
func (p *Period) AcceptsDisposableParts() bool { return p.NeedsCompaction() && p.HasAllRawSamples() }

// bestPart chooses among the blocks of one resolution: by state first, and then preferring one without HA replicas.
func (p *Period) bestPart(intact, corrupt []*block.Manifest) Part {
	withoutReplicas := func(m *block.Manifest) bool { return !m.HasHAReplicas(p.replicaLabels) }
	for _, state := range []State{Current, OtherLabels, Outdated} {
		candidates := where(intact, func(m *block.Manifest) bool { return p.stateOf(m) == state })
		if len(candidates) == 0 {
			continue
		}
		if m := first(candidates, withoutReplicas); m != nil {
			return Part{State: state, Block: m}
		}
		return Part{State: state, Block: candidates[0]}
	}
	if len(corrupt) > 0 {
		return Part{State: Corrupt, Block: corrupt[0]}
	}
	return Part{State: Absent}
}

// stateOf returns the state of an intact block as a part of p.
func (p *Period) stateOf(m *block.Manifest) State {
	// Only sources count, because a base range can have a received block that spans its day.
	hasNewSources := func(received *block.Manifest) bool { return !m.HasSourcesOf(received) }
	switch {
	case m.TimeRange() != p.TimeRange:
		return Absent
	case slices.ContainsFunc(p.Received, hasNewSources) || p.missesNext(m):
		return Outdated
	case !m.IsDeduplicatedBy(p.replicaLabels):
		return OtherLabels
	}
	return Current
}

// lacksSamplesOf reports whether a block may have samples that are not in Received.
func (p *Period) lacksSamplesOf(m *block.Manifest) bool {
	received := block.Overlapping(p.Received, m.From, m.To)
	isMissing := func(id ulid.ULID) bool {
		// Any overlapping block with this source has all of its samples for m's range, because within a day a TSDB
		// block is never split across several blocks.
		return !slices.ContainsFunc(received, func(o *block.Manifest) bool { return o.HasSource(id) })
	}
	return m.Err() != nil || slices.ContainsFunc(m.Sources, isMissing)
}

// withoutSuperseded returns the blocks that no earlier one in the list supersedes.
// blocks must be sorted by block.Sort, which puts the preferred block first.
func withoutSuperseded(blocks []*block.Manifest) (kept []*block.Manifest) {
	for _, m := range blocks {
		if !slices.ContainsFunc(kept, func(o *block.Manifest) bool { return o.Supersedes(m) }) {
			kept = append(kept, m)
		}
	}
	return kept
}

// Raw returns Received and Unreadable, sorted by start time. A query that merges raw samples reads these blocks, so
// that it fails instead of silently omitting data.
func (p *Period) Raw() []*block.Manifest {
	if len(p.Unreadable) == 0 {
		return slices.Clip(p.Received)
	}
	blocks := slices.Concat(p.Received, p.Unreadable)
	block.Sort(blocks)
	return blocks
}

// Downsampled returns the Versions of all resolutions, finest first.
func (p *Period) Downsampled() (blocks []*block.Manifest) {
	for _, a := range p.Aggregates {
		blocks = append(blocks, a.Versions...)
	}
	return blocks
}

// Coarsest returns the aggregates of the coarsest resolution.
func (p *Period) Coarsest() Aggregates { return p.Aggregates[len(p.Aggregates)-1] }

// HasAllRawSamples reports whether the period has received blocks, and nothing has expired from them.
func (p *Period) HasAllRawSamples() bool {
	return len(p.Received) > 0 && !slices.ContainsFunc(p.Received, hasExpiredSeries)
}

func hasExpiredSeries(m *block.Manifest) bool { return !m.FullyRetained() }

// CanRebuild reports whether nothing would be lost with the downsampled block m.
func (p *Period) CanRebuild(m *block.Manifest) bool {
	if m.Partial() { // A partial block omits some metrics, and never stands in for expired raw samples.
		return true
	}
	// A corrupt manifest has no sources, so any raw block that spans its range supersedes it, even one with only a few
	// late samples. The test below is then valid only if nothing has expired from any raw block.
	if m.Err() != nil && slices.ContainsFunc(p.intactRaw, hasExpiredSeries) {
		return false
	}
	return slices.ContainsFunc(p.intactRaw, func(raw *block.Manifest) bool {
		return raw.FullyRetained() && raw.Supersedes(m)
	})
}
