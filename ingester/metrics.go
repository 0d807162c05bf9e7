package ingester

import (
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
)

// metrics holds the ingester's counters.
type metrics struct {
	oooSamples       prometheus.Counter
	memoryRejections prometheus.Counter
	headFailures     *prometheus.CounterVec
}

func newMetrics(reg prometheus.Registerer) *metrics {
	factory := promauto.With(reg)
	counter := func(name, help string) prometheus.Counter {
		return factory.NewCounter(prometheus.CounterOpts{Name: name, Help: help})
	}
	m := &metrics{
		oooSamples: counter("varve_ingester_out_of_order_samples_appended_total",
			"Total number of out-of-order samples accepted."),
		memoryRejections: counter("varve_ingester_shed_series_total",
			"Total number of samples of new series rejected because memory was full."),
		headFailures: factory.NewCounterVec(prometheus.CounterOpts{
			Name: "varve_ingester_head_failures_total",
			Help: "Total number of failed head checkpoints and block cuts, by operation. Both are retried.",
		}, []string{"operation"}),
	}

	// Export the labeled counters from the start, so that their first increase is visible.
	m.headFailures.WithLabelValues("checkpoint")
	m.headFailures.WithLabelValues("cut")
	return m
}

// stateCollector computes the ingester's gauges at scrape time.
type stateCollector struct{ *Ingester }

var (
	descTenants = prometheus.NewDesc("varve_ingester_tenants",
		"Number of tenants on this ingester, by state (open or closed).", []string{"state"}, nil)
	descSeries = prometheus.NewDesc("varve_ingester_memory_series",
		"Number of series in the heads of all tenants.", nil, nil)
	descTenantSeries = prometheus.NewDesc("varve_tenant_series",
		"This ingester's share of the series that count against a tenant's limit. The sum over all ingesters counts "+
			"replicated series once.", []string{"tenant"}, nil)
	descOldest = prometheus.NewDesc("varve_ingester_head_min_timestamp_seconds",
		"Timestamp of a tenant's oldest sample that has not been cut into a block.", []string{"tenant"}, nil)
	descNewest = prometheus.NewDesc("varve_ingester_head_max_timestamp_seconds",
		"Timestamp of a tenant's newest sample that has not been cut into a block.", []string{"tenant"}, nil)
	descBlocks = prometheus.NewDesc("varve_ingester_local_blocks",
		"Number of a tenant's TSDB blocks on local disk.", []string{"tenant"}, nil)
	descPending = prometheus.NewDesc("varve_ingester_blocks_pending_upload",
		"Number of local TSDB blocks that have not been uploaded yet.", nil, nil)
	descFailed = prometheus.NewDesc("varve_ingester_tenants_failed",
		"Number of tenants that failed to open, or that reject writes after a WAL write failure.", nil, nil)
	descDiskFull = prometheus.NewDesc("varve_ingester_disk_full",
		"Whether writes are being rejected because free disk space is low or cannot be measured.", nil, nil)
	descMemoryFull = prometheus.NewDesc("varve_ingester_memory_full",
		"Whether new series are being rejected because memory is full.", nil, nil)
)

func (s stateCollector) Describe(ch chan<- *prometheus.Desc) {
	prometheus.DescribeByCollect(s, ch)
	// Collect omits these while there are no tenants.
	ch <- descTenantSeries
	ch <- descOldest
	ch <- descNewest
	ch <- descBlocks
}

func (s stateCollector) Collect(ch chan<- prometheus.Metric) {
	gauge := func(d *prometheus.Desc, v float64, labels ...string) {
		ch <- prometheus.MustNewConstMetric(d, prometheus.GaugeValue, v, labels...)
	}
	var open, failed int
	var numSeries uint64
	s.forEachOpen(func(h *tenantHead) {
		open++
		numSeries += h.db.NumSeries()
		if h.writeErr() != nil {
			failed++
		}
		stats := h.db.Stats()
		gauge(descTenantSeries, h.limiter.ownedSeries()/float64(max(1, s.opts.ReplicationFactor)), h.name)
		gauge(descBlocks, float64(stats.Blocks), h.name)
		if !stats.Times.Empty() {
			gauge(descOldest, float64(stats.Times.Min)/1000, h.name)
			gauge(descNewest, float64(stats.Times.Max)/1000, h.name)
		}
	})
	tenants := s.sortedTenants()
	for _, t := range tenants {
		if t.failedToOpen() {
			failed++
		}
	}

	gauge(descTenants, float64(open), "open")
	gauge(descTenants, float64(len(tenants)-open), "closed")
	gauge(descSeries, float64(numSeries))
	gauge(descPending, float64(s.PendingUploads()))
	gauge(descFailed, float64(failed))
	gauge(descDiskFull, boolToFloat(s.dataDir.Full()))
	gauge(descMemoryFull, boolToFloat(s.memory.Full()))
}

func boolToFloat(b bool) float64 {
	if b {
		return 1
	}
	return 0
}
