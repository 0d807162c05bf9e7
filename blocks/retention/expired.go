package retention

import (
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/cespare/xxhash/v2"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/series"
)

// pastRetention reports whether data of a resolution that ends at to (Unix ms) is older than its retention period.
// Resolution 0 stands for raw samples. All other resolutions share one period.
func (r *Rule) pastRetention(resolution, to int64, now time.Time) bool {
	period := r.period(resolution)
	return period != forever && !now.Before(time.UnixMilli(to).Add(period))
}

func (r *Rule) pastAllRetention(to int64, now time.Time) bool {
	return r.pastRetention(downsample.Coarsest().Width, to, now)
}

// ImportGrace is how long the raw samples of a day are exempt from retention after an import into that day. It gives
// rules the time to read samples that are already older than their retention period.
const ImportGrace = 3 * 24 * time.Hour

// isInGrace reports whether m is a raw block that is within ImportGrace. The importer's clock may have been ahead, so
// an import that lies further in the future does not count.
func isInGrace(m *block.Manifest, now time.Time) bool {
	return m.IsRaw() && m.ImportedAt != 0 && now.Sub(time.UnixMilli(m.ImportedAt)).Abs() < ImportGrace
}

// Stage identifies what the rules make of data that ends at to (Unix ms). The result of Expired for a block changes
// only with the block's stage, with its period, or at the end of ImportGrace, which the compactor follows with a
// commit. The stage is 0 until a retention period has passed, and is the same in all processes that have the same
// rules.
func (rules Rules) Stage(to int64, now time.Time) uint64 {
	if !slices.ContainsFunc(rules, func(r Rule) bool { return r.pastRetention(0, to, now) }) {
		return 0
	}
	var hash xxhash.Digest
	hash.Reset()
	for _, r := range rules {
		state := "\xffretained"
		switch {
		case r.pastAllRetention(to, now):
			state = "\xffgone"
		case r.pastRetention(0, to, now):
			state = "\xffdownsampled"
		}
		_, _ = hash.WriteString(r.Text) // It never fails.
		_, _ = hash.WriteString(state)
	}
	return hash.Sum64() | 1
}

// RawExpired returns the rule of a series if its raw samples on the day that ends at to (Unix ms) are past retention,
// and otherwise nil. label returns the value of one of the series' labels.
func (rules Rules) RawExpired(label func(name string) string, to int64, now time.Time) *Rule {
	if !slices.ContainsFunc(rules, func(r Rule) bool { return r.pastRetention(0, to, now) }) {
		return nil // This runs for each sample of a backlog, and labels are slow to get.
	}
	i := slices.IndexFunc(rules, func(r Rule) bool { return r.matchers.Matches(label) })
	if i < 0 || !rules[i].pastRetention(0, to, now) {
		return nil
	}
	return &rules[i]
}

// Expired returns a filter that hides the expired series of m, a block of p, or nil if there are none. Raw samples that
// aggregates are to outlive expire only once those have been written.
func (rules Rules) Expired(p *catalog.Period, m *block.Manifest, now time.Time) block.Filter {
	return rules.expired(m, p.RawSubstitutes(), now)
}

// expired is like Expired for the given substitutes, which may be hypothetical. See [catalog.Period.RawSubstitutes].
func (rules Rules) expired(m *block.Manifest, substitutes []*block.Manifest, now time.Time) block.Filter {
	f := rules.filter(m, substitutes, now)
	if !slices.ContainsFunc(f, func(c block.Clause) bool { return c.Hidden }) {
		return nil
	}
	return rules.keepMixed(f, m, substitutes, now)
}

// keepMixed exempts from f, which has one clause per rule, the raw samples of mixed metrics for as long as their
// aggregates are retained. A metric is mixed if one of its series arrived both with and without a replica label. The
// deduplicated aggregates may then represent only one of two different writers; see block.Shard.MixedMetrics.
func (rules Rules) keepMixed(
	f block.Filter, m *block.Manifest, substitutes []*block.Manifest, now time.Time,
) (exempted block.Filter) {
	if !m.IsRaw() {
		return f
	}
	var names []string
	for _, o := range substitutes {
		names = source.Union(names, o.MixedMetrics)
	}
	if len(names) == 0 {
		return f
	}

	// The first matching clause decides, so an exemption is a narrower, visible clause ahead of the hidden one.
	isMixed := matchAtLeast(names)
	for i, c := range f {
		if c.Hidden && !rules[i].pastAllRetention(m.To, now) {
			exempted = append(exempted, block.Clause{Series: append(slices.Clip(c.Series), isMixed)})
		}
		exempted = append(exempted, c)
	}
	return exempted
}

// maxListedMetrics bounds the size of filters, which are stored in manifests and computed at each sync.
const maxListedMetrics = 100

// matchAtLeast returns a matcher for the given metrics, or for all metrics if they are too many.
func matchAtLeast(metrics []string) *labels.Matcher {
	if len(metrics) > maxListedMetrics {
		return labels.MustNewMatcher(labels.MatchRegexp, model.MetricNameLabel, ".*")
	}
	return labels.MustNewMatcher(labels.MatchRegexp, model.MetricNameLabel, series.AnyOf(metrics))
}

