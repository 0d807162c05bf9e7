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
