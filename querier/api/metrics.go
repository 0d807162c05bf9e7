package api

import (
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
)

type metrics struct {
	duration *prometheus.HistogramVec
	inFlight prometheus.Gauge
	waiting  *prometheus.GaugeVec
	rejected *prometheus.CounterVec
}

var (
	descTenantQueries = prometheus.NewDesc("varve_tenant_queries",
		"Number of read requests by tenant and state: queued, running or sending. Absent while a tenant has none.",
		[]string{"tenant", "state"}, nil)
	descTenantMemory = prometheus.NewDesc("varve_tenant_query_memory_bytes",
		"Memory reserved by the read requests of a tenant. Absent while it has none.", []string{"tenant"}, nil)
)

// tenantUsage implements prometheus.Collector for the active requests.
type tenantUsage struct{ api *API }

func (tenantUsage) Describe(ch chan<- *prometheus.Desc) {
	ch <- descTenantQueries
	ch <- descTenantMemory
}

func (u tenantUsage) Collect(ch chan<- prometheus.Metric) {
	type tenantState struct{ tenant, state string }
	requests := map[tenantState]float64{}
	memory := map[string]float64{}
	for key := range u.api.active.Range {
		q := key.(*request)
		status := q.status()
		for name := range q.client.Tenants() {
			requests[tenantState{tenant: name, state: status.State}]++
			memory[name] += float64(status.Memory)
		}
	}
	for key, n := range requests {
		ch <- prometheus.MustNewConstMetric(descTenantQueries, prometheus.GaugeValue, n, key.tenant, key.state)
	}
	for tenant, bytes := range memory {
		ch <- prometheus.MustNewConstMetric(descTenantMemory, prometheus.GaugeValue, bytes, tenant)
	}
}

func newMetrics(reg prometheus.Registerer) *metrics {
	factory := promauto.With(reg)
	return &metrics{
		duration: factory.NewHistogramVec(prometheus.HistogramOpts{
			Name:                        "varve_query_duration_seconds",
			Help:                        "Duration of read requests, including writing the response.",
			Buckets:                     []float64{.001, .005, .025, .1, .5, 1, 5, 30, 120},
			NativeHistogramBucketFactor: 1.1,
		}, []string{"endpoint", "code"}),
		inFlight: factory.NewGauge(prometheus.GaugeOpts{
			Name: "varve_queries_in_flight",
			Help: "Number of read requests currently executing.",
		}),
		waiting: factory.NewGaugeVec(prometheus.GaugeOpts{
			Name: "varve_queries_waiting",
			Help: "Number of read requests queued by the concurrency limit.",
		}, []string{"gate"}),
		rejected: factory.NewCounterVec(prometheus.CounterOpts{
			Name: "varve_queries_rejected_total",
			Help: "Total number of read requests rejected after timing out in the queue.",
		}, []string{"gate"}),
	}
}
