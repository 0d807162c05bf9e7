package api

import (
	"cmp"
	"context"
	"net/http"
	"slices"

	dto "github.com/prometheus/client_model/go"
	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/series"
)

// federateFormats lists the supported exposition formats in order of preference.
var federateFormats = []expfmt.Format{
	expfmt.NewFormat(expfmt.TypeProtoDelim), expfmt.NewFormat(expfmt.TypeProtoText),
	expfmt.NewFormat(expfmt.TypeProtoCompact), expfmt.NewFormat(expfmt.TypeTextPlain),
}

// serveFederate serves /federate: the latest sample of each series selected by match[], with its original timestamp.
func (a *API) serveFederate(w http.ResponseWriter, r *http.Request) {
	selectors, err := a.querier.Options().Parser.ParseMetricSelectors(r.Form["match[]"])
	if err != nil {
		a.respondError(w, r, series.Errorf(series.Invalid, "invalid parameter %q: %w", "match[]", err))
		return
	}
	samples, err := a.latestSamples(r.Context(), selectors)
	if err != nil {
		a.respondError(w, r, err)
		return
	}

	format := expfmt.NegotiateAccept(r.Header, federateFormats...)
	w.Header().Set("Content-Type", string(format))
	if format.FormatType() == expfmt.TypeTextPlain {
		// The text format has no native histograms. Drop them now, or they would split a family of classic ones.
		samples = slices.DeleteFunc(samples, func(s promql.Sample) bool { return sampleFamily(s).native })
	}
	// A family has one type, so a name with both floats and histograms appears in several. Prometheus' /federate does
	// the same, and its scraper accepts that.
	encoder := expfmt.NewEncoder(w, format)
	for len(samples) > 0 {
		family := sampleFamily(samples[0])
		n := 1
		for n < len(samples) && sampleFamily(samples[n]) == family {
			n++
		}
		members := samples[:n]
		samples = samples[n:]

		if err := encoder.Encode(family.toProto(members)); err != nil {
			a.log.Debug("failed to write response", "err", err)
			return
		}
	}
}

// Approximate memory of a sample and of each of its labels, including their protobuf messages.
const (
	federatedSampleBytes = 384
	federatedLabelBytes  = 112
)

// federatedSize returns the approximate memory that exposing s takes, in bytes.
func federatedSize(s promql.Sample) int64 {
	bytes := federatedSampleBytes + federatedLabelBytes*s.Metric.Len() + budget.LabelsSize(s.Metric)
	if s.H != nil {
		bytes += 2 * s.H.Size()
	}
	return int64(bytes)
}

// latestSamples returns the latest sample of each matching series within the lookback delta, sorted by family. It omits
// stale series.
func (a *API) latestSamples(ctx context.Context, selectors [][]*labels.Matcher) (promql.Vector, error) {
	now := a.deps.Now().UnixMilli()
	lookback := a.cfg.LookbackDelta.Milliseconds()
	q, err := a.querier.Queryable().Querier(now-lookback, now)
	if err != nil {
		return nil, err
	}
	defer q.Close()
	var sets []storage.SeriesSet
	for _, matchers := range selectors {
		sets = append(sets, q.Select(ctx, true, &storage.SelectHints{Start: now - lookback, End: now}, matchers...))
	}
	set := storage.NewMergeSeriesSet(sets, 0, storage.ChainedSeriesMerge)

	var samples promql.Vector
	var it chunkenc.Iterator
	for n := 1; set.Next(); n++ {
		if err := a.cfg.CheckSeries(n); err != nil {
			return nil, err
		}
		cur := set.At()
		it = cur.Iterator(it)
		if s, ok := latestSample(it, now-lookback, now); ok && cur.Labels().Has(model.MetricNameLabel) {
			s.Metric = cur.Labels()
			samples = append(samples, s)
			if err := budget.FromContext(ctx).Reserve(federatedSize(s)); err != nil {
				return nil, err
			}
		}
		if it.Err() != nil {
			return nil, it.Err()
		}
	}

	slices.SortStableFunc(samples, func(a, b promql.Sample) int {
		x, y := sampleFamily(a), sampleFamily(b)
		return cmp.Or(cmp.Compare(x.name, y.name), cmp.Compare(x.kind, y.kind))
	})
	return samples, set.Err()
}

