package api

import (
	"github.com/prometheus/client_golang/prometheus"
)

type metrics struct {
	duration *prometheus.HistogramVec
	inFlight prometheus.Gauge
	waiting  *prometheus.GaugeVec
	rejected *prometheus.CounterVec
}

func newMetrics(reg prometheus.Registerer) *metrics {
	m := &metrics{
		duration: prometheus.NewHistogramVec(prometheus.HistogramOpts{
			Name:                        "varve_query_duration_seconds",
			Help:                        "Duration of read requests, including writing the response.",
			Buckets:                     []float64{.001, .005, .025, .1, .5, 1, 5, 30, 120},
			NativeHistogramBucketFactor: 1.1,
		}, []string{"endpoint", "code"}),
		inFlight: prometheus.NewGauge(prometheus.GaugeOpts{
			Name: "varve_queries_in_flight",
			Help: "Number of read requests currently executing.",
		}),
		waiting: prometheus.NewGaugeVec(prometheus.GaugeOpts{
			Name: "varve_queries_waiting",
			Help: "Number of read requests queued by the concurrency limit.",
		}, []string{"gate"}),
		rejected: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "varve_queries_rejected_total",
			Help: "Total number of read requests rejected after timing out in the queue.",
		}, []string{"gate"}),
	}
	if reg != nil {
		reg.MustRegister(m.duration, m.inFlight, m.waiting, m.rejected)
	}
	return m
}

func registerFetchedBytes(reg prometheus.Registerer, bytes func() int64) {
	if reg == nil {
		return
	}
	reg.MustRegister(prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "varve_queries_read_bytes",
		Help: "Label and chunk bytes that in-flight read requests have fetched from other processes.",
	}, func() float64 { return float64(bytes()) }))
}
