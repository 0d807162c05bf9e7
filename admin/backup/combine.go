package backup

import (
	"cmp"
	"errors"
	"slices"

	"github.com/oklog/ulid/v2"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
)

// This file decides, from manifests alone, which blocks a restore (combine) or a rebuild (choose) adds and retires.
//
// A block's sources identify the uploads that went into it, and survive compaction. Suppose that the backup has a
// block with the sources {1, 2}. If the bucket has {1, 2, 3}, nothing is missing. If it has {3}, the saved block is
// added. If it has {1}, the saved block replaces that one. Retention, deduplication and downsampling remove data but
// keep the sources, so a comparison must also check for those; see retains.
//
// The ID of a deletion becomes a source of the blocks that it no longer masks. Such a source stands for no samples,
// so the functions take a set of sources to ignore.

// blocks are of any resolution, with monthly ones split into days.
type blocks []*block.Manifest

func liveBlocks(l catalog.Listing) blocks { return slices.Concat(l.Raw, l.Downsampled) }

func isDisposable(ref catalog.Ref) bool { return block.IsDisposable(ref.Manifest) }

func (b blocks) where(keep func(*block.Manifest) bool) blocks {
	return slices.DeleteFunc(slices.Clone(b), func(m *block.Manifest) bool { return !keep(m) })
}

func (b blocks) without(others ...*block.Manifest) blocks {
	return b.where(func(m *block.Manifest) bool { return !slices.Contains(others, m) })
}

func (b blocks) during(tr block.TimeRange) blocks {
	return b.where(func(m *block.Manifest) bool { return tr.Overlaps(m.TimeRange()) })
}

func (b blocks) at(resolution int64) blocks {
	return b.where(func(m *block.Manifest) bool { return m.Resolution == resolution })
}

// whole returns each stored block once.
func (b blocks) whole() (whole blocks) {
	seen := map[string]bool{}
	for _, m := range b {
		if !seen[m.Name()] {
			seen[m.Name()] = true
			whole = append(whole, m.WholeBlock())
		}
	}
	return whole
}

// bytes returns the total size. Each day of a monthly block counts as an equal share of it.
func (b blocks) bytes() (sum int64) {
	for _, m := range b {
		sum += m.Bytes() / int64(max(1, len(m.WholeBlock().Days)))
	}
	return sum
}

// days returns the sorted days on which blocks start.
func (b blocks) days() (days []block.TimeRange) {
	for _, m := range b {
		days = append(days, block.UTCDays.Day(m.From))
	}
	slices.SortFunc(days, func(a, b block.TimeRange) int { return cmp.Compare(a.From, b.From) })
	return slices.Compact(days)
}

// retains reports whether m has provably lost no more than o to retention, deduplication and downsampling.
func retains(m, o *block.Manifest) bool {
	hasLabel := func(name string) bool { return block.Contains(o.Labels, name) }
	switch {
	// Deduplication has removed a replica label from m that o still has.
	case o.HasHAReplicas(m.RemovedReplicaLabels),
		o.IsRaw() && slices.ContainsFunc(m.RemovedReplicaLabels, hasLabel):
		return false
	// Resolution 0 is raw. Raw samples can replace aggregates, but only if none have expired.
	case m.Resolution != o.Resolution:
		return m.IsRaw() && m.FullyRetained()
	}
	// m.Covers(o) means that every series that retention has cut from m is incomplete in o too. o.Exceeds(m) means that
	// o covers m and may have more. Both are needed: if x has expired from both blocks and was then backfilled into o,
	// they cover each other, but o exceeds m.
	return m.Covers(o, nil) && !o.Exceeds(m, nil) && (!m.Partial() || o.Partial())
}

// contain reports whether the blocks have all that m has of its sources, apart from the ignored ones. Equal sources
// alone prove nothing, because retention and deduplication keep them.
func (b blocks) contain(m *block.Manifest, ignored map[ulid.ULID]bool) bool {
	candidates := b.during(m.TimeRange()).where(func(o *block.Manifest) bool { return retains(o, m) })
	for _, id := range m.Sources {
		if !ignored[id] && !candidates.haveSource(id) {
			return false
		}
	}
	return len(candidates) > 0
}