// latestSample returns the last sample in [mint, maxt], or false if there is none or it is a stale marker.
func latestSample(it chunkenc.Iterator, mint, maxt int64) (s promql.Sample, ok bool) {
	for kind := it.Seek(mint); kind != chunkenc.ValNone && it.AtT() <= maxt; kind = it.Next() {
		s = promql.Sample{}
		ok = true
		if kind == chunkenc.ValFloat {
			s.T, s.F = it.At()
		} else {
			s.T, s.H = it.AtFloatHistogram(nil)
		}
	}
	stale := value.IsStaleNaN(s.F) || (s.H != nil && value.IsStaleNaN(s.H.Sum))
	return s, ok && !stale
}

// family identifies a metric family in the exposition.
type family struct {
	name string
	kind dto.MetricType
	// native is set for native histograms, except those with custom buckets, which are exposed as classic histograms.
	native bool
}

func sampleFamily(s promql.Sample) family {
	f := family{name: s.Metric.Get(model.MetricNameLabel), kind: dto.MetricType_UNTYPED}
	if s.H != nil {
		f.kind = dto.MetricType_HISTOGRAM
		f.native = !s.H.UsesCustomBuckets()
		if s.H.CounterResetHint == histogram.GaugeType {
			f.kind = dto.MetricType_GAUGE_HISTOGRAM
		}
	}
	return f
}

func (f family) toProto(samples promql.Vector) *dto.MetricFamily {
	out := &dto.MetricFamily{Name: &f.name, Type: &f.kind}
	for _, s := range samples {
		m := &dto.Metric{TimestampMs: &s.T}
		switch {
		case s.H == nil:
			m.Untyped = &dto.Untyped{Value: &s.F}
		case f.native:
			m.Histogram = nativeHistogram(s.H)
		default:
			m.Histogram = classicHistogram(s.H)
		}
		s.Metric.Range(func(l labels.Label) {
			if l.Name != model.MetricNameLabel {
				m.Label = append(m.Label, &dto.LabelPair{Name: &l.Name, Value: &l.Value})
			}
		})
		if !s.Metric.Has(model.InstanceLabel) {
			// An empty instance label keeps the scraper from attaching this server's address.
			instance := model.InstanceLabel
			empty := ""
			m.Label = append(m.Label, &dto.LabelPair{Name: &instance, Value: &empty})
		}
		out.Metric = append(out.Metric, m)
	}
	return out
}

func nativeHistogram(h *histogram.FloatHistogram) *dto.Histogram {
	spans := func(all []histogram.Span) (spans []*dto.BucketSpan) {
		for _, s := range all {
			spans = append(spans, &dto.BucketSpan{Offset: &s.Offset, Length: &s.Length})
		}
		return spans
	}
	return &dto.Histogram{
		SampleCountFloat: &h.Count,
		SampleSum:        &h.Sum,
		Schema:           &h.Schema,
		ZeroThreshold:    &h.ZeroThreshold,
		ZeroCountFloat:   &h.ZeroCount,
		PositiveSpan:     spans(h.PositiveSpans),
		PositiveCount:    h.PositiveBuckets,
		NegativeSpan:     spans(h.NegativeSpans),
		NegativeCount:    h.NegativeBuckets,
	}
}

func classicHistogram(h *histogram.FloatHistogram) *dto.Histogram {
	counts := make([]float64, len(h.CustomValues)+1) // the last bucket, +Inf, is implicit in the output
	for it := h.PositiveBucketIterator(); it.Next(); {
		counts[it.At().Index] = it.At().Count
	}
	out := &dto.Histogram{SampleCountFloat: &h.Count, SampleSum: &h.Sum}
	sum := 0.
	for i, bound := range h.CustomValues {
		sum += counts[i]
		cumulative := sum
		out.Bucket = append(out.Bucket, &dto.Bucket{UpperBound: &bound, CumulativeCountFloat: &cumulative})
	}
	return out
}
