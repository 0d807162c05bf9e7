package retention

import (
	"maps"
	"slices"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/downsample"
)

// period returns the retention period for a resolution, or 0 if it is not retained. The coarsest resolution is cheap to
// store, so it gets the rule's longest period, whatever is configured for it. A day's coarsest block therefore has
// every series that still exists at any resolution, even after the rules change.
func (r *Rule) period(resolution int64) time.Duration {
	if resolution != downsample.Coarsest().Width {
		return r.periods[resolution]
	}
	return slices.Max(slices.Collect(maps.Values(r.periods)))
}

// pastRetention reports whether data of a resolution that ends at to (Unix ms) is older than its retention period.
func (r *Rule) pastRetention(resolution, to int64, now time.Time) bool {
	period := r.period(resolution)
	return period != forever && !now.Before(time.UnixMilli(to).Add(period))
}

// expired returns a filter that hides the expired series of m, or nil if there are none. A series expires only after it
// has been downsampled to every coarser resolution that its rule still retains.
func (rules Rules) expired(m *block.Manifest, downsampled []*block.Manifest, now time.Time) block.Filter {
	if m.Resolution < 0 {
		return nil // Corrupt manifest with unknown resolution.
	}
	f := rules.filter(m, downsampled, now)
	if !slices.ContainsFunc(f, func(c block.Clause) bool { return c.Hidden }) {
		return nil
	}
	return f
}

// ExpiredByRule returns one filter per rule, hiding the series of m that have expired under that rule.
func (rules Rules) ExpiredByRule(m *block.Manifest, downsampled []*block.Manifest, now time.Time) []block.Filter {
	f := rules.filter(m, downsampled, now)
	filters := make([]block.Filter, len(rules))
	for i := range rules {
		filters[i] = slices.Clone(f)
		for k := range f {
			filters[i][k].Hidden = f[k].Hidden && k == i
		}
	}
	return filters
}

func (rules Rules) filter(m *block.Manifest, downsampled []*block.Manifest, now time.Time) (f block.Filter) {
	for _, r := range rules {
		hidden := r.pastRetention(m.Resolution, m.To, now) && r.isDownsampled(m, downsampled, f, now)
		f = append(f, block.Clause{Series: r.matchers, Hidden: hidden})
	}
	return f
}

// DeletionTime returns the earliest time at which the series of m that expire under r may be deleted. since is the time
// of the last rule change.
func (r *Rule) DeletionTime(m *block.Manifest, since time.Time) time.Time {
	expiry := time.UnixMilli(m.WholeBlock().To).Add(r.period(m.Resolution))
	if since.After(expiry) {
		expiry = since
	}
	return expiry.Add(GracePeriod)
}

// isDownsampled reports whether r's series in m also exist at every coarser resolution that r still retains, so that m
// can drop them. preceding has one clause for each rule ahead of r; the series that those match are not r's.
func (r *Rule) isDownsampled(
	m *block.Manifest, downsampled []*block.Manifest, preceding block.Filter, now time.Time,
) bool {
	for _, res := range downsample.Resolutions {
		covers := func(o *block.Manifest) bool {
			return o.Resolution == res.Width && o.Supersedes(m) &&
				(!r.mayHaveExpired(o, preceding) || o.Covers(m, r.matchers))
		}
		required := res.Width > m.Resolution && !r.pastRetention(res.Width, m.To, now)
		if required && !slices.ContainsFunc(downsampled, covers) {
			return false
		}
	}
	return true
}

// mayHaveExpired reports whether past retention runs may have removed series governed by r from block m.
func (r *Rule) mayHaveExpired(m *block.Manifest, preceding block.Filter) bool {
	for _, f := range m.Expired {
		for _, c := range f {
			sameSelector := func(o block.Clause) bool { return o.Series.String() == c.Series.String() }
			// If a rule ahead of r has c's selector, that rule governs the series that c hid, so they do not count.
			if !slices.ContainsFunc(preceding, sameSelector) && len(block.Filter{c}.Restrict(r.matchers)) > 0 {
				return true
			}
			if sameSelector(block.Clause{Series: r.matchers}) {
				break // The first matching clause wins, so the remaining ones hid none of r's series.
			}
		}
	}
	return false
}

// Apply returns blocks with the series that have expired by now hidden. It does not modify its arguments.
func (rules Rules) Apply(blocks, downsampled []*block.Manifest, now time.Time) []*block.Manifest {
	if len(rules) == 0 {
		return blocks
	}
	filtered := make([]*block.Manifest, 0, len(blocks))
	for _, m := range blocks {
		filtered = append(filtered, m.Without(rules.expired(m, downsampled, now)))
	}
	return filtered
}
