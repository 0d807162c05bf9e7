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

// The functions below reason about selectors without seeing any series. They recognize only common cases, so a
// negative answer means "not proven".

// shadows reports whether one of the rules provably matches every series that r matches.
func (rules Rules) shadows(r Rule) bool { return rules.shadow(r) >= 0 }

// shadow returns the index of the first rule that provably matches every series that r matches, or -1.
func (rules Rules) shadow(r Rule) int {
	return slices.IndexFunc(rules, func(o Rule) bool { return r.impliesAll(o.matchers) })
}

func (r *Rule) impliesAll(matchers []*labels.Matcher) bool {
	for _, m := range matchers {
		if !r.implies(m) {
			return false
		}
	}
	return true
}

// implies reports whether every series that r matches provably satisfies m.
func (r *Rule) implies(m *labels.Matcher) bool {
	if values, finite := r.values(m.Name); finite {
		for _, v := range values {
			if !m.Matches(v) {
				return false
			}
		}
		return true
	}

	if m.Type == labels.MatchRegexp && m.Value == ".*" {
		return true
	}
	anyValue := (m.Type == labels.MatchRegexp && m.Value == ".+") || (m.Type == labels.MatchNotEqual && m.Value == "")
	if anyValue && m.Name == model.MetricNameLabel {
		return true // This disregards series without a name, which an import may have.
	}

	// Otherwise, a single one of r's matchers must imply m.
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

// impliesPrefix reports whether m has the form =~"prefix.*" or =~"prefix.+", and the literal prefix of o proves that
// it matches. For example, =~"gpu_mem.*" implies =~"gpu_.+", but =~"gpu_.*" does not.
func impliesPrefix(o, m *labels.Matcher) bool {
	if o.Type != labels.MatchRegexp || m.Type != labels.MatchRegexp {
		return false
	}
	// Both have been compiled before, as matchers.
	prefix, _ := regexp.MustCompile(m.Value).LiteralPrefix()
	known, _ := regexp.MustCompile(o.Value).LiteralPrefix()
	if !strings.HasPrefix(known, prefix) {
		return false
	}
	quoted := regexp.QuoteMeta(prefix)
	return m.Value == quoted+".*" || (m.Value == quoted+".+" && known != prefix)
}

// values returns the values that a label can have in the series that r matches, if they can be enumerated.
func (r *Rule) values(label string) (values []string, finite bool) {
	values = r.listedValues(label)
	if len(values) == 0 {
		return nil, false
	}
	for _, m := range r.matchers {
		if m.Name == label {
			values = slices.DeleteFunc(values, func(v string) bool { return !m.Matches(v) })
		}
	}
	return values, true
}

// listedValues returns a copy of the values of r's first matcher of the form label="a" or label=~"a|b", or nil.
func (r *Rule) listedValues(label string) []string {
	for _, m := range r.matchers {
		if m.Name != label {
			continue
		}
		if m.Type == labels.MatchEqual {
			return []string{m.Value}
		}
		if m.Type == labels.MatchRegexp && len(m.SetMatches()) > 0 {
			return slices.Clone(m.SetMatches())
		}
	}
	return nil
}

// contradictory reports whether r provably matches no series.
func (r *Rule) contradictory() bool {
	return slices.ContainsFunc(r.matchers, func(m *labels.Matcher) bool {
		values, finite := r.values(m.Name)
		return finite && len(values) == 0
	})
}
