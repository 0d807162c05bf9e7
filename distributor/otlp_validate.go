package distributor

import (
	"context"
	"fmt"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	otlptranslator "github.com/prometheus/prometheus/storage/remote/otlptranslator/prometheusremotewrite"
	"go.opentelemetry.io/collector/pdata/pcommon"
	"go.opentelemetry.io/collector/pdata/pmetric"

	"github.com/varvedb/varve/pkg/series"
)

// point is a data point of any metric type.
type point interface {
	Attributes() pcommon.Map
	Timestamp() pcommon.Timestamp
	Flags() pmetric.DataPointFlags
}

// pointCheck returns the reason and message for rejecting a data point, or an empty reason if it is valid.
type pointCheck func(point) (series.Reason, string)

// metricCheck returns the check for a metric's data points, or nil to accept all of them.
type metricCheck func(pmetric.ResourceMetrics, pmetric.ScopeMetrics, pmetric.Metric) pointCheck

// rejectPoints removes and counts the data points that fail their check. It also removes metrics that are left empty.
func (req *request) rejectPoints(md pmetric.Metrics, checkFor metricCheck) {
	for _, rm := range md.ResourceMetrics().All() {
		for _, sm := range rm.ScopeMetrics().All() {
			sm.Metrics().RemoveIf(func(m pmetric.Metric) bool {
				check := checkFor(rm, sm, m)
				if check == nil {
					return false
				}
				kept := removePoints(m, func(p point) bool { return req.rejectIfInvalid(m, p, check) })
				return kept == 0
			})
		}
	}
}

// rejectIfInvalid reports whether p, a data point of m, fails check. If so, it counts p as received and rejected.
func (req *request) rejectIfInvalid(m pmetric.Metric, p point, check pointCheck) bool {
	reason, text := check(p)
	if reason == "" {
		return false
	}
	req.received++
	req.local.Rejected.Add(reason, 1, func() string { return fmt.Sprintf("metric %.200q: %s", m.Name(), text) })
	return true
}

// removePoints removes the data points of m for which remove returns true, and returns how many are left.
func removePoints(m pmetric.Metric, remove func(point) bool) (kept int) {
	switch m.Type() {
	case pmetric.MetricTypeGauge:
		return removeFrom(m.Gauge().DataPoints(), remove)
	case pmetric.MetricTypeSum:
		return removeFrom(m.Sum().DataPoints(), remove)
	case pmetric.MetricTypeHistogram:
		return removeFrom(m.Histogram().DataPoints(), remove)
	case pmetric.MetricTypeExponentialHistogram:
		return removeFrom(m.ExponentialHistogram().DataPoints(), remove)
	case pmetric.MetricTypeSummary:
		return removeFrom(m.Summary().DataPoints(), remove)
	}
	return 0
}

type pointSlice[P point] interface {
	RemoveIf(func(P) bool)
	Len() int
}

func removeFrom[P point](points pointSlice[P], remove func(point) bool) (kept int) {
	points.RemoveIf(func(p P) bool { return remove(p) })
	return points.Len()
}

// setPoint replaces the data points of m with a copy of p, which must be of the same type.
func setPoint(m pmetric.Metric, p point) {
	removePoints(m, func(point) bool { return true })
	switch m.Type() {
	case pmetric.MetricTypeGauge:
		p.(pmetric.NumberDataPoint).CopyTo(m.Gauge().DataPoints().AppendEmpty())
	case pmetric.MetricTypeSum:
		p.(pmetric.NumberDataPoint).CopyTo(m.Sum().DataPoints().AppendEmpty())
	case pmetric.MetricTypeHistogram:
		p.(pmetric.HistogramDataPoint).CopyTo(m.Histogram().DataPoints().AppendEmpty())
	case pmetric.MetricTypeExponentialHistogram:
		p.(pmetric.ExponentialHistogramDataPoint).CopyTo(m.ExponentialHistogram().DataPoints().AppendEmpty())
	case pmetric.MetricTypeSummary:
		p.(pmetric.SummaryDataPoint).CopyTo(m.Summary().DataPoints().AppendEmpty())
	}
}

// validatePoint rejects data points with a non-cumulative temporality, no value or an invalid timestamp. Timestamps are
// checked before conversion because the converter emits target_info samples from a resource's first point to its last.
// It also normalizes stale points, and removes exemplars without a value, which would make the converter skip their
// metric.
func (req *request) validatePoint(m pmetric.Metric, p point) (series.Reason, string) {
	if t := temporality(m); t != pmetric.AggregationTemporalityCumulative {
		return series.ReasonDeltaTemporality, temporalityAdvice(t)
	}
	ns := uint64(p.Timestamp())
	switch ms := int64(ns / 1_000_000); {
	case ms > req.maxTime:
		return series.ReasonTooFarInFuture, fmt.Sprintf("timestamp %d ns is too far in the future", ns)
	case ms < minTimestamp:
		return series.ReasonTimestampInvalid, fmt.Sprintf("timestamp %d ns is before 2000-01-01", ns)
	}
	number, isNumber := p.(pmetric.NumberDataPoint)
	if p.Flags().NoRecordedValue() {
		normalizeStalePoint(p)
	} else if isNumber && number.ValueType() == pmetric.NumberDataPointValueTypeEmpty {
		return series.ReasonUntranslatable, "data point has no value"
	}
	if p, ok := p.(interface{ Exemplars() pmetric.ExemplarSlice }); ok {
		p.Exemplars().RemoveIf(func(x pmetric.Exemplar) bool {
			bad := x.ValueType() == pmetric.ExemplarValueTypeEmpty
			if bad {
				req.local.Dropped.Add(series.ReasonExemplarInvalid, 1, nil)
			}
			return bad
		})
	}
	return "", ""
}