func (b blocks) haveSource(id ulid.ULID) bool {
	return slices.ContainsFunc(b, func(m *block.Manifest) bool { return m.HasSource(id) })
}

// beyond returns the blocks that the others do not contain.
func (b blocks) beyond(others blocks, ignored map[ulid.ULID]bool) blocks {
	return b.where(func(m *block.Manifest) bool { return !others.contain(m, ignored) })
}

// essential omits the blocks of a day that a compactor can derive from the others.
// That leaves the raw blocks that no other supersedes, and the aggregates of data that those lack. A Partial block
// lacks aggregates, so it never stands in for raw samples.
func (b blocks) essential(ignored map[ulid.ULID]bool) blocks {
	raw := blocks(catalog.Live(b.at(0)))
	aggregates := b.where(func(m *block.Manifest) bool { return !m.IsRaw() && !m.Partial() })
	return slices.Concat(raw, aggregates.beyond(raw, ignored))
}

// Reasons for leaving a day as it is.
var (
	errBeyondBackup = errors.New(`a damaged block may have data that the backup lacks; restore a newer backup, ` +
		`or accept the loss with "varve bucket rebuild" and restore again`)
	errDiverged = errors.New("the bucket and the backup each have data that the other lacks, and retention or " +
		"deduplication prevents a merge; to prefer this backup, make a new one, and then pass --backup and --replace")
)

// combine decides how a day comes to have all data of its intact blocks and of the saved ones, and no damaged block.
// deletions are the sources that stand for no data.
func combine(intact, damaged, saved blocks, deletions map[ulid.ULID]bool) (add, retire blocks, _ error) {
	have := intact.essential(deletions)
	want := saved.essential(deletions)
	missing := want.beyond(have, deletions)
	if len(missing) == 0 && len(damaged) == 0 {
		return nil, nil, nil
	}

	// Keep only the blocks with data that the backup lacks, and take the rest of the day from the backup.
	kept := have.beyond(want, deletions)
	add = want.beyond(kept, deletions)
	for _, m := range add {
		if slices.ContainsFunc(kept, func(o *block.Manifest) bool { return !mergeable(m, o, deletions) }) {
			return nil, nil, errDiverged
		}
	}
	if len(kept) == 0 {
		add = saved // The day will be as in the backup, so the saved aggregates are up to date too.
	}

	for _, m := range damaged {
		if !slices.Concat(kept, add).makeUpFor(m, saved, deletions) {
			return nil, nil, errBeyondBackup
		}
	}
	return add, slices.Concat(intact.without(kept...), damaged), nil
}

// mergeable reports whether queries and compactors arrive at the union of two blocks.
//
// added comes from the backup, and kept is in the bucket. The test is asymmetric: raw samples that only the bucket has
// are taken for late arrivals, which it could also have received without a restore. If their series has expired from
// the restored day, the compactor's holdBackLateSamples keeps them from replacing its aggregates.
func mergeable(added, kept *block.Manifest, deletions map[ulid.ULID]bool) bool {
	shared := func(id ulid.ULID) bool { return !deletions[id] && added.HasSource(id) }
	newer := func(id ulid.ULID) bool { return !deletions[id] && !added.HasSource(id) }
	switch {
	case !added.TimeRange().Overlaps(kept.TimeRange()):
		return true
	case maskEachOther(added, kept): // If both have recomputed the same hour of a rule, neither result is visible.
		return false
	case !kept.IsRaw(): // Aggregates do not reveal which samples they have in common.
		// A series is therefore taken whole from one version. If added has x from upload A and kept has it from B, one
		// part is lost. So added must be of another resolution, and have all uploads of kept.
		return added.Resolution != kept.Resolution && !slices.ContainsFunc(kept.Sources, newer)
	case !added.IsRaw(): // The raw block has late samples.
		// One late sample of x would replace the aggregates of its whole day, but for holdBackLateSamples.
		return true
	}
	// Both are raw. kept must have lost no more than added. If added has lost more, they must share no upload.
	//
	// For example, if kept has uploads A and B but x has expired from it, it supersedes an added block with all of A,
	// and x is lost again. Conversely, if added has A and B without x, it supersedes a kept block with all of A. A kept
	// block with only upload C is not superseded: it has late samples, as above.
	return retains(kept, added) && (retains(added, kept) || !slices.ContainsFunc(kept.Sources, shared))
}