// ExpiredByRule returns one filter per rule, hiding the series of m that expire under that rule once its period has
// the given substitutes; see catalog.Period.RawSubstitutes.
func (rules Rules) ExpiredByRule(m *block.Manifest, substitutes []*block.Manifest, now time.Time) []block.Filter {
	f := rules.filter(m, substitutes, now)
	filters := make([]block.Filter, len(rules))
	for i := range rules {
		// The clauses of the other rules stay, as visible ones, so that they still claim their own series.
		filters[i] = slices.Clone(f)
		for k := range f {
			filters[i][k].Hidden = f[k].Hidden && k == i
		}
		filters[i] = rules.keepMixed(filters[i], m, substitutes, now)
	}
	return filters
}

// filter returns one clause per rule, which is hidden if that rule's series have expired from m.
func (rules Rules) filter(m *block.Manifest, substitutes []*block.Manifest, now time.Time) (f block.Filter) {
	for _, r := range rules {
		if r.matchers.Uses(m.RemovedReplicaLabels) != "" {
			// Deduplication has removed a label that the rule matches on. The rule might govern any series that its
			// other matchers select, so keep them all; see Unevaluable.
			removed := func(lm *labels.Matcher) bool { return slices.Contains(m.RemovedReplicaLabels, lm.Name) }
			f = append(f, block.Clause{Series: slices.DeleteFunc(slices.Clone(r.matchers), removed)})
			continue
		}
		// For a downsampled block, pastRetention equals isGone, so only raw blocks reach isDownsampled.
		isGone := r.pastAllRetention(m.To, now)
		hidden := isGone || (r.pastRetention(m.Resolution, m.To, now) && r.isDownsampled(m, substitutes, f))
		f = append(f, block.Clause{Series: r.matchers, Hidden: hidden && !isInGrace(m, now)})
	}
	return f
}

// Unevaluable describes the blocks from which deduplication, under an earlier configuration, removed a label that a
// rule matches on. Nothing that the rule might match expires from them.
type Unevaluable struct {
	Rule, Label string
	Blocks      int
	block.TimeRange
}

// String describes the problem to an operator.
func (u Unevaluable) String() string {
	day := func(t int64) string { return time.UnixMilli(t).UTC().Format(time.DateOnly) }
	return fmt.Sprintf("rule %s matches on the label %s, which deduplication has removed from blocks from %s to %s",
		u.Rule, u.Label, day(u.From), day(u.MaxTime()))
}

// Unevaluable returns the rules that cannot be evaluated on some of the blocks.
func (rules Rules) Unevaluable(blocks []*block.Manifest) (found []Unevaluable) {
	for _, r := range rules {
		u := Unevaluable{Rule: r.Text, TimeRange: block.TimeRange{From: math.MaxInt64, To: math.MinInt64}}
		for _, m := range blocks {
			if label := r.matchers.Uses(m.RemovedReplicaLabels); label != "" {
				u.Label = label
				u.Blocks++
				u.From = min(u.From, m.From)
				u.To = max(u.To, m.To)
			}
		}
		if u.Blocks > 0 {
			found = append(found, u)
		}
	}
	return found
}

// PastAllRetention returns a filter, with one clause per rule, that hides the series for which data that ends at to
// (Unix ms) is older than every retention period. It returns nil if there are none.
//
// It asks about a made-up block of the coarsest resolution, because nothing is kept for longer than that.
func (rules Rules) PastAllRetention(to int64, now time.Time) block.Filter {
	return rules.expired(&block.Manifest{To: to, Resolution: downsample.Coarsest().Width}, nil, now)
}

// Deletable returns a filter for the series of m that the compactor should remove. The days of a monthly block are
// rewritten together, so they become deletable together.
func (rules Rules) Deletable(p *catalog.Period, m *block.Manifest, now time.Time) block.Filter {
	// The age is that of the month's end, but only the days record which labels deduplication has removed.
	whole := *m.WholeBlock()
	whole.RemovedReplicaLabels = m.RemovedReplicaLabels
	return rules.Expired(p, &whole, now)
}

// DeletableFrom returns the time at which the series of m that expire under r become Deletable.
func (r *Rule) DeletableFrom(m *block.Manifest) time.Time {
	return time.UnixMilli(m.WholeBlock().To).Add(r.period(m.Resolution))
}

// isDownsampled reports whether the substitutes of a raw block can replace r's series in it. preceding has one clause
// for each rule ahead of r; the series that those match are not r's.
func (r *Rule) isDownsampled(raw *block.Manifest, substitutes []*block.Manifest, preceding block.Filter) bool {
	for _, res := range downsample.Resolutions {
		i := slices.IndexFunc(substitutes, func(m *block.Manifest) bool { return m.Resolution == res.Width })
		if i < 0 {
			return false
		}
		m := substitutes[i]
		if m.SplitBy(m.MaskingTombstones(r.matchers)) {
			return false // Without raw samples, a deletion of part of the day would remove whole 5m or 1h intervals.
		}
		// Keep the raw samples if they may be the only copy of some of r's series: retention may have removed such
		// series from the aggregates, and Covers cannot prove that the raw block has lost them too. A previous
		// configuration may have removed series from the 5m block alone, so the coarsest block decides.
		if res == downsample.Coarsest() && r.mayHaveExpired(m, preceding) && !m.Covers(raw, r.matchers) {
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
			governedByEarlierRule := slices.ContainsFunc(preceding, sameSelector)
			// Restrict returns nothing if c is a visible clause, or cannot match any series of r.
			if !governedByEarlierRule && len(block.Filter{c}.Restrict(r.matchers)) > 0 {
				return true
			}
			if sameSelector(block.Clause{Series: r.matchers}) {
				break // The first matching clause wins, so the remaining ones hid none of r's series.
			}
		}
	}
	return false
}
