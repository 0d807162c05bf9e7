package exporter

import (
	"cmp"
	"slices"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/dedup"
)

const dayMillis = int64(24 * time.Hour / time.Millisecond)

// splitDays returns the UTC days that the blocks overlap, clipped to [from, to) in Unix milliseconds.
func splitDays(blocks []*block.Manifest, from, to int64) (days []block.TimeRange) {
	for _, m := range blocks {
		first, end := max(m.From, from), min(m.To, to)
		for day := first - (first%dayMillis+dayMillis)%dayMillis; day < end; day += dayMillis {
			days = append(days, block.TimeRange{From: max(day, from), To: min(day+dayMillis, to)})
		}
	}
	slices.SortFunc(days, func(a, b block.TimeRange) int { return cmp.Compare(a.From, b.From) })
	return slices.Compact(days)
}

// dayPlan describes how to read at most one day.
type dayPlan struct {
	// The range is clipped to the blocks that exist. If an exported block extended further, a Prometheus that loads it
	// would reject new samples until the end of that block.
	block.TimeRange
	// direct is a block that can be exported as is. If it is nil, inputs must be merged first.
	direct *block.Manifest
	inputs []*block.Manifest
}

// planDay selects the blocks for tr, which must lie within one day, deduplicating by replicaLabels if any are given.
// now is in Unix milliseconds.
func planDay(set catalog.LiveSet, tr block.TimeRange, replicaLabels []string, now int64) dayPlan {
	live := block.Overlapping(set.Live, tr.From, tr.To)
	if len(live) == 0 {
		return dayPlan{TimeRange: tr}
	}
	p := dayPlan{TimeRange: block.TimeRange{From: max(tr.From, live[0].From)}}
	for _, m := range live {
		p.To = max(p.To, min(tr.To, m.To))
	}
	candidates := live
	if len(replicaLabels) > 0 {
		candidates = block.Overlapping(catalog.FullyCompacted(set.Intact, set.Live, replicaLabels), tr.From, tr.To)
	}
	if len(candidates) == 1 && candidates[0].From <= p.From && candidates[0].To >= p.To {
		p.direct = candidates[0]
		return p
	}
	from, to := p.From, p.To-1
	if len(replicaLabels) > 0 {
		from, to = dedup.ReadRange(from, to, now)
	}
	p.inputs = block.Overlapping(set.Live, from, to+1)
	return p
}
