package distributor

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"unsafe"

	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	otlptranslator "github.com/prometheus/prometheus/storage/remote/otlptranslator/prometheusremotewrite"
	"github.com/prometheus/prometheus/util/annotations"
	"go.opentelemetry.io/collector/pdata/pcommon"
	"go.opentelemetry.io/collector/pdata/pmetric"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// maxOTLPAttributes limits the attributes of a data point, a scope and a resource. The converter's work grows with
// their square, and comes before the validation of labels.
const maxOTLPAttributes = 1024

// translate converts md with Prometheus' OTLP translator and adds the result to req.batch. Explicit-bucket histograms
// become classic histograms, and exponential ones native histograms.
func (d *Distributor) translate(
	ctx context.Context, t *tenantState, req *request, md pmetric.Metrics, names *otlpNames,
) error {
	trimScopes(md)
	// Unless it escapes names, the converter panics at an attribute without a name. A resource's would only have been
	// on target_info, so it is no reason to reject the data points.
	for _, rm := range md.ResourceMetrics().All() {
		rm.Resource().Attributes().RemoveIf(func(name string, _ pcommon.Value) bool { return name == "" })
	}
	req.rejectPoints(md, func(rm pmetric.ResourceMetrics, sm pmetric.ScopeMetrics, m pmetric.Metric) pointCheck {
		d.reportTemporality(t, m)
		return func(p point) (series.Reason, string) {
			limit := max(maxOTLPAttributes, d.cfg.MaxLabelNamesPerSeries)
			if n := max(rm.Resource().Attributes().Len(), p.Attributes().Len()); n > limit {
				return series.ReasonTooManyLabels,
					fmt.Sprintf("data point or its resource has %d attributes, limit is %d", n, limit)
			}
			if n := sm.Scope().Attributes().Len(); n > limit {
				return series.ReasonTooManyLabels, fmt.Sprintf("scope has %d attributes, limit is %d", n, limit)
			}
			if _, ok := p.Attributes().Get(""); ok {
				return series.ReasonUntranslatable, "label name is empty"
			}
			keepRelayedScope(sm.Scope(), p.Attributes())
			return req.validatePoint(m, p)
		}
	})
	// req.local counts what the distributor itself has rejected or dropped, and req.received has only the rejected
	// points so far. Save both: if the conversion is repeated, its own counts are discarded, but these must be kept.
	prechecks := req.local
	rejected := req.received
	req.local = series.AppendResult{}

	conv, err := d.convert(ctx, t, req, md, names)
	if err != nil {
		return err
	}
	if conv.errs != nil {
		// An untranslatable data point makes the converter skip the rest of its metric. Find and remove such points,
		// then convert the remainder again.
		req.rewind()
		req.local = prechecks
		req.received = rejected
		req.rejectPoints(md, newIsolator(ctx, names.settings).checkFor)
		prechecks = req.local
		req.local = series.AppendResult{}

		conv, err = d.convert(ctx, t, req, md, names)
		if err != nil {
			return err
		}
	}

	prechecks.Rejected.Merge(&req.local.Rejected)
	prechecks.Dropped.Merge(&req.local.Dropped)
	req.local = prechecks

	for category, n := range otlptranslator.CountWarningsByCategory(conv.warnings) {
		example, _ := conv.warnings.AsStrings("", 1, 0)
		d.warnOTLP(ctx, t, string(category), n, fmt.Sprint(example))
	}
	if conv.errs != nil {
		// The isolator has translated every remaining data point, but without target_info, so that is what failed.
		d.warnOTLP(ctx, t, "target_info", 1, conv.errs.Error())
	}
	return nil
}

type conversion struct {
	warnings annotations.Annotations
	errs     error // Errors of individual metrics of the first resource that has any. They do not fail the request.
}

// convert runs Prometheus' converter. It passes one resource at a time, so that the appender knows whose series it
// gets. A returned error fails the whole request.
func (d *Distributor) convert(
	ctx context.Context, t *tenantState, req *request, md pmetric.Metrics, names *otlpNames,
) (conversion, error) {
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	app := &otlpAppender{d: d, t: t, req: req, stop: stop}
	converter := otlptranslator.NewPrometheusConverter(app)
	single := pmetric.NewMetrics()
	borrowed := single.ResourceMetrics().AppendEmpty()
	var conv conversion
	for _, rm := range md.ResourceMetrics().All() {
		app.resource = names.ofResource(rm.Resource())
		rm.MoveTo(borrowed)
		warnings, errs := converter.FromMetrics(ctx, single, names.settings)
		borrowed.MoveTo(rm)
		switch {
		case app.err != nil:
			return conversion{}, app.err
		case ctx.Err() != nil:
			return conversion{}, series.Errorf(series.Unavailable, "translate OTLP metrics: %w", ctx.Err())
		}
		conv.warnings.Merge(warnings)
		conv.errs = cmp.Or(conv.errs, errs)
	}
	return conv, nil
}

// otlpAppender is a storage.AppenderV2 that adds samples to a request's batch, validating them as for remote write.
type otlpAppender struct {
	d   *Distributor
	t   *tenantState
	req *request
	// stop ends the conversion. After an error, the converter would go on to build the labels of every other metric.
	stop context.CancelFunc

	resource      resourceNames // Of the resource that is being converted.
	rawLabels     []byte
	usedBytes     int
	reservedBytes int
	targetInfos   int
	err           error // Once set, fails all later appends and the whole request.
}

