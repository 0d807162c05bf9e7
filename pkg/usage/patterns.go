package usage

import (
	"cmp"
	"fmt"
	"maps"
	"regexp"
	"regexp/syntax"
	"slices"
	"strings"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/promparser"
	"github.com/varvedb/varve/pkg/series"
)

// Any reader can add patterns to a record, and resolving one can take a search of all history. A report therefore
// resolves only a few small selectors, which together match at least what the patterns match: the newest pattern, and
// the union of the others for each of a few labels. Whatever does not fit counts as a read of everything.
const (
	// maxUnions limits the labels that get a union.
	maxUnions = 3
	// maxValueBytes limits the literal values of a union.
	maxValueBytes = 32 << 10
	// maxMatchingCost limits the newest pattern, and the regular expressions of a union, to about a thousand terms. Its
	// unit is that of promparser.Limiter.MaxBytes.
	maxMatchingCost = 256 << 10
	// maxParsingCost limits all patterns together, in the same unit.
	maxParsingCost = 8 << 20
)

// patternRead says that the metrics of a selector may have been read.
type patternRead struct {
	selector []*labels.Matcher // An empty one matches everything.
	at       int64             // Unix seconds.
	as       string            // See Metric.ReadAs.
}

// summarize returns the reads that stand for the patterns. At most maxUnions + 1 of them have a selector.
//
// INVARIANT: if a pattern matches a series, so does a returned read that is no older.
func summarize(patterns map[string]int64) (reads []patternRead) {
	newestFirst := slices.SortedFunc(maps.Keys(patterns), func(a, b string) int {
		return cmp.Or(cmp.Compare(patterns[b], patterns[a]), cmp.Compare(a, b))
	})
	if len(newestFirst) == 0 {
		return nil
	}
	// A dashboard that is open must not make the older patterns look recent, so the newest one stays by itself.
	newest := newestFirst[0]
	strict := promparser.Parser{Limiter: &promparser.Limiter{MaxBytes: maxMatchingCost}}
	if selector, err := strict.ParseMetricSelector(newest); err == nil {
		reads = append(reads, patternRead{selector: selector, at: patterns[newest], as: newest})
		newestFirst = newestFirst[1:]
	}

	parser := promparser.Parser{Limiter: &promparser.Limiter{MaxBytes: maxParsingCost}}
	unions := map[string]*union{} // By label.
	for _, pattern := range newestFirst {
		selector, err := parser.ParseMetricSelector(pattern)
		key := keyMatcher(selector)
		fits := err == nil && key != nil && (unions[key.Name] != nil || len(unions) < maxUnions)
		if !fits {
			reads = append(reads, patternRead{at: patterns[pattern], as: pattern})
			break // Older reads cannot be the last one of any metric.
		}
		if unions[key.Name] == nil {
			unions[key.Name] = &union{label: key.Name, newestPattern: pattern, newestRead: patterns[pattern]}
		}
		unions[key.Name].add(key)
	}
	for _, label := range slices.Sorted(maps.Keys(unions)) {
		reads = append(reads, unions[label].read())
	}
	return reads
}

// keyMatcher returns the matcher that says most about which metrics a selector reads, or nil if none asks for a value.
func keyMatcher(selector []*labels.Matcher) *labels.Matcher {
	required := slices.DeleteFunc(slices.Clone(selector), func(m *labels.Matcher) bool { return m.Matches("") })
	positive := slices.DeleteFunc(slices.Clone(required), isNegation)
	byName, byJob := matchersOn(positive, model.MetricNameLabel), matchersOn(positive, model.JobLabel)
	ranked := slices.Concat(byName, byJob, positive, required)
	if len(ranked) == 0 {
		return nil
	}
	return ranked[0]
}

func isNegation(m *labels.Matcher) bool {
	return m.Type == labels.MatchNotEqual || m.Type == labels.MatchNotRegexp
}

// union collects the patterns whose key matchers are on the same label. For example, {job="a", pod="x"} and
// {job=~"b.+"} become {job=~"a|b.+"}.
type union struct {
	label         string
	newestPattern string
	newestRead    int64
	patterns      int
	values        []string // Quoted for a regular expression.
	expressions   []string
}

func (u *union) add(key *labels.Matcher) {
	u.patterns++
	if isNegation(key) { // Such as pod!="".
		u.expressions = append(u.expressions, ".+")
		return
	}
	values := series.PossibleValues(key)
	for _, value := range values {
		u.values = append(u.values, regexp.QuoteMeta(value))
	}
	if len(values) == 0 {
		u.expressions = append(u.expressions, selfContained(key.Value))
	}
}

// selfContained rewrites a matcher's regular expression so that no (?i) or \Q in it affects what follows.
func selfContained(expression string) string {
	tree, err := syntax.Parse(expression, syntax.Perl|syntax.DotNL)
	if err != nil {
		return ".*"
	}
	return tree.String()
}

func (u *union) read() patternRead {
	read := patternRead{selector: u.selector(), at: u.newestRead, as: u.newestPattern}
	if u.patterns > 1 {
		read.as = fmt.Sprintf("one of %d selectors on %s", u.patterns, u.label)
	}
	return read
}

// selector returns nil, which matches everything, if the union is too large.
func (u *union) selector() []*labels.Matcher {
	values := slices.Compact(slices.Sorted(slices.Values(u.values)))
	if len(strings.Join(values, "|")) > maxValueBytes {
		return nil
	}
	expressions := slices.Compact(slices.Sorted(slices.Values(u.expressions)))
	limiter := promparser.Limiter{MaxBytes: maxMatchingCost}
	if limiter.CheckMatchers(1, expressions) != nil {
		return nil
	}
	matcher, err := labels.NewMatcher(labels.MatchRegexp, u.label, strings.Join(slices.Concat(values, expressions), "|"))
	if err != nil {
		return nil
	}
	return []*labels.Matcher{matcher}
}