// maskEachOther reports whether two blocks have replaced the same results, each without knowing of the other. Together,
// they would hide both versions.
func maskEachOther(a, b *block.Manifest) bool {
	for _, ra := range a.Replacements {
		for _, rb := range b.Replacements {
			ta, tb := ra.Tombstone(), rb.Tombstone()
			shared := slices.ContainsFunc(ra.Series, func(s block.Selector) bool { return len(tb.SelectorsFor(s)) > 0 })
			if shared && ta.TimeRange().Overlaps(tb.TimeRange()) && ta.Masks(b) && tb.Masks(a) {
				return true
			}
		}
	}
	return false
}

// withoutFailedAttempts omits the results of rules that were never committed, because another attempt took their place.
func withoutFailedAttempts(candidates, live blocks) blocks {
	return candidates.where(func(m *block.Manifest) bool {
		prevails := func(o *block.Manifest) bool {
			// m has only recomputed results. It loses to a block that also has other samples, is live, or is newer.
			isLater := !o.OnlyReplacements || slices.Contains(live, o) || o.ID.Compare(m.ID) > 0
			return isLater && maskEachOther(m, o)
		}
		return !m.OnlyReplacements || !slices.ContainsFunc(slices.Concat(live, candidates), prevails)
	})
}

// makeUpFor reports whether the blocks provably have the data of the damaged block m, or all that it derives from.
// If m is unreadable, it also suffices that saved, which may be nil, has that very block.
func (b blocks) makeUpFor(m *block.Manifest, saved blocks, deletions map[ulid.ULID]bool) bool {
	if m.Err() == nil {
		// A Partial block only speeds up queries, so losing it loses no data.
		return m.Partial() || b.contain(m, deletions)
	}
	// The manifest is unreadable, so the sources are unknown. Either the block can be computed again from complete raw
	// samples, or the very same block has been saved.
	raw := b.at(0)
	derivable := !m.IsRaw() && len(raw) > 0 && len(raw.where((*block.Manifest).FullyRetained)) == len(raw)
	return derivable || slices.Contains(catalog.Refs(saved...), catalog.RefOf(m))
}

// choose returns the candidates that add data to the live blocks of a day, and the live blocks that they replace.
func choose(live, candidates blocks) (add, retire blocks) {
	// Of blocks with the same data, the last survives: a live one, or else the most compacted.
	candidates = withoutFailedAttempts(candidates, live)
	length := func(m *block.Manifest) int64 { return m.WholeBlock().To - m.WholeBlock().From }
	slices.SortStableFunc(candidates, func(a, b *block.Manifest) int {
		return cmp.Or(cmp.Compare(length(a), length(b)), cmp.Compare(len(a.Sources), len(b.Sources)))
	})

	add = candidates
	for _, m := range candidates {
		others := slices.Concat(live, add.without(m)).at(m.Resolution)
		if others.contain(m, nil) {
			add = add.without(m)
		}
	}
	replaced := func(m *block.Manifest) bool { return add.at(m.Resolution).contain(m, nil) }

	// Leave out the candidates that other blocks supersede. They can get this far because contain also compares what
	// has expired, whereas catalog.Live does not: {1} with x is superseded by {1, 2} from which x has expired. Once
	// added, such a block would be deleted within hours. Left as an orphan, it lasts for an undo window.
	all := slices.Concat(add, live.without(live.where(replaced)...))
	add = add.where(func(m *block.Manifest) bool { return slices.Contains(catalog.Live(all.at(m.Resolution)), m) })
	return add, live.where(replaced)
}
