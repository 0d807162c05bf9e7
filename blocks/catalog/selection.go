package catalog

import "github.com/varvedb/varve/blocks/block"

// selection is the part of a version that a Listing has.
type selection struct {
	live, retired []Ref
	// covered is the time for which the selection is complete. It is block.AllTime if no block is left out.
	covered block.TimeRange
}

// selectRange selects the blocks that overlap tr.
func (v *Version) selectRange(tr block.TimeRange) selection {
	return v.selectRefs(v.extendOverGaps(tr), func(r Ref) bool { return r.TimeRange().Overlaps(tr) })
}

// selectPeriods selects the blocks that decide the state of the periods that overlap tr.
//
// For Monday 10:00 to 11:00, these are all of Monday's blocks if any block spans that day, and then also the raw blocks
// of Tuesday's first hour; see Period.Next. The selection does not cover Tuesday, whose other blocks it lacks.
func (v *Version) selectPeriods(tr block.TimeRange) selection {
	// The ranges of blocks are nested or disjoint, so no block crosses the ends of this one.
	periods := tr
	for r := range v.allRefs {
		if r.TimeRange().Overlaps(tr) {
			periods = block.TimeRange{From: min(periods.From, r.From), To: max(periods.To, r.To)}
		}
	}

	return v.selectRefs(v.extendOverGaps(periods), func(r Ref) bool {
		isInNextHour := r.From >= periods.To && r.From < block.HourFrom(periods.To).To
		return r.TimeRange().Overlaps(periods) || (r.Resolution == 0 && isInNextHour)
	})
}

// extendOverGaps extends tr on each side for as long as that adds no block.
func (v *Version) extendOverGaps(tr block.TimeRange) block.TimeRange {
	extended := block.AllTime()
	for r := range v.allRefs {
		switch {
		case r.To <= tr.From:
			extended.From = max(extended.From, r.To)
		case r.From >= tr.To:
			extended.To = min(extended.To, r.From)
		}
	}
	return extended
}

func (v *Version) selectRefs(covered block.TimeRange, selects func(Ref) bool) selection {
	sel := selection{covered: covered}
	for _, r := range v.Blocks {
		if selects(r) {
			sel.live = append(sel.live, r)
		}
	}
	for _, r := range v.Retired {
		if selects(r.Ref) {
			sel.retired = append(sel.retired, r.Ref)
		}
	}
	return sel
}

// allRefs yields the live blocks, and then the retired ones.
func (v *Version) allRefs(yield func(Ref) bool) {
	for _, r := range v.Blocks {
		if !yield(r) {
			return
		}
	}
	for _, r := range v.Retired {
		if !yield(r.Ref) {
			return
		}
	}
}
