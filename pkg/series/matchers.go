package series

import (
	"regexp"
	"slices"
	"strings"

	"github.com/prometheus/prometheus/model/labels"
)

// Disjoint reports whether it is certain that no series matches both selectors.
func Disjoint(x, y []*labels.Matcher) bool {
	for _, a := range x {
		for _, b := range y {
			if a.Name == b.Name && (excludes(a, b) || excludes(b, a)) {
				return true
			}
		}
	}
	return false
}

// excludes reports whether the values that a accepts can be listed, and b accepts none of them. For example,
// job=~"x|y" excludes job="z".
func excludes(a, b *labels.Matcher) bool {
	values := PossibleValues(a)
	return len(values) > 0 && !slices.ContainsFunc(values, b.Matches)
}

// PossibleValues returns all values that m accepts, or nil if they cannot be listed.
func PossibleValues(m *labels.Matcher) []string {
	switch m.Type {
	case labels.MatchEqual:
		return []string{m.Value}
	case labels.MatchRegexp:
		return m.SetMatches()
	}
	return nil
}

// AnyOf returns the pattern of a matcher that accepts exactly the given values.
func AnyOf(values []string) string {
	quoted := make([]string, len(values))
	for i, v := range values {
		quoted[i] = regexp.QuoteMeta(v)
	}
	return strings.Join(quoted, "|")
}
