package distributor

import (
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/series"
)

// metrics has no tenant labels, because clients may control tenant names and inflate their cardinality. See usage.
type metrics struct {
	discardedSamples   *prometheus.CounterVec
	discardedExemplars *prometheus.CounterVec
	discardedMetadata  *prometheus.CounterVec
	droppedStarts      prometheus.Counter
	diverted           prometheus.Counter
	unaccounted        prometheus.Counter

	samplesIn  prometheus.Counter
	samples    prometheus.Counter
	histograms prometheus.Counter
	exemplars  prometheus.Counter
	requests   *prometheus.HistogramVec

	predictedHits prometheus.Counter
	hashHits      prometheus.Counter
	misses        prometheus.Counter

	otlpWarnings *prometheus.CounterVec
}

func newMetrics(reg prometheus.Registerer, d *Distributor) *metrics {
	factory := promauto.With(reg)
	counter := func(name, help string) prometheus.Counter {
		return factory.NewCounter(prometheus.CounterOpts{Name: name, Help: help})
	}
	counterVec := func(name, help, label string) *prometheus.CounterVec {
		return factory.NewCounterVec(prometheus.CounterOpts{Name: name, Help: help}, []string{label})
	}
	lookups := counterVec("varve_distributor_label_cache_lookups_total",
		"Total number of label cache lookups, by result: predicted from the previous series, hashed, or miss.",
		"result")
	m := &metrics{
		discardedSamples: counterVec("varve_discarded_samples_total",
			"Total number of samples and native histograms rejected by the distributor or an ingester.", "reason"),
		discardedExemplars: counterVec("varve_discarded_exemplars_total",
			"Total number of discarded exemplars.", "reason"),
		discardedMetadata: counterVec("varve_discarded_metadata_total",
			"Total number of discarded metadata entries.", "reason"),
		droppedStarts: counter("varve_distributor_dropped_start_timestamps_total",
			"Total number of start timestamps ignored because they were after their sample or before the year 2000."),
		diverted: counter("varve_distributor_out_of_range_samples_total",
			"Total number of GPU readings diverted to varve_out_of_range."),
		unaccounted: counter("varve_distributor_unaccounted_samples_total",
			"Total number of samples missing from, or counted twice in, append results. Any increase indicates a bug."),
		samplesIn: counter("varve_distributor_samples_in_total",
			"Total number of samples and native histograms received, including rejected ones."),
		samples:    counter("varve_distributor_written_samples_total", "Total number of float samples stored."),
		histograms: counter("varve_distributor_written_histograms_total", "Total number of native histograms stored."),
		exemplars:  counter("varve_distributor_written_exemplars_total", "Total number of exemplars stored."),
		requests: factory.NewHistogramVec(prometheus.HistogramOpts{
			Name:                            "varve_distributor_request_duration_seconds",
			Help:                            "Duration of write requests, by protocol and HTTP status code.",
			Buckets:                         []float64{.001, .0025, .005, .01, .025, .05, .1, .25, .5, 1, 2.5, 5, 10, 30},
			NativeHistogramBucketFactor:     1.1,
			NativeHistogramMaxBucketNumber:  100,
			NativeHistogramMinResetDuration: time.Hour,
		}, []string{"protocol", "code"}),
		predictedHits: lookups.WithLabelValues("predicted"),
		hashHits:      lookups.WithLabelValues("hashed"),
		misses:        lookups.WithLabelValues("miss"),
		otlpWarnings: counterVec("varve_otlp_translation_warnings_total",
			"Total number of warnings from OTLP translation.", "category"),
	}
	// Export this counter as 0 from the start. Otherwise increase() would miss its first increment, and a single
	// request can lose a whole backlog.
	m.discardedSamples.WithLabelValues(string(series.ReasonTooOld))
	gauge := func(name, help string, value func() int64) {
		factory.NewGaugeFunc(prometheus.GaugeOpts{Name: name, Help: help}, func() float64 { return float64(value()) })
	}
	gauge("varve_distributor_inflight_bytes", "Memory reserved by in-flight write requests, in bytes.", d.inflight.Used)
	gauge("varve_distributor_tenants", "Number of tenants with recent writes.",
		func() int64 { return int64(len(d.tenants.all())) })
	gauge("varve_distributor_label_cache_series", "Number of label sets in the label caches of all tenants.",
		d.tenants.cachedSeries)
	budget.ExportCache(reg, "labels", d.cacheBytes.Used, d.cfg.CacheBytes)
	reg.MustRegister(usageCollector{&d.tenants})
	return m
}

