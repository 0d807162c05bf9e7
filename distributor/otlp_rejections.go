package distributor

import (
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"go.opentelemetry.io/collector/pdata/pmetric"

	"github.com/varvedb/varve/pkg/series"
)

// OTLP reports rejected data points in a successful response, which many SDKs ignore. Unlike with remote write, the
// sender's log may therefore show nothing, so the distributor logs the rejections and keeps them for the status page.

const (
	rejectionExpiry      = time.Hour
	rejectionLogInterval = 10 * time.Minute
	// maxRejectedMetrics limits the metrics that are named for a tenant. One setting usually fixes all of a sender's.
	maxRejectedMetrics = 10
)

func temporalityAdvice(t pmetric.AggregationTemporality) string {
	return fmt.Sprintf("aggregation temporality is %s, must be cumulative; set "+
		"OTEL_EXPORTER_OTLP_METRICS_TEMPORALITY_PREFERENCE=cumulative in the sender, or use the OpenTelemetry "+
		"Collector's deltatocumulative processor", t)
}

// otlpRejections holds a tenant's recent rejections. It is safe for concurrent use.
type otlpRejections struct {
	mu    sync.Mutex
	byKey map[string]otlpRejection // The key is the message about a metric's temporality, or a constant.
}

// The messages that share one of these keys can differ in every request.
const (
	sharedSeries = "shared series" // The warnings of checkResources.
	otherReasons = ""              // All other rejections.
)

type otlpRejection struct {
	message      string
	lastRejected time.Time
	lastLogged   time.Time
}

// add records a rejection, and reports whether it is due to be logged.
func (r *otlpRejections) add(key, message string, now time.Time) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.expire(now)
	rejection, known := r.byKey[key]
	isNewMetric := !known && key != otherReasons && key != sharedSeries
	if isNewMetric && len(r.byKey) >= maxRejectedMetrics {
		return false
	}
	rejection.message = message
	rejection.lastRejected = now
	due := now.Sub(rejection.lastLogged) >= rejectionLogInterval
	if due {
		rejection.lastLogged = now
	}
	r.byKey[key] = rejection
	return due
}

func (r *otlpRejections) messages(now time.Time) []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.expire(now)
	var messages []string
	for _, rejection := range r.byKey {
		messages = append(messages, rejection.message)
	}
	slices.Sort(messages)
	return messages
}

func (r *otlpRejections) clear() {
	r.mu.Lock()
	defer r.mu.Unlock()
	clear(r.byKey)
}

// expire forgets the rejections that have not recurred for rejectionExpiry. The caller must hold r.mu.
func (r *otlpRejections) expire(now time.Time) {
	maps.DeleteFunc(r.byKey, func(_ string, rejection otlpRejection) bool {
		return now.Sub(rejection.lastRejected) >= rejectionExpiry
	})
}

// reportTemporality reports m if its data points are going to be rejected for their temporality.
func (d *Distributor) reportTemporality(t *tenantState, m pmetric.Metric) {
	if got := temporality(m); got != pmetric.AggregationTemporalityCumulative {
		message := fmt.Sprintf("metric %.200q: %s", m.Name(), temporalityAdvice(got))
		d.reportRejection(t, message, message)
	}
}

// reportOtherReasons reports the rejections of a request, unless reportTemporality has covered them all.
func (d *Distributor) reportOtherReasons(t *tenantState, rejected *series.Rejections) {
	if rejected.Total() > rejected.Count(series.ReasonDeltaTemporality) {
		d.reportRejection(t, otherReasons, rejected.Error())
	}
}

// reportSharedSeries reports a warning of checkResources.
func (d *Distributor) reportSharedSeries(t *tenantState, warning string) {
	d.metrics.otlpWarnings.WithLabelValues("shared_series").Inc()
	if t.otlpRejections.add(sharedSeries, warning, d.now()) {
		d.logger.Warn("merged OTLP resources", "tenant", t.name, "warning", warning)
	}
}

func (d *Distributor) reportRejection(t *tenantState, key, message string) {
	if t.otlpRejections.add(key, message, d.now()) {
		d.logger.Warn("rejected OTLP data points", "tenant", t.name, "err", message)
	}
}
