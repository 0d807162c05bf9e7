package exporter

import (
	"math"
	"slices"
	"strings"

	jsoniter "github.com/json-iterator/go"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/util/jsonutil"

	"github.com/varvedb/varve/blocks/downsample"
)

// row summarizes consecutive samples of a series, or holds a single one.
type row struct {
	time  int64 // Of the sample or the end of the interval, in Unix milliseconds.
	count int64 // Number of float samples. If it is 0, the float fields are unset.

	sum, min, max, first, last float64
	resetCorrection            float64 // Sum of the values that precede a decrease.

	histogram *histogram.FloatHistogram // The last native histogram, if any.
}

// aggregate merges time-ordered rows, in place, into one row per interval of width milliseconds.
func aggregate(rows []row, width int64) []row {
	merged := rows[:0]
	for _, r := range rows {
		r.time = downsample.IntervalEnd(r.time, width)
		if n := len(merged); n > 0 && merged[n-1].time == r.time {
			merged[n-1].merge(r)
		} else {
			merged = append(merged, r)
		}
	}
	return merged
}

// merge adds later samples to r. As in PromQL, min and max are NaN only if all values are.
func (r *row) merge(next row) {
	if next.histogram != nil {
		r.histogram = next.histogram
	}
	if next.count == 0 {
		return
	}
	if r.count == 0 {
		next.histogram = r.histogram
		*r = next
		return
	}
	if next.first < r.last {
		r.resetCorrection += r.last
	}
	if next.min < r.min || math.IsNaN(r.min) {
		r.min = next.min
	}
	if next.max > r.max || math.IsNaN(r.max) {
		r.max = next.max
	}
	r.count += next.count
	r.sum += next.sum
	r.last = next.last
	r.resetCorrection += next.resetCorrection
}

// histogramJSON formats a native histogram as the Prometheus HTTP API does.
func histogramJSON(h *histogram.FloatHistogram) []byte {
	stream := jsoniter.NewStream(jsoniter.ConfigDefault, nil, 0)
	jsonutil.MarshalHistogram(h, stream)
	return stream.Buffer()
}

// schema lists the columns of a table: time, metric, count, the floats, histogram and the labels.
type schema struct {
	hasCount      bool
	floats        []floatColumn
	hasHistograms bool
	labels        []string // Sorted label names.
	labelColumns  []string // Column name of each label.
}

type floatColumn struct {
	name  string
	value func(*row) float64
}

// newSchema returns the schema for a table of samples or, if aggregated is set, of intervals.
func newSchema(aggregated, hasHistograms bool, labelNames []string) schema {
	s := schema{hasCount: aggregated, hasHistograms: hasHistograms, labels: labelNames}
	s.floats = []floatColumn{{"value", func(r *row) float64 { return r.last }}}
	if aggregated {
		s.floats = []floatColumn{
			{"sum", func(r *row) float64 { return r.sum }},
			{"avg", func(r *row) float64 { return r.sum / float64(r.count) }},
			{"min", func(r *row) float64 { return r.min }},
			{"max", func(r *row) float64 { return r.max }},
			{"first", func(r *row) float64 { return r.first }},
			{"last", func(r *row) float64 { return r.last }},
			{"reset_correction", func(r *row) float64 { return r.resetCorrection }},
		}
	}
	// s.labelColumns is still empty, so these are the names of the other columns.
	s.labelColumns = nameLabelColumns(labelNames, s.columns())
	return s
}

// nameLabelColumns returns a column name for each label. No two columns differ only in case, because Spark and DuckDB
// ignore that. A label whose name is taken gets the prefix "label_" until it is free.
//
// Of labels that differ only in case, the last keeps its name. In sorted order, that is the lowercase one: Hostname and
// hostname get the columns label_Hostname and hostname.
func nameLabelColumns(labelNames, otherColumns []string) []string {
	taken := map[string]bool{}
	claim := func(name string) bool {
		folded := strings.ToLower(name)
		wasFree := !taken[folded]
		taken[folded] = true
		return wasFree
	}
	for _, name := range otherColumns {
		claim(name)
	}

	// Labels claim their own names first, so that a label called label_time is not displaced by one called time.
	columns := make([]string, len(labelNames))
	for i, name := range slices.Backward(labelNames) {
		if claim(name) {
			columns[i] = name
		}
	}
	for i, name := range labelNames {
		for columns[i] == "" {
			name = "label_" + name
			if claim(name) {
				columns[i] = name
			}
		}
	}
	return columns
}

// columns returns the names of all columns.
func (s *schema) columns() []string {
	names := []string{"time", "metric"}
	if s.hasCount {
		names = append(names, "count")
	}
	for _, c := range s.floats {
		names = append(names, c.name)
	}
	if s.hasHistograms {
		names = append(names, "histogram")
	}
	return append(names, s.labelColumns...)
}

// project replaces dst with the values of the label columns. It returns false if the schema lacks a column for one of
// the labels, or for the histograms in rows.
func (s *schema) project(dst []string, ls labels.Labels, rows []row) (_ []string, ok bool) {
	dst = append(dst[:0], make([]string, len(s.labels))...)
	ok = s.hasHistograms || !slices.ContainsFunc(rows, func(r row) bool { return r.histogram != nil })
	ls.Range(func(l labels.Label) {
		if i, found := slices.BinarySearch(s.labels, l.Name); found {
			dst[i] = l.Value
		} else if l.Name != model.MetricNameLabel {
			ok = false
		}
	})
	return dst, ok
}
