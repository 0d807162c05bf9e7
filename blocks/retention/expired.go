package retention

import (
	"maps"
	"slices"
	"time"

	"github.com/varvedb/varve/blocks/days"
	levels "github.com/varvedb/varve/blocks/downsample"
)

// age returns how long the windows of a width are kept, 0 if they are not. The coarsest level stays as long as any
// other. It is small, and so one level has all series of a day, whichever rules these have, and however rules change.
func (r *Rule) age(width int64) time.Duration {
	if width != levels.Coarsest().Width {
		return r.Keep[width]
	}
	return slices.Max(slices.Collect(maps.Values(r.Keep)))
}

// over tells whether the windows of a width, up to a time (Unix ms), are no longer kept.
func (r *Rule) over(width, to int64, now time.Time) bool {
	age := r.age(width)
	return age != Forever && !now.Before(time.UnixMilli(to).Add(age))
}

// Expired returns what is no longer kept of a day, or of a part of one, which expires as a whole. What a coarser level
// is to keep has expired only if that level is there: summed are the levels that there are.
func (rules Rules) Expired(m *days.Manifest, summed []*days.Manifest, now time.Time) days.Filter {
	if m.Window < 0 {
		return nil // it is damaged, and nobody knows its level
	}
	f := rules.decide(m, summed, now)
	if !slices.ContainsFunc(f, func(c days.Clause) bool { return c.Hidden }) {
		return nil
	}
	return f
}

// ByRule returns what Expired returns, for each rule what it does not keep.
func (rules Rules) ByRule(m *days.Manifest, summed []*days.Manifest, now time.Time) []days.Filter {
	f := rules.decide(m, summed, now)
	all := make([]days.Filter, len(rules))
	for i := range rules {
		all[i] = slices.Clone(f)
		for k := range f {
			all[i][k].Hidden = f[k].Hidden && k == i
		}
	}
	return all
}

// decide returns a filter with a clause for each rule.
func (rules Rules) decide(m *days.Manifest, summed []*days.Manifest, now time.Time) (f days.Filter) {
	for _, r := range rules {
		hidden := r.over(m.Window, m.To, now) && r.summedUp(m, summed, f, now)
		f = append(f, days.Clause{Series: r.Matchers, Hidden: hidden})
	}
	return f
}

// Goes returns when that may be deleted which a rule does not keep of a manifest. since is when the rules were changed.
func (r *Rule) Goes(m *days.Manifest, since time.Time) time.Time {
	over := time.UnixMilli(m.Stored().To).Add(r.age(m.Window))
	if since.After(over) {
		over = since
	}
	return over.Add(Grace)
}

// summedUp tells whether the coarser levels that a rule still keeps have all of a manifest. before has a clause for
// each rule before this one.
func (r *Rule) summedUp(m *days.Manifest, summed []*days.Manifest, before days.Filter, now time.Time) bool {
	for _, l := range levels.All {
		has := func(o *days.Manifest) bool {
			return o.Window == l.Width && o.Replaces(m) && (!r.wasLeftOut(o, before) || o.Covers(m, r.Matchers))
		}
		if l.Width > m.Window && !r.over(l.Width, m.To, now) && !slices.ContainsFunc(summed, has) {
			return false
		}
	}
	return true
}

// wasLeftOut tells whether other rules, which were there earlier, may have taken series of this rule out of a level.
func (r *Rule) wasLeftOut(level *days.Manifest, before days.Filter) bool {
	for _, f := range level.Expired {
		for _, c := range f {
			same := func(o days.Clause) bool { return o.Series.String() == c.Series.String() }
			if !slices.ContainsFunc(before, same) && len(days.Filter{c}.Of(r.Matchers)) > 0 {
				return true
			}
			if same(days.Clause{Series: r.Matchers}) {
				break
			}
		}
	}
	return false
}

// View returns manifests as readers see them at a time.
func (rules Rules) View(all, summed []*days.Manifest, now time.Time) []*days.Manifest {
	if len(rules) == 0 {
		return all
	}
	seen := make([]*days.Manifest, 0, len(all))
	for _, m := range all {
		seen = append(seen, m.Without(rules.Expired(m, summed, now)))
	}
	return seen
}
