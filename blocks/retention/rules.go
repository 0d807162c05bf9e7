// Package retention parses retention rules, decides which series have expired at each resolution, and records rule
// changes in the bucket.
//
// Data expires only after it has been downsampled to the coarser resolutions that are kept longer. Expired data is
// hidden from queries immediately but deleted only after the undo window. Callers supply the current time.
package retention

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/pkg/promparser"
	"github.com/varvedb/varve/pkg/series"
)

// Rule sets the retention periods of the series that match a selector.
type Rule struct {
	Text     string
	matchers block.Selector
	// periods maps a resolution in milliseconds (0 for raw) to its configured retention period.
	periods map[int64]time.Duration
}

const forever = time.Duration(math.MaxInt64)

// minPeriod is one day because daily blocks expire as a unit.
const minPeriod = 24 * time.Hour

// Rules is an ordered list in which the first matching rule applies. Series that match no rule are kept indefinitely.
type Rules []Rule

// Parse parses rules such as `up{job="a"} raw 7d, 1h 1y`: a PromQL selector and periods. A period alone keeps all
// samples for that long. Errors identify the rule and the position within it.
func Parse(texts []string) (rules Rules, err error) {
	for i, text := range texts {
		if _, err := model.ParseDuration(text); err == nil || text == "forever" {
			text = "{} raw " + text
		}
		r, pos, err := parse(text)
		if err != nil {
			return nil, series.Errorf(series.Invalid, "rule %d, %s: at %q: %w", i+1, text, text[pos:], err)
		}
		rules = append(rules, r)
	}
	return rules, nil
}

// parse parses a single rule. On error, pos is the byte offset of the problem.
func parse(text string) (r Rule, pos int, err error) {
	r = Rule{Text: text, periods: map[int64]time.Duration{}}
	start := len(text) - len(strings.TrimLeft(text, " \t"))
	end := start + strings.IndexAny(text[start:]+" ", "{ \t")
	switch name, rest := text[start:end], strings.TrimSpace(text[end:]); {
	case strings.HasPrefix(text[end:], "{"):
		end += cmp.Or(1+strings.LastIndex(text[end:], "}"), len(text)-end) // Periods contain no braces.
	case strings.HasPrefix(rest, "{"):
		return r, start, fmt.Errorf("%s is ambiguous: write %[1]s{...} for a metric; a tenant's rules go into its section "+
			"of the limits file", name)
	case !strings.ContainsAny(strings.Split(rest, ",")[0], " \t"):
		return r, start, errors.New(`expected a selector and periods, such as 'up{job="a"} raw 30d', or just 1y`)
	}
	if r.matchers, err = (promparser.Parser{}).ParseMetricSelector(text[start:end]); err != nil {
		return r, start, err
	}
	pos = end
	for part := range strings.SplitSeq(text[end:], ",") {
		if err := r.parsePeriod(strings.Fields(part)); err != nil {
			return r, pos, err
		}
		pos += len(part) + 1
	}
	if _, ok := r.periods[0]; !ok {
		return r, end, errors.New(`missing raw retention period: every rule needs one, such as "raw 30d"`)
	}
	return r, pos, nil
}

// parsePeriod adds a resolution and its period, such as "1h 2y", to r.periods.
func (r *Rule) parsePeriod(fields []string) error {
	if len(fields) != 2 {
		return errors.New("expected a resolution and a period, such as 1h 2y; separate periods with commas")
	}
	width := int64(0)
	if fields[0] != "raw" {
		i := slices.IndexFunc(downsample.Resolutions, func(r downsample.Resolution) bool { return r.Name == fields[0] })
		if i < 0 {
			return fmt.Errorf("invalid resolution %q: must be raw, 5m or 1h", fields[0])
		}
		width = downsample.Resolutions[i].Width
	}
	if _, dup := r.periods[width]; dup {
		return fmt.Errorf("duplicate resolution %s", fields[0])
	}
	if fields[1] == "forever" {
		r.periods[width] = forever
		return nil
	}
	period, err := model.ParseDuration(fields[1])
	if err != nil {
		return fmt.Errorf("invalid period %q: must be a duration such as 7d or 2y, or forever", fields[1])
	}
	if time.Duration(period) < minPeriod {
		return fmt.Errorf("invalid period %q: must be at least 1d", fields[1])
	}
	r.periods[width] = time.Duration(period)
	return nil
}

// Func returns the current rules of a tenant.
type Func func(tenant string) Rules

// For calls f. A nil Func has no rules.
func (f Func) For(tenant string) Rules {
	if f == nil {
		return nil
	}
	return f(tenant)
}

// Fixed returns a Func that gives every tenant the same rules.
func Fixed(rules Rules) Func { return func(string) Rules { return rules } }

// Longest returns the longest period for which any series is kept at any resolution. If some are kept indefinitely, it
// returns the largest duration.
func (rules Rules) Longest() time.Duration {
	coversAllSeries := rules.shadow(Rule{}) >= 0
	if !coversAllSeries {
		return forever
	}
	var longest time.Duration
	for _, r := range rules {
		longest = max(longest, r.period(downsample.Coarsest().Width))
	}
	return longest
}

// Equal reports whether both lists have the same rules.
func (rules Rules) Equal(other Rules) bool {
	return slices.EqualFunc(rules, other, func(a, b Rule) bool { return a.Text == b.Text })
}

// Strings returns the source text of each rule.
func (rules Rules) Strings() []string {
	texts := make([]string, 0, len(rules))
	for _, r := range rules {
		texts = append(texts, r.Text)
	}
	return texts
}
