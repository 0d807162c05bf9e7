// Package lineage knows which metrics are the same under several names, and makes one series of what a GPU has under
// each of them. Exporters rename metrics, and change their units with it: see docs/names.md for the rules. Nothing here
// does I/O or reads a clock.
package alias

import (
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"

	"github.com/grafana/regexp"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/pkg/series"
)

// Pair says that two names mean the same: a value under Name is Factor times that under Other.
type Pair struct {
	Name, Alias string
	Factor      float64 // 0: they do not mean the same, whatever a pair before says
}

// Other is another name of a metric.
type Alias struct {
	Name   string
	Factor float64 // a value under this name times Factor is one in the unit of the name that was asked for
}

// Table knows the other names of metrics. It does not change.
type Table struct{ of map[string][]Alias }

// NewTable makes a table. Where two pairs have the same names, the last one counts.
func NewTable(pairs []Pair) *Table {
	next := map[string][]Alias{}
	for i, p := range pairs {
		again := slices.ContainsFunc(pairs[i+1:], func(q Pair) bool {
			return q.Name == p.Name && q.Alias == p.Alias || q.Name == p.Alias && q.Alias == p.Name
		})
		if again || p.Factor == 0 {
			continue
		}
		next[p.Name] = append(next[p.Name], Alias{Name: p.Alias, Factor: p.Factor})
		next[p.Alias] = append(next[p.Alias], Alias{Name: p.Name, Factor: 1 / p.Factor})
	}
	t := &Table{map[string][]Alias{}}
	for name := range next {
		t.of[name] = reached(name, next)
	}
	return t
}

// reached returns all names that a name leads to, the nearest first.
func reached(name string, next map[string][]Alias) []Alias {
	all := []Alias{{Name: name, Factor: 1}}
	for i := 0; i < len(all); i++ {
		for _, o := range next[all[i].Name] {
			if !slices.ContainsFunc(all, func(known Alias) bool { return known.Name == o.Name }) {
				o.Factor *= all[i].Factor
				all = append(all, o)
			}
		}
	}
	return all[1:]
}

// Others returns the other names of a metric, those first that count before the rest. The caller must not change them.
func (t *Table) Aliases(metric string) []Alias {
	if t == nil {
		return nil
	}
	return t.of[metric]
}

// Parse reads pairs as flags have them: dcgm stands for those of dcgm-exporter, and new=old*1e6 says that a value under
// new is 1e6 times that under old.
func Parse(texts []string) (pairs []Pair, err error) {
	for _, text := range texts {
		if text == "dcgm" {
			pairs = append(pairs, DCGM()...)
			continue
		}
		name, rest, ok := strings.Cut(text, "=")
		other, number, scaled := strings.Cut(rest, "*")
		p := Pair{Name: strings.TrimSpace(name), Alias: strings.TrimSpace(other), Factor: 1}
		if scaled {
			p.Factor, err = strconv.ParseFloat(strings.TrimSpace(number), 64)
		}
		two := ok && p.Name != "" && p.Alias != "" && p.Name != p.Alias
		if !two || err != nil || !(p.Factor >= 0 && p.Factor <= math.MaxFloat64) {
			return nil, series.Errorf(series.Invalid,
				"%q names no renamed metric: write new=old, or new=old*1000 if its unit has changed, too", text)
		}
		pairs = append(pairs, p)
	}
	return pairs, nil
}

// Matchers returns matchers of a series for all of these names of its metric.
func Matchers(of []*labels.Matcher, names []string) []*labels.Matcher {
	quoted := make([]string, len(names))
	for i, name := range names {
		quoted[i] = regexp.QuoteMeta(name)
	}
	isName := func(m *labels.Matcher) bool { return m.Name == labels.MetricName }
	all := slices.DeleteFunc(slices.Clone(of), isName)
	return append(all, labels.MustNewMatcher(labels.MatchRegexp, labels.MetricName, strings.Join(quoted, "|")))
}

// Note tells who asked for a metric that samples of another name are shown, too.
func Annotation(metric, other string) error {
	return fmt.Errorf("%w: %s has been renamed: samples of %s are shown, too, in its unit",
		annotations.PromQLInfo, metric, other)
}
