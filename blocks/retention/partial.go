package retention

import (
	"slices"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
)

// FullDownsampling decides what to do about a compacted day whose raw samples are past retention, but cannot expire
// because its downsampled blocks omit some metrics to save space. If aggregating those metrics takes less space than
// the expiry frees, it returns the blocks to write (see catalog.Period.Planned), coarsest first. Otherwise it returns
// nil, and the raw samples stay in place of the aggregates.
//
// reclaimable estimates the bytes of the day's compacted block that a filter hides.
func (rules Rules) FullDownsampling(
	p *catalog.Period, now time.Time, reclaimable func(block.Filter) (int64, error),
) (planned []*block.Manifest, err error) {
	raw := p.Compacted()
	if raw == nil {
		return nil, nil
	}

	current := rules.Expired(p, raw, now)
	var added int64
	for _, a := range slices.Backward(p.Aggregates) {
		if p.OmittedBytes(a) == 0 {
			continue
		}
		added += p.OmittedBytes(a)
		planned = append(planned, p.Planned(a))
		// Raw samples expire only if every resolution has a substitute, a block that omits no metric. Count the planned
		// ones as written, to see what they would free.
		next := rules.expired(raw, slices.Concat(planned, p.RawSubstitutes()), now)
		if next.Equal(current) {
			continue // The blocks planned so far let nothing more expire.
		}

		before, err := reclaimable(current)
		if err != nil {
			return nil, err
		}
		after, err := reclaimable(next)
		if err != nil {
			return nil, err
		}
		if freed := after - before; freed > added {
			return planned, nil
		}
	}
	return nil, nil
}
