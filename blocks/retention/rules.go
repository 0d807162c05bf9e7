// Package retention parses retention rules, and decides which series of a block have expired.
//
// A rule gives a series two lifetimes: one for its raw samples, and one, at least as long, for its downsampled data.
// Raw samples expire only after the downsampled data that outlives them has been written. The package does no I/O, and
// callers supply the current time. Queriers hide expired data immediately, and the compactor deletes it after the undo
// window.
package retention

import (
	"math"
	"slices"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/invariants"
)

// Rule sets the retention periods of the series that match a selector.
type Rule struct {
	Text     string
	matchers block.Selector
	raw      time.Duration
	// downsampled applies to both resolutions and to the projection.
	//
	// INVARIANT: downsampled >= raw.
	downsampled time.Duration
}

const forever = time.Duration(math.MaxInt64)

// period returns the retention period for a resolution. The resolution 0 stands for raw samples.
func (r *Rule) period(resolution int64) time.Duration {
	if invariants.Enabled && r.downsampled < r.raw {
		invariants.Failf("rule %q keeps raw samples longer than downsampled data", r.Text)
	}
	if resolution == 0 {
		return r.raw
	}
	return r.downsampled
}

// Rules is an ordered list in which the first matching rule applies. Series that match no rule are kept indefinitely.
type Rules []Rule

// Func returns the current rules of a tenant.
type Func func(tenant string) Rules

// For calls f. A nil Func has no rules.
func (f Func) For(tenant string) Rules {
	if f == nil {
		return nil
	}
	return f(tenant)
}

// Fixed returns a Func that gives every tenant the same rules, for tests.
func Fixed(rules Rules) Func { return func(string) Rules { return rules } }

// Longest returns the longest period for which any series is kept at any resolution. If some are kept indefinitely, it
// returns the largest duration.
func (rules Rules) Longest() time.Duration {
	coversAllSeries := rules.shadows(Rule{}) // A rule without matchers selects every series.
	if !coversAllSeries {
		return forever
	}
	var longest time.Duration
	for _, r := range rules {
		longest = max(longest, r.downsampled)
	}
	return longest
}

// Equal reports whether both lists have the same rules.
func (rules Rules) Equal(other Rules) bool {
	return slices.EqualFunc(rules, other, func(a, b Rule) bool { return a.Text == b.Text })
}

// AsRecorded reports whether the texts from a catalog mean the same as rules, however they are spelled. If so, it also
// returns the recorded rules. Only those are sure to yield the very filters that the catalog's operations have.
func (rules Rules) AsRecorded(texts []string) (recorded Rules, ok bool) {
	if slices.Equal(rules.Strings(), texts) {
		return rules, true
	}
	recorded, err := Parse(texts)
	if err != nil {
		return nil, false // They count as other rules, so nothing is deleted without a new undo window.
	}
	same := func(a, b Rule) bool { return a.samePeriods(b) && a.matchers.String() == b.matchers.String() }
	if !slices.EqualFunc(rules, recorded, same) {
		return nil, false
	}
	return recorded, true
}

func (r *Rule) samePeriods(o Rule) bool {
	return r.raw == o.raw && r.downsampled == o.downsampled
}

// Strings returns the source text of each rule.
func (rules Rules) Strings() []string {
	texts := make([]string, 0, len(rules))
	for _, r := range rules {
		texts = append(texts, r.Text)
	}
	return texts
}
