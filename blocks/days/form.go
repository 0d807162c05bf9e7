package days

import (
	"maps"
	"slices"

	"github.com/prometheus/prometheus/model/labels"

	levels "github.com/varvedb/varve/blocks/downsample"
)

// Form says what a level has of a metric on a day.
type Form string

const (
	// Counted metrics have windows. If the level has values, those of the metric are exact.
	Counted Form = ""
	// Rounded metrics have windows and values. Some series had so many values that these were rounded.
	Rounded Form = "rounded"
	// Estimated metrics are like Rounded ones, but late samples overlapped with expired ones: see fullest.share.
	Estimated Form = "estimated"
	// Counter metrics have windows, and no values.
	Counter Form = "counter"
	// Histograms are metrics with native histograms: see levels.Point.
	Histograms Form = "histograms"
)

// Form returns that of a metric.
func (m *Manifest) Form(metric string) Form {
	if f, ok := m.Forms[metric]; ok {
		return f
	}
	return m.Stored().Forms[metric]
}

// forms returns the forms of all metrics that are not Counted.
func (m *Manifest) forms() map[string]Form {
	all := map[string]Form{}
	maps.Copy(all, m.Stored().Forms)
	maps.Copy(all, m.Forms)
	maps.DeleteFunc(all, func(_ string, f Form) bool { return f == Counted })
	return all
}

// changedForms returns the forms in which a day differs from its month.
func changedForms(month, day map[string]Form) map[string]Form {
	changed := map[string]Form{}
	for _, of := range []map[string]Form{month, day} {
		for metric := range of {
			if month[metric] != day[metric] {
				changed[metric] = day[metric]
			}
		}
	}
	return changed
}

// HasHistograms tells whether a level has native histograms of a metric that matches.
func (m *Manifest) HasHistograms(matchers []*labels.Matcher) bool {
	has := func(metric string) bool { return m.Form(metric) == Histograms }
	return slices.ContainsFunc(m.Data, func(o Object) bool {
		return o.Rows == histogramRows && slices.ContainsFunc(metricsOf(o, matchers), has)
	})
}

// LimitsOf returns the limits by which a level has left out readings of a metric.
func (m *Manifest) LimitsOf(metric string) levels.Limits {
	limits := m.Limits.Of(metric)
	if _, wrong := slices.BinarySearch(m.Unlimited, metric); wrong {
		return limits.Wide()
	}
	return limits
}
