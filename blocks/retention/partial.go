package retention

import (
	"slices"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/downsample"
)

// FullDownsampling decides what to do about a compacted day whose raw samples are past retention, but cannot expire
// because a resolution that should outlive them is partial (see block.Manifest.Partial). If writing the omitted metrics
// takes less space than the expiry frees, it returns manifests without files that describe the complete blocks to
// write. Otherwise the raw samples stay in place of the aggregates.
//
// downsampled must be sorted by start time. reclaimable estimates the bytes of raw that a filter hides.
func (rules Rules) FullDownsampling(
	raw *block.Manifest, downsampled []*block.Manifest, now time.Time, reclaimable func(block.Filter) (int64, error),
) (complete []*block.Manifest, err error) {
	day := block.Overlapping(downsampled, raw.From, raw.To)
	current, added := rules.expired(raw, day, now), int64(0)
	for _, res := range slices.Backward(downsample.Resolutions) {
		i := slices.IndexFunc(day, func(m *block.Manifest) bool { return m.Resolution == res.Width && m.Supersedes(raw) })
		if i < 0 || !day[i].Partial() {
			continue
		}
		added += day[i].OmittedBytes
		complete = append(complete, &block.Manifest{
			From: raw.From, To: raw.To, Resolution: res.Width, Sources: day[i].Sources,
			Expired: raw.Expired, PartiallyExpired: raw.PartiallyExpired,
		})
		next := rules.expired(raw, slices.Concat(complete, day), now)
		if next.Equal(current) {
			continue
		}
		before, err := reclaimable(current)
		if err != nil {
			return nil, err
		}
		after, err := reclaimable(next)
		if err != nil {
			return nil, err
		}
		if after-before > added {
			return complete, nil
		}
	}
	return nil, nil
}
