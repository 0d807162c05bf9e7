// Package retention decides how long series are kept, at which level. It does no I/O and reads no clock.
package retention

import (
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"

	levels "github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// Rule says how long series are kept.
type Rule struct {
	Text     string
	Tenant   string // empty: all
	Matchers []*labels.Matcher
	// Keep is how long, by the width of a level's windows (ms), 0 for samples. See age.
	Keep map[int64]time.Duration
}

// Forever is the age of what is always kept.
const Forever = time.Duration(math.MaxInt64)

// Raw is the name of the level that has all samples.
const Raw = "raw"

// least is the least age: a day expires as a whole.
const least = 24 * time.Hour

// Rules are those of a tenant, or of all. The first one that matches a series counts. One that none matches is kept.
type Rules []Rule

// Parse reads rules such as {job="a"} raw 7d, 1h 1y. Before the selector there may be the name of a tenant. An error
// names the rule, and the place in it.
func Parse(texts []string) (rules Rules, err error) {
	for i, text := range texts {
		r, at, err := parse(text)
		if err != nil {
			return nil, series.Errorf(series.Invalid, "rule %d, %s: at %q: %w", i+1, text, text[at:], err)
		}
		rules = append(rules, r)
	}
	return rules, nil
}

// parse reads a rule. at is where an error was found.
func parse(text string) (r Rule, at int, err error) {
	r = Rule{Text: text, Keep: map[int64]time.Duration{}}
	begin := strings.IndexByte(text, '{')
	if begin < 0 {
		return r, 0, fmt.Errorf("want a selector in braces, such as {__name__=~\"vllm:.+\"}, or {} for all series")
	}
	if r.Tenant = strings.TrimSpace(text[:begin]); r.Tenant != "" {
		if err := tenant.Validate(r.Tenant); err != nil {
			return r, 0, err
		}
	}
	end := endOfSelector(text, begin)
	if r.Matchers, err = parser.NewParser(parser.Options{}).ParseMetricSelector(text[begin:end]); err != nil {
		return r, begin, err
	}
	at = end
	for part := range strings.SplitSeq(text[end:], ",") {
		if err := r.keep(strings.Fields(part)); err != nil {
			return r, at, err
		}
		at += len(part) + 1
	}
	if _, ok := r.Keep[0]; !ok {
		return r, end, fmt.Errorf("want how long samples are kept, such as raw 30d: there are no windows of the last hours")
	}
	return r, at, nil
}

// endOfSelector returns where the selector ends that begins at a brace: behind the one that closes it, not in a text.
func endOfSelector(text string, begin int) int {
	quote := byte(0)
	for i := begin; i < len(text); i++ {
		switch c := text[i]; {
		case quote != 0 && c == '\\' && quote != '`':
			i++
		case quote != 0:
			if c == quote {
				quote = 0
			}
		case c == '"' || c == '\'' || c == '`':
			quote = c
		case c == '}':
			return i + 1
		}
	}
	return len(text)
}

// keep reads a level and its age.
func (r *Rule) keep(words []string) error {
	if len(words) != 2 {
		return fmt.Errorf("want a level and an age, such as 1h 2y")
	}
	width := int64(0)
	if words[0] != Raw {
		i := slices.IndexFunc(levels.All, func(l levels.Level) bool { return l.Name == words[0] })
		if i < 0 {
			return fmt.Errorf("%q is no level: there are raw, 5m and 1h", words[0])
		}
		width = levels.All[i].Width
	}
	if _, twice := r.Keep[width]; twice {
		return fmt.Errorf("level %s stands there twice", words[0])
	}
	if words[1] == "forever" {
		r.Keep[width] = Forever
		return nil
	}
	age, err := model.ParseDuration(words[1])
	if err != nil {
		return fmt.Errorf("%q is no age such as 7d, 2y or forever", words[1])
	}
	if time.Duration(age) < least {
		return fmt.Errorf("%s is too short: days expire as a whole, so at least 1d is needed", words[1])
	}
	r.Keep[width] = time.Duration(age)
	return nil
}

// Of returns the rules of a tenant.
func (rules Rules) Of(tenant string) (of Rules) {
	for _, r := range rules {
		if r.Tenant == "" || r.Tenant == tenant {
			of = append(of, r)
		}
	}
	return of
}

// Texts returns the rules as they were written.
func (rules Rules) Texts() []string {
	texts := make([]string, 0, len(rules))
	for _, r := range rules {
		texts = append(texts, r.Text)
	}
	return texts
}
