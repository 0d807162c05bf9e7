package retention

import (
	"slices"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
)

// A rule is followed unless the aggregates of a day are clearly larger than the raw samples that they replace: by more
// than the factor maxGrowth, plus negligibleBytes. At a scrape interval of 30s, both take about the same space, and a
// few slower targets must not decide whether a site's samples expire.
const (
	maxGrowth       = 1.5
	negligibleBytes = 64 << 10
)

// FullDownsampling decides what to do about a compacted day whose raw samples are past retention, but cannot expire
// because a resolution lacks its aggregates. Unless those take clearly more space than the expiry frees, it returns the
// blocks to write (see catalog.Period.Planned). Otherwise it returns nil, and the raw samples stay in their place.
//
// reclaimable estimates the bytes of the day's compacted block that a filter hides.
func (rules Rules) FullDownsampling(
	p *catalog.Period, now time.Time, reclaimable func(block.Filter) (int64, error),
) (planned []*block.Manifest, err error) {
	raw := p.Compacted()
	if raw == nil || rules.Stage(raw.To, now) == 0 { // No retention period has passed.
		return nil, nil
	}

	var added int64
	for _, a := range p.Aggregates {
		if !p.HasAggregates(a) {
			added += p.OmittedBytes(a)
			planned = append(planned, p.Planned(a))
		}
	}
	if len(planned) == 0 {
		return nil, nil
	}

	// Raw samples expire only if every resolution has a substitute. Count the planned ones as written, to see what they
	// would free.
	current := rules.Expired(p, raw, now)
	next := rules.expired(raw, slices.Concat(planned, p.RawSubstitutes()), now)
	if next.Equal(current) {
		return nil, nil
	}
	before, err := reclaimable(current)
	if err != nil {
		return nil, err
	}
	after, err := reclaimable(next)
	if err != nil {
		return nil, err
	}
	freed := after - before
	wastesSpace := float64(added) > maxGrowth*float64(freed)+negligibleBytes
	if freed <= 0 || wastesSpace {
		return nil, nil
	}
	return planned, nil
}
