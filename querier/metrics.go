package querier

import (
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
)

type metrics struct {
	partial   prometheus.Counter
	pushdowns *prometheus.CounterVec
}

func newMetrics(reg prometheus.Registerer) *metrics {
	return &metrics{
		partial: promauto.With(reg).NewCounter(prometheus.CounterOpts{
			Name: "varve_queries_partial_total",
			Help: "Total number of reads that warned that data from the ingesters or the bucket may be missing.",
		}),
		pushdowns: promauto.With(reg).NewCounterVec(prometheus.CounterOpts{
			Name: "varve_query_pushdowns_total",
			Help: "Total number of scans eligible for pushdown, by source: raw, downsampled, or engine (fallback).",
		}, []string{"source"}),
	}
}
