package alias

import (
	"cmp"
	"slices"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/outofrange"
)

// RenamedLabels lists the labels that dcgm-exporter has renamed on all of its series, as {old, new} pairs. On a DCGM
// series that has only one label of a pair, either name refers to that label.
var RenamedLabels = [...][2]string{
	{"Hostname", "hostname"}, {"DCGM_FI_DRIVER_VERSION", "DCGM_FI_SYSTEM_DRIVER_VERSION"},
}

// dcgmPattern matches the metrics that have dcgm-exporter's labels. A colon marks a recording rule. The class
// lists the other printable ASCII characters, because [^:] takes an ingester milliseconds to compile for each request.
const dcgmPattern = "(DCGM_FI_|DCGM_EXP_|dcgm_)[ -9;-~]*|" + outofrange.MetricName

var (
	isDCGM    = labels.MustNewMatcher(labels.MatchRegexp, model.MetricNameLabel, dcgmPattern)
	isNotDCGM = labels.MustNewMatcher(labels.MatchNotRegexp, model.MetricNameLabel, dcgmPattern)
)

// IsDCGM reports whether RenamedLabels applies to a metric.
func IsDCGM(metric string) bool { return isDCGM.Matches(metric) }

// MayMatchDCGM reports whether a selector can match DCGM metrics, and whether it is certain to match no others.
func MayMatchDCGM(matchers []*labels.Matcher) (may, only bool) {
	for _, m := range matchers {
		if m.Name == model.MetricNameLabel && m.Type == labels.MatchEqual {
			return IsDCGM(m.Value), IsDCGM(m.Value)
		}
	}
	return true, false
}

// Selectors translates a selector into selectors on stored labels, following RenamedLabels. No series matches more than
// one of them. If the translation changes nothing, the result is the selector itself.
//
// For example, dcgm_fb_used{hostname="a"} becomes {Hostname="a", hostname=""} and {hostname="a", hostname!=""}.
// The first finds the series that lack hostname, on which Hostname stands in for it. The second finds those that have
// it.
func Selectors(matchers []*labels.Matcher) [][]*labels.Matcher {
	selectors := [][]*labels.Matcher{matchers}
	may, only := MayMatchDCGM(matchers)
	if !may {
		return selectors
	}
	for _, pair := range RenamedLabels {
		var split [][]*labels.Matcher
		for _, selector := range selectors {
			split = append(split, splitSelector(selector, pair)...)
		}
		selectors = split
	}
	if only || len(selectors) == 1 {
		return selectors
	}

	// The translation holds only for DCGM metrics. All others keep the original selector.
	for i := range selectors {
		selectors[i] = append(selectors[i], isDCGM)
	}
	return append(selectors, append(slices.Clip(matchers), isNotDCGM))
}

// splitSelector distinguishes the series that have the labels of pair that matchers use from those that lack one.
func splitSelector(matchers []*labels.Matcher, pair [2]string) (selectors [][]*labels.Matcher) {
	var present []*labels.Matcher // Excludes the series that are already selected.
	// For each name that the selector restricts, add a selector for the series that lack it, with its matchers moved to
	// the other name. The last selector is for the series that have every such name.
	for i, name := range pair {
		restricts := func(m *labels.Matcher) bool {
			return m.Name == name && (m.Type != labels.MatchRegexp || m.Value != ".*")
		}
		if !slices.ContainsFunc(matchers, restricts) {
			continue
		}
		renamed := slices.Clone(matchers)
		for k, m := range renamed {
			if m.Name == name {
				clone := *m
				clone.Name = pair[1-i]
				renamed[k] = &clone
			}
		}
		absent := labels.MustNewMatcher(labels.MatchEqual, name, "")
		selectors = append(selectors, append(slices.Concat(renamed, present), absent))
		present = append(present, labels.MustNewMatcher(labels.MatchNotEqual, name, ""))
	}
	return append(selectors, slices.Concat(matchers, present))
}