// normalizeStalePoint ensures that a histogram data point flagged NoRecordedValue yields a stale marker for each of its
// series. The values of such a point are meaningless and senders omit them, but the converter emits no marker for a
// missing sum or bucket, and may reject values that are present.
func normalizeStalePoint(p point) {
	switch p := p.(type) {
	case pmetric.HistogramDataPoint:
		p.SetSum(0)
		p.BucketCounts().FromRaw(make([]uint64, p.ExplicitBounds().Len()+1))
	case pmetric.ExponentialHistogramDataPoint:
		p.SetScale(0)
		p.SetZeroCount(0)
		p.Positive().BucketCounts().FromRaw(nil)
		p.Negative().BucketCounts().FromRaw(nil)
	}
}

// temporality returns m's aggregation temporality. Types that have none count as cumulative.
func temporality(m pmetric.Metric) pmetric.AggregationTemporality {
	switch m.Type() {
	case pmetric.MetricTypeSum:
		return m.Sum().AggregationTemporality()
	case pmetric.MetricTypeHistogram:
		return m.Histogram().AggregationTemporality()
	case pmetric.MetricTypeExponentialHistogram:
		return m.ExponentialHistogram().AggregationTemporality()
	}
	return pmetric.AggregationTemporalityCumulative
}

// isolator finds the data points that make the converter fail, by translating each one on its own.
type isolator struct {
	ctx      context.Context
	settings otlptranslator.Settings
	// budget limits the work, since every attempt processes all resource attributes again. Once it is exhausted, the
	// remaining data points are rejected without an attempt.
	budget int
}

// isolationBudget is measured in attributes processed, and corresponds to a few hundred milliseconds.
const isolationBudget = 1_000_000

func newIsolator(ctx context.Context, settings otlptranslator.Settings) *isolator {
	s := &isolator{ctx: ctx, settings: settings, budget: isolationBudget}
	s.settings.DisableTargetInfo = true
	return s
}

// checkFor is a metricCheck. It returns nil if m can be translated as a whole.
func (s *isolator) checkFor(rm pmetric.ResourceMetrics, sm pmetric.ScopeMetrics, m pmetric.Metric) pointCheck {
	const attemptCost = 10 // The fixed part of an attempt, in the unit of isolationBudget.
	cost := attemptCost
	if s.budget >= 0 { // Measuring the attributes is work too.
		cost += attributeCost(rm.Resource().Attributes()) + attributeCost(sm.Scope().Attributes())
	}
	s.budget -= cost
	if s.budget < 0 {
		return func(point) (series.Reason, string) {
			return series.ReasonUntranslatable, "too many untranslatable data points in the request"
		}
	}

	// Build an export that holds only m, with its resource and scope.
	md := pmetric.NewMetrics()
	single := md.ResourceMetrics().AppendEmpty()
	rm.Resource().CopyTo(single.Resource())
	scope := single.ScopeMetrics().AppendEmpty()
	sm.Scope().CopyTo(scope.Scope())
	metric := scope.Metrics().AppendEmpty()
	m.CopyTo(metric)
	metricErr := s.try(md)
	if metricErr == nil {
		return nil
	}

	return func(p point) (series.Reason, string) {
		s.budget -= cost
		if s.budget < 0 {
			return series.ReasonUntranslatable, metricErr.Error()
		}
		setPoint(metric, p)
		if err := s.try(md); err != nil {
			return series.ReasonUntranslatable, err.Error()
		}
		return "", ""
	}
}

// attributeCost returns the cost of processing attributes, in the unit of isolationBudget. Long ones count as several.
func attributeCost(attributes pcommon.Map) (cost int) {
	const bytesPerAttribute = 256
	for key, value := range attributes.All() {
		cost += 1 + (len(key)+len(value.AsString()))/bytesPerAttribute
	}
	return cost
}

func (s *isolator) try(md pmetric.Metrics) error {
	_, err := otlptranslator.NewPrometheusConverter(&discardAppender{}).FromMetrics(s.ctx, md, s.settings)
	return err
}

// discardAppender is a storage.AppenderV2 that discards all samples. It embeds otlpAppender only for Commit and
// Rollback, which do nothing.
type discardAppender struct{ otlpAppender }

// Append implements storage.AppenderV2.
func (*discardAppender) Append(
	storage.SeriesRef, labels.Labels, int64, int64, float64,
	*histogram.Histogram, *histogram.FloatHistogram, storage.AOptions,
) (storage.SeriesRef, error) {
	return 0, nil
}
