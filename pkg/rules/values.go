package rules

import (
	"reflect"
	"sync"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/promql"
)

// A template can call any method of its values, and a meter sees only the arguments. That bounds the cost for times and
// durations, but not for histograms: Compact, for one, fills gaps of any length. So templates never get a histogram.

// histogramValue has the fields and the text of a histogram, and none of its other methods.
type histogramValue struct {
	*histogramFields
	text func() string
}

// histogramFields is a defined type, so it inherits none of the methods of FloatHistogram.
type histogramFields histogram.FloatHistogram

func newHistogramValue(h *histogram.FloatHistogram) histogramValue {
	return histogramValue{histogramFields: (*histogramFields)(h), text: sync.OnceValue(h.String)}
}

func (h histogramValue) String() string { return h.text() }

// templateData is the dot of a template, as Prometheus documents it.
type templateData struct {
	Labels, ExternalLabels map[string]string
	ExternalURL            string
	Value                  any
}

func newTemplateData(s promql.Sample, externalURL string) templateData {
	data := templateData{Labels: s.Metric.Map(), ExternalURL: externalURL, Value: s.F}
	if s.H != nil {
		data.Value = newHistogramValue(s.H)
	}
	return data
}

// replaceHistograms changes the result of Prometheus' template function query, whose type is not exported.
func replaceHistograms(samples reflect.Value) reflect.Value {
	for i := range samples.Len() {
		value := samples.Index(i).Elem().FieldByName("Value")
		if h, ok := value.Interface().(*histogram.FloatHistogram); ok {
			value.Set(reflect.ValueOf(newHistogramValue(h)))
		}
	}
	return samples
}