// OtherName returns the other name of a renamed label, and narrows matchers to the series that may have the label only
// under that name. It returns "" if there are no such series.
func OtherName(name string, matchers []*labels.Matcher) (other string, narrowed []*labels.Matcher) {
	may, only := MayMatchDCGM(matchers)
	requiresName := func(m *labels.Matcher) bool { return m.Name == name && !m.Matches("") }
	for _, pair := range RenamedLabels {
		if i := slices.Index(pair[:], name); i >= 0 {
			other = pair[1-i]
		}
	}
	if other == "" || !may || slices.ContainsFunc(matchers, requiresName) {
		return "", nil
	}

	lacksName := labels.MustNewMatcher(labels.MatchEqual, name, "")
	hasOther := labels.MustNewMatcher(labels.MatchNotEqual, other, "")
	narrowed = append(slices.Clip(matchers), lacksName, hasOther)
	if !only {
		narrowed = append(narrowed, isDCGM)
	}
	return other, narrowed
}

// Spelling determines under which name a selector returns a renamed label. OldName and NewName can be combined.
type Spelling uint8

const (
	// AsStored treats the two names as unrelated labels, as Prometheus does.
	AsStored Spelling = 0
	// OldName returns the label under its old name.
	OldName Spelling = 1
	// NewName returns the label under its new name.
	NewName Spelling = 2
)

// Spellings holds a Spelling for each pair in RenamedLabels. Its methods assume DCGM series.
type Spellings [len(RenamedLabels)]Spelling

// Named returns the spellings that occur in names.
func Named(names ...string) (s Spellings) {
	for i, pair := range RenamedLabels {
		if slices.Contains(names, pair[0]) {
			s[i] |= OldName
		}
		if slices.Contains(names, pair[1]) {
			s[i] |= NewName
		}
	}
	return s
}

// Matched returns the spellings that matchers use.
func Matched(matchers []*labels.Matcher) (s Spellings) {
	for _, m := range matchers {
		s = s.Union(Named(m.Name))
	}
	return s
}

// Union returns the names that are in s or o.
func (s Spellings) Union(o Spellings) Spellings {
	for i := range s {
		s[i] |= o[i]
	}
	return s
}

// Or replaces each AsStored in s with the spelling in defaults.
func (s Spellings) Or(defaults Spellings) Spellings {
	for i := range s {
		if s[i] == AsStored {
			s[i] = defaults[i]
		}
	}
	return s
}

// Renames reports whether Values can change a series whose label names all satisfy has.
func (s Spellings) Renames(has func(name string) bool) bool {
	for i, pair := range RenamedLabels {
		oldName, newName := pair[0], pair[1]
		wantsOld := s[i]&OldName != 0
		wantsNew := s[i]&NewName != 0
		if (wantsOld && has(newName)) || (wantsNew && has(oldName)) {
			return true
		}
	}
	return false
}

// Merges reports whether Normalization can merge series whose label names all satisfy has.
func (s Spellings) Merges(has func(name string) bool) bool {
	for i, pair := range RenamedLabels {
		if s[i] != AsStored && has(pair[0]) && has(pair[1]) {
			return true
		}
	}
	return false
}

// Values takes the stored values of both labels of pair i, with "" for absent, and returns those that a query sees.
// All series that Normalization merges get the same result, so it does not matter which of them a time range has.
func (s Spellings) Values(i int, stored [2]string) (seen [2]string) {
	// With two different values, neither label stands in for the other, so the query sees both.
	areTwoLabels := stored[0] != "" && stored[1] != "" && stored[0] != stored[1]
	if s[i] == AsStored || areTwoLabels {
		return stored
	}
	value := cmp.Or(stored[0], stored[1])
	if s[i]&OldName != 0 {
		seen[0] = value
	}
	if s[i]&NewName != 0 {
		seen[1] = value
	}
	return seen
}

// Normalization returns the {from, to} renames that give equal labels to the series that a query sees as one.
func (s Spellings) Normalization() (renames [][2]string) {
	for i, pair := range RenamedLabels {
		if s[i] != AsStored {
			renames = append(renames, [2]string{pair[1], pair[0]})
		}
	}
	return renames
}
