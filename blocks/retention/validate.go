package retention

import (
	"slices"
	"strings"

	"github.com/grafana/regexp"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/series"
)

// Validate rejects rules that can never apply, and rules that match on one of the HA replica labels.
func (rules Rules) Validate(replicaLabels []string) error {
	for i, r := range rules {
		if label := r.matchers.Uses(replicaLabels); label != "" {
			return series.Errorf(series.Invalid, "rule %d, %s: cannot match on %s, an HA replica label: deduplication "+
				"removes it from stored series, so the rule would apply to the wrong ones", i+1, r.Text, label)
		}
		if r.contradictory() {
			return series.Errorf(series.Invalid, "rule %d, %s: no series can match the selector", i+1, r.Text)
		}
		if k := rules[:i].shadow(r); k >= 0 {
			return series.Errorf(series.Invalid, "rule %d, %s: unreachable, because the first matching rule applies and "+
				"rule %d, %s, matches the same series", i+1, r.Text, k+1, rules[k].Text)
		}
	}
	return nil
}

// shadow returns the index of the first rule that provably matches every series that r matches, or -1.
func (rules Rules) shadow(r Rule) int {
	return slices.IndexFunc(rules, func(o Rule) bool {
		unproven := func(m *labels.Matcher) bool { return !r.implies(m) }
		return !slices.ContainsFunc(o.matchers, unproven)
	})
}

// implies reports whether every series that r matches provably satisfies m.
func (r *Rule) implies(m *labels.Matcher) bool {
	if values, finite := r.values(m.Name); finite {
		return !slices.ContainsFunc(values, func(v string) bool { return !m.Matches(v) })
	}
	anyValue := (m.Type == labels.MatchRegexp && m.Value == ".+") || (m.Type == labels.MatchNotEqual && m.Value == "")
	if (m.Type == labels.MatchRegexp && m.Value == ".*") || (anyValue && m.Name == model.MetricNameLabel) {
		return true
	}
	return slices.ContainsFunc(r.matchers, func(o *labels.Matcher) bool {
		if o.Name != m.Name {
			return false
		}
		same := o.Type == m.Type && o.Value == m.Value
		requiresValue := anyValue && !o.Matches("")
		excludesValue := m.Type == labels.MatchNotEqual && !o.Matches(m.Value)
		return same || requiresValue || excludesValue || impliesPrefix(o, m)
	})
}

// impliesPrefix reports whether m has the form =~"prefix.*" and all values that match o start with that prefix.
func impliesPrefix(o, m *labels.Matcher) bool {
	if o.Type != labels.MatchRegexp || m.Type != labels.MatchRegexp {
		return false
	}
	// Both have been compiled before, as matchers.
	prefix, _ := regexp.MustCompile(m.Value).LiteralPrefix()
	known, _ := regexp.MustCompile(o.Value).LiteralPrefix()
	quoted := regexp.QuoteMeta(prefix)
	return strings.HasPrefix(known, prefix) && (m.Value == quoted+".*" || (m.Value == quoted+".+" && known != prefix))
}

// values returns the values that a label can have in the series that r matches, if they can be enumerated.
func (r *Rule) values(label string) (values []string, finite bool) {
	for _, m := range r.matchers {
		switch {
		case m.Name != label || finite:
		case m.Type == labels.MatchEqual:
			values, finite = []string{m.Value}, true
		case m.Type == labels.MatchRegexp && len(m.SetMatches()) > 0:
			values, finite = slices.Clone(m.SetMatches()), true
		}
	}
	return slices.DeleteFunc(values, func(v string) bool {
		return slices.ContainsFunc(r.matchers, func(m *labels.Matcher) bool { return m.Name == label && !m.Matches(v) })
	}), finite
}

// contradictory reports whether r provably matches no series.
func (r *Rule) contradictory() bool {
	return slices.ContainsFunc(r.matchers, func(m *labels.Matcher) bool {
		values, finite := r.values(m.Name)
		return finite && len(values) == 0
	})
}
