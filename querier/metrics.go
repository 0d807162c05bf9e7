package querier

import (
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/varvedb/varve/querier/plan"
)

type metrics struct {
	partialResponses prometheus.Counter
	ties             prometheus.Counter
	scans            *prometheus.CounterVec
	fallbacks        *prometheus.CounterVec

	unreadableProjections, vectorRestarts prometheus.Counter
}

func newMetrics(reg prometheus.Registerer) *metrics {
	factory := promauto.With(reg)
	m := &metrics{
		partialResponses: factory.NewCounter(prometheus.CounterOpts{
			Name: "varve_queries_partial_total",
			Help: "Total number of reads that warned that data from the ingesters or the bucket may be missing.",
		}),
		ties: factory.NewCounter(prometheus.CounterOpts{
			Name: "varve_query_replica_ties_total",
			Help: "Total number of times that a read used a sample whose replicas disagree without a majority.",
		}),
		scans: factory.NewCounterVec(prometheus.CounterOpts{
			Name: "varve_query_scans_total",
			Help: "Total number of scans, by the most compact data they read: projection, downsampled, raw or recent.",
		}, []string{"source"}),
		unreadableProjections: factory.NewCounter(prometheus.CounterOpts{
			Name: "varve_query_unreadable_projections_total",
			Help: "Total number of times that a query read a day more slowly, because its projection was unreadable.",
		}),
		vectorRestarts: factory.NewCounter(prometheus.CounterOpts{
			Name: "varve_query_vectorized_restarts_total",
			Help: "Total number of queries that could not be completed on projections, and started again without them.",
		}),
		fallbacks: factory.NewCounterVec(prometheus.CounterOpts{
			Name: "varve_query_fallbacks_total",
			Help: "Total number of plan nodes that Prometheus' engine evaluated, by reason.",
		}, []string{"reason"}),
	}
	for _, reason := range plan.Reasons {
		m.fallbacks.WithLabelValues(reason)
	}
	return m
}
