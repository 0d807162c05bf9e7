// Package alias merges the series of a metric that has been stored under several names, possibly in different units,
// because its exporter renamed it. See docs/design/deduplication.md for the rules. The package performs no I/O and does
// not read the clock.
package alias

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/pkg/input"
	"github.com/varvedb/varve/pkg/series"
)

// Pair declares that two names refer to the same metric. Multiplying Alias by Factor converts it to the unit of Name.
type Pair struct {
	Name, Alias string
	Factor      float64 // Zero cancels an earlier pair with the same names.
}

// Alias is an alternative name for a metric.
type Alias struct {
	Name   string
	Factor float64 // Multiplier that converts the alias's samples to the unit of the queried metric.
	// MayBePercent marks a ratio that is queried in percent. DCGM 4.6 sends percent under the names of its ratios.
	MayBePercent bool
}

// maxRatio is the largest value that counts as a ratio. It is above 1 to allow for overshoot and rounding errors.
const maxRatio = 1.1

// Exceeds reports whether the factor would take the mean of n samples above 100 percent.
func (a Alias) Exceeds(sum, n float64) bool { return a.MayBePercent && sum > n }

// Convert returns the sum of n samples in the unit of the queried metric. What is too large for a ratio is in percent
// already.
func (a Alias) Convert(sum, n float64) float64 {
	switch {
	case !a.Exceeds(sum, n):
		return Multiply(sum, a.Factor)
	case sum <= maxRatio*n:
		return 100 * n
	}
	return min(sum, 100*n)
}

// Plain returns aliases that multiply every value by their factor.
func Plain(aliases []Alias) []Alias {
	aliases = slices.Clone(aliases)
	for i := range aliases {
		aliases[i].MayBePercent = false
	}
	return aliases
}

// Table maps metric names to their aliases. It is immutable, and a nil Table is empty.
type Table struct {
	aliases map[string][]Alias
	hasDCGM bool
}

// NewTable builds a table from pairs. Aliases are symmetric and transitive. If two pairs have the same names, the later
// one wins.
func NewTable(pairs []Pair) *Table {
	edges := map[string][]Alias{}
	for i, p := range pairs {
		overridden := slices.ContainsFunc(pairs[i+1:], func(q Pair) bool {
			return (q.Name == p.Name && q.Alias == p.Alias) || (q.Name == p.Alias && q.Alias == p.Name)
		})
		if overridden || p.Factor == 0 {
			continue
		}
		edges[p.Name] = append(edges[p.Name], Alias{Name: p.Alias, Factor: p.Factor})
		edges[p.Alias] = append(edges[p.Alias], Alias{Name: p.Name, Factor: 1 / p.Factor})
	}

	t := &Table{aliases: map[string][]Alias{}}
	for name := range edges {
		t.aliases[name] = reachable(name, edges)
		t.hasDCGM = t.hasDCGM || IsDCGM(name)
	}
	return t
}

// reachable returns the direct and indirect aliases of name, in breadth-first order.
func reachable(name string, edges map[string][]Alias) []Alias {
	queue := []Alias{{Name: name, Factor: 1}}
	for i := 0; i < len(queue); i++ {
		for _, o := range edges[queue[i].Name] {
			if !slices.ContainsFunc(queue, func(known Alias) bool { return known.Name == o.Name }) {
				o.Factor *= queue[i].Factor
				o.MayBePercent = IsDCGM(o.Name) && strings.HasSuffix(o.Name, "_RATIO") && o.Factor == 100
				queue = append(queue, o)
			}
		}
	}
	return queue[1:]
}

// Names returns the sorted names of all metrics that have aliases.
func (t *Table) Names() []string {
	if t == nil {
		return nil
	}
	return slices.Sorted(maps.Keys(t.aliases))
}

// Aliases returns the aliases of metric in order of precedence. The caller must not modify the result.
func (t *Table) Aliases(metric string) []Alias {
	if t == nil {
		return nil
	}
	return t.aliases[metric]
}

// Expand returns the metrics, followed by their aliases. It may repeat a name.
func (t *Table) Expand(metrics ...string) []string {
	all := slices.Clone(metrics)
	for _, name := range metrics {
		all = append(all, Names(t.Aliases(name))...)
	}
	return all
}

// RenamesLabels reports whether RenamedLabels applies, which it does if any DCGM metric has an alias.
func (t *Table) RenamesLabels() bool { return t != nil && t.hasDCGM }

// Names returns the names of aliases.
func Names(aliases []Alias) (names []string) {
	for _, a := range aliases {
		names = append(names, a.Name)
	}
	return names
}

// Parse parses flag values. "dcgm" expands to the built-in aliases that DCGM returns. "new=old*1e6" declares that
// metric old was renamed to new, and that its values must be multiplied by 1e6 to match. The factor is optional.
func Parse(specs []string) (pairs []Pair, err error) {
	for _, spec := range specs {
		if spec == "dcgm" {
			pairs = append(pairs, DCGM()...)
			continue
		}
		name, rest, ok := strings.Cut(spec, "=")
		alias, factor, scaled := strings.Cut(rest, "*")
		p := Pair{Name: strings.TrimSpace(name), Alias: strings.TrimSpace(alias), Factor: 1}
		if scaled {
			p.Factor, err = input.Decimal(factor)
		}
		validNames := ok && p.Name != "" && p.Alias != "" && p.Name != p.Alias
		validFactor := err == nil && p.Factor >= 0
		if !validNames || !validFactor {
			return nil, series.Errorf(series.Invalid,
				"invalid metric alias %q: expected new=old, or new=old*factor if the unit has changed", spec)
		}
		pairs = append(pairs, p)
	}
	return pairs, nil
}

// Matchers returns a copy of matchers in which the metric name matchers are replaced by one that matches any of names.
func Matchers(matchers []*labels.Matcher, names []string) []*labels.Matcher {
	isName := func(m *labels.Matcher) bool { return m.Name == model.MetricNameLabel }
	out := slices.DeleteFunc(slices.Clone(matchers), isName)
	return append(out, labels.MustNewMatcher(labels.MatchRegexp, model.MetricNameLabel, series.AnyOf(names)))
}

// Annotation returns the PromQL info annotation that tells the user that the result for metric includes alias.
func Annotation(metric, alias string) error {
	return fmt.Errorf("%w: metric %s includes samples of its alias %s, %w",
		annotations.PromQLInfo, metric, alias, ErrConverted)
}

// ErrConverted marks the results of Annotation.
var ErrConverted = errors.New("converted to the same unit")
