package querier

import (
	"github.com/prometheus/client_golang/prometheus"
)

type metrics struct {
	partial   prometheus.Counter
	pushdowns *prometheus.CounterVec
}

func newMetrics(reg prometheus.Registerer) *metrics {
	m := &metrics{
		partial: prometheus.NewCounter(prometheus.CounterOpts{
			Name: "varve_queries_partial_total",
			Help: "Total number of store reads that returned a warning about possibly missing data.",
		}),
		pushdowns: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "varve_query_pushdowns_total",
			Help: "Total number of scans eligible for pushdown, by source: raw blocks, downsampled blocks, or fallback to the engine.",
		}, []string{"source"}),
	}
	if reg != nil {
		reg.MustRegister(m.partial, m.pushdowns)
	}
	return m
}