func (m *metrics) countRequest(req *request) {
	m.samplesIn.Add(float64(req.received))
	m.predictedHits.Add(float64(req.predictedHits))
	m.hashHits.Add(float64(req.hashHits))
	m.misses.Add(float64(req.misses))
	m.droppedStarts.Add(float64(req.droppedStarts))
	m.diverted.Add(float64(req.diverted))
}

// countAppended records the outcome of a request. All rejections are counted here, including those of ingesters.
func (m *metrics) countAppended(res *series.AppendResult) {
	m.samples.Add(float64(res.Samples))
	m.histograms.Add(float64(res.Histograms))
	m.exemplars.Add(float64(res.Exemplars))
	if res.ShedErr != nil {
		return // The sender will retry the whole request, and its rejections are counted then.
	}
	res.Rejected.Each(func(reason series.Reason, n int) {
		m.discardedSamples.WithLabelValues(string(reason)).Add(float64(n))
	})
	// Rejected counts samples. Dropped counts exemplars and metadata, which only the reason tells apart.
	res.Dropped.Each(func(reason series.Reason, n int) {
		vec := m.discardedExemplars
		if reason == series.ReasonMetadataLimit || reason == series.ReasonMetadataInvalid {
			vec = m.discardedMetadata
		}
		vec.WithLabelValues(string(reason)).Add(float64(n))
	})
}

func (m *metrics) observe(protocol string, code int, duration time.Duration) {
	m.requests.WithLabelValues(protocol, strconv.Itoa(code)).Observe(duration.Seconds())
}

// usage counts a tenant's writes. It is dropped with the tenant's state, which bounds the number of metrics.
type usage struct {
	received, dropped, rateLimited atomic.Int64

	mu       sync.Mutex
	rejected series.Rejections
}

// count records a request that the sender will not retry.
func (u *usage) count(req *request, res *series.AppendResult) {
	u.received.Add(int64(req.received))
	u.dropped.Add(int64(req.relabelDrops.Samples + req.relabelDrops.Histograms))
	u.mu.Lock()
	defer u.mu.Unlock()
	u.rejected.Merge(&res.Rejected)
}

var (
	receivedDesc = prometheus.NewDesc("varve_tenant_received_samples_total",
		"Total number of samples and native histograms charged to a tenant's ingestion rate limit.",
		[]string{"tenant"}, nil)
	droppedDesc = prometheus.NewDesc("varve_tenant_relabel_dropped_samples_total",
		"Total number of samples and native histograms dropped by a tenant's relabeling rules.", []string{"tenant"}, nil)
	rejectedDesc = prometheus.NewDesc("varve_tenant_discarded_samples_total",
		"Total number of a tenant's samples and native histograms that were rejected.", []string{"tenant", "reason"}, nil)
	rateLimitedDesc = prometheus.NewDesc("varve_tenant_rate_limited_requests_total",
		"Total number of write requests rejected with 429 by a tenant's ingestion rate limit.", []string{"tenant"}, nil)
)

// usageCollector exports the usage of the tenants with recent writes.
type usageCollector struct{ tenants *tenants }

// Describe implements prometheus.Collector.
func (usageCollector) Describe(ch chan<- *prometheus.Desc) {
	for _, desc := range []*prometheus.Desc{receivedDesc, droppedDesc, rejectedDesc, rateLimitedDesc} {
		ch <- desc
	}
}

// Collect implements prometheus.Collector.
func (c usageCollector) Collect(ch chan<- prometheus.Metric) {
	counter := func(desc *prometheus.Desc, n int64, labels ...string) {
		ch <- prometheus.MustNewConstMetric(desc, prometheus.CounterValue, float64(n), labels...)
	}
	for _, t := range c.tenants.all() {
		u := t.usage
		counter(receivedDesc, u.received.Load(), t.name)
		counter(droppedDesc, u.dropped.Load(), t.name)
		counter(rateLimitedDesc, u.rateLimited.Load(), t.name)
		var rejected series.Rejections
		u.mu.Lock()
		rejected.Merge(&u.rejected)
		u.mu.Unlock()
		rejected.Each(func(reason series.Reason, n int) { counter(rejectedDesc, int64(n), t.name, string(reason)) })
	}
}
