// Package outofrange recognizes GPU readings that cannot be measurements: the sentinels with which NVIDIA's DCGM
// reports missing data, and physically impossible values. One such sample would dominate every sum, average and maximum
// that includes it, so the distributor and the importer divert it to a separate series.
package outofrange

import (
	"math"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/series"
)

const (
	// MetricName is the name of the series that hold diverted readings.
	MetricName = "varve_out_of_range"
	// SourceLabel holds the name of the metric that a reading was diverted from.
	SourceLabel = "source_metric"
)

// AppendLabels appends the labels of the series that holds the out-of-range readings of source. If source already has
// SourceLabel, that label gets the prefix "exported_", as conflicting labels do in a Prometheus scrape.
func AppendLabels(dst []byte, source series.LabelBytes) []byte {
	if len(source.Get(SourceLabel)) > 0 {
		source = exportSourceLabel(source)
	}
	metric := source.Get(model.MetricNameLabel)
	added := false // Whether dst has SourceLabel, which must be inserted in order of name.
	for {
		name, value, rest, ok := source.Next()
		if !ok {
			break
		}
		if !added && string(name) > SourceLabel {
			dst = series.AppendLabel(dst, []byte(SourceLabel), metric)
			added = true
		}
		if string(name) == model.MetricNameLabel {
			value = []byte(MetricName)
		}
		dst = series.AppendLabel(dst, name, value)
		source = rest
	}
	if !added {
		dst = series.AppendLabel(dst, []byte(SourceLabel), metric)
	}
	return dst
}

func exportSourceLabel(source series.LabelBytes) series.LabelBytes {
	builder := labels.NewScratchBuilder(0)
	ls := source.Labels(&builder)
	name := SourceLabel
	for ls.Has(name) {
		name = model.ExportedLabelPrefix + name
	}
	renamed := labels.NewBuilder(ls)
	renamed.Set(name, ls.Get(SourceLabel))
	renamed.Del(SourceLabel)
	return series.AppendLabels(nil, renamed.Labels())
}

// DCGM's dcgm_structs.h defines four consecutive sentinels, called blank values, for each field type. Those for int64
// all round to the same float64.
const (
	int32Blank   = 0x7ffffff0
	float64Blank = 1 << 47
	int64Blank   = 1 << 63
)

// Range describes the values that a metric can have.
type Range struct {
	min, max float64 // Inclusive.
	// reaches2G is set for counters and sizes, whose true value can equal an int32 blank.
	reaches2G bool
}

// ForMetric returns the range of the metric with exactly this name, or nil if it has none.
func ForMetric(name string) *Range { return ranges[name] }

// Excludes reports whether v is out of range. NaN never is, so stale markers stay with their series.
func (r *Range) Excludes(v float64) bool {
	return v < r.min || v > r.max || (v >= int32Blank && r.isBlank(v))
}

// isBlank reports whether v, which must be at least int32Blank, is a blank value of any field type.
func (r *Range) isBlank(v float64) bool {
	return v == math.Trunc(v) &&
		((v <= int32Blank+3 && !r.reaches2G) ||
			(v >= float64Blank && v <= float64Blank+3) ||
			v == int64Blank)
}