// maxTargetInfos limits the number of target_info samples per request. The converter emits one every 2.5 minutes
// (half of the LookbackDelta in otlpNames) between a resource's first and last data point, and the client
// controls that range. The limit allows one resource about 17 days.
const maxTargetInfos = 10_000

var errTargetInfos = errors.New("too many target_info samples: time range of a resource's data points is too long")

// Append implements storage.AppenderV2.
func (a *otlpAppender) Append(
	_ storage.SeriesRef, ls labels.Labels, st, t int64, v float64,
	h *histogram.Histogram, fh *histogram.FloatHistogram, opts storage.AOptions,
) (storage.SeriesRef, error) {
	if a.err != nil {
		a.stop()
		return 0, a.err
	}
	if opts.MetricFamilyName == "target_info" {
		a.targetInfos++
		if a.targetInfos > maxTargetInfos {
			return 0, errTargetInfos
		}
	}

	b := &a.req.batch
	meta := &opts.Metadata
	// The help text tells the converter's own series from a sender's metric of the same name.
	if opts.MetricFamilyName == "target_info" && meta.Help == "Target metadata" {
		a.rawLabels = a.resource.appendTargetInfo(a.rawLabels[:0], ls)
	} else {
		a.rawLabels = a.resource.appendPromoted(a.rawLabels[:0], ls)
	}
	s := remotewrite.Series{
		Samples:    rangeAt(len(b.Samples)),
		Histograms: rangeAt(len(b.Histograms)),
		Exemplars:  rangeAt(len(b.Exemplars)),
		Metadata:   remotewrite.Metadata{Type: meta.Type, Help: bytesOf(meta.Help), Unit: bytesOf(meta.Unit)},
	}
	if h != nil || fh != nil {
		b.Histograms = append(b.Histograms, series.Histogram{ST: st, T: t, H: h, FH: fh})
	} else {
		b.Samples = append(b.Samples, series.Sample{ST: st, T: t, V: v})
	}
	for i := range opts.Exemplars {
		a.addExemplar(&opts.Exemplars[i])
	}
	s.Samples.To = uint32(len(b.Samples))
	s.Histograms.To = uint32(len(b.Histograms))
	s.Exemplars.To = uint32(len(b.Exemplars))
	a.err = a.addSeries(&s, len(opts.Exemplars))
	return 0, a.err
}

// addSeries validates s, whose labels are in a.rawLabels, and adds it to the batch.
func (a *otlpAppender) addSeries(s *remotewrite.Series, exemplars int) error {
	if err := a.reserve(sampleCost + exemplars*exemplarCost); err != nil {
		return err
	}
	e, err := a.req.lookupLabels(a.t, a.rawLabels)
	if err != nil {
		return err
	}
	return a.d.processSeries(a.t, a.req, s, e)
}

// sampleCost and exemplarCost approximate the bytes used by a sample with its batch entry, and by an exemplar.
const sampleCost, exemplarCost = 128, 256

func (a *otlpAppender) reserve(n int) error {
	a.usedBytes += n
	if a.usedBytes <= a.reservedBytes {
		return nil
	}
	if a.usedBytes > a.d.cfg.MaxRequestBytes {
		return series.Errorf(series.Invalid,
			"translate OTLP metrics: samples exceed the per-request memory limit of %d bytes, send smaller batches: %w",
			a.d.cfg.MaxRequestBytes, remotewrite.ErrTooLarge)
	}
	const minStep = 256 << 10
	step := max(minStep, a.usedBytes-a.reservedBytes) // One data point can have any number of exemplars.
	a.reservedBytes += step
	return a.req.memory.grow(step)
}

func (a *otlpAppender) addExemplar(x *exemplar.Exemplar) {
	req := a.req
	start := len(req.arena)
	req.arena = series.AppendLabels(req.arena, x.Labels)
	e := series.Exemplar{Labels: req.arena[start:len(req.arena):len(req.arena)], V: x.Value}
	if x.HasTs {
		e.T = x.Ts
	}
	req.batch.Exemplars = append(req.batch.Exemplars, e)
}

// Commit implements storage.AppenderV2. It does nothing, because Distributor.commit stores the batch.
func (a *otlpAppender) Commit() error { return nil }

// Rollback implements storage.AppenderV2.
func (a *otlpAppender) Rollback() error { return nil }

func rangeAt(n int) series.Range { return series.Range{From: uint32(n), To: uint32(n)} }

// bytesOf returns the bytes of s without copying. They must not be modified.
func bytesOf(s string) []byte { return unsafe.Slice(unsafe.StringData(s), len(s)) }

// rewind removes everything that a conversion added to req.
func (req *request) rewind() {
	// Otherwise the next conversion would omit the metadata, as if it had been forwarded to the ingesters.
	req.unmarkForwarded()
	req.resetBatch()
	req.batch.LabelsOf = req.labelsOf
	req.arena = req.arena[:0]
	req.local = series.AppendResult{}
}
