package retention

import (
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/pkg/promparser"
	"github.com/varvedb/varve/pkg/series"
)

// minPeriod is one day because daily blocks expire as a unit.
const minPeriod = 24 * time.Hour

// Parse parses rules from flags and files, such as `up{job="a"} raw 7d, downsampled 1y`. The selector defaults to {},
// and the downsampled period to the raw one. A period alone keeps everything for that long. Errors identify the rule
// and the position within it.
func Parse(texts []string) (rules Rules, err error) {
	for i, text := range texts {
		r, err := parse(expandShorthand(text))
		if err != nil {
			return nil, series.Errorf(series.Invalid, "rule %d, %s: %w", i+1, text, err)
		}
		rules = append(rules, r)
	}
	return rules, nil
}

// expandShorthand turns both `1y` and `raw 1y` into `{} raw 1y`.
func expandShorthand(text string) string {
	if _, err := model.ParseDuration(text); err == nil || text == "forever" {
		return "{} raw " + text
	}
	// A rule for a metric that is called raw has three words before the comma, as in `raw raw 1y`.
	first, _, _ := strings.Cut(text, ",")
	words := strings.Fields(first)
	if len(words) == 2 && isLifetimeName(words[0]) && !strings.Contains(text, "{") {
		return "{} " + text
	}
	return text
}

// parse parses a single rule that has a selector.
func parse(text string) (Rule, error) {
	selector, rest, err := cutSelector(text)
	if err != nil {
		return Rule{}, errorAt(text, err)
	}
	matchers, err := promparser.Parser{}.ParseMetricSelector(selector)
	if err != nil {
		return Rule{}, errorAt(text, err)
	}

	given, err := parseLifetimes(rest)
	if err != nil {
		return Rule{}, err
	}
	raw, ok := given.find("raw")
	if !ok {
		return Rule{}, errorAt(rest, errors.New(`missing raw retention period: every rule needs one, such as "raw 30d"; `+
			"in a YAML list, quote the whole rule"))
	}

	downsampled, ok := given.find("downsampled")
	if !ok {
		downsampled = raw
	}
	if downsampled.period < raw.period {
		return Rule{}, fmt.Errorf("downsampled %s is shorter than raw %s: downsampled data must be kept at least as long "+
			"as raw samples", downsampled.text, raw.text)
	}
	return Rule{Text: text, matchers: matchers, raw: raw.period, downsampled: downsampled.period}, nil
}

// errorAt locates an error by the remainder of the rule.
func errorAt(remainder string, err error) error {
	return fmt.Errorf("at %q: %w", remainder, err)
}

// cutSelector splits a rule after its selector.
func cutSelector(text string) (selector, rest string, err error) {
	text = strings.TrimLeft(text, " \t")
	end := strings.IndexAny(text+" ", "{ \t") // The end of the metric name, which may be empty.
	afterName := strings.TrimSpace(text[end:])
	firstLifetime, _, _ := strings.Cut(afterName, ",")
	switch {
	case strings.HasPrefix(text[end:], "{"):
		closing := strings.LastIndex(text, "}") // Periods contain no braces.
		if closing < 0 {
			return text, "", nil // The selector's parser will report the missing brace.
		}
		end = closing + 1
	case strings.HasPrefix(afterName, "{"):
		return "", "", fmt.Errorf("%s is ambiguous: write %[1]s{...} for a metric; a tenant's rules go into its section "+
			"of the limits file", text[:end])
	case !strings.ContainsAny(firstLifetime, " \t"):
		return "", "", errors.New(`expected a selector and periods, such as 'up{job="a"} raw 30d', or just 1y`)
	}
	return text[:end], text[end:], nil
}

// lifetime is one of the comma-separated parts of a rule, such as "raw 7d".
type lifetime struct {
	name   string
	period time.Duration
	text   string // The period as it was written, so that messages do not turn 7d into 1w.
}

func isLifetimeName(name string) bool {
	return name == "raw" || name == "downsampled"
}

type lifetimes []lifetime

func (ls lifetimes) find(name string) (lifetime, bool) {
	for _, l := range ls {
		if l.name == name {
			return l, true
		}
	}
	return lifetime{}, false
}

func parseLifetimes(text string) (parsed lifetimes, err error) {
	pos := 0
	for part := range strings.SplitSeq(text, ",") {
		l, err := parseLifetime(part)
		if err != nil {
			return nil, errorAt(text[pos:], err)
		}
		if _, duplicate := parsed.find(l.name); duplicate {
			return nil, errorAt(text[pos:], fmt.Errorf("duplicate period for %s", l.name))
		}
		parsed = append(parsed, l)
		pos += len(part) + len(",")
	}
	return parsed, nil
}

func parseLifetime(text string) (lifetime, error) {
	words := strings.Fields(text)
	if len(words) != 2 || !isLifetimeName(words[0]) {
		return lifetime{}, errors.New(`expected raw or downsampled and a period, as in "raw 30d, downsampled 2y"`)
	}
	period, err := parsePeriod(words[1])
	if err != nil {
		return lifetime{}, err
	}
	return lifetime{name: words[0], period: period, text: words[1]}, nil
}

func parsePeriod(text string) (time.Duration, error) {
	if text == "forever" {
		return forever, nil
	}
	period, err := model.ParseDuration(text)
	if err != nil {
		return 0, fmt.Errorf("invalid period %q: must be a duration such as 7d or 2y, or forever", text)
	}
	if time.Duration(period) < minPeriod {
		return 0, fmt.Errorf("invalid period %q: must be at least 1d, or forever (m means minutes)", text)
	}
	return time.Duration(period), nil
}

func formatPeriod(period time.Duration) string {
	if period == forever {
		return "forever"
	}
	return model.Duration(period).String()
}

// formatRule returns a rule in the syntax that Parse accepts.
func formatRule(selector, raw, downsampled string) string {
	if downsampled == raw {
		return fmt.Sprintf("%s raw %s", selector, raw)
	}
	return fmt.Sprintf("%s raw %s, downsampled %s", selector, raw, downsampled)
}
