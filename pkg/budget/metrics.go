package budget

import (
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
)

// ExportCache registers the metrics for the fill of a cache. size and limit are in bytes, and reg may be nil.
func ExportCache(reg prometheus.Registerer, name string, size func() int64, limit int64) {
	factory := promauto.With(reg)
	labels := prometheus.Labels{"cache": name}
	factory.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "varve_cache_bytes", Help: "Approximate memory used by a cache.", ConstLabels: labels,
	}, func() float64 { return float64(size()) })
	factory.NewGauge(prometheus.GaugeOpts{
		Name: "varve_cache_limit_bytes", Help: "Memory that a cache may use.", ConstLabels: labels,
	}).Set(float64(limit))
}
