package steps

import (
	"errors"
	"reflect"
	"slices"
	"sort"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/querier/plan"
)

// Trim returns the series of m that have points in r, with only those points. It shares memory with m.
func Trim(m promql.Matrix, r plan.Steps) promql.Matrix {
	trimmed := make(promql.Matrix, 0, len(m))
	for _, s := range m {
		s.Floats = trim(s.Floats, r, func(p promql.FPoint) int64 { return p.T })
		s.Histograms = trim(s.Histograms, r, func(p promql.HPoint) int64 { return p.T })
		if len(s.Floats)+len(s.Histograms) > 0 {
			trimmed = append(trimmed, s)
		}
	}
	return trimmed
}

func trim[P any](points []P, r plan.Steps, timestamp func(P) int64) []P {
	from := sort.Search(len(points), func(i int) bool { return timestamp(points[i]) >= r.Start })
	points = points[from:]
	to := sort.Search(len(points), func(i int) bool { return timestamp(points[i]) > r.End })
	return points[:to]
}

// Approximate heap sizes in bytes.
const (
	seriesBytes = 96
	pointBytes  = 16
)

// ResultBytes returns the approximate memory of a query result, which may be nil.
func ResultBytes(result parser.Value) int64 {
	bytes := 0
	switch result := result.(type) {
	case promql.Matrix:
		bytes = copyBytes(result)
		for _, s := range result {
			bytes += budget.LabelsSize(s.Metric)
			for _, p := range s.Histograms {
				bytes += p.H.Size()
			}
		}
	case promql.Vector:
		for _, s := range result {
			bytes += seriesBytes + budget.LabelsSize(s.Metric)
			if s.H != nil {
				bytes += s.H.Size()
			}
		}
	}
	return int64(bytes)
}

// copyBytes returns the memory of a copy of m that shares its labels and histograms.
func copyBytes(m promql.Matrix) (bytes int) {
	for _, s := range m {
		bytes += seriesBytes + pointBytes*(len(s.Floats)+len(s.Histograms))
	}
	return bytes
}

// Concat joins the results of consecutive pieces of a query, given in time order. Like the engine's results, the pieces
// and the result are sorted by labels. The points are copied, and reserved in memory, which may be nil. Labels and
// histograms are shared.
func Concat(memory *budget.Budget, pieces ...promql.Matrix) (promql.Matrix, error) {
	bytes := 0
	for _, m := range pieces {
		bytes += copyBytes(m)
	}
	if err := memory.Reserve(int64(bytes)); err != nil {
		return nil, err
	}

	isEmpty := func(m promql.Matrix) bool { return len(m) == 0 }
	byFirstLabels := func(a, b promql.Matrix) int { return labels.Compare(a[0].Metric, b[0].Metric) }
	joined := promql.Matrix{}
	var floats [][]promql.FPoint
	// Each round takes the series with the lowest labels off the front of every piece that has it.
	pieces = slices.DeleteFunc(slices.Clone(pieces), isEmpty)
	for len(pieces) > 0 {
		s := promql.Series{Metric: slices.MinFunc(pieces, byFirstLabels)[0].Metric}
		floats = floats[:0]
		for i, m := range pieces {
			if labels.Equal(m[0].Metric, s.Metric) {
				floats = append(floats, m[0].Floats)
				s.Histograms = append(s.Histograms, m[0].Histograms...)
				pieces[i] = m[1:]
			}
		}
		s.Floats = slices.Concat(floats...)
		joined = append(joined, s)
		pieces = slices.DeleteFunc(pieces, isEmpty)
	}
	return joined, nil
}

// MergeAnnotations returns the annotations of a query, given those of its pieces. The result shares no mutable state
// with them, which matters because Prometheus modifies annotations when it merges or formats them.
func MergeAnnotations(pieces ...annotations.Annotations) (merged annotations.Annotations) {
	for _, annos := range pieces {
		for _, err := range annos {
			merged.Add(clone(err))
		}
	}
	return merged
}

// PromQLAnnotation is an annotation of the PromQL engine. It shows its position in the query once it has the query.
type PromQLAnnotation interface {
	error
	Unwrap() error
	SetQuery(query string)
	Merge(other error) error
}

func clone(annotation error) error {
	if _, ok := annotation.(PromQLAnnotation); !ok {
		return annotation
	}
	c := reflect.New(reflect.TypeOf(annotation).Elem()) // The types are unexported and have no method to copy them.
	c.Elem().Set(reflect.ValueOf(annotation).Elem())
	return c.Interface().(error)
}

// Composes reports whether a query has the annotation if and only if one of its pieces has it. That holds for those of
// PromQL and of metric aliases. Those about retention and accuracy describe a range, or the blocks chosen for it.
func Composes(annotation error) bool {
	// An annotation of PromQL has a position, so its text changes once it is given a query.
	if positioned, ok := clone(annotation).(PromQLAnnotation); ok {
		positioned.SetQuery("query")
		if positioned.Error() != annotation.Error() {
			return true
		}
	}
	return errors.Is(annotation, alias.ErrConverted)
}

// IsSummary reports whether an annotation's text counts the steps or samples that caused it. Any other annotation reads
// the same for every range that it applies to.
func IsSummary(annotation error) bool {
	return errors.Is(annotation, annotations.HistogramQuantileForcedMonotonicityInfo) ||
		errors.Is(annotation, annotations.StartTimeOverlapWarning)
}
