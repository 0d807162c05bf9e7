package source

import (
	"cmp"
	"slices"
	"strings"
)

// Supplier is a metric that would supply a field.
type Supplier struct {
	Name string
	Line string // Enables it in the exporter's configuration.
	// IsDefault says that the configuration has such a line unless somebody has removed it. The metric is then more
	// likely to be absent because a GPU has no value for it.
	IsDefault bool
}

// Supply returns the metrics for which the doctor asks if GPUs of some models lack some fields.
func (s *Source) Supply(wanted []Field, models []string) (suppliers []Supplier) {
	for _, f := range wanted {
		for _, m := range s.Fields[f] {
			suits := func(model string) bool { return s.suits(f, m, model) }
			if m.Optional || !slices.ContainsFunc(models, suits) {
				continue
			}
			name := m.Selector[0].Value
			kind := "gauge"
			if m.isCounter(f) {
				kind = "counter"
			}
			fill := strings.NewReplacer(
				"$metric", name, "$METRIC", strings.ToUpper(name), "$type", kind, "$help", cmp.Or(m.Help, "for Varve"))
			suppliers = append(suppliers, Supplier{
				Name: name, Line: fill.Replace(s.Enable.Line), IsDefault: s.Enable.Defaults.Matches(name),
			})
		}
	}
	return suppliers
}

// Suits reports whether GPUs of a model have the read's field in its metric. Those of other generations may export it
// too, but as a constant 0.
func (r *Read) Suits(model string) bool { return r.suits(r.Field, r.metric, model) }

// suits reports whether an entry of a field is meant for a model. An entry that names no models is meant for those that
// no other entry names.
func (s *Source) suits(f Field, m metric, model string) bool {
	if m.Model.Regexp != nil {
		return m.Model.Matches(model)
	}
	return !slices.ContainsFunc(s.Fields[f], func(other metric) bool { return other.Model.Matches(model) })
}
